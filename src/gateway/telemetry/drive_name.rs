//! The name under which reports show a drive.

use std::{fmt, path::PathBuf};

use stria_placement::DriveId;

/// Identifies a drive of this host.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LocalDriveName {
    /// The drive's id; 0 on a standalone host.
    pub id: DriveId,
    /// Its directory.
    pub path: PathBuf,
}

impl fmt::Display for LocalDriveName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.display().fmt(out)
    }
}
