//! Scenario tests of bodies whose profile has more fragments than the cluster has nodes.

use stria_engine::calls::{CompleteUpload, CreateUpload, ListParts, PickedPart, PutPart, UploadLocator};
use stria_placement::Recovery;
use stria_sim::cluster::clients::write_body;

use super::*;

/// Returns the slot count and the fragment count of every body.
async fn widths(nodes: &SimCluster) -> Vec<(usize, usize)> {
    let layouts = Census::take(nodes).await.layouts.into_values();
    layouts
        .filter_map(|layout| layout.current)
        .map(|set| (set.slots.len(), set.fragments().count()))
        .collect()
}

/// Kills a node that is no replica of [`PG`], and waits until the map shows it as down.
async fn kill_an_outsider(nodes: &Rc<SimCluster>) -> NodeId {
    let node = outsiders(nodes)[0];
    nodes.kill(node, true);
    sleep(nodes, 10 * SECOND_NS).await;
    assert!(!nodes.are_all_up());
    NodeId(node)
}

#[test]
fn a_body_written_during_a_replacement_fits_the_remaining_nodes() {
    on_nodes(4, async |nodes| {
        kill_an_outsider(&nodes).await;
        nodes.start(5).await;
        sleep(&nodes, SECOND_NS).await;
        put_coded(&nodes).await;
        assert_eq!(widths(&nodes).await, [(4, 4)]);
    });
}

/// The body has an empty slot instead of a fragment on the node that leaves. Only bodies that named
/// a leaving node used to be converted, so this one stayed degraded permanently.
#[test]
fn a_too_wide_body_is_converted_although_it_names_no_leaving_node() {
    on_nodes(5, async |nodes| {
        let dead = kill_an_outsider(&nodes).await;
        put_coded(&nodes).await;
        assert_eq!(widths(&nodes).await, [(5, 4)]);
        nodes.change(&MapChange::SetState(dead, NodeState::Leaving));
        sleep(&nodes, 30 * SECOND_NS).await;
        wait_until_consistent(&nodes).await;
        assert_eq!(widths(&nodes).await, [(4, 4)]);
        assert_eq!(get(&primary(&nodes), KEY).await.expect("it is readable"), 1);
    });
}

/// A recovery removes nodes without an evacuation.
#[test]
fn a_too_wide_body_is_converted_once_a_recovery_is_resumed() {
    on_nodes(5, async |nodes| {
        put_coded(&nodes).await;
        let lost = vec![kill_an_outsider(&nodes).await];
        Arc::make_mut(&mut nodes.map.borrow_mut()).recovered.insert(1, RecoveryPhase::Frozen);
        nodes.change(&MapChange::Recover(Recovery { lost, survivors: Vec::new() }));
        sleep(&nodes, 30 * SECOND_NS).await;
        assert_eq!(widths(&nodes).await, [(5, 5)]);
        nodes.change(&MapChange::ResumeRecovery);
        sleep(&nodes, 30 * SECOND_NS).await;
        wait_until_consistent(&nodes).await;
        assert_eq!((widths(&nodes).await, stats(&nodes).margin()), (vec![(4, 4)], Some(2)));
    });
}

/// Regression: the removal of a node waited until the upload was completed or aborted.
#[test]
fn a_too_wide_part_is_converted_while_its_upload_is_open() {
    on_nodes(5, async |nodes| {
        let (leaving, meta) = (NodeId(outsiders(&nodes)[0]), ObjectMeta::new(BYTES, [0; 16]));
        let router = primary(&nodes);
        let created = CreateUpload { locator: locator(KEY), random: 1, meta: meta.clone() };
        let upload =
            UploadLocator { id: router.call(PG, created).await.expect("created"), locator: locator(KEY) };
        let body = write_body(&router, &locator(KEY), 1, BYTES).await.expect("written");
        let part = PutPart { upload: upload.clone(), number: 1, meta: meta.clone(), body, reservation: None };
        router.call(PG, part).await.expect("stored");
        let listed = router.call(PG, ListParts { upload: upload.clone(), after: 0, parts_max: 1 }).await;
        let meta_hash = listed.expect("listed").parts[0].meta_hash;
        assert_eq!(widths(&nodes).await, [(5, 5)]);

        nodes.change(&MapChange::SetState(leaving, NodeState::Leaving));
        sleep(&nodes, 30 * SECOND_NS).await;
        assert_eq!(widths(&nodes).await, [(4, 4)]);
        let parts = vec![PickedPart { number: 1, meta_hash, bytes: BYTES }];
        let (condition, mode) = (WriteCondition::Always, Versioning::Off);
        let complete = CompleteUpload { upload, parts, meta, condition, mode, reservation: None };
        router.call(PG, complete).await.expect("a listing from before the conversion is still valid");
    });
}

#[test]
fn a_body_that_its_writer_has_replicated_is_converted_without_a_change_of_the_cluster() {
    on_nodes(4, async |nodes| {
        sleep(&nodes, 20 * SECOND_NS).await;
        let router = primary(&nodes);
        let mut sink = BodySink::new(&router.gateway(), PG, Some(BYTES));
        let mut buffer = router.env().buf(BYTES as usize).expect("none is refused");
        buffer.fill(0);
        sink.push(buffer).await.expect("all nodes are up");
        put_row(&router, sink.finish().await.expect("all nodes are up")).await.expect("all nodes are up");
        assert_eq!(widths(&nodes).await, []);
        sleep(&nodes, 10 * SECOND_NS).await;
        assert_eq!(widths(&nodes).await, [(4, 4)]);
    });
}
