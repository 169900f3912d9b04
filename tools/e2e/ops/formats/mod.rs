//! This build opens the stores and backups that release 0.1 has written, and refuses older ones.
//!
//! The archives in `tools/e2e/fixtures` never change (docs/reference/compatibility.md). If one of
//! these tests fails after a change of a format, the change lacks a reader.

mod contents;
mod generate;
mod refusals;

use std::{fs, path::Path, process::Command};

use serde_json::Value;
use stria_harness::{server::Topology, store::Store, webhook::Webhook, *};
use stria_s3::checksum::{Algorithm, Hasher};

use self::contents::{ROUNDS, send};

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tools/e2e/fixtures");
/// The checksums of all archives, as `sha256sum` prints them.
const CHECKSUMS: &str = "SHA256SUMS";
/// The file in an archive with the ids, keys and hashes that its store has chosen.
const FACTS: &str = "facts.json";
const STANDALONE: &str = "0.1-standalone.tar.gz";
const DRIVES: &str = "0.1-drives.tar.gz";
const BACKUP: &str = "0.1-backup.tar.gz";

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
    store.setup.drive_count = 4;
    store
}

/// Extracts an archive into the folder of a server that has not started, and returns its facts.
fn unpacked(archive: &str, topology: Topology) -> (Store, Value) {
    let store = new_store(topology);
    unpack(archive, store.folder.path());
    let facts = must(fs::read(store.folder.path().join(FACTS)));
    (store, serde_json::from_slice(&facts).expect("JSON"))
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

fn opens_and_accepts_writes(archive: &str, topology: Topology) {
    let (mut store, facts) = unpacked(archive, topology);
    store.restart();
    expect_contents(&store, &facts);
    expect_queued_events(&store, &ROUNDS);
    for round in ROUNDS {
        contents::complete_upload(&store, round, &facts[round]);
    }
    // The shutdown writes a checkpoint of this build on top of the fixture's.
    store.stop();
    for drive in store.setup.drives() {
        must(store.setup.run(&["fsck", &format!("--data={}", drive.display())]));
    }
    store.restart();
    for round in ROUNDS {
        contents::check_portable(&store, round, &facts[round]);
        send(&store, &head(&format!("/{round}-plain/unfinished"))).expect(200);
    }
}

#[test]
fn standalone_store_of_0_1_opens_and_accepts_writes() {
    opens_and_accepts_writes(STANDALONE, Topology::Drive);
}

#[test]
fn drives_of_0_1_open_and_accept_writes() {
    opens_and_accepts_writes(DRIVES, Topology::Drives);
}

#[test]
fn drives_of_0_1_are_readable_without_one_of_them() {
    let (store, facts) = unpacked(DRIVES, Topology::Drives);
    must(fs::remove_dir_all(store.setup.drive(1)));
    must(fs::create_dir(store.setup.drive(1)));
    let mut server = must(stria_harness::Server::spawn(&store.setup));
    must(server.wait_for_banner());
    expect_contents(&store, &facts);
}

#[test]
fn backup_of_0_1_is_restored() {
    let (mut store, facts) = unpacked(BACKUP, Topology::Drive);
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
}
