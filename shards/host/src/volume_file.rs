//! Opens the file or device of a volume once per process, and shares its descriptor among the
//! cores.
//!
//! Every core reads and writes every volume, so a descriptor per core and volume would need the
//! square of the number of cores.
//!
//! Only files with direct I/O are shared. Linux reports a failed write-back of the page cache once
//! per open file description. If cores shared one, the flush of one core could consume the error
//! for another core's write, and that core would acknowledge lost data. A direct write reports its
//! own errors.

use std::{collections::BTreeMap, io, os::unix::fs::MetadataExt, path::Path, sync::MutexGuard};

use stria_env::disk::BLOCK_BYTES;
use stria_runtime::{Core, File, OpenOptions, SharedFile};

/// Whether reads and writes of a volume bypass the page cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caching {
    /// Reads and writes bypass the page cache (O_DIRECT).
    Direct,
    /// Reads and writes go through the page cache, because the file system or device refused
    /// O_DIRECT.
    Buffered,
}

/// Identifies a file regardless of its path. An inode number is not reused while the file is open.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct FileId {
    device: u64,
    inode: u64,
}

impl FileId {
    fn of(path: &Path) -> io::Result<Self> {
        std::fs::metadata(path).map(|found| Self { device: found.dev(), inode: found.ino() })
    }
}

/// Locks the table of the files that were opened with direct I/O. It does not keep them open.
#[expect(clippy::disallowed_types, reason = "cores take this lock only at startup")]
fn open_files() -> MutexGuard<'static, BTreeMap<FileId, SharedFile>> {
    static FILES: std::sync::Mutex<BTreeMap<FileId, SharedFile>> = std::sync::Mutex::new(BTreeMap::new());
    FILES.lock().expect("no holder of this lock panics")
}

/// Returns this core's handle to the file at `path`. The file is opened and probed for direct I/O,
/// unless a core has it open already. May block, so call it only at startup.
///
/// # Errors
/// If the file cannot be opened.
pub(crate) async fn open(core: &Core, path: &Path, create: bool) -> io::Result<(File, Caching)> {
    let shared = FileId::of(path).ok().and_then(|id| core.attach_file(open_files().get(&id)?));
    if let Some(file) = shared {
        return Ok((file, Caching::Direct));
    }
    let open = |direct| core.open_file(path, OpenOptions { direct, create, read_only: false });
    match open(true) {
        Ok(file) if direct_read_works(core, &file).await => {
            Ok((publish(core, FileId::of(path)?, file), Caching::Direct))
        }
        Ok(_) => Ok((open(false)?, Caching::Buffered)),
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok((open(false)?, Caching::Buffered)),
        Err(error) => Err(error),
    }
}

/// Offers `file` to the other cores. If one of them has opened the same file in the meantime,
/// closes `file` and returns that one.
fn publish(core: &Core, id: FileId, file: File) -> File {
    let mut files = open_files();
    files.get(&id).and_then(|earlier| core.attach_file(earlier)).unwrap_or_else(|| {
        files.insert(id, file.share());
        file
    })
}

/// Tests a read of `file` with `O_DIRECT`. Some file systems accept the flag at open and then
/// reject the transfer, or require a larger alignment than our buffers have.
async fn direct_read_works(core: &Core, file: &File) -> bool {
    let Some(buf) = core.buf(BLOCK_BYTES as usize) else { return true };
    match file.read_at(buf, 0).await.0 {
        Ok(()) => true,
        Err(error) => error.kind() != io::ErrorKind::InvalidInput,
    }
}
