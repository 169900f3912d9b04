//! The ledger API, and S3 operations on a ledger.

use serde_json::json;
use stria_harness::{form::Form, ledger::Ledger, server::shared, *};

use super::{expect_code, json};

#[test]
fn every_value_of_a_key_stays_readable_and_provable() {
    let ledger = Ledger::create(shared(), "ledger-values", &[]);
    let (key, large) = ("a%20b/%C3%A9%3F", body(300_000, 1));
    let first = json(ledger.put(key, "hello"));
    let leaf = format!("stria-ledger/v1 put a%20b%2F%C3%A9%3F 5 {} ", first["sha256"].as_str().unwrap());
    assert!(
        first["index"] == 0
            && leaf.contains(" 2cf24dba")
            && first["leaf"].as_str().unwrap().starts_with(&leaf)
    );
    assert_eq!(json(ledger.put("other", ""))["index"], 1);
    assert_eq!(json(ledger.put(key, large.clone()))["index"], 2);

    assert_eq!(ledger.get(key).expect(200).expect_body(&large).must("x-stria-ledger-index"), "2");
    ledger.get(&format!("{key}?index=0")).expect(200).expect_body(b"hello");
    assert_eq!(ledger.get(key).must("content-type"), "binary/octet-stream");
    assert_eq!(ledger.get("health").expect(200).text().trim(), "ok");
    for missing in
        ["never", "other?index=0", "other?index=3", "verify/never", "verify/other?size=1", "tile/0/000"]
    {
        ledger.get(missing).expect(404);
    }
    let old = json(ledger.get(&format!("verify/{key}?index=0&size=2")));
    assert_eq!((&old["leaf"], &old["tree_size"], &old["key"]), (&first["leaf"], &json!(2), &json!("a b/é?")));
    assert!(ledger.verify(&format!("{key}?"), &large).unwrap().starts_with("verified entry 2 of 3"));
    assert!(ledger.verify(&format!("{key}?index=0&"), b"hello").is_ok());
    assert!(ledger.verify(&format!("{key}?index=0&"), b"hellp").unwrap_err().contains("not the value"));
    let impostor = Ledger { vkey: Ledger::create(shared(), "ledger-other-key", &[]).vkey, ..ledger };
    assert!(impostor.verify("other?", b"").unwrap_err().contains("no valid signature"));
}

#[test]
fn invalid_requests_add_no_entry() {
    let ledger = Ledger::create(shared(), "ledger-invalid", &[]);
    let once = put("/-/ledger/ledger-invalid/k", "v").with("if-none-match", "*");
    once.expect(200);
    expect_code(once.send(), 412, "PreconditionFailed");
    expect_code(ledger.put("tile/x", "v"), 400, "InvalidArgument");
    put("/ledger-invalid/checkpoint", "v").expect_error(400, "InvalidArgument");
    expect_code(delete("/-/ledger/ledger-invalid/k").send(), 405, "MethodNotAllowed");
    for target in [
        "consistency",
        "consistency?from=2",
        "consistency?from=0&to=2",
        "k?index=-1",
        "tile/0/1",
        "verify/k?size=2",
    ] {
        expect_code(ledger.get(target), 400, "InvalidArgument");
    }
    ledger.get("tile/255/x072/x057/x594/x037/x927/934").expect(404);
    assert_eq!(json(ledger.get("manifest?after=18446744073709551615"))["entries"], json!([]));
    expect_code(put("/-/ledger/ledger-invalid", "").send(), 409, "BucketAlreadyExists");
    expect_code(put(&format!("/-/ledger{}/k", bucket("ledger-plain")), "v").send(), 404, "NoSuchBucket");
    assert_eq!(json(ledger.get("metrics")), json!({"size": 1, "bytes": 1, "segments": 0, "frozen": false}));
}

#[test]
fn s3_writes_become_entries_and_nothing_removes_one() {
    let ledger = Ledger::create(shared(), "ledger-s3", &[]);
    let (small, large) = (body(10, 2), body(100_000, 3));
    let encrypted = put("/ledger-s3/put", large.clone()).with("x-amz-server-side-encryption", "AES256");
    let version = encrypted.payload(Payload::Chunks).expect(200).must("x-amz-version-id").to_owned();
    put("/ledger-s3/copy", "").with("x-amz-copy-source", "/ledger-s3/put").expect(200);
    Form::by(&signer(), "2099-01-01T00:00:00Z", "/ledger-s3", "form", "")
        .file(small.clone())
        .post("/ledger-s3")
        .expect(204);
    for (key, value) in [("put?", &large), ("copy?", &large), ("form?", &small)] {
        assert!(ledger.verify(key, value).is_ok(), "{key}");
    }
    let log_to_ledger = "<BucketLoggingStatus><LoggingEnabled><TargetBucket>ledger-s3</TargetBucket>\
                         <TargetPrefix/></LoggingEnabled></BucketLoggingStatus>";
    let suspend = "<VersioningConfiguration><Status>Suspended</Status></VersioningConfiguration>";
    for request in [
        delete("/ledger-s3/put"),
        delete(&format!("/ledger-s3/put?versionId={version}")),
        delete("/ledger-s3"),
        post("/ledger-s3/parts?uploads", ""),
        put("/ledger-s3?versioning", suspend),
        put("/ledger-s3?lifecycle", "<LifecycleConfiguration/>"),
        put(&(bucket("ledger-logged") + "?logging"), log_to_ledger),
    ] {
        request.expect_error(403, "LedgerImmutable");
    }
    put("/ledger-s3/put?tagging", "<Tagging><TagSet/></Tagging>").expect(200);
    assert_eq!(elements(&get("/ledger-s3?list-type=2").expect(200).text(), "Key"), ["copy", "form", "put"]);
    get("/ledger-s3/put").expect(200).expect_body(&large);
    assert_eq!(json(ledger.get("metrics"))["size"], 3);
    Ledger::create(shared(), "ledger-empty", &[]);
    delete("/ledger-empty").expect(204);
}

#[test]
fn deletion_evaluates_its_precondition() {
    let ledger = Ledger::create(shared(), "ledger-if-match", &["--allow-delete"]);
    let etag = put("/ledger-if-match/k", "v").expect(200).must("etag").to_owned();
    let delete_if = |name, value| delete("/-/ledger/ledger-if-match/k").with(name, value).send();
    let other = format!("\"{}\"", "0".repeat(32));
    expect_code(delete_if("if-match", &other), 412, "PreconditionFailed");
    expect_code(delete_if("if-none-match", "*"), 501, "NotImplemented");
    ledger.get("k").expect(200);
    delete_if("if-match", &etag).expect(200);
    ledger.get("k").expect(404);
    expect_code(delete_if("if-match", "*"), 412, "PreconditionFailed");
}

#[test]
fn deletion_is_an_entry_that_keeps_the_history() {
    let ledger = Ledger::create(shared(), "ledger-delete", &["--allow-delete"]);
    let version = put("/ledger-delete/k", "v").expect(200).must("x-amz-version-id").to_owned();
    let deleted = json(delete("/-/ledger/ledger-delete/k").send());
    assert!(deleted["leaf"].as_str().unwrap().starts_with("stria-ledger/v1 delete k 0 e3b0c442"));
    assert_eq!(json(ledger.get("verify/k"))["leaf"], deleted["leaf"]);
    assert!(ledger.verify("k?", b"").is_err(), "a deletion has no value");
    ledger.get("k").expect(404);
    ledger.get("k?index=0").expect(200).expect_body(b"v");
    assert_eq!(delete("/ledger-delete/k").expect(204).must("x-amz-delete-marker"), "true");
    assert_eq!(json(ledger.get("verify/k"))["index"], 2);
    delete(&format!("/ledger-delete/k?versionId={version}")).expect_error(403, "LedgerImmutable");
}

#[test]
fn entries_cause_events_that_name_their_request() {
    let ledger = Ledger::create(shared(), "ledger-events", &[]);
    stria_harness::ledger::stria(shared(), &["bucket", "changes", "enable", "ledger-events"]).unwrap();
    ledger.put("k", "v").expect(200);
    put("/ledger-events/copy", "").with("x-amz-copy-source", "/ledger-events/k").expect(200);
    let changes = get("/ledger-events?changes&from=oldest").expect(200).text();
    assert!(changes.contains("ObjectCreated:Put") && changes.contains("ObjectCreated:Copy"), "{changes}");
}

#[test]
fn concurrent_writes_get_consecutive_indexes_and_fill_the_manifest() {
    let ledger = Ledger::create(shared(), "ledger-concurrent", &["--public", "--segment-size=100"]);
    let write = |writer: u64| {
        (0..35)
            .map(|n| json(ledger.put(&((writer + n) % 50).to_string(), "x"))["index"].as_u64())
            .collect::<Vec<_>>()
    };
    let mut indexes = std::thread::scope(|scope| {
        let writers: Vec<_> = (0..8).map(|writer| scope.spawn(move || write(writer))).collect();
        writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect::<Vec<_>>()
    });
    indexes.sort();
    assert_eq!(indexes, (0..280).map(Some).collect::<Vec<_>>());
    let folder = tempfile::tempdir().unwrap();
    assert!(ledger.audit(&folder.path().join("state")).unwrap().starts_with("audited 280 entries"));
    assert!(ledger.verify("7?", b"x").is_ok());

    let second = wait_for("the manifest", || json(ledger.get("manifest?after=0"))["entries"].get(0).cloned());
    let fields = ["segment_id", "first", "end", "size"].map(|name| second[name].as_u64().unwrap());
    assert_eq!(fields, [1, 100, 200, 100]);
    let bundle = ledger.get("tile/entries/000.p/1").expect(200).text();
    let first_key = bundle.split(' ').nth(2).unwrap();
    assert_eq!(
        json(ledger.get(&format!("verify/{first_key}?index=0&size=200")))["root"],
        second["merkle_root"]
    );
}

#[test]
fn a_write_cannot_pose_as_a_copy() {
    Ledger::create(shared(), "ledger-copies", &[]);
    let only_copies = r#"{"Statement": {"Effect": "Deny", "Principal": "*", "Action": "s3:PutObject",
        "Resource": "arn:aws:s3:::ledger-copies/*", "Condition": {"Null": {"s3:x-amz-copy-source": "true"}}}}"#;
    put("/ledger-copies?policy", only_copies).expect(204);
    let posing = put("/-/ledger/ledger-copies/k", "own bytes").with("x-amz-copy-source", "approved/k");
    expect_code(posing.send(), 403, "AccessDenied");
}
