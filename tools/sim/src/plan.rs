//! The options of a simulation, all chosen at random from its seed, so that every option is tried
//! with every other.
//!
//! Invariant: the options follow from the seed alone. Runs on the simulator's thread.

use stria_base::MIB;
use stria_store::{FlushMethod, StoreConfig, SyncPolicy};

use crate::world::{Faults, Rng};

/// The largest number of shards of a simulated drive.
pub const SHARDS_MAX: u16 = 3;

/// The options of a simulation.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Number of placement groups.
    pub pg_count: u16,
    /// Number of different keys that the clients use.
    pub keys: u16,
    /// Number of shards at the first start.
    pub shards: u16,
    /// Whether the number of shards may change at a restart.
    pub changes_shards: bool,
    /// Whether crashes often occur during a migration between shard counts, when only some shards
    /// have advanced their replay position. The drive is then never shut down cleanly.
    pub crashes_during_migration: bool,
    /// When a commit completes.
    pub sync: SyncPolicy,
    /// How a frame is made durable.
    pub flush_method: FlushMethod,
    /// Number of clients on each shard.
    pub clients: u16,
    /// Largest inline body, in bytes.
    pub inline_bytes_max: u32,
    /// Largest body in extents, in bytes.
    pub extent_bytes_max: u32,
    /// Of 100 puts, how many have their body in extents.
    pub extents_percent: u64,
    /// The base-2 logarithm of the size of a segment in bytes.
    pub segment_log2: u32,
    /// Size each disk can grow to, in bytes.
    pub disk_bytes: u64,
    /// Whether the disks are so small that they may run full.
    pub is_small: bool,
    /// Factor for the pauses between operations. With long pauses, the drive does what only an idle
    /// one does.
    pub pause_factor: u64,
    /// The disk faults to inject.
    pub faults: Faults,
    /// One in this many requests for a buffer is refused; 0 for none.
    pub refuse_buffers: u64,
    /// The number of boots. Each ends with a crash or a clean shutdown.
    pub boots: u32,
    /// Number of operations from each start of the drive to its next end.
    pub ops: u64,
    /// Bytes of log after which a checkpoint is due.
    pub checkpoint_log_bytes: u64,
    /// Whether checkpoints are written at all while the drive runs.
    pub checkpoints: bool,
    /// Memory of the index of one shard, in bytes.
    pub index_bytes_max: u64,
    /// How much of the time compaction and checkpoints may take, in percent.
    pub maintenance_share_percent: u32,
    /// Whether checkpoints are also written when none is due.
    pub checkpoints_eagerly: bool,
    /// Whether records are delayed after they were written, as a quorum of other drives may do.
    pub holds_commits: bool,
    /// Whether the log is compacted.
    pub compacts: bool,
    /// Whether the log is compacted also when that is not worth it.
    pub compacts_eagerly: bool,
    /// With `compacts_eagerly`, only the log of this volume is compacted when that is not worth it;
    /// the other logs keep their older records.
    pub compacts_only: Option<u16>,
}

impl Plan {
    /// Chooses all options at random. `ops` is the number of operations of the whole simulation.
    #[must_use]
    pub fn choose(rng: &mut Rng, ops: u64) -> Self {
        let sync = match rng.below(10) {
            0..=5 => SyncPolicy::Always,
            6..=7 => SyncPolicy::Threshold { bytes: rng.between(4096, 1 << 20) },
            8 => SyncPolicy::Periodic { ms: rng.between(1, 50) },
            _ => SyncPolicy::None,
        };
        let is_small = rng.chance(1, 5);
        let disk_segments = if is_small { rng.between(5, 12) } else { 512 };
        // With small segments, the log needs the next one, and compaction, after few bytes.
        let segment_log2 = *rng.pick(&[17, 17, 17, 17, 17, 18, 18, 21]);
        let segment_bytes = 1 << segment_log2;
        let rolls = rng.chance(1, 2);
        let faulty = rng.chance(1, 4);
        let boots = rng.between(2, 7) as u32;
        let plan = Self {
            pg_count: rng.between(3, 12) as u16,
            keys: *rng.pick(&[6, 20, 60]),
            shards: rng.between(1, u64::from(SHARDS_MAX) + 1) as u16,
            changes_shards: rng.chance(1, 2),
            crashes_during_migration: false,
            sync,
            flush_method: *rng.pick(&[FlushMethod::Flush, FlushMethod::Durable]),
            clients: rng.between(1, 6) as u16,
            inline_bytes_max: if rolls { segment_bytes as u32 / 5 } else { 6_000 },
            extent_bytes_max: *rng
                .pick(&[20_000, 20_000, 100_000, 300_000, 1_500_000])
                .min(&(3 * segment_bytes as u32)),
            extents_percent: *rng.pick(&[5, 30, 60]),
            segment_log2,
            disk_bytes: 4 * MIB + disk_segments * segment_bytes,
            is_small,
            pause_factor: *rng.pick(&[1, 1, 1, 30, 1_000]),
            faults: if faulty { Self::faults(rng) } else { Faults::default() },
            refuse_buffers: if rng.chance(1, 5) { rng.between(3, 200) } else { 0 },
            boots,
            ops: (ops / u64::from(boots)).max(5),
            checkpoint_log_bytes: rng.between(segment_bytes / 32, 2 * segment_bytes),
            index_bytes_max: *rng.pick(&[0, 300, 3_000, 30_000, 1 << 30]),
            maintenance_share_percent: *rng.pick(&[100, 100, 50, 5]),
            checkpoints: true,
            checkpoints_eagerly: rng.chance(2, 3),
            compacts_eagerly: rng.chance(2, 5),
            compacts_only: rng.chance(1, 2).then(|| rng.below(u64::from(SHARDS_MAX)) as u16),
            compacts: is_small || rng.chance(3, 4),
            holds_commits: rng.chance(1, 3),
        };
        match rng.below(10) {
            0..=1 => plan.without_checkpoints(rng),
            2 => plan.filling_up(rng),
            3 => plan.settling(rng),
            _ => plan,
        }
    }

    /// Options without checkpoints: a start has to replay every frame of a log of many segments,
    /// which was perhaps written by different numbers of shards.
    fn without_checkpoints(self, rng: &mut Rng) -> Self {
        let segment_log2 = 17;
        Self {
            keys: 60,
            sync: SyncPolicy::Always,
            inline_bytes_max: (1 << segment_log2) / 5,
            extents_percent: 5,
            extent_bytes_max: 20_000,
            segment_log2,
            disk_bytes: 4 * MIB + (512 << segment_log2),
            is_small: false,
            pause_factor: 1,
            faults: Faults::default(),
            boots: rng.between(2, 4) as u32,
            checkpoints: false,
            compacts: false,
            ..self
        }
    }

    /// A plan in which the number of shards changes so often that migrations rarely finish. The
    /// newest row of a key may be in the runs or the log of any shard. Some keys change in every
    /// boot, and some never do.
    fn settling(self, rng: &mut Rng) -> Self {
        let boots = rng.between(6, 12) as u32;
        Self {
            shards: SHARDS_MAX,
            changes_shards: true,
            crashes_during_migration: true,
            keys: *rng.pick(&[20, 60]),
            sync: SyncPolicy::Always,
            inline_bytes_max: 6_000,
            extents_percent: *rng.pick(&[5, 60]),
            extent_bytes_max: 20_000,
            disk_bytes: 4 * MIB + (512 << self.segment_log2),
            is_small: false,
            faults: Faults::default(),
            boots,
            ops: self.ops * u64::from(self.boots) / u64::from(boots),
            index_bytes_max: *rng.pick(&[0, 0, 300, 1 << 30]),
            checkpoints_eagerly: true,
            compacts: true,
            ..self
        }
    }

    /// Options with which bodies fill disks of a few segments, and the drive is started many times,
    /// each of which may take space that is kept for the log.
    fn filling_up(self, rng: &mut Rng) -> Self {
        let (segment_log2, boots) = (17, rng.between(6, 12) as u32);
        Self {
            shards: 1,
            changes_shards: false,
            keys: 60,
            sync: SyncPolicy::Always,
            inline_bytes_max: 2_000,
            extents_percent: 80,
            extent_bytes_max: 100_000,
            segment_log2,
            disk_bytes: 4 * MIB + (rng.between(5, 8) << segment_log2),
            is_small: true,
            boots,
            ops: self.ops * u64::from(self.boots) / u64::from(boots),
            compacts: rng.chance(1, 3),
            ..self
        }
    }

    fn faults(rng: &mut Rng) -> Faults {
        let mut one = |n| if rng.chance(1, 2) { rng.between(20, n) } else { 0 };
        Faults {
            write_error_one_in: one(2_000),
            flush_error_one_in: one(1_000),
            read_error_one_in: one(300),
            slow_one_in: one(100),
            ..Faults::default()
        }
    }

    /// The store's configuration for `shards` shards.
    #[must_use]
    pub fn config(&self, shards: u16) -> StoreConfig {
        StoreConfig {
            shards,
            pg_count: self.pg_count,
            sync: self.sync,
            flush_method: self.flush_method,
            checkpoint_log_bytes: self.checkpoint_log_bytes,
            index_bytes_max: self.index_bytes_max,
            maintenance_share_percent: self.maintenance_share_percent,
        }
    }
}
