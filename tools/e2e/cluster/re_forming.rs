//! A server with six drives serves through the loss of two, as its status promises.

use stria_harness::*;

use super::drives::{expect_objects, start_with_objects, wait_for_redundancy, write_objects};

#[test]
fn reads_and_writes_continue_when_two_of_six_drives_die_at_once() {
    let server = start_with_objects(6, &[]);
    wait_for_redundancy(&server);
    wait_for("full tolerance", || {
        let status = server.run(&["cluster", "status"]).ok()?;
        status.contains("reads and writes continue through the loss of any 2 drives").then_some(())
    });
    server.destroy(&[0, 1]);
    expect_objects(&server);
    write_objects(&server);
    server.send(&put("/later", "")).expect(200);
    let status = server.wait_for_status("both drives down", |status| {
        status.count_drives(|drive| drive.is_up) == 4 && status.pgs_unavailable == 0
    });
    assert!(!status.is_read_only && status.failures_tolerated[0].service == 0, "{status:?}");
    assert!(server.log().contains("re-forming them"), "no PG had both drives");
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn a_change_of_the_metadata_does_not_wait_for_a_drive_that_does_not_vote() {
    let server = start_with_objects(6, &[]);
    let voters = server.wait_for_status("five voters", |status| status.voters.len() == 5).voters;
    let learner = (0..6).find(|nth| !voters.contains(&(1 + 256 * *nth as u16))).expect("there are six");
    let pid = server.metadata_pid(learner);
    server::signal(pid, "STOP");
    put("/later", "").send_once_to(server.ports.s3).expect(200);
    let status = server.wait_for_status("status", |_| true);
    server::signal(pid, "CONT");
    assert_eq!(status.count_drives(|drive| drive.is_up), 6, "the change has waited for the drive's failure");
    server.send(&put("/later/key", "")).expect(200);
}
