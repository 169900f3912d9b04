"""IAM and STS with boto3 and the command line of AWS: users, roles, temporary credentials, and a provider of identities."""

import base64
import http.server
import json
import os
import subprocess
import sys
import tempfile
import threading
import time

import boto3
import rsa
from botocore.config import Config
from botocore.exceptions import ClientError
from minio.credentials import WebIdentityProvider

from common import *

BUCKET = "iam-client"
READ = {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": "s3:GetObject", "Resource": f"arn:aws:s3:::{BUCKET}/*"}]}
OPTIONS = {"endpoint_url": ENDPOINT, "config": Config(retries={"max_attempts": 1})}
iam, sts, s3 = (boto3.client(service, **OPTIONS) for service in ("iam", "sts", "s3"))


def refused(what, call, code):
    try:
        call()
    except ClientError as error:
        return check(what, error.response["Error"]["Code"], code)
    check(what, "no error", code)


def reads(credentials):
    """Reads with temporary or permanent credentials."""
    client = boto3.client(
        "s3",
        aws_access_key_id=credentials["AccessKeyId"],
        aws_secret_access_key=credentials["SecretAccessKey"],
        aws_session_token=credentials.get("SessionToken"),
        **OPTIONS,
    )
    return client.get_object(Bucket=BUCKET, Key="key")["Body"].read()


def aws(*words, **environment):
    """Runs the command line of AWS, and returns its answer."""
    program = os.path.join(os.path.dirname(sys.executable), "aws")
    given = {name: value for name, value in os.environ.items() if not (environment and name.startswith("AWS_"))}
    run = subprocess.run([program, *words], env={**given, "AWS_ENDPOINT_URL": ENDPOINT, "AWS_DEFAULT_REGION": REGION, **environment}, capture_output=True, text=True)
    if run.returncode:
        sys.exit(f"FAILED aws {' '.join(words[:2])}: {run.stderr.strip()}")
    return json.loads(run.stdout) if run.stdout.strip().startswith("{") else run.stdout


def users():
    iam.create_user(UserName="ann", Tags=[{"Key": "team", "Value": "blue"}])
    check("tags", iam.list_user_tags(UserName="ann")["Tags"], [{"Key": "team", "Value": "blue"}])
    key = iam.create_access_key(UserName="ann")["AccessKey"]
    refused("a user without policies", lambda: reads(key), "AccessDenied")
    iam.put_user_policy(UserName="ann", PolicyName="read", PolicyDocument=json.dumps(READ))
    check("a user who may read", reads(key), b"text")
    check("the policy", iam.get_user_policy(UserName="ann", PolicyName="read")["PolicyDocument"], READ)
    found = iam.simulate_principal_policy(
        PolicySourceArn=iam.get_user(UserName="ann")["User"]["Arn"],
        ActionNames=["s3:GetObject", "s3:PutObject"],
        ResourceArns=[f"arn:aws:s3:::{BUCKET}/key"],
    )
    check("simulated", [one["EvalDecision"] for one in found["EvaluationResults"]], ["allowed", "implicitDeny"])
    pages = iam.get_paginator("list_users").paginate(PaginationConfig={"PageSize": 1})
    check("pages of users", [user["UserName"] for page in pages for user in page["Users"]], ["ann"])
    made = aws("iam", "create-group", "--group-name", "readers")
    check("aws iam create-group", made["Group"]["GroupName"], "readers")
    aws("iam", "attach-group-policy", "--group-name", "readers", "--policy-arn", "arn:aws:iam::aws:policy/readonly")
    aws("iam", "add-user-to-group", "--group-name", "readers", "--user-name", "ann")
    iam.delete_user_policy(UserName="ann", PolicyName="read")
    check("by the group", reads(key), b"text")
    who = aws("sts", "get-caller-identity", AWS_ACCESS_KEY_ID=key["AccessKeyId"], AWS_SECRET_ACCESS_KEY=key["SecretAccessKey"])
    check("aws sts get-caller-identity", who["Arn"].rsplit("/")[-1], "ann")
    return key


def roles(account, key):
    trust = {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Principal": {"AWS": f"arn:aws:iam::{account}:user/ann"}, "Action": "sts:AssumeRole"}]}
    arn = iam.create_role(RoleName="aid", AssumeRolePolicyDocument=json.dumps(trust))["Role"]["Arn"]
    iam.put_role_policy(RoleName="aid", PolicyName="read", PolicyDocument=json.dumps(READ))
    ann = boto3.client("sts", aws_access_key_id=key["AccessKeyId"], aws_secret_access_key=key["SecretAccessKey"], **OPTIONS)
    made = ann.assume_role(RoleArn=arn, RoleSessionName="one")
    check("a role reads", reads(made["Credentials"]), b"text")
    check("the session", made["AssumedRoleUser"]["Arn"], f"arn:aws:sts::{account}:assumed-role/aid/one")
    lasts = made["Credentials"]["Expiration"].timestamp() - time.time()
    check("an hour", 3500 < lasts <= 3605, True)
    check("a session token", reads(ann.get_session_token(DurationSeconds=900)["Credentials"]), b"text")
    iam.delete_role_policy(RoleName="aid", PolicyName="read")
    refused("a role that lost its policy", lambda: reads(made["Credentials"]), "AccessDenied")
    iam.delete_role(RoleName="aid")


def encoded(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def provider(public):
    """A provider of identities on this machine, until the program ends."""
    number = lambda value: encoded(value.to_bytes((value.bit_length() + 7) // 8, "big"))
    key = {"kty": "RSA", "use": "sig", "alg": "RS256", "kid": "1", "n": number(public.n), "e": number(public.e)}

    class Answers(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            about = {"issuer": url, "jwks_uri": url + "/keys"}
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps({"keys": [key]} if self.path == "/keys" else about).encode())

        def log_message(self, *_):
            pass

    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Answers)
    url = f"http://127.0.0.1:{server.server_port}"
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return url


def web_identity(account):
    public, private = rsa.newkeys(2048)
    url = provider(public)
    name = url.removeprefix("http://")
    arn = iam.create_open_id_connect_provider(Url=url, ClientIDList=["app"])["OpenIDConnectProviderArn"]
    check("the provider", arn, f"arn:aws:iam::{account}:oidc-provider/{name}")
    statement = {"Effect": "Allow", "Principal": {"Federated": arn}, "Action": "sts:AssumeRoleWithWebIdentity", "Condition": {"StringEquals": {f"{name}:sub": "ann"}}}
    role = iam.create_role(RoleName="web", AssumeRolePolicyDocument=json.dumps({"Version": "2012-10-17", "Statement": [statement]}))["Role"]["Arn"]
    iam.put_role_policy(RoleName="web", PolicyName="read", PolicyDocument=json.dumps(READ))
    claims = {"iss": url, "sub": "ann", "aud": "app", "exp": int(time.time()) + 600}
    signed = f'{encoded(json.dumps({"alg": "RS256", "kid": "1"}).encode())}.{encoded(json.dumps(claims).encode())}'
    token = f"{signed}.{encoded(rsa.sign(signed.encode(), private, 'SHA-256'))}"
    with tempfile.TemporaryDirectory() as folder:
        file, out = os.path.join(folder, "token"), os.path.join(folder, "out")
        with open(file, "w") as opened:
            opened.write(token)
        # SDKs find the token and the role by themselves.
        aws("s3api", "get-object", "--bucket", BUCKET, "--key", "key", out, AWS_ROLE_ARN=role, AWS_WEB_IDENTITY_TOKEN_FILE=file)
        with open(out, "rb") as opened:
            check("with the provider's token", opened.read(), b"text")
    # minio-py sends the parameters in the URL.
    made = WebIdentityProvider(jwt_provider_func=lambda: {"access_token": token}, sts_endpoint=ENDPOINT, role_arn=role, role_session_name="minio").retrieve()
    check("with minio-py", reads({"AccessKeyId": made.access_key, "SecretAccessKey": made.secret_key, "SessionToken": made.session_token}), b"text")
    changed = token[:-9] + ("A" if token[-9] != "A" else "B") + token[-8:]
    ask = lambda: sts.assume_role_with_web_identity(RoleArn=role, RoleSessionName="two", WebIdentityToken=changed)
    refused("a forged token", ask, "InvalidIdentityToken")
    iam.delete_role_policy(RoleName="web", PolicyName="read")
    iam.delete_role(RoleName="web")
    iam.delete_open_id_connect_provider(OpenIDConnectProviderArn=arn)


def main():
    s3.create_bucket(Bucket=BUCKET)
    s3.put_object(Bucket=BUCKET, Key="key", Body=b"text")
    account = sts.get_caller_identity()["Account"]
    key = users()
    roles(account, key)
    web_identity(account)
    refused("a user with keys", lambda: iam.delete_user(UserName="ann"), "DeleteConflict")
    iam.remove_user_from_group(GroupName="readers", UserName="ann")
    iam.delete_access_key(UserName="ann", AccessKeyId=key["AccessKeyId"])
    iam.delete_user(UserName="ann")
    refused("a removed user", lambda: reads(key), "InvalidAccessKeyId")
    iam.detach_group_policy(GroupName="readers", PolicyArn="arn:aws:iam::aws:policy/readonly")
    iam.delete_group(GroupName="readers")
    s3.delete_object(Bucket=BUCKET, Key="key")
    s3.delete_bucket(Bucket=BUCKET)
    done(boto3.__version__, "IAM and STS with boto3 and aws cli: users, groups, simulation, roles, session tokens, tokens of an OpenID Connect provider")


main()
