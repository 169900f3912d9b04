//! What a node says of itself to the others, again and again.
//!
//! Invariant: data cores write their part, the thread "links" reads all; nobody waits.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use serde::{Deserialize, Serialize};
use stria_base::CoreId;
use stria_pg::Cluster;
use stria_placement::NodeId;
use stria_store::{SpaceLevel, Store};
use tokio::time::Instant;

use super::links::Peer;
use crate::host::env::RealEnv;

/// How a node is, or one of its cores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Condition {
    /// How long a flush of the log takes on the slowest core, microseconds; `None` while there is nothing to flush.
    pub flush_us: Option<u64>,
    /// How many copies of placement groups the node has not completed.
    pub copying: u64,
    /// How many copies at other nodes lack more than the newest records, of the placement groups that this one is primary of.
    pub behind: u64,
    /// Whether a core has no room for new objects.
    pub is_full: bool,
    /// Bytes of the node's volumes that are in use.
    pub used_bytes: u64,
    /// How many records other members lack, of the placement groups that this one is primary of.
    pub lag_records: u64,
    /// How many of the node's replicas have corruption that scrubbing found and could not repair.
    pub corrupt: u64,
}

impl Condition {
    /// The condition of a core with this store.
    pub fn of_core(store: &Store<RealEnv>, cluster: &Cluster<RealEnv>) -> Self {
        let lag = cluster.lag();
        let flush_us = store.flush_ns().map(|ns| ns / 1_000);
        let is_full = store.space_level() != SpaceLevel::All;
        Self {
            flush_us,
            copying: lag.copying,
            behind: lag.behind,
            is_full,
            used_bytes: store.bytes_in_use(),
            lag_records: lag.records,
            corrupt: store.corrupt_pg_count(),
        }
    }
}

/// The condition of each data core of this node, its fields in their order. Clones are the same figures.
#[derive(Clone)]
pub struct Figures(Arc<[[AtomicU64; 7]]>);

impl Figures {
    pub(super) fn new(cores: u16) -> Self {
        Self((0..cores).map(|_| Default::default()).collect())
    }

    /// Sets the condition of a core.
    pub fn set(&self, core: CoreId, condition: Condition) {
        let Condition { flush_us, copying, behind, is_full, used_bytes, lag_records, corrupt } = condition;
        let figures =
            [flush_us.unwrap_or(0), copying, behind, u64::from(is_full), used_bytes, lag_records, corrupt];
        for (figure, now) in self.0[usize::from(core.0)].iter().zip(figures) {
            figure.store(now, Relaxed);
        }
    }

    /// The condition of the whole node.
    pub(super) fn all(&self) -> Condition {
        let of_cores = |nth: usize| self.0.iter().map(move |core| core[nth].load(Relaxed));
        Condition {
            flush_us: of_cores(0).max().filter(|longest| *longest > 0),
            copying: of_cores(1).sum(),
            behind: of_cores(2).sum(),
            is_full: of_cores(3).any(|is_full| is_full > 0),
            used_bytes: of_cores(4).sum(),
            lag_records: of_cores(5).sum(),
            corrupt: of_cores(6).sum(),
        }
    }
}

/// The conditions of all nodes that are heard. `me` is this node, with its own figures.
pub(super) fn conditions(
    peers: &BTreeMap<NodeId, Peer>,
    (me, own): (NodeId, &Figures),
) -> BTreeMap<NodeId, Condition> {
    let now = Instant::now();
    let heard = peers.iter().filter(|(_, peer)| !peer.is_silent(now));
    heard.map(|(id, peer)| (*id, peer.introduction.condition)).chain([(me, own.all())]).collect()
}

/// How long flushes take on the nodes that have something to flush.
pub(super) fn flush_times(conditions: &BTreeMap<NodeId, Condition>) -> BTreeMap<NodeId, Duration> {
    let time =
        |(id, condition): (&NodeId, &Condition)| Some((*id, Duration::from_micros(condition.flush_us?)));
    conditions.iter().filter_map(time).collect()
}

/// A node that was full gets no more placement groups for so long: with room that came free a moment ago it would be full again.
const FULL_FOR: Duration = Duration::from_secs(600);

/// When Raft's leader last heard of each node that it had no room for new objects.
#[derive(Default)]
pub(super) struct Full(BTreeMap<NodeId, Instant>);

impl Full {
    /// The nodes that are full, or were a moment ago.
    pub(super) fn judge(
        &mut self,
        conditions: &BTreeMap<NodeId, Condition>,
        now: Instant,
    ) -> BTreeSet<NodeId> {
        let full = conditions.iter().filter(|(_, condition)| condition.is_full);
        self.0.extend(full.map(|(id, _)| (*id, now)));
        self.0.retain(|_, at| now.duration_since(*at) < FULL_FOR);
        self.0.keys().copied().collect()
    }
}
