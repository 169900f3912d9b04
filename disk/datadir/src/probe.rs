//! Tests that the file system of a data directory has what a store needs.
//!
//! Everything else has a fallback: direct I/O, preallocation and holes. The caller holds the
//! directory's lock.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
};

use stria_runtime::{FileHandle, OpenOptions};

use crate::{DataDirError, META, failed};

/// The file that the probe creates, and the name to which it renames it. A crash may leave either.
pub(crate) const PROBE_FILES: [&str; 2] = ["probe.new", "probe"];

/// A feature of a file system without which no store works.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Capability {
    Locks,
    Flushes,
    Renames,
    SharedMappings,
}

impl Capability {
    fn purpose(self) -> &'static str {
        match self {
            Self::Locks => "file locks (flock), which keep a second server out",
            Self::Flushes => "flushes of files and directories (fsync), which make writes durable",
            Self::Renames => "renaming a file over another, which replaces records atomically",
            Self::SharedMappings => "shared memory mappings (mmap), which the metadata database needs",
        }
    }

    fn remedy(self) -> &'static str {
        match self {
            Self::Locks => "mount NFS without `nolock`, or ",
            Self::SharedMappings => {
                "mount mergerfs with `cache.files=partial`, and other FUSE file systems without `direct_io`, or "
            }
            Self::Flushes | Self::Renames => "",
        }
    }
}

/// The file system of a data directory lacks a feature that a store needs.
#[derive(Debug, thiserror::Error)]
#[error(
    "the file system of {} does not support {}: {error}\nhint: {}use a directory on ext4 or XFS; see docs/reference/file-systems.md",
    path.display(),
    capability.purpose(),
    capability.remedy()
)]
pub struct MissingCapability {
    path: PathBuf,
    capability: Capability,
    #[source]
    error: io::Error,
}

/// Returns the error of a test of `capability` in `path`. Only some codes mean "not supported".
fn blame(capability: Capability, path: &Path) -> impl FnOnce(io::Error) -> DataDirError {
    const UNSUPPORTED: [i32; 7] =
        [libc::ENOSYS, libc::EOPNOTSUPP, libc::EINVAL, libc::ENODEV, libc::ENOLCK, libc::EPERM, libc::EEXIST];
    move |error| match error.raw_os_error() {
        Some(code) if !UNSUPPORTED.contains(&code) => failed("test the file system of", path)(error),
        _ => MissingCapability { path: path.to_owned(), capability, error }.into(),
    }
}

/// Returns the error of a lock in `directory` that is free but could not be taken.
pub(crate) fn lock_error(directory: &Path, error: io::Error) -> DataDirError {
    blame(Capability::Locks, directory)(error)
}

/// Tests the file system of `directory`. One that has a metadata database is not written to,
/// because it must open even if it is full.
pub(crate) fn check(directory: &Path) -> Result<(), DataDirError> {
    let database = directory.join(META).join(stria_meta::DATA_FILE);
    if database.exists() {
        return check_mapping(&database, &directory.join(META));
    }
    let [new, path] = PROBE_FILES.map(|name| directory.join(name));
    let outcome = check_writes(directory, &new, &path).and_then(|()| check_mapping(&path, directory));
    for leftover in [new, path] {
        let _ = fs::remove_file(leftover);
    }
    outcome
}

/// Replaces the file `path` by `new`, as every record is replaced.
fn check_writes(directory: &Path, new: &Path, path: &Path) -> Result<(), DataDirError> {
    File::create(path).map_err(failed("write", path))?;
    let mut file = File::create(new).map_err(failed("write", new))?;
    file.write_all(b"\n").map_err(failed("write", new))?;
    file.sync_all().map_err(blame(Capability::Flushes, directory))?;
    drop(file);
    fs::rename(new, path).map_err(blame(Capability::Renames, directory))?;
    File::open(directory).and_then(|it| it.sync_all()).map_err(blame(Capability::Flushes, directory))
}

fn check_mapping(path: &Path, directory: &Path) -> Result<(), DataDirError> {
    // A database that is unreadable or no file is reported, or recovered, when it is opened.
    let Ok(file) = FileHandle::open(path, OpenOptions { read_only: true, ..OpenOptions::default() }) else {
        return Ok(());
    };
    match file.check_shared_mapping().map_err(blame(Capability::SharedMappings, directory)) {
        Err(error @ DataDirError::FileSystem(_)) if path.is_file() => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_probe_leaves_nothing_behind() {
        let folder = tempfile::tempdir().expect("a folder");
        fs::write(folder.path().join("probe.new"), "from a crash").expect("written");
        check(folder.path()).expect("supported");
        assert_eq!(fs::read_dir(folder.path()).expect("readable").count(), 0);
    }

    #[test]
    fn only_an_unsupported_call_is_blamed_on_the_file_system() {
        let of = |code| lock_error(Path::new("/d"), io::Error::from_raw_os_error(code)).to_string();
        assert!(of(libc::ENOLCK).contains("does not support file locks"));
        assert!(of(libc::ENOSPC).contains("hint: free some space"));
        assert!(!of(libc::EIO).contains("does not support"));
    }
}
