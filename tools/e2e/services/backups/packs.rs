//! Backups and checks of a store whose small objects are packed.

use super::*;

const OBJECTS: u64 = 24;

fn expect_objects(server: &DriveServer) {
    for number in 0..OBJECTS {
        server.send(&get(&format!("/small/{number}"))).expect(200).expect_body(&body(50_000, number));
    }
}

#[test]
fn packing_adds_nothing_to_the_next_backup_and_packed_objects_are_restored() {
    let folder = tempfile::tempdir().unwrap();
    let repository = |name: &str| folder.path().join(name).display().to_string();
    let mut original = DriveServer::start(4, &["--pg-count=8"]);
    original.send(&put("/small", "").with("x-stria-pgs", "1")).expect(200);
    for number in 0..OBJECTS {
        original.send(&put(&format!("/small/{number}"), body(50_000, number))).expect(200);
    }
    let back_up = |name| {
        let backup = run(original.ports.s3, &format!("backup add {}", repository(name)));
        backup["written_bytes"].as_u64().expect("a number")
    };
    assert!(back_up("incremental") > OBJECTS * 50_000);
    original.run(&["bucket", "compact", "small"]).expect("compacted");
    original.wait_for_status("packs", |status| status.erasure.packed_bytes == OBJECTS * 50_000);
    assert!(back_up("incremental") < 50_000);
    assert!(back_up("packed") > OBJECTS * 50_000);

    original.stop();
    for drive in 0..4 {
        original.run(&["fsck", &original.path(drive).display().to_string()]).expect("clean");
    }
    let restored = DriveServer::start(4, &["--pg-count=8", &save_keys(&original.path(0), folder.path())]);
    run(restored.ports.s3, &format!("restore {}", repository("packed")));
    expect_objects(&restored);
}
