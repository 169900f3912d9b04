"""boto3 through a proxy of docs/how-to/tls-and-proxies.md, named by the argument, with the configuration that stands there.

nginx also runs with the configuration of the Compose cluster.
"""

import pathlib
import re
import socket
import subprocess
import sys
import tempfile
import time
import urllib.parse
import urllib.request

import boto3
from boto3.s3.transfer import TransferConfig
from botocore.config import Config
from botocore.exceptions import ClientError

from common import *

PAGES = pathlib.Path(__file__).parents[2] / "docs" / "how-to" / "proxies"
BALANCER = pathlib.Path(__file__).parents[2] / "cluster" / "nginx.conf"
LARGE = (20 if QUICK else 100) * MIB
KEYS = ["a//b", "per%2Fcent", "plus+plus", "with space", "umlaut-äöü", "dot/./dot", "trailing/"]


def free_port():
    with socket.socket() as found:
        found.bind(("127.0.0.1", 0))
        return found.getsockname()[1]


def configured(name, port):
    """A configuration of the documentation, its ports replaced."""
    text = (PAGES / name).read_text()
    server = urllib.parse.urlsplit(ENDPOINT).netloc
    changed = text.replace("127.0.0.1:9000", server)
    check(f"{name} names the server", changed != text, True)
    return re.sub(r"\b8000\b", str(port), changed)


def nginx(folder, port):
    return nginx_with(folder, configured("nginx.conf", port))


def balancer(folder, port):
    """The nginx of the Compose cluster, with the one server in place of both hosts."""
    text = BALANCER.read_text().replace("listen 80;", f"listen {port};").replace("listen 8080;", f"listen {free_port()};")
    text, upstreams = re.subn(r"10\.5\.0\.\d+:9000", urllib.parse.urlsplit(ENDPOINT).netloc, text)
    check("the balancer names both hosts, and again as backups", upstreams, 4)
    return nginx_with(folder, text)


def nginx_with(folder, text):
    site = folder / "site.conf"
    site.write_text(text)
    whole = folder / "nginx.conf"
    whole.write_text(
        f"daemon off; pid {folder}/pid; error_log {folder}/log; events {{}} http {{ access_log off;"
        + "".join(f" {kind}_temp_path {folder}/{kind};" for kind in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"])
        + f" include {site}; }}"
    )
    return ["nginx", "-c", str(whole)]


def haproxy(folder, port):
    whole = folder / "haproxy.cfg"
    whole.write_text(configured("haproxy.cfg", port))
    return ["haproxy", "-db", "-f", str(whole)]


def caddy(folder, port):
    whole = folder / "Caddyfile"
    whole.write_text("{\n\tadmin off\n}\n" + configured("Caddyfile", port))
    return ["caddy", "run", "--adapter", "caddyfile", "--config", str(whole)]


def wait_for(port, process):
    for _ in range(200):
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/-/health") as answer:
                if answer.status == 200:
                    return
        except OSError:
            pass
        check("the proxy runs", process.poll(), None)
        time.sleep(0.1)
    sys.exit("FAILED the proxy does not pass the health check on")


def uses(name, port):
    """Sends the requests whose paths, headers or bodies a misconfigured proxy would change."""
    for mode in ["when_supported", "when_required"]:
        s3 = boto3.client(
            "s3",
            endpoint_url=f"http://127.0.0.1:{port}",
            config=Config(
                signature_version="s3v4",
                request_checksum_calculation=mode,
                response_checksum_validation=mode,
                retries={"max_attempts": 1},
                s3={"addressing_style": "path"},
            ),
        )
        bucket = f"proxy-{name}-{mode.replace('_', '-')}"
        s3.create_bucket(Bucket=bucket)
        for size in [0, KIB, LARGE]:
            data = body(size)
            s3.put_object(Bucket=bucket, Key="k", Body=data, Metadata={"with_underscore": "a  b", "plain": "x"})
            found = s3.get_object(Bucket=bucket, Key="k")
            check_bytes(f"{name}, {size} bytes", found["Body"].read(), data)
            # Proxies in Go write names of headers with capitals, which mean the same.
            metadata = {key.lower(): value for key, value in found["Metadata"].items()}
            check(f"{name}, metadata", metadata, {"with_underscore": "a  b", "plain": "x"})
        for key in KEYS:
            s3.put_object(Bucket=bucket, Key=key, Body=key.encode())
            check(f"{name}, key {key}", s3.get_object(Bucket=bucket, Key=key)["Body"].read(), key.encode())
            url = s3.generate_presigned_url("get_object", Params={"Bucket": bucket, "Key": key})
            check(f"{name}, presigned {key}", urllib.request.urlopen(url).read(), key.encode())
        listed = [entry["Key"] for entry in s3.list_objects_v2(Bucket=bucket)["Contents"]]
        check(f"{name}, listing", listed, sorted(KEYS + ["k"], key=str.encode))
        parts = TransferConfig(multipart_threshold=5 * MIB, multipart_chunksize=5 * MIB)
        with tempfile.NamedTemporaryFile() as file:
            file.write(body(LARGE, 2))
            file.flush()
            s3.upload_file(file.name, bucket, "parts", Config=parts)
        check_bytes(f"{name}, parts", s3.get_object(Bucket=bucket, Key="parts")["Body"].read(), body(LARGE, 2))


def rejections(name, port):
    """An upload that is rejected before its body must not break the next request of its client."""
    config = Config(retries={"total_max_attempts": 1}, read_timeout=20, s3={"addressing_style": "path"})
    s3 = boto3.client("s3", endpoint_url=f"http://127.0.0.1:{port}", config=config)
    bucket = f"proxy-{name}-rejections"
    s3.create_bucket(Bucket=bucket)
    for size in [3, 2 * MIB]:
        for code, wrong in [("NoSuchBucket", {"Bucket": "proxy-missing"}), ("AccessDenied", {"ExpectedBucketOwner": "0" * 12})]:
            try:
                s3.put_object(**{"Bucket": bucket, "Key": "k", "Body": body(size), **wrong})
                found = "no error"
            except ClientError as error:
                found = error.response["Error"]["Code"]
            check(f"{name}, rejected upload of {size} bytes", found, code)
            s3.put_object(Bucket=bucket, Key="k", Body=body(size, 2))
            check_bytes(f"{name}, upload after {code}", s3.get_object(Bucket=bucket, Key="k")["Body"].read(), body(size, 2))


START, VERSION = {"nginx": (nginx, "-v"), "haproxy": (haproxy, "-v"), "caddy": (caddy, "version")}[sys.argv[1]]


def test(start):
    port = free_port()
    with tempfile.TemporaryDirectory() as folder:
        command = start(pathlib.Path(folder), port)
        process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        try:
            wait_for(port, process)
            uses(start.__name__, port)
            rejections(start.__name__, port)
        finally:
            process.terminate()
            process.wait()


def main():
    test(START)
    if START is nginx:
        test(balancer)
    output = subprocess.run([START.__name__, VERSION], capture_output=True, text=True)
    version = re.search(r"\d+\.\d+\.\d+", output.stdout + output.stderr)
    done(version[0], "through this proxy: bodies, metadata, odd keys, presigned URLs, parts, rejected uploads")


main()
