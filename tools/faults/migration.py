"""Migrates a real MinIO to Stria through five interruptions, and compares the two stores.

    python3 migration.py STRIA CACHE [OBJECTS]

Three interruptions kill `stria migrate`, one kills Stria and one kills MinIO. The comparison uses
no code of Stria. Missing programs are installed into CACHE, which needs micromamba.
"""

import base64
import hashlib
import hmac
import http.client
import json
import os
import random
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
import xml.etree.ElementTree as xml
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import quote, unquote_plus

from servers import MINIO, run

OLD_ROOT, NEW_ROOT = ("minio-root", "secret-of-minio"), ("stria-root", "secret-of-stria")
ANONYMOUS = ("anonymous", "")
USERS = 20
COMPARED_HEADERS = ("etag", "content-", "cache-control", "x-amz-meta-", "x-amz-object-lock-", "x-amz-tagging-count")
STATEMENT = {"Effect": "Allow", "Action": ["s3:GetObject"], "Resource": ["arn:aws:s3:::plain/*"]}


class Store:
    """A server process, and a minimal S3 client for it."""

    def __init__(self, root, command, **variables):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self.address = f"127.0.0.1:{listener.getsockname()[1]}"
        self.root, self.command = root, [*command, self.address]
        self.environment = os.environ | variables | {"MINIO_ROOT_USER": root[0], "MINIO_ROOT_PASSWORD": root[1]}
        self.start()

    def start(self):
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        self.process = subprocess.Popen(self.command, env=self.environment, **quiet)
        for _ in range(600):
            self.local = threading.local()
            try:
                if self.send("GET", "")[0] == 200:
                    return
            except OSError:
                pass
            time.sleep(0.1)
        raise SystemExit(f"{self.command[0]} did not start")

    def kill(self):
        self.process.kill()
        self.process.wait()

    def send(self, method, path, query=None, body=b"", headers=None, key=None):
        """Sends a signed request. Returns status, headers and body of the response."""
        name, secret = key or self.root
        path, stamp = quote("/" + path), time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        query = "&".join(f"{k}={quote(str(v), safe='')}" for k, v in sorted((query or {}).items()))
        digest = hashlib.sha256(body).hexdigest()
        own = {"host": self.address, "x-amz-date": stamp, "x-amz-content-sha256": digest}
        if body:
            own["content-md5"] = base64.b64encode(hashlib.md5(body).digest()).decode()
        headers = dict(sorted((own | (headers or {})).items()))
        names, scope = ";".join(headers), f"{stamp[:8]}/us-east-1/s3/aws4_request"
        lines = "".join(f"{k}:{v}\n" for k, v in headers.items())
        canonical = hashlib.sha256("\n".join([method, path, query, lines, names, digest]).encode()).hexdigest()
        signature = f"AWS4{secret}".encode()
        for text in [*scope.split("/"), f"AWS4-HMAC-SHA256\n{stamp}\n{scope}\n{canonical}"]:
            signature = hmac.digest(signature, text.encode(), "sha256")
        if key is not ANONYMOUS:
            headers["authorization"] = (
                f"AWS4-HMAC-SHA256 Credential={name}/{scope}, SignedHeaders={names}, Signature={signature.hex()}"
            )
        # The server may close a connection when it is idle, and after an error.
        if time.monotonic() > getattr(self.local, "valid_until", 0):
            self.local.connection = http.client.HTTPConnection(self.address, timeout=120)
        self.local.connection.request(method, f"{path}?{query}", body, {k: v.encode() for k, v in headers.items()})
        response = self.local.connection.getresponse()
        result = response.status, {k.lower(): v for k, v in response.getheaders()}, response.read()
        self.local.valid_until = time.monotonic() + (5 if response.status < 300 else 0)
        return result

    def call(self, *request, **options):
        status, headers, body = self.send(*request, **options)
        assert status < 300, (request[:3], status, body)
        return headers, body

    def versions(self, bucket):
        """Yields the key, the id and the listed properties of every version."""
        query = {"versions": "", "encoding-type": "url"}
        while True:
            page = xml.fromstring(self.call("GET", bucket, query)[1])
            for entry in page:
                if (kind := entry.tag.split("}")[1]) in ("Version", "DeleteMarker"):
                    key, version, is_latest, modified = (
                        entry.findtext("{*}" + name) for name in ("Key", "VersionId", "IsLatest", "LastModified")
                    )
                    yield unquote_plus(key), version, (kind, version == "null", is_latest, modified[:19])
            if page.findtext("{*}IsTruncated") != "true":
                return
            query["key-marker"] = unquote_plus(page.findtext("{*}NextKeyMarker"))
            query["version-id-marker"] = page.findtext("{*}NextVersionIdMarker")

    def describe(self, bucket, key, version):
        """Returns the content's hash, the headers and the tags of a version."""
        headers, body = self.call("GET", f"{bucket}/{key}", {"versionId": version})
        tags = None
        if "x-amz-tagging-count" in headers:
            document = xml.fromstring(self.call("GET", f"{bucket}/{key}", {"versionId": version, "tagging": ""})[1])
            tags = sorted((it.findtext("{*}Key"), it.findtext("{*}Value")) for it in document.findall(".//{*}Tag"))
        kept = {name: value for name, value in headers.items() if name.startswith(COMPARED_HEADERS)}
        return hashlib.sha256(body).hexdigest(), kept, tags


def write_history(old, bucket, number):
    """Writes one to three versions of a key, and sometimes a delete marker between or after them."""
    chance = random.Random(f"{bucket}{number}")
    path = f"{bucket}/{number % 37}/{chance.choice(['key', 'a b+c', 'größe', '100%&<>', 'x=y?z#'])}-{number}"
    for nth in range(chance.choice([1, 1, 1, 2, 3])):
        headers = {"content-type": chance.choice(["text/plain", "image/png"]), "x-amz-meta-nth": f"{nth} ä"}
        if chance.random() < 0.1:
            headers |= {"x-amz-tagging": f"number={number}&a%20b=c%2Bd", "cache-control": "max-age=60"}
        if bucket == "locked" and number % 3:
            headers["x-amz-object-lock-mode"] = chance.choice(["GOVERNANCE", "COMPLIANCE"])
            headers["x-amz-object-lock-retain-until-date"] = f"{time.gmtime().tm_year + 2}-01-02T03:04:05.678Z"
        if bucket == "locked" and number % 4 == 0:
            headers["x-amz-object-lock-legal-hold"] = "ON"
        if number % 50 == 7:
            headers["x-amz-server-side-encryption"] = "AES256"
        if number % 2000 == 1:
            upload = xml.fromstring(old.call("POST", path, {"uploads": ""}, headers=headers)[1]).findtext("{*}UploadId")
            parts = ""
            for part, size in enumerate([(5 << 20) + number, 6 << 20, number], 1):
                etag = old.call("PUT", path, {"partNumber": part, "uploadId": upload}, chance.randbytes(size))[0]["etag"]
                parts += f"<Part><PartNumber>{part}</PartNumber><ETag>{etag}</ETag></Part>"
            document = f"<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>"
            old.call("POST", path, {"uploadId": upload}, document.encode())
        else:
            size = 300_000 if number % 200 == 2 else chance.choice([0, 1, 700, 4096, 9000])
            old.call("PUT", path, body=chance.randbytes(size), headers=headers)
        if bucket != "plain" and chance.random() < 0.1:
            old.call("DELETE", path)


def fill(old, mc, home, objects):
    """Gives MinIO buckets, objects and identities. Returns the credentials with what they may do."""

    def write(bucket, numbers):
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(lambda number: write_history(old, bucket, number), numbers))

    mc("mb", "old/plain", "old/versioned", "old/suspended")
    mc("mb", "--with-lock", "old/locked")
    write("versioned", range(100, 200))
    for bucket in ("versioned", "suspended"):
        mc("version", "enable", f"old/{bucket}")
    write("versioned", range(objects))
    for bucket in ("plain", "locked", "suspended"):
        write(bucket, range(objects // 40))
    mc("version", "suspend", "old/suspended")
    write("suspended", range(10, 40))
    old.call("PUT", "plain/probe", body=b"probe")
    old.call("PUT", "plain/public/directory/")
    mc("anonymous", "set", "download", "old/plain/public")
    mc("tag", "set", "old/plain", "team=storage")
    mc("quota", "set", "old/plain", "--size", "1TiB")
    mc("ilm", "rule", "add", "old/versioned", "--noncurrent-expire-days", "30")
    mc("retention", "set", "--default", "GOVERNANCE", "7d", "old/locked")

    (policy := home / "read.json").write_text(json.dumps({"Version": "2012-10-17", "Statement": [STATEMENT]}))
    mc("admin", "policy", "create", "old", "read-plain", policy)
    keys = {}
    for name in (f"user-{number}" for number in range(USERS)):
        mc("admin", "user", "add", "old", name, f"secret-of-{name}")
        keys[name] = "none"
    mc("admin", "group", "add", "old", "writers", *list(keys)[:10])
    mc("admin", "policy", "attach", "old", "readwrite", "--group", "writers")
    mc("admin", "policy", "attach", "old", "read-plain", "--user", "user-10")
    keys |= {f"user-{number}": "write" for number in range(9)} | {"user-10": "read"}
    for name, parent, access, *options in [
        ("wide", "user-0", "write", "--expiry", time.strftime("%F", time.gmtime(time.time() + 86400 * 30))),
        ("narrow", "user-1", "read", "--policy", policy),
        ("off", "user-2", "none"),
        ("of-disabled", "user-9", "none"),
        ("of-root", OLD_ROOT[0], "write"),
    ]:
        given = ["--access-key", name, "--secret-key", f"secret-of-{name}"]
        mc("admin", "user", "svcacct", "add", "old", parent, *given, *options)
        keys[name] = access
    mc("admin", "user", "svcacct", "disable", "old", "off")
    mc("admin", "user", "disable", "old", "user-9")
    return keys


def check_credentials(store, keys):
    for name, access in keys.items():
        key = (name, f"secret-of-{name}")
        found = [store.send(method, path, key=key)[0] for method, path in [("GET", "plain/probe"), ("DELETE", "plain/x")]]
        assert found == {"none": [403, 403], "read": [200, 403], "write": [200, 204]}[access], (name, found)


def interrupt(command, old, new, objects):
    """Runs the migration five times, each until a later key has arrived, and then kills something."""
    keys = [(key, listed) for key, _, listed in old.versions("versioned") if listed[0] == "Version" and listed[2] == "true"]
    for nth, victim in enumerate([None, new, None, old, None], 1):
        process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        try:
            deadline = time.monotonic() + 600
            while new.send("HEAD", f"versioned/{keys[nth * len(keys) // 7][0]}")[0] != 200:
                assert process.poll() is None and time.monotonic() < deadline, "the migration has ended or stalled"
                time.sleep(0.02)
            if victim:
                victim.kill()
                assert process.wait(timeout=600) == 1, "an outage must end the migration with an error"
                victim.start()
        finally:
            process.kill()
            process.wait()
        copied = sum(1 for _ in new.versions("versioned"))
        name = Path(victim.command[0]).name if victim else "the migration"
        print(f"interruption {nth}: killed {name}, {copied} versions of {objects} keys had arrived", flush=True)


def compare(old, new, bucket):
    """Asserts that every version is equal, and in the same order. Returns their number."""
    originals, copies = list(old.versions(bucket)), list(new.versions(bucket))
    assert len(originals) == len(copies), (bucket, len(originals), len(copies))

    def check(original, copy):
        assert (original[0], original[2]) == (copy[0], copy[2]), (original, copy)
        if original[2][0] == "Version":
            expected, found = old.describe(bucket, *original[:2]), new.describe(bucket, *copy[:2])
            assert expected == found, (original, expected, found)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(check, originals, copies))
    assert b"<Upload>" not in new.call("GET", bucket, {"uploads": ""})[1], "an upload was left behind"
    return len(originals)


def check_settings(new, mc):
    for bucket, setting, text in [
        ("suspended", "versioning", b"Suspended"),
        ("versioned", "lifecycle", b"<NoncurrentDays>30<"),
        ("locked", "object-lock", b"<Days>7<"),
        ("plain", "tagging", b"storage"),
        ("plain", "policy", b"plain/public"),
    ]:
        assert text in new.call("GET", bucket, {setting: ""})[1], (bucket, setting)
    assert json.loads(mc("quota", "info", "--json", "new/plain"))["quota"] == 1 << 40


def install(cache):
    """Puts MinIO, mc and nginx on the path."""
    programs = Path(cache, "migration/bin")
    os.environ["PATH"] += f":{programs}"
    if not all(map(shutil.which, ["minio", "mc", "nginx"])):
        packages = [f"minio-server={MINIO}", "minio-client", "nginx"]
        run("micromamba", "create", "-y", "-p", programs.parent, "-c", "conda-forge", *packages)


def main(stria, cache, objects="20000"):
    install(cache)
    home, stores = Path(tempfile.mkdtemp()), []

    def start_stria(name):
        options = ["--data", home / name, "--cores", "1", "--pin", "false", "--memory", "512M"]
        stores.append(Store(NEW_ROOT, [stria, "serve", *options, "--admin-listen", "127.0.0.1:0", "--listen"]))
        os.environ[f"MC_HOST_{name}"] = f"http://{':'.join(NEW_ROOT)}@{stores[-1].address}"
        return stores[-1]

    def mc(*words):
        return run("mc", "--config-dir", home / "mc", *words, cwd=home)

    try:
        settings = {"MINIO_BROWSER": "off", "MINIO_UPDATE": "off", "MINIO_KMS_SECRET_KEY": f"key:{'A' * 43}="}
        stores.append(old := Store(OLD_ROOT, ["minio", "server", home / "minio", "--address"], **settings))
        os.environ["MC_HOST_old"] = f"http://{':'.join(OLD_ROOT)}@{old.address}"
        keys, new = fill(old, mc, home, int(objects)), start_stria("new")
        check_credentials(old, keys)
        command = [stria, "migrate", "--from", old.address, "--endpoint", new.address]
        command += ["--remote-access-key", OLD_ROOT[0], "--remote-secret-key", OLD_ROOT[1]]
        command += ["--access-key", NEW_ROOT[0], "--secret-key", NEW_ROOT[1]]
        interrupt(command, old, new, objects)
        subprocess.run(command, check=True, timeout=1800)
        equal = sum(compare(old, new, bucket) for bucket in ("plain", "locked", "suspended", "versioned"))
        check_settings(new, mc)
        check_credentials(new, keys)

        # The same identities, through mc. It does not tell the server the name of MinIO's root.
        other = start_stria("other")
        other.call("PUT", "plain")
        other.call("PUT", "plain/probe", body=b"probe")
        mc("admin", "cluster", "iam", "export", "old")
        print(mc("admin", "cluster", "iam", "import", "other", "old-iam-info.zip"))
        check_credentials(other, keys | {"of-root": "none"})
        print(f"{equal} versions compare equal, and {len(keys)} credentials have their old permissions")
    finally:
        for store in stores:
            store.kill()
        shutil.rmtree(home)


if __name__ == "__main__":
    main(*sys.argv[1:])
