//! The name under which reports show a drive.

use std::{fmt, path::PathBuf};

use stria_placement::NodeId;

/// Identifies a drive of this host.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct DriveName {
    /// The drive's id; 0 on a standalone host.
    pub node: NodeId,
    /// Its directory.
    pub path: PathBuf,
}

impl fmt::Display for DriveName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.display().fmt(out)
    }
}
