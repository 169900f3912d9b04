//! Checks of a configuration that a schema cannot express: fields that exclude or need each other,
//! ranges with an error of their own, and ids that S3 fills in.
//!
//! Invariant: a document that passes these checks is one that S3 would accept. Runs on any core.
//! Source: the AWS S3 API reference and user guide, one page per configuration.

use std::collections::BTreeSet;

use stria_http::{date::parse_iso, response::FieldName};

use super::{
    destinations::{check_event, is_minio, key_filter, remote_of},
    documents::UNIMPLEMENTED_INVENTORY_FIELDS,
    tags::{self, BUCKET_TAGS_MAX, OBJECT_TAGS_MAX},
    tree::Element,
};
use crate::{bucket_name, code::ErrorCode, error::S3Error};

type Checked = Result<(), S3Error>;

const RULE_ID_CHARS_MAX: usize = 255;

pub(super) fn malformed() -> S3Error {
    ErrorCode::MalformedXML.into()
}

fn argument(message: &'static str) -> S3Error {
    S3Error::new(ErrorCode::InvalidArgument, message)
}

pub(super) fn request(message: &'static str) -> S3Error {
    S3Error::new(ErrorCode::InvalidRequest, message)
}

fn leaf(name: &str, text: String) -> Element {
    Element { name: name.to_owned(), text, children: Vec::new() }
}

pub fn number_of(element: &Element, name: &str) -> Option<i64> {
    element.text_of(name).and_then(|text| text.parse().ok())
}

/// Accepts any configuration: its schema has checked everything.
pub fn nothing(_: &mut Element) -> Checked {
    Ok(())
}

/// Checks the tags of a bucket.
pub fn tagging(document: &mut Element) -> Checked {
    tags::of(document, BUCKET_TAGS_MAX).map(drop)
}

/// Checks default encryption: the id of an encryption key may be given only with SSE-KMS;
/// encryption in two layers is not implemented.
pub fn encryption(document: &mut Element) -> Checked {
    for default in document.all("Rule").filter_map(|rule| rule.child("ApplyServerSideEncryptionByDefault")) {
        match (default.text_of("SSEAlgorithm"), default.text_of("KMSMasterKeyID")) {
            (Some("aws:kms:dsse"), _) => {
                let message =
                    "Two layers of encryption (aws:kms:dsse) are not implemented by this server yet.";
                return Err(S3Error::new(ErrorCode::NotImplemented, message));
            }
            (Some("AES256"), Some(key)) => {
                let message = "a KMSMasterKeyID is not applicable if the default sse algorithm is not aws:kms or aws:kms:dsse";
                return Err(S3Error::argument(message, "ApplyServerSideEncryptionByDefault", key.as_bytes()));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Checks an object lock configuration: a default retention has either days or years, within their
/// bounds.
pub fn object_lock(document: &mut Element) -> Checked {
    const DAYS_MAX: i64 = 36_500;
    const YEARS_MAX: i64 = 100;
    let Some(rule) = document.child("Rule").and_then(|rule| rule.child("DefaultRetention")) else {
        return Ok(());
    };
    let (period, most) = match (number_of(rule, "Days"), number_of(rule, "Years")) {
        (Some(days), None) => (days, DAYS_MAX),
        (None, Some(years)) => (years, YEARS_MAX),
        _ => return Err(malformed()),
    };
    match period {
        ..=0 => Err(argument("Default retention period must be a positive integer value.")),
        _ if period > most => Err(argument("Default retention period too large.")),
        _ => Ok(()),
    }
}

/// Checks a versioning configuration: `Status` must be there, and a document that turns MFA delete
/// on is refused.
pub fn versioning(document: &mut Element) -> Checked {
    if document.text_of("MfaDelete") == Some("Enabled") {
        let message = "Mfa Authentication must be used for this request";
        return Err(S3Error::new(ErrorCode::AccessDenied, message));
    }
    if document.child("Status").is_none() {
        return Err(ErrorCode::IllegalVersioningConfigurationException.into());
    }
    document.children.retain(|child| child.name == "Status");
    Ok(())
}

/// Completes a public access block: switches that the document leaves out are stored as off.
pub fn public_access_block(document: &mut Element) -> Checked {
    if document.children.is_empty() {
        return Err(request("A public access block must have at least one setting."));
    }
    for name in ["BlockPublicAcls", "IgnorePublicAcls", "BlockPublicPolicy", "RestrictPublicBuckets"] {
        if document.child(name).is_none() {
            document.children.push(leaf(name, "false".into()));
        }
    }
    Ok(())
}

/// Checks the methods, wildcards, header names and ids of CORS rules.
pub fn cors(document: &mut Element) -> Checked {
    let mut ids = BTreeSet::new();
    for rule in document.all("CORSRule") {
        for method in rule.all("AllowedMethod") {
            if !["GET", "PUT", "HEAD", "POST", "DELETE"].contains(&method.text.as_str()) {
                let message = "Found unsupported HTTP method in CORS config.";
                return Err(request(message).with("Method", method.text.as_bytes()));
            }
        }
        if rule.all("AllowedOrigin").any(|origin| origin.text.matches('*').count() > 1) {
            return Err(request("AllowedOrigin can not have more than one wildcard."));
        }
        if rule.all("AllowedHeader").any(|header| header.text.matches('*').count() > 1) {
            return Err(request("AllowedHeader can not have more than one wildcard."));
        }
        if rule.all("ExposeHeader").any(|header| header.text.contains('*')) {
            return Err(request(
                "ExposeHeader contains wildcard. We currently do not support wildcard for ExposeHeader.",
            ));
        }
        let mut headers = rule.all("AllowedHeader").chain(rule.all("ExposeHeader"));
        if let Some(header) = headers.find(|it| !it.text.is_empty() && FieldName::new(&it.text).is_err()) {
            let message = format!("{} contains an invalid character.", header.name);
            return Err(
                S3Error::new(ErrorCode::InvalidRequest, message).with("Header", header.text.as_bytes())
            );
        }
        check_id(rule.text_of("ID"), &mut ids)?;
    }
    Ok(())
}

pub(super) fn check_id(id: Option<&str>, seen: &mut BTreeSet<String>) -> Checked {
    let Some(id) = id else { return Ok(()) };
    if id.chars().count() > RULE_ID_CHARS_MAX {
        return Err(argument("ID length should not exceed allowed limit of 255"));
    }
    if !id.is_empty() && !seen.insert(id.to_owned()) {
        return Err(argument("Rule ID must be unique. Found same ID for more than one rule"));
    }
    Ok(())
}

/// Checks a website configuration: it has an index document, or a redirect of everything, not both.
pub fn website(document: &mut Element) -> Checked {
    if let Some(all) = document.child("RedirectAllRequestsTo") {
        if document.children.len() > 1 {
            return Err(argument(
                "RedirectAllRequestsTo cannot be provided in conjunction with other elements.",
            ));
        }
        protocol(all)?;
        let host = all.text_of("HostName").unwrap_or_default();
        return if host.is_empty() { Err(request("HostName must not be empty.")) } else { Ok(()) };
    }
    let Some(index) = document.child("IndexDocument") else {
        return Err(argument(
            "A value for IndexDocument Suffix must be provided if RedirectAllRequestsTo is empty",
        ));
    };
    let suffix = index.text_of("Suffix").unwrap_or_default();
    if suffix.is_empty() || suffix.contains('/') {
        return Err(argument("The IndexDocument Suffix is not well formed"));
    }
    if document.child("ErrorDocument").is_some_and(|error| error.text_of("Key") == Some("")) {
        return Err(argument("The ErrorDocument Key is not well formed"));
    }
    let rules = document.child("RoutingRules").into_iter().flat_map(|rules| rules.all("RoutingRule"));
    rules.into_iter().try_for_each(routing_rule)
}

/// Checks the protocol to which a redirect leads, if it names one.
fn protocol(to: &Element) -> Checked {
    match to.text_of("Protocol") {
        None | Some("http" | "https") => Ok(()),
        Some(_) => Err(request("The protocol of a redirect can be http or https.")),
    }
}

fn routing_rule(rule: &Element) -> Checked {
    if let Some(condition) = rule.child("Condition") {
        if condition.children.is_empty() {
            return Err(request(
                "Condition cannot be empty. To redirect all requests without a condition, the condition element shouldn't be present.",
            ));
        }
        let code = number_of(condition, "HttpErrorCodeReturnedEquals");
        if code.is_some_and(|code| !(400..600).contains(&code)) {
            return Err(request("The provided HTTP error code is not valid. Valid codes are 4XX or 5XX."));
        }
    }
    let redirect = rule.child("Redirect").ok_or_else(malformed)?;
    if redirect.children.is_empty() {
        return Err(request("Redirect cannot be empty."));
    }
    protocol(redirect)?;
    if redirect.child("ReplaceKeyWith").is_some() && redirect.child("ReplaceKeyPrefixWith").is_some() {
        return Err(request("You can only define ReplaceKeyPrefix or ReplaceKey but not both."));
    }
    let code = number_of(redirect, "HttpRedirectCode");
    if code.is_some_and(|code| !(301..400).contains(&code) || code == 306) {
        return Err(request("The provided HTTP redirect code is not valid. Valid codes are 3XX except 300."));
    }
    Ok(())
}

/// Checks a logging configuration: the target is a bucket name; the server checks later whether the
/// bucket exists.
pub fn logging(document: &mut Element) -> Checked {
    let Some(enabled) = document.child("LoggingEnabled") else { return Ok(()) };
    let target = enabled.text_of("TargetBucket").unwrap_or_default();
    if !bucket_name::is_valid(target) {
        return Err(ErrorCode::InvalidTargetBucketForLogging.into());
    }
    let format = enabled.child("TargetObjectKeyFormat");
    if format.is_some_and(|format| format.children.len() != 1) { Err(malformed()) } else { Ok(()) }
}

/// Checks a notification configuration: destinations look like ARNs, ids are unique, filters name
/// prefix and suffix once each, and every event can occur.
pub fn notification(document: &mut Element) -> Checked {
    let mut ids = BTreeSet::new();
    let count = document.children.len();
    for (at, rule) in document.children.iter_mut().enumerate() {
        let (target, service) = match rule.name.as_str() {
            "TopicConfiguration" => ("Topic", "arn:aws:sns:"),
            "QueueConfiguration" => ("Queue", "arn:aws:sqs:"),
            _ => continue,
        };
        let arn = rule.text_of(target).unwrap_or_default();
        let has_service = arn.starts_with(service) || arn.starts_with(&service.replace("aws", "minio"));
        if !has_service || remote_of(arn).is_none() {
            return Err(argument("The ARN is not well formed"));
        }
        rule.all("Event").try_for_each(|event| check_event(&event.text))?;
        let key = rule.child("Filter").and_then(|filter| filter.child("S3Key"));
        let mut names = BTreeSet::new();
        for filter in key.into_iter().flat_map(|key| key.all("FilterRule")) {
            let name = filter.text_of("Name").unwrap_or_default().to_ascii_lowercase();
            if !["prefix", "suffix"].contains(&name.as_str()) {
                return Err(argument("filter rule name must be either prefix or suffix"));
            }
            let value = filter.text_of("Value").unwrap_or_default();
            if is_minio(arn) && key_filter(arn, name == "prefix", value).contains('*') {
                let message =
                    "A wildcard is implemented only at the end of a prefix and the start of a suffix.";
                return Err(S3Error::new(ErrorCode::NotImplemented, message));
            }
            if !names.insert(name) {
                return Err(argument("Cannot specify more than one prefix or suffix rule in a filter."));
            }
        }
        match rule.text_of("Id") {
            Some(id) if !id.is_empty() => check_id(Some(id), &mut ids)?,
            _ => {
                rule.children.retain(|child| child.name != "Id");
                rule.children.insert(0, leaf("Id", format!("notification-{at}-of-{count}")));
            }
        }
    }
    Ok(())
}

/// Checks the filter of a configuration: it has one condition alone, or several in `And`.
pub fn filtered(document: &mut Element) -> Checked {
    check_id_text(document)?;
    match document.child("Filter") {
        Some(filter) if filter.children.len() != 1 => Err(malformed()),
        _ => Ok(()),
    }
}

/// Checks an inventory configuration: the bucket of its destination is an ARN, and its fields are
/// implemented.
pub fn inventory(document: &mut Element) -> Checked {
    check_id_text(document)?;
    let destination = document.child("Destination").and_then(|one| one.child("S3BucketDestination"));
    let bucket = destination.and_then(|one| one.text_of("Bucket")).unwrap_or_default();
    if bucket.strip_prefix("arn:aws:s3:::").is_none_or(|name| !bucket_name::is_valid(name)) {
        return Err(ErrorCode::InvalidS3DestinationBucket.into());
    }
    if destination.and_then(|one| one.child("Encryption")).is_some_and(|one| one.children.len() > 1) {
        return Err(malformed());
    }
    let mut fields = document.all("OptionalFields").flat_map(|fields| fields.all("Field"));
    if let Some(field) = fields.find(|field| UNIMPLEMENTED_INVENTORY_FIELDS.contains(&&*field.text)) {
        let message = format!("The inventory field {} is not implemented.", field.text);
        return Err(S3Error::new(ErrorCode::NotImplemented, message));
    }
    Ok(())
}

fn check_id_text(document: &Element) -> Checked {
    let id = document.text_of("Id").unwrap_or_default();
    let legal = id.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    if id.is_empty() || id.len() > 64 || !legal {
        let code = ErrorCode::InvalidConfigurationId;
        return Err(code.into());
    }
    Ok(())
}

/// Checks every rule of a lifecycle configuration, and gives an id to rules without one.
pub fn lifecycle(document: &mut Element) -> Checked {
    let mut ids = BTreeSet::new();
    for rule in document.all("Rule") {
        check_id(rule.text_of("ID"), &mut ids)?;
    }
    for (at, rule) in document.children.iter_mut().enumerate() {
        // `mc` omits `Days` if it is 0.
        for action in rule.children.iter_mut().filter(|action| action.name == "Transition") {
            if action.child("Days").or(action.child("Date")).is_none() {
                action.children.insert(0, leaf("Days", "0".to_owned()));
            }
        }
        lifecycle_filter(rule)?;
        lifecycle_actions(rule)?;
        if rule.text_of("ID").is_none_or(str::is_empty) {
            rule.children.retain(|child| child.name != "ID");
            // S3 makes up an id for a rule without one; this id tells the rule's position in the
            // document.
            let mut id = format!("rule-{at}");
            while !ids.insert(id.clone()) {
                id.push('-');
            }
            rule.children.insert(0, leaf("ID", id));
        }
    }
    Ok(())
}

fn lifecycle_filter(rule: &Element) -> Checked {
    let filter = match (rule.child("Prefix"), rule.child("Filter")) {
        (Some(_), None) => return Ok(()),
        (None, Some(filter)) => filter,
        _ => return Err(malformed()),
    };
    if filter.children.len() > 1 {
        return Err(malformed());
    }
    let and = filter.child("And");
    if and.is_some_and(|and| and.children.len() < 2) {
        return Err(malformed());
    }
    let conditions = and.unwrap_or(filter);
    let tags: Vec<Element> = conditions.all("Tag").cloned().collect();
    let set = Element { name: "TagSet".into(), text: String::new(), children: tags };
    tags::of(&Element { name: "Tagging".into(), text: String::new(), children: vec![set] }, OBJECT_TAGS_MAX)?;
    let least = number_of(conditions, "ObjectSizeGreaterThan");
    let most = number_of(conditions, "ObjectSizeLessThan");
    if let (Some(least), Some(most)) = (least, most)
        && most <= least.saturating_add(1)
    {
        return Err(request("'ObjectSizeLessThan' has to be a value greater than 'ObjectSizeGreaterThan'"));
    }
    let markers = rule.child("Expiration").is_some_and(|e| e.child("ExpiredObjectDeleteMarker").is_some());
    let parts = rule.child("AbortIncompleteMultipartUpload").is_some();
    if conditions.child("Tag").is_some() && markers {
        return Err(request("'ExpiredObjectDeleteMarker' cannot be specified with tags."));
    }
    if conditions.child("Tag").is_some() && parts {
        return Err(request("AbortIncompleteMultipartUpload cannot be specified with Tags"));
    }
    Ok(())
}

fn lifecycle_actions(rule: &Element) -> Checked {
    let actions = [
        "Expiration",
        "Transition",
        "NoncurrentVersionExpiration",
        "NoncurrentVersionTransition",
        "AbortIncompleteMultipartUpload",
    ];
    if !rule.children.iter().any(|child| actions.contains(&child.name.as_str())) {
        return Err(request("At least one action needs to be specified in a rule"));
    }
    if let Some(expiration) = rule.child("Expiration") {
        when(expiration, "'Days' for Expiration action must be a positive integer", 1)?;
        if expiration.children.len() != 1 {
            return Err(malformed());
        }
    }
    for transition in rule.all("Transition") {
        when(transition, "'Days' in Transition action must be nonnegative", 0)?;
        if transition.children.len() != 2 {
            return Err(malformed());
        }
    }
    if number_of_child(rule, "NoncurrentVersionExpiration", "NoncurrentDays").is_some_and(|days| days < 1) {
        let message = "'NoncurrentDays' for NoncurrentVersionExpiration action must be a positive integer";
        return Err(argument(message));
    }
    if rule
        .all("NoncurrentVersionTransition")
        .any(|one| number_of(one, "NoncurrentDays").is_some_and(|d| d < 0))
    {
        return Err(argument("'NoncurrentDays' in NoncurrentVersionTransition action must be nonnegative"));
    }
    for (action, least) in [("NoncurrentVersionExpiration", 1), ("NoncurrentVersionTransition", 1)] {
        let kept = rule.all(action).filter_map(|one| number_of(one, "NewerNoncurrentVersions"));
        if kept.into_iter().any(|count| !(least..=100).contains(&count)) {
            return Err(argument("'NewerNoncurrentVersions' must be between 1 and 100"));
        }
    }
    let abort = number_of_child(rule, "AbortIncompleteMultipartUpload", "DaysAfterInitiation");
    if abort.is_some_and(|days| days < 1) {
        let message =
            "'DaysAfterInitiation' for AbortIncompleteMultipartUpload action must be a positive integer";
        return Err(argument(message));
    }
    lifecycle_order(rule)
}

fn number_of_child(rule: &Element, child: &str, name: &str) -> Option<i64> {
    rule.child(child).and_then(|child| number_of(child, name))
}

/// Checks when a lifecycle action is due: after at least `least` days, or on a date at midnight.
fn when(action: &Element, message: &'static str, least: i64) -> Checked {
    if number_of(action, "Days").is_some_and(|days| days < least) {
        return Err(argument(message));
    }
    let date = action.text_of("Date").and_then(|date| parse_iso(date.as_bytes()));
    if date.is_some_and(|unix_s| unix_s % 86_400 != 0) {
        return Err(argument("'Date' must be at midnight GMT"));
    }
    Ok(())
}

/// Checks the actions of a lifecycle rule together: the expiration comes after every transition,
/// all actions are due by days or all by date, and no two transitions lead to the same storage
/// class.
fn lifecycle_order(rule: &Element) -> Checked {
    let expiration = rule.child("Expiration");
    let dated: BTreeSet<bool> = rule
        .all("Transition")
        .chain(expiration)
        .filter(|action| action.child("ExpiredObjectDeleteMarker").is_none())
        .map(|action| action.child("Date").is_some())
        .collect();
    if dated.len() > 1 {
        return Err(request(
            "Found mixed 'Date' and 'Days' based Expiration and Transition actions in lifecycle rule",
        ));
    }
    check_transitions(rule, "Transition", "Expiration")?;
    check_transitions(rule, "NoncurrentVersionTransition", "NoncurrentVersionExpiration")
}

/// Checks that the actions named `transition` lead to different classes, and are due before the one
/// named `expiration`.
fn check_transitions(rule: &Element, transition: &str, expiration: &str) -> Checked {
    let due = |action: &Element, field: &str| match field {
        "Date" => parse_iso(action.text_of(field)?.as_bytes()).and_then(|unix_s| i64::try_from(unix_s).ok()),
        _ => number_of(action, field),
    };
    let mut classes = BTreeSet::new();
    for action in rule.all(transition) {
        if !classes.insert(action.text_of("StorageClass")) {
            let message = format!("Duplicate 'StorageClass' in {transition} actions of a lifecycle rule");
            return Err(S3Error::new(ErrorCode::InvalidRequest, message));
        }
        for field in ["Days", "Date", "NoncurrentDays"] {
            let expires = rule.child(expiration).and_then(|it| due(it, field));
            if expires.zip(due(action, field)).is_some_and(|(expires, moves)| expires <= moves) {
                let message = format!(
                    "'{field}' in the {expiration} action must be greater than '{field}' in the {transition} action"
                );
                return Err(S3Error::new(ErrorCode::InvalidArgument, message));
            }
        }
    }
    Ok(())
}
