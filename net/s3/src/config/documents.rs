//! The documents of bucket configurations, one schema each.
//!
//! Invariant: data only; what a schema cannot say is in `checks`. Runs on any core. Source: the AWS
//! S3 API reference.

use stria_bucket::Ownership;

use super::schema::{
    Content::{self, Boolean, Date, Number, Of, OneOf, Text},
    Field, MANY, many, maybe, one, refused, some,
};

pub(super) const ENABLED_DISABLED: Content = OneOf(&["Enabled", "Disabled"]);
const ENABLED_SUSPENDED: Content = OneOf(&["Enabled", "Suspended"]);
const DAYS: Content = Number(i32::MIN as i64, i32::MAX as i64);
const BYTES: Content = Number(0, i64::MAX);

pub(crate) const TAG: Content = Of(&[one("Key", Text), one("Value", Text)]);

/// Schema of the XML document `Tagging`.
pub const TAGGING: Content = Of(&[one("TagSet", Of(&[many("Tag", TAG)]))]);

/// Schema of the XML document `VersioningConfiguration`.
pub const VERSIONING: Content =
    Of(&[maybe("Status", ENABLED_SUSPENDED), maybe("MfaDelete", ENABLED_DISABLED)]);

/// Schema of the XML document `AccelerateConfiguration`.
pub const ACCELERATE: Content = Of(&[maybe("Status", ENABLED_SUSPENDED)]);

/// Schema of the XML document `RequestPaymentConfiguration`.
pub const REQUEST_PAYMENT: Content = Of(&[one("Payer", OneOf(&["Requester", "BucketOwner"]))]);

/// Schema of the XML document `OwnershipControls`.
pub const OWNERSHIP: Content = Of(&[one("Rule", Of(&[one("ObjectOwnership", OneOf(&OWNERSHIPS))]))]);

const OWNERSHIPS: [&str; 3] = [Ownership::ALL[0].1, Ownership::ALL[1].1, Ownership::ALL[2].1];

/// Schema of the XML document `PublicAccessBlockConfiguration`.
pub const PUBLIC_ACCESS_BLOCK: Content = Of(&[
    maybe("BlockPublicAcls", Boolean),
    maybe("IgnorePublicAcls", Boolean),
    maybe("BlockPublicPolicy", Boolean),
    maybe("RestrictPublicBuckets", Boolean),
]);

/// Schema of the XML document `CORSConfiguration`. The schema takes any text as a method. Methods
/// are checked later, because S3 rejects a wrong one with an error of its own.
pub const CORS: Content = Of(&[Field {
    name: "CORSRule",
    min: 1,
    max: 100,
    content: Of(&[
        maybe("ID", Text),
        some("AllowedMethod", Text),
        some("AllowedOrigin", Text),
        many("AllowedHeader", Text),
        many("ExposeHeader", Text),
        maybe("MaxAgeSeconds", Number(0, i32::MAX as i64)),
    ]),
}]);

/// Schema of the XML document `ServerSideEncryptionConfiguration`.
pub const ENCRYPTION: Content = Of(&[one(
    "Rule",
    Of(&[
        maybe(
            "ApplyServerSideEncryptionByDefault",
            Of(&[
                one("SSEAlgorithm", OneOf(&["AES256", "aws:kms", "aws:kms:dsse"])),
                maybe("KMSMasterKeyID", Text),
            ]),
        ),
        maybe("BucketKeyEnabled", Boolean),
        maybe("BlockedEncryptionTypes", Of(&[many("EncryptionType", OneOf(&["NONE", "SSE-C"]))])),
    ]),
)]);

/// Schema of the XML document `ObjectLockConfiguration`.
pub const OBJECT_LOCK: Content = Of(&[
    one("ObjectLockEnabled", OneOf(&["Enabled"])),
    maybe(
        "Rule",
        Of(&[one(
            "DefaultRetention",
            Of(&[
                one("Mode", OneOf(&["GOVERNANCE", "COMPLIANCE"])),
                maybe("Days", DAYS),
                maybe("Years", DAYS),
                refused("DefaultEventHold"),
            ]),
        )]),
    ),
]);

/// Schema of the XML document `WebsiteConfiguration`. The schema takes any text as a protocol.
/// Protocols are checked later, because S3 rejects a wrong one with an error of its own.
pub const WEBSITE: Content = Of(&[
    maybe("IndexDocument", Of(&[one("Suffix", Text)])),
    maybe("ErrorDocument", Of(&[one("Key", Text)])),
    maybe("RedirectAllRequestsTo", Of(&[one("HostName", Text), maybe("Protocol", Text)])),
    maybe("RoutingRules", Of(&[Field { name: "RoutingRule", min: 1, max: 50, content: ROUTING_RULE }])),
]);

const ROUTING_RULE: Content = Of(&[
    maybe(
        "Condition",
        Of(&[maybe("KeyPrefixEquals", Text), maybe("HttpErrorCodeReturnedEquals", Number(0, 999))]),
    ),
    one(
        "Redirect",
        Of(&[
            maybe("HostName", Text),
            maybe("HttpRedirectCode", Number(0, 999)),
            maybe("Protocol", Text),
            maybe("ReplaceKeyPrefixWith", Text),
            maybe("ReplaceKeyWith", Text),
        ]),
    ),
]);

const TRANSITION_CLASS: Content =
    OneOf(&["STANDARD_IA", "ONEZONE_IA", "INTELLIGENT_TIERING", "GLACIER", "GLACIER_IR", "DEEP_ARCHIVE"]);

/// Schema of the XML document `LifecycleConfiguration`.
pub const LIFECYCLE: Content = Of(&[Field {
    name: "Rule",
    min: 1,
    max: 1000,
    content: Of(&[
        maybe("ID", Text),
        maybe("Prefix", Text),
        maybe(
            "Filter",
            Of(&[
                maybe("Prefix", Text),
                maybe("Tag", TAG),
                maybe("ObjectSizeGreaterThan", BYTES),
                maybe("ObjectSizeLessThan", BYTES),
                maybe(
                    "And",
                    Of(&[
                        maybe("Prefix", Text),
                        many("Tag", TAG),
                        maybe("ObjectSizeGreaterThan", BYTES),
                        maybe("ObjectSizeLessThan", BYTES),
                    ]),
                ),
            ]),
        ),
        one("Status", ENABLED_DISABLED),
        maybe(
            "Expiration",
            Of(&[maybe("Date", Date), maybe("Days", DAYS), maybe("ExpiredObjectDeleteMarker", Boolean)]),
        ),
        many(
            "Transition",
            Of(&[maybe("Date", Date), maybe("Days", DAYS), one("StorageClass", TRANSITION_CLASS)]),
        ),
        maybe(
            "NoncurrentVersionExpiration",
            Of(&[one("NoncurrentDays", DAYS), maybe("NewerNoncurrentVersions", DAYS)]),
        ),
        many(
            "NoncurrentVersionTransition",
            Of(&[
                one("NoncurrentDays", DAYS),
                one("StorageClass", TRANSITION_CLASS),
                maybe("NewerNoncurrentVersions", DAYS),
            ]),
        ),
        maybe("AbortIncompleteMultipartUpload", Of(&[one("DaysAfterInitiation", DAYS)])),
    ]),
}]);

/// Schema of the XML document `BucketLoggingStatus`.
pub const LOGGING: Content = Of(&[maybe(
    "LoggingEnabled",
    Of(&[
        one("TargetBucket", Text),
        one("TargetPrefix", Text),
        maybe("TargetGrants", Of(&[refused("Grant")])),
        maybe(
            "TargetObjectKeyFormat",
            Of(&[
                maybe("SimplePrefix", Of(&[])),
                maybe(
                    "PartitionedPrefix",
                    Of(&[maybe("PartitionDateSource", OneOf(&["EventTime", "DeliveryTime"]))]),
                ),
            ]),
        ),
    ]),
)]);

const EVENT_FILTER: Field = maybe(
    "Filter",
    Of(&[one("S3Key", Of(&[many("FilterRule", Of(&[one("Name", Text), one("Value", Text)]))]))]),
);

/// Schema of the XML document `NotificationConfiguration`.
pub const NOTIFICATION: Content = Of(&[
    many(
        "TopicConfiguration",
        Of(&[maybe("Id", Text), one("Topic", Text), some("Event", EVENT), EVENT_FILTER]),
    ),
    many(
        "QueueConfiguration",
        Of(&[maybe("Id", Text), one("Queue", Text), some("Event", EVENT), EVENT_FILTER]),
    ),
    refused("CloudFunctionConfiguration"),
    refused("EventBridgeConfiguration"),
]);

/// The events of S3 and MinIO. Those that never occur here are refused later, with their own error.
const EVENT: Content = OneOf(&[
    "s3:ReducedRedundancyLostObject",
    "s3:ObjectAccessed:*",
    "s3:ObjectAccessed:Get",
    "s3:ObjectAccessed:Head",
    "s3:ObjectAccessed:GetRetention",
    "s3:ObjectAccessed:GetLegalHold",
    "s3:ObjectAccessed:Attributes",
    "s3:ObjectAnnotation:*",
    "s3:ObjectAnnotation:Put",
    "s3:ObjectAnnotation:Delete",
    "s3:ObjectRetention:Put",
    "s3:MultipartUpload:*",
    "s3:MultipartUpload:PartUploaded",
    "s3:MultipartUpload:PartCopied",
    "s3:MultipartUpload:Aborted",
    "s3:ObjectCreated:*",
    "s3:ObjectCreated:Put",
    "s3:ObjectCreated:Post",
    "s3:ObjectCreated:Copy",
    "s3:ObjectCreated:CompleteMultipartUpload",
    "s3:ObjectCreated:PutTagging",
    "s3:ObjectCreated:DeleteTagging",
    "s3:ObjectCreated:PutRetention",
    "s3:ObjectCreated:PutLegalHold",
    "s3:ObjectRemoved:*",
    "s3:ObjectRemoved:Delete",
    "s3:ObjectRemoved:DeleteMarkerCreated",
    "s3:ObjectRemoved:DeleteAllVersions",
    "s3:ObjectRemoved:NoOP",
    "s3:ObjectRestore:*",
    "s3:ObjectRestore:Post",
    "s3:ObjectRestore:Completed",
    "s3:ObjectRestore:Delete",
    "s3:Replication:*",
    "s3:Replication:OperationCompletedReplication",
    "s3:Replication:OperationFailedReplication",
    "s3:Replication:OperationNotTracked",
    "s3:Replication:OperationMissedThreshold",
    "s3:Replication:OperationReplicatedAfterThreshold",
    "s3:LifecycleTransition",
    "s3:IntelligentTiering",
    "s3:ObjectAcl:Put",
    "s3:LifecycleExpiration:*",
    "s3:LifecycleExpiration:Delete",
    "s3:LifecycleExpiration:DeleteMarkerCreated",
    "s3:ObjectTagging:*",
    "s3:ObjectTagging:Put",
    "s3:ObjectTagging:Delete",
    "s3:ObjectTransition:*",
    "s3:ObjectTransition:Complete",
    "s3:ObjectTransition:Failed",
    "s3:Scanner:ManyVersions",
    "s3:Scanner:BigPrefix",
    "s3:Scanner:LargeVersions",
    "s3:LifecycleDelMarkerExpiration:Delete",
    "s3:BucketCreated:*",
    "s3:BucketRemoved:*",
]);

const FILTER_ONE_OR_AND: Content =
    Of(&[maybe("Prefix", Text), maybe("Tag", TAG), maybe("And", PREFIX_AND_TAGS)]);
const PREFIX_AND_TAGS: Content = Of(&[maybe("Prefix", Text), some("Tag", TAG)]);

/// Schema of the XML document `AnalyticsConfiguration`.
pub const ANALYTICS: Content = Of(&[
    one("Id", Text),
    maybe("Filter", FILTER_ONE_OR_AND),
    one(
        "StorageClassAnalysis",
        Of(&[maybe(
            "DataExport",
            Of(&[
                one("OutputSchemaVersion", OneOf(&["V_1"])),
                one(
                    "Destination",
                    Of(&[one(
                        "S3BucketDestination",
                        Of(&[
                            one("Format", OneOf(&["CSV"])),
                            maybe("BucketAccountId", Text),
                            one("Bucket", Text),
                            maybe("Prefix", Text),
                        ]),
                    )]),
                ),
            ]),
        )]),
    ),
]);

/// Schema of the XML document `IntelligentTieringConfiguration`.
pub const INTELLIGENT_TIERING: Content = Of(&[
    one("Id", Text),
    maybe("Filter", FILTER_ONE_OR_AND),
    one("Status", ENABLED_DISABLED),
    Field {
        name: "Tiering",
        min: 1,
        max: 2,
        content: Of(&[
            one("AccessTier", OneOf(&["ARCHIVE_ACCESS", "DEEP_ARCHIVE_ACCESS"])),
            one("Days", Number(90, 730)),
        ]),
    },
]);

/// Schema of the XML document `InventoryConfiguration`.
pub const INVENTORY: Content = Of(&[
    one("Id", Text),
    one("IsEnabled", Boolean),
    one("IncludedObjectVersions", OneOf(&["All", "Current"])),
    one("Schedule", Of(&[one("Frequency", OneOf(&["Daily", "Weekly"]))])),
    maybe("Filter", Of(&[one("Prefix", Text)])),
    maybe("OptionalFields", Of(&[many("Field", INVENTORY_FIELD)])),
    one(
        "Destination",
        Of(&[one(
            "S3BucketDestination",
            Of(&[
                maybe("AccountId", Text),
                one("Bucket", Text),
                one("Format", OneOf(&["CSV", "ORC", "Parquet"])),
                maybe("Prefix", Text),
                maybe(
                    "Encryption",
                    Of(&[maybe("SSE-S3", Of(&[])), maybe("SSE-KMS", Of(&[one("KeyId", Text)]))]),
                ),
            ]),
        )]),
    ),
]);

const INVENTORY_FIELD: Content = OneOf(&[
    "Size",
    "LastModifiedDate",
    "StorageClass",
    "ETag",
    "IsMultipartUploaded",
    "ReplicationStatus",
    "EncryptionStatus",
    "ObjectLockRetainUntilDate",
    "ObjectLockMode",
    "ObjectLockLegalHoldStatus",
    "IntelligentTieringAccessTier",
    "BucketKeyStatus",
    "ChecksumAlgorithm",
    "ObjectAccessControlList",
    "ObjectOwner",
    "LifecycleExpirationDate",
    UNIMPLEMENTED_INVENTORY_FIELDS[0],
    UNIMPLEMENTED_INVENTORY_FIELDS[1],
    UNIMPLEMENTED_INVENTORY_FIELDS[2],
]);

pub(super) const UNIMPLEMENTED_INVENTORY_FIELDS: [&str; 3] =
    ["ObjectLockEventHoldStatus", "ObjectLockEventHoldDuration", "IntelligentTieringReferenceDate"];

/// Schema of the XML document `MetricsConfiguration`.
pub const METRICS: Content = Of(&[
    one("Id", Text),
    maybe(
        "Filter",
        Of(&[
            maybe("Prefix", Text),
            maybe("Tag", TAG),
            maybe("AccessPointArn", Text),
            maybe(
                "And",
                Of(&[
                    maybe("Prefix", Text),
                    Field { name: "Tag", min: 0, max: MANY, content: TAG },
                    maybe("AccessPointArn", Text),
                ]),
            ),
        ]),
    ),
]);
