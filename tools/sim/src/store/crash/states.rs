//! Enumerates the disk states that a power cut can leave, given a snapshot.
//!
//! With few unflushed writes, every subset is tried. Otherwise it tries all prefixes, all subsets
//! that omit one write, and random subsets. Each write is also torn at sector boundaries, while the
//! other writes all survive, are all lost, or survive up to that write. This module has no side
//! effects.

use std::rc::Rc;

use crate::world::{DiskImage, Loose, PAGE_BYTES, Page, Rng, SECTOR_BYTES, Snapshot};

/// If there are at most this many unflushed writes, every subset of them is tried.
const SUBSETS_WRITES_MAX: usize = 10;
/// If there are more than `SUBSETS_WRITES_MAX` unflushed writes, this many random subsets are
/// tried.
const SUBSETS_CHOSEN: u64 = 256;

/// The outcome of one unflushed write after a power cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    /// Nothing of the write is there.
    Lost,
    /// All of the write is there.
    Complete,
    /// Only the write's first sectors are there, as many as this number.
    First(usize),
    /// The write's first sectors are missing, as many as this number; all others are there.
    Last(usize),
    /// Each sector of the write is there or not, at random; the number is the seed.
    Scattered(u64),
}

impl WriteOutcome {
    fn keeps(self, sector: usize) -> bool {
        match self {
            Self::Lost => false,
            Self::Complete => true,
            Self::First(count) => sector < count,
            Self::Last(count) => sector >= count,
            Self::Scattered(seed) => Rng::new(seed ^ (sector as u64) << 32).chance(1, 2),
        }
    }
}

/// Calls `each` with every combination of outcomes to try for the unflushed writes `loose`. `tears`
/// is the number of random tears per write.
pub fn each_outcome(loose: &[Loose], tears: u64, seed: u64, mut each: impl FnMut(&[WriteOutcome])) {
    let count = loose.len();
    let mut outcomes = vec![WriteOutcome::Lost; count];
    if count <= SUBSETS_WRITES_MAX {
        for subset in 0..1u64 << count {
            for (nth, outcome) in outcomes.iter_mut().enumerate() {
                *outcome = if subset >> nth & 1 == 1 { WriteOutcome::Complete } else { WriteOutcome::Lost };
            }
            each(&outcomes);
        }
    } else {
        chosen_subsets(&mut outcomes, seed, &mut each);
    }
    let mut rng = Rng::new(seed);
    for torn in 0..count {
        let sectors = loose[torn].pages.len() * PAGE_BYTES / SECTOR_BYTES;
        let mut kinds = vec![
            WriteOutcome::First(1),
            WriteOutcome::First(sectors - 1),
            WriteOutcome::First(sectors / 2),
            WriteOutcome::Last(1),
        ];
        kinds.extend((0..tears).map(|_| WriteOutcome::Scattered(rng.bits())));
        // The other writes are all gone, or those before this one are there, or all are.
        for there in [0, torn, count] {
            outcomes[..there].fill(WriteOutcome::Complete);
            outcomes[there..].fill(WriteOutcome::Lost);
            for kind in &kinds {
                outcomes[torn] = *kind;
                each(&outcomes);
            }
        }
    }
}

fn chosen_subsets(outcomes: &mut [WriteOutcome], seed: u64, each: &mut impl FnMut(&[WriteOutcome])) {
    let mut rng = Rng::new(seed);
    for there in 0..=outcomes.len() {
        outcomes[..there].fill(WriteOutcome::Complete);
        outcomes[there..].fill(WriteOutcome::Lost);
        each(outcomes);
    }
    for lost in 0..outcomes.len() {
        outcomes.fill(WriteOutcome::Complete);
        outcomes[lost] = WriteOutcome::Lost;
        each(outcomes);
    }
    for _ in 0..SUBSETS_CHOSEN {
        for outcome in &mut *outcomes {
            *outcome = if rng.chance(1, 2) { WriteOutcome::Complete } else { WriteOutcome::Lost };
        }
        each(outcomes);
    }
}

/// The disk contents after a power cut, given the outcome of each unflushed write in the snapshot.
#[must_use]
pub fn left(snapshot: &Snapshot, outcomes: &[WriteOutcome]) -> Vec<DiskImage> {
    let mut disks = snapshot.disks.clone();
    for (write, outcome) in snapshot.loose.iter().zip(outcomes) {
        if *outcome == WriteOutcome::Lost {
            continue;
        }
        let pages = &mut disks[write.disk].pages;
        let end = write.first_page + write.pages.len();
        if pages.len() < end {
            pages.resize(end, None);
        }
        for (nth, page) in write.pages.iter().enumerate() {
            let slot = &mut pages[write.first_page + nth];
            *slot = Some(after(slot.as_ref(), page, nth, *outcome));
        }
    }
    disks
}

/// The contents of page `nth` of a write after the power cut. `old` is its previous contents.
fn after(old: Option<&Page>, new: &Page, nth: usize, outcome: WriteOutcome) -> Page {
    if outcome == WriteOutcome::Complete {
        return new.clone();
    }
    let mut page = old.map_or([0; PAGE_BYTES], |old| **old);
    for sector in 0..PAGE_BYTES / SECTOR_BYTES {
        if outcome.keeps(nth * PAGE_BYTES / SECTOR_BYTES + sector) {
            let bytes = sector * SECTOR_BYTES..(sector + 1) * SECTOR_BYTES;
            page[bytes.clone()].copy_from_slice(&new[bytes]);
        }
    }
    Rc::new(page)
}

/// Hash of a page's content at a place.
fn page_hash(disk: usize, number: usize, page: &Page) -> u64 {
    const K: u64 = 0x9e37_79b9_7f4a_7c15;
    let mut lanes = [disk as u64 + 1, number as u64 + 1, K, !K];
    for chunk in page.as_chunks::<32>().0 {
        for (lane, word) in lanes.iter_mut().zip(chunk.as_chunks().0) {
            let word = u64::from_le_bytes(*word);
            *lane = (lane.rotate_left(5) ^ word).wrapping_mul(K);
        }
    }
    lanes.into_iter().fold(0, |hash, lane| (hash ^ lane ^ lane >> 32).wrapping_mul(K))
}

/// Hashes the states that power cuts can leave of one snapshot. What is durable is hashed only
/// once.
pub struct Hasher {
    base: u64,
}

impl Hasher {
    /// Hashes what is durable in a snapshot.
    #[must_use]
    pub fn new(snapshot: &Snapshot) -> Self {
        let mut base = 0u64;
        for (disk, image) in snapshot.disks.iter().enumerate() {
            for (number, page) in image.pages.iter().enumerate() {
                base = base.wrapping_add(page.as_ref().map_or(0, |page| content(disk, number, page)));
            }
        }
        Self { base }
    }

    /// The hash of `disks`, which [`left`] built from this snapshot and these outcomes.
    #[must_use]
    pub fn hash(&self, snapshot: &Snapshot, outcomes: &[WriteOutcome], disks: &[DiskImage]) -> u64 {
        let mut touched: Vec<(usize, usize)> = Vec::new();
        for (write, outcome) in snapshot.loose.iter().zip(outcomes) {
            if *outcome != WriteOutcome::Lost {
                touched.extend((0..write.pages.len()).map(|nth| (write.disk, write.first_page + nth)));
            }
        }
        touched.sort_unstable();
        touched.dedup();
        touched.into_iter().fold(self.base, |hash, (disk, number)| {
            let of = |image: &DiskImage| {
                let page = image.pages.get(number).and_then(Option::as_ref);
                page.map_or(0, |page| content(disk, number, page))
            };
            hash.wrapping_sub(of(&snapshot.disks[disk])).wrapping_add(of(&disks[disk]))
        })
    }
}

/// The hash of a page; 0 for a page of zeros, as for one that was never written.
fn content(disk: usize, number: usize, page: &Page) -> u64 {
    if page.iter().all(|byte| *byte == 0) { 0 } else { page_hash(disk, number, page) }
}
