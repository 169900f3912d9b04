//! Clusters that lose a zone, or the last frame of a WAL.

use std::{fs::File, os::unix::fs::FileExt, path::Path, thread};

use serde_json::{Value, json};
use stria_harness::{
    hosts::{Hosts, SECRET, cluster, drive_status},
    server::{Ports, Server, admin},
    *,
};

fn status(asked: &Server) -> Value {
    serde_json::from_str(&admin(asked.ports, "/cluster/status").expect(200).text()).expect("JSON")
}

/// Flips a bit of `body` in the WAL, and erases the marker that the idle log wrote after it: the
/// state after a crash right after the write.
fn corrupt_last_write(data: &Path, body: &str) {
    let mut block = [0; 4096];
    for volume in ["volumes/0000", "volumes/0001"] {
        let file = File::options().read(true).write(true).open(data.join(volume)).expect("a volume");
        for offset in (0..file.metadata().expect("a length").len()).step_by(block.len()) {
            file.read_exact_at(&mut block, offset).expect("read");
            if !block.starts_with(b"SWF1") {
                continue;
            }
            if let Some(at) = block.windows(body.len()).position(|bytes| bytes == body.as_bytes()) {
                file.write_all_at(&[block[at] ^ 1], offset + at as u64).expect("written");
                return file.write_all_at(&[0; 4096], offset + 4096).expect("written");
            }
        }
    }
    panic!("the body is not in the WAL");
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn a_corrupt_last_frame_rolls_back_no_acknowledged_write() {
    let hosts = Hosts::new();
    let [one, two, three] = hosts.start_three();
    put("/kept", "").send_to(one.ports.s3).expect(200);
    drop(three);
    wait_for("failover", || (drive_status(3, &one)["primary_pgs"] == 0).then_some(()));
    // Until their next heartbeat, primaries also report the lost replicas as behind.
    let counts = || ["replicas_missing", "pgs_degraded"].map(|name| status(&one)[name].clone());
    wait_for("one missing replica in each PG", || (counts() == [64, 64]).then_some(()));
    let body = "acknowledged by two hosts. ".repeat(70);
    wait_for("peering", || (get("/kept").send_to(one.ports.s3).status == 200).then_some(()));
    put("/kept/key", body.as_str()).send_to(one.ports.s3).expect(200);
    let data = one.data().to_owned();
    drop((one, two));
    corrupt_last_write(&data, &body);

    let log = hosts.folder.path().join("log");
    let (one, three) = thread::scope(|scope| {
        let three = scope.spawn(|| hosts.start(3));
        let one = Server::start_logged_with(&data, &log, &hosts.flags(1).each_ref().map(String::as_str));
        (one, three.join().expect("a host"))
    });
    wait_for("failover", || (drive_status(2, &one)["primary_pgs"] == 0).then_some(()));
    wait_for("blocked peering", || (status(&one)["unavailable_buckets"] == json!(["kept"])).then_some(()));
    get("/kept/key").send_once_to(three.ports.s3).expect(503);
    assert!(std::fs::read_to_string(&log).expect("a log").contains("discarded the tail of the WAL"));

    let _two = hosts.start(2);
    wait_for("repair", || cluster(&one, &["status"]).contains("all replicas complete").then_some(()));
    assert_eq!(get("/kept/key").send_to(three.ports.s3).expect(200).text(), body);
    wait_for("all PGs", || (status(&one)["pgs_unavailable"] == 0).then_some(()));
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn five_hosts_survive_the_loss_of_the_zone_that_has_three() {
    let folder = tempfile::tempdir().expect("a directory");
    let seeds = [(); 5].map(|()| format!("127.0.0.1:{}", Ports::free().s3));
    let start = |id: usize, zone: &str| {
        let flags = [
            format!("--node-id={id}"),
            format!("--node-listen={}", seeds[id - 1]),
            format!("--seeds={}", seeds.join(",")),
            format!("--cluster-secret={SECRET}"),
            format!("--zone={zone}"),
            "--pg-count=16".to_owned(),
        ];
        Server::start_with(&folder.path().join(id.to_string()), &flags.each_ref().map(String::as_str))
    };
    let [a1, a2, a3, b, c] = thread::scope(|scope| {
        let zones = [(1, "a"), (2, "a"), (3, "a"), (4, "b"), (5, "c")];
        zones.map(|(id, zone)| scope.spawn(move || start(id, zone))).map(|host| host.join().expect("a host"))
    });
    put("/zones", "").send_to(b.ports.s3).expect(200);
    put("/zones/before", "text").send_to(b.ports.s3).expect(200);
    wait_for("one voter in each zone", || {
        let has_three = |host| status(host)["voters"].as_array().is_some_and(|voters| voters.len() == 3);
        (has_three(&b) && has_three(&c)).then_some(())
    });
    drop((a1, a2, a3));
    wait_for("failover", || (1..=3).all(|id| drive_status(id, &b)["primary_pgs"] == 0).then_some(()));
    assert_eq!(get("/zones/before").send_to(c.ports.s3).expect(200).text(), "text");
    put("/without-zone-a", "").send_to(c.ports.s3).expect(200);
    put("/without-zone-a/after", "text").send_to(b.ports.s3).expect(200);
}
