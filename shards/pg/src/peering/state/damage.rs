//! The rules for a replica whose WAL is damaged. See the [module documentation](crate::peering).

use super::{Epoch, PeeringState, PgSeq, WalTail, epoch_of};

/// The state of a replica that has lost acknowledged records from the middle of its WAL, and has
/// not been backfilled yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DamagedLog {
    /// The last epoch in which the replica may have acknowledged a record that it has lost.
    last_epoch: Epoch,
    /// The newest epoch that the replica has seen since its restart, or 0.
    current_epoch: Epoch,
}

impl DamagedLog {
    /// Marks a replica as damaged. `last_epoch` is the newest epoch that the drive had seen before
    /// its restart. Call this before the first mapping, and after
    /// [`PeeringState::mark_wal_tail_discarded`] if both apply.
    pub fn mark(state: &mut PeeringState, last_epoch: Epoch) {
        (state.tail, state.is_complete) = (WalTail::Damaged(last_epoch), false);
    }

    /// Returns `None` unless the replica is damaged.
    #[must_use]
    pub fn of(state: &PeeringState) -> Option<Self> {
        let WalTail::Damaged(last_epoch) = state.tail else { return None };
        Some(Self { last_epoch, current_epoch: state.mapping.epoch })
    }

    /// Whether the replica must ask the control plane for a new epoch, because the primary of the
    /// current one may still count its lost acknowledgements.
    #[must_use]
    pub fn needs_new_epoch(self) -> bool {
        (1..=self.last_epoch).contains(&self.current_epoch)
    }

    /// Whether the replica may be backfilled from a log that ends with the record `base`. Only the
    /// log of a later epoch is known to contain every record that was committed with its help.
    #[must_use]
    pub fn is_repaired_by(self, base: PgSeq) -> bool {
        epoch_of(base) > self.last_epoch
    }
}
