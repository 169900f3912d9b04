//! The device ring of a core: an io_uring for NVMe commands and polled block I/O.
//!
//! These cannot share the core's main ring. NVMe commands need entries of twice the size, and a
//! polled ring accepts no socket operations. All polled drives of a core share one ring, and so do
//! all drives that use interrupts, and all flushes.

use std::{
    cell::RefCell,
    io,
    os::fd::{AsRawFd, BorrowedFd, RawFd},
    rc::{Rc, Weak},
};

use io_uring::{IoUring, cqueue, opcode, squeue, types};
use stria_runtime::{CHUNK_BYTES, Core, SlabBuf};

use crate::{
    NvmeError,
    command::Failure,
    kernel,
    queue::{CommandQueue, Completion, Operation, Queue, Tag, Transfer},
};

const SQ_ENTRIES: u32 = 256;
/// Enough for 32 drives at full queue depth. Beyond that the kernel buffers the completions.
const CQ_ENTRIES: u32 = 4096;
/// Size of each registered buffer. Linux 6.1 rejects an NVMe command if its registered buffer has
/// more pages than one command may have, so the chunks of I/O memory are registered in slices.
pub(crate) const SLICE_BYTES: usize = 256 << 10;
/// Marks an entry that uses a registered buffer. The high half of `user_data` is the tag, and the
/// remaining bits are the byte count that a block transfer must return.
const USES_REGISTERED: u64 = 1 << 31;
/// `IORING_ENTER_GETEVENTS` of linux/io_uring.h.
const ENTER_GETEVENTS: u32 = 1;

thread_local! {
    /// This core's queue for drives with interrupts, and its queue for polled drives.
    static QUEUES: RefCell<[Weak<Queue>; 2]> = const { RefCell::new([Weak::new(), Weak::new()]) };
}

/// Returns this core's queue on its device ring, and creates both on first use.
pub(crate) fn queue(core: &Core, is_polled: bool) -> io::Result<Rc<Queue>> {
    if let Some(queue) = QUEUES.with_borrow(|queues| queues[usize::from(is_polled)].upgrade()) {
        return Ok(queue);
    }
    let ring = DeviceRing::new(core, is_polled).map_err(NvmeError::Ring)?;
    // SAFETY: the ring keeps its descriptor open while it is borrowed here.
    let fd = unsafe { BorrowedFd::borrow_raw(ring.ring.as_raw_fd()) };
    let interrupts = (!is_polled).then(|| fd.try_clone_to_owned()).transpose()?;
    let queue = Queue::start(core, Box::new(ring), interrupts);
    QUEUES.with_borrow_mut(|queues| queues[usize::from(is_polled)] = Rc::downgrade(&queue));
    Ok(queue)
}

/// Checks that the kernel can create a device ring.
pub(crate) fn probe() -> Result<(), NvmeError> {
    IoUring::<squeue::Entry128, cqueue::Entry32>::builder().build(1).map(drop).map_err(NvmeError::Ring)
}

struct DeviceRing {
    ring: IoUring<squeue::Entry128, cqueue::Entry32>,
    core: Core,
    is_polled: bool,
    /// Whether this ring has registered the same memory as the core's main ring.
    has_registered_buffers: bool,
}

impl DeviceRing {
    fn new(core: &Core, is_polled: bool) -> io::Result<Self> {
        let mut builder = IoUring::builder();
        builder.dontfork().setup_cqsize(CQ_ENTRIES);
        if is_polled {
            builder.setup_iopoll();
        }
        let ring = builder.build(SQ_ENTRIES)?;
        let slice = |base| libc::iovec { iov_base: base, iov_len: SLICE_BYTES };
        let slices = |chunk: libc::iovec| {
            (0..chunk.iov_len).step_by(SLICE_BYTES).map(move |at| slice(chunk.iov_base.wrapping_byte_add(at)))
        };
        let memory: Vec<_> = core.registered_memory().into_iter().flat_map(slices).collect();
        // SAFETY: the ring refers to a registered buffer only in commands whose request owns a
        // part of it, and that part keeps the whole I/O memory mapped.
        let registered = !memory.is_empty() && unsafe { ring.submitter().register_buffers(&memory) }.is_ok();
        Ok(Self { ring, core: core.clone(), is_polled, has_registered_buffers: registered })
    }

    /// Returns the index of the registered buffer that contains the transfer.
    fn registered_index(&self, buf: &SlabBuf, transfer: Transfer) -> Option<u16> {
        let chunk = self.core.registered_index(buf).filter(|_| self.has_registered_buffers)?;
        let start = usize::from(chunk) * CHUNK_BYTES
            + (buf.ptr().addr() - buf.chunk().addr())
            + transfer.start as usize;
        (start % SLICE_BYTES + transfer.bytes as usize <= SLICE_BYTES).then_some((start / SLICE_BYTES) as u16)
    }

    /// Submits the queued entries. On a polled ring, this also polls the drives once. After an
    /// error the entries stay queued for the next call.
    fn enter(&mut self) {
        let (queued, has_overflow) = {
            let queue = self.ring.submission();
            (queue.len() as u32, queue.cq_overflow())
        };
        if queued > 0 || has_overflow || self.is_polled {
            // SAFETY: the call has no argument, and requests own the memory of the queued entries.
            let _ =
                unsafe { self.ring.submitter().enter::<libc::sigset_t>(queued, 0, ENTER_GETEVENTS, None) };
        }
    }
}

impl CommandQueue for DeviceRing {
    unsafe fn submit(
        &mut self,
        tag: Tag,
        fd: RawFd,
        transfer: Transfer,
        buf: Option<&mut SlabBuf>,
    ) -> Result<(), Failure> {
        let index = buf.as_deref().and_then(|buf| self.registered_index(buf, transfer));
        let data = buf.map_or(std::ptr::null_mut(), |buf| buf.ptr().wrapping_add(transfer.start as usize));
        let expected = if matches!(transfer.operation, Operation::Nvme(_)) { 0 } else { transfer.bytes };
        let flag = if index.is_some() { USES_REGISTERED } else { 0 };
        let entry = entry(types::Fd(fd), transfer, data, index);
        let entry = entry.user_data(u64::from(tag) << 32 | flag | u64::from(expected));
        if self.ring.submission().is_full() {
            self.enter();
        }
        // SAFETY: the caller keeps the memory until the completion.
        unsafe { self.ring.submission().push(&entry) }.map_err(|_| Failure::Interrupted)
    }

    fn poll(&mut self, completions: &mut Vec<Completion>) {
        self.enter();
        completions.extend(self.ring.completion().map(|entry| {
            let (tag, expected) =
                ((entry.user_data() >> 32) as Tag, (entry.user_data() & !USES_REGISTERED) as u32);
            let result = match entry.result() {
                // This kernel or drive cannot use the registered buffers. Resubmit without them.
                result if result == -libc::EINVAL && entry.user_data() & USES_REGISTERED != 0 => {
                    if std::mem::take(&mut self.has_registered_buffers) {
                        tracing::warn!(
                            "the kernel rejects registered buffers for NVMe commands; continuing without them"
                        );
                    }
                    Err(Failure::Interrupted)
                }
                result if expected == 0 || result < 0 => Failure::check_result(result),
                bytes if bytes as u32 == expected => Ok(()),
                // A block device transfers less only at its end.
                _ => Err(Failure::Os(libc::EIO)),
            };
            (tag, result)
        }));
    }
}

/// Builds the entry for a transfer. `index` is the registered buffer that contains `data`.
fn entry(fd: types::Fd, transfer: Transfer, data: *mut u8, index: Option<u16>) -> squeue::Entry128 {
    let bytes = transfer.bytes;
    match transfer.operation {
        Operation::Nvme(command) => opcode::UringCmd80::new(fd, kernel::URING_CMD_IO)
            .cmd(kernel::encode(command, data, bytes))
            .buf_index(index)
            .build(),
        Operation::BlockRead { offset } => match index {
            Some(index) => opcode::ReadFixed::new(fd, data, bytes, index).offset(offset).build().into(),
            None => opcode::Read::new(fd, data, bytes).offset(offset).build().into(),
        },
        Operation::BlockWrite { offset, dsync } => {
            let flags = if dsync { libc::RWF_DSYNC } else { 0 };
            let entry = match index {
                Some(index) => {
                    opcode::WriteFixed::new(fd, data, bytes, index).offset(offset).rw_flags(flags).build()
                }
                None => opcode::Write::new(fd, data, bytes).offset(offset).rw_flags(flags).build(),
            };
            entry.into()
        }
    }
}
