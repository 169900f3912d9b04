//! Locates the volumes of a store, and opens them for a shard.

use std::{io, path::PathBuf};

use stria_base::{MIB, VolumeId};
use stria_drive::{FlushChoice, Opened, Plan, PlannedVolume, StartError, VolumeOpener};
use stria_env::LocalBoxFuture;
use stria_linux::{
    data_plane,
    disk::{DiskOptions, LinuxDisk},
    env::{LinuxEnv, Router},
};
use stria_nvme::NvmeError;
use stria_store::{FlushMethod, Geometry, StoreConfig, StoreError, SyncPolicy};

/// Number of log bytes per shard after which a checkpoint is due: about a second of replay.
const CHECKPOINT_LOG_BYTES: u64 = 256 * MIB;
/// On a small volume, a checkpoint is due earlier: when the log exceeds the volume size divided by
/// this number.
const CHECKPOINT_LOG_SHARE: u64 = 16;

/// The location of a volume.
#[derive(Clone, Debug)]
pub struct VolumePath {
    /// Number of the volume.
    pub id: VolumeId,
    /// Path of the file or device that holds the volume.
    pub path: PathBuf,
    /// Offset in the file or device at which the volume begins, in bytes; above 0 only when several
    /// volumes share a device.
    pub base_bytes: u64,
    /// Fixed size of a volume on a device, in bytes; `None` for a file, which grows.
    pub bytes: Option<u64>,
    /// The segment layout of a volume that is still to be created; `None` for an existing volume.
    pub new: Option<Geometry>,
}

impl VolumePath {
    /// Whether the volume is still to be created.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.new.is_some()
    }

    async fn open(&self, env: &LinuxEnv) -> io::Result<LinuxDisk> {
        let options = DiskOptions { create: self.is_new() && self.bytes.is_none(), durable: None };
        let disk = LinuxDisk::open(env, &self.path, options).await?;
        Ok(match self.bytes {
            Some(bytes) => disk.slice(self.base_bytes, bytes),
            None => disk,
        })
    }

    /// Describes the volume for the drive's startup plan.
    #[must_use]
    pub fn planned(&self) -> PlannedVolume {
        PlannedVolume { id: self.id, new: self.new }
    }
}

/// Why a shard could not open its store.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The store reported an error.
    #[error("{}", store_message(.0))]
    Store(#[from] StoreError),
    /// A volume cannot be opened.
    #[error("cannot open the volume {}: {error}{}", path.display(), volume_hint(error))]
    Volume {
        /// Path of the volume.
        path: PathBuf,
        /// The reason why the volume cannot be opened.
        #[source]
        error: std::io::Error,
    },
    /// The S3 port was free when the server started, but another process has taken it since.
    #[error("cannot listen on {}: {}{}", .0, .1, port_hint(.1))]
    Port(std::net::SocketAddr, #[source] std::io::Error),
    /// The core's reactor (its event loop) failed.
    #[error("the event loop failed: {}{}", .0, resource_hint(.0))]
    Reactor(#[source] std::io::Error),
    /// The volumes have epochs or buckets that the cluster does not know; the text names one.
    #[error("the metadata is older than the volumes: {0}")]
    OutdatedMetadata(String),
    /// Another shard failed, and reports the reason itself.
    #[error("another shard could not open its volumes")]
    OtherShard,
}

impl OpenError {
    /// Whether the error means that a drive is missing, swapped or unreadable.
    #[must_use]
    pub fn is_missing(&self) -> bool {
        match self {
            Self::Volume { error, .. } => stria_store::is_drive_failure(error),
            Self::Store(error) => error.is_drive_fault(),
            Self::Port(..) | Self::Reactor(_) | Self::OutdatedMetadata(_) | Self::OtherShard => false,
        }
    }

    /// Converts a startup error, adding the path of the affected volume.
    #[must_use]
    pub fn of(error: StartError, volumes: &[VolumePath]) -> Self {
        match error {
            StartError::Store(error) => Self::Store(error),
            StartError::Drive { volume, error } => {
                let known = volumes.iter().find(|path| path.id == volume);
                Self::Volume { path: known.map_or_else(PathBuf::new, |known| known.path.clone()), error }
            }
            StartError::OtherShard => Self::OtherShard,
        }
    }
}

/// The remedy for a volume that cannot be read, for every kind of server.
pub const LOST_VOLUME_REMEDY: &str = "if the volume's device has failed permanently, see `stria tools replace-volume`, or with --drive `stria drive replace`; in a cluster, replace the drive with all its volumes";

fn store_message(error: &StoreError) -> String {
    match error {
        StoreError::NoBuffer => {
            "the memory budget is too small for this many cores\nhint: raise --memory or lower --cores"
                .to_owned()
        }
        StoreError::Io { error: cause, .. } if cause.kind() == io::ErrorKind::StorageFull => {
            format!(
                "{error}\nhint: Stria leaves 5% of the file system free, up to 2 GiB; free some space, or use a \
                 directory on another disk"
            )
        }
        StoreError::Io { .. } | StoreError::NoSuperblock { .. } | StoreError::NoMap { .. }
            if error.is_drive_fault() =>
        {
            format!("{error}\nhint: {LOST_VOLUME_REMEDY}")
        }
        _ => error.to_string(),
    }
}

fn volume_hint(error: &io::Error) -> String {
    match error.kind() {
        _ if error.get_ref().is_some_and(|inner| inner.is::<NvmeError>()) => String::new(),
        io::ErrorKind::NotFound => {
            format!("\nhint: if a drive is missing, attach it and start again; {LOST_VOLUME_REMEDY}")
        }
        io::ErrorKind::PermissionDenied => "\nhint: give this user access to it".to_owned(),
        _ if stria_store::is_drive_failure(error) => format!("\nhint: {LOST_VOLUME_REMEDY}"),
        _ => resource_hint(error).to_owned(),
    }
}

fn port_hint(error: &io::Error) -> &'static str {
    match resource_hint(error) {
        "" => "\nhint: if another program has taken the port, stop it or change --listen",
        hint => hint,
    }
}

/// Returns a `hint:` line for an exhausted resource, or an empty string for other errors.
#[must_use]
pub fn resource_hint(error: &io::Error) -> &'static str {
    match error.raw_os_error() {
        Some(libc::EMFILE | libc::ENFILE) => {
            "\nhint: raise the open file limit (`ulimit -n`, LimitNOFILE), or lower --cores"
        }
        Some(libc::ENOMEM) => "\nhint: free some memory, or lower --memory or --cores",
        Some(libc::ENOSPC | libc::EDQUOT) => "\nhint: free some space",
        Some(libc::EROFS) => {
            "\nhint: mount the file system read-write, or add the path to ReadWritePaths= of the service"
        }
        Some(libc::EBUSY) => "\nhint: stop the program that is using it",
        _ => "",
    }
}

/// The settings with which a shard opens its store.
#[derive(Clone, Copy)]
pub struct StoreOptions {
    /// Number of shards.
    pub shards: u16,
    /// How writes are made durable.
    pub flush: FlushChoice,
    /// When writes are made durable.
    pub sync: SyncPolicy,
    /// Share of the disk time that maintenance may use, in percent.
    pub maintenance_share_percent: u32,
    /// Memory for the index of one shard, in bytes.
    pub index_bytes_max: u64,
    /// Whether reads may be served while the index is still loading.
    pub allow_early_reads: bool,
}

/// The files of a store, as its shards open them.
pub struct StoreFiles {
    /// Identity of the store, and its number of placement groups.
    pub identity: (u128, u16),
    /// All volumes of the store.
    pub volumes: Vec<VolumePath>,
    /// Whether the store is opened even when a volume is missing.
    pub allow_missing_volumes: bool,
}

impl StoreFiles {
    /// Opens the part of the store that belongs to the shard of `router`, together with the other
    /// shards.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub async fn open(&self, router: &Router, options: StoreOptions) -> Result<Opened<LinuxEnv>, OpenError> {
        let drives = VolumePaths { env: router.env(), paths: &self.volumes };
        let opened = data_plane::open(router, &self.plan(options), &drives, options.allow_early_reads).await;
        opened.map_err(|error| OpenError::of(error, &self.volumes))
    }

    fn plan(&self, options: StoreOptions) -> Plan {
        let (store_uuid, pg_count) = self.identity;
        Plan {
            store_uuid,
            volumes: self.volumes.iter().map(VolumePath::planned).collect(),
            allow_missing_volumes: self.allow_missing_volumes,
            flush: options.flush,
            config: StoreConfig {
                shards: options.shards,
                pg_count,
                sync: options.sync,
                flush_method: FlushMethod::Flush,
                checkpoint_log_bytes: CHECKPOINT_LOG_BYTES,
                index_bytes_max: options.index_bytes_max,
                maintenance_share_percent: options.maintenance_share_percent,
            },
            checkpoint_share: CHECKPOINT_LOG_SHARE,
        }
    }
}

/// Opens the volumes of the store for one shard.
struct VolumePaths<'a> {
    env: &'a LinuxEnv,
    paths: &'a [VolumePath],
}

impl VolumeOpener<LinuxDisk> for VolumePaths<'_> {
    fn open(&self, volume: VolumeId) -> LocalBoxFuture<'_, io::Result<LinuxDisk>> {
        Box::pin(async move {
            let path = self.paths.iter().find(|path| path.id == volume).ok_or(io::ErrorKind::NotFound)?;
            path.open(self.env).await
        })
    }
}

/// Opens the file or device of a volume.
///
/// # Errors
/// [`OpenError::Volume`].
pub async fn open_disk(env: &LinuxEnv, path: &VolumePath) -> Result<LinuxDisk, OpenError> {
    path.open(env).await.map_err(|error| OpenError::Volume { path: path.path.clone(), error })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_failed_drive_counts_as_lost_or_suggests_replacement() {
        let of = |code| OpenError::Volume { path: "v".into(), error: io::Error::from_raw_os_error(code) };
        for code in [libc::ENOENT, libc::EIO, libc::ENXIO, libc::ENODEV, libc::EUCLEAN, libc::ENOMEDIUM] {
            assert!(of(code).is_missing() && of(code).to_string().contains("replace-volume"), "{code}");
        }
        for code in [
            libc::EMFILE,
            libc::ENFILE,
            libc::ENOMEM,
            libc::ENOSPC,
            libc::EROFS,
            libc::EBUSY,
            libc::EPERM,
            libc::EINVAL,
        ] {
            assert!(!of(code).is_missing() && !of(code).to_string().contains("replace-volume"), "{code}");
        }
        assert!(of(libc::EMFILE).to_string().contains("ulimit -n"));
    }

    #[test]
    fn a_dead_device_is_to_be_replaced_and_not_restored() {
        let volume = VolumeId(1);
        let unreadable =
            StoreError::Io { doing: "read", volume, error: io::Error::from_raw_os_error(libc::EIO) };
        for error in [unreadable, StoreError::NoSuperblock { volume, valid: 0 }, StoreError::NoMap { volume }]
        {
            let text = OpenError::Store(error).to_string();
            assert!(text.contains("stria drive replace") && !text.contains("restore"), "{text}");
        }
    }
}
