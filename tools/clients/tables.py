"""PyIceberg or deltalake, named by the argument, with credentials that are limited to one prefix.

Catalogs issue such credentials for each table. Both libraries probe for keys that do not exist,
so they work only if a missing key inside the prefix gives 404 rather than 403.
"""

import importlib.metadata
import json
import os
import sys
import tempfile

import boto3
import pyarrow

from common import *

LIBRARY = sys.argv[1]
BUCKET, PREFIX = f"tables-{LIBRARY}", "lake/t1"
FULL_ACCESS = "arn:aws:iam::aws:policy/AmazonS3FullAccess"
iam, sts = (boto3.client(service, endpoint_url=ENDPOINT) for service in ("iam", "sts"))
ROWS = pyarrow.table({"id": list(range(1000)), "name": [f"row {n}" for n in range(1000)]})


def limited_credentials():
    """Assumes a role with a session policy, as a catalog does."""
    statements = [
        {"Effect": "Allow", "Action": ["s3:GetObject", "s3:PutObject", "s3:DeleteObject"], "Resource": f"arn:aws:s3:::{BUCKET}/{PREFIX}/*"},
        {"Effect": "Allow", "Action": "s3:ListBucket", "Resource": f"arn:aws:s3:::{BUCKET}", "Condition": {"StringLike": {"s3:prefix": f"{PREFIX}/*"}}},
    ]
    policy = json.dumps({"Version": "2012-10-17", "Statement": statements})
    trust = {"Effect": "Allow", "Principal": {"AWS": sts.get_caller_identity()["Account"]}, "Action": "sts:AssumeRole"}
    role = iam.create_role(RoleName=BUCKET, AssumeRolePolicyDocument=json.dumps({"Version": "2012-10-17", "Statement": [trust]}))
    iam.attach_role_policy(RoleName=BUCKET, PolicyArn=FULL_ACCESS)
    made = sts.assume_role(RoleArn=role["Role"]["Arn"], RoleSessionName="catalog", Policy=policy)["Credentials"]
    return made["AccessKeyId"], made["SecretAccessKey"], made["SessionToken"]


def pyiceberg(credentials, location):
    from pyiceberg.catalog.sql import SqlCatalog

    options = dict(zip(["s3.access-key-id", "s3.secret-access-key", "s3.session-token"], credentials))
    options |= {"s3.endpoint": ENDPOINT, "s3.region": REGION}
    with tempfile.TemporaryDirectory() as folder:
        catalog = SqlCatalog("test", uri=f"sqlite:///{folder}/catalog.db", warehouse=location, **options)
        catalog.create_namespace("db")
        table = catalog.create_table("db.rows", schema=ROWS.schema, location=location)
        table.append(ROWS)
        table.append(ROWS)
        table.delete("id >= 500")
        return catalog.load_table("db.rows").scan().to_arrow().num_rows


def deltalake(credentials, location):
    from deltalake import DeltaTable, write_deltalake

    options = dict(zip(["aws_access_key_id", "aws_secret_access_key", "aws_session_token"], credentials))
    options |= {"aws_endpoint_url": ENDPOINT, "aws_region": REGION, "aws_allow_http": "true"}
    write_deltalake(location, ROWS, storage_options=options)
    write_deltalake(location, ROWS, mode="append", storage_options=options)
    DeltaTable(location, storage_options=options).delete("id >= 500")
    return DeltaTable(location, storage_options=options).to_pyarrow_dataset().to_table().num_rows


def main():
    bucket = boto3.resource("s3", endpoint_url=ENDPOINT).create_bucket(Bucket=BUCKET)
    credentials = limited_credentials()
    # The libraries must not fall back to root's credentials.
    del os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"]
    write = {"pyiceberg": pyiceberg, "deltalake": deltalake}[LIBRARY]
    check("rows after two appends and a delete", write(credentials, f"s3://{BUCKET}/{PREFIX}"), 1000)
    try:
        outside = write(credentials, f"s3://{BUCKET}/lake/t2")
    except Exception as error:
        outside = "denied" if any(word in str(error) for word in ["403", "ACCESS_DENIED"]) else error
    check("a table outside the prefix", outside, "denied")
    bucket.objects.all().delete()
    bucket.delete()
    iam.detach_role_policy(RoleName=BUCKET, PolicyArn=FULL_ACCESS)
    iam.delete_role(RoleName=BUCKET)
    done(importlib.metadata.version(LIBRARY), "create, append, delete and scan of a table with credentials limited to its prefix")


main()
