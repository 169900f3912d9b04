//! The snapshot that a backup reads: its consistency, its end, its hosts, and missing buckets.

use std::{collections::BTreeSet, panic, sync::mpsc, time::Duration};

use serde_json::json;
use stria_backup::protocol::Message;
use stria_base::{BucketId, history::SnapshotId};
use stria_engine::{ObjectMeta, backup::ScannedRow, codec, history::Lifetime, keys};
use stria_harness::{
    hosts::Hosts,
    server::{Server, Topology},
};

use super::*;

/// Runs `backup add`, and stops it between its snapshot and its first scan to call `meanwhile` with
/// the snapshot's path. The last of its hosts marks that moment, and then appears to be down.
fn back_up_around(port: u16, arguments: &str, meanwhile: impl FnOnce(&str)) -> std::io::Result<Output> {
    let (asked, paths) = mpsc::channel();
    let (release, released) = mpsc::channel::<()>();
    let gate = serve(move |line, _| {
        let _ = asked.send(line.split(' ').nth(1).expect("a target").to_owned());
        let _ = released.recv();
        response(503, "", "")
    });
    let backup = command(port, ROOT, &format!("backup add {arguments} --hosts {gate}")).spawn()?;
    let path = wait_for("the snapshot", || paths.try_recv().ok());
    stria_harness::signal(backup.id(), "STOP")?;
    let outcome = panic::catch_unwind(panic::AssertUnwindSafe(|| meanwhile(&path)));
    drop(release);
    stria_harness::signal(backup.id(), "CONT")?;
    outcome.unwrap_or_else(|cause| panic::resume_unwind(cause));
    backup.wait_with_output()
}

/// In each step, creates a key, records the step in another one, and deletes a key of two steps
/// ago.
fn write_steps(store: &Store, acknowledged: &AtomicU64, stops: &AtomicBool) {
    for step in (1..900_u64).take_while(|_| !stops.load(SeqCst)) {
        store.ok(put(&format!("/steps/{step:03}"), step.to_string()));
        store.ok(put("/plain/last", step.to_string()));
        store.ok(put(&format!("/recent/{step:03}"), ""));
        store.send(delete(&format!("/recent/{:03}", step.saturating_sub(2)))).expect(204);
        acknowledged.store(step, SeqCst);
    }
}

/// Checks that the buckets of [`write_steps`] show one instant, and returns its step.
fn restored_step(store: &Store) -> u64 {
    let numbers = |bucket: &str| {
        let keys = elements(&store.ok(get(bucket)).text(), "Key");
        Vec::from_iter(keys.iter().map(|key| key.parse::<u64>().expect("a number")))
    };
    let steps = numbers("/steps");
    let step = steps.len() as u64;
    assert_eq!(steps, Vec::from_iter(1..=step));
    let last: u64 = store.ok(get("/plain/last")).text().parse().expect("a number");
    let instants = [
        (step - 1, step - 2..step),
        (step, step - 2..step),
        (step, step - 2..step + 1),
        (step, step - 1..step + 1),
    ];
    let found = (last, numbers("/recent"));
    assert!(
        instants.map(|(last, recent)| (last, Vec::from_iter(recent))).contains(&found),
        "{step}: {found:?}"
    );
    step
}

fn history(store: &Store) -> Value {
    json_of(&store.ok(get("/-/v1/history")))
}

#[test]
fn a_backup_has_one_instant_of_all_buckets_and_no_history() {
    let store = Store::start(&["--pg-count=8"]);
    for bucket in ["/steps", "/recent", "/plain", "/kept"] {
        store.ok(put(bucket, ""));
    }
    store.create_versioned("docs");
    store.ok(put("/-/v1/history/kept/window", r#"{"seconds":3600}"#));
    store.ok(put("/-/v1/history/kept/schedule", r#"{"weekly":2}"#));
    store.ok(put("/kept/key", "in history"));
    store.ok(put("/-/v1/snapshots/kept/early", ""));
    store.ok(put("/kept/key", "born under a cut"));
    (0..8).for_each(|number| drop(store.ok(put(&format!("/plain/{number}"), content(number)))));
    let parts = store.upload_in_parts(post("/plain/parts?uploads", ""));
    let old = store.version_of(put("/docs/key", "old"));
    let marker = store.send(delete("/docs/key")).expect(204).must("x-amz-version-id").to_owned();
    let (versions, repository) = (store.versions("docs"), repository_of(&store));

    let (acknowledged, stops) = (&AtomicU64::new(0), &AtomicBool::new(false));
    let steps = thread::scope(|scope| {
        let writer = scope.spawn(|| write_steps(&store, acknowledged, stops));
        let before = wait_for("steps", || Some(acknowledged.load(SeqCst)).filter(|step| *step >= 5));
        let mut after = 0;
        let backup = back_up_around(store.ports.s3, &repository, |_| {
            after = acknowledged.load(SeqCst) + 1;
            assert_eq!(history(&store)["running_backups"], 1);
            (0..8).for_each(|number| drop(store.ok(put(&format!("/plain/{number}"), "later"))));
            store.send(delete("/plain/parts")).expect(204);
            for id in [&old, &marker] {
                store.send(delete(&format!("/docs/key?versionId={id}"))).expect(204);
            }
            store.ok(put("/docs/later", ""));
            wait_for("later steps", || {
                (acknowledged.load(SeqCst) > after + 2 || writer.is_finished()).then_some(())
            });
        });
        stops.store(true, SeqCst);
        ended(backup, 0);
        before..=after
    });
    assert_eq!(history(&store)["running_backups"], 0);
    wait_for("the collection", || (history(&store)["buckets"].as_array()?.len() == 1).then_some(()));

    let restored = start_with_keys_of(&store);
    run(restored.ports.s3, &format!("restore {repository}"));
    assert!(steps.contains(&restored_step(&restored)), "{steps:?}");
    (0..8)
        .for_each(|number| drop(restored.ok(get(&format!("/plain/{number}"))).expect_body(&content(number))));
    restored.ok(get("/plain/parts")).expect_body(&parts);
    assert_eq!(restored.versions("docs"), versions);
    restored.ok(get(&format!("/docs/key?versionId={old}"))).expect_body(b"old");
    restored.ok(get("/kept/key")).expect_body(b"born under a cut");
    let buckets = history(&restored)["buckets"].take();
    let [kept] = &buckets.as_array().expect("a list")[..] else { panic!("{buckets}") };
    assert_eq!(
        [&kept["window"]["seconds"], &kept["schedule"]["weekly"], &kept["usage"]["objects"]],
        [3600, 2, 0]
    );
    assert!(!kept["snapshots"].to_string().contains("early"), "{kept}");
}

#[test]
fn a_backup_fails_if_its_snapshot_has_ended() {
    let store = Store::start(&["--pg-count=8"]);
    store.ok(put("/docs", ""));
    store.ok(put("/docs/key", "text"));
    let repository = repository_of(&store);
    let backup = back_up_around(store.ports.s3, &repository, |snapshot| drop(store.ok(delete(snapshot))));
    assert!(ended(backup, 1).1.contains("has lapsed"));
    assert!(!Path::new(&repository).join("backups").exists());
}

#[test]
fn a_backup_has_the_other_buckets_if_one_is_resharded() {
    let store = Store::start_in(
        Topology::Drives,
        &["--pg-count=8", "--bucket-pgs=2", "--create-bucket=docs", "--create-bucket=grown"],
    );
    for number in 0..8 {
        ["docs", "grown"].iter().for_each(|bucket| drop(store.ok(put(&format!("/{bucket}/{number}"), "x"))));
    }
    let repository = repository_of(&store);
    let backup =
        back_up_around(store.ports.s3, &repository, |_| drop(store.run("bucket reshard grown --pgs 8")));
    assert_eq!(ended(backup, 3).0["unavailable_bucket_names"], json!(["grown"]));

    let restored = start_with_keys_of(&store);
    ended(command(restored.ports.s3, ROOT, &format!("restore {repository} --accept-loss")).output(), 3);
    let count = |bucket| elements(&restored.ok(get(bucket)).text(), "Key").len();
    assert_eq!(["/docs", "/grown"].map(count), [8, 0]);
}

#[test]
#[ignore = "nightly: waits for a lapse, which takes two minutes"]
fn only_the_snapshot_of_a_stopped_backup_lapses() {
    let store = Store::start(&["--pg-count=8"]);
    store.ok(put("/docs", ""));
    store.ok(put("/docs/key", "text"));
    let (stopped, slow) = (repository_of(&store), store.folder.path().join("slow"));
    // This backup begins first, and is still throttled when the other one has lapsed.
    store.ok(put("/docs/large", body(30 << 20, 1)));
    let slow =
        must(command(store.ports.s3, ROOT, &format!("backup add {} --rate 200K", slow.display())).spawn());
    wait_for("its snapshot", || (history(&store)["running_backups"] == 1).then_some(()));
    let backup = back_up_around(store.ports.s3, &stopped, |_| {
        let has_lapsed = (0..200).any(|_| {
            thread::sleep(Duration::from_secs(1));
            history(&store)["running_backups"] != 2
        });
        assert!(has_lapsed);
    });
    assert!(ended(backup, 1).1.contains("has lapsed"));
    ended(slow.wait_with_output(), 0);
}

#[test]
fn a_restore_refuses_rows_that_refer_to_cuts() {
    let store = Store::start(&["--pg-count=8"]);
    store.ok(put("/-/v1/restore/b", r#"{"operator_account":"1","operator_id":"2"}"#));
    let live = keys::object(BucketId(1), b"key");
    let removed = keys::history(BucketId(1), b"key", None, Default::default(), Default::default());
    let plain = ObjectMeta::new(0, [0; 16]);
    let lifetime = Lifetime { born: SnapshotId(1), removal: None };
    let born = ObjectMeta { lifetime: Some(Box::new(lifetime)), ..plain.clone() };
    for (key, meta, status) in [(&live, &plain, 200), (&live, &born, 400), (&removed, &plain, 400)] {
        let mut frames = Vec::new();
        Message::Row(ScannedRow { key: key.clone(), meta: codec::encode(meta), body_bytes: 0 })
            .append_to(&mut frames);
        Message::End.append_to(&mut frames);
        store.send(post("/-/v1/restore/b/rows/0", frames)).expect(status);
    }
}

#[test]
fn each_pg_is_read_through_one_host_until_that_fails() {
    let hosts = Hosts::new();
    let path = |name: &str| hosts.folder.path().join(name);
    let log = |id: usize| path(&format!("audit-{id}"));
    let [one, two, three] = hosts.start_three_with(|id| {
        let (flags, audit) = (hosts.flags(id), format!("--audit-log={}", log(id).display()));
        let flags = Vec::from_iter(flags.iter().chain([&audit]).map(String::as_str));
        Server::start_with(&path(&id.to_string()), &flags)
    });
    let port = one.ports.s3;
    put("/docs", "").send_to(port).expect(200);
    wait_for("primaries on all hosts", || {
        (1..=3).all(|id| hosts::drive_status(id, &one)["primary_pgs"].as_u64() > Some(10)).then_some(())
    });
    (0..60).for_each(|key| drop(put(&format!("/docs/{key}"), "text").send_to(port).expect(200)));
    let repository = path("repository").display().to_string();
    let arguments =
        format!("{repository} --full --hosts 127.0.0.1:{},127.0.0.1:{}", two.ports.s3, three.ports.s3);

    // A backup is no write.
    assert!(hosts::cluster(&one, &["hold", "--for", "10m", "--writes"]).contains("503"));
    assert_eq!(run(port, &format!("backup add {arguments}"))["objects"], 60);
    hosts::cluster(&one, &["release"]);
    let pgs_read_by = |id: usize| {
        let text = fs::read_to_string(log(id)).unwrap_or_default();
        let pgs = text.split("/backup/objects/").skip(1).filter_map(|rest| rest.split(['?', '"']).next());
        BTreeSet::from_iter(pgs.map(str::to_owned))
    };
    wait_for("reads by all hosts", || (1..=3).all(|id| !pgs_read_by(id).is_empty()).then_some(()));

    let foreign = format!("backup add {repository} --hosts 127.0.0.1:{}", server::shared());
    expect_message(port, &foreign, 1, "belongs to another store");
    let lost = format!("127.0.0.1:{}", three.ports.s3);
    let (backup, messages) = ended(back_up_around(port, &arguments, |_| three.stop()), 0);
    assert!(backup["objects"] == 60 && messages.contains(&lost), "{backup} {messages}");
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn a_backup_names_the_unavailable_buckets_and_has_the_others() {
    let flags = ["--pg-count=8", "--bucket-pgs=1"];
    let (server, folder) = (DriveServer::start(3, &flags), tempfile::tempdir().unwrap());
    server.run(&["cluster", "set", "replicas", "1"]).expect("it is possible");
    wait_for("single replicas", || {
        let status = server.wait_for_status("status", |_| true);
        (status.drives.iter().map(|drive| drive.pgs).sum::<usize>() == 8).then_some(())
    });
    let buckets = Vec::from_iter((0..24).map(|number| format!("bucket-{number:02}")));
    for bucket in &buckets {
        server.send(&put(&format!("/{bucket}"), "")).expect(200);
        server.send(&put(&format!("/{bucket}/key"), bucket.as_str())).expect(200);
    }
    let (port, repository) = (server.ports.s3, folder.path().join("repository").display().to_string());
    let keys = save_keys(&server.path(0), folder.path());
    let complete = run(port, &format!("backup add {repository}"))["id"].take();

    // The drive is lost after the first of these snapshots, and before the second.
    let during = ended(back_up_around(port, &repository, |_| server.destroy(&[2])), 3);
    let after = ended(command(port, ROOT, &format!("backup add {repository}")).output(), 3);
    let lost = server.wait_for_status("lost buckets", |status| !status.unavailable_buckets.is_empty());
    let lost = lost.unavailable_buckets;
    for (backup, messages) in [during, after] {
        assert_eq!(backup["unavailable_bucket_names"], json!(lost));
        assert_eq!(backup["objects"], buckets.len() - lost.len());
        assert!(messages.contains(&lost.join(", ")), "{messages}");
    }
    assert_eq!(run(port, &format!("backup prune {repository} --keep 1 --yes"))["backups"], json!([]));
    assert_eq!(run(0, &format!("backup list {repository}"))["backups"][0]["id"], complete);
    expect_message(0, &format!("backup verify {repository}"), 3, "");

    let (restored, restore) = (Store::start(&[flags[0], &keys]), format!("restore {repository}"));
    expect_message(restored.ports.s3, &restore, 1, &lost.join(", "));
    expect_message(restored.ports.s3, &format!("{restore} --accept-loss"), 3, "");
    let (missing, intact): (Vec<_>, Vec<_>) = buckets.iter().partition(|bucket| lost.contains(bucket));
    for bucket in &intact {
        restored.ok(get(&format!("/{bucket}/key"))).expect_body(bucket.as_bytes());
    }
    run(restored.ports.s3, &format!("{restore} --bucket {}", intact[0]));
    expect_message(restored.ports.s3, &format!("{restore} --bucket {}", missing[0]), 1, "unavailable");
    expect_message(restored.ports.s3, &format!("{restore} --bucket {} --accept-loss", missing[0]), 3, "");
}
