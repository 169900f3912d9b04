//! The options of `stria`. One table defines the flags, environment variables, file keys, `--help`
//! and the configuration reference.
//!
//! Each option is defined once, in `table::OPTIONS`. [`Config`] holds the parsed values. Options
//! are read once at startup, before any core runs.

#![cfg_attr(test, expect(clippy::disallowed_methods, reason = "the tests write configuration files"))]

mod buckets;
mod build_info;
mod cluster;
pub mod console;
mod drives;
mod encryption;
mod environment;
mod file;
mod host_id;
mod identity;
pub mod logins;
pub mod machine;
mod markdown;
mod minio;
mod option_row;
mod resolve;
mod select;
mod server_log;
mod services;
pub mod setup;
mod store;
pub mod table;
mod telemetry;
pub mod tls;
mod values;
mod variables;

use std::{collections::BTreeSet, net::SocketAddr, path::PathBuf};

pub use buckets::{BucketFeature, public_policy};
pub use build_info::BuildInfo;
pub use cluster::{ClusterConfig, Search};
pub use environment::Environment;
pub use identity::{IdentityConfig, canonical_id_of};
pub use markdown::markdown;
pub use minio::server_command;
pub use resolve::{ConfigError, flags_command, from_copies_flag, load, load_selected, load_server, resolve};
pub use select::SelectConfig;
pub use server_log::{LogLevels, ServerLogFile};
pub use services::ServicesConfig;
use stria_base::{Credentials, Secret, units::print_size};
use stria_iam::Network;
pub use telemetry::{AuditLog, Format, Rotation, TelemetryConfig, TraceConfig};
pub use values::{WINDOW_RULE, parse_duration, parse_size, parse_window, print_duration};

/// Determines when an acknowledged write is durable (option `sync`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sync {
    /// A write is durable before it is acknowledged.
    Always,
    /// The log is flushed when it has `bytes` unflushed bytes.
    Threshold {
        /// Maximum number of log bytes of a shard that may be unflushed.
        bytes: u64,
    },
    /// The log is flushed after at most `ms` milliseconds.
    Periodic {
        /// Maximum time that a write may be unflushed, in milliseconds.
        ms: u64,
    },
    /// The log is never flushed explicitly.
    None,
}

impl std::fmt::Display for Sync {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Always => f.write_str("always: writes are durable before they are acknowledged"),
            Self::Threshold { bytes } => {
                write!(
                    f,
                    "threshold: a power failure may lose the last {} of writes per shard",
                    print_size(*bytes)
                )
            }
            Self::Periodic { ms } => {
                write!(f, "periodic: a power failure may lose the last {ms} ms of writes")
            }
            Self::None => {
                f.write_str("none: a power failure may lose writes that are still in the device cache")
            }
        }
    }
}

/// The kernel interface through which I/O goes (option `io-backend`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IoBackend {
    /// io_uring where it works, else epoll.
    Auto,
    /// io_uring always: where it does not work, the server does not start.
    Uring,
    /// epoll, with threads that call pread and pwrite.
    Epoll,
}

/// The method that makes a log frame durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlushMethod {
    /// The faster of the two other methods, found by trial writes when the server starts.
    Auto,
    /// The frame is written, then flushed with fdatasync.
    Fdatasync,
    /// The frame is written with RWF_DSYNC (FUA where the device has it), and needs no flush.
    Dsync,
}

/// The values of all options, parsed and checked.
#[derive(Clone, Debug)]
pub struct Config {
    /// Names of the options that were given, by the file, the environment or a flag.
    pub given: BTreeSet<&'static str>,
    /// Warnings about environment variables that have no effect, to be logged at startup.
    pub notes: Vec<String>,
    /// The configuration file, if it contains secrets.
    pub file_with_secrets: Option<PathBuf>,
    /// Whether the server waits to be recovered from copies of its drives.
    pub is_from_copies: bool,
    /// Path of the data directory.
    pub data: PathBuf,
    /// Raw block devices for the volumes of the store; when empty, a new store has its volumes as
    /// files in the data directory.
    pub devices: Vec<PathBuf>,
    /// Address on which S3 is served.
    pub listen: SocketAddr,
    /// Address of the admin port, which serves health and metrics.
    pub admin_listen: SocketAddr,
    /// Host in the option `admin-listen`, as the operator wrote it.
    pub admin_name: Option<String>,
    /// Address of a further port that serves only the metrics; `None` without one.
    pub metrics_listen: Option<SocketAddr>,
    /// Whether the admin port requires TLS, and commands use it.
    pub admin_tls: bool,
    /// The options of the web console; `None` if it is off.
    pub console: Option<console::ConsoleConfig>,
    /// Number of data cores.
    pub cores: u16,
    /// Whether the options leave the number of cores to the server.
    pub are_cores_automatic: bool,
    /// Whether the thread of each core is pinned to a CPU; `None` if the option is not given.
    pub pin: Option<bool>,
    /// Memory budget of the process, in bytes.
    pub memory_bytes: u64,
    /// Part of `memory_bytes` that the index of all cores may use, in bytes.
    pub index_bytes: u64,
    /// The part of `memory_bytes` that the drives' metadata processes leave to the server process.
    pub process_memory_bytes: u64,
    /// The number of drives for which the memory is divided: those at the start, and at least one.
    pub planned_drives: usize,
    /// The durability policy for acknowledged writes.
    pub sync: Sync,
    /// The kernel interface through which I/O goes.
    pub io_backend: IoBackend,
    /// The method that makes a log frame durable.
    pub flush_method: FlushMethod,
    /// How long an idle core polls for work before it sleeps, in microseconds.
    pub spin_us: u32,
    /// Number of placement groups of a new store.
    pub pg_count: u16,
    /// Number of placement groups over which a new bucket spreads; `None` when it is chosen from
    /// the number of cores.
    pub bucket_pgs: Option<u16>,
    /// Maximum number of client connections, over all cores.
    pub connections_max: u32,
    /// Time that in-flight requests get to finish after a shutdown signal, in seconds.
    pub shutdown_timeout_s: u64,
    /// Networks of proxies that are trusted to name the client.
    pub trusted_proxies: Vec<Network>,
    /// The requests per second that each address may send without valid credentials.
    pub anonymous_rate: Option<std::num::NonZeroU64>,
    /// Private networks on which the OIDC providers of tenants may be.
    pub oidc_networks: Vec<Network>,
    /// Region for which clients sign; a new bucket gets it when its creator names none.
    pub region: String,
    /// Whether new buckets have no access control lists and block public access.
    pub buckets_closed: bool,
    /// The origins whose pages may use the buckets that have no CORS rules.
    pub cors_origins: Vec<String>,
    /// The company logins.
    pub logins: logins::LoginConfig,
    /// The declared buckets, identities and remotes.
    pub setup: setup::Setup,
    /// The buckets that are created at the start if they do not exist.
    pub declared_buckets: Vec<(String, Vec<BucketFeature>)>,
    /// Whether responses include the display names of owners.
    pub owner_display_name: bool,
    /// Whether clients may send encryption keys of their own (SSE-C) over plain HTTP.
    pub ssec_over_http: bool,
    /// Whether bearer tokens are accepted over plain HTTP from other machines.
    pub bearer_over_http: bool,
    /// Whether presigned URLs and forms of signature version 2 are accepted.
    pub presigned_v2: bool,
    /// Whether S3 requests may have signature version 2 in their Authorization header.
    pub signature_v2: bool,
    /// File with the root keys of encryption; `None` for the file in the data directory.
    pub encryption_keys: Option<PathBuf>,
    /// A root key in hex that follows those of the file, and makes the file optional.
    pub kms_secret_key: Option<Secret>,
    /// Whether new objects get SSE-S3 if neither their request nor their bucket names a method.
    pub encrypt_by_default: bool,
    /// Files of the certificate and private key of the S3 port; `None` for plain HTTP.
    pub tls: Option<(PathBuf, PathBuf)>,
    /// Names of the encryption keys that requests with SSE-KMS may name, beside `aws/s3`.
    pub kms_keys: Vec<String>,
    /// Length of a day for lifecycle rules, in seconds.
    pub lifecycle_day_s: u32,
    /// Base domains of virtual-host style requests (`bucket.DOMAIN`).
    pub domains: Vec<String>,
    /// Base domains of websites (`bucket.DOMAIN`); none of them is also in `domains`.
    pub website_domains: Vec<String>,
    /// Access key of root; `None` when the credentials in the data directory are used.
    pub root_access_key: Option<String>,
    /// Secret key that belongs to `root_access_key`; `None` when no access key is given either.
    pub root_secret_key: Option<Secret>,
    /// Identities beside root, from the configuration file.
    pub identities: Vec<IdentityConfig>,
    /// Maximum percentage of core and drive time for log compaction. Checkpoints may take the same
    /// again.
    pub maintenance_share: u32,
    /// Time within which scrubbing reads every stored byte back, in seconds.
    pub scrub_period_s: u64,
    /// Time between two shallow scrubs, in seconds.
    pub scrub_shallow_period_s: u64,
    /// Largest share of each shard's time that scrubbing takes, in percent.
    pub scrub_share: u32,
    /// One in this many acknowledged writes is read back from the drive; 0 disables this.
    pub scrub_readback: u64,
    /// The limits of S3 Select.
    pub select: SelectConfig,
    /// Options for metrics and request logs.
    pub telemetry: TelemetryConfig,
    /// Options for notifications, replication and sites.
    pub services: ServicesConfig,
    /// The cluster options; `None` for a standalone server.
    pub cluster: Option<ClusterConfig>,
    /// The drives that `drive` names, or else the directory of `data`.
    pub drives: stria_datadir::drives::DrivesConfig,
}

impl Config {
    /// Returns the name by which operators know this host: the one in `--node-id` or
    /// `--location`, or else the machine's.
    #[must_use]
    pub fn host_name(&self) -> String {
        self.cluster.as_ref().map_or_else(machine::host_name, ClusterConfig::host_name)
    }

    /// Returns the root credentials if the options give them.
    #[must_use]
    pub fn given_root_credentials(&self) -> Option<Credentials> {
        Some(Credentials {
            access_key: self.root_access_key.clone()?,
            secret_key: self.root_secret_key.clone()?,
        })
    }
}

#[cfg(test)]
mod tests;
