//! Errors of `stria serve`.

use std::net::SocketAddr;

use stria_base::{CoreId, MIB, ShardId};
use stria_config::{machine::BUDGET_BYTES_MIN, tls::TlsError};
use stria_datadir::{
    DataDirError,
    devices::DeviceError,
    metadata_hint,
    volumes::{OpenError, resource_hint},
};
use stria_gateway::telemetry::logs::LogError;
use stria_meta::MetaStoreError;
use stria_peer::join::RedeemError;
use stria_supervisor::{ExitReason, bootstrap::BootstrapError};

use crate::serve::{
    cluster::{DriveFailure, JoinError},
    ports::ListeningProcess,
    shard_count::OversizedIndex,
};

/// The server cannot start or had to stop. Where a remedy is known, the message ends with a `hint:`
/// line.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The metadata database cannot be used.
    #[error("{}{}", .0, metadata_hint(.0))]
    Meta(#[from] MetaStoreError),
    /// This drive cannot be part of its cluster.
    #[error(transparent)]
    Join(JoinError),
    /// A port cannot be bound.
    #[error("cannot listen on {address}: {error}{}", bind_hint(option, error, holder.as_ref()))]
    Bind {
        /// Name of the option that gives the port.
        option: &'static str,
        /// Address with the port.
        address: SocketAddr,
        /// The reason why the port cannot be bound.
        #[source]
        error: std::io::Error,
        /// The process that listens there already; `None` when it cannot be found out.
        holder: Option<ListeningProcess>,
    },
    /// A shard cannot open its part of the store.
    #[error("shard {}: {error}", shard.0)]
    Shard {
        /// Id of the shard.
        shard: ShardId,
        /// The reason why the shard cannot open its part of the store.
        #[source]
        error: OpenError,
    },
    /// A core cannot start or listen.
    #[error("core {}: {error}", core.0)]
    Core {
        /// Id of the core.
        core: CoreId,
        /// The reason why the core cannot start or listen.
        #[source]
        error: OpenError,
    },
    /// The admin port is to require TLS, but there is no certificate.
    #[error("--admin-tls needs a certificate\nhint: set --tls-cert and --tls-key")]
    AdminTls,
    /// The reactor (event loop) or the thread of a core failed.
    #[error("a core could not start: {}{}", .0, resource_hint(.0))]
    Reactor(#[source] std::io::Error),
    /// A drive that was serving has to stop.
    #[error(transparent)]
    Fault(#[from] DriveFault),
    /// The options contradict the contents of a drive.
    #[error(transparent)]
    Config(#[from] stria_config::ConfigError),
    /// io_uring was required but is unavailable.
    #[error("{0}\nhint: to fall back to epoll instead, use --io-backend auto")]
    Uring(stria_runtime::UringMissing),
    /// The memory budget is too small for the cores.
    #[error("{}", memory_message(*cores, *cores_max, *needed_mib))]
    Memory {
        /// The configured number of cores.
        cores: u16,
        /// The number of cores that fit in the budget.
        cores_max: u16,
        /// A budget with which all cores start, in MiB, if there is one.
        needed_mib: Option<u64>,
    },
    /// The store cannot start with this number of cores.
    #[error(transparent)]
    OversizedIndex(#[from] OversizedIndex),
    /// The open file limit is too low for the cores.
    #[error(
        "{cores} cores need at least {needed} file descriptors, but the open file limit is {limit}\nhint: raise the limit with `ulimit -n` or LimitNOFILE, or lower --cores"
    )]
    Descriptors {
        /// The configured number of cores.
        cores: u16,
        /// The number of descriptors that they need before any client connects.
        needed: u64,
        /// The hard limit of the process.
        limit: u64,
    },
    /// The certificate of the S3 port cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The file of a log cannot be opened.
    #[error(transparent)]
    Log(#[from] LogError),
    /// A device that was given for a new store cannot be used.
    #[error(transparent)]
    Device(#[from] DeviceError),
    /// The server was stopped, and something acknowledged may be lost.
    #[error(
        "stopped, but the latest writes may not be durable\nhint: the log above names the volume and the remedy"
    )]
    NotDurable,
}

/// The reason why a drive that was serving has to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DriveFault {
    /// The WAL of this shard cannot be written.
    #[error("the log of shard {} has failed; stopping so that the other drives take over", .0.0)]
    LogFailed(ShardId),
    /// The cluster map shows the drive as removed.
    #[error("{}", ExitReason::Removed)]
    Removed,
    /// The drive makes no progress.
    #[error("it does not respond")]
    Hung,
    /// The device no longer holds what the drive has written.
    #[error("another program has overwritten it")]
    Overwritten,
    /// The metadata database was removed or unmounted, or is corrupt.
    #[error("its metadata database is lost")]
    MetadataLost,
}

impl ServeError {
    /// Whether the drive has learned that it was removed, from its cluster map or from its peers.
    #[must_use]
    pub fn is_removal(&self) -> bool {
        matches!(
            self,
            Self::Fault(DriveFault::Removed)
                | Self::Join(JoinError::Failed(DriveFailure::Exit(ExitReason::Removed)))
        )
    }

    /// Whether a restart would fail in the same way, because the data directory is refused, the
    /// cluster rejects this drive, or their settings do not match.
    #[must_use]
    pub fn is_permanent(&self) -> bool {
        // A drive that started before its cluster was bootstrapped adopts the cluster's keys at its
        // next start.
        let may_pass = |error: &JoinError| {
            matches!(
                error,
                JoinError::Token(RedeemError::NoResponse(_))
                    | JoinError::Cancelled
                    | JoinError::Failed(
                        DriveFailure::MetadataCorrupt { .. }
                            | DriveFailure::Exit(ExitReason::RaftStorageFailed(_))
                    )
                    | JoinError::Bootstrap(BootstrapError::NewDriveKeyMismatch(_))
                    | JoinError::Bootstrap(BootstrapError::PgCountMismatch { .. })
            )
        };
        match self {
            Self::DataDir(error) => error.is_permanent(),
            Self::Join(error) => !may_pass(error),
            Self::OversizedIndex(_) => true,
            _ => false,
        }
    }
}

fn bind_hint(option: &str, error: &std::io::Error, holder: Option<&ListeningProcess>) -> String {
    match error.kind() {
        std::io::ErrorKind::AddrInUse => {
            let process = holder
                .map(|ListeningProcess { pid, name }| format!(" (pid {pid}, {name})"))
                .unwrap_or_default();
            format!("\nhint: another program uses the port{process}; stop it, or change --{option}")
        }
        std::io::ErrorKind::PermissionDenied => {
            format!("\nhint: ports below 1024 need CAP_NET_BIND_SERVICE; grant it, or change --{option}")
        }
        std::io::ErrorKind::AddrNotAvailable => {
            format!("\nhint: this machine has no such address; set --{option} to one of its own")
        }
        _ => resource_hint(error).to_owned(),
    }
}

fn memory_message(cores: u16, cores_max: u16, needed_mib: Option<u64>) -> String {
    let remedy = match needed_mib {
        // Only the default can be that low, and it is then half of the available memory.
        Some(mib) if mib * MIB < BUDGET_BYTES_MIN => {
            format!("raise the memory limit of the machine or container to {}M", 2 * mib)
        }
        Some(mib) => format!("raise --memory to {mib}M"),
        None => "raise --memory".to_owned(),
    };
    match cores_max {
        0 => format!("the memory budget is too small for one core\nhint: {remedy}"),
        _ => format!(
            "the memory budget is enough for {cores_max} cores, not {cores}\nhint: {remedy} or lower --cores"
        ),
    }
}

impl From<JoinError> for ServeError {
    fn from(error: JoinError) -> Self {
        Self::Join(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_budget_that_the_option_refuses_is_not_suggested() {
        assert!(memory_message(1, 0, Some(128)).ends_with("container to 256M"));
        assert!(memory_message(1, 0, Some(256)).ends_with("raise --memory to 256M"));
    }
}
