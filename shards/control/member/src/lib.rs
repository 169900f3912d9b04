//! A drive as a member of a cluster. This crate connects Raft (`stria-meta`), the peer port
//! (`stria-peer`) and the control plane's decisions (`stria-supervisor`).
//!
//! A drive enters its cluster through [`startup::join`], and may serve clients while it holds its
//! [`lease`]. [`supervise`] runs beside both, until the drive must stop.
//!
//! The crate knows no files, options or shards, and starts no threads. The server and the simulator
//! therefore run the same code, and each supplies its own [`DriveServices`].

mod generation;
mod handle;
mod integrity;
pub mod lease;
mod local_drive;
pub mod read_only;
mod registration;
pub mod startup;
mod supervisor;

use stria_meta::recovery::RecoverError;
use stria_supervisor::{ExitReason, bootstrap::StartingDrive};

pub use self::{
    handle::MemberHandle,
    local_drive::{DriveServices, MemberDrive, MemberIdentity, PeerRaftTransport},
    registration::RegistrationQueue,
};

/// The reason why a drive that has started must stop.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DriveFailure {
    /// The drive recovers if it is started again with an empty metadata store.
    #[error("this drive's metadata is corrupt: {reason}")]
    MetadataCorrupt {
        /// The evidence.
        reason: String,
        /// Whether other drives have shown that they have the metadata. Until then, the store may
        /// be the last copy, and must not be overwritten.
        is_replaceable: bool,
    },
    /// A newer generation of the cluster excludes this drive permanently.
    #[error(
        "the cluster was recovered without this drive, or without its latest metadata, so it cannot rejoin. Its data is untouched; to reuse the machine, start it with an empty data directory and a new --node-id"
    )]
    Superseded,
    /// The cluster has rejected a drive that had started without a quorum.
    #[error("{0}")]
    Rejected(String),
    /// Raft has stopped after an I/O error, or the drive was removed from the cluster.
    #[error(transparent)]
    Exit(ExitReason),
}

/// Runs the supervisor and the checks of a drive until one of them finds that it must stop.
///
/// After a reset of the Raft voters, the leader calls `complete_recovery` until that has restarted
/// the PGs without a quorum and returns their number. Runs on the `peers` thread.
pub async fn supervise(
    local: &MemberDrive,
    starting: &StartingDrive,
    phi_threshold: u8,
    complete_recovery: impl AsyncFn() -> Result<usize, RecoverError>,
) -> DriveFailure {
    tokio::select! {
        biased;
        () = generation::watch(&local.cluster, complete_recovery) => DriveFailure::Superseded,
        failure = integrity::monitor(&local.cluster) => failure,
        reason = supervisor::run(local, starting, phi_threshold) => DriveFailure::Exit(reason),
    }
}
