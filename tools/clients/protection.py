"""boto3 on what protects an object: encryption with each kind of key, and object lock."""

import datetime
import time

import boto3
from boto3.s3.transfer import TransferConfig
from botocore.config import Config
from botocore.exceptions import ClientError

from common import *

PLAIN, LOCKED = "protection-keys", "protection-lock"
s3 = boto3.client("s3", endpoint_url=ENDPOINT, config=Config(retries={"max_attempts": 1}, s3={"addressing_style": "path"}))


def refused(call, **arguments):
    """The status a call ends with."""
    try:
        return call(**arguments)["ResponseMetadata"]["HTTPStatusCode"]
    except ClientError as error:
        return error.response["ResponseMetadata"]["HTTPStatusCode"]


def customer(letter):
    """A client's own key; boto3 encodes it and adds its MD5."""
    return {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": letter * 32}


def server_keys():
    key_arn = "arn:aws:kms:us-east-1:000000000000:key/clients"
    s3.create_bucket(Bucket=PLAIN)
    for size in (0, 1, 4096, 32 * KIB + 1, MIB, 20 * MIB + 3):
        data = body(size)
        for kind in ({"ServerSideEncryption": "AES256"}, {"ServerSideEncryption": "aws:kms", "SSEKMSKeyId": key_arn}):
            put = s3.put_object(Bucket=PLAIN, Key="k", Body=data, **kind)
            check("encryption of the answer", {name: put[name] for name in kind}, kind)
            got = s3.get_object(Bucket=PLAIN, Key="k")
            check("encryption of the object", {name: got[name] for name in kind}, kind)
            check_bytes(f"{kind['ServerSideEncryption']}, {size} bytes", got["Body"].read(), data)
    check("a key that is not there", refused(s3.put_object, Bucket=PLAIN, Key="k", ServerSideEncryption="aws:kms",
                                             SSEKMSKeyId="unknown"), 400)
    rule = {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "aws:kms", "KMSMasterKeyID": "clients"}}
    s3.put_bucket_encryption(Bucket=PLAIN, ServerSideEncryptionConfiguration={"Rules": [rule]})
    s3.put_object(Bucket=PLAIN, Key="default", Body=b"x")
    check("default of the bucket", s3.head_object(Bucket=PLAIN, Key="default")["ServerSideEncryption"], "aws:kms")


def customer_keys():
    data, one, two = body(20 * MIB + 3), customer("1"), customer("2")
    path = os.path.join(os.environ["STRIA_CLIENTS_DIR"], "protection")
    with open(path, "wb") as file:
        file.write(data)
    s3.upload_file(path, PLAIN, "own", ExtraArgs=one, Config=TransferConfig(multipart_threshold=8 * MIB))
    s3.download_file(PLAIN, "own", path, ExtraArgs=one)
    with open(path, "rb") as file:
        check_bytes("in parts with a key of the client", file.read(), data)
    os.remove(path)
    check("without the key", refused(s3.get_object, Bucket=PLAIN, Key="own"), 400)
    check("with another key", refused(s3.get_object, Bucket=PLAIN, Key="own", **two), 403)
    got = s3.get_object(Bucket=PLAIN, Key="own", Range=f"bytes={8 * MIB - 5}-{8 * MIB + 5}", **one)
    check_bytes("range over parts", got["Body"].read(), data[8 * MIB - 5:8 * MIB + 6])
    source = {f"CopySource{name}": value for name, value in one.items()}
    s3.copy_object(Bucket=PLAIN, Key="other", CopySource=f"{PLAIN}/own", **source, **two)
    check_bytes("copy to another key", s3.get_object(Bucket=PLAIN, Key="other", **two)["Body"].read(), data)


def delete(key, version, **arguments):
    return refused(s3.delete_object, Bucket=LOCKED, Key=key, VersionId=version, **arguments)


def lock():
    s3.create_bucket(Bucket=LOCKED, ObjectLockEnabledForBucket=True)
    rule = {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 1}}
    s3.put_object_lock_configuration(Bucket=LOCKED, ObjectLockConfiguration={
        "ObjectLockEnabled": "Enabled", "Rule": rule})
    check("default", s3.get_object_lock_configuration(Bucket=LOCKED)["ObjectLockConfiguration"]["Rule"], rule)
    version = s3.put_object(Bucket=LOCKED, Key="default", Body=b"x")["VersionId"]
    check("mode", s3.get_object_retention(Bucket=LOCKED, Key="default")["Retention"]["Mode"], "GOVERNANCE")
    check("delete of a locked version", delete("default", version), 403)
    check("delete with bypass", delete("default", version, BypassGovernanceRetention=True), 204)

    version = s3.put_object(Bucket=LOCKED, Key="held", Body=b"x", ObjectLockLegalHoldStatus="ON")["VersionId"]
    check("delete under a hold", delete("held", version, BypassGovernanceRetention=True), 403)
    s3.put_object_legal_hold(Bucket=LOCKED, Key="held", LegalHold={"Status": "OFF"})
    check("delete after the hold", delete("held", version, BypassGovernanceRetention=True), 204)

    check("a delete before the date", any(compliance(seconds) for seconds in (4, 16, 64)), True)


def compliance(seconds):
    """Retains a version for `seconds`. Returns False, and leaves no version, if the requests took longer."""
    until = int(time.time()) + seconds
    date = datetime.datetime.fromtimestamp(until, datetime.timezone.utc)
    try:
        version = s3.put_object(Bucket=LOCKED, Key="kept", Body=b"x", ObjectLockMode="COMPLIANCE",
                                ObjectLockRetainUntilDate=date)["VersionId"]
    except ClientError as error:
        if error.response["Error"]["Code"] == "InvalidArgument" and time.time() >= until:
            return False
        raise
    status = delete("kept", version, BypassGovernanceRetention=True)
    if status == 204 and time.time() >= until:
        return False
    check("delete in compliance mode", status, 403)
    marker = s3.delete_object(Bucket=LOCKED, Key="kept")["VersionId"]
    check("delete of the marker", delete("kept", marker), 204)
    time.sleep(max(0, until + 1 - time.time()))
    check("delete after the date", delete("kept", version), 204)
    return True


def clean():
    for entry in s3.list_objects_v2(Bucket=PLAIN)["Contents"]:
        s3.delete_object(Bucket=PLAIN, Key=entry["Key"])
    for bucket in (PLAIN, LOCKED):
        s3.delete_bucket(Bucket=bucket)


for step in (server_keys, customer_keys, lock, clean):
    step()
done(boto3.__version__, "SSE-S3, SSE-KMS and SSE-C in 6 sizes and in parts, defaults; retention, legal hold, bypass, end of a lock")
