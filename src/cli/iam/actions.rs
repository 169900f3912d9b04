//! Maps S3 operation names, as clients print them, to policy actions.
//!
//! Every implemented operation that is subject to policies maps to an action. Source: S3 user
//! guide, "Required permissions for Amazon S3 API operations".

use stria_api::routes::{CREATE_SNAPSHOT, MANAGE_HISTORY};
use stria_s3::{Scope, ops::OPERATIONS};

/// Actions, and the operations that are permitted by them but have other names.
#[rustfmt::skip]
static ACTIONS: &[(&str, &str)] = &[
    ("GetObject", "HeadObject SelectObjectContent"),
    ("PutObject", "PostObject CopyObject CreateMultipartUpload UploadPart UploadPartCopy CompleteMultipartUpload WriteBatch"),
    ("DeleteObject", "DeleteObjects"),
    ("ListMultipartUploadParts", "ListParts"),
    ("ListAllMyBuckets", "ListBuckets ListenNotification"),
    ("ListBucket", "HeadBucket ListObjects ListObjectsV2"),
    ("ListBucketVersions", "ListObjectVersions"),
    ("ListBucketMultipartUploads", "ListMultipartUploads"),
    ("ListenBucketNotification", "ListChanges"),
    ("GetAccelerateConfiguration", "GetBucketAccelerateConfiguration"),
    ("PutAccelerateConfiguration", "PutBucketAccelerateConfiguration"),
    ("GetAnalyticsConfiguration", "GetBucketAnalyticsConfiguration ListBucketAnalyticsConfigurations"),
    ("PutAnalyticsConfiguration", "PutBucketAnalyticsConfiguration DeleteBucketAnalyticsConfiguration"),
    ("PutBucketCORS", "DeleteBucketCors"),
    ("GetEncryptionConfiguration", "GetBucketEncryption"),
    ("PutEncryptionConfiguration", "PutBucketEncryption DeleteBucketEncryption"),
    ("GetIntelligentTieringConfiguration", "GetBucketIntelligentTieringConfiguration ListBucketIntelligentTieringConfigurations"),
    ("PutIntelligentTieringConfiguration", "PutBucketIntelligentTieringConfiguration DeleteBucketIntelligentTieringConfiguration"),
    ("GetInventoryConfiguration", "GetBucketInventoryConfiguration ListBucketInventoryConfigurations"),
    ("PutInventoryConfiguration", "PutBucketInventoryConfiguration DeleteBucketInventoryConfiguration"),
    ("GetLifecycleConfiguration", "GetBucketLifecycleConfiguration"),
    ("PutLifecycleConfiguration", "PutBucketLifecycleConfiguration DeleteBucketLifecycle"),
    ("GetMetricsConfiguration", "GetBucketMetricsConfiguration ListBucketMetricsConfigurations"),
    ("PutMetricsConfiguration", "PutBucketMetricsConfiguration DeleteBucketMetricsConfiguration"),
    ("GetBucketNotification", "GetBucketNotificationConfiguration"),
    ("PutBucketNotification", "PutBucketNotificationConfiguration"),
    ("GetBucketObjectLockConfiguration", "GetObjectLockConfiguration"),
    ("PutBucketObjectLockConfiguration", "PutObjectLockConfiguration"),
    ("PutBucketOwnershipControls", "DeleteBucketOwnershipControls"),
    ("GetBucketPublicAccessBlock", "GetPublicAccessBlock"),
    ("PutBucketPublicAccessBlock", "PutPublicAccessBlock DeletePublicAccessBlock"),
    ("GetReplicationConfiguration", "GetBucketReplication"),
    ("PutReplicationConfiguration", "PutBucketReplication DeleteBucketReplication"),
    ("PutBucketTagging", "DeleteBucketTagging"),
];

/// Returns the policy action for a name that the user typed: `HeadObject`, `GetObject` and
/// `s3:GetObject` all give `s3:GetObject`. Actions of other services are returned unchanged.
#[must_use]
pub fn action(asked: &str) -> String {
    let name = asked.strip_prefix("s3:").unwrap_or(asked);
    if name.contains(':') {
        return name.to_owned();
    }
    let is_asked = |operation: &str| operation.eq_ignore_ascii_case(name);
    let known = ACTIONS.iter().find(|(_, operations)| operations.split(' ').any(is_asked));
    format!("s3:{}", known.map_or(name, |(action, _)| *action))
}

/// Whether an action is about objects, buckets or the whole service; `None` when no operation
/// tells.
#[must_use]
pub fn scope(wanted: &str) -> Option<Scope> {
    if wanted.eq_ignore_ascii_case(stria_iam::IMPORT_OBJECT) {
        return Some(Scope::Object);
    }
    if [CREATE_SNAPSHOT, MANAGE_HISTORY].iter().any(|action| wanted.eq_ignore_ascii_case(action)) {
        return Some(Scope::Bucket);
    }
    let rows = OPERATIONS.iter().filter(|row| action(row.op.name()).eq_ignore_ascii_case(wanted));
    // Some requests about a bucket name objects in their bodies.
    rows.map(|row| row.scope).max()
}

#[cfg(test)]
mod tests {
    use stria_iam::Action;
    use stria_s3::State;

    use super::*;

    #[test]
    fn every_operation_has_an_action() {
        let is_there = |state: State| !matches!(state, State::NotYet);
        let names = OPERATIONS.iter().filter(|row| is_there(row.state)).map(|row| row.op.name());
        let nameless: Vec<&str> = names.filter(|name| Action::named(&action(name)).is_none()).collect();
        assert_eq!(nameless, ["PreflightService", "PreflightBucket", "PreflightObject"]);
        for (known, _) in ACTIONS {
            assert!(Action::named(&format!("s3:{known}")).is_some(), "{known}");
        }
        assert_eq!(action("iam:GetUser"), "iam:GetUser");
    }

    #[test]
    fn actions_are_about_objects_or_buckets() {
        for (action, wanted) in [
            ("s3:GetObject", Some(Scope::Object)),
            ("s3:DeleteObject", Some(Scope::Object)),
            ("s3:ListBucket", Some(Scope::Bucket)),
            ("s3:ListAllMyBuckets", Some(Scope::Service)),
            ("s3:Dance", None),
        ] {
            assert_eq!(scope(action), wanted, "{action}");
        }
    }
}
