//! Atomic batches of puts and deletes.

use serde_json::{Value, json};
use stria_harness::{
    iam::{Key, do_all},
    server::{Server, topology},
    *,
};

fn batch(bucket: &str, writes: Value) -> Request {
    post(&format!("/{bucket}?batch"), json!({ "writes": writes }).to_string())
}

/// Returns a put of the text `one`.
fn put_one(key: &str, headers: Value) -> Value {
    json!({ "method": "PUT", "key": key, "body": "b25l", "headers": headers })
}

fn start() -> (tempfile::TempDir, Server) {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start_in(topology(), folder.path(), &[]);
    put("/atomic", "").with("x-stria-pgs", "1").send_to(server.ports.s3).expect(200);
    (folder, server)
}

#[test]
fn a_batch_makes_all_its_writes_or_none() {
    let (_folder, server) = start();
    let port = server.ports.s3;
    let old = put("/atomic/old", "old").send_to(port).expect(200).must("etag").to_owned();
    let moving = |etag: &str| {
        let new = put_one("new", json!({ "If-None-Match": "*", "x-amz-meta-from": "old" }));
        let writes = json!([new, { "method": "DELETE", "key": "old", "headers": { "if-match": etag } }]);
        batch("atomic", writes).with("x-amz-server-side-encryption", "AES256").send_to(port)
    };
    let refused = moving(&md5_hex(b"other")).expect_error(412, "PreconditionFailed");
    assert_eq!(refused.element("Key").as_deref(), Some("old"));
    assert_eq!(["/atomic/old", "/atomic/new"].map(|key| get(key).send_to(port).status), [200, 404]);

    let done: Value = serde_json::from_str(&moving(&old).expect(200).text()).expect("JSON");
    let new = get("/atomic/new").send_to(port).expect(200);
    assert_eq!((new.text(), new.must("x-amz-meta-from")), ("one".to_owned(), "old"));
    assert_eq!(new.must("x-amz-server-side-encryption"), "AES256");
    assert_eq!(done["writes"][0]["etag"], new.must("etag"));
    get("/atomic/old").send_to(port).expect(404);
}

#[test]
fn one_forbidden_key_fails_the_whole_batch() {
    let (_folder, server) = start();
    let port = server.ports.s3;
    do_all(port, &["Action=CreateUser&UserName=ann"]);
    let ann = Key::of(port, "ann");
    let write = |keys: &[&str]| {
        ann.send(port, batch("atomic", keys.iter().map(|key| put_one(key, json!({}))).collect()))
    };
    write(&["ann/1"]).expect_error(403, "AccessDenied");
    let statement = json!({ "Effect": "Allow", "Principal": "*", "Action": "s3:PutObject", "Resource": "arn:aws:s3:::atomic/ann/*" });
    delete("/atomic?publicAccessBlock").send_to(port).expect(204);
    put("/atomic?policy", json!({ "Statement": [statement] }).to_string()).send_to(port).expect(204);
    write(&["ann/1", "bob/1"]).expect_error(403, "AccessDenied");
    get("/atomic/ann/1").send_to(port).expect(404);
    write(&["ann/1", "ann/2"]).expect(200);
    ann.send(port, batch("atomic", json!([{ "method": "DELETE", "key": "ann/1" }])))
        .expect_error(403, "AccessDenied");
}

#[test]
fn batches_that_cannot_be_atomic_are_refused() {
    let (_folder, server) = start();
    let (port, plain) = (server.ports.s3, || put_one("key", json!({})));
    put("/odd", "").with("x-stria-pgs", "3").send_to(port).expect_error(400, "InvalidArgument");
    put("/spread", "").send_to(port).expect(200);
    let many: Value = (0..101).map(|key| put_one(&key.to_string(), json!({}))).collect();
    let large = json!({ "method": "PUT", "key": "key", "body": "AAAA".repeat(11_000) });
    for (request, code) in [
        (batch("spread", json!([plain()])), "InvalidRequest"),
        (batch("atomic", json!([])), "InvalidRequest"),
        (batch("atomic", json!([plain(), plain()])), "InvalidRequest"),
        (batch("atomic", json!([plain()])).with("x-amz-tagging", "a=b"), "InvalidRequest"),
        (batch("atomic", many), "InvalidRequest"),
        (batch("atomic", json!([{ "method": "GET", "key": "key" }])), "InvalidRequest"),
        (batch("atomic", json!([large])), "EntityTooLarge"),
        (batch("atomic", json!([put_one("key", json!({ "authorization": "x" }))])), "InvalidArgument"),
        (
            batch(
                "atomic",
                json!([put_one("key", json!({ "x-amz-meta-a": "b\r\nx-amz-acl: public-read" }))]),
            ),
            "InvalidArgument",
        ),
    ] {
        request.send_to(port).expect_error(400, code);
    }
    get("/atomic/key").send_to(port).expect(404);
}
