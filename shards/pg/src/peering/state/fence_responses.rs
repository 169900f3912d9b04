//! Evaluates the replies to a new primary's `Fence`: the peering quorum and the authoritative log.

use stria_placement::quorum;

use super::{DamagedLog, DriveId, EpochHistory, LogIntegrity, PeeringState, PgSeq, Role};

/// The contents of one `Fenced` message.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct FenceResponse {
    pub(super) drive: DriveId,
    pub(super) history: EpochHistory,
    pub(super) is_complete: bool,
    pub(super) integrity: LogIntegrity,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum PeeringQuorum {
    TooFew,
    /// A replica that is in sync has replied. The listed members of the new acting set are still
    /// awaited, because they may add writes at the weak levels.
    InSync(Vec<DriveId>),
    /// Enough replicas have replied, but some of them discarded a WAL tail and may lack records
    /// that they acknowledged. Peering also waits for the listed replicas, unless they are lost.
    TornTails(Vec<DriveId>),
    /// The replies suffice only with those of replicas that were rolled back. Peering needs all of
    /// the listed replicas.
    RolledBack(Vec<DriveId>),
    Reached,
}

/// The replies to `Fence` that a new primary has collected. There are none unless the drive is
/// peering.
#[derive(Clone, Copy)]
pub struct FenceResponses<'a>(pub(super) &'a PeeringState);

impl<'a> FenceResponses<'a> {
    /// Returns the replica with the authoritative log, and its history, if this drive lacks some of
    /// its records or rows.
    #[must_use]
    pub fn log_to_fetch(self) -> Option<(DriveId, &'a EpochHistory)> {
        let (drive, authoritative) = self.authoritative_log()?;
        let lacks_records = self.0.history.last_common(authoritative) != authoritative.last();
        (!self.0.is_complete || lacks_records).then_some((drive, authoritative))
    }

    /// If this drive needs a backfill, returns a replica that has the authoritative log and could
    /// be primary without one.
    #[must_use]
    pub fn better_primary(self) -> Option<DriveId> {
        let (drive, _) = self.authoritative_log()?;
        (!self.0.is_complete && drive != self.0.drive).then_some(drive)
    }

    /// Returns the replicas whose replies peering needs beyond an ordinary quorum, because some
    /// replicas in that quorum discarded a WAL tail and may lack committed records.
    #[must_use]
    pub fn awaited_replicas(self) -> Vec<DriveId> {
        match self.quorum() {
            PeeringQuorum::TornTails(awaited) | PeeringQuorum::RolledBack(awaited) => awaited,
            PeeringQuorum::TooFew | PeeringQuorum::InSync(_) | PeeringQuorum::Reached => Vec::new(),
        }
    }

    /// Whether peering needs [`Self::awaited_replicas`] even if they are declared lost.
    #[must_use]
    pub fn depends_on_rolled_back_replica(self) -> bool {
        matches!(self.quorum(), PeeringQuorum::RolledBack(_))
    }

    /// Returns the replicas that peering still waits for, although it could continue without them.
    #[must_use]
    pub fn dispensable_replicas(self) -> Vec<DriveId> {
        if let PeeringQuorum::InSync(awaited) = self.quorum() { awaited } else { Vec::new() }
    }

    /// Whether it is known that no primary of an earlier epoch serves any more.
    #[must_use]
    pub fn have_earlier_primaries_stopped(self) -> bool {
        self.0.previous_primary_stopped
    }

    /// Returns the other replicas of the last acting set that have not replied.
    pub fn missing(self) -> impl Iterator<Item = DriveId> {
        let state = self.0;
        let is_missing = move |drive: &DriveId| {
            *drive != state.drive && state.responses.iter().all(|response| response.drive != *drive)
        };
        state.mapping.last_acting.iter().copied().filter(is_missing)
    }

    /// Whether a quorum has replied to the `Fence` and peering still cannot continue. Either too
    /// many of those replicas discarded a WAL tail and may lack committed records, or the longest
    /// log belongs to a replica with an unfinished backfill.
    #[must_use]
    pub fn is_blocked(self) -> bool {
        !matches!(self.quorum(), PeeringQuorum::TooFew | PeeringQuorum::InSync(_))
            && self.authoritative_log().is_none()
    }

    /// Returns the longest log of a complete replica, once a peering quorum has replied.
    ///
    /// That log contains every committed record if it is at least as long as every log in the
    /// quorum, including those of incomplete replicas. This is the up-to-date check of a Raft
    /// election. The local log is a candidate even while it does not count towards the quorum.
    pub(super) fn authoritative_log(self) -> Option<(DriveId, &'a EpochHistory)> {
        let state = self.0;
        if self.quorum() != PeeringQuorum::Reached {
            return None;
        }
        let own = (state.drive, &state.history, state.is_complete);
        let own = (state.is_complete || self.counts_local_replica()).then_some(own);
        let logs = state.responses.iter().map(|other| (other.drive, &other.history, other.is_complete));
        let logs = logs.chain(own);
        let longest = logs.clone().map(|(_, history, _)| history.last()).max()?;
        let complete = logs.filter(|(.., is_complete)| *is_complete);
        let (drive, history, _) = complete.max_by_key(|(_, history, _)| history.last())?;
        (history.last() >= longest).then_some((drive, history))
    }

    /// Asserts that no committed record follows `kept`, before all that follow it are rolled back.
    /// One reply is from each majority of the last acting set, or from a replica that is in sync.
    pub(super) fn assert_keeps_committed(self, kept: PgSeq) {
        let state = self.0;
        let last_acting = &state.mapping.last_acting;
        let replies = state.responses.len() + usize::from(last_acting.contains(&state.drive));
        assert!(
            2 * replies >= last_acting.len() || self.has_in_sync_reply(LogIntegrity::TornTail),
            "peering ends with {replies} replies of {last_acting:?}"
        );
        for history in state.responses.iter().map(|response| &response.history).chain([&state.history]) {
            assert!(history.last() <= kept, "peering keeps {kept:#x}, but a log has {:#x}", history.last());
        }
    }

    /// Whether the local replica counts as having replied to its own `Fence`.
    fn counts_local_replica(self) -> bool {
        self.0.mapping.last_acting.contains(&self.0.drive) && self.0.is_fenced()
    }

    /// Returns the replicas that have replied, and whose logs have at least the integrity `min`.
    fn replies(self, min: LogIntegrity) -> impl Iterator<Item = DriveId> {
        let own = self.counts_local_replica().then_some((self.0.drive, LogIntegrity::of(self.0)));
        let replies = self.0.responses.iter().map(|other| (other.drive, other.integrity)).chain(own);
        replies.filter(move |(_, integrity)| *integrity >= min).map(|(drive, _)| drive)
    }

    /// Whether a replica that is in sync has replied, and so takes the place of a quorum. That does
    /// not fence the leases of an earlier primary, which must be known to have stopped.
    fn has_in_sync_reply(self, min: LogIntegrity) -> bool {
        self.0.previous_primary_stopped && self.replies(min).any(|id| self.0.mapping.in_sync.contains(&id))
    }

    /// Returns the members of the last acting set that have neither replied nor abstained.
    fn silent(self) -> impl Iterator<Item = DriveId> {
        let state = self.0;
        let abstains = |id: DriveId| {
            state.abstaining.contains(&id) || id == state.drive && DamagedLog::of(state).is_some()
        };
        let has_replied = move |id| self.replies(LogIntegrity::RolledBack).any(|drive| drive == id);
        state.mapping.last_acting.iter().copied().filter(move |id| !abstains(*id) && !has_replied(*id))
    }

    fn quorum(self) -> PeeringQuorum {
        let state = self.0;
        if state.role != Role::Peering {
            return PeeringQuorum::TooFew;
        }
        let needed = quorum::peering(state.mapping.last_acting.len());
        let has_quorum = |min| self.replies(min).count() >= needed;
        let outstanding = self.silent().filter(|id| !state.lost.contains(id));
        let wait_for = |awaited: Vec<DriveId>, reason: fn(Vec<DriveId>) -> PeeringQuorum| {
            if awaited.is_empty() { PeeringQuorum::Reached } else { reason(awaited) }
        };
        if has_quorum(LogIntegrity::Confirmed) {
            PeeringQuorum::Reached
        } else if self.has_in_sync_reply(LogIntegrity::Confirmed) {
            let members = outstanding.filter(|id| state.mapping.acting.contains(id));
            wait_for(members.collect(), PeeringQuorum::InSync)
        } else if has_quorum(LogIntegrity::TornTail) || self.has_in_sync_reply(LogIntegrity::TornTail) {
            wait_for(outstanding.collect(), PeeringQuorum::TornTails)
        } else if has_quorum(LogIntegrity::RolledBack) {
            wait_for(self.silent().collect(), PeeringQuorum::RolledBack)
        } else {
            PeeringQuorum::TooFew
        }
    }
}
