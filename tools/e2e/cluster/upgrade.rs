//! A rolling upgrade of three hosts with two drives each. The tested binary also plays the next
//! release.

use std::{
    fs,
    path::{Path, PathBuf},
    thread,
    time::{Duration, SystemTime},
};

use stria_api::operations::{UpgradePhase, UpgradeStatus};
use stria_harness::{Server, free_address};
use stria_harness::{
    server::{Ports, Setup, Topology, admin, must, refused, setup_in},
    *,
};
use stria_placement::{TEST_NEXT_RELEASE, VERSION_MIN};

/// A command that is accepted only once the version of the next release is active.
const GATED: &[&str] = &["set", "rebalance-rate", "512K"];

#[derive(Clone, Copy)]
enum Release {
    Current,
    Next,
}

struct Hosts {
    /// The setup of each host with the current release.
    setups: Vec<Setup>,
    servers: Vec<Server>,
    /// The number of objects that have been acknowledged.
    written: u64,
}

impl Hosts {
    fn start(folder: &Path) -> Self {
        let mut setups = Setup { drives_per_host: 2, ..setup_in(Topology::Hosts, folder) }.hosts();
        for (nth, setup) in setups.iter_mut().enumerate() {
            // The test client connects only to 127.0.0.1.
            setup.listen = must(free_address());
            setup.admin = must(free_address());
            setup.flags.push(format!("--location=host=h{nth}"));
        }
        let mut servers = Vec::from_iter(setups.iter().map(|setup| must(Server::spawn(setup))));
        servers.iter_mut().for_each(|server| must(server.wait_for_banner()));
        Self { setups, servers, written: 0 }
    }

    fn ports(&self, nth: usize) -> Ports {
        Ports::of(&self.setups[nth])
    }

    /// Repeats `stria cluster WORDS` on a host until its output or its error contains `expected`.
    fn wait_for_output(&self, nth: usize, words: &[&str], expected: &str) {
        wait_for(expected, || {
            let output = self.setups[nth].run(&[&["cluster"], words].concat());
            output.unwrap_or_else(|error| error.to_string()).contains(expected).then_some(())
        });
    }

    fn wait_for_status(&self, nth: usize, what: &str, holds: impl Fn(&UpgradeStatus) -> bool) {
        wait_for(what, || {
            let response = admin(self.ports(nth), "/cluster/upgrade");
            serde_json::from_slice::<UpgradeStatus>(&response.body).ok().filter(&holds)
        });
    }

    /// Restarts a host as soon as that is safe, and writes through another one meanwhile.
    fn restart(&mut self, nth: usize, release: Release) {
        self.wait_for_output(nth, &["ok-to-stop", &format!("h{nth}")], "can be stopped");
        let port = self.ports((nth + 1) % self.setups.len()).s3;
        let setup = match release {
            Release::Current => self.setups[nth].clone(),
            Release::Next => self.setups[nth].clone().with_env(TEST_NEXT_RELEASE.0, TEST_NEXT_RELEASE.1),
        };
        let running = self.servers.remove(nth);
        let restarted = thread::scope(|scope| {
            let restarting = scope.spawn(move || {
                must(running.stop());
                let mut server = must(Server::spawn(&setup));
                must(server.wait_for_banner());
                server
            });
            while !restarting.is_finished() {
                send_until_accepted(&put(&key(self.written), content(self.written)), port);
                self.written += 1;
                thread::sleep(Duration::from_millis(100));
            }
            restarting.join().expect("the host restarts")
        });
        self.servers.insert(nth, restarted);
    }
}

fn key(number: u64) -> String {
    format!("/upgraded/{number}")
}

fn content(number: u64) -> Vec<u8> {
    body(if number.is_multiple_of(4) { 100_000 } else { 100 }, number)
}

/// Repeats a request after a 503, as an SDK does.
fn send_until_accepted(request: &Request, port: u16) -> Response {
    wait_for("response", || Some(request.send_to(port)).filter(|response| response.status != 503)).expect(200)
}

/// Returns the size and the time of the last change of `path` and of everything below it.
fn list_files(path: &Path) -> Vec<(PathBuf, u64, SystemTime)> {
    let metadata = must(fs::symlink_metadata(path));
    let mut files = vec![(path.to_owned(), metadata.len(), must(metadata.modified()))];
    if metadata.is_dir() {
        files.extend(must(fs::read_dir(path)).flat_map(|entry| list_files(&must(entry).path())));
    }
    files.sort();
    files
}

#[test]
#[ignore = "slow: load"]
fn a_cluster_is_upgraded_and_rolled_back_under_writes_until_it_is_finalized() {
    let folder = tempfile::tempdir().expect("a directory");
    let mut hosts = Hosts::start(folder.path());
    send_until_accepted(&put("/upgraded", ""), hosts.ports(0).s3);

    hosts.restart(0, Release::Next);
    hosts.restart(1, Release::Next);
    hosts.wait_for_status(0, "wait for the third host alone", |status| status.waiting_for == [3, 259]);
    hosts.wait_for_output(0, &["upgrade", "finalize"], "run an older release");
    hosts.wait_for_output(0, &["upgrade", "hold"], "is on hold");
    hosts.wait_for_status(2, "the older release to await itself", |status| {
        status.phase == UpgradePhase::Upgrading && status.waiting_for == [3, 259] && status.is_held
    });
    hosts.wait_for_output(2, &["upgrade", "finalize"], "run an older release");
    hosts.wait_for_output(2, &["upgrade", "hold"], "run this on an upgraded host");

    hosts.restart(0, Release::Current);
    hosts.restart(2, Release::Next);
    hosts.wait_for_status(2, "wait for the first host alone", |status| status.waiting_for == [1, 257]);
    hosts.restart(0, Release::Next);
    hosts.wait_for_status(2, "held upgrade", |status| status.phase == UpgradePhase::Ready && status.is_held);
    hosts.wait_for_output(2, GATED, "the rate is too low");

    hosts.wait_for_output(2, &["upgrade", "finalize"], "can no longer be rolled back");
    hosts.wait_for_status(0, "new active version", |status| status.active_version == VERSION_MIN + 1);
    hosts.wait_for_output(0, GATED, "the setting is saved");
    assert!(hosts.written > 0);
    for number in 0..hosts.written {
        send_until_accepted(&get(&key(number)), hosts.ports(0).s3).expect_body(&content(number));
    }

    must(hosts.servers.remove(0).stop());
    let current = &hosts.setups[0];
    let list_drives = || Vec::from_iter(current.drives().iter().map(|drive| list_files(drive)));
    let before = list_drives();
    let refusal = refused(current);
    assert!(refusal.contains("use the newer release"), "{refusal}");
    assert_eq!(list_drives(), before);
}
