//! Session tags: reads them from a request or a token, and shows them to policies.
//!
//! A session tag replaces the role's tag with the same key in `aws:PrincipalTag`, so passing one
//! needs the permission `sts:TagSession`. A transitive tag passes to the session of every further
//! role, and cannot be changed there.
//!
//! Invariant: policies see every tag that the new session will have. Inherited tags count as tags
//! of the request, or a detour through another role would evade a condition on `aws:TagKeys`.
//! Source: IAM user guide, "Pass session tags in AWS STS".

use std::collections::BTreeMap;

use serde_json::Value;
use stria_accounts::{Entity, TAGS_MAX, is_same_tag, resource_tag_values};
use stria_iam::{Key, SessionTag};

use crate::{
    Claims,
    error::{ApiError, Code},
    form::{Form, unique_tags},
    parameters::check_tag,
};

/// The claim with the tags of a web identity, and the start of the claims of the flattened form.
const TAGS_CLAIM: &str = "https://aws.amazon.com/tags";

/// The tags that a request or a token names, before they are validated.
#[derive(Default)]
struct RequestedTags {
    values: Vec<(String, String)>,
    transitive_keys: Vec<String>,
}

impl RequestedTags {
    /// Returns the tags of the new session, given the tags of the caller's session. Errors have the
    /// code `code`.
    fn resolve(self, of_caller: &[SessionTag], code: Code) -> Result<Vec<SessionTag>, ApiError> {
        let refused = |text: String| Err(ApiError::new(code, text));
        let mut tags: Vec<SessionTag> = of_caller.iter().filter(|tag| tag.is_transitive).cloned().collect();
        if tags.len() + self.values.len() > TAGS_MAX || self.transitive_keys.len() > TAGS_MAX {
            return refused(format!("A session has up to {TAGS_MAX} tags, including the inherited ones."));
        }
        let values = unique_tags(self.values, code)?;
        let is_requested = |key: &str| values.keys().any(|requested| is_same_tag(requested, key));
        if let Some(key) = self.transitive_keys.iter().find(|key| !is_requested(key)) {
            return refused(format!("The transitive tag key {key} is not the key of a requested tag."));
        }
        if let Some(tag) = tags.iter().find(|tag| is_requested(&tag.key)) {
            return refused(format!(
                "The tag {} is inherited from the calling session and cannot be set.",
                tag.key
            ));
        }
        for (key, value) in values {
            let is_transitive = self.transitive_keys.iter().any(|transitive| is_same_tag(transitive, &key));
            tags.push(SessionTag { key, value, is_transitive });
        }
        Ok(tags)
    }

    /// Adds the member `name` of the tags claim. Returns `None` if it is unknown or malformed.
    fn add_member(&mut self, name: &str, value: &Value) -> Option<()> {
        match name.split_once('/') {
            None if name == "principal_tags" => {
                value.as_object()?.iter().try_for_each(|(key, value)| self.add_tag(key, value))
            }
            None if name == "transitive_tag_keys" => {
                self.transitive_keys.extend(strings(value)?);
                Some(())
            }
            Some(("principal_tags", key)) => self.add_tag(key, value),
            _ => None,
        }
    }

    fn add_tag(&mut self, key: &str, value: &Value) -> Option<()> {
        let [value] = <[String; 1]>::try_from(strings(value)?).ok()?;
        check_tag(key, &value).ok()?;
        self.values.push((key.to_owned(), value));
        Some(())
    }
}

/// Returns the strings of a claim that is a string or a list of strings.
fn strings(value: &Value) -> Option<Vec<String>> {
    let values = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
    values.iter().map(|value| value.as_str().map(str::to_owned)).collect()
}

/// Returns the tags of the session that an AssumeRole request asks for. `of_caller` are the session
/// tags of its sender.
pub fn of_form(form: &Form<'_>, of_caller: &[SessionTag]) -> Result<Vec<SessionTag>, ApiError> {
    let requested =
        RequestedTags { values: form.tag_list()?, transitive_keys: form.members("TransitiveTagKeys")? };
    requested.resolve(of_caller, Code::InvalidParameterValue)
}

/// Returns the session tags in the claims of a verified token. A malformed tag is an error and is
/// never dropped, because a denial may depend on it.
pub fn of_claims(claims: &Claims) -> Result<Vec<SessionTag>, ApiError> {
    let mut requested = RequestedTags::default();
    for (name, value) in claims {
        let added = match name.strip_prefix(TAGS_CLAIM) {
            Some("") => value.as_object().and_then(|members| {
                members.iter().try_for_each(|(name, value)| requested.add_member(name, value))
            }),
            Some(rest) if rest.starts_with('/') => requested.add_member(&rest[1..], value),
            _ => continue,
        };
        added.ok_or_else(|| {
            let text = format!(
                "The claim {TAGS_CLAIM} may have only principal_tags and transitive_tag_keys. A tag has a key of up \
                 to 128 and one value of up to 256 letters, digits, spaces and _.:/=+-@."
            );
            ApiError::new(Code::InvalidIdentityToken, text)
        })?;
    }
    requested.resolve(&[], Code::InvalidIdentityToken)
}

/// Returns the actions that must all be allowed to assume a role through `assume_action`.
pub fn required_actions<'a>(
    assume_action: &'a str,
    tags: &[SessionTag],
) -> impl Iterator<Item = &'a str> + use<'a> {
    std::iter::once(assume_action).chain((!tags.is_empty()).then_some("sts:TagSession"))
}

/// Returns the condition keys for the tags of `role` and for the `tags` of its new session.
pub fn condition_values(role: &Entity, tags: &[SessionTag]) -> BTreeMap<String, Vec<String>> {
    let mut values = resource_tag_values(&role.tags);
    for tag in tags {
        values.insert(
            format!("{}{}", Key::REQUEST_TAG_PREFIX, tag.key.to_lowercase()),
            vec![tag.value.clone()],
        );
    }
    let transitive = tags.iter().filter(|tag| tag.is_transitive);
    values.insert("sts:transitivetagkeys".to_owned(), transitive.map(|tag| tag.key.clone()).collect());
    values.insert(Key::TAG_KEYS.to_owned(), tags.iter().map(|tag| tag.key.clone()).collect());
    values
}
