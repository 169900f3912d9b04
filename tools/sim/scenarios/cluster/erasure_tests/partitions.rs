//! Scenario tests in which a primary is cut off from its replicas.

use stria_sim::cluster::{Reachability, clients::PGS};
use stria_store::local_pg_of;

use super::*;

/// Cuts the primary of [`PG`] off from all nodes except `holder`.
fn isolate_primary(nodes: &SimCluster, holder: u16) {
    let primary = nodes.primary(PG);
    nodes.cut_links(primary, true, true);
    nodes.network.heal(address(primary), address(holder));
    nodes.network.heal(address(holder), address(primary));
}

#[test]
fn a_deposed_primary_cannot_declare_a_new_fragment_unused() {
    on_nodes(6, async |nodes| {
        let (old, [holder, gateway, ..]) = (nodes.primary(PG), &outsiders(&nodes)[..]) else {
            panic!("there are three")
        };
        nodes.set_reachability(*holder, Reachability { receives_maps: false, sends_heartbeats: true });
        nodes.set_reachability(old, Reachability { receives_maps: false, sends_heartbeats: false });
        isolate_primary(&nodes, *holder);
        sleep(&nodes, 10 * SECOND_NS).await;
        put(&router(&nodes, *gateway), KEY, 1, BYTES).await.expect("five of six nodes are up");
        audit(&nodes);
        sleep(&nodes, 5 * SECOND_NS).await;
        assert!(nodes.primary(PG) != old && fragment_count(&nodes).await == 5);
    });
}

#[test]
fn a_replaced_fragment_stays_until_the_replacement_has_committed() {
    on_nodes(4, async |nodes| {
        let ((locator, current), holder) = (put_coded(&nodes).await, outsiders(&nodes)[0]);
        let index = current.fragments().position(|fragment| fragment.node == holder).expect("all hold one");
        let pending = slots(&current, &[(index, holder, 1)]);
        open(&nodes, locator, Some(&current), &pending).await.expect("all are up");
        isolate_primary(&nodes, holder);
        let (gateway, commit) = (primary(&nodes), CommitLayout { locator, pending, sealed: 1 << index });
        gateway.env().clone().spawn(async move { drop(gateway.call(PG, commit).await) });
        audit(&nodes);
        sleep(&nodes, 2 * SECOND_NS).await;
        assert_eq!(fragment_count(&nodes).await, 4);
    });
}

#[test]
fn an_evacuation_is_reported_only_once_all_replicas_have_its_records() {
    on_nodes(6, async |nodes| {
        reencode(&nodes, "2+2".parse().expect("valid"));
        sleep(&nodes, SECOND_NS).await;
        let (_, current) = put_coded(&nodes).await;
        let leaving =
            current.fragments().map(|fragment| fragment.node).find(|node| outsiders(&nodes).contains(node));
        let replica =
            nodes.acting(PG).into_iter().find(|node| *node != nodes.primary(PG)).expect("there are three");
        nodes.kill(replica, false);
        nodes.change(&MapChange::SetState(NodeId(leaving.expect("four holders")), NodeState::Leaving));
        sleep(&nodes, 20 * SECOND_NS).await;
        assert!(stats(&nodes).counters.repaired_bytes > 0);
        assert!(
            nodes
                .map
                .borrow()
                .erasure
                .evacuation
                .as_ref()
                .is_some_and(|evacuation| !evacuation.pgs.contains(&PG.0))
        );
        nodes.start(replica).await;
        wait_until_repaired(&nodes).await;
    });
}

#[test]
fn a_stalled_probe_does_not_postpone_the_survey_that_finds_a_lost_fragment() {
    on_nodes(4, async |nodes| {
        let (_, current) = put_coded(&nodes).await;
        sleep(&nodes, 5 * SECOND_NS).await;
        let holder = outsiders(&nodes)[0];
        let lost = current.fragments().find(|fragment| fragment.node == holder).expect("all hold one").id;
        nodes.corrupted_node.set(Some(holder));
        let local_pg = local_pg_of(lost, PGS);
        let store = nodes.node(holder).store_of(local_pg).clone();
        let key = keys::reserved(keys::kind::FRAGMENT, lost);
        let deletion = store.commit(local_pg, vec![Change::Delete { key }]);
        deletion.expect("the drive works").wait().await.expect("the drive works");

        let (from, to) = (address(nodes.primary(PG)), address(holder));
        nodes.network.cut(from, to);
        audit(&nodes);
        // After a longer cut the holder would be marked down, which starts a survey anyway.
        sleep(&nodes, 2 * SECOND_NS).await;
        nodes.network.reset(to, false);
        assert_eq!(fragment_count(&nodes).await, 3);
        nodes.network.heal(from, to);
        sleep(&nodes, 20 * SECOND_NS).await;
        assert_eq!(fragment_count(&nodes).await, 4);
    });
}
