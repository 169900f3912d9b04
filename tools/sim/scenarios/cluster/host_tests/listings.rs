//! Listings that each host merges for the gateway.

use std::collections::BTreeSet;

use stria_engine::{
    calls::{CallKind, List},
    list::{ListKind, ListQuery},
};
use stria_sim::cluster::{
    Reachability,
    clients::{BUCKET, KEYS, PGS, put},
};

use super::*;

/// Checks that a listing has all keys, and returns the number of the gateway's calls.
async fn list_all(gateway: &PgClient<SimEnv>) -> usize {
    let calls = || gateway.call_counts()[CallKind::List as usize] as usize;
    let before = calls();
    let query = ListQuery::new(ListKind::Objects, 100);
    let list = List { bucket: BUCKET, pgs: (0..PGS).map(PgId).collect(), query };
    let page = gateway.list(&list).await.expect("every PG has a quorum");
    assert!(
        page.entries().map(|entry| entry.key.to_vec()).eq((0..KEYS).map(|key| key.to_be_bytes().to_vec()))
    );
    calls() - before
}

#[test]
fn a_listing_calls_each_other_host_once_and_survives_its_loss() {
    for drives in [2, 4] {
        on_hosts(1, replicated(3, drives), async move |cluster| {
            for key in 0..KEYS {
                put(&gateway(&cluster, 1), key, 1, 10).await.expect("all drives are up");
            }
            let shard_of = |pg: PgId| (cluster.primary(pg), pg.owner(cluster.shards(cluster.primary(pg))));
            let shards = BTreeSet::from_iter((0..PGS).map(PgId).map(shard_of));
            let shards_on =
                |host: u16| shards.iter().filter(|it| cluster.drives_on_host(host).contains(&it.0)).count();
            let mut hosts = [0, 1, 2].map(|nth| 1 + nth * drives);
            hosts.sort_by_key(|host| shards_on(*host));
            let [own, other, busiest] = hosts;
            assert!(shards_on(busiest) > 1, "a host has to merge");
            let gateway = gateway(&cluster, own);
            assert_eq!(list_all(&gateway).await, shards_on(own) + shards_on(other).min(1) + 1);
            for drive in cluster.drives_on_host(busiest) {
                cluster.cut_links(drive, true, true);
                cluster
                    .set_reachability(drive, Reachability { receives_maps: false, sends_heartbeats: false });
            }
            list_all(&gateway).await;
        });
    }
}
