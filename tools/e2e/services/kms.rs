//! Encryption contexts, and external keys in a real Vault and in moto's AWS KMS.

use std::{
    net::TcpStream,
    process::{Child, Command, Stdio},
};

use serde_json::Value;
use stria_http::base64;

use super::store::{ROOT, Store, document, json_of};
use crate::support::{
    client::*,
    server::{Ports, signal},
};

const CONTEXT: &str = "x-amz-server-side-encryption-context";
const KEY_ID: &str = "x-amz-server-side-encryption-aws-kms-key-id";

/// A key service that is killed on drop.
struct KeyService {
    process: Child,
    port: u16,
}

impl KeyService {
    /// Runs a command line in which `PORT` stands for a free port.
    fn start(line: &str) -> Self {
        let port = Ports::free().s3;
        let line = line.replace("PORT", &port.to_string());
        let (program, arguments) = line.split_once(' ').expect("arguments");
        let mut command = Command::new(program);
        command.args(arguments.split(' ')).stdout(Stdio::null()).stderr(Stdio::null());
        let service = Self { process: command.spawn().expect("the program is installed"), port };
        wait_for("the key service", || TcpStream::connect(("127.0.0.1", port)).ok());
        service
    }

    /// Sends an unsigned POST, and repeats it until the service is ready to accept it.
    fn post(&self, path: &str, headers: &[(&str, &str)], body: &str) -> Response {
        let request =
            headers.iter().fold(post(path, body), |request, (name, value)| request.with(name, value));
        wait_for("the key service's consent", || {
            let (head, body) = request.unsigned_parts();
            let mut connection = Connection::open_to(self.port);
            connection.write(&[head, body].concat());
            Some(connection.response("POST")).filter(|response| response.status < 300)
        })
    }
}

impl Drop for KeyService {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn under(key: &str, request: Request) -> Request {
    request.with("x-amz-server-side-encryption", "aws:kms").with(KEY_ID, key)
}

fn until(store: &Store, target: &str, status: u16) -> Response {
    wait_for("the status", || Some(store.send(get(target))).filter(|response| response.status == status))
}

#[test]
fn an_encryption_context_is_validated_and_returned_to_its_writer() {
    let (bucket, encoded) = (bucket("kms-context"), |json: &str| base64::encode(json.as_bytes()));
    let write = |json| under("aws/s3", put(&format!("{bucket}/k"), "text")).with(CONTEXT, &encoded(json));
    let written = write(r#"{ "b": "2", "a": "1" }"#).expect(200);
    assert_eq!(written.must(CONTEXT), encoded(r#"{"a":"1","b":"2"}"#));
    assert_eq!(get(&format!("{bucket}/k")).expect(200).expect_body(b"text").header(CONTEXT), None);
    for wrong in [r#"{"a": 1}"#, "[]", "text", &format!(r#"{{"a": "{}"}}"#, "x".repeat(2048))] {
        write(wrong).expect_error(400, "InvalidArgument");
    }
}

#[test]
fn a_key_needs_a_key_service_that_responds() {
    let store = Store::start(&[]);
    store.run("remote add hook http://127.0.0.1:1/");
    store.run("remote add vault vault+http://127.0.0.1:1/transit --secret token");
    let error = |line| store.try_run(ROOT, line).expect_err("it fails");
    assert!(error("kms add a --remote hook --key k").contains("not a key service"));
    assert!(error("kms add a --remote vault --key k").contains("Cannot use the key k"));
    assert!(error("kms rotate a").contains("no external key named a"));
    assert_eq!(store.json("kms status")["keys"], Value::Array(Vec::new()));
}

#[test]
#[ignore = "needs the program vault"]
fn vault_decides_whether_objects_are_readable() {
    let vault = KeyService::start(
        "vault server -dev -dev-no-store-token -dev-root-token-id=token -dev-listen-address=127.0.0.1:PORT",
    );
    let call =
        |path: &str, body: &str| vault.post(&format!("/v1/{path}"), &[("x-vault-token", "token")], body);
    call("sys/mounts/transit", r#"{"type": "transit"}"#);
    call("transit/keys/master", "{}");
    let mut store = Store::start(&["--kms-cache", "1s"]);
    store.run(&format!("remote add vault vault+http://127.0.0.1:{}/transit --secret token", vault.port));
    store.run("remote test vault");
    store.run("kms add finance --remote vault --key master");
    assert!(store.try_run(ROOT, "kms add finance --remote vault --key master").is_err());
    assert!(store.try_run(ROOT, "remote remove vault --force").is_err());

    ["source", "copy"].into_iter().for_each(|bucket| store.create_versioned(bucket));
    let rule = "<ReplicationConfiguration><Role>arn:aws:iam::111122223333:role/r</Role><Rule><Status>Enabled</Status><Prefix></Prefix>\
        <SourceSelectionCriteria><SseKmsEncryptedObjects><Status>Enabled</Status></SseKmsEncryptedObjects>\
        </SourceSelectionCriteria><Destination><Bucket>arn:aws:s3:::copy</Bucket><EncryptionConfiguration>\
        <ReplicaKmsKeyID>finance</ReplicaKmsKeyID></EncryptionConfiguration></Destination></Rule>\
        </ReplicationConfiguration>";
    store.ok(document("/source?replication", rule));
    store.ok(under("finance", put("/source/old", "old")).with(CONTEXT, &base64::encode(br#"{"a":"1"}"#)));
    store.ok(put("/source/plain", "plain"));
    assert_eq!(store.json("kms rotate finance")["keys"][0]["versions"][1]["active"], true);
    let parts = store.upload_in_parts(under("finance", post("/source/parts?uploads", "")));
    store.drain();
    store.restart();
    for bucket in ["source", "copy"] {
        assert_eq!(store.ok(get(&format!("/{bucket}/old"))).expect_body(b"old").must(KEY_ID), "finance");
        store.ok(get(&format!("/{bucket}/parts"))).expect_body(&parts);
    }

    call("transit/keys/master/rotate", "{}");
    call("transit/keys/master/config", r#"{"min_decryption_version": 2}"#);
    for target in ["/source/old", "/source/parts", "/copy/old"] {
        until(&store, target, 403).expect_error(403, "AccessDenied");
    }
    store.ok(get("/source/plain"));
    call("transit/keys/master/config", r#"{"min_decryption_version": 1}"#);
    until(&store, "/source/old", 200).expect_body(b"old");

    signal(vault.process.id(), "KILL");
    until(&store, "/source/old", 503);
    store.ok(get("/source/plain"));
}

#[test]
#[ignore = "needs the program moto_server"]
fn keys_in_aws_kms_survive_a_restart_and_end_with_their_service() {
    let moto = KeyService::start("moto_server --host 127.0.0.1 --port PORT");
    let headers = [
        ("authorization", "AWS4-HMAC-SHA256 Credential=key/20260101/us-east-1/kms/aws4_request"),
        ("content-type", "application/x-amz-json-1.1"),
        ("x-amz-target", "TrentService.CreateKey"),
    ];
    let created = json_of(&moto.post("/", &headers, "{}"));
    let mut store = Store::start(&["--kms-cache", "1s"]);
    store.run(&format!("remote add aws kms+http://127.0.0.1:{} --user key --secret secret", moto.port));
    store.run("remote test aws");
    let unknown =
        store.try_run(ROOT, "kms add finance --remote aws --key alias/unknown").expect_err("no such key");
    assert!(unknown.contains("NotFoundException"), "{unknown}");
    store.run(&format!(
        "kms add finance --remote aws --key {}",
        created["KeyMetadata"]["KeyId"].as_str().expect("an id")
    ));
    store.ok(put("/books", ""));
    store.ok(under("finance", put("/books/k", "text")));
    store.restart();
    store.ok(get("/books/k")).expect_body(b"text");
    drop(moto);
    until(&store, "/books/k", 503);
}
