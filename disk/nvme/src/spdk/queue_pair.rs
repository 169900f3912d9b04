//! One core's queue pair on an SPDK controller.
//!
//! The queue pair is behind a lock, which the admin thread takes only to replace it after a
//! failure. The core never waits for that lock. When it finds that the generation has changed, the
//! commands of the old queue pair have been aborted, and it reports them as interrupted.

use std::{
    os::fd::RawFd,
    sync::{Arc, Mutex},
};

use slab::Slab;
use stria_runtime::SlabBuf;

use super::{
    dma::{DmaBuf, DmaMode, MappedChunks},
    handles::IoQueue,
    library::Api,
};
use crate::{
    command::Failure,
    queue::{CommandQueue, Completion, Operation, Tag, Transfer},
};

/// The state that a core shares with the admin thread.
pub(super) struct SharedQueue {
    /// The queue pair, or the failure that commands get while there is none.
    pub(super) queue: Result<IoQueue, Failure>,
    /// Incremented when the queue pair is destroyed.
    pub(super) generation: u64,
    /// Completions that SPDK has reported and the core has not processed: command id and status.
    pub(super) completed: Vec<(usize, u16)>,
}

impl SharedQueue {
    pub(super) fn new(pair: IoQueue) -> Arc<Mutex<Self>> {
        Arc::new(Mutex::new(Self { queue: Ok(pair), generation: 0, completed: Vec::new() }))
    }

    /// Destroys the queue pair, so that its commands are aborted and new ones get `failure`.
    pub(super) fn close(&mut self, failure: Failure) {
        self.queue = Err(failure);
        self.generation += 1;
        self.completed.clear();
    }
}

struct InFlight {
    tag: Tag,
    /// The bounce buffer, and where to copy its bytes to if the command is a read.
    bounce: Option<(DmaBuf, Option<*mut [u8]>)>,
}

pub(super) struct QueuePair {
    api: &'static Api,
    shared: Arc<Mutex<SharedQueue>>,
    /// The generation of the commands in flight.
    generation: u64,
    in_flight: Slab<InFlight>,
    dma: DmaMode,
    mapped: MappedChunks,
}

impl QueuePair {
    pub(super) fn new(api: &'static Api, shared: Arc<Mutex<SharedQueue>>, dma: DmaMode) -> Self {
        Self { api, shared, generation: 0, in_flight: Slab::new(), dma, mapped: MappedChunks::default() }
    }
}

impl CommandQueue for QueuePair {
    unsafe fn submit(
        &mut self,
        tag: Tag,
        _: RawFd,
        transfer: Transfer,
        buf: Option<&mut SlabBuf>,
    ) -> Result<(), Failure> {
        let Operation::Nvme(command) = transfer.operation else {
            unreachable!("SPDK takes only NVMe commands")
        };
        let shared = &mut *self.shared.try_lock().map_err(|_| Failure::Interrupted)?;
        let queue = shared.queue.as_mut().map_err(|failure| *failure)?;
        if shared.generation != self.generation {
            // The next poll retires the commands of the old queue pair.
            return Err(Failure::Interrupted);
        }
        let (mut data, mut bounce) = (std::ptr::null_mut(), None);
        if let Some(buf) = buf {
            data = buf.ptr().wrapping_add(transfer.start as usize);
            match self.dma {
                DmaMode::Socket => {}
                DmaMode::Iommu => self.mapped.ensure(self.api, buf)?,
                DmaMode::Bounce => {
                    let part = std::ptr::slice_from_raw_parts_mut(data, transfer.bytes as usize);
                    // SAFETY: the caller guarantees that the transfer is inside the buffer.
                    let copy = DmaBuf::copy_of(self.api, unsafe { &*part })?;
                    data = copy.ptr();
                    bounce = Some((copy, command.reads_from_drive().then_some(part)));
                }
            }
        }
        let entry = self.in_flight.vacant_entry();
        // SAFETY: the caller keeps the buffer, and `in_flight` the bounce buffer, until `poll`
        // reports the command.
        if !unsafe { queue.submit(entry.key(), command, data, transfer.bytes) } {
            // A broken connection is noticed only by polling.
            queue.poll(|id, status| shared.completed.push((id, status)));
            return Err(Failure::Interrupted);
        }
        entry.insert(InFlight { tag, bounce });
        Ok(())
    }

    fn poll(&mut self, completions: &mut Vec<Completion>) {
        let Ok(mut shared) = self.shared.try_lock() else { return };
        let SharedQueue { queue, generation, completed } = &mut *shared;
        if *generation != self.generation {
            self.generation = *generation;
            completions
                .extend(self.in_flight.drain().map(|command| (command.tag, Err(Failure::Interrupted))));
        }
        if let Ok(queue) = queue {
            queue.poll(|id, status| completed.push((id, status)));
        }
        for (id, status) in completed.drain(..) {
            let InFlight { tag, bounce } = self.in_flight.remove(id);
            if let Some((copy, Some(part))) = bounce {
                // SAFETY: both have the length of the transfer, and the request still owns `part`.
                unsafe { part.cast::<u8>().copy_from_nonoverlapping(copy.ptr(), part.len()) };
            }
            completions.push((tag, Failure::check_status(status)));
        }
    }

    fn generation(&self) -> u64 {
        self.generation
    }
}

impl Drop for QueuePair {
    fn drop(&mut self) {
        if !self.in_flight.is_empty() {
            // The controller is hung. It may still access the bounce buffers, and would not answer
            // the command that deletes the queue pair.
            std::mem::forget((std::mem::take(&mut self.in_flight), self.shared.clone()));
        }
    }
}
