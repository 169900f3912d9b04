//! Metadata that is restored from an older copy, while the volumes stay as they are.

use std::{fs, path::Path, process::Command};

use stria_harness::{
    drives::DriveServer,
    hosts::Hosts,
    server::{Server, Topology, refused, setup},
    *,
};
use stria_placement::DriveId;

/// Copies a directory over another, without the volumes, as if those were raw devices.
pub(super) fn copy_without_volumes(from: &Path, to: &Path) {
    must(fs::create_dir_all(to));
    let script = r#"tar -C "$0" --exclude=volumes -cf - . | tar -C "$1" -xf -"#;
    assert!(must(Command::new("sh").args(["-c", script]).args([from, to]).status()).success());
}

/// Copies the metadata of a running server as a snapshot of its file system would.
fn snapshot_metadata(server: &Server, to: &Path) {
    server.signal("STOP");
    copy_without_volumes(&server.data().join("meta"), to);
    server.signal("CONT");
}

/// A host discarded such metadata at once, even if no quorum was left to replace it.
#[test]
#[ignore = "slow: a further fault of a cluster"]
fn rolled_back_metadata_is_kept_until_a_leader_can_replace_it() {
    let hosts = Hosts::new();
    let path = |name: &str| hosts.folder.path().join(name);
    let servers = hosts.start_three();
    snapshot_metadata(&servers[0], &path("old"));
    let old = stria_meta::raft::RaftReset::read(stria_datadir::open_meta(&path("old")).unwrap());
    let old_position = old.unwrap().unwrap().position();
    wait_for("the record of a later position", || {
        put("/later", "").send_to(servers[1].ports.s3);
        put("/later/k", "text").send_to(servers[1].ports.s3);
        std::thread::sleep(std::time::Duration::from_secs(1));
        snapshot_metadata(&servers[1], &path("peer"));
        let map = stria_datadir::open_meta(&path("peer")).ok()?.snapshot().cluster.clone();
        (map.drives[&DriveId(1)].position.last.applied > old_position).then_some(())
    });
    drop(servers);
    copy_without_volumes(&path("old"), &path("1/meta"));

    let spawn = |id: usize| {
        must(stria_harness::Server::spawn(&setup(&path(&id.to_string())).with_flags(&hosts.flags(id))))
    };
    let start_first = || {
        let first = spawn(1);
        wait_for("the detection", || first.log().contains("was rolled back").then_some(()));
        assert!(first.log().contains("keeping it"), "{}", first.log());
        first
    };
    let second = spawn(2);
    drop(start_first());
    drop(second);
    assert!(!path("1/meta/data.mdb.corrupt").exists());
    // It remembers the rollback without the peer that has revealed it.
    let mut first = start_first();
    let _others = [2, 3].map(spawn);
    must(first.wait_for_banner());
    wait_for("the bucket", || {
        (head("/later").send_to(first.setup().listen.port()).status == 200).then_some(())
    });
    assert!(path("1/meta/data.mdb.corrupt").exists());
}

fn write_private_object(server: &DriveServer) {
    server.send(&put("/private", "")).expect(200);
    server.send(&put("/private/k", "secret")).expect(200);
}

fn expect_refusal(server: &DriveServer) -> String {
    let log = refused(&server.setup);
    assert!(log.contains("error: the cluster's metadata is older than the volumes"), "{log}");
    assert!(!log.contains("panicked"), "{log}");
    log
}

/// The restored cluster repeated epochs, and panicked. It also repeated bucket ids, and exposed
/// objects.
#[test]
#[ignore = "slow: a further fault of a cluster"]
fn directories_that_are_older_than_their_volumes_are_refused_until_the_newest_return() {
    let copies = must(tempfile::tempdir());
    let mut server = DriveServer::start(4, &["--pg-count=8"]);
    for name in ["oldest", "old"] {
        server.stop();
        copy_without_volumes(&server.setup.data, &copies.path().join(name));
        server.restart();
    }
    write_private_object(&server);
    server.stop();
    copy_without_volumes(&server.setup.data, &copies.path().join("newest"));
    for name in ["oldest", "old"] {
        copy_without_volumes(&copies.path().join(name), &server.setup.data);
        for _ in 0..3 {
            expect_refusal(&server);
        }
    }
    copy_without_volumes(&copies.path().join("newest"), &server.setup.data);
    server.restart();
    server.send(&get("/private/k")).expect_body(b"secret");
}

#[test]
fn a_forgotten_bucket_is_refused_although_no_epoch_has_changed() {
    let copies = must(tempfile::tempdir());
    let mut server = DriveServer::start(2, &["--pg-count=8"]);
    let copy = |nth: usize| copies.path().join(nth.to_string());
    let mut pids = server.running().child_pids();
    pids.insert(0, server.running().pid());
    pids.iter().for_each(|pid| server::signal(*pid, "STOP"));
    (0..2).for_each(|nth| copy_without_volumes(&server.path(nth).join("meta"), &copy(nth)));
    pids.iter().for_each(|pid| server::signal(*pid, "CONT"));
    write_private_object(&server);
    server.stop();
    (0..2).for_each(|nth| copy_without_volumes(&copy(nth), &server.path(nth).join("meta")));
    let log = expect_refusal(&server);
    assert!(log.contains("unknown bucket"), "{log}");
}

/// Declared buckets are created before the volumes are read, and took the ids of forgotten ones.
#[test]
fn a_declared_bucket_shows_no_objects_of_a_forgotten_one() {
    let copy = must(tempfile::tempdir());
    let mut server = DriveServer::new(1, &[]);
    server.setup.topology = Topology::Drive;
    server.restart();
    server.stop();
    copy_without_volumes(&server.setup.data, copy.path());
    server.restart();
    write_private_object(&server);
    server.stop();
    copy_without_volumes(copy.path(), &server.setup.data);
    server.setup = server.setup.clone().with_flags(&["--create-bucket=public"]);
    server.restart();
    server.send(&get("/public/k")).expect_error(404, "NoSuchKey");
}

/// This is the documented remedy for the corrupt metadata of a cluster with one drive.
#[test]
fn a_sole_drive_bootstraps_again_from_older_metadata() {
    let copy = must(tempfile::tempdir());
    let mut server = DriveServer::new(1, &["--pg-count=8"]);
    server.setup.topology = Topology::Drive;
    server.restart();
    server.send(&put("/kept", "")).expect(200);
    server.stop();
    copy_without_volumes(&server.setup.data, copy.path());
    let flags = Hosts::new().flags(1);
    server.setup = server.setup.clone().with_flags(&flags[..4]).with_flags(&["--bootstrap=true"]);
    server.restart();
    write_private_object(&server);
    server.stop();
    server.restart();
    server.send(&put("/kept/k", "text")).expect(200);
    server.stop();

    copy_without_volumes(copy.path(), &server.setup.data);
    must(fs::remove_file(server.setup.data.join("node.json")));
    server.restart();
    server.send(&get("/kept/k")).expect_body(b"text");
    server.send(&put("/public", "")).expect(200);
    server.send(&get("/public/k")).expect_error(404, "NoSuchKey");
}
