//! Inputs and outputs of the protocol: messages between nodes, writes to the log, and flushes.

use serde::{Deserialize, Serialize};

use super::Log;

/// A message between two nodes about one placement group.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Message {
    /// From a new primary: take nothing of earlier epochs any more.
    Seal {
        /// The new epoch.
        epoch: u32,
        /// Whether the primary of the epoch directly before says that it has stopped: then nobody waits for grants to it.
        has_stopped: bool,
    },
    /// Answers a seal.
    Sealed {
        /// The new epoch.
        epoch: u32,
        /// Everything that the log has accepted.
        log: Log,
        /// Whether the sender has the rows that these records made. Otherwise it only proves what it had acknowledged.
        is_whole: bool,
        /// False while the sender may have lost acknowledged records with the tail of its WAL.
        is_confirmed: bool,
        /// The last epoch in which the sender served as primary since its process started; 0 for none.
        served_in: u32,
    },
    /// From the primary, with the records of its log that the receiver lacks.
    Append {
        /// The primary's epoch.
        epoch: u32,
        /// The primary's log.
        log: Log,
        /// Number of the last record that counts.
        committed: u64,
    },
    /// Answers an append.
    Appended {
        /// The primary's epoch.
        epoch: u32,
        /// Number of the last record on stable media.
        upto: u64,
    },
}

impl Message {
    /// The epoch to which the message belongs. A node that does not know of the epoch yet keeps the message until it does.
    #[must_use]
    pub fn epoch(&self) -> u32 {
        let (Self::Seal { epoch, .. }
        | Self::Sealed { epoch, .. }
        | Self::Append { epoch, .. }
        | Self::Appended { epoch, .. }) = self;
        *epoch
    }
}

/// Something that the node has to write to its log, behind all that came before.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    /// The promise to take nothing of epochs below this one.
    Promise(u32),
    /// The records of another log behind the one with the number `after`. An epoch record among them takes back what it does not keep.
    Records {
        /// Number of the last record that both logs have.
        after: u64,
    },
    /// The epoch record of this node's own epoch.
    Epoch {
        /// The epoch that begins.
        epoch: u32,
        /// Number of the last record of earlier epochs that counts; later ones are taken back.
        kept: u64,
    },
}

/// Something that has reached stable media.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flushed {
    /// A promise for this epoch.
    Promise(u32),
    /// The record with this number.
    Record(u64),
}
