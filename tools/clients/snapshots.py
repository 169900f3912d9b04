"""Snapshots and a backup of a Delta table and a restic repository, taken while both are being rewritten.

Both formats add data before the files that name it, and delete it after them. They are thus intact at
every instant, but not in a copy that mixes instants.
"""

import hashlib
import importlib.metadata
import itertools
import os
import random
import sys
import tempfile
import threading
import time
from pathlib import Path

import boto3
import duckdb
import pyarrow
from botocore.config import Config
from deltalake import DeltaTable, write_deltalake
from duckdb_extensions import import_extension

from common import *

TABLE, REPOSITORY = "snapshots-delta", "snapshots-restic"
SNAPSHOTS = 2 if QUICK else 10
BATCH_ROWS = 20_000
# Only a writer that hangs should reach this.
TIMEOUT_S = 300
RESTIC = Path(os.environ["STRIA_CLIENTS_TOOLS"], "restic")
DELTA_OPTIONS = {"aws_endpoint_url": ENDPOINT, "aws_region": REGION, "aws_allow_http": "true"}
s3 = boto3.resource("s3", endpoint_url=ENDPOINT, config=Config(s3={"addressing_style": "path"}))


class Writer(threading.Thread):
    """Repeats `cycle`, which replaces all the data of a bucket, until it is stopped."""

    def __init__(self):
        super().__init__(daemon=True)
        self.cycles = 0
        self.is_stopping = False
        self.has_stopped = False

    def run(self):
        try:
            while not self.is_stopping:
                self.cycle()
                self.cycles += 1
            self.has_stopped = True
        except SystemExit as failure:
            print(failure, file=sys.stderr)

    def wait_for_cycles(self, count):
        wanted, deadline = self.cycles + count, time.monotonic() + TIMEOUT_S
        while self.cycles < wanted and self.is_alive() and time.monotonic() < deadline:
            time.sleep(0.05)
        check(f"{type(self).__name__} makes progress", self.cycles >= wanted, True)

    def stop(self):
        self.is_stopping = True
        self.join(TIMEOUT_S)
        check(f"{type(self).__name__} has had no error", self.has_stopped, True)


class DeltaWriter(Writer):
    """Appends to a table, overwrites it, and vacuums it."""

    def __init__(self):
        super().__init__()
        self.batches = itertools.count()
        # The ids of the rows of each version, as a range. A version is entered before it is committed.
        self.versions = []
        # The newest version that has been acknowledged.
        self.position = -1

    def cycle(self):
        location = f"s3://{TABLE}/table"
        for mode in ["overwrite", "append", "append"]:
            first = next(self.batches) * BATCH_ROWS
            ids = range(first, first + BATCH_ROWS)
            self.versions.append(ids if mode == "overwrite" else range(self.versions[-1].start, ids.stop))
            rows = pyarrow.table({"id": list(ids), "part": [id % 4 for id in ids]})
            write_deltalake(location, rows, mode=mode, partition_by=["part"], storage_options=DELTA_OPTIONS)
            self.position += 1
        table = DeltaTable(location, storage_options=DELTA_OPTIONS)
        # A vacuum commits versions that change no rows: one before its deletions, and one after them.
        self.versions += [self.versions[-1]] * 2
        table.vacuum(retention_hours=0, enforce_retention_duration=False, dry_run=False)
        self.position = DeltaTable(location, storage_options=DELTA_OPTIONS).version()
        del self.versions[self.position + 1:]
        time.sleep(0.2)

    def verify(self, bucket, earliest, latest):
        table = DeltaTable(f"s3://{bucket}/table", storage_options=DELTA_OPTIONS)
        version = table.version()
        # A vacuum that was running may have added two versions.
        check(f"{bucket}: version {version} is from {earliest} to {latest + 2}", earliest <= version <= latest + 2, True)
        ids = self.versions[version]
        check(f"{bucket}: full scan", sorted(table.to_pyarrow_dataset().to_table()["id"].to_pylist()), list(ids))
        found = DUCKDB.execute("SELECT count(*), sum(id) FROM read_parquet(?)", [table.file_uris()]).fetchone()
        check(f"{bucket}: DuckDB", found, (len(ids), sum(ids)))


class ResticWriter(Writer):
    """Backs up a folder in which half of the files change, and prunes the older backups."""

    def __init__(self, folder):
        super().__init__()
        self.folder = folder
        self.folder.mkdir()
        # The number of the newest backup that has been acknowledged.
        self.position = -1
        restic(REPOSITORY, "init")

    def cycle(self):
        number = self.position + 1
        # The files that stay share packs with those that go, so a prune has to rewrite packs.
        for index in range(number % 2, 32, 2):
            (self.folder / str(index)).write_bytes(body(256 * KIB + index, number))
        (self.folder / "number").write_text(str(number))
        restic(REPOSITORY, "backup", self.folder)
        self.position = number
        restic(REPOSITORY, "forget", "--keep-last=1", "--prune", "--max-unused=0")

    def verify(self, bucket, earliest, latest):
        restic(bucket, "check", "--no-lock", "--read-data")
        number = int(restic(bucket, "dump", "--no-lock", "latest", self.folder / "number"))
        check(f"{bucket}: backup {number} is from {earliest} to {latest + 1}", earliest <= number <= latest + 1, True)


def restic(bucket, *words):
    repository = f"s3:{ENDPOINT}/{bucket}/repository"
    return run(RESTIC, "-q", "--no-cache", "-o", "s3.bucket-lookup=path", "-r", repository, *words, RESTIC_PASSWORD="secret")


def open_duckdb():
    import_extension("httpfs")
    db = duckdb.connect()
    db.execute("LOAD httpfs")
    scheme, host = ENDPOINT.split("://")
    db.execute(
        f"CREATE SECRET (TYPE s3, KEY_ID '{ACCESS_KEY}', SECRET '{SECRET_KEY}', REGION '{REGION}', "
        f"ENDPOINT '{host}', URL_STYLE 'path', USE_SSL {scheme == 'https'})"
    )
    return db


def copy_with_rclone(alias, folder):
    options = ["--config=/dev/null", "--s3-provider=Other", "--s3-env-auth", f"--s3-endpoint={ENDPOINT}"]
    # The AWS library in rclone cannot take the authority for HTTPS from the environment.
    authority = os.environ.get("AWS_CA_BUNDLE", "")
    run("rclone", *options, "copy", f":s3:{alias}", folder, AWS_CA_BUNDLE="", RCLONE_CA_CERT=authority)
    files = [path for path in folder.rglob("*") if path.is_file()]
    copied = {(str(path.relative_to(folder)), f'"{hashlib.md5(path.read_bytes()).hexdigest()}"') for path in files}
    check(f"{alias}: rclone", copied ^ {(it.key, it.e_tag) for it in s3.Bucket(alias).objects.all()}, set())


def take_snapshots(writers):
    """Verifies each snapshot while the writers go on. Returns what is needed to verify them again."""
    taken = []
    for number in range(SNAPSHOTS):
        for bucket, writer in writers.items():
            time.sleep(random.random())
            earliest = writer.position
            stria("snapshot", "create", bucket, f"s{number}")
            taken.append((writer, f"{bucket}--s{number}-s3alias", earliest, writer.position))
        for writer, *state in taken[-len(writers):]:
            writer.verify(*state)
    return taken


def take_backup(writers, folder):
    """Slows the backup down until it spans a whole cycle of each writer. Returns its repository, and the
    positions of the writers before and after it."""
    for rate in ["64M", "4M", "1M", "256K", "64K"]:
        before = {bucket: (writer.cycles, writer.position) for bucket, writer in writers.items()}
        stria("backup", "add", folder / rate, "--jobs=1", f"--rate={rate}", "--quiet")
        if all(writer.cycles >= before[bucket][0] + 2 for bucket, writer in writers.items()):
            return folder / rate, {bucket: (before[bucket][1], writer.position) for bucket, writer in writers.items()}
    sys.exit("FAILED the writers made no progress during the backups")


def remove(bucket):
    s3.Bucket(bucket).objects.all().delete()
    s3.Bucket(bucket).delete()


def main(folder):
    for bucket in (TABLE, REPOSITORY):
        s3.create_bucket(Bucket=bucket)
    writers = {TABLE: DeltaWriter(), REPOSITORY: ResticWriter(folder / "files")}
    for writer in writers.values():
        writer.start()
    for writer in writers.values():
        writer.wait_for_cycles(1)
    taken = take_snapshots(writers)
    repository, positions = take_backup(writers, folder)
    for writer in writers.values():
        writer.stop()

    # By now the buckets have lost the data of these snapshots, so it all comes from the history.
    for writer, *state in taken:
        writer.verify(*state)
    for bucket, writer in writers.items():
        copy_with_rclone(f"{bucket}--s0-s3alias", folder / bucket)
        stria("restore", repository, "--bucket", bucket, "--into", f"{bucket}-restored", "--quiet")
        writer.verify(f"{bucket}-restored", *positions[bucket])
        remove(f"{bucket}-restored")
        for number in range(SNAPSHOTS):
            stria("snapshot", "delete", bucket, f"s{number}", "--yes")
        remove(bucket)
    done(
        f"deltalake {importlib.metadata.version('deltalake')}, restic {run(RESTIC, 'version').split()[1]}",
        f"{SNAPSHOTS} snapshots and a restored backup each of a table under overwrites and vacuums, and of a repository "
        "under backups and prunes: full scans, DuckDB, `restic check --read-data`, rclone",
    )


DUCKDB = open_duckdb()
with tempfile.TemporaryDirectory(dir=os.environ["STRIA_CLIENTS_DIR"]) as scratch:
    main(Path(scratch))
