//! Divides the memory budget of the process among its cores, their shards and their consumers.

use std::{rc::Rc, sync::Arc};

use stria_config::Config;
use stria_engine::cache::BodyCache;
use stria_env::Env;
use stria_gateway::context::CoreState;
use stria_qos::{Budgets, Pool};
use stria_runtime::{CHUNK_BYTES, RecvBufferConfig};

/// Memory that an idle server needs, in bytes: code, tables and empty caches.
const CODE_BYTES: u64 = 48 << 20;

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

/// Returns the memory that an empty index lends to the body cache, in bytes. It is the index's half
/// of the budget, less a margin for growth between two adjustments, and for the heap and rings of
/// each core. The smallest budget has nothing to spare.
fn lendable_bytes(memory_bytes: u64, cores: u16) -> u64 {
    let margin_bytes = (64 << 20) + u64::from(cores) * (8 << 20);
    (memory_bytes / 2).saturating_sub(margin_bytes).min(memory_bytes.saturating_sub(256 << 20))
}

/// Returns the size to which the body cache of a host can grow, in bytes.
pub(super) fn cache_capacity_bytes(memory_bytes: u64, cores: u16) -> usize {
    MemoryShares::of(memory_bytes, cores).cache * usize::from(cores)
        + lendable_bytes(memory_bytes, cores) as usize
}

/// Returns the number of pages that a core can prepare for `sendfile`: twice its share of a cache
/// of the shortest such pages. All cores together map at most 16 TiB.
pub(super) fn send_file_slots(memory_bytes: u64, cores: u16) -> u32 {
    let of_host = (2 * cache_capacity_bytes(memory_bytes, cores) / (128 << 10)).min(1 << 23);
    (of_host / usize::from(cores)).max(8192) as u32
}

/// Returns the memory that the cache leaves to background transfers, which now hold `used_bytes`.
/// It falls slowly, so that the cache does not grow in the pauses between transfers.
fn withheld_bytes(previous_bytes: u64, used_bytes: u64) -> u64 {
    used_bytes.max(previous_bytes / 16 * 15)
}

/// Lends the index memory that the open shards of `core` do not use to its partition of the body
/// cache, and takes it back as they grow or as background transfers need memory. Runs on that core
/// until it ends.
pub(super) async fn lend_index_memory(core: Rc<CoreState>, config: Arc<Config>) {
    let lendable = lendable_bytes(config.process_memory_bytes, config.cores);
    if lendable == 0 {
        return;
    }
    let mut withheld = 0;
    loop {
        let recovery_bytes = core.transport.as_ref().map_or(0, stria_pg::Transport::recovery_bytes);
        withheld = withheld_bytes(withheld, recovery_bytes + core.transit_memory.used_bytes());
        let mut spare_bytes: u64 = 0;
        for shard in core.open_shards() {
            let fraction = shard.router.engine().index_bytes_max() as f64 / config.index_bytes as f64;
            // The surcharge covers the allocator's overhead and checkpoints.
            let needed_bytes = shard.store().index_bytes() * 3 / 2;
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
    let shares = MemoryShares::of(config.process_memory_bytes, config.cores);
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
        let of_core = MemoryShares::of(config.process_memory_bytes, config.cores).pg_log;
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

    /// The shares of one core, where `memory_bytes` is the budget of the whole process. 48 MiB, at
    /// most a quarter, and an eighth of the rest are kept for code, stacks, connection state and
    /// the control thread; the others are for rows (half of the budget at most), I/O
    /// buffers (a quarter), and for cached bodies and those of requests (an eighth).
    #[must_use]
    pub fn of(memory_bytes: u64, cores: u16) -> Self {
        let per_core = (memory_bytes - CODE_BYTES.min(memory_bytes / 4)) / u64::from(cores.max(1));
        let (eighth, buffer_bytes) = ((per_core / 8) as usize, 16 << 10);
        let count = (eighth / 8 / buffer_bytes).clamp(16, 1024);
        let slab = (2 * eighth).min(1 << 30);
        Self {
            slab,
            receive: RecvBufferConfig { count: count.next_power_of_two() as u16, bytes: buffer_bytes as u32 },
            // The cache also gets the part of their share that the I/O buffers cannot use.
            cache: eighth - eighth / 4 + (2 * eighth - slab),
            retained: eighth - eighth / 4,
            bodies: eighth / 4,
            pg_log: (slab / 8).min(PG_LOG_BYTES_MAX),
            recovery: (eighth / 2).min(RECOVERY_BYTES_MAX),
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

    #[test]
    fn the_cache_can_hold_half_of_the_budget_and_stays_within_it() {
        for (memory_bytes, cores_max) in [(4 << 30, 16), (512 << 30, 64)] {
            for cores in [1, cores_max] {
                let shares = MemoryShares::of(memory_bytes, cores);
                let cache = cache_capacity_bytes(memory_bytes, cores);
                let others = (shares.slab + shares.retained + shares.bodies) * usize::from(cores);
                assert!((cache - shares.pg_log * usize::from(cores)) as u64 >= memory_bytes / 2);
                assert!((cache + others) as u64 + CODE_BYTES <= memory_bytes);
            }
        }
    }
}
