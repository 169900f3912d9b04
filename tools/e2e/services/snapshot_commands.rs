//! `stria snapshot`, `stria history`, and `stria undo` in buckets without versioning.

use std::fs;

use serde_json::{Value, json};
use stria_harness::{
    server::Topology,
    store::{ROOT, Store},
    *,
};

use crate::ops::undo::{counts, mark_time};

/// Returns the error of a command that must fail.
#[track_caller]
fn refusal(store: &Store, line: &str) -> String {
    store.try_run(ROOT, line).expect_err(line)
}

#[track_caller]
fn expect_text(text: &str, wanted: &str) {
    assert!(text.contains(wanted), "{wanted:?} is not in {text:?}");
}

fn write(store: &Store, keys: &[&str], content: &'static str) {
    for key in keys {
        store.ok(put(&format!("/docs/{key}"), content));
    }
}

/// Returns each object of a bucket as `KEY=CONTENT`.
fn contents(store: &Store, bucket: &str) -> Vec<String> {
    let keys = elements(&store.ok(get(&format!("/{bucket}?list-type=2"))).text(), "Key");
    keys.iter().map(|key| format!("{key}={}", store.ok(get(&format!("/{bucket}/{key}"))).text())).collect()
}

fn snapshot_names(store: &Store, line: &str) -> Vec<String> {
    let list = store.json(line);
    let name = |snapshot: &Value| snapshot["name"].as_str().expect("a name").to_owned();
    list["snapshots"].as_array().expect("a list").iter().map(name).collect()
}

/// Returns the command that the output of `stria undo` suggests for taking it back.
fn reversal(output: &str) -> String {
    let line = output.lines().find_map(|line| line.strip_prefix("To undo this run: stria ")).expect(output);
    line.replace('\'', "")
}

#[test]
fn snapshots_are_taken_compared_and_deleted() {
    let store = Store::start(&["--create-bucket=docs"]);
    write(&store, &["a/changed", "a/deleted", "a/kept", "b/changed"], "old");
    store.run("snapshot create docs x-s3");
    assert_eq!(contents(&store, "docs--x-s3-s3alias").len(), 4, "no bucket may be called docs--x-s3");
    store.run("snapshot delete docs x-s3 --yes");
    expect_text(&store.run("snapshot create docs one"), "aws s3 ls s3://docs--one-s3alias/");
    expect_text(&refusal(&store, "snapshot create docs one"), "already");
    write(&store, &["a/added", "a/changed", "b/changed"], "newer");
    store.ok(delete("/docs/a/deleted"));
    assert_eq!(store.json("snapshot create docs two")["alias"], "docs--two-s3alias");
    write(&store, &["a/later"], "newest");

    assert_eq!(
        store.run("snapshot diff docs one two --prefix a/"),
        "added   a/added\nchanged a/changed\ndeleted a/deleted\nFrom one to two: 1 added, 1 changed, 1 deleted\n"
    );
    let changes = json!([{"key": "a/later", "old_size": null, "new_size": 6}]);
    assert_eq!(store.json("snapshot diff docs two")["changes"], changes);
    expect_text(&refusal(&store, "snapshot diff docs three"), "hint: ");

    expect_text(&refusal(&store, "snapshot delete docs one"), "--yes");
    assert_eq!(snapshot_names(&store, "snapshot list docs"), ["one", "two"]);
    store.run("snapshot delete docs one --yes");
    assert_eq!(snapshot_names(&store, "snapshot list"), ["two"]);
}

#[test]
fn schedule_changes_only_the_given_periods_and_asks_before_it_drops_snapshots() {
    let store = Store::start(&["--create-bucket=docs", "--lifecycle-day-seconds=24"]);
    store.run("snapshot schedule docs --hourly 9");
    assert_eq!(
        store.json("snapshot schedule docs --weekly 1"),
        json!({"hourly": 9, "daily": 0, "weekly": 1})
    );
    let hourly =
        || snapshot_names(&store, "snapshot list docs").iter().filter(|it| it.starts_with('h')).count();
    wait_for("two hourly snapshots", || (hourly() >= 2).then_some(()));
    expect_text(&refusal(&store, "snapshot schedule docs --hourly 1"), "--yes");
    expect_text(&store.run("snapshot schedule docs"), "9 hourly, 1 weekly");
    expect_text(&store.run("snapshot schedule docs --off"), "existing snapshots stay");
    assert!(hourly() >= 2);
}

#[test]
fn snapshot_is_restored_into_another_bucket_or_in_place_and_that_can_be_undone() {
    let store = Store::start(&["--create-bucket=docs"]);
    write(&store, &["a/changed", "a/deleted", "a/kept", "b/changed"], "old");
    store.run("snapshot create docs good");
    let good = contents(&store, "docs");
    write(&store, &["a/added", "a/changed", "b/changed"], "new");
    store.ok(delete("/docs/a/deleted"));
    let bad = contents(&store, "docs");

    expect_text(&refusal(&store, "undo docs --snapshot good --into fork"), "aws s3 mb s3://fork");
    store.ok(put("/fork", ""));
    let report = store.json("undo docs --snapshot good --into fork --prefix b/");
    assert_eq!((counts(&report), &report["snapshot_before"]), ([1, 0, 0], &Value::Null));
    store.ok(put("/fork/own", "own"));
    store.ok(put("/fork/a/kept", "own"));
    let output = store.run("undo docs --snapshot good --into fork");
    assert_eq!(contents(&store, "fork"), [&good[..], &["own=own".to_owned()]].concat());
    store.run(&format!("{} --no-snapshot", reversal(&output)));
    assert_eq!(contents(&store, "fork"), ["a/kept=own", "b/changed=old", "own=own"]);
    store.run("history purge fork --snapshots --yes");
    assert_eq!(counts(&store.json("undo docs --snapshot good --dry-run")), [3, 1, 1]);
    // This user may restore objects, but may not take the snapshot that precedes that.
    let user = store.new_key("user add ann --can all:docs");
    expect_text(&store.try_run(user, "undo docs --snapshot good").unwrap_err(), "--no-snapshot");
    assert_eq!(contents(&store, "docs"), bad);
    assert_eq!(snapshot_names(&store, "snapshot list"), ["good"]);

    let output = store.run("undo docs --snapshot good --prefix a/");
    assert_eq!(contents(&store, "docs"), ["a/changed=old", "a/deleted=old", "a/kept=old", "b/changed=new"]);
    assert_eq!(counts(&store.json("undo docs --snapshot good --prefix a/")), [0, 0, 3]);
    assert_eq!(snapshot_names(&store, "snapshot list").len(), 2, "only a run that changes keys leaves one");
    store.run(&reversal(&output));
    assert_eq!(contents(&store, "docs"), bad);
    assert_eq!(counts(&store.json("undo docs --snapshot good --key a/changed --dry-run")), [1, 0, 0]);
    for selection in ["--key a/", "--prefix /a"] {
        let output = must(store.command(ROOT, &format!("undo docs --snapshot good {selection}")).output());
        expect_text(&String::from_utf8_lossy(&output.stderr), "warning: found no key");
    }
    let limited = store.new_key("user add bob --can all:docs/b");
    let undo = |prefix: &str| {
        store.try_run(limited, &format!("undo docs --snapshot good --no-snapshot --prefix={prefix}"))
    };
    ["", "a/"]
        .map(undo)
        .into_iter()
        .for_each(|refused| expect_text(&refused.unwrap_err(), "s3:ListBucketVersions"));
    let outside = post("/-/v1/revert/docs/a/absent?snapshot=good&prefix=b/", "");
    store.send(outside.by(limited.0, limited.1)).expect(403);
    store.send(get("/-/v1/history/docs?prefix=b/").by(limited.0, limited.1)).expect(403);
    expect_text(&undo("b/").expect("it may list this prefix"), "1 restored");
    store.try_run(user, "undo docs --snapshot good --no-snapshot").expect("it needs no snapshot");
    assert_eq!(contents(&store, "docs"), good);
}

#[test]
fn window_undeletes_without_versioning_and_withholds_grants() {
    let store = Store::start(&["--create-bucket=docs", "--bucket-defaults=classic"]);
    store.run("history window docs 1h");
    write(&store, &["changed", "deleted"], "old");
    store.ok(put("/docs/public", "old").with("x-amz-acl", "public-read"));
    let (good, time) = (contents(&store, "docs"), mark_time());
    write(&store, &["added", "changed", "public"], "new");
    store.ok(delete("/docs/deleted"));
    let bad = contents(&store, "docs");
    expect_text(&refusal(&store, "undo docs --to 2h"), "hint: ");

    let output = store.run(&format!("undo docs --to {time}"));
    assert_eq!(contents(&store, "docs"), good);
    expect_text(&output, "grants of 1 object are withheld");
    get("/docs/public").send_anonymously_to(store.ports.s3).expect(403);
    assert_eq!(store.json(&format!("undo docs --to {time} --allow-wider-access"))["withheld_grants"], 0);
    get("/docs/public").send_anonymously_to(store.ports.s3).expect(200).expect_body(b"old");
    store.run(&reversal(&output));
    assert_eq!(contents(&store, "docs"), bad);
    assert!(snapshot_names(&store, "snapshot list docs").is_empty());
}

#[test]
fn history_is_shortened_and_purged_only_with_confirmation() {
    let store = Store::start_in(Topology::Drives, &[]);
    store.run("history window --default 2h");
    store.ok(put("/docs", ""));
    let status = || store.json("history status docs");
    assert_eq!(status()["window"], json!({"seconds": 7200, "evicts_when_full": false}));
    store.run("history window docs 3h --when-full evict");
    write(&store, &["erased", "held"], "old");
    store.run("snapshot create docs one");
    write(&store, &["erased", "held", "held"], "new");
    store.ok(delete("/docs/erased"));
    for line in ["window docs 1h", "window docs off", "purge docs", "purge docs --key erased"] {
        expect_text(&refusal(&store, &format!("history {line}")), "--yes");
    }
    // An empty key must not turn into the purge of all keys.
    refusal(&store, "history purge docs --yes --key=");
    assert_eq!(status()["usage"], json!({"objects": 4, "bytes": 12}));
    assert_eq!(
        store.json("history window docs 1h --yes"),
        json!({"seconds": 3600, "evicts_when_full": true})
    );

    write(&store, &["live"], "secret");
    let unfinished = must(store.command(ROOT, "history purge docs --key live --yes --no-wait").output());
    assert_eq!(unfinished.status.code(), Some(3), "the key has not been deleted");
    store.ok(delete("/docs/live"));
    store.run("history purge docs --key live --yes --no-wait");
    store.run("bucket erasure docs --profile off");
    let output = store.run("history purge docs --key erased --yes");
    expect_text(&output, "No pack of the bucket holds");
    expect_text(&output, "Purged 2 objects (6 B)");
    expect_text(&output, "backups keep it");
    assert_eq!(contents(&store, "docs--one-s3alias"), ["held=old"]);
    store.run("history purge docs --older-than 30m --snapshots --yes");
    assert_eq!(status()["usage"]["objects"], 2);
    assert_eq!(store.json("history purge docs --yes")["kept"]["objects"], 1);
    assert_eq!(status()["usage"]["objects"], 1);
    expect_text(&store.run("history purge s3://docs --snapshots --yes"), "Deleted 1 snapshot.");
    assert_eq!((&status()["usage"]["objects"], &status()["snapshots"]), (&json!(0), &json!([])));
    assert_eq!(contents(&store, "docs"), ["held=new"]);
}

#[test]
fn windows_and_schedules_follow_their_declarations() {
    let declared = "default_undelete_window = '24h'\n\
        [[bucket]]\nname = 'docs'\nundelete_window = '7d'\nwhen_full = 'evict'\nsnapshots = { weekly = 4 }\n\
        [[bucket]]\nname = 'logs'\nundelete_window = 'off'\n\
        [[bucket]]\nname = 'plain'\n";
    let mut store = Store::new(server::topology(), &[]);
    let file = store.folder.path().join("stria.toml");
    fs::write(&file, declared).expect("written");
    store.setup = store.setup.clone().with_env("STRIA_CONFIG", file.to_str().expect("UTF-8"));
    store.restart();
    let settings = |store: &Store| {
        let of_bucket = |name| {
            let status = store.json(&format!("history status {name}"));
            json!([
                status["window"]["seconds"],
                status["window"]["evicts_when_full"],
                status["schedule"]["weekly"]
            ])
        };
        let buckets = ["docs", "logs", "plain"].map(of_bucket);
        json!([store.json("history status")["default_window_s"], buckets])
    };
    let wanted = json!([86_400, [[604_800, true, 4], [0, false, 0], [86_400, false, 0]]]);
    assert_eq!(settings(&store), wanted);

    let apply = format!("apply --config {}", file.display());
    let start = || store.json("history status docs")["window_start_ms"].as_u64().expect("a time");
    let first_start = start();
    store.run(&apply);
    assert_eq!((settings(&store), start()), (wanted.clone(), first_start));
    store.run("history window --default off");
    store.run("history window docs 8d --when-full refuse");
    store.run("history window logs 1h");
    write(&store, &["key", "key"], "text");
    store.restart();
    assert_eq!(settings(&store)[1][0][0], 8 * 86_400, "a start destroys no history");
    refusal(&store, "status");
    store.run("snapshot schedule docs --off");
    store.run(&apply);
    assert_eq!(settings(&store), wanted);
}
