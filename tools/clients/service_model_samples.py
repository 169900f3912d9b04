"""The valid requests from which service_model.py starts, in the form of boto3's arguments."""

import base64
import datetime
import hashlib
import json

BUCKET, OTHER_BUCKET, KEY = "service-model", "service-model-other", "key"
OTHER_ARN = f"arn:aws:s3:::{OTHER_BUCKET}"
MIDNIGHT = datetime.datetime(2040, 1, 1, tzinfo=datetime.timezone.utc)
TAG = {"Key": "a", "Value": "b"}
ENABLED, DISABLED = {"Status": "Enabled"}, {"Status": "Disabled"}
FILTERS = [{"Prefix": "a"}, {"Tag": TAG}, {"And": {"Prefix": "a", "Tags": [TAG]}}]
PART = {"PartNumber": 1, "ETag": hashlib.md5(b"part").hexdigest()}
DIGEST_BYTES = {"CRC32": 4, "CRC32C": 4, "CRC64NVME": 8, "SHA1": 20, "SHA256": 32, "SHA512": 64, "MD5": 16,
                "XXHASH64": 8, "XXHASH3": 8, "XXHASH128": 16}
# The key of a sample's error code. Such a sample is well-formed, but does not fit the bucket or the object.
ERROR = "error"

# The values of parameters for which a malformed one has no effect, as on S3.
PROBES = {
    "If-Modified-Since": "{now}",
    "If-Unmodified-Since": "Sat, 01 Jan 2000 00:00:00 GMT",
    "If-None-Match": "*",
    "Range": "bytes=0-0",
    "continuation-token": "zzz",
    "fetch-owner": "true",
    "upload-id-marker": "0" * 32,
    "x-amz-checksum-mode": "ENABLED",
    "x-amz-copy-source-if-modified-since": "{now}",
    "x-amz-copy-source-if-none-match": "*",
    "x-amz-copy-source-if-unmodified-since": "Sat, 01 Jan 2000 00:00:00 GMT",
    "x-amz-if-match-last-modified-time": "Sat, 01 Jan 2000 00:00:00 GMT",
    "x-amz-server-side-encryption-bucket-key-enabled": "true",
}

KMS = {"ServerSideEncryption": "aws:kms"}
POLICY = {"Version": "2012-10-17", "Statement": [
    {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": f"arn:aws:s3:::{BUCKET}/*"}]}

# The arguments that are no elements, apart from the bucket, the key and ids.
ARGUMENTS = {
    "CopyObject": {"CopySource": f"{OTHER_BUCKET}/{KEY}", "MetadataDirective": "REPLACE", **KMS},
    "CreateMultipartUpload": KMS,
    "GetObjectAttributes": {"ObjectAttributes": ["ETag"]},
    "ListMultipartUploads": {"KeyMarker": KEY},
    "PutBucketNotificationConfiguration": {"SkipDestinationValidation": True},
    "PutBucketPolicy": {"Policy": json.dumps(POLICY)},
    "PutObject": {"Body": b"new", **KMS},
    "UploadPart": {"Body": b"new"},
    "UploadPartCopy": {"CopySource": f"{OTHER_BUCKET}/{KEY}"},
}


def documents(member, *contents):
    return [{member: content} for content in contents]


def wrong_checksum(algorithm):
    part = {**PART, f"Checksum{algorithm}": base64.b64encode(bytes(DIGEST_BYTES[algorithm])).decode()}
    return {"MultipartUpload": {"Parts": [part]}, ERROR: "InvalidPart"}


def lifecycle(**rule):
    return {"Rules": [{"ID": "a", **ENABLED, **rule}]}


def replication(**rule):
    destination = {"Bucket": OTHER_ARN, **rule.pop("Destination", {})}
    return {"Role": "arn:aws:iam::1:role/r", "Rules": [{"ID": "a", **ENABLED, "Destination": destination, **rule}]}


def inventory(account, encryption):
    destination = {"AccountId": account, "Bucket": OTHER_ARN, "Format": "CSV", "Prefix": "a", "Encryption": encryption}
    return {"Id": "one", "IsEnabled": False, "IncludedObjectVersions": "All", "Filter": {"Prefix": "a"},
            "Schedule": {"Frequency": "Daily"}, "OptionalFields": ["Size"],
            "Destination": {"S3BucketDestination": destination}}


def logging(key_format):
    return {"LoggingEnabled": {"TargetBucket": OTHER_BUCKET, "TargetPrefix": "log/", "TargetObjectKeyFormat": key_format}}


def select(source, result, **more):
    return {"Expression": "SELECT * FROM S3Object", "ExpressionType": "SQL", "InputSerialization": source,
            "OutputSerialization": result, **more}


def all_documents(owner, account):
    """Returns, for each operation, documents that together have every element that the server accepts."""
    acl = documents("AccessControlPolicy", {"Owner": {"ID": owner, "DisplayName": "a"}, "Grants": [
        {"Grantee": {"Type": "CanonicalUser", "ID": owner, "DisplayName": "a"}, "Permission": "FULL_CONTROL"},
        {"Grantee": {"Type": "Group", "URI": "http://acs.amazonaws.com/groups/s3/LogDelivery"}, "Permission": "READ"}]})
    by_email = {"Grantee": {"Type": "AmazonCustomerByEmail", "EmailAddress": "a@example.com"}, "Permission": "READ"}
    acl.append({"AccessControlPolicy": {"Owner": {"ID": owner}, "Grants": [by_email]},
                ERROR: "UnresolvableGrantByEmailAddress"})
    events = {"Id": "a", "Events": ["s3:ObjectCreated:*"],
              "Filter": {"Key": {"FilterRules": [{"Name": "prefix", "Value": "a"}]}}}
    export = {"OutputSchemaVersion": "V_1", "Destination": {"S3BucketDestination": {
        "Format": "CSV", "BucketAccountId": account, "Bucket": OTHER_ARN, "Prefix": "a"}}}
    sizes = {"ObjectSizeGreaterThan": 1, "ObjectSizeLessThan": 9}
    noncurrent = {"NoncurrentDays": 30, "NewerNoncurrentVersions": 1}
    csv = {"QuoteEscapeCharacter": '"', "RecordDelimiter": "\n", "FieldDelimiter": ",", "QuoteCharacter": '"'}
    minutes = {"Minutes": 15}
    return {
        "CompleteMultipartUpload": [{"MultipartUpload": {"Parts": [PART]}}, *map(wrong_checksum, DIGEST_BYTES)],
        "CreateBucket": documents("CreateBucketConfiguration", {"LocationConstraint": "eu-west-1", "Tags": [TAG]}),
        "DeleteObjects": [
            *documents("Delete", {"Quiet": False, "Objects": [{"Key": KEY, "ETag": "*"}]},
                       {"Objects": [{"Key": KEY, "VersionId": "null"}]}),
            *({"Delete": {"Objects": [{"Key": KEY, **condition}]}, ERROR: "PreconditionFailed"}
              for condition in [{"LastModifiedTime": MIDNIGHT}, {"Size": 1}])],
        "PutBucketAccelerateConfiguration": documents("AccelerateConfiguration", ENABLED),
        "PutBucketAcl": acl,
        "PutBucketAnalyticsConfiguration": documents("AnalyticsConfiguration", *(
            {"Id": "one", "Filter": one, "StorageClassAnalysis": {"DataExport": export}} for one in FILTERS)),
        "PutBucketCors": documents("CORSConfiguration", {"CORSRules": [{
            "ID": "a", "AllowedHeaders": ["a"], "AllowedMethods": ["GET"], "AllowedOrigins": ["*"],
            "ExposeHeaders": ["a"], "MaxAgeSeconds": 1}]}),
        "PutBucketEncryption": documents("ServerSideEncryptionConfiguration", {"Rules": [{
            "ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "aws:kms", "KMSMasterKeyID": "clients"},
            "BucketKeyEnabled": True, "BlockedEncryptionTypes": {"EncryptionType": ["SSE-C"]}}]}),
        "PutBucketIntelligentTieringConfiguration": documents("IntelligentTieringConfiguration", *(
            {"Id": "one", "Filter": one, **ENABLED, "Tierings": [{"Days": 180, "AccessTier": "ARCHIVE_ACCESS"}]}
            for one in FILTERS)),
        "PutBucketInventoryConfiguration": documents(
            "InventoryConfiguration", inventory(account, {"SSES3": {}}), inventory(account, {"SSEKMS": {"KeyId": "clients"}})),
        "PutBucketLifecycleConfiguration": documents(
            "LifecycleConfiguration",
            lifecycle(Prefix="a", Expiration={"ExpiredObjectDeleteMarker": True},
                      AbortIncompleteMultipartUpload={"DaysAfterInitiation": 1},
                      Transitions=[{"Days": 30, "StorageClass": "GLACIER"}],
                      NoncurrentVersionExpiration={**noncurrent, "NoncurrentDays": 90},
                      NoncurrentVersionTransitions=[{**noncurrent, "StorageClass": "GLACIER"}]),
            lifecycle(Filter={"And": {"Prefix": "a", "Tags": [TAG], **sizes}}, Expiration={"Date": MIDNIGHT}),
            lifecycle(Filter={"Tag": TAG}, Transitions=[{"Date": MIDNIGHT, "StorageClass": "GLACIER"}]),
            *(lifecycle(Filter={name: value}, Expiration={"Days": 30})
              for name, value in {"Prefix": "a", **sizes}.items())),
        "PutBucketLogging": documents("BucketLoggingStatus", logging({"SimplePrefix": {}}),
                                      logging({"PartitionedPrefix": {"PartitionDateSource": "EventTime"}})),
        "PutBucketMetricsConfiguration": documents("MetricsConfiguration", *(
            {"Id": "one", "Filter": one}
            for one in [*FILTERS, {"AccessPointArn": "a"}, {"And": {"Prefix": "a", "AccessPointArn": "a"}}])),
        "PutBucketNotificationConfiguration": documents(
            "NotificationConfiguration",
            {"QueueConfigurations": [{"QueueArn": f"arn:aws:sqs:us-east-1:{account}:a", **events}]},
            {"TopicConfigurations": [{"TopicArn": f"arn:aws:sns:us-east-1:{account}:a", **events}]}),
        "PutBucketOwnershipControls": documents("OwnershipControls", {"Rules": [{"ObjectOwnership": "ObjectWriter"}]}),
        "PutBucketReplication": documents(
            "ReplicationConfiguration",
            replication(Prefix="a", ExistingObjectReplication=ENABLED,
                        SourceSelectionCriteria={"SseKmsEncryptedObjects": ENABLED, "ReplicaModifications": ENABLED},
                        Destination={"Account": account, "AccessControlTranslation": {"Owner": "Destination"},
                                     "StorageClass": "STANDARD", "Metrics": ENABLED,
                                     "EncryptionConfiguration": {"ReplicaKmsKeyID": "clients"}}),
            replication(Prefix="a", Destination={"ReplicationTime": {**DISABLED, "Time": minutes},
                                                 "Metrics": {**DISABLED, "EventThreshold": minutes}}),
            *(replication(Priority=1, Filter=one, DeleteMarkerReplication=DISABLED) for one in FILTERS)),
        "PutBucketRequestPayment": documents("RequestPaymentConfiguration", {"Payer": "Requester"}),
        "PutBucketTagging": documents("Tagging", {"TagSet": [TAG]}),
        "PutBucketVersioning": documents("VersioningConfiguration", {**ENABLED, "MFADelete": "Disabled"}),
        "PutBucketWebsite": documents(
            "WebsiteConfiguration",
            {"RedirectAllRequestsTo": {"HostName": "a", "Protocol": "https"}},
            {"IndexDocument": {"Suffix": "a"}, "ErrorDocument": {"Key": "a"}, "RoutingRules": [
                {"Condition": {"HttpErrorCodeReturnedEquals": "404", "KeyPrefixEquals": "a"}, "Redirect": {
                    "HostName": "a", "HttpRedirectCode": "301", "Protocol": "https", "ReplaceKeyWith": "a"}},
                {"Redirect": {"ReplaceKeyPrefixWith": "a"}}]}),
        "PutObjectAcl": acl,
        "PutObjectLegalHold": documents("LegalHold", {"Status": "OFF"}),
        "PutObjectLockConfiguration": documents("ObjectLockConfiguration", *(
            {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "GOVERNANCE", unit: 1}}}
            for unit in ["Days", "Years"])),
        "PutObjectRetention": documents("Retention", {"Mode": "GOVERNANCE", "RetainUntilDate": MIDNIGHT}),
        "PutObjectTagging": documents("Tagging", {"TagSet": [TAG]}),
        "PutPublicAccessBlock": documents("PublicAccessBlockConfiguration", dict.fromkeys(
            ["BlockPublicAcls", "IgnorePublicAcls", "BlockPublicPolicy", "RestrictPublicBuckets"], True)),
        "RestoreObject": documents("RestoreRequest", {"Days": 1, "GlacierJobParameters": {"Tier": "Bulk"}},
                                   {"Days": 1, "Tier": "Bulk", "Description": "a"}),
        "SelectObjectContent": [
            select({"CSV": {"FileHeaderInfo": "USE", "Comments": "#", "AllowQuotedRecordDelimiter": False, **csv},
                    "CompressionType": "NONE"}, {"CSV": {"QuoteFields": "ALWAYS", **csv}},
                   RequestProgress={"Enabled": False}, ScanRange={"Start": 0, "End": 9}),
            select({"JSON": {"Type": "LINES"}}, {"JSON": {"RecordDelimiter": "\n"}}, error="JSONParsingError"),
            select({"Parquet": {}}, {"CSV": {}}, error="ParquetParsingError")],
        "UpdateObjectEncryption": documents("ObjectEncryption", {"SSEKMS": {
            "KMSKeyArn": f"arn:aws:kms:us-east-1:{account}:key/clients", "BucketKeyEnabled": True}}),
    }
