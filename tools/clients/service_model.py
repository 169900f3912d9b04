"""Walks botocore's model of S3, and checks that a server ignores no operation and no request member.

service_model.txt lists the exceptions, and each of them is verified. Everything else must pass these checks:

- An operation succeeds, and is refused once it has an unknown sub-resource.
- A header or query parameter changes the response, or the object that is written, when it gets a probe value.
  That shows that the server reads it. The conformance suite checks what it does.
- An XML element, and each value of an enumeration, is accepted in a sample document by a parser that refuses
  unknown elements. `effect_tests.rs` in net/s3 checks that accepted elements of configurations are compiled.

A new member of the model therefore fails until it is implemented, refused or listed.
"""

import copy
import datetime
import email.utils
import re
import sys
from pathlib import Path
from urllib.parse import quote

import boto3
import botocore
from botocore.config import Config
from botocore.exceptions import ClientError

from common import ENDPOINT, check, done
from service_model_samples import ARGUMENTS, BUCKET, ERROR, KEY, OTHER_BUCKET, PROBES, all_documents

HERE = Path(__file__).parent
COMPATIBILITY = (HERE / "../../docs/reference/s3-compatibility.md").read_text()
CASES = "".join(path.read_text() for path in (HERE / "../conformance/cases").glob("*.cases"))
# The members of responses that differ between two runs of the same request.
VOLATILE = {"ResponseMetadata", "LastModified", "Initiated", "CreationDate", "VersionId", "CopySourceVersionId",
            "DeleteMarkerVersionId", "NextVersionIdMarker", "UploadId", "NextUploadIdMarker", "ETag"}

s3 = boto3.client("s3", endpoint_url=ENDPOINT, config=Config(
    signature_version="s3v4", parameter_validation=False, inject_host_prefix=False,
    request_checksum_calculation="when_required", response_checksum_validation="when_required",
    retries={"total_max_attempts": 1}, s3={"addressing_style": "path"}))
MODEL = s3.meta.service_model
# botocore removes the bucket from an operation's URI when it is first called.
URIS = {name: MODEL.operation_model(name).http["requestUri"] for name in MODEL.operation_names}
ACCOUNT = boto3.client("sts", endpoint_url=ENDPOINT).get_caller_identity()["Account"]
DOCUMENTS = all_documents(s3.list_buckets()["Owner"]["ID"], ACCOUNT)
problems = []


def expect(holds, problem):
    """Like `check`, but goes on, so that one run shows everything that a new model has added."""
    if holds:
        check(problem, True, True)
    else:
        problems.append(problem)


class Exceptions:
    """The lines of service_model.txt."""

    def __init__(self):
        lines = (line.split() for line in (HERE / "service_model.txt").read_text().splitlines())
        self.rows = {(words[1], words[2]): (words[0], words[3:]) for words in lines if words and words[0] != "#"}
        self.unused = set(self.rows)

    def find(self, operation, member):
        """Returns the class of a member and the rest of its line, or (None, []) if it is not listed."""
        for key in [(operation, member), ("*", member)]:
            if key in self.rows:
                self.unused.discard(key)
                return self.rows[key]
        return None, []


class Fixture:
    """A bucket with an object and an upload, in the state in which an operation succeeds."""

    def __init__(self):
        self.is_fresh = False
        self.upload = None

    @staticmethod
    def remove(bucket):
        try:
            listed = s3.list_object_versions(Bucket=bucket)
        except s3.exceptions.NoSuchBucket:
            return
        for version in listed.get("Versions", []) + listed.get("DeleteMarkers", []):
            s3.delete_object(Bucket=bucket, Key=version["Key"], VersionId=version["VersionId"],
                             BypassGovernanceRetention=True)
        s3.delete_bucket(Bucket=bucket)

    def prepare(self, operation):
        if self.is_fresh:
            return
        self.is_fresh = True
        self.remove(BUCKET)
        if operation.name == "CreateBucket":
            return
        s3.create_bucket(Bucket=BUCKET, ObjectLockEnabledForBucket=True, ObjectOwnership="ObjectWriter")
        if operation.name.endswith(("Acl", "Policy", "PolicyStatus")):
            s3.delete_public_access_block(Bucket=BUCKET)
        if operation.name == "DeleteBucket":
            return
        stored_as = {"RestoreObject": {"StorageClass": "GLACIER"},
                     "UpdateObjectEncryption": {"ServerSideEncryption": "AES256"}}
        s3.put_object(Bucket=BUCKET, Key=KEY, Body=b"a,b\n1,2\n", **stored_as.get(operation.name, {}))
        if "Upload" in operation.name or "Part" in operation.name:
            self.upload = s3.create_multipart_upload(Bucket=BUCKET, Key=KEY)["UploadId"]
            s3.upload_part(Bucket=BUCKET, Key=KEY, UploadId=self.upload, PartNumber=1, Body=b"part")
        setter = setter_of(operation)
        if setter and setter != operation.name:
            setter = MODEL.operation_model(setter)
            call(setter.name, self.arguments(setter))

    def arguments(self, operation):
        """Returns the arguments of a request that succeeds."""
        shape = operation.input_shape
        known = {"Bucket": BUCKET, "Key": KEY, "Id": "one", "UploadId": self.upload, "PartNumber": 1}
        required = {name: known.get(name) or example(shape.members[name]) for name in shape.required_members}
        documents = DOCUMENTS.get(operation.name, [{}])
        return copy.deepcopy({**required, **ARGUMENTS.get(operation.name, {}), **documents[0]})


exceptions, fixture = Exceptions(), Fixture()


def setter_of(operation):
    """Returns the name of the operation that sets the sub-resource of `operation`, if there is one."""
    uri = URIS[operation.name].replace("policyStatus", "policy")
    setters = (name for name in [*DOCUMENTS, *ARGUMENTS] if name.startswith("Put") and "?" in uri)
    return next((name for name in setters if URIS[name] == uri), None)


def example(shape):
    """Returns a value of the shape's type, with only its required members."""
    if shape.type_name == "structure":
        names = list(shape.members)[:1] if shape.is_tagged_union else shape.required_members
        return {name: example(shape.members[name]) for name in names}
    if shape.type_name == "list":
        return [example(shape.member)]
    if shape.type_name == "string":
        return (shape.enum or ["one"])[0]
    return {"boolean": True, "blob": b"x", "timestamp": datetime.datetime(2040, 1, 1)}.get(shape.type_name, 1)


def call(name, arguments, edit=None, event="before-sign"):
    """Runs an operation. `edit` handles botocore's `event`, and so can change the request."""
    if edit:
        s3.meta.events.register(f"{event}.s3", edit)
    try:
        arguments = {name: copy.deepcopy(value) for name, value in arguments.items() if name != ERROR}
        return getattr(s3, botocore.xform_name(name))(**arguments)
    finally:
        if edit:
            s3.meta.events.unregister(f"{event}.s3", edit)


def stable(value):
    if isinstance(value, dict):
        return {name: stable(member) for name, member in value.items() if name not in VOLATILE}
    if isinstance(value, (list, botocore.eventstream.EventStream)):
        return [stable(member) for member in value]
    return value.read() if hasattr(value, "read") else value


def written_object(operation, response):
    """Returns the attributes of the object that a write has created."""
    if operation.name == "CreateMultipartUpload":
        upload = {"Bucket": BUCKET, "Key": KEY, "UploadId": response["UploadId"]}
        part = {"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1, Body=b"part")["ETag"]}
        s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})
    elif operation.name not in ("PutObject", "CopyObject"):
        return None
    return stable(s3.head_object(Bucket=BUCKET, Key=KEY))


def observe(operation, arguments=None, edit=None, event="before-sign"):
    """Returns the error code of a request, or everything that shows its effect."""
    fixture.prepare(operation)
    try:
        response = call(operation.name, {**fixture.arguments(operation), **(arguments or {})}, edit, event)
    except ClientError as error:
        # A response to HEAD has only a status.
        return {"501": "NotImplemented"}.get(error.response["Error"]["Code"], error.response["Error"]["Code"])
    if response.get("Errors"):
        return response["Errors"][0]["Code"]
    is_setter = operation.name.startswith("Put") and "?" in URIS[operation.name]
    fixture.is_fresh = is_setter or operation.http["method"] in ("GET", "HEAD")
    return stable(response), written_object(operation, response)


def is_error(observed):
    return isinstance(observed, str)


def with_parameter(location, name, value):
    """Returns an edit that sets a header or a query parameter."""
    def edit(request, **_):
        if location == "querystring":
            path, _, query = request.url.partition("?")
            pairs = [pair for pair in query.split("&") if pair and pair.split("=")[0] != name]
            request.url = path + "?" + "&".join([*pairs, f"{name}={quote(value)}"])
        else:
            header = name + "probe" if location == "headers" else name
            del request.headers[header]
            request.headers[header] = value
    return edit


def expect_documented(where, name):
    is_named = re.search(f"`[^`]*{re.escape(name)}[^`]*`", COMPATIBILITY)
    expect(is_named, f"{where}: s3-compatibility.md does not name `{name}`")


def expect_refusal(where, observed, details):
    code = details[0] if details else "NotImplemented"
    expect(observed == code, f"{where} is listed as refused with {code}, but got {observed}")


def check_parameter(operation, shape, baseline):
    location, name = shape.serialization["location"], shape.serialization["name"]
    where = f"{operation.name} {name}"
    has_refused_value = False
    for value in getattr(shape, "enum", []):
        kind, details = exceptions.find(operation.name, f"{name}={value}")
        if kind:
            has_refused_value = True
            expect_refusal(f"{where}={value}", observe(operation, edit=with_parameter(location, name, value)), details)
    kind, details = exceptions.find(operation.name, name)
    if kind == "test":
        return expect(name in (HERE / "../.." / details[0]).read_text(), f"{where}: {details[0]} does not send it")
    if kind == "case":
        case = re.search(f"^case {re.escape(details[0])}:.*?(?=^case |\\Z)", CASES, re.S | re.M)
        return expect(case and name.lower() in case[0], f"{where}: the case {details[0]} does not send it")
    probe = PROBES.get(name, "1" if kind == "refused" else "probe!")
    probe = probe.format(now=email.utils.formatdate(usegmt=True))
    observed = observe(operation, edit=with_parameter(location, name, probe))
    if kind == "refused":
        expect_refusal(where, observed, details)
    elif kind == "ignored":
        expect(observed == baseline, f"{where} is listed as ignored, but has an effect")
        expect_documented(where, name)
    else:
        expect(observed != baseline, f"{where} is accepted and ignored")
        expect(observed != "NotImplemented" or has_refused_value, f"{where} is refused, but not listed")


def members(shape, path=()):
    """Yields the path and the shape of each element in a request's body, parents first."""
    for name, member in shape.members.items():
        while member.type_name == "list":
            member = member.member
        if "location" not in shape.members[name].serialization:
            yield (*path, name), member
            if member.type_name == "structure":
                yield from members(member, (*path, name))


def holder(document, path):
    """Returns the first structure in `document` that has the last member of `path`, or None."""
    if isinstance(document, list):
        return next(filter(None, (holder(item, path) for item in document)), None)
    if path[0] not in document:
        return None
    return document if len(path) == 1 else holder(document[path[0]], path[1:])


def with_element(operation, path, value, must_exist):
    """Returns a sample document in which the element at `path` has `value`, or None if none fits."""
    for document in copy.deepcopy(DOCUMENTS.get(operation.name, [])):
        parent = holder(document, path if must_exist else path[:-1])
        if parent is None:
            continue
        if not must_exist:
            parent = parent[path[-2]]
            parent = parent[0] if isinstance(parent, list) else parent
        parent[path[-1]] = [value] if isinstance(parent.get(path[-1]), list) else value
        return document
    return None


def check_element(operation, path, shape):
    """Returns whether the element is refused, and with it everything that it contains."""
    name = "/".join(path[1:] or path)
    where = f"{operation.name} {name}"
    kind, details = exceptions.find(operation.name, name)
    if kind == "refused":
        declared = operation.input_shape
        for step in path:
            declared = getattr(declared, "member", declared).members[step]
        document = with_element(operation, path, example(declared), must_exist=False)
        expect_refusal(where, document and observe(operation, document), details)
        return True
    if kind == "ignored":
        expect_documented(where, path[-1])
    is_covered = any(holder(document, path) for document in DOCUMENTS.get(operation.name, []))
    expect(is_covered, f"{where} is in no sample document, and is not listed as refused")
    for value in getattr(shape, "enum", []) if is_covered else []:
        kind, details = exceptions.find(operation.name, f"{path[-1]}={value}")
        document = with_element(operation, path, value, must_exist=True)
        if "Retention" in document:
            # The bucket could never be removed. A date in the past is refused after the mode was read.
            document["Retention"]["RetainUntilDate"] = datetime.datetime(2000, 1, 1)
        observed = observe(operation, document)
        if kind == "refused":
            expect_refusal(f"{where}={value}", observed, details)
        else:
            # Other errors come from elements that do not fit the value.
            expect(observed not in ("MalformedXML", "NotImplemented"), f"{where}={value} gets {observed}")
    return False


def add_unknown_element(params, **_):
    params["body"] = re.sub(rb"(</[^<]*>)$", rb"<Future>1</Future>\1", params["body"])


def check_body(operation):
    refused = []
    for path, shape in members(operation.input_shape):
        is_opaque = shape.type_name == "blob" or path == ("Policy",)
        is_in_refused = any(path[:len(parent)] == parent for parent in refused)
        if not is_opaque and not is_in_refused and check_element(operation, path, shape):
            refused.append(path)
    for number, document in enumerate(DOCUMENTS.get(operation.name, [])):
        observed = observe(operation, document)
        error = observed if is_error(observed) else None
        expect(error == document.get(ERROR), f"{operation.name}: sample {number} gets {observed}")
    if operation.name in DOCUMENTS:
        observed = observe(operation, edit=add_unknown_element, event="before-call")
        expect(is_error(observed) and "Malformed" in observed, f"{operation.name}: an unknown element gets {observed}")


def check_operation(operation):
    fixture.is_fresh = False
    kind, details = exceptions.find(operation.name, "-")
    if kind == "alias":
        return expect(URIS[details[0]] == URIS[operation.name], f"{operation.name} is not the same request as {details[0]}")
    baseline = observe(operation)
    if kind == "refused":
        expect_refusal(operation.name, baseline, details)
        return expect_documented(operation.name, operation.name)
    if is_error(baseline):
        return expect(False, f"{operation.name} gets {baseline}, and is not listed as refused")
    expect(observe(operation) == baseline, f"{operation.name} cannot be repeated, so probes prove nothing")
    unknown = observe(operation, edit=with_parameter("querystring", "future", ""))
    expect(unknown == "NotImplemented", f"{operation.name} with an unknown sub-resource gets {unknown}")
    for shape in operation.input_shape.members.values():
        if shape.serialization.get("location") in ("header", "headers", "querystring"):
            check_parameter(operation, shape, baseline)
    check_body(operation)


def main():
    s3.create_bucket(Bucket=OTHER_BUCKET, ObjectLockEnabledForBucket=True)
    s3.put_object(Bucket=OTHER_BUCKET, Key=KEY, Body=b"source")
    for name in MODEL.operation_names:
        check_operation(MODEL.operation_model(name))
    for bucket in [BUCKET, OTHER_BUCKET]:
        Fixture.remove(bucket)
    problems.extend(f"service_model.txt: the model has no {' '.join(key)}" for key in sorted(exceptions.unused))
    if problems:
        sys.exit("\n".join(f"FAILED {problem}" for problem in problems))
    done(botocore.__version__, f"{len(MODEL.operation_names)} operations with their headers, parameters and elements")


main()
