"""A pytest plugin that selects one phase of ceph/s3-tests and records the outcome of each test.

It changes no request, and never makes a test pass. It does fail Select tests that would pass
without evidence: see `pytest_runtest_call`.
"""

import json
import random
import re

import pytest

SERIAL_FILES = {"test_iam.py", "test_sns.py", "test_sts.py"}
SLEEPING_MARKS = {"lifecycle_expiration", "lifecycle_transition"}
# These tests race against the server's timers.
TIMED_MARKS = SLEEPING_MARKS | {"bucket_logging"}

CORE_FILES = {"test_headers.py", "test_s3.py"}
NOT_CORE_MARKS = {"fails_on_aws", "auth_aws2"}
NOT_CORE_TESTS = {
    # boto3 restores the header that these tests remove.
    "test_bucket_create_bad_authorization_empty",
    "test_bucket_create_bad_authorization_none",
    "test_object_create_bad_authorization_empty",
    "test_object_create_bad_authorization_none",
    "test_object_create_bad_contentlength_none",
    # Signature version 2.
    "test_cors_presigned_get_object_tenant_v2",
    "test_cors_presigned_get_object_v2",
    "test_cors_presigned_put_object_tenant_v2",
    "test_cors_presigned_put_object_v2",
    # Ceph's bucket names of the form TENANT:BUCKET.
    "test_bucket_policy_different_tenant",
    "test_bucket_policy_tenanted_bucket",
    # Torrents.
    "test_get_object_torrent",
}


def pytest_addoption(parser):
    parser.addoption("--phase", choices=["serial", "parallel", "sleeping"])
    parser.addoption("--outcomes", help="write one line of JSON for each test to this file")


def pytest_configure(config):
    config.addinivalue_line("markers", "stria_core: the test belongs to the core selection")
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(Recorder(config.getoption("outcomes")))


def marks(item):
    return {mark.name for mark in item.iter_markers()}


def is_core(item):
    return item.path.name in CORE_FILES and not marks(item) & NOT_CORE_MARKS and item.name not in NOT_CORE_TESTS


def lists_all_buckets(item):
    return item.name.startswith(("test_list_buckets_", "test_buckets_"))


def phase(item):
    if item.path.name in SERIAL_FILES or lists_all_buckets(item):
        return "serial"
    return "sleeping" if marks(item) & SLEEPING_MARKS else "parallel"


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    items[:] = [item for item in items if phase(item) == config.getoption("phase")]
    # Listings of all buckets come first, before another test can leak a bucket.
    items.sort(key=lambda item: not lists_all_buckets(item))
    for item in filter(is_core, items):
        item.add_marker("stria_core")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    """Requires a Select test to run a query, to get no error, and to compare its results.

    The suite returns errors as results, and its comparison accepts any two values.
    """
    if item.path.name != "test_s3select.py":
        return (yield)
    queries = []

    def strict(run_query):
        def run(bucket, key, query, *arguments, **options):
            queries.append(query)
            result = run_query(bucket, key, query, *arguments, **options)
            if isinstance(result, str) and re.match(r"An error occurred \(", result):
                pytest.fail(f"{query}: {result}")
            return result

        return run

    def compare(left, right):
        if isinstance(left, str):
            left = left.strip()
            right = right.strip()
        if left != right:
            pytest.fail(f"results differ: {left!r:.200} and {right!r:.200}")

    # The tests generate their data and queries, and their outcomes must not vary.
    random.seed(item.name)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(item.module, "s3select_assert_result", compare)
        for name in ["run_s3select", "run_s3select_json", "run_s3select_output"]:
            patch.setattr(item.module, name, strict(getattr(item.module, name)))
        try:
            result = yield
        finally:
            random.seed()
    if not queries:
        pytest.fail("the test ran no query")
    return result


class Recorder:
    """Combines a test's setup, call and teardown into one outcome: the worst of the three."""

    def __init__(self, path):
        self.path = path
        self.worst = {}

    def pytest_runtest_logreport(self, report):
        reports = [self.worst.get(report.nodeid, report), report]
        self.worst[report.nodeid] = max(reports, key=lambda one: (one.failed, one.skipped))

    def pytest_sessionfinish(self):
        with open(self.path, "w") as file:
            for node, report in self.worst.items():
                crash = getattr(report.longrepr, "reprcrash", None)
                record = {
                    "test": node.removeprefix("s3tests/functional/"),
                    "core": "stria_core" in report.keywords,
                    "timed": not TIMED_MARKS.isdisjoint(report.keywords),
                    "outcome": report.outcome,
                    "message": crash.message if crash else str(report.longrepr or ""),
                }
                print(json.dumps(record), file=file)
