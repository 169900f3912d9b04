//! This build opens the stores and backups that release 0.1 has written, and refuses older ones.
//!
//! The archives named `0.1` date from the freeze of the formats. Those named `0.1.0` also have the
//! [`additions`] that were made before the release.
//!
//! The archives in `tools/e2e/fixtures` never change (docs/reference/compatibility.md). If one of
//! these tests fails after a change of a format, the change lacks a reader.

mod additions;
mod contents;
mod generate;
mod refusals;
mod upgrade;

use std::{fs, path::Path, process::Command};

use serde_json::Value;
use stria_api::client;
use stria_harness::{server::Topology, store::Store, webhook::Webhook, *};
use stria_s3::checksum::{Algorithm, Hasher};

use self::contents::{ROUNDS, send};
use crate::cluster::raw_drives::Bay;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tools/e2e/fixtures");
/// The checksums of all archives, as `sha256sum` prints them.
const CHECKSUMS: &str = "SHA256SUMS";
/// The file in an archive with the ids, keys and hashes that its store has chosen.
const FACTS: &str = "facts.json";
const STANDALONE: &str = "0.1-standalone.tar.gz";
const DRIVES: &str = "0.1-drives.tar.gz";
const BACKUP: &str = "0.1-backup.tar.gz";
const STANDALONE_0_1_0: &str = "0.1.0-standalone.tar.gz";
const DRIVES_0_1_0: &str = "0.1.0-drives.tar.gz";
const RAW_DRIVES_0_1_0: &str = "0.1.0-raw-drives.tar.gz";
const BACKUP_0_1_0: &str = "0.1.0-backup.tar.gz";
const DRIVE_COUNT: usize = 4;

fn sha256_hex(bytes: &[u8]) -> String {
    hex(Hasher::of(Algorithm::Sha256, bytes).digest.as_bytes())
}

fn checksum_line(archive: &str) -> String {
    let bytes = fs::read(Path::new(FIXTURES).join(archive)).expect("the archive");
    format!("{}  {archive}", sha256_hex(&bytes))
}

/// Checks that an archive is unchanged, and extracts it.
fn unpack(archive: &str, into: &Path) {
    let checksums = must(fs::read_to_string(Path::new(FIXTURES).join(CHECKSUMS)));
    let found = checksum_line(archive);
    assert!(checksums.lines().any(|line| line == found), "{archive} is frozen; restore it from git");
    let mut tar = Command::new("tar");
    tar.args(["--no-same-owner", "-xzmf"]).arg(Path::new(FIXTURES).join(archive)).arg("-C").arg(into);
    assert!(must(tar.status()).success());
}

/// Prepares a server with the options under which the fixtures are written and read.
fn new_store(topology: Topology) -> Store {
    let mut store = Store::new(topology, &["--pg-count=8"]);
    store.setup.cores = Some(2);
    store.setup.drive_count = DRIVE_COUNT;
    store
}

/// Extracts an archive into the folder of a server that has not started, and returns its facts.
fn unpacked(archive: &str, topology: Topology) -> (Store, Value) {
    let store = new_store(topology);
    unpack(archive, store.folder.path());
    let facts = read_facts(store.folder.path());
    (store, facts)
}

fn read_facts(folder: &Path) -> Value {
    serde_json::from_slice(&must(fs::read(folder.join(FACTS)))).expect("JSON")
}

/// Extracts the images of raw drives, and attaches them to a server that has not started.
fn attached(archive: &str) -> (Bay, Store, Value) {
    let images = must(tempfile::tempdir());
    unpack(archive, images.path());
    let facts = read_facts(images.path());
    let bay = Bay::of_images(images, DRIVE_COUNT);
    let mut store = new_store(Topology::Drives);
    store.setup.raw_drives = bay.paths();
    (bay, store, facts)
}

/// Waits for a status of the cluster that satisfies `condition`. It is not typed, because earlier
/// builds have other fields.
#[track_caller]
fn wait_for_status(setup: &Setup, what: &str, condition: impl Fn(&Value) -> bool) {
    wait_for(what, || {
        let page = client::call(setup.admin, "GET", "/cluster/status").ok()?;
        serde_json::from_str(&page).ok().filter(&condition)
    });
}

/// Checks that the queued events of these rounds reach their remote, at a new address.
fn expect_queued_events(store: &Store, rounds: &[&str]) {
    let hook = Webhook::start();
    store.run(&format!("remote add hook {}", hook.url));
    store.run("remote resume hook");
    let mut owed = Vec::from_iter(rounds.iter().map(|round| format!("{round}-events")));
    while !owed.is_empty() {
        let event = hook.next();
        assert_eq!(event.summary(), "ObjectCreated:Put owed");
        assert_eq!(event.record()["s3"]["object"]["size"], 700);
        owed.retain(|bucket| bucket != event.field("/s3/bucket/name"));
    }
}

fn expect_contents(store: &Store, facts: &Value) {
    for round in ROUNDS {
        contents::check_portable(store, round, &facts[round]);
        contents::check_rest(store, round, &facts[round]);
    }
}

fn expect_additions(store: &Store, facts: &Value) {
    for round in ROUNDS {
        additions::check_portable(store, round, &facts[round]);
        additions::check_snapshots(store, round, &facts[round]);
    }
    additions::check_group(store);
}

fn opens_and_accepts_writes(store: &mut Store, facts: &Value) {
    store.restart();
    expect_contents(store, facts);
    expect_queued_events(store, &ROUNDS);
    for round in ROUNDS {
        contents::complete_upload(store, round, &facts[round]);
    }
    // The shutdown writes a checkpoint of this build on top of the fixture's.
    store.stop();
    for drive in store.setup.drives() {
        must(store.setup.run(&["fsck", &format!("--data={}", drive.display())]));
    }
    store.restart();
    for round in ROUNDS {
        contents::check_portable(store, round, &facts[round]);
        send(store, &head(&format!("/{round}-plain/unfinished"))).expect(200);
    }
}

/// Like [`opens_and_accepts_writes`], for a store with the additions. Its history must also survive
/// the checkpoint and the restart.
fn keeps_its_additions(store: &mut Store, facts: &Value) {
    opens_and_accepts_writes(store, facts);
    expect_additions(store, facts);
    for round in ROUNDS {
        additions::undelete(store, round, &facts[round]);
    }
}

/// Empties one drive, and starts the server.
fn start_without_a_drive(store: &Store) -> Server {
    must(fs::remove_dir_all(store.setup.drive(1)));
    must(fs::create_dir(store.setup.drive(1)));
    let mut server = must(Server::spawn(&store.setup));
    must(server.wait_for_banner());
    server
}

/// Restores a backup into a standalone server, and checks what every backup has.
fn restored(archive: &str) -> (Store, Value) {
    let (mut store, facts) = unpacked(archive, Topology::Drive);
    let folder = store.folder.path().display().to_string();
    let keys = format!("--encryption-keys={folder}/encryption.keys");
    store.run(&format!("backup verify {folder}/repository {keys}"));
    store.setup.flags.push(keys);
    store.restart();
    store.run(&format!("restore {folder}/repository"));
    let round = ROUNDS[0];
    store.run(&format!("ledger resume {round}-ledger --yes"));
    contents::check_portable(&store, round, &facts[round]);
    expect_queued_events(&store, &[round]);
    (store, facts)
}

#[test]
fn standalone_store_of_0_1_opens_and_accepts_writes() {
    let (mut store, facts) = unpacked(STANDALONE, Topology::Drive);
    opens_and_accepts_writes(&mut store, &facts);
}

#[test]
fn drives_of_0_1_open_and_accept_writes() {
    let (mut store, facts) = unpacked(DRIVES, Topology::Drives);
    opens_and_accepts_writes(&mut store, &facts);
}

#[test]
fn drives_of_0_1_are_readable_without_one_of_them() {
    let (store, facts) = unpacked(DRIVES, Topology::Drives);
    let _server = start_without_a_drive(&store);
    expect_contents(&store, &facts);
}

#[test]
fn backup_of_0_1_is_restored() {
    restored(BACKUP);
}

#[test]
fn standalone_store_of_0_1_0_keeps_its_history() {
    let (mut store, facts) = unpacked(STANDALONE_0_1_0, Topology::Drive);
    keeps_its_additions(&mut store, &facts);
}

#[test]
#[ignore = "slow: two starts of four drives"]
fn drives_of_0_1_0_keep_their_packs_and_history() {
    let (mut store, facts) = unpacked(DRIVES_0_1_0, Topology::Drives);
    keeps_its_additions(&mut store, &facts);
    additions::wait_for_packs(&store, ROUNDS.len());
}

#[test]
fn packs_and_history_of_0_1_0_are_readable_without_a_drive() {
    let (store, facts) = unpacked(DRIVES_0_1_0, Topology::Drives);
    let _server = start_without_a_drive(&store);
    expect_additions(&store, &facts);
}

#[test]
#[ignore = "needs loop devices (root)"]
fn raw_drives_of_0_1_0_open_and_accept_writes() {
    let (_bay, mut store, facts) = attached(RAW_DRIVES_0_1_0);
    keeps_its_additions(&mut store, &facts);
    additions::wait_for_packs(&store, ROUNDS.len());
}

#[test]
fn backup_of_0_1_0_is_restored() {
    let (store, facts) = restored(BACKUP_0_1_0);
    additions::check_portable(&store, ROUNDS[0], &facts[ROUNDS[0]]);
    additions::check_group(&store);
}
