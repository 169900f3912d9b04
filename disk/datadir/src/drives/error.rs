//! Errors of inspecting and formatting drives.

use std::path::PathBuf;

use crate::{DataDirError, devices::DeviceError};

/// The drives do not belong together, or cannot be formatted.
#[derive(Debug, thiserror::Error)]
pub enum InventoryError {
    /// A new server has too few drives.
    #[error(
        "{nodes} nodes cannot survive the loss of one\nhint: pass --drive at least {needed} times, or use --data for a single drive without redundancy"
    )]
    TooFew {
        /// Number of nodes that the drives would form.
        nodes: usize,
        /// The smallest number of drives.
        needed: usize,
    },
    /// The drives cannot be divided into nodes.
    #[error(
        "{drives} drives do not form nodes of {per_node} drives each\nhint: change the drives or --drives-per-node; either all drives of a node have a raw device, or none"
    )]
    Grouping {
        /// Number of drives.
        drives: usize,
        /// The option `drives-per-node`.
        per_node: usize,
    },
    /// A directory or device is given twice, or one directory is inside another.
    #[error("{} overlaps with another drive\nhint: list each drive once", .0.display())]
    Duplicate(PathBuf),
    /// Two drives would fail together.
    #[error(
        "{} and {} are on the same file system, so they would fail together\nhint: check that each drive is mounted; for a test, pass --allow-shared-drives true", .0.display(), .1.display()
    )]
    SharedFileSystem(PathBuf, PathBuf),
    /// A drive has the valid record of another server.
    #[error(
        "{} belongs to another server or cluster than {}\nhint: remove it from --drive, or erase it and run `stria drive add`", .0.display(), .1.display()
    )]
    Foreign(PathBuf, PathBuf),
    /// Two drives claim the same place in one node.
    #[error("{} is a copy of {}\nhint: remove the copy from --drive", .0.display(), .1.display())]
    Copied(PathBuf, PathBuf),
    /// The drives disagree about a file that they all hold, and no version has a majority.
    #[error(
        "the drives have different copies of {0}, and none has a majority\nhint: restore that file on the damaged drives, or attach the missing ones"
    )]
    NoMajority(&'static str),
    /// The option `node-id` contradicts the drives.
    #[error("these drives belong to the server with --node-id {0}\nhint: pass that id, or omit the option")]
    WrongServerId(u16),
    /// A drive that must be empty is not.
    #[error("cannot format {}: {problem}\nhint: use an empty directory on a working drive", path.display())]
    NotEmpty {
        /// The drive's directory.
        path: PathBuf,
        /// The reason why the drive does not count as empty.
        problem: String,
    },
    /// The server has used up its node ids or ports.
    #[error(
        "this server has no node id or port left for another drive\nhint: a server can format 256 nodes in its lifetime; move the drives to a server with a new --node-id"
    )]
    NoSlotLeft,
    /// A raw device cannot be used.
    #[error(transparent)]
    Device(#[from] DeviceError),
    /// A drive cannot be written.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
}
