#!/usr/bin/env python3
"""Compares the CPU time of an operation at two sizes.

Both servers run at the same time, and their child processes count too. Each result is one line of
JSON: `cpu_us` has the median of each side, and `ratio` is the second divided by the first.
"""

import argparse
import contextlib
import hashlib
import hmac
import http.client
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlencode

KEY, SECRET = "benchmark", "benchmark-secret"
ENVIRONMENT = os.environ | {"STRIA_ROOT_ACCESS_KEY": KEY, "STRIA_ROOT_SECRET_KEY": SECRET}
VERSIONING = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
LOAD_CONNECTIONS = 16
TIMEOUT_SECONDS = 300


def parse_options():
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(required=True, dest="command")

    def add_command(run, **defaults):
        command = commands.add_parser(run.__name__, help=run.__doc__, description=run.__doc__)
        command.set_defaults(run=run)
        command.add_argument("stria", help="an optimized build")
        command.add_argument("--data", help="the directory in which the temporary stores are created")
        command.add_argument("--port", type=int, default=19500, help="the first of six ports")
        for name, default in defaults.items():
            count = len(default) if isinstance(default, list) else None
            command.add_argument(f"--{name}", type=int, nargs=count, default=default, help="default: %(default)s")

    add_command(metadata, users=[10, 10_000], drives=1, rounds=15, requests=10)
    add_command(startup, drives=[12, 48], seconds=60)
    add_command(scrub, volumes=[2, 32], objects=50_000, rounds=9)
    add_command(listing, objects=40_000, rounds=9, requests=20)
    return parser.parse_args()


def sha256(text):
    return hashlib.sha256(text.encode()).hexdigest()


def element(xml, name):
    return re.search(f"<{name}>([^<]*)<", xml)[1]


def wait_until(what, condition, pause_seconds):
    """Returns the number of pauses after which `condition` held."""
    for pauses in range(1, int(TIMEOUT_SECONDS / pause_seconds)):
        time.sleep(pause_seconds)
        if condition():
            return pauses
    sys.exit(f"error: timed out waiting for {what}")


def concurrently(action, items):
    with ThreadPoolExecutor(len(items)) as pool:
        return list(pool.map(action, items))


class Client(contextlib.AbstractContextManager):
    """One connection, whose requests are signed by root."""

    def __init__(self, port):
        self.host = f"127.0.0.1:{port}"
        self.connection = http.client.HTTPConnection(self.host, timeout=TIMEOUT_SECONDS)

    def __exit__(self, *_):
        self.connection.close()

    def send(self, method, target, body="", service="s3"):
        """Returns the body of the response. `target` must be in the canonical form of SigV4."""
        now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        headers = {"host": self.host, "x-amz-content-sha256": sha256(body), "x-amz-date": now}
        if service == "iam":
            headers = {"content-type": "application/x-www-form-urlencoded"} | headers
        if service == "stria":
            headers["x-stria-nonce"] = str(time.time_ns())
        path, _, query = target.partition("?")
        names = ";".join(headers)
        lines = [f"{name}:{value}" for name, value in headers.items()]
        canonical = "\n".join([method, path, query, *lines, "", names, sha256(body)])
        scope = f"{now[:8]}/us-east-1/{service}/aws4_request"
        digest = f"AWS4{SECRET}".encode()
        for part in [*scope.split("/"), f"AWS4-HMAC-SHA256\n{now}\n{scope}\n{sha256(canonical)}"]:
            digest = hmac.digest(digest, part.encode(), "sha256")
        headers["authorization"] = (
            f"AWS4-HMAC-SHA256 Credential={KEY}/{scope}, SignedHeaders={names}, Signature={digest.hex()}"
        )
        for attempt in range(60):
            self.connection.request(method, target, body, headers)
            response = self.connection.getresponse()
            text = response.read().decode()
            if response.status != 503:
                break
            time.sleep(1)
        # A change may have taken effect in spite of a 503.
        is_duplicate = attempt > 0 and response.status == 409
        if response.status >= 300 and not is_duplicate:
            sys.exit(f"error: {method} {target} {body[:100]} got {response.status}: {text[:500]}")
        return text

    def iam(self, action, **parameters):
        return self.send("POST", "/", urlencode({"Action": action, **parameters}), "iam")


class Server(contextlib.AbstractContextManager):
    """A server with a new store. `side` is 0 or 1, and selects its ports."""

    def __init__(self, options, side, drives=1, cores=2):
        self.folder = tempfile.TemporaryDirectory(prefix="stria-scaling-", dir=options.data)
        home = Path(self.folder.name).resolve()
        self.log = home / "log"
        self.port = options.port + 3 * side
        storage = ["--data", home / "data"] if drives == 1 else [
            "--drive", f"{home}/d{{1...{drives}}}", "--allow-shared-drives", "true",
            "--phi-threshold", "16", "--raft-election-ms", "1500", "--node-listen", f"127.0.0.1:{self.port + 2}",
        ]
        command = [
            options.stria, "serve", *storage, "--cores", str(cores), "--memory", "4G", "--bucket-pgs", "64",
            "--pin", "false", "--spin-us", "0", "--scrub-readback", "0",
            "--listen", f"127.0.0.1:{self.port}", "--admin-listen", f"127.0.0.1:{self.port + 1}",
        ]
        with open(self.log, "w") as log:
            self.process = subprocess.Popen(command, env=ENVIRONMENT, stdout=log, stderr=log)

    def __exit__(self, *_):
        self.process.terminate()
        self.process.wait()
        self.folder.cleanup()

    def wait_until_ready(self):
        def is_ready():
            if self.process.poll() is not None:
                sys.exit(f"error: the server has stopped:\n{self.log.read_text()[-2000:]}")
            return "ready after" in self.log.read_text()

        wait_until("the server", is_ready, 0.05)

    def send(self, *request):
        with Client(self.port) as client:
            return client.send(*request)

    def admin(self, method, target):
        with Client(self.port + 1) as client:
            return client.send(method, target, service="stria")

    def load(self, count, create):
        """Calls `create` with a client and each of `count` names."""
        def load_share(first):
            with Client(self.port) as client:
                for number in range(first, count, LOAD_CONNECTIONS):
                    create(client, f"fill-{number:07}")

        concurrently(load_share, range(LOAD_CONNECTIONS))

    def load_objects(self, bucket, count):
        self.load(count, lambda client, key: client.send("PUT", f"/{bucket}/{key}", "x" * 100))

    def cpu_us(self):
        return process_tree_cpu_us(self.process.pid)

    def cpu_per_request_us(self, request, arguments):
        with Client(self.port) as client:
            # The first request of a connection costs more.
            client.iam("GetCallerIdentity")
            before = self.cpu_us()
            for argument in arguments:
                request(client, argument)
            return (self.cpu_us() - before) / len(arguments)


def process_tree_cpu_us(pid):
    """Returns the CPU time of a process and its descendants, including those that have ended."""
    # This is clock_getcpuclockid(3). Unlike schedstat, the clock includes threads that have ended.
    total = time.clock_gettime_ns(~pid << 3 | 2) / 1000
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    ended_children_ticks = int(fields[13]) + int(fields[14])
    total += 1e6 * ended_children_ticks / os.sysconf("SC_CLK_TCK")
    for thread in Path(f"/proc/{pid}/task").iterdir():
        # The thread may end meanwhile.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            total += sum(process_tree_cpu_us(int(child)) for child in (thread / "children").read_text().split())
    return total


def medians(rounds):
    return [round(statistics.median(side), 1) for side in zip(*rounds)]


def report(operation, rounds, **details):
    """Prints one result. Each round has the CPU time of both sides."""
    first, second = medians(rounds)
    ratio = round(second / first, 2) if first > 0 else None
    print(json.dumps({"operation": operation, **details, "cpu_us": [first, second], "ratio": ratio}), flush=True)


def metadata_requests(server):
    """Returns functions of a client and a name. In this order, they leave nothing behind."""
    with Client(server.port) as client:
        policies = f"arn:aws:iam::{element(client.iam('GetCallerIdentity'), 'Account')}:policy/"
    tag = {"Tags.member.1.Key": "team", "Tags.member.1.Value": "storage"}
    keys = {}

    def create_key(client, name):
        keys[name] = element(client.iam("CreateAccessKey", UserName=name), "AccessKeyId")

    def create_policy(client, name):
        statement = {"Effect": "Allow", "Action": "s3:*", "Resource": f"arn:aws:s3:::{name}/*"}
        document = json.dumps({"Version": "2012-10-17", "Statement": statement}, separators=(",", ":"))
        client.iam("CreatePolicy", PolicyName=name, PolicyDocument=document)

    def change_attachment(action):
        return lambda client, name: client.iam(action, UserName=name, PolicyArn=policies + name)

    return {
        "CreateUser": lambda client, name: client.iam("CreateUser", UserName=name),
        "CreateAccessKey": create_key,
        "TagUser": lambda client, name: client.iam("TagUser", UserName=name, **tag),
        "CreatePolicy": create_policy,
        "AttachUserPolicy": change_attachment("AttachUserPolicy"),
        "ListUsers": lambda client, _: client.iam("ListUsers", MaxItems=10),
        "DetachUserPolicy": change_attachment("DetachUserPolicy"),
        "DeletePolicy": lambda client, name: client.iam("DeletePolicy", PolicyArn=policies + name),
        "DeleteAccessKey": lambda client, name: client.iam("DeleteAccessKey", UserName=name, AccessKeyId=keys[name]),
        "DeleteUser": lambda client, name: client.iam("DeleteUser", UserName=name),
        "CreateBucket": lambda client, name: client.send("PUT", f"/{name}"),
        "PutBucketVersioning": lambda client, name: client.send("PUT", f"/{name}?versioning=", VERSIONING),
        "ListBuckets": lambda client, _: client.send("GET", "/?max-buckets=10"),
        "DeleteBucket": lambda client, name: client.send("DELETE", f"/{name}"),
    }


def metadata(options, start):
    """Compare IAM and bucket requests among few and many users, who have a policy and a bucket each."""
    servers = [start(side, drives=options.drives) for side in range(2)]
    requests = {}
    for server, users in zip(servers, options.users):
        server.wait_until_ready()
        requests[server] = metadata_requests(server)
        for operation in ("CreateUser", "CreatePolicy", "AttachUserPolicy", "CreateBucket"):
            server.load(users, requests[server][operation])
    results = {operation: [] for operation in requests[servers[0]]}
    for number in range(options.rounds):
        names = [f"new-{number}-{index}" for index in range(options.requests)]
        for operation, rounds in results.items():
            rounds.append([server.cpu_per_request_us(requests[server][operation], names) for server in servers])

    def idle_second_us(server):
        seconds = 10
        before = server.cpu_us()
        time.sleep(seconds)
        return (server.cpu_us() - before) / seconds

    results["idle second"] = [concurrently(idle_second_us, servers)]
    for operation, rounds in results.items():
        # The means include costs that few rounds pay, such as Raft snapshots.
        means = [round(statistics.mean(side), 1) for side in zip(*rounds)]
        report(operation, rounds, drives=options.drives, users=options.users, mean_us=means)


def startup(options, start):
    """Compare the first start of few and many drives, and the idle time after it."""
    def measure(server):
        server.wait_until_ready()
        ready_us = server.cpu_us()
        time.sleep(options.seconds)
        return ready_us, server.cpu_us()

    servers = [start(side, drives=drives) for side, drives in enumerate(options.drives)]
    ready_us, total_us = zip(*concurrently(measure, servers))
    health = [json.loads(server.admin("GET", "/cluster/health"))["status"] for server in servers]
    report("start-up", [ready_us], drives=options.drives)
    report(f"start-up and {options.seconds} s", [total_us], drives=options.drives, health=health)


def measure_scrub(server):
    """Returns the CPU time of a shallow scrub, and that of waiting and polling, which is subtracted."""
    def passes():
        return [shard["shallow_passes"] for shard in json.loads(server.admin("GET", "/scrub"))["shards"]]

    earlier = passes()
    before = server.cpu_us()
    server.admin("POST", "/scrub/shallow")
    polls = wait_until("the scrub", lambda: all(new > old for new, old in zip(passes(), earlier)), 1)
    after = server.cpu_us()
    for _ in range(polls):
        time.sleep(1)
        passes()
    idle_us = server.cpu_us() - after
    return after - before - idle_us, idle_us


def scrub(options, start):
    """Compare a shallow scrub of the same rows on few and many volumes, with one core for each."""
    servers = [start(side, cores=volumes) for side, volumes in enumerate(options.volumes)]
    for server in servers:
        server.wait_until_ready()
        server.send("PUT", "/plain")
        server.load_objects("plain", options.objects)
    rounds = [zip(*concurrently(measure_scrub, servers)) for _ in range(options.rounds)]
    scrub_us, idle_us = zip(*rounds)
    report("shallow scrub", scrub_us, volumes=options.volumes, objects=options.objects, idle_us=medians(idle_us))


def listing(options, start):
    """Compare a page of objects with one of versions, uploads or folders, on one server."""
    server = start(0)
    server.wait_until_ready()
    server.send("PUT", "/plain")
    server.send("PUT", "/versioned")
    server.send("PUT", "/versioned?versioning=", VERSIONING)
    half = options.objects // 2
    server.load_objects("plain", options.objects)
    server.load_objects("versioned", half)
    server.load(half, lambda client, key: client.send("POST", f"/plain/{key}?uploads="))
    entries = min(1000, half)

    def get_page(client, target):
        if client.send("GET", target).count("<Key>") != entries:
            sys.exit(f"error: {target} does not list {entries} entries")

    def page_us(target):
        return server.cpu_per_request_us(get_page, [target] * options.requests)

    targets = {
        "ListObjectVersions": f"/versioned?max-keys={entries}&versions=",
        "ListMultipartUploads": f"/plain?max-uploads={entries}&uploads=",
    }
    for operation, target in targets.items():
        rounds = [[page_us(f"/plain?list-type=2&max-keys={entries}"), page_us(target)] for _ in range(options.rounds)]
        report(operation, rounds, against="ListObjectsV2", objects=options.objects, entries=entries)

    # Each of the 100 folders has keys in nearly all PGs.
    server.send("PUT", "/folders")
    server.load(options.objects, lambda client, key: client.send("PUT", f"/folders/{key[-2:]}/{key}"))

    def get_folders(client, target):
        if client.send("GET", target).count("<CommonPrefixes>") != 100:
            sys.exit(f"error: {target} does not list 100 folders")

    folders = ["/folders?delimiter=%2F&list-type=2"] * options.requests
    objects = f"/plain?list-type=2&max-keys={entries}"
    rounds = [[page_us(objects), server.cpu_per_request_us(get_folders, folders)] for _ in range(options.rounds)]
    report("100 folders", rounds, against="ListObjectsV2", objects=options.objects, entries=entries)


def main():
    options = parse_options()
    if not Path("/proc/thread-self/children").exists():
        sys.exit("error: cannot find child processes\nhint: use a kernel with CONFIG_PROC_CHILDREN")
    with contextlib.ExitStack() as stack:
        options.run(options, lambda side, **sizes: stack.enter_context(Server(options, side, **sizes)))


if __name__ == "__main__":
    main()
