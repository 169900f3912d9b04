//! Keeps immutable bodies in an in-memory file, from which sockets send them without copying.
//!
//! After `sendfile` returns, the socket refers to the file's pages until the peer has acknowledged
//! them, and nothing reports when that is. Invariant: a page is never written after its body was
//! created. Freeing a body punches a hole into the file, which detaches the pages and leaves their
//! contents to the sockets. The next body in that slot gets new pages.
//!
//! Each core adds bodies to a file of its own, because the kernel locks a file to punch a hole. Any
//! core may send a body, and any thread may drop it.

use std::{
    cell::Cell,
    io,
    os::fd::{FromRawFd, OwnedFd, RawFd},
    sync::{
        Arc,
        atomic::{AtomicI32, AtomicUsize, Ordering::SeqCst},
        mpsc,
    },
};

use bytes::{Buf, Bytes};

use crate::{core::Core, mapping::Mapping};

/// Shorter bodies are copied into the socket, which costs less than the additional system calls.
const BODY_BYTES_MIN: usize = 128 << 10;
/// Most bytes that one call sends, so that a task's poll stays short.
const CALL_BYTES_MAX: usize = 512 << 10;
/// The space of one body in the file. It is the size of a huge page, because the kernel zeroes a
/// page in place if a hole covers only a part of it.
const SLOT_BYTES: usize = 2 << 20;
/// The page size for which [`SLOT_BYTES`] is the size of a huge page.
const PAGE_BYTES: libc::c_long = 4096;
/// The number of slots if the address space has no room for the configured number.
const FALLBACK_SLOTS: usize = 8192;

/// The files of all cores, in which a sender looks up the address of a body.
static FILES: [FileRegistration; 1024] = [const { FileRegistration::unused() }; 1024];
/// The entries of [`FILES`] from this one on have never been used.
static FILES_USED: AtomicUsize = AtomicUsize::new(0);

/// The descriptor and the addresses of a file, for as long as it is mapped.
struct FileRegistration {
    /// Negative while the entry is unused.
    fd: AtomicI32,
    /// Set last and cleared first; 0 while the other fields are not valid.
    start: AtomicUsize,
    bytes: AtomicUsize,
}

impl FileRegistration {
    const fn unused() -> Self {
        Self { fd: AtomicI32::new(-1), start: AtomicUsize::new(0), bytes: AtomicUsize::new(0) }
    }

    fn add(fd: RawFd, start: usize, bytes: usize) -> Option<&'static Self> {
        let index = FILES.iter().position(|file| file.fd.compare_exchange(-1, fd, SeqCst, SeqCst).is_ok())?;
        FILES_USED.fetch_max(index + 1, SeqCst);
        FILES[index].bytes.store(bytes, SeqCst);
        FILES[index].start.store(start, SeqCst);
        Some(&FILES[index])
    }
}

struct MappedFile {
    _fd: OwnedFd,
    map: Mapping,
    slots: usize,
    registration: &'static FileRegistration,
    freed: mpsc::Sender<usize>,
}

impl Drop for MappedFile {
    fn drop(&mut self) {
        self.registration.start.store(0, SeqCst);
        self.registration.fd.store(-1, SeqCst);
    }
}

impl MappedFile {
    fn address(&self, slot: usize) -> *mut u8 {
        assert!(slot < self.slots, "slot {slot}");
        // SAFETY: the mapping covers all slots.
        unsafe { self.map.ptr().as_ptr().add(slot * SLOT_BYTES) }
    }
}

/// The owner of one slot's pages.
struct Body {
    file: Arc<MappedFile>,
    slot: usize,
    bytes: usize,
}

impl AsRef<[u8]> for Body {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: the range is inside this value's slot, which is not written while it is shared.
        unsafe { std::slice::from_raw_parts(self.file.address(self.slot), self.bytes) }
    }
}

impl Drop for Body {
    fn drop(&mut self) {
        // SAFETY: the range is this value's slot, and no reference to it remains.
        let rc = unsafe { libc::madvise(self.file.address(self.slot).cast(), SLOT_BYTES, libc::MADV_REMOVE) };
        // A slot that has kept its pages must not be reused. The send fails if the core has ended.
        if rc == 0 {
            let _ = self.file.freed.send(self.slot);
        }
    }
}

/// One core's file of bodies.
pub(crate) struct SendFile {
    file: Arc<MappedFile>,
    freed: mpsc::Receiver<usize>,
    /// The slots from this one on have never been used.
    unused_from: Cell<usize>,
}

impl SendFile {
    fn create(slots: usize) -> io::Result<Self> {
        // SAFETY: the call takes no pointers.
        if unsafe { libc::sysconf(libc::_SC_PAGESIZE) } != PAGE_BYTES || has_file_size_limit() {
            return Err(io::ErrorKind::Unsupported.into());
        }
        // SAFETY: the name ends in a zero byte.
        let fd = unsafe { libc::memfd_create(c"stria-cache".as_ptr(), libc::MFD_CLOEXEC) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the descriptor is open and has no other owner.
        let file = unsafe { std::fs::File::from_raw_fd(fd) };
        file.set_len((slots * SLOT_BYTES) as u64)?;
        let map = Mapping::of_file(fd, slots * SLOT_BYTES)?;
        // A huge page would hold memory that the body does not need, and a core dump would allocate
        // every slot.
        for advice in [libc::MADV_NOHUGEPAGE, libc::MADV_DONTDUMP] {
            // SAFETY: the range is the mapping, and the advice changes no contents.
            unsafe { libc::madvise(map.ptr().as_ptr().cast(), slots * SLOT_BYTES, advice) };
        }
        let (sender, freed) = mpsc::channel();
        let registration = FileRegistration::add(fd, map.ptr().addr().get(), slots * SLOT_BYTES)
            .ok_or(io::ErrorKind::OutOfMemory)?;
        let file = Arc::new(MappedFile { _fd: file.into(), map, slots, registration, freed: sender });
        Ok(Self { file, freed, unused_from: Cell::new(0) })
    }

    fn insert(&self, pieces: &[&[u8]]) -> Option<Bytes> {
        let bytes = length_of(pieces);
        assert!(bytes <= SLOT_BYTES);
        let unused = self.unused_from.get();
        let slot = match self.freed.try_recv() {
            Ok(slot) => slot,
            Err(_) if unused < self.file.slots => self.unused_from.replace(unused + 1),
            Err(_) => return None,
        };
        let (body, address) = (Body { file: self.file.clone(), slot, bytes }, self.file.address(slot));
        // Allocate the pages first, because a page fault that finds no memory would raise SIGBUS.
        // SAFETY: the range is inside the slot, which `body` owns.
        if unsafe { libc::madvise(address.cast(), bytes, libc::MADV_POPULATE_WRITE) } < 0 {
            return None;
        }
        let mut offset = 0;
        for piece in pieces {
            // SAFETY: all pieces fit into the slot, and nothing refers to its new pages yet.
            unsafe { std::ptr::copy_nonoverlapping(piece.as_ptr(), address.add(offset), piece.len()) };
            offset += piece.len();
        }
        Some(Bytes::from_owner(body))
    }
}

/// The file that contains a body. The body keeps the descriptor open.
#[derive(Clone, Copy)]
pub(crate) struct BodyFile {
    fd: RawFd,
    /// The address at which the file is mapped.
    start: usize,
}

impl BodyFile {
    /// Returns the file of any core that contains `body`; `None` if it is better copied, or in
    /// other memory.
    #[inline]
    pub(crate) fn of(body: &[u8]) -> Option<Self> {
        if body.len() < BODY_BYTES_MIN {
            return None;
        }
        FILES[..FILES_USED.load(SeqCst)].iter().find_map(|file| {
            let start = file.start.load(SeqCst);
            let offset = body.as_ptr().addr().checked_sub(start)?;
            // The second load rejects the length of a file that has just taken over the entry.
            let is_inside =
                start != 0 && offset < file.bytes.load(SeqCst) && file.start.load(SeqCst) == start;
            is_inside.then(|| Self { fd: file.fd.load(SeqCst), start })
        })
    }

    /// Sends `head` and the start of `body`, which is in this file, as far as the non-blocking
    /// `socket` takes them. Advances both past the bytes sent. Returns false if the socket is full
    /// or a call failed.
    pub(crate) fn send(self, socket: RawFd, head: &mut Bytes, body: &mut Bytes) -> bool {
        let mut offset = (body.as_ptr().addr() - self.start) as libc::off_t;
        if !head.is_empty() {
            let flags = libc::MSG_NOSIGNAL | libc::MSG_MORE;
            // SAFETY: the kernel reads the bytes of `head`, which live for the call.
            let sent = unsafe { libc::send(socket, head.as_ptr().cast(), head.len(), flags) };
            head.advance(sent.max(0) as usize);
            if !head.is_empty() {
                return false;
            }
        }
        let wanted = body.len().min(CALL_BYTES_MAX);
        // SAFETY: the only pointer is to `offset`, which lives for the call.
        let sent = unsafe { libc::sendfile(socket, self.fd, &raw mut offset, wanted) };
        body.advance(sent.max(0) as usize);
        sent == wanted as isize
    }
}

fn length_of(pieces: &[&[u8]]) -> usize {
    pieces.iter().map(|piece| piece.len()).sum()
}

/// Whether the process has a limit on the size of files, which it would be killed for exceeding.
fn has_file_size_limit() -> bool {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: the kernel writes one `rlimit`. After an error the limit stays 0.
    unsafe { libc::getrlimit(libc::RLIMIT_FSIZE, &raw mut limit) };
    limit.rlim_cur != libc::RLIM_INFINITY
}

impl Core {
    /// Joins `pieces` in memory from which any core's sockets send without a further copy.
    /// Returns `None` if they have less than 128 KiB or more than 2 MiB, or if the kernel does
    /// not provide the memory. The first use opens one descriptor.
    ///
    /// The process must ignore SIGPIPE, as Rust programs do by default.
    #[must_use]
    pub fn copy_for_sending(&self, pieces: &[&[u8]]) -> Option<Bytes> {
        if !(BODY_BYTES_MIN..=SLOT_BYTES).contains(&length_of(pieces)) {
            return None;
        }
        let slots = self.0.config.send_file_slots as usize;
        let create = || SendFile::create(slots).or_else(|_| SendFile::create(FALLBACK_SLOTS)).ok();
        self.0.send_file.get_or_init(create).as_ref()?.insert(pieces)
    }
}
