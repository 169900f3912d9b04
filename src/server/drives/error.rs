//! Errors of a host, and of its `drive` commands.

use std::path::PathBuf;

use stria_datadir::{DataDirError, drives::InventoryError};

use crate::serve::ServeError;

/// The server cannot start, or a change of its drives is refused.
#[derive(Debug, thiserror::Error)]
pub enum DriveError {
    /// The drives cannot be used as given.
    #[error(transparent)]
    Inventory(#[from] InventoryError),
    /// No drive could start.
    #[error("no drive could be started\nhint: the log above has the reason for each drive")]
    AllFailed,
    /// The cluster accepts none of the drives.
    #[error(
        "the cluster has rejected every drive\nhint: the log above has the reason for each drive\nhint: only if the whole cluster was restored from snapshots or copies, start every host with --from-copies"
    )]
    AllRejected,
    /// `--from-copies` is given, but no drive has a store.
    #[error(
        "--from-copies is set, but no drive holds a store\nhint: check the paths, and that the copies are mounted"
    )]
    NoCopies,
    /// A drive cannot be used as requested; the text has the reason and a hint.
    #[error("{0}")]
    Refused(String),
    /// The shards of a drive keep panicking.
    #[error("it has made the server panic repeatedly\nhint: stop the server and run `stria drive record remove {} {}`; if the panics return, replace the drive", .0.display(), crate::serve::panics::FILE)]
    Panics(PathBuf),
    /// A drive cannot be written.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The host or a drive cannot start, or has to stop.
    #[error(transparent)]
    Serve(#[from] ServeError),
}

impl DriveError {
    /// Whether a drive with this error stays stopped. One with damaged files is tried again, so
    /// that it returns once they are repaired.
    #[must_use]
    pub fn is_rejection(&self) -> bool {
        self.is_permanent() && !matches!(self, Self::DataDir(_) | Self::Serve(ServeError::DataDir(_)))
    }

    /// Whether a restart would fail in the same way; see [`ServeError::is_permanent`].
    #[must_use]
    pub fn is_permanent(&self) -> bool {
        match self {
            Self::DataDir(error) => error.is_permanent(),
            Self::Serve(error) => error.is_permanent(),
            other => matches!(
                other,
                Self::AllRejected | Self::NoCopies | Self::Inventory(InventoryError::OtherFormat(_))
            ),
        }
    }
}
