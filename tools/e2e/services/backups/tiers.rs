//! Backups of objects in cold tiers: with their data, and with only their pointers.

use super::*;

/// Starts a store, and another one that is the tier of `class`.
fn with_tier(class: &str) -> (Store, Store) {
    let store = Store::start(&["--pg-count=8", "--bucket-pgs=1"]);
    let tier = Store::start_in(server::Topology::Drive, &["--pg-count=8"]);
    tier.ok(put("/cold", ""));
    store.run(&format!(
        "remote add far s3+{} --remote-access-key {} --remote-secret-key {}",
        tier.url(),
        ROOT.0,
        ROOT.1
    ));
    store.run(&format!("tier add {class} --remote far --bucket cold"));
    (store, tier)
}

fn cold(request: Request) -> Request {
    request.with("x-amz-storage-class", "STANDARD_IA")
}

#[test]
fn a_backup_holds_tiered_objects_and_is_restored_without_the_tier() {
    let (store, tier) = with_tier("STANDARD_IA");
    let create = &format!("backup add {}", repository_of(&store));
    store.create_versioned("docs");
    store.ok(cold(put("/docs/early", content(7))).with("x-amz-server-side-encryption", "AES256"));
    store.run("tier run docs");
    store.run("remote pause far");
    let parts = store.upload_in_parts(cold(post("/docs/parts?uploads", "")));
    run(store.ports.s3, create);
    store.run("remote resume far");
    store.run("tier run docs");
    assert_eq!(store.json("tier list")["tiers"][0]["objects"], 2);
    // Neither the tiered body nor the one that has moved since is read again.
    drop(tier);
    let backup = run(store.ports.s3, create);
    assert!(backup["written_bytes"].as_u64() < Some(20_000) && backup["tier_pointers"] == 0, "{backup}");

    let restored = start_with_keys_of(&store);
    run(restored.ports.s3, &format!("restore {}", repository_of(&store)));
    assert_eq!(restored.versions("docs"), store.versions("docs"));
    let early = restored.ok(get("/docs/early"));
    assert_eq!(early.must("x-amz-storage-class"), "STANDARD_IA");
    early.expect_body(&content(7));
    restored.ok(get("/docs/parts")).expect_body(&parts);
    assert_eq!(restored.json("tier list")["tiers"][0]["segments"], 0);
}

#[test]
fn a_backup_of_pointers_reports_the_segments_that_its_tier_has_lost() {
    let (store, tier) = with_tier("STANDARD_IA");
    let (port, repository) = (store.ports.s3, repository_of(&store));
    store.ok(put("/docs", ""));
    store.ok(cold(put("/docs/k", content(5))));
    store.run("tier run docs");
    assert_eq!(run(port, &format!("backup add {repository} --tier-pointers"))["tier_pointers"], 1);
    let verify = &format!("backup verify {repository} --online");
    run(port, verify);
    expect_message(0, &format!("backup verify {repository}"), 3, "only in tiers");
    expect_message(port, &format!("restore {repository} --bucket docs --into copy"), 3, "only its pointer");

    let keys = elements(&tier.ok(get("/cold")).text(), "Key");
    tier.ok(delete(&format!("/cold/{}", keys.iter().find(|key| key.ends_with(".seg")).unwrap())));
    let lost = "lost 1 object or part of bucket docs";
    expect_message(port, verify, 3, lost);
    expect_message(start_with_keys_of(&store).ports.s3, &format!("restore {repository}"), 3, lost);
}

#[test]
fn a_restore_replaces_a_cached_object_whose_segment_is_lost() {
    let (store, tier) = with_tier("STANDARD_IA");
    let (port, repository) = (store.ports.s3, repository_of(&store));
    store.ok(put("/docs", ""));
    store.ok(cold(put("/docs/k", body(5_000, 1))));
    store.run("tier run docs");
    // Each backup reads the object, so that it is soon in the cache of every core.
    (0..8).for_each(|_| drop(run(port, &format!("backup add {repository} --full"))));
    let keys = elements(&tier.ok(get("/cold")).text(), "Key");
    tier.ok(delete(&format!("/cold/{}", keys.iter().find(|key| key.ends_with(".seg")).unwrap())));
    assert!(store.try_run(ROOT, "tier run docs").is_err());
    run(port, &format!("restore {repository} --bucket docs --overwrite"));
    store.run("tier run docs --verify");
}

#[test]
fn tiered_objects_keep_their_pointers_and_the_tier_is_left_alone() {
    let (store, _tier) = with_tier("STANDARD_IA");
    store.create_versioned("docs");
    let version = store.version_of(cold(put("/docs/whole", content(7))));
    let parts = store.upload_in_parts(cold(post("/docs/parts?uploads", "")));
    store.run("tier run docs");
    let repository = store.folder.path().join("repository");
    assert_eq!(
        run(store.ports.s3, &format!("backup add {} --tier-pointers", repository.display()))["bytes"],
        0
    );

    let keys = save_keys(&store.setup.drive(0), store.folder.path());
    let restored = Store::start(&["--pg-count=8", &keys, "--tier-grace=1s"]);
    run(restored.ports.s3, &format!("restore {}", repository.display()));
    assert_eq!(restored.run("tier list --json"), store.run("tier list --json").replace("open", "paused"));
    restored.ok(get("/docs/whole")).expect_body(&content(7));
    restored.ok(get("/docs/parts")).expect_body(&parts);
    restored.ok(delete(&format!("/docs/whole?versionId={version}")));
    for _ in 0..3 {
        restored.run("tier run docs");
        thread::sleep(std::time::Duration::from_millis(600));
    }
    store.ok(get("/docs/whole")).expect_body(&content(7));
}

/// The objects move to their tier between the scan of their page and the read of their bodies.
#[test]
fn objects_that_move_to_a_tier_during_a_backup_keep_their_segments() {
    let (store, _tier) = with_tier("GLACIER");
    store.run("remote pause far");
    store.create_versioned("docs");
    // These bodies fill the socket, so the server has yet to look up the last object.
    for key in ["/docs/a", "/docs/b", "/docs/c"] {
        store.ok(put(key, body(8 << 20, 1)).payload(Payload::Unsigned));
    }
    store.ok(put("/docs/z", "archived").with("x-amz-storage-class", "GLACIER"));
    let repository = store.folder.path().join("repository");
    let backup = command(
        store.ports.s3,
        ROOT,
        &format!("backup add {} --rate 10M --tier-pointers", repository.display()),
    )
    .spawn()
    .unwrap();
    wait_for("first pack", || repository.join("packs").exists().then_some(()));
    // On a busy machine, the backup would otherwise end before the object has moved.
    stria_harness::signal(backup.id(), "STOP").unwrap();
    let moved = ["remote resume far", "tier run docs"].map(|line| store.try_run(ROOT, line));
    stria_harness::signal(backup.id(), "CONT").unwrap();
    assert!(moved.iter().all(Result::is_ok), "{moved:?}");
    ended(backup.wait_with_output(), 0);

    let restored = start_with_keys_of(&store);
    run(restored.ports.s3, &format!("restore {}", repository.display()));
    let refusal = restored.try_run(ROOT, "tier remove GLACIER").expect_err("the tier has a segment");
    assert!(refusal.contains("segment"), "{refusal}");
}

#[test]
#[ignore = "slow: real timeouts"]
fn an_unfinished_restore_request_can_be_repeated_in_the_restored_store() {
    let (store, tier) = with_tier("GLACIER");
    store.create_versioned("docs");
    store.ok(put("/docs/k", "archived").with("x-amz-storage-class", "GLACIER"));
    store.run("tier run docs");
    drop(tier);
    let request = || post("/docs/k?restore", "<RestoreRequest><Days>1</Days></RestoreRequest>");
    assert_eq!(store.send(request()).status, 202);
    let repository = store.folder.path().join("repository");
    run(store.ports.s3, &format!("backup add {} --tier-pointers", repository.display()));

    let restored = start_with_keys_of(&store);
    expect_message(
        restored.ports.s3,
        &format!("restore {}", repository.display()),
        3,
        "cannot check the tiers",
    );
    assert_eq!(restored.send(request()).status, 202);
}
