//! Tiers of a cluster, whose bodies are erasure coded and whose rows move between PGs.

use stria_harness::{
    drives::DriveServer,
    store::Store,
    tier::{Port, in_class, restore},
    *,
};

use super::MIB;

#[test]
#[ignore = "slow: faults of a cluster"]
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

#[test]
#[ignore = "slow: faults of a cluster"]
fn local_copies_outlast_an_unreachable_tier_and_replace_its_lost_segments() {
    let server = DriveServer::start(5, &["--pg-count=8", "--bucket-pgs=1", "--lifecycle-day-seconds=2"]);
    let (port, mut tier) = (Port(server.ports.s3), Store::start(&[]));
    tier.ok(put("/cold", ""));
    server.send(&put("/hot", "").with("x-amz-bucket-object-lock-enabled", "true")).expect(200);
    port.set_tier(Port(tier.ports.s3), &["GLACIER"]);
    let (targets, content) = (["/hot/a", "/hot/b", "/hot/c", "/hot/d"], body(MIB, 1));
    for target in targets {
        let create = in_class("GLACIER", post(&format!("{target}?uploads"), ""))
            .with("x-amz-server-side-encryption", "AES256")
            .with("x-amz-object-lock-legal-hold", "ON");
        let id = port.ok(create).element("UploadId").expect("an upload id");
        let part = port.ok(put(&format!("{target}?partNumber=1&uploadId={id}"), content.clone()));
        port.ok(multipart::complete(target, &id, &[(1, part.must("etag"))]));
    }
    let restore_for = |days, status| {
        targets.iter().for_each(|target| drop(server.send(&restore(target, days))));
        let has_status = |target: &&str| server.send(&get(target)).status == status;
        wait_for("the restores", || targets.iter().all(has_status).then_some(()));
    };
    port.run_pass("hot");
    server.run(&["bucket", "reshard", "hot", "--pgs=8"]).expect("resharded");
    restore_for(1000, 200);
    server.destroy(&[1]);

    // No scrub sees the loss, because the tier is first paused and then unreachable.
    server.run(&["remote", "pause", "far"]).expect("paused");
    for key in Port(tier.ports.s3).cold_keys().iter().filter(|key| key.ends_with(".seg")) {
        tier.ok(delete(&format!("/cold/{key}")));
    }
    tier.kill();
    restore_for(1, 403);
    server.run(&["tier", "run", "hot"]).expect_err("the tier is unreachable");
    tier.restart();
    server.run(&["tier", "run", "hot"]).expect_err("the segments are lost");

    server.run(&["remote", "resume", "far"]).expect("resumed");
    wait_for("a complete pass", || server.run(&["tier", "run", "hot", "--verify"]).ok());
    wait_for("evictions", || (server::metric(&server.setup, "stria_bucket_bytes", "") == 0).then_some(()));
    restore_for(1000, 200);
    targets.iter().for_each(|target| port.expect_content(target, &content));
}
