//! Validates the parameters of IAM and STS requests against the limits in AWS's service models.
//!
//! The check runs before the operation, so no handler sees a value that AWS would reject. A
//! documented parameter that this server does not implement is refused, never ignored. Source: the
//! IAM and STS API references.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use crate::{
    error::{ApiError, Code},
    form::Form,
};

/// The characters that a parameter may contain.
#[derive(Clone, Copy)]
enum Charset {
    Any,
    /// ASCII letters, digits and these symbols.
    Ascii(&'static str),
    /// Letters, digits and spaces of any script, and `_.:/=+-@`.
    Tag,
    /// The whole value is `true` or `false`.
    Boolean,
}

/// Length in characters and character set of each parameter; `N` stands for the index in a list.
/// Names, paths, numbers and policy documents are validated where they are parsed.
const LIMITS: &[(&str, RangeInclusive<usize>, Charset)] = &[
    ("ActionNames.member.N", 1..=128, Charset::Any),
    ("AllUsers", 4..=5, Charset::Boolean),
    ("CallerArn", 1..=2048, Charset::Any),
    ("ClientID", 1..=255, Charset::Any),
    ("ClientIDList.member.N", 1..=255, Charset::Any),
    ("ContextEntries.member.N.ContextKeyName", 5..=256, Charset::Any),
    ("ExternalId", 2..=1224, Charset::Ascii("_+=,.@:/-")),
    ("Marker", 1..=2048, Charset::Any),
    ("OnlyAttached", 4..=5, Charset::Boolean),
    ("OpenIDConnectProviderArn", 20..=2048, Charset::Any),
    ("PathPrefix", 1..=512, Charset::Any),
    ("PermissionsBoundary", 20..=2048, Charset::Any),
    ("PolicyArn", 20..=2048, Charset::Any),
    ("PolicyArns.member.N.arn", 20..=2048, Charset::Any),
    ("PolicySourceArn", 20..=2048, Charset::Any),
    ("ResourceArns.member.N", 1..=2048, Charset::Any),
    ("ResourceOwner", 1..=2048, Charset::Any),
    // AWS's minimum is 20, but clients of MinIO send shorter placeholders.
    ("RoleArn", 1..=2048, Charset::Any),
    ("SetAsDefault", 4..=5, Charset::Boolean),
    ("TagKeys.member.N", 1..=128, Charset::Any),
    ("Tags.member.N.Key", 1..=128, Charset::Tag),
    ("Tags.member.N.Value", 0..=256, Charset::Tag),
    ("ThumbprintList.member.N", 40..=40, Charset::Any),
    ("TransitiveTagKeys.member.N", 1..=128, Charset::Tag),
    ("WebIdentityToken", 1..=20_000, Charset::Any),
];

/// The documented parameters of each operation that this server does not implement.
const UNSUPPORTED: &[(&str, &[&str])] = &[
    ("AssumeRole", &["SerialNumber", "TokenCode", "SourceIdentity", "ProvidedContexts"]),
    ("AssumeRoleWithWebIdentity", &["ProviderId"]),
    ("GetSessionToken", &["SerialNumber", "TokenCode"]),
    ("SimulateCustomPolicy", &["ResourceHandlingOption"]),
    ("SimulatePrincipalPolicy", &["ResourceHandlingOption"]),
];

/// The field that every member of these lists must have. Handlers stop at the first member
/// without it.
const REQUIRED_FIELDS: [(&str, &str); 3] =
    [("ContextEntries", "ContextKeyName"), ("PolicyArns", "arn"), ("Tags", "Key")];

/// The indexes of one list that occur in a request.
#[derive(Default)]
struct ListIndexes {
    highest: usize,
    complete: BTreeSet<usize>,
}

fn invalid(text: String) -> ApiError {
    ApiError::new(Code::ValidationError, text)
}

/// Validates all parameters of a request for `action` in one pass.
///
/// # Errors
/// `NotImplemented` for an unsupported parameter. `ValidationError` for a value outside its limits
/// and for a list with a gap.
pub fn validate(action: &str, form: Form<'_>) -> Result<(), ApiError> {
    let unsupported = UNSUPPORTED.iter().find(|(name, _)| *name == action).map_or(&[][..], |row| row.1);
    let mut lists = BTreeMap::<String, ListIndexes>::new();
    for pair in form.0.decoded() {
        let (name, value) = pair.map_err(|_| invalid("A parameter is not URL-encoded.".to_owned()))?;
        let (name, value) = (String::from_utf8_lossy(&name), String::from_utf8_lossy(&value));
        let member = name.split_once(".member.");
        // SDKs send an empty list as its name without a value.
        if member.is_none() && value.is_empty() {
            continue;
        }
        let base = member.map_or(&*name, |(list, _)| list);
        if unsupported.contains(&base) {
            let text = format!("This server does not implement the parameter {base} of {action}.");
            return Err(ApiError::new(Code::NotImplemented, text));
        }
        let Some((list, rest)) = member else {
            check_value(&name, &value)?;
            continue;
        };
        let (digits, field) = rest.split_at(rest.find('.').unwrap_or(rest.len()));
        let index = digits.parse::<usize>().ok().filter(|_| !digits.starts_with(['0', '+']));
        let index = index.ok_or_else(|| invalid(format!("Members of {list} are numbered from 1.")))?;
        check_value(&format!("{list}.member.N{field}"), &value)?;
        let required = REQUIRED_FIELDS.iter().find(|row| row.0 == list).map(|row| row.1);
        let indexes = lists.entry(list.to_owned()).or_default();
        indexes.highest = indexes.highest.max(index);
        if field.strip_prefix('.') == required {
            indexes.complete.insert(index);
        }
    }
    match lists.iter().find(|(_, indexes)| indexes.complete.len() != indexes.highest) {
        Some((list, _)) => Err(invalid(format!("A member of {list} is missing or incomplete."))),
        None => Ok(()),
    }
}

/// Checks the characters and lengths of a tag that did not arrive as a parameter.
pub fn check_tag(key: &str, value: &str) -> Result<(), ApiError> {
    check_value("Tags.member.N.Key", key)?;
    check_value("Tags.member.N.Value", value)
}

fn check_value(name: &str, value: &str) -> Result<(), ApiError> {
    let Some((_, length, charset)) = LIMITS.iter().find(|row| row.0 == name) else { return Ok(()) };
    let (is_valid, expected) = match *charset {
        Charset::Any => (true, String::new()),
        Charset::Ascii(symbols) => (
            value.chars().all(|c| c.is_ascii_alphanumeric() || symbols.contains(c)),
            format!("letters, digits and {symbols}"),
        ),
        Charset::Tag => {
            let is_space = |c: char| c.is_whitespace() && !c.is_control();
            (
                value.chars().all(|c| c.is_alphanumeric() || is_space(c) || "_.:/=+-@".contains(c)),
                "letters, digits, spaces and _.:/=+-@".to_owned(),
            )
        }
        Charset::Boolean => (matches!(value, "true" | "false"), "true or false".to_owned()),
    };
    if !is_valid {
        return Err(invalid(format!("The value of {name} is invalid: expected {expected}")));
    }
    if !length.contains(&value.chars().count()) {
        let (min, max) = (length.start(), length.end());
        return Err(invalid(format!("The length of {name} must be between {min} and {max}.")));
    }
    Ok(())
}
