//! Peer discovery without a list of addresses. Each host has its own loopback address, and all use
//! the same port.

use std::{path::Path, thread, time::Duration};

use stria_harness::{
    discovery::{FakeDns, flags},
    hosts::drive_status,
    relay::Relay,
    server::{Ports, Server, setup},
    *,
};

/// Starts four hosts with these seeds, by `start`: they have to form one cluster, into which a host
/// returns.
fn form_a_cluster(seeds: &str, start: impl Fn(&Path, &[&str]) -> Server + Sync) {
    let (folder, port) = (tempfile::tempdir().expect("a directory"), Ports::free().s3);
    let start = |id: usize| {
        // The fourth host meets the others before they have a cluster.
        thread::sleep(Duration::from_secs(if id == 3 { 2 } else { 0 }));
        let flags = flags(id, (id, port), seeds);
        start(&folder.path().join(id.to_string()), &flags.each_ref().map(String::as_str))
    };
    // The fourth host is none of those that found the cluster, and waits for them.
    let [one, two, three, four] = thread::scope(|scope| {
        let start = &start;
        let starting = [4, 3, 2, 1].map(|id| scope.spawn(move || start(id)));
        let mut started = starting.map(|started| started.join().expect("a host"));
        started.reverse();
        started
    });
    put("/discovered", "").send_to(one.ports.s3).expect(200);
    put("/discovered/all", "by all").send_to(four.ports.s3).expect(200);
    assert_eq!(get("/discovered/all").send_to(two.ports.s3).expect(200).text(), "by all");
    drop(four);
    three.stop();
    let three = start(3);
    wait_for("its return", || (drive_status(3, &one)["is_up"] == true).then_some(()));
    assert_eq!(get("/discovered/all").send_to(three.ports.s3).expect(200).text(), "by all");
}

#[test]
#[ignore = "slow: real timeouts"]
fn hosts_find_each_other_by_broadcast() {
    form_a_cluster("broadcast:3", Server::start_with);
}

/// The name does not have the address of the fourth host.
#[test]
#[ignore = "needs a mount namespace (root)"]
fn hosts_find_each_other_by_dns() {
    let names = FakeDns::new();
    names.show("dns", &[1, 2, 3]);
    form_a_cluster("dns:3:all", |data, flags| names.start_with("dns", data, flags));
}

#[test]
#[ignore = "needs a mount namespace (root)"]
fn relay_address_from_dns_stays_out_of_the_cluster_map() {
    let names = FakeDns::new();
    for id in 1..=3 {
        let address = |host: u8| ([127, 0, 0, host], names.port).into();
        must(Relay::default().open_at(address(10 + id), address(id)));
    }
    names.show("dns", &[11, 12, 13]);
    let hosts = names.start([1, 2, 3].map(|id| (id, id, "dns")), || names.show("dns", &[1, 2, 3]));
    for id in 1..=3 {
        assert_eq!(drive_status(id, &hosts[0])["address"], format!("127.0.0.{id}:{}", names.port));
    }
}

#[test]
#[ignore = "needs a mount namespace (root)"]
fn readdressed_hosts_keep_discovering_after_meeting_in_pairs() {
    let names = FakeDns::new();
    names.show("dns", &[1, 2, 3, 4]);
    drop(names.start([1, 2, 3, 4].map(|id| (id, id, "dns")), || {}));
    names.show("left", &[11, 12]);
    names.show("right", &[13, 14]);
    let moved = [(1, 11, "left"), (2, 12, "left"), (3, 13, "right"), (4, 14, "right")];
    let hosts = names.start(moved, || names.show("left", &[11, 12, 13, 14]));
    put("/moved", "").send_to(hosts[3].ports.s3).expect(200);
}

#[test]
#[ignore = "slow: real timeouts"]
fn host_joins_after_its_wrong_secret_is_corrected() {
    let (folder, port) = (tempfile::tempdir().expect("a directory"), Ports::free().s3);
    let data = |id: usize| folder.path().join(id.to_string());
    let mut wrong = flags(3, (3, port), "broadcast:3");
    wrong[3].push('0');
    let waiting = stria_harness::Server::spawn(&setup(&data(3)).with_flags(&wrong)).expect("a host");
    wait_for("its keys", || data(3).join("encryption.keys").exists().then_some(()));
    drop(waiting);
    let start = |id| {
        Server::start_with(&data(id), &flags(id, (id, port), "broadcast:3").each_ref().map(String::as_str))
    };
    let hosts = thread::scope(|scope| {
        [1, 2, 3].map(|id| scope.spawn(move || start(id))).map(|started| started.join().expect("a host"))
    });
    put("/corrected", "").send_to(hosts[2].ports.s3).expect(200);
}
