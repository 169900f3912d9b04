//! Errors that keep a drive from joining its cluster, or from staying in it.

use stria_member::DriveFailure;
use stria_peer::{AttachError, join::RedeemError};
use stria_placement::DriveId;
use stria_supervisor::bootstrap::BootstrapError;

/// The reason why a drive cannot be part of its cluster. Each message includes the remedy.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The data directory belongs to a standalone server, and `--bootstrap` is not set.
    #[error(
        "this data directory belongs to a standalone server; pass --bootstrap true to start a cluster with its objects, or use an empty --data directory to join one. If it was a drive of a cluster, it has lost node.json; replace it, with `stria drive replace` if it is a --drive"
    )]
    StandaloneStore,
    /// The cluster does not admit the new drive.
    #[error(transparent)]
    Refused(stria_peer::trust::Distrust),
    /// An empty host is to create a cluster alone, but cannot tell whether a seed already has one.
    #[error(
        "cannot bootstrap, because a running seed may already have a cluster: {0}\nhint: give this host the secret and the certificates of that cluster, or remove the seed"
    )]
    SeedRefuses(String),
    /// The data directory is one of several drives, and is given as `--data`.
    #[error(
        "this data directory is one of the drives of a server\nhint: pass it with --drive instead of --data, and also the server's other drives"
    )]
    DriveOfServer,
    /// The data directory belongs to a cluster member, but no cluster options are set.
    #[error(
        "this data directory belongs to drive {0} of a cluster and cannot run standalone; pass --node-id {0}, and --seeds unless the host joined with a token"
    )]
    MissingClusterOptions(DriveId),
    /// Neither the options nor the cluster map give the address of any other host.
    #[error(
        "no addresses of other hosts are known; pass a join token with --cluster-token, or list all hosts with --seeds"
    )]
    NoPeerAddresses,
    /// The data directory was copied from a drive that had not been shut down cleanly.
    #[error(
        "this data directory is a copy of drive {0}, taken while it was running or after a crash, and may lack acknowledged writes\nhint: start the original; if all drives are copies, start every host with --from-copies; otherwise run `stria drive replace` with an empty drive, or if the host has no other drive, start an empty one with a new --node-id and run `stria cluster remove-node {0}`"
    )]
    CopiedDataDirectory(DriveId),
    /// The volumes have epochs or buckets that the cluster does not know; the text names one.
    #[error(
        "the cluster's metadata is older than the volumes: {0}\nhint: put the newest directories of all drives back; if they are lost, start every host with --from-copies; do not erase the volumes. See docs/how-to/start-from-copies.md"
    )]
    OutdatedMetadata(String),
    /// The data directory belongs to another id than `--node-id`.
    #[error(
        "this data directory belongs to drive {0}; pass --node-id {0} or use another --data directory. If the cluster rejected that id at the first start, empty the directory"
    )]
    WrongDriveId(DriveId),
    /// A new cluster would be created with a secret that can be guessed.
    #[error(
        "the secret of a new cluster must be 32 random bytes in hex or base64; generate one with `openssl rand -hex 32`. To join an existing cluster that has this secret, start its other hosts first"
    )]
    WeakSecret,
    /// `--pg-count` contradicts the cluster.
    #[error(
        "--pg-count is {given}, but the cluster has {actual} placement groups, which cannot be changed\nhint: omit the option, or pass --pg-count {actual}"
    )]
    WrongPgCount {
        /// The value of the option.
        given: u16,
        /// The number of the cluster's PGs.
        actual: u16,
    },
    /// The join token could not be redeemed.
    #[error(transparent)]
    Token(#[from] RedeemError),
    /// The drive conflicts with its peers or with the cluster map.
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    /// The drive conflicts with its host.
    #[error(transparent)]
    Attach(#[from] AttachError),
    /// The drive failed before it had joined.
    #[error(transparent)]
    Failed(#[from] DriveFailure),
    /// The caller cancelled the start.
    #[error("the drive was stopped before it had joined its cluster")]
    Cancelled,
}
