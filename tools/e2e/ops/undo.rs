//! `stria undo`.

use std::{collections::BTreeMap, process::Stdio, thread};

use serde_json::{Value, json};
use stria_harness::{
    server::Topology,
    store::{ROOT, Store, tagging},
    *,
};

/// Returns the present second, once it is over.
pub fn mark_time() -> String {
    let second = now();
    wait_for("the next second", || (now() > second).then_some(()));
    String::from_utf8_lossy(&stria_base::date::format_iso_ms(second * 1000)).into_owned()
}

/// Returns the hash of the content and the headers that describe it; `None` if there is no object.
fn describe(connection: &mut Connection, path: &str) -> Option<Vec<String>> {
    connection.write(&get(path).with("x-amz-checksum-mode", "ENABLED").bytes());
    let response = connection.response("GET");
    let names = [
        "etag",
        "content-type",
        "x-amz-meta-a",
        "x-amz-tagging-count",
        "x-amz-server-side-encryption",
        "x-amz-checksum-crc64nvme",
    ];
    let headers = names.map(|name| response.header(name).unwrap_or_default().to_owned());
    (response.status != 404).then(|| [&headers[..], &[md5_hex(&response.expect(200).body)]].concat())
}

/// Returns the numbers of restored, deleted and unchanged keys.
pub fn counts(report: &Value) -> [u64; 3] {
    ["restored", "deleted", "unchanged"].map(|name| report[name].as_u64().expect("a count"))
}

#[test]
fn undo_restores_content_and_metadata_and_can_be_undone() {
    let store = Store::start(&["--create-bucket=docs"]);
    store.ok(put("/docs/a/from-before-versioning", "old"));
    store.ok(stria_harness::store::enable_versioning("docs"));
    for key in ["a/deleted", "a/kept", "a/relabeled", "a/was-deleted", "b/outside"] {
        store.ok(put(&format!("/docs/{key}"), "old")
            .with("x-amz-meta-a", "old")
            .with("content-type", "text/csv"));
    }
    store.ok(tagging("/docs/a/deleted?tagging", "tagged"));
    store.ok(delete("/docs/a/was-deleted"));
    store.upload_in_parts(post("/docs/a/parts?uploads", "").with("x-amz-server-side-encryption", "AES256"));
    let keys = "from-before-versioning deleted kept relabeled was-deleted parts new ../b/outside".split(' ');
    let keys = Vec::from_iter(keys.map(|key| format!("/docs/a/{key}").replace("a/../", "")));
    let state = || {
        let mut connection = Connection::open_to(store.ports.s3);
        BTreeMap::from_iter(keys.iter().map(|key| (key.clone(), describe(&mut connection, key))))
    };
    let (mut good, good_time) = (state(), mark_time());

    for key in ["a/from-before-versioning", "a/was-deleted", "a/parts", "a/new", "b/outside"] {
        store.ok(put(&format!("/docs/{key}"), "ransom"));
    }
    store.ok(put("/docs/a/relabeled", "old").with("x-amz-meta-a", "new"));
    store.ok(delete("/docs/a/deleted"));
    let (bad, versions, bad_time) = (state(), store.versions("docs"), mark_time());

    let undo = format!("undo docs --prefix a/ --to {good_time}");
    assert_eq!(counts(&store.json(&format!("{undo} --dry-run"))), [4, 2, 1]);
    assert_eq!(store.versions("docs"), versions);
    assert_eq!(counts(&store.json(&undo)), [4, 2, 1]);
    good.insert("/docs/b/outside".to_owned(), bad["/docs/b/outside"].clone());
    assert_eq!(state(), good);
    assert_eq!(counts(&store.json(&undo)), [0, 0, 7]);
    assert_eq!(store.versions("docs").len(), versions.len() + 6);
    store.run(&format!("undo docs --to {bad_time}"));
    assert_eq!(state(), bad);
}

#[test]
fn undo_needs_versioning_or_a_window_and_the_permissions_of_its_effects() {
    let store = Store::start(&["--create-bucket=plain", "--create-bucket=docs:versioned"]);
    assert!(store.try_run(ROOT, "undo plain --to 1h").unwrap_err().contains("undelete window"));
    let user = store.new_key("user add ann --can all:docs");
    let versions =
        ["open", "secret", "frozen"].map(|key| store.version_of(put(&format!("/docs/{key}"), "old")));
    let time = mark_time();
    for key in ["open", "secret", "frozen"] {
        store.ok(put(&format!("/docs/{key}"), "new"));
    }
    let deny = |action, key| json!({"Effect": "Deny", "Principal": "*", "Action": action, "Resource": format!("arn:aws:s3:::docs/{key}")});
    let denials = [deny("s3:GetObjectVersion", "secret"), deny("s3:PutObject", "frozen")];
    store.ok(put("/docs?policy", json!({ "Statement": denials }).to_string()));
    let ended = store.command(user, &format!("undo docs --to {time} --json")).output().expect("it runs");
    let report: Value = serde_json::from_slice(&ended.stdout).expect("JSON");
    assert_eq!((ended.status.code(), counts(&report), &report["failed"]), (Some(3), [1, 0, 0], &json!(2)));
    store.send(post(&format!("/-/v1/revert/plain/open?versionId={}", versions[0]), "")).expect(409);
}

#[test]
fn conditions_see_the_acl_that_a_reversion_restores() {
    let store = Store::start(&["--bucket-defaults=classic"]);
    store.create_versioned("docs");
    let everyone = "uri=http://acs.amazonaws.com/groups/global/AllUsers";
    for (header, value) in [("x-amz-acl", "public-read"), ("x-amz-grant-read-acp", everyone)] {
        let version = store.version_of(put("/docs/k", "old").with(header, value));
        store.ok(put("/docs/k", "new"));
        let revert = || post(&format!("/-/v1/revert/docs/k?versionId={version}"), "");
        for action in ["s3:PutObject", "s3:PutObjectAcl"] {
            let deny = json!({
                "Effect": "Deny", "Principal": "*", "Action": action, "Resource": "arn:aws:s3:::docs/*",
                "Condition": {"StringEquals": {format!("s3:{header}"): value}},
            });
            store.ok(put("/docs?policy", json!({ "Statement": deny }).to_string()));
            store.send(revert()).expect(403);
        }
        store.ok(delete("/docs?policy"));
        store.ok(revert());
    }
}

#[test]
fn undo_names_the_keys_whose_state_at_the_time_is_uncertain() {
    let source = Store::start(&["--create-bucket=docs:versioned"]);
    let store = Store::start(&["--create-bucket=docs"]);
    source.ok(put("/docs/late", "migrated"));
    store.ok(put("/docs/overwritten", "old"));
    let time = mark_time();
    store.ok(put("/docs/overwritten", "new"));
    let key = format!("--remote-access-key {} --remote-secret-key {}", ROOT.0, ROOT.1);
    // It enables versioning, and reports the key that the source lacks.
    store
        .try_run(ROOT, &format!("migrate docs --from {} {key}", source.url()))
        .expect_err("it has a problem");
    store.ok(get("/docs/late"));

    let ended = store.command(ROOT, &format!("undo docs --to {time} --json")).output().expect("it runs");
    let report: Value = serde_json::from_slice(&ended.stdout).expect("JSON");
    assert_eq!((ended.status.code(), counts(&report), &report["uncertain"]), (Some(3), [0, 0, 0], &json!(2)));
    let warnings = String::from_utf8_lossy(&ended.stderr);
    assert!(warnings.contains("warning: late:") && warnings.contains("warning: overwritten:"), "{warnings}");
    store.ok(get("/docs/overwritten")).expect_body(b"new");
}

#[test]
fn undo_finds_a_version_behind_more_than_a_page_of_newer_ones() {
    let store = Store::start(&["--create-bucket=docs:versioned"]);
    for key in ["a", "b", "c"] {
        store.ok(put(&format!("/docs/{key}"), "old"));
    }
    let time = mark_time();
    for _ in 0..510 {
        store.ok(put("/docs/b", "new"));
    }
    assert_eq!(counts(&store.json(&format!("undo docs --to {time}"))), [1, 0, 2]);
}

#[test]
fn closed_output_does_not_change_the_exit_status() {
    let store = Store::start(&["--create-bucket=docs:versioned"]);
    store.ok(put("/docs/k", "new"));
    for (line, code) in
        [("undo docs --to 1h --dry-run", 0), ("undo docs --to 1h", 0), ("undo gone --to 1h", 1)]
    {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let mut command = store.command(ROOT, line);
        command.stdout(writer.try_clone().expect("a descriptor")).stderr(writer);
        let mut run = command.spawn().expect("it runs");
        let status = wait_for("its end", || run.try_wait().expect("it is a child"));
        assert_eq!(status.code(), Some(code), "{line}");
    }
}

#[test]
#[ignore = "nightly: 100,000 objects"]
fn an_interrupted_undo_of_many_objects_resumes() {
    const KEYS: u64 = 100_000;
    const THREADS: u64 = 16;
    let mut store = Store::start_in(Topology::Drives, &["--create-bucket=docs:versioned", "--memory=2G"]);
    let port = store.ports.s3;
    let each_key = |work: &(dyn Fn(&mut Connection, &str, u64) -> Option<Vec<String>> + Sync)| {
        let run = |first| {
            let mut connection = Connection::open_to(port);
            Vec::from_iter(
                (first..KEYS)
                    .step_by(THREADS as usize)
                    .map(|key| work(&mut connection, &format!("/docs/{key}"), key)),
            )
        };
        thread::scope(|scope| {
            let threads = Vec::from_iter((0..THREADS).map(|first| scope.spawn(move || run(first))));
            Vec::from_iter(threads.into_iter().flat_map(|thread| thread.join().expect("no panic")))
        })
    };
    let write = |connection: &mut Connection, request: Request| {
        connection.write(&request.bytes());
        assert!(connection.response(request.method).status < 300);
        None
    };
    each_key(&|connection, path, key| {
        let object = put(path, body(key as usize % 700, key)).with("x-amz-meta-a", &key.to_string());
        write(connection, if key % 7 == 0 { object.with("x-amz-tagging", "a=b") } else { object })
    });
    let (good, time) = (each_key(&|connection, path, _| describe(connection, path)), mark_time());
    each_key(&|connection, path, key| {
        write(connection, if key % 3 == 0 { delete(path) } else { put(path, "ransom") })
    });

    let undo = format!("undo docs --to {time}");
    for (key, kills_server) in [("/docs/12", false), ("/docs/15", true)] {
        let mut run =
            store.command(ROOT, &undo).stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("it runs");
        wait_for("a restored key", || (store.send(head(key)).status == 200).then_some(()));
        if kills_server {
            store.restart();
        }
        run.kill().and_then(|()| run.wait()).expect("it runs until it is killed");
    }
    let [restored, deleted, unchanged] = counts(&store.json(&undo));
    assert!(restored > 0 && unchanged > 0 && (restored + unchanged, deleted) == (KEYS, 0));
    assert!(each_key(&|connection, path, _| describe(connection, path)) == good);
}
