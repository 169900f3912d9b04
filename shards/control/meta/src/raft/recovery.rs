//! Recovery of a drive that restarts with an empty metadata store because the old one was corrupt.
//!
//! The drive has lost its vote and the log entries that it acknowledged. If it rejoined Raft at
//! once, it could elect a leader that lacks committed entries, or help a stale leader to commit. It
//! therefore follows the recovery protocol of Viewstamped Replication (Liskov and Cowling, 2012,
//! section 4.3):
//!
//! 1. It responds to no Raft request, and asks the leader to commit an empty command. That commit
//!    proves that a quorum without this drive follows the leader. Its log id is the *barrier*.
//! 2. It accepts a snapshot and entries from that leader or a later one, but does not vote.
//! 3. Once it has applied the barrier, it has everything that it could have acknowledged before,
//!    and votes again.
//!
//! A paused candidate may still count a vote that the drive has forgotten. That is harmless,
//! because the quorum that elects it shares another drive with the quorum of the barrier:
//!
//! - If that drive voted first, the barrier is from this candidate or a later leader. The
//!   recovering drive follows no earlier leader, which is what its vote promised. For this, the
//!   leader that has appended the barrier must also be the one that commits it.
//! - If it stored the barrier first, it refuses its vote. The candidate's log is from before the
//!   barrier, and has no entry of a later leader, whose voters would have rejected the barrier.
//!
//! A durable flag makes a drive that restarts during recovery begin again at step 1.
//!
//! A store that was *rolled back* has forgotten votes and entries too, but is intact. If a majority
//! was rolled back, no leader can replace it. Its drive therefore keeps it, takes no part in Raft,
//! and performs only step 1. Once a barrier proves that the others have a quorum, the drive reports
//! the store as corrupt, and recovers as above. A second durable flag records the rollback, because
//! the peer that has revealed it may be absent at the next start.
//!
//! A corrupt region cannot be moved aside, and is kept in the same way. Its drive performs step 1
//! with an empty *placeholder* in memory.

use std::cell::Cell;

use openraft::{LogId, Vote};
use stria_placement::DriveId;

use super::log::{self, RaftLog};
use crate::{
    MetaStore, MetaStoreError,
    database::{Table, TableWrite},
};

const RECOVERING_KEY: &str = "recovering";
const ROLLED_BACK_KEY: &str = "rolled_back";

/// The current step of a drive's metadata recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RecoveryStep {
    RolledBack,
    AwaitingBarrier,
    CatchingUp(LogId<DriveId>),
    Done,
}

/// Tracks metadata recovery, and decides which Raft requests the drive may respond to.
pub(super) struct MetadataRecovery(Cell<RecoveryStep>);

impl MetadataRecovery {
    /// Durably marks an empty store as that of a drive that has lost its state.
    pub fn begin(store: &MetaStore) -> Result<(), MetaStoreError> {
        store.database().write(&[log::put(RECOVERING_KEY, &true)])
    }

    /// Marks an empty store as a placeholder, which only waits for a leader.
    pub fn mark_placeholder(store: &MetaStore) -> Result<(), MetaStoreError> {
        store.database().write(&[log::put(ROLLED_BACK_KEY, &true)])
    }

    /// Returns the writes that forget a rollback, and set whether the drive must recover.
    pub fn restart_writes(must_recover: bool) -> [TableWrite; 2] {
        let delete = |key: &str| TableWrite::Record(Table::Raft, key.into(), None);
        let recovering = if must_recover { log::put(RECOVERING_KEY, &true) } else { delete(RECOVERING_KEY) };
        [delete(ROLLED_BACK_KEY), recovering]
    }

    /// Reads whether the drive is recovering.
    pub fn load(log: &RaftLog) -> Result<Self, MetaStoreError> {
        if log.record(ROLLED_BACK_KEY)?.unwrap_or(false) {
            return Ok(Self(Cell::new(RecoveryStep::RolledBack)));
        }
        let is_recovering = log.record(RECOVERING_KEY)?.unwrap_or(false);
        Ok(Self(Cell::new(if is_recovering { RecoveryStep::AwaitingBarrier } else { RecoveryStep::Done })))
    }

    /// Excludes the store from Raft, at once and after a restart.
    pub async fn mark_rolled_back(&self, log: &RaftLog) {
        self.0.set(RecoveryStep::RolledBack);
        if let Err(error) = log.write(&[log::put(ROLLED_BACK_KEY, &true)]).await {
            tracing::warn!(%error, "failed to record that the metadata was rolled back");
        }
    }

    /// Whether the store is only kept until a leader can replace it.
    pub fn is_rolled_back(&self) -> bool {
        self.0.get() == RecoveryStep::RolledBack
    }

    /// Whether the drive may vote and campaign.
    pub fn is_done(&self) -> bool {
        self.0.get() == RecoveryStep::Done
    }

    /// Whether the drive may accept entries or a snapshot from the leader with this vote.
    pub fn may_follow(&self, leader: &Vote<DriveId>) -> bool {
        match self.0.get() {
            RecoveryStep::RolledBack | RecoveryStep::AwaitingBarrier => false,
            RecoveryStep::CatchingUp(barrier) => leader.leader_id >= barrier.leader_id,
            RecoveryStep::Done => true,
        }
    }

    /// Records the barrier's log id and starts catching up (step 2 of the recovery protocol).
    pub fn set_barrier(&self, barrier: LogId<DriveId>) {
        self.0.set(RecoveryStep::CatchingUp(barrier));
    }

    /// Completes recovery after the barrier was applied. If the durable flag cannot be removed, the
    /// next start repeats the recovery, which is harmless.
    pub async fn finish(&self, log: &RaftLog) {
        let _ = log.write(&[TableWrite::Record(Table::Raft, RECOVERING_KEY.into(), None)]).await;
        self.0.set(RecoveryStep::Done);
    }
}

#[cfg(test)]
mod tests {
    use openraft::CommittedLeaderId;

    use super::*;

    #[test]
    fn a_recovering_drive_rejects_a_stale_leader() {
        let recovery = MetadataRecovery(Cell::new(RecoveryStep::AwaitingBarrier));
        let follows = || [4, 5, 6].map(|term| recovery.may_follow(&Vote::new_committed(term, DriveId(1))));
        assert_eq!(follows(), [false; 3]);
        recovery.set_barrier(LogId::new(CommittedLeaderId::new(5, DriveId(1)), 100));
        assert_eq!((follows(), recovery.is_done()), ([false, true, true], false));
    }
}
