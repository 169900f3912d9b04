"""OpenTofu with the AWS provider: applies, updates and destroys opentofu.tf, which has default_tags."""

import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile

import boto3

from common import *

PREFIX = pathlib.Path(os.environ["STRIA_CLIENTS_CONDA"])
iam, s3, sts = (boto3.client(service, endpoint_url=ENDPOINT) for service in ("iam", "s3", "sts"))


def tofu(folder, *arguments, **variables):
    values = {f"TF_VAR_{name}": value for name, value in {"endpoint": ENDPOINT, **variables}.items()}
    command = [PREFIX / "bin/tofu", f"-chdir={folder}", *arguments, "-no-color"]
    result = subprocess.run(command, env=os.environ | values, capture_output=True, text=True, stdin=subprocess.DEVNULL)
    if result.returncode != 0:
        print(result.stdout, result.stderr, file=sys.stderr)
    check(f"tofu {arguments[0]}", result.returncode, 0)
    return result.stdout


def check_tags(expected):
    account = f"arn:aws:iam::{sts.get_caller_identity()['Account']}"
    for what, tags, own in [
        ("bucket", s3.get_bucket_tagging(Bucket="opentofu-data")["TagSet"], {"own": "bucket"}),
        ("user", iam.list_user_tags(UserName="opentofu-app")["Tags"], {}),
        ("role", iam.list_role_tags(RoleName="opentofu-staff")["Tags"], {}),
        ("policy", iam.list_policy_tags(PolicyArn=f"{account}:policy/opentofu-data")["Tags"], {}),
        ("provider", iam.list_open_id_connect_provider_tags(OpenIDConnectProviderArn=f"{account}:oidc-provider/opentofu.example")["Tags"], {}),
    ]:
        check(f"tags of the {what}", {tag["Key"]: tag["Value"] for tag in tags}, expected | own)


def main():
    with tempfile.TemporaryDirectory() as folder:
        shutil.copy(pathlib.Path(__file__).with_suffix(".tf"), folder)
        tofu(folder, "init", f"-plugin-dir={PREFIX / 'plugins'}")
        for tags, action in [({"team": "a", "old": "x", "older": "y"}, "s3:GetObject"), ({"team": "b", "new": "z"}, "s3:PutObject")]:
            variables = {"tags": json.dumps(tags), "action": action}
            tofu(folder, "apply", "-auto-approve", **variables)
            check_tags(tags)
            # The exit code is 2 if the server's state differs from the configuration.
            tofu(folder, "plan", "-detailed-exitcode", **variables)
        # force_destroy has to remove what OpenTofu does not manage.
        iam.create_access_key(UserName="opentofu-app")
        s3.put_object(Bucket="opentofu-data", Key="unmanaged", Body=b"x")
        tofu(folder, "destroy", "-auto-approve", **variables)
        version = json.loads(tofu(folder, "version", "-json"))
    left = [s3.list_buckets(), iam.list_users(), iam.list_roles(), iam.list_policies(), iam.list_open_id_connect_providers()]
    check("resources after destroy", "opentofu" in str(left), False)
    [provider] = version["provider_selections"].values()
    done(f"{version['terraform_version']}, AWS provider {provider}", "apply, update and destroy of a bucket, user, role, policy and OIDC provider with default_tags")


main()
