//! The offline reset of the Raft voters, for a cluster that has permanently lost its majority.
//!
//! One survivor applies its whole log, because any entry may have been committed. It then becomes
//! the only voter of a new generation, at a log position far beyond any that the old one reached,
//! and discards its log. The other survivors are its learners, and so receive a snapshot that
//! replaces their state. All of this is one LMDB transaction.
//!
//! In a recovery from copies, the others could still form a quorum of the old generation. They are
//! therefore made to recover their metadata, and do not vote until they have.

use std::{collections::BTreeSet, sync::Arc};

use openraft::{CommittedLeaderId, EntryPayload, LogId, Membership, StoredMembership, Vote};
use stria_base::BucketId;
use stria_placement::{ClusterGeneration, CopyRecovery, DriveId, DriveState, MapChange, RaftPosition};
use stria_supervisor::copies::MetadataCopy;

use super::{
    dedup::ProposalDedup,
    log::{self, PURGED_KEY, RaftLog, VOTE_KEY},
    recovery::MetadataRecovery,
    state_machine::{APPLIED_KEY, AppliedPosition},
};
use crate::{
    Command, MetaStore, MetaStoreError, Snapshot,
    database::{Table, TableWrite},
};

/// The distance by which the term and the index jump. Survivors without a quorum keep raising their
/// terms, about once a second.
pub(super) const POSITION_GAP: u64 = 1 << 32;
/// Number of bucket ids that are skipped. The lost drives may have created buckets that no survivor
/// knows of, and a new bucket with the same id would expose their objects. The forgotten changes
/// may include gaps.
const BUCKET_ID_GAP: u64 = 256 * crate::bucket_ids::GAP_MAX;

/// A stopped drive's metadata, with its whole Raft log applied in memory.
pub struct RaftReset {
    store: MetaStore,
    commands: Vec<Command>,
    dedup: ProposalDedup,
    membership: Membership<DriveId, ()>,
    applied: RaftPosition,
    position: RaftPosition,
}

pub(super) fn position_of(id: LogId<DriveId>) -> RaftPosition {
    RaftPosition { term: id.leader_id.term, index: id.index }
}

impl RaftReset {
    /// Reads the log. Returns `None` if the drive has none, or was still recovering its metadata.
    ///
    /// # Errors
    /// If the log is corrupt, or on an I/O error.
    pub fn read(store: MetaStore) -> Result<Option<Self>, MetaStoreError> {
        let may_vote = MetadataRecovery::load(&RaftLog::new(store.database().clone()))?.is_done();
        if may_vote { Self::read_copy(store) } else { Ok(None) }
    }

    /// Like [`Self::read`], even if the metadata is known to be outdated.
    ///
    /// # Errors
    /// If the log is corrupt, or on an I/O error.
    pub fn read_copy(store: MetaStore) -> Result<Option<Self>, MetaStoreError> {
        let log = RaftLog::new(store.database().clone());
        let applied: AppliedPosition = log.record(APPLIED_KEY)?.unwrap_or_default();
        let Some(mut last) = applied.last else { return Ok(None) };
        let applied_position = position_of(last);
        let (mut commands, mut membership) = (Vec::new(), applied.members.membership().clone());
        let mut dedup = ProposalDedup::read(store.database().as_ref())?;
        for entry in log.read(last.index + 1..)? {
            last = entry.log_id;
            match entry.payload {
                EntryPayload::Normal(batch) => {
                    let new = batch.0.into_iter().filter(|proposal| dedup.insert(proposal));
                    commands.extend(new.map(|proposal| proposal.command));
                }
                EntryPayload::Membership(members) => membership = members,
                EntryPayload::Blank => {}
            }
        }
        Ok(Some(Self {
            store,
            commands,
            dedup,
            membership,
            applied: applied_position,
            position: position_of(last),
        }))
    }

    /// The position of the last entry of the log.
    #[must_use]
    pub fn position(&self) -> RaftPosition {
        self.position
    }

    /// Returns the state after the last entry of the log.
    #[must_use]
    pub fn state(&self) -> Arc<Snapshot> {
        let outcomes = self.store.evaluator().evaluate(&self.commands).1;
        outcomes.into_iter().flatten().next_back().unwrap_or_else(|| self.store.snapshot())
    }

    /// Describes the metadata for the plan of a recovery from copies.
    #[must_use]
    pub fn describe_copy(&self) -> MetadataCopy {
        let applied = self.store.snapshot();
        MetadataCopy {
            log_end: self.position,
            applied: self.applied,
            history_position: applied.cluster.history.position(applied.epoch),
            history: self.state().cluster.history.clone(),
            generation: applied.cluster.generation,
        }
    }

    /// Whether `drive` is a voter, at least in one half of a joint configuration.
    #[must_use]
    pub fn is_voter(&self, drive: DriveId) -> bool {
        self.membership.voter_ids().any(|voter| voter == drive)
    }

    /// Whether `drives` could elect a leader without a reset.
    #[must_use]
    pub fn is_quorum(&self, drives: &BTreeSet<DriveId>) -> bool {
        self.membership.get_joint_config().iter().all(|voters| 2 * (voters & drives).len() > voters.len())
    }

    /// Durably starts a generation with the random `id`, in which the drive `local` is the only
    /// voter and the `lost` drives are removed.
    ///
    /// # Errors
    /// When LMDB fails; nothing changed then.
    ///
    /// # Panics
    /// If a lost drive is not in the map of [`Self::state`].
    pub fn commit(self, local: DriveId, lost: &[DriveId], id: u64) -> Result<(), MetaStoreError> {
        self.start_generation(local, lost, id, Vec::new())
    }

    /// Like [`Self::commit`], and carries out `recovery` in the same transaction. `last_bucket` is
    /// the highest id that has rows in any copy.
    ///
    /// # Errors
    /// When LMDB fails; nothing changed then.
    pub fn lead_copies(
        mut self,
        local: DriveId,
        lost: &[DriveId],
        recovery: CopyRecovery,
        last_bucket: Option<BucketId>,
    ) -> Result<(), MetaStoreError> {
        self.commands.extend(last_bucket.map(|last| Command::SkipBucketIds { last }));
        let id = recovery.id;
        self.start_generation(local, lost, id, vec![Command::Cluster(MapChange::RecoverFromCopies(recovery))])
    }

    /// Keeps the drive out of Raft until it has the state of the drive that leads the copies. Its
    /// own state stays until then, in case the recovery has to be planned again.
    ///
    /// # Errors
    /// When LMDB fails; nothing changed then.
    pub fn follow_copies(self) -> Result<(), MetaStoreError> {
        let log = RaftLog::new(self.store.database().clone());
        let mut writes = Vec::from(MetadataRecovery::restart_writes(true));
        // With a committed vote for itself, a sole voter would lead again and apply more entries.
        let vote: Option<Vote<DriveId>> = log.record(VOTE_KEY)?;
        writes.extend(vote.map(|vote| log::put(VOTE_KEY, &Vote { committed: false, ..vote })));
        log.database.write(&writes)
    }

    fn start_generation(
        mut self,
        local: DriveId,
        lost: &[DriveId],
        id: u64,
        first_commands: Vec<Command>,
    ) -> Result<(), MetaStoreError> {
        let before = self.state();
        let number = before.cluster.generation.number + 1;
        let generation = ClusterGeneration { number, id, base: self.position, is_pending: true };
        self.commands.push(Command::SkipBucketIds { last: BucketId(before.next_bucket_id + BUCKET_ID_GAP) });
        self.commands.push(Command::Cluster(MapChange::StartGeneration(generation, lost.to_vec())));
        self.commands.extend(first_commands);
        let (mut transaction, mut outcomes) = self.store.evaluator().evaluate(&self.commands);
        let after = outcomes.pop().and_then(Result::ok).filter(|it| it.cluster.generation.number == number);
        let after = after.expect("the lost drives exist");
        let drives = after.cluster.drives.iter().filter(|(_, drive)| drive.state != DriveState::Removed);
        let membership =
            Membership::new(vec![[local].into()], BTreeSet::from_iter(drives.map(|(id, _)| *id)));
        let term = self.position.term + POSITION_GAP;
        let last = LogId::new(CommittedLeaderId::new(term, local), self.position.index + POSITION_GAP);
        let applied =
            AppliedPosition { last: Some(last), members: StoredMembership::new(Some(last), membership) };
        transaction.writes.extend([
            self.dedup.record(),
            TableWrite::Clear(Table::Log),
            log::put(PURGED_KEY, &last),
            log::put(APPLIED_KEY, &applied),
            log::put(VOTE_KEY, &Vote::new(term, local)),
        ]);
        transaction.writes.extend(MetadataRecovery::restart_writes(false));
        self.store.commit(&transaction)
    }
}
