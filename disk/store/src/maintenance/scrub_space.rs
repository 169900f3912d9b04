//! Checks the allocator against the rows: referenced space must be allocated, no two rows may share
//! space, and allocated space must be referenced.
//!
//! Space that is allocated, freed or newly referenced during the check is excluded, so concurrent
//! writes are never misreported. The shard that owns the volumes runs the check, and scans its rows
//! once. Another shard scans only those PGs that have extents there, which happens after the number
//! of shards has changed. The [referenced blocks](BlockRuns) take about one byte per extent.
//!
//! New bodies go to the volumes of their own shard. Once a check has found that this shard's rows
//! explain all allocated space, the next one therefore asks no other shard. A leak must be seen by
//! two checks, so it is never reported without the rows of all shards.

use std::{
    collections::BTreeMap,
    ops::{Bound, ControlFlow},
};

use stria_base::{PgId, ShardId, VolumeId};
use stria_env::{Env, TimeSlice};

use crate::{
    error::StoreError,
    row::{BodyRef, Extent},
    space::{
        block_runs::{BlockRuns, WINDOW_BYTES},
        blocks::Blocks,
        map::Segment,
        superblock::HEADER_BYTES,
        volume::Volume,
    },
    store::{Store, scrub_state::CorruptionKind},
};

/// The number of rows and extents that a scan visits between two pauses.
const STEP_ITEMS: usize = 512;

/// The blocks that the rows of one shard reference on the volumes of a shard.
#[derive(Clone, Debug, Default)]
pub struct ReferencedSpace {
    volumes: BTreeMap<VolumeId, ReferencedBlocks>,
    /// Whether the rows and the volumes belong to the same shard.
    is_local: bool,
}

#[derive(Clone, Debug, Default)]
struct ReferencedBlocks {
    all: BlockRuns,
    /// Blocks that two rows of the shard reference.
    twice: BlockRuns,
}

impl ReferencedSpace {
    fn add(&mut self, extent: &Extent) {
        let ReferencedBlocks { all, twice } = self.volumes.entry(extent.volume).or_default();
        all.add_reporting(extent.offset, extent.bytes.into(), |start, bytes| twice.add(start, bytes));
    }
}

impl<E: Env> Store<E> {
    /// Returns the shards whose rows the next [`Store::check_space`] needs.
    #[must_use]
    pub fn space_check_shards(&self) -> Vec<ShardId> {
        if self.0.scrub.is_space_local.get() {
            vec![self.0.env.shard()]
        } else {
            (0..self.0.config.shards).map(ShardId).collect()
        }
    }

    /// Checks the space of this shard's volumes, and records the corruption found. `collect` must
    /// return the [`Store::referenced_space`] of each of the [`Store::space_check_shards`], and
    /// must not have started.
    ///
    /// # Errors
    /// The error of `collect`.
    pub async fn check_space<Error>(
        &self,
        collect: impl Future<Output = Result<Vec<ReferencedSpace>, Error>>,
    ) -> Result<(), Error> {
        for volume in &self.0.own_volumes {
            volume.alloc.borrow_mut().touched = Some(BlockRuns::default());
        }
        let shards = collect.await;
        self.0.scrub.is_space_local.set(false);
        for volume in &self.0.own_volumes {
            if let Ok(shards) = &shards {
                self.check_volume(volume, shards).await;
            }
            volume.alloc.borrow_mut().touched = None;
        }
        let is_local = shards?.iter().all(|shard| shard.is_local || shard.volumes.is_empty());
        let may_leak = self.0.own_volumes.iter().any(|volume| volume.alloc.borrow().has_unreferenced());
        self.0.scrub.is_space_local.set(is_local && !may_leak);
        Ok(())
    }

    /// Returns the blocks that this shard's rows reference on the volumes of the shard `owner`.
    ///
    /// # Errors
    /// `Stopping` during a shutdown, `VolumeMissing` if this shard's rows are missing, and the
    /// errors of [`Store::scan_rows`].
    pub async fn referenced_space(&self, owner: ShardId) -> Result<ReferencedSpace, StoreError> {
        self.check_present()?;
        let is_local = owner == self.0.env.shard();
        let pgs: Vec<PgId> = if is_local {
            self.pgs().collect()
        } else {
            self.0.scrub.foreign_extents.borrow().get(&owner).into_iter().flatten().copied().collect()
        };
        let mut space = ReferencedSpace { volumes: BTreeMap::new(), is_local };
        let mut slice = TimeSlice::start(&self.0.env);
        let mut begun_ns = self.0.env.mono_ns();
        let mut items = 0;
        for pg in pgs {
            let mut next: Option<Box<[u8]>> = Some(Box::default());
            while let Some(from) = next.take() {
                self.check_running()?;
                let scan = self.scan_rows(pg, Bound::Included(&from), |key, row| {
                    if items >= STEP_ITEMS {
                        next = Some(key.into());
                        return ControlFlow::Break(());
                    }
                    items += 1;
                    if let Some(BodyRef::Extents(body)) = row.has_extents().then(|| row.body()) {
                        items += body.extents.len();
                        let is_owned = |it: &&Extent| it.volume.owner(self.0.config.shards) == owner;
                        body.extents.iter().filter(is_owned).for_each(|extent| space.add(extent));
                    }
                    ControlFlow::Continue(())
                });
                scan.await?;
                if next.is_some() {
                    self.throttle_scrub(0, self.0.env.mono_ns() - begun_ns, false).await;
                    slice.step(&self.0.env).await;
                    begun_ns = self.0.env.mono_ns();
                    items = 0;
                }
            }
        }
        Ok(space)
    }

    async fn check_volume(&self, volume: &Volume<E>, shards: &[ReferencedSpace]) {
        let rows = Vec::from_iter(shards.iter().filter_map(|shard| shard.volumes.get(&volume.id)));
        let mut checkpoints = BlockRuns::default();
        for extent in self.checkpoint_extents_all().iter().filter(|extent| extent.volume == volume.id) {
            checkpoints.add(extent.offset, extent.bytes.into());
        }
        let mut slice = TimeSlice::start(&self.0.env);
        let mut window = 0;
        while window < volume.geometry.offset(volume.segment_count()) {
            self.check_window(volume, window, &rows, &checkpoints);
            window += WINDOW_BYTES;
            slice.step(&self.0.env).await;
        }
    }

    /// Compares the allocator with the references in the window that begins at byte `window`.
    fn check_window(
        &self,
        volume: &Volume<E>,
        window: u64,
        rows: &[&ReferencedBlocks],
        checkpoints: &BlockRuns,
    ) {
        let geometry = volume.geometry;
        let first = window.max(HEADER_BYTES);
        let end = geometry.offset(volume.segment_count()).min(window + WINDOW_BYTES);
        let mut alloc = volume.alloc.borrow_mut();
        let Some(changes) = &alloc.touched else { return };
        let [mut touched, mut named, mut shared, mut free] =
            std::array::from_fn(|_| Blocks::new(first, end - first));
        changes.within(window).for_each(|(start, bytes)| touched.add(start, bytes));
        for shard in rows {
            shard.all.within(window).for_each(|(start, bytes)| named.add_counting(start, bytes, &mut shared));
            shard.twice.within(window).for_each(|(start, bytes)| shared.add(start, bytes));
        }
        alloc.free_parts(first, end - first).for_each(|(start, bytes)| free.add(start, bytes));
        let segments = (geometry.segment_of(first)..).take_while(|number| geometry.offset(*number) < end);
        for number in segments.filter(|number| volume.segment(*number) != Segment::Extents) {
            free.add(geometry.offset(number), geometry.segment_bytes());
        }
        shared.combine(&touched, |shared, touched| shared & !touched);
        let mut named_free = named.clone();
        named_free.combine(&free, |named, free| named & free);
        named_free.combine(&touched, |named, touched| named & !touched);
        checkpoints.within(window).for_each(|(start, bytes)| named.add(start, bytes));
        let mut unreferenced = free;
        unreferenced.combine(&named, |free, named| !(free | named));
        unreferenced.combine(&touched, |unreferenced, touched| unreferenced & !touched);
        let mut unreferenced = unreferenced.ranges();
        unreferenced.retain(|&(start, bytes)| !self.0.volumes.is_unusable(volume.id, start, bytes));
        let unreferenced = alloc.find_leaks(first, end - first, unreferenced, self.0.env.mono_ns());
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
    /// superblock, device map and manifest. It skips the runs of the PGs below `next_pg`, which it
    /// advances, so that the caller can resume an interrupted pass.
    ///
    /// # Errors
    /// `Failed` when the store is being shut down; device errors when it fails as a whole.
    pub async fn scrub_shallow(&self, next_pg: &mut PgId) -> Result<(), StoreError> {
        self.scrub_headers().await?;
        self.scrub_all_runs(next_pg).await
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
