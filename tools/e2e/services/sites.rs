//! Two sites: shared buckets and identities, bucket modes, conflicts, clock skew and failover.

use stria_s3::checksum::Algorithm;

use super::store::{ROOT, Store, legal_hold, tagging};
use crate::support::{client::*, server::topology};

fn site(name: &str, flags: &[&str]) -> Store {
    let mut site = Store::new(topology(), flags);
    site.setup.flags.extend([format!("--site={name}"), format!("--site-url={}", site.url())]);
    site.restart();
    site
}

fn add_west(west: &Store) -> String {
    format!("site add west {} --user {} --secret {}", west.url(), ROOT.0, ROOT.1)
}

/// Starts the primary `east` and the site `west`, which share the bucket `docs`.
fn pair(west_flags: &[&str]) -> (Store, Store) {
    let (east, west) = (site("east", &[]), site("west", west_flags));
    east.run(&add_west(&west));
    east.ok(put("/docs", "").with("x-amz-bucket-object-lock-enabled", "true"));
    until(&west, head("/docs"), 200);
    (east, west)
}

/// Repeats `request` until the response has `status`.
#[track_caller]
fn until(store: &Store, request: Request, status: u16) -> Response {
    wait_for(&format!("{status} for {}", request.path), || {
        Some(store.send(request.clone())).filter(|response| response.status == status)
    })
}

/// Waits until both sites list the same `count` versions of `docs`.
#[track_caller]
fn converge(east: &Store, west: &Store, count: usize) {
    wait_for("identical versions", || {
        let versions = east.versions("docs");
        (versions.len() == count && versions == west.versions("docs")).then_some(())
    });
}

/// Sets the mode of `bucket`, and waits until `west` knows it.
fn set_mode(east: &Store, west: &Store, bucket: &str, mode: &str) {
    east.run(&format!("site bucket {bucket} --mode {mode}"));
    east.ok(put(&format!("/after-{bucket}-{mode}"), ""));
    until(west, head(&format!("/after-{bucket}-{mode}")), 200);
}

#[test]
fn a_new_site_receives_existing_buckets_objects_and_users() {
    let (east, west) = (site("east", &[]), site("west", &[]));
    east.ok(put("/docs", ""));
    east.ok(put("/docs/old", "before"));
    let ann = east.new_key("user add ann --can read:docs");
    west.ok(put("/occupied", ""));
    east.try_run(ROOT, &add_west(&west)).unwrap_err();
    west.ok(delete("/occupied"));
    east.run(&add_west(&west));
    let read = get("/docs/old").by(ann.0, ann.1);
    until(&west, read.clone(), 200).expect_body(b"before");
    west.send(put("/docs/k", "").by(ann.0, ann.1)).expect(403);

    // Changes of buckets and identities may be sent to any site.
    west.ok(put("/created-in-west", ""));
    west.ok(put("/created-in-west/k", "west"));
    until(&east, get("/created-in-west/k"), 200).expect_body(b"west");
    west.run("user disable ann");
    until(&east, read.clone(), 403);
    until(&west, read, 403);
    let status = west.run("site status");
    assert!(status.contains("This is site west. The primary is east"), "{status}");
}

#[test]
fn versions_tags_and_deletes_travel_in_both_directions() {
    let (east, west) = pair(&[]);
    let first = east.version_of(put("/docs/k", "east"));
    let parts = west.upload_in_parts(post("/docs/parts?uploads", ""));
    converge(&east, &west, 2);
    east.ok(get("/docs/parts")).expect_body(&parts);
    west.ok(tagging("/docs/k?tagging", "seen"));
    wait_for("the tag", || east.ok(get("/docs/k?tagging")).text().contains("seen").then_some(()));
    west.ok(delete("/docs/k"));
    converge(&east, &west, 3);
    west.ok(delete(&format!("/docs/k?versionId={first}")));
    converge(&east, &west, 2);
    // A resync must not bring the deleted version back.
    east.run("site resync");
    east.drain();
    converge(&east, &west, 2);
}

#[test]
fn concurrent_writes_converge_and_a_legal_hold_beats_a_delete() {
    let (mut east, mut west) = pair(&[]);
    let held = east.version_of(put("/docs/held", "evidence"));
    converge(&east, &west, 1);
    west.kill();
    let loser = east.version_of(put("/docs/k", "east"));
    east.ok(legal_hold("/docs/held?legal-hold", "ON"));
    east.kill();
    west.restart();
    let winner = west.version_of(put("/docs/k", "west"));
    west.ok(delete(&format!("/docs/held?versionId={held}")));
    west.send(put("/needs-the-primary", "")).expect(503);
    east.restart();
    converge(&east, &west, 3);
    for store in [&east, &west] {
        store.ok(get("/docs/k")).expect_body(b"west");
        store.ok(get("/docs/held")).expect_body(b"evidence");
        let conflict = store.json("site conflicts docs")["conflicts"][0].take();
        assert!(
            conflict["winner"]["version_id"] == winner && conflict["winner"]["site"] == "west",
            "{conflict}"
        );
        assert!(conflict["loser"]["version_id"] == loser && conflict["key"] == "k", "{conflict}");
    }
}

#[test]
fn bucket_modes_decide_where_requests_are_served() {
    let (mut east, west) = pair(&[]);
    let served_by = |request| west.ok(request).must("x-stria-served-by").to_owned();
    assert_eq!(served_by(put("/docs/k", "")), "west");
    assert_eq!(served_by(put("/docs/lock", "").with("if-none-match", "*")), "east");
    west.send(put("/docs/lock", "").with("if-none-match", "*")).expect(412);
    assert_eq!(served_by(get("/docs/lock").with("x-stria-consistency", "strong")), "east");
    set_mode(&east, &west, "docs", "home");
    assert_eq!(served_by(put("/docs/k", body(3 << 20, 1)).payload(Payload::Chunks)), "east");
    let summed = Payload::UnsignedChunksTrailer(Algorithm::Crc32c);
    assert_eq!(served_by(put("/docs/summed", body(100_000, 1)).payload(summed)), "east");
    assert_eq!(east.ok(head("/docs/summed")).header("content-encoding"), None);
    converge(&east, &west, 4);

    east.ok(put("/resident", ""));
    let ann = east.new_key("user add ann --can read:docs");
    set_mode(&east, &west, "resident", "local");
    assert_eq!(served_by(put("/resident/k", "stays")), "east");
    west.ok(get("/resident/k")).expect_body(b"stays");
    west.send(get("/resident/k").by(ann.0, ann.1)).expect_error(403, "AccessDenied");
    east.drain();
    east.kill();
    west.send(get("/resident/k")).expect(503);
    west.send(put("/docs/k", "")).expect(503);
    west.ok(get("/docs/k")).expect_body(&body(3 << 20, 1));
}

#[test]
fn a_key_that_has_not_arrived_is_fetched_from_a_peer() {
    // The primary's versions are refused because of its clock, so they never arrive.
    let (east, west) =
        (site("east", &["--clock-offset-ms", "300000"]), site("west", &["--proxy-misses", "true"]));
    east.run(&add_west(&west));
    east.ok(put("/docs", ""));
    east.ok(put("/docs/k", "east"));
    assert_eq!(until(&west, get("/docs/k"), 200).expect_body(b"east").must("x-stria-served-by"), "east");
    west.send(get("/docs/missing")).expect_error(404, "NoSuchKey");
    until(&west, get("/-/health?max-lag=1"), 503);
    west.ok(get("/-/health"));
}

#[test]
fn a_bucket_is_deleted_only_if_it_is_empty_at_every_site() {
    let (east, west) = pair(&["--clock-offset-ms", "300000"]);
    west.ok(put("/docs/unsent", ""));
    east.send(delete("/docs")).expect_error(409, "BucketNotEmpty");
    east.ok(put("/empty", ""));
    until(&west, head("/empty"), 200);
    west.ok(delete("/empty"));
    east.send(head("/empty")).expect(404);
    west.send(head("/empty")).expect(404);
}

#[test]
fn a_read_only_site_serves_replicas_and_refuses_writes() {
    let (east, west) = (site("east", &[]), site("west", &[]));
    east.run(&format!("{} --read-only", add_west(&west)));
    east.ok(put("/docs", ""));
    east.ok(put("/docs/k", "east"));
    until(&west, get("/docs/k"), 200).expect_body(b"east");
    for request in [put("/docs/k", ""), delete("/docs/k"), tagging("/docs/k?tagging", "x")] {
        west.send(request).expect_error(403, "SiteReadOnly");
    }
}

#[test]
fn writes_from_a_clock_that_is_ahead_stay_pending() {
    let (east, west) = pair(&["--clock-offset-ms", "300000"]);
    west.ok(put("/docs/k", "from the future"));
    wait_for("the skew", || west.run("site status").contains("skewed").then_some(()));
    wait_for("a refusal", || west.json("queue list")["queues"][0]["last_error"].is_string().then_some(()));
    assert_eq!((west.queued("failed"), east.versions("docs").len()), (0, 0));
}

#[test]
fn a_planned_failover_moves_the_home_of_buckets_without_loss() {
    let (mut east, west) = pair(&[]);
    set_mode(&east, &west, "docs", "home");
    (0..50).for_each(|key| drop(east.ok(put(&format!("/docs/{key}"), body(100_000, key)))));
    west.run("site promote");
    assert_eq!(west.versions("docs").len(), 50);
    east.kill();
    west.ok(put("/docs/later", ""));
    west.ok(put("/created-later", ""));
    east.restart();
    until(&east, head("/created-later"), 200);
    east.run("site promote");
    assert_eq!((east.versions("docs").len(), &east.json("site status")["primary"]), (51, &"east".into()));
}

#[test]
fn after_a_forced_failover_the_old_primary_steps_down_and_merges() {
    let (mut east, mut west) = pair(&[]);
    west.kill();
    east.ok(put("/docs/unsent", ""));
    east.ok(put("/unseen", ""));
    east.ok(put("/unseen/k", "kept"));
    east.kill();
    west.restart();
    west.try_run(ROOT, "site promote").unwrap_err();
    west.run("site promote --force");
    west.ok(put("/created-later", ""));
    west.ok(put("/docs/later", ""));
    east.restart();
    until(&east, head("/created-later"), 200);
    assert_eq!(east.json("site status")["primary"], "west");
    converge(&east, &west, 2);
    east.ok(get("/unseen/k")).expect_body(b"kept");
}

#[test]
fn a_removed_site_can_no_longer_write() {
    let (mut east, mut west) = pair(&[]);
    east.kill();
    west.ok(put("/docs/unsent", ""));
    west.kill();
    east.restart();
    east.run("site remove west");
    west.restart();
    wait_for("a refusal or an empty queue", || {
        let queue = west.json("queue list")["queues"][0].take();
        (queue["last_error"].is_string() || queue["pending"].as_u64().unwrap_or(0) == 0).then_some(())
    });
    assert!(east.versions("docs").is_empty());
    east.ok(put("/docs/k", ""));
    assert_eq!(east.queued("pending"), 0);
}
