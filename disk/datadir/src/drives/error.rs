//! Errors of inspecting and formatting drives.

use std::path::{Path, PathBuf};

use crate::{DataDirError, devices::DeviceError};

fn empty_drive_hint(path: &Path) -> &'static str {
    match crate::raw::has_device_name(path) {
        true => "use an empty device; if a drive's data is no longer needed, see `stria drive erase`",
        false => "use an empty directory on a working drive",
    }
}

/// The drives do not belong together, or cannot be formatted.
#[derive(Debug, thiserror::Error)]
pub enum InventoryError {
    /// The drives look new, but a directory that might hold an added drive does not respond.
    #[error(
        "cannot check whether these drives are new, because {} does not respond\nhint: repair or unmount it; if this host has served before, name its other drives with --drive; if it is new, create the empty file {}", path.display(), marker.display()
    )]
    SearchTimedOut {
        /// The directory that does not respond.
        path: PathBuf,
        /// The file that overrides this check.
        marker: PathBuf,
    },
    /// All drives are empty, and the options are those with which a host restarts that has joined.
    #[error(
        "all drives of host {0} are empty, and it has no seeds or join token, so it would create a separate, empty store\nhint: if it has served before, attach and mount its drives; if they are lost, replace the host as docs/how-to/manage-hosts.md describes; to join a cluster, pass --cluster-token; to create a new store, omit --node-id"
    )]
    EmptyMember(u16),
    /// Two drives each hold the store of a server with `--data`.
    #[error(
        "{} and {} both hold a store, and stores cannot be merged\nhint: list one of them with empty drives, and copy the other with `stria migrate`", .0.display(), .1.display()
    )]
    TwoStores(PathBuf, PathBuf),
    /// A standalone store is to become a drive of a server that joins others.
    #[error(
        "{} holds a standalone store, which can found a cluster but not join one\nhint: start it without seeds or a join token; other servers then join it with `stria cluster token`", .0.display()
    )]
    StoreCannotJoin(PathBuf),
    /// The id of a host with `--data` is not a valid id of a host with several drives.
    #[error(
        "host {0} cannot get more drives, because its id is above 255\nhint: add a new host with a lower --node-id, and then remove this one"
    )]
    HostIdTooHigh(u16),
    /// A host with `--data` is to get more drives, and its cluster secret is unknown.
    #[error(
        "{} holds a member of a cluster, but not its secret\nhint: keep the cluster options with which it ran", .0.display()
    )]
    NoSecret(PathBuf),
    /// A directory is given twice, or one directory is inside another.
    #[error("{} overlaps with the drive {}\nhint: list each drive once", .0.display(), .1.display())]
    Duplicate(PathBuf, PathBuf),
    /// The drives in the first two paths have the same device, which is the third.
    #[error("{} and {} both use the device {}\nhint: give each drive a device of its own", .0.display(), .1.display(), .2.display())]
    SharedDevice(PathBuf, PathBuf, PathBuf),
    /// Two drives would fail together.
    #[error(
        "{} and {} are on the same file system, so they would fail together\nhint: check that each drive is mounted; for a test, start the server with --allow-shared-drives true", .0.display(), .1.display()
    )]
    SharedFileSystem(PathBuf, PathBuf),
    /// An empty drive is a directory of the root file system.
    #[error(
        "{} is on the root file system, not on a drive of its own\nhint: check the path, and that the drive is mounted; to use it anyway, start the server with --allow-shared-drives true", .0.display()
    )]
    RootFileSystem(PathBuf),
    /// A drive has the valid record of another server.
    #[error(transparent)]
    Foreign(super::ForeignDrive),
    /// An older or newer build has written a drive; the text has the reason and a hint.
    #[error("{0}; or omit this directory from --drive")]
    OtherFormat(String),
    /// Two drives claim the same id.
    #[error("{} is a copy of {}\nhint: remove the copy from --drive", .0.display(), .1.display())]
    Copied(PathBuf, PathBuf),
    /// The drives disagree about a file that they all hold, and no version has a majority.
    #[error(
        "the drives have different copies of {0}, and none has a majority\nhint: move the differing files away and keep them, then copy that file from an intact drive; or omit the damaged drives from --drive, or attach the missing ones"
    )]
    NoMajority(&'static str),
    /// The option `node-id` contradicts the drives.
    #[error(
        "these drives belong to the server with --node-id {0}\nhint: pass that id, or omit the option; another id needs empty drives, so erase these only if they have never stored an object"
    )]
    WrongHostId(u16),
    /// A drive that must be empty is not.
    #[error("cannot format {}: {problem}\nhint: {}", path.display(), empty_drive_hint(path))]
    NotEmpty {
        /// The drive's directory.
        path: PathBuf,
        /// The reason why the drive does not count as empty.
        problem: String,
    },
    /// A drive that must be empty has been formatted for this server before.
    #[error("cannot format {}: it holds the data of drive {id}\nhint: if `stria drive list` shows that drive as missing, name this path with --drive and restart the server; otherwise {}", path.display(), empty_drive_hint(path))]
    OwnDrive {
        /// The drive's directory or device.
        path: PathBuf,
        /// The id of the drive.
        id: u16,
    },
    /// The server has used up its drive ids.
    #[error(
        "this server has no id left for another drive\nhint: a server can format 256 drives in its lifetime; move the drives to a server with a new --node-id"
    )]
    NoSlotLeft,
    /// A raw device cannot be used.
    #[error(transparent)]
    Device(#[from] DeviceError),
    /// A drive cannot be written.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
}
