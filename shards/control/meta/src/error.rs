//! Errors of the metadata store.

use std::io;

use stria_base::ErrorClass;

/// A failure to read or write the metadata store.
#[derive(Debug, thiserror::Error)]
pub enum MetaStoreError {
    /// LMDB failed.
    #[error("the metadata store failed: {0}")]
    Lmdb(#[source] heed::Error),
    /// The file system failed.
    #[error("cannot access the metadata directory: {0}")]
    Io(#[from] io::Error),
    /// The file system of this drive, or of another drive of the cluster, has no free space.
    #[error("the file system with the metadata store is full")]
    Full,
    /// The state of the cluster exceeds the limit of a new raw drive.
    #[error(
        "this drive is too small for the cluster's metadata: that has {state_bytes} bytes, and the drive accepts {limit_bytes}\nhint: give it up with `stria drive remove`, and use a larger device or a directory; a device accepts 1/2048 of its size, from 16 to 512 MiB"
    )]
    TooSmall {
        /// The size of the state.
        state_bytes: u64,
        /// The limit of the drive.
        limit_bytes: u64,
    },
    /// Another process has the store open for writing.
    #[error(
        "the metadata directory is locked by another process\nhint: a process of an earlier start may be waiting for the drive; check the kernel log"
    )]
    Locked,
    /// LMDB or the file system failed in the metadata process; the text is that of its error.
    #[error("{0}")]
    Remote(String),
    /// The metadata process crashed or was killed. A write in progress may have taken effect.
    #[error("the metadata process has exited")]
    ProcessExited,
    /// I/O on the raw device failed or was abandoned; the text says why. A write in progress may
    /// have taken effect.
    #[error("the device with the metadata has failed: {0}")]
    DeviceFailed(String),
    /// Stored state failed verification; the text says where.
    #[error("the metadata store is corrupt: {0}")]
    Corrupt(String),
    /// A stored record cannot be decoded.
    #[error("the metadata store is corrupt: cannot decode a record: {0}")]
    Record(#[from] serde_json::Error),
    /// A development build from before the first release wrote a record.
    #[error(
        "the metadata has format {0}, which a build from before release 0.1 wrote\nhint: start that build, and copy its buckets to a new store with `stria migrate`"
    )]
    OlderFormat(u16),
    /// A newer release wrote a record.
    #[error(
        "the metadata has format {found}, but this release supports only up to {newest}\nhint: use the newer release"
    )]
    NewerFormat {
        /// The format version of the record.
        found: u16,
        /// The newest format version of such records that this release knows.
        newest: u16,
    },
    /// Raft cannot start from the stored log.
    #[error("cannot start Raft from the stored log: {0}")]
    Raft(String),
}

impl MetaStoreError {
    /// Classifies the error, so that callers can decide whether to retry.
    #[must_use]
    pub fn class(&self) -> ErrorClass {
        match self {
            Self::Lmdb(_)
            | Self::Io(_)
            | Self::Full
            | Self::Locked
            | Self::Remote(_)
            | Self::DeviceFailed(_)
            | Self::ProcessExited => ErrorClass::Retry,
            Self::Corrupt(_) | Self::Record(_) | Self::Raft(_) => ErrorClass::Corrupt,
            Self::OlderFormat(_) | Self::NewerFormat { .. } | Self::TooSmall { .. } => ErrorClass::Client,
        }
    }

    /// Whether the stored state is corrupt and must not be used.
    #[must_use]
    pub fn is_corruption(&self) -> bool {
        self.class() == ErrorClass::Corrupt
    }
}

impl From<heed::Error> for MetaStoreError {
    fn from(error: heed::Error) -> Self {
        use heed::MdbError::{Corrupted, Incompatible, Invalid, PageNotFound, VersionMismatch};
        match error {
            heed::Error::Mdb(Corrupted | Incompatible | Invalid | PageNotFound | VersionMismatch) => {
                Self::Corrupt(error.to_string())
            }
            _ => Self::Lmdb(error),
        }
    }
}
