//! Writes the fixtures of a release, once. A release that changes a format adds archives under new
//! names, and keeps those of its predecessors.

use std::{
    fs::{self, OpenOptions},
    io::Write,
    path::Path,
    process::Command,
};

use serde_json::{Value, json};
use stria_api::{client, cluster::ClusterStatus};
use stria_harness::{server::Topology, store::Store, *};

use super::{
    BACKUP, CHECKSUMS, DRIVES, FACTS, FIXTURES, STANDALONE, checksum_line,
    contents::{self, ROUNDS},
    expect_contents, new_store,
};

const ARCHIVE_BYTES_MAX: u64 = 1 << 20;

/// Packs `members` of `folder` and the facts into the file `archive`.
fn pack(folder: &Path, members: &[&str], facts: &Value, archive: &Path) {
    let copy = must(tempfile::tempdir());
    must(fs::write(copy.path().join(FACTS), facts.to_string()));
    // Volumes are mostly allocated zeros, and tar leaves out only holes.
    let mut cp = Command::new("cp");
    cp.args(["-a", "--sparse=always", "--reflink=never"]).args(members).arg(copy.path());
    assert!(must(cp.current_dir(folder).status()).success());
    // A drive refuses to start from a copy of a crashed server's lock file.
    let mut tar = Command::new("tar");
    tar.args(["--sparse", "--exclude=lock", "--exclude=lock.mdb"]);
    tar.args(["--sort=name", "--owner=0", "--group=0", "--numeric-owner", "-czf"]).arg(archive);
    assert!(must(tar.arg("-C").arg(copy.path()).arg(FACTS).args(members).status()).success());
    let bytes = must(fs::metadata(archive)).len();
    assert!(bytes < ARCHIVE_BYTES_MAX, "{} has {bytes} bytes", archive.display());
}

fn write_backup(store: &Store, facts: &Value, archive: &Path) {
    let folder = store.folder.path();
    store.run(&format!("backup add {}/repository", folder.display()));
    must(fs::copy(store.setup.drive(0).join("encryption.keys"), folder.join("encryption.keys")));
    pack(folder, &["repository", "encryption.keys"], facts, archive);
}

fn wait_for_fragments(store: &Store) {
    wait_for("erasure-coded objects", || {
        let page = client::call(store.setup.admin, "GET", "/cluster/status").ok()?;
        let status: ClusterStatus = serde_json::from_str(&page).ok()?;
        (status.erasure.fragments > 0).then_some(())
    });
}

/// Kills the server, and waits for its metadata processes, which may still be writing.
fn kill(server: stria_harness::Server) {
    let children = server.child_pids();
    must(server.kill());
    let is_running =
        |pid: &u32| fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "));
    wait_for("end of the metadata processes", || (!children.iter().any(is_running)).then_some(()));
}

/// Writes the archive of a store into `output`, and for a standalone store also that of its backup.
fn write_store(topology: Topology, archive: &str, output: &Path) {
    let [first, second] = ROUNDS;
    let mut store = new_store(topology);
    let mut facts = json!({});
    store.restart();
    store.run("remote add hook http://127.0.0.1:1/");
    store.run("remote pause hook");
    facts[first] = contents::write_portable(&store, first);
    if topology == Topology::Drive {
        write_backup(&store, &facts, &output.join(BACKUP));
    }
    contents::write_rest(&store, first, &mut facts[first]);
    if topology == Topology::Drives {
        wait_for_fragments(&store);
    }
    store.stop();

    let server = must(store.setup.start());
    facts[second] = contents::write_portable(&store, second);
    contents::write_rest(&store, second, &mut facts[second]);
    contents::write_deletions(&store);
    expect_contents(&store, &facts);
    kill(server);
    pack(store.folder.path(), &["data"], &facts, &output.join(archive));
}

#[test]
#[ignore = "manual: writes the fixtures of a release"]
fn write_the_fixtures_of_this_release() {
    let fixtures = Path::new(FIXTURES);
    let archives = [STANDALONE, DRIVES, BACKUP];
    let checksums = must(fs::read_to_string(fixtures.join(CHECKSUMS)));
    for archive in archives {
        assert!(!checksums.contains(archive) && !fixtures.join(archive).exists(), "{archive} is frozen");
    }
    let output = must(tempfile::tempdir());
    write_store(Topology::Drive, STANDALONE, output.path());
    write_store(Topology::Drives, DRIVES, output.path());
    let mut checksums = must(OpenOptions::new().append(true).open(fixtures.join(CHECKSUMS)));
    for archive in archives {
        must(fs::copy(output.path().join(archive), fixtures.join(archive)));
        must(writeln!(checksums, "{}", checksum_line(archive)));
    }
}
