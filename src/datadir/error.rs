//! Errors of the data directory.

use std::{fmt, io, net::SocketAddr, path::PathBuf};

use super::STORE_FORMAT;

/// The data directory cannot be used. Where a remedy is known, the message ends with a `hint:`
/// line.
#[derive(Debug)]
pub enum DataDirError {
    /// An operation on a file or folder failed.
    Io {
        /// The failed operation, phrased to follow "cannot".
        doing: &'static str,
        /// Path of the file or folder that the operation was for.
        path: PathBuf,
        /// The reason why the operation failed.
        error: io::Error,
    },
    /// Another process uses the data directory.
    Held {
        /// Path of the data directory.
        path: PathBuf,
        /// The other process's id, if the lock file has it.
        pid: Option<u32>,
        /// The other process's admin address, if it has recorded one yet.
        admin: Option<SocketAddr>,
    },
    /// The root key file is missing, and objects may be encrypted with its keys.
    KeysGone {
        /// Path where the file of root keys was.
        path: PathBuf,
    },
    /// The directory has a store, but its metadata database is missing.
    MetaGone {
        /// Path where the database was.
        path: PathBuf,
    },
    /// A line of the root key file is not a valid key.
    Key {
        /// Path of the file of root keys.
        path: PathBuf,
        /// Number of the wrong line, from 1.
        line: usize,
    },
    /// A JSON file of the data directory cannot be parsed.
    Record {
        /// Path of the JSON file.
        path: PathBuf,
        /// The reason why the JSON file cannot be parsed.
        error: serde_json::Error,
    },
    /// A newer release wrote store.json.
    NewerFormat {
        /// Path of store.json.
        path: PathBuf,
        /// Version of the format that store.json has.
        found: u32,
    },
    /// The directory is an interrupted backup.
    Incomplete {
        /// Path of the directory.
        path: PathBuf,
    },
    /// The data directory holds files that do not belong to a store.
    NotOurs {
        /// Path of the data directory.
        path: PathBuf,
    },
    /// An option that is fixed at store creation has been changed.
    FixedOption {
        /// The name of the option.
        option: &'static str,
        /// Its value at store creation.
        made_with: String,
    },
}

impl fmt::Display for DataDirError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io { doing, path, error } => {
                write!(f, "cannot {doing} {}: {error}{}", path.display(), remedy(error))
            }
            Self::Held { path, pid, .. } => {
                write!(f, "{} is served by another process", path.display())?;
                if let Some(pid) = pid {
                    write!(f, " (pid {pid})")?;
                }
                f.write_str("; stop it, or give another directory with --data")
            }
            Self::KeysGone { path } => write!(
                f,
                "{} is missing, and without it no encrypted object can be read: restore it from a backup, copy it from another node of the cluster, or name it with --encryption-keys. To go on without those objects on a server of its own, write a new key: openssl rand -hex 32 > {}",
                path.display(),
                path.display()
            ),
            Self::MetaGone { path } => write!(
                f,
                "{} is missing or empty, and no object can be reached without it: mount it again if it is a file system of its own, or restore it from a backup",
                path.display()
            ),
            Self::Key { path, line } => write!(
                f,
                "line {line} of {} is no key; each line has 64 hex digits, or begins with #",
                path.display()
            ),
            Self::Record { path, error } if path.ends_with("credentials.json") => write!(
                f,
                "{} is not readable ({error}); delete it, and the next start makes new root credentials: buckets and objects stay",
                path.display()
            ),
            Self::Record { path, error } => write!(
                f,
                "{} is not readable ({error}); restore it from a backup, or start with another --data",
                path.display()
            ),
            Self::NewerFormat { path, found } => write!(
                f,
                "{} is of format {found}, this release knows up to {STORE_FORMAT}; start the newer release",
                path.display()
            ),
            Self::Incomplete { path } => write!(
                f,
                "{} is a backup that was broken off; delete it, and run `stria backup` again",
                path.display()
            ),
            Self::NotOurs { path } => write!(
                f,
                "{} is not empty and holds no store; give an empty or a new directory with --data",
                path.display()
            ),
            Self::FixedOption { option, made_with } => write!(
                f,
                "{option} is fixed when a store is made, and this one was made with {made_with}; leave the option out, or make a new store with another --data"
            ),
        }
    }
}

impl std::error::Error for DataDirError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Io { error, .. } => Some(error),
            Self::Record { error, .. } => Some(error),
            _ => None,
        }
    }
}

/// Returns a `hint:` line for a failed system call, or an empty string.
fn remedy(error: &io::Error) -> &'static str {
    match error.raw_os_error() {
        Some(libc::EROFS) => {
            "\nhint: under systemd, add the path to ReadWritePaths=; otherwise remount the file system read-write (a failing drive can make it read-only)"
        }
        Some(libc::EACCES | libc::EPERM) => {
            "\nhint: set --data to a directory that this user can write, or change its owner"
        }
        Some(libc::ENOSPC | libc::EDQUOT) => "\nhint: free some space, or set --data to a directory on another disk",
        Some(libc::ENOTDIR | libc::EEXIST) => "\nhint: part of the path is a file; set --data to a directory",
        Some(libc::EMFILE | libc::ENFILE) => "\nhint: raise the open file limit (`ulimit -n`)",
        _ => "",
    }
}
