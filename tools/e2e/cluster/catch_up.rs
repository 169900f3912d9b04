//! A host that was down compares only the keys that have changed meanwhile.

use std::{ops::Range, thread};

use stria_harness::{
    hosts::{Hosts, cluster, drive_status},
    server::Server,
    *,
};

use super::repair::metric;

const OBJECTS: u64 = 6_000;
/// The first objects are overwritten, and the next ones deleted, while a host is down.
const OVERWRITTEN: Range<u64> = 0..600;
const DELETED: Range<u64> = 600..800;
/// The records of all overwrites together exceed the PG logs of a host, which have under 8 MiB.
const OVERWRITE_BYTES: usize = 30_000;
const CLIENTS: usize = 8;

fn target(number: u64) -> String {
    format!("/missed/{number}")
}

/// Calls `send` for each of `numbers`, from several threads.
fn for_each(numbers: Range<u64>, send: impl Fn(u64) + Sync) {
    thread::scope(|scope| {
        for client in 0..CLIENTS {
            let (numbers, send) = (numbers.clone(), &send);
            scope.spawn(move || numbers.skip(client).step_by(CLIENTS).for_each(send));
        }
    });
}

/// Sends a request, and repeats it while its PG has no primary.
fn send(request: &Request, port: u16) -> Response {
    wait_for("a primary", || Some(request.send_to(port)).filter(|response| response.status != 503))
}

fn wait_until_complete(host: &Server) {
    wait_for("complete replicas", || {
        let status = cluster(host, &["status"]);
        (status.contains("3 of 3 drives are up") && status.contains("all replicas complete")).then_some(())
    });
}

#[test]
#[ignore = "slow: thousands of objects"]
fn a_restarted_host_examines_rows_in_proportion_to_the_changes_that_it_missed() {
    let hosts = Hosts::new();
    let [one, two, three] = hosts.start_three();
    let port = one.ports.s3;
    put("/missed", "").send_to(port).expect(200);
    for_each(0..OBJECTS, |number| drop(send(&put(&target(number), "old"), port).expect(200)));
    wait_until_complete(&one);

    three.signal("KILL");
    drop(three);
    wait_for("the failover", || (drive_status(3, &one)["primary_pgs"] == 0).then_some(()));
    for_each(DELETED, |number| drop(send(&delete(&target(number)), port).expect(204)));
    for_each(OVERWRITTEN, |number| {
        send(&put(&target(number), body(OVERWRITE_BYTES, number)), port).expect(200);
    });

    let three = hosts.start(3);
    wait_for("a catch-up", || (metric(&three, "stria_backfill_catch_ups_total") > 0.0).then_some(()));
    wait_until_complete(&one);
    wait_for("primaries on the restarted host", || {
        let is_primary = drive_status(3, &one)["primary_pgs"].as_u64() > Some(0);
        (is_primary && metric(&three, "stria_pgs_backfilling") == 0.0).then_some(())
    });
    assert_eq!(metric(&three, "stria_backfill_full_total"), 0.0);
    let examined = metric(&three, "stria_backfill_rows_examined_total") as u64;
    assert!((1..=3 * DELETED.end).contains(&examined), "{examined} rows were examined");

    let port = three.ports.s3;
    for_each(OVERWRITTEN, |number| {
        send(&get(&target(number)), port).expect(200).expect_body(&body(OVERWRITE_BYTES, number));
    });
    for_each(DELETED, |number| drop(send(&get(&target(number)), port).expect(404)));
    send(&get(&target(DELETED.end)), two.ports.s3).expect(200).expect_body(b"old");
}
