//! Two sites: shared buckets and identities, bucket modes, conflicts, clock skew and failover.

use std::{fs, thread, time::Duration};

use stria_harness::{
    iam::iam,
    server::{Topology, metric},
    sites::{add_west, link, pair, set_mode, site, site_in, until},
    store::{ROOT, Store, document, legal_hold, tagging},
    webhook::{ALL_WRITES, Webhook, notification},
    *,
};
use stria_s3::checksum::Algorithm;

use super::{
    kms::under,
    replication::{MARKERS, rule},
};
use crate::s3::signature_v2::signed_v2_for;

/// Waits until both sites list the same `count` versions of `docs`.
#[track_caller]
fn converge(east: &Store, west: &Store, count: usize) {
    wait_for("identical versions", || {
        let versions = east.versions("docs");
        (versions.len() == count && versions == west.versions("docs")).then_some(())
    });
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
    let status = west.run("site list");
    assert!(status.contains("This is site west. The primary is east"), "{status}");
}

#[test]
#[ignore = "slow: starts several sites"]
fn sites_with_several_drives_or_hosts_receive_the_shared_state() {
    let east = site("east", &[]);
    east.ok(put("/docs", ""));
    east.ok(put("/docs/k", "east"));
    for (name, topology) in [("west", Topology::Drives), ("north", Topology::Hosts)] {
        let other = site_in(topology, name, &["--pg-count=8"]);
        link(&east, name, &other);
        until(&other, get("/docs/k"), 200).expect_body(b"east");
        east.run(&format!("site remove {name} --force --yes"));
    }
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
    let deletions = || metric(&east.setup, "stria_events_total", "object_deleted");
    wait_for("the event of the delete marker", || (deletions() == 1).then_some(()));
    west.ok(delete(&format!("/docs/k?versionId={first}")));
    converge(&east, &west, 2);
    // A resync sends both versions again, and must not bring the deleted one back.
    wait_for("the first scan", || (east.json("site list")["sites"][1]["scans"] == 0).then_some(()));
    east.drain();
    let sent = || metric(&east.setup, "stria_outbox_done_total", "west");
    let sent_before = sent();
    east.run("site resync");
    wait_for("the resent versions", || (sent() >= sent_before + 2).then_some(()));
    east.drain();
    converge(&east, &west, 2);
}

#[test]
fn a_replica_keeps_a_built_in_key_that_its_site_does_not_list() {
    let (east, west) = pair(&["--kms-key=finance"]);
    west.ok(under("finance", put("/docs/k", "text")));
    converge(&east, &west, 1);
    let replica = east.ok(get("/docs/k")).expect_body(b"text");
    assert!(replica.must("x-amz-server-side-encryption-aws-kms-key-id").ends_with("/finance"));
    east.send(under("finance", put("/docs/own", ""))).expect_error(400, "KMS.NotFoundException");
}

#[test]
fn the_key_of_an_object_is_not_changed_at_one_site_alone() {
    let (east, west) = pair(&[]);
    east.ok(put("/resident", ""));
    set_mode(&east, &west, "resident", "local");
    let xml = "<ObjectEncryption><SSE-KMS><KMSKeyArn>e2e</KMSKeyArn></SSE-KMS></ObjectEncryption>";
    for (object, status) in [("/docs/k", 501), ("/resident/k", 200)] {
        east.ok(put(object, "text").with("x-amz-server-side-encryption", "AES256"));
        east.send(document(&format!("{object}?encryption"), xml)).expect(status);
    }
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
    let refusal = west.send(put("/docs/lock", "").with("if-none-match", "*")).expect(412);
    assert_eq!(refusal.element("RequestId").as_deref(), Some(refusal.must("x-amz-request-id")));
    assert_eq!(refusal.element("HostId").as_deref(), Some(refusal.must("x-amz-id-2")));
    for level in ["strong", "STRONG"] {
        assert_eq!(served_by(get("/docs/lock").with("x-stria-consistency", level)), "east");
    }
    assert_eq!(served_by(get("/docs?uploads").with("x-stria-consistency", "strong")), "west");
    assert_eq!(west.ok(head("/docs/k")).must("x-stria-home-region"), "east");
    assert_eq!(served_by(delete("/docs/never").with("x-amz-if-match-size", "0")), "east");
    for condition in ["<ETag>*</ETag>", "<Size>0</Size>"] {
        let listed = format!("<Delete><Object><Key>k</Key>{condition}</Object></Delete>");
        let md5 = stria_s3::checksum::Hasher::of(Algorithm::Md5, listed.as_bytes()).to_base64();
        let conditional = west.ok(post("/docs?delete", listed).with("content-md5", &md5));
        assert_eq!(conditional.element("Code").as_deref(), Some("NotImplemented"), "this copy may be stale");
    }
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
    let website =
        "<WebsiteConfiguration><IndexDocument><Suffix>k</Suffix></IndexDocument></WebsiteConfiguration>";
    west.ok(put("/resident?website", website));
    until(&west, get("/").with("host", &format!("resident.{}", server::WEBSITE_DOMAIN)), 501);
    east.drain();
    east.kill();
    west.send(get("/resident/k")).expect(503);
    west.send(put("/docs/k", "")).expect(503);
    west.ok(get("/docs/k")).expect_body(&body(3 << 20, 1));
}

#[test]
fn the_home_site_sees_how_a_proxied_request_was_signed() {
    let (east, west) = pair(&["--signature-v2=true"]);
    set_mode(&east, &west, "docs", "home");
    // Only the home site can decide this for a part, because it has the upload.
    let deny = r#"{"Statement": {"Effect": "Deny", "Principal": "*", "Action": "s3:PutObject",
        "Resource": "arn:aws:s3:::docs/*", "Condition": {"StringEquals": {"s3:authType": "REST-QUERY-STRING"},
        "Null": {"s3:x-amz-server-side-encryption": "true"}}}}"#;
    west.ok(put("/docs?policy", deny));
    let id = west.ok(post("/docs/k?uploads", "")).element("UploadId").expect("an id");
    let part = || put(&format!("/docs/k?partNumber=1&uploadId={id}"), "part");
    west.ok(part());
    part().presigned().send_anonymously_to(west.ports.s3).expect_error(403, "AccessDenied");

    // A second signature in the headers of a form does not hide the one in its fields.
    let fields = form::Form::signed("docs", "k", "").file("text").bytes();
    let content_type = format!("multipart/form-data; boundary={}", form::BOUNDARY);
    let signed_twice = post("/docs", fields).with("content-type", &content_type);
    west.ok(signed_twice.clone());
    west.ok(put("/docs?policy", deny.replace("REST-QUERY-STRING", "POST")));
    west.send(signed_twice).expect_error(403, "AccessDenied");

    let part_v2 = || {
        signed_v2_for(part(), &format!("/docs/k?partNumber=1&uploadId={id}"))
            .send_anonymously_to(west.ports.s3)
    };
    assert_eq!(part_v2().expect(200).must("x-stria-served-by"), "east");
    west.ok(put(
        "/docs?policy",
        deny.replace("authType", "signatureversion").replace("REST-QUERY-STRING", "AWS"),
    ));
    west.ok(part());
    part_v2().expect_error(403, "AccessDenied");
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

fn lag_check() -> Request {
    get("/-/health?max-lag=2")
}

/// Waits until the silence of the sites that were just killed would exceed [`lag_check`].
fn outlast_the_allowed_lag() {
    thread::sleep(Duration::from_secs(7));
}

#[test]
#[ignore = "slow: real timeouts"]
fn the_survivor_of_two_sites_passes_its_lag_check() {
    let (mut east, mut west) = pair(&[]);
    until(&west, lag_check(), 200);
    east.kill();
    outlast_the_allowed_lag();
    until(&west, lag_check(), 200);
    west.restart();
    until(&west, lag_check(), 200);
}

#[test]
#[ignore = "slow: starts several sites"]
fn one_of_three_sites_fails_its_lag_check_only_if_it_loses_both_peers_at_once() {
    let (east, mut west) = pair(&[]);
    let mut north = site("north", &[]);
    link(&east, "north", &north);
    let wait_until_healthy = |sites: &[&Store]| {
        // Each site must first have learned of the others, and have been polled since.
        until(sites[sites.len() - 1], head("/docs"), 200);
        outlast_the_allowed_lag();
        sites.iter().for_each(|site| drop(until(site, lag_check(), 200)));
    };
    wait_until_healthy(&[&east, &west, &north]);
    north.kill();
    wait_until_healthy(&[&east, &west]);
    north.restart();
    wait_until_healthy(&[&east, &west, &north]);

    // To the last site, this is the same as being cut off.
    thread::scope(|scope| {
        scope.spawn(|| west.kill());
        north.kill();
    });
    outlast_the_allowed_lag();
    assert_eq!(east.send(lag_check()).expect(503).text(), "lagging\n");
    east.ok(get("/-/health"));
    west.restart();
    until(&east, lag_check(), 200);
}

#[test]
fn a_bucket_is_deleted_only_if_it_is_empty_at_every_site() {
    let (east, west) = pair(&["--clock-offset-ms", "300000"]);
    west.ok(put("/docs/unsent", ""));
    east.send(delete("/docs")).expect_error(409, "BucketNotEmpty");
    east.ok(put("/empty", ""));
    until(&west, head("/empty"), 200);
    west.run("snapshot create empty local");
    east.send(delete("/empty")).expect_error(409, "BucketNotEmpty");
    west.run("snapshot delete empty local --yes");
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
    wait_for("the skew", || west.run("site list").contains("skewed").then_some(()));
    // A core uses the site's clock only once it knows that the new bucket is shared.
    let refused = wait_for("a refusal", || {
        let version = west.version_of(put("/docs/k", "from the future"));
        west.json("queue list")["queues"][0]["last_error"].is_string().then_some(version)
    });
    assert_eq!(west.queued("failed"), 0);
    east.send(head(&format!("/docs/k?versionId={refused}"))).expect(404);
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
    assert_eq!((east.versions("docs").len(), &east.json("site list")["primary"]), (51, &"east".into()));
}

#[test]
fn a_presigned_write_keeps_its_parameters_on_the_way_to_the_home_site() {
    let (east, west) = pair(&[]);
    set_mode(&east, &west, "docs", "home");
    for status in [200, 412] {
        let (head, body) = put("/docs/k?If-None-Match=%2A", "x").presigned().unsigned_parts();
        let mut connection = Connection::open_to(west.ports.s3);
        connection.write(&[head, body].concat());
        connection.response("PUT").expect(status);
    }
}

/// The sequencer was the number of a PG's record, and a site that only receives has fewer records.
#[test]
fn the_sequencer_of_a_key_rises_across_a_promotion() {
    let ((east, west), hook) = (pair(&[]), Webhook::start());
    east.run(&format!("remote add hook {}", hook.url));
    east.ok(notification("docs", &[("hook", ALL_WRITES)]));
    set_mode(&east, &west, "docs", "home");
    (0..20).for_each(|_| drop(east.ok(put("/docs/k", ""))));
    east.drain();
    let before = hook.accepted().pop().unwrap();
    west.run(&format!("remote add hook {}", hook.url));
    west.run("site promote");
    let version = west.version_of(put("/docs/k", ""));
    let after =
        wait_for("its event", || Some(hook.next()).filter(|it| it.field("/s3/object/versionId") == version));
    assert!(after.field("/s3/object/sequencer") > before.field("/s3/object/sequencer"));
}

#[test]
fn after_a_forced_failover_the_old_primary_steps_down_and_merges() {
    let (mut east, mut west) = pair(&[]);
    let ann = east.new_key("user add ann --can read:docs");
    east.ok(put("/seen", ""));
    until(&west, head("/seen"), 200);
    west.kill();
    east.ok(iam(&format!("Action=DeleteAccessKey&UserName=ann&AccessKeyId={}", ann.0)));
    east.ok(delete("/docs?publicAccessBlock"));
    east.ok(put("/docs/unsent", ""));
    east.ok(put("/unseen", ""));
    east.ok(put("/unseen/k", "kept"));
    east.kill();
    west.restart();
    west.try_run(ROOT, "site promote").unwrap_err();
    west.run("site promote --force --yes");
    west.ok(put("/created-later", ""));
    west.ok(put("/docs/later", ""));
    let logs = tempfile::tempdir().expect("a directory");
    east.setup.log = Some(logs.path().join("east.log"));
    east.restart();
    until(&east, head("/created-later"), 200);
    assert_eq!(east.json("site list")["primary"], "west");
    converge(&east, &west, 2);
    east.ok(get("/unseen/k")).expect_body(b"kept");
    wait_for("the log of the discarded changes", || {
        let files = fs::read_dir(logs.path()).expect("it exists").flatten();
        let log: String = files.filter_map(|file| fs::read_to_string(file.path()).ok()).collect();
        let is_logged = |name: &str| log.lines().any(|it| it.contains("has replaced") && it.contains(name));
        (is_logged(ann.0) && is_logged("publicAccessBlock")).then_some(())
    });
}

#[test]
fn a_lost_site_is_removed_only_by_force_and_refuses_writes_when_it_returns() {
    let (mut east, mut west) = pair(&[]);
    east.kill();
    west.ok(put("/docs/unsent", ""));
    west.kill();
    east.restart();
    assert!(east.try_run(ROOT, "site remove west --force").unwrap_err().contains("pass --yes"));
    let refusal = east.try_run(ROOT, "site remove west --yes").unwrap_err();
    assert!(refusal.contains("unsent writes"), "{refusal}");
    east.run("site remove west --force --yes");
    west.restart();
    assert_eq!(until(&west, get("/-/health"), 503).text(), "removed\n");
    west.send(put("/docs/later", "")).expect_error(403, "SiteReadOnly");
    assert!(east.versions("docs").is_empty());
    east.ok(put("/docs/k", ""));
    assert_eq!(east.queued("pending"), 0);

    west.run("site promote --force --yes");
    west.ok(put("/docs/alone", ""));
    west.ok(get("/docs/unsent"));
    east.ok(get("/-/health"));
}

#[test]
fn a_removal_first_drains_the_site_and_names_its_local_buckets() {
    let (mut east, west) = pair(&[]);
    west.ok(put("/resident", ""));
    set_mode(&east, &west, "resident", "local");
    west.ok(put("/resident/k", ""));
    let refusal = east.try_run(ROOT, "site remove west --yes").unwrap_err();
    assert!(refusal.contains("Only site west has the objects of resident"), "{refusal}");
    let listed = west.ok(get("/resident?versions")).element("VersionId").expect("a version");
    until(&west, delete(&format!("/resident/k?versionId={listed}")), 204);

    east.kill();
    (0..100).for_each(|key| drop(west.ok(put(&format!("/docs/{key}"), ""))));
    east.restart();
    east.run("site remove west --yes");
    assert_eq!(east.versions("docs").len(), 100);
    west.send(put("/docs/later", "")).expect_error(403, "SiteReadOnly");
    west.send(get("/-/health")).expect(503);
}

#[test]
fn a_local_bucket_stays_local_before_the_first_link_and_after_the_last() {
    let mut east = site("east", &[]);
    for path in ["/payroll", "/payroll/k", "/docs", "/docs/k"] {
        east.ok(put(path, ""));
    }
    east.run("site bucket payroll --mode local");
    assert!(east.run("site bucket payroll").contains("in local mode, and its home is east"));
    for is_replacement in [false, true] {
        if is_replacement {
            east.restart();
            east.run("site remove west --force --yes");
        }
        let west = site("west", &[]);
        east.run(&add_west(&west));
        until(&west, get("/docs/k"), 200);
        east.drain();
        assert_eq!(west.ok(get("/payroll/k")).must("x-stria-served-by"), "east");
        let backup = west.run(&format!("backup add {}", west.folder.path().join("backups").display()));
        assert!(backup.contains("bucket payroll, which only site east has"), "{backup}");
        east.kill();
        west.send(get("/payroll/k")).expect(503);
    }
}

#[test]
fn a_third_site_reaches_both_others_and_outlives_the_removal_of_one() {
    let (east, west) = pair(&[]);
    let south = site("south", &[]);
    east.run(&add_west(&south).replace("west", "south"));
    south.ok(put("/docs/k", "south"));
    until(&west, get("/docs/k"), 200);
    south.run("site remove west --yes");
    east.ok(put("/docs/later", ""));
    until(&south, get("/docs/later"), 200);
    west.send(get("/docs/later")).expect(404);
}

#[test]
fn a_site_that_lacks_the_remote_of_a_rule_becomes_its_home_only_by_force() {
    let (east, west) = pair(&[]);
    let add_remote = format!(
        "remote add peer s3+{} --remote-access-key {} --remote-secret-key {}",
        east.url(),
        ROOT.0,
        ROOT.1
    );
    east.ok(put("/copy", "").with("x-amz-bucket-object-lock-enabled", "true"));
    east.run(&add_remote);
    east.ok(rule("docs", "peer::copy", "", MARKERS));
    until(&west, get("/docs?replication"), 200);
    for (store, command) in [(&west, "site promote"), (&east, "site bucket docs --mode active --home west")] {
        let refusal = store.try_run(ROOT, command).unwrap_err();
        assert!(refusal.contains("site west lacks: peer"), "{refusal}");
    }
    let warnings = west.json("site promote --force --yes")["warnings"].to_string();
    assert!(warnings.contains("no remote peer"), "{warnings}");
    assert!(west.run("queue list").contains("the remote does not exist"));
    west.run(&add_remote);
    assert!(!west.run("queue list").contains("the remote does not exist"));
}

#[test]
fn a_site_that_lacks_the_remote_of_a_notification_reports_it() {
    let ((east, west), hook) = (pair(&[]), Webhook::start());
    east.run(&format!("remote add hook {}", hook.url));
    east.ok(notification("docs", &[("hook", ALL_WRITES)]));
    wait_for("the rule", || west.ok(get("/docs?notification")).element("Queue"));
    assert!(west.try_run(ROOT, "site promote").unwrap_err().contains("site west lacks: hook"));
    west.run("site promote --force --yes");
    let is_down = |line: &str| line.starts_with(r#"stria_remote_up{remote="hook"} 0"#);
    wait_for("the metric", || {
        get("/metrics").send_to(west.ports.admin).text().lines().find(|it| is_down(it)).map(drop)
    });
}

#[test]
fn an_expiry_loses_against_a_site_where_the_version_is_current() {
    let mut east = site("east", &["--lifecycle-day-seconds=1"]);
    let mut west = site("west", &[]);
    east.run(&add_west(&west));
    east.ok(put("/docs", ""));
    until(&west, head("/docs"), 200);
    east.ok(put("/docs/k", "good"));
    let bad = east.version_of(put("/docs/k", "bad"));
    converge(&east, &west, 2);
    east.drain();
    west.kill();
    let rule = "<Filter/><Status>Enabled</Status><NoncurrentVersionExpiration><NoncurrentDays>1</NoncurrentDays></NoncurrentVersionExpiration>";
    east.ok(document(
        "/docs?lifecycle",
        &format!("<LifecycleConfiguration><Rule>{rule}</Rule></LifecycleConfiguration>"),
    ));
    wait_for("the expiry", || (east.versions("docs").len() == 1).then_some(()));
    east.kill();
    west.restart();
    west.ok(delete(&format!("/docs/k?versionId={bad}")));
    east.restart();
    for store in [&east, &west] {
        wait_for("the rollback", || (store.send(get("/docs/k")).body == b"good").then_some(()));
    }
    east.drain();
    converge(&east, &west, 1);
}

#[test]
#[ignore = "slow: load"]
fn an_account_that_fills_the_shared_state_stops_no_revocation_and_no_other_account() {
    let (east, west) = pair(&[]);
    let (ann, hog) = (east.new_key("user add ann --can read:docs"), east.new_key("account add hog"));
    until(&west, get("/docs").by(ann.0, ann.1), 200);
    // Each quotation mark takes two bytes in a message between sites.
    let origins = format!("<AllowedOrigin>{}</AllowedOrigin>", "\"".repeat(4000)).repeat(15);
    let cors = format!(
        "<CORSConfiguration><CORSRule><AllowedMethod>GET</AllowedMethod>{origins}</CORSRule></CORSConfiguration>"
    );
    let refusal = (0..80).find_map(|nth| {
        let created = east.send(put(&format!("/hog-{nth}"), "").by(hog.0, hog.1));
        let configured = || east.send(document(&format!("/hog-{nth}?cors"), &cors).by(hog.0, hog.1));
        Some(if created.status == 200 { configured() } else { created }).filter(|it| it.status != 200)
    });
    refusal.expect("a refusal").expect_error(400, "TooManyConfigurations");
    east.ok(document("/docs?cors", &cors));
    east.run("user disable ann");
    until(&west, get("/docs").by(ann.0, ann.1), 403);
}
