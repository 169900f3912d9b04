//! The content of a simulated disk: what is durable, and the writes that are not yet.
//!
//! Invariant: writes count in the order in which they were begun, except for those of the same
//! place that are in flight at the same time: which of them is last is random, as on a real disk.

use std::rc::Rc;

use stria_env::disk::BLOCK_BYTES;

use super::{
    disk::{Faults, PAGE_BYTES, Page, SECTOR_BYTES, Target},
    rng::Rng,
};

/// A write that is not durable yet.
pub struct Unflushed {
    pub number: u64,
    pub offset: u64,
    pub pages: Vec<Page>,
    pub is_complete: bool,
    /// A failed flush has given this write up: it can be read while the process lives, but never
    /// gets to the disk.
    pub is_given_up: bool,
}

/// The content of a disk, and what goes wrong on it.
pub struct Media {
    /// The durable contents, by page number. `None` and pages past the end read as zeros.
    pub pages: Vec<Option<Page>>,
    pub unflushed: Vec<Unflushed>,
    pub next_number: u64,
    pub len_bytes: u64,
    pub len_bytes_max: u64,
    pub faults: Faults,
    /// Writes that touch this range fail.
    pub broken: (u64, u64),
    /// Whether every write fails for lack of space beneath the volume.
    pub lacks_space: bool,
    pub target: Option<Target>,
    pub writes: u64,
    pub header_writes: u64,
    pub superblock_writes: u64,
    pub flushes: u64,
    pub failed_flushes: u64,
    /// How long a discard takes, in nanoseconds; `None` if the disk does not support discards.
    pub discard_ns: Option<u64>,
    /// How long preparing a range takes, in nanoseconds; `None` if that has no effect.
    pub prepare_ns: Option<u64>,
    /// The holes of a file, as start and length in bytes; `None` if the volume cannot have any.
    pub holes: Option<std::collections::BTreeMap<u64, u64>>,
}

impl Media {
    pub fn put(&mut self, offset: u64, pages: &[Page]) {
        let first = page_of(offset);
        self.reach(first + pages.len());
        for (slot, page) in self.pages[first..].iter_mut().zip(pages) {
            *slot = Some(page.clone());
        }
    }

    /// Replaces a range with garbage, durably: the worst that a discard can do.
    pub fn discard(&mut self, offset: u64, bytes: u64) {
        let page = Rc::new([0xdd; PAGE_BYTES]);
        let garbage = vec![page; page_of(bytes)];
        self.put_durable(self.next_number, offset, &garbage);
    }

    pub fn hole_bytes(&self) -> u64 {
        self.holes.iter().flat_map(|holes| holes.values()).sum()
    }

    /// Whether a range overlaps a hole.
    pub fn has_hole(&self, offset: u64, bytes: u64) -> bool {
        let before = self.holes.as_ref().and_then(|holes| holes.range(..offset + bytes).next_back());
        before.is_some_and(|(start, length)| offset < start + length)
    }

    fn reach(&mut self, pages: usize) {
        if self.pages.len() < pages {
            self.pages.resize(pages, None);
        }
    }

    /// Changes bytes within one page.
    pub fn patch(&mut self, offset: u64, bytes: &[u8]) {
        let (page, within) = (page_of(offset), (offset % BLOCK_BYTES) as usize);
        self.reach(page + 1);
        let page = self.pages[page].get_or_insert_with(|| Rc::new([0; PAGE_BYTES]));
        Rc::make_mut(page)[within..within + bytes.len()].copy_from_slice(bytes);
    }

    /// The page as reads see it, unflushed writes included.
    fn page(&self, number: usize) -> Option<&Page> {
        let cached = self.unflushed.iter().rev().find_map(|write| {
            let nth = number.checked_sub(page_of(write.offset))?;
            write.pages.get(nth)
        });
        cached.or_else(|| self.pages.get(number)?.as_ref())
    }

    pub fn get(&self, mut offset: u64, mut out: &mut [u8]) {
        while !out.is_empty() {
            let within = (offset % BLOCK_BYTES) as usize;
            let take = (PAGE_BYTES - within).min(out.len());
            let (now, rest) = out.split_at_mut(take);
            match self.page(page_of(offset)) {
                Some(page) => now.copy_from_slice(&page[within..within + take]),
                None => now.fill(0),
            }
            (offset, out) = (offset + take as u64, rest);
        }
    }

    /// Makes a write durable. Earlier unflushed writes get its pages, too, so that they cannot undo
    /// it later.
    pub fn put_durable(&mut self, number: u64, offset: u64, pages: &[Page]) {
        self.put(offset, pages);
        let first = page_of(offset);
        for earlier in self.unflushed.iter_mut().filter(|write| write.number < number) {
            let earlier_first = page_of(earlier.offset);
            for (nth, slot) in earlier.pages.iter_mut().enumerate() {
                if let Some(page) = (earlier_first + nth).checked_sub(first).and_then(|at| pages.get(at)) {
                    *slot = page.clone();
                }
            }
        }
    }

    pub fn flush_numbers(&mut self, covered: &[u64]) {
        let (done, rest): (Vec<_>, Vec<_>) = std::mem::take(&mut self.unflushed)
            .into_iter()
            .partition(|write| covered.contains(&write.number));
        self.unflushed = rest;
        for write in done {
            self.put_durable(write.number, write.offset, &write.pages);
        }
    }

    /// The pages of a new write as they will are on the disk: a write to the same place that is
    /// still in flight may arrive after it.
    pub fn overtaken(&self, offset: u64, mut pages: Vec<Page>, rng: &mut Rng) -> Vec<Page> {
        let first = page_of(offset);
        for earlier in self.unflushed.iter().filter(|write| !write.is_complete && !write.is_given_up) {
            let places = (page_of(earlier.offset)..).zip(&earlier.pages);
            let shared: Vec<(usize, &Page)> = places
                .filter_map(|(place, page)| {
                    Some((place.checked_sub(first).filter(|at| *at < pages.len())?, page))
                })
                .collect();
            if !shared.is_empty() && rng.chance(1, 2) {
                shared.into_iter().for_each(|(at, page)| pages[at] = page.clone());
            }
        }
        pages
    }
}

/// Number of the page at this offset.
pub fn page_of(offset: u64) -> usize {
    (offset / BLOCK_BYTES) as usize
}

thread_local! {
    static ZERO_PAGE: Page = Rc::new([0; PAGE_BYTES]);
}

/// The pages with these bytes. Pages of zeros share their memory.
pub fn pages_of(bytes: &[u8]) -> Vec<Page> {
    let zeros = ZERO_PAGE.with(Rc::clone);
    let page = |bytes: &[u8]| {
        if bytes == zeros.as_slice() {
            zeros.clone()
        } else {
            Rc::new(bytes.try_into().expect("whole pages"))
        }
    };
    bytes.chunks(PAGE_BYTES).map(page).collect()
}

/// Applies the outcome of one write at a power cut: 0 is lost, 1 is complete, and 2 keeps some
/// sectors.
pub fn survive(media: &mut Media, write: &Unflushed, outcome: u64, rng: &mut Rng) {
    match outcome {
        0 => {}
        1 => media.put(write.offset, &write.pages),
        _ => {
            for (number, page) in write.pages.iter().enumerate() {
                for (index, sector) in page.chunks(SECTOR_BYTES).enumerate() {
                    if rng.chance(1, 2) {
                        media.patch(
                            write.offset + (number * PAGE_BYTES + index * SECTOR_BYTES) as u64,
                            sector,
                        );
                    }
                }
            }
        }
    }
}
