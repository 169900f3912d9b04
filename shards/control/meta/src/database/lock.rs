//! The lock that admits one writer to a metadata directory.
//!
//! LMDB's own lock only orders transactions. It would let a metadata process that was killed during
//! hung I/O complete its write after a successor has read the store.

use std::{
    fs::{File, TryLockError},
    path::{Path, PathBuf},
    time::Duration,
};

use crate::MetaStoreError;

/// Pause between two attempts to take the lock.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// Number of attempts. A predecessor that is exiting gets three seconds.
const ATTEMPTS: u32 = 300;

/// An exclusive `flock` on a metadata directory.
pub(crate) struct DirectoryLock {
    directory: PathBuf,
    _locked: File,
}

impl DirectoryLock {
    /// Locks `directory`, which is created if necessary.
    ///
    /// # Errors
    /// [`MetaStoreError::Locked`] if the lock stays busy.
    pub fn acquire(directory: &Path) -> Result<Self, MetaStoreError> {
        std::fs::create_dir_all(directory)?;
        let file = File::options().read(true).open(directory)?;
        for _ in 0..ATTEMPTS {
            match file.try_lock() {
                Ok(()) => return Ok(Self { directory: directory.into(), _locked: file }),
                #[expect(clippy::disallowed_methods, reason = "no data core opens the metadata store")]
                Err(TryLockError::WouldBlock) => std::thread::sleep(RETRY_INTERVAL),
                Err(TryLockError::Error(error)) => return Err(error.into()),
            }
        }
        Err(MetaStoreError::Locked)
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }
}
