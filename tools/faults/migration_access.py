"""Migrates generated policies from a real MinIO, and compares the decisions of the two stores.

    python3 migration_access.py STRIA CACHE [SEED]

Every principal sends every request to both stores, after a migration from MinIO itself and after
one through nginx. A difference fails the check, unless the report names its bucket. A third bucket
set covers what else clients of MinIO rely on: tiers, browsers, encryption and hidden keys.
Finally, rights are revoked in MinIO, which the next migration must report.
"""

import json
import os
import random
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from migration import ANONYMOUS, NEW_ROOT, OLD_ROOT, Store, install
from servers import run

BUCKETS = [f"bucket-{number}" for number in range(30)]
USERS = [f"user-{number}" for number in range(6)]
KEYS = ["a.txt", "pub/b.txt", "pub/c.csv", "private/d.txt"]
OBJECT_ACTIONS = """GetObject GetObject GetObjectVersion PutObject DeleteObject DeleteObjectVersion GetObjectTagging
    PutObjectTagging DeleteObjectTagging AbortMultipartUpload * Get* Put* Delete*""".split()
BUCKET_ACTIONS = "ListBucket ListBucket ListBucketVersions ListBucketMultipartUploads GetBucketLocation List*".split()
TAGS = b"<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>"
# Under root, the nginx of conda-forge would otherwise look up the group `nobody`, which Debian lacks.
NGINX = """user root; daemon off; master_process off; pid nginx.pid; events {}
http { access_log off; client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .;
  scgi_temp_path .; server { listen %s; location / { proxy_set_header Host $http_host; proxy_pass http://%s; } } }"""


def statement(chance, bucket):
    effect, condition = chance.choice(["Allow", "Allow", "Deny"]), None
    if chance.random() < 0.65:
        actions, path = OBJECT_ACTIONS, chance.choice(["/*", "/*", "/pub/*", "/private/*", "/*.csv"])
        referer = {chance.choice(["StringLike", "StringNotLike"]): {"aws:Referer": ["http://site/*"]}}
        condition = chance.choice([None] * 5 + [referer, {"IpAddress": {"aws:SourceIp": ["127.0.0.0/8"]}}])
    else:
        actions, path = BUCKET_ACTIONS, chance.choice(["", "", "*"])
    actions = sorted({f"s3:{action}" for action in chance.sample(actions, chance.randint(1, 3))})
    if actions == ["s3:ListBucket"] and chance.random() < 0.7:
        condition = {"StringEquals": {"s3:prefix": ["pub/"]}}
    written = {"Effect": effect, "Action": actions, "Resource": [f"arn:aws:s3:::{bucket}{path}"]}
    return written | ({"Condition": condition} if condition else {})


def fill(old, mc, home, chance):
    def document(statements):
        return json.dumps({"Version": "2012-10-17", "Statement": statements})

    for bucket in BUCKETS:
        old.call("PUT", bucket)
        for key in KEYS:
            old.call("PUT", f"{bucket}/{key}", body=b"text")
        if chance.random() < 0.5:
            mc("version", "enable", f"old/{bucket}")
        # MinIO refuses some combinations of actions, resources and conditions.
        for _ in range(50):
            principals = [{"AWS": ["*"]}] * 5 + ["*", {"AWS": [f"arn:aws:iam:::user/{USERS[0]}"]}]
            statements = [statement(chance, bucket) | {"Principal": chance.choice(principals)} for _ in range(5)]
            if old.send("PUT", bucket, {"policy": ""}, document(statements).encode())[0] < 300:
                break
        else:
            raise SystemExit("MinIO accepts none of the generated policies")
    for user in USERS:
        mc("admin", "user", "add", "old", user, f"secret-of-{user}")
    mc("admin", "policy", "attach", "old", "readwrite", "--user", USERS[1])
    for user in USERS[2:]:
        statements = [statement(chance, bucket) for bucket in BUCKETS for _ in range(3)]
        (policy := home / "policy.json").write_text(document(statements))
        mc("admin", "policy", "create", "old", user, policy)
        mc("admin", "policy", "attach", "old", user, "--user", user)


def requests(bucket):
    """Yields requests that leave the objects of KEYS in place."""
    for query in [{"list-type": 2}, {"versions": ""}, {"uploads": ""}]:
        for prefix in ["", "pub/"]:
            yield "GET", bucket, query | {"prefix": prefix}, b"", {}
    for setting in ["location", "versioning", "policy"]:
        yield "GET", bucket, {setting: ""}, b"", {}
    for key in KEYS:
        path, other = f"{bucket}/{key}", f"{bucket}/{key.replace('.', '-new.')}"
        for query in [{}, {"versionId": "null"}]:
            yield "GET", path, query, b"", {}
            yield "GET", path, query | {"tagging": ""}, b"", {}
            yield "PUT", path, query | {"tagging": ""}, TAGS, {}
            yield "DELETE", path, query | {"tagging": ""}, b"", {}
            yield "DELETE", other, query, b"", {}
        yield "HEAD", path, {}, b"", {"referer": "http://site/page"}
        yield "POST", other, {"uploads": ""}, b"", {}
        yield "PUT", other, {}, b"", {"x-amz-copy-source": f"{bucket}/{KEYS[1]}"}
        for headers in [{}, {"x-amz-tagging": "a=b"}, {"x-amz-acl": "private"}]:
            yield "PUT", other, {}, b"new", headers


def decisions(store, bucket):
    """Returns whether each request of each principal is allowed."""
    found = {}
    for name, key in [("root", None), ("anonymous", ANONYMOUS), *((it, (it, f"secret-of-{it}")) for it in USERS)]:
        for request in requests(bucket):
            status = store.send(*request, key=key)[0]
            assert status < 300 or status in (403, 404), (store.command[0], name, request, status)
            found[f"{name}: {request}"] = status != 403
        # What somebody has just uploaded is no more and no less readable than the other objects.
        upload = f"{bucket}/pub/b-{name}.txt"
        if store.send("PUT", upload, body=b"new", key=key)[0] == 200:
            for reader in [key, (USERS[1], f"secret-of-{USERS[1]}")]:
                found[f"{reader} reads {upload}"] = store.send("GET", upload, key=reader)[0] != 403
    return found


def migrate(stria, source, new, *options):
    """Returns the report of a migration, whose exit status must agree with it."""
    command = [stria, "migrate", "--json", "--from", source, "--endpoint", new.address, *options]
    command += ["--remote-access-key", OLD_ROOT[0], "--remote-secret-key", OLD_ROOT[1]]
    command += ["--access-key", NEW_ROOT[0], "--secret-key", NEW_ROOT[1]]
    done = subprocess.run(command, stdout=subprocess.PIPE, timeout=600)
    report = json.loads(done.stdout)
    assert done.returncode == (3 if report["problems"] else 0), report
    return report


def compare(old, copies, reports):
    def differences(bucket):
        expected, found = decisions(old, bucket), []
        for new, report in zip(copies, reports):
            given = decisions(new, bucket)
            named = [subject for subject in report["problems"] if subject.startswith(f"{bucket} ")]
            for request in expected.keys() & given.keys():
                is_excused = named and request.startswith("anonymous") and expected[request]
                if given[request] != expected[request] and not is_excused:
                    found.append(f"MinIO {'allows' if expected[request] else 'denies'} {request}")
        return len(expected) * len(copies), sum(expected.values()) * len(copies), sorted(set(found))

    with ThreadPoolExecutor(4) as pool:
        totals, allowed, found = zip(*pool.map(differences, BUCKETS))
    for bucket, lines in zip(BUCKETS, found):
        if lines:
            print(old.call("GET", bucket, {"policy": ""})[1].decode(), *lines[:12], sep="\n")
    assert not any(found), f"{sum(map(len, found))} decisions differ"
    assert 0.2 < sum(allowed) / sum(totals) < 0.8, "the policies decide too little"
    return sum(totals)


def check_behaviors(stria, old, cold, new, mc):
    """Covers the settings and states of MinIO that no policy shows."""
    mc("mb", "old/tiered", "old/sealed", "old/hiding", "cold/archive")
    target = ["--endpoint", f"http://{cold.address}", "--access-key", OLD_ROOT[0], "--secret-key", OLD_ROOT[1]]
    mc("ilm", "tier", "add", "minio", "old", "GLACIER", *target, "--bucket", "archive")
    mc("ilm", "rule", "add", "old/tiered", "--transition-days", "0", "--transition-tier", "GLACIER", "--expire-days", "9")
    old.call("PUT", "tiered/key", body=b"cold")
    deadline = time.monotonic() + 180
    while old.call("HEAD", "tiered/key")[0].get("x-amz-storage-class") != "GLACIER":
        assert time.monotonic() < deadline, "MinIO does not move the object to its tier"
        time.sleep(0.2)
    mc("encrypt", "set", "sse-kms", "key", "old/sealed")
    for number in range(14):
        old.call("PUT", f"sealed/{number}", body=os.urandom(1000))
    old.call("PUT", "hiding/p/q", body=b"hidden")

    report = migrate(stria, old.address, new, "tiered", "sealed", "hiding")
    assert [subject.split(" rule")[0] for subject in report["problems"]] == ["tiered (lifecycle"], report
    assert new.call("GET", "tiered/key")[1] == b"cold"
    rules = new.call("GET", "tiered", {"lifecycle": ""})[1]
    assert b"<Days>9<" in rules and b"Transition" not in rules, rules
    preflight = {"origin": "https://site", "access-control-request-method": "PUT"}
    assert "access-control-allow-origin" in new.call("OPTIONS", "sealed/key", headers=preflight, key=ANONYMOUS)[0]

    old.call("PUT", "hiding/p", body=b"hides")
    old.call("PUT", "sealed/0", body=os.urandom(1000))
    report = migrate(stria, old.address, new, "sealed", "hiding", "--delete", "--yes")
    assert not report["problems"] and [it["copied"] for it in report["buckets"]] == [1, 1], report
    noted = [subject for subject, _ in report["notes"]]
    assert "sealed" in noted and not any(subject.startswith("sealed/") for subject in noted), noted
    assert new.call("GET", "sealed/0")[1] == old.call("GET", "sealed/0")[1]
    assert new.call("GET", "hiding/p/q")[1] == b"hidden"


def check_revocations(stria, old, new, mc):
    """Covers the rights that MinIO revokes between two migrations."""
    mc("admin", "group", "add", "old", "ops", *USERS[:2])
    mc("admin", "user", "svcacct", "add", "old", USERS[1], "--access-key", "job", "--secret-key", "secret-of-job")
    assert not migrate(stria, old.address, new, "sealed", "--users")["problems"]
    mc("admin", "policy", "detach", "old", "readwrite", "--user", USERS[1])
    mc("admin", "group", "rm", "old", "ops", USERS[1])
    mc("admin", "user", "svcacct", "rm", "old", "job")
    mc("admin", "user", "rm", "old", USERS[2])
    mc("admin", "user", "disable", "old", USERS[3])
    left = ["key/job", f"user/{USERS[1]}/group/ops", f"user/{USERS[1]}/policy/readwrite", f"user/{USERS[2]}"]
    report = migrate(stria, old.address, new, "sealed", "--users")
    assert sorted(report["problems"]) == left, report
    assert json.loads(mc("admin", "user", "info", "--json", "four", USERS[3]))["userStatus"] == "disabled"
    assert not migrate(stria, old.address, new, "sealed", "--users", *(f"--keep={it}" for it in left))["problems"]


def main(stria, cache, seed="1"):
    install(cache)
    home, stores, proxy = Path(tempfile.mkdtemp()), [], None

    def start(name, root, *command, **variables):
        stores.append(Store(root, command, **variables))
        os.environ[f"MC_HOST_{name}"] = f"http://{':'.join(root)}@{stores[-1].address}"
        return stores[-1]

    def start_minio(name):
        settings = {"MINIO_BROWSER": "off", "MINIO_UPDATE": "off", "MINIO_KMS_SECRET_KEY": f"key:{'A' * 43}="}
        return start(name, OLD_ROOT, "minio", "server", home / name, "--address", **settings)

    def start_stria(name, *storage):
        options = ["--cores", "1", "--pin", "false", "--memory", "1G", "--admin-listen", "127.0.0.1:0"]
        return start(name, NEW_ROOT, stria, "serve", *storage, *options, "--listen")

    def mc(*words):
        return run("mc", "--config-dir", home / "mc", *words, cwd=home)

    try:
        old = start_minio("old")
        fill(old, mc, home, random.Random(seed))
        with socket.create_server(("127.0.0.1", 0)) as listener:
            proxied = f"127.0.0.1:{listener.getsockname()[1]}"
        (home / "nginx.conf").write_text(NGINX % (proxied, old.address))
        proxy = subprocess.Popen(["nginx", "-p", home, "-e", "stderr", "-c", home / "nginx.conf"])
        drives = ["--drive", f"{home}/drive{{1...4}}", "--allow-shared-drives", "true"]
        copies = [start_stria("one", "--data", home / "one"), start_stria("four", *drives)]
        reports = [migrate(stria, source, new) for source, new in zip([old.address, proxied], copies)]
        named = {subject.split()[0] for report in reports for subject in report["problems"]}
        print("reported:", *reports[0]["problems"], sep="\n  ")
        assert len(named) < len(BUCKETS) / 2, "most policies must carry over"
        total = compare(old, copies, reports)
        check_behaviors(stria, old, start_minio("cold"), copies[1], mc)
        check_revocations(stria, old, copies[1], mc)
        print(f"{total} decisions compare equal, apart from refusals in the {len(named)} reported buckets")
    finally:
        if proxy:
            proxy.kill()
        for store in stores:
            store.kill()
        shutil.rmtree(home)


if __name__ == "__main__":
    main(*sys.argv[1:])
