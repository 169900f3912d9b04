//! Two hosts without a witness, of which one is lost.

use stria_api::cluster::ClusterStatus;
use stria_harness::{
    cluster::{Cluster, HostAddress},
    *,
};

const KEYS: u64 = 12;

fn wait_for_status(hosts: &Cluster, nth: usize, what: &str, condition: impl Fn(&ClusterStatus) -> bool) {
    wait_for(what, || hosts.status(nth).ok().filter(&condition));
}

/// Sends a request to a host until it gets a response other than 503.
fn send(hosts: &Cluster, nth: usize, request: &Request) -> Response {
    let port = hosts.endpoints()[nth].port();
    wait_for("response", || Some(request.send_once_to(port)).filter(|response| response.status != 503))
}

fn expect_objects(hosts: &Cluster, nth: usize) {
    for key in 0..KEYS {
        send(hosts, nth, &get(&format!("/kept/{key}"))).expect(200).expect_body(&body(50_000, key));
    }
}

fn start_pair(folder: &tempfile::TempDir) -> Cluster {
    let setup = Setup { drive_count: 2, ..server::setup_in(Topology::Drives, folder.path()) };
    let mut hosts = Cluster::new(setup, &["--pg-count=8".to_owned()], must(HostAddress::on_loopback(2)));
    must(hosts.form());
    let notice = wait_for("a pair", || hosts.command(0, &["set", "pair", "on"]).ok());
    assert!(notice.contains("restarting either host pauses writes"), "{notice}");
    wait_for_status(&hosts, 0, "four voters", |status| status.voters.len() == 4);
    send(&hosts, 0, &put("/kept", "")).expect(200);
    for key in 0..KEYS {
        send(&hosts, 0, &put(&format!("/kept/{key}"), body(50_000, key))).expect(200);
    }
    hosts
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn either_host_of_a_pair_serves_reads_by_itself_and_writes_after_one_command() {
    for (lost, survivor) in [(0, 1), (1, 0)] {
        let folder = tempfile::tempdir().expect("a directory");
        let mut hosts = start_pair(&folder);
        let ids = format!("{},{}", lost + 1, lost + 257);
        let recover = ["recover", "--lost", &ids, "--accept-loss"];
        assert!(hosts.command(survivor, &recover).is_err(), "the other host runs");

        must(hosts.kill(lost));
        wait_for_status(&hosts, survivor, "read-only host", |status| status.is_read_only);
        let status = hosts.command(survivor, &["status"]).unwrap_or_else(|error| error.to_string());
        assert!(status.contains("without its other host") && !status.contains("mirror"), "{status}");
        expect_objects(&hosts, survivor);
        for write in [put("/kept/new", "refused"), put("/other", "")] {
            write.send_once_to(hosts.endpoints()[survivor].port()).expect(503);
        }

        must(hosts.command(survivor, &recover));
        send(&hosts, survivor, &put("/kept/new", "accepted")).expect(200);
        expect_objects(&hosts, survivor);
        wait_for_status(&hosts, survivor, "the end of the pair", |status| !status.settings.is_pair);
    }
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn a_pair_resumes_writes_with_its_other_host_and_ends_only_with_both() {
    let folder = tempfile::tempdir().expect("a directory");
    let mut hosts = start_pair(&folder);
    must(hosts.kill(1));
    wait_for_status(&hosts, 0, "read-only host", |status| status.is_read_only);
    assert!(hosts.command(0, &["set", "pair", "off"]).is_err());

    must(hosts.start(1));
    must(hosts.wait(1));
    send(&hosts, 0, &put("/kept/new", "accepted")).expect(200);
    wait_for("the end of the pair", || hosts.command(0, &["set", "pair", "off"]).ok());
    wait_for_status(&hosts, 0, "three voters", |status| status.voters.len() == 3 && !status.settings.is_pair);
    expect_objects(&hosts, 1);
}

/// The PGs that had a replica on both drives of that host waited for the dead one forever.
#[test]
#[ignore = "slow: faults of a cluster"]
fn a_pair_continues_with_a_drive_that_has_missed_writes() {
    let folder = tempfile::tempdir().expect("a directory");
    let mut hosts = start_pair(&folder);
    let (drives, hidden) = (hosts.alone(1).drives(), folder.path().join("hidden"));
    for (nth, absent) in drives.iter().enumerate() {
        must(hosts.kill(1));
        if nth > 0 {
            drop(std::fs::remove_dir_all(&drives[0]));
            must(std::fs::rename(&hidden, &drives[0]));
        }
        must(std::fs::rename(absent, &hidden));
        must(hosts.start(1));
        for key in 0..4 * KEYS {
            send(&hosts, 0, &put(&format!("/kept/new-{key}"), "accepted")).expect(200);
        }
    }
    expect_objects(&hosts, 0);
}
