//! CopyObject: bytes, metadata, directives, conditions of the source.

use stria_harness::{server::metric, store::Store, *};
use stria_s3::checksum::{Algorithm, Hasher};

fn copy(from: &str, to: &str) -> Request {
    put(to, "").with("x-amz-copy-source", from)
}

#[test]
fn every_kind_of_body_can_be_copied() {
    let (from, to) = (bucket("copy-from"), bucket("copy-to"));
    for size in [0, 1, 32 << 10, (32 << 10) + 1, 1 << 20, (5 << 20) + 1] {
        let (source, data) = (format!("{from}/a%20%2B%C3%A4{size}"), body(size, 1));
        let etag = put(&source, data.clone()).expect(200).must("etag").to_owned();
        let response = copy(&source, &format!("{to}/{size}")).expect(200);
        assert_eq!(response.element("ETag").map(|etag| etag.replace("&quot;", "\"")), Some(etag.clone()));
        assert_eq!(get(&format!("{to}/{size}")).expect(200).expect_body(&data).must("etag"), etag);
        delete(&source).expect(204);
        get(&format!("{to}/{size}")).expect(200).expect_body(&data);
    }
}

#[test]
fn copy_follows_the_metadata_directive() {
    let bucket = bucket("copy-metadata");
    let (from, to) = (format!("{bucket}/from"), format!("{bucket}/to"));
    put(&from, "x").with("x-amz-meta-a", "1").with("content-type", "a/b").expect(200);
    copy(&from, &to).with("x-amz-meta-b", "2").expect(200);
    let kept = head(&to).expect(200);
    assert_eq!((kept.header("x-amz-meta-a"), kept.header("x-amz-meta-b")), (Some("1"), None));
    assert_eq!(kept.must("content-type"), "a/b");
    copy(&from, &to).with("x-amz-metadata-directive", "REPLACE").with("x-amz-meta-b", "2").expect(200);
    let replaced = head(&to).expect(200);
    assert_eq!((replaced.header("x-amz-meta-a"), replaced.header("x-amz-meta-b")), (None, Some("2")));
}

#[test]
fn a_copy_onto_itself_must_change_something() {
    let target = bucket("copy-self") + "/key";
    let data = body(100_000, 1);
    put(&target, data.clone()).expect(200);
    copy(&target, &target).expect_error(400, "InvalidRequest");
    copy(&target, &target).with("x-amz-metadata-directive", "REPLACE").with("x-amz-meta-b", "2").expect(200);
    assert_eq!(get(&target).expect(200).expect_body(&data).must("x-amz-meta-b"), "2");
}

#[test]
fn a_copy_onto_itself_writes_the_body_only_for_another_encryption_or_class() {
    const BYTES: usize = 2 << 20;
    let mut store = Store::start(&[]);
    store.ok(put("/docs", ""));
    let replace = |target: &str| {
        copy(target, target).with("x-amz-metadata-directive", "REPLACE").with("x-amz-meta-b", "2")
    };
    let writes_body = |request: Request| {
        let written = || metric(&store.setup, "stria_volume_io_bytes_total", "write");
        let before = written();
        store.ok(request);
        written() - before >= BYTES as u64
    };
    let data = body(BYTES, 1);
    let original =
        store.ok(put("/docs/one", data.clone()).with("x-amz-meta-a", "1").with("x-amz-tagging", "t=1"));
    store.send(replace("/docs/one").with("if-none-match", "*")).expect(412);
    assert!(!writes_body(replace("/docs/one").with("if-match", original.must("etag"))));
    assert!(!writes_body(replace("/docs/one").with("x-amz-checksum-algorithm", "SHA1")));
    let copied = store.ok(get("/docs/one").with("x-amz-checksum-mode", "ENABLED")).expect_body(&data);
    assert_eq!(copied.must("x-amz-checksum-sha1"), Hasher::of(Algorithm::Sha1, &data).to_base64());
    assert_eq!(copied.must("etag"), original.must("etag"));
    assert_eq!((copied.header("x-amz-meta-a"), copied.must("x-amz-tagging-count")), (None, "1"));
    for (name, value) in [("x-amz-storage-class", "STANDARD_IA"), ("x-amz-server-side-encryption", "AES256")]
    {
        assert!(writes_body(replace("/docs/one").with(name, value)), "{name} changes");
        assert!(!writes_body(replace("/docs/one").with(name, value)), "{name} stays");
        store.ok(get("/docs/one")).expect_body(&data);
        assert!(writes_body(replace("/docs/one")), "{name} changes back");
    }
    let whole = store.upload_in_parts(post("/docs/parts?uploads", ""));
    assert!(!writes_body(replace("/docs/parts")));
    store.restart();
    let copied = store.ok(get("/docs/parts")).expect_body(&whole);
    assert!(copied.must("etag").ends_with("-2\"") && copied.must("x-amz-meta-b") == "2");
}

#[test]
fn a_copy_onto_itself_keeps_the_parts_if_they_allow_its_checksum() {
    let target = bucket("copy-self-checksum") + "/key";
    let data = body(100_000, 1);
    let create = post(&format!("{target}?uploads"), "").with("x-amz-checksum-algorithm", "CRC32");
    let id = create.expect(200).element("UploadId").expect("an upload id");
    let part = put(&format!("{target}?partNumber=1&uploadId={id}"), data.clone()).expect(200);
    let (etag, crc) = (part.must("etag"), part.must("x-amz-checksum-crc32"));
    let document = format!(
        "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag>\
        <ChecksumCRC32>{crc}</ChecksumCRC32></Part></CompleteMultipartUpload>"
    );
    post(&format!("{target}?uploadId={id}"), document).expect(200);
    for (algorithm, keeps_parts) in
        [(Algorithm::Crc32, true), (Algorithm::Crc64Nvme, true), (Algorithm::Crc32c, false)]
    {
        let request = copy(&target, &target).with("x-amz-metadata-directive", "REPLACE");
        request.with("x-amz-checksum-algorithm", algorithm.name()).expect(200);
        let copied = get(&target).with("x-amz-checksum-mode", "ENABLED").expect(200).expect_body(&data);
        assert_eq!(copied.must(algorithm.header()), Hasher::of(algorithm, &data).to_base64());
        assert_eq!(copied.must("etag").ends_with("-1\""), keeps_parts, "{}", algorithm.name());
        let part = get(&format!("{target}?partNumber=1")).with("x-amz-checksum-mode", "ENABLED").send();
        assert_eq!(part.header("x-amz-checksum-crc32").is_some(), algorithm == Algorithm::Crc32);
    }
}

#[test]
fn copy_honours_source_preconditions() {
    let bucket = bucket("copy-conditions");
    let (from, to) = (format!("{bucket}/from"), format!("{bucket}/to"));
    let etag = put(&from, "x").expect(200).must("etag").to_owned();
    for (name, value, status) in [
        ("x-amz-copy-source-if-match", etag.as_str(), 200),
        ("x-amz-copy-source-if-match", "\"0\"", 412),
        ("x-amz-copy-source-if-none-match", etag.as_str(), 412),
        ("x-amz-copy-source-if-none-match", "\"0\"", 200),
        ("x-amz-copy-source-if-unmodified-since", "Mon, 01 Jan 2001 00:00:00 GMT", 412),
        ("x-amz-copy-source-if-modified-since", "Mon, 01 Jan 2001 00:00:00 GMT", 200),
    ] {
        let response = copy(&from, &to).with(name, value).send();
        assert_eq!(response.status, status, "{name}: {}", response.text());
    }
}

#[test]
fn invalid_copy_sources_are_rejected() {
    let bucket = bucket("copy-nothing");
    let to = format!("{bucket}/to");
    copy(&format!("{bucket}/missing"), &to).expect_error(404, "NoSuchKey");
    copy("/no-such-bucket/key", &to).expect_error(404, "NoSuchBucket");
    for source in ["", "/", "nothing", "/%zz/a"] {
        let response = copy(source, &to).send();
        assert!((400..500).contains(&response.status), "'{source}': {}", response.status);
    }
    get(&to).expect_error(404, "NoSuchKey");
}
