//! Drives that stop and start again in a running process.

use stria_engine::{
    calls::{FoundBody, Lookup, ReadRange},
    object::VersionSelector,
};
use stria_env::Env;
use stria_pg::PinGuard;
use stria_placement::{MapChange, PolicyChange};
use stria_sim::{
    cluster::clients::{KEYS, get, locator, put},
    world::SimBuf,
};

use super::*;

/// The leases of a primary that is merely gone delay its successor by at least three seconds.
#[test]
fn gateways_serve_every_key_within_a_second_of_a_stop() {
    for (seed, layout) in (1..=3).flat_map(|seed| all_layouts().map(|layout| (seed, layout))) {
        on_hosts(seed, layout, async move |cluster| {
            let stopped = cluster.primary(PG);
            let gateway = gateway(&cluster, stopped);
            for key in 0..KEYS {
                put(&gateway, key, 1, LARGE_BYTES).await.expect("all drives are up");
            }
            cluster.stop(stopped).await;
            let stopped_ns = cluster.world.now_ns();
            for key in 0..KEYS {
                assert_eq!(get(&gateway, key).await.expect("the PG fails over"), 1);
                put(&gateway, key, 2, LARGE_BYTES).await.expect("the PG has failed over");
            }
            assert!(cluster.world.now_ns() < stopped_ns + SECOND_NS, "seed {seed}, {layout:?}");
            cluster.start(stopped).await;
            erasure::wait_until_repaired(&cluster).await;
            for key in 0..KEYS {
                assert_eq!(get(&gateway, key).await.expect("all drives are up"), 2);
            }
        });
    }
}

#[test]
fn a_late_release_does_not_free_the_pin_of_a_later_incarnation() {
    on_hosts(1, replicated(1, 4), async |cluster| {
        let (primary, gateway) = (cluster.primary(PG), gateway(&cluster, 1));
        put(&gateway, KEY, 1, LARGE_BYTES).await.expect("all drives are up");
        let pin = async || {
            let lookup = Lookup {
                locator: locator(KEY),
                version: VersionSelector::Current,
                body: true,
                range: ReadRange::All,
            };
            let found = gateway.call(PG, lookup).await.expect("the object exists");
            let FoundBody::Extents(body) = &found.body else { panic!("the body is large") };
            assert_eq!(found.pin_drive, primary);
            (PinGuard::for_lookup(&gateway, PG, &found), body.id)
        };
        let (earlier, _) = pin().await;
        cluster.stop(primary).await;
        cluster.start(primary).await;
        assert!(cluster.wait_until_clean(60).await, "{}", cluster.describe());
        let (later, body) = pin().await;
        drop(earlier);
        // The standby pins of the earlier reader expire meanwhile.
        sleep(&cluster, 400 * SECOND_NS).await;
        assert!(cluster.drive(primary).store_of(PG).is_pinned(body));
        drop(later);
        sleep(&cluster, SECOND_NS).await;
        assert!(!cluster.drive(primary).store_of(PG).is_pinned(body));
    });
}

#[test]
fn a_thousand_stops_leak_no_task_buffer_or_shard() {
    on_hosts(1, coded(1, 4), async |cluster| {
        let (gateway, mut scopes) = (gateway(&cluster, 1), Vec::new());
        let idle = (cluster.world.task_count(), SimBuf::in_use());
        for round in 0..1_000 {
            let (drive, key, caller) = (cluster.any(), round % KEYS, gateway.clone());
            // The stop may fail these requests, at any point.
            gateway.env().run(async move {
                drop(put(&caller, key, round + 1, [100, 40_000][round as usize / 12 % 2]).await);
                drop(get(&caller, key).await);
            });
            sleep(&cluster, cluster.world.rng(|rng| rng.below(3_000_000))).await;
            scopes.extend(cluster.drive(drive).envs.iter().map(|env| env.scope().clone()));
            cluster.stop(drive).await;
            sleep(&cluster, SECOND_NS / 20).await;
            cluster.start(drive).await;
            sleep(&cluster, SECOND_NS / 5).await;
        }
        // Pins and uploads that a stop has orphaned expire after five minutes.
        sleep(&cluster, 400 * SECOND_NS).await;
        assert!(cluster.wait_until_clean(60).await, "{}", cluster.describe());
        assert_eq!(scopes.iter().filter(|scope| scope.is_in_use()).count(), 0, "shards have leaked");
        // Periodic work has a few tasks and buffers at times, and stores keep some buffers.
        assert!(
            cluster.world.task_count() < idle.0 + 50,
            "{} tasks after {idle:?}",
            cluster.world.task_count()
        );
        assert!(SimBuf::in_use() < idle.1 + 50, "{} buffers after {idle:?}", SimBuf::in_use());
    });
}

/// A quorum of five replicas takes two backfills, which the primary admits one after the other.
#[test]
fn activation_admits_the_next_backfill_as_soon_as_one_has_finished() {
    on_hosts(1, replicated(1, 6), async |cluster| {
        cluster.change(&MapChange::SetPolicy(PolicyChange::Replicas(Some(5))));
        assert!(cluster.wait_until_clean(60).await, "{}", cluster.describe());
        let (primary, acting) = (cluster.primary(PG), cluster.acting(PG));
        assert_eq!(acting.len(), 5);
        // The first writes occupy the hung drives, so only the primary stores the last ones. After
        // the power cut its log is too short to send them.
        let replicas = || acting.iter().filter(|drive| **drive != primary);
        replicas().for_each(|drive| cluster.set_hung(*drive, true));
        for version in 1..=20 {
            let writer = gateway(&cluster, primary);
            writer.env().clone().spawn(async move { drop(put(&writer, KEY, version, 100).await) });
            sleep(&cluster, SECOND_NS / 50).await;
        }
        cluster.kill(1, true);
        cluster.log_bytes_max.set(2_000);
        replicas().for_each(|drive| cluster.set_hung(*drive, false));
        for drive in 1..=6 {
            cluster.start(drive).await;
        }
        sleep(&cluster, 15 * SECOND_NS).await;
        assert!(cluster.is_serving(cluster.primary(PG), PG), "{}", cluster.describe());
    });
}
