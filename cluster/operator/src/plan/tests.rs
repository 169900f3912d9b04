//! Tests of the decisions, against the model.

use super::{
    Action, Check,
    model::{BROKEN, World, run_randomly},
    plan,
};
use crate::{
    observed::{PodState, VolumeState},
    resource::{Finalization, tests::example},
    roster::HostId,
    status::report,
};

fn running(hosts: usize) -> World {
    let mut world = World::new(hosts);
    world.settle();
    assert_eq!(members(&world).len(), hosts);
    world
}

fn members(world: &World) -> Vec<HostId> {
    world.members().map(|(id, _)| id).collect()
}

fn evicted(actions: &[Action]) -> Vec<HostId> {
    actions.iter().filter_map(|it| if let Action::EvictPod(id, _) = it { Some(*id) } else { None }).collect()
}

/// Returns the value and the reason of each condition.
fn conditions(world: &World) -> String {
    let conditions = report(&example(), &world.observe(), &world.plan()).conditions;
    Vec::from_iter(conditions.iter().map(|it| format!("{}={}/{}", it.type_, it.status, it.reason))).join(" ")
}

#[test]
fn interrupted_and_concurrent_operators_keep_their_promises_and_finish() {
    let seeds = std::env::var("STRIA_OPERATOR_SEEDS").map_or(100, |count| count.parse().unwrap());
    for seed in 0..seeds {
        let world = std::panic::catch_unwind(|| run_randomly(seed)).unwrap_or_else(|_| panic!("seed {seed}"));
        let (plan, hosts) = (world.plan(), members(&world));
        assert!(conditions(&world).starts_with("Ready=True"), "seed {seed}: {plan:#?} {world:?}");
        assert_eq!(hosts.len(), world.desired.hosts, "seed {seed}");
        assert_eq!(Vec::from_iter(world.pods.keys().copied()), hosts, "seed {seed}");
        assert!(world.has_all_data() && world.pods.values().all(|pod| pod.revision == "last"), "seed {seed}");
    }
}

#[test]
fn an_upgrade_asks_the_cluster_before_each_restart() {
    let mut world = running(3);
    world.desired.revision = "next".to_owned();
    assert_eq!(world.plan().steps[0].check, Some(Check::OkToStop(3)));
    assert_eq!(evicted(&world.settle()), [3, 2, 1]);
}

#[test]
fn no_host_stops_or_leaves_while_another_catches_up() {
    let mut world = running(5);
    assert_eq!(world.plan().pods_needed, 4);
    (world.desired.revision, world.desired.hosts) = ("next".to_owned(), 4);
    world.hosts.get_mut(&1).unwrap().is_in_sync = false;
    assert!(world.plan().steps.is_empty());
    assert_eq!(world.plan().pods_needed, 5, "nor may a machine be drained");
}

#[test]
fn a_broken_release_stops_one_host_and_can_be_rolled_back() {
    let mut world = running(3);
    world.desired.revision = BROKEN.to_owned();
    assert_eq!(evicted(&world.settle()), [3]);
    let expected = "Ready=False/WaitingForHost Available=True/Serving Degraded=True/RedundancyMissing";
    assert!(conditions(&world).starts_with(expected), "{}", conditions(&world));
    world.desired.revision = "first".to_owned();
    assert!(evicted(&world.settle()).is_empty());
    assert!(conditions(&world).starts_with("Ready=True"));
}

#[test]
fn a_host_that_crashes_during_a_broken_rollout_keeps_its_pod() {
    let mut world = running(3);
    world.desired.revision = BROKEN.to_owned();
    world.settle();
    world.set_pod(1, PodState::Waiting);
    assert_eq!(world.settle(), []);
    assert!(conditions(&world).contains("Available=True"));
}

#[test]
fn a_corrected_storage_class_replaces_only_unbound_claims() {
    let mut world = World::new(3);
    for (hosts, class) in [(3, "first"), (4, "second")] {
        (world.desired.hosts, world.desired.class) = (hosts, BROKEN.to_owned());
        world.settle();
        world.desired.class = class.to_owned();
        world.settle();
        assert!(conditions(&world).starts_with("Ready=True"), "{}", conditions(&world));
    }
    let classes = Vec::from_iter(world.volumes.values().map(|volume| volume.class.as_str()));
    assert_eq!(classes, ["first", "first", "first", "second"]);
}

#[test]
fn hosts_leave_one_at_a_time_and_their_ids_are_not_reused() {
    let mut world = running(5);
    world.desired.hosts = 3;
    let actions = world.settle();
    let position = |wanted: &dyn Fn(&Action) -> bool| actions.iter().position(wanted).unwrap();
    assert!(
        position(&|it| matches!(it, Action::DeletePod(5, _))) < position(&|it| *it == Action::RemoveHost(4))
    );
    assert_eq!(Vec::from_iter(world.volumes.keys().copied()), [1, 2, 3]);
    world.desired.hosts = 4;
    world.settle();
    assert_eq!(members(&world), [1, 2, 3, 6]);
}

#[test]
fn each_kind_of_lost_volume_is_replaced() {
    let losses: [fn(&mut World); 4] = [
        |world| world.empty_volume(2),
        |world| world.set_volume(2, VolumeState::Lost),
        |world| world.set_volume(2, VolumeState::Deleted),
        |world| world.desired.replace = vec![2],
    ];
    for lose in losses {
        let mut world = running(3);
        lose(&mut world);
        world.settle();
        assert_eq!(members(&world), [1, 3, 4]);
        assert_eq!(Vec::from_iter(world.volumes.keys().copied()), [1, 3, 4]);
    }
}

#[test]
fn hosts_whose_claims_were_all_deleted_serve_until_their_data_has_moved() {
    let mut world = running(3);
    (1..=3).for_each(|id| world.set_volume(id, VolumeState::Deleted));
    world.desired.revision = "next".to_owned();
    assert!(evicted(&world.settle()).is_empty());
    assert_eq!(members(&world), [4, 5, 6]);
}

#[test]
fn a_host_that_the_cluster_needs_keeps_its_pod_and_its_place() {
    let mut world = running(4);
    world.desired.hosts = 3;
    world.set_volume(2, VolumeState::Deleted);
    world.set_pod(2, PodState::Waiting);
    world.advance_all();
    assert_eq!(world.plan().steps.len(), 2, "it would be stopped and removed");
    let mut needed = world.observe();
    needed.cluster.as_mut().unwrap().members[1].dependent_pgs = 1;
    let mut unreadable = world.observe();
    unreadable.cluster.as_mut().unwrap().status.erasure.unreadable_bodies = 1;
    assert!(plan(&needed).steps.is_empty() && plan(&unreadable).steps.is_empty());
}

#[test]
fn empty_volumes_form_no_second_cluster() {
    let mut world = running(3);
    (1..=3).for_each(|id| world.empty_volume(id));
    assert!(world.settle().is_empty());
    assert!(conditions(&world).starts_with("Ready=False/WaitingForHost Available=False/NoQuorum"));
    (world.pods, world.volumes) = Default::default();
    assert!(world.settle().is_empty());
    assert!(conditions(&world).starts_with("Ready=False/VolumesMissing"));
}

#[test]
fn the_secret_is_never_generated_for_existing_volumes() {
    let mut world = running(3);
    (world.has_credentials, world.roster) = (false, None);
    assert!(world.settle().is_empty());
    assert!(conditions(&world).starts_with("Ready=False/SecretMissing"));
}

#[test]
fn a_lost_roster_is_rebuilt_from_the_volumes_and_the_cluster() {
    let mut world = running(5);
    world.desired.hosts = 4;
    world.settle();
    (world.roster, world.pods) = Default::default();
    world.volumes.remove(&2);
    world.settle();
    assert_eq!(members(&world), [1, 3, 4, 6]);
}

#[test]
fn the_volume_of_a_host_that_was_removed_by_hand_is_kept() {
    let mut world = running(4);
    world.hosts.get_mut(&2).unwrap().state = "removed";
    world.settle();
    assert_eq!(members(&world), [1, 3, 4, 5]);
    assert_eq!(world.volumes[&2].state, VolumeState::Bound);
}

#[test]
fn hosts_that_cannot_start_are_given_up_when_the_count_is_lowered() {
    let mut world = running(3);
    (world.desired.hosts, world.desired.revision) = (6, BROKEN.to_owned());
    world.settle();
    (world.desired.hosts, world.desired.revision) = (3, "first".to_owned());
    world.settle();
    assert_eq!(Vec::from_iter(world.hosts.keys().copied()), [1, 2, 3]);
    assert!(conditions(&world).starts_with("Ready=True"));
}

#[test]
fn an_upgrade_is_finalized_only_on_request_and_after_the_last_restart() {
    let mut world = running(3);
    world.upgrade.phase = "ready".to_owned();
    assert!(world.settle().is_empty());
    world.desired.finalization = Finalization::Hold;
    assert_eq!(world.settle(), [Action::HoldUpgrade]);
    assert!(conditions(&world).ends_with("UpgradeFinalized=False/Held"));
    (world.desired.finalization, world.desired.revision) = (Finalization::Immediately, "next".to_owned());
    assert_eq!(world.settle().last(), Some(&Action::FinalizeUpgrade));
}

#[test]
fn a_larger_size_expands_the_volumes_without_a_restart() {
    let mut world = running(3);
    world.desired.size = "2Gi".to_owned();
    assert_eq!(world.settle(), [1, 2, 3].map(Action::ExpandVolume));
}
