#!/usr/bin/env python3
"""Measures a ledger and S3 Select. Needs boto3, and for the comparison the program `minio`.

    tools/scripts/bench-services.py target/release/stria [ledger] [select]

Each server gets the first CPU and the clients get the others, so the machine should be idle.
"""

import contextlib
import http.client
import json
import os
import random
import shutil
import statistics
import subprocess
import sys
import tempfile
import time

import boto3

STRIA, PORT, MINIO_PORT = sys.argv[1], 9470, 9480
KEY, SECRET = "benchmark", "benchmark-secret"
ENVIRONMENT = os.environ | {
    "AWS_ENDPOINT_URL": f"http://127.0.0.1:{PORT}", "AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET,
    "STRIA_ROOT_ACCESS_KEY": KEY, "STRIA_ROOT_SECRET_KEY": SECRET,
    "MINIO_ROOT_USER": KEY, "MINIO_ROOT_PASSWORD": SECRET, "MINIO_BROWSER": "off", "MINIO_UPDATE": "off",
}
SERVER_CPU, *CLIENT_CPUS = sorted(os.sched_getaffinity(0))
ENTRIES, PROOFS, ROWS, ROUNDS = 1_000_000, 2_000, 1_000_000, 5
QUERIES = {
    "count": "SELECT COUNT(*) FROM S3Object s",
    "filter": "SELECT s.id FROM S3Object s WHERE CAST(s.qty AS INT) = 7 AND s.name LIKE '%ab%'",
}


@contextlib.contextmanager
def server(port, *words):
    """Runs a server on an empty directory, which is its last argument, and yields its client."""
    with tempfile.TemporaryDirectory(dir=os.environ.get("DATA_PARENT")) as folder:
        command = ["taskset", "-c", str(SERVER_CPU), *words, f"{folder}/data"]
        process = subprocess.Popen(command, env=ENVIRONMENT, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        try:
            client = boto3.client(
                "s3", "us-east-1", endpoint_url=f"http://127.0.0.1:{port}",
                aws_access_key_id=KEY, aws_secret_access_key=SECRET,
            )
            time.sleep(3)
            client.create_bucket(Bucket="data")
            yield client
        finally:
            process.terminate()
            process.wait()


def stria_server():
    return server(PORT, STRIA, "serve", "--listen", f"127.0.0.1:{PORT}", "--cores", "1", "--memory", "4G", "--data")


def stria(*words):
    return subprocess.run([STRIA, *words], env=ENVIRONMENT, check=True, stdout=subprocess.PIPE, text=True).stdout


def ledger():
    with stria_server() as client:
        stria("ledger", "add", "books", "--public")
        connection = http.client.HTTPConnection("127.0.0.1", PORT)

        def get(path):
            connection.request("GET", f"/-/ledger/books/{path}")
            response = connection.getresponse()
            assert response.status == 200, response.read()
            return json.loads(response.read())

        rates, size = [], 0
        while size < ENTRIES:
            load = "bench put --bucket books --size 1K --connections 64 --warmup 0 --duration 10s --keep --json"
            stria(*load.split())
            rates.append((get("metrics")["size"] - size) / 10)
            size = get("metrics")["size"]
        print(f"ledger: {statistics.median(rates):,.0f} entries/s (median; slowest 10 s: {min(rates):,.0f})")

        pages = client.get_paginator("list_objects_v2").paginate(Bucket="books", PaginationConfig={"MaxItems": 100_000})
        keys, latencies = [entry["Key"] for page in pages for entry in page["Contents"]], []
        for key in random.sample(keys, PROOFS):
            begun = time.perf_counter()
            get(f"verify/{key}")
            latencies.append(1000 * (time.perf_counter() - begun))
        percentiles = statistics.quantiles(latencies, n=100)
        print(f"proofs at {size:,} entries: median {percentiles[49]:.2f} ms, p99 {percentiles[98]:.2f} ms")


def scan(client, key, serialization, query):
    """Returns the duration of a query in seconds, and its records."""
    begun = time.perf_counter()
    events = client.select_object_content(
        Bucket="data", Key=key, Expression=query, ExpressionType="SQL",
        InputSerialization=serialization, OutputSerialization={"CSV": {}},
    )["Payload"]
    records = b"".join(event["Records"]["Payload"] for event in events if "Records" in event)
    return time.perf_counter() - begun, records


def select():
    rows = [
        {"id": row, "qty": random.randrange(100), "price": round(random.random(), 4), "name": random.randbytes(16).hex()}
        for row in range(ROWS)
    ]
    lines = [rows[0].keys(), *(row.values() for row in rows)]
    objects = {
        "CSV": ("".join(",".join(map(str, line)) + "\n" for line in lines), {"CSV": {"FileHeaderInfo": "USE"}}),
        "JSON": ("".join(json.dumps(row) + "\n" for row in rows), {"JSON": {"Type": "LINES"}}),
    }
    with contextlib.ExitStack() as stack:
        clients = {"Stria": stack.enter_context(stria_server())}
        if shutil.which("minio"):
            minio = server(MINIO_PORT, "minio", "server", "--address", f"127.0.0.1:{MINIO_PORT}")
            clients["MinIO"] = stack.enter_context(minio)
        for key, (text, serialization) in objects.items():
            for client in clients.values():
                client.put_object(Bucket="data", Key=key, Body=text.encode())
            for name, query in QUERIES.items():
                rounds = [[scan(client, key, serialization, query) for client in clients.values()] for _ in range(ROUNDS)]
                assert len({records for results in rounds for _, records in results}) == 1, "the results differ"
                seconds = [statistics.median(duration for duration, _ in results) for results in zip(*rounds)]
                rates = (f"{system} {len(text) / 2**20 / taken:.0f} MiB/s" for system, taken in zip(clients, seconds))
                print(f"{key} {name}: {', '.join(rates)}")


os.sched_setaffinity(0, CLIENT_CPUS or [SERVER_CPU])
for part in sys.argv[2:] or ["ledger", "select"]:
    {"ledger": ledger, "select": select}[part]()
