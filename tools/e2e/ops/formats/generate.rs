//! Writes the fixtures of a release. A release that changes a format adds archives under new
//! names, and keeps those of its predecessors.

use std::{env, fs, path::Path, process::Command};

use serde_json::{Value, json};
use stria_harness::{server::Topology, store::Store, *};

use super::{
    BACKUP_0_1_0, CHECKSUMS, DRIVE_COUNT, DRIVES_0_1_0, FACTS, FIXTURES, RAW_DRIVES_0_1_0, STANDALONE_0_1_0,
    additions, checksum_line,
    contents::{self, ROUNDS},
    expect_additions, expect_contents, new_store, wait_for_status,
};
use crate::cluster::raw_drives::Bay;

/// The release whose fixtures are written.
const RELEASE: &str = "0.1.0";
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
    must(fs::write(folder.join("encryption.keys"), server::read_root_keys(&store.setup)));
    pack(folder, &["repository", "encryption.keys"], facts, archive);
}

/// Kills the server, and waits for its metadata processes, which may still be writing.
fn kill(server: Server) {
    let children = server.child_pids();
    must(server.kill());
    let is_running =
        |pid: &u32| fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "));
    wait_for("end of the metadata processes", || (!children.iter().any(is_running)).then_some(()));
}

/// Writes both rounds, and returns their facts and the running server. `backup` names the archive
/// for a backup of the first round.
fn write_rounds(store: &mut Store, backup: Option<&Path>) -> (Value, Server) {
    let [first, second] = ROUNDS;
    let mut facts = json!({});
    store.restart();
    contents::add_paused_hook(store);
    facts[first] = contents::write_portable(store, first);
    additions::write(store, first, &mut facts[first]);
    additions::write_group(store);
    if let Some(archive) = backup {
        write_backup(store, &facts, archive);
    }
    contents::write_rest(store, first, &mut facts[first]);
    if store.setup.topology == Topology::Drives {
        wait_for_status(&store.setup, "dead bytes", |status| {
            status["erasure"]["dead_bytes"].as_u64() > Some(0)
        });
    }
    store.stop();

    let server = must(store.setup.start());
    facts[second] = contents::write_portable(store, second);
    additions::write(store, second, &mut facts[second]);
    contents::write_rest(store, second, &mut facts[second]);
    contents::write_deletions(store);
    expect_contents(store, &facts);
    expect_additions(store, &facts);
    (facts, server)
}

fn write_directories(topology: Topology, archive: &Path, backup: Option<&Path>) {
    let mut store = new_store(topology);
    let (facts, server) = write_rounds(&mut store, backup);
    kill(server);
    pack(store.folder.path(), &["data"], &facts, archive);
}

/// The server is shut down, because the copy of a crashed raw drive is refused.
fn write_raw_drives(archive: &Path) {
    let bay = Bay::new(DRIVE_COUNT);
    let mut store = new_store(Topology::Drives);
    store.setup.raw_drives = bay.paths();
    let (facts, server) = write_rounds(&mut store, None);
    must(server.stop());
    pack(bay.folder(), &["0", "1", "2", "3"], &facts, archive);
}

/// Runs a program in the checkout, and returns its output.
fn output_of(program: &str, arguments: &[&str]) -> Vec<u8> {
    let ended = must(Command::new(program).args(arguments).current_dir(env!("CARGO_MANIFEST_DIR")).output());
    assert!(ended.status.success(), "{program}: {}", String::from_utf8_lossy(&ended.stderr));
    ended.stdout
}

#[test]
#[ignore = "manual: writes the fixtures of a release, and needs loop devices (root)"]
fn write_the_fixtures_of_this_release() {
    let fixtures = Path::new(FIXTURES);
    let archives = [STANDALONE_0_1_0, DRIVES_0_1_0, RAW_DRIVES_0_1_0, BACKUP_0_1_0];
    if archives.iter().any(|archive| fixtures.join(archive).exists()) {
        let is_released = !output_of("git", &["tag", "--list", &format!("v{RELEASE}")]).is_empty();
        assert!(!is_released, "the fixtures of {RELEASE} are frozen; add archives under new names");
        assert!(env::var_os("UPDATE_EXPECT").is_some(), "set UPDATE_EXPECT=1 to replace the fixtures");
    }
    let output = must(tempfile::tempdir());
    let path = |archive| output.path().join(archive);
    write_directories(Topology::Drive, &path(STANDALONE_0_1_0), None);
    write_directories(Topology::Drives, &path(DRIVES_0_1_0), Some(&path(BACKUP_0_1_0)));
    write_raw_drives(&path(RAW_DRIVES_0_1_0));

    let old = must(fs::read_to_string(fixtures.join(CHECKSUMS)));
    let is_kept = |line: &&str| !archives.iter().any(|archive| line.ends_with(archive));
    let mut lines = Vec::from_iter(old.lines().filter(is_kept).map(str::to_owned));
    for archive in archives {
        must(fs::copy(path(archive), fixtures.join(archive)));
        lines.push(checksum_line(archive));
    }
    must(fs::write(fixtures.join(CHECKSUMS), lines.join("\n") + "\n"));
    let formats = output_of("bash", &["tools/scripts/list-formats.sh"]);
    must(fs::write(fixtures.join("formats.txt"), formats));
}
