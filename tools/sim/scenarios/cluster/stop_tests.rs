//! Failover from a drive whose host reports that it has stopped.

use stria_base::PgId;
use stria_sim::cluster::{
    clients::{PGS, get, put},
    workload::{Topology, new_cluster},
};

use super::tests::on_three;

const SECOND_NS: u64 = 1_000_000_000;

/// The leases that a killed primary holds delay its successor by at least three seconds.
#[test]
fn service_resumes_within_a_second_of_a_reported_stop() {
    let keys = 0..u64::from(PGS);
    for (seed, topology) in (1..=8).flat_map(|seed| [(seed, Topology::Three), (seed, Topology::Witness)]) {
        let keys = keys.clone();
        on_three(new_cluster(seed, 2, topology), async move |cluster| {
            let stopped = cluster.primary(PgId(0));
            let gateway = cluster.routers(stopped % 2 + 1).remove(0);
            for key in keys.clone() {
                put(&gateway, key, 1, 100).await.expect("all drives are up");
            }
            // A successor that lacks records may hand the PG on, and the next one waits for leases.
            assert!(cluster.wait_until_clean(10).await);
            cluster.stop(stopped).await;
            let stopped_ns = cluster.world.now_ns();
            while !(0..PGS).map(PgId).all(|pg| cluster.is_serving(cluster.primary(pg), pg)) {
                assert!(cluster.world.now_ns() < stopped_ns + SECOND_NS, "seed {seed}{}", cluster.describe());
                cluster.world.sleep_until(cluster.world.now_ns() + SECOND_NS / 100).await;
            }
            for key in keys.clone() {
                assert_eq!(get(&gateway, key).await.expect("the PG has failed over"), 1, "key {key}");
                put(&gateway, key, 2, 100).await.expect("the PG has failed over");
            }
            let took_ns = cluster.world.now_ns() - stopped_ns;
            assert!(took_ns < SECOND_NS, "seed {seed}: {took_ns} ns");

            cluster.start(stopped).await;
            assert!(cluster.wait_until_clean(30).await, "the drive returns{}", cluster.describe());
            for key in keys {
                assert_eq!(get(&cluster.routers(stopped)[0], key).await.expect("all drives are up"), 2);
            }
        });
    }
}
