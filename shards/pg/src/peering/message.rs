//! Inputs and outputs of the state machine: messages between replicas, WAL writes, and flushes.

use serde::{Deserialize, Serialize};

use super::{Epoch, EpochHistory, PgSeq};

/// A message between two replicas of one PG.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum PeeringMessage {
    /// Sent by a new primary: the receiver must reject older epochs from now on.
    Fence {
        /// The new epoch.
        epoch: Epoch,
        /// Whether the primary of the previous epoch has confirmed that it stopped serving. The
        /// receiver then need not wait for its leases to expire.
        previous_primary_stopped: bool,
    },
    /// The reply to a `Fence`.
    Fenced {
        /// The new epoch.
        epoch: Epoch,
        /// The history of all records that the sender has accepted.
        history: EpochHistory,
        /// False while the sender is being backfilled.
        is_complete: bool,
        /// False while the sender may have lost acknowledged records with the tail of its WAL.
        is_confirmed: bool,
        /// The last epoch in which the sender was the active primary since its restart, or 0.
        last_active_epoch: Epoch,
    },
    /// Sent by the primary, together with the records that the receiver lacks.
    Append {
        /// The primary's epoch.
        epoch: Epoch,
        /// The history of the primary's log.
        history: EpochHistory,
        /// The last committed record.
        committed: PgSeq,
    },
    /// The acknowledgement of an `Append`.
    Appended {
        /// The primary's epoch.
        epoch: Epoch,
        /// The last record that is durable on the sender.
        flushed: PgSeq,
    },
}

impl PeeringMessage {
    /// Returns the sender's epoch. A receiver in any other epoch ignores the message.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        let (Self::Fence { epoch, .. }
        | Self::Fenced { epoch, .. }
        | Self::Append { epoch, .. }
        | Self::Appended { epoch, .. }) = self;
        *epoch
    }
}

/// A write that the state machine requests. Writes must reach the WAL in the order of the requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WalWrite {
    /// Makes the promise to reject older epochs durable, along with all records accepted before.
    Promise(Epoch),
    /// Appends the records received from another replica. An epoch record among them rolls back
    /// the local records that it does not keep.
    Records {
        /// The last record that both logs contain. Only later ones are written.
        after: PgSeq,
    },
    /// Appends the epoch record with which this node activates as primary.
    Epoch {
        /// The new epoch.
        epoch: Epoch,
        /// The last record of earlier epochs that stays. Later ones are rolled back.
        kept: PgSeq,
    },
}

/// A write that has become durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flushed {
    /// The promise for this epoch.
    Promise(Epoch),
    /// The record with this sequence number.
    Record(PgSeq),
}
