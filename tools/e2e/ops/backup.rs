//! `stria backup`: copies of a served and of a stopped store are complete, and no server starts on
//! a copy that was broken off.

use std::{
    collections::BTreeSet,
    os::unix::fs::MetadataExt,
    path::Path,
    process::{Command, Stdio},
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    thread::{scope, sleep},
    time::{Duration, Instant},
};

use stria_test_client::{
    server::{Server, refused, setup, stria_command},
    *,
};

const LARGE: usize = 40;
const SMALL: usize = 60;
const LARGE_BYTES: usize = 400_000;

fn stria(args: &[&str], data: &Path) -> Command {
    let mut command = stria_command();
    command.args(args).arg("--data").arg(data);
    command
}

/// Runs a command; returns its exit code and what it printed.
fn run(command: &mut Command) -> (i32, String) {
    let out = command.output().expect("it runs");
    let output = String::from_utf8_lossy(&out.stdout).into_owned() + &String::from_utf8_lossy(&out.stderr);
    (out.status.code().expect("an exit code"), output)
}

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

/// Writes every object, with the number of the round in its body and in its metadata.
fn write_all(port: u16, round: u64) {
    for nth in 0..LARGE + SMALL {
        let bytes = if nth < LARGE { LARGE_BYTES } else { 3_000 };
        let object = put(&format!("/kept/{nth}"), body(bytes, round * 1_000 + nth as u64));
        object.with("x-amz-meta-round", &round.to_string()).send_to(port).expect(200);
    }
}

/// Checks that every object exists, is intact, and was written in this round or a later one.
fn read_all(port: u16, round_min: u64) {
    for nth in 0..LARGE + SMALL {
        let response = get(&format!("/kept/{nth}")).send_to(port).expect(200);
        let round: u64 =
            response.header("x-amz-meta-round").expect("written with it").parse().expect("a number");
        assert!(round >= round_min, "object {nth} of round {round}");
        let bytes = if nth < LARGE { LARGE_BYTES } else { 3_000 };
        response.expect_body(&body(bytes, round * 1_000 + nth as u64));
    }
}

#[test]
fn online_backup_is_consistent_under_writes() {
    let folder = tempfile::tempdir().expect("a directory");
    let copy = folder.path().join("copy");
    let server = Server::start(&folder.path().join("data"));
    let port = server.ports.s3;
    put("/kept", "").send_to(port).expect(200);
    write_all(port, 1);
    write_all(port, 2);
    let is_done = AtomicBool::new(false);
    let (code, output) = scope(|scope| {
        scope.spawn(|| {
            for round in 3.. {
                if is_done.load(Relaxed) {
                    break;
                }
                write_all(port, round);
            }
        });
        // The backup is so slow that every object is overwritten while it copies.
        let done = run(&mut stria(&["backup", text(&copy), "--rate", "10M", "--json"], server.data()));
        is_done.store(true, Relaxed);
        done
    });
    assert_eq!(code, 0, "{output}");
    assert!(output.contains("\"has_encryption_keys\": true"), "{output}");
    assert!(output.contains("\"has_credentials\": false"), "root's come from the environment: {output}");
    let (code, output) = run(&mut stria(&["fsck"], &copy));
    assert_eq!(code, 0, "{output}");
    let has_holes = || {
        let volumes = stria_test_client::volumes::volumes(&copy)
            .into_iter()
            .map(|path| path.metadata().expect("a volume"));
        volumes.filter(|volume| volume.blocks() * 512 < volume.len()).count() > 0
    };
    assert!(has_holes(), "free space is not copied");
    let copied = Server::start(&copy);
    assert!(!has_holes(), "a store that is served has its space");
    read_all(copied.ports.s3, 2);
    put("/kept/more", "still writable").send_to(copied.ports.s3).expect(200);
    copied.stop();
    read_all(port, 3);
    server.stop();
}

#[test]
fn offline_backup_works_and_overwrites_nothing() {
    let folder = tempfile::tempdir().expect("a directory");
    let (data, copy) = (folder.path().join("data"), folder.path().join("copy"));
    let (code, output) = run(&mut stria(&["backup", text(&copy)], &data));
    assert!(code == 1 && output.contains("holds no store") && !copy.exists(), "{output}");
    let server = Server::start(&data);
    put("/kept", "").send_to(server.ports.s3).expect(200);
    write_all(server.ports.s3, 1);
    // The server is killed instead of stopped, so that the copy has a log to replay.
    drop(server);
    let (code, output) = run(&mut stria(&["backup", text(&copy)], &data));
    assert!(code == 0 && output.contains("stria serve --data"), "{output}");
    assert!(output.contains("not included    the server's options and root's credentials"), "{output}");
    let (code, output) = run(&mut stria(&["backup", text(&copy)], &data));
    assert!(code == 1 && output.contains("is not empty"), "{output}");
    let server = Server::start(&copy);
    read_all(server.ports.s3, 1);
    server.stop();
}

#[test]
fn interrupted_backup_is_rejected_as_a_store() {
    let folder = tempfile::tempdir().expect("a directory");
    let (data, copy) = (folder.path().join("data"), folder.path().join("copy"));
    let server = Server::start(&data);
    put("/kept", "").send_to(server.ports.s3).expect(200);
    write_all(server.ports.s3, 1);
    let mut slow = stria(&["backup", text(&copy), "--rate", "1M"], &data);
    let mut slow = slow.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("it runs");
    let begun = Instant::now();
    while !copy.join("volumes/0000").exists() {
        assert!(begun.elapsed() < Duration::from_secs(60), "the backup does not begin");
        sleep(Duration::from_millis(20));
    }
    slow.kill().expect("killed");
    slow.wait().expect("ended");
    let output = refused(&setup(&copy));
    assert!(output.contains("is an incomplete backup"), "{output}");
    write_all(server.ports.s3, 2);
    read_all(server.ports.s3, 2);
    server.stop();
}

/// The tags of a bucket, as a document; `round` is their value.
fn tags(round: u64) -> String {
    format!("<Tagging><TagSet><Tag><Key>round</Key><Value>{round}</Value></Tag></TagSet></Tagging>")
}

/// Makes, tags and deletes buckets without pause until `is_done`, and counts in `rounds`. Each
/// round leaves one more bucket, with an object.
fn change_buckets(port: u16, writer: usize, rounds: &AtomicU64, is_done: &AtomicBool) {
    while !is_done.load(Relaxed) {
        let round = rounds.load(Relaxed) + 1;
        let (stays, goes) = (format!("/stays-{writer}-{round}"), format!("/goes-{writer}-{round}"));
        for name in [&stays, &goes] {
            put(name, "").send_to(port).expect(200);
            put(&format!("{name}?tagging"), tags(round)).send_to(port).expect(204);
            put(&format!("{name}/object"), body(LARGE_BYTES, round)).send_to(port).expect(200);
        }
        delete(&format!("{goes}/object")).send_to(port).expect(204);
        delete(&goes).send_to(port).expect(204);
        rounds.store(round, Relaxed);
    }
}

/// Checks that a bucket of a copied store is as it was at some moment: it has its tags or none, and
/// its object or none. Returns whether it has both.
fn is_complete(port: u16, name: &str) -> bool {
    let round: u64 = name.rsplit('-').next().and_then(|round| round.parse().ok()).expect("a round");
    let (tagged, found) =
        (get(&format!("/{name}?tagging")).send_to(port), get(&format!("/{name}/object")).send_to(port));
    let are_missing = [tagged.status, found.status].map(|status| status == 404);
    if !are_missing[0] {
        assert_eq!(tagged.expect(200).element("Value"), Some(round.to_string()), "{name}");
    }
    if !are_missing[1] {
        found.expect(200).expect_body(&body(LARGE_BYTES, round));
    }
    put(&format!("/{name}/more"), "still writable").send_to(port).expect(200);
    are_missing == [false, false]
}

/// Regression: a backup restarted whenever buckets changed while it copied them, and finally
/// failed.
#[test]
fn backup_captures_bucket_changes_atomically() {
    /// Enough clients to keep a change in flight nearly all the time.
    const TAGGERS: u64 = 4;
    let folder = tempfile::tempdir().expect("a directory");
    let (copy, log) = (folder.path().join("copy"), folder.path().join("log"));
    let server = Server::start_logged(&folder.path().join("data"), &log);
    let port = server.ports.s3;
    put("/kept", "").send_to(port).expect(200);
    write_all(port, 1);
    let (rounds, is_done) = ([const { AtomicU64::new(0) }; 3], AtomicBool::new(false));
    let (before, (code, output)) = scope(|scope| {
        for (writer, rounds) in rounds.iter().enumerate() {
            let is_done = &is_done;
            scope.spawn(move || change_buckets(port, writer, rounds, is_done));
        }
        for writer in 0..TAGGERS {
            let is_done = &is_done;
            scope.spawn(move || {
                while !is_done.load(Relaxed) {
                    put("/kept?tagging", tags(writer)).send_to(port).expect(204);
                }
            });
        }
        let read = || rounds.iter().map(|rounds| rounds.load(Relaxed)).collect::<Vec<_>>();
        let before =
            wait_for("changes", || Some(read()).filter(|rounds| rounds.iter().all(|round| *round > 2)));
        let done = run(&mut stria(&["backup", text(&copy), "--rate", "20M"], server.data()));
        is_done.store(true, Relaxed);
        (before, done)
    });
    assert_eq!(code, 0, "{output}");
    server.stop();
    let logged = std::fs::read_to_string(&log).expect("the log");
    assert_eq!(logged.matches("backup started").count(), 1, "{logged}");
    let (code, output) = run(&mut stria(&["fsck"], &copy));
    assert_eq!(code, 0, "{output}");
    let copied = Server::start(&copy);
    let port = copied.ports.s3;
    read_all(port, 1);
    let value = get("/kept?tagging").send_to(port).expect(200).element("Value").expect("a whole document");
    assert!(value.parse::<u64>().is_ok_and(|writer| writer < TAGGERS), "{value}");
    let mut names = elements(&get("/").send_to(port).expect(200).text(), "Name");
    names.retain(|name| name != "kept");
    let whole: BTreeSet<&String> = names.iter().filter(|name| is_complete(port, name)).collect();
    for (writer, before) in before.into_iter().enumerate() {
        for round in 1..=before {
            assert!(whole.contains(&format!("stays-{writer}-{round}")), "{whole:?}");
            assert!(!names.contains(&format!("goes-{writer}-{round}")), "{names:?}");
        }
    }
    copied.stop();
}
