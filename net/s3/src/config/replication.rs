//! Replication of a bucket: the schema of its configuration, and which fields need or exclude each
//! other.
//!
//! Invariant: a document that passes these checks is one that S3 would accept; the server checks
//! later whether the buckets in it exist. Runs on any core. Source: AWS S3 API reference,
//! "PutBucketReplication", "ReplicationRule" and "Destination"; user guide, "Replication
//! configuration file elements". Deliberately absent: execution (background jobs).

use std::collections::BTreeSet;

use stria_bucket::{
    TagSet,
    replication::{ReplicaOverrides, ReplicationRule},
};

use super::{
    checks::{check_id, malformed, number_of, request},
    documents::{ENABLED_DISABLED, TAG},
    schema::{
        Content::{self, Number, Of, OneOf, Text},
        Field, maybe, one, refused, some,
    },
    tags::{self, OBJECT_TAGS_MAX},
    tree::Element,
};
use crate::{bucket_name, code::ErrorCode, content::StorageClass, error::S3Error};

const RULES_MAX: u16 = 1000;
const PREFIX_BYTES_MAX: usize = 1024;
/// Schema of a time threshold for replication: 15 minutes is the only one S3 knows.
const REPLICATION_MINUTES: Content = Of(&[one("Minutes", Number(15, 15))]);
const SWITCH: Content = Of(&[one("Status", ENABLED_DISABLED)]);

/// Schema of the XML document `ReplicationConfiguration`.
pub const REPLICATION: Content =
    Of(&[one("Role", Text), Field { name: "Rule", min: 1, max: RULES_MAX, content: RULE }]);

const RULE: Content = Of(&[
    maybe("ID", Text),
    maybe("Priority", Number(0, i32::MAX as i64)),
    maybe("Prefix", Text),
    maybe(
        "Filter",
        Of(&[
            maybe("Prefix", Text),
            maybe("Tag", TAG),
            maybe("And", Of(&[maybe("Prefix", Text), some("Tag", TAG), refused("Not")])),
            refused("Not"),
        ]),
    ),
    one("Status", ENABLED_DISABLED),
    maybe("DeleteMarkerReplication", SWITCH),
    maybe("ExistingObjectReplication", SWITCH),
    maybe(
        "SourceSelectionCriteria",
        Of(&[maybe("SseKmsEncryptedObjects", SWITCH), maybe("ReplicaModifications", SWITCH)]),
    ),
    one("Destination", DESTINATION),
]);

const DESTINATION: Content = Of(&[
    one("Bucket", Text),
    maybe("Account", Text),
    maybe("StorageClass", Text),
    maybe("AccessControlTranslation", Of(&[one("Owner", OneOf(&["Destination"]))])),
    maybe(
        "EncryptionConfiguration",
        Of(&[maybe("ReplicaKmsKeyID", Text), refused("UseSourceMultiRegionKey")]),
    ),
    maybe("ReplicationTime", Of(&[one("Status", ENABLED_DISABLED), one("Time", REPLICATION_MINUTES)])),
    maybe("Metrics", Of(&[one("Status", ENABLED_DISABLED), maybe("EventThreshold", REPLICATION_MINUTES)])),
]);

/// Checks a replication configuration: each rule alone, then the rules together.
pub fn check(document: &mut Element) -> Result<(), S3Error> {
    let role = document.text_of("Role").unwrap_or_default();
    if !role.starts_with("arn:") || role.split(':').count() < 6 {
        return Err(S3Error::argument(
            "Invalid Role specified in replication configuration",
            "Role",
            role.as_bytes(),
        ));
    }
    let (mut ids, mut priorities, mut filtered) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    for rule in document.all("Rule") {
        check_id(rule.text_of("ID"), &mut ids)?;
        scope(rule)?;
        destination(rule)?;
        filtered.insert(rule.child("Filter").is_some());
        if rule.text_of("Priority").is_some_and(|priority| !priorities.insert(priority.to_owned())) {
            return Err(request("Priority must be unique. Found same priority for more than one rule"));
        }
    }
    if filtered.len() > 1 {
        return Err(request("Rules with Filter and rules without it cannot be combined."));
    }
    let mut at = 0;
    for rule in document.children.iter_mut().filter(|child| child.name == "Rule") {
        if rule.text_of("ID").is_none_or(str::is_empty) {
            rule.children.retain(|child| child.name != "ID");
            let text = std::iter::from_fn(|| {
                at += 1;
                Some(format!("rule-{at}"))
            })
            .find(|id| !ids.contains(id));
            let text = text.expect("more numbers than rules");
            rule.children.insert(0, Element { name: "ID".into(), text, children: Vec::new() });
        }
    }
    Ok(())
}

/// Checks to which objects a replication rule applies. A rule with `Filter` has the newer of the
/// two forms that S3 accepts, which demands more elements.
fn scope(rule: &Element) -> Result<(), S3Error> {
    let Some(filter) = rule.child("Filter") else {
        return prefix(rule.text_of("Prefix").ok_or_else(malformed)?);
    };
    if rule.child("Prefix").is_some() || filter.children.len() > 1 {
        return Err(malformed());
    }
    if rule.child("Priority").is_none() {
        return Err(request("Priority must be specified for this version of the replication configuration."));
    }
    let Some(markers) = rule.child("DeleteMarkerReplication") else {
        return Err(request(
            "DeleteMarkerReplication must be specified for this version of the replication configuration.",
        ));
    };
    let conditions = filter.child("And").unwrap_or(filter);
    prefix(conditions.text_of("Prefix").unwrap_or_default())?;
    let tags: Vec<Element> = conditions.all("Tag").cloned().collect();
    if !tags.is_empty() && markers.text_of("Status") == Some("Enabled") {
        return Err(request("Delete marker replication is not supported if any Tag filter is specified."));
    }
    let set = Element { name: "TagSet".into(), text: String::new(), children: tags };
    let document = Element { name: "Tagging".into(), text: String::new(), children: vec![set] };
    tags::of(&document, OBJECT_TAGS_MAX).map(drop)
}

fn prefix(text: &str) -> Result<(), S3Error> {
    if text.len() > PREFIX_BYTES_MAX {
        return Err(S3Error::new(ErrorCode::InvalidArgument, "Prefix is longer than 1024 bytes"));
    }
    Ok(())
}

/// Checks the destination of a rule's replicas.
fn destination(rule: &Element) -> Result<(), S3Error> {
    let destination = rule.child("Destination").ok_or_else(malformed)?;
    let Some((remote, _)) = bucket_of(destination) else {
        return Err(S3Error::new(ErrorCode::InvalidArgument, "Invalid bucket ARN."));
    };
    let class = destination.text_of("StorageClass");
    if class.is_some_and(|class| StorageClass::from_name(class.as_bytes()).is_none()) {
        return Err(malformed());
    }
    let account = destination.text_of("Account");
    if account.is_some_and(|account| account.len() != 12 || !account.bytes().all(|b| b.is_ascii_digit())) {
        return Err(S3Error::new(ErrorCode::InvalidArgument, "The account id is not well formed"));
    }
    if destination.child("AccessControlTranslation").is_some() && account.is_none() {
        return Err(request("Account must be specified if AccessControlTranslation is specified."));
    }
    let criteria = rule.child("SourceSelectionCriteria");
    let encrypted = criteria.and_then(|criteria| criteria.child("SseKmsEncryptedObjects"));
    let wants_key = encrypted.is_some_and(|one| one.text_of("Status") == Some("Enabled"));
    let key = destination.child("EncryptionConfiguration").and_then(|one| one.text_of("ReplicaKmsKeyID"));
    if wants_key && key.is_none_or(str::is_empty) {
        return Err(request("ReplicaKmsKeyID must be specified if SseKmsEncryptedObjects is enabled."));
    }
    if destination.child("EncryptionConfiguration").is_some() && encrypted.is_none() {
        return Err(request("SseKmsEncryptedObjects must be specified if EncryptionConfiguration is."));
    }
    let in_time =
        destination.child("ReplicationTime").is_some_and(|one| one.text_of("Status") == Some("Enabled"));
    let metrics = destination.child("Metrics");
    let counts = metrics.is_some_and(|one| one.text_of("Status") == Some("Enabled"));
    if in_time && !counts {
        return Err(request("Metrics must be enabled if ReplicationTime is."));
    }
    if in_time || counts && metrics.is_some_and(|one| one.child("EventThreshold").is_some()) {
        let message =
            "Replication Time Control is not implemented. Remove ReplicationTime and EventThreshold.";
        return Err(S3Error::new(ErrorCode::NotImplemented, message));
    }
    if account.is_some() && !remote.is_empty() {
        let message = "Account and AccessControlTranslation are implemented only for buckets of this store.";
        return Err(S3Error::new(ErrorCode::NotImplemented, message));
    }
    Ok(())
}

/// The remote (empty for this store) and the bucket in a destination's `arn:aws:s3:REMOTE::BUCKET`.
fn bucket_of(destination: &Element) -> Option<(&str, &str)> {
    let (remote, name) = destination.text_of("Bucket")?.strip_prefix("arn:aws:s3:")?.split_once("::")?;
    bucket_name::is_valid(name).then_some((remote, name))
}

/// Returns the enabled rules of a checked configuration, highest priority first.
#[must_use]
pub fn compile(document: &Element) -> Vec<ReplicationRule> {
    let mut rules: Vec<&Element> = document.all("Rule").filter(|rule| is_enabled(Some(rule))).collect();
    rules.sort_by_key(|rule| std::cmp::Reverse(number_of(rule, "Priority")));
    rules.into_iter().filter_map(compile_rule).collect()
}

/// Returns the remote (empty for this store) and the bucket of every rule, enabled or not.
pub fn destinations(document: &Element) -> impl Iterator<Item = (&str, &str)> {
    document.all("Rule").filter_map(|rule| rule.child("Destination")).filter_map(bucket_of)
}

fn is_enabled(switch: Option<&Element>) -> bool {
    switch.is_some_and(|switch| switch.text_of("Status") == Some("Enabled"))
}

fn compile_rule(rule: &Element) -> Option<ReplicationRule> {
    let (destination, filter) = (rule.child("Destination")?, rule.child("Filter"));
    let (remote, bucket) = bucket_of(destination)?;
    let conditions = filter.map_or(rule, |filter| filter.child("And").unwrap_or(filter));
    let tag = |tag: &Element| Some((tag.text_of("Key")?.to_owned(), tag.text_of("Value")?.to_owned()));
    let encryption = destination.child("EncryptionConfiguration");
    let criterion = |name| rule.child("SourceSelectionCriteria").and_then(|criteria| criteria.child(name));
    Some(ReplicationRule {
        id: rule.text_of("ID").unwrap_or_default().to_owned(),
        account: destination.text_of("Account").map(str::to_owned),
        remote: Some(remote.to_owned()).filter(|remote| !remote.is_empty()),
        bucket: bucket.to_owned(),
        prefix: conditions.text_of("Prefix").unwrap_or_default().to_owned(),
        tags: TagSet::new(conditions.all("Tag").filter_map(tag).collect()),
        // A rule of the older form, without `Filter`, replicates delete markers by default.
        has_delete_markers: rule
            .child("DeleteMarkerReplication")
            .map_or(filter.is_none(), |it| is_enabled(Some(it))),
        has_existing_objects: is_enabled(rule.child("ExistingObjectReplication")),
        has_replica_modifications: is_enabled(criterion("ReplicaModifications")),
        excludes_kms_objects: criterion("SseKmsEncryptedObjects").is_some_and(|it| !is_enabled(Some(it))),
        overrides: ReplicaOverrides {
            storage_class: destination.text_of("StorageClass").map(str::to_owned),
            kms_key: encryption.and_then(|it| it.text_of("ReplicaKmsKeyID")).map(str::to_owned),
        },
    })
}
