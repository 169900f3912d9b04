//! The parity pages of a run, from which a corrupt page of its blocks or index is restored.
//!
//! Each group of [`GROUP_PAGES`] consecutive 4 KiB pages has one parity page, their XOR. The parity
//! pages follow the index. Only the runs of a cluster member have them.
//!
//! Invariant: restored bytes are used only if they match the checksum of their block or index.

use std::ops::Range;

use stria_env::{Env, disk::BLOCK_BYTES};

use crate::{
    index::{run::Run, run_reader::Medium, view::RunView},
    log::segment_reader::read_or_zeros,
    row::pieces,
    space::io::wait_for_buf,
};

/// The number of pages that share a parity page.
const GROUP_PAGES: usize = 32;
const PAGE_BYTES: usize = BLOCK_BYTES as usize;

/// The bytes of the parity pages of a run of `run_bytes`.
pub(crate) fn parity_bytes(run_bytes: u64) -> u64 {
    run_bytes.div_ceil(GROUP_PAGES as u64 * BLOCK_BYTES) * BLOCK_BYTES
}

fn xor(target: &mut [u8], page: &[u8]) {
    target.iter_mut().zip(page).for_each(|(target, byte)| *target ^= byte);
}

/// Computes the parity pages of a run while it is written.
#[derive(Default)]
pub(crate) struct ParityBuilder {
    pages: usize,
    parity: Vec<u8>,
}

impl ParityBuilder {
    /// Adds the next pages of the run.
    pub(crate) fn add(&mut self, bytes: &[u8]) {
        for page in bytes.chunks(PAGE_BYTES) {
            let start = self.pages / GROUP_PAGES * PAGE_BYTES;
            self.parity.resize(start + PAGE_BYTES, 0);
            xor(&mut self.parity[start..], page);
            self.pages += 1;
        }
    }

    pub(crate) fn finish(self) -> Vec<u8> {
        self.parity
    }
}

/// Reads one page of a run or of its parity. An unreadable page is returned as zeros.
async fn read_page<E: Env>((env, disk): Medium<'_, E>, run: &Run, page: usize) -> Vec<u8> {
    let place = pieces(&run.extents, page as u64 * BLOCK_BYTES, BLOCK_BYTES, BLOCK_BYTES).next();
    let (_, offset, _) = place.expect("the manifest's extents cover the run and its parity");
    read_or_zeros(disk, offset, wait_for_buf(env, PAGE_BYTES).await).await.1.to_vec()
}

/// Reads `bytes` of a run again from byte `at` on, and restores one corrupt page among them.
/// Returns `None` unless the result is `intact`.
async fn restore<E: Env>(
    medium: Medium<'_, E>,
    run: &Run,
    at: u64,
    bytes: usize,
    is_intact: impl Fn(&[u8]) -> bool,
) -> Option<Vec<u8>> {
    let run_pages = (run.bytes / BLOCK_BYTES) as usize;
    let wanted = (at / BLOCK_BYTES) as usize..(at as usize + bytes) / PAGE_BYTES;
    let (mut read, mut syndromes) = (Vec::with_capacity(bytes), Vec::new());
    for group in wanted.start / GROUP_PAGES..wanted.end.div_ceil(GROUP_PAGES) {
        let pages = group * GROUP_PAGES..run_pages.min((group + 1) * GROUP_PAGES);
        let mut syndrome = read_page(medium, run, run_pages + group).await;
        for page in pages.clone() {
            let content = read_page(medium, run, page).await;
            xor(&mut syndrome, &content);
            read.extend_from_slice(if wanted.contains(&page) { &content } else { &[] });
        }
        if syndrome.iter().any(|byte| *byte != 0) {
            syndromes.push((pages, syndrome));
        }
    }
    if is_intact(&read) {
        return Some(read);
    }
    // The syndrome is the error, but does not say which page of its group has it.
    for (pages, syndrome) in syndromes {
        for page in pages.filter(|page| wanted.contains(page)) {
            let start = (page - wanted.start) * PAGE_BYTES;
            xor(&mut read[start..], &syndrome);
            if is_intact(&read) {
                return Some(read);
            }
            xor(&mut read[start..], &syndrome);
        }
    }
    None
}

/// Restores the index of a run after it has failed verification.
pub(crate) async fn restore_index<E: Env>(
    medium: Medium<'_, E>,
    run: &Run,
    is_intact: impl Fn(&[u8]) -> bool,
) -> Option<Vec<u8>> {
    let at = run.index_at().filter(|_| run.has_parity())?;
    restore(medium, run, at, run.index_bytes as usize, is_intact).await
}

/// Restores those of the consecutive blocks `numbers` in `bytes` that fail verification, as far as
/// that is possible. Returns the offset in the run of the first that it has restored.
pub(crate) async fn restore_blocks<E: Env>(
    medium: Medium<'_, E>,
    view: &RunView,
    numbers: Range<usize>,
    bytes: &mut [u8],
) -> Option<u64> {
    let (first_at, mut restored_at) = (view.block(numbers.start).at, None);
    for number in numbers.filter(|_| view.run.has_parity()) {
        let block = view.block(number);
        let content = &mut bytes[(block.at - first_at) as usize..][..block.bytes as usize];
        let is_intact = |content: &[u8]| view.verifies(number, content);
        if !is_intact(content)
            && let Some(restored) = restore(medium, &view.run, block.at, content.len(), is_intact).await
        {
            content.copy_from_slice(&restored);
            restored_at = restored_at.or(Some(block.at));
        }
    }
    restored_at
}
