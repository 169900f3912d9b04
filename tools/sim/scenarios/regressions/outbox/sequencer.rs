//! The sequencer of a key keeps rising in another store, whose clock is behind.

use std::sync::Arc;

use stria_base::{BucketStates, Hlc, Versioning};
use stria_engine::{
    ObjectMeta,
    backup::{PRESENT, RestoreRows, RestoredRow, ScanCursor, ScanRows},
    bucket_replication::PutReplica,
    calls::PutVersion,
    outbox::Task,
    precondition::WriteCondition,
};
use stria_store::NewBody;

use super::{BACKOFF_SECONDS, BUCKET, PG, Subject, config, cut, locator, notifying};

const HOUR_MS: i64 = 3_600_000;

fn new_store() -> Subject {
    Subject::new(20, notifying(&[1]), 100)
}

/// Waits for the deliveries, and returns the sequencer of the last event.
fn last_sequencer(subject: &Subject) -> Hlc {
    subject.wait(BACKOFF_SECONDS);
    let received = subject.receiver.received.borrow();
    match &received.last().expect("a delivery").1.job.task {
        Task::Event { event, .. } => event.hlc,
        other => panic!("{other:?}"),
    }
}

/// Restores the rows of `original`, which have no bodies, into a new store, and restarts that.
fn restore(original: &Subject) -> Subject {
    let restored = new_store();
    restored.receiver.set_down(true);
    let mut next = Some(ScanCursor::default());
    while let Some(cursor) = next {
        let page = original.call(ScanRows { pg: PG, snapshot: PRESENT, cursor }).expect("no faults");
        next = page.next;
        for row in page.groups.into_iter().flat_map(|group| group.rows) {
            let rows = vec![RestoredRow { key: row.key, meta: row.meta, body: NewBody::None }];
            restored.call(RestoreRows { pg: PG, rows }).expect("no faults");
        }
    }
    cut(&restored.machine);
    Subject::start(restored.machine, config(1), notifying(&[1]), 100)
}

#[test]
fn the_sequencer_rises_above_that_of_a_restored_object() {
    let original = new_store();
    original.machine.world.shift_wall_ms(HOUR_MS);
    original.put(1, 0).expect("there is room");
    let before = last_sequencer(&original);
    assert_eq!(original.rows(), (0, 0), "the backup has no event");

    let restored = restore(&original);
    restored.put(1, 0).expect("there is room");
    assert!(last_sequencer(&restored) > before);
}

#[test]
fn the_sequencer_rises_above_that_of_a_restored_event() {
    let original = new_store();
    original.machine.world.shift_wall_ms(HOUR_MS);
    original.receiver.set_down(true);
    original.put(1, 0).expect("there is room");
    original.delete(1);

    let restored = restore(&original);
    let before = last_sequencer(&restored);
    restored.put(1, 0).expect("there is room");
    assert!(last_sequencer(&restored) > before);
}

#[test]
fn the_sequencer_rises_above_that_of_a_replicated_version() {
    let east = new_store();
    let west = new_store();
    let mut states = BucketStates::default();
    states.set_versioning(BUCKET, Versioning::Enabled);
    drop(west.engine.set_bucket_states(&Arc::new(states)));
    let put = || PutVersion {
        locator: locator(1),
        meta: ObjectMeta::new(0, [0; 16]),
        body: NewBody::None,
        condition: WriteCondition::Always,
        mode: Versioning::Enabled,
        reservation: None,
    };
    let lag_ms = west.machine.world.wall_ms() as i64 - east.machine.world.wall_ms() as i64;
    east.machine.world.shift_wall_ms(lag_ms + 400);
    east.call(put()).expect("there is room");

    let meta = east.versions(1).remove(0);
    let replica =
        PutReplica { locator: locator(1), meta, body: NewBody::None, upload: None, reservation: None };
    west.call(replica).expect("the clocks are close enough");
    west.call(put()).expect("there is room");
    assert!(last_sequencer(&west) > last_sequencer(&east));
}
