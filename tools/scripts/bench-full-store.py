#!/usr/bin/env python3
"""Compares the CPU time of requests in a full store and in a store of 50,000 objects.

Both servers have six drives, and run at the same time on the first CPU. The clients get the other
CPUs. Objects have 100 bytes. Each result is printed as one line of JSON.

Compaction works in bursts. Each round of PUT therefore has at least one request per 40 objects,
so that five rounds include several bursts.
"""

import argparse
import contextlib
import json
import os
import re
import statistics
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

KEY, SECRET = "benchmark", "benchmark-secret"
ENVIRONMENT = os.environ | {
    "AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET,
    "STRIA_ROOT_ACCESS_KEY": KEY, "STRIA_ROOT_SECRET_KEY": SECRET,
}
MINIO_ENVIRONMENT = os.environ | {
    "MINIO_ROOT_USER": KEY, "MINIO_ROOT_PASSWORD": SECRET, "MINIO_BROWSER": "off", "MINIO_UPDATE": "off",
    "MINIO_CI_CD": "1", "MINIO_STORAGE_CLASS_STANDARD": "EC:2",
}
SERVER_CPU, *CLIENT_CPUS = sorted(os.sched_getaffinity(0))
HOT_OBJECTS = 50_000
HOT = f"--objects {HOT_OBJECTS} --prefix hot/"
# PUT overwrites, so that the small store stays small.
CASES = {
    "GET": f"get {HOT} --reuse --connections 64",
    "LIST": f"list {HOT} --reuse --connections 4",
    "PUT": f"put {HOT} --reuse --connections 64",
}


def parse_options():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("stria", help="an optimized build, which also generates the load")
    parser.add_argument("data", type=Path, help="the directory of both stores; a later run reuses them")
    parser.add_argument("--minio", metavar="PATH", help="measure this MinIO binary instead")
    parser.add_argument("--objects", type=int, default=5_000_000, help="the size of the full store")
    parser.add_argument("--load-seconds", type=int, default=7200, help="stop loading after this time")
    parser.add_argument("--index-memory", default="5G", help="lower this to page the index")
    parser.add_argument("--requests", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--duration", default="3s", help="the length of a round of GET or LIST")
    parser.add_argument("--port", type=int, default=19500, help="the first of six ports")
    return parser.parse_args()


class Server:
    def __init__(self, options, name, port):
        self.options = options
        self.folder = options.data.resolve() / name
        self.port = port
        self.folder.mkdir(parents=True, exist_ok=True)
        drives = f"{self.folder}/{{1...6}}"
        if options.minio:
            command = [options.minio, "server", "--quiet", "--address", f"127.0.0.1:{port}", drives]
        else:
            command = [
                options.stria, "serve", "--drive", drives, "--allow-shared-drives", "true",
                "--cores", "1", "--spin-us", "0", "--flush-method", "fdatasync",
                "--memory", "12G", "--index-memory", options.index_memory,
                "--listen", f"127.0.0.1:{port}", "--admin-listen", f"127.0.0.1:{port + 1}",
                "--node-listen", f"127.0.0.1:{port + 2}",
            ]
        with open(self.folder / "log", "a") as log:
            command = ["taskset", "-c", str(SERVER_CPU), *command]
            environment = MINIO_ENVIRONMENT if options.minio else ENVIRONMENT
            self.process = subprocess.Popen(command, env=environment, stdout=log, stderr=log)

    def close(self):
        self.process.terminate()
        self.process.wait()

    def start_bench(self, arguments):
        command = [
            self.options.stria, "bench", *arguments.split(), "--size", "100", "--json", "--timeout", "120s",
            "--endpoint", f"http://127.0.0.1:{self.port}", "--pid", str(self.process.pid),
        ]
        return subprocess.Popen(command, env=ENVIRONMENT, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)

    def wait_until_ready(self):
        for _ in range(300):
            time.sleep(1)
            client = self.start_bench("head --objects 1 --connections 1 --warmup 0 --duration 100ms --keep")
            client.communicate()
            if client.returncode == 0:
                return
            if self.process.poll() is not None:
                break
        sys.exit(f"error: the server has not started; see {self.folder}/log")

    def load(self, objects):
        """Fills the store, and returns the number of its objects and the seconds that they took."""
        record = self.folder / "loaded.json"
        loaded = json.loads(record.read_text()) if record.exists() else {"objects": 0, "load_seconds": 0}
        put = f"put --once --keep --threads 1 --connections {32 if self.options.minio else 1000}"
        while loaded["objects"] < objects and loaded["load_seconds"] < self.options.load_seconds:
            count = loaded["objects"]
            seconds_left = self.options.load_seconds - loaded["load_seconds"]
            rest = f"--objects {objects - count} --prefix rest-{count}/ --duration {seconds_left}s"
            run = result_of(self.start_bench(f"{put} {rest}" if count else f"{put} {HOT} --duration 1h"))
            loaded["objects"] += run["total"]["count"]
            loaded["load_seconds"] += round(run["seconds"])
            record.write_text(json.dumps(loaded))
        return loaded

    def wait_until_compacted(self):
        """Waits for the compaction that earlier writes have caused, so that reads do not pay for it."""
        previous = None
        for _ in range(360):
            current = self.metric_sum("stria_log_segments_compacted_total")
            if current == previous:
                return
            previous = current
            time.sleep(10)
        sys.exit(f"error: compaction does not end; see {self.folder}/log")

    def metric_sum(self, name):
        if self.options.minio:
            return None
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        metrics = opener.open(f"http://127.0.0.1:{self.port + 1}/metrics").read().decode()
        return sum(map(int, re.findall(rf"^{name}\S* (\d+)$", metrics, re.MULTILINE)))


def result_of(client):
    output, errors = client.communicate()
    if client.returncode != 0:
        sys.exit(f"error: {' '.join(client.args)} failed: {errors}{output[:2000]}")
    return json.loads(output)


def cpu_per_request_us(servers, arguments, requests_min):
    """Repeats a benchmark until each server has answered `requests_min` requests."""
    seconds, counts = [0] * len(servers), [0] * len(servers)
    while min(counts) < requests_min:
        clients = [server.start_bench(arguments) for server in servers]
        for nth, run in enumerate(map(result_of, clients)):
            seconds[nth] += sum(run["server_cpu_seconds"])
            counts[nth] += run["total"]["count"]
    return [1e6 * cpu / count for cpu, count in zip(seconds, counts)]


def main():
    options = parse_options()
    os.sched_setaffinity(0, CLIENT_CPUS)
    with (
        contextlib.closing(Server(options, "small", options.port)) as small,
        contextlib.closing(Server(options, "full", options.port + 3)) as full,
    ):
        small.wait_until_ready()
        full.wait_until_ready()
        small.load(HOT_OBJECTS)
        loaded = full.load(options.objects)
        full.wait_until_compacted()
        for name in options.requests:
            case = CASES[name]
            arguments = f"{case} --warmup 1s --duration {options.duration}"
            requests_min, average = 1, statistics.median
            if name == "GET":
                # The load has evicted these objects from the cache of the full store only.
                cpu_per_request_us([small, full], f"{case} --once --duration 1h", 1)
            if name == "PUT" and not options.minio:
                arguments = f"{case} --warmup 0 --duration 10s"
                # A median would hide the bursts.
                requests_min, average = loaded["objects"] // 40, statistics.mean
            rounds = [cpu_per_request_us([small, full], arguments, requests_min) for _ in range(options.rounds)]
            ratios = [full_us / small_us for small_us, full_us in rounds]
            print(json.dumps({
                "system": "MinIO" if options.minio else "Stria",
                **loaded,
                "paged_pgs": full.metric_sum("stria_pgs_paged"),
                "request": name,
                "small_us": round(average(small_us for small_us, _ in rounds), 1),
                "full_us": round(average(full_us for _, full_us in rounds), 1),
                "ratios": [round(ratio, 2) for ratio in ratios],
            }), flush=True)


if __name__ == "__main__":
    main()
