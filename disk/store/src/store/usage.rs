//! Statistics of one shard's store, computed on demand.

use stria_base::SpaceUsage;
use stria_env::{Disk, Env};

use crate::{
    error::StoreError,
    index::{
        key_usage::{GROUP_BYTES, PrefixUsage},
        memory::MetaIndex,
        pg::PgState,
    },
    store::{
        BTreeSet, Store,
        stats::{StoreStats, VolumeUsage},
    },
};

impl<E: Env> Store<E> {
    /// Computes the statistics of this shard's store.
    #[must_use]
    pub fn stats(&self) -> StoreStats {
        let (unusable_bytes, write_errors) = self.0.volumes.unusable();
        let paged = self.0.paged_stats.get();
        let mut stats = StoreStats { unusable_bytes, write_errors, paged, ..StoreStats::default() };
        stats.paged.cache_bytes = self.0.block_cache.borrow().bytes();
        stats.rows_visited = self.0.rows_visited.get();
        stats.index_bytes_max = self.0.index_bytes_max.get();
        stats.index_bytes = stats.paged.cache_bytes;
        for pg in self.0.pgs.iter().flatten() {
            let pg = pg.borrow();
            stats.rows += pg.rows;
            stats.paged.pgs += u64::from(pg.pages.is_paged);
            stats.paged.rows_in_memory += pg.index.rows();
            stats.index_bytes += pg.bytes();
            stats.needs_repair += u64::from(pg.state == PgState::NeedsRepair);
        }
        debug_assert_eq!(stats.index_bytes, self.index_bytes(), "every change of a PG is counted");
        debug_assert_eq!(stats.rows, self.0.key_usage.borrow().rows(), "every row is counted by its key");
        for volume in &self.0.own_volumes {
            stats.log_segments += volume.log_segments().len() as u64;
            stats.volume_bytes += volume.total_bytes();
            stats.free_bytes += volume.free_bytes();
            stats.growable_bytes += volume.growable_bytes();
            stats.unusable_bytes += volume.withdrawn_bytes();
        }
        stats.full_volumes = self.full_volumes().len() as u64;
        stats.flush_ns = self.flush_ns().unwrap_or(0);
        let log = self.0.log.borrow();
        stats.frames = log.frames;
        stats.log_bytes_written = log.bytes_written;
        stats.unflushed_log_bytes = log.unflushed_bytes;
        stats.live_log_bytes = self.0.log_usage.borrow().live_bytes();
        stats.compacted_segments = self.0.compacted_segments.get();
        stats.relocated_bytes = self.0.relocated_bytes.get();
        stats.moved_bytes = self.0.moved_bytes.get();
        stats.log_moves = log.moves;
        stats.failed =
            log.failed || self.0.own_volumes.iter().any(|volume| self.0.volumes.is_failed(volume.id));
        stats.absent = self.0.absent.is_some();
        stats.is_starting = !self.is_started();
        drop(log);
        stats.checkpoints = self.checkpoint_stats();
        stats.scrub = self.scrub_stats();
        stats.maintenance = self.0.maintenance.get();
        stats
    }

    /// Returns the bytes of this shard's live data, and those that new data could still take. The
    /// latter include the garbage in the log, and exclude the reserves.
    #[must_use]
    pub fn space_usage(&self) -> SpaceUsage {
        let (mut capacity_bytes, mut used_bytes) = (0, self.0.log_usage.borrow().live_bytes());
        for (volume, usage) in self.0.own_volumes.iter().zip(self.volume_usage()) {
            let segment_bytes = volume.geometry.segment_bytes();
            // The log needs the segment that it is filling, besides the reserve.
            let reserved_bytes = (volume.reserved_segments() + 1) * segment_bytes;
            // The volumes of all shards usually grow in the same file system.
            let growable_bytes = usage.growable_bytes / u64::from(self.0.config.shards);
            capacity_bytes += (usage.total_bytes + growable_bytes).saturating_sub(reserved_bytes);
            let log_bytes = volume.log_segments().len() as u64 * segment_bytes;
            used_bytes += (usage.total_bytes - usage.free_bytes).saturating_sub(log_bytes);
        }
        let backing_bytes = self.0.own_volumes.first().and_then(|volume| volume.backing_bytes_for_data());
        let available_bytes_max =
            backing_bytes.map_or(u64::MAX, |bytes| bytes / u64::from(self.0.config.shards));
        let available_bytes = capacity_bytes.saturating_sub(used_bytes).min(available_bytes_max);
        SpaceUsage { used_bytes, available_bytes }
    }

    /// Checks that a backfill or a rebuild may add `bytes`, and leave space for clients.
    ///
    /// # Errors
    /// `Full`.
    pub fn check_backfill_space(&self, bytes: u64) -> Result<(), StoreError> {
        if self.space_usage().admits_backfill(bytes) { Ok(()) } else { Err(self.full()) }
    }

    /// How full each volume of this shard is.
    #[must_use]
    pub fn volume_usage(&self) -> Vec<VolumeUsage> {
        let volumes = self.0.own_volumes.iter().map(|volume| {
            // Free space in the volume is of no use without as much beneath it.
            if let Some(growable_bytes) = volume.backing_bytes_for_data() {
                let total_bytes = volume.total_bytes() - volume.free_bytes();
                return VolumeUsage { volume: volume.id, total_bytes, free_bytes: 0, growable_bytes };
            }
            // A device already owns the segments that it has not used yet.
            let is_fixed =
                volume.volumes.disk(volume.id).is_ok_and(|disk| disk.len_bytes() == disk.len_bytes_max());
            let (unused, growable_bytes) =
                if is_fixed { (volume.growable_bytes(), 0) } else { (0, volume.growable_bytes()) };
            VolumeUsage {
                volume: volume.id,
                total_bytes: volume.total_bytes() + unused,
                free_bytes: volume.free_bytes() + unused,
                growable_bytes,
            }
        });
        volumes.collect()
    }
}
impl<E: Env> Store<E> {
    /// The row count and body bytes on this shard for each key prefix. Rows in runs that are still
    /// loading after startup are not included.
    #[must_use]
    pub fn usage_by_key_prefix(&self) -> Vec<([u8; GROUP_BYTES], PrefixUsage)> {
        self.0.key_usage.borrow().sums.clone()
    }

    /// Like [`Store::usage_by_key_prefix`], for one PG of this shard.
    #[must_use]
    pub fn usage_in_pg(&self, pg: stria_base::PgId) -> Vec<([u8; GROUP_BYTES], PrefixUsage)> {
        self.pg(pg).borrow().usage.sums.clone()
    }

    /// Like [`Store::usage_in_pg`], for the key prefix of `key`.
    #[must_use]
    pub fn usage_of_group(&self, pg: stria_base::PgId, key: &[u8]) -> PrefixUsage {
        self.pg(pg).borrow().usage.of(key)
    }

    /// The number of rows in one PG of this shard.
    #[must_use]
    pub fn rows_in_pg(&self, pg: stria_base::PgId) -> u64 {
        self.pg(pg).borrow().rows
    }

    /// Estimates the bytes that each replica of a PG stores: its rows, and the bodies that are not
    /// erasure coded. It is 0 only without rows, and `None` while the PG's runs are loading.
    #[must_use]
    pub fn replicated_bytes(&self, pg: stria_base::PgId) -> Option<u64> {
        /// The assumed size of a row's key and metadata.
        const ROW_BYTES: u64 = 256;
        let pg = self.pg(pg).borrow();
        pg.unread.is_none().then(|| pg.rows * ROW_BYTES + pg.usage.uncoded_bytes)
    }

    /// Like [`Store::usage_by_key_prefix`], for the prefix of `number` (big-endian) and `kind`.
    #[must_use]
    pub fn usage_of_prefix(&self, number: u64, kind: impl Into<u8>) -> PrefixUsage {
        let (sums, kind) = (&self.0.key_usage.borrow().sums, kind.into());
        let at =
            sums.binary_search_by(|(group, _)| (&group[..8], group[8]).cmp(&(&number.to_be_bytes(), kind)));
        at.map_or_else(|_| PrefixUsage::default(), |at| sums[at].1)
    }

    /// Turns the tracking of changed key prefixes on or off.
    pub fn track_usage_changes(&self, is_enabled: bool) {
        self.0.key_usage.borrow_mut().changed = is_enabled.then(BTreeSet::new);
    }

    /// The groups that changed since the last call, or since [`Store::track_usage_changes`], with
    /// their sums as they are now.
    #[must_use]
    pub fn take_usage_changes(&self) -> Vec<([u8; GROUP_BYTES], PrefixUsage)> {
        self.0.key_usage.borrow_mut().take_changed()
    }
}
