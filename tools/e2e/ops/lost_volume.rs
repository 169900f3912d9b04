//! A volume that disappears while the server runs: the health page, the server's messages and its
//! responses report that within seconds.

use std::{fs, path::Path, process::Command, time::Duration};

use stria_harness::{
    deadline::within,
    server::{Server, admin},
    *,
};

const KEYS: usize = 40;
const DETECTION_TIMEOUT: Duration = Duration::from_secs(15);

/// Waits until the health page contains `words`, and checks that its status is 503 then.
fn wait_for_health(server: &Server, words: &str) {
    let report = || Some(admin(server.ports, "/health")).filter(|response| response.text().contains(words));
    within(DETECTION_TIMEOUT, server, || wait_for(words, report)).expect(503);
}

/// Starts a server that writes its messages into the file `log`, and puts objects into a bucket.
fn filled(folder: &Path) -> Server {
    let server = Server::start_logged(&folder.join("data"), &folder.join("log"));
    put("/lost", "").send_to(server.ports.s3).expect(200);
    for nth in 0..KEYS {
        put(&format!("/lost/{nth}"), body(50_000, nth as u64)).send_to(server.ports.s3).expect(200);
    }
    server
}

/// Stops the server, checks that its exit status reports a failure, and returns the messages it
/// wrote.
fn stopped(mut server: Server, folder: &Path) -> String {
    server.signal("TERM");
    assert_eq!(server.wait().code(), Some(1));
    fs::read_to_string(folder.join("log")).expect("the log")
}

#[test]
fn a_volume_that_vanishes_is_noticed_within_seconds() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = filled(folder.path());
    let port = server.ports.s3;
    fs::remove_file(server.data().join("volumes/0001")).expect("removed");
    wait_for_health(&server, "\"cores_with_failed_log\":[1]");
    let statuses: Vec<u16> = (0..KEYS)
        .map(|nth| {
            let key = format!("/lost/{nth}");
            get(&key).send_to(port).expect(200).expect_body(&body(50_000, nth as u64));
            put(&key, body(60_000, nth as u64)).send_to(port).status
        })
        .collect();
    assert!(statuses.contains(&200) && statuses.contains(&503), "one half is still served: {statuses:?}");
    assert!(statuses.iter().all(|status| [200, 503].contains(status)), "{statuses:?}");
    let log = stopped(server, folder.path());
    assert!(log.contains("volume 1 (") && log.contains("the file was removed"), "{log}");
    assert!(log.contains("the latest writes may not be durable"), "{log}");
}

#[test]
fn bucket_changes_fail_after_the_metadata_store_vanishes() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = filled(folder.path());
    let port = server.ports.s3;
    fs::rename(server.data().join("meta"), folder.path().join("away")).expect("moved");
    wait_for_health(&server, "\"metadata_lost\":true");
    put("/lost-too", "").send_to(port).expect(503);
    put("/lost/more", "x").send_to(port).expect(200);
    let log = stopped(server, folder.path());
    assert!(log.contains("the metadata database ("), "{log}");
}

#[test]
fn copy_of_a_running_store_is_detected() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = filled(folder.path());
    let (live, later, log) =
        (folder.path().join("live"), folder.path().join("later"), folder.path().join("copy-log"));
    let copy = |to: &Path| {
        let copied = Command::new("cp").arg("-a").arg(folder.path().join("data")).arg(to).status();
        assert!(copied.expect("cp").success());
    };
    copy(&live);
    // The original starts again after a crash, and must not be taken for a copy.
    drop(server);
    Server::start_logged(&folder.path().join("data"), &log).stop();
    let output = || fs::read_to_string(&log).expect("the log");
    assert!(!output().contains("is a copy"), "{}", output());
    Server::start_logged(&live, &log).stop();
    assert!(output().contains("was copied while its server was running"), "{}", output());
    copy(&later);
    Server::start_logged(&later, &log).stop();
    assert!(!output().contains("is a copy"), "made of a stopped server: {}", output());
}
