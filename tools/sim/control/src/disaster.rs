//! The loss of a majority of the hosts, and the operator's recovery from it.

use std::{collections::BTreeMap, time::Duration};

use stria_base::PgId;
use stria_member::MemberDrive;
use stria_meta::{Command, Consensus, raft::RaftReset, recovery::RecoverError};
use stria_peer::{LocalDrive, MessageKind};
use stria_placement::{DriveId, DriveState, HostId, MapChange, PgSurvivor, Recovery};
use stria_supervisor::disaster::{SurvivingCopy, best_survivor, has_lost_replica, keeps_quorum};

use crate::{
    faults::partition,
    world::{Environment, World},
};

/// Encodes the response to [`MessageKind::Status`].
pub fn encode_copy(copy: &SurvivingCopy) -> Vec<u8> {
    serde_json::to_vec(&(copy.last_seq, copy.is_confirmed)).expect("numbers encode")
}

async fn copy_on(member: &MemberDrive, drive: DriveId, pg: PgId) -> Option<SurvivingCopy> {
    let encoded = if drive == member.cluster.drive {
        member.replica_status(pg).await?
    } else {
        member.cluster.connections.call(drive, MessageKind::Status, pg.0.to_le_bytes().into()).await.ok()?
    };
    let (last_seq, is_confirmed) = serde_json::from_slice(&encoded).ok()?;
    Some(SurvivingCopy { last_seq, is_complete: true, is_confirmed })
}

/// Restarts the PGs that have no quorum after a reset, and returns their number. This stands in for
/// the server's `RecoveryPlan`, and makes the same decisions without a report.
pub async fn recover_pgs(environment: &Environment, member: &MemberDrive) -> Result<usize, RecoverError> {
    let raft = &member.cluster.raft;
    let map = raft.confirmed_state().await.ok_or(RecoverError::NoQuorum)?.cluster.clone();
    let mut survivors = Vec::new();
    for (pg, mapping) in (0..).zip(&map.pgs).filter(|(_, mapping)| has_lost_replica(&map, mapping)) {
        let mut copies = BTreeMap::new();
        for (id, drive) in map.drives.iter().filter(|(_, drive)| drive.state != DriveState::Removed) {
            let copy = copy_on(member, *id, PgId(pg)).await.filter(|_| drive.is_up);
            copies.insert(*id, copy.ok_or_else(|| RecoverError::Unreachable(id.to_string()))?);
        }
        if !keeps_quorum(mapping, &copies) {
            let (drive, _) = best_survivor(mapping, &copies).ok_or(RecoverError::NoSurvivor)?;
            survivors.push(PgSurvivor { pg, epoch: mapping.epoch, drive });
            environment.oracle.borrow_mut().records.remove(&pg);
        }
    }
    let count = survivors.len();
    raft.propose(Command::Cluster(MapChange::Recover(Recovery { lost: Vec::new(), survivors }))).await?;
    Ok(count)
}

/// Loses most hosts of a healthy cluster, resets the voters, and then lets one lost host return.
pub fn lose_majority(world: &mut World) {
    if world.hosts.len() < 3 {
        return;
    }
    let timeline = world.environment.timeline.clone();
    let mut lost = Vec::from_iter(world.hosts.iter().map(|host| host.id));
    lost.rotate_left(timeline.number(0..world.hosts.len() as u64) as usize);
    let survivors = lost.split_off(lost.len() / 2 + 1);
    // The survivors miss the last commits.
    let isolation = timeline.millis(1..9_000);
    partition(world, &lost, &survivors, isolation);
    world.run_for(isolation - Duration::from_millis(1));
    timeline.note(format_args!("{lost:?} are lost"));
    for host in &lost {
        world.host(*host).cut_power(Duration::ZERO);
        world.host(*host).restarts = false;
    }
    world.run_for(Duration::from_secs(8));
    if !reset_voters(world, &lost, &survivors) {
        lost.iter().for_each(|host| world.host(*host).restarts = true);
        return world.expect_recovery();
    }
    world.expect_recovery();
    let returning = *timeline.pick(&lost);
    let disks = world.host(returning).disks.clone();
    disks.iter().for_each(|disk| disk.must_be_rejected.set(true));
    world.host(returning).restarts = true;
    let is_rejected = |_: &mut World| disks.iter().all(|disk| disk.is_rejected.get());
    let has_ended = world.run_until(Duration::from_millis(500), Duration::from_secs(30), is_rejected);
    assert!(has_ended, "host {returning} was given up, but is not notified");
    world.host(returning).restarts = false;
    world.expect_recovery();
}

/// Does what `stria cluster recover` does on the survivor with the newest metadata. Returns `false`
/// if the survivors still have a quorum.
fn reset_voters(world: &mut World, lost: &[HostId], survivors: &[HostId]) -> bool {
    let members = world.members();
    let newest = members.iter().max_by_key(|member| member.raft.applied()).expect("some drive survives");
    let host = *survivors.iter().find(|host| newest.drive.belongs_to(**host)).expect("only survivors run");
    world.host(host).kill(Duration::from_secs(1));
    let logs = world.host(host).disks.iter().filter_map(|disk| {
        let log = disk.open_metadata(Default::default()).and_then(RaftReset::read).expect("it is intact");
        Some((disk.id, log?))
    });
    let (local, log) = logs.max_by_key(|(_, log)| log.position()).expect("the host has served");
    if log.is_quorum(&members.iter().map(|member| member.drive).collect()) {
        return false;
    }
    let (state, environment) = (log.state(), &world.environment);
    let is_lost = |drive: &DriveId| lost.iter().any(|host| drive.belongs_to(*host));
    let drives = Vec::from_iter(state.cluster.drives.keys().copied().filter(is_lost));
    environment.timeline.note(format_args!("the voters are reset on drive {local}"));
    environment.oracle.borrow_mut().accept_loss(&state);
    environment.resets.set(environment.resets.get() + 1);
    log.commit(local, &drives, environment.timeline.bits()).expect("the host has power");
    true
}
