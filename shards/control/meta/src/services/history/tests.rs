//! Tests of the commands that change windows, snapshots and schedules.

use super::{BucketHistoryChange::*, *};
use crate::MetaStore;

const BUCKET: BucketId = BucketId(0);

fn apply(state: &Snapshot, command: impl Into<Command>) -> Result<Snapshot, MetaError> {
    state.apply(&command.into(), |_, _, _, _| {})
}

fn of_bucket(change: BucketHistoryChange) -> HistoryChange {
    HistoryChange::Bucket("photos".into(), BUCKET.0, change)
}

fn with_bucket() -> Snapshot {
    apply(&Snapshot::default(), Command::create("photos", "o")).expect("the name is free")
}

fn begin(name: &str, period: Option<SnapshotPeriod>, now_ms: u64) -> HistoryChange {
    of_bucket(Begin { name: name.into(), period, now_ms })
}

fn take(state: &Snapshot, name: &str, period: Option<SnapshotPeriod>) -> Result<Snapshot, MetaError> {
    let pending = apply(state, begin(name, period, 100))?;
    apply(&pending, of_bucket(Finish(pending.history.last_id)))
}

fn names(state: &Snapshot) -> Vec<&str> {
    state.buckets["photos"].history().snapshots().map(|it| &*it.name).collect()
}

#[test]
fn a_pending_snapshot_blocks_others_only_while_its_creator_may_be_alive() {
    let first = apply(&with_bucket(), begin("a", None, 100)).expect("it is the first");
    assert!(names(&first).is_empty() && resolve_alias(&first, "photos--a-s3alias").is_none());
    assert_eq!(apply(&first, begin("b", None, 200)), Err(HistoryError::Busy.into()));
    let second = apply(&first, begin("b", None, 100 + PENDING_MS_MAX)).expect("the first is old");
    let late = apply(&second, of_bucket(Finish(first.history.last_id)));
    assert_eq!(late, Err(HistoryError::NoSuchSnapshot.into()));
    assert!(second.states.history.is_deleted(BUCKET, first.history.last_id));
}

#[test]
fn snapshots_of_a_bucket_and_of_a_backup_become_ready_in_the_order_of_their_ids() {
    let pending = apply(&with_bucket(), begin("a", None, 100)).expect("it is the first");
    let backup = apply(&pending, HistoryChange::BeginBackup(100)).expect("it takes precedence");
    assert!(apply(&backup, of_bucket(Finish(pending.history.last_id))).is_err());
    assert!(backup.states.history.is_deleted(BUCKET, pending.history.last_id));
    assert_eq!(take(&backup, "a", None), Err(HistoryError::Busy.into()));
    let ready = apply(&backup, HistoryChange::RenewBackup(backup.history.last_id)).expect("it exists");
    assert_eq!(names(&take(&ready, "a", None).expect("nothing is pending")), ["a"]);
}

#[test]
fn a_renewal_defeats_the_repair_of_an_earlier_state() {
    let begun = apply(&with_bucket(), HistoryChange::BeginBackup(100)).expect("it is the first");
    let [repair] = &snapshot_repairs(&begun)[..] else { panic!("there is one backup") };
    let renewed = apply(&begun, HistoryChange::RenewBackup(begun.history.last_id)).expect("it exists");
    assert_eq!(apply(&renewed, repair.clone()).expect("it is ignored").history.backups.len(), 1);
    assert!(!apply(&begun, repair.clone()).expect("it is accepted").states.history.covers(BUCKET));
}

#[test]
fn a_schedule_keeps_its_newest_snapshots_and_its_share_of_the_limit() {
    let schedule = SnapshotSchedule { hourly: 2, daily: 253, weekly: 0 };
    let mut state = apply(&with_bucket(), of_bucket(SetSchedule(schedule))).expect("it fits");
    state = take(&state, "mine", None).expect("one is left");
    assert_eq!(take(&state, "more", None), Err(HistoryError::TooManySnapshots.into()));
    for name in ["hourly-1", "hourly-2", "hourly-3"] {
        state = take(&state, name, Some(SnapshotPeriod::Hourly)).expect("it is reserved");
    }
    assert_eq!(names(&state), ["mine", "hourly-2", "hourly-3"]);
    // The schedule ends while its job is taking a snapshot.
    state = apply(&state, of_bucket(SetSchedule(SnapshotSchedule::default()))).expect("accepted");
    state = take(&state, "hourly-4", Some(SnapshotPeriod::Hourly)).expect("it fits");
    assert_eq!(names(&state), ["mine", "hourly-2", "hourly-3", "hourly-4"]);
}

#[test]
fn every_snapshot_has_an_alias_that_is_a_valid_bucket_name() {
    let long_name = "n".repeat(NAME_BYTES_MAX);
    let state = take(&take(&with_bucket(), "a-1", None).expect("valid"), &long_name, None).expect("valid");
    let bucket = &state.buckets["photos"];
    let aliases = Vec::from_iter(bucket.history().snapshots().map(|it| it.alias(bucket)));
    assert_eq!(aliases, ["photos--a-1-s3alias", "0-101-s3alias"]);
    for (alias, snapshot) in aliases.iter().zip(bucket.history().snapshots()) {
        assert_eq!(resolve_alias(&state, alias), Some((bucket, snapshot)));
    }
    for name in ["", "A", "-a", "a-", "a--b", "a.b", "daily-1", &format!("{long_name}n")] {
        assert!(take(&state, name, None).is_err(), "{name:?}");
    }
}

#[test]
fn a_longer_window_does_not_reach_further_back_at_once() {
    let set = |keep_ms, now_ms| of_bucket(SetWindow { keep_ms, evicts_when_full: false, now_ms });
    let short = apply(&with_bucket(), set(10, 100)).expect("accepted");
    let long = apply(&short, set(1000, 500)).expect("accepted");
    assert_eq!(long.states.history.window(BUCKET).map(|it| it.start_ms(600)), Some(490));
    assert!(!apply(&long, set(0, 600)).expect("accepted").states.history.covers(BUCKET));
}

#[test]
fn weeks_begin_on_monday() {
    const DAY_MS: u64 = 86_400_000;
    // The fifth day of 1970 was a Monday.
    assert_eq!(SnapshotPeriod::Weekly.around(10 * DAY_MS + 5, DAY_MS), 4 * DAY_MS..11 * DAY_MS);
}

#[test]
fn history_survives_a_restart_and_stays_out_of_backups() {
    let directory = tempfile::tempdir().unwrap();
    let open = || MetaStore::open(directory.path(), |_, _, _, _| {}, Default::default()).unwrap();
    let commands = [
        HistoryChange::SetDefaultWindow(1000).into(),
        Command::create("photos", "o"),
        begin("a", None, 100).into(),
        of_bucket(Finish(SnapshotId(100))).into(),
        HistoryChange::BeginBackup(200).into(),
    ];
    let mut store = open();
    let states = commands.map(|command| store.apply(&command).unwrap().unwrap());
    drop(store);
    let state = open().snapshot();
    assert_eq!((&state.states, &state.history), (&states[4].states, &states[4].history));

    let exported = without_history(&state);
    assert!(names(&exported).is_empty() && exported.history.backups.is_empty());
    assert_eq!(exported.states.history.window(BUCKET).map(|it| it.start_ms(300)), Some(200));
}
