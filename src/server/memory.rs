//! How the memory budget of the process is divided among its cores, and what they need it for.
//!
//! Invariant: the shares follow from the options alone, and never change. Pure.

use stria_runtime::{CHUNK_BYTES, RecvBufferConfig};

use crate::{datadir::volumes::StoreMemory, qos::Budgets};

/// Memory that a server needs before anybody uses it, bytes: code, tables, empty caches. Of a small budget it is a large part.
const CODE_BYTES: u64 = 48 << 20;

/// Upper bound on the memory that a core uses for the in-memory PG log, in bytes.
const PG_LOG_BYTES_MAX: usize = 64 << 20;

/// How the memory budget is divided on one core, bytes.
#[derive(Clone, Copy, Debug)]
pub struct MemoryShares {
    /// Memory for I/O buffers, bytes.
    pub slab: usize,
    /// Number and size of the buffers into which all connections of the core receive.
    pub receive: RecvBufferConfig,
    /// Memory for the cache of bodies, bytes.
    pub cache: usize,
    /// Memory for the bodies of requests that are read whole, bytes.
    pub bodies: usize,
    /// Memory for rows, bytes.
    pub index: usize,
    /// Memory for the in-memory PG log of a cluster node, in bytes. It is subtracted from `cache`.
    pub pg_log: usize,
}

impl MemoryShares {
    /// Memory of the store, bytes. Placement groups are paged an eighth below the limit at which writes that add rows are refused.
    pub(crate) fn of_store(&self) -> StoreMemory {
        StoreMemory { index: (self.index - self.index / 8) as u64 }
    }

    /// Budgets for the memory that clients may hold. Of the I/O buffers a quarter stays for the log, the index and upkeep: at least
    /// one chunk for each of the four other sizes of buffers, because a chunk that has begun with one size does not serve another.
    pub(crate) fn budgets(&self) -> Budgets {
        let chunks = (self.slab / CHUNK_BYTES).max(1);
        let others = (chunks / 4).max(4).min(chunks - 1);
        Budgets {
            buffers: ((chunks - others) * CHUNK_BYTES) as u64,
            bodies: self.bodies as u64,
            lent: self.cache as u64,
        }
    }

    /// The shares of one core, where `memory_bytes` is the budget of the whole process. 48 MiB, at most a quarter, and an eighth of the
    /// rest are kept for code, stacks, connection state and the control thread; the others are for rows (`index_bytes`, half of the budget at most), I/O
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
