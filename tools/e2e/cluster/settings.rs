//! The protocol version, locations and storage settings of a cluster, and the commands that report
//! and predict its fault tolerance.

use serde_json::json;
use stria_harness::{
    hosts::{Hosts, ask, cluster, drive_status},
    server::{Server, admin},
    *,
};

fn expect_output(server: &Server, words: &[&str], expected: &str) {
    let output = cluster(server, words);
    assert!(output.contains(expected), "{words:?}: {output}");
}

fn wait_for_output(server: &Server, words: &[&str], expected: &str) {
    wait_for(expected, || cluster(server, words).contains(expected).then_some(()));
}

#[test]
#[ignore = "slow: an election"]
fn the_raft_term_and_commit_index_follow_elections_and_changes() {
    let hosts = Hosts::new();
    let mut servers = Vec::from(hosts.start_three());
    let status = |server: &Server| -> serde_json::Value {
        serde_json::from_str(&cluster(server, &["status", "--json"])).unwrap()
    };
    let gauge = |server: &Server, name: &str| -> u64 {
        let (page, start) = (admin(server.ports, "/metrics").text(), format!("stria_cluster_raft_{name} "));
        page.lines().find_map(|line| line.strip_prefix(&start)).expect(name).parse().unwrap()
    };
    let before = wait_for("a leader", || Some(status(&servers[0])).filter(|it| it["leader"].is_u64()));
    let (term, index) =
        (before["raft_term"].as_u64().unwrap(), before["raft_commit_index"].as_u64().unwrap());
    assert!(term > 0 && index > 0, "{before}");
    put("/docs", "").send_to(servers[0].ports.s3).expect(200);
    for server in &servers {
        wait_for("a higher commit index", || (gauge(server, "commit_index") > index).then_some(()));
    }
    drop(servers.remove(before["leader"].as_u64().unwrap() as usize - 1));
    wait_for("a higher term", || (gauge(&servers[0], "term") > term).then_some(()));
    assert!(status(&servers[0])["raft_term"].as_u64().unwrap() > term);
    expect_output(&servers[0], &["status"], "\nraft: term ");
}

#[test]
#[ignore = "slow: backfills every PG"]
fn a_new_cluster_has_the_newest_version_and_changes_its_replica_count() {
    let hosts = Hosts::new();
    let [one, two, three] = hosts.start_three_with(|id| {
        let (flags, tuning) = (hosts.flags(id), "--raft-batch=2");
        let location = format!("--location=rack=r,host=h{id}");
        let flags: Vec<&str> = flags.iter().map(String::as_str).chain([&location, tuning]).collect();
        Server::start_with(&hosts.folder.path().join(id.to_string()), &flags)
    });
    expect_output(&one, &["upgrade", "status"], "nothing is left to finalize");
    expect_output(&one, &["upgrade", "hold"], "can no longer be held");

    wait_for_output(
        &one,
        &["status"],
        "continue through the loss of any 1 drive or 1 host, and all data survives the loss of any 2 drives or 2 hosts",
    );
    expect_output(&one, &["status"], "rack=r\n  h3 ");
    let metrics = admin(one.ports, "/metrics").expect(200).text();
    assert!(metrics.contains(r#"stria_cluster_failures_tolerated{domain="host",of="data"} 2"#), "{metrics}");
    assert!(
        metrics.contains("\nstria_cluster_raft_applied_index ") && !metrics.contains("_applied_index 0\n")
    );
    assert!(metrics.contains("\nstria_cluster_raft_applied_term ") && !metrics.contains("_applied_term 0\n"));
    for name in ["stria_anti_entropy_inconsistent_pgs{", "stria_cluster_drive_primaries{"] {
        assert!(metrics.contains(name), "{name} in {metrics}");
    }
    wait_for("the used space of every drive", || {
        let page = admin(one.ports, "/metrics").text();
        (page.matches("\nstria_cluster_drive_used_ratio{").count() == 3).then_some(())
    });
    wait_for_output(&one, &["ok-to-stop", "h2"], "(id 2) can be stopped");
    expect_output(&one, &["ok-to-stop", "h2"], "drive h2:/");
    expect_output(&one, &["ok-to-stop", "h4"], "no host or drive is named 'h4'");
    expect_output(&one, &["plan", "add-node", "rack=r,host=h4", "--count", "2"], "of 192 replicas");
    expect_output(&one, &["plan", "remove-node", "3"], "2 storage drives would remain");
    expect_output(&one, &["plan", "set", "replicas", "1"], "would copy 0 of 64 replicas");

    expect_output(&one, &["set", "erasure", "8+4"], "needs 12 storage drives, but the cluster has 3");
    expect_output(&one, &["set", "replicas", "4"], "use 1, 2, 3, 5 or auto");
    expect_output(&one, &["set", "rebalance-rate", "50M"], "limited to 50 MiB/s");
    put("/kept", "").send_to(one.ports.s3).expect(200);
    put("/kept/key", "text").send_to(one.ports.s3).expect(200);
    expect_output(&one, &["set", "replicas", "2"], "PGs have 2 replicas");
    let settings = ask(&two, "GET", "/cluster/settings").1;
    assert_eq!(
        (&settings["replicas"], &settings["rebalance_bytes_per_second"]),
        (&json!(2), &json!(50 << 20))
    );
    wait_for_output(&one, &["status"], "through the loss of any 1 drive or 1 host\n");

    drop(three);
    wait_for_output(&one, &["ok-to-stop", "2"], "only 1 of the 3 Raft voters would remain");
    wait_for("failover", || (get("/kept/key").send_to(one.ports.s3).status == 200).then_some(()));
}

#[test]
fn aliases_of_routes_and_commands_do_what_their_originals_do() {
    let hosts = Hosts::new();
    let [one, _two, _three] = hosts.start_three();
    let accept = |path: &str| {
        let (status, text) = ask(&one, "POST", path);
        assert_eq!(status, 202, "{path}: {text}");
    };
    let wait_for_pause = |is_paused: bool| {
        let status = || ask(&one, "GET", "/cluster/rebalance/status").1;
        wait_for("the switch", || (status()["is_rebalance_paused"] == is_paused).then_some(()));
    };
    let wait_for_state =
        |state: &str| wait_for(state, || (drive_status(3, &one)["state"] == state).then_some(()));
    wait_for_output(&one, &["nodes"], "3 of 3 drives are up");
    for path in ["/cluster/nodes", "/cluster/members"] {
        assert_eq!(ask(&one, "GET", path).1.as_array().map(Vec::len), Some(3), "{path}");
    }
    assert!(ask(&one, "POST", "/cluster/join").1["token"].is_string());
    expect_output(&one, &["add-node"], "This token is valid for one hour");

    accept("/cluster/rebalance/cancel");
    wait_for_pause(true);
    // The drive cannot finish leaving, because no other can take its replicas.
    for path in ["/cluster/nodes/3/decommission", "/cluster/leave?node=3"] {
        accept(path);
        wait_for_state("leaving");
        accept("/cluster/nodes/3/activate");
        wait_for_state("active");
    }
    accept("/cluster/rebalance");
    wait_for_pause(false);
    accept("/cluster/maintenance/enable");
    wait_for_pause(true);
    cluster(&one, &["rebalance"]);
    wait_for_pause(false);
}

/// Each shard is first asked for its share of a page. That is too little if all shards have the
/// same common prefixes, or if one has all versions of a key.
#[test]
#[ignore = "slow: load"]
fn pages_are_full_when_entries_are_not_spread_evenly() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start_on_cores(folder.path(), "2");
    let send = |request: Request| request.send_to(server.ports.s3).expect(200).text();
    send(put("/skewed", ""));
    send(store::enable_versioning("skewed"));
    (0..100).for_each(|_| drop(send(put("/skewed/key", ""))));
    assert_eq!(send(get("/skewed?versions&max-keys=99")).matches("<Version>").count(), 99);
}
