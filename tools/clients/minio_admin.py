"""minio-py's admin client: users, groups, policies and access keys, and what they may do afterwards."""

import io
import json
import time
from datetime import datetime, timedelta, timezone

import minio
from minio import Minio, MinioAdmin
from minio.credentials import StaticProvider
from minio.error import MinioAdminException, S3Error

from common import *

BUCKET = "minio-py-admin"
SCHEME, HOST = ENDPOINT.split("://")
SECRET = "secret-of-ann"
# Access keys in the form in which clients draw them.
LISTS, ENDS = "LISTSBUCKETSONLY0001", "ENDSIN20SECONDS00001"


def admin(key=ACCESS_KEY, secret=SECRET_KEY):
    credentials = StaticProvider(key, secret)
    return MinioAdmin(endpoint=HOST, credentials=credentials, region=REGION, secure=SCHEME == "https")


def client(key=ACCESS_KEY, secret=SECRET_KEY):
    return Minio(HOST, access_key=key, secret_key=secret, secure=SCHEME == "https", region=REGION)


def refused(what, call, code):
    """Checks that a call fails with this error code."""
    try:
        call()
    except MinioAdminException as error:
        check(what, json.loads(error._body)["Code"], code)
    except S3Error as error:
        check(what, error.code, code)
    else:
        check(what, "done", code)


def reads(key, secret):
    answer = client(key, secret).get_object(BUCKET, "key")
    try:
        return answer.read()
    finally:
        answer.close()
        answer.release_conn()


def writes(key, secret):
    return client(key, secret).put_object(BUCKET, "new", io.BytesIO(b"new"), 3).object_name


def allowing(*actions):
    resources = {"Resource": ["arn:aws:s3:::*"]} if actions[0].startswith("s3:") else {}
    return {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": list(actions), **resources}]}


def users(root):
    root.user_add("ann", SECRET)
    refused("a short secret", lambda: root.user_add("bob", "short"), "XMinioAdminInvalidSecretKey")
    refused("root's own key", lambda: root.user_add(ACCESS_KEY, SECRET), "XMinioAdminInvalidAccessKey")
    refused("nothing is permitted at first", lambda: reads("ann", SECRET), "AccessDenied")
    check("attached", json.loads(root.attach_policy(["readonly"], user="ann"))["policiesAttached"], ["readonly"])
    again = lambda: root.attach_policy(["readonly"], user="ann")
    refused("attached again", again, "XMinioAdminPolicyChangeAlreadyApplied")
    check("readonly reads", reads("ann", SECRET), b"text")
    refused("readonly does not write", lambda: writes("ann", SECRET), "AccessDenied")
    refused("readonly is no administrator", lambda: admin("ann", SECRET).user_list(), "AccessDenied")
    check("list", json.loads(root.user_list())["ann"], {"status": "enabled", "policyName": "readonly"})
    root.user_disable("ann")
    refused("a disabled user", lambda: reads("ann", SECRET), "InvalidAccessKeyId")
    check("disabled", json.loads(root.user_info("ann"))["status"], "disabled")
    root.user_enable("ann")
    check("enabled", reads("ann", SECRET), b"text")
    refused("an unknown user", lambda: root.user_info("unknown"), "XMinioAdminNoSuchUser")


def policies(root):
    root.policy_add("writer", policy=allowing("s3:GetObject"))
    root.policy_add("writer", policy=allowing("s3:PutObject"))
    refused("a bad policy", lambda: root.policy_add("bad", policy={"Statement": 1}), "MalformedPolicy")
    check("info", json.loads(root.policy_info("writer")), allowing("s3:PutObject"))
    check("list", {"writer", "readwrite"} <= json.loads(root.policy_list()).keys(), True)
    root.policy_set("readonly,writer", user="ann")
    check("a policy of one's own", writes("ann", SECRET), "new")
    found = json.loads(root.get_policy_entities([], [], ["writer"]))["policyMappings"]
    check("entities", found, [{"policy": "writer", "users": ["ann"], "groups": []}])
    refused("a policy in use", lambda: root.policy_remove("writer"), "XMinioAdminConflict")
    root.detach_policy(["writer"], user="ann")
    refused("a detached policy", lambda: writes("ann", SECRET), "AccessDenied")
    root.policy_remove("writer")
    refused("a removed policy", lambda: root.policy_info("writer"), "XMinioAdminNoSuchPolicy")


def groups(root):
    root.group_add("writers", ["ann"])
    root.attach_policy(["readwrite"], group="writers")
    check("a group's policy", writes("ann", SECRET), "new")
    found = json.loads(root.group_info("writers"))
    check("info", (found["members"], found["policy"], found["status"]), (["ann"], "readwrite", "enabled"))
    check("list", json.loads(root.group_list()), ["writers"])
    root.group_disable("writers")
    refused("a disabled group", lambda: writes("ann", SECRET), "AccessDenied")
    root.group_enable("writers")
    check("an enabled group", writes("ann", SECRET), "new")
    refused("a group with users", lambda: root.group_remove("writers"), "XMinioAdminGroupNotEmpty")
    root.group_remove("writers", ["ann"])
    root.group_remove("writers")
    refused("a removed group", lambda: root.group_info("writers"), "XMinioAdminNoSuchGroup")


def access_keys(root):
    ann = admin("ann", SECRET)
    made = json.loads(ann.add_service_account(name="any"))["credentials"]
    check("a key that the server chose", reads(made["accessKey"], made["secretKey"]), b"text")
    refused("a name that others may want", lambda: ann.add_service_account(access_key="backup", secret_key=SECRET), "AccessDenied")
    ann.add_service_account(access_key=LISTS, secret_key=SECRET, policy=allowing("s3:ListBucket"))
    refused("a key cannot exceed its user", lambda: client(LISTS, SECRET).bucket_exists(BUCKET), "AccessDenied")
    root.attach_policy(["readwrite"], user="ann")
    check("a key with a policy lists", client(LISTS, SECRET).bucket_exists(BUCKET), True)
    refused("a key with a policy does not read", lambda: reads(LISTS, SECRET), "AccessDenied")
    refused("nor does it make others", lambda: admin(LISTS, SECRET).add_service_account(name="x"), "AccessDenied")
    check("list", len(json.loads(root.list_service_account("ann"))["accounts"]), 2)
    root.update_service_account(access_key=LISTS, policy=allowing("s3:GetObject"), secret_key="another-secret")
    check("another policy and secret", reads(LISTS, "another-secret"), b"text")
    refused("the old secret", lambda: reads(LISTS, SECRET), "SignatureDoesNotMatch")
    root.update_service_account(access_key=LISTS, status="off")
    refused("a disabled key", lambda: reads(LISTS, "another-secret"), "InvalidAccessKeyId")
    check("info", json.loads(root.get_service_account(LISTS))["accountStatus"], "off")
    root.delete_service_account(LISTS)
    refused("a removed key", lambda: root.get_service_account(LISTS), "XMinioInvalidIAMCredentials")
    end = (datetime.now(timezone.utc) + timedelta(seconds=20)).isoformat()
    ann.add_service_account(access_key=ENDS, secret_key=SECRET, expiration=end)
    check("before its end", reads(ENDS, SECRET), b"text")
    time.sleep(20)
    refused("after its end", lambda: reads(ENDS, SECRET), "AccessDenied")


def server(root):
    check("info", json.loads(root.info())["mode"], "online")
    refused("what there is not", lambda: root.top_locks(), "NotImplemented")
    root.bucket_quota_set(BUCKET, 1024)
    check("quota", json.loads(root.bucket_quota_get(BUCKET))["quota"], 1024)
    root.bucket_quota_clear(BUCKET)


def main():
    root, s3 = admin(), client()
    s3.make_bucket(BUCKET)
    s3.put_object(BUCKET, "key", io.BytesIO(b"text"), 4)
    for part in (users, policies, groups, access_keys, server):
        part(root)
    root.user_remove("ann")
    refused("a removed user", lambda: reads("ann", SECRET), "InvalidAccessKeyId")
    for key in ("key", "new"):
        s3.remove_object(BUCKET, key)
    s3.remove_bucket(BUCKET)
    done(minio.__version__, "admin client: users, policies, groups, access keys with a policy and with an end, refusals")


main()
