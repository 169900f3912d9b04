//! Inputs and outputs of the state machine: messages between replicas, WAL writes, and flushes.

use serde::{Deserialize, Serialize};

use super::{Epoch, EpochHistory, PgSeq};

/// How certain it is that a log has all records that its replica has acknowledged, in ascending
/// order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LogIntegrity {
    /// The drive has lost flushed records, and the replica has not caught up since.
    RolledBack,
    /// A corrupt WAL tail was discarded, and the replica has not caught up since. Almost always,
    /// that was a write which a power cut had torn, and which was never acknowledged.
    TornTail,
    /// The log has all of them.
    Confirmed,
}

/// A message between two replicas of one PG.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum PeeringMessage {
    /// Sent by a new primary: the receiver must reject older epochs from now on.
    Fence {
        /// The new epoch.
        epoch: Epoch,
        /// Whether the primary of the previous epoch has reported that it stopped serving. If so,
        /// the receiver can reply without waiting for the leases that it granted to expire.
        previous_primary_stopped: bool,
    },
    /// A replica's reply to a `Fence`: it now rejects older epochs, and describes its log.
    Fenced {
        /// The new epoch.
        epoch: Epoch,
        /// A summary of the sender's log: the last record that it accepted in each recent epoch.
        history: EpochHistory,
        /// False while the sender is being backfilled.
        is_complete: bool,
        /// Whether the log may lack records that the sender has acknowledged.
        integrity: LogIntegrity,
        /// The last epoch in which the sender was the active primary since its restart, or 0.
        last_active_epoch: Epoch,
    },
    /// Sent by the primary, together with the records that the receiver lacks.
    Append {
        /// The primary's epoch.
        epoch: Epoch,
        /// The history of the primary's log.
        history: EpochHistory,
        /// The last record that is committed and visible on the primary.
        committed: PgSeq,
    },
    /// The acknowledgement of an `Append`.
    Appended {
        /// The primary's epoch.
        epoch: Epoch,
        /// The last record that is durable on the sender.
        flushed: PgSeq,
    },
    /// The reply to a `Fence` of a replica whose log is damaged. It counts towards no quorum, and
    /// only says that the primary need not wait for this replica.
    Abstain {
        /// The new epoch.
        epoch: Epoch,
    },
}

impl PeeringMessage {
    /// Returns the sender's epoch. A receiver in any other epoch ignores the message.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        let (Self::Fence { epoch, .. }
        | Self::Fenced { epoch, .. }
        | Self::Abstain { epoch }
        | Self::Append { epoch, .. }
        | Self::Appended { epoch, .. }) = self;
        *epoch
    }
}

/// A write that the state machine requests. Writes must reach the WAL in the order of the requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WalWrite {
    /// Flushes the WAL, so that all records accepted so far are durable before this drive promises
    /// to reject epochs older than this one.
    Promise(Epoch),
    /// Appends the records received from another replica. If one of them starts a new epoch, the
    /// local records that the new epoch does not keep are rolled back.
    Records {
        /// The last record that both logs contain. Only later ones are written.
        after: PgSeq,
    },
    /// Appends the epoch record: the first record that this drive writes as primary of a new epoch.
    Epoch {
        /// The new epoch.
        epoch: Epoch,
        /// The last record to keep from earlier epochs. Later ones are rolled back.
        kept: PgSeq,
    },
}

/// A write that has become durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flushed {
    /// The promise to reject epochs older than this one is durable.
    Promise(Epoch),
    /// The record with this sequence number is durable.
    Record(PgSeq),
}
