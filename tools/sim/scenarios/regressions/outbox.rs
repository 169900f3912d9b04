//! The outbox of a standalone store: its bounds, a full volume, a deleted bucket, and failing jobs.

mod concurrency;
mod sequencer;
mod site_rows;

use std::{rc::Rc, sync::Arc};

use bytes::Bytes;
use stria_base::{BucketId, BucketState, BucketStates, DataId, PgId, SiteName, Versioning};
use stria_bucket::{
    outbox::{BucketRules, Destination, NotificationTarget, ReplicationTarget, ScanGenerations},
    replication::ReplicationRule,
};
use stria_engine::{
    Engine, EngineConfig, EngineError, ObjectMeta,
    calls::{
        DeleteObject, DeleteVersion, MetadataChange, ObjectLocator, Operation, PutObject, PutVersion,
        UpdateMetadata,
    },
    events::CollectingSink,
    expire::{Expire, VersionState},
    object::{StorageClass, VersionSelector},
    outbox::{MaintainQueue, OutboxConfig, QueueAction, Task},
    precondition::WriteCondition,
};
use stria_services::outbox::{DeliveryErrorKind, Readiness};
use stria_sim::{
    drive::{self, Machine},
    outbox::{SimReceiver, notification_target, rules_of, versions},
    world::SimEnv,
};
use stria_store::{NewBody, SpaceLevel, StoreConfig, SyncPolicy};

use super::{config, cut, machine, run};

const BUCKET: BucketId = BucketId(7);
const PG: PgId = PgId(0);
/// A time in which every backoff ends, in seconds.
const BACKOFF_SECONDS: u64 = 70;

/// A running store with one shard, and the receiver of its jobs.
#[derive(Clone)]
struct Subject {
    machine: Machine,
    drive: drive::Drive,
    engine: Engine<SimEnv>,
    receiver: Rc<SimReceiver>,
}

fn locator(key: u64) -> ObjectLocator {
    ObjectLocator { pg: PG, bucket: BUCKET, key: Bytes::copy_from_slice(&key.to_be_bytes()) }
}

fn notifying(remotes: &[u64]) -> BucketRules {
    let notifications = remotes.iter().copied().map(notification_target).collect();
    BucketRules { pgs: 1, notifications, ..BucketRules::default() }
}

fn blocking() -> BucketRules {
    let notifications = vec![NotificationTarget { blocks_when_full: true, ..notification_target(1) }];
    BucketRules { notifications, ..notifying(&[]) }
}

fn replicating(destinations: Vec<Destination>) -> BucketRules {
    let target = |destination| ReplicationTarget {
        destination,
        rules: vec![ReplicationRule::default()],
        scans: Default::default(),
    };
    BucketRules {
        pgs: 1,
        replication: destinations.into_iter().map(target).collect(),
        ..BucketRules::default()
    }
}

impl Subject {
    fn new(segments: u64, rules: BucketRules, queue_rows_max: u64) -> Self {
        Self::start(machine(segments), config(1), rules, queue_rows_max)
    }

    fn start(machine: Machine, config: StoreConfig, rules: BucketRules, queue_rows_max: u64) -> Self {
        let drive = run(&machine, drive::open(machine.clone(), config)).expect("it starts");
        let router = drive.routers[0].clone();
        let config = OutboxConfig { queue_rows_max, ..OutboxConfig::default() };
        let receiver = SimReceiver::new(&machine.world, rules_of(BUCKET, rules), config);
        receiver.attach(&router);
        Self { machine, drive, engine: router.engine().clone(), receiver }
    }

    fn call<O: Operation + 'static>(&self, call: O) -> O::Output {
        let engine = self.engine.clone();
        run(&self.machine, async move { call.run(&engine).await })
    }

    fn wait(&self, seconds: u64) {
        let world = self.machine.world.clone();
        run(&self.machine, async move { world.sleep_until(world.now_ns() + seconds * 1_000_000_000).await });
    }

    fn run_maintenance(&self) {
        let drive = self.drive.clone();
        run(&self.machine, async move { drive.run_maintenance().await }).expect("there is space for it");
    }

    /// Writes an object, or a version if the bucket is replicated.
    fn put(&self, key: u64, bytes: usize) -> Result<(), EngineError> {
        let (locator, condition, reservation) = (locator(key), WriteCondition::Always, None);
        let meta = ObjectMeta::new(bytes as u64, [0; 16]);
        let body = if bytes == 0 {
            NewBody::None
        } else {
            NewBody::Inline { id: DataId(key.into()), bytes: vec![1; bytes].into() }
        };
        if self.engine.outbox().rules(BUCKET).is_some_and(|rules| !rules.replication.is_empty()) {
            return self
                .call(PutVersion { locator, meta, body, condition, mode: Versioning::Enabled, reservation })
                .map(drop);
        }
        self.call(PutObject { locator, meta, body, condition, reservation }).map(drop)
    }

    fn put_all(&self, keys: std::ops::Range<u64>) {
        keys.for_each(|key| self.put(key, 10).expect("there is room"));
    }

    fn try_delete(&self, key: u64) -> Result<(), EngineError> {
        self.call(DeleteObject { locator: locator(key), condition: WriteCondition::Always }).map(drop)
    }

    fn delete(&self, key: u64) {
        self.try_delete(key).expect("it is not refused");
    }

    fn versions(&self, key: u64) -> Vec<ObjectMeta> {
        let engine = self.engine.clone();
        run(&self.machine, async move { versions(&engine, &locator(key)).await })
    }

    /// Returns the sorted keys of all deliveries, with `None` for a gap.
    fn received(&self) -> Vec<Option<u64>> {
        let key = |key: &Bytes| u64::from_be_bytes(key[..].try_into().expect("a number"));
        let mut keys: Vec<_> =
            self.receiver.received.borrow().iter().map(|(_, it)| it.job.key().map(key)).collect();
        keys.sort_unstable();
        keys
    }

    /// Returns the numbers of pending and of failed jobs.
    fn rows(&self) -> (u64, u64) {
        self.engine
            .queues()
            .queue_stats(PG)
            .iter()
            .fold((0, 0), |sum, it| (sum.0 + it.pending, sum.1 + it.failed))
    }
}

#[test]
fn a_full_queue_gets_only_gaps_and_takes_jobs_again_once_it_has_drained() {
    let subject = Subject::new(20, notifying(&[1]), 3);
    subject.receiver.set_down(true);
    subject.put_all(0..100);
    subject.wait(1);
    // The first gap stops standing for further jobs when its delivery is attempted.
    assert_eq!(subject.rows(), (5, 0));
    subject.receiver.set_down(false);
    subject.wait(BACKOFF_SECONDS);
    subject.put_all(100..101);
    subject.wait(1);
    assert_eq!(subject.received(), [None, None, Some(0), Some(1), Some(2), Some(100)]);
}

/// Deletions used to succeed, and a gap took the place of their events.
#[test]
fn a_full_blocking_queue_refuses_writes_and_deletions() {
    let subject = Subject::new(20, blocking(), 2);
    subject.receiver.set_down(true);
    subject.put_all(0..2);
    assert!(matches!(subject.put(2, 10), Err(EngineError::OutboxFull)));
    assert!(matches!(subject.try_delete(0), Err(EngineError::OutboxFull)));
    subject.receiver.set_down(false);
    subject.wait(BACKOFF_SECONDS);
    subject.delete(0);
    subject.wait(1);
    assert_eq!(subject.received(), [Some(0), Some(0), Some(1)]);
}

#[test]
fn a_full_volume_is_emptied_without_losing_an_event_of_a_blocking_queue() {
    let subject = Subject::new(8, blocking(), u64::MAX / 10);
    let mut count = (0..).take_while(|key| subject.put(*key, 30_000).is_ok()).count() as u64;
    subject.run_maintenance();
    for bytes in [30_000, 0] {
        count += (count..).take_while(|key| subject.put(*key, bytes).is_ok()).count() as u64;
    }
    subject.wait(BACKOFF_SECONDS);
    assert!(subject.engine.store().space_level() < SpaceLevel::Rows);
    subject.receiver.received.take();

    // The reserve is bounded. The newest objects are empty, so their deletion frees nothing.
    subject.receiver.set_down(true);
    let is_refused = |key: &u64| matches!(subject.try_delete(*key), Err(EngineError::OutboxFull));
    let refused = (0..count).rev().take(100).find(is_refused).expect("the reserve is used up");
    assert!(refused < count - 2, "the reserve takes several events");
    assert_eq!(subject.rows(), (count - 1 - refused, 0));

    subject.receiver.set_down(false);
    subject.wait(BACKOFF_SECONDS);
    for key in (0..=refused).rev() {
        let mut attempts = (0..10).map(|_| subject.try_delete(key).inspect_err(|_| subject.wait(1)));
        assert!(attempts.any(|outcome| outcome.is_ok()), "key {key} of {count}");
        // The first hundred deletions find the volume as full as it was.
        if refused - key >= 100 && key % 20 == 0 {
            subject.run_maintenance();
        }
    }
    subject.wait(BACKOFF_SECONDS);
    assert_eq!(subject.received(), Vec::from_iter((0..count).map(Some)));
    subject.put_all(0..1);
}

#[test]
fn deletions_on_a_full_volume_succeed_and_leave_a_gap() {
    let subject = Subject::new(8, notifying(&[1]), u64::MAX / 10);
    let mut count = 0;
    for bytes in [30_000, 0] {
        count += (count..).take_while(|key| subject.put(*key, bytes).is_ok()).count() as u64;
    }
    assert!(subject.engine.store().space_level() < SpaceLevel::Rows);
    subject.wait(BACKOFF_SECONDS);
    subject.receiver.received.take();
    subject.receiver.set_down(true);
    (0..20).for_each(|key| subject.delete(key));
    subject.receiver.set_down(false);
    subject.wait(BACKOFF_SECONDS);
    let received = subject.received();
    assert!((1..=2).contains(&received.len()) && received.iter().all(Option::is_none), "{received:?}");
    assert_eq!(subject.rows(), (0, 0));
}

/// Only the single longest queue used to be closed, so the others grew past it in turns.
#[test]
fn several_dead_destinations_stay_within_their_share_of_the_volume() {
    let subject = Subject::new(8, notifying(&[1, 2, 3, 4]), u64::MAX / 10);
    subject.receiver.set_down(true);
    let rows_after = |rounds: std::ops::Range<u64>| {
        for round in rounds {
            subject.put_all(100 * round..100 * (round + 1));
            subject.wait(2);
        }
        subject.rows().0
    };
    let (full, later) = (rows_after(0..7), rows_after(7..10));
    assert!(full < 4 * 700 && later < full + 20, "{full} rows, and then {later}");
}

/// Each row used to count as 512 bytes, whatever its size.
#[test]
fn events_with_metadata_count_with_their_size_also_after_a_restart() {
    let fill = |subject: &Subject, first: u64| {
        subject.receiver.set_down(true);
        for round in first..first + 10 {
            for key in 0..50 {
                let user = vec![(b"a"[..].into(), vec![b'x'; 2000].into())];
                let meta = ObjectMeta { user, ..ObjectMeta::new(0, [round as u8; 16]) };
                let (locator, condition) = (locator(key), WriteCondition::Always);
                let put = PutObject { locator, meta, body: NewBody::None, condition, reservation: None };
                subject.call(put).expect("there is room");
            }
            subject.wait(2);
        }
        subject.rows().0
    };
    let mut rules = notifying(&[1, 2]);
    rules.notifications.iter_mut().for_each(|target| target.rules[0].is_minio = true);
    let subject = Subject::new(8, rules.clone(), u64::MAX / 10);
    let full = fill(&subject, 0);
    assert!(full < 700, "{full} rows");
    cut(&subject.machine);
    let subject = Subject::start(subject.machine, config(1), rules, u64::MAX / 10);
    subject.receiver.set_down(true);
    subject.wait(2);
    let later = fill(&subject, 10);
    assert!(later < full + 20, "{full} rows, and then {later}");
}

#[test]
fn the_events_of_a_deleted_bucket_survive_its_purge_and_a_power_cut() {
    let subject = Subject::new(20, notifying(&[1]), 100);
    subject.receiver.set_down(true);
    subject.put_all(0..2);
    (0..2).for_each(|key| subject.delete(key));
    cut(&subject.machine);

    let subject = Subject::start(subject.machine, config(1), BucketRules::default(), 100);
    subject.receiver.set_down(true);
    let (engine, mut states) = (subject.engine.clone(), BucketStates::default());
    states.set(BUCKET, BucketState::Gone);
    drop(engine.set_bucket_states(&Arc::new(states)));
    engine.outbox().set_rules(&Arc::default());
    run(&subject.machine, async move { engine.purge(BUCKET).await.and(engine.sweep().await) })
        .expect("no faults");
    subject.receiver.set_down(false);
    subject.wait(BACKOFF_SECONDS);
    assert_eq!((subject.received(), subject.rows()), ([0, 0, 1, 1].map(Some).into(), (0, 0)));
}

#[test]
fn a_write_is_durable_before_it_is_delivered_whatever_the_sync_policy() {
    let relaxed = StoreConfig { sync: SyncPolicy::None, ..config(1) };
    for seed in 0..8 {
        let mut rules = replicating(vec![Destination::RemoteBucket(2, "other".into())]);
        rules.notifications.push(notification_target(1));
        // The rule makes the writes versions, but matches none of them.
        rules.replication[0].rules[0].prefix = "none".into();
        let subject = Subject::start(super::machine_of(seed, 20), relaxed, rules, 100);
        subject.put_all(0..1);
        assert!(subject.machine.world.run_until(|| !subject.receiver.received.borrow().is_empty()));
        cut(&subject.machine);
        let subject = Subject::start(subject.machine, relaxed, BucketRules::default(), 100);
        assert_eq!(subject.versions(0).len(), 1, "seed {seed}");
    }
}

#[test]
fn paused_queues_get_no_workers_until_they_are_resumed() {
    const QUEUES: usize = 16;
    let subject = Subject::new(20, notifying(&Vec::from_iter(1..=QUEUES as u64)), 1000);
    subject.receiver.readiness.set(Readiness::Paused);
    subject.wait(2);
    let idle_tasks = subject.machine.world.task_count();
    subject.put_all(0..1);
    subject.wait(10);
    assert_eq!(subject.rows(), (QUEUES as u64, 0));
    assert!(subject.machine.world.task_count() < idle_tasks + QUEUES / 2);
    subject.receiver.readiness.set(Readiness::Ready);
    subject.wait(3);
    assert_eq!(subject.received(), [Some(0); QUEUES]);
}

#[test]
fn a_dead_destination_delays_no_other() {
    let subject = Subject::new(20, notifying(&[1, 2]), 1_000);
    subject.receiver.failure.set(|it| (it.queue.destination == 1).then_some(DeliveryErrorKind::Unavailable));
    subject.put_all(0..300);
    subject.wait(2);
    assert_eq!((subject.received().len(), subject.rows()), (300, (300, 0)));
}

#[test]
fn a_job_fails_only_if_others_succeed_and_can_be_retried() {
    let subject = Subject::new(20, notifying(&[1]), 1_000);
    subject
        .receiver
        .failure
        .set(|it| (it.job.key() == Some(&locator(0).key)).then_some(DeliveryErrorKind::Rejected));
    subject.put_all(0..1);
    subject.wait(20 * BACKOFF_SECONDS);
    assert_eq!(subject.rows(), (1, 0));
    for key in 1..15 {
        subject.put_all(key..key + 1);
        subject.wait(2 * BACKOFF_SECONDS);
    }
    assert_eq!((subject.received().len(), subject.rows()), (14, (0, 1)));
    subject.receiver.set_down(false);
    let retry = MaintainQueue {
        pg: PG,
        queue: Destination::Remote(1).queue(BUCKET),
        action: QueueAction::RetryFailed,
    };
    assert!(matches!(subject.call(retry), Ok(1)));
    subject.wait(1);
    assert_eq!((subject.received().len(), subject.rows()), (15, (0, 0)));
}

/// Keys below 400 are rejected. Two jobs of each key follow one another.
fn subject_with_rejected_head(
    failure: fn(&stria_services::outbox::Delivery) -> Option<DeliveryErrorKind>,
) -> Subject {
    let subject = Subject::new(20, notifying(&[1]), 10_000);
    subject.receiver.failure.set(failure);
    for key in 0..420 {
        subject.put_all(key..key + 1);
        subject.delete(key);
    }
    subject.wait(30);
    assert_eq!(subject.received(), Vec::from_iter((400..420).flat_map(|key| [Some(key); 2])));
    subject
}

fn is_below_400(delivery: &stria_services::outbox::Delivery) -> bool {
    delivery.job.key() < Some(&locator(400).key)
}

#[test]
fn jobs_of_other_keys_overtake_rejected_ones_and_each_key_stays_in_order() {
    let subject = subject_with_rejected_head(|it| is_below_400(it).then_some(DeliveryErrorKind::Rejected));
    subject.receiver.set_down(false);
    // This job must not overtake the two skipped ones of its key.
    subject.put_all(399..400);
    subject.wait(2 * BACKOFF_SECONDS);
    assert_eq!((subject.received().len(), subject.rows()), (841, (0, 0)));
    let mut last_order = std::collections::BTreeMap::new();
    for (_, delivery) in subject.receiver.received.borrow().iter() {
        assert!(last_order.insert(delivery.job.key().cloned(), delivery.order) < Some(delivery.order));
    }
}

#[test]
fn deferred_jobs_are_overtaken_and_never_given_up() {
    let subject = subject_with_rejected_head(|it| is_below_400(it).then_some(DeliveryErrorKind::Deferred));
    for key in 420..440 {
        subject.put_all(key..key + 1);
        subject.wait(2 * BACKOFF_SECONDS);
    }
    assert_eq!((subject.received().len(), subject.rows()), (60, (800, 0)));
}

#[test]
fn lifecycle_rules_skip_a_version_until_its_destination_has_it() {
    let mut rules = replicating(vec![Destination::RemoteBucket(1, "other".into())]);
    rules.replication[0].rules[0].prefix = "none".into();
    let subject = Subject::new(20, rules.clone(), 1_000);
    subject.put_all(0..1);
    cut(&subject.machine);
    let target = &mut rules.replication[0];
    target.rules[0] = ReplicationRule { has_existing_objects: true, ..ReplicationRule::default() };
    target.scans.existing = 1;
    let subject = Subject::start(subject.machine, config(1), rules, 1_000);
    subject.receiver.set_down(true);
    subject.put_all(1..2);
    // The scan queues key 0 without marking it, whereas key 1 is pending.
    subject.wait(2);
    let apply_rules = |key| {
        let version = subject.versions(key)[0].version.expect("it is a version");
        let change = MetadataChange::Class { of: version.id, class: StorageClass::Glacier };
        let transition = UpdateMetadata { locator: locator(key), version: VersionSelector::Current, change };
        let expiry = Expire {
            locator: locator(key),
            version,
            state: VersionState::Current,
            mode: Versioning::Enabled,
        };
        (subject.call(transition).is_ok(), subject.call(expiry).expect("no faults"))
    };
    assert_eq!([0, 1].map(apply_rules), [(false, false); 2]);
    subject.receiver.set_down(false);
    subject.wait(BACKOFF_SECONDS);
    assert_eq!([0, 1].map(apply_rules), [(true, true); 2]);
}

#[test]
fn the_delete_marker_of_an_expiration_reaches_only_sites_even_in_a_scan() {
    let bucket = Destination::RemoteBucket(1, "other".into());
    let site = Destination::Site(SiteName::parse("b").expect("valid"));
    let mut rules = replicating(vec![bucket.clone(), site.clone()]);
    rules.replication[0].rules[0].has_delete_markers = true;
    rules.replication[0].rules[0].has_existing_objects = true;
    // Only the PGs of the bucket are scanned.
    rules.pgs = config(1).pg_count;
    let mut subject = Subject::new(20, rules.clone(), 1_000);
    subject.put_all(0..2);
    subject.wait(2);
    let mode = Versioning::Enabled;
    let version = subject.versions(0)[0].version.expect("it is a version");
    let expiry = Expire { locator: locator(0), version, state: VersionState::Current, mode };
    assert!(subject.call(expiry).expect("no faults"));
    let deletion = DeleteVersion {
        locator: locator(1),
        condition: WriteCondition::Always,
        version: VersionSelector::Current,
        mode,
        bypass: false,
        owner: Box::default(),
    };
    subject.call(deletion).expect("no faults");
    let markers = [0, 1].map(|key| subject.versions(key)[0].version.expect("it is a version").id);
    // Returns whether each marker has been sent to the bucket, and to the site.
    let sent = |subject: &Subject| {
        subject.wait(BACKOFF_SECONDS);
        let received = subject.receiver.received.borrow();
        markers.map(|marker| {
            [&bucket, &site].map(|destination| {
                received.iter().any(|(_, it)| {
                    it.job.destination == *destination
                        && matches!(&it.job.task, Task::Replicate(task) if task.version == marker)
                })
            })
        })
    };
    let all_but_the_expiration = [[false, true], [true, true]];
    assert_eq!(sent(&subject), all_but_the_expiration);
    for (resync, expected) in [(0, [[false; 2]; 2]), (1, all_but_the_expiration)] {
        cut(&subject.machine);
        for target in &mut rules.replication {
            target.scans = ScanGenerations { existing: 1, resync };
        }
        subject = Subject::start(subject.machine, config(1), rules.clone(), 1_000);
        assert_eq!(sent(&subject), expected, "resync {resync}");
    }
}

/// Recording a result rewrites the version, for which a full volume has no room. The worker used to
/// fail there, and its successor sent the version again, every second.
#[test]
fn a_full_volume_does_not_make_replication_repeat_itself() {
    let subject = Subject::new(8, replicating(vec![Destination::RemoteBucket(1, "other".into())]), 1_000);
    subject.receiver.set_down(true);
    assert!((0..).take_while(|key| subject.put(*key, 30_000).is_ok()).count() > 16);
    subject.receiver.set_down(false);
    subject.wait(2 * BACKOFF_SECONDS);
    let mut received = subject.received();
    let count = received.len();
    received.dedup();
    assert!(count > 0 && received.len() == count, "{count} deliveries of {} versions", received.len());
}

/// The change of an ACL goes to sites only. It used to invalidate the result of a running job for
/// another destination, which then stayed pending without a job.
#[test]
fn a_change_for_one_destination_leaves_no_other_pending() {
    let site = Destination::Site(SiteName::parse("b").expect("valid"));
    let subject =
        Subject::new(20, replicating(vec![Destination::RemoteBucket(1, "other".into()), site]), 100);
    for key in 0..8 {
        subject.put_all(key..key + 1);
        let is_sent = |(_, it): &(u64, stria_services::outbox::Delivery)| matches!((&it.job.destination, &it.job.task), (Destination::RemoteBucket(..), Task::Replicate(task)) if task.key == locator(key).key);
        assert!(subject.machine.world.run_until(|| subject.receiver.received.borrow().iter().any(is_sent)));
        let change = MetadataChange::Acl { authorized_acl: Box::default(), acl: b"owner"[..].into() };
        subject
            .call(UpdateMetadata { locator: locator(key), version: VersionSelector::Current, change })
            .expect("it exists");
        subject.wait(1);
        let replication = subject.versions(key).remove(0).replication.expect("it is replicated");
        assert_eq!(replication.status_name(None), Some("COMPLETED"));
    }
}

/// Other sites would apply the tombstone to a version that reuses its id.
#[test]
fn a_new_version_id_is_above_the_tombstones_of_its_key_after_the_clock_goes_back() {
    let site = Destination::Site(SiteName::parse("b").expect("valid"));
    let subject = Subject::new(20, replicating(vec![site]), 100);
    let put_version = || {
        subject.put_all(0..1);
        subject.versions(0)[0].version.expect("it is a version").id
    };
    let deleted = put_version();
    let delete = DeleteVersion {
        locator: locator(0),
        condition: WriteCondition::Always,
        version: VersionSelector::Id(deleted),
        mode: Versioning::Enabled,
        bypass: false,
        owner: Box::default(),
    };
    assert!(subject.call(delete).expect("it is not locked").existed);
    subject.machine.world.shift_wall_ms(-60_000);
    assert!(put_version() > deleted, "the new id is not above the tombstone");
}

/// A page used to take all versions of its last key, whatever the limit of the queue.
#[test]
fn a_scan_splits_a_key_within_the_queue_limit_and_resumes_oldest_first_after_a_power_cut() {
    for queue_rows_max in [2, 40, 100_000] {
        let mut rules = replicating(vec![Destination::RemoteBucket(1, "other".into())]);
        rules.replication[0].rules[0].prefix = "none".into();
        // Only the PGs of the bucket are scanned, and they share the limit.
        rules.pgs = config(1).pg_count;
        let total_rows_max = queue_rows_max * u64::from(rules.pgs);
        let subject = Subject::new(40, rules.clone(), total_rows_max);
        for (key, count) in [(0, 1), (1, 600), (2, 3)] {
            (0..count).for_each(|_| subject.put(key, 0).expect("there is room"));
        }
        cut(&subject.machine);
        rules.replication[0].rules[0].prefix.clear();
        rules.replication[0].scans.resync = 1;

        let first = Subject::start(subject.machine, config(1), rules.clone(), total_rows_max);
        assert!(first.machine.world.run_until(|| {
            assert!(first.machine.world.now_ns() < 3_600_000_000_000, "the scan makes no progress");
            // The check of a key may exceed the limit by one job.
            let pending = first.rows().0;
            assert!(pending <= queue_rows_max.min(300) + 1, "{pending} jobs, limit {queue_rows_max}");
            first.receiver.received.borrow().len() >= 200
        }));
        cut(&first.machine);
        let second = Subject::start(first.machine, config(1), rules, total_rows_max);
        second.wait(2 * BACKOFF_SECONDS);
        let received = [first.receiver.received.take(), second.receiver.received.take()].concat();
        for key in 0..3 {
            let jobs = received.iter().map(|(_, delivery)| &delivery.job);
            let of_key = jobs.filter(|job| job.key() == Some(&locator(key).key));
            let mut sent = Vec::from_iter(of_key.map(|job| match &job.task {
                Task::Replicate(task) => Some(task.version),
                _ => None,
            }));
            sent.dedup();
            let oldest_first =
                second.versions(key).into_iter().rev().map(|meta| meta.version.map(|it| it.id));
            assert_eq!(sent, Vec::from_iter(oldest_first.chain([None])), "key {key}, limit {queue_rows_max}");
        }
    }
}

/// Delete markers and their jobs used to fill the index beyond its limit.
#[test]
fn delete_markers_and_their_jobs_stay_within_the_index_limit() {
    let machine = machine(40);
    let drive = super::up(&machine, 1);
    let config = EngineConfig::new(0, 2 << 20);
    let sink = Box::new(CollectingSink::default());
    let engine = Engine::new(drive.stores[0].clone(), drive.volumes[0].clone(), config, sink);
    let destinations = (0..16).map(|id| Destination::RemoteBucket(id, "other".into()));
    let mut rules = replicating(destinations.collect());
    rules.replication.iter_mut().for_each(|target| target.rules[0].has_delete_markers = true);
    engine.outbox().set_rules(&rules_of(BUCKET, rules));
    let marker = DeleteVersion {
        locator: ObjectLocator { key: vec![b'k'; 1000].into(), ..locator(0) },
        condition: WriteCondition::Always,
        version: VersionSelector::Current,
        mode: Versioning::Enabled,
        bypass: false,
        owner: Box::default(),
    };
    run(&machine, async move {
        engine.queues().load_queues(PG).await.expect("no faults");
        while engine.queues().queue_stats(PG).iter().map(|queue| queue.gaps).sum::<u64>() < 16 {
            marker.clone().run(&engine).await.expect("the jobs leave room for writes");
            assert!(engine.store().index_bytes() <= 2 << 20);
        }
        let mut newest = None;
        while let Ok(deleted) = marker.clone().run(&engine).await {
            newest = deleted.version;
            assert!(engine.store().index_bytes() <= 2 << 20);
        }
        assert!(matches!(marker.clone().run(&engine).await, Err(EngineError::OverBudget)));
        let version = VersionSelector::Id(newest.expect("a marker").id);
        DeleteVersion { version, ..marker }.run(&engine).await.expect("a removal is never refused");
    });
}
