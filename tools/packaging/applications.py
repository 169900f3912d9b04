"""Uses one service of compose.yaml as its application does: applications.py NAME write|read"""

import subprocess
import sys
import urllib.request

import boto3
from botocore.config import Config

# The endpoint, the credentials, the region, the addressing style and the bucket of each application.
SETTINGS = {
    "milvus": ("http://localhost:9000", "minioadmin", "minioadmin", "us-east-1", "path", "a-bucket"),
    "loki": ("http://localhost:9000", "loki", "supersecret", "dummy", "path", "loki-data"),
    "langfuse": ("http://localhost:9090", "minio", "miniosecret", "auto", "path", "langfuse"),
    "iceberg": ("http://minio:9000", "admin", "password", "us-east-1", "virtual", "warehouse"),
}
KEY, BODY = "uploads/a=1/data.json", b"0123456789" * 100_000


def mc(*words):
    subprocess.run(["mc", "--quiet", *words], check=True)


def main(name, step):
    endpoint, user, secret, region, style, bucket = SETTINGS[name]
    config = Config(s3={"addressing_style": style}, signature_version="s3v4")
    s3 = boto3.client(
        "s3", region, endpoint_url=endpoint, aws_access_key_id=user, aws_secret_access_key=secret, config=config
    )
    target = {"Bucket": bucket, "Key": KEY}
    mc("alias", "set", "minio", endpoint, user, secret)
    mc("ready", "minio")
    if step == "write":
        if name == "milvus":
            s3.create_bucket(Bucket=bucket)
        if name == "iceberg":
            mc("mb", "minio/warehouse")
            mc("anonymous", "set", "public", "minio/warehouse")
        if name == "langfuse":
            # A page of the application uploads with a presigned URL.
            url, origin = s3.generate_presigned_url("put_object", target), {"origin": "http://localhost:3000"}
            headers = origin | {"content-type": "application/json"}
            response = urllib.request.urlopen(urllib.request.Request(url, BODY, headers, method="PUT"))
            assert response.headers["access-control-allow-origin"]
        else:
            s3.put_object(Body=BODY, **target)
    assert s3.get_object(**target)["Body"].read() == BODY
    assert [entry["Key"] for entry in s3.list_objects_v2(Bucket=bucket)["Contents"]] == [KEY]
    mc("stat", f"minio/{bucket}/{KEY}")
    if name == "iceberg":
        assert urllib.request.urlopen(f"{endpoint}/{bucket}/{KEY}").read() == BODY


if __name__ == "__main__":
    main(*sys.argv[1:])
