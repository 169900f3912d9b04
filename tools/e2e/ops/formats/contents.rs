//! The requests that have written the fixtures of release 0.1, and the checks of what they stored.
//!
//! Each store got the same contents twice, in buckets that are named after the *round*. Bodies are
//! repetitive, so that the archives stay small. The *facts* of a round are the values that the
//! server has chosen.

use serde_json::{Value, json};
use stria_harness::{
    multipart::{PART_BYTES, complete},
    store::{Store, document, json_of, legal_hold, tagging},
    webhook::{ALL_WRITES, notification},
    *,
};
use stria_s3::checksum::{Algorithm, Hasher};

use crate::s3::encryption::with_key;

/// The first round is in runs. The second is only in the WAL, because its server was killed.
pub const ROUNDS: [&str; 2] = ["runs", "wal"];
const SSE: &str = "x-amz-server-side-encryption";
const RETAIN_UNTIL: &str = "x-amz-object-lock-retain-until-date";
/// The keys and sizes of the objects that have only a body: none, an inline one, and extents.
const OBJECTS: [(&str, usize); 3] = [("empty", 0), ("inline/%C3%A9%20%2B", 700), ("extents", 40_000)];
/// The size of an object that is erasure coded on several drives.
const LARGE_BYTES: usize = 600_000;
const HEADERS: [(&str, &str); 4] = [
    ("content-type", "text/x-fixture"),
    ("cache-control", "max-age=60"),
    ("content-language", "de"),
    ("x-amz-meta-color", "red"),
];
/// The sub-resource of each bucket setting, its document, and a part of it that must come back.
const SETTINGS: [(&str, &str, &str); 3] = [
    (
        "tagging",
        "<Tagging><TagSet><Tag><Key>team</Key><Value>blue</Value></Tag></TagSet></Tagging>",
        "<Value>blue</Value>",
    ),
    (
        "cors",
        "<CORSConfiguration><CORSRule><AllowedOrigin>https://a.example</AllowedOrigin>\
         <AllowedMethod>GET</AllowedMethod></CORSRule></CORSConfiguration>",
        "https://a.example",
    ),
    (
        "lifecycle",
        "<LifecycleConfiguration><Rule><ID>tidy</ID><Filter><Prefix>tmp/</Prefix></Filter>\
         <Status>Enabled</Status><Expiration><Days>30</Days></Expiration></Rule></LifecycleConfiguration>",
        "<Days>30</Days>",
    ),
];

/// Sends a request until it gets a response other than 503, as an SDK would during a failover.
pub fn send(store: &Store, request: &Request) -> Response {
    let attempt = || store.send(Request { unix_s: now(), ..request.clone() });
    wait_for("response", || Some(attempt()).filter(|response| response.status != 503))
}

#[track_caller]
pub fn ok(store: &Store, request: &Request) -> Response {
    let response = send(store, request);
    assert!(response.status < 300, "{} {}: {}", request.path, response.status, response.text());
    response
}

/// Returns a body that repeats its own size.
pub fn pattern(bytes: usize) -> Vec<u8> {
    let mut body = format!("{bytes:08}-").repeat(bytes.div_ceil(9)).into_bytes();
    body.truncate(bytes);
    body
}

pub fn text<'a>(facts: &'a Value, name: &str) -> &'a str {
    facts[name].as_str().expect("a fact")
}

fn sha256_base64(bytes: usize) -> String {
    Hasher::of(Algorithm::Sha256, &pattern(bytes)).to_base64()
}

/// Begins an upload with parts of these sizes. Returns its id and the ETags of the parts.
fn upload(store: &Store, path: &str, sizes: &[usize]) -> (String, Vec<String>) {
    let id = ok(store, &post(&format!("{path}?uploads"), "")).element("UploadId").expect("an id");
    let part = |(bytes, number): (&usize, u32)| {
        let request = put(&format!("{path}?partNumber={number}&uploadId={id}"), pattern(*bytes));
        ok(store, &request.payload(Payload::Unsigned)).must("etag").to_owned()
    };
    let etags = sizes.iter().zip(1..).map(part).collect();
    (id, etags)
}

fn put_in_parts(store: &Store, path: &str, sizes: &[usize]) {
    let (id, etags) = upload(store, path, sizes);
    let parts: Vec<(u32, &str)> = (1..).zip(etags.iter().map(String::as_str)).collect();
    ok(store, &complete(path, &id, &parts));
}

fn write_plain(store: &Store, bucket: &str) {
    ok(store, &put(&format!("/{bucket}"), ""));
    for (key, bytes) in OBJECTS {
        ok(store, &put(&format!("/{bucket}/{key}"), pattern(bytes)));
    }
    let object = |key: &str| put(&format!("/{bucket}/{key}"), pattern(900));
    let described =
        HEADERS.iter().fold(object("described"), |request, (name, value)| request.with(name, value));
    ok(store, &described.with("x-amz-checksum-sha256", &sha256_base64(900)).with("x-amz-tagging", "a=b"));
    ok(store, &object("sse-s3").with(SSE, "AES256"));
    ok(store, &object("sse-kms").with(SSE, "aws:kms").with(&format!("{SSE}-aws-kms-key-id"), "e2e"));
    ok(store, &with_key(object("sse-c")));
    ok(store, &object("deleted"));
    put_in_parts(store, &format!("/{bucket}/one-part"), &[900]);
    for (resource, xml, _) in SETTINGS {
        ok(store, &document(&format!("/{bucket}?{resource}"), xml));
    }
    let resource = format!("arn:aws:s3:::{bucket}/denied");
    let deny = json!({"Effect": "Deny", "Principal": "*", "Action": "s3:GetObject", "Resource": resource});
    let policy = json!({"Version": "2012-10-17", "Statement": [deny]});
    ok(store, &object("denied"));
    ok(store, &put(&format!("/{bucket}?policy"), policy.to_string()));
}

/// Writes versions, a delete marker and locks. Returns the id of the version with a legal hold.
fn write_locked(store: &Store, bucket: &str) -> String {
    ok(store, &put(&format!("/{bucket}"), "").with("x-amz-bucket-object-lock-enabled", "true"));
    let path = format!("/{bucket}/doc");
    let held = ok(store, &put(&path, "old")).must("x-amz-version-id").to_owned();
    ok(store, &legal_hold(&format!("{path}?versionId={held}&legal-hold"), "ON"));
    ok(store, &tagging(&format!("{path}?versionId={held}&tagging"), "kept"));
    let retained = document(&path, "new").with("x-amz-object-lock-mode", "COMPLIANCE");
    ok(store, &retained.with(RETAIN_UNTIL, "2099-01-01T00:00:00Z"));
    ok(store, &put(&format!("/{bucket}/covered"), "covered"));
    ok(store, &delete(&format!("/{bucket}/covered")));
    held
}

/// Returns the root of the ledger's tree, and the proof of its first entry.
fn ledger_proof(store: &Store, round: &str) -> Value {
    let proof = json_of(&ok(store, &get(&format!("/-/ledger/{round}-ledger/verify/a?size=3"))));
    json!([proof["root"], proof["proof"]])
}

pub fn versions(store: &Store, bucket: &str) -> Value {
    // `Store::versions` does not wait for a failover.
    ok(store, &get(&format!("/{bucket}?versions")));
    json!(store.versions(bucket))
}

/// Adds the remote for which events stay queued.
pub fn add_paused_hook(store: &Store) {
    store.run("remote add hook http://127.0.0.1:1/");
    store.run("remote pause hook");
}

/// Writes the part of a round that is also in the backup, and returns its facts. The store needs
/// [`add_paused_hook`].
pub fn write_portable(store: &Store, round: &str) -> Value {
    write_plain(store, &format!("{round}-plain"));
    let held = write_locked(store, &format!("{round}-locked"));
    let user = store.new_key(&format!("user add {round}-reader --can read:{round}-plain"));
    ok(store, &put(&format!("/-/ledger/{round}-ledger?segment-size=2"), ""));
    for key in ["a", "b", "c"] {
        ok(store, &put(&format!("/-/ledger/{round}-ledger/{key}"), key));
    }
    ok(store, &put(&format!("/{round}-events"), ""));
    ok(store, &notification(&format!("{round}-events"), &[("hook", ALL_WRITES)]));
    ok(store, &put(&format!("/{round}-events/owed"), pattern(700)));
    json!({
        "held": held,
        "versions": versions(store, &format!("{round}-locked")),
        "access_key": user.0,
        "secret_key": user.1,
        "proof": ledger_proof(store, round),
    })
}

/// Writes what a backup omits, or could not compress, and adds to the round's facts.
pub fn write_rest(store: &Store, round: &str, facts: &mut Value) {
    ok(store, &put(&format!("/{round}-plain/large"), pattern(LARGE_BYTES)));
    put_in_parts(store, &format!("/{round}-plain/two-parts"), &[PART_BYTES, 900]);
    let (id, etags) = upload(store, &format!("/{round}-plain/unfinished"), &[40_000]);
    facts["upload"] = json!(id);
    facts["part_etag"] = json!(etags[0]);
    facts["checkpoint"] = json!(ok(store, &get(&format!("/-/ledger/{round}-ledger/checkpoint"))).text());
}

/// Deletes an object of each round, so that the WAL also covers a row of a run.
pub fn write_deletions(store: &Store) {
    for round in ROUNDS {
        ok(store, &delete(&format!("/{round}-plain/deleted")));
    }
}

fn check_plain(store: &Store, bucket: &str) {
    let object = |key: &str| get(&format!("/{bucket}/{key}"));
    for (key, bytes) in OBJECTS {
        let response = ok(store, &object(key)).expect_body(&pattern(bytes));
        assert_eq!(response.must("etag").trim_matches('"'), md5_hex(&pattern(bytes)));
    }
    let read = |request: &Request| ok(store, request).expect_body(&pattern(900));
    let described = read(&object("described").with("x-amz-checksum-mode", "ENABLED"));
    for (name, value) in HEADERS {
        assert_eq!(described.must(name), value);
    }
    assert_eq!(described.must("x-amz-checksum-sha256"), sha256_base64(900));
    assert_eq!(elements(&ok(store, &object("described?tagging")).text(), "Value"), ["b"]);
    assert_eq!(read(&object("sse-s3")).must(SSE), "AES256");
    assert_eq!(read(&object("sse-kms")).must(SSE), "aws:kms");
    read(&with_key(object("sse-c")));
    send(store, &object("sse-c")).expect(400);
    assert!(read(&object("one-part")).must("etag").ends_with("-1\""));
    for (resource, _, part) in SETTINGS {
        let setting = ok(store, &get(&format!("/{bucket}?{resource}"))).text();
        assert!(setting.contains(part), "{setting}");
    }
}

fn check_locked(store: &Store, bucket: &str, facts: &Value) {
    assert_eq!(versions(store, bucket), facts["versions"]);
    let current = ok(store, &get(&format!("/{bucket}/doc"))).expect_body(b"new");
    assert_eq!(current.must("x-amz-object-lock-mode"), "COMPLIANCE");
    assert!(current.must(RETAIN_UNTIL).starts_with("2099-01-01T"));
    let held = format!("/{bucket}/doc?versionId={}", text(facts, "held"));
    ok(store, &get(&held)).expect_body(b"old");
    assert_eq!(elements(&ok(store, &get(&format!("{held}&tagging"))).text(), "Value"), ["kept"]);
    send(store, &delete(&held)).expect(403);
    send(store, &get(&format!("/{bucket}/covered"))).expect_error(404, "NoSuchKey");
}

/// Checks what [`write_portable`] has written.
pub fn check_portable(store: &Store, round: &str, facts: &Value) {
    check_plain(store, &format!("{round}-plain"));
    check_locked(store, &format!("{round}-locked"), facts);
    let [access_key, secret] = ["access_key", "secret_key"].map(|name| &*text(facts, name).to_owned().leak());
    let by_user = |request: Request| send(store, &request.by(access_key, secret));
    by_user(get(&format!("/{round}-plain/empty"))).expect(200);
    by_user(get(&format!("/{round}-plain/denied"))).expect_error(403, "AccessDenied");
    by_user(put(&format!("/{round}-plain/new"), "")).expect_error(403, "AccessDenied");
    assert_eq!(ledger_proof(store, round), facts["proof"]);
    ok(store, &get(&format!("/-/ledger/{round}-ledger/c"))).expect_body(b"c");
}

/// Checks what [`write_rest`] and [`write_deletions`] have written.
pub fn check_rest(store: &Store, round: &str, facts: &Value) {
    let object = |key: &str| get(&format!("/{round}-plain/{key}"));
    ok(store, &object("large")).expect_body(&pattern(LARGE_BYTES));
    ok(store, &object("two-parts")).expect_body(&[pattern(PART_BYTES), pattern(900)].concat());
    ok(store, &object("two-parts?partNumber=2")).expect_body(&pattern(900));
    send(store, &object("deleted")).expect_error(404, "NoSuchKey");
    let listed = ok(store, &get(&format!("/{round}-plain?list-type=2"))).text();
    assert_eq!(
        elements(&listed, "Key").join(","),
        "denied,described,empty,extents,inline/é +,large,one-part,sse-c,sse-kms,sse-s3,two-parts"
    );
    let uploads = ok(store, &get(&format!("/{round}-plain?uploads"))).text();
    assert_eq!(elements(&uploads, "UploadId"), [text(facts, "upload")]);
    let checkpoint = ok(store, &get(&format!("/-/ledger/{round}-ledger/checkpoint"))).text();
    assert_eq!(checkpoint, text(facts, "checkpoint"), "the ledger signs with the same key");
}

/// Completes the upload that the fixture has in progress.
pub fn complete_upload(store: &Store, round: &str, facts: &Value) {
    let path = format!("/{round}-plain/unfinished");
    ok(store, &complete(&path, text(facts, "upload"), &[(1, text(facts, "part_etag"))]));
    ok(store, &get(&path)).expect_body(&pattern(40_000));
}
