//! The contents whose formats were added between the freeze and release 0.1.0: packs, snapshots,
//! undelete windows and large groups.
//!
//! Each round has one bucket, whose numbered objects begin in a pack if the store has several
//! drives. They then become dead bytes, history or noncurrent versions, or stay as they are.

use std::{thread, time::Duration};

use serde_json::{Value, json};
use stria_harness::{
    iam::iam,
    server::Topology,
    store::{Store, enable_versioning, json_of},
    *,
};

use super::{
    contents::{ok, pattern, send, text, versions},
    wait_for_status,
};

const OBJECTS: usize = 7;
/// The smallest size that is packed.
const OBJECT_BYTES_MIN: usize = 4096;
/// These keys change between the two snapshots.
const OVERWRITTEN: usize = 0;
const DELETED: usize = 1;
const VERSIONED: usize = 2;
const ENCRYPTED: usize = 3;
/// This key is deleted before the bucket keeps history.
const DEAD: usize = OBJECTS - 1;
/// The window must outlast the use of the fixtures.
const WINDOW_S: u64 = 100 * 365 * 86_400;
/// A group with more than 64 members has a record for each.
const GROUP_MEMBERS: usize = 65;

fn bucket_of(round: &str) -> String {
    format!("{round}-history")
}

fn original(key: usize) -> Vec<u8> {
    pattern(OBJECT_BYTES_MIN + key)
}

/// Waits until the objects of this many rounds are in packs.
pub fn wait_for_packs(store: &Store, rounds: usize) {
    let bytes = (rounds * DEAD * OBJECT_BYTES_MIN) as u64;
    wait_for_status(&store.setup, "packs", |status| {
        status["erasure"]["packed_bytes"].as_u64() >= Some(bytes)
    });
}

fn write_originals(store: &Store, round: &str) {
    let bucket = bucket_of(round);
    ok(store, &put(&format!("/{bucket}"), "").with("x-stria-pgs", "1"));
    for key in 0..OBJECTS {
        let request = put(&format!("/{bucket}/{key}"), original(key));
        let is_encrypted = key == ENCRYPTED;
        ok(
            store,
            &if is_encrypted { request.with("x-amz-server-side-encryption", "AES256") } else { request },
        );
    }
    if store.setup.topology == Topology::Drives {
        must(store.setup.run(&["bucket", "compact", &bucket, "--no-wait"]));
        wait_for_packs(store, if round == super::ROUNDS[0] { 1 } else { 2 });
    }
    ok(store, &delete(&format!("/{bucket}/{DEAD}")));
}

/// Writes and removes a version that only the window keeps. Returns a time at which it existed.
fn write_windowed(store: &Store, bucket: &str) -> String {
    // `stria undo` takes whole seconds.
    let pause = || thread::sleep(Duration::from_millis(1100));
    let version = ok(store, &put(&format!("/{bucket}/brief"), "brief")).must("x-amz-version-id").to_owned();
    pause();
    ok(store, &put(&format!("/{bucket}/clock"), ""));
    let time = ok(store, &get(&format!("/{bucket}?list-type=2&prefix=clock"))).element("LastModified");
    pause();
    ok(store, &delete(&format!("/{bucket}/brief?versionId={version}")));
    time.expect("a time")
}

/// Writes the bucket of a round, and adds to the round's facts.
pub fn write(store: &Store, round: &str, facts: &mut Value) {
    let bucket = bucket_of(round);
    write_originals(store, round);
    ok(store, &put(&format!("/-/v1/history/{bucket}/window"), json!({"seconds": WINDOW_S}).to_string()));
    store.run(&format!("snapshot create {bucket} first"));
    ok(store, &put(&format!("/{bucket}/{OVERWRITTEN}"), "overwritten"));
    ok(store, &delete(&format!("/{bucket}/{DELETED}")));
    ok(store, &enable_versioning(&bucket));
    ok(store, &put(&format!("/{bucket}/{VERSIONED}"), "newer"));
    store.run(&format!("snapshot create {bucket} second"));
    facts["second_versions"] = versions(store, &bucket);
    ok(store, &delete(&format!("/{bucket}/{VERSIONED}?versionId=null")));
    facts["brief_time"] = json!(write_windowed(store, &bucket));
    store.run(&format!("snapshot schedule {bucket} --weekly 3"));
    facts["live_versions"] = versions(store, &bucket);
}

/// Checks the objects that a bucket or an alias has after the changes between the snapshots.
fn check_changed(store: &Store, bucket: &str) {
    let object = |key: usize| get(&format!("/{bucket}/{key}"));
    ok(store, &object(OVERWRITTEN)).expect_body(b"overwritten");
    ok(store, &object(VERSIONED)).expect_body(b"newer");
    for key in ENCRYPTED..DEAD {
        ok(store, &object(key)).expect_body(&original(key));
    }
    for key in [DELETED, DEAD] {
        send(store, &object(key)).expect_error(404, "NoSuchKey");
    }
}

/// Checks the part of [`write`] that is also in a backup.
pub fn check_portable(store: &Store, round: &str, facts: &Value) {
    let bucket = bucket_of(round);
    check_changed(store, &bucket);
    assert_eq!(versions(store, &bucket), facts["live_versions"]);
    let history = json_of(&ok(store, &get(&format!("/-/v1/history/{bucket}"))));
    assert_eq!(history["window"]["seconds"], WINDOW_S, "{history}");
    assert_eq!(history["schedule"]["weekly"], 3, "{history}");
}

/// Reads both snapshots through their aliases.
pub fn check_snapshots(store: &Store, round: &str, facts: &Value) {
    let [first, second] = ["first", "second"].map(|name| format!("{}--{name}-s3alias", bucket_of(round)));
    for key in 0..DEAD {
        ok(store, &get(&format!("/{first}/{key}"))).expect_body(&original(key));
    }
    let listed = ok(store, &get(&format!("/{first}?list-type=2"))).text();
    assert_eq!(elements(&listed, "Key"), Vec::from_iter((0..DEAD).map(|key| key.to_string())));
    check_changed(store, &second);
    assert_eq!(versions(store, &second), facts["second_versions"]);
    ok(store, &get(&format!("/{second}/{VERSIONED}?versionId=null"))).expect_body(&original(VERSIONED));
}

/// Restores the version that only the window has kept.
pub fn undelete(store: &Store, round: &str, facts: &Value) {
    let bucket = bucket_of(round);
    let object = get(&format!("/{bucket}/brief"));
    send(store, &object).expect_error(404, "NoSuchKey");
    store.run(&format!("undo {bucket} --key brief --to {}", text(facts, "brief_time")));
    ok(store, &object).expect_body(b"brief");
}

fn member_names() -> Vec<String> {
    (0..GROUP_MEMBERS).map(|number| format!("member-{number:02}")).collect()
}

/// Creates a large group.
pub fn write_group(store: &Store) {
    ok(store, &iam("Action=CreateGroup&GroupName=large"));
    for name in member_names() {
        ok(store, &iam(&format!("Action=CreateUser&UserName={name}")));
        ok(store, &iam(&format!("Action=AddUserToGroup&GroupName=large&UserName={name}")));
    }
}

/// Checks what [`write_group`] has written.
pub fn check_group(store: &Store) {
    let group = ok(store, &iam("Action=GetGroup&GroupName=large")).text();
    assert_eq!(elements(&group, "UserName"), member_names());
}
