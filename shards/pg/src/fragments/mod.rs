//! Stores, reads and deletes the fragments of erasure-coded bodies.
//!
//! A coded body has `k + m` fragments on as many drives, its *holders*. They are chosen per body
//! and are unrelated to the replicas of the body's PG, which only store its layout row. The
//! protocol and its invariants are described in docs/internals/erasure.md.
//!
//! | Module | Runs on | Responsibility |
//! |---|---|---|
//! | [`placement`] | any drive | Chooses holders and plans repairs, as pure functions |
//! | `streams`, `reader` | the gateway, or the primary in a repair | Write and read fragments |
//! | `hedging` | the gateway | Decides when parity replaces a late fragment |
//! | `holder` | the holder | Stores fragments in local PGs |
//! | `collector` | the holder | Deletes the fragments that no layout names |
//! | `check` | the primary and its replicas | Decides whether a fragment may be deleted |
//! | `tracker` | the primary | Remembers the health of each PG's layouts |

mod check;
mod collector;
mod hedging;
mod holder;
pub(crate) mod placement;
mod reader;
mod releases;
mod streams;
mod tracker;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    time::Duration,
};

use stria_base::DataId;
use stria_engine::layout::{Fragment, FragmentSet, PendingSet};
use stria_env::{
    Env,
    sync::{Permit, Semaphore},
};
use stria_placement::{DriveId, ErasureCounters, Fullness, space_of};
use stria_store::local_pg_of;

pub(crate) use self::{
    check::{check_fragments, check_layouts},
    collector::FragmentCollector,
    hedging::HedgePolicy,
    holder::FragmentHolder,
    reader::FragmentReader,
    streams::FragmentStreams,
    tracker::{LayoutTracker, PgLayouts, SurveyProgress, Tally},
};
use crate::{
    rpc::{Origin, PeerShard},
    shard::ClusterView,
    timeouts::{self, Clock},
};

/// The sizes and delays of erasure coding. Only tests use others than the defaults.
#[derive(Clone, Copy, Debug)]
pub struct ErasureOptions {
    /// The base-2 logarithm of the cell size of new bodies, from 12 to 20.
    pub cell_log2: u8,
    /// The same for packs. Members may be as large as such a cell.
    pub pack_cell_log2: u8,
    /// How long a new primary keeps the fragments of deleted bodies, because clients may still be
    /// reading them under pins that the previous primary held.
    pub reader_grace: Duration,
    /// The age at which a replicated body is converted or packed. Younger ones are often deleted
    /// anyway.
    pub conversion_age: Duration,
    /// How long a holder of a body without any redundancy may be down before it is replaced.
    pub urgent_down_time: Duration,
}

impl Default for ErasureOptions {
    fn default() -> Self {
        Self {
            // A cell is as large as the buffers in which clients' bodies are received and sent, so
            // most cells are passed on without a copy.
            cell_log2: 18,
            pack_cell_log2: 20,
            reader_grace: Duration::from_secs(300),
            conversion_age: Duration::from_secs(600),
            urgent_down_time: Duration::from_secs(300),
        }
    }
}

/// The state that all readers and writers of fragments of one shard or gateway share.
pub(crate) struct FragmentClient<E: Env> {
    pub(crate) view: Rc<ClusterView<E>>,
    /// The writer and its incarnation, as a [`PendingSet`] names them.
    writer: (u16, u64),
    pub(crate) options: Cell<ErasureOptions>,
    /// Bytes for the parity and the queued cells of coded writes.
    pub(crate) write_memory: Rc<Semaphore>,
    write_bytes_max: u64,
    /// The part of `write_memory` that is never spare.
    reserved_write_bytes: u64,
    pub(crate) counters: RefCell<ErasureCounters>,
    pub(crate) hedging: HedgePolicy,
    /// The recent rate of this shard's repairs, in bytes per second.
    pub(crate) repair_rate: Cell<u64>,
    /// The holders that have refused a fragment for lack of space, and when they last did.
    refused_at: RefCell<BTreeMap<DriveId, Duration>>,
}

impl<E: Env> FragmentClient<E> {
    /// `incarnation` is that of a shard's drive, and `memory_bytes` sizes the memory for writes
    /// and hedged reads.
    pub(crate) fn new(view: Rc<ClusterView<E>>, incarnation: u64, memory_bytes: usize) -> Self {
        let writer = match view.origin {
            Origin::Drive(drive) => (drive.0, incarnation),
            Origin::Gateway(process) => (0, process.0),
        };
        let memory = crate::memory_limits::coded_write_bytes(memory_bytes);
        let (options, counters, repair_rate, refused_at) = Default::default();
        Self {
            view,
            writer,
            options,
            write_memory: Semaphore::new(memory),
            write_bytes_max: memory,
            // Cells beyond `memory_bytes` would be copied out of their I/O buffers.
            reserved_write_bytes: memory - (memory_bytes as u64).min(memory / 4),
            counters,
            hedging: HedgePolicy::new(memory_bytes as u64),
            repair_rate,
            refused_at,
        }
    }

    pub(crate) fn used_write_bytes(&self) -> u64 {
        self.write_bytes_max - self.write_memory.free()
    }

    /// Takes memory for a larger window, unless other writes are using much of it.
    fn take_spare_write_memory(&self, bytes: u64) -> Option<Permit> {
        if self.write_memory.free() < self.reserved_write_bytes + bytes {
            return None;
        }
        self.write_memory.try_take(bytes)
    }

    /// Whether `drive` has recently refused a fragment for lack of space.
    pub(crate) fn is_full(&self, drive: DriveId) -> bool {
        let Some(refused_at) = self.refused_at.borrow().get(&drive).copied() else { return false };
        // Replicas take more space than fragments, so a holder is used again as soon as the map,
        // having had time to learn of the refusal, says that it has space.
        let has_space = space_of(&self.view.map(), drive).fullness == Fullness::Normal;
        self.view.env.now()
            < refused_at + if has_space { timeouts::FULL_VERDICT } else { timeouts::FULL_HOLDER }
    }

    fn mark_full(&self, drive: DriveId) {
        self.refused_at.borrow_mut().insert(drive, self.view.env.now());
    }

    /// Returns a set that has a fragment with a new id for each of `holders`.
    pub(crate) fn new_fragments(&self, data: u8, cell_log2: u8, holders: &[Option<DriveId>]) -> FragmentSet {
        let env = &self.view.env;
        let fragment = |drive: DriveId| Fragment { drive: drive.0, id: new_data_id(env) };
        FragmentSet { data, cell_log2, slots: holders.iter().map(|holder| holder.map(fragment)).collect() }
    }

    /// Returns the entry of a layout row which says that this process is writing `set`.
    pub(crate) fn pending(&self, set: FragmentSet) -> PendingSet {
        let (writer, incarnation) = self.writer;
        PendingSet { set, writer, incarnation, opened_ms: self.view.env.wall_ms() }
    }
}

/// Returns a random id for a new body or fragment.
pub fn new_data_id<E: Env>(env: &E) -> DataId {
    DataId(u128::from(env.random()) << 64 | u128::from(env.random()))
}

/// Returns the shard that holds `fragment`, or `None` if its drive is not in the map.
pub(crate) fn holder_of<E: Env>(view: &ClusterView<E>, fragment: Fragment) -> Option<PeerShard> {
    let pg_count = view.map().pgs.len() as u16;
    view.peer(DriveId(fragment.drive), local_pg_of(fragment.id, pg_count.max(1)))
}

/// Groups the ids of `fragments` by the shard that holds them.
pub(crate) fn group_by_holder<E: Env>(
    view: &ClusterView<E>,
    fragments: impl Iterator<Item = Fragment>,
) -> BTreeMap<PeerShard, Vec<DataId>> {
    let mut groups: BTreeMap<PeerShard, Vec<DataId>> = BTreeMap::new();
    for fragment in fragments {
        if let Some(holder) = holder_of(view, fragment) {
            groups.entry(holder).or_default().push(fragment.id);
        }
    }
    groups
}
