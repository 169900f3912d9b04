//! Drives that fill up while others have space.

use stria_placement::{NodeId, SyncState, space_of};
use stria_sim::cluster::{
    clients::{PGS, delete, get, put},
    rows,
    workload::{Topology, nodes_of},
};

use super::{repair_tests::sleep_ms, tests::on_three};

#[test]
fn one_full_drive_stops_no_write_and_rejoins_once_it_has_space() {
    const BYTES: u64 = 200_000;
    on_three(nodes_of(1, 1, Topology::Three, [100, 100, 20, 100]), async |nodes| {
        let (router, key) = (nodes.routers(1).remove(0), |nth: u64| 12 * nth + nth % 3);
        // These take twice the space of the small drive.
        for nth in 0..400 {
            put(&router, key(nth), nth + 1, BYTES).await.unwrap_or_else(|error| panic!("{nth}: {error}"));
        }
        let map = nodes.map.borrow().clone();
        assert!(space_of(&map, NodeId(3)).is_bypassed);
        assert_eq!(map.sync.state(NodeId(3)), SyncState::OutOfSync, "the tolerance does not count it");
        for nth in 20..400 {
            delete(&router, key(nth)).await.expect("deletions succeed");
        }
        assert!(nodes.wait_until_clean(180).await, "{}", nodes.describe());
        sleep_ms(&nodes, 1_000).await;
        rows::compare(&nodes, PGS).await;
        for nth in 0..20 {
            assert_eq!(get(&nodes.routers(3)[0], key(nth)).await.ok(), Some(nth + 1));
        }
    });
}
