//! The permissions that operations need, in the terms of policies and of access control lists
//! (ACLs): one row for each operation.

use stria_bucket::{Needs, Permission, RequiredAccess};
use stria_iam::Action::{self, *};
use stria_s3::Op;

const fn want(needs: Needs, actions: &'static [Action]) -> RequiredAccess {
    RequiredAccess { actions, needs }
}

const fn owner(actions: &'static [Action]) -> RequiredAccess {
    want(Needs::BucketOwner, actions)
}

/// Permission to list a bucket. A caller without it does not learn whether a key exists.
pub const LIST: RequiredAccess = want(Needs::Bucket(Permission::Read), &[ListBucket]);
/// Listing the versions in a bucket, which include those of deleted keys.
pub const LIST_VERSIONS: RequiredAccess = want(Needs::Bucket(Permission::Read), &[ListBucketVersions]);
/// The further permission to list a past state of a bucket.
pub const LIST_HISTORY: RequiredAccess = want(Needs::History, &[ListBucketVersions]);
/// The further permission to read an object of a past state.
pub const READ_HISTORY: RequiredAccess = want(Needs::History, &[GetObjectVersion]);
/// Permission to read an object.
pub const READ: RequiredAccess = want(Needs::Object(Permission::Read), &[GetObject]);
/// Permission to read the tags of an object.
pub const READ_TAGS: RequiredAccess = want(Needs::ObjectOwner, &[GetObjectTagging]);
/// Permission to write an object.
pub const WRITE: RequiredAccess = want(Needs::Bucket(Permission::Write), &[PutObject]);
/// Permission to give tags to an object that is written.
pub const WRITE_TAGS: RequiredAccess = want(Needs::Bucket(Permission::Write), &[PutObjectTagging]);
/// Permission to set the ACL of an object while writing it. The write implies it, unless a policy
/// denies it.
pub const WRITE_ACL: RequiredAccess = want(Needs::Nothing, &[PutObjectAcl]);
/// Permission to delete an object.
pub const DELETE: RequiredAccess = want(Needs::Bucket(Permission::Write), &[DeleteObject]);
/// Permission to bypass governance retention, a kind of object lock.
pub const BYPASS: RequiredAccess = owner(&[BypassGovernanceRetention]);
/// Permission to compare an object's ETag in a conditional delete or write. A caller that may not
/// read must not learn about an object's content. A caller that may list the bucket sees all ETags
/// anyway.
pub const COMPARE: RequiredAccess = want(Needs::Bucket(Permission::Read), &[GetObject]);
/// Like [`COMPARE`], for a version that the request names.
pub const COMPARE_VERSION: RequiredAccess = want(Needs::Bucket(Permission::Read), &[GetObjectVersion]);
/// Permission to delete one version of an object: an ACL cannot grant it, because ACL grants cover
/// the current version only.
pub const DELETE_VERSION: RequiredAccess = owner(&[DeleteObject]);

/// Permission to add a replica.
pub const REPLICATE: RequiredAccess = owner(&[ReplicateObject]);
/// Permission to add the replica of a delete marker.
pub const REPLICATE_DELETE: RequiredAccess = owner(&[ReplicateDelete]);
/// Permission to change the tags of a replica.
pub const REPLICATE_TAGS: RequiredAccess = owner(&[ReplicateTags]);

/// The permission that an optional field of an inventory needs for each object, besides the one to
/// list it. A report also has the objects of other accounts, so their ACLs do not decide.
#[must_use]
pub fn of_inventory_field(name: &str) -> Option<RequiredAccess> {
    match name {
        "ObjectAccessControlList" => Some(owner(&[GetObjectAcl])),
        "ObjectLockMode" | "ObjectLockRetainUntilDate" => Some(owner(&[GetObjectRetention])),
        "ObjectLockLegalHoldStatus" => Some(owner(&[GetObjectLegalHold])),
        _ => None,
    }
}

/// The permissions that an operation needs. Source: S3 user guide, "Required permissions for Amazon
/// S3 API operations".
pub fn of(op: Op) -> RequiredAccess {
    match op {
        Op::HeadBucket | Op::ListObjects | Op::ListObjectsV2 => LIST,
        Op::ListObjectVersions => LIST_VERSIONS,
        Op::ListMultipartUploads => want(Needs::Bucket(Permission::Read), &[ListBucketMultipartUploads]),
        Op::ListenBucketNotification | Op::ListChanges => owner(&[ListenBucketNotification]),
        Op::GetBucketAcl => want(Needs::Bucket(Permission::ReadAcp), &[GetBucketAcl]),
        Op::PutBucketAcl => want(Needs::Bucket(Permission::WriteAcp), &[PutBucketAcl]),
        Op::DeleteObject | Op::DeleteObjects => DELETE,
        Op::PutObject | Op::CopyObject | Op::PostObject | Op::CreateMultipartUpload => WRITE,
        Op::UploadPart | Op::UploadPartCopy | Op::CompleteMultipartUpload | Op::WriteBatch => WRITE,
        Op::AbortMultipartUpload => want(Needs::Upload, &[AbortMultipartUpload]),
        Op::ListParts => want(Needs::Upload, &[ListMultipartUploadParts]),
        Op::GetObject | Op::HeadObject | Op::SelectObjectContent => READ,
        Op::GetObjectAttributes => want(Needs::Object(Permission::Read), &[GetObject, GetObjectAttributes]),
        Op::GetObjectAcl => want(Needs::Object(Permission::ReadAcp), &[GetObjectAcl]),
        Op::PutObjectAcl => want(Needs::Object(Permission::WriteAcp), &[PutObjectAcl]),
        Op::GetObjectTagging => READ_TAGS,
        Op::PutObjectTagging => want(Needs::ObjectOwner, &[PutObjectTagging]),
        Op::DeleteObjectTagging => want(Needs::ObjectOwner, &[DeleteObjectTagging]),
        Op::GetObjectLegalHold => want(Needs::ObjectOwner, &[GetObjectLegalHold]),
        Op::GetObjectRetention => want(Needs::ObjectOwner, &[GetObjectRetention]),
        Op::PutObjectLegalHold => owner(&[PutObjectLegalHold]),
        Op::PutObjectRetention => owner(&[PutObjectRetention]),
        Op::RestoreObject => owner(&[RestoreObject]),
        Op::UpdateObjectEncryption => owner(&[UpdateObjectEncryption]),
        other => owner(on_bucket(other)),
    }
}

/// The policy action that stands for an operation on a bucket and its configurations.
fn on_bucket(op: Op) -> &'static [Action] {
    match op {
        Op::DeleteBucket => &[DeleteBucket],
        Op::GetBucketLocation => &[GetBucketLocation],
        Op::GetBucketAccelerateConfiguration => &[GetAccelerateConfiguration],
        Op::PutBucketAccelerateConfiguration => &[PutAccelerateConfiguration],
        Op::GetBucketAnalyticsConfiguration | Op::ListBucketAnalyticsConfigurations => {
            &[GetAnalyticsConfiguration]
        }
        Op::PutBucketAnalyticsConfiguration | Op::DeleteBucketAnalyticsConfiguration => {
            &[PutAnalyticsConfiguration]
        }
        Op::GetBucketCors => &[GetBucketCORS],
        Op::PutBucketCors | Op::DeleteBucketCors => &[PutBucketCORS],
        Op::GetBucketEncryption => &[GetEncryptionConfiguration],
        Op::PutBucketEncryption | Op::DeleteBucketEncryption => &[PutEncryptionConfiguration],
        Op::GetBucketIntelligentTieringConfiguration | Op::ListBucketIntelligentTieringConfigurations => {
            &[GetIntelligentTieringConfiguration]
        }
        Op::PutBucketIntelligentTieringConfiguration | Op::DeleteBucketIntelligentTieringConfiguration => {
            &[PutIntelligentTieringConfiguration]
        }
        Op::GetBucketInventoryConfiguration | Op::ListBucketInventoryConfigurations => {
            &[GetInventoryConfiguration]
        }
        Op::PutBucketInventoryConfiguration | Op::DeleteBucketInventoryConfiguration => {
            &[PutInventoryConfiguration]
        }
        Op::GetBucketLifecycleConfiguration => &[GetLifecycleConfiguration],
        Op::PutBucketLifecycleConfiguration | Op::DeleteBucketLifecycle => &[PutLifecycleConfiguration],
        Op::GetBucketLogging => &[GetBucketLogging],
        Op::PutBucketLogging => &[PutBucketLogging],
        Op::GetBucketMetricsConfiguration | Op::ListBucketMetricsConfigurations => &[GetMetricsConfiguration],
        Op::PutBucketMetricsConfiguration | Op::DeleteBucketMetricsConfiguration => {
            &[PutMetricsConfiguration]
        }
        Op::GetBucketNotificationConfiguration => &[GetBucketNotification],
        Op::PutBucketNotificationConfiguration => &[PutBucketNotification],
        Op::GetObjectLockConfiguration => &[GetBucketObjectLockConfiguration],
        Op::PutObjectLockConfiguration => &[PutBucketObjectLockConfiguration],
        Op::GetBucketOwnershipControls => &[GetBucketOwnershipControls],
        Op::PutBucketOwnershipControls | Op::DeleteBucketOwnershipControls => &[PutBucketOwnershipControls],
        Op::GetBucketPolicy => &[GetBucketPolicy],
        Op::PutBucketPolicy => &[PutBucketPolicy],
        Op::DeleteBucketPolicy => &[DeleteBucketPolicy],
        Op::GetBucketPolicyStatus => &[GetBucketPolicyStatus],
        Op::GetPublicAccessBlock => &[GetBucketPublicAccessBlock],
        Op::PutPublicAccessBlock | Op::DeletePublicAccessBlock => &[PutBucketPublicAccessBlock],
        Op::GetBucketReplication => &[GetReplicationConfiguration],
        Op::PutBucketReplication | Op::DeleteBucketReplication => &[PutReplicationConfiguration],
        Op::GetBucketRequestPayment => &[GetBucketRequestPayment],
        Op::PutBucketRequestPayment => &[PutBucketRequestPayment],
        Op::GetBucketTagging => &[GetBucketTagging],
        Op::PutBucketTagging | Op::DeleteBucketTagging => &[PutBucketTagging],
        Op::ListTagsForResource => &[ListTagsForResource],
        Op::TagResource => &[TagResource],
        Op::UntagResource => &[UntagResource],
        Op::GetBucketVersioning => &[GetBucketVersioning],
        Op::PutBucketVersioning => &[PutBucketVersioning],
        Op::GetBucketWebsite => &[GetBucketWebsite],
        Op::PutBucketWebsite => &[PutBucketWebsite],
        Op::DeleteBucketWebsite => &[DeleteBucketWebsite],
        // Operations that are not implemented: `dispatch` rejects them for every caller.
        _ => &[],
    }
}

#[cfg(test)]
mod tests {
    use stria_s3::{Scope, State, ops::OPERATIONS};

    use super::*;

    /// A policy cannot deny an operation that has no action.
    #[test]
    fn every_operation_that_is_there_can_be_denied() {
        let is_there = |state: State| !matches!(state, State::NotYet);
        let nameless = OPERATIONS.iter().filter(|row| {
            row.scope != Scope::Service && is_there(row.state) && of(row.op).actions.is_empty()
        });
        let nameless: Vec<&str> = nameless.map(|row| row.op.name()).collect();
        assert_eq!(nameless, ["CreateBucket", "PreflightBucket", "PreflightObject"]);
    }
}
