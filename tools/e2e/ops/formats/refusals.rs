//! Data from before release 0.1 is refused with a hint, and is neither formatted nor repaired.

use std::{fs, path::Path, process::Command};

use stria_harness::{
    server::{Topology, refused},
    store::{ROOT, Store},
    *,
};
use tempfile::TempDir;

use super::{BACKUP, DRIVES, STANDALONE, new_store, sha256_hex, unpack, unpacked};

/// The data directory of a development build, which was killed. It has two volumes of format 2.
const UNRELEASED: &str = "unreleased.tar.gz";
const HINT: &str = "stria migrate";

fn unreleased_store() -> TempDir {
    let folder = must(tempfile::tempdir());
    unpack(UNRELEASED, folder.path());
    folder
}

#[track_caller]
fn expect_hint(what: &str, message: &str) {
    assert!(message.contains(HINT), "{what}: {message}");
}

/// Checks that two files, or two directories with all their files, have the same bytes.
#[track_caller]
fn expect_identical(left: &Path, right: &Path) {
    let diff = must(Command::new("diff").arg("-rq").arg(left).arg(right).output());
    assert!(diff.status.success(), "{}", String::from_utf8_lossy(&diff.stdout));
}

/// Runs the server, also with a shard that needs a new volume, and every offline command.
fn expect_refusals(store: &Store) {
    for flag in ["--cores=2", "--cores=3"] {
        expect_hint(flag, &refused(&store.setup.clone().with_flags(&[flag])));
    }
    let data = store.setup.data.display();
    let copy = format!("tools copy {}/copy", store.folder.path().display());
    let commands = [
        "tools info",
        "fsck",
        "fsck --repair",
        "tools rebuild-index",
        "tools replace-volume 0 --accept-loss",
        &copy,
    ];
    let mut lines = Vec::from(commands.map(|command| format!("{command} --data={data}")));
    lines.extend([format!("tools inspect {data}"), format!("tools inspect {data}/volumes/0001")]);
    for line in lines {
        let words = Vec::from_iter(line.split(' '));
        expect_hint(&line, &store.setup.run(&words).expect_err(&line).to_string());
    }
}

#[test]
fn an_older_store_is_refused_and_left_unchanged() {
    let mut store = new_store(Topology::Drive);
    store.setup.flags.clear();
    must(fs::create_dir(&store.setup.data));
    unpack(UNRELEASED, &store.setup.data);
    expect_refusals(&store);
    let original = unreleased_store();
    expect_identical(&store.setup.data, original.path());

    // A directory of `--data` can become the first of several drives.
    let drives = new_store(Topology::Drives);
    must(fs::create_dir(&drives.setup.data));
    must(fs::rename(&store.setup.data, drives.setup.drive(0)));
    expect_hint("--drive", &refused(&drives.setup));
    expect_identical(&drives.setup.drive(0), original.path());
}

/// The volumes of a current data directory may be on other drives or on raw devices, so each is
/// checked by itself.
#[test]
fn older_volumes_are_not_taken_for_lost_or_corrupt_ones() {
    let (store, _) = unpacked(STANDALONE, Topology::Drive);
    let volumes = store.setup.data.join("volumes");
    must(fs::remove_dir_all(&volumes));
    must(fs::rename(unreleased_store().path().join("volumes"), &volumes));
    expect_refusals(&store);
    expect_identical(&volumes, &unreleased_store().path().join("volumes"));
}

#[test]
fn an_older_volume_on_one_of_several_drives_is_left_unchanged() {
    let (store, _) = unpacked(DRIVES, Topology::Drives);
    let volume = store.setup.drive(1).join("volumes/0000");
    must(fs::rename(unreleased_store().path().join("volumes/0000"), &volume));
    let server = must(stria_harness::Server::spawn(&store.setup));
    wait_for("hint", || server.log().contains(HINT).then_some(()));
    drop(server);
    expect_identical(&volume, &unreleased_store().path().join("volumes/0000"));
}

/// Unpacks the backup, and marks its manifest as one of format 2.
fn older_backup() -> Store {
    let (store, _) = unpacked(BACKUP, Topology::Drive);
    for entry in must(fs::read_dir(store.folder.path().join("repository/backups"))) {
        let path = must(entry).path();
        let text = must(fs::read_to_string(&path))[64..].replace(r#""format":3"#, r#""format":2"#);
        must(fs::write(path, sha256_hex(text.as_bytes()) + &text));
    }
    store
}

#[test]
fn an_older_backup_repository_is_refused_and_left_unchanged() {
    let mut store = older_backup();
    store.restart();
    let repository = store.folder.path().join("repository");
    let path = repository.display();
    let commands = ["backup add", "backup list", "backup verify", "restore"];
    let mut lines = Vec::from(commands.map(|command| format!("{command} {path}")));
    lines.push(format!("backup prune {path} --keep 1 --yes"));
    for line in lines {
        expect_hint(&line, &store.try_run(ROOT, &line).expect_err(&line));
    }
    expect_identical(&repository, &older_backup().folder.path().join("repository"));
}
