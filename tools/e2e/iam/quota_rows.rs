//! An object quota bounds all rows that a client can add, and never prevents freeing them.

use serde_json::json;
use stria_harness::{
    multipart::{PART_BYTES, complete},
    server::Topology,
    store::{Store, delete_keys},
    *,
};

/// Returns the objects that the first quota counts, and how many of them are of each `kind`.
fn usage<const N: usize>(store: &Store, kinds: [&str; N]) -> (u64, [u64; N]) {
    let quotas = store.json("quota list");
    let number = |column: &str| quotas[0][column].as_u64().expect("a number");
    (number("used_objects"), kinds.map(number))
}

#[track_caller]
fn refused(store: &Store, request: Request) -> String {
    store.send(request).expect_error(403, "QuotaExceeded").text()
}

fn check_versions_and_markers(topology: Topology) {
    let mut store = Store::start_in(topology, &[]);
    store.create_versioned("docs");
    // Rows from before the quota count too.
    let first = store.version_of(put("/docs/a", ""));
    store.ok(put("/docs/a", ""));
    store.run("quota set docs --objects 3");
    store.ok(put("/docs/b", ""));
    assert!(refused(&store, put("/docs/a", "")).contains("noncurrent versions"));
    store.ok(delete(&format!("/docs/a?versionId={first}")));
    store.ok(put("/docs/a", ""));

    let markers = ["a", "b", "missing"].map(|key| store.version_of(delete(&format!("/docs/{key}"))));
    store.restart();
    assert!(refused(&store, delete("/docs/a")).contains("Delete versions by their ids"));
    let batch = store.ok(delete_keys("docs", &["a", "c"])).text();
    assert_eq!(elements(&batch, "Code"), ["QuotaExceeded"; 2]);
    assert_eq!(usage(&store, ["noncurrent_versions", "delete_markers"]), (6, [3, 3]));
    store.ok(delete(&format!("/docs/b?versionId={}", markers[1])));
    assert_eq!(usage(&store, ["noncurrent_versions", "delete_markers"]), (5, [2, 2]));

    // The markers of a batch are written concurrently.
    let keys = Vec::from_iter((0..100).map(|number| number.to_string()));
    let batch = store.ok(delete_keys("docs", &Vec::from_iter(keys.iter().map(String::as_str)))).text();
    assert_eq!(elements(&batch, "Code"), ["QuotaExceeded"; 99]);
}

#[test]
fn versions_and_delete_markers_count_on_a_standalone_server() {
    check_versions_and_markers(Topology::Drive);
}

#[test]
fn versions_and_delete_markers_count_in_a_cluster() {
    check_versions_and_markers(Topology::Drives);
}

/// A tenant controls the quotas of its buckets, so one of those must not excuse a marker.
#[test]
fn a_delete_marker_is_checked_against_every_quota() {
    let store = Store::start(&[]);
    store.create_versioned("docs");
    for _ in 0..4 {
        store.ok(delete("/docs/a"));
    }
    for (of_bucket, of_account) in [(3, 2), (2, 3)] {
        store.run(&format!("quota set docs --objects {of_bucket}"));
        store.run(&format!("quota set --account --objects {of_account}"));
        assert!(refused(&store, delete("/docs/a")).contains("is 2 objects"));
    }
    store.run("quota set docs --objects 3");
    store.ok(delete("/docs/a"));
}

#[test]
fn history_counts_until_it_is_purged() {
    let store = Store::start(&["--create-bucket=docs"]);
    store.run("quota set docs --objects 2");
    store.ok(put("/-/v1/history/docs/window", json!({ "seconds": 3600 }).to_string()));
    store.ok(put("/docs/a", ""));
    store.ok(put("/docs/a", ""));
    assert!(refused(&store, put("/docs/a", "")).contains("stria history status"));
    store.ok(delete("/docs/a"));
    assert_eq!(usage(&store, ["history_objects"]), (2, [2]));
    store.run("history purge docs --yes");
    wait_for("the freed quota", || (store.send(put("/docs/a", "")).status == 200).then_some(()));
}

#[test]
fn uploads_and_small_parts_count_until_they_become_an_object() {
    let store = Store::start(&["--create-bucket=docs"]);
    store.run("quota set docs --objects 2");
    let id = store.ok(post("/docs/a?uploads", "")).element("UploadId").expect("an upload id");
    let part = |number: u16, bytes| {
        put(&format!("/docs/a?partNumber={number}&uploadId={id}"), body(bytes, 1)).payload(Payload::Unsigned)
    };
    let last = store.ok(part(2, 0));
    refused(&store, part(3, 0));
    refused(&store, post("/docs/b?uploads", ""));
    let first = store.ok(part(1, PART_BYTES));
    assert_eq!(usage(&store, ["uploads", "small_parts"]), (2, [1, 1]));
    store.ok(complete("/docs/a", &id, &[(1, first.must("etag")), (2, last.must("etag"))]));
    assert_eq!(usage(&store, ["uploads", "small_parts"]), (1, [0, 0]));
    store.ok(put("/docs/b", ""));
}
