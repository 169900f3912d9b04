//! Which bodies, log segments and runs are being read, so that their space is not reused under a reader.
//!
//! Bodies in extents are pinned by identity: one slow reader holds one body. Inline bodies and blocks of runs are
//! read in one short I/O, so log segments and runs are protected by grace periods: their space is freed when every
//! read that began before has ended. Owned by one core.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
};

use stria_base::DataId;
use stria_env::sync::Notify;

use crate::row::Extent;

#[derive(Default)]
struct Pinned {
    readers: u32,
    /// Space of the body that no row names any more, to be freed when the last reader is gone.
    dropped: Vec<Extent>,
}

/// Bodies that must stay where they are, and how many [`MoveGuard`] values keep each there.
type Kept = Rc<RefCell<BTreeMap<DataId, u32>>>;

/// While this value lives, its body is not moved: a call is about to write a row that names the body's place.
pub struct MoveGuard {
    kept: Kept,
    id: DataId,
}

impl Drop for MoveGuard {
    fn drop(&mut self) {
        let mut kept = self.kept.borrow_mut();
        if let Some(count) = kept.get_mut(&self.id) {
            *count -= 1;
            if *count == 0 {
                kept.remove(&self.id);
            }
        }
    }
}

/// What the readers of one core keep from being moved or reused: bodies, log segments and runs.
#[derive(Default)]
pub struct Pins {
    kept: Kept,
    bodies: RefCell<BTreeMap<DataId, Pinned>>,
    /// Readers of inline bodies, which lie in log segments.
    pub log: ReadBarrier,
    /// Readers of blocks of runs.
    pub runs: ReadBarrier,
}

/// Counts short reads in progress, and lets others wait for the reads that began before.
#[derive(Default)]
pub struct ReadBarrier {
    phase: Cell<usize>,
    readers: [Cell<u32>; 2],
    reader_gone: Notify,
}

/// A short read in progress, which ends when this value is dropped.
pub struct ReadGuard<'g> {
    barrier: &'g ReadBarrier,
    phase: usize,
}

impl Pins {
    /// Keeps a body where it is until the returned value is dropped.
    pub fn keep(&self, id: DataId) -> MoveGuard {
        *self.kept.borrow_mut().entry(id).or_default() += 1;
        MoveGuard { kept: self.kept.clone(), id }
    }

    /// Whether a body may move: no call is about to write a row that names its place.
    pub fn may_move(&self, id: DataId) -> bool {
        !self.kept.borrow().contains_key(&id)
    }

    /// Counts one more reader of the body `id`.
    pub fn pin(&self, id: DataId) {
        self.bodies.borrow_mut().entry(id).or_default().readers += 1;
    }

    /// Notes that a reader of the body `id` has finished. Returns the space to free, if this was the last reader and no
    /// row names the body.
    pub fn unpin(&self, id: DataId) -> Vec<Extent> {
        let mut bodies = self.bodies.borrow_mut();
        let Some(pinned) = bodies.get_mut(&id) else { return Vec::new() };
        pinned.readers -= 1;
        if pinned.readers > 0 {
            return Vec::new();
        }
        bodies.remove(&id).map(|pinned| pinned.dropped).unwrap_or_default()
    }

    /// Notes that no row names `extents` of the body `id` any more. Returns the extents that may be freed now: none while it is
    /// read.
    pub fn drop_body(&self, id: DataId, extents: Vec<Extent>) -> Vec<Extent> {
        match self.bodies.borrow_mut().get_mut(&id) {
            Some(pinned) => {
                pinned.dropped.extend(extents);
                Vec::new()
            }
            None => extents,
        }
    }
}

impl ReadBarrier {
    /// Begins a short read, which ends when the returned value is dropped.
    pub fn begin(&self) -> ReadGuard<'_> {
        let phase = self.phase.get();
        self.readers[phase].set(self.readers[phase].get() + 1);
        ReadGuard { barrier: self, phase }
    }

    /// Waits until every read that began before this call has ended.
    pub async fn wait_for_readers(&self) {
        // A read belongs to the phase, one of two, in which it began. The phase changes twice: to wait for readers of the
        // current phase, and for those of the other one, which an earlier call may still be waiting for.
        for _ in 0..2 {
            let old = self.phase.get();
            self.phase.set(1 - old);
            loop {
                let gone = self.reader_gone.notified();
                if self.readers[old].get() == 0 {
                    break;
                }
                gone.await;
            }
        }
    }
}

impl Drop for ReadGuard<'_> {
    fn drop(&mut self) {
        let readers = &self.barrier.readers[self.phase];
        readers.set(readers.get() - 1);
        if readers.get() == 0 {
            self.barrier.reader_gone.notify_all();
        }
    }
}
