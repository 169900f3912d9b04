//! The name under which reports show one of several drives.

use std::{fmt, path::PathBuf};

use stria_placement::NodeId;

/// Identifies one of several drives of a host.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DriveName {
    /// The drive's node.
    pub node: NodeId,
    /// Its directory.
    pub path: PathBuf,
}

impl fmt::Display for DriveName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.display().fmt(out)
    }
}
