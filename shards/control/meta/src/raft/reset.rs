//! The offline reset of the Raft voters, for a cluster that has permanently lost its majority.
//!
//! One survivor applies its whole log, because any entry may have been committed. It then becomes
//! the only voter of a new generation, at a log position far beyond any that the old one reached,
//! and discards its log. The other survivors are its learners, and so receive a snapshot that
//! replaces their state. All of this is one LMDB transaction.

use std::{collections::BTreeSet, sync::Arc};

use openraft::{CommittedLeaderId, EntryPayload, LogId, Membership, StoredMembership, Vote};
use stria_base::BucketId;
use stria_placement::{ClusterGeneration, DriveId, DriveState, MapChange, RaftPosition};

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
const POSITION_GAP: u64 = 1 << 32;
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
        let log = RaftLog::new(store.database().clone());
        let applied: AppliedPosition = log.record(APPLIED_KEY)?.unwrap_or_default();
        let (Some(mut last), true) = (applied.last, MetadataRecovery::load(&log)?.is_done()) else {
            return Ok(None);
        };
        let (mut commands, mut membership) = (Vec::new(), applied.members.membership().clone());
        let mut dedup = ProposalDedup::read(store.database().as_ref())?;
        for entry in log.read(last.index + 1..)? {
            last = entry.log_id;
            match entry.payload {
                EntryPayload::Normal(proposal) if dedup.insert(&proposal) => commands.push(proposal.command),
                EntryPayload::Membership(members) => membership = members,
                EntryPayload::Normal(_) | EntryPayload::Blank => {}
            }
        }
        Ok(Some(Self { store, commands, dedup, membership, position: position_of(last) }))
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
    pub fn commit(mut self, local: DriveId, lost: &[DriveId], id: u64) -> Result<(), MetaStoreError> {
        let before = self.state();
        let number = before.cluster.generation.number + 1;
        let generation = ClusterGeneration { number, id, base: self.position, is_pending: true };
        self.commands.push(Command::SkipBucketIds { last: BucketId(before.next_bucket_id + BUCKET_ID_GAP) });
        self.commands.push(Command::Cluster(MapChange::StartGeneration(generation, lost.to_vec())));
        let (mut transaction, mut outcomes) = self.store.evaluator().evaluate(&self.commands);
        let after = outcomes.pop().and_then(Result::ok).expect("the lost drives exist");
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
        self.store.commit(&transaction)
    }
}
