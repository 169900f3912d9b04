//! Bucket replication within one store and to a second Stria.

use stria_harness::{
    server::Topology,
    store::{ROOT, Store, authority, document, enable_versioning, legal_hold, tagging},
    *,
};

use super::replica_access::admit_own_account;
use crate::s3::encryption::with_key;

const STATUS: &str = "x-amz-replication-status";
pub const MARKERS: &str = "<DeleteMarkerReplication><Status>Enabled</Status></DeleteMarkerReplication>";
const NO_MARKERS: &str = "<DeleteMarkerReplication><Status>Disabled</Status></DeleteMarkerReplication>";

/// Returns a PutBucketReplication with one rule. `destination` is `REMOTE::BUCKET`, where the
/// remote is empty for this store.
pub fn rule(bucket: &str, destination: &str, prefix: &str, settings: &str) -> Request {
    let xml = format!(
        "<ReplicationConfiguration><Role>arn:aws:iam::000000000000:role/unused</Role><Rule><Priority>1</Priority>\
         <Status>Enabled</Status><Filter><Prefix>{prefix}</Prefix></Filter>{settings}\
         <Destination><Bucket>arn:aws:s3:{destination}</Bucket></Destination></Rule></ReplicationConfiguration>"
    );
    document(&format!("/{bucket}?replication"), &xml)
}

/// Replicates the bucket `docs` of `source` to that of `destination`, through the remote `peer`.
fn link(source: &Store, destination: &Store) {
    let url = destination.url();
    let trust = if url.starts_with("https") { format!(" --ca-file {}", authority()) } else { String::new() };
    source.run(&format!(
        "remote add peer s3+{url} --remote-access-key {} --remote-secret-key {}{trust}",
        ROOT.0, ROOT.1
    ));
    source.run("remote test peer");
    admit_own_account(destination);
    source.ok(rule("docs", "peer::docs", "", MARKERS));
}

pub(super) fn linked_pair(flags: &[&str]) -> (Store, Store) {
    let (source, destination) = (Store::start(flags), Store::start(&[]));
    source.create_versioned("docs");
    destination.create_versioned("docs");
    link(&source, &destination);
    (source, destination)
}

/// Checks that both stores respond to `request` with the same body and object headers.
#[track_caller]
fn assert_same(source: &Store, destination: &Store, request: Request) {
    let [original, replica] = [source, destination].map(|store| {
        let mut response = store.ok(request.clone());
        let varying = ["date", "x-amz-request-id", "x-amz-id-2", STATUS];
        response.headers.retain(|(name, _)| !varying.contains(&name.to_ascii_lowercase().as_str()));
        response.headers.sort();
        response
    });
    assert_eq!(original.headers, replica.headers, "{}?{}", request.path, request.query);
    assert!(original.body == replica.body, "the bodies of {}?{} differ", request.path, request.query);
}

/// An object from before versioning was ordered by the timestamp of its row, which every rewrite
/// raises. It then hid a newer replica that arrived late.
#[test]
fn rewriting_an_object_from_before_versioning_keeps_its_place_among_replicas() {
    let source = Store::start(&[]);
    let mut destination = Store::start_in(Topology::Drives, &["--pg-count=8", "--bucket-pgs=1"]);
    source.create_versioned("docs");
    destination.ok(put("/docs", ""));
    let keys = ["rewrapped", "tagged", "1", "2", "3", "4"].map(|key| format!("/docs/{key}"));
    destination.ok(put(&keys[0], "old").with("x-amz-server-side-encryption", "AES256"));
    for key in &keys[1..] {
        destination.ok(put(key, "old"));
    }
    let large = "old".repeat(40_000);
    destination.ok(put("/docs/packed", large.as_str()));
    destination.ok(enable_versioning("docs"));
    link(&source, &destination);
    source.run("remote pause peer");
    source.ok(put("/docs/packed", "new"));
    for key in &keys {
        source.ok(put(key, "new"));
    }

    let root_keys = server::read_root_keys(&destination.setup);
    server::write_root_keys(&destination.setup, &format!("{root_keys}\n{}\n", "5a".repeat(32)));
    destination.restart();
    wait_for("the rewrap", || destination.try_run(ROOT, "kms rewrap").ok());
    destination.ok(tagging("/docs/tagged?tagging", "changed"));
    must(destination.setup.run(&["bucket", "compact", "docs"]));
    wait_for("the pack", || {
        (server::metric(&destination.setup, "stria_pack_live_bytes", "") > 0).then_some(())
    });
    must(destination.setup.run(&["bucket", "reshard", "docs", "--pgs=8"]));

    source.run("remote resume peer");
    source.drain();
    destination.ok(get("/docs/packed")).expect_body(b"new");
    destination.ok(get("/docs/packed?versionId=null")).expect_body(large.as_bytes());
    assert_eq!(keys.each_ref().map(|key| destination.ok(get(key)).text()), ["new"; 6]);
    for key in &keys {
        destination.ok(get(&format!("{key}?versionId=null"))).expect_body(b"old");
    }
}

/// The version kept the state of the removed remote, which outranked that of its successor.
#[test]
fn a_version_is_completed_once_a_remote_that_was_added_again_has_it() {
    let (source, destination) = linked_pair(&[]);
    source.run("remote pause peer");
    source.ok(put("/docs/k", "text"));
    source.run("remote remove peer --force --yes");
    link(&source, &destination);
    assert_eq!(source.ok(get("/docs/k")).must(STATUS), "PENDING");
    source.run("bucket replication resync docs");
    wait_for("the replica", || (source.ok(get("/docs/k")).must(STATUS) == "COMPLETED").then_some(()));
    destination.ok(get("/docs/k")).expect_body(b"text");
}

#[test]
fn a_rule_copies_matching_versions_to_a_local_bucket() {
    let store = Store::start(&[]);
    store.create_versioned("docs");
    store.ok(put("/copy", ""));
    for destination in ["::copy", "::missing", "::docs", "unknown::copy"] {
        store.send(rule("docs", destination, "in/", NO_MARKERS)).expect(400);
    }
    store.ok(enable_versioning("copy"));
    store.ok(put("/docs/in/earlier", ""));
    store.ok(rule("docs", "::copy", "in/", NO_MARKERS));
    let first = store.version_of(put("/docs/in/a", "one"));
    store.ok(put("/docs/in/a", "two"));
    store.ok(put("/docs/out/a", ""));
    store.drain();
    assert_eq!(store.ok(head("/docs/in/a")).must(STATUS), "COMPLETED");
    assert_eq!(store.ok(get("/copy/in/a")).expect_body(b"two").must(STATUS), "REPLICA");
    assert_eq!(store.ok(head("/docs/out/a")).header(STATUS), None);
    let copied = store.versions("copy");
    assert_eq!(copied, store.versions("docs")[..2]);

    // Neither a version delete nor, under this rule, a delete marker is replicated.
    store.ok(delete(&format!("/docs/in/a?versionId={first}")));
    store.ok(delete("/docs/in/a"));
    store.drain();
    assert_eq!(store.versions("copy"), copied);
    store.run("bucket replication resync docs");
    store.drain();
    store.ok(head("/copy/in/earlier"));
}

#[test]
fn a_second_stria_gets_identical_versions_metadata_tags_and_locks() {
    let (source, destination) = (Store::start(&[]), Store::start(&[]));
    for store in [&source, &destination] {
        store.ok(put("/docs", "").with("x-amz-bucket-object-lock-enabled", "true"));
    }
    link(&source, &destination);
    let described =
        put("/docs/described", "text").with("content-type", "text/x-test").with("cache-control", "no-cache");
    source.ok(described.with("x-amz-meta-owner", "ann").with("x-amz-tagging", "a=1&b=x%20y"));
    let summed = Payload::UnsignedChunksTrailer(stria_s3::checksum::Algorithm::Crc32c);
    source.ok(put("/docs/large", body(3 << 20, 1)).payload(summed));
    source.upload_in_parts(post("/docs/parts?uploads", "").with("x-amz-meta-kind", "multipart"));
    let odd = "a/..//%C3%BC%20%2B%25%3F";
    for key in ["empty", odd, "deleted", "changed"] {
        source.ok(put(&format!("/docs/{key}"), ""));
    }
    source.ok(delete("/docs/deleted"));
    source.drain();
    source.ok(tagging("/docs/changed?tagging", "later"));
    source.ok(legal_hold("/docs/changed?legal-hold", "ON"));
    let until = "<RetainUntilDate>2099-01-01T00:00:00Z</RetainUntilDate>";
    source.ok(document(
        "/docs/changed?retention",
        &format!("<Retention><Mode>GOVERNANCE</Mode>{until}</Retention>"),
    ));
    source.drain();

    assert_eq!(source.queued("failed"), 0);
    assert_eq!((source.versions("docs").len(), source.versions("docs")), (8, destination.versions("docs")));
    for key in ["described", "large", "parts", "empty", odd, "changed"] {
        assert_same(
            &source,
            &destination,
            get(&format!("/docs/{key}")).with("x-amz-checksum-mode", "ENABLED"),
        );
        assert_same(&source, &destination, get(&format!("/docs/{key}?tagging")));
    }
    assert_same(&source, &destination, get("/docs/parts?partNumber=2"));
    assert_eq!(destination.ok(head("/docs/changed")).must("x-amz-object-lock-legal-hold"), "ON");
}

#[test]
fn encrypted_objects_are_readable_at_the_destination() {
    let (source, destination) = (Store::start(&[]), Store::start_with_tls());
    source.create_versioned("docs");
    destination.create_versioned("docs");
    link(&source, &destination);
    let encrypted = |request: Request| request.with("x-amz-server-side-encryption", "AES256");
    source.ok(encrypted(put("/docs/small", "secret")));
    source.ok(encrypted(put("/docs/large", body(3 << 20, 1))));
    source.upload_in_parts(encrypted(post("/docs/parts?uploads", "")));
    source.ok(with_key(put("/docs/customer", body(100_000, 2))));
    source.drain();
    assert_eq!(source.queued("failed"), 0, "{}", source.run("queue failed docs --remote peer"));
    for request in
        [get("/docs/small"), get("/docs/large"), get("/docs/parts"), with_key(get("/docs/customer"))]
    {
        assert_same(&source, &destination, request);
    }
    destination.send(get("/docs/customer")).expect(400);
}

#[test]
#[ignore = "slow: load"]
fn a_backlog_that_overflows_and_outlives_both_servers_ends_in_equality() {
    let (mut source, mut destination) = linked_pair(&["--outbox-limit", "100"]);
    destination.kill();
    for index in 0..300 {
        source.ok(put(&format!("/docs/{}", index % 2), index.to_string()));
    }
    source.ok(delete("/docs/0"));
    assert_eq!(source.ok(head("/docs/1")).must(STATUS), "PENDING");
    assert!(source.queued("gaps") > 0);
    destination.restart();
    source.restart();
    source.drain();
    assert_eq!(source.versions("docs"), destination.versions("docs"));
    assert_eq!(source.ok(head("/docs/1")).must(STATUS), "COMPLETED");
}

#[test]
fn existing_objects_replicate_if_the_rule_says_so() {
    let store = Store::start(&[]);
    store.ok(put("/docs", ""));
    store.ok(put("/docs/unversioned", "old"));
    store.ok(enable_versioning("docs"));
    store.ok(put("/docs/versioned", "new"));
    store.create_versioned("copy");
    let existing =
        format!("{MARKERS}<ExistingObjectReplication><Status>Enabled</Status></ExistingObjectReplication>");
    store.ok(rule("docs", "::copy", "", &existing));
    wait_for("both objects", || (store.versions("copy").len() == 2).then_some(()));
    store.ok(get("/copy/unversioned")).expect_body(b"old");
    store.ok(get("/docs/unversioned?versionId=null")).expect_body(b"old");
}

#[test]
fn rules_in_both_directions_converge_and_fall_silent() {
    let (east, west) = linked_pair(&[]);
    link(&west, &east);
    for round in 0..10 {
        east.ok(put("/docs/k", format!("east {round}")));
        west.ok(put("/docs/k", format!("west {round}")));
    }
    east.drain();
    west.drain();
    assert_eq!((east.queued("pending"), east.versions("docs").len()), (0, 20));
    assert_eq!(east.versions("docs"), west.versions("docs"));
}

#[test]
fn user_metadata_suppresses_only_a_true_echo() {
    let (source, destination) = linked_pair(&["--site", "east"]);
    let first = source.version_of(put("/docs/k", "one"));
    let claiming = |path: &str, text: &str, version: &str| {
        source.ok(put(path, text).with("x-amz-meta-stria-source", &format!("east/{version}")));
    };
    claiming("/docs/k", "one", &first);
    claiming("/docs/k", "two", &first);
    claiming("/docs/other", "one", &first);
    claiming("/docs/unknown", "one", "0");
    source.drain();
    assert_eq!((source.versions("docs").len(), destination.versions("docs").len()), (5, 4));
    destination.ok(get("/docs/k")).expect_body(b"two");
}

#[test]
fn a_replica_fails_if_its_destination_lacks_the_key_of_its_rule() {
    let store = Store::start(&[]);
    ["docs", "copy"].into_iter().for_each(|bucket| store.create_versioned(bucket));
    let xml = "<ReplicationConfiguration><Role>arn:aws:iam::000000000000:role/unused</Role><Rule>\
        <Status>Enabled</Status><Prefix></Prefix><SourceSelectionCriteria><SseKmsEncryptedObjects>\
        <Status>Enabled</Status></SseKmsEncryptedObjects></SourceSelectionCriteria><Destination>\
        <Bucket>arn:aws:s3:::copy</Bucket><EncryptionConfiguration><ReplicaKmsKeyID>absent</ReplicaKmsKeyID>\
        </EncryptionConfiguration></Destination></Rule></ReplicationConfiguration>";
    store.ok(document("/docs?replication", xml));
    store.ok(put("/docs/k", "secret").with("x-amz-server-side-encryption", "aws:kms"));
    store.drain();
    assert!(store.run("queue failed docs --remote :copy").contains("no key absent"));
    assert!(store.versions("copy").is_empty());
}

#[test]
fn a_backlog_is_replicated_after_its_bucket_was_resharded() {
    let source = Store::start_in(Topology::Drives, &["--bucket-pgs", "1"]);
    let destination = Store::start(&[]);
    [&source, &destination].into_iter().for_each(|store| store.create_versioned("docs"));
    link(&source, &destination);
    source.run("remote pause peer");
    (0..40).for_each(|key| drop(source.ok(put(&format!("/docs/{key}"), ""))));
    source.ok(delete("/docs?replication"));
    source.run(&format!("bucket reshard docs --pgs 4 --admin-listen 127.0.0.1:{}", source.ports.admin));
    source.ok(rule("docs", "peer::docs", "", MARKERS));
    source.run("remote resume peer");
    wait_for("all versions", || (destination.versions("docs").len() == 40).then_some(()));
}

#[test]
fn replication_needs_permission_at_the_destination() {
    let (source, destination) = linked_pair(&[]);
    let tenant = source.new_key("account add tenant");
    let as_tenant = |request: Request| source.send(request.by(tenant.0, tenant.1));
    as_tenant(put("/theirs", "")).expect(200);
    as_tenant(enable_versioning("theirs")).expect(200);
    for target in ["::docs", "peer::docs"] {
        assert!(matches!(as_tenant(rule("theirs", target, "", MARKERS)).status, 400 | 403), "{target}");
    }

    // The right to write objects does not include that to choose their version ids and times.
    let writer = destination.new_key("user add writer --can write:docs");
    source.run(&format!(
        "remote add peer s3+{} --remote-access-key {} --remote-secret-key {}",
        destination.url(),
        writer.0,
        writer.1
    ));
    source.ok(put("/docs/k", ""));
    wait_for("a refusal", || source.run("queue list").contains("403").then_some(()));
    assert!(destination.versions("docs").is_empty());
}

#[test]
fn a_local_destination_is_pinned_to_its_bucket_not_its_name() {
    let store = Store::start(&[]);
    let tenant = store.new_key("account add tenant");
    store.create_versioned("docs");
    store.create_versioned("copy");
    store.ok(rule("docs", "::copy", "", MARKERS));
    store.ok(delete("/copy"));
    for request in [put("/copy", ""), enable_versioning("copy")] {
        store.ok(request.by(tenant.0, tenant.1));
    }
    store.ok(put("/docs/secret", ""));
    wait_for("an error", || {
        let queue = store.json("queue list docs")["queues"][0].take();
        (queue["last_error"].is_string() || queue["failed"] == 1).then_some(())
    });
    store.send(get("/copy/secret").by(tenant.0, tenant.1)).expect(404);
}

#[test]
fn the_rule_with_the_highest_priority_can_leave_out_kms_objects_and_delete_markers() {
    let store = Store::start(&[]);
    store.create_versioned("docs");
    store.create_versioned("copy");
    let account = store.account();
    let rule = |priority: u8, prefix: &str, settings: &str| {
        format!(
            "<Rule><Priority>{priority}</Priority><Status>Enabled</Status><Filter><Prefix>{prefix}</Prefix>\
             </Filter>{settings}<Destination><Bucket>arn:aws:s3:::copy</Bucket><Account>{account}</Account>\
             </Destination></Rule>"
        )
    };
    let no_kms = "<SourceSelectionCriteria><SseKmsEncryptedObjects><Status>Disabled</Status>\
                  </SseKmsEncryptedObjects></SourceSelectionCriteria>";
    let rules = rule(1, "", MARKERS) + &rule(2, "some/", &format!("{NO_MARKERS}{no_kms}"));
    let xml = format!(
        "<ReplicationConfiguration><Role>arn:aws:iam::1:role/r</Role>{rules}</ReplicationConfiguration>"
    );
    store.ok(document("/docs?replication", &xml));
    for (key, method) in [("kms", "aws:kms"), ("some/kms", "aws:kms"), ("some/s3", "AES256")] {
        store.ok(put(&format!("/docs/{key}"), "x").with("x-amz-server-side-encryption", method));
    }
    store.ok(delete("/docs/some/s3"));
    store.run("bucket replication resync docs");
    store.drain();
    assert_eq!(elements(&store.ok(get("/copy?list-type=2")).text(), "Key"), ["kms", "some/s3"]);
    assert_eq!(store.ok(head("/docs/some/kms")).header("x-amz-replication-status"), None);
}
