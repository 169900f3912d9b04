//! A server with one node per drive.

use std::fs;

use stria_api::{client, drives::DriveState};

use crate::support::{
    client::*,
    drives::DriveServer,
    server::{refused, signal},
};

const KEYS: u64 = 12;

fn content(key: u64) -> Vec<u8> {
    body(if key.is_multiple_of(4) { 200_000 } else { 100 }, key)
}

fn expect_objects(server: &DriveServer) {
    for key in 0..KEYS {
        server.send(&get(&format!("/kept/{key}"))).expect(200).expect_body(&content(key));
    }
}

#[test]
fn a_destroyed_drive_is_replaced_while_the_server_keeps_serving() {
    let mut server = DriveServer::start(3, &["--pg-count=8"]);
    assert_eq!(server.log().matches("is serving S3").count(), 1);
    server.send(&put("/kept", "")).expect(200);
    for key in 0..KEYS {
        server.send(&put(&format!("/kept/{key}"), content(key))).expect(200);
    }
    let metrics = client::call(server.admin(), "GET", "/metrics").expect("a page");
    assert!(metrics.contains("stria_memory_budget_bytes{drive_node=\"513\"}"), "{metrics}");
    assert_eq!(metrics.matches("# TYPE stria_memory_budget_bytes ").count(), 1);
    let [first, second] = [0, 1].map(|nth| server.path(nth).display().to_string());

    server.destroy(&[0]);
    expect_objects(&server);
    server.wait_for_drive(0, DriveState::Failed);
    let refusal = |words: &[&str], wanted: &str| {
        wait_for(wanted, || server.run(words).expect_err("refused").contains(wanted).then_some(()));
    };
    refusal(&["drive", "remove", &second], "no quorum without node 257");
    refusal(&["drive", "add", &first], "stria drive replace");
    wait_for("replacement", || server.run(&["drive", "replace", &first]).ok());
    assert_eq!(server.wait_for_drive(0, DriveState::Up).node, Some(769));
    server.wait_for_status("full redundancy", |status| {
        status.node(1).is_none() && status.replicas_missing == 0
    });

    let logged = server.log().len();
    server.stop();
    assert!(!server.log()[logged..].contains("ERROR"));
    // The server starts without a drive whose secret is damaged, so the new drive is needed.
    fs::write(server.path(1).join("cluster.secret"), "0".repeat(64)).expect("written");
    server.restart();
    assert!(server.log().contains("its cluster.secret differs"));
    expect_objects(&server);
}

#[test]
fn a_hung_node_leaves_the_port_and_a_dead_one_is_restarted() {
    let mut server = DriveServer::new(4, &["--drives-per-node=2", "--pg-count=8"]);
    assert!(refused(&server.setup).contains("at least 6 times") && !server.path(0).exists());
    server.setup.drive_count = 6;
    server.restart();
    assert!(server.path(1).join("volumes/0001").exists());
    let pid = server.wait_for_drive(0, DriveState::Up).pid.expect("a process");
    let count = |text: &str| server.log().matches(&format!("{text} node=1\n")).count();

    signal(pid, "STOP");
    wait_for("closed listener", || (count("go to the others") > count("connections again")).then_some(()));
    // A third of these connections would otherwise wait for the stopped process.
    for _ in 0..20 {
        server.send(&get("/")).expect(200);
    }
    server.wait_for_status("failover", |status| status.node(1).is_some_and(|node| !node.is_up));
    signal(pid, "CONT");
    wait_for("open listener", || (count("go to the others") == count("connections again")).then_some(()));
    let accepted = || {
        let metrics = client::call(server.admin(), "GET", "/metrics").expect("a page");
        let series = "stria_connections_accepted_total{drive_node=\"1\",core=\"0\"} ";
        metrics.lines().find_map(|line| line.strip_prefix(series)?.parse::<u64>().ok())
    };
    let before = wait_for("metric", accepted);
    wait_for("connection to the node", || {
        (server.send(&get("/")).status == 200 && accepted() > Some(before)).then_some(())
    });

    signal(pid, "KILL");
    wait_for("restart", || (server.wait_for_drive(0, DriveState::Up).pid != Some(pid)).then_some(()));
}
