//! Resharding of a bucket with inline, replicated and coded bodies, while drives crash.

use std::cell::RefCell;

use bytes::Bytes;
use stria_base::{
    BucketStates,
    history::AsOf,
    ids,
    reshard::{ReshardChange, Sharding},
};
use stria_engine::calls::ObjectLocator;
use stria_pg::ReshardTask;
use stria_services::history::take_cuts;
use stria_sim::{
    cluster::clients::{PGS, content},
    history::{self, SimMetadata, SimObject},
};

use super::*;

const OBJECTS: u64 = 40;
const OLD_PGS: u16 = 1;
const NEW_PGS: u16 = 4;

fn locate(key: u64, pgs: u16) -> ObjectLocator {
    let key = Bytes::copy_from_slice(&key.to_be_bytes());
    ObjectLocator { pg: ids::pg_of(BUCKET, &key, pgs, PGS), bucket: BUCKET, key }
}

fn size(key: u64) -> u64 {
    [100, 32_900, BYTES][key as usize % 3]
}

async fn write(router: &Router<SimEnv>, locator: ObjectLocator, key: u64) -> Result<(), EngineError> {
    let body = stria_sim::cluster::clients::write_body(router, &locator, key, size(key)).await?;
    let (pg, meta, condition) = (locator.pg, ObjectMeta::new(size(key), [0; 16]), WriteCondition::Always);
    router.call(pg, PutObject { locator, meta, body, condition, reservation: None }).await.map(drop)
}

async fn read(router: &Router<SimEnv>, locator: ObjectLocator) -> Result<Bytes, EngineError> {
    let pg = locator.pg;
    let found = router
        .call(pg, Lookup { locator, version: VersionSelector::Current, body: true, range: ReadRange::All })
        .await?;
    let _pin = PinGuard::for_lookup(&router.pg_client(), pg, &found);
    let source = match found.body {
        FoundBody::Bytes(bytes) => return Ok(bytes),
        FoundBody::Extents(body) => BodySource::new(&router.pg_client(), body, pg, Vec::new),
        FoundBody::Coded(body, set) => BodySource::coded(&router.pg_client(), body, pg, *set),
        other => panic!("{other:?}"),
    };
    source.read_range(0, source.bytes()).await
}

/// Plays the control plane: gives all shards the current state, and starts their pending tasks. A
/// drive crashes shortly afterwards in each of the first `crashes` rounds.
async fn run_to_end(
    cluster: &Rc<SimCluster>,
    mut states: BucketStates,
    sharding: &Rc<RefCell<Sharding>>,
    crashes: u64,
    cancels: bool,
) {
    for round in 0..200 {
        if cancels && round == 1 {
            // It may be too late for that.
            let _ = sharding.borrow_mut().apply(ReshardChange::Cancel, PGS);
        }
        states.set_sharding(BUCKET, sharding.borrow().clone());
        let routers = Vec::from_iter((1..cluster.count()).flat_map(|id| cluster.routers(id)));
        routers.iter().for_each(|router| drop(router.engine().set_bucket_states(&Arc::new(states.clone()))));
        if !sharding.borrow().is_changing() {
            return;
        }
        for router in &routers {
            for task in ReshardTask::pending(router) {
                let sharding = sharding.clone();
                router.env().spawn(async move {
                    if let Ok(change) = task.run().await {
                        sharding.borrow_mut().apply(change, PGS).expect("a report is never refused");
                    }
                });
            }
        }
        if round < crashes {
            sleep(cluster, cluster.world.rng(|rng| rng.below(SECOND_NS / 50))).await;
            let pg = ids::pg_in_bucket(BUCKET, cluster.world.rng(|rng| rng.below(3)) as u16, PGS);
            let drive = cluster.primary(pg);
            cluster.kill(drive, true);
            cluster.start(drive).await;
        }
        sleep(cluster, 3 * SECOND_NS).await;
    }
    panic!("the resharding does not end: {:?}{}", sharding.borrow(), cluster.describe());
}

#[test]
fn resharding_survives_crashes_and_leaves_one_copy_of_each_object() {
    for seed in 1..=6 {
        on_seed(seed, 4, async move |cluster| {
            for key in 0..OBJECTS {
                write(&router(&cluster, 1), locate(key, OLD_PGS), key).await.expect("all are up");
            }
            let sharding = Rc::new(RefCell::new(Sharding { pgs: OLD_PGS, ..Sharding::default() }));
            sharding.borrow_mut().apply(ReshardChange::Begin(NEW_PGS), PGS).expect("possible");
            run_to_end(&cluster, BucketStates::default(), &sharding, seed - 1, seed.is_multiple_of(3)).await;
            wait_until_repaired(&cluster).await;
            let (pgs, router) = (sharding.borrow().pgs, router(&cluster, 2));
            for key in 0..OBJECTS {
                assert_eq!(
                    read(&router, locate(key, pgs)).await.expect("all are up"),
                    content(key, size(key))
                );
                let outdated = locate(key, OLD_PGS + NEW_PGS - pgs);
                if outdated.pg != locate(key, pgs).pg {
                    assert!(matches!(read(&router, outdated.clone()).await, Err(EngineError::Resharding)));
                    assert!(matches!(write(&router, outdated, key).await, Err(EngineError::Resharding)));
                }
            }
            audit(&cluster);
            wait_until_consistent(&cluster).await;
            let usage = router.pg_client().bucket_usage(vec![BUCKET]).await.expect("all are up");
            assert_eq!((usage[0].objects, usage[0].body_bytes), (OBJECTS, (0..OBJECTS).map(size).sum()));
        });
    }
}

#[test]
fn history_follows_its_keys_and_the_new_pgs_keep_what_a_snapshot_sees() {
    on_drives(4, async |cluster| {
        let (metadata, current) = (SimMetadata::default(), VersionSelector::Current);
        let mode = |key: u64| if key % 4 < 2 { Versioning::Off } else { Versioning::Suspended };
        let gateway = router(&cluster, 1).pg_client();
        for key in 0..OBJECTS {
            let object = SimObject { parts: 2 * u16::from(key % 5 == 0), ..SimObject::new(key, size(key)) };
            object.put(&gateway, locate(key, OLD_PGS), mode(key)).await.expect("all are up");
        }
        let id = metadata.begin(BUCKET, 1).expect("it is the first");
        take_cuts(&gateway, BUCKET, &[locate(0, OLD_PGS).pg], id).await.expect("all are up");
        assert!(metadata.finish(BUCKET, id));
        for key in (0..OBJECTS).step_by(2) {
            history::delete(&gateway, locate(key, OLD_PGS), current, mode(key)).await.expect("all are up");
        }
        let sharding = Rc::new(RefCell::new(Sharding { pgs: OLD_PGS, ..Sharding::default() }));
        sharding.borrow_mut().apply(ReshardChange::Begin(NEW_PGS), PGS).expect("possible");
        run_to_end(&cluster, BucketStates::clone(&metadata.states()), &sharding, 2, false).await;
        wait_until_repaired(&cluster).await;
        let gateway = router(&cluster, 1).pg_client();
        for key in 0..OBJECTS {
            let locator = locate(key, NEW_PGS);
            SimObject::new(OBJECTS, 10).put(&gateway, locator.clone(), mode(key)).await.expect("all are up");
            let read = history::read_object(&gateway, &locator, current, Some(AsOf::Snapshot(id))).await;
            assert_eq!(read.map(|(meta, _)| history::number_of(meta.etag.md5)).ok(), Some(key));
        }
        audit(&cluster);
        wait_until_consistent(&cluster).await;
        let usage = gateway.bucket_usage(vec![BUCKET]).await.expect("all are up");
        assert_eq!(usage[0].history_objects, OBJECTS);
    });
}

/// The copies of packed bodies are replicas, which would take several times their space.
#[test]
fn copies_are_packed_before_the_resharding_ends() {
    on_drives(4, async |cluster| {
        cluster.change(&MapChange::SetPolicy(stria_placement::PolicyChange::Packing(true)));
        let keys = || (0..OBJECTS).map(|nth| 3 * nth + 1);
        for key in keys() {
            write(&router(&cluster, 1), locate(key, OLD_PGS), key).await.expect("all are up");
        }
        sleep(&cluster, 15 * SECOND_NS).await;
        let sharding = Rc::new(RefCell::new(Sharding { pgs: OLD_PGS, ..Sharding::default() }));
        sharding.borrow_mut().apply(ReshardChange::Begin(NEW_PGS), PGS).expect("possible");
        let mut states = BucketStates::default();
        states.set_sharding(BUCKET, sharding.borrow().clone());
        let routers = Vec::from_iter((1..cluster.count()).flat_map(|id| cluster.routers(id)));
        routers.iter().for_each(|router| drop(router.engine().set_bucket_states(&Arc::new(states.clone()))));
        for task in routers.iter().flat_map(ReshardTask::pending) {
            task.run().await.expect("all are up");
        }
        assert!(Census::take(&cluster).await.replicated > 20);
        sleep(&cluster, 15 * SECOND_NS).await;
        // Fewer bodies than a stripe has cells do not make a pack.
        assert!(Census::take(&cluster).await.replicated < 4);

        run_to_end(&cluster, states, &sharding, 0, false).await;
        for key in keys() {
            let body = read(&router(&cluster, 2), locate(key, NEW_PGS)).await.expect("all are up");
            assert_eq!(body, content(key, size(key)));
        }
    });
}
