//! Peering while the drives have maps of different epochs.

use std::rc::Rc;

use stria_base::PgId;
use stria_pg::{
    PgState,
    peering::{EpochHistory, Flushed, PeeringMessage, PeeringState, Role, seq_of},
};
use stria_placement::{DriveId, MapChange, PgMapping};
use stria_sim::cluster::{
    Reachability, SimCluster,
    erasure::sleep,
    workload::{Topology, new_cluster},
};

use super::tests::on_three;

const SECOND_NS: u64 = 1_000_000_000;
const PG: PgId = PgId(0);

fn is_peering(cluster: &SimCluster, drive: u16) -> bool {
    let status = cluster.routers(drive).iter().find_map(|router| router.cluster()?.pg_status(PG));
    status.is_some_and(|status| status.state == PgState::Peering)
}

/// Starts a new epoch of [`PG`], of which only its `primary` learns.
async fn start_epoch_on(cluster: &Rc<SimCluster>, primary: u16) {
    for drive in 1..=3 {
        cluster.set_reachability(
            drive,
            Reachability { receives_maps: drive == primary, sends_heartbeats: true },
        );
    }
    let map = cluster.map.borrow().clone();
    let known = map.mapping(PG).expect("all have one");
    let mapping = PgMapping {
        epoch: known.epoch + 1,
        primary: DriveId(primary),
        incarnation: map.drives[&DriveId(primary)].incarnation,
        transfer_target: None,
        ..PgMapping::clone(known)
    };
    cluster.change(&MapChange::SetMappings(vec![(PG.0, mapping)]));
    sleep(cluster, 2 * SECOND_NS).await;
    assert!(is_peering(cluster, primary), "no replica knows the epoch{}", cluster.describe());
}

/// Returns the number of times that the scheduler polls a task during the next second.
async fn steps_per_second(cluster: &SimCluster) -> u64 {
    let before = cluster.world.steps();
    sleep(cluster, SECOND_NS).await;
    cluster.world.steps() - before
}

#[test]
fn primaries_of_different_epochs_do_not_answer_each_others_fences() {
    let cluster = new_cluster(1, 1, Topology::Three);
    cluster.scrubs.set(false);
    on_three(cluster, async |cluster| {
        assert!(cluster.wait_until_clean(10).await);
        let first = cluster.primary(PG);
        start_epoch_on(&cluster, first).await;
        let alone = steps_per_second(&cluster).await;

        start_epoch_on(&cluster, first % 3 + 1).await;
        let together = steps_per_second(&cluster).await;
        assert!(is_peering(&cluster, first), "the first primary keeps its old map");
        assert!(together < 2 * alone, "{together} steps with two primaries, {alone} with one");

        (1..=3).for_each(|drive| cluster.set_reachability(drive, Reachability::GOOD));
        assert!(cluster.wait_until_clean(30).await, "the PG recovers{}", cluster.describe());
    });
}

/// A record may have been committed by the two replicas that have not replied.
#[test]
fn a_promoted_learner_does_not_count_towards_its_peering_quorum() {
    let history = EpochHistory::ending_with(seq_of(1, 5));
    let mut learner = PeeringState::start(DriveId(4), 1, 1, history.clone());
    let _ = learner.on_mapping(PgMapping {
        epoch: 2,
        primary: DriveId(4),
        incarnation: 1,
        acting: [4, 2, 3].map(DriveId).into(),
        last_acting: [1, 2, 3].map(DriveId).into(),
        ..PgMapping::default()
    });
    let _ = learner.on_flushed(Flushed::Promise(2));
    let _ = learner.on_granted_leases_expired();
    let fenced = PeeringMessage::Fenced {
        epoch: 2,
        history,
        is_complete: true,
        integrity: stria_pg::peering::LogIntegrity::Confirmed,
        last_active_epoch: 0,
    };
    let _ = learner.on_message(DriveId(2), &fenced);
    assert_eq!(learner.role(), Role::Peering);
    let _ = learner.on_message(DriveId(3), &fenced);
    assert_eq!(learner.role(), Role::Activating);
}
