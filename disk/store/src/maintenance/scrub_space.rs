//! Checks the allocator against the rows: referenced space must be allocated, no two rows may share
//! space, and allocated space must be referenced.
//!
//! Space that is allocated, freed or newly referenced during the check is excluded, so concurrent
//! writes are never misreported. The volume is checked one window at a time, which bounds memory
//! use to 16 MiB. Runs on the shard that owns the volume; every shard reports which blocks its own
//! rows reference.

use stria_base::VolumeId;
use stria_env::Env;

use crate::{
    error::StoreError,
    row::BodyRef,
    space::{blocks::Blocks, map::Segment, superblock::HEADER_BYTES},
    store::{Store, scrub_state::CorruptionKind},
};

/// The size of the range checked at once. A check needs four bitmaps with one bit per 4 KiB.
const WINDOW_BYTES: u64 = 128 << 30;

const _: () = assert!(WINDOW_BYTES / 4096 / 8 * 4 <= 16 << 20, "a space check must fit into 16 MiB");

/// A range of a volume that a space check covers at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpaceWindow {
    /// The volume that holds the window.
    pub volume: VolumeId,
    /// Byte offset in the volume at which the window begins.
    pub first: u64,
    /// Length of the window in bytes, a multiple of the segment size.
    pub bytes: u64,
}

/// The 4 KiB blocks in a range of a volume that the rows of one shard reference.
#[derive(Clone, Debug)]
pub struct ReferencedSpace {
    named: Blocks,
    /// Blocks that two rows of the shard reference.
    twice: Blocks,
}

impl<E: Env> Store<E> {
    /// All windows of this shard's volumes, to be checked one after the other.
    #[must_use]
    pub fn space_windows(&self) -> Vec<SpaceWindow> {
        let mut windows = Vec::new();
        for volume in &self.0.own_volumes {
            let end = volume.geometry.offset(volume.segment_count());
            let firsts = (HEADER_BYTES..end).step_by(WINDOW_BYTES as usize);
            windows.extend(firsts.map(|first| SpaceWindow {
                volume: volume.id,
                first,
                bytes: WINDOW_BYTES.min(end - first),
            }));
        }
        windows
    }

    /// Starts a space check of `window` on a volume of this shard, and tracks changes to its space
    /// from now on. The caller then collects [`Store::referenced_space`] from every shard and calls
    /// [`Store::end_space_check`].
    pub fn begin_space_check(&self, window: SpaceWindow) {
        if let Some(volume) = self.0.own_volumes.iter().find(|volume| volume.id == window.volume) {
            volume.alloc.borrow_mut().watch(window.first, window.bytes);
        }
    }

    /// The 4 KiB blocks in a window, a range of any volume, that the rows of this shard reference.
    ///
    /// # Errors
    /// `Failed` when the store is being shut down; `Absent` when the volume with this shard's rows
    /// is missing.
    pub async fn referenced_space(&self, window: SpaceWindow) -> Result<ReferencedSpace, StoreError> {
        self.check_present()?;
        let mut named = Blocks::new(window.first, window.bytes);
        let mut twice = named.clone();
        for pg in self.pgs() {
            let mut last: Option<Box<[u8]>> = None;
            loop {
                self.check_running()?;
                let begun_ns = self.0.env.mono_ns();
                let rows = self.bodies_from(pg, last.as_deref()).await?;
                let Some((key, _)) = rows.last() else { break };
                last = Some(key.clone());
                for (_, body) in &rows {
                    let BodyRef::Extents(body) = body else { continue };
                    for extent in body.extents.iter().filter(|extent| extent.volume == window.volume) {
                        named.add_counting(extent.offset, u64::from(extent.bytes), &mut twice);
                    }
                }
                self.throttle_scrub(0, self.0.env.mono_ns() - begun_ns, false).await;
            }
        }
        Ok(ReferencedSpace { named, twice })
    }

    /// Finishes a space check and records the corruption found. `shards` has the blocks that each
    /// shard's rows reference in `window`.
    pub fn end_space_check(&self, window: SpaceWindow, shards: Vec<ReferencedSpace>) {
        let Some(volume) = self.0.own_volumes.iter().find(|volume| volume.id == window.volume) else {
            return;
        };
        let mut alloc = volume.alloc.borrow_mut();
        let Some(touched) = alloc.unwatch() else { return };
        let mut named = Blocks::new(window.first, window.bytes);
        let mut shared = named.clone();
        for shard in &shards {
            shared.combine(&shard.twice, |shared, twice| shared | twice);
            let before = named.clone();
            named.combine(&shard.named, |all, one| all | one);
            let mut both = before;
            both.combine(&shard.named, |all, one| all & one);
            shared.combine(&both, |shared, both| shared | both);
        }
        let mut free = Blocks::new(window.first, window.bytes);
        alloc.each_free(|start, bytes| free.add(start, bytes));
        let segment_bytes = volume.geometry.segment_bytes();
        for (number, segment) in volume.map().segments.iter().enumerate() {
            if *segment != Segment::Extents {
                free.add(volume.geometry.offset(number as u32), segment_bytes);
            }
        }
        shared.combine(&touched, |shared, touched| shared & !touched);
        let mut named_free = named.clone();
        named_free.combine(&free, |named, free| named & free);
        named_free.combine(&touched, |named, touched| named & !touched);
        for extent in self.checkpoint_extents_all().iter().filter(|extent| extent.volume == volume.id) {
            named.add(extent.offset, u64::from(extent.bytes));
        }
        let mut unreferenced = free;
        unreferenced.combine(&named, |free, named| !(free | named));
        unreferenced.combine(&touched, |unreferenced, touched| unreferenced & !touched);
        let mut unreferenced = unreferenced.ranges();
        unreferenced.retain(|&(start, bytes)| !self.0.volumes.is_unusable(volume.id, start, bytes));
        let unreferenced = alloc.find_leaks(window.first, window.bytes, unreferenced, self.0.env.mono_ns());
        drop(alloc);
        let shared = if volume.has_suspects() { Vec::new() } else { shared.ranges() };
        let found = [
            (CorruptionKind::SpaceShared, shared),
            (CorruptionKind::SpaceFree, named_free.ranges()),
            (CorruptionKind::SpaceLeaked, unreferenced),
        ];
        for (kind, ranges) in found {
            ranges
                .into_iter()
                .for_each(|(at, _)| self.record_corruption(self.corruption_at(kind, volume.id, at)));
        }
    }

    /// Runs the shard-local part of a shallow scrub: verifies the runs and all copies of the
    /// superblock, device map and manifest.
    ///
    /// # Errors
    /// `Failed` when the store is being shut down; device errors when it fails as a whole.
    pub async fn scrub_shallow(&self) -> Result<(), StoreError> {
        self.scrub_headers().await?;
        self.scrub_all_runs().await
    }

    /// Records that a shallow pass of scrubbing ends now.
    ///
    /// # Errors
    /// The errors of [`Store::scrub_shallow`].
    pub async fn end_scrub_shallow(&self) -> Result<(), StoreError> {
        let state = &self.0.scrub;
        state.forget_unseen(true);
        state.update(|stats| stats.shallow_passes += 1);
        let now_ms = self.0.env.wall_ms();
        self.update_scrub_progress(|mark| mark.shallow_done_ms = now_ms).await
    }
}
