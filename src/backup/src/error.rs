//! The errors of backups, and the retries of those that may pass.

use std::{io, path::PathBuf, time::Duration};

/// The number of attempts of an operation. The pauses between them outlast a failover.
const ATTEMPTS_MAX: u32 = 8;

/// A backup or restore has failed. Where a remedy is known, the message has a `hint:` line.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// A connection has failed, timed out or delivered corrupt data.
    #[error("the connection to {url} failed: {source}")]
    Connection {
        /// The endpoint.
        url: String,
        /// The cause.
        source: io::Error,
    },
    /// An endpoint has responded with an error.
    #[error("{url} responded with {status} {code}: {message}")]
    Refused {
        /// The endpoint.
        url: String,
        /// The HTTP status.
        status: u16,
        /// The error code.
        code: String,
        /// The endpoint's message.
        message: String,
    },
    /// A file of the repository cannot be read or written.
    #[error("cannot access {}: {}", .0.display(), .1)]
    File(PathBuf, #[source] io::Error),
    /// A file of the repository is missing or corrupt; the text is its name.
    #[error("{0} of the repository is missing or corrupt")]
    Damaged(String),
    /// The operation is not possible; the text says why.
    #[error("{0}")]
    Invalid(String),
}

impl BackupError {
    fn is_transient(&self) -> bool {
        match self {
            Self::Connection { .. } => true,
            Self::Refused { status, code, .. } => {
                matches!(status, 429 | 500 | 502..=504)
                    || matches!(&**code, "BadDigest" | "IncompleteBody" | "RequestTimeout")
            }
            Self::File(..) | Self::Damaged(_) | Self::Invalid(_) => false,
        }
    }
}

/// Runs `attempt` until it succeeds, fails permanently, or has failed too often.
pub(crate) fn retry<T>(mut attempt: impl FnMut() -> Result<T, BackupError>) -> Result<T, BackupError> {
    for failures in 0..ATTEMPTS_MAX - 1 {
        match attempt() {
            Err(error) if error.is_transient() => std::thread::sleep(Duration::from_millis(250 << failures)),
            result => return result,
        }
    }
    attempt()
}
