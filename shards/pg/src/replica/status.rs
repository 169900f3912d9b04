//! The state of a PG as logs and `stria cluster pg` show it.

use std::fmt;

use serde::{Deserialize, Serialize};
use stria_placement::{ClusterMap, DriveName};

use super::{PgReplica, RecoveryTask};
use crate::peering::{DriveId, Epoch, PgSeq, Role};

/// The state of one drive's replica of a PG.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PgState {
    /// The map does not place the PG on this drive.
    Unmapped,
    /// The drive deletes the rows of a PG that has moved away.
    RemovingStray,
    /// The drive lacks rows and copies them from the primary.
    Backfilling,
    /// The drive receives records, but does not count towards a quorum yet.
    Learner,
    /// The drive applies the primary's records.
    Replica,
    /// A new primary fences the last acting set.
    Peering,
    /// A new primary fetches missing records or rows from the replica with the most up-to-date log.
    Recovering,
    /// A new primary waits for a quorum to store the first record of its epoch, then for the
    /// calls of earlier epochs to end.
    Activating,
    /// The primary serves requests.
    Active,
    /// The drive was named primary but cannot serve, and waits for the map to name another.
    SteppedDown,
}

impl PgState {
    pub(super) fn of(replica: &PgReplica) -> Self {
        let mapping = replica.mapping();
        match replica.peering.role() {
            _ if replica.current_step_down().is_some() => Self::SteppedDown,
            Role::Active if replica.is_serving => Self::Active,
            Role::Active | Role::Activating => Self::Activating,
            Role::Peering if replica.recovery == Some(RecoveryTask::FetchLog) => Self::Recovering,
            Role::Peering => Self::Peering,
            Role::Replica => match replica.recovery {
                Some(RecoveryTask::RemoveStray) => Self::RemovingStray,
                _ if !mapping.includes(replica.drive) => Self::Unmapped,
                Some(RecoveryTask::Backfill) => Self::Backfilling,
                _ if !replica.peering.is_complete() => Self::Backfilling,
                _ if mapping.learners.contains(&replica.drive) => Self::Learner,
                _ => Self::Replica,
            },
        }
    }

    /// Whether the transition to `next` is possible within one epoch. A primary only moves forward,
    /// and a replica becomes primary only in a new epoch.
    pub(super) fn may_become(self, next: Self) -> bool {
        match next {
            Self::SteppedDown => true,
            Self::Peering | Self::Recovering => matches!(self, Self::Peering | Self::Recovering),
            Self::Activating => matches!(self, Self::Peering | Self::Recovering),
            Self::Active => self == Self::Activating,
            Self::Unmapped | Self::RemovingStray | Self::Backfilling | Self::Learner | Self::Replica => {
                matches!(
                    self,
                    Self::Unmapped | Self::RemovingStray | Self::Backfilling | Self::Learner | Self::Replica
                )
            }
        }
    }
}

impl fmt::Display for PgState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Unmapped => "unmapped",
            Self::RemovingStray => "removing stray",
            Self::Backfilling => "backfilling",
            Self::Learner => "learner",
            Self::Replica => "replica",
            Self::Peering => "peering",
            Self::Recovering => "recovering",
            Self::Activating => "activating",
            Self::Active => "active",
            Self::SteppedDown => "stepped down",
        })
    }
}

/// The reason why a primary does not serve its PG.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "kind", content = "nodes")]
pub enum PgBlocker {
    /// Too few replicas have replied to the new primary's `Fence`. Lists those that have not
    /// replied.
    PeeringQuorum(Vec<DriveId>),
    /// All other replicas have replied to the `Fence`. This drive still waits for the expiry of a
    /// lease that it may have granted to the previous primary.
    OldLease,
    /// A replica discarded a corrupt WAL tail and may lack committed records, so an ordinary quorum
    /// is not enough. Lists the replicas that must also reply.
    UnconfirmedReplicas(Vec<DriveId>),
    /// The longest log belongs to a replica whose backfill is unfinished, so no replica that has
    /// replied is known to have all committed data.
    NoCompleteReplica,
    /// The primary fetches records or rows from this replica.
    LogRecovery(DriveId),
    /// Too few replicas have stored the first record of the new epoch. Lists those that have not.
    WriteQuorum(Vec<DriveId>),
    /// The control plane has yet to record the activation, or to name another primary.
    MapUpdate,
    /// The new primary waits for the calls of earlier epochs to end.
    EarlierCalls,
    /// The primary lacks a quorum of leases. These replicas have not granted one.
    Leases(Vec<DriveId>),
}

impl PgBlocker {
    /// Returns a phrase for operators, which calls the drives by their names in `map`.
    #[must_use]
    pub fn describe(&self, map: &ClusterMap) -> String {
        let name = |drive: &DriveId| DriveName::of(map, *drive).describe(*drive);
        let list = |drives: &[DriveId]| Vec::from_iter(drives.iter().map(name)).join(", ");
        match self {
            Self::PeeringQuorum(drives) => {
                format!("waiting for a peering quorum; no reply from {}", list(drives))
            }
            Self::OldLease => "waiting for the previous primary's lease to expire".into(),
            Self::UnconfirmedReplicas(drives) => format!(
                "a replica may have lost writes with a corrupt WAL tail; waiting for {}",
                list(drives)
            ),
            Self::NoCompleteReplica => "waiting for an up-to-date replica; \
                 the reachable ones are stale or only partly backfilled"
                .into(),
            Self::LogRecovery(drive) => format!("recovering the log from {}", name(drive)),
            Self::WriteQuorum(drives) => {
                format!("waiting for a write quorum; {} must catch up", list(drives))
            }
            Self::MapUpdate => "waiting for the cluster map to be updated".into(),
            Self::EarlierCalls => "waiting for the requests of earlier epochs to end".into(),
            Self::Leases(drives) => format!("waiting for leases from {}", list(drives)),
        }
    }

    fn of(replica: &PgReplica) -> Option<Self> {
        let peering = &replica.peering;
        let (responses, progress) = (peering.fence_responses(), peering.progress());
        let acting_without = |has: &dyn Fn(DriveId) -> bool| {
            replica.mapping().acting.iter().copied().filter(|drive| !has(*drive)).collect()
        };
        Some(match peering.role() {
            _ if replica.current_step_down().is_some() => Self::MapUpdate,
            Role::Replica => return None,
            Role::Peering => match (responses.log_to_fetch(), responses.awaited_replicas()) {
                (Some((source, _)), _) => Self::LogRecovery(source),
                (None, awaited) if !awaited.is_empty() => Self::UnconfirmedReplicas(awaited),
                _ if responses.is_blocked() => Self::NoCompleteReplica,
                _ if responses.missing().next().is_none() => Self::OldLease,
                _ => Self::PeeringQuorum(responses.missing().collect()),
            },
            Role::Activating if peering.progress().needs_activation_report() => Self::MapUpdate,
            Role::Activating => Self::WriteQuorum(acting_without(&|drive| progress.is_following(drive))),
            Role::Active if !replica.is_serving => Self::EarlierCalls,
            Role::Active if peering.has_lease() => return None,
            Role::Active => Self::Leases(acting_without(&|drive| {
                drive == replica.drive || replica.lease_expiry.contains_key(&drive)
            })),
        })
    }
}

/// One drive's view of a PG.
///
/// A sequence number has the epoch in its upper 24 bits and the record's index in the lower 40.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PgStatus {
    /// The state of the local replica.
    pub state: PgState,
    /// The newest epoch that the drive has seen.
    pub epoch: Epoch,
    /// The primary of that epoch.
    pub primary: DriveId,
    /// Sequence number of the last record in the local log.
    pub last_seq: PgSeq,
    /// Sequence number of the last record that the drive knows to be committed.
    pub committed_seq: PgSeq,
    /// False if the replica lacks rows and needs a backfill.
    pub is_complete: bool,
    /// False if the replica discarded a corrupt WAL tail at restart and has not caught up since. It
    /// may then lack records that it acknowledged.
    pub is_confirmed: bool,
    /// Number of writes that wait for the WAL.
    pub queued_writes: usize,
    /// Number of client calls that are executing.
    pub calls_in_flight: u32,
    /// On the primary: the progress of the acting set and the learners. Empty on other drives.
    pub replicas: Vec<ReplicaStatus>,
    /// On a primary that cannot serve: the reason.
    pub blocker: Option<PgBlocker>,
}

/// The primary's view of one replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaStatus {
    /// The drive that stores the replica.
    #[serde(rename = "node")]
    pub drive: DriveId,
    /// Sequence number of the last record that it has acknowledged in this epoch, or 0.
    pub matched_seq: PgSeq,
    /// Whether the replica is at most a few hundred records behind the primary.
    pub is_caught_up: bool,
}

impl PgStatus {
    pub(crate) fn of(replica: &PgReplica) -> Self {
        let (peering, mapping) = (&replica.peering, replica.mapping());
        let progress = peering.progress();
        let learners = mapping.learners.iter().filter(|drive| !mapping.acting.contains(drive));
        let replicas = mapping.acting.iter().chain(learners).filter(|_| peering.role().is_replicating());
        let replicas = replicas.map(|&drive| ReplicaStatus {
            drive,
            matched_seq: progress.matched(drive),
            is_caught_up: progress.is_caught_up(drive),
        });
        Self {
            state: PgState::of(replica),
            epoch: mapping.epoch,
            primary: mapping.primary,
            last_seq: peering.history().last(),
            committed_seq: peering.committed(),
            is_complete: peering.is_complete(),
            is_confirmed: peering.is_confirmed(),
            queued_writes: replica.queue.len(),
            calls_in_flight: replica.calls_in_flight,
            replicas: replicas.collect(),
            blocker: PgBlocker::of(replica),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{
        peering::{EpochHistory, Flushed, PeeringMessage, PeeringState, PgMapping, seq_of},
        replica::WriterState,
    };

    #[test]
    fn a_blocker_calls_drives_by_their_names() {
        let name = DriveName { host: "a".into(), path: "/mnt/d2".into() };
        let drive = stria_placement::Drive { name, ..Default::default() };
        let map = ClusterMap { drives: [(DriveId(257), drive)].into(), ..ClusterMap::default() };
        let blocker = PgBlocker::Leases(vec![DriveId(257), DriveId(2)]);
        assert_eq!(blocker.describe(&map), "waiting for leases from drive a:/mnt/d2 (id 257), drive 2");
    }

    #[test]
    fn status_names_the_blocker_at_each_step_of_a_failover() {
        let [own, second, third] = [1, 2, 3].map(DriveId);
        let (history, now) = (EpochHistory::ending_with(seq_of(1, 5)), Duration::ZERO);
        let mut replica = PgReplica::new(own, PeeringState::start(own, 1, 0, history.clone()), now);
        let summary = |replica: &PgReplica| (PgStatus::of(replica).state, PgStatus::of(replica).blocker);
        replica.skip_lease_expiry_wait();
        let (acting, last_acting) = (vec![own, second, third], vec![own, second, third]);
        let mapping =
            PgMapping { epoch: 2, primary: own, incarnation: 1, acting, last_acting, ..PgMapping::default() };
        replica.on_mapping(mapping);
        drop(replica.peering.on_flushed(Flushed::Promise(2)));
        assert_eq!(
            summary(&replica),
            (PgState::Peering, Some(PgBlocker::PeeringQuorum(vec![second, third])))
        );

        let fenced = PeeringMessage::Fenced {
            epoch: 2,
            history,
            is_complete: true,
            integrity: crate::peering::LogIntegrity::Confirmed,
            last_active_epoch: 0,
        };
        drop(replica.peering.on_message(second, &fenced));
        drop(replica.peering.on_flushed(Flushed::Record(seq_of(2, 0))));
        assert_eq!(
            summary(&replica),
            (PgState::Activating, Some(PgBlocker::WriteQuorum(vec![second, third])))
        );

        drop(
            replica.peering.on_message(second, &PeeringMessage::Appended { epoch: 2, flushed: seq_of(2, 0) }),
        );
        assert_eq!(summary(&replica), (PgState::Activating, Some(PgBlocker::EarlierCalls)));

        replica.set_writer(WriterState::Draining);
        replica.set_serving(true);
        assert_eq!(summary(&replica), (PgState::Active, Some(PgBlocker::Leases(vec![second, third]))));
        replica.on_lease_granted(third, 2, Duration::from_secs(2));
        assert_eq!(summary(&replica), (PgState::Active, None));
    }
}
