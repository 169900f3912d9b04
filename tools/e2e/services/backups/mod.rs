//! Backups into a repository and their restore: under load, incrementally, and after damage.

mod objects;
mod packs;
mod protection;
mod snapshot;
mod tiers;

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    thread,
};

use serde_json::Value;
use stria_harness::{
    drives::DriveServer,
    iam::Key,
    multipart::{PART_BYTES, complete},
    scripted::{response, serve},
    server,
    store::{ROOT, Store, document, enable_versioning, json_of, legal_hold, tagging},
    volumes::{flip_at, places},
    webhook::{ALL_WRITES, Webhook, notification},
    *,
};

use super::replication::linked_pair;
use crate::s3::encryption::{with_key, with_other};

/// The sizes of the objects that the load writes: empty, inline, in extents, and erasure coded.
const SIZES: [usize; 8] = [0, 1, 900, 20_000, 32_769, 200_000, 77, (1 << 20) + 5];
const WRITERS: u64 = 3;

/// Returns the command `stria LINE` for the server at `port`. An S3 repository has the operator's
/// credentials, unless the environment names others.
fn command(port: u16, key: Key, line: &str) -> Command {
    let mut command = server::stria_command();
    command
        .args(line.split(' '))
        .args((!line.starts_with("ledger")).then_some("--json"))
        .env("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{port}"));
    command.env("AWS_ACCESS_KEY_ID", key.0).env("AWS_SECRET_ACCESS_KEY", key.1);
    if std::env::var("REMOTE_ACCESS_KEY").is_err() {
        command.env("REMOTE_ACCESS_KEY", ROOT.0).env("REMOTE_SECRET_KEY", ROOT.1);
    }
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Checks a command's exit code, and returns its JSON output and its messages.
#[track_caller]
fn ended(output: std::io::Result<Output>, code: i32) -> (Value, String) {
    let output = output.expect("it runs");
    let messages = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "{messages}");
    (serde_json::from_slice(&output.stdout).unwrap_or_default(), messages)
}

#[track_caller]
fn run(port: u16, line: &str) -> Value {
    ended(command(port, ROOT, line).output(), 0).0
}

#[track_caller]
fn expect_message(port: u16, line: &str, code: i32, words: &str) {
    let (_, messages) = ended(command(port, ROOT, line).output(), code);
    assert!(messages.contains(words), "{messages}");
}

/// Saves the root encryption keys of a data directory, and returns the flag that uses the copy.
fn save_keys(data: &Path, folder: &Path) -> String {
    fs::copy(data.join("encryption.keys"), folder.join("keys")).expect("the keys");
    format!("--encryption-keys={}", folder.join("keys").display())
}

/// Writes objects with everything that a copy through S3 would lose. Returns the requests whose
/// responses must be the same after a restore.
fn write_special_objects(server: &DriveServer) -> Vec<Request> {
    let ok =
        |request: Request| server.send(&request).expect(if request.method == "DELETE" { 204 } else { 200 });
    ok(put("/docs", "").with("x-amz-bucket-object-lock-enabled", "true"));
    let held = format!("/docs/held?versionId={}", ok(put("/docs/held", "old")).must("x-amz-version-id"));
    ok(legal_hold(&format!("{held}&legal-hold"), "ON"));
    ok(tagging(&format!("{held}&tagging"), "kept"));
    ok(put("/docs/held", "new").with("x-amz-meta-color", "red").with("content-type", "text/x-new"));
    ok(put("/docs/gone", "covered"));
    ok(delete("/docs/gone"));
    ok(with_key(put("/docs/customer", body(1_200_000, 1))));
    ok(put("/docs/managed", "secret text").with("x-amz-server-side-encryption", "AES256"));
    for path in ["/docs/parts", "/load/parts"] {
        let id = ok(post(&format!("{path}?uploads"), "")).element("UploadId").expect("an id");
        let etags = [(2, PART_BYTES), (7, 1000)].map(|(number, bytes)| {
            let part = put(&format!("{path}?partNumber={number}&uploadId={id}"), body(bytes, number));
            ok(part.payload(Payload::Unsigned)).must("etag").to_owned()
        });
        ok(complete(path, &id, &[(2, &etags[0]), (7, &etags[1])]));
    }
    let user = run(server.ports.s3, "user add ann --can read:docs");
    let [access_key, secret] =
        ["access_key", "secret_key"].map(|name| &*user[name].as_str().expect("a text").to_owned().leak());
    let paths = [
        "/docs?versions",
        "/docs",
        "/docs/held",
        &held,
        "/docs/parts",
        "/load/parts?partNumber=2",
        "/docs/gone",
    ];
    let mut requests = Vec::from(paths.map(get));
    requests.extend([get(&format!("{held}&tagging")), delete(&held), with_key(get("/docs/customer"))]);
    requests.extend([with_other(get("/docs/customer")), get("/docs/managed").by(access_key, secret)]);
    requests.push(put("/docs/denied", "").by(access_key, secret));
    requests
}

/// Creates a ledger, and an event that `hook` has yet to accept.
fn start_services(original: &DriveServer, hook: &Webhook) {
    run(original.ports.s3, "ledger add log --segment-size 20");
    run(original.ports.s3, &format!("remote add hook {}", hook.url));
    hook.respond_with(503);
    original.send(&put("/events", "")).expect(200);
    original.send(&notification("events", &[("hook", ALL_WRITES)])).expect(200);
    original.send(&put("/events/owed", "")).expect(200);
}

/// Returns the status, the headers and the content of each response, without the request's ids.
fn responses(server: &DriveServer, requests: &[Request]) -> Vec<String> {
    let describe = |request: &Request| {
        let mut response = server.send(&Request { unix_s: now(), ..request.clone() });
        response.headers.retain(|(name, _)| !["Date", "x-amz-request-id", "x-amz-id-2"].contains(&&**name));
        let content =
            if response.status < 400 { Some(md5_hex(&response.body)) } else { response.element("Code") };
        format!("{} {} {:?} {content:?}", request.path, response.status, response.headers)
    };
    requests.iter().map(describe).collect()
}

fn content(number: u64) -> Vec<u8> {
    body(SIZES[number as usize % SIZES.len()], number)
}

/// Writes new objects and ledger entries and overwrites a large object, until `stops` is set.
fn write_load(server: &DriveServer, writer: u64, acknowledged: &AtomicU64, stops: &AtomicBool) {
    for number in (0..20_000).take_while(|_| !stops.load(SeqCst)) {
        let request = |path: String, content| {
            Request { unix_s: now(), ..put(&path, content) }.payload(Payload::Unsigned)
        };
        server.send(&request(format!("/load/{writer}/{number}"), content(number))).expect(200);
        server
            .send(&request(format!("/-/ledger/log/{writer}-{number}"), number.to_string().into()))
            .expect(200);
        server.send(&request(format!("/load/hot{writer}"), vec![number as u8; 100_000])).expect(200);
        acknowledged.store(number + 1, SeqCst);
    }
}

/// Returns the size of the ledger and its checkpoint's root.
fn checkpoint(server: &DriveServer) -> (u64, String) {
    let text = server.send(&get("/-/ledger/log/checkpoint")).expect(200).text();
    let lines = Vec::from_iter(text.lines());
    (lines[1].parse().expect("a size"), lines[2].to_owned())
}

fn expect_same_ledger(restored: &DriveServer, (size, proof): (u64, Value)) {
    assert_eq!(json_of(&restored.send(&get("/-/ledger/log/metrics")))["frozen"], true);
    run(restored.ports.s3, "ledger resume log --yes");
    let again = json_of(&restored.send(&get(&format!("/-/ledger/log/verify/0-0?size={size}"))).expect(200));
    assert_eq!((&again["root"], &again["proof"]), (&proof["root"], &proof["proof"]));
    // Versions, entries and head must all end at the same index.
    let (size, _) = checkpoint(restored);
    let count = |marker: &str| {
        let page = restored.send(&get(&format!("/log?versions&prefix={marker}"))).expect(200).text();
        elements(&page, "VersionId").len() as u64
    };
    assert_eq!((0..WRITERS).map(|writer| count(&format!("{writer}-"))).sum::<u64>(), size);
    assert_eq!(json_of(&restored.send(&put("/-/ledger/log/next", "1")).expect(200))["index"], size);
    restored.send(&get("/-/ledger/log/verify/next")).expect(200);
}

/// The nightly tier sets the number of drives, the repository and the amount of load.
#[test]
#[ignore = "slow: load"]
fn cluster_is_backed_up_under_load_destroyed_and_restored() {
    let setting =
        |name: &str, default| std::env::var(name).map_or(default, |text| text.parse().expect("a number"));
    let (drives, rounds) = (setting("BACKUP_TEST_DRIVES", 3) as usize, setting("BACKUP_TEST_ROUNDS", 16));
    let folder = tempfile::tempdir().unwrap();
    let repository = std::env::var("BACKUP_TEST_REPOSITORY")
        .unwrap_or(folder.path().join("repository").display().to_string());
    let flags = ["--pg-count=8", "--ssec-over-http=true"];
    let (original, hook) = (DriveServer::start(drives, &flags), Webhook::start());
    original.send(&put("/load", "")).expect(200);
    let requests = write_special_objects(&original);
    let expected = responses(&original, &requests);
    start_services(&original, &hook);

    let (stops, counts) = (&AtomicBool::new(false), &[const { AtomicU64::new(0) }; WRITERS as usize]);
    let acknowledged = || counts.each_ref().map(|count| count.load(SeqCst));
    let (before, ledger) = thread::scope(|scope| {
        let original = &original;
        (0..).zip(counts).for_each(|(writer, count)| {
            drop(scope.spawn(move || write_load(original, writer, count, stops)))
        });
        let backing_up = scope.spawn(|| {
            for step in 1..=rounds {
                wait_for("load", || acknowledged().iter().all(|count| *count >= step).then_some(()));
            }
            // Erasure-coded objects must be read through a failover and from parity.
            original.destroy(&Vec::from_iter(4..drives.min(5)));
            run(original.ports.s3, &format!("backup add {repository}"));
            let (size, _) = checkpoint(original);
            let proof =
                json_of(&original.send(&get(&format!("/-/ledger/log/verify/0-0?size={size}"))).expect(200));
            let before = acknowledged();
            let backup = run(original.ports.s3, &format!("backup add {repository} --rate 50M"));
            println!("acknowledged {before:?} before and {:?} after {backup}", acknowledged());
            (before, (size, proof))
        });
        let result = backing_up.join();
        stops.store(true, SeqCst);
        result.expect("the backup")
    });
    let keys = save_keys(&original.path(0), folder.path());
    drop(original);
    run(0, &format!("backup verify {repository} {keys}"));

    let mut restored = DriveServer::start(drives, &[flags[0], flags[1], &keys]);
    println!("restored {}", run(restored.ports.s3, &format!("restore {repository}")));
    assert_eq!(responses(&restored, &requests), expected);
    restored
        .wait_for_status("the cluster's own form", |status| (status.erasure.fragments > 0) == (drives > 3));
    restored.stop();
    restored.restart();
    assert_eq!(responses(&restored, &requests), expected);
    for (writer, count) in before.into_iter().enumerate() {
        for number in 0..count {
            restored
                .send(&get(&format!("/load/{writer}/{number}")))
                .expect(200)
                .expect_body(&content(number));
        }
        let hot = restored.send(&get(&format!("/load/hot{writer}"))).expect(200).body;
        assert!(hot == [hot[0]; 100_000], "an overwritten object has one of its values");
    }
    expect_same_ledger(&restored, ledger);
    assert_eq!(run(restored.ports.s3, "remote list")["remotes"][0]["state"], "paused");
    hook.respond_with(200);
    run(restored.ports.s3, "remote resume hook");
    assert_eq!(hook.next().summary(), "ObjectCreated:Put owed");
}

/// Returns the content of every file in a folder of a repository.
fn files(repository: &Path, folder: &str) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths =
        fs::read_dir(repository.join(folder)).expect("a folder").map(|entry| entry.expect("a file").path());
    paths.map(|path| (path.clone(), fs::read(path).expect("a file"))).collect()
}

/// The path of a repository that is deleted with `store`.
fn repository_of(store: &Store) -> String {
    store.folder.path().join("repository").display().to_string()
}

fn start_with_keys_of(original: &Store) -> Store {
    Store::start(&["--pg-count=8", &save_keys(&original.setup.drive(0), original.folder.path())])
}

#[test]
fn backups_in_a_bucket_are_incremental_and_survive_pruning() {
    let (store, repository) = (Store::start(&["--pg-count=8"]), bucket("backup-repository"));
    let (port, repository) =
        (store.ports.s3, format!("s3+http://127.0.0.1:{}{repository}/a+b", server::shared()));
    store.create_versioned("docs");
    for number in 0..16 {
        store.ok(put(&format!("/docs/{number}"), content(number)));
    }
    let (create, old_versions) = (&format!("backup add {repository}"), store.versions("docs"));
    let written = |backup: &Value| backup["written_bytes"].as_u64().unwrap();
    let first = run(port, create);
    store.ok(tagging("/docs/7?tagging", "changed"));
    store.ok(put("/docs/new", body(50_000, 1)));
    let second = run(port, create);
    assert!(written(&first) > 2 << 20 && (50_000..70_000).contains(&written(&second)), "{first} {second}");

    let older = start_with_keys_of(&store);
    run(older.ports.s3, &format!("restore {repository} --backup {}", first["id"].as_str().unwrap()));
    assert_eq!(older.versions("docs"), old_versions);
    expect_message(older.ports.s3, &format!("restore {repository}"), 1, "never overwrites");
    assert_eq!(
        run(store.ports.s3, &format!("backup prune {repository} --keep 1 --yes"))["backups"][0],
        first["id"]
    );
    assert_eq!(run(0, &format!("backup verify {repository}"))["objects"], 17);
    assert!(written(&run(port, &format!("{create} --full"))) > 2 << 20);
    assert!(
        run(store.ports.s3, &format!("backup prune {repository} --keep 1 --yes"))["packs"].as_u64() > Some(0)
    );
    assert_eq!(run(0, &format!("backup list {repository}"))["backups"].as_array().unwrap().len(), 1);

    // The new operator has another key, and still owns the buckets.
    let keys = save_keys(&store.setup.drive(0), store.folder.path());
    let mut newer = Store::new(server::topology(), &["--pg-count=8", &keys]);
    newer.setup.access_key = "other-root".to_owned();
    newer.restart();
    let root = Key("other-root", ROOT.1);
    expect_message(Store::start(&["--pg-count=8"]).ports.s3, create, 1, "another store");
    ended(command(newer.ports.s3, root, &format!("restore {repository}")).output(), 0);
    newer.restart();
    assert!(newer.ok(get("/").by(root.0, root.1)).text().contains("<Name>docs</Name>"));
    assert!(newer.ok(get("/docs/7?tagging").by(root.0, root.1)).text().contains("changed"));
    newer.ok(get("/docs/7").by(root.0, root.1)).expect_body(&content(7));
    assert!(written(&ended(command(newer.ports.s3, root, create).output(), 0).0) < 20_000);
}

#[test]
fn damage_is_reported_and_a_failed_restore_can_be_run_again() {
    let store = Store::start(&["--pg-count=8"]);
    let path = store.folder.path().join("repository");
    store.ok(put("/docs", ""));
    store.ok(put("/docs/fragile", body(200_000, 1)));
    store.ok(put("/docs/sound", "intact"));
    let ann = store.new_key("user add ann --can read:docs");
    run(store.ports.s3, &format!("backup add {}", path.display()));
    // The large body takes up the middle of the largest pack.
    let (file, mut content) = files(&path, "packs").into_iter().max_by_key(|(_, it)| it.len()).unwrap();
    content[100_000] ^= 1;
    fs::write(file, content).unwrap();
    let (verify, keys) =
        (format!("backup verify {}", path.display()), save_keys(&store.setup.drive(0), store.folder.path()));
    expect_message(0, &verify, 3, "of the repository is missing or corrupt");
    expect_message(0, &format!("{verify} {keys}"), 3, "lost docs/fragile");
    expect_message(store.ports.s3, &format!("{verify} --online"), 3, "lost docs/fragile");

    let restore = &format!("restore {}", path.display());
    expect_message(Store::start(&["--pg-count=8"]).ports.s3, restore, 1, "lacks the root encryption key");
    expect_message(server::shared(), restore, 1, "--pg-count 8");
    let mut restored = start_with_keys_of(&store);
    expect_message(restored.ports.s3, restore, 1, "missing or corrupt");
    restored.restart();
    restored.send(get("/docs/sound")).expect_error(404, "NoSuchBucket");
    assert!(restored.send(put("/docs", "")).expect(400).text().contains("being restored"));
    expect_message(restored.ports.s3, &format!("{restore} --accept-loss"), 3, "lost docs/fragile");
    restored.ok(get("/docs/sound").by(ann.0, ann.1)).expect_body(b"intact");
    restored.send(get("/docs/fragile")).expect(404);
}

#[test]
fn pruning_keeps_the_last_backup_that_has_all_objects() {
    let mut store = Store::start_in(server::Topology::Drive, &["--pg-count=8"]);
    let repository = repository_of(&store);
    store.ok(put("/docs", ""));
    store.ok(put("/docs/fragile", body(500_000, 1)));
    let complete = run(store.ports.s3, &format!("backup add {repository}"))["id"].take();
    store.stop();
    let (volume, at) = places(&store.setup.drive(0), &body(500_000, 1)[1_000..1_100]).swap_remove(0);
    flip_at(&volume, at);
    store.restart();
    expect_message(store.ports.s3, &format!("backup add {repository} --full"), 3, "docs/fragile");
    expect_message(0, &format!("backup verify {repository}"), 3, "");
    expect_message(store.ports.s3, &format!("backup prune {repository} --keep 1 --yes"), 0, "is incomplete");
    run(0, &format!("backup verify {repository} --backup {}", complete.as_str().expect("an id")));
    assert_eq!(
        run(store.ports.s3, &format!("backup prune {repository} --keep 1 --yes --accept-loss"))["backups"][0],
        complete
    );
}

#[test]
fn lifecycle_rules_of_a_restored_store_wait_for_the_operator() {
    let store = Store::start(&["--pg-count=8"]);
    let repository = repository_of(&store);
    let rule = "<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter/>\
        <Expiration><Days>1</Days></Expiration></Rule></LifecycleConfiguration>";
    for bucket in ["kept", "resumed"] {
        store.ok(put(&format!("/{bucket}"), ""));
        store.ok(document(&format!("/{bucket}?lifecycle"), rule));
        store.ok(put(&format!("/{bucket}/k"), ""));
    }
    run(store.ports.s3, &format!("backup add {repository}"));
    let keys = save_keys(&store.setup.drive(0), store.folder.path());
    let restored = Store::start(&["--pg-count=8", &keys, "--lifecycle-day-seconds=1"]);
    run(restored.ports.s3, &format!("restore {repository}"));
    restored.ok(document("/kept?lifecycle", rule));
    restored.run("bucket lifecycle resume resumed");
    wait_for("the expiry", || (restored.send(get("/resumed/k")).status == 404).then_some(()));
    restored.run("tier run kept");
    restored.ok(get("/kept/k"));
    assert_eq!(restored.json("bucket lifecycle list")["buckets"][0]["state"], "paused");
    let status = restored.setup.run(&["status"]).expect_err("it needs attention").to_string();
    assert!(status.contains("stria bucket lifecycle resume"), "{status}");
    restored.run("bucket lifecycle resume");
    wait_for("the expiry", || (restored.send(get("/kept/k")).status == 404).then_some(()));
}

/// The row of an object from before versioning moves when the object is overwritten, here between
/// the scan of its page and the read of its body.
#[test]
fn objects_that_become_versions_during_a_backup_are_kept() {
    let store = Store::start(&["--pg-count=8", "--bucket-pgs=1"]);
    store.ok(put("/docs", ""));
    let keys = Vec::from_iter((0..40).map(|number| format!("/docs/{number:02}")));
    // The first bodies fill the socket, so the server has yet to look up the last objects.
    let value = |key: &str| body(if key < "/docs/03" { 8 << 20 } else { 10 }, 1);
    keys.iter().for_each(|key| drop(store.ok(put(key, value(key)).payload(Payload::Unsigned))));
    let repository = store.folder.path().join("repository");
    let backup =
        command(store.ports.s3, ROOT, &format!("backup add {} --rate 10M", repository.display())).spawn();
    wait_for("first pack", || repository.join("packs").exists().then_some(()));
    store.ok(enable_versioning("docs"));
    keys.iter().rev().for_each(|key| drop(store.ok(put(key, "newer"))));
    assert_eq!(ended(backup.unwrap().wait_with_output(), 0).0["objects"], keys.len());

    let restored = start_with_keys_of(&store);
    run(restored.ports.s3, &format!("restore {}", repository.display()));
    assert_eq!(restored.versions("docs").len(), keys.len());
    for key in &keys {
        restored.ok(get(&format!("{key}?versionId=null"))).expect_body(&value(key));
    }
}

/// The ledger has several pages of rows, and grows while the bodies of the first are read.
#[test]
#[ignore = "slow: load"]
fn a_ledger_is_cut_at_one_size() {
    let store = Store::start(&["--pg-count=8"]);
    store.run("ledger add log");
    let append = |key: String, bytes| {
        store.ok(put(&format!("/-/ledger/log/{key}"), body(bytes, 1)).payload(Payload::Unsigned))
    };
    (0..300).for_each(|number| drop(append(format!("a{number:03}"), if number < 3 { 8 << 20 } else { 1 })));
    let root = |store: &Store| json_of(&store.ok(get("/-/ledger/log/verify/a000")))["root"].take();
    let (expected, repository) = (root(&store), store.folder.path().join("repository"));
    let backup =
        command(store.ports.s3, ROOT, &format!("backup add {} --rate 10M", repository.display())).spawn();
    wait_for("first pack", || repository.join("packs").exists().then_some(()));
    append("later".to_owned(), 1);
    ended(backup.unwrap().wait_with_output(), 0);

    let restored = start_with_keys_of(&store);
    run(restored.ports.s3, &format!("restore {}", repository.display()));
    restored.run("ledger resume log --yes");
    assert_eq!((root(&restored), restored.versions("log").len()), (expected, 300));
}

#[test]
fn only_the_operator_may_call_the_routes_and_bad_frames_are_refused() {
    let store = Store::start(&["--pg-count=8"]);
    let begin = r#"{"operator_account":"1","operator_id":"2"}"#;
    let rows = |content: &[u8]| post("/-/v1/restore/b/rows/0", content);
    store.send(rows(b"")).expect(400);
    store.ok(put("/-/v1/restore/b", begin));
    for content in [&b""[..], &[0; 9], &[1; 40], &[255; 9], &body(300, 1)] {
        for request in
            [rows(content), post("/-/v1/backup/rows/0", content), post("/-/v1/backup/rows/8", content)]
        {
            store.send(request).expect(400);
        }
    }
    store.ok(put("/-/v1/restore/b/metadata/0", "\"[[],[]\""));
    store.send(post("/-/v1/restore/b/finish", "")).expect(400);
    store.send(post("/-/v1/restore/c/finish", "")).expect(400);

    let store = Store::start(&["--pg-count=8"]);
    let tenant = store.new_key("account add tenant");
    let reads = [get("/-/v1/backup"), get("/-/v1/backup/metadata"), post("/-/v1/backup/rows/0", "")];
    let others = [post("/-/v1/backup/objects/0", ""), put("/-/v1/restore/b", begin), rows(b"")];
    let routes = ["seal", "open", "compare-keys", "segments", "snapshots"]
        .map(|it| post(&format!("/-/v1/backup/{it}"), ""));
    let into = ["", "/1/plan", "/1/object"].map(|it| post(&format!("/-/v1/restore-into/docs{it}"), ""));
    let snapshot = [put("/-/v1/backup/snapshots/1", ""), delete("/-/v1/backup/snapshots/1")];
    for request in reads.into_iter().chain(snapshot).chain(others).chain(routes).chain(into) {
        store.send(request.by(tenant.0, tenant.1)).expect(403);
    }
}

/// The sequencer was the number of a PG's record, which starts again in a restored store.
#[test]
fn the_sequencer_of_a_key_rises_across_a_restore() {
    let (store, hook) = (Store::start(&["--pg-count=8"]), stria_harness::webhook::Webhook::start());
    store.run(&format!("remote add hook {}", hook.url));
    store.ok(put("/docs", ""));
    store.ok(stria_harness::webhook::notification("docs", &[("hook", stria_harness::webhook::ALL_WRITES)]));
    (0..20).for_each(|_| drop(store.ok(put("/docs/k", ""))));
    store.drain();
    let before = hook.accepted().pop().unwrap();
    let repository = store.folder.path().join("repository");
    run(store.ports.s3, &format!("backup add {}", repository.display()));

    let restored = start_with_keys_of(&store);
    run(restored.ports.s3, &format!("restore {}", repository.display()));
    restored.run("remote resume hook");
    restored.ok(put("/docs/k", ""));
    assert!(hook.next().field("/s3/object/sequencer") > before.field("/s3/object/sequencer"));
}

/// The versions are read while they are pending, and their jobs after they have ended.
#[test]
fn versions_that_were_replicated_during_a_backup_do_not_stay_pending() {
    let (store, _destination) = linked_pair(&["--pg-count=8", "--bucket-pgs=1"]);
    store.run("remote pause peer");
    let keys = ["/docs/a", "/docs/b", "/docs/c"];
    for key in keys {
        store.ok(put(key, body(8 << 20, 1)).payload(Payload::Unsigned));
    }
    let repository = repository_of(&store);
    let backup =
        command(store.ports.s3, ROOT, &format!("backup add {repository} --rate 10M")).spawn().unwrap();
    wait_for("first pack", || Path::new(&repository).join("packs").exists().then_some(()));
    stria_harness::signal(backup.id(), "STOP").unwrap();
    let drained = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        store.run("remote resume peer");
        store.drain();
    }));
    stria_harness::signal(backup.id(), "CONT").unwrap();
    ended(backup.wait_with_output(), 0);
    drained.expect("the backlog has drained");

    let restored = start_with_keys_of(&store);
    run(restored.ports.s3, &format!("restore {repository}"));
    restored.run("remote resume peer");
    let is_completed = |key: &&str| restored.ok(head(key)).must("x-amz-replication-status") == "COMPLETED";
    wait_for("completed versions", || keys.iter().all(is_completed).then_some(()));
}

#[test]
fn a_repository_that_does_not_exist_is_neither_listed_nor_pruned() {
    expect_message(0, "backup list /nonexistent/stria", 1, "cannot access");
    expect_message(0, "backup prune /nonexistent/stria --keep 1 --yes", 1, "has no backup");
}

#[test]
fn the_listing_of_a_repository_is_retried_and_follows_an_escaped_token() {
    for refusals in [0, 2] {
        let (sender, lines) = std::sync::mpsc::channel();
        let mut refusals =
            [response(408, "", ""), response(409, "", "<Error><Code>OperationAborted</Code></Error>")]
                .into_iter()
                .take(refusals);
        let url = serve(move |line, _| {
            let _ = sender.send(line.to_owned());
            let next = "<NextContinuationToken>a&amp;b</NextContinuationToken>";
            let page = format!("<R>{}</R>", if line.contains("continuation-token") { "" } else { next });
            refusals.next().unwrap_or_else(|| response(200, "", &page))
        });
        run(0, &format!("backup list s3+{url}/bucket/prefix"));
        let lines = Vec::from_iter(lines.try_iter());
        assert!(lines.iter().any(|line| line.contains("continuation-token=a%26b")), "{lines:?}");
    }
}
