//! Divides the memory budget of the process among its cores and their consumers.
//!
//! The result depends only on the options, and never changes.

use stria_qos::Budgets;
use stria_runtime::{CHUNK_BYTES, RecvBufferConfig};

/// Memory that an idle server needs, in bytes: code, tables and empty caches.
const CODE_BYTES: u64 = 48 << 20;

/// Upper bound on the memory that a core uses for the in-memory PG log, in bytes.
const PG_LOG_BYTES_MAX: usize = 64 << 20;

/// How the memory budget is divided on one core, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct MemoryShares {
    /// Memory for I/O buffers, in bytes.
    pub slab: usize,
    /// Number and size of the buffers into which all connections of the core receive.
    pub receive: RecvBufferConfig,
    /// Memory for the cache of bodies, in bytes.
    pub cache: usize,
    /// Memory for request bodies that are buffered in full, in bytes.
    pub bodies: usize,
    /// Memory for rows, in bytes.
    pub index: usize,
    /// Memory for the in-memory PG log of a cluster node, in bytes. It is subtracted from `cache`.
    pub pg_log: usize,
}

impl MemoryShares {
    /// Returns the store's index memory limit. Index paging starts an eighth below the limit at
    /// which writes that add rows are rejected.
    pub(crate) fn store_index_bytes(&self) -> u64 {
        (self.index - self.index / 8) as u64
    }

    /// Returns the sizes of the pools that clients share. A quarter of the I/O buffers is reserved
    /// for the log, the index and maintenance. That reserve is at least one slab chunk for each of
    /// the four other buffer sizes, because a chunk serves only one size.
    pub(crate) fn budgets(&self) -> Budgets {
        let chunks = (self.slab / CHUNK_BYTES).max(1);
        let others = (chunks / 4).max(4).min(chunks - 1);
        Budgets {
            buffers: ((chunks - others) * CHUNK_BYTES) as u64,
            bodies: self.bodies as u64,
            retained: self.cache as u64,
        }
    }

    /// The shares of one core, where `memory_bytes` is the budget of the whole process. 48 MiB, at
    /// most a quarter, and an eighth of the rest are kept for code, stacks, connection state and
    /// the control thread; the others are for rows (`index_bytes`, half of the budget at most), I/O
    /// buffers (a quarter), and for cached bodies and those of requests (an eighth).
    #[must_use]
    pub fn of(memory_bytes: u64, index_bytes: u64, cores: u16) -> Self {
        let per_core = (memory_bytes - CODE_BYTES.min(memory_bytes / 4)) / u64::from(cores.max(1));
        let (eighth, buffer_bytes) = ((per_core / 8) as usize, 16 << 10);
        let count = (eighth / 8 / buffer_bytes).clamp(16, 1024);
        let slab = (2 * eighth).min(1 << 30);
        Self {
            slab,
            receive: RecvBufferConfig { count: count.next_power_of_two() as u16, bytes: buffer_bytes as u32 },
            cache: eighth - eighth / 4,
            bodies: eighth / 4,
            index: (index_bytes / u64::from(cores.max(1))) as usize,
            pg_log: (slab / 8).min(PG_LOG_BYTES_MAX),
        }
    }
}
