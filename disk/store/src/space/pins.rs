//! Prevents space from being reused while it is being read.
//!
//! Bodies in extents are pinned by id, so a slow reader holds only one body. Inline bodies and run
//! blocks are read in one short I/O, so log segments and runs use a cheaper read barrier, as in
//! RCU: their space is freed once all reads that started earlier have finished. Owned by one shard.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    sync::Arc,
};

use stria_base::DataId;
use stria_env::sync::Notify;

use crate::row::{Extent, ExtentBody};

#[derive(Default)]
struct Pinned {
    readers: u32,
    /// Extents of the body that are no longer referenced. They are freed when the last reader
    /// finishes.
    dropped: Vec<Extent>,
    /// The location and checksums of the body, saved when its row was replaced or deleted. Readers
    /// can no longer find them in the index.
    retained: Option<Arc<ExtentBody>>,
}

/// The bodies that must not be moved, with the number of [`MoveGuard`]s for each.
type Kept = Rc<RefCell<BTreeMap<DataId, u32>>>;

/// Prevents defragmentation from moving a body, because an operation is about to write a row that
/// references its current extents.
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

/// The bodies, log segments and runs of one shard that must not be moved or reused.
#[derive(Default)]
pub struct Pins {
    kept: Kept,
    bodies: RefCell<BTreeMap<DataId, Pinned>>,
    /// Readers of inline bodies, which are in log segments.
    pub log: ReadBarrier,
    /// Readers of blocks of runs.
    pub runs: ReadBarrier,
}

/// Counts short reads in progress, so that a task can wait for all reads that started earlier.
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

    /// Whether a body may be moved, which requires that it has no [`MoveGuard`].
    pub fn may_move(&self, id: DataId) -> bool {
        !self.kept.borrow().contains_key(&id)
    }

    /// Whether the body `id` has readers.
    pub fn is_pinned(&self, id: DataId) -> bool {
        self.bodies.borrow().contains_key(&id)
    }

    /// Counts one more reader of the body `id`.
    pub fn pin(&self, id: DataId) {
        self.bodies.borrow_mut().entry(id).or_default().readers += 1;
    }

    /// Records that a reader of the body `id` has finished. Returns the space to free, if this was
    /// the last reader and no row references the body.
    pub fn unpin(&self, id: DataId) -> Vec<Extent> {
        let mut bodies = self.bodies.borrow_mut();
        let Some(pinned) = bodies.get_mut(&id) else { return Vec::new() };
        pinned.readers -= 1;
        if pinned.readers > 0 {
            return Vec::new();
        }
        bodies.remove(&id).map(|pinned| pinned.dropped).unwrap_or_default()
    }

    /// Remembers the location of `body` for its readers, if any, because its row is being replaced.
    pub fn retain(&self, body: &Arc<ExtentBody>) {
        if let Some(pinned) = self.bodies.borrow_mut().get_mut(&body.id) {
            pinned.retained = Some(body.clone());
        }
    }

    /// Returns the location that [`Self::retain`] has remembered, while the body is still pinned.
    pub fn retained(&self, id: DataId) -> Option<Arc<ExtentBody>> {
        self.bodies.borrow().get(&id)?.retained.clone()
    }

    /// Records that `extents` of body `id` are no longer referenced. Returns the extents that can
    /// be freed now, which is none while the body is pinned.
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
        // Each read belongs to the phase (0 or 1) in which it started. Flip the phase twice: once
        // to drain the current phase, and once to drain the other, which an earlier call may still
        // be waiting for.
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
