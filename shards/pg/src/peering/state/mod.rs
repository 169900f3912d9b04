//! The protocol state of one replica, and its transitions.

mod damage;
mod fence_responses;
mod progress;

use stria_placement::quorum;

use self::fence_responses::FenceResponse;
pub use self::{damage::DamagedLog, fence_responses::FenceResponses, progress::ReplicaProgress};
use super::{
    DriveId, Epoch, EpochHistory, Flushed, LogIntegrity, PeeringMessage, PgMapping, PgSeq, WalWrite,
    epoch_of, seq_of,
};

/// The part that a drive plays in the current epoch of a PG.
///
/// Every epoch starts in `Replica` or `Peering`. Within an epoch a primary only moves forward.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    /// Not the primary: accepts the records that the primary sends.
    Replica,
    /// A new primary that fences the last acting set and fetches the authoritative log.
    Peering,
    /// A new primary that has written the first record of its epoch, and waits until a quorum has
    /// stored it.
    Activating,
    /// The primary, which accepts writes.
    Active,
}

impl Role {
    /// Whether the drive is a primary that has finished peering, and so sends records and requests
    /// leases.
    ///
    /// A primary that is still peering must not request leases: a replica that granted one could
    /// not reply to the `Fence` until that lease expired.
    #[must_use]
    pub fn is_replicating(self) -> bool {
        matches!(self, Self::Activating | Self::Active)
    }
}

/// Tracks whether a replica may have lost acknowledged records because it discarded a corrupt WAL
/// tail at restart. The log is *confirmed* when no such record can be missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum WalTail {
    Confirmed,
    /// Crash recovery discarded a WAL tail, and the replica does not know yet up to which record it
    /// must catch up.
    Unconfirmed,
    /// Crash recovery discarded a WAL tail. The replica has recovered all that it may have lost
    /// once its log is durable up to this record.
    ConfirmedAt(PgSeq),
    /// Records are lost from anywhere in the WAL, up to this epoch. See [`DamagedLog`].
    Damaged(Epoch),
}

/// The protocol state of one PG on one drive. See the [module documentation](super).
///
/// Methods that return [`WalWrite`]s leave it to the caller to perform them, in order.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PeeringState {
    drive: DriveId,
    incarnation: u64,
    /// The newest mapping that this drive has seen.
    mapping: PgMapping,
    role: Role,
    /// The highest epoch for which this drive has promised to reject messages of older epochs.
    promised: Epoch,
    /// The highest value of `promised` that is durable.
    promised_durably: Epoch,
    /// A summary of the local log, including records that are not durable yet.
    history: EpochHistory,
    /// False from the start of a backfill to its end.
    is_complete: bool,
    tail: WalTail,
    /// Whether flushed records are known to be lost. It is false once the log is confirmed.
    is_rolled_back: bool,
    /// The last durable record of `history`.
    flushed: PgSeq,
    /// The last record known to be committed.
    committed: PgSeq,
    /// Whether a lease that this replica granted may still be valid.
    may_have_granted_lease: bool,
    /// The last epoch in which this process was the active primary, or 0.
    last_active_epoch: Epoch,
    /// Whether the primary of the previous epoch is known to have been active and to have stopped
    /// serving. No lease of an earlier epoch is then in use. It is cleared with each new epoch.
    previous_primary_stopped: bool,
    /// While peering: the replies to our `Fence`, ordered by drive.
    responses: Vec<FenceResponse>,
    /// While peering: the replicas that are no longer awaited, because they stay down.
    lost: Vec<DriveId>,
    /// While peering: the replicas that have replied that their logs are damaged, in order.
    abstaining: Vec<DriveId>,
    /// On the primary: the last durable record that each replica has acknowledged in this epoch.
    matched: Vec<(DriveId, PgSeq)>,
    /// On the primary: the replicas for which commits wait although the map does not list them as
    /// in sync yet, in order.
    rejoining: Vec<DriveId>,
    /// On the primary: the replicas from which it holds an unexpired lease.
    leases: Vec<DriveId>,
}

impl PeeringState {
    /// Creates the state after a restart from the promise and the log that crash recovery found.
    /// `incarnation` must be higher than at any earlier start.
    #[must_use]
    pub fn start(drive: DriveId, incarnation: u64, promised: Epoch, history: EpochHistory) -> Self {
        Self {
            drive,
            incarnation,
            mapping: PgMapping::default(),
            role: Role::Replica,
            promised,
            promised_durably: promised,
            flushed: history.last(),
            history,
            is_complete: true,
            tail: WalTail::Confirmed,
            is_rolled_back: false,
            committed: 0,
            // The previous process may have granted a lease just before it stopped.
            may_have_granted_lease: true,
            last_active_epoch: 0,
            previous_primary_stopped: false,
            responses: Vec::new(),
            lost: Vec::new(),
            abstaining: Vec::new(),
            matched: Vec::new(),
            rejoining: Vec::new(),
            leases: Vec::new(),
        }
    }

    /// Returns the state that this replica would have after a restart with the log `history`.
    /// Unlike a real restart, it keeps the incarnation (the process's restart counter).
    #[must_use]
    pub fn restarted(&self, history: EpochHistory) -> Self {
        let tail = if let WalTail::ConfirmedAt(_) = self.tail { WalTail::Unconfirmed } else { self.tail };
        let Self { is_complete, is_rolled_back, .. } = *self;
        Self { is_complete, tail, is_rolled_back, ..Self::start(self.drive, self.incarnation, 0, history) }
    }

    /// Returns the newest mapping that this drive has seen.
    #[must_use]
    pub fn mapping(&self) -> &PgMapping {
        &self.mapping
    }

    /// Returns this drive's role in the newest epoch.
    #[must_use]
    pub fn role(&self) -> Role {
        self.role
    }

    /// Returns the history of the local log, including records that are not durable yet.
    #[must_use]
    pub fn history(&self) -> &EpochHistory {
        &self.history
    }

    /// Returns the last record known to be committed.
    #[must_use]
    pub fn committed(&self) -> PgSeq {
        self.committed
    }

    /// Returns the last record that readers may see: it is committed and durable on this drive.
    #[must_use]
    pub fn visible(&self) -> PgSeq {
        self.committed.min(self.flushed)
    }

    /// Whether all accepted records are durable.
    #[must_use]
    pub fn is_flushed(&self) -> bool {
        self.flushed == self.history.last()
    }

    /// Whether this replica has the rows of all records in its log. False during a backfill.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Returns the primary's view of which records each replica has acknowledged.
    #[must_use]
    pub fn progress(&self) -> ReplicaProgress<'_> {
        ReplicaProgress(self)
    }

    /// Returns a new primary's view of the replies to its `Fence`.
    #[must_use]
    pub fn fence_responses(&self) -> FenceResponses<'_> {
        FenceResponses(self)
    }

    /// Applies the PG's mapping from a new cluster map. A mapping of an older epoch is ignored.
    #[must_use]
    pub fn on_mapping(&mut self, mapping: PgMapping) -> Vec<WalWrite> {
        if mapping.epoch < self.mapping.epoch {
            return Vec::new();
        }
        let is_new_epoch = mapping.epoch > self.mapping.epoch;
        if is_new_epoch && self.role == Role::Active {
            self.last_active_epoch = self.mapping.epoch;
        }
        self.mapping = mapping;
        let epoch = self.mapping.epoch;
        let follows_stop = self.mapping.stopped_epoch + 1 == epoch;
        if !is_new_epoch {
            self.previous_primary_stopped |= follows_stop;
            return self.advance();
        }
        self.role = Role::Replica;
        self.previous_primary_stopped = follows_stop || self.last_active_epoch + 1 == epoch;
        self.responses.clear();
        self.abstaining.clear();
        self.lost.clear();
        self.matched.clear();
        self.rejoining.clear();
        self.leases.clear();
        self.check_wal_tail_recovered();
        let is_primary = self.mapping.primary == self.drive && self.mapping.incarnation == self.incarnation;
        if !is_primary || self.promised >= epoch {
            return Vec::new();
        }
        (self.role, self.promised) = (Role::Peering, epoch);
        vec![WalWrite::Promise(epoch)]
    }

    /// Handles a message from the drive `from`. A message of another epoch is ignored, which is
    /// safe because senders retransmit. A returned [`WalWrite::Records`] refers to the records that
    /// came with the message.
    #[must_use]
    pub fn on_message(&mut self, from: DriveId, message: &PeeringMessage) -> Vec<WalWrite> {
        let epoch = self.mapping.epoch;
        if message.epoch() != epoch {
            return Vec::new();
        }
        match message {
            PeeringMessage::Fence { previous_primary_stopped, .. }
                if from == self.mapping.primary && self.promised <= epoch =>
            {
                // This must not clear `may_have_granted_lease`. A late `Fence` may arrive after a
                // lease was granted in its own epoch, and the next epoch has to wait for that.
                self.previous_primary_stopped |= previous_primary_stopped;
                let is_first = self.promised < epoch;
                self.promised = epoch;
                if is_first { vec![WalWrite::Promise(epoch)] } else { Vec::new() }
            }
            PeeringMessage::Append { history, committed, .. }
                if from == self.mapping.primary
                    && self.promised <= epoch
                    && self.role == Role::Replica
                    && self.is_complete =>
            {
                self.promised = epoch;
                let writes = self.adopt_epoch_history(history);
                self.committed = self.committed.max((*committed).min(self.history.last()));
                writes
            }
            PeeringMessage::Fenced { history, is_complete, integrity, last_active_epoch, .. } => {
                self.previous_primary_stopped |= last_active_epoch + 1 == epoch;
                if self.role == Role::Peering && self.mapping.last_acting.contains(&from) {
                    // A newer reply replaces the old one: the replica may have finished a backfill.
                    self.responses.retain(|response| response.drive != from);
                    let (history, is_complete, integrity) = (history.clone(), *is_complete, *integrity);
                    self.responses.push(FenceResponse { drive: from, history, is_complete, integrity });
                    self.responses.sort_unstable_by_key(|response| response.drive);
                }
                self.advance()
            }
            PeeringMessage::Abstain { .. } if self.role == Role::Peering => {
                if let Err(at) = self.abstaining.binary_search(&from) {
                    self.abstaining.insert(at, from);
                }
                self.advance()
            }
            PeeringMessage::Appended { flushed, .. } => {
                self.matched.retain(|(drive, _)| *drive != from);
                self.matched.push((from, *flushed));
                self.matched.sort_unstable();
                self.advance()
            }
            _ => Vec::new(),
        }
    }

    /// Returns the message that the current state requires this drive to send to `to`, if any.
    #[must_use]
    pub fn message_for(&self, to: DriveId) -> Option<PeeringMessage> {
        let epoch = self.mapping.epoch;
        match self.role {
            _ if to == self.drive => None,
            Role::Peering => {
                let is_awaited = self.mapping.last_acting.contains(&to)
                    && self.responses.iter().all(|response| response.drive != to);
                let previous_primary_stopped = self.previous_primary_stopped;
                is_awaited.then_some(PeeringMessage::Fence { epoch, previous_primary_stopped })
            }
            Role::Activating | Role::Active => {
                self.progress().replicates_to(to).then(|| PeeringMessage::Append {
                    epoch,
                    history: self.history.clone(),
                    // No replica may show a row before the primary does.
                    committed: self.visible(),
                })
            }
            Role::Replica if to != self.mapping.primary || self.promised != epoch => None,
            Role::Replica if self.is_complete && epoch_of(self.flushed) == epoch => {
                Some(PeeringMessage::Appended { epoch, flushed: self.flushed })
            }
            Role::Replica if DamagedLog::of(self).is_some() => Some(PeeringMessage::Abstain { epoch }),
            Role::Replica => self.is_fenced().then(|| PeeringMessage::Fenced {
                epoch,
                history: self.history.clone(),
                is_complete: self.is_complete,
                integrity: LogIntegrity::of(self),
                last_active_epoch: self.last_active_epoch,
            }),
        }
    }

    /// Records that a write has become durable. Flushes must be reported in the order of the
    /// writes.
    #[must_use]
    pub fn on_flushed(&mut self, flushed: Flushed) -> Vec<WalWrite> {
        match flushed {
            Flushed::Promise(epoch) => self.promised_durably = self.promised_durably.max(epoch),
            Flushed::Record(seq) => {
                self.promised_durably = self.promised_durably.max(epoch_of(seq));
                if self.history.contains(seq) {
                    self.flushed = seq;
                }
            }
        }
        self.advance()
    }

    /// Assigns the sequence number of a new record. Returns `None` unless this drive is the active
    /// primary.
    pub fn next_seq(&mut self) -> Option<PgSeq> {
        (self.role == Role::Active).then(|| {
            let seq = self.history.last() + 1;
            self.history.push(seq);
            seq
        })
    }

    /// On a new primary: extends the local log to `history`, after fetching records from the
    /// replica that [`FenceResponses::log_to_fetch`] named.
    #[must_use]
    pub fn on_log_fetched(&mut self, history: &EpochHistory) -> Vec<WalWrite> {
        if self.role != Role::Peering {
            // Peering ended while the fetch was in flight, so the fetched records are not needed.
            return Vec::new();
        }
        let mut writes = self.adopt_epoch_history(history);
        writes.extend(self.advance());
        writes
    }

    /// Discards the `Fenced` reply of a replica that failed before its log could be fetched.
    #[must_use]
    pub fn discard_fence_response(&mut self, drive: DriveId) -> Vec<WalWrite> {
        if self.role != Role::Peering {
            return Vec::new();
        }
        self.responses.retain(|response| response.drive != drive);
        self.advance()
    }

    /// Stops waiting for replicas that stay down. Peering still needs a quorum, or a replica that
    /// is in sync, and counts no replica that was rolled back.
    #[must_use]
    pub fn declare_replicas_lost(&mut self, lost: Vec<DriveId>) -> Vec<WalWrite> {
        self.lost = lost;
        self.advance()
    }

    /// Sets whether commits wait for the rejoining `drive`, at most until the epoch ends. They may
    /// stop waiting once the map has accepted its confirmation, or can no longer accept it. The
    /// mapping from that map must have been applied.
    pub fn set_awaited(&mut self, drive: DriveId, is_awaited: bool) {
        self.rejoining.retain(|awaited| *awaited != drive);
        if is_awaited {
            self.rejoining.push(drive);
            self.rejoining.sort_unstable();
        } else {
            self.advance_commit_point();
        }
    }

    /// Records that no primary of an earlier epoch serves any more, because each has seen this
    /// epoch or has lost its metadata lease.
    #[must_use]
    pub fn on_earlier_primaries_stopped(&mut self) -> Vec<WalWrite> {
        self.previous_primary_stopped = true;
        self.advance()
    }

    /// Whether this replica has replied to the `Fence` of `primary` and has not yet stored a record
    /// of the new epoch. The replica's log does not change while it waits for that record.
    #[must_use]
    pub fn is_fenced_by(&self, primary: DriveId) -> bool {
        let epoch = self.mapping.epoch;
        let has_promised =
            self.role == Role::Replica && self.mapping.primary == primary && self.promised == epoch;
        has_promised && self.is_complete && self.is_fenced() && epoch_of(self.flushed) < epoch
    }

    /// Marks the replica as lacking rows. Call it before a backfill, or the removal of a replica
    /// that has moved away, changes any row.
    pub fn mark_incomplete(&mut self) {
        self.is_complete = false;
    }

    /// Reverts [`Self::mark_incomplete`] after a backfill that failed before it changed any row.
    #[must_use]
    pub fn on_backfill_cancelled(&mut self) -> Vec<WalWrite> {
        self.is_complete = true;
        self.advance()
    }

    /// Records that a backfill has finished: this replica durably has the rows of all records in
    /// `history`, the log of the drive that it copied from.
    #[must_use]
    pub fn on_backfill_done(&mut self, history: EpochHistory) -> Vec<WalWrite> {
        let epoch = self.mapping.epoch;
        self.promised = self.promised.max(epoch);
        if DamagedLog::of(self).is_some() {
            (self.tail, self.is_rolled_back) = (WalTail::Confirmed, false);
        }
        (self.is_complete, self.flushed, self.history) = (true, history.last(), history);
        let mut writes = self.advance();
        if self.promised_durably < epoch {
            writes.insert(0, WalWrite::Promise(epoch));
        }
        writes
    }

    /// Whether this drive is the active primary and holds leases from a quorum, so that it may
    /// serve.
    #[must_use]
    pub fn has_lease(&self) -> bool {
        let acting = &self.mapping.acting;
        let leases = self.leases.iter().filter(|drive| acting.contains(drive)).count();
        self.role == Role::Active && leases + 1 >= quorum::write(acting.len())
    }

    /// Grants a lease to `to` if it is the primary of `epoch` and that epoch is current. Returns
    /// whether the lease was granted.
    pub fn grant_lease(&mut self, to: DriveId, epoch: Epoch) -> bool {
        if DamagedLog::of(self).is_some() {
            return false;
        }
        let is_granted = self.mapping.epoch == epoch && self.mapping.primary == to && self.promised <= epoch;
        self.may_have_granted_lease |= is_granted;
        is_granted
    }

    /// Records that every lease which this replica has granted, also before a restart, has expired.
    #[must_use]
    pub fn on_granted_leases_expired(&mut self) -> Vec<WalWrite> {
        self.may_have_granted_lease = false;
        self.advance()
    }

    /// On the primary: records a lease that `from` granted for `epoch`.
    pub fn on_lease_granted(&mut self, from: DriveId, epoch: Epoch) {
        if self.mapping.epoch == epoch && !self.leases.contains(&from) {
            self.leases.push(from);
            self.leases.sort_unstable();
        }
    }

    /// On the primary: records that the lease granted by `from` has expired.
    pub fn on_lease_expired(&mut self, from: DriveId) {
        self.leases.retain(|drive| *drive != from);
    }

    /// Records that crash recovery discarded a corrupt WAL tail, so this replica may lack records
    /// that it acknowledged. Call it right after [`Self::start`], and again after every restart
    /// until [`Self::is_confirmed`] has returned true.
    pub fn mark_wal_tail_discarded(&mut self) {
        self.tail = WalTail::Unconfirmed;
    }

    /// Like [`Self::mark_wal_tail_discarded`], if the lost records are known to have been flushed.
    pub fn mark_rolled_back(&mut self) {
        (self.tail, self.is_rolled_back) = (WalTail::Unconfirmed, true);
    }

    /// Whether this replica counts towards a peering quorum. False from when it discards a corrupt
    /// WAL tail, which may have held acknowledged records, until it has caught up with a primary.
    #[must_use]
    pub fn is_confirmed(&self) -> bool {
        self.tail == WalTail::Confirmed
    }

    /// Whether this replica discarded a WAL tail and must still ask its primary for
    /// [`ReplicaProgress::log_end`], the record up to which it has to catch up.
    #[must_use]
    pub fn needs_catch_up_target(&self) -> bool {
        self.tail == WalTail::Unconfirmed && self.role == Role::Replica && self.mapping.primary != self.drive
    }

    /// Sets the record up to which this replica must catch up after discarding a WAL tail.
    /// `log_end` is a primary's [`ReplicaProgress::log_end`], and must have been requested after
    /// this process started.
    ///
    /// A value from the primary of an older epoch is ignored, because that primary may lack records
    /// that this drive acknowledged.
    pub fn set_catch_up_target(&mut self, log_end: PgSeq) {
        if self.tail == WalTail::Unconfirmed && epoch_of(log_end) >= self.mapping.epoch.max(self.promised) {
            self.tail = WalTail::ConfirmedAt(log_end);
            self.check_wal_tail_recovered();
        }
    }

    /// After a discarded WAL tail, lets this replica count towards peering quorums again if it has
    /// caught up with the primary. The same applies if it is in neither the current nor the last
    /// acting set, because no primary then relies on its earlier acknowledgements.
    fn check_wal_tail_recovered(&mut self) {
        let has_caught_up = match self.tail {
            WalTail::Confirmed => return,
            WalTail::Unconfirmed | WalTail::Damaged(_) => false,
            WalTail::ConfirmedAt(log_end) => self.is_complete && self.flushed >= log_end,
        };
        let PgMapping { epoch, acting, last_acting, .. } = &self.mapping;
        let is_voter = acting.contains(&self.drive) || last_acting.contains(&self.drive);
        if has_caught_up || *epoch >= self.promised.max(1) && !is_voter {
            (self.tail, self.is_rolled_back) = (WalTail::Confirmed, false);
        }
    }

    /// Whether this replica may reply to the current epoch's `Fence`: its promise to reject older
    /// epochs is durable, and no older primary can still use a lease that it granted.
    fn is_fenced(&self) -> bool {
        if DamagedLog::of(self).is_some() {
            return false;
        }
        self.promised_durably >= self.mapping.epoch
            && (!self.may_have_granted_lease || self.previous_primary_stopped)
    }

    /// Replaces the history with `other` if that contains records which the local log lacks.
    fn adopt_epoch_history(&mut self, other: &EpochHistory) -> Vec<WalWrite> {
        let after = self.history.last_common(other);
        if after == other.last() {
            return Vec::new();
        }
        if !other.contains(self.flushed) {
            // Take the minimum, because even the records that both logs share may not all be
            // durable yet.
            self.flushed = self.flushed.min(after);
        }
        self.history = other.clone();
        vec![WalWrite::Records { after }]
    }

    /// Takes the next step of peering if it is possible, and advances the commit point.
    fn advance(&mut self) -> Vec<WalWrite> {
        let epoch = self.mapping.epoch;
        let mut writes = Vec::new();
        if let Some((_, authoritative)) = self.fence_responses().authoritative_log()
            && self.is_complete
            && self.history.last_common(authoritative) == authoritative.last()
            // A log has this epoch already only if the map was rolled back. The PG then stays down.
            && epoch_of(authoritative.last()) < epoch
        {
            let kept = authoritative.last();
            self.fence_responses().assert_keeps_committed(kept);
            self.history.truncate(kept);
            self.flushed = self.flushed.min(kept);
            self.history.push(seq_of(epoch, 0));
            self.role = Role::Activating;
            writes.push(WalWrite::Epoch { epoch, kept });
            self.responses.clear();
            self.abstaining.clear();
            self.lost.clear();
            self.set_catch_up_target(seq_of(epoch, 0));
        }
        self.check_wal_tail_recovered();
        self.advance_commit_point();
        writes
    }

    /// On the primary: commits what enough replicas have, and becomes active with the epoch record.
    fn advance_commit_point(&mut self) {
        let epoch = self.mapping.epoch;
        // Nothing may be committed until the cluster map records this acting set as `last_acting`.
        // Before that, the next primary would peer with the old set and could miss the records.
        let is_recorded = self.mapping.last_acting == self.mapping.acting;
        if self.role.is_replicating() {
            let quorum_seq = self.progress().quorum_seq();
            if epoch_of(quorum_seq) == epoch && is_recorded {
                self.progress().assert_may_commit(quorum_seq);
                self.committed = self.committed.max(quorum_seq);
            }
        }
        if self.role == Role::Activating && self.progress().quorum_has_epoch_record() && is_recorded {
            self.role = Role::Active;
        }
    }
}

impl LogIntegrity {
    fn of(state: &PeeringState) -> Self {
        match state.tail {
            WalTail::Confirmed => Self::Confirmed,
            _ if state.is_rolled_back => Self::RolledBack,
            _ => Self::TornTail,
        }
    }
}
