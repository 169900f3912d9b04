//! Metadata that is restored from an older copy, while the volumes stay as they are.

use std::{fs, path::Path, process::Command};

use stria_placement::NodeId;
use stria_test_client::{
    nodes::Nodes,
    server::{Server, setup},
    *,
};

/// Copies a directory over another, without the volumes, as if those were raw devices.
fn copy_without_volumes(from: &Path, to: &Path) {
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
fn rolled_back_metadata_is_kept_until_a_leader_can_replace_it() {
    let nodes = Nodes::new();
    let path = |name: &str| nodes.folder.path().join(name);
    let servers = nodes.start_three();
    snapshot_metadata(&servers[0], &path("old"));
    let old = stria_meta::raft::RaftReset::read(stria_datadir::open_meta(&path("old")).unwrap());
    let old_position = old.unwrap().unwrap().position();
    wait_for("the record of a later position", || {
        put("/later", "").send_to(servers[1].ports.s3);
        put("/later/k", "text").send_to(servers[1].ports.s3);
        std::thread::sleep(std::time::Duration::from_secs(1));
        snapshot_metadata(&servers[1], &path("peer"));
        let map = stria_datadir::open_meta(&path("peer")).ok()?.snapshot().cluster.clone();
        (map.nodes[&NodeId(1)].position.last.applied > old_position).then_some(())
    });
    drop(servers);
    copy_without_volumes(&path("old"), &path("1/meta"));

    let spawn = |id: usize| {
        must(stria_harness::Server::spawn(&setup(&path(&id.to_string())).with_flags(&nodes.flags(id))))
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
