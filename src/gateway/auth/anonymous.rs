//! The operations that need a signature, whatever a bucket's policy and ACLs allow.

use stria_s3::{ErrorCode, Op, S3Error};

use super::request::Request;

/// Whether an anonymous caller can run an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AnonymousAccess {
    /// It is refused in every bucket.
    Never,
    /// S3 refuses it but MinIO does not, so it can be granted where the policy came from MinIO.
    OnlyAsInMinio,
    /// Authorization decides, as for any other caller.
    IfGranted,
}

/// Decides for every operation. There is no default, so that a new one cannot be forgotten.
#[rustfmt::skip]
fn access_of(op: Op) -> AnonymousAccess {
    use AnonymousAccess::*;
    use Op::*;
    match op {
        // Sources: the API reference, and S3's error message for CreateMultipartUpload.
        CopyObject | UploadPartCopy | CreateMultipartUpload | SelectObjectContent => OnlyAsInMinio,
        // These act for an account.
        ListBuckets | ListenNotification | CreateBucket | ListTagsForResource | TagResource | UntagResource
        => Never,
        // These are not implemented.
        WriteGetObjectResponse | CreateSession | GetBucketAbac | PutBucketAbac
        | GetBucketDefaultStorageClass | PutBucketDefaultStorageClass | CreateBucketMetadataConfiguration
        | GetBucketMetadataConfiguration | DeleteBucketMetadataConfiguration
        | UpdateBucketMetadataInventoryTableConfiguration | UpdateBucketMetadataJournalTableConfiguration
        | UpdateBucketMetadataAnnotationTableConfiguration | CreateBucketMetadataTableConfiguration
        | GetBucketMetadataTableConfiguration | DeleteBucketMetadataTableConfiguration | AppendObject
        | RenameObject | GetPart | GetObjectTorrent | PutObjectAnnotation | GetObjectAnnotation
        | DeleteObjectAnnotation | ListObjectAnnotations | CheckBucketReplication
        | GetBucketReplicationMetrics | ResetBucketReplication | GetBucketReplicationResetStatus
        | GetObjectLambda => Never,
        // A signature in the body is verified by the handler, and a preflight has none.
        QueryApi | PostObject | PreflightService | PreflightBucket | PreflightObject => IfGranted,
        // Operations on objects.
        PutObject | GetObject | HeadObject | DeleteObject | UploadPart | CompleteMultipartUpload
        | AbortMultipartUpload | ListParts | GetObjectAcl | PutObjectAcl | GetObjectAttributes
        | GetObjectLegalHold | PutObjectLegalHold | GetObjectRetention | PutObjectRetention
        | GetObjectTagging | PutObjectTagging | DeleteObjectTagging | RestoreObject | UpdateObjectEncryption
        => IfGranted,
        // Operations on buckets.
        HeadBucket | DeleteBucket | GetBucketLocation | ListObjects | ListObjectsV2 | ListObjectVersions
        | ListMultipartUploads | DeleteObjects | GetBucketAccelerateConfiguration
        | PutBucketAccelerateConfiguration | GetBucketAcl | PutBucketAcl | GetBucketAnalyticsConfiguration
        | ListBucketAnalyticsConfigurations | PutBucketAnalyticsConfiguration
        | DeleteBucketAnalyticsConfiguration | GetBucketCors | PutBucketCors | DeleteBucketCors
        | GetBucketEncryption | PutBucketEncryption | DeleteBucketEncryption
        | GetBucketIntelligentTieringConfiguration | ListBucketIntelligentTieringConfigurations
        | PutBucketIntelligentTieringConfiguration | DeleteBucketIntelligentTieringConfiguration
        | GetBucketInventoryConfiguration | ListBucketInventoryConfigurations
        | PutBucketInventoryConfiguration | DeleteBucketInventoryConfiguration
        | GetBucketLifecycleConfiguration | PutBucketLifecycleConfiguration | DeleteBucketLifecycle
        | GetBucketLogging | PutBucketLogging | GetBucketMetricsConfiguration
        | ListBucketMetricsConfigurations | PutBucketMetricsConfiguration | DeleteBucketMetricsConfiguration
        | GetBucketNotificationConfiguration | PutBucketNotificationConfiguration
        | GetObjectLockConfiguration | PutObjectLockConfiguration | GetBucketOwnershipControls
        | PutBucketOwnershipControls | DeleteBucketOwnershipControls | GetBucketPolicy | PutBucketPolicy
        | DeleteBucketPolicy | GetBucketPolicyStatus | GetPublicAccessBlock | PutPublicAccessBlock
        | DeletePublicAccessBlock | GetBucketReplication | PutBucketReplication | DeleteBucketReplication
        | GetBucketRequestPayment | PutBucketRequestPayment | GetBucketTagging | PutBucketTagging
        | DeleteBucketTagging | GetBucketVersioning | PutBucketVersioning | GetBucketWebsite
        | PutBucketWebsite | DeleteBucketWebsite | ListenBucketNotification | WriteBatch | ListChanges
        => IfGranted,
    }
}

/// Refuses an anonymous request for an operation that needs a signature.
///
/// # Errors
/// `AccessDenied`
pub(super) fn check(request: &Request<'_>) -> Result<(), S3Error> {
    if request.signer.is_some() {
        return Ok(());
    }
    let op = request.route.op();
    let has_minio_policy = || request.named_bucket.is_some_and(|bucket| bucket.settings.has_minio_policy());
    match access_of(op) {
        AnonymousAccess::IfGranted => Ok(()),
        AnonymousAccess::OnlyAsInMinio if has_minio_policy() => Ok(()),
        AnonymousAccess::OnlyAsInMinio => {
            let message = format!("Anonymous users cannot call {}. Sign the request.", op.name());
            Err(S3Error::new(ErrorCode::AccessDenied, message))
        }
        AnonymousAccess::Never => Err(ErrorCode::AccessDenied.into()),
    }
}
