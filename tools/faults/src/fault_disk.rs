//! A FUSE file system that injects faults under a running server: errors, short transfers, delays,
//! a full disk, a lost disk and power cuts. The data is stored in a folder of a real file system.
//!
//! Invariant: a call that matches no rule behaves as on the real file. Runs on its own threads, and
//! is unmounted when dropped.

use std::{
    collections::BTreeMap,
    ffi::{OsStr, OsString},
    fs::{self, File},
    io,
    os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread,
    time::{Duration, UNIX_EPOCH},
};

use fuser::{
    BackgroundSession, Config, Errno, FallocateFlags, FileAttr, FileHandle, FileType, Filesystem, FopenFlags,
    Generation, INodeNo, LockOwner, Mode, MountOption, OpenFlags, Owner, ReplyAttr, ReplyCreate, ReplyData,
    ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs, ReplyWrite, Request, SecurityContext,
    SetAttr, WriteFlags,
};
use stria_bench::Random;

/// Which call a rule applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum On {
    /// The rule applies to reads from a file.
    Read,
    /// The rule applies to writes to a file.
    Write,
    /// The rule applies to flushes of a file (fsync).
    Flush,
    /// The rule applies to reservations of space for a file (fallocate).
    Grow,
    /// The rule applies to reads, writes, flushes and reservations of space.
    Any,
}

/// The effect of a rule on a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The call fails with this errno.
    Error(i32),
    /// The call reads or writes only half of the bytes, in whole pages.
    Short,
    /// The call takes this long, and succeeds.
    Slow(Duration),
    /// The call waits until the rules are replaced, and succeeds.
    Hang,
}

/// A fault and the calls that it applies to.
#[derive(Clone, Copy, Debug)]
pub struct Rule {
    /// Number of the file in its name (`0001`); `None` for all.
    pub file: Option<u16>,
    /// The calls that the rule applies to.
    pub on: On,
    /// The part of the file in which the rule applies to reads and writes: offsets of its first
    /// byte and of the byte after its last.
    pub range: (u64, u64),
    /// The fault to inject into matching calls.
    pub fault: Fault,
    /// Remaining number of injections.
    pub times: u64,
}

impl Rule {
    /// Creates a rule that always applies, at any offset of any file.
    #[must_use]
    pub fn new(on: On, fault: Fault) -> Self {
        Self { file: None, on, range: (0, u64::MAX), fault, times: u64::MAX }
    }
}

#[derive(Default)]
struct State {
    files: Vec<(OsString, Arc<File>)>,
    rules: Vec<Rule>,
    injected: u64,
    /// Offset of the last write to each file.
    last_write: Vec<u64>,
    /// The writes since the last flush of their file, oldest first; `None` without a volatile
    /// cache.
    unflushed: Option<Vec<Unflushed>>,
    /// The bytes that were deallocated in each file, by the number in its name.
    punched_bytes: BTreeMap<u16, u64>,
}

/// A write that a power cut may undo.
struct Unflushed {
    file: Arc<File>,
    offset: u64,
    previous: Vec<u8>,
}

impl State {
    /// Writes to a file through the volatile cache.
    fn write_cached(&mut self, file: &Arc<File>, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut previous = vec![0; bytes.len()];
        file.read_exact_at(&mut previous, offset)?;
        self.unflushed.get_or_insert_default().push(Unflushed { file: file.clone(), offset, previous });
        file.write_all_at(bytes, offset)
    }
}

struct FaultFs {
    below: PathBuf,
    state: Arc<Mutex<State>>,
}

/// A mounted fault file system.
pub struct FaultDisk {
    state: Arc<Mutex<State>>,
    _session: BackgroundSession,
}

fn locked(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl FaultDisk {
    /// Mounts the fault file system at the folder `at`. Its files are those of the folder `below`.
    /// Both folders must exist.
    ///
    /// # Errors
    /// When this machine has no FUSE, or this user may not mount.
    pub fn mount(below: &Path, at: &Path) -> io::Result<Self> {
        let state = Arc::new(Mutex::new(State::default()));
        let mut config = Config::default();
        config.mount_options = vec![MountOption::FSName("stria-faults".to_owned())];
        // A call that is slowed down must not hold up the others.
        config.n_threads = Some(8);
        let files = FaultFs { below: below.to_owned(), state: state.clone() };
        Ok(Self { state, _session: fuser::spawn_mount(files, at, &config)? })
    }

    /// Replaces all rules by these.
    pub fn set(&self, rules: &[Rule]) {
        let mut state = locked(&self.state);
        state.rules = rules.to_vec();
        state.injected = 0;
    }

    /// Number of faults injected since the rules were set.
    #[must_use]
    pub fn injected(&self) -> u64 {
        locked(&self.state).injected
    }

    /// The remaining number of injections of each rule.
    #[must_use]
    pub fn remaining(&self) -> Vec<u64> {
        locked(&self.state).rules.iter().map(|rule| rule.times).collect()
    }

    /// Makes writes volatile until their file is flushed. The files must not grow afterwards.
    pub fn enable_volatile_cache(&self) {
        locked(&self.state).unflushed = Some(Vec::new());
    }

    /// Undoes about half of the unflushed 4 KiB blocks. Returns the number of unflushed writes.
    ///
    /// # Errors
    /// If a file cannot be written.
    pub fn cut_power(&self, random: &mut Random) -> io::Result<u64> {
        let writes = locked(&self.state).unflushed.as_mut().map(std::mem::take).unwrap_or_default();
        for Unflushed { file, offset, previous } in writes.iter().rev() {
            for (block, at) in previous.chunks(4096).zip((*offset..).step_by(4096)) {
                if random.below(2) == 0 {
                    file.write_all_at(block, at)?;
                }
            }
        }
        Ok(writes.len() as u64)
    }

    /// The bytes that were deallocated in the file of this number.
    #[must_use]
    pub fn punched_bytes(&self, file: u16) -> u64 {
        locked(&self.state).punched_bytes.get(&file).copied().unwrap_or(0)
    }

    /// Offset of the last write to the file of this number.
    #[must_use]
    pub fn last_write(&self, file: u16) -> u64 {
        let state = locked(&self.state);
        let nth = state.files.iter().position(|(name, _)| number_of(name) == Some(file));
        nth.and_then(|nth| state.last_write.get(nth).copied()).unwrap_or(0)
    }
}

fn number_of(name: &OsStr) -> Option<u16> {
    name.to_str()?.parse().ok()
}

const FIRST_FILE: u64 = 2;
const TTL: Duration = Duration::ZERO;

impl FaultFs {
    fn file(&self, inode: INodeNo) -> Option<(usize, Arc<File>)> {
        let nth = usize::try_from(inode.0.checked_sub(FIRST_FILE)?).ok()?;
        Some((nth, locked(&self.state).files.get(nth)?.1.clone()))
    }

    /// The inode number of a file by its name. The real file is opened when the name is used first.
    fn open_by_name(&self, name: &OsStr, create: bool) -> io::Result<u64> {
        let mut state = locked(&self.state);
        if let Some(nth) = state.files.iter().position(|(known, _)| known == name) {
            return Ok(nth as u64 + FIRST_FILE);
        }
        let mut options = fs::OpenOptions::new();
        options.read(true).write(true).create(create).mode(0o600);
        let file = options.open(self.below.join(name))?;
        state.files.push((name.to_owned(), Arc::new(file)));
        state.last_write.push(0);
        Ok(state.files.len() as u64 - 1 + FIRST_FILE)
    }

    fn attributes(&self, inode: INodeNo) -> io::Result<FileAttr> {
        let (meta, kind) = match self.file(inode) {
            Some((_, file)) => (file.metadata()?, FileType::RegularFile),
            None => (fs::metadata(&self.below)?, FileType::Directory),
        };
        Ok(FileAttr {
            ino: inode,
            size: meta.size(),
            blocks: meta.blocks(),
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind,
            perm: if kind == FileType::Directory { 0o700 } else { 0o600 },
            nlink: 1,
            uid: meta.uid(),
            gid: meta.gid(),
            rdev: 0,
            blksize: 4096,
            flags: 0,
        })
    }

    /// Returns the fault to inject into this call, if any. For a delay, sleeps instead.
    fn inject(&self, nth: usize, on: On, from: u64, to: u64) -> Option<Fault> {
        let injected = {
            let mut state = locked(&self.state);
            let number = state.files.get(nth).and_then(|(name, _)| number_of(name));
            let rule = state.rules.iter_mut().find(|rule| {
                rule.times > 0
                    && (rule.file.is_none() || rule.file == number)
                    && (rule.on == On::Any || rule.on == on)
                    && rule.range.0 < to
                    && from < rule.range.1
            });
            let fault = rule.map(|rule| {
                rule.times -= 1;
                rule.fault
            });
            state.injected += u64::from(fault.is_some());
            fault
        };
        let hangs = || locked(&self.state).rules.iter().any(|rule| rule.fault == Fault::Hang);
        match injected {
            Some(Fault::Slow(time)) => thread::sleep(time),
            Some(Fault::Hang) => {
                while hangs() {
                    thread::sleep(Duration::from_millis(10));
                }
            }
            other => return other,
        }
        None
    }
}

/// Half of this many bytes, rounded up to whole pages; a transfer of at most one page stays whole.
fn half(bytes: usize) -> usize {
    if bytes <= 4096 { bytes } else { (bytes / 2).next_multiple_of(4096) }
}

impl Filesystem for FaultFs {
    fn lookup(&self, _: &Request, _: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let found = self.open_by_name(name, false).and_then(|inode| self.attributes(INodeNo(inode)));
        match found {
            Ok(attributes) => reply.entry(&TTL, &attributes, Generation(0)),
            Err(error) => reply.error(error.into()),
        }
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.attributes(inode) {
            Ok(attributes) => reply.attr(&TTL, &attributes),
            Err(error) => reply.error(error.into()),
        }
    }

    fn setattr(
        &self,
        _: &Request,
        inode: INodeNo,
        changes: SetAttr,
        _: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        let sized = match (changes.size, self.file(inode)) {
            (Some(size), Some((_, file))) => file.set_len(size),
            _ => Ok(()),
        };
        match sized.and_then(|()| self.attributes(inode)) {
            Ok(attributes) => reply.attr(&TTL, &attributes),
            Err(error) => reply.error(error.into()),
        }
    }

    fn create(
        &self,
        _: &Request,
        _: INodeNo,
        name: &OsStr,
        _: Mode,
        _: Mode,
        _: OpenFlags,
        _: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let made = self.open_by_name(name, true).and_then(|inode| self.attributes(INodeNo(inode)));
        match made {
            Ok(attributes) => {
                reply.created(&TTL, &attributes, Generation(0), FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
            }
            Err(error) => reply.error(error.into()),
        }
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn read(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let Some((nth, file)) = self.file(inode) else { return reply.error(Errno::EISDIR) };
        let mut bytes = vec![0; size as usize];
        match self.inject(nth, On::Read, offset, offset + u64::from(size)) {
            Some(Fault::Error(number)) => return reply.error(io::Error::from_raw_os_error(number).into()),
            Some(Fault::Short) => bytes.truncate(half(bytes.len())),
            _ => {}
        }
        match file.read_at(&mut bytes, offset) {
            Ok(got) => reply.data(&bytes[..got]),
            Err(error) => reply.error(error.into()),
        }
    }

    fn write(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        flags: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let Some((nth, file)) = self.file(inode) else { return reply.error(Errno::EISDIR) };
        let mut bytes = data;
        match self.inject(nth, On::Write, offset, offset + data.len() as u64) {
            Some(Fault::Error(number)) => return reply.error(io::Error::from_raw_os_error(number).into()),
            Some(Fault::Short) => bytes = &data[..half(data.len())],
            _ => {}
        }
        locked(&self.state).last_write[nth] = offset;
        let is_durable = flags.0 & libc::O_DSYNC != 0;
        let mut state = locked(&self.state);
        let is_cached = state.unflushed.is_some() && !is_durable;
        let written = if is_cached {
            state.write_cached(&file, bytes, offset)
        } else {
            file.write_all_at(bytes, offset)
        };
        drop(state);
        match written.and_then(|()| if is_durable { file.sync_data() } else { Ok(()) }) {
            Ok(()) => reply.written(bytes.len() as u32),
            Err(error) => reply.error(error.into()),
        }
    }

    fn fsync(&self, _: &Request, inode: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        let Some((nth, file)) = self.file(inode) else { return reply.ok() };
        if let Some(Fault::Error(number)) = self.inject(nth, On::Flush, 0, u64::MAX) {
            return reply.error(io::Error::from_raw_os_error(number).into());
        }
        if let Some(unflushed) = &mut locked(&self.state).unflushed {
            unflushed.retain(|write| !Arc::ptr_eq(&write.file, &file));
            return reply.ok();
        }
        match file.sync_data() {
            Ok(()) => reply.ok(),
            Err(error) => reply.error(error.into()),
        }
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn fallocate(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let Some((nth, file)) = self.file(inode) else { return reply.error(Errno::EISDIR) };
        if let Some(Fault::Error(number)) = self.inject(nth, On::Grow, 0, u64::MAX) {
            return reply.error(io::Error::from_raw_os_error(number).into());
        }
        if mode.intersects(FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_ZERO_RANGE) {
            let mut state = locked(&self.state);
            let number = number_of(&state.files[nth].0).unwrap_or_default();
            *state.punched_bytes.entry(number).or_default() += length;
            return match file.write_all_at(&vec![0; length as usize], offset) {
                Ok(()) => reply.ok(),
                Err(error) => reply.error(error.into()),
            };
        }
        let end = offset + length;
        let grown =
            file.metadata().and_then(|meta| if meta.len() < end { file.set_len(end) } else { Ok(()) });
        match grown {
            Ok(()) => reply.ok(),
            Err(error) => reply.error(error.into()),
        }
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        // The file system claims to have 64 GiB, all free. How much really fits, the real file
        // system decides.
        const BLOCKS: u64 = 16 << 20;
        reply.statfs(BLOCKS, BLOCKS, BLOCKS, 1 << 20, 1 << 20, 4096, 255, 4096);
    }

    fn readdir(&self, _: &Request, inode: INodeNo, _: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        if offset == 0 {
            let full = [".", ".."]
                .into_iter()
                .zip(1u64..)
                .any(|(name, at)| reply.add(inode, at, FileType::Directory, name));
            debug_assert!(!full, "two names fit");
        }
        reply.ok();
    }
}
