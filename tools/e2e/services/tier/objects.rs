//! The behavior of tiered and archived objects on one server, with a second one as the tier.

use stria_harness::{
    server::{self, Server, require_mount_namespace},
    store::{ROOT, Store, document, enable_versioning, tagging},
    tier::{Port, in_class, restore},
    webhook::{Webhook, notification},
    *,
};

use super::{MIB, text};

/// Starts a store with the bucket `hot` in one PG, and the tier of `classes`.
fn start(flags: &[&str], classes: &[&str]) -> (Store, Port, Store) {
    let (store, tier) =
        (Store::start(&[&["--bucket-pgs", "1", "--tier-grace", "1s"], flags].concat()), Store::start(&[]));
    let port = Port(store.ports.s3);
    store.ok(put("/hot", ""));
    tier.ok(put("/cold", ""));
    port.set_tier(Port(tier.ports.s3), classes);
    (store, port, tier)
}

/// The local bytes of all buckets, as quotas count them. Each host reports them.
fn local_bytes(store: &Store) -> u64 {
    let hosts = store.setup.hosts().len() as u64;
    stria_harness::server::metric(&store.setup, "stria_bucket_bytes", "").div_ceil(hosts)
}

#[test]
fn transitioned_objects_read_through_and_their_segments_are_collected() {
    let (mut store, port, tier) = start(&[], &["STANDARD_IA"]);
    let objects = [
        ("/hot/small", text(900, 1)),
        ("/hot/text", text(3 * MIB + 1, 2)),
        ("/hot/sealed", text(2 * MIB, 3)),
    ];
    for (target, content) in &objects {
        let request = put(target, content.clone()).payload(Payload::Unsigned);
        store.ok(if target.ends_with("sealed") {
            request.with("x-amz-server-side-encryption", "AES256")
        } else {
            request
        });
    }
    let parts =
        store.upload_in_parts(post("/hot/parts?uploads", "").with("x-amz-server-side-encryption", "AES256"));
    let objects = [&objects[..], &[("/hot/parts", parts)]].concat();
    wait_for("local bytes", || (local_bytes(&store) > 10 * MIB as u64).then_some(()));
    let rule = "<Rule><Status>Enabled</Status><Filter><ObjectSizeGreaterThan>1</ObjectSizeGreaterThan></Filter>\
        <Transition><Date>2020-01-01T00:00:00Z</Date><StorageClass>STANDARD_IA</StorageClass></Transition></Rule>";
    store.ok(document("/hot?lifecycle", &format!("<LifecycleConfiguration>{rule}</LifecycleConfiguration>")));
    store.run("tier run hot");
    assert_eq!(port.tiered("objects"), 4);
    assert!(
        port.tiered("stored_bytes") < port.tiered("live_bytes") - 2 * MIB as u64,
        "the text is compressed"
    );
    wait_for("freed space", || (local_bytes(&store) == 0).then_some(()));

    // The pointer follows its row through changes of metadata and into a version row.
    store.ok(delete("/hot?lifecycle"));
    store.ok(tagging("/hot/small?tagging", "cold"));
    store.ok(enable_versioning("hot"));
    let newer = store.version_of(put("/hot/text", "newer"));
    store.restart();
    port.run_pass("hot");
    objects
        .iter()
        .for_each(|(target, content)| port.expect_content(&format!("{target}?versionId=null"), content));
    store.ok(put("/hot/copy", "").with("x-amz-copy-source", "/hot/sealed"));
    assert!(store.try_run(ROOT, "tier remove STANDARD_IA").expect_err("in use").contains("still has"));
    assert!(store.try_run(ROOT, "tier add STANDARD_IA --remote far --bucket cold").is_err());
    assert!(store.try_run(ROOT, "remote remove far --force --yes").is_err());

    // Only a small part of the segments stays live, and is rewritten.
    ["parts", "sealed"].iter().for_each(|key| drop(store.ok(delete(&format!("/hot/{key}?versionId=null")))));
    wait_for("compaction", || (port.tiered("stored_bytes") < MIB as u64).then_some(()));
    port.expect_content("/hot/text?versionId=null", &objects[1].1);
    let copy = store.ok(get("/hot/copy")).expect_body(&objects[2].1).must("x-amz-version-id").to_owned();
    for (key, version) in [("small", "null"), ("text", "null"), ("text", &newer), ("copy", &copy)] {
        store.ok(delete(&format!("/hot/{key}?versionId={version}")));
    }
    store.ok(delete("/hot"));
    wait_for("an empty tier", || (port.tiered("segments") == 0).then_some(()));
    assert_eq!(Port(tier.ports.s3).cold_keys(), [""; 0]);
    store.run("tier remove STANDARD_IA");
    store.run("remote remove far");
}

#[test]
fn a_copy_onto_itself_stays_in_the_tier_unless_its_class_changes() {
    let (store, port, tier) = start(&[], &["STANDARD_IA"]);
    let content = text(900, 1);
    let copy = |class: &str| {
        let request = put("/hot/k", "").with("x-amz-copy-source", "/hot/k");
        store.ok(request.with("x-amz-metadata-directive", "REPLACE").with("x-amz-storage-class", class));
    };
    store.ok(put("/hot/k", content.clone()).with("x-amz-storage-class", "STANDARD_IA"));
    store.run("tier run hot");
    assert_eq!(port.tiered("objects"), 1);
    let segments = Port(tier.ports.s3).cold_keys();
    copy("STANDARD_IA");
    store.run("tier run hot");
    assert_eq!(Port(tier.ports.s3).cold_keys(), segments, "nothing is uploaded again");
    store.ok(get("/hot/k")).expect_body(&content);

    copy("STANDARD");
    wait_for("an empty tier", || {
        port.run_pass("hot");
        (port.tiered("objects") == 0).then_some(())
    });
    store.ok(get("/hot/k")).expect_body(&content);
}

#[test]
fn an_archived_copy_onto_itself_keeps_its_segment_but_not_its_restore() {
    let (store, port, tier) = start(&[], &["GLACIER"]);
    let content = text(900, 1);
    let restore_and_read = || {
        store.send(restore("/hot/k", 1)).expect(202);
        wait_for("the restore", || port.is_restored("/hot/k").then_some(()));
        port.expect_content("/hot/k", &content);
    };
    store.ok(in_class("GLACIER", put("/hot/k", content.clone())));
    store.run("tier run hot");
    assert_eq!(port.tiered("objects"), 1);
    let segments = Port(tier.ports.s3).cold_keys();
    restore_and_read();

    let copy = put("/hot/k", "").with("x-amz-copy-source", "/hot/k");
    store.ok(in_class("GLACIER", copy.with("x-amz-metadata-directive", "REPLACE")));
    store.send(get("/hot/k")).expect_error(403, "InvalidObjectState");
    store.run("tier run hot");
    assert_eq!(Port(tier.ports.s3).cold_keys(), segments, "nothing is uploaded again");
    wait_for("freed space", || (local_bytes(&store) == 0).then_some(()));
    restore_and_read();
}

/// With this much memory, the frames after the first request and the second part are prefetched.
#[test]
fn prefetched_frames_and_parts_are_returned_in_order() {
    let (store, port, _tier) = start(&["--memory", "4G"], &["STANDARD_IA"]);
    let content = text(13 * MIB + 1, 1);
    store.ok(in_class("STANDARD_IA", put("/hot/whole", content.clone())));
    let create = post("/hot/parts?uploads", "").with("x-amz-server-side-encryption", "AES256");
    let parts = store.upload_in_parts(in_class("STANDARD_IA", create));
    port.run_pass("hot");
    wait_for("the transitions", || (port.tiered("objects") == 2).then_some(()));
    // In the second round, some frames are cached.
    for _ in 0..2 {
        port.expect_content("/hot/whole", &content);
        port.expect_content("/hot/parts", &parts);
    }
}

#[test]
fn archived_object_is_readable_only_while_it_is_restored() {
    let (store, port, mut tier) = start(&["--lifecycle-day-seconds", "1"], &["GLACIER"]);
    let (hook, content) = (Webhook::start(), body(MIB + 5, 1));
    store.run(&format!("remote add hook {}", hook.url));
    store.ok(notification("hot", &[("hook", "<Event>s3:ObjectRestore:*</Event>")]));
    store.ok(in_class("GLACIER", put("/hot/k", content.clone())));
    store.ok(put("/hot/standard", "text"));
    port.run_pass("hot");
    store.send(restore("/hot/standard", 1)).expect_error(403, "InvalidObjectState");
    store.send(restore("/hot/k", 0)).expect_error(400, "InvalidArgument");
    store.send(get("/hot/k")).expect_error(403, "InvalidObjectState");
    store
        .send(put("/hot/copy", "").with("x-amz-copy-source", "/hot/k"))
        .expect_error(403, "InvalidObjectState");

    tier.kill();
    store.send(restore("/hot/k", 1000)).expect(202);
    store.send(restore("/hot/k", 1000)).expect_error(409, "RestoreAlreadyInProgress");
    assert_eq!(store.ok(head("/hot/k")).must("x-amz-restore"), r#"ongoing-request="true""#);
    let listed = |query: &str, element| {
        let list = get(&format!("/hot?{query}")).with("x-amz-optional-object-attributes", "RestoreStatus");
        elements(&store.ok(list).text(), element)
    };
    for query in ["prefix=", "list-type=2", "versions"] {
        assert_eq!(listed(query, "RestoreStatus"), ["<IsRestoreInProgress>true</IsRestoreInProgress>"]);
    }
    assert_eq!(store.ok(get("/hot")).element("RestoreStatus"), None);
    store.send(get("/hot").with("x-amz-optional-object-attributes", "Size")).expect(400);
    store.send(get("/hot/k")).expect_error(403, "InvalidObjectState");
    assert_eq!(store.json("queue list")["queues"][0]["kind"], "tier");
    tier.restart();
    wait_for("the restore", || port.is_restored("/hot/k").then_some(()));
    tier.kill();
    port.expect_content("/hot/k", &content);
    assert_eq!(listed("list-type=2", "RestoreExpiryDate").len(), 1);

    tier.restart();
    store.send(restore("/hot/k", 1)).expect(200);
    let events = [(); 4].map(|()| hook.next().summary().replace("ObjectRestore:", ""));
    assert_eq!(events, ["Post k", "Completed k", "Post k", "Delete k"]);
    store.send(get("/hot/k")).expect_error(403, "InvalidObjectState");
    wait_for("freed space", || (local_bytes(&store) == 4).then_some(()));

    // A class without a tier behaves alike.
    store.ok(in_class("DEEP_ARCHIVE", put("/hot/deep", "deep")));
    store.send(get("/hot/deep")).expect_error(403, "InvalidObjectState");
    store.send(restore("/hot/deep", 1000)).expect(202);
    wait_for("the restore", || port.is_restored("/hot/deep").then_some(()));
    store.ok(get("/hot/deep")).expect_body(b"deep");
}

#[test]
fn restored_copy_expires_in_a_snapshot_too() {
    let (store, port, _tier) = start(&["--lifecycle-day-seconds", "1"], &["GLACIER"]);
    let content = body(MIB + 5, 1);
    store.ok(in_class("GLACIER", put("/hot/k", content.clone())));
    port.run_pass("hot");
    store.send(restore("/hot/k", 3)).expect(202);
    wait_for("the local copy", || (local_bytes(&store) > 0).then_some(()));
    store.run("snapshot create hot one");
    assert_eq!(store.json("undo hot --snapshot one")["archived"], 1);
    store.ok(delete("/hot/k"));
    wait_for("freed space", || (local_bytes(&store) == 0).then_some(()));
    port.expect_content("/hot--one-s3alias/k", &content);
}

#[test]
fn archived_version_is_reverted_only_after_a_restore_and_its_copy_is_readable() {
    let (store, port, _tier) = start(&[], &["GLACIER"]);
    store.ok(enable_versioning("hot"));
    let whole = body(70_000, 1);
    store.ok(in_class("GLACIER", put("/hot/whole", whole.clone())));
    let parts = store.upload_in_parts(post("/hot/parts?uploads", "").with("x-amz-storage-class", "GLACIER"));
    port.run_pass("hot");
    for (path, content) in [("/hot/whole", whole), ("/hot/parts", parts)] {
        let version = store.version_of(head(path));
        let revert = || post(&format!("/-/v1/revert{path}?versionId={version}"), "");
        store.ok(put(path, "new"));
        assert!(store.send(revert()).expect(403).text().contains("InvalidObjectState"));
        store.ok(post(
            &format!("{path}?restore&versionId={version}"),
            "<RestoreRequest><Days>1</Days></RestoreRequest>",
        ));
        wait_for("the restore", || port.is_restored(&format!("{path}?versionId={version}")).then_some(()));
        store.ok(revert());
        port.expect_content(path, &content);
    }
}

#[test]
fn faulty_tier_affects_only_its_objects_and_never_their_bytes() {
    let (store, port, mut tier) = start(&[], &["GLACIER_IR", "GLACIER"]);
    for (key, class) in
        [("popular", "GLACIER_IR"), ("rare", "GLACIER_IR"), ("archived", "GLACIER"), ("local", "STANDARD")]
    {
        store.ok(in_class(class, put(&format!("/hot/{key}"), body(50_000, 1))));
    }
    port.run_pass("hot");
    wait_for("freed space", || (local_bytes(&store) == 50_000).then_some(()));
    (0..3).for_each(|_| drop(store.ok(get("/hot/popular"))));
    wait_for("a local copy", || (local_bytes(&store) == 100_000).then_some(()));

    for key in Port(tier.ports.s3).cold_keys().iter().filter(|key| key.ends_with(".seg")) {
        let mut segment = tier.ok(get(&format!("/cold/{key}"))).body;
        segment.iter_mut().step_by(40_000).for_each(|byte| *byte ^= 1);
        tier.ok(put(&format!("/cold/{key}"), segment));
    }
    store.send(get("/hot/rare")).expect_error(500, "InternalError");
    store.send(restore("/hot/archived", 1)).expect(202);
    wait_for("a failed restore", || (store.queued("failed") == 1).then_some(()));
    assert_eq!(store.ok(head("/hot/archived")).header("x-amz-restore"), None);

    tier.kill();
    store.send(get("/hot/rare")).expect_error(503, "ServiceUnavailable");
    assert_eq!(store.ok(head("/hot/rare")).must("x-amz-storage-class"), "GLACIER_IR");
    store.ok(in_class("GLACIER_IR", put("/hot/new", body(50_000, 1))));
    assert!(store.try_run(ROOT, "tier run hot").expect_err("it is down").contains("the tier of GLACIER"));
    ["popular", "local", "new"]
        .iter()
        .for_each(|key| port.expect_content(&format!("/hot/{key}"), &body(50_000, 1)));
}

#[test]
fn a_pass_finds_a_lost_segment_before_any_read_does() {
    let (mut store, port, tier) = start(&[], &["GLACIER_IR"]);
    store.ok(in_class("GLACIER_IR", put("/hot/k", body(50_000, 1))));
    port.run_pass("hot");
    let key = Port(tier.ports.s3).cold_keys().into_iter().find(|key| key.ends_with(".seg")).unwrap();
    let segment = tier.ok(get(&format!("/cold/{key}"))).body;
    tier.ok(put(&format!("/cold/{key}"), &segment[..segment.len() - 1]));
    wait_for("the finding", || (port.tiered("missing_segments") == 1).then_some(()));
    assert!(server::metric(&store.setup, "stria_tier_missing_segments_total", "") > 0);
    assert!(store.try_run(ROOT, "tier run hot").expect_err("a segment is lost").contains("lacks segment"));
    store.run("remote pause far");
    store.restart();
    assert!(store.run("tier list").contains("1 segment is MISSING"));
    let status =
        || String::from_utf8(store.command(ROOT, "status").output().expect("it runs").stdout).unwrap();
    let is_reported = |text: &String| {
        text.contains("health: degraded")
            && text.contains("1 segment is missing or corrupt in the tier of GLACIER_IR")
    };
    wait_for("the loss in the status", || Some(status()).filter(is_reported));

    tier.ok(put(&format!("/cold/{key}"), segment));
    store.run("remote resume far");
    store.run("tier run hot");
    assert_eq!(Port(store.ports.s3).tiered("missing_segments"), 0);
    wait_for("the next count", || (!status().contains("corrupt in the tier")).then_some(()));
}

#[test]
fn a_local_copy_is_uploaded_again_if_its_segment_is_lost() {
    let (store, port, tier) = start(&["--lifecycle-day-seconds", "2"], &["GLACIER"]);
    store.ok(in_class("GLACIER", put("/hot/k", body(50_000, 1))));
    port.run_pass("hot");
    wait_for("freed space", || (local_bytes(&store) == 0).then_some(()));
    let restore_for = |days| {
        store.ok(restore("/hot/k", days));
        wait_for("the restore", || (store.send(get("/hot/k")).status == 200).then_some(()));
    };
    restore_for(1000);
    for key in Port(tier.ports.s3).cold_keys().iter().filter(|key| key.ends_with(".seg")) {
        tier.ok(delete(&format!("/cold/{key}")));
    }
    store.ok(restore("/hot/k", 1));
    wait_for("the eviction", || (local_bytes(&store) == 0).then_some(()));
    restore_for(1000);
    port.expect_content("/hot/k", &body(50_000, 1));
    assert_eq!(port.tiered("missing_segments"), 0);
}

#[test]
fn a_corrupt_segment_is_found_by_verification_and_reported_until_it_is_replaced() {
    let (store, port, tier) = start(&[], &["GLACIER_IR"]);
    store.ok(in_class("GLACIER_IR", put("/hot/k", body(50_000, 1))));
    let moving = store.json("tier run hot --verify");
    let key = Port(tier.ports.s3).cold_keys().into_iter().find(|key| key.ends_with(".seg")).unwrap();
    let segment = tier.ok(get(&format!("/cold/{key}"))).body;
    assert_eq!(moving["verified_bytes"], segment.len(), "a pass verifies what it has moved");
    assert_eq!(store.json("tier run hot --verify")["verified_bytes"], segment.len());

    let mut corrupt = segment.clone();
    corrupt[segment.len() / 2] ^= 1;
    tier.ok(put(&format!("/cold/{key}"), corrupt));
    for line in ["tier run hot --verify", "tier run hot"] {
        assert!(store.try_run(ROOT, line).expect_err("a segment is corrupt").contains("corrupted"));
        assert_eq!(port.tiered("missing_segments"), 1);
    }
    assert!(server::metric(&store.setup, "stria_tier_missing_segments_total", "") > 0);

    tier.ok(put(&format!("/cold/{key}"), segment));
    store.run("tier run hot");
    assert_eq!(port.tiered("missing_segments"), 0);
    store.run("remote pause far");
    assert!(store.try_run(ROOT, "tier run hot --verify").expect_err("it is paused").contains("not verified"));
}

#[test]
fn replica_of_a_tiered_version_gets_its_bytes() {
    let (store, port, mut tier) = start(&[], &["STANDARD_IA"]);
    store.ok(enable_versioning("hot"));
    store.create_versioned("copy");
    let content =
        store.upload_in_parts(post("/hot/k?uploads", "").with("x-amz-storage-class", "STANDARD_IA"));
    port.run_pass("hot");
    let rule = "<Rule><Status>Enabled</Status><Prefix></Prefix><Destination><Bucket>arn:aws:s3:::copy</Bucket>\
        <StorageClass>STANDARD</StorageClass></Destination></Rule>";
    store.ok(document("/hot?replication", &format!("<ReplicationConfiguration><Role>arn:aws:iam::111122223333:role/r</Role>{rule}</ReplicationConfiguration>")));
    store.run("bucket replication resync hot");
    store.drain();
    tier.kill();
    port.expect_content("/copy/k", &content);
}

#[test]
fn ledger_archives_its_values_and_proves_them_without_the_tier() {
    let (store, port, mut tier) = start(&["--lifecycle-day-seconds", "1"], &["GLACIER_IR"]);
    store.run("ledger add books --archive GLACIER_IR --after 1d");
    ["first", "second"].iter().for_each(|value| drop(store.ok(put("/-/ledger/books/k", *value))));
    let checkpoint = store.ok(get("/-/ledger/books/checkpoint")).body;
    wait_for("archival", || (port.tiered("objects") == 2).then_some(()));
    store.ok(get("/-/ledger/books/k?index=0")).expect_body(b"first");
    let cold = Port(tier.ports.s3);
    let index = wait_for("an index", || cold.cold_keys().into_iter().find(|key| key.ends_with(".json")));
    assert!(cold.ok(get(&format!("/cold/{index}"))).text().contains(r#""books""#));
    cold.ok(head(&format!("/cold/{}", index.replace(".json", ".seg"))));
    let refusal =
        store.try_run(ROOT, "tier add GLACIER_IR --remote far --bucket cold --gzip 10").unwrap_err();
    assert!(refusal.contains('9'), "{refusal}");
    tier.kill();
    store.send(get("/-/ledger/books/k")).expect(503);
    store.ok(get("/-/ledger/books/verify/k"));
    store.ok(get("/-/ledger/books/checkpoint")).expect_body(&checkpoint);
}

#[test]
fn restored_backup_reads_the_tier_and_never_changes_it() {
    let (store, port, tier) = start(&[], &["GLACIER_IR"]);
    store.ok(in_class("GLACIER_IR", put("/hot/k", body(50_000, 1))));
    port.run_pass("hot");
    let (repository, segments) = (store.folder.path().join("backups"), Port(tier.ports.s3).cold_keys());
    store.run(&format!("backup add {} --tier-pointers", repository.display()));
    let keys = format!("--encryption-keys={}", store.setup.drive(0).join("encryption.keys").display());
    let copy = Store::start(&["--tier-grace", "1s", &keys]);
    copy.run(&format!("restore {}", repository.display()));
    let copy_port = Port(copy.ports.s3);
    copy_port.expect_content("/hot/k", &body(50_000, 1));

    copy.ok(delete("/hot/k"));
    copy.ok(in_class("GLACIER_IR", put("/hot/other", "other")));
    copy_port.run_pass("hot");
    std::thread::sleep(std::time::Duration::from_secs(1));
    copy_port.run_pass("hot");
    assert_eq!(Port(tier.ports.s3).cold_keys(), segments);

    copy.run("remote resume far");
    for _ in 0..3 {
        assert!(copy.try_run(ROOT, "tier run hot").unwrap_err().contains("another store owns it"));
        std::thread::sleep(std::time::Duration::from_millis(600));
    }
    assert_eq!(Port(tier.ports.s3).cold_keys(), segments);
    assert!(copy.try_run(ROOT, "tier take-over GLACIER_IR").unwrap_err().contains("with --force"));

    copy.run("tier take-over GLACIER_IR --force");
    copy.run("tier run hot");
    assert!(Port(tier.ports.s3).cold_keys().iter().all(|key| !segments.contains(key)));
    store.ok(in_class("GLACIER_IR", put("/hot/later", "later")));
    store.ok(delete("/hot/k"));
    assert!(store.try_run(ROOT, "tier run hot").unwrap_err().contains("another store owns it"));
}

#[test]
fn the_remote_of_a_tier_cannot_be_pointed_at_another_bucket() {
    let (store, port, tier) = start(&[], &["GLACIER_IR"]);
    store.ok(in_class("GLACIER_IR", put("/hot/k", body(50_000, 1))));
    port.run_pass("hot");
    let other = Store::start(&[]);
    other.ok(put("/cold", ""));
    let add = |to: &Store| {
        format!(
            "remote add far s3+{} --remote-access-key {} --remote-secret-key {}",
            to.url(),
            ROOT.0,
            ROOT.1
        )
    };
    let refusal = store.try_run(ROOT, &add(&other)).unwrap_err();
    assert!(refusal.contains("do not lead to the tier of GLACIER_IR"), "{refusal}");
    store.run(&add(&tier));
    port.expect_content("/hot/k", &body(50_000, 1));
}

#[test]
#[ignore = "needs a mount namespace (root)"]
fn copies_of_objects_that_are_read_often_leave_the_space_to_writes() {
    require_mount_namespace();
    let folder = tempfile::tempdir().expect("a directory");
    let mount = r#"mount -t tmpfs -o size=160m tmpfs "$0" && exec "$@""#;
    let through = ["unshare", "--mount", "sh", "-c", mount, folder.path().to_str().expect("UTF-8")];
    let flags = ["--cores", "1", "--bucket-pgs", "1"];
    let server = Server::start_through(&through, &folder.path().join("data"), &flags);
    let (port, tier) = (Port(server.ports.s3), Store::start(&[]));
    port.ok(put("/hot", ""));
    tier.ok(put("/cold", ""));
    port.set_tier(Port(tier.ports.s3), &["GLACIER_IR"]);
    // The volume takes about 22 of these.
    let content = vec![7; 4 * MIB];
    for key in 0..24 {
        port.ok(in_class("GLACIER_IR", put(&format!("/hot/{key}"), content.clone())));
        if key % 8 == 7 {
            port.run_pass("hot");
        }
    }
    (0..72).for_each(|nth| drop(port.ok(get(&format!("/hot/{}", nth / 3)))));
    assert!(server::metric(server.setup(), "stria_bucket_bytes", "") > 8 * MIB as u64, "there are copies");
    for key in 0..18 {
        let write = put(&format!("/hot/new-{key}"), content.clone()).payload(Payload::Unsigned);
        wait_for("space", || (write.clone().send_to(port.0).status == 200).then_some(()));
    }
    port.expect_content("/hot/0", &content);
}

#[test]
fn only_the_operator_manages_tiers_and_their_remotes() {
    let (store, _, _tier) = start(&[], &["GLACIER"]);
    store.run("user add admin");
    store.run("policy attach AdministratorAccess --user admin");
    let admin = store.new_key("key add --user admin");
    store.try_run(admin, "remote list").expect("it manages remotes");
    for line in [
        "tier list",
        "tier run hot",
        "remote pause far",
        "remote add far s3+https://example.com --remote-access-key a --remote-secret-key b",
    ] {
        assert!(store.try_run(admin, line).expect_err(line).contains("Only the operator"), "{line}");
    }
    let error = |line| store.try_run(ROOT, line).expect_err(line);
    assert!(error("tier add STANDARD --remote far --bucket cold").contains("other than STANDARD"));
    assert!(error("tier add glacier-ir --remote far --bucket cold").contains("Unknown storage class"));
    assert!(error("tier add ONEZONE_IA --remote far --bucket missing").contains("NoSuchBucket"));
}

#[test]
fn a_bucket_whose_lifecycle_rules_endanger_segments_is_refused_as_a_tier() {
    let (store, _, tier) = start(&[], &[]);
    tier.ok(enable_versioning("cold"));
    let add = "tier add GLACIER_IR --remote far --bucket cold --prefix ours";
    let add_under = |prefix: &str, action: &str| {
        let filter = format!("<Filter><Prefix>{prefix}</Prefix></Filter>");
        let rule = format!("<Rule><ID>old</ID><Status>Enabled</Status>{filter}{action}</Rule>");
        let xml = format!("<LifecycleConfiguration>{rule}</LifecycleConfiguration>");
        tier.ok(document("/cold?lifecycle", &xml));
        store.try_run(ROOT, add)
    };
    let expire = "<Expiration><Days>30</Days></Expiration>";
    let archive = "<Transition><Days>30</Days><StorageClass>GLACIER</StorageClass></Transition>";
    for (prefix, action) in [("", expire), ("ours/", archive)] {
        let error = add_under(prefix, action).expect_err(action);
        assert!(error.contains("Lifecycle rule 'old' of bucket cold"), "{error}");
    }
    let noncurrent =
        "<NoncurrentVersionExpiration><NoncurrentDays>1</NoncurrentDays></NoncurrentVersionExpiration>";
    add_under("", noncurrent).expect("segments in use are current");
    add_under("theirs/", expire).expect("the rule covers other keys");
    let stderr = store.command(ROOT, add).output().expect("it runs").stderr;
    assert!(String::from_utf8_lossy(&stderr).contains("warning: bucket cold has versioning"));

    // Credentials that may only use objects still suffice.
    let key = stria_harness::iam::user(&|request| tier.send(request), "mover", r#"["s3:*Object"]"#);
    store.run(&format!(
        "remote add far s3+{} --remote-access-key {} --remote-secret-key {}",
        tier.url(),
        key.0,
        key.1
    ));
    add_under("theirs/", expire).expect("the settings need not be readable");
    assert!(store.json(add)["warnings"].to_string().contains("cannot check the lifecycle"));
}

#[test]
fn a_tier_that_refuses_every_other_request_fails_no_pass_and_no_read() {
    use std::{
        io::{BufRead, BufReader, Write, copy},
        net::{Shutdown, TcpListener, TcpStream},
        thread,
    };
    let (store, tier) = (Store::start(&[]), Store::start(&[]));
    tier.ok(put("/cold", ""));
    let (listener, target) = (TcpListener::bind("127.0.0.1:0").expect("a port"), tier.ports.s3);
    let proxy = Port(listener.local_addr().expect("bound").port());
    // Each connection carries one request.
    thread::spawn(move || {
        for (nth, client) in listener.incoming().flatten().take(1000).enumerate() {
            let mut reader = BufReader::new(client.try_clone().expect("a socket"));
            let lines = (&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
            let head = String::from_iter(lines.map(|line| line + "\r\n"));
            match nth % 4 {
                0 => drop(
                    (&client).write_all(b"HTTP/1.1 503 X\r\nconnection: close\r\ncontent-length: 0\r\n\r\n"),
                ),
                2 => {}
                _ => {
                    let mut server = TcpStream::connect(("127.0.0.1", target)).expect("the tier listens");
                    write!(server, "{head}connection: close\r\n\r\n").expect("sent");
                    let mut upstream = server.try_clone().expect("a socket");
                    thread::spawn(move || copy(&mut reader, &mut upstream));
                    let _ = copy(&mut server, &mut &client);
                }
            }
            let _ = client.shutdown(Shutdown::Both);
        }
    });
    let port = Port(store.ports.s3);
    port.set_tier(proxy, &["GLACIER_IR"]);
    store.ok(put("/hot", ""));
    store.ok(in_class("GLACIER_IR", put("/hot/k", body(50_000, 1))));
    port.run_pass("hot");
    assert_eq!(port.tiered("objects"), 1);
    port.expect_content("/hot/k", &body(50_000, 1));
}

#[test]
#[ignore = "slow: load"]
fn parts_of_a_segment_that_are_uploaded_concurrently_keep_their_order() {
    // Each of two cores has the memory for two parts in the background, and the segment has five.
    let (store, port, _tier) = start(&["--memory=1536M"], &["STANDARD_IA"]);
    let content = body(33 * MIB, 1);
    let request = put("/hot/large", content.clone()).with("x-amz-server-side-encryption", "AES256");
    store.ok(in_class("STANDARD_IA", request));
    port.run_pass("hot");
    assert_eq!(port.tiered("objects"), 1);
    port.expect_content("/hot/large", &content);
}
