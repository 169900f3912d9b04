//! Stores that an earlier build has written are upgraded as docs/how-to/upgrade.md says.
//!
//! `STRIA_TEST_OLD_BINARY` names that build. `cargo xtask release` makes it from the git history.
//! Besides the contents of the fixtures, each store gets random objects with several versions.

use std::{env, fs, path::PathBuf};

use serde_json::{Value, json};
use stria_harness::{
    server::Topology,
    store::{Store, enable_versioning},
    *,
};

use super::{
    DRIVE_COUNT,
    contents::{self, ROUNDS, ok},
    expect_contents, expect_queued_events, new_store, wait_for_status,
};
use crate::cluster::raw_drives::Bay;

/// Sizes of bodies that are inline, in extents, and erasure coded.
const SIZES: [usize; 3] = [5_000, 50_000, 300_000];
const KEYS: usize = 18;
const VERSIONS: usize = 2 * KEYS;

/// A store under upgrade, and what it must contain.
struct Upgrade {
    // The servers end before the folder of the store is removed.
    hosts: Vec<Server>,
    store: Store,
    facts: Value,
    /// The ids of the versions in the bucket `bulk`.
    version_ids: Vec<String>,
}

fn bulk_body(version: usize) -> Vec<u8> {
    body(SIZES[version % SIZES.len()], version as u64)
}

impl Upgrade {
    /// Fills `store` with the earlier build, which keeps running. Returns the path of this build.
    fn write_with_old_build(mut store: Store) -> (Self, PathBuf) {
        let old = env::var_os("STRIA_TEST_OLD_BINARY").expect("STRIA_TEST_OLD_BINARY names an earlier build");
        let current = std::mem::replace(&mut store.setup.binary, must(fs::canonicalize(old)));
        // A host that restarts must not remove the drives of the others.
        store.setup.is_temporary = false;
        let mut upgrade = Self { hosts: Vec::new(), store, facts: json!({}), version_ids: Vec::new() };
        upgrade.start();
        let store = &upgrade.store;
        wait_for_status(&store.setup, "a profile", |status| {
            status["settings"]["erasure_profile"].is_string()
        });
        contents::add_paused_hook(store);
        for round in ROUNDS {
            upgrade.facts[round] = contents::write_portable(store, round);
            contents::write_rest(store, round, &mut upgrade.facts[round]);
        }
        contents::write_deletions(store);
        upgrade.write_bulk();
        wait_for_status(&upgrade.store.setup, "coded objects", |status| {
            status["erasure"]["fragments"].as_u64() >= Some((VERSIONS / SIZES.len() * DRIVE_COUNT) as u64)
        });
        upgrade.check();
        (upgrade, current)
    }

    /// Writes two versions of each key. Every other key is encrypted.
    fn write_bulk(&mut self) {
        ok(&self.store, &put("/bulk", "").with("x-stria-pgs", "1"));
        ok(&self.store, &enable_versioning("bulk"));
        for version in 0..VERSIONS {
            let mut request = put(&format!("/bulk/{}", version % KEYS), bulk_body(version));
            if version.is_multiple_of(2) {
                request = request.with("x-amz-server-side-encryption", "AES256");
            }
            self.version_ids.push(ok(&self.store, &request).must("x-amz-version-id").to_owned());
        }
        self.facts["bulk"] = contents::versions(&self.store, "bulk");
    }

    fn check_bulk(&self, bucket: &str) {
        assert_eq!(contents::versions(&self.store, bucket), self.facts["bulk"]);
        for (version, id) in self.version_ids.iter().enumerate() {
            let response = ok(&self.store, &get(&format!("/{bucket}/{}?versionId={id}", version % KEYS)));
            assert_eq!(response.header("x-amz-server-side-encryption").is_some(), version.is_multiple_of(2));
            response.expect_body(&bulk_body(version));
        }
    }

    fn check(&self) {
        expect_contents(&self.store, &self.facts);
        self.check_bulk("bulk");
    }

    /// Starts all hosts, and waits for their banners.
    fn spawn(&mut self) {
        self.hosts = self.store.setup.hosts().iter().map(|host| must(Server::spawn(host))).collect();
        self.hosts.iter_mut().for_each(|host| must(host.wait_for_banner()));
    }

    fn start(&mut self) {
        self.spawn();
        self.wait_for_redundancy();
    }

    /// Stops all hosts at the same time.
    fn stop(&mut self) {
        self.hosts.iter().for_each(|host| must(host.signal("TERM")));
        for mut host in self.hosts.drain(..) {
            assert!(must(host.wait()).success(), "{}", host.log());
        }
    }

    /// Waits until the cluster has exactly the drives of the options, each with all its data.
    fn wait_for_redundancy(&self) {
        let setup = &self.store.setup;
        wait_for_status(setup, "full redundancy", |status| {
            let drives = status.get("drives").or(status.get("nodes")).and_then(Value::as_array);
            let are_up = |drives: &Vec<Value>| drives.iter().all(|drive| drive["is_up"] == true);
            drives.is_some_and(|drives| drives.len() == setup.drives().len() && are_up(drives))
                && status["erasure"]["degraded_bytes"] == 0
        });
        wait_for("complete replicas", || {
            setup.run(&["cluster", "status"]).ok().filter(|status| status.contains("all replicas complete"))
        });
    }

    /// Follows "Upgrade from a development build".
    fn install(&mut self, binary: PathBuf) {
        self.wait_for_redundancy();
        let repository = self.store.folder.path().join("repository");
        self.store.run(&format!("backup add {}", repository.display()));
        self.stop();
        self.store.setup.binary = binary;
        self.start();
        self.check();
        self.store.run(&format!("backup verify {} {}", repository.display(), self.keys_flag()));
    }

    fn keys_flag(&self) -> String {
        format!("--encryption-keys={}", self.store.setup.drive(0).join("encryption.keys").display())
    }

    /// Takes a snapshot of the old objects and packs them, which the earlier build could not.
    fn use_new_features(&self) {
        self.store.run("snapshot create bulk upgraded");
        must(self.store.setup.run(&["bucket", "compact", "bulk", "--no-wait"]));
        wait_for_status(&self.store.setup, "packs", |status| {
            status["erasure"]["packed_bytes"].as_u64() > Some(0)
        });
        self.check_bulk("bulk--upgraded-s3alias");
    }

    /// Finishes the work that the earlier build has begun.
    fn finish_pending_work(&self) {
        expect_queued_events(&self.store, &ROUNDS);
        for round in ROUNDS {
            contents::complete_upload(&self.store, round, &self.facts[round]);
        }
    }

    fn stop_and_fsck(&mut self) {
        self.stop();
        for drive in self.store.setup.drives() {
            must(self.store.setup.run(&["fsck", &format!("--data={}", drive.display())]));
        }
    }
}

#[test]
#[ignore = "manual: needs an earlier build; `cargo xtask release upgrade` runs it"]
fn three_hosts_of_an_earlier_build_are_upgraded() {
    let mut store = new_store(Topology::Hosts);
    store.setup.drives_per_host = 2;
    let (mut upgrade, current) = Upgrade::write_with_old_build(store);
    upgrade.install(current);
    upgrade.use_new_features();
    upgrade.stop_and_fsck();
    upgrade.start();

    // The other two hosts must have everything.
    must(upgrade.hosts.pop().expect("three hosts").kill());
    upgrade.check();
    upgrade.finish_pending_work();
}

/// An operator may try the rolling upgrade of later releases, and notice only then that the hosts
/// do not connect.
#[test]
#[ignore = "manual: needs an earlier build; `cargo xtask release upgrade` runs it"]
fn a_host_that_is_upgraded_too_early_catches_up_once_all_are() {
    let mut store = new_store(Topology::Hosts);
    store.setup.drives_per_host = 2;
    let (mut upgrade, current) = Upgrade::write_with_old_build(store);
    must(upgrade.hosts.pop().expect("three hosts").stop());
    let early = Setup { binary: current.clone(), ..upgrade.store.setup.hosts().swap_remove(2) };
    upgrade.hosts.push(must(Server::spawn(&early)));
    wait_for("the early host's admin port", || std::net::TcpStream::connect(early.admin).ok());
    ok(&upgrade.store, &put("/meanwhile", ""));
    ok(&upgrade.store, &put("/meanwhile/key", bulk_body(1)));
    upgrade.check();

    upgrade.stop();
    upgrade.store.setup.binary = current;
    upgrade.start();
    must(upgrade.hosts.remove(1).kill());
    upgrade.check();
    ok(&upgrade.store, &get("/meanwhile/key")).expect_body(&bulk_body(1));
}

#[test]
#[ignore = "manual: needs an earlier build and loop devices; `cargo xtask release upgrade` runs it"]
fn devices_with_directories_of_an_earlier_build_become_raw_drives() {
    let bay = Bay::new(DRIVE_COUNT);
    let mut store = new_store(Topology::Drives);
    store.setup.devices = bay.paths();
    let (mut upgrade, current) = Upgrade::write_with_old_build(store);
    upgrade.install(current);

    // These are the steps of "Convert drives that have a directory".
    for device in bay.paths() {
        let device = device.to_str().expect("UTF-8");
        upgrade.stop();
        must(upgrade.store.setup.run(&["drive", "erase", device, "--yes"]));
        upgrade.spawn();
        let replace = || upgrade.store.setup.run(&["drive", "replace", device]);
        wait_for("the replacement", || replace().inspect_err(|refusal| eprintln!("{refusal}")).ok());
        upgrade.wait_for_redundancy();
    }
    upgrade.stop();
    must(fs::remove_dir_all(&upgrade.store.setup.data));
    upgrade.store.setup.raw_drives = std::mem::take(&mut upgrade.store.setup.devices);
    upgrade.start();
    upgrade.check();
    upgrade.use_new_features();
    upgrade.finish_pending_work();
    upgrade.stop_and_fsck();
    assert!(!upgrade.store.setup.data.exists(), "the server has used a directory");
}
