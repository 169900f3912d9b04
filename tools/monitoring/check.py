"""Tests the alerts and the dashboard against a real Prometheus, and decodes the exported traces.

Usage: check.py STRIA [SCENARIO...], as root, with `prometheus` on the PATH.

Prometheus runs the shipped rules with every duration divided by 60, down to 5 s. Each scenario has
servers and a job of its own, and runs beside the others. It starts healthy, and then causes faults.
After each step, the expected alerts must fire, and no others but those that the step allows.
"""

import concurrent.futures
import contextlib
import http.server
import itertools
import json
import os
import re
import shutil
import signal
import struct
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

import boto3
import botocore.config
import botocore.exceptions
import yaml
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.trace.v1.trace_pb2 import Span, Status

TOP = Path(__file__).resolve().parents[2]
RULES = (TOP / "tools/monitoring/alerts.yml").read_text()
STRIA = os.path.abspath(sys.argv[1])
KEY, SECRET = "monitoring-root", "monitoring-secret"
PROMETHEUS = "127.0.62.250:19690"
# These faults cannot be caused reliably on a shared machine. alerts_test.yml covers them.
ONLY_IN_UNIT_TESTS = {"StriaCoresSaturated", "StriaDriveSlow", "StriaDriveUnreachable", "StriaSnapshotsStalled"}
# Its metric needs a CA, with which tools/e2e/cluster/operator_ca.rs checks it.
ONLY_IN_UNIT_TESTS.add("StriaHostCertificateExpiring")
TIMEOUT_S = 240
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))
HOSTS = itertools.count(1)
S3_ERRORS = (botocore.exceptions.BotoCoreError, botocore.exceptions.ClientError)


def faster(text):
    """Divides the durations in rules or in a query by 60. A failover must still be shorter."""
    seconds = {"m": 1, "h": 60, "d": 1440}
    text = re.sub(r"(?<=\[)(\d+)([mhd])(?=\])|(?:(?<=for: )|(?<=offset ))(\d+)([mhd])\b",
                  lambda it: f"{max(5, int(it[1] or it[3]) * seconds[it[2] or it[4]])}s", text)
    return re.sub(r" \* 60(?=\)|$)", "", text, flags=re.MULTILINE)


def api(route, **parameters):
    url = f"http://{PROMETHEUS}/api/v1/{route}?{urllib.parse.urlencode(parameters)}"
    try:
        return json.load(HTTP.open(url, timeout=60))["data"]
    except urllib.error.HTTPError as error:
        raise AssertionError(f"{parameters}: {error.read().decode()}") from None


def wait_for(what, condition):
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        with contextlib.suppress(OSError, *S3_ERRORS):
            if result := condition():
                return result
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.25)


class Server:
    """A server with a loopback address of its own."""

    def __init__(self, scenario, *flags, host=None, data=None, env=None):
        self.host = host or f"127.0.62.{next(HOSTS)}"
        self.folder = scenario.folder / self.host
        self.folder.mkdir()
        self.data, self.url = data or self.folder / "data", f"http://{self.host}:19600"
        self.flags, self.env = list(flags), env or {}
        if not any(flag.startswith("--drive") for flag in flags):
            self.flags += [f"--data={self.data}", "--memory=256M"]
        config = botocore.config.Config(retries={"total_max_attempts": 1}, read_timeout=5, proxies={})
        self.s3 = boto3.session.Session(KEY, SECRET).client("s3", "us-east-1", endpoint_url=self.url, config=config)
        self.start()
        scenario.servers.append(self)
        scenario.cleanup.callback(self.kill)

    def start(self):
        command = [STRIA, "serve", f"--listen={self.host}:19600", f"--admin-listen={self.host}:19601", "--cores=1"]
        env = os.environ | self.env | {"STRIA_ROOT_ACCESS_KEY": KEY, "STRIA_ROOT_SECRET_KEY": SECRET}
        with open(self.folder / "log", "ab") as log:
            self.process = subprocess.Popen(command + ["--pin=false", "--pg-count=8"] + self.flags, env=env,
                                            stdout=log, stderr=subprocess.STDOUT)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def run(self, line, *more):
        env = os.environ | {"AWS_ENDPOINT_URL": self.url, "AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET}
        return subprocess.run([STRIA, *line.split(), *more], env=env, check=True, stdout=subprocess.PIPE).stdout

    def put(self, key, body=b"x", bucket="docs"):
        return self.s3.put_object(Bucket=bucket, Key=key, Body=body)


class Receiver(http.server.ThreadingHTTPServer):
    """Collects the bodies of POST requests, and responds with `status`."""

    def __init__(self, scenario):
        receiver, self.status, self.bodies = self, 200, []

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_POST(self):
                receiver.bodies.append(self.rfile.read(int(self.headers["content-length"])))
                self.send_response(receiver.status)
                self.send_header("content-length", "0")
                self.end_headers()

            def log_message(self, *_):
                pass

        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, daemon=True).start()
        scenario.cleanup.callback(self.shutdown)


class Scenario:
    def __init__(self, name, folder, cleanup):
        self.job, self.folder, self.cleanup = f"stria-{name}", folder / name, cleanup
        self.folder.mkdir()
        self.servers, self.proven, self.allowed, self.since = [], set(), set(), time.time()
        cleanup.callback((self.folder / "targets.json").unlink, missing_ok=True)

    def begin(self):
        """Waits for the servers, creates the bucket `docs`, and has Prometheus scrape them."""
        for server in self.servers:
            wait_for("a server", lambda: HTTP.open(f"http://{server.host}:19601/health") and server.s3.list_buckets())
        wait_for("a bucket", lambda: self.servers[0].s3.create_bucket(Bucket="docs"))
        targets = [{"targets": [f"{it.host}:19601" for it in self.servers], "labels": {"job": self.job}}]
        (self.folder / "targets.json").write_text(json.dumps(targets))
        wait_for("a scrape", lambda: api("query", query=f'stria_build_info{{job="{self.job}"}}')["result"])

    def repeat(self, action, pause_s=0.1):
        """Runs `action` again and again, ignoring its failures. Returns a function that stops it."""
        stops = threading.Event()

        def run():
            while not stops.wait(pause_s):
                with contextlib.suppress(*S3_ERRORS):
                    action()

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        stop = lambda: (stops.set(), thread.join())
        self.cleanup.callback(stop)
        return stop

    def alerts(self, window=""):
        selector = f'ALERTS{{job="{self.job}", alertstate="firing"}}'
        result = api("query", query=f"count_over_time({selector}[{window}])" if window else selector)["result"]
        return {series["metric"]["alertname"].removeprefix("Stria") for series in result}

    def expect(self, step, wanted="", allowed="", lasting_s=0):
        """Waits until just the alerts `wanted` fire, perhaps with some of `allowed`.

        Those of the previous step may take a while to resolve. No other may fire even briefly.
        """
        wanted, allowed = set(wanted.split()), set(wanted.split() + allowed.split())

        def is_reached():
            window = f"{int((time.time() - self.since) * 1000) + 1}ms"
            unexpected = self.alerts(window) - allowed - self.allowed
            assert not unexpected, f"{self.job}, {step}: {sorted(unexpected)} fired"
            return wanted <= self.alerts() <= allowed

        try:
            wait_for(f"{sorted(wanted)} in {self.job}, {step}", is_reached)
        except AssertionError as error:
            raise AssertionError(f"{error}; firing: {sorted(self.alerts())}") from None
        self.allowed, self.since = allowed, time.time()
        time.sleep(lasting_s)
        assert is_reached(), f"{self.job}, {step}: {sorted(self.alerts())} fire"
        self.proven |= {f"Stria{name}" for name in wanted}
        print(f"ok  {self.job}, {step}: {' '.join(sorted(self.alerts())) or 'no alerts'}", flush=True)

    def expect_healthy(self):
        self.expect("healthy", lasting_s=40)


def mount(scenario, *arguments):
    """Mounts a file system until the scenario ends, and returns its directory."""
    folder = scenario.folder / "disk"
    folder.mkdir()
    subprocess.run(["mount", *arguments, folder], check=True)
    scenario.cleanup.callback(subprocess.run, ["umount", "--lazy", folder])
    return folder


def server(scenario):
    image = scenario.folder / "image"
    subprocess.run(["mkfs.ext4", "-q", image, "4G"], check=True, stdout=subprocess.DEVNULL)
    data = mount(scenario, "-o", "loop", image) / "data"
    one = Server(scenario, "--bucket-metrics=true", f"--audit-log={scenario.folder}/audit", data=data)
    scenario.begin()
    one.run("quota set docs --objects 10 --bytes 1G")
    scenario.repeat(lambda: one.put("hot") and one.s3.get_object(Bucket="docs", Key="hot")["Body"].read())
    scenario.expect_healthy()
    keys = [f"filler{number}" for number in range(9)]
    for key in keys:
        one.put(key)
    scenario.expect("quota used up", "QuotaNearlyFull")
    one.s3.delete_objects(Bucket="docs", Delete={"Objects": [{"Key": key} for key in keys]})
    one.kill()
    scenario.expect("killed", "Down")
    one.flags[1] = "--audit-log=/dev/full"
    one.start()
    scenario.expect("restarted")
    stop = scenario.repeat(lambda: one.s3.create_bucket(Bucket="docs"))
    scenario.expect("no space for the audit log", "AuditLogDropped")
    stop()

    body = os.urandom(2 << 20)
    one.put("fragile", body)
    with open(one.data / "volumes/0000", "r+b") as volume:
        place = volume.read().index(body[5000:5100])
        volume.seek(place)
        volume.write(bytes(100))
        volume.flush()
        os.fsync(volume)
    stop = scenario.repeat(lambda: one.s3.get_object(Bucket="docs", Key="fragile")["Body"].read())
    one.run(f"scrub --deep --data {one.data} --admin-listen {one.host}:19601")
    scenario.expect("damaged body", "Corruption ServerErrors")
    stop()
    # ext4 refuses writes to an immutable file even if it is already open.
    subprocess.run(["chattr", "+i", data / "volumes/0000"], check=True)
    scenario.expect("writes fail", "DriveDown WriteErrors", allowed="Corruption ServerErrors Throttling")


def capacity(scenario):
    disk = mount(scenario, "-t", "tmpfs", "-o", "size=1G", "tmpfs")
    one, numbers = Server(scenario, data=disk / "data"), itertools.count()
    scenario.begin()
    ratio = lambda: float(api("query", query=f'stria:volume_free_ratio{{job="{scenario.job}"}}')["result"][0]["value"][1])

    def fill_to(free):
        stop = scenario.repeat(lambda: one.put(str(next(numbers)), bytes(4 << 20)))
        wait_for("a fuller volume", lambda: ratio() < free)
        stop()

    scenario.expect("empty", lasting_s=5)
    fill_to(0.48)
    scenario.expect("half full after one bulk load", lasting_s=135)
    stop = scenario.repeat(lambda: one.put(str(next(numbers)), bytes(512 << 10)), pause_s=1)
    scenario.expect("filling steadily", "CapacityForecast")
    fill_to(0.14)
    stop()
    scenario.expect("86 % full", "VolumeNearlyFull", allowed="CapacityForecast VolumeFull Throttling")
    scenario.repeat(lambda: one.put(str(next(numbers)), bytes(1 << 20)))
    scenario.expect("full", "VolumeFull VolumeNearlyFull Throttling", allowed="CapacityForecast")


def services(scenario):
    one, hook = Server(scenario, "--outbox-limit=800"), Receiver(scenario)
    scenario.begin()
    one.run(f"remote add hook {hook.url}")
    rule = {"QueueArn": "arn:aws:sqs:us-east-1:000000000000:hook", "Events": ["s3:ObjectCreated:*"]}
    one.s3.put_bucket_notification_configuration(Bucket="docs", NotificationConfiguration={"QueueConfigurations": [rule]})
    stop = scenario.repeat(lambda: one.put("key"), pause_s=1)
    scenario.expect_healthy()
    hook.status = 400
    scenario.expect("events refused", "QueueFailedJobs")
    hook.status = 503
    time.sleep(1)
    one.run("queue retry docs --remote hook")
    scenario.expect("remote fails", "RemoteDown QueueLag")
    stop()
    stop = scenario.repeat(lambda: one.put("key"), pause_s=0.02)
    scenario.expect("queue full", "EventsLost RemoteDown QueueLag")
    stop()
    hook.status = 200
    scenario.expect("remote is back")


def tiers(scenario):
    one, cold = Server(scenario, "--lifecycle-day-seconds=24"), Server(scenario)
    scenario.begin()
    cold.s3.create_bucket(Bucket="cold")
    one.run(f"remote add far s3+{cold.url} --remote-access-key {KEY} --remote-secret-key {SECRET}")
    one.run("tier add GLACIER_IR --remote far --bucket cold")
    one.s3.put_object(Bucket="docs", Key="key", Body=b"x", StorageClass="GLACIER_IR")
    one.run("tier run docs")
    scenario.expect_healthy()
    for entry in cold.s3.list_objects_v2(Bucket="cold")["Contents"]:
        if entry["Key"].endswith(".seg"):
            cold.s3.delete_object(Bucket="cold", Key=entry["Key"])
    scenario.expect("segment is lost", "TierSegmentMissing")


def sites(scenario):
    hosts = [f"127.0.62.{next(HOSTS)}" for _ in range(2)]
    east, west = (Server(scenario, f"--site={name}", f"--site-url=http://{host}:19600", host=host)
                  for name, host in zip(["east", "west"], hosts))
    scenario.begin()
    east.run(f"site add west {west.url} --remote-access-key {KEY} --remote-secret-key {SECRET}")
    scenario.expect_healthy()
    west.kill()
    scenario.expect("site killed", "SiteDown Down")


def cluster(scenario):
    library, shift = scenario.folder / "clock.so", scenario.folder / "shift"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, TOP / "tools/e2e/fixtures/shifted_clock.c"], check=True)
    shift.write_bytes(struct.pack("q", 0))
    hosts, secret = [f"127.0.62.{next(HOSTS)}" for _ in range(3)], os.urandom(32).hex()
    seeds = ",".join(f"{host}:19602" for host in hosts)
    clock = {"LD_PRELOAD": str(library), "CLOCK_SHIFT_FILE": str(shift)}
    one, two, three = (
        Server(scenario, f"--node-id={host_id}", f"--node-listen={host}:19602", f"--seeds={seeds}",
               f"--cluster-secret={secret}", host=host, env=clock if host_id == 3 else {})
        for host_id, host in enumerate(hosts, 1))
    scenario.begin()
    numbers = itertools.count()
    writers = [scenario.repeat(lambda: one.put(str(next(numbers) % 50)), pause_s=0.2) for _ in range(3)]
    scenario.expect("healthy", lasting_s=70)

    def stall():
        for number, pause_s in [(signal.SIGSTOP, 0.7), (signal.SIGCONT, 0)]:
            two.process.send_signal(number)
            three.process.send_signal(number)
            time.sleep(pause_s)

    stop = scenario.repeat(stall, pause_s=0.3)
    scenario.expect("replicas stall", "LatencyAnomaly")
    for stop in [stop, *writers]:
        stop()
    scenario.expect("replicas keep up")
    with open(shift, "r+b") as file:
        for seconds, step, wanted in [(600, "clock jumps", "ClockWrong"), (0, "clock is back", "")]:
            os.pwrite(file.fileno(), struct.pack("q", seconds), 0)
            scenario.expect(step, wanted)
    three.kill()
    scenario.expect("one host killed", "Down ClusterDriveDown PgsDegraded NoFailureMargin")
    two.kill()
    scenario.expect("two hosts killed", "Down ClusterDriveDown NoLeader PgsUnavailable",
                    allowed="PgsDegraded NoFailureMargin")
    two.start()
    three.start()
    scenario.expect("hosts restarted")


def drives(scenario):
    folders, host = [scenario.folder / f"drive{number}" for number in range(5)], f"127.0.62.{next(HOSTS)}"
    one = Server(scenario, "--allow-shared-drives=true", "--memory=1280M", f"--node-listen={host}:19610",
                 *(f"--drive={folder}" for folder in folders), host=host)
    scenario.begin()
    one.put("coded", os.urandom(3 << 20))
    scenario.expect_healthy()

    def query(line):
        return json.loads(one.run(line, "--json", f"--data={folders[0]}"))

    def is_recovered():
        status = query("cluster status")
        return status["pgs_degraded"] == status["pgs_moving"] == 0

    def destroy(folder):
        pid = next(drive["pid"] for drive in query("drive list") if drive["path"] == str(folder))
        os.kill(pid, signal.SIGSTOP)
        shutil.rmtree(folder)
        # The server may have noticed the loss and ended the process already.
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)

    destroy(folders[4])
    scenario.expect("one drive lost", "DriveDown ClusterDriveDown", allowed="PgsDegraded")
    wait_for("new replicas", is_recovered)
    destroy(folders[3])
    scenario.expect("two drives lost", "DriveDown ClusterDriveDown ErasureAtRisk NoFailureMargin",
                    allowed="PgsDegraded")


def traces(scenario):
    collector, trace, parent = Receiver(scenario), os.urandom(16), os.urandom(8)
    one = Server(scenario, f"--otlp-endpoint={collector.url}", "--trace-sample=1")
    scenario.begin()
    header = lambda request, **_: request.headers.add_header("traceparent", f"00-{trace.hex()}-{parent.hex()}-01")
    one.s3.meta.events.register("before-sign.s3.PutObject", header)
    before_ns = time.time_ns()
    request_id = one.put("caf\u00e9", bytes(300))["ResponseMetadata"]["RequestId"]
    # The header is not UTF-8, which a string of protobuf must be.
    with contextlib.suppress(urllib.error.HTTPError):
        HTTP.open(urllib.request.Request(f"{one.url}/docs/denied", headers={"user-agent": "\xff"}))
    one.process.terminate()
    one.process.wait()
    values = lambda it: {pair.key: getattr(pair.value, pair.value.WhichOneof("value")) for pair in it.attributes}
    exports = [it for body in collector.bodies for it in ExportTraceServiceRequest.FromString(body).resource_spans]
    assert all(values(export.resource)["service.name"] == "stria" for export in exports)
    spans = {span.name: span for export in exports for scope in export.scope_spans for span in scope.spans}
    put, denied = spans["PutObject"], spans["GetObject"]
    assert (put.trace_id, put.parent_span_id, len(put.span_id)) == (trace, parent, 8), put
    assert (put.kind, put.status.code) == (Span.SPAN_KIND_SERVER, Status.STATUS_CODE_UNSET), put
    assert before_ns - 10**9 < put.start_time_unix_nano < put.end_time_unix_nano < time.time_ns(), put
    expected = {"aws.s3.bucket": "docs", "aws.s3.key": "caf\u00e9", "aws.request_id": request_id,
                "http.request.method": "PUT", "http.response.status_code": 200}
    assert expected.items() <= values(put).items() and values(put)["stria.wal_us"] > 0, put
    assert (len(denied.trace_id), denied.parent_span_id) == (16, b"") and denied.trace_id != trace, denied
    assert {"error.type": "AccessDenied", "user_agent.original": "\ufffd"}.items() <= values(denied).items(), denied
    print(f"ok  {len(exports)} exports of traces", flush=True)


def check_dashboard(start):
    """Every query must have returned a number at some time during the scenarios, and have the labels of its legend."""
    dashboard = json.loads((TOP / "tools/monitoring/dashboard.json").read_text())
    queries = [(target["expr"], target["legendFormat"]) for panel in dashboard["panels"] for target in panel.get("targets", [])]
    jobs = api("label/job/values", **{"match[]": "stria_build_info"})
    for query, legend in queries:
        text = faster(query).replace("$instance", ".*").replace("$__rate_interval", "5s")
        results = (api("query_range", query=text.replace("$job", job), start=start, end=time.time(), step=2) for job in jobs)
        found = [series for data in results for series in data["result"]]
        assert any(value != "NaN" for series in found for _, value in series["values"]), f"no data for {query}"
        labels = {label for series in found for label in series["metric"]}
        assert labels >= set(re.findall(r"{{(\w+)}}", legend)), f"the legend {legend} lacks a label of {query}"
    print(f"ok  {len(queries)} queries of the dashboard", flush=True)


def start_prometheus(folder):
    (folder / "rules.yml").write_text(faster(RULES))
    discovery = [{"files": [f"{folder}/{scenario.__name__}/targets.json" for scenario in SCENARIOS], "refresh_interval": "1s"}]
    config = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "500ms"},
        "rule_files": ["rules.yml"],
        "scrape_configs": [{"job_name": "stria", "file_sd_configs": discovery}],
    }
    (folder / "prometheus.yml").write_text(yaml.dump(config))
    flags = [f"--config.file={folder}/prometheus.yml", f"--storage.tsdb.path={folder}/tsdb", f"--web.listen-address={PROMETHEUS}"]
    return subprocess.Popen(["prometheus", *flags], stderr=open(folder / "prometheus.log", "wb"))


SCENARIOS = [server, capacity, services, tiers, sites, cluster, drives, traces]


def main():
    # Other work on the machine must not cause a latency anomaly.
    os.nice(-10)
    alerts = set(re.findall(r"alert: (\w+)", RULES))
    assert alerts == set(re.findall(r"^### (\w+)", (TOP / "docs/how-to/runbook.md").read_text(), re.MULTILINE))
    chosen = [scenario for scenario in SCENARIOS if scenario.__name__ in sys.argv[2:]] or SCENARIOS
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as cleanup:
        folder, start = Path(name), time.time()
        prometheus = start_prometheus(folder)
        cleanup.callback(lambda: (prometheus.kill(), prometheus.wait()))
        wait_for("Prometheus", lambda: HTTP.open(f"http://{PROMETHEUS}/-/ready"))

        def run(steps):
            with contextlib.ExitStack() as own_cleanup:
                scenario = Scenario(steps.__name__, folder, own_cleanup)
                try:
                    steps(scenario)
                except Exception as error:
                    tails = (line for it in scenario.servers for line in (it.folder / "log").read_text().splitlines()[-8:])
                    print(f"FAILED  {scenario.job}: {error!r}", *tails, sep="\n", flush=True)
                    raise
                return scenario.proven

        with concurrent.futures.ThreadPoolExecutor(len(chosen)) as pool:
            proven = set().union(*pool.map(run, chosen))
        broken = [rule for group in api("rules")["groups"] for rule in group["rules"] if rule["health"] != "ok"]
        assert not broken, broken
        if chosen == SCENARIOS:
            assert alerts - proven == ONLY_IN_UNIT_TESTS, f"never fired: {alerts - proven}"
            check_dashboard(start)
        print(f"{len(proven)} alerts fired for their faults")


main()
