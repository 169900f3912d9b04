//! Tiers of a cluster, whose bodies are erasure coded and whose rows move between PGs.

use stria_test_client::{
    drives::DriveServer,
    store::Store,
    tier::{Port, in_class, restore},
    *,
};

use super::MIB;

#[test]
fn segments_outlive_a_resharding_and_a_lost_drive() {
    let (server, tier) =
        (DriveServer::start(5, &["--pg-count=8", "--bucket-pgs=1", "--tier-grace=1s"]), Store::start(&[]));
    let (port, target) = (Port(server.ports.s3), |key| format!("/hot/{key}"));
    let content = |key: u64| body([100, 40_000, 2 * MIB][key as usize % 3], key);
    tier.ok(put("/cold", ""));
    server.send(&put("/hot", "")).expect(200);
    port.set_tier(Port(tier.ports.s3), &["GLACIER_IR", "GLACIER"]);
    // Each object has its own segment, so some segments keep no pointer in the PG of their row.
    for key in 0..6 {
        server
            .send(&in_class(if key == 5 { "GLACIER" } else { "GLACIER_IR" }, put(&target(key), content(key))))
            .expect(200);
        port.run_pass("hot");
    }
    server.wait_for_status("freed fragments", |status| status.erasure.fragments == 0);
    server.run(&["bucket", "reshard", "hot", "--pgs=8"]).expect("resharded");

    // Once this garbage is gone, two scans have seen all segments.
    server.send(&delete(&target(0))).expect(204);
    wait_for("a collected segment", || (port.tiered("segments") < 6).then_some(()));
    port.run_pass("hot");
    assert_eq!((port.tiered("segments"), port.tiered("objects")), (5, 5));
    server.send(&restore(&target(5), 1)).expect(202);
    wait_for("the restore", || port.is_restored(&target(5)).then_some(()));
    server.wait_for_status("a coded copy", |status| status.erasure.fragments == 5);

    server.destroy(&[1]);
    (1..6).for_each(|key| drop(server.send(&get(&target(key))).expect(200).expect_body(&content(key))));
    (1..6).for_each(|key| drop(server.send(&delete(&target(key))).expect(204)));
    wait_for("an empty tier", || Port(tier.ports.s3).cold_keys().is_empty().then_some(()));
}
