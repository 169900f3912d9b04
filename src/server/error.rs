//! Errors of `stria serve` and of the commands that open a store.

use std::net::SocketAddr;

use stria_base::CoreId;
use stria_control::bootstrap::BootstrapError;
use stria_meta::MetaStoreError;
use stria_peer::join::RedeemError;

use crate::{
    config::tls::TlsError,
    datadir::{
        DataDirError,
        devices::DeviceError,
        volumes::{OpenError, resource_hint},
    },
    server::{cluster::JoinError, ports::Holder},
    telemetry::logs::LogError,
};

const CORRUPT_METADATA_HINT: &str = "a cluster node recovers its metadata from its peers when it starts; for a standalone server, restore meta/ from a backup of the same store (the objects stay in place)";

/// The server cannot start or had to stop. Where a remedy is known, the message ends with a `hint:`
/// line.
#[derive(Debug)]
pub enum ServeError {
    /// The data directory cannot be used.
    DataDir(DataDirError),
    /// The metadata database cannot be used.
    Meta(MetaStoreError),
    /// This node cannot be part of its cluster.
    Join(JoinError),
    /// A port cannot be bound.
    Bind {
        /// Name of the option that gives the port.
        option: &'static str,
        /// Address with the port.
        address: SocketAddr,
        /// The reason why the port cannot be bound.
        error: std::io::Error,
        /// The process that listens there already; `None` when it cannot be found out.
        holder: Option<Holder>,
    },
    /// A core cannot open its part of the store.
    Core {
        /// Id of the core.
        core: CoreId,
        /// The reason why the core cannot open its part of the store.
        error: OpenError,
    },
    /// The reactor (event loop) or the thread of a core failed.
    Reactor(std::io::Error),
    /// A core or the control plane hit a fatal error.
    GivenUp(std::io::Error),
    /// io_uring was required but is unavailable.
    Uring(stria_runtime::UringMissing),
    /// The memory budget is too small for the cores.
    Memory {
        /// The configured number of cores.
        cores: u16,
        /// The number of cores that fit in the budget.
        cores_max: u16,
    },
    /// The certificate of the S3 port cannot be used.
    Tls(TlsError),
    /// The file of a log cannot be opened.
    Log(LogError),
    /// A device that was given for a new store cannot be used.
    Device(DeviceError),
    /// The data directory holds no store.
    NoStore(std::path::PathBuf),
    /// The path is neither a data directory nor a volume.
    NothingThere(std::path::PathBuf),
    /// The requested item is not in the store; the text is the message.
    NotFound(String),
    /// No bucket has the name that was given.
    NoBucket(String),
    /// The store has no volume with the number that was given.
    NoVolume {
        /// Number of the volume.
        number: u16,
    },
    /// No volume of the store can be read; the text says why for the first one.
    AllMissing(String),
    /// The server was stopped, and something acknowledged may be lost.
    NotDurable,
    /// Another process uses a volume.
    Busy {
        /// Path of the volume.
        path: std::path::PathBuf,
    },
}

impl ServeError {
    /// Classifies the error with which the control thread ended: an OS error of its own, or the
    /// fatal error of a core.
    #[must_use]
    pub fn of_end(error: std::io::Error) -> Self {
        if error.raw_os_error().is_some() { Self::Reactor(error) } else { Self::GivenUp(error) }
    }
}

impl From<DataDirError> for ServeError {
    fn from(error: DataDirError) -> Self {
        Self::DataDir(error)
    }
}

impl From<DeviceError> for ServeError {
    fn from(error: DeviceError) -> Self {
        Self::Device(error)
    }
}

impl From<LogError> for ServeError {
    fn from(error: LogError) -> Self {
        Self::Log(error)
    }
}

impl From<TlsError> for ServeError {
    fn from(error: TlsError) -> Self {
        Self::Tls(error)
    }
}

impl From<MetaStoreError> for ServeError {
    fn from(error: MetaStoreError) -> Self {
        Self::Meta(error)
    }
}

impl ServeError {
    /// Whether a restart would fail in the same way, because the cluster rejects this node or their
    /// settings do not match.
    #[must_use]
    pub fn needs_a_person(&self) -> bool {
        // A node that started before its cluster was bootstrapped adopts the cluster's keys at its
        // next start.
        let may_pass = |error: &JoinError| {
            matches!(
                error,
                JoinError::Token(RedeemError::NoResponse(_))
                    | JoinError::Bootstrap(BootstrapError::NewNodeKeyMismatch(_))
                    | JoinError::Bootstrap(BootstrapError::PgCountMismatch { .. })
            )
        };
        matches!(self, Self::Join(error) if !may_pass(error))
    }
}

impl std::fmt::Display for ServeError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::NoStore(path) => write!(
                f,
                "{} holds no store; give the data directory of one with --data, or make one with stria serve",
                path.display()
            ),
            Self::NothingThere(path) => {
                write!(f, "{} is no store: give the data directory of one, or a volume", path.display())
            }
            Self::NotFound(what) => f.write_str(what),
            Self::NoBucket(name) => write!(f, "no bucket {name}: `stria info` lists the buckets of a data directory; a volume alone does not know their names"),
            Self::DataDir(error) => write!(f, "{error}"),
            Self::Meta(error) if error.is_corruption() => write!(f, "{error}\nhint: {CORRUPT_METADATA_HINT}"),
            Self::Meta(error) => write!(f, "{error}"),
            Self::Tls(error) => write!(f, "{error}"),
            Self::Join(error) => write!(f, "{error}"),
            Self::Bind { option, address, error, holder } => {
                write!(f, "cannot listen on {address}: {error}")?;
                match error.kind() {
                    std::io::ErrorKind::AddrInUse => {
                        f.write_str("; another program uses the port")?;
                        if let Some(Holder { pid, name }) = holder {
                            write!(f, " (pid {pid}, {name})")?;
                        }
                        write!(f, ": stop it, or give another with --{option}")
                    }
                    std::io::ErrorKind::PermissionDenied => {
                        write!(
                            f,
                            "; ports below 1024 need CAP_NET_BIND_SERVICE: grant it, or give another with --{option}"
                        )
                    }
                    std::io::ErrorKind::AddrNotAvailable => {
                        write!(f, "; this machine has no such address: give one of its own with --{option}")
                    }
                    _ => Ok(()),
                }
            }
            Self::Core { core, error } => write!(f, "core {}: {error}", core.0),
            Self::Reactor(error) => write!(f, "a core could not start: {error}{}", resource_hint(error)),
            Self::GivenUp(why) => write!(f, "{why}"),
            Self::Uring(missing) => write!(f, "{missing}; or let --io-backend auto fall back to epoll"),
            Self::Memory { cores_max: 0, .. } => f.write_str("the memory budget is too small for one core; raise --memory"),
            Self::Memory { cores, cores_max } => write!(
                f,
                "the memory budget has room for {cores_max} cores, not {cores}; raise --memory or lower --cores"
            ),
            Self::Log(error) => write!(f, "{error}"),
            Self::Device(error) => write!(f, "{error}"),
            Self::NoVolume { number } => {
                write!(f, "the store has no volume {number}; `stria info` lists them")
            }
            Self::AllMissing(first) => {
                write!(f, "no volume of the store can be read; attach its drives and start again: {first}")
            }
            Self::NotDurable => f.write_str(
                "stopped; what was written last may be missing after the next start: the log above names the volume and the remedy",
            ),
            Self::Busy { path } => write!(
                f,
                "{} is in use by another process; stop it, no two servers may share a volume",
                path.display()
            ),
        }
    }
}

impl std::error::Error for ServeError {}

impl From<JoinError> for ServeError {
    fn from(error: JoinError) -> Self {
        Self::Join(error)
    }
}
