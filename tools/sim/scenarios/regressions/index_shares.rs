//! The accounts' shares of an index that is nearly full.

use stria_base::{BucketId, PgId, Versioning};
use stria_bucket::{
    outbox::{BucketRules, Destination, ReplicationTarget},
    replication::ReplicationRule,
};
use stria_engine::{
    Engine, EngineConfig, EngineError, ObjectMeta,
    batch::{BatchEntry, BatchOutcome, WriteBatch},
    calls::{DeleteObject, DeleteVersion, ObjectLocator, Operation, PutObject, PutVersion},
    events::CollectingSink,
    object::VersionSelector,
    precondition::WriteCondition,
};
use stria_sim::{
    drive::Machine,
    outbox::{notification_target, rules_of},
    world::SimEnv,
};
use stria_store::NewBody;

use crate::regressions::{machine, run, up};

const PG: PgId = PgId(0);
const BUDGET: u64 = 1 << 20;
/// Two buckets of the account that fills the index.
const LARGE: BucketId = BucketId(1);
const SIBLING: BucketId = BucketId(2);
/// The bucket of another account.
const SMALL: BucketId = BucketId(3);

fn start(machine: &Machine) -> Engine<SimEnv> {
    let drive = up(machine, 1);
    let config = EngineConfig::new(0, BUDGET as usize);
    let sink = Box::new(CollectingSink::default());
    let engine = Engine::new(drive.stores[0].clone(), drive.volumes[0].clone(), config, sink);
    engine.set_bucket_owners(|bucket| Some(if bucket == SMALL { "small".into() } else { "large".into() }));
    engine
}

/// Returns a long key that shares no long prefix with others.
fn locator(bucket: BucketId, key: u32) -> ObjectLocator {
    ObjectLocator { pg: PG, bucket, key: format!("{key:04}").repeat(250).into() }
}

/// Whether a write was admitted. Any other failure ends the test.
fn is_admitted<T>(result: Result<T, EngineError>) -> bool {
    match result {
        Ok(_) => true,
        Err(EngineError::OverBudget) => false,
        Err(error) => panic!("{error}"),
    }
}

async fn put(engine: &Engine<SimEnv>, bucket: BucketId, key: u32) -> bool {
    let put = PutObject {
        locator: locator(bucket, key),
        meta: ObjectMeta::new(0, [0; 16]),
        body: NewBody::None,
        condition: WriteCondition::Always,
        reservation: None,
    };
    is_admitted(put.run(engine).await)
}

/// Puts objects into `bucket` until one is refused.
async fn fill(engine: &Engine<SimEnv>, bucket: BucketId) {
    let mut key = 0;
    while put(engine, bucket, key).await {
        key += 1;
    }
}

#[test]
fn only_the_account_that_fills_the_index_is_refused() {
    let machine = machine(40);
    let engine = start(&machine);
    run(&machine, async move {
        let marker = |key| DeleteVersion {
            locator: locator(LARGE, key),
            condition: WriteCondition::Always,
            version: VersionSelector::Current,
            mode: Versioning::Enabled,
            bypass: false,
            owner: Box::default(),
        };
        let mut key = 0;
        while is_admitted(marker(key).run(&engine).await) {
            key += 1;
        }
        assert!(engine.store().index_bytes() > BUDGET / 100 * 96, "one account gets nearly all");
        assert!(!put(&engine, SIBLING, 0).await, "another bucket has no share of its own");
        assert!(put(&engine, SMALL, 0).await);
        fill(&engine, SMALL).await;
        assert!(engine.store().index_bytes() < BUDGET / 100 * 101, "the budget holds for all");
    });
}

#[test]
fn a_full_index_is_reported_until_deletions_make_room() {
    let machine = machine(40);
    let engine = start(&machine);
    run(&machine, async move {
        assert!(!engine.is_index_full());
        fill(&engine, LARGE).await;
        assert!(engine.is_index_full() && engine.store().index_bytes() < BUDGET);
        let condition = WriteCondition::Always;
        let batch = WriteBatch(vec![BatchEntry { locator: locator(LARGE, 0), condition, object: None }]);
        assert!(matches!(batch.run(&engine).await, Ok(BatchOutcome::Committed)));
        for key in 1..100 {
            let deletion = DeleteObject { locator: locator(LARGE, key), condition: WriteCondition::Always };
            deletion.run(&engine).await.expect("a deletion is never refused");
        }
        assert!(!engine.is_index_full());
        assert!(put(&engine, LARGE, 0).await);
    });
}

#[test]
fn outbox_jobs_count_towards_the_share_of_their_account() {
    let machine = machine(40);
    let engine = start(&machine);
    let notifications = vec![notification_target(1)];
    engine.outbox().set_rules(&rules_of(LARGE, BucketRules { pgs: 1, notifications, ..Default::default() }));
    run(&machine, async move {
        for key in 0..20 {
            assert!(put(&engine, SMALL, key).await);
        }
        while put(&engine, LARGE, 0).await {}
        assert!(put(&engine, SMALL, 20).await);
    });
}

#[test]
fn replication_continues_while_another_account_fills_the_index() {
    let machine = machine(40);
    let engine = start(&machine);
    let replication = vec![ReplicationTarget {
        destination: Destination::RemoteBucket(1, "other".into()),
        rules: vec![ReplicationRule::default()],
        scans: Default::default(),
    }];
    engine.outbox().set_rules(&rules_of(SMALL, BucketRules { pgs: 1, replication, ..Default::default() }));
    run(&machine, async move {
        engine.queues().load_queues(PG).await.expect("no faults");
        fill(&engine, LARGE).await;
        let version = PutVersion {
            locator: locator(SMALL, 0),
            meta: ObjectMeta::new(0, [0; 16]),
            body: NewBody::None,
            condition: WriteCondition::Always,
            mode: Versioning::Enabled,
            reservation: None,
        };
        version.run(&engine).await.expect("the account is within its share");
        let queue = engine.queues().queue_stats(PG).remove(0);
        assert!(queue.pending > 0 && queue.gaps == 0, "{queue:?}");
    });
}
