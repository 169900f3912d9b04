//! Repair of a stopped store with corrupt superblocks, runs, manifests or log frames, and
//! `stria tools inspect`, which shows what is in a store.

use std::{path::Path, process::Stdio};

use stria_harness::{
    server::{Server, stria_command},
    volumes::{flip_at, places, volumes},
    *,
};

/// Runs a command of `stria` on a data directory. Returns its exit code and what it printed.
fn stria(data: &Path, args: &[&str]) -> (i32, String) {
    let mut command = stria_command();
    let out = command.args(args).arg("--data").arg(data).output().expect("runs");
    let text = String::from_utf8_lossy(&out.stdout).into_owned() + &String::from_utf8_lossy(&out.stderr);
    (out.status.code().expect("an exit code"), text)
}

fn inspect(path: &Path, what: &[&str]) -> (serde_json::Value, String) {
    let mut command = stria_command();
    let out = command.args(["tools", "inspect"]).arg(path).args(what).arg("--json").output().expect("runs");
    let errors = String::from_utf8_lossy(&out.stderr).into_owned();
    assert!(out.status.success(), "{errors}");
    (serde_json::from_slice(&out.stdout).expect("JSON"), errors)
}

const KEYS: usize = 40;

fn fill(port: u16, bucket: &str) {
    put(&format!("/{bucket}"), "").send_to(port).expect(200);
    for i in 0..KEYS {
        let bytes = if i % 8 == 0 { 100_000 } else { 500 };
        put(&format!("/{bucket}/key-{i}"), body(bytes, i as u64)).send_to(port).expect(200);
    }
    put(&format!("/{bucket}/gone"), "x").send_to(port).expect(200);
    delete(&format!("/{bucket}/gone")).send_to(port).expect(204);
}

fn check(port: u16, bucket: &str) {
    for i in 0..KEYS {
        let bytes = if i % 8 == 0 { 100_000 } else { 500 };
        let got = get(&format!("/{bucket}/key-{i}")).send_to(port).expect(200);
        got.expect_body(&body(bytes, i as u64));
    }
    get(&format!("/{bucket}/gone")).send_to(port).expect_error(404, "NoSuchKey");
    let listed = get(&format!("/{bucket}?list-type=2")).send_to(port).expect(200);
    assert_eq!(elements(&listed.text(), "Key").len(), KEYS);
}

/// Makes a store with objects in a bucket and stops its server, which writes a checkpoint.
fn stopped(bucket: &str) -> tempfile::TempDir {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    fill(server.ports.s3, bucket);
    server.stop();
    folder
}

#[test]
fn corrupt_superblock_copies_are_rewritten() {
    let folder = stopped("copies");
    let volume = volumes(folder.path()).swap_remove(0);
    // Damages three of the four copies of the superblock, so that a server would not start, and one
    // slot of the device map.
    for at in [40, 4096 + 40, (4 << 20) - 100, (1 << 20) + 30] {
        flip_at(&volume, at);
    }
    let (manifest, at) = places(folder.path(), b"STRIAMAN").swap_remove(0);
    flip_at(&manifest, at + 70);
    let (code, output) = stria(folder.path(), &["fsck"]);
    assert!(code == 2 && output.contains("superblock at offset 4096"), "{code} {output}");
    let (code, output) = stria(folder.path(), &["fsck", "--repair"]);
    assert!(code == 0 && output.contains("header cop"), "{code} {output}");
    let (code, output) = stria(folder.path(), &["fsck"]);
    assert!(code == 0 && output.contains("corruption      none"), "{code} {output}");
    let server = Server::start(folder.path());
    check(server.ports.s3, "copies");
}

#[test]
fn corrupt_runs_are_rebuilt_from_the_log() {
    let folder = stopped("runs");
    for (run, at) in places(folder.path(), b"STRIARUN").into_iter().take(3) {
        flip_at(&run, at + 70);
    }
    let (code, output) = stria(folder.path(), &["fsck"]);
    assert!(code == 2 && output.contains("index checkpoints of 3 PGs"), "{code} {output}");
    let (code, output) = stria(folder.path(), &["fsck", "--repair"]);
    assert!(code == 0 && output.contains("rebuilt the index"), "{code} {output}");
    let server = Server::start(folder.path());
    check(server.ports.s3, "runs");
    server.stop();
    let (code, output) = stria(folder.path(), &["fsck"]);
    assert!(code == 0, "{output}");
}

/// A run is written in steps of 1 MiB, and the throttle is consulted only between two of them.
#[test]
#[ignore = "slow: load"]
fn a_run_of_several_steps_is_rebuilt() {
    const OBJECTS: usize = 500;
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    put("/large", "").with("x-stria-pgs", "1").send_to(server.ports.s3).expect(200);
    let padding = "x".repeat(1900);
    for i in 0..OBJECTS {
        let request = put(&format!("/large/{i}-{}", &padding[..900]), "x");
        request.with("x-amz-meta-padding", &padding).send_to(server.ports.s3).expect(200);
    }
    server.stop();
    let (manifest, _) = inspect(folder.path(), &["manifest"]);
    let entries = manifest["manifest"].as_array().expect("entries");
    assert!(entries.iter().any(|entry| entry["bytes"].as_u64() > Some(1 << 20)), "{manifest}");
    for (run, at) in places(folder.path(), b"STRIARUN") {
        flip_at(&run, at + 70);
    }
    let (code, output) = stria(folder.path(), &["fsck", "--repair"]);
    assert!(code == 0 && output.contains("rebuilt the index"), "{code} {output}");
    let (code, output) = stria(folder.path(), &["tools", "rebuild-index", "--from-log"]);
    assert!(code == 0, "{code} {output}");
    let (code, output) = stria(folder.path(), &["fsck"]);
    assert!(code == 0 && output.contains(&format!("{OBJECTS} objects")), "{code} {output}");
}

#[test]
fn an_index_without_manifests_is_rebuilt() {
    let folder = stopped("rebuilt");
    for (manifest, at) in places(folder.path(), b"STRIAMAN") {
        flip_at(&manifest, at + 70);
    }
    let (code, output) = stria(folder.path(), &["fsck"]);
    assert!(code == 3 && output.contains("rebuild-index"), "{code} {output}");
    let (code, output) = stria(folder.path(), &["tools", "rebuild-index", "--dry-run"]);
    assert!(code == 0 && output.contains("nothing was written"), "{code} {output}");
    let (code, output) = stria(folder.path(), &["fsck"]);
    assert!(code == 3, "a dry run repairs nothing: {output}");
    let (code, output) = stria(folder.path(), &["tools", "rebuild-index"]);
    assert!(code == 0 && output.contains(&format!("{KEYS} rows")), "{code} {output}");
    let (code, output) = stria(folder.path(), &["fsck"]);
    assert!(code == 0 && output.contains(&format!("{KEYS} objects")), "{code} {output}");
    let server = Server::start(folder.path());
    check(server.ports.s3, "rebuilt");
    server.stop();
    // Rebuilt from the log alone, without trusting any run, the index is the same.
    let (code, output) = stria(folder.path(), &["tools", "rebuild-index", "--from-log"]);
    assert!(code == 0 && output.contains("kept            0"), "{code} {output}");
    let server = Server::start(folder.path());
    check(server.ports.s3, "rebuilt");
}

#[test]
fn lost_frame_is_reported_and_its_loss_can_be_accepted() {
    let folder = tempfile::tempdir().expect("a directory");
    let mut server = Server::start(folder.path());
    fill(server.ports.s3, "lost");
    server.signal("KILL");
    server.wait();
    let (volume, at) = places(folder.path(), &body(500, 1)[100..200]).swap_remove(0);
    flip_at(&volume, at);
    let (code, output) = stria(folder.path(), &["fsck"]);
    assert!(code == 3 && output.contains("sequence numbers of lost writes: "), "{code} {output}");
    let server = Server::start(folder.path());
    let responses: Vec<Response> =
        (0..KEYS).map(|i| put(&format!("/lost/new-{i}"), "x").send_to(server.ports.s3)).collect();
    let refused: Vec<&Response> = responses.iter().filter(|response| response.status == 503).collect();
    assert!(!refused.is_empty() && refused.iter().all(|response| response.text().contains("needs repair")));
    get("/health").send_to(server.ports.admin).expect(503);
    server.stop();
    let (code, output) = stria(folder.path(), &["tools", "info"]);
    assert!(code == 0 && output.contains("READ-ONLY"), "{code} {output}");
    let (code, output) = stria(folder.path(), &["fsck", "--repair"]);
    assert!(code == 3 && output.contains("--accept-loss"), "nothing is accepted unasked: {output}");
    let (_, output) = stria(folder.path(), &["fsck", "--repair", "--accept-loss", "all"]);
    assert!(output.contains("writable again"), "{output}");
    let server = Server::start(folder.path());
    for i in 0..KEYS {
        put(&format!("/lost/new-{i}"), "x").send_to(server.ports.s3).expect(200);
    }
    get("/lost/key-8").send_to(server.ports.s3).expect(200).expect_body(&body(100_000, 8));
    get("/health").send_to(server.ports.admin).expect(200);
}

#[test]
fn every_structure_can_be_inspected() {
    let folder = stopped("looked");
    let (superblock, _) = inspect(folder.path(), &[]);
    assert_eq!(superblock["copies"].as_array().map(Vec::len), Some(2 * 8), "four, two and two per volume");
    let (log, _) = inspect(folder.path(), &["log"]);
    let frames = log["log, oldest frame first"].as_array().expect("frames").clone();
    assert!(frames.iter().all(|frame| frame["frame"].is_number()), "{frames:?}");
    let (frame, _) = inspect(folder.path(), &["frame", &frames[0]["frame"].to_string()]);
    assert!(frame["frame"].to_string().contains("looked/key-"), "{frame}");
    let (key, _) = inspect(folder.path(), &["key", "looked/key-8"]);
    let rows = key["rows of the key"].as_array().expect("rows").clone();
    assert_eq!((rows.len(), rows[0]["kind"].as_str()), (1, Some("extent")));
    let (extents, _) = inspect(folder.path(), &["extents"]);
    let place = &rows[0]["offset"];
    let extents = extents["extents in use"].as_array().expect("extents").clone();
    assert!(
        extents.iter().any(|extent| &extent["offset"] == place && extent["referenced_by"] == "looked/key-8")
    );
    for what in ["map", "runs", "manifest"] {
        assert!(!inspect(folder.path(), &[what]).0.to_string().is_empty());
    }
    let alone = volumes(folder.path()).swap_remove(1);
    let (superblock, _) = inspect(&alone, &["superblock"]);
    assert_eq!(superblock["copies"][0]["volume"], 1, "a volume records its own id");
    let server = Server::start(folder.path());
    let (_, warned) = inspect(folder.path(), &["superblock"]);
    assert!(warned.contains("a server is writing"), "{warned}");
    check(server.ports.s3, "looked");
}

#[test]
fn repair_waits_for_the_last_writes_of_a_killed_process() {
    let folder = stopped("fenced");
    let [first, second] = [0, 1].map(|nth| volumes(folder.path()).swap_remove(nth));
    flip_at(&first, 40);
    // The writes that a killed process still has in flight keep this lock.
    let in_flight = std::fs::File::open(&second).expect("a volume");
    in_flight.lock_shared().expect("locked");
    let mut command = stria_command();
    command.args(["fsck", "--repair", "--data"]).arg(folder.path()).stdout(Stdio::null());
    let mut repair = command.spawn().expect("runs");
    let descriptors = format!("/proc/{}/fd", repair.id());
    let is_open = |volume: &Path| {
        let volume = volume.canonicalize().expect("a volume");
        let mut entries = std::fs::read_dir(&descriptors).into_iter().flatten().flatten();
        entries.any(|entry| std::fs::read_link(entry.path()).is_ok_and(|target| target == volume))
    };
    wait_for("the second volume", || is_open(&second).then_some(()));
    assert!(!is_open(&first), "the repair has begun");
    drop(in_flight);
    assert!(repair.wait().expect("it ends").success());
}

#[test]
fn repaired_store_needs_all_volumes_until_migration_ends() {
    let folder = stopped("settled");
    let record = || std::fs::read_to_string(folder.path().join("store.json")).expect("a record");
    // The second start records in `store.json` that all rows are on the volumes of their shards
    // (`settled_cores`).
    Server::start(folder.path()).stop();
    assert!(record().contains("settled_cores"), "{}", record());
    let (code, output) = stria(folder.path(), &["tools", "rebuild-index", "--from-log"]);
    assert!(code == 0 && !record().contains("settled_cores"), "{output}");
    let server = Server::start(folder.path());
    check(server.ports.s3, "settled");
}
