"""S3 Select through boto3, the AWS CLI and `mc sql`, compared with DuckDB on generated data."""

import bz2
import datetime
import decimal
import gzip
import json
import math
import pathlib
import subprocess
import uuid

import boto3
import duckdb
import pyarrow
import pyarrow.parquet
from botocore.config import Config
from botocore.exceptions import ClientError

from common import *

BUCKET = "s3-select"
ROWS = 5_000 if QUICK else 100_000
DIR = pathlib.Path(os.environ["STRIA_CLIENTS_DIR"])
s3 = boto3.client("s3", endpoint_url=ENDPOINT, config=Config(s3={"addressing_style": "path"}))
db = duckdb.connect()

CSV, LINES, PARQUET = {"CSV": {"FileHeaderInfo": "USE"}}, {"JSON": {"Type": "LINES"}}, {"Parquet": {}}
OBJECTS = {
    "t.csv": CSV, "t.csv.gz": {**CSV, "CompressionType": "GZIP"},
    "t.json": LINES, "t.json.bz2": {**LINES, "CompressionType": "BZIP2"},
    "t.parquet": PARQUET, "zstd.parquet": PARQUET,
}
# CSV has only strings, and JSON has no timestamps, so the queries cast these columns.
TYPED = {
    "id": "CAST(s.id AS INT)", "qty": "CAST(NULLIF(CAST(s.qty AS STRING), '') AS INT)",
    "price": "CAST(s.price AS DECIMAL)", "ratio": "CAST(s.ratio AS FLOAT)", "ok": "CAST(s.ok AS BOOL)",
    "seen": "CAST(s.seen AS TIMESTAMP)", "name": "s.name",
}
# Each query is a SELECT list and a condition. A third item is DuckDB's SELECT list, where its dialect differs.
QUERIES = [
    ("{id}, {name}, {qty}, {price}, {ratio}, {ok}", "true"),
    ("{id}, {qty} * 2 - {id} % 7, {price} * {qty}, {ratio} / 4", "{qty} BETWEEN -5 AND 20 AND NOT {ok}"),
    ("{id}", "{qty} IS NULL OR {price} > 990.5 AND {qty} NOT IN (1, 2, 3)"),
    ("{id}, UPPER({name}), CHAR_LENGTH({name}), SUBSTRING({name} FROM 2 FOR 4)", "{name} LIKE '%é_%1_'"),
    ("TRIM(LEADING 'abc' FROM {name}) || '!', LOWER({name})", "{name} >= 'c' AND {name} NOT LIKE '%!%%' ESCAPE '!'"),
    ("CASE WHEN {qty} > 10 THEN 'many' WHEN {ok} THEN 'ok' END, COALESCE({qty}, -1), NULLIF({qty}, 3)", "{id} < 999"),
    ("COUNT(*), COUNT({qty}), SUM({qty}), AVG({qty}), SUM({price}), MIN({ratio}), MAX({name})", "{ratio} < 0.75"),
    ("COUNT(*), SUM({qty}), MIN({name})", "{id} < 0"),
    ("{id}, EXTRACT(YEAR FROM {seen}), EXTRACT(DAY FROM {seen}), EXTRACT(MINUTE FROM {seen})",
     "{seen} < CAST('2001-03-01T00:00:00' AS TIMESTAMP)"),
    ("TO_STRING(DATE_ADD(month, 13, {seen}), 'yyyy-MM-dd hh:mm a'), DATE_DIFF(hour, `2010-01-01T`, {seen})", "{ok}",
     "strftime(seen + INTERVAL 13 MONTH, '%Y-%m-%d %I:%M %p'), date_sub('hour', TIMESTAMP '2010-01-01', seen)"),
]


def generate():
    db.execute(f"""
        CREATE TABLE t AS SELECT id,
            ['abacus', 'Bée, "b"', 'crème 5%', 'dé\\z', ' e '][1 + (hash(id, 1) % 5)::INT] || hash(id, 2) % 1000 AS name,
            CASE WHEN hash(id, 3) % 9 > 0 THEN (hash(id, 4) % 60)::INT - 10 END AS qty,
            ((hash(id, 5) % 100000)::INT * 0.01)::DECIMAL(9, 2) AS price,
            (hash(id, 6) % 1000003) / 1000003 AS ratio,
            hash(id, 7) % 3 = 0 AS ok,
            TIMESTAMP '2000-01-01' + to_seconds((hash(id, 8) % 700000000)::INT) AS seen
        FROM range({ROWS}) r(id)""")
    for name, options in [
        ("t.csv", "FORMAT csv"), ("t.json", "FORMAT json"), ("t.parquet", "FORMAT parquet, ROW_GROUP_SIZE 2048"),
        ("zstd.parquet", "FORMAT parquet, COMPRESSION zstd, PARQUET_VERSION v2"),
    ]:
        db.execute(f"COPY t TO '{DIR / name}' ({options})")
    (DIR / "t.csv.gz").write_bytes(gzip.compress((DIR / "t.csv").read_bytes(), 1))
    (DIR / "t.json.bz2").write_bytes(bz2.compress((DIR / "t.json").read_bytes(), 1))
    for key in OBJECTS:
        s3.upload_file(str(DIR / key), BUCKET, key)


def with_boto3(key, sql, serialization, **more):
    events = list(s3.select_object_content(
        Bucket=BUCKET, Key=key, Expression=sql, ExpressionType="SQL", InputSerialization=serialization,
        OutputSerialization={"JSON": {}}, **more)["Payload"])
    records = b"".join(event["Records"]["Payload"] for event in events if "Records" in event)
    check("the last event", list(events[-1]), ["End"])
    check("BytesReturned", events[-2]["Stats"]["Details"]["BytesReturned"], len(records))
    return records


def with_aws_cli(key, sql, serialization):
    subprocess.run([
        sys.executable, "-m", "awscli", "--endpoint-url", ENDPOINT, "s3api", "select-object-content",
        "--bucket", BUCKET, "--key", key, "--expression", sql, "--expression-type", "SQL",
        "--input-serialization", json.dumps(serialization), "--output-serialization", '{"JSON": {}}',
        DIR / "out"], check=True)
    return (DIR / "out").read_bytes()


def with_mc(key, sql, _):
    """mc derives the format from the name of the object."""
    alias = ENDPOINT.replace("://", f"://{ACCESS_KEY}:{SECRET_KEY}@")
    return subprocess.run([
        os.environ["STRIA_CLIENTS_TOOLS"] + "/mc", "--config-dir", DIR / "mc.config", "--quiet", "sql",
        "--query", sql, "--json-output", "rd=\\n", f"stria/{BUCKET}/{key}"],
        env={**os.environ, "MC_HOST_stria": alias}, check=True, stdout=subprocess.PIPE).stdout


def rows_of(records):
    return [tuple(json.loads(line, parse_float=decimal.Decimal).values()) for line in records.splitlines()]


def is_same(found, expected):
    """Only floats may differ, and only by rounding."""
    if isinstance(expected, float) and found is not None:
        return math.isclose(found, expected, rel_tol=1e-14)
    return found == expected and isinstance(found, bool) == isinstance(expected, bool)


def compare(client, keys, queries):
    for fields, condition, *own in queries:
        reference = f"SELECT {own[0] if own else fields} FROM t WHERE {condition}"
        expected = db.execute(reference.format(**{name: name for name in TYPED})).fetchall()
        check(f"{reference} has results", bool(expected), True)
        sql = f"SELECT {fields} FROM S3Object s WHERE {condition}".format(**TYPED)
        for key in keys:
            found, what = rows_of(client(key, sql, OBJECTS[key])), f"{client.__name__}, {key}, {sql}"
            check(f"{what}: rows", len(found), len(expected))
            wrong = [(a, b) for a, b in zip(found, expected) if len(a) != len(b) or not all(map(is_same, a, b))]
            check(what, wrong[:1], [])


def scan_ranges():
    for key in ["t.csv", "t.json", "t.parquet"]:
        size, found = (DIR / key).stat().st_size, []
        for start in range(0, size, size // 7):
            scan = {"Start": start, "End": start + size // 7 - 1}
            part = rows_of(with_boto3(key, "SELECT CAST(id AS INT) FROM S3Object", OBJECTS[key], ScanRange=scan))
            check(f"{key}: one range is only a part", len(part) < ROWS, True)
            found += part
        check(f"{key}: all ranges", found, [(n,) for n in range(ROWS)])


def parquet_types():
    """Nested and logical types, and each codec, as pyarrow writes them."""
    time = datetime.datetime(2020, 2, 29, 1, 2, 3, 4000)
    table = pyarrow.table({
        "list": pyarrow.array([[time, None]], pyarrow.list_(pyarrow.timestamp("ns"))),
        "struct": [{"a": {"b": 1.5}}],
        "map": pyarrow.array([[("k", 1)]], pyarrow.map_(pyarrow.string(), pyarrow.int8())),
        "day": [time.date()],
        "big": pyarrow.array([2**64 - 1], pyarrow.uint64()),
        "money": pyarrow.array([decimal.Decimal("-12345678901234567890.12")], pyarrow.decimal128(30, 2)),
        "uuid": pyarrow.array([uuid.UUID(int=1).bytes], pyarrow.uuid()),
    })
    expected = (["2020-02-29T01:02:03.004Z", None], {"a": {"b": 1.5}}, {"k": 1}, "2020-02-29", 2**64 - 1,
                decimal.Decimal("-12345678901234567890.12"), str(uuid.UUID(int=1)))
    for codec in ["none", "snappy", "gzip", "zstd", "lz4", "brotli"]:
        pyarrow.parquet.write_table(table, DIR / "types", compression=codec)
        s3.upload_file(str(DIR / "types"), BUCKET, "types")
        try:
            found = rows_of(with_boto3("types", "SELECT * FROM S3Object", PARQUET))
        except ClientError as error:
            found = error.response["Error"]["Code"]
        check(codec, found, "ParquetUnsupportedCompressionCodec" if codec == "brotli" else [expected])


def late_error():
    try:
        with_boto3("t.csv", f"SELECT name, name, ratio, 1 / (id - {ROWS - 1}) FROM S3Object", CSV)
        check("a division by zero in the last record", "succeeded", "failed")
    except ClientError as error:
        check("an error in the stream", (type(error).__name__, error.response["Error"]["Code"]),
              ("EventStreamError", "EvaluatorInvalidArguments"))


s3.create_bucket(Bucket=BUCKET)
generate()
compare(with_boto3, OBJECTS, QUERIES)
for command_line in [with_aws_cli, with_mc]:
    compare(command_line, ["t.csv", "t.json", "t.parquet"], [QUERIES[1], QUERIES[6]])
scan_ranges()
parquet_types()
late_error()
for entry in s3.list_objects_v2(Bucket=BUCKET)["Contents"]:
    s3.delete_object(Bucket=BUCKET, Key=entry["Key"])
s3.delete_bucket(Bucket=BUCKET)
done(duckdb.__version__, f"{len(QUERIES)} queries on {ROWS:,} rows of CSV, JSON and Parquet through boto3, and 2 through "
     "the AWS CLI and `mc sql`, equal to DuckDB's results; gzip, bzip2, scan ranges, Parquet types and codecs")
