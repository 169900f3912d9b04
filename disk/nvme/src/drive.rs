//! One core's access to a drive: splits transfers into commands, makes writes durable as the drive
//! requires, and resubmits interrupted commands.

use std::{
    cell::Cell,
    io,
    os::fd::{AsRawFd, RawFd},
    rc::Rc,
    sync::Arc,
};

use stria_env::{Durability, disk::flush_failure, sync::Semaphore};
use stria_runtime::{Core, File, SlabBuf};

use crate::{
    Namespace, WriteCache,
    command::{self, Command, Failure, RANGE_BYTES},
    namespace::{Driver, RETRY_DELAY_NS, RETRY_NS_MAX},
    queue::{Operation, Queue, Transfer},
    ring,
};

/// Maximum number of commands that one core has in flight on one drive.
const QUEUE_DEPTH: u64 = 128;
/// The largest range of one deallocate command, in bytes.
const DEALLOCATE_BYTES_MAX: u64 = 1 << 30;

enum Device {
    Nvme(Arc<Namespace>),
    /// A block device with poll queues. Its flushes go through the core's main ring, because a
    /// polled ring does not accept them.
    PolledBlock {
        file: File,
        cache: WriteCache,
        transfer_bytes_max: u32,
    },
}

#[derive(Clone, Copy, Debug)]
enum Request {
    Read {
        offset: u64,
    },
    Write {
        offset: u64,
        fua: bool,
    },
    /// A write and a flush, which are resubmitted together. See [`WriteCache::Remote`].
    WriteThrough {
        offset: u64,
    },
    Flush,
    Deallocate,
}

type Outcome = (Result<(), Failure>, Option<SlabBuf>);

/// A drive on one core. Offsets and lengths are multiples of 4 KiB.
pub struct Drive {
    core: Core,
    device: Device,
    /// The queue for reads and writes.
    queue: Rc<Queue>,
    /// The queue for flushes and deallocations. With the kernel's driver it is never polled: these
    /// commands are slow, so the core can sleep meanwhile.
    control_queue: Rc<Queue>,
    queue_slots: Rc<Semaphore>,
    failures: Cell<u64>,
    /// Whether a flush has covered the writes that a killed process may have left in the cache.
    has_flushed: Cell<bool>,
}

impl Drive {
    /// Attaches this core to a namespace. Never blocks the core.
    ///
    /// # Errors
    /// If the namespace is not usable, or the core's queue cannot be created.
    pub async fn nvme(core: &Core, namespace: Arc<Namespace>) -> io::Result<Self> {
        namespace.check_format()?;
        let (queue, control_queue) = match &namespace.driver {
            Driver::Kernel(device) => {
                device.lock_shared()?;
                (ring::queue(core, namespace.is_polled())?, ring::queue(core, false)?)
            }
            Driver::Spdk(controller) => {
                let queue = controller.queue(core).await?;
                (queue.clone(), queue)
            }
        };
        Ok(Self { control_queue, ..Self::new(core, Device::Nvme(namespace), queue) })
    }

    /// Attaches this core to a block device that has poll queues and was opened with `O_DIRECT`.
    /// `has_durable_writes` selects `RWF_DSYNC` for durable writes, instead of a flush.
    ///
    /// # Errors
    /// If the kernel cannot create a polled ring.
    pub fn polled_block(
        core: &Core,
        file: File,
        transfer_bytes_max: u32,
        has_durable_writes: bool,
    ) -> io::Result<Self> {
        let cache = if has_durable_writes { WriteCache::Fua } else { WriteCache::FlushOnly };
        Ok(Self::new(core, Device::PolledBlock { file, cache, transfer_bytes_max }, ring::queue(core, true)?))
    }

    fn new(core: &Core, device: Device, queue: Rc<Queue>) -> Self {
        let queue_slots = Semaphore::new(QUEUE_DEPTH);
        Self {
            core: core.clone(),
            device,
            control_queue: queue.clone(),
            queue,
            queue_slots,
            failures: Cell::new(0),
            has_flushed: Cell::new(false),
        }
    }

    /// Returns the namespace; `None` for a block device.
    #[must_use]
    pub fn namespace(&self) -> Option<&Arc<Namespace>> {
        match &self.device {
            Device::Nvme(namespace) => Some(namespace),
            Device::PolledBlock { .. } => None,
        }
    }

    fn write_cache(&self) -> WriteCache {
        match &self.device {
            Device::Nvme(namespace) => namespace.write_cache(),
            Device::PolledBlock { cache, .. } => *cache,
        }
    }

    /// Fills `buf` from byte `offset` on.
    pub async fn read(&self, offset: u64, buf: SlabBuf) -> (io::Result<()>, SlabBuf) {
        buf.assert_mutable();
        let (result, buf) = self.run(Request::Read { offset }, Some(buf)).await;
        (result.map_err(Into::into), buf.expect("a request returns its buffer"))
    }

    /// Writes `buf` at byte `offset`. The error of a failed flush is marked with [`flush_failure`].
    pub async fn write(
        &self,
        offset: u64,
        buf: SlabBuf,
        durability: Durability,
    ) -> (io::Result<()>, SlabBuf) {
        let (cache, is_durable) = (self.write_cache(), durability == Durability::Durable);
        let request = match cache {
            WriteCache::Remote => Request::WriteThrough { offset },
            _ => Request::Write { offset, fua: is_durable && cache == WriteCache::Fua },
        };
        let (result, buf) = self.run(request, Some(buf)).await;
        let result = match result {
            Ok(()) if is_durable && cache == WriteCache::FlushOnly => {
                self.flush().await.map_err(flush_failure)
            }
            result => result.map_err(Into::into),
        };
        (result, buf.expect("a request returns its buffer"))
    }

    /// Makes all completed writes durable.
    ///
    /// # Errors
    /// If this flush fails, or an earlier one of any core has failed.
    pub async fn flush(&self) -> io::Result<()> {
        let namespace = match &self.device {
            Device::Nvme(namespace) => namespace,
            Device::PolledBlock { file, .. } => return file.fdatasync().await,
        };
        let result = match namespace.write_cache() {
            WriteCache::Absent => Ok(()),
            WriteCache::Remote if self.has_flushed.get() => Ok(()),
            _ => self.run(Request::Flush, None).await.0,
        };
        self.has_flushed.set(true);
        Ok(namespace.check_flush(result)?)
    }

    /// Whether [`Drive::deallocate`] has an effect.
    #[must_use]
    pub fn supports_deallocate(&self) -> bool {
        self.namespace().is_some_and(|namespace| namespace.controller().supports_deallocate)
    }

    /// Tells the drive that a range is unused. Its contents are unspecified afterwards.
    ///
    /// # Errors
    /// Device errors, or `OutOfMemory` if the core has no free I/O buffer.
    pub async fn deallocate(&self, offset: u64, bytes: u64) -> io::Result<()> {
        let Some(namespace) = self.namespace().filter(|_| self.supports_deallocate()) else { return Ok(()) };
        let (block_bytes, end) = (u64::from(namespace.info().block_bytes), offset + bytes);
        for start in (offset..end).step_by(DEALLOCATE_BYTES_MAX as usize) {
            let blocks = (end - start).min(DEALLOCATE_BYTES_MAX) / block_bytes;
            let mut buf = self.core.buf(RANGE_BYTES).ok_or(io::ErrorKind::OutOfMemory)?;
            buf.copy_from_slice(&command::range(start / block_bytes, blocks as u32));
            self.run(Request::Deallocate, Some(buf)).await.0?;
        }
        Ok(())
    }

    /// Runs a request, and resubmits it while it is interrupted.
    async fn run(&self, request: Request, mut buf: Option<SlabBuf>) -> Outcome {
        let mut deadline = None;
        loop {
            let result;
            (result, buf) = match request {
                Request::WriteThrough { offset } => self.write_through(offset, buf).await,
                _ => self.attempt(request, buf).await,
            };
            let Err(failure) = result else { return (result, buf) };
            if let Some(namespace) = self.namespace().filter(|_| failure == Failure::POWER_LOSS) {
                namespace.fail_flushes();
            }
            let now = self.core.now_ns();
            if failure != Failure::Interrupted || now >= *deadline.get_or_insert(now + RETRY_NS_MAX) {
                self.log_failure(request, failure);
                return (result, buf);
            }
            self.core.sleep(RETRY_DELAY_NS).await;
        }
    }

    async fn write_through(&self, offset: u64, buf: Option<SlabBuf>) -> Outcome {
        let generation = self.queue.generation();
        // The kernel reconnects without telling us. FUA covers that case on targets that honor it.
        let (written, buf) = self.attempt(Request::Write { offset, fua: true }, buf).await;
        let (Ok(()), Some(namespace)) = (written, self.namespace()) else { return (written, buf) };
        let flushed = match self.attempt(Request::Flush, None).await.0 {
            Err(Failure::Interrupted) => Err(Failure::Interrupted),
            Ok(()) if self.queue.generation() != generation => Err(Failure::Interrupted),
            flushed => namespace.check_flush(flushed),
        };
        (flushed, buf)
    }

    /// Submits a request once, as commands of the largest size that the drive accepts.
    async fn attempt(&self, request: Request, buf: Option<SlabBuf>) -> Outcome {
        let total = buf.as_ref().map_or(0, |buf| buf.len() as u32);
        let step = match &self.device {
            Device::Nvme(namespace) => namespace.transfer_bytes_max,
            Device::PolledBlock { transfer_bytes_max, .. } => *transfer_bytes_max,
        };
        let count = total.div_ceil(step).max(1);
        let transfers = (0..count).map(|nth| {
            let start = nth * step;
            let bytes = step.min(total - start);
            Transfer { operation: self.operation(request, start, bytes), start, bytes }
        });
        let slots = self.queue_slots.take(u64::from(count).min(QUEUE_DEPTH)).await;
        let is_control = matches!(request, Request::Flush | Request::Deallocate);
        let queue = if is_control { &self.control_queue } else { &self.queue };
        queue.execute(self.fd(), transfers, buf, slots).await
    }

    /// Builds the command for `bytes` bytes of a request, from byte `start` of its buffer on.
    fn operation(&self, request: Request, start: u32, bytes: u32) -> Operation {
        let start = u64::from(start);
        let Some(namespace) = self.namespace() else {
            return match request {
                Request::Read { offset } => Operation::BlockRead { offset: offset + start },
                Request::Write { offset, fua } => {
                    Operation::BlockWrite { offset: offset + start, dsync: fua }
                }
                _ => unreachable!("{request:?} is an NVMe request"),
            };
        };
        let (nsid, shift) = (namespace.nsid, namespace.info().block_bytes.trailing_zeros());
        Operation::Nvme(match request {
            Request::Read { offset } => Command::read(nsid, (offset + start) >> shift, bytes >> shift),
            Request::Write { offset, fua } => {
                Command::write(nsid, (offset + start) >> shift, bytes >> shift, fua)
            }
            Request::Flush => Command::flush(nsid),
            Request::Deallocate => Command::deallocate(nsid),
            Request::WriteThrough { .. } => unreachable!("it is submitted as a write and a flush"),
        })
    }

    fn fd(&self) -> RawFd {
        match &self.device {
            Device::PolledBlock { file, .. } => file.as_raw_fd(),
            Device::Nvme(namespace) => match &namespace.driver {
                Driver::Kernel(device) => device.fd(),
                Driver::Spdk(_) => -1,
            },
        }
    }

    /// Logs the NVMe status, which the errno does not carry. A dead drive fails every command, so
    /// only the first, second, fourth, eighth failure and so on are logged.
    fn log_failure(&self, request: Request, failure: Failure) {
        let failures = self.failures.get() + 1;
        self.failures.set(failures);
        if let Some(namespace) = self.namespace().filter(|_| failures.is_power_of_two()) {
            let device = namespace.path().display();
            tracing::warn!(%device, ?request, %failure, failures, "NVMe command failed");
        }
    }
}
