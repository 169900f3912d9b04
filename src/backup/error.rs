//! The errors of backups.

use std::{io, path::PathBuf};

use stria_client::{RequestError, retry::Transient};

/// A backup or restore has failed. Where a remedy is known, the message has a `hint:` line.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// A request to the store or to the repository has failed.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// A file of the repository cannot be read or written.
    #[error("cannot access {}: {}", .0.display(), .1)]
    File(PathBuf, #[source] io::Error),
    /// A file of the repository is missing or corrupt; the text is its name.
    #[error("{0} of the repository is missing or corrupt")]
    Damaged(String),
    /// A file of the repository was not written with the root keys; the text is its name.
    #[error("{0} of the repository is not authentic\nhint: it was changed after the backup; use another one")]
    Forged(String),
    /// The root encryption key with this id is needed.
    #[error(
        "the root encryption key {0} is missing, and the backup cannot be read without it\n\
         hint: use the encryption.keys of the store that was backed up"
    )]
    MissingKey(String),
    /// A PG has no primary that serves.
    #[error("a placement group is unavailable\nhint: check `stria cluster status`")]
    PgUnavailable,
    /// The snapshot that the backup reads does not exist any more.
    #[error(
        "the snapshot of the backup has lapsed, so no backup was made\n\
         hint: run the command again; it must be able to reach the store at least once a minute"
    )]
    SnapshotLapsed,
    /// The operation is not possible; the text says why.
    #[error("{0}")]
    Invalid(String),
}

impl Transient for BackupError {
    /// All bytes are verified before they are sent, so a wrong digest comes from the connection.
    fn is_transient(&self) -> bool {
        matches!(self, Self::Request(error) if error.is_transient() || error.is("BadDigest"))
    }
}

impl BackupError {
    /// Returns `None` if a part of an earlier backup cannot be used. Its objects are copied again.
    pub(crate) fn unless_unusable<T>(result: Result<T, Self>) -> Result<Option<T>, Self> {
        match result {
            Err(Self::Damaged(_) | Self::Forged(_) | Self::MissingKey(_)) => Ok(None),
            result => result.map(Some),
        }
    }
}
