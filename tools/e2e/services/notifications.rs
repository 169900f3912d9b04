//! Event notifications to a webhook: their content and order, and what happens when either side
//! fails.

use std::collections::BTreeSet;

use aws_lc_rs::hmac;
use stria_harness::{
    hosts::Hosts,
    server::metric,
    store::{Store, delete_keys, json_of, tagging},
    webhook::{ALL_WRITES, Delivery, SILENT, Webhook, notification},
    *,
};

/// Starts a server whose bucket `docs` sends its writes to the remote `hook`.
fn start(flags: &[&str], remote_flags: &str) -> (Store, Webhook) {
    let (store, hook) = (Store::start(flags), Webhook::start());
    store.run(format!("remote add hook {} {remote_flags}", hook.url).trim_end());
    store.create_versioned("docs");
    store.ok(notification("docs", &[("hook", ALL_WRITES)]));
    (store, hook)
}

fn summaries(hook: &Webhook) -> Vec<String> {
    hook.accepted().iter().map(Delivery::summary).collect()
}

#[test]
fn an_event_describes_its_write_and_is_signed() {
    let (store, hook) = start(&[], "--remote-secret-key key --header Authorization:token");
    let written = store.ok(put("/docs/a%20b%2Bc/d", "hello"));
    let event = hook.next();
    for (path, expected) in [
        ("/eventName", "ObjectCreated:Put"),
        ("/eventSource", "aws:s3"),
        ("/requestParameters/sourceIPAddress", "127.0.0.1"),
        ("/responseElements/x-amz-request-id", written.must("x-amz-request-id")),
        ("/s3/configurationId", "hook"),
        ("/s3/bucket/arn", "arn:aws:s3:::docs"),
        ("/s3/object/key", "a+b%2Bc/d"),
        ("/s3/object/eTag", &md5_hex(b"hello")),
        ("/s3/object/versionId", written.must("x-amz-version-id")),
    ] {
        assert_eq!(event.field(path), expected, "{path} of {}", event.record());
    }
    assert_eq!(event.record()["s3"]["object"]["size"], 5);
    assert_ne!(event.field("/responseElements/x-amz-id-2"), "");
    assert!(event.head.contains(&"authorization: token".to_owned()), "{:?}", event.head);
    let signature = event.head.iter().find_map(|line| line.strip_prefix("x-stria-signature: t=")).unwrap();
    let (time, tag) = signature.split_once(",v1=").unwrap();
    let signed = [time.as_bytes(), b".", &event.body].concat();
    assert_eq!(tag, hex(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, b"key"), &signed).as_ref()));
}

#[test]
fn each_operation_has_its_event_and_a_failed_one_has_none() {
    let (store, hook) = start(&[], "");
    store.ok(notification("docs", &[("hook", &format!("{ALL_WRITES}<Event>s3:ObjectTagging:*</Event>"))]));
    let first = store.version_of(put("/docs/k", body(3 << 20, 1)));
    store.send(put("/docs/k", "").with("if-none-match", "*")).expect(412);
    store.ok(put("/docs/k", "").with("x-amz-copy-source", &format!("docs/k?versionId={first}")));
    store.upload_in_parts(post("/docs/k?uploads", ""));
    store.ok(tagging("/docs/k?tagging", "new"));
    store.ok(delete("/docs/k?tagging"));
    store.ok(delete(&format!("/docs/k?versionId={first}")));
    store.ok(delete_keys("docs", &["k"]));
    store.drain();
    let events = hook.accepted();
    let expected = "ObjectCreated:Put ObjectCreated:Copy ObjectCreated:CompleteMultipartUpload ObjectTagging:Put \
        ObjectTagging:Delete ObjectRemoved:Delete ObjectRemoved:DeleteMarkerCreated";
    assert_eq!(Vec::from_iter(events.iter().map(|event| event.field("/eventName"))).join(" "), expected);
    assert!(events.iter().map(|event| event.field("/s3/object/sequencer")).is_sorted_by(|a, b| a < b));
}

#[test]
fn a_copy_that_keeps_its_parts_is_reported_as_one_copy() {
    let (store, hook) = start(&[], "");
    store.ok(put("/plain", ""));
    let id = store.ok(post("/plain/k?uploads", "")).element("UploadId").expect("an id");
    let part = store.ok(put(&format!("/plain/k?partNumber=1&uploadId={id}"), "hello"));
    store.ok(multipart::complete("/plain/k", &id, &[(1, part.must("etag"))]));
    store.ok(notification("plain", &[("hook", ALL_WRITES)]));
    store.run("bucket changes enable plain");
    store.ok(put("/plain/k", "")
        .with("x-amz-copy-source", "plain/k")
        .with("x-amz-metadata-directive", "REPLACE"));
    let event = hook.next();
    assert_eq!(event.summary(), "ObjectCreated:Copy k");
    assert!(event.field("/s3/object/eTag").ends_with("-1"), "{}", event.record());
    let feed = store.ok(get("/plain?changes&from=oldest")).text();
    assert_eq!(feed.matches("ObjectCreated:Copy").count(), 1, "{feed}");
}

#[test]
fn a_batch_delete_reports_missing_keys_to_rules_but_not_to_the_feed() {
    let (store, hook) = start(&[], "");
    store.ok(put("/plain", ""));
    store.ok(notification("plain", &[("hook", ALL_WRITES)]));
    store.run("bucket changes enable plain");
    store.ok(delete("/plain/single"));
    store.ok(delete_keys("plain", &["missing"]));
    assert_eq!(hook.next().summary(), "ObjectRemoved:Delete missing");
    assert_eq!(json_of(&store.ok(get("/plain?changes")))["changes"], serde_json::json!([]));
}

#[test]
fn rules_select_by_event_prefix_and_suffix() {
    let ((store, images), removals) = (start(&[], ""), Webhook::start());
    store.run(&format!("remote add removals {}", removals.url));
    let rule = |name, value| format!("<FilterRule><Name>{name}</Name><Value>{value}</Value></FilterRule>");
    let filter =
        format!("<Filter><S3Key>{}{}</S3Key></Filter>", rule("prefix", "in/"), rule("suffix", ".jpg"));
    let created = format!("<Event>s3:ObjectCreated:Put</Event>{filter}");
    store.ok(notification("docs", &[("hook", &created), ("removals", "<Event>s3:ObjectRemoved:*</Event>")]));
    for key in ["in/a.jpg", "in/a.png", "out/a.jpg"] {
        store.ok(put(&format!("/docs/{key}"), ""));
    }
    store.ok(delete("/docs/in/a.jpg"));
    store.ok(notification("docs", &[]));
    store.ok(put("/docs/in/b.jpg", ""));
    store.drain();
    assert_eq!(summaries(&images), ["ObjectCreated:Put in/a.jpg"]);
    assert_eq!(summaries(&removals), ["ObjectRemoved:DeleteMarkerCreated in/a.jpg"]);
}

#[test]
fn a_rule_has_the_semantics_of_the_system_that_its_arn_names() {
    let ((store, aws), minio) = (start(&["--lifecycle-day-seconds=1"], ""), Webhook::start());
    store.run(&format!("remote add minio {}", minio.url));
    let rule = |arn: &str, name: &str, value: &str| {
        let filter = format!("<FilterRule><Name>{name}</Name><Value>{value}</Value></FilterRule>");
        let selection = format!("{ALL_WRITES}<Filter><S3Key>{filter}</S3Key></Filter>");
        format!("<QueueConfiguration><Queue>{arn}</Queue>{selection}</QueueConfiguration>")
    };
    let configure = |suffix: &str| {
        let rules = rule("arn:aws:sqs:us-east-1:000000000000:hook", "prefix", "day%3D1/")
            + &rule("arn:minio:sqs::minio:webhook", "suffix", suffix);
        stria_harness::store::document(
            "/plain?notification",
            &format!("<NotificationConfiguration>{rules}</NotificationConfiguration>"),
        )
    };
    store.ok(put("/plain", ""));
    store.send(configure("a*.csv")).expect_error(501, "NotImplemented");
    store.ok(configure("*.csv"));
    store.ok(put("/plain/day=1/a.csv", ""));
    store.ok(put("/plain/other", ""));
    let expiry = "<Rule><Filter/><Status>Enabled</Status><Expiration><Days>1</Days></Expiration></Rule>";
    store.ok(stria_harness::store::document(
        "/plain?lifecycle",
        &format!("<LifecycleConfiguration>{expiry}</LifecycleConfiguration>"),
    ));
    let names = [(); 2].map(|()| minio.next().field("/eventName").to_owned());
    assert_eq!(names, ["s3:ObjectCreated:Put", "s3:ObjectRemoved:Delete"]);
    store.drain();
    assert_eq!(summaries(&aws), ["ObjectCreated:Put day%3D1/a.csv"]);
}

#[test]
fn errors_are_retried_in_order_with_the_same_event_id() {
    let (store, hook) = start(&[], "");
    hook.respond_with(503);
    let versions = [(); 3].map(|()| store.version_of(put("/docs/k", "")));
    let rejected = hook.attempt();
    let shown =
        wait_for("an error", || Some(store.run("queue list docs")).filter(|shown| shown.contains("503")));
    assert!(!shown.contains("internal data"), "{shown}");
    assert_eq!((store.queued("pending"), store.queued("failed")), (3, 0));
    wait_for("the backlog in the metrics", || {
        (metric(&store.setup, "stria_outbox_pending", "") == 3).then_some(())
    });
    hook.respond_with(200);
    let events = [(); 3].map(|()| hook.next());
    assert_eq!(events.each_ref().map(|event| event.field("/s3/object/versionId")), versions);
    assert_eq!(events[0].field("/eventId"), rejected.field("/eventId"));
    assert_ne!(events[0].field("/eventId"), events[1].field("/eventId"));
}

#[test]
fn refused_events_wait_in_the_failed_list() {
    let (store, hook) = start(&[], "");
    let refuse = |key: &str| {
        hook.respond_with(422);
        store.ok(put(&format!("/docs/{key}"), ""));
        wait_for("a failed entry", || (store.queued("failed") == 1).then_some(()));
        hook.respond_with(200);
    };
    refuse("retried");
    let failed = store.json("queue failed docs --remote hook")["failed"][0].take();
    assert!(failed["key"] == "retried" && failed["error"].to_string().contains("422"), "{failed}");
    assert_eq!(store.json("queue retry docs --remote hook")["count"], 1);
    assert_eq!(hook.next().summary(), "ObjectCreated:Put retried");
    refuse("purged");
    assert_eq!(store.json("queue purge docs --remote hook --yes")["count"], 1);
    assert_eq!((store.queued("pending"), store.queued("failed")), (0, 0));
    assert!(hook.accepted().is_empty());
}

#[test]
fn queued_events_survive_a_kill_and_the_deletion_of_their_bucket() {
    let (mut store, hook) = start(&[], "");
    store.run("remote pause hook");
    for key in 0..20 {
        let version = store.version_of(put(&format!("/docs/{key}"), ""));
        store.ok(delete(&format!("/docs/{key}?versionId={version}")));
    }
    store.ok(delete("/docs"));
    store.restart();
    assert_eq!(store.json("remote list")["remotes"][0]["state"], "paused");
    assert_eq!((store.queued("pending"), hook.accepted().len()), (40, 0));
    store.run("remote resume hook");
    store.drain();
    assert_eq!(BTreeSet::from_iter(summaries(&hook)).len(), 40);
}

#[test]
fn a_silent_target_delays_neither_clients_nor_other_targets() {
    let ((store, silent), healthy) = (start(&[], ""), Webhook::start());
    silent.respond_with(SILENT);
    store.run(&format!("remote add healthy {}", healthy.url));
    store.ok(put("/other", ""));
    store.ok(notification("other", &[("healthy", ALL_WRITES)]));
    for key in 0..100 {
        store.ok(put(&format!("/docs/{key}"), ""));
        store.ok(put(&format!("/other/{key}"), ""));
    }
    (0..100).for_each(|_| drop(healthy.next()));
    assert_eq!(store.json("queue list docs")["queues"][0]["pending"], 100);
}

#[test]
fn a_full_queue_reports_its_gap() {
    let (store, hook) = start(&["--outbox-limit", "100"], "");
    store.run("remote pause hook");
    (0..300).for_each(|_| drop(store.ok(put("/docs/k", ""))));
    assert!(store.queued("pending") <= 101 && store.queued("gaps") == 1, "{}", store.run("queue list"));
    store.run("remote resume hook");
    while !hook.next().field("/eventName").ends_with("EventsLost") {}
    store.drain();
    store.ok(put("/docs/k", ""));
    store.ok(put("/docs/later", ""));
    while hook.next().summary() != "ObjectCreated:Put later" {}
}

/// Deletions and expirations used to go ahead, and lost their events.
#[test]
fn a_full_queue_can_block_all_changes_and_then_loses_no_event() {
    let (store, hook) = start(&["--outbox-limit", "100"], "--on-full block");
    store.ok(notification(
        "docs",
        &[("hook", &format!("{ALL_WRITES}<Event>s3:LifecycleExpiration:*</Event>"))],
    ));
    store.run("remote pause hook");
    let version = store.version_of(put("/docs/k", ""));
    let accepted = 1 + (0..300).take_while(|_| store.send(put("/docs/k", "")).status == 200).count();
    let delete_version = delete(&format!("/docs/k?versionId={version}"));
    for change in [put("/docs/k", ""), delete("/docs/k"), delete_version.clone()] {
        store.send(change).expect_error(503, "SlowDown");
    }
    let expiry = "<LifecycleConfiguration><Rule><Filter/><Status>Enabled</Status><Expiration>\
        <Date>2020-01-01T00:00:00Z</Date></Expiration></Rule></LifecycleConfiguration>";
    store.ok(stria_harness::store::document("/docs?lifecycle", expiry));
    let pass = store.send(post("/-/v1/tiering/docs/run", ""));
    assert_eq!(pass.status, 503, "{}", pass.text());
    store.ok(get("/docs/k"));

    store.run("remote resume hook");
    wait_for("the expiration", || (store.send(get("/docs/k")).status == 404).then_some(()));
    store.drain();
    store.ok(delete_version);
    store.drain();
    let mut expected = vec!["ObjectCreated:Put k"; accepted];
    expected.extend(["LifecycleExpiration:DeleteMarkerCreated k", "ObjectRemoved:Delete k"]);
    assert_eq!(summaries(&hook), expected);
}

#[test]
fn reads_are_reported_to_rules_but_not_to_the_feed() {
    let (store, hook) = start(&[], "");
    let version = store.version_of(put("/docs/k", "hello"));
    hook.next();
    store.ok(notification("docs", &[("hook", "<Event>s3:ObjectAccessed:*</Event>")]));
    store.run("bucket changes enable docs");
    store.send(get("/docs/missing")).expect(404);
    store.send(get("/docs/k").with("if-match", "\"other\"")).expect(412);
    let read = store.ok(get("/docs/k"));
    store.ok(head("/docs/k"));
    let event = hook.next();
    assert_eq!(event.summary(), "ObjectAccessed:Get k");
    assert_eq!(event.field("/s3/object/versionId"), version);
    assert_eq!(event.field("/responseElements/x-amz-request-id"), read.must("x-amz-request-id"));
    assert_eq!(event.record()["s3"]["object"]["size"], 5);
    assert_eq!(hook.next().summary(), "ObjectAccessed:Head k");
    assert_eq!(json_of(&store.ok(get("/docs?changes")))["changes"], serde_json::json!([]));
}

#[test]
#[ignore = "slow: load"]
fn readers_cannot_fill_a_queue() {
    let (store, _hook) = start(&["--outbox-limit", "1000"], "--on-full block");
    store.ok(notification("docs", &[("hook", &format!("{ALL_WRITES}<Event>s3:ObjectAccessed:*</Event>"))]));
    store.run("remote pause hook");
    store.ok(put("/docs/k", ""));
    (0..1000).for_each(|_| drop(store.ok(get("/docs/k"))));
    store.ok(put("/docs/k", ""));
    assert!(store.queued("pending") > 2 && store.queued("gaps") == 0, "{}", store.run("queue list"));
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn the_surviving_hosts_deliver_the_events_of_a_dead_one() {
    let (hosts, hook) = (Hosts::new(), Webhook::start());
    let [one, two, _three] = hosts.start_three();
    let remote = serde_json::json!({"url": hook.url}).to_string();
    let setup = [put("/-/v1/remotes/hook", remote), post("/-/v1/remotes/hook/pause", ""), put("/docs", "")];
    let writes = (0..40).map(|key| put(&format!("/docs/{key}"), ""));
    for request in setup.into_iter().chain([notification("docs", &[("hook", ALL_WRITES)])]).chain(writes) {
        request.send_to(one.ports.s3).expect(200);
    }
    assert_eq!(json_of(&get("/-/v1/queues").send_to(two.ports.s3))["queues"][0]["pending"], 40);
    drop(one);
    wait_for("a leader", || {
        (post("/-/v1/remotes/hook/resume", "").send_to(two.ports.s3).status == 200).then_some(())
    });
    let mut seen = BTreeSet::new();
    while seen.len() < 40 {
        seen.insert(hook.next().summary());
    }
}
