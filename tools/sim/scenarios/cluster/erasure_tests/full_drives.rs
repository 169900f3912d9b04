//! The replacement of a drive in a cluster that is full.

use stria_base::MIB;
use stria_placement::Fullness;
use stria_sim::cluster::clients::KEYS;

use super::*;

/// Writes coded bodies until the cluster keeps refusing them. They fill all drives alike.
async fn fill(cluster: &Rc<SimCluster>) {
    let mut refusals = 0;
    for number in 0.. {
        if put(&primary(cluster), number * KEYS + number % 11, 1, 200_000).await.is_err() {
            refusals += 1;
            sleep(cluster, SECOND_NS).await;
        }
        if refusals == 20 {
            return;
        }
    }
}

/// Regression: rebuilt fragments filled the new drive up to the limit of backfills, so it got no PG
/// replicas. That limit also kept it from taking as much data as its predecessor had.
#[test]
fn an_equal_drive_restores_the_redundancy_of_a_full_cluster() {
    // Both seeds leave more data to rebuild than that limit allows.
    [4, 6].into_iter().for_each(replace_the_fullest_drive);
}

fn replace_the_fullest_drive(seed: u64) {
    let cluster = erasure::cluster_with_disks(seed, 4, u64::MAX, &[1], 64 * MIB);
    let world = cluster.world.clone();
    let test = async move {
        erasure::start(&cluster).await;
        assert!(cluster.wait_until_clean(10).await);
        fill(&cluster).await;
        let fullness = |id: &DriveId| cluster.map.borrow().drives[id].space.fullness;
        let old = (1..=4).map(DriveId).max_by_key(fullness).expect("there are four");
        assert!(fullness(&old) >= Fullness::BackfillFull, "{}", cluster.describe());
        let degraded_before = stats(&cluster).degraded_bytes;

        cluster.stop(old.0).await;
        cluster.start(5).await;
        cluster.change(&MapChange::Replace { old, new: DriveId(5) });
        sleep(&cluster, 60 * SECOND_NS).await;
        let map = cluster.map.borrow().clone();
        assert!(map.pgs.iter().all(|mapping| !mapping.acting.contains(&old)), "{}", cluster.describe());
        let after = stats(&cluster);
        assert!(after.degraded_bytes <= degraded_before, "{after:?} after {degraded_before}");
    };
    world.run(test).expect("it ends");
    world.kill_all();
}
