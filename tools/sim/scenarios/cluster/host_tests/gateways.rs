//! The tasks of a gateway that is independent of the drives.

use std::sync::Arc;

use stria_base::{Amount, Quotas};
use stria_engine::quota::{ReleaseQuota, ReservationId, ReserveOutcome, ReserveQuota};
use stria_env::sync::join_all;
use stria_pg::{
    QuotaShard,
    limits::{LimitResponse, QuotaOutcome},
};
use stria_placement::{ClusterMap, MapChange, PolicyChange};
use stria_sim::cluster::{
    Reachability,
    clients::{BUCKET, KEYS, PGS, get, locator, pg_of, put},
    erasure::Census,
    rows,
};
use stria_store::BodyRef;

use super::*;

/// Stores a large object with three replicas, so that none of several hosts has two of them.
async fn put_three_replicas(cluster: &Rc<SimCluster>) {
    cluster.change(&MapChange::SetPolicy(PolicyChange::Replicas(Some(3))));
    sleep(cluster, 5 * SECOND_NS).await;
    put(&gateway(cluster, 1), KEY, 1, LARGE_BYTES).await.expect("all drives are up");
    assert!(cluster.wait_until_clean(10).await);
    assert_eq!(cluster.acting(PG).len(), 3);
}

#[test]
fn a_corrupt_replica_is_detected_avoided_and_repaired() {
    for (layout, is_primary) in
        [(replicated(1, 4), true), (replicated(3, 2), true), (replicated(3, 2), false)]
    {
        on_hosts(1, layout, async move |cluster| {
            put_three_replicas(&cluster).await;
            // A gateway prefers the copy on its own host.
            let has_role = |drive: &u16| (*drive == cluster.primary(PG)) == is_primary;
            let corrupt = cluster.acting(PG).into_iter().find(has_role).expect("there are three");
            assert_eq!(rows::corrupt_bodies(&cluster, corrupt, PGS).await, 1);
            assert_eq!(get(&gateway(&cluster, corrupt), KEY).await.expect("two copies are intact"), 1);
            sleep(&cluster, 5 * SECOND_NS).await;
            rows::compare(&cluster, PGS).await;
        });
    }
}

/// Only a read finds the corruption, so its repair shows which replica was read.
#[test]
fn a_host_without_a_replica_reads_from_the_one_in_its_zone() {
    for layout in [replicated(4, 1), replicated(4, 2)] {
        on_hosts(1, layout, async |cluster| {
            put_three_replicas(&cluster).await;
            let acting = cluster.acting(PG);
            let is_apart = |id: &u16| !cluster.drives_on_host(*id).contains(&cluster.primary(PG));
            let near = acting.iter().copied().find(is_apart).expect("the replicas are spread");
            let has_none = |id: &u16| !cluster.drives_on_host(*id).any(|drive| acting.contains(&drive));
            let reader = (1..=cluster.count()).find(has_none).expect("there are four hosts");
            let mut map = ClusterMap::clone(&cluster.map.borrow());
            for (id, drive) in &mut map.drives {
                if [near, reader].into_iter().any(|host| cluster.drives_on_host(host).contains(&id.0)) {
                    drive.zone = "near".into();
                }
            }
            cluster.map.replace(Arc::new(map));
            // The change delivers the new map, and keeps the replicas where they are.
            cluster.change(&MapChange::PauseRebalance(true));
            sleep(&cluster, 5 * SECOND_NS).await;

            assert_eq!(rows::corrupt_bodies(&cluster, near, PGS).await, 1);
            assert_eq!(get(&gateway(&cluster, reader), KEY).await.expect("two copies are intact"), 1);
            sleep(&cluster, 5 * SECOND_NS).await;
            rows::compare(&cluster, PGS).await;
        });
    }
}

#[test]
fn a_corrupt_fragment_is_detected_decoded_and_rebuilt() {
    for layout in [coded(1, 6), coded(3, 2)] {
        on_hosts(1, layout, async |cluster| {
            put(&gateway(&cluster, 1), KEY, 1, LARGE_BYTES).await.expect("all drives are up");
            let mut census = Census::take(&cluster).await;
            let set = census.layouts.pop_first().and_then(|(_, layout)| layout.current);
            let corrupt = set.expect("the body is coded").slots[1].expect("all drives are up");
            let BodyRef::Extents(body) = &census.fragments[&corrupt].body else { panic!("it is in extents") };
            let (disk, offset) =
                (cluster.disk(corrupt.drive, body.extents[0].volume), body.extents[0].offset);
            disk.poke(offset, &[!disk.peek(offset, 1)[0]]);
            assert_eq!(get(&gateway(&cluster, 1), KEY).await.expect("five fragments are intact"), 1);
            erasure::wait_until_repaired(&cluster).await;
            erasure::wait_until_consistent(&cluster).await;
            let fragments = Census::take(&cluster).await.fragments;
            assert!(!fragments.contains_key(&corrupt), "the fragment is replaced");
            assert_eq!(fragments.keys().filter(|it| census.fragments.contains_key(it)).count(), 5);
        });
    }
}

/// Each upload once took 1 MiB at first. The gaps that this left were too small for the next ones.
#[test]
fn concurrent_uploads_take_no_more_space_than_their_bodies() {
    on_hosts(1, replicated(1, 3), async |cluster| {
        let volume_bytes =
            || cluster.drive(1).stores.iter().map(|store| store.stats().volume_bytes).sum::<u64>();
        let gateway = gateway(&cluster, 1);
        let upload = async |key| put(&gateway, key, 1, 40_000).await.expect("all drives are up");
        join_all((0..KEYS).map(upload)).await;
        let before = volume_bytes();
        join_all((KEYS..KEYS + 60).map(upload)).await;
        assert!(volume_bytes() <= before + (8 << 20), "from {before} to {} bytes", volume_bytes());
    });
}

/// Such a gateway may have missed metadata changes, and so authorize clients by stale policies.
#[test]
fn a_gateway_is_refused_once_all_drives_of_its_process_are_down() {
    on_hosts(1, replicated(3, 2), async |cluster| {
        let key = (0..KEYS).find(|key| cluster.primary(pg_of(*key)) > 2).expect("all hosts have primaries");
        for (drive, is_served) in [(1, true), (2, false)] {
            cluster.set_reachability(drive, Reachability { receives_maps: false, sends_heartbeats: false });
            sleep(&cluster, 10 * SECOND_NS).await;
            assert_eq!(get(&gateway(&cluster, 1), key).await.is_ok(), is_served);
        }
        assert!(get(&gateway(&cluster, 3), key).await.is_ok());
    });
}

/// Reserves quota as the S3 gateway does. Returns `None` if the quota is exceeded.
async fn reserve(gateway: &PgClient<SimEnv>, key: u64, bytes: u64) -> Option<(QuotaShard, ReservationId)> {
    let shard = gateway.quota_shard(pg_of(key)).expect("a drive is up");
    for _ in 0..100 {
        let amount = Amount { bytes, objects: 0 };
        let reserved = gateway.run_on(
            shard,
            ReserveQuota { locator: locator(key), amount, is_put: true, is_marker: false, reservation: None },
        );
        let shortage = match reserved.await.expect("the shard runs").expect("no row is read") {
            ReserveOutcome::Reserved(reservation) => return Some((shard, reservation)),
            ReserveOutcome::Exhausted(shortage) => shortage,
            ReserveOutcome::Unlimited => panic!("the bucket has a quota"),
        };
        let response = gateway.request_limit(shard.request(shortage)).await.expect("the coordinator runs");
        if let LimitResponse::Quota(QuotaOutcome::Exceeded(_)) = response {
            return None;
        }
    }
    panic!("the quota is neither granted nor refused");
}

fn set_quota(cluster: &SimCluster, bytes: u64) {
    let (name, limit) = (Arc::<str>::from("bucket"), Amount { bytes, objects: u64::MAX });
    let mut quotas = Quotas::default();
    quotas.limits.insert(name.clone(), limit);
    quotas.assign(BUCKET, vec![name]);
    let quotas = Arc::new(quotas);
    let routers = (1..=cluster.count()).flat_map(|drive| cluster.routers(drive));
    routers.for_each(|router| router.engine().set_quotas(&quotas));
}

#[test]
fn all_gateways_together_reserve_exactly_the_quota() {
    for layout in [replicated(1, 4), replicated(3, 2)] {
        on_hosts(1, layout, async |cluster| {
            set_quota(&cluster, 10_500);
            let gateways = all_gateways(&cluster);
            let attempts = (0..18).zip(gateways.iter().cycle()).map(async |(key, gateway)| {
                reserve(gateway, key, 1_000).await.map(|reserved| (gateway, reserved))
            });
            let reserved: Vec<_> = join_all(attempts).await.into_iter().flatten().collect();
            assert_eq!(reserved.len(), 10);
            let (gateway, (shard, reservation)) = reserved[0];
            gateway.run_on(shard, ReleaseQuota { reservation }).await.expect("the shard runs");
            assert!(reserve(&gateways[1], KEY, 1_501).await.is_none());
            assert!(reserve(&gateways[1], KEY, 1_500).await.is_some());
        });
    }
}

#[test]
fn a_reservation_ends_with_the_incarnation_that_made_it() {
    on_hosts(1, replicated(1, 4), async |cluster| {
        set_quota(&cluster, 1_000);
        let gateway = gateway(&cluster, 1);
        let (shard, reservation) = reserve(&gateway, KEY, 1_000).await.expect("the bucket is empty");
        assert!(gateway.has_reservations(shard));
        for drive in 1..=4 {
            cluster.stop(drive).await;
            cluster.start(drive).await;
            assert!(cluster.wait_until_clean(60).await, "{}", cluster.describe());
        }
        set_quota(&cluster, 1_000);
        assert!(!gateway.has_reservations(shard));
        assert!(reserve(&gateway, KEY, 1_000).await.is_some());
        // The new incarnation may have given the same id to another reservation.
        assert!(gateway.run_on(shard, ReleaseQuota { reservation }).await.is_err());
        assert!(reserve(&gateway, KEY, 1).await.is_none());
    });
}
