//! Fragments on a holder whose WAL is damaged.

use stria_sim::cluster::clients::PGS;
use stria_store::local_pg_of;

use super::*;
use crate::cluster::repair_tests::{checkpoint, corrupt_frame, is_damaged};

/// The lost frame deletes a fragment whose space a later fragment has reused, so two rows claim it.
#[test]
fn a_holder_with_a_damaged_log_gets_its_fragments_rebuilt() {
    on_nodes(4, async |nodes| {
        let holder = outsiders(&nodes)[0];
        let held = async || {
            let fragments = Census::take(&nodes).await.fragments.into_iter();
            let mut own = fragments.filter(|(fragment, _)| fragment.node == holder);
            match own.next().map(|(fragment, row)| (fragment.id, row.body)) {
                Some((id, BodyRef::Extents(body))) => (id, body.extents[0].offset),
                _ => panic!("every node has a fragment"),
            }
        };
        put_coded(&nodes).await;
        checkpoint(&nodes, holder).await;
        let (deleted, old_offset) = held().await;
        delete(&primary(&nodes), KEY).await.expect("all are up");
        wait_until_consistent(&nodes).await;
        put(&primary(&nodes), KEY, 2, BYTES).await.expect("all are up");
        let (reusing, new_offset) = held().await;
        assert_eq!(old_offset, new_offset, "the space is reused");
        sleep(&nodes, SECOND_NS).await;

        nodes.kill(holder, false);
        let local_pg = local_pg_of(deleted, PGS);
        corrupt_frame(&nodes, holder, local_pg, usize::from(local_pg == local_pg_of(reusing, PGS))).await;
        nodes.start(holder).await;
        assert!(is_damaged(&nodes, holder));
        sleep(&nodes, 20 * SECOND_NS).await;
        wait_until_consistent(&nodes).await;
        assert_ne!(held().await.0, reusing, "a fragment in contested space is replaced");

        nodes.kill(holder, true);
        nodes.start(holder).await;
        assert!(!is_damaged(&nodes, holder), "the repair is durable");
        wait_until_consistent(&nodes).await;
        assert_eq!(get(&router(&nodes, holder), KEY).await.expect("all are up"), 2);
    });
}
