//! Encryption contexts, rewrapping, and external keys in a real Vault and in moto's AWS KMS.

use std::{
    fs,
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    thread,
};

use serde_json::Value;
use stria_api::{client::ApiClient, routes::ListJobs, server::REWRAP_JOB};
use stria_harness::{
    drives::DriveServer,
    external::ExternalServer,
    hosts::{Hosts, drive_status},
    server::{metric, read_root_keys, signal, write_root_keys},
    store::{ROOT, Store, document, json_of},
    *,
};
use stria_http::base64;

const CONTEXT: &str = "x-amz-server-side-encryption-context";
const KEY_ID: &str = "x-amz-server-side-encryption-aws-kms-key-id";
const FINANCE_BY_DEFAULT: &str = "<ServerSideEncryptionConfiguration><Rule>\
    <ApplyServerSideEncryptionByDefault><SSEAlgorithm>aws:kms</SSEAlgorithm>\
    <KMSMasterKeyID>finance</KMSMasterKeyID>\
    </ApplyServerSideEncryptionByDefault></Rule></ServerSideEncryptionConfiguration>";

pub(super) fn under(key: &str, request: Request) -> Request {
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
    store.run("remote add vault vault+http://127.0.0.1:1/transit --remote-secret-key token");
    let error = |line| store.try_run(ROOT, line).expect_err("it fails");
    assert!(error("kms add a --remote hook --key k").contains("not a key service"));
    assert!(error("kms add a --remote vault --key k").contains("Cannot use the key k"));
    assert!(error("kms rotate a").contains("no external key named a"));
    assert_eq!(store.json("kms list")["keys"][0]["name"], "root");
}

/// Starts a Vault, and a store with the key `finance` in it.
pub(super) fn store_with_vault() -> (ExternalServer, Store) {
    with_vault(Store::start(&["--kms-cache", "1s"]))
}

pub(super) fn with_vault(store: Store) -> (ExternalServer, Store) {
    let vault = ExternalServer::start(
        "vault server -dev -dev-no-store-token -dev-root-token-id=token -dev-listen-address=127.0.0.1:PORT",
    );
    let call =
        |path: &str, body: &str| vault.post(&format!("/v1/{path}"), &[("x-vault-token", "token")], body);
    call("sys/mounts/transit", r#"{"type": "transit"}"#);
    call("transit/keys/master", "{}");
    add_finance_key(&store, &vault);
    (vault, store)
}

pub(super) fn add_finance_key(store: &Store, vault: &ExternalServer) {
    store.run(&format!(
        "remote add vault vault+http://127.0.0.1:{}/transit --remote-secret-key token",
        vault.port
    ));
    store.run("remote test vault");
    store.run("kms add finance --remote vault --key master");
}

#[test]
#[ignore = "needs the program vault"]
fn an_account_uses_an_external_key_only_while_it_is_given_to_it() {
    let (_vault, store) = store_with_vault();
    let tenant = store.new_key("account add tenant");
    let send = |request: Request| store.send(request.by(tenant.0, tenant.1));
    send(put("/theirs", "")).expect(200);
    send(under("finance", put("/theirs/k", "text"))).expect_error(403, "AccessDenied");
    store.run("kms add finance --remote vault --key master --account tenant");
    assert!(store.run("kms list").contains("tenant"));
    send(under("finance", put("/theirs/k", "text"))).expect(200);
    store.new_key("account add other");
    let granted = store.run("kms add finance --remote vault --key master --account other");
    assert!(granted.contains("tenant") && granted.contains("other"), "{granted}");
    store.run("kms add finance --remote vault --key master --revoke tenant");
    send(under("alias/finance", put("/theirs/k", "other"))).expect_error(403, "AccessDenied");
    send(get("/theirs/k")).expect(200).expect_body(b"text");
}

/// Regression: a rotation then put the versions of one key into two services.
#[test]
#[ignore = "needs the program vault"]
fn the_remote_of_a_key_accepts_only_settings_that_decrypt_it() {
    let (vault, store) = store_with_vault();
    let call =
        |path: &str, body: &str| vault.post(&format!("/v1/{path}"), &[("x-vault-token", "token")], body);
    let point_at = |host: &str, mount: &str, token: &str| {
        let url = format!("vault+http://{host}:{}/{mount}", vault.port);
        store.try_run(ROOT, &format!("remote add vault {url} --remote-secret-key {token}"))
    };
    store.ok(put("/docs", ""));
    store.ok(under("finance", put("/docs/k", "text")));
    call("sys/mounts/other", r#"{"type": "transit"}"#);
    call("other/keys/master", "{}");
    for (mount, token) in [("other", "token"), ("transit", "wrong")] {
        let refusal = point_at("127.0.0.1", mount, token).expect_err("it cannot decrypt the key");
        assert!(refusal.contains("of the key finance"), "{refusal}");
    }
    point_at("localhost", "transit", "token").expect("it is the same service");
    store.ok(get("/docs/k")).expect_body(b"text");

    // The first version is revoked, which must not prevent the renewal of the token.
    call("transit/keys/master/rotate", "{}");
    store.run("kms rotate finance");
    call("transit/keys/master/config", r#"{"min_decryption_version": 2}"#);
    call("auth/token/create", r#"{"id": "renewed"}"#);
    point_at("localhost", "transit", "renewed").expect("it decrypts as much as before");
    point_at("127.0.0.1", "transit", "renewed").expect_err("another address must decrypt every version");
}

#[test]
#[ignore = "needs the program vault"]
fn an_idle_store_keeps_its_vault_token_alive() {
    let (vault, store) = store_with_vault();
    let call =
        |path: &str, body: &str| vault.post(&format!("/v1/{path}"), &[("x-vault-token", "token")], body);
    call("sys/policy/stria", r#"{"policy": "path \"transit/*\" { capabilities = [\"update\"] }"}"#);
    let create = |period: &str| {
        let request = format!(r#"{{"policies": ["stria"], "period": "{period}"}}"#);
        json_of(&call("auth/token/create", &request))["auth"]["client_token"].as_str().unwrap().to_owned()
    };
    store.ok(put("/docs", ""));
    store.ok(under("finance", put("/docs/k", "text")));
    // Without renewals, the first token would expire before the second.
    let (renewed, neglected) = (create("10s"), create("12s"));
    store.run(&format!(
        "remote add vault vault+http://127.0.0.1:{}/transit --remote-secret-key {renewed}",
        vault.port
    ));
    let body = format!(r#"{{"token": "{neglected}"}}"#);
    wait_for("the token's expiry", || {
        let lookup = post("/v1/auth/token/lookup", body.as_str()).with("x-vault-token", "token");
        (vault.send(&lookup).status == 403).then_some(())
    });
    store.ok(get("/docs/k")).expect_body(b"text");
    assert!((1..=10).contains(&metric(&store.setup, "stria_remote_token_ttl_seconds", "vault")));
}

#[test]
#[ignore = "needs the program vault"]
fn vault_decides_whether_objects_are_readable() {
    let (vault, mut store) = store_with_vault();
    let call =
        |path: &str, body: &str| vault.post(&format!("/v1/{path}"), &[("x-vault-token", "token")], body);
    assert!(store.try_run(ROOT, "kms add finance --remote vault --key other").is_err());
    let error = store.try_run(ROOT, "remote remove vault --force --yes").expect_err("it holds a key");
    assert!(error.contains("stria kms remove") && !error.contains("--force"), "{error}");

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
        assert!(
            store
                .ok(get(&format!("/{bucket}/old")))
                .expect_body(b"old")
                .must(KEY_ID)
                .ends_with(":key/finance")
        );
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

    signal(vault.process.pid(), "KILL");
    until(&store, "/source/old", 503);
    let status = store.command(ROOT, "status").output().expect("it runs");
    assert!(String::from_utf8_lossy(&status.stdout).contains("stria remote test vault"), "{status:?}");
    store.ok(get("/source/plain"));
}

#[test]
#[ignore = "needs the program moto_server"]
fn keys_in_aws_kms_survive_a_restart_and_end_with_their_service() {
    let moto = ExternalServer::start("moto_server --host 127.0.0.1 --port PORT");
    let headers = [
        ("authorization", "AWS4-HMAC-SHA256 Credential=key/20260101/us-east-1/kms/aws4_request"),
        ("content-type", "application/x-amz-json-1.1"),
        ("x-amz-target", "TrentService.CreateKey"),
    ];
    let created = json_of(&moto.post("/", &headers, "{}"));
    let mut store = Store::start(&["--kms-cache", "1s"]);
    store.run(&format!(
        "remote add aws kms+http://127.0.0.1:{} --remote-access-key key --remote-secret-key secret",
        moto.port
    ));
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

/// The id and the number of rows of each version of a key.
fn versions(store: &Store, name: &str) -> Vec<(String, u64)> {
    let status = store.json("kms list");
    let key =
        status["keys"].as_array().expect("a list").iter().find(|key| key["name"] == name).expect("the key");
    let describe =
        |it: &Value| (it["id"].as_str().expect("an id").to_owned(), it["rows"].as_u64().expect("a count"));
    key["versions"].as_array().expect("a list").iter().map(describe).collect()
}

fn sse_s3(request: Request) -> Request {
    request.with("x-amz-server-side-encryption", "AES256")
}

#[test]
fn old_root_key_can_be_removed_after_a_rewrap() {
    let mut store = Store::start(&[]);
    store.ok(put("/plain", ""));
    store.create_versioned("versioned");
    store.run("user add ann");
    store.run("remote add hook http://127.0.0.1:1/ --remote-secret-key s");
    store.run("ledger add books");
    let ledgers: serde_json::Value = serde_json::from_str(&store.run("ledger list --json")).expect("JSON");
    assert_eq!(ledgers, serde_json::json!([{"name": "books", "entries": 0, "bytes": 0, "frozen": false}]));
    let key = store.new_key("key add --user ann");
    let objects =
        [("/plain/small", body(100, 1)), ("/plain/large", body(200_000, 2)), ("/versioned/k", body(100, 3))];
    objects.iter().for_each(|(target, data)| drop(store.ok(sse_s3(put(target, data.clone())))));
    let parts = store.upload_in_parts(under("aws/s3", post("/versioned/parts?uploads", "")));
    let upload = store.ok(sse_s3(post("/plain/open?uploads", ""))).element("UploadId").expect("an id");
    let etag =
        store.ok(put(&format!("/plain/open?partNumber=1&uploadId={upload}"), "part")).must("etag").to_owned();
    let early = store.ok(sse_s3(post("/plain/early?uploads", ""))).element("UploadId").expect("an id");
    store.ok(put(&format!("/plain/early?partNumber=1&uploadId={early}"), "part"));
    let error = |store: &Store, line: &str| store.try_run(ROOT, line).expect_err("it fails");
    assert!(error(&store, "kms rotate --root").contains("no new root key"));

    let new_line = format!("{}\n", "5a".repeat(32));
    write_root_keys(&store.setup, &(read_root_keys(&store.setup) + &new_line));
    store.restart();
    let [(old, rows), (new, 0)] = &versions(&store, "root")[..] else { panic!("two root keys") };
    assert_eq!(*rows, 14, "4 versions, 4 parts, 2 uploads and 4 secrets");
    store.run("kms rotate --root");
    let listed = store.ok(get(&format!("/plain/early?uploadId={early}"))).element("ETag").expect("an ETag");
    store.ok(stria_harness::multipart::complete("/plain/early", &early, &[(1, &listed)]));
    assert!(error(&store, &format!("kms retire root {old} --yes")).contains("rewrap"));
    assert_eq!(store.json("kms rewrap")["rows"], 10);
    assert_eq!(versions(&store, "root"), [(old.clone(), 0), (new.clone(), 14)]);
    assert!(error(&store, &format!("kms retire root {new} --yes")).contains("active"));
    assert!(error(&store, &format!("kms retire root {old}")).contains("stays in the key file"));
    assert!(error(&store, "kms retire finance 9f2c41d7").contains("destroys version 9f2c41d7"));
    store.run(&format!("kms retire root {old} --yes"));

    // An operator puts the retired key back at the end, to read an old backup.
    let old_lines = read_root_keys(&store.setup).replace(&new_line, "");
    write_root_keys(&store.setup, &format!("{new_line}{old_lines}"));
    store.restart();
    store.ok(sse_s3(put("/plain/later", "")));
    assert!(error(&store, "kms rotate --root").contains("no new root key"));
    let backup = store.json(&format!("backup add {}", store.folder.path().join("backups").display()));
    assert_eq!(backup["root_keys"], serde_json::json!([new]), "no backup needs a retired key");

    write_root_keys(&store.setup, &new_line);
    store.restart();
    store.ok(stria_harness::multipart::complete("/plain/open", &upload, &[(1, &etag)]));
    for (target, data) in
        objects.into_iter().chain([("/versioned/parts", parts), ("/plain/open", "part".into())])
    {
        store.ok(get(target)).expect_body(&data);
    }
    store.send(get("/plain/small").by(key.0, key.1)).expect_error(403, "AccessDenied");
    store.ok(get("/-/ledger/books/checkpoint"));
    assert_eq!(store.json("remote list")["remotes"][0]["state"], "unknown");
}

#[test]
#[ignore = "needs the program vault"]
fn a_revoked_key_holds_up_only_its_own_rewrap() {
    let (vault, store) = store_with_vault();
    let call =
        |path: &str, body: &str| vault.post(&format!("/v1/{path}"), &[("x-vault-token", "token")], body);
    call("transit/keys/second", "{}");
    store.run("kms add staff --remote vault --key second");
    for name in ["finance", "staff"] {
        store.ok(put(&format!("/{name}"), ""));
        store.ok(under(name, put(&format!("/{name}/k"), name)));
        store.run(&format!("kms rotate {name}"));
    }
    call("transit/keys/master/rotate", "{}");
    call("transit/keys/master/config", r#"{"min_decryption_version": 2}"#);
    until(&store, "/finance/k", 403);

    let [revoked, other] = ["finance", "staff"].map(|name| versions(&store, name).remove(0).0);
    let error = store.try_run(ROOT, "kms rewrap").expect_err("one version fails");
    assert!(error.contains(&format!("{revoked} in the bucket finance")), "{error}");
    assert!(store.try_run(ROOT, &format!("kms retire finance {revoked} --yes")).is_err());
    store.run(&format!("kms retire staff {other} --yes"));
    store.ok(get("/staff/k")).expect_body(b"staff");
}

#[test]
#[ignore = "needs the program vault"]
fn an_external_key_is_removed_only_when_nothing_uses_it() {
    let (_vault, mut store) = store_with_vault();
    let refusal = |store: &Store| store.try_run(ROOT, "kms remove finance --yes").expect_err("it is in use");
    store.ok(put("/docs", ""));
    store.ok(under("finance", put("/docs/old", "old")));
    store.run("kms rotate finance");
    assert!(refusal(&store).contains("noncurrent versions or uploads in the bucket docs"));
    assert!(store.try_run(ROOT, "kms remove unknown").expect_err("no key").contains("no external key"));
    store.ok(get("/docs/old")).expect_body(b"old");
    store.ok(delete("/docs/old"));

    let upload =
        store.ok(under("finance", post("/docs/new?uploads", ""))).element("UploadId").expect("an id");
    assert!(refusal(&store).contains("in the bucket docs"));
    store.ok(delete(&format!("/docs/new?uploadId={upload}")));

    store.ok(document("/docs?encryption", FINANCE_BY_DEFAULT));
    assert!(refusal(&store).contains("default key"));
    store.ok(delete("/docs?encryption"));

    store.run("kms remove finance --yes");
    store.restart();
    assert_eq!(store.json("kms list")["keys"].as_array().map(Vec::len), Some(1));
    store.send(under("finance", put("/docs/late", ""))).expect(400);
    store.run("remote remove vault");
}

#[test]
#[ignore = "needs the program vault"]
fn an_interrupted_removal_is_reported_and_a_refused_one_lifts_its_fence() {
    let (_vault, mut store) = store_with_vault();
    // Each bucket makes the scans longer.
    (0..60).for_each(|nth| drop(store.ok(put(&format!("/docs-{nth}"), ""))));
    let admin = ApiClient::unsigned(store.setup.admin);
    let is_fenced =
        || admin.call::<ListJobs>(&[]).is_ok_and(|list| list.jobs.iter().any(|job| job.name == REWRAP_JOB));
    // The removal may finish before the server is killed.
    wait_for("an interrupted removal", || {
        store.run("kms add finance --remote vault --key master");
        let mut removal = store.command(ROOT, "kms remove finance --yes").spawn().expect("it runs");
        while !is_fenced() && removal.try_wait().expect("a status").is_none() {}
        store.kill();
        removal.kill().expect("it ends");
        removal.wait().expect("a status");
        store.restart();
        is_fenced().then_some(())
    });
    let names_remedy = || {
        let status = store.command(ROOT, "status").output().expect("it runs");
        String::from_utf8_lossy(&status.stdout).contains("stria kms rewrap")
    };
    wait_for("the warning", || names_remedy().then_some(()));

    store.ok(document("/docs-0?encryption", FINANCE_BY_DEFAULT));
    let refusal = store.try_run(ROOT, "kms remove finance --yes").expect_err("it is in use");
    assert!(refusal.contains("default key"), "{refusal}");
    wait_for("a write", || (store.send(put("/docs-0/k", "text")).status == 200).then_some(()));
    wait_for("the end of the warning", || (!names_remedy()).then_some(()));
}

#[test]
fn update_object_encryption_changes_only_the_key() {
    let store = Store::start(&["--kms-key", "finance"]);
    let update = |target: &str, key: &str| {
        let kms = format!("<SSE-KMS><KMSKeyArn>{key}</KMSKeyArn></SSE-KMS>");
        store.send(document(
            &format!("{target}?encryption"),
            &format!("<ObjectEncryption>{kms}</ObjectEncryption>"),
        ))
    };
    store.create_versioned("books");
    let data = store.upload_in_parts(sse_s3(post("/books/parts?uploads", "")));
    store.ok(put("/books/plain", "text"));
    let before = store.versions("books");
    update("/books/plain", "finance").expect_error(400, "InvalidRequest");
    update("/books/parts", "unknown").expect_error(400, "KMS.NotFoundException");
    update("/books/parts", "finance").expect(200);
    assert!(store.ok(get("/books/parts")).expect_body(&data).must(KEY_ID).ends_with(":key/finance"));
    assert_eq!(store.versions("books"), before);
}

#[test]
#[ignore = "needs the program vault"]
fn rotation_under_load_leaves_every_object_readable() {
    let (_vault, mut store) = store_with_vault();
    store.create_versioned("books");
    let content = |number: u64| body(1 + number as usize * 7919 % 60_000, number);
    // A write that began under the first version, and ends after that is retired.
    let (head, slow_body) =
        under("finance", put("/books/slow", body(3_000_000, 1))).with("expect", "100-continue").parts();
    let mut slow = Connection::open_to(store.ports.s3);
    slow.write(&head);
    slow.response("PUT").expect(100);
    let mut sent = 50_000;
    slow.write(&slow_body[..sent]);
    let (is_over, port) = (AtomicBool::new(false), store.ports.s3);
    let write = |first: u64| {
        let is_acknowledged = |number: &u64| {
            let status =
                under("finance", put(&format!("/books/{number}"), content(*number))).send_to(port).status;
            assert!([200, 503].contains(&status), "{status}");
            status == 200
        };
        Vec::from_iter(
            (first..1 << 20).step_by(4).take_while(|_| !is_over.load(SeqCst)).filter(is_acknowledged),
        )
    };
    let written = thread::scope(|scope| {
        let writers = [0, 1, 2, 3].map(|first| scope.spawn(move || write(first)));
        // The slow client stays above the lowest rate that the server accepts, however long this
        // takes.
        scope.spawn(|| {
            for piece in
                slow_body[sent..slow_body.len() - 1].chunks(100).take_while(|_| !is_over.load(SeqCst))
            {
                slow.write(piece);
                sent += piece.len();
                thread::sleep(std::time::Duration::from_millis(20));
            }
        });
        for _ in 0..5 {
            let old =
                wait_for("rows", || versions(&store, "finance").pop().filter(|(_, rows)| *rows > 100)).0;
            store.run("kms rotate finance");
            store.run("kms rewrap");
            store.run(&format!("kms retire finance {old} --yes"));
        }
        is_over.store(true, SeqCst);
        writers.map(|writer| writer.join().expect("it ends")).concat()
    });
    slow.write(&slow_body[sent..]);
    slow.response("PUT").expect_error(503, "SlowDown");
    store.restart();
    assert_eq!(versions(&store, "finance").len(), 1);
    written
        .into_iter()
        .for_each(|number| drop(store.ok(get(&format!("/books/{number}"))).expect_body(&content(number))));
}

#[test]
#[ignore = "needs the program vault"]
fn replica_that_missed_a_rewrap_serves_every_object_after_the_retirement() {
    let hosts = Hosts::new();
    let (first, two, three) = thread::scope(|scope| {
        let hosts = &hosts;
        let [two, three] = [2, 3].map(|id| scope.spawn(move || hosts.start(id)));
        let first = Store::start(&hosts.flags(1).each_ref().map(String::as_str));
        (first, two.join().expect("a host"), three.join().expect("a host"))
    });
    let (_vault, mut store) = with_vault(first);
    store.create_versioned("books");
    let content = |number: u64| body(1 + number as usize * 7919 % 200_000, number);
    let write = |number: &u64| {
        let request = under("finance", put(&format!("/books/{number}"), content(*number)));
        let status = request.send_to(two.ports.s3).status;
        assert!([200, 503].contains(&status), "{status}");
        status == 200
    };
    let mut written = Vec::from_iter((0..200).filter(write));
    let (is_over, mut three) = (AtomicBool::new(false), Some(three));
    thread::scope(|scope| {
        let writer =
            scope.spawn(|| Vec::from_iter((200..5_000).take_while(|_| !is_over.load(SeqCst)).filter(write)));
        let retry = |line: &str| wait_for(line, || store.try_run(ROOT, line).ok());
        for round in 0..2 {
            let old = versions(&store, "finance").pop().expect("a version").0;
            store.run("kms rotate finance");
            // The host is killed between the rotation and the second rewrap.
            drop(three.take_if(|_| round == 1));
            retry("kms rewrap");
            retry(&format!("kms retire finance {old} --yes"));
        }
        is_over.store(true, SeqCst);
        written.extend(writer.join().expect("it ends"));
    });
    let three = hosts.start(3);
    wait_for("the host's recovery", || {
        let status = drive_status(3, &two);
        (status["is_up"] == true && status["pgs_backfilling"] == 0).then_some(())
    });
    assert_eq!(versions(&store, "finance").len(), 1);
    store.kill();
    for number in written {
        let read = || Some(get(&format!("/books/{number}")).send_to(three.ports.s3));
        let response = wait_for("the failover", || read().filter(|response| response.status != 503));
        response.expect(200).expect_body(&content(number));
    }
}

#[test]
#[ignore = "slow: restarts several drives"]
fn a_start_warns_until_the_drives_reveal_no_root_key() {
    let restart_and_count_warnings = |server: &mut DriveServer| {
        server.stop();
        server.restart();
        ["still has a file of root keys", "can be derived"].map(|text| server.log().matches(text).count())
    };
    let mut server = DriveServer::start(2, &["--pg-count=8"]);
    server.send(&put("/docs", "")).expect(200);
    server.send(&put("/docs/k", "secret").with("x-amz-server-side-encryption", "AES256")).expect(200);
    assert_eq!(restart_and_count_warnings(&mut server), [0, 0], "the keys are meant to be on the drives");
    let listed: Value =
        serde_json::from_str(&server.run(&["kms", "list", "--json"]).expect("keys")).expect("JSON");
    let derived = listed["keys"][0]["versions"][0]["id"].as_str().expect("the first root key");

    let elsewhere = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&elsewhere, read_root_keys(&server.setup) + &"5a".repeat(32)).expect("written");
    server.setup.flags.push(format!("--encryption-keys={}", elsewhere.path().display()));
    assert_eq!(restart_and_count_warnings(&mut server), [2, 2]);
    for drive in server.setup.drives() {
        fs::remove_file(drive.join("encryption.keys")).expect("each drive has a copy");
    }
    assert_eq!(restart_and_count_warnings(&mut server), [0, 2]);

    for command in ["kms rotate --root", "kms rewrap", &format!("kms retire root {derived} --yes")] {
        wait_for(command, || server.run(&Vec::from_iter(command.split(' '))).ok());
    }
    assert_eq!(restart_and_count_warnings(&mut server), [0, 0]);
    server.send(&get("/docs/k")).expect(200).expect_body(b"secret");
}
