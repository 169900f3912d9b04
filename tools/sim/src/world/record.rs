//! Takes snapshots of the disks at the moments that matter, from which every state that a power
//! cut can leave is made.
//!
//! Invariant: a snapshot is taken just before a write or a flush makes something durable. Since the
//! snapshot before, unflushed writes have only become more, so the states of the new snapshot
//! include those of every moment in between. Runs on the simulator's thread.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
};

use super::disk::{MediaRef, Page};

/// A write that was not flushed, so that a power cut may lose it.
#[derive(Clone)]
pub struct Loose {
    /// Index of the disk to which the write goes.
    pub disk: usize,
    /// Number of the first page that is written.
    pub first_page: usize,
    /// The new content of the pages that are written.
    pub pages: Vec<Page>,
}

/// The durable contents of one disk.
#[derive(Clone, Default)]
pub struct DiskImage {
    /// Pages by number; `None` reads as zeros.
    pub pages: Vec<Option<Page>>,
    /// Length of the disk, in bytes.
    pub len_bytes: u64,
}

/// All disks at one instant.
#[derive(Clone)]
pub struct Snapshot {
    /// The expected state at that time, as passed to [`Recorder::set_mark`].
    pub mark: (usize, usize),
    /// The contents of each disk that are certain to survive a power cut.
    pub disks: Vec<DiskImage>,
    /// Unflushed writes, of which a power cut may leave any part, in the order in which they were
    /// issued.
    pub loose: Vec<Loose>,
}

/// Takes snapshots of a group of disks.
#[derive(Default)]
pub struct Recorder {
    media: RefCell<Vec<MediaRef>>,
    mark: Cell<(usize, usize)>,
    is_on: Cell<bool>,
    snapshots: RefCell<Vec<Snapshot>>,
}

impl Recorder {
    /// A recorder that is switched off.
    #[must_use]
    pub fn new() -> Rc<Self> {
        Rc::default()
    }

    pub(super) fn add(&self, media: MediaRef) {
        self.media.borrow_mut().push(media);
    }

    /// Notes what is promised from now on.
    pub fn set_mark(&self, mark: (usize, usize)) {
        self.mark.set(mark);
    }

    /// Switches the recorder on or off. Snapshots that it has are kept.
    pub fn switch(&self, on: bool) {
        self.is_on.set(on);
    }

    /// Takes a snapshot, if the recorder is switched on.
    pub fn snap(&self) {
        if !self.is_on.get() {
            return;
        }
        let (mut disks, mut loose) = (Vec::new(), Vec::new());
        for (disk, media) in self.media.borrow().iter().enumerate() {
            let (image, unflushed) = media.state();
            disks.push(image);
            loose.extend(unflushed.map(|(first_page, pages)| Loose { disk, first_page, pages }));
        }
        self.snapshots.borrow_mut().push(Snapshot { mark: self.mark.get(), disks, loose });
    }

    /// The snapshots since the last call.
    #[must_use]
    pub fn take(&self) -> Vec<Snapshot> {
        self.snapshots.take()
    }
}
