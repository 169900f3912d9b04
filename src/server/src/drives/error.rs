//! Errors of a server with several drives, and of its `drive` commands.

use stria_datadir::{DataDirError, drives::InventoryError};

use crate::serve::ServeError;

/// The server cannot start, or a change of its drives is refused.
#[derive(Debug, thiserror::Error)]
pub enum DriveError {
    /// The drives cannot be used as given.
    #[error(transparent)]
    Inventory(#[from] InventoryError),
    /// The memory budget is too small for the nodes.
    #[error(
        "{0} nodes need at least 256M of memory each\nhint: raise --memory, or group drives with --drives-per-node"
    )]
    Memory(usize),
    /// Seeds by discovery reach only the first node of each server.
    #[error(
        "broadcast and DNS seeds cannot be combined with --drive\nhint: list each server's --node-listen address in --seeds, or join with --cluster-token"
    )]
    Discovery,
    /// No node process could start.
    #[error("no drive could be started\nhint: the log above has the reason for each drive")]
    AllFailed,
    /// Some node did not stop in order.
    #[error("stopped, but node {0} did not shut down cleanly\nhint: it recovers at the next start")]
    UncleanStop(u16),
    /// A `drive` command cannot be carried out; the text has the reason and a hint.
    #[error("{0}")]
    Refused(String),
    /// A drive cannot be written.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// A port or the TLS certificate cannot be used.
    #[error(transparent)]
    Serve(#[from] ServeError),
    /// The supervisor cannot set up its event loop.
    #[error("cannot start the drive supervisor: {0}")]
    Io(#[from] std::io::Error),
}
