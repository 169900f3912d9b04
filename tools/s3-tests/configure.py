"""Creates two accounts on a new server, and writes the configuration files of ceph/s3-tests.

Usage: configure.py FOLDER ENDPOINT ACCESS_KEY SECRET_KEY LIFECYCLE_DAY_SECONDS

The keys are the operator's. FOLDER gets one file, PHASE.conf, for each phase of stria_gate.py.
"""

import configparser
import sys
import tomllib
from pathlib import Path
from urllib.parse import urlsplit
from xml.etree import ElementTree

import requests
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

SECTIONS = {"main": "s3 main", "alt": "s3 alt", "tenant": "s3 tenant", "iam": "iam"}


def create_account(endpoint, operator, name, id_element):
    """Returns the section for the root user of a new account."""
    request = AWSRequest(
        "POST",
        endpoint,
        data=f"Action=CreateAccount&Version=2010-05-08&AccountName={name}",
        headers={"Content-Type": "application/x-www-form-urlencoded"},
    )
    SigV4Auth(operator, "iam", "us-east-1").add_auth(request)
    response = requests.post(endpoint, data=request.data, headers=dict(request.headers), timeout=60)
    response.raise_for_status()
    account = ElementTree.fromstring(response.content)
    return {
        "access_key": account.findtext(".//{*}AccessKeyId"),
        "secret_key": account.findtext(".//{*}SecretAccessKey"),
        "user_id": account.findtext(".//{*}" + id_element),
        "email": f"{name}@example.com",
    }


def main(folder, endpoint, access_key, secret_key, day_seconds):
    address = urlsplit(endpoint)
    config = configparser.RawConfigParser()
    config["DEFAULT"] = {"host": address.hostname, "port": address.port, "is_secure": False}
    config["fixtures"] = {
        "bucket prefix": "test-{random}-",
        "iam name prefix": "test-{random}-",
        "iam path prefix": "/test-{random}/",
    }
    for identity in tomllib.loads(Path(__file__).with_name("identities.toml").read_text())["identity"]:
        config[SECTIONS[identity["name"]]] = {**identity, "user_id": identity["canonical_id"]}
    config["s3 main"].update(api_name="eu-west-1", lc_debug_interval=day_seconds)
    # The suite expects a key to be returned as it was named, and S3 returns its ARN.
    key_arn = "arn:aws:kms:us-east-1:000000000000:key/testkey-"
    config["s3 main"].update(kms_keyid=key_arn + "1", kms_keyid2=key_arn + "2")

    # The suite uses the first `user_id` as an account id, and the second as a canonical id.
    operator = Credentials(access_key, secret_key)
    config["iam root"] = create_account(endpoint, operator, "first", "Id")
    config["iam alt root"] = create_account(endpoint, operator, "second", "CanonicalId")

    # No identity provider runs: every web identity test fails before it presents a token.
    config["webidentity"] = dict.fromkeys(["aud", "azp", "sub", "token", "user_token", "KC_REALM"], "unused")
    config["webidentity"]["thumbprint"] = "0" * 40

    # Only transitions need storage classes, which would also multiply the copy tests by nine.
    for phase, classes in {"serial": "", "parallel": "", "sleeping": "STANDARD_IA, GLACIER"}.items():
        config["s3 main"]["storage_classes"] = classes
        with open(Path(folder, f"{phase}.conf"), "w") as file:
            config.write(file)


if __name__ == "__main__":
    main(*sys.argv[1:])
