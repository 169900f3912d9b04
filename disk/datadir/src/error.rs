//! Errors of the data directory.

use std::{
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use stria_meta::MetaStoreError;

use crate::{
    MEMBER_FILE, STORE_COPY_FILE, STORE_FILE, devices::DeviceError, drives::record::DRIVE_FILE,
    raw::has_device_name,
};

/// Returns the command that creates the missing key file `path`. A raw drive has no files.
fn new_key_command(path: &Path) -> String {
    match has_device_name(path) {
        true => "openssl rand -hex 32 > FILE, and pass --encryption-keys FILE".to_owned(),
        false => format!("openssl rand -hex 32 > {}", path.display()),
    }
}

fn no_store_hint(path: &Path) -> &'static str {
    match has_device_name(path) {
        true => "`stria tools devices` shows what each device contains",
        false => "set --data to a store's data directory, or create one with `stria serve`",
    }
}

/// The data directory cannot be used. Where a remedy is known, the message ends with a `hint:`
/// line.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// An operation on a file or folder failed.
    #[error("cannot {doing} {}: {error}{}", path.display(), remedy(error))]
    Io {
        /// The failed operation, phrased to follow "cannot".
        doing: &'static str,
        /// Path of the file or folder that the operation was for.
        path: PathBuf,
        /// The reason why the operation failed.
        #[source]
        error: io::Error,
    },
    /// The device of a raw drive cannot be used.
    #[error(transparent)]
    Device(#[from] DeviceError),
    /// A device was given where a server needs a directory.
    #[error("{0} is a device, not a directory\nhint: use `--drive {0}`, without --data")]
    NotADirectory(String),
    /// The device of `DIR=DEVICE` or `--device` does not have the store's volume.
    #[error("{} does not hold volume {volume} of this drive\nhint: if the device has a new name, give that in the server's options; if it was swapped for an empty one, see `stria drive replace`", path.display())]
    VolumeElsewhere {
        /// Path of the device.
        path: PathBuf,
        /// Number of the volume.
        volume: u16,
    },
    /// The file system lacks a feature that a store needs.
    #[error(transparent)]
    FileSystem(#[from] crate::MissingCapability),
    /// Another process uses the data directory.
    #[error("{} is in use by another process{}\nhint: stop it{}", path.display(), pid.map(|pid| format!(" (pid {pid})")).unwrap_or_default(), if has_device_name(path) { "" } else { ", or set --data to another directory" })]
    Held {
        /// Path of the data directory.
        path: PathBuf,
        /// The other process's id, if the lock file has it.
        pid: Option<u32>,
        /// The other process's admin address, if it has recorded one yet.
        admin: Option<SocketAddr>,
    },
    /// Neither a file nor an option gives a root key, and objects may be encrypted with one.
    #[error("no option gives a root key and {path} is missing, so encrypted objects cannot be read\nhint: if the key came from MINIO_KMS_SECRET_KEY, --kms-secret-key or --encryption-keys, set that again. If it was in this file, restore it from a backup, or copy it from another host of the cluster. If it is permanently lost, create a new key, and the next start says how to abandon those objects: {command}", path = path.display(), command = new_key_command(path))]
    KeysMissing {
        /// The default path of the file of root keys.
        path: PathBuf,
    },
    /// A root key that the store has used is missing, and an unknown key or none is in its place.
    #[error("the root key {id}, which this store has used, is neither in {path} nor given by an option; the file is damaged, or the key was replaced\nhint: restore the file from a backup, another host or another drive, or set --kms-secret-key or MINIO_KMS_SECRET_KEY to its former value. If the key is permanently lost, abandon the objects that it encrypts: add the line `# lost {id}` and a new key to the file. That line also withdraws a key that was never active, such as a mistyped one, and then nothing is lost", path = path.display())]
    KeyReplaced {
        /// Path of the file of root keys.
        path: PathBuf,
        /// The id of the missing key.
        id: String,
    },
    /// The directory has a store, but its metadata database is missing.
    #[error("{} is missing or empty, so no object can be reached\nhint: if it is on a separate file system, mount that; otherwise restore it from a backup", path.display())]
    MetaMissing {
        /// Path where the database was.
        path: PathBuf,
    },
    /// A line of the root key file is not a valid key.
    #[error("line {line} of {} is not a valid key\nhint: each line must have 64 hex digits, or begin with #", path.display())]
    Key {
        /// Path of the file of root keys.
        path: PathBuf,
        /// Number of the wrong line, from 1.
        line: usize,
    },
    /// A JSON file of the data directory cannot be parsed.
    #[error("cannot parse {}: {error}\nhint: {}", path.display(), record_hint(path))]
    Record {
        /// Path of the JSON file.
        path: PathBuf,
        /// The reason why the JSON file cannot be parsed.
        #[source]
        error: serde_json::Error,
    },
    /// A record fails its checksum.
    #[error("{} is corrupt\nhint: {}", path.display(), record_hint(path))]
    Checksum {
        /// Path of the record.
        path: PathBuf,
    },
    /// An older or newer build wrote a record.
    #[error("{} has format {found}, but this release needs format {expected}\nhint: {}", path.display(), format_hint(found > expected))]
    OtherFormat {
        /// Path of the record.
        path: PathBuf,
        /// The format that the record has.
        found: u64,
        /// The format that this release reads.
        expected: u64,
    },
    /// The drive's cluster has been upgraded to a protocol version that this release lacks.
    #[error("{} needs the cluster protocol version {found}, which this release does not support\nhint: {}", path.display(), format_hint(true))]
    NewerProtocol {
        /// Path of the data directory.
        path: PathBuf,
        /// The protocol version that the directory requires.
        found: u16,
    },
    /// The directory holds a store, but not its store.json.
    #[error("{} is missing, although the directory holds a store\nhint: {}", path.display(), record_hint(path))]
    StoreRecordLost {
        /// The path where store.json was.
        path: PathBuf,
    },
    /// A volume has data, but store.json does not list it.
    #[error("{} is outdated: it does not list {}, which has data\nhint: {}", path.display(), volume.display(), record_hint(path))]
    StoreRecordOutdated {
        /// Path of store.json.
        path: PathBuf,
        /// Path of the volume.
        volume: PathBuf,
    },
    /// The metadata is that of a cluster member, but node.json is missing.
    #[error("{} is missing, although the directory belongs to a cluster\nhint: {}", path.display(), record_hint(path))]
    MemberRecordLost {
        /// The path where node.json was.
        path: PathBuf,
    },
    /// The directory is an interrupted copy.
    #[error("{} is an incomplete copy\nhint: it lacks part of the store; make a new copy of the original with `stria tools copy`, and then delete this one", path.display())]
    Incomplete {
        /// Path of the directory.
        path: PathBuf,
    },
    /// The data directory holds files that do not belong to a store.
    #[error("{} is not empty and holds no store\nhint: set --data to an empty or new directory", path.display())]
    NotAStore {
        /// Path of the data directory.
        path: PathBuf,
    },
    /// The data directory is a drive of MinIO.
    #[error("{} holds MinIO's data, which Stria cannot read in place\nhint: use an empty directory, and copy the buckets and users from the running MinIO with `stria migrate`", path.display())]
    OfMinio {
        /// Path of the directory.
        path: PathBuf,
    },
    /// The data directory holds no store.
    #[error("{} holds no store\nhint: {}", .0.display(), no_store_hint(.0))]
    NoStore(PathBuf),
    /// No volume of the store can be read; the text says why for the first one.
    #[error(
        "no volume of the store can be read: {0}\nhint: attach the drive; if all volumes are lost, restore a backup"
    )]
    AllMissing(String),
    /// Another process uses a volume.
    #[error("{} is in use by another process\nhint: stop it; two servers must not share a volume", path.display())]
    VolumeBusy {
        /// Path of the volume.
        path: PathBuf,
    },
    /// The option `drive` gives a device that the drive's store does not use.
    #[error(
        "the device of a drive is fixed, and this one was created with {made_with}\nhint: use `--drive {recorded}`"
    )]
    WrongDevice {
        /// The devices at store creation.
        made_with: String,
        /// The drive as its store records it.
        recorded: crate::drives::DriveSpec,
    },
    /// An option that is fixed at store creation has been changed.
    #[error(
        "{option} is fixed when a store is created, and this one was created with {made_with}\nhint: omit the option, or create a new store with another --data"
    )]
    FixedOption {
        /// The name of the option.
        option: &'static str,
        /// Its value at store creation.
        made_with: String,
    },
}

impl DataDirError {
    /// Whether the directory has another format or a damaged record, which no restart changes.
    #[must_use]
    pub fn is_permanent(&self) -> bool {
        matches!(
            self,
            Self::Record { .. }
                | Self::Checksum { .. }
                | Self::OtherFormat { .. }
                | Self::NewerProtocol { .. }
                | Self::StoreRecordLost { .. }
                | Self::StoreRecordOutdated { .. }
                | Self::MemberRecordLost { .. }
        )
    }
}

/// Returns a `hint:` line for a failed system call, or an empty string.
fn remedy(error: &io::Error) -> &'static str {
    match error.raw_os_error() {
        Some(libc::EROFS) => {
            "\nhint: under systemd, add the path to ReadWritePaths=; otherwise remount the file system read-write (a failing drive can make it read-only)"
        }
        Some(libc::EACCES | libc::EPERM) => {
            "\nhint: use a directory that this user can write, or change its owner"
        }
        Some(libc::ENOSPC | libc::EDQUOT) => "\nhint: free some space, or use a directory on another disk",
        Some(libc::ENOTDIR | libc::EEXIST) => "\nhint: part of the path is a file; use a directory",
        Some(libc::EMFILE | libc::ENFILE) => "\nhint: raise the open file limit (`ulimit -n`, LimitNOFILE)",
        _ => "",
    }
}

fn record_hint(path: &Path) -> String {
    const REPLACE: &str = "replace the drive, with `stria drive replace` if it is a --drive";
    match path.file_name().and_then(|name| name.to_str()) {
        Some(name) if has_device_name(path) => {
            format!("correct it with `stria drive record set DEVICE {name}`, or {REPLACE}")
        }
        Some("credentials.json") => {
            "it holds the root credentials; restore it from another drive or a backup, or else delete it, and the next start creates new ones and keeps all buckets and objects"
                .to_owned()
        }
        Some(STORE_FILE) => format!(
            "restore it with `cp {} {}`, or from a backup of this store; in a cluster, you can instead {REPLACE}",
            path.with_file_name(STORE_COPY_FILE).display(),
            path.display()
        ),
        Some(MEMBER_FILE | DRIVE_FILE) => {
            format!("{REPLACE}; if it is the only one, see docs/how-to/recover-from-failures.md")
        }
        _ => "restore it from a backup, or set --data to another directory".to_owned(),
    }
}

fn format_hint(is_newer: bool) -> &'static str {
    if is_newer {
        "use the newer release; to leave it, copy the buckets to a new store with `stria migrate`"
    } else {
        "serve it with the build that wrote it, and copy its buckets to a new store with `stria migrate`"
    }
}

/// Returns a `hint:` line for a corrupt metadata database, or an empty string for other errors.
#[must_use]
pub fn metadata_hint(error: &MetaStoreError) -> &'static str {
    if error.is_corruption() {
        "\nhint: a drive in a cluster recovers its metadata from its peers when it starts; for a standalone server, restore meta/ from a backup of the same store (the objects stay in place)"
    } else {
        ""
    }
}
