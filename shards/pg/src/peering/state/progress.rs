//! The primary's view of how far each replica has acknowledged the log.

use stria_placement::quorum;

use super::{DriveId, PeeringState, PgMapping, PgSeq, Role, epoch_of, seq_of};

/// Number of records by which a replica may trail the primary and still count as caught up.
const CAUGHT_UP_LAG_MAX: u64 = 256;

/// The replication progress of a PG's replicas. It is meaningful only on the primary.
#[derive(Clone, Copy)]
pub struct ReplicaProgress<'a>(pub(super) &'a PeeringState);

impl ReplicaProgress<'_> {
    /// Returns the last record known to be durable on `drive`, like Raft's `matchIndex`. It is 0
    /// until the drive has sent an acknowledgement in this epoch.
    #[must_use]
    pub fn matched(self, drive: DriveId) -> PgSeq {
        if drive == self.0.drive {
            return self.0.flushed;
        }
        self.0.matched.iter().find(|(of, _)| *of == drive).map_or(0, |(_, seq)| *seq)
    }

    /// Whether `drive` has acknowledged a record of the current epoch.
    #[must_use]
    pub fn is_following(self, drive: DriveId) -> bool {
        epoch_of(self.matched(drive)) == self.0.mapping.epoch
    }

    /// Whether `drive` has acknowledged a record of this epoch and is at most `CAUGHT_UP_LAG_MAX`
    /// records behind the primary.
    #[must_use]
    pub fn is_caught_up(self, drive: DriveId) -> bool {
        let lag = self.0.history.last().saturating_sub(self.matched(drive));
        self.is_following(drive) && lag <= CAUGHT_UP_LAG_MAX
    }

    /// Returns the caught-up drives among the learners and the drive that is to become primary (the
    /// transfer target).
    #[must_use]
    pub fn promotable_drives(self) -> Vec<DriveId> {
        if self.0.role != Role::Active {
            return Vec::new();
        }
        let PgMapping { learners, transfer_target, .. } = &self.0.mapping;
        learners.iter().chain(transfer_target).copied().filter(|drive| self.is_caught_up(*drive)).collect()
    }

    /// Returns how many records of this epoch `drive` has not acknowledged.
    #[must_use]
    pub fn lag(self, drive: DriveId) -> u64 {
        self.0.history.last().saturating_sub(self.matched(drive).max(seq_of(self.0.mapping.epoch, 0)))
    }

    /// Returns how many records of this epoch the slowest replica of the acting set lacks. It is 0
    /// unless this drive is the active primary.
    #[must_use]
    pub fn max_lag(self) -> u64 {
        let lags = self.0.mapping.acting.iter().map(|drive| self.lag(*drive));
        lags.max().filter(|_| self.0.role == Role::Active).unwrap_or(0)
    }

    /// Whether the cluster map must now record this epoch's acting set as `last_acting`.
    #[must_use]
    pub fn needs_activation_report(self) -> bool {
        self.0.role == Role::Activating
            && self.quorum_has_epoch_record()
            && self.0.mapping.last_acting != self.0.mapping.acting
    }

    /// Returns the last record of the log if this drive is a primary that has finished peering.
    #[must_use]
    pub fn log_end(self) -> Option<PgSeq> {
        self.0.role.is_replicating().then(|| self.0.history.last())
    }

    /// Whether this drive is the primary and sends its records to `to`.
    #[must_use]
    pub fn replicates_to(self, to: DriveId) -> bool {
        let PgMapping { acting, learners, .. } = &self.0.mapping;
        self.0.role.is_replicating() && to != self.0.drive && (acting.contains(&to) || learners.contains(&to))
    }

    /// Whether commits wait for `drive`, because it is in sync or about to be.
    #[must_use]
    pub fn is_awaited(self, drive: DriveId) -> bool {
        let PgMapping { acting, in_sync, .. } = &self.0.mapping;
        acting.contains(&drive) && (in_sync.contains(&drive) || self.0.rejoining.contains(&drive))
    }

    /// Whether the map may add the rejoining `drive` to [`PgMapping::in_sync`]: it has every
    /// committed record, and further commits wait for it. The epoch need not be active, because a
    /// pair may wait for a dead drive until another of its host is confirmed.
    #[must_use]
    pub fn may_confirm(self, drive: DriveId) -> bool {
        let has_every_commit = self.is_following(drive) && self.matched(drive) >= self.0.committed;
        self.0.role.is_replicating() && self.is_awaited(drive) && has_every_commit
    }

    /// Returns the awaited replicas that have not acknowledged the record `seq`.
    pub fn awaited_without(self, seq: PgSeq) -> impl Iterator<Item = DriveId> {
        let acting = self.0.mapping.acting.iter().copied();
        acting.filter(move |drive| self.is_awaited(*drive) && self.matched(*drive) < seq)
    }

    /// Returns the last record of this epoch that a majority has, if some awaited replica lacks it.
    #[must_use]
    pub fn delayed_record(self) -> Option<PgSeq> {
        let seq = self.0.role.is_replicating().then(|| self.majority_seq())?;
        (epoch_of(seq) == self.0.mapping.epoch && self.awaited_without(seq).next().is_some()).then_some(seq)
    }

    /// Returns the last record that is durable on a write quorum of the acting set.
    fn majority_seq(self) -> PgSeq {
        let acting = &self.0.mapping.acting;
        let mut matched: Vec<PgSeq> = acting.iter().map(|drive| self.matched(*drive)).collect();
        matched.sort_unstable_by(|a, b| b.cmp(a));
        matched[quorum::write(acting.len()) - 1]
    }

    /// Returns the last record that is durable on a write quorum and on every awaited replica.
    pub(super) fn quorum_seq(self) -> PgSeq {
        let seq = self.majority_seq();
        self.awaited_without(seq).map(|drive| self.matched(drive)).min().unwrap_or(seq)
    }

    /// Asserts that the next primary will find the record `seq`. That primary asks the last acting
    /// set, so a majority of that set must have the record, and every replica that is in sync.
    pub(super) fn assert_may_commit(self, seq: PgSeq) {
        let PgMapping { last_acting, in_sync, .. } = &self.0.mapping;
        for drive in in_sync.iter().filter(|drive| last_acting.contains(drive)) {
            assert!(self.matched(*drive) >= seq, "{seq:#x} commits without {drive}, which is in sync");
        }
        let copies = last_acting.iter().filter(|drive| self.matched(**drive) >= seq).count();
        assert!(2 * copies > last_acting.len(), "{seq:#x} commits with {copies} copies on {last_acting:?}");
    }

    pub(super) fn quorum_has_epoch_record(self) -> bool {
        epoch_of(self.quorum_seq()) == self.0.mapping.epoch
    }
}
