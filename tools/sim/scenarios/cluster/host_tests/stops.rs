//! Drives that stop and start again in a running process.

use stria_engine::{
    calls::{FoundBody, Lookup},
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
        on_hosts(seed, layout, async move |nodes| {
            let stopped = nodes.primary(PG);
            let gateway = gateway(&nodes, stopped);
            for key in 0..KEYS {
                put(&gateway, key, 1, LARGE_BYTES).await.expect("all nodes are up");
            }
            nodes.stop(stopped).await;
            let stopped_ns = nodes.world.now_ns();
            for key in 0..KEYS {
                assert_eq!(get(&gateway, key).await.expect("the PG fails over"), 1);
                put(&gateway, key, 2, LARGE_BYTES).await.expect("the PG has failed over");
            }
            assert!(nodes.world.now_ns() < stopped_ns + SECOND_NS, "seed {seed}, {layout:?}");
            nodes.start(stopped).await;
            erasure::wait_until_repaired(&nodes).await;
            for key in 0..KEYS {
                assert_eq!(get(&gateway, key).await.expect("all nodes are up"), 2);
            }
        });
    }
}

#[test]
fn a_late_release_does_not_free_the_pin_of_a_later_incarnation() {
    on_hosts(1, replicated(1, 4), async |nodes| {
        let (primary, gateway) = (nodes.primary(PG), gateway(&nodes, 1));
        put(&gateway, KEY, 1, LARGE_BYTES).await.expect("all nodes are up");
        let pin = async || {
            let lookup = Lookup { locator: locator(KEY), version: VersionSelector::Current, body: true };
            let found = gateway.call(PG, lookup).await.expect("the object exists");
            let FoundBody::Extents(body) = &found.body else { panic!("the body is large") };
            assert_eq!(found.pin_node, primary);
            (PinGuard::for_lookup(&gateway, PG, &found), body.id)
        };
        let (earlier, _) = pin().await;
        nodes.stop(primary).await;
        nodes.start(primary).await;
        assert!(nodes.wait_until_clean(60).await, "{}", nodes.describe());
        let (later, body) = pin().await;
        drop(earlier);
        // The standby pins of the earlier reader expire meanwhile.
        sleep(&nodes, 400 * SECOND_NS).await;
        assert!(nodes.node(primary).store_of(PG).is_pinned(body));
        drop(later);
        sleep(&nodes, SECOND_NS).await;
        assert!(!nodes.node(primary).store_of(PG).is_pinned(body));
    });
}

#[test]
fn a_thousand_stops_leak_no_task_buffer_or_shard() {
    on_hosts(1, coded(1, 4), async |nodes| {
        let (gateway, mut scopes) = (gateway(&nodes, 1), Vec::new());
        let idle = (nodes.world.task_count(), SimBuf::in_use());
        for round in 0..1_000 {
            let (node, key, caller) = (nodes.any(), round % KEYS, gateway.clone());
            // The stop may fail these requests, at any point.
            gateway.env().run(async move {
                drop(put(&caller, key, round + 1, [100, 40_000][round as usize / 12 % 2]).await);
                drop(get(&caller, key).await);
            });
            sleep(&nodes, nodes.world.rng(|rng| rng.below(3_000_000))).await;
            scopes.extend(nodes.node(node).envs.iter().map(|env| env.scope().clone()));
            nodes.stop(node).await;
            sleep(&nodes, SECOND_NS / 20).await;
            nodes.start(node).await;
            sleep(&nodes, SECOND_NS / 5).await;
        }
        // Pins and uploads that a stop has orphaned expire after five minutes.
        sleep(&nodes, 400 * SECOND_NS).await;
        assert!(nodes.wait_until_clean(60).await, "{}", nodes.describe());
        assert_eq!(scopes.iter().filter(|scope| scope.is_in_use()).count(), 0, "shards have leaked");
        // Periodic work has a few tasks and buffers at times, and stores keep some buffers.
        assert!(nodes.world.task_count() < idle.0 + 50, "{} tasks after {idle:?}", nodes.world.task_count());
        assert!(SimBuf::in_use() < idle.1 + 50, "{} buffers after {idle:?}", SimBuf::in_use());
    });
}

/// A quorum of five replicas takes two backfills, which the primary admits one after the other.
#[test]
fn activation_admits_the_next_backfill_as_soon_as_one_has_finished() {
    on_hosts(1, replicated(1, 6), async |nodes| {
        nodes.change(&MapChange::SetPolicy(PolicyChange::Replicas(Some(5))));
        assert!(nodes.wait_until_clean(60).await, "{}", nodes.describe());
        let (primary, acting) = (nodes.primary(PG), nodes.acting(PG));
        assert_eq!(acting.len(), 5);
        // The first writes occupy the hung drives, so only the primary stores the last ones. After
        // the power cut its log is too short to send them.
        let replicas = || acting.iter().filter(|node| **node != primary);
        replicas().for_each(|node| nodes.set_hung(*node, true));
        for version in 1..=20 {
            let writer = gateway(&nodes, primary);
            writer.env().clone().spawn(async move { drop(put(&writer, KEY, version, 100).await) });
            sleep(&nodes, SECOND_NS / 50).await;
        }
        nodes.kill(1, true);
        nodes.log_bytes_max.set(2_000);
        replicas().for_each(|node| nodes.set_hung(*node, false));
        for node in 1..=6 {
            nodes.start(node).await;
        }
        sleep(&nodes, 15 * SECOND_NS).await;
        assert!(nodes.is_serving(nodes.primary(PG), PG), "{}", nodes.describe());
    });
}
