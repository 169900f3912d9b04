//! Kills the server before each request to its tier arrives, and before each response does.

use std::sync::atomic::Ordering::SeqCst;

use stria_harness::{
    external::ExternalServer,
    store::Store,
    tier::{Port, in_class, restore},
    tripwire::Tripwire,
    *,
};

use super::{MIB, text};

/// Lets the store get one message further in each life, until it is `done`. Returns the number
/// of kills. `between` runs after each, while the tier is unreachable.
fn crash_until(wire: &Tripwire, store: &mut Store, is_done: impl Fn() -> bool, between: impl Fn()) -> i64 {
    for messages in 0..100 {
        store.kill();
        wire.budget.store(messages, SeqCst);
        store.restart();
        wait_for("progress", || (wire.budget.load(SeqCst) < 0 || is_done()).then_some(()));
        // The scrub that follows the work may have used up the messages.
        if is_done() {
            wire.budget.store(i64::MAX, SeqCst);
            return messages;
        }
        between();
    }
    panic!("the work never ends");
}

fn transition_restore_and_delete(tier: Port) {
    let mut store = Store::start(&["--bucket-pgs", "1", "--tier-grace", "1s"]);
    let (port, wire, large) = (Port(store.ports.s3), Tripwire::start(tier.0), body(9 * MIB, 1));
    store.ok(put("/hot", ""));
    port.set_tier(Port(wire.port), &["GLACIER"]);
    wire.budget.store(0, SeqCst);
    let objects = [("/hot/large", large), ("/hot/small", text(2000, 2))];
    objects
        .iter()
        .for_each(|(target, content)| drop(store.ok(in_class("GLACIER", put(target, content.clone())))));
    let overwrites = std::cell::Cell::new(0);
    let overwrite =
        || {
            drop(port.ok(in_class(
                "GLACIER",
                put("/hot/racing", text(100, overwrites.replace(overwrites.get() + 1))),
            )))
        };
    let kills = crash_until(&wire, &mut store, || port.tiered("objects") == 3, overwrite);
    assert!(
        kills >= 12,
        "a multipart upload, its check and the index take six requests, not {kills} messages"
    );

    let objects = [&objects[..], &[("/hot/racing", text(100, overwrites.get() - 1))]].concat();
    wire.budget.store(0, SeqCst);
    objects.iter().for_each(|(target, _)| drop(store.send(restore(target, 1)).expect(202)));
    assert!(
        crash_until(&wire, &mut store, || objects.iter().all(|(target, _)| port.is_restored(target)), || {})
            >= 2
    );
    objects.iter().for_each(|(target, content)| port.expect_content(target, content));

    wire.budget.store(0, SeqCst);
    objects.iter().for_each(|(target, _)| drop(store.ok(delete(target))));
    assert!(crash_until(&wire, &mut store, || port.tiered("segments") == 0, || {}) >= 4);
    assert_eq!(tier.cold_keys(), [""; 0]);
}

#[test]
#[ignore = "slow: many cases"]
fn crashes_at_every_step_lose_and_leak_nothing() {
    let tier = Store::start(&[]);
    tier.ok(put("/cold", ""));
    transition_restore_and_delete(Port(tier.ports.s3));
}

#[test]
#[ignore = "needs the program minio"]
fn crashes_at_every_step_lose_and_leak_nothing_in_minio() {
    let folder = tempfile::tempdir().expect("a directory");
    let minio = ExternalServer::minio(folder.path());
    transition_restore_and_delete(Port(minio.port));
}
