"""`stria undo` after `aws s3 rm --recursive`. The server gives each new bucket an undelete window."""

import datetime
import importlib.metadata
import io
import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import boto3
import urllib3
from botocore.config import Config

from common import *

BUCKET = "undelete"
# More than one page of a listing.
OBJECTS = 1100 if QUICK else 100_000
CONNECTIONS = 16
s3 = boto3.client("s3", endpoint_url=ENDPOINT, config=Config(signature_version="s3v4", s3={"addressing_style": "path"}))
http = urllib3.PoolManager(maxsize=CONNECTIONS)


def aws(*words):
    return run(sys.executable, "-m", "awscli", "--endpoint-url", ENDPOINT, *words)


def put_small(number):
    """A presigned request costs the client far less than `put_object`."""
    url = s3.generate_presigned_url("put_object", {"Bucket": BUCKET, "Key": f"small/{number % 100}/{number}"})
    return http.request("PUT", url, body=body(100, number)).status


def listing():
    pages = s3.get_paginator("list_objects_v2").paginate(Bucket=BUCKET)
    return {(it["Key"], it["ETag"], it["Size"]) for page in pages for it in page.get("Contents", [])}


def main():
    s3.create_bucket(Bucket=BUCKET)
    # The largest is uploaded in parts, so its ETag is not that of a plain copy.
    sized = {f"sized/{size} +ä": body(size) for size in SIZES}
    for key, data in sized.items():
        s3.upload_fileobj(io.BytesIO(data), BUCKET, key, ExtraArgs={"Metadata": {"size": str(len(data))}})
    with ThreadPoolExecutor(CONNECTIONS) as pool:
        check("statuses of the uploads", set(pool.map(put_small, range(OBJECTS - len(sized)))), {200})
    before = listing()
    check("objects", len(before), OBJECTS)
    moment = datetime.datetime.now(datetime.timezone.utc).strftime("%Y-%m-%dT%H:%M:%SZ")
    # A deletion in the same second would count as earlier.
    time.sleep(1)

    aws("s3", "rm", "--recursive", "--only-show-errors", f"s3://{BUCKET}")
    check("objects after rm", listing(), set())
    report = json.loads(stria("undo", BUCKET, "--to", moment, "--json"))
    check("restored keys", report["restored"], OBJECTS)
    check("differences in keys, ETags and sizes", listing() ^ before, set())
    for key, data in sized.items():
        got = s3.get_object(Bucket=BUCKET, Key=key)
        check_bytes(key, got["Body"].read(), data)
        check(f"metadata of {key}", got["Metadata"], {"size": str(len(data))})
    done(importlib.metadata.version("awscli"), f"`aws s3 rm --recursive` of {OBJECTS:,} objects, undone by `stria undo` with equal ETags")


main()
