//! Delivery within a core, between cores and between hosts.

use stria_env::sync::join_all;
use stria_pg::Transport;
use stria_sim::cluster::{
    Reachability,
    clients::{KEYS, get, pg_of, put},
    erasure::Census,
    rows,
};

use super::*;

#[test]
fn writes_are_readable_through_every_gateway() {
    for layout in all_layouts() {
        on_hosts(1, layout, async move |cluster| {
            let (gateways, sizes) = (all_gateways(&cluster), [0, 100, 32_768, LARGE_BYTES, 1_100_001]);
            for (key, gateway) in (0..10).zip(gateways.iter().cycle()) {
                put(gateway, key, key + 1, sizes[key as usize % 5]).await.expect("all drives are up");
            }
            for (key, gateway) in (0..10).flat_map(|key| gateways.iter().map(move |it| (key, it))) {
                assert_eq!(get(gateway, key).await.expect("all drives are up"), key + 1);
            }
            let census = Census::take(&cluster).await;
            let expected = if layout.is_coded { (0, 4 * 6) } else { (4, 0) };
            assert_eq!((census.replicated, census.fragments.len()), expected, "{layout:?}");
            assert!(cluster.wait_until_clean(10).await);
            rows::compare(&cluster, 6).await;
        });
    }
}

#[test]
fn a_host_serves_all_keys_although_it_cannot_reach_another() {
    for layout in [replicated(3, 2), coded(3, 2)] {
        on_hosts(1, layout, async |cluster| {
            let entry = gateway(&cluster, 1);
            for key in 0..KEYS {
                put(&entry, key, 1, LARGE_BYTES).await.expect("all drives are up");
            }
            cluster.network.cut(cluster.address(1), cluster.address(3));
            cluster.network.cut(cluster.address(3), cluster.address(1));
            sleep(&cluster, 20 * SECOND_NS).await;
            let map = cluster.map.borrow().clone();
            let down = map.drives.iter().filter(|(_, drive)| !drive.is_up).map(|(id, _)| id.0);
            assert_eq!(Vec::from_iter(down), [3, 4], "{}", cluster.describe());
            for key in 0..KEYS {
                assert_eq!(get(&entry, key).await.expect("the PG has failed over"), 1);
                put(&entry, key, 2, 100).await.expect("two hosts are a quorum");
            }

            cluster.network.heal(cluster.address(1), cluster.address(3));
            cluster.network.heal(cluster.address(3), cluster.address(1));
            sleep(&cluster, 5 * SECOND_NS).await;
            assert!(cluster.wait_until_clean(60).await, "{}", cluster.describe());
            assert!(cluster.map.borrow().drives.values().all(|drive| drive.is_up));
            for key in 0..KEYS {
                assert_eq!(get(&gateway(&cluster, 3), key).await.expect("all drives are up"), 2);
            }
        });
    }
}

#[test]
fn connections_grow_with_hosts_and_not_with_drives() {
    for (hosts, drives) in [(1, 6), (3, 2), (3, 4)] {
        on_hosts(1, coded(hosts, drives), async move |cluster| {
            for (key, gateway) in
                (0..KEYS).flat_map(|key| cluster.gateways(1).into_iter().map(move |it| (key, it)))
            {
                put(&gateway, key, 1, LARGE_BYTES).await.expect("all drives are up");
            }
            let most = cluster.transports(1).iter().map(Transport::connection_count).max();
            assert_eq!(most, Some(2 * usize::from(hosts - 1)), "{drives} drives");
        });
    }
}

/// Regression: each lease request to a stopped drive closed the bulk connection to its host, which
/// failed the uploads to the host's other drives.
#[test]
fn a_stopped_drive_closes_no_connection_to_its_host() {
    on_hosts(1, coded(3, 2), async |cluster| {
        for gateway in all_gateways(&cluster) {
            put(&gateway, KEY, 1, LARGE_BYTES).await.expect("all drives are up");
        }
        let primary = cluster.primary(PG);
        let is_remote = |drive: &u16| !cluster.drives_on_host(primary).contains(drive);
        let replica = cluster.acting(PG).into_iter().find(is_remote).expect("each host has a replica");
        let connections =
            || cluster.transports(primary).iter().map(Transport::connection_count).sum::<usize>();
        let mut before = connections();
        cluster.stop(replica).await;
        for _ in 0..300 {
            sleep(&cluster, SECOND_NS / 100).await;
            assert!(connections() >= before, "a connection was closed");
            before = connections();
        }
    });
}

/// No map tells the gateways of the stop, so only the transport can end their requests.
#[test]
fn a_detached_shard_fails_its_pending_requests() {
    on_hosts(1, replicated(3, 2), async |cluster| {
        let primary = cluster.primary(PG);
        cluster.acting(PG).into_iter().for_each(|drive| cluster.set_hung(drive, true));
        let write = |gateway: &PgClient<SimEnv>| {
            let caller = gateway.clone();
            gateway.env().run(async move { put(&caller, KEY, 1, 100).await })
        };
        let writes: Vec<_> = all_gateways(&cluster).iter().map(write).collect();
        sleep(&cluster, SECOND_NS / 10).await;
        assert!(writes.iter().all(|write| write.is_expected()), "the writes wait for the drives");
        cluster.set_reachability(primary, Reachability { receives_maps: false, sends_heartbeats: true });
        cluster.stop(primary).await;
        sleep(&cluster, SECOND_NS / 10).await;
        assert!(cluster.are_all_up());
        assert!(writes.iter().all(|write| !write.is_expected()), "a write still waits");
        assert!(join_all(writes).await.iter().all(|outcome| matches!(outcome, Some(Err(_)))));
    });
}

#[test]
fn a_hung_shard_delays_no_other() {
    for layout in [replicated(1, 6), replicated(3, 2)] {
        on_hosts(1, layout, async |cluster| {
            // The hung drive keeps its primaries, so that requests pile up there.
            cluster.reports_flush_latency.set(false);
            let hung = cluster.primary(PG);
            cluster.set_hung(hung, true);
            let upload = |gateway: PgClient<SimEnv>| {
                gateway.env().clone().run(async move { put(&gateway, KEY, 1, LARGE_BYTES).await })
            };
            let uploads: Vec<_> = (0..8).flat_map(|_| all_gateways(&cluster)).map(upload).collect();
            sleep(&cluster, SECOND_NS / 10).await;
            for key in (0..KEYS).filter(|key| cluster.primary(pg_of(*key)) != hung) {
                for gateway in cluster.gateways(hung) {
                    put(&gateway, key, 2, LARGE_BYTES).await.expect("two replicas work");
                    put(&gateway, key, 3, 100).await.expect("two replicas work");
                    assert_eq!(get(&gateway, key).await.expect("the primary works"), 3);
                }
            }
            assert!(uploads.iter().all(|upload| upload.is_expected()), "the others were served first");
        });
    }
}
