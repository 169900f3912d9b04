//! The 65,536 *copysets* of a topology: the drives that placement chooses for each 16-bit seed.
//!
//! PG `n` and all coded bodies whose ids end in `n` use the first drives of copyset `n`. Bounding
//! their number makes it unlikely that a few simultaneous failures all hit the same body (Cidon et
//! al., 2013). It also lets a host remember every result.

use std::sync::{
    OnceLock,
    atomic::{AtomicU16, Ordering},
};

use stria_base::DataId;

use super::DriveSet;
use crate::{DriveId, FRAGMENTS_MAX};

/// The bits of a body's id that say how it is placed. Stored form: docs/internals/format/rows.md.
const MARKER_MASK: u128 = 0xffff_ffff << 32;
/// The value of those bits for a body that is placed on a copyset.
const COPYSET_MARKER: u128 = 0x4353_3136 << 32;
const PAGES: usize = 64;
const COPYSETS_PER_PAGE: usize = (1 << u16::BITS) / PAGES;

/// Turns a random id into that of a new coded body, which is placed on a copyset.
#[must_use]
pub fn coded_body_id(random: DataId) -> DataId {
    DataId((random.0 & !MARKER_MASK) | COPYSET_MARKER)
}

/// Returns the number of a body's copyset, or `None` if its whole id is the seed.
///
/// The number is in the lowest bits because surveys go through the bodies in the order of their
/// ids. Consecutive repairs would otherwise all use the same drives.
pub(super) fn copyset_of(body: DataId) -> Option<u16> {
    (body.0 & MARKER_MASK == COPYSET_MARKER).then_some(body.0 as u16)
}

/// The copysets that have been computed so far, in at most 4 MiB. All threads share it.
///
/// A slot holds a drive id, or 0 until that is known. The `n`th drive of a copyset does not depend
/// on how many are chosen, so threads that race write the same values and need no ordering.
pub(super) struct CopysetCache {
    /// The number of slots of each copyset.
    width: usize,
    pages: [OnceLock<Box<[AtomicU16]>>; PAGES],
}

impl CopysetCache {
    /// Creates an empty cache for a topology with this many eligible `drives`.
    pub(super) fn new(drives: usize) -> Self {
        Self { width: drives.min(FRAGMENTS_MAX), pages: [const { OnceLock::new() }; PAGES] }
    }

    /// Returns the first `count` drives of a copyset, and calls `choose` unless they are known.
    pub(super) fn get(&self, copyset: u16, count: usize, choose: impl FnOnce() -> Vec<DriveId>) -> DriveSet {
        let slots = &self.slots(copyset.into())[..count.min(self.width)];
        let known: DriveSet = slots.iter().map(|slot| DriveId(slot.load(Ordering::Relaxed))).collect();
        if !known.contains(&DriveId(0)) {
            return known;
        }
        let chosen = choose();
        for (slot, drive) in slots.iter().zip(&chosen) {
            slot.store(drive.0, Ordering::Relaxed);
        }
        chosen.into_iter().collect()
    }

    fn slots(&self, copyset: usize) -> &[AtomicU16] {
        let page = &self.pages[copyset / COPYSETS_PER_PAGE];
        let slots = page.get().unwrap_or_else(|| {
            // The page is allocated first, so that no other core waits for that.
            let empty = (0..COPYSETS_PER_PAGE * self.width).map(|_| AtomicU16::new(0)).collect();
            page.get_or_init(|| empty)
        });
        &slots[copyset % COPYSETS_PER_PAGE * self.width..][..self.width]
    }
}
