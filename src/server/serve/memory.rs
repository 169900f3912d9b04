//! Divides the memory budget of the process among its cores, their shards and their consumers.
//!
//! The index, the services and the metadata have fixed parts of the budget. The cores get the
//! largest shares with which the sum of all limits fits it, but no less than they need for their
//! speed. The body cache borrows the memory whose use is counted and which is not in use.

use std::{rc::Rc, sync::Arc};

use stria_config::Config;
use stria_engine::cache::BodyCache;
use stria_env::Env;
use stria_gateway::context::{CoreState, transit_memory::TransitMemory};
use stria_meta::{
    memory_limit::{MetadataLimits, store_bytes},
    services::JOURNAL_BYTES_MAX,
};
use stria_pg::memory_limits::{COPY_BYTES, RECOVERY_BYTES_MIN, coded_write_bytes};
use stria_qos::{Budgets, Pool};
use stria_runtime::{CHUNK_BYTES, RecvBufferConfig};

/// Memory that an idle server needs, in bytes: code, tables and empty caches.
const CODE_BYTES: u64 = 48 << 20;
/// The memory of the segment that a core packs for a tier, in bytes: a part in a vector of twice
/// its size, and the list of its bodies.
const SEGMENT_BYTES: u64 = 20 << 20;
/// A core's I/O buffers are not reduced below this many bytes to fit the budget. Its transfers may
/// hold an eighth of them, which is the window of one upload with eight data fragments.
const REDUCED_SLAB_BYTES_MIN: usize = 96 << 20;

/// Upper bound on the memory that a core uses for the in-memory PG log, in bytes.
const PG_LOG_BYTES_MAX: usize = 64 << 20;
/// Upper bound on the memory that a core uses for rebuilds, moves and conversions, in bytes.
const RECOVERY_BYTES_MAX: usize = 128 << 20;

/// A shard's PG log gets at least this many bytes, however many drives share its core.
const PG_LOG_BYTES_MIN: usize = 1 << 20;
/// The least memory for I/O buffers with which a core can work, in bytes, apart from its shards.
const SLAB_BYTES_MIN: usize = 4 << 20;
/// The I/O buffers that each shard of a core needs for its log and for replay, in bytes.
const SHARD_SLAB_BYTES: usize = 4 << 20;

/// The interval at which a core adapts its part of the cache to its index, in nanoseconds.
const LENDING_INTERVAL_NS: u64 = 250_000_000;

/// The division of a host's memory budget. Sizes are in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct MemoryPlan {
    /// The budget, without the drives' metadata processes.
    memory_bytes: u64,
    index_bytes: u64,
    service_bytes: u64,
    cores: u16,
    drives: usize,
    is_in_cluster: bool,
}

impl MemoryPlan {
    pub(super) fn of(config: &Config) -> Self {
        Self {
            memory_bytes: config.process_memory_bytes,
            index_bytes: config.index_bytes,
            service_bytes: config.service_memory_bytes(),
            cores: config.cores.max(1),
            drives: config.planned_drives,
            is_in_cluster: config.cluster.is_some(),
        }
    }

    pub(super) fn with_cores(self, cores: u16) -> Self {
        Self { cores, ..self }
    }

    /// Returns the shares of each core.
    pub(super) fn shares(&self) -> MemoryShares {
        let shards = self.shards().div_ceil(self.cores.into());
        let slab_min = REDUCED_SLAB_BYTES_MIN.max(2 * (SLAB_BYTES_MIN + shards * SHARD_SLAB_BYTES));
        let full = self.core_bytes();
        let least = full.min(4 * slab_min);
        let mut scale = full;
        loop {
            let shares = MemoryShares::of(full, scale);
            if scale == least || self.total_bytes(&shares) <= self.memory_bytes {
                return shares;
            }
            scale = (scale - scale / 32).max(least);
        }
    }

    /// Returns the amount by which the sum of all limits exceeds a budget that is too small.
    pub(super) fn excess_bytes(&self) -> u64 {
        self.total_bytes(&self.shares()).saturating_sub(self.memory_bytes)
    }

    /// Returns the largest number of cores, up to the planned one, with which the limits exceed the
    /// budget by at most `spare_bytes`. One core comes closest if none does.
    pub(super) fn cores_within(&self, spare_bytes: u64) -> u16 {
        (1..=self.cores).rfind(|cores| self.with_cores(*cores).excess_bytes() <= spare_bytes).unwrap_or(1)
    }

    /// Returns the limits on the metadata of a host that now has `drives` drives.
    pub(super) fn metadata_limits(&self, drives: usize) -> MetadataLimits {
        MetadataLimits::new(self.memory_bytes as usize, self.metadata_bytes() as usize / drives.max(1))
    }

    /// Returns the size to which the body cache of the host can grow.
    pub(super) fn cache_capacity_bytes(&self) -> usize {
        self.shares().cache * usize::from(self.cores) + self.lendable_bytes() as usize
    }

    /// Returns the number of pages that a core can prepare for `sendfile`: twice its share of a
    /// cache of the shortest such pages. All cores together map at most 16 TiB.
    pub(super) fn send_file_slots(&self) -> u32 {
        let of_host = (2 * self.cache_capacity_bytes() / (128 << 10)).min(1 << 23);
        (of_host / usize::from(self.cores)).max(8192) as u32
    }

    fn shards(&self) -> usize {
        self.drives * usize::from(shards_per_drive(self.cores, self.drives))
    }

    /// Returns the budget per core, without the program.
    fn core_bytes(&self) -> usize {
        (self.memory_bytes - CODE_BYTES.min(self.memory_bytes / 4)) as usize / usize::from(self.cores)
    }

    /// Returns the memory for the copies of the metadata of all drives together.
    fn metadata_bytes(&self) -> u64 {
        if self.drives == 1 { self.memory_bytes / 8 } else { self.memory_bytes / 16 * 3 }
    }

    /// Returns the sum of all limits.
    fn total_bytes(&self, shares: &MemoryShares) -> u64 {
        let cores = u64::from(self.cores);
        let mut transfers = TransitMemory::new(self.service_bytes / 4 * 3 / cores).bytes_max();
        if self.is_in_cluster {
            transfers += coded_write_bytes(shares.pg_log) + shares.recovery as u64;
        }
        self.unlent_bytes(shares) + self.index_bytes + self.metadata_bytes() + cores * transfers
    }

    /// Returns the sum of the limits whose use [`lend_unused_memory`] does not follow.
    fn unlent_bytes(&self, shares: &MemoryShares) -> u64 {
        let receive = u64::from(shares.receive.count) * u64::from(shares.receive.bytes);
        let pools = (shares.slab + shares.cache + shares.retained + shares.bodies) as u64;
        let of_shard = if self.is_in_cluster { COPY_BYTES + PG_LOG_BYTES_MIN as u64 } else { 0 };
        let scans_and_jobs = self.service_bytes / 4;
        CODE_BYTES
            + scans_and_jobs
            + (self.drives * JOURNAL_BYTES_MAX) as u64
            + u64::from(self.cores) * (receive + pools + SEGMENT_BYTES)
            + self.shards() as u64 * of_shard
    }

    /// Returns the memory that an empty, idle host lends to the body cache: half of the budget, and
    /// the amount by which the cache's own share was reduced. A margin remains for growth between
    /// two adjustments, and for the heap and rings of each core. The smallest budget lends nothing.
    fn lendable_bytes(&self) -> u64 {
        let cores = u64::from(self.cores);
        let shares = self.shares();
        let full = MemoryShares::of(self.core_bytes(), self.core_bytes());
        let wanted_bytes = self.memory_bytes / 2 + cores * (full.cache - shares.cache) as u64;
        let bytes = wanted_bytes.min(self.memory_bytes + self.excess_bytes() - self.unlent_bytes(&shares));
        let margin_bytes = (64 << 20) + cores * (8 << 20);
        bytes.saturating_sub(margin_bytes).min(self.memory_bytes.saturating_sub(256 << 20))
    }
}

/// Returns the memory that the cache leaves to transfers, which now hold `used_bytes`.
/// It falls slowly, so that the cache does not grow in the pauses between transfers.
fn withheld_bytes(previous_bytes: u64, used_bytes: u64) -> u64 {
    used_bytes.max(previous_bytes / 16 * 15)
}

/// Lends memory to the partition of the body cache on `core`, and takes it back as the index, the
/// metadata or transfers need it. Runs on that core until it ends.
pub(super) async fn lend_unused_memory(core: Rc<CoreState>, config: Arc<Config>) {
    let lendable = MemoryPlan::of(&config).lendable_bytes();
    if lendable == 0 {
        return;
    }
    let mut withheld = 0;
    loop {
        let recovery_bytes = core.transport.as_ref().map_or(0, stria_pg::Transport::recovery_bytes);
        let used_bytes = recovery_bytes + core.transit_memory.used_bytes() + core.gateway.used_write_bytes();
        withheld = withheld_bytes(withheld, used_bytes);
        let metadata_bytes = store_bytes(&core.snapshot.borrow()) as u64;
        let mut spare_bytes: u64 = 0;
        for shard in core.open_shards() {
            let fraction = shard.router.engine().index_bytes_max() as f64 / config.index_bytes as f64;
            // The surcharge covers the allocator's overhead and checkpoints.
            let index_bytes = shard.store().index_bytes() * 3 / 2;
            let needed_bytes = index_bytes + metadata_bytes / u64::from(shard.router.shard_count());
            spare_bytes += ((lendable as f64 * fraction) as u64).saturating_sub(needed_bytes);
        }
        BodyCache::resize(&core.cache, &core.env, spare_bytes.saturating_sub(withheld) as usize).await;
        core.env.next_poll(LENDING_INTERVAL_NS).await;
    }
}

/// Returns the number of shards of each of `drives` drives. Several drives give each core two to
/// four shards, so that the load spreads well, and each WAL still has many PGs to commit together.
#[must_use]
pub fn shards_per_drive(cores: u16, drives: usize) -> u16 {
    (2 * usize::from(cores)).div_ceil(drives).next_power_of_two().min(cores.into()) as u16
}

/// Adapts the shares of the open shards of `core`, and the I/O buffers that it withholds from
/// clients, to a host with the options `config` and `drives` drives. Runs on that core.
pub(super) fn divide_among_drives(core: &CoreState, config: &Config, drives: usize) {
    let shards = core.shards.borrow().clone();
    for shard in shards.iter().filter(|shard| shard.is_open.get()) {
        let shares = ShardShares::of(config, drives * usize::from(shard.router.shard_count()));
        shard.store().set_index_bytes_max(shares.store_index_bytes());
        shard.router.engine().set_index_bytes_max(shares.index);
        if let Some(cluster) = shard.router.cluster() {
            cluster.set_log_bytes_max(shares.pg_log);
        }
    }
    // Older drives may have more shards than a new one gets.
    let planned = ShardShares::of(config, drives * usize::from(shards_per_drive(config.cores, drives)));
    let shares = MemoryPlan::of(config).shares();
    core.shares.resize(Pool::Buffers, shares.budgets(planned.per_core.max(shards.len())).buffers);
}

/// The memory of one shard. Sizes are in bytes.
#[derive(Clone, Copy, Debug)]
pub struct ShardShares {
    /// Memory for rows.
    pub index: usize,
    /// Memory for recent records, which are kept for replicas.
    pub pg_log: usize,
    /// The number of shards that share a core, rounded up.
    pub per_core: usize,
}

impl ShardShares {
    /// Returns the shares of one of the `shards` shards of all drives together.
    #[must_use]
    pub fn of(config: &Config, shards: usize) -> Self {
        let of_core = MemoryPlan::of(config).shares().pg_log;
        let pg_log =
            (of_core * usize::from(config.cores) / shards).clamp(PG_LOG_BYTES_MIN.min(of_core), of_core);
        Self {
            index: config.index_bytes as usize / shards,
            pg_log,
            per_core: shards.div_ceil(config.cores.into()),
        }
    }

    /// Returns the store's index memory limit. Index paging starts an eighth below the limit at
    /// which writes that add rows are rejected.
    pub(crate) fn store_index_bytes(&self) -> u64 {
        (self.index - self.index / 8) as u64
    }
}

/// How the memory budget is divided on one core, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct MemoryShares {
    /// Memory for I/O buffers, in bytes.
    pub slab: usize,
    /// Number and size of the buffers into which all connections of the core receive.
    pub receive: RecvBufferConfig,
    /// Memory for the cache of bodies, in bytes, without what it borrows from the index.
    pub cache: usize,
    /// Memory for small responses and partial requests that wait for their clients, in bytes.
    pub retained: usize,
    /// Memory for request bodies that are buffered in full, in bytes.
    pub bodies: usize,
    /// Memory for the in-memory PG logs of the shards in a cluster, in bytes. It is subtracted from
    /// `cache`.
    pub pg_log: usize,
    /// Memory for rebuilds, moves and conversions, in bytes. The part in use is withheld from the
    /// cache.
    pub recovery: usize,
}

impl MemoryShares {
    /// Whether the I/O buffers suffice for a core with this many shards.
    pub(crate) fn suffices_for(&self, shards: usize) -> bool {
        self.slab >= SLAB_BYTES_MIN + shards * SHARD_SLAB_BYTES
    }

    /// Returns the sizes of the pools that clients share. A quarter of the I/O buffers is reserved
    /// for the log, the index and maintenance. That reserve is at least one slab chunk for each of
    /// the four other buffer sizes, because a chunk serves only one size, and one more for
    /// each further one of the core's `shards`.
    pub(crate) fn budgets(&self, shards: usize) -> Budgets {
        let chunks = (self.slab / CHUNK_BYTES).max(1);
        let others = (chunks / 4).max(3 + shards).min(chunks - 1);
        Budgets {
            buffers: ((chunks - others) * CHUNK_BYTES) as u64,
            bodies: self.bodies as u64,
            retained: self.retained as u64,
        }
    }

    /// Returns the shares of a core whose part of the budget is `core_bytes`, reduced to those of a
    /// core with `scale_bytes`. `bodies` is not reduced, because it limits the size of a request.
    fn of(core_bytes: usize, scale_bytes: usize) -> Self {
        let eighth = scale_bytes / 8;
        let buffer_bytes: usize = 16 << 10;
        let count = (eighth / 8 / buffer_bytes).clamp(16, 1024);
        let slab = (2 * eighth).min(1 << 30);
        Self {
            slab,
            receive: RecvBufferConfig { count: count.next_power_of_two() as u16, bytes: buffer_bytes as u32 },
            // The cache also gets the part of their share that the I/O buffers cannot use.
            cache: eighth - eighth / 4 + (2 * eighth - slab),
            retained: eighth - eighth / 4,
            bodies: core_bytes / 32,
            pg_log: (slab / 8).min(PG_LOG_BYTES_MAX),
            recovery: (eighth / 2).clamp(RECOVERY_BYTES_MIN as usize, RECOVERY_BYTES_MAX),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_yields_to_transfers_at_once_and_grows_back_slowly() {
        let busy = withheld_bytes(0, 64 << 20);
        assert_eq!(busy, 64 << 20);
        assert!(withheld_bytes(busy, 0) > busy / 2);
        assert_eq!((0..300).fold(busy, |bytes, _| withheld_bytes(bytes, 0)), 0);
    }

    /// Returns a plan with about the default options. Several drives form a cluster.
    fn plan(memory_bytes: u64, cores: u16, drives: usize) -> MemoryPlan {
        let is_in_cluster = drives > 1;
        let index_bytes = memory_bytes / if is_in_cluster { 3 } else { 2 };
        let service_bytes = memory_bytes / 8;
        MemoryPlan { memory_bytes, index_bytes, service_bytes, cores, drives, is_in_cluster }
    }

    fn grid() -> Vec<MemoryPlan> {
        let mut plans = Vec::new();
        for cores in [1, 2, 7, 16, 64] {
            for drives in [1, 2, 6, 24, 384] {
                plans.extend((28..=40).map(|log2| plan(1 << log2, cores, drives)));
            }
        }
        plans
    }

    #[test]
    fn all_limits_fit_the_budget_or_the_excess_is_reported() {
        for plan in grid() {
            let shares = plan.shares();
            let cores = u64::from(plan.cores);
            let pools = cores * ((shares.slab + shares.retained + shares.bodies) as u64 + SEGMENT_BYTES);
            let mut sum = CODE_BYTES + pools + cores * shares.cache as u64;
            sum += plan.index_bytes + plan.service_bytes + plan.metadata_bytes();
            if plan.is_in_cluster {
                sum += cores * (coded_write_bytes(shares.pg_log) + shares.recovery as u64);
                sum += plan.shards() as u64 * COPY_BYTES;
            }
            assert!(sum <= plan.memory_bytes + plan.excess_bytes(), "{plan:?}");
            if plan.memory_bytes >= (cores << 30) + ((plan.drives as u64) << 27) {
                assert_eq!(plan.excess_bytes(), 0, "{plan:?}");
                let with_full_cache = CODE_BYTES + pools + plan.cache_capacity_bytes() as u64;
                assert!(with_full_cache <= plan.memory_bytes, "{plan:?}");
            }
        }
    }

    /// With a small index, the cache of a budget that was too small grew beyond the reported sum.
    #[test]
    fn the_cache_stays_within_the_reported_excess() {
        for plan in grid() {
            for plan in [plan, MemoryPlan { index_bytes: 1 << 20, ..plan }] {
                let used_bytes = plan.unlent_bytes(&plan.shares()) + plan.lendable_bytes();
                assert!(used_bytes <= plan.memory_bytes + plan.excess_bytes(), "{plan:?}");
            }
        }
    }

    #[test]
    fn cores_are_given_up_only_if_their_limits_exceed_the_available_memory() {
        let plan = plan(8 << 30, 64, 6);
        assert_eq!(plan.cores_within(24 << 30), 64);
        let cores = plan.cores_within(0);
        assert!((7..32).contains(&cores), "{cores}");
        assert_eq!(plan.with_cores(cores).excess_bytes(), 0);
    }

    #[test]
    fn reduced_shares_keep_no_host_from_starting() {
        for plan in grid() {
            let shards = plan.shards().div_ceil(plan.cores.into());
            let full = MemoryShares::of(plan.core_bytes(), plan.core_bytes());
            assert_eq!(plan.shares().suffices_for(shards), full.suffices_for(shards), "{plan:?}");
        }
    }

    #[test]
    fn six_drives_with_four_gibibytes_have_room_for_ten_thousand_customers() {
        // A user with a key counts 3 KiB and a bucket 2 KiB, which leaves 8 KiB for a policy.
        assert!(plan((4096 - 6 * 5) << 20, 16, 6).metadata_bytes() / 6 >= 10_000 * (13 << 10));
    }

    #[test]
    fn the_cache_can_hold_half_of_the_budget() {
        for (memory_bytes, cores) in [(4 << 30, 1), (4 << 30, 16), (512 << 30, 1), (512 << 30, 64)] {
            for drives in [1, 6] {
                let plan = plan(memory_bytes, cores, drives);
                let cache = plan.cache_capacity_bytes() - plan.shares().pg_log * usize::from(cores);
                assert!(cache as u64 >= memory_bytes / 2, "{plan:?}");
            }
        }
    }
}
