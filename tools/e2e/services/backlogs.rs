//! Versions that replication has yet to deliver: what may pass them, and what must wait for them.

use std::{thread, time::Duration};

use serde_json::json;
use stria_harness::{
    iam::{encoded, iam, statement},
    sites::{add_west, pair, site, until},
    store::{ROOT, Store, delete_keys, document},
    *,
};

use super::{
    kms::{store_with_vault, under, with_vault},
    replica_access::admit_own_account,
    replication::{MARKERS, linked_pair, rule},
};

/// Returns a lifecycle configuration for `docs` with one action for all objects.
fn lifecycle(action: &str) -> Request {
    let rule = format!("<Rule><Status>Enabled</Status><Filter/>{action}</Rule>");
    document("/docs?lifecycle", &format!("<LifecycleConfiguration>{rule}</LifecycleConfiguration>"))
}

#[test]
fn new_objects_overtake_delete_markers_that_the_destination_denies() {
    let (source, destination) = linked_pair(&["--bucket-pgs=1"]);
    let key = destination.new_key("user add sender");
    let statements = json!([statement("Allow", "s3:*", "*"), statement("Deny", "s3:ReplicateDelete", "*")]);
    let policy = encoded(&iam::document(statements));
    destination
        .ok(iam(&format!("Action=PutUserPolicy&UserName=sender&PolicyName=p&PolicyDocument={policy}")));
    source.run(&format!(
        "remote add peer s3+{} --remote-access-key {} --remote-secret-key {}",
        destination.url(),
        key.0,
        key.1
    ));
    let keys = Vec::from_iter((0..40).map(|key| key.to_string()));
    source.ok(delete_keys("docs", &Vec::from_iter(keys.iter().map(String::as_str))));
    wait_for("a denial", || source.run("queue list").contains("403").then_some(()));
    source.ok(put("/docs/new", ""));
    until(&destination, get("/docs/new"), 200);
    assert_eq!(destination.versions("docs").len(), 1);
}

#[test]
#[ignore = "needs the program vault"]
fn plain_objects_reach_a_site_before_those_of_a_revoked_key() {
    let (vault, east) = with_vault(site("east", &["--bucket-pgs=1", "--kms-cache=1s"]));
    let mut west = site("west", &[]);
    east.run(&add_west(&west));
    east.ok(put("/docs", ""));
    until(&west, head("/docs"), 200);
    west.kill();
    (0..20).for_each(|key| drop(east.ok(under("finance", put(&format!("/docs/{key}"), "text")))));
    for (path, body) in [("rotate", "{}"), ("config", r#"{"min_decryption_version": 2}"#)] {
        vault.post(&format!("/v1/transit/keys/master/{path}"), &[("x-vault-token", "token")], body);
    }
    until(&east, get("/docs/0"), 403);
    west.restart();
    east.ok(put("/docs/plain", "text"));
    until(&west, get("/docs/plain"), 200);
}

#[test]
fn a_pending_version_is_not_transitioned() {
    let (source, destination) = linked_pair(&[]);
    source.run("remote pause peer");
    source.ok(put("/docs/k", body(200_000, 1)));
    source.ok(lifecycle(
        "<Transition><Date>2020-01-01T00:00:00Z</Date><StorageClass>GLACIER</StorageClass></Transition>",
    ));
    let is_archived = || {
        source.run("tier run docs");
        source.ok(head("/docs/k")).header("x-amz-storage-class") == Some("GLACIER")
    };
    assert!(!is_archived());
    source.run("remote resume peer");
    source.drain();
    destination.ok(get("/docs/k")).expect_body(&body(200_000, 1));
    assert!(is_archived());
}

#[test]
fn an_existing_object_does_not_expire_before_its_rule_has_copied_it() {
    let (source, destination) = linked_pair(&[]);
    source.run("remote pause peer");
    source.ok(delete("/docs?replication"));
    source.ok(put("/docs/k", "text"));
    let existing = "<ExistingObjectReplication><Status>Enabled</Status></ExistingObjectReplication>";
    source.ok(rule("docs", "peer::docs", "", &format!("{MARKERS}{existing}")));
    source.ok(lifecycle("<Expiration><Date>2020-01-01T00:00:00Z</Date></Expiration>"));
    let has_expired = || {
        source.run("tier run docs");
        source.send(head("/docs/k")).status == 404
    };
    assert!(!has_expired());
    source.run("remote resume peer");
    wait_for("the expiry", || has_expired().then_some(()));
    assert!(destination.ok(get("/docs?versions")).text().contains(&md5_hex(b"text")));
}

#[test]
fn a_new_site_is_unhealthy_while_existing_objects_are_being_copied() {
    let east = site("east", &["--bucket-pgs=1"]);
    // This site refuses all versions, because they are from its future.
    let west = site("west", &["--clock-offset-ms=-3600000"]);
    east.create_versioned("docs");
    // The scan ends at once, and leaves only jobs that look new.
    (0..5).for_each(|key| drop(east.ok(put(&format!("/docs/{key}"), ""))));
    east.run(&add_west(&west));
    wait_for("a poll", || west.run("site list").contains("skewed").then_some(()));
    assert!(west.versions("docs").is_empty());
    west.send(get("/-/health?max-lag=3600")).expect(503);
    west.send(get("/-/health?max-lag=1h")).expect(400);
}

#[test]
#[ignore = "needs the program vault"]
fn a_site_is_unhealthy_while_the_jobs_for_it_have_failed() {
    let (east, west) = pair(&[]);
    let (_vault, east) = with_vault(east);
    let health = || get("/-/health?max-lag=5");
    until(&west, health(), 200);
    east.ok(under("finance", put("/docs/k", "text")));
    wait_for("the failure", || (east.queued("failed") == 1).then_some(()));
    thread::sleep(Duration::from_secs(6));
    until(&west, health(), 503);
}

#[test]
#[ignore = "needs the program vault"]
fn a_replica_of_an_object_under_an_external_key_does_not_fall_back_to_a_built_in_key() {
    let ((_vault, source), destination) = (store_with_vault(), Store::start(&[]));
    source.create_versioned("docs");
    destination.create_versioned("docs");
    admit_own_account(&destination);
    source.run(&format!(
        "remote add peer s3+{} --remote-access-key {} --remote-secret-key {}",
        destination.url(),
        ROOT.0,
        ROOT.1
    ));
    source.ok(rule("docs", "peer::docs", "", MARKERS));
    source.ok(under("finance", put("/docs/k", "text")));
    source.drain();
    assert_eq!((source.queued("failed"), destination.versions("docs").len()), (1, 0));
}
