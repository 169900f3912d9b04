//! A server that has lost so many drives that it has no quorum, and the return of those drives.

use std::fs;

use stria_api::drives::DriveCondition;
use stria_harness::{drives::DriveServer, server::signal, *};

use super::drives::{expect_objects, start_with_objects, wait_for_redundancy, write_objects};

/// Takes the first two drives away, as if they were unplugged.
fn unplug(server: &DriveServer) {
    let pids = [0, 1].map(|nth| server.metadata_pid(nth));
    pids.into_iter().for_each(|pid| signal(pid, "STOP"));
    for path in [0, 1].map(|nth| server.path(nth)) {
        fs::rename(&path, path.with_extension("moved")).expect("moved");
    }
    pids.into_iter().for_each(|pid| drop(stria_harness::signal(pid, "KILL")));
    [0, 1].into_iter().for_each(|nth| drop(server.wait_for_drive(nth, DriveCondition::Failed)));
}

fn expect_recovery_after_return(server: &DriveServer) {
    for path in [0, 1].map(|nth| server.path(nth)) {
        fs::rename(path.with_extension("moved"), &path).expect("moved back");
    }
    wait_for_redundancy(server);
    server.wait_for_status("writable server", |status| !status.is_read_only);
    expect_objects(server);
    write_objects(server);
}

fn expect_only_reads(server: &DriveServer) {
    expect_objects(server);
    server.send(&get("/kept/absent")).expect(404);
    assert_eq!(server.send(&get("/kept?list-type=2")).expect(200).element("KeyCount").as_deref(), Some("12"));
    server.wait_for_status("read-only server", |status| status.is_read_only);
    let health = server.run(&["health"]).expect("an orchestrator must not restart it");
    assert!(health.contains(r#""status":"read-only""#), "{health}");
    for write in [put("/kept/new", "refused"), delete("/kept/0"), put("/other", "")] {
        write.send_once_to(server.ports.s3).expect(503);
    }
}

#[test]
fn a_running_server_serves_reads_from_two_of_four_drives() {
    let server = start_with_objects(4, &[]);
    server.run(&["cluster", "set", "ec-threshold", "128K"]).expect("set");
    write_objects(&server);
    wait_for_redundancy(&server);
    assert!(server.run(&["cluster", "read-only", "on"]).is_err(), "it has a quorum");
    unplug(&server);
    expect_only_reads(&server);
    expect_recovery_after_return(&server);
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn a_server_that_starts_without_a_quorum_serves_reads_on_command() {
    let mut server = start_with_objects(4, &[]);
    server.stop();
    for path in [0, 1].map(|nth| server.path(nth)) {
        fs::rename(&path, path.with_extension("moved")).expect("moved");
    }
    server.spawn();
    wait_for("report of the missing drives", || {
        let health = server.run(&["health"]).err()?.to_string();
        (health.contains(r#""status":"starting""#) && health.contains(r#""drives_down":[""#)).then_some(())
    });
    let warning = wait_for("read-only mode", || server.run(&["cluster", "read-only", "on"]).ok());
    assert!(warning.contains("may be outdated"), "{warning}");
    server.run(&["health"]).expect("the command returns once the host serves");
    expect_only_reads(&server);
    server.run(&["cluster", "read-only", "off"]).expect("it is reversible");
    get("/kept/0").send_once_to(server.ports.s3).expect(503);
    // Commands find the admin port by this request.
    get("/-/v1/hello").send_once_to(server.ports.s3).expect(200);
    expect_recovery_after_return(&server);
}
