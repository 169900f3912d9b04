//! Errors of the commands that open a store without a server.

use stria_datadir::{
    DataDirError, metadata_hint,
    volumes::{OpenError, resource_hint},
};
use stria_meta::MetaStoreError;
use stria_placement::DriveId;

/// A command cannot read or repair a store. Where a remedy is known, the message ends with a
/// `hint:` line.
#[derive(Debug, thiserror::Error)]
pub enum OfflineError {
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The metadata database cannot be used.
    #[error("{}{}", .0, metadata_hint(.0))]
    Meta(#[from] MetaStoreError),
    /// The command's only core cannot open the volumes.
    #[error("core 0: {0}")]
    Open(#[from] OpenError),
    /// The reactor (event loop) failed.
    #[error("a core could not start: {}{}", .0, resource_hint(.0))]
    Reactor(#[source] std::io::Error),
    /// The path is neither a data directory nor a volume.
    #[error("{} is not a store\nhint: pass a data directory or a volume", .0.display())]
    NothingThere(std::path::PathBuf),
    /// The requested item is not in the store; the text is the message.
    #[error("{0}")]
    NotFound(String),
    /// No bucket has the name that was given.
    #[error(
        "no bucket {0}\nhint: `stria tools info` lists the buckets of a data directory; a single volume does not contain bucket names"
    )]
    NoBucket(String),
    /// The store has no volume with the number that was given.
    #[error("the store has no volume {number}\nhint: `stria tools info` lists the volumes")]
    NoVolume {
        /// Number of the volume.
        number: u16,
    },
    /// An offline command would discard data that this drive has acknowledged to its peers.
    #[error(
        "this data directory is drive {0} of a cluster, and must not rejoin without data that it has acknowledged; restore the missing data, or replace the drive: mount an empty device and run `stria drive replace` if its host has other drives, and otherwise start the host with a new --node-id and an empty data directory, then run `stria cluster remove-node {0}`. The objects are safe on the other drives"
    )]
    WouldLoseAcknowledgedData(DriveId),
}
