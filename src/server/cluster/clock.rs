//! Cluster time: the wall clock on which a majority of the Raft voters agree.
//!
//! Expiry, object locks and timestamps depend on the wall clock, so one wrong clock could delete
//! data on all replicas. Heartbeats therefore carry each node's clock. When more than half of the
//! voters are within [`TOLERANCE_MS`] of one another, their median is the cluster time.
//!
//! A node keeps that time as an offset from its monotonic clock, and [`now_ms`] compares the local
//! clock with it on every call. A jump of the local clock thus never reaches a decision, not even
//! before the next heartbeat. While there is no majority, the last offset stays in force. A starting
//! node without a majority adopts the cluster time of a running node, or else waits.
//!
//! A standalone server has no cluster time and trusts its own clock.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicI64, Ordering::Relaxed},
    time::{SystemTime, UNIX_EPOCH},
};

use stria_placement::{ClusterMap, MapChange, NodeId};
use stria_runtime::mono_ns;
use tokio::time::Instant;

use super::links::Peer;

/// The largest difference between a correct clock and the cluster time. It is well above the delay
/// of a heartbeat, which is at most two seconds.
pub const TOLERANCE_MS: u64 = 10_000;
const UNKNOWN: i64 = i64::MIN;

/// The cluster time as a [`ClockOffset`], or [`UNKNOWN`]. Like the clocks, it is process-wide.
static CLUSTER_TIME: AtomicI64 = AtomicI64::new(UNKNOWN);

/// A wall clock minus this machine's monotonic clock, in milliseconds. It stays constant while both run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ClockOffset(i64);

impl ClockOffset {
    /// The offset of a clock that reads `wall_ms` now.
    pub fn of(wall_ms: u64) -> Self {
        Self(wall_ms.min(i64::MAX as u64 / 2) as i64 - monotonic_ms())
    }

    fn is_near(self, other: Self) -> bool {
        self.0.abs_diff(other.0) <= TOLERANCE_MS
    }
}

fn monotonic_ms() -> i64 {
    (mono_ns() / 1_000_000) as i64
}

/// This machine's own wall clock, in milliseconds since 1970.
#[expect(clippy::disallowed_methods, reason = "this is the adapter that reads the wall clock")]
pub(super) fn local_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |elapsed| elapsed.as_millis() as u64)
}

fn cluster_offset() -> Option<ClockOffset> {
    Some(ClockOffset(CLUSTER_TIME.load(Relaxed))).filter(|offset| offset.0 != UNKNOWN)
}

/// The cluster time in milliseconds since 1970; `None` while it is unknown.
pub(super) fn cluster_ms() -> Option<u64> {
    cluster_offset().map(|offset| (offset.0 + monotonic_ms()).max(0) as u64)
}

/// The time to use for every decision and timestamp, in milliseconds since 1970: the local clock, or
/// the cluster time if the local clock is wrong. Any thread may call it.
#[must_use]
pub fn now_ms() -> u64 {
    let local = local_ms();
    cluster_ms().filter(|cluster| cluster.abs_diff(local) > TOLERANCE_MS).unwrap_or(local)
}

/// Whether the local clock is further than [`TOLERANCE_MS`] from the cluster time.
#[must_use]
pub fn is_wrong() -> bool {
    cluster_ms().is_some_and(|cluster| cluster.abs_diff(local_ms()) > TOLERANCE_MS)
}

/// The clocks of this node, `me`, and of all reachable nodes.
fn clocks(me: NodeId, peers: &BTreeMap<NodeId, Peer>) -> BTreeMap<NodeId, ClockOffset> {
    let now = Instant::now();
    let reachable = peers.iter().filter(|(_, peer)| !peer.is_silent(now));
    let of_peers = reachable.filter_map(|(id, peer)| Some((*id, peer.clock?)));
    of_peers.chain([(me, ClockOffset::of(local_ms()))]).collect()
}

/// The median of the clocks with which more than half of the voters agree.
fn majority(clocks: &BTreeMap<NodeId, ClockOffset>, voters: &BTreeSet<NodeId>) -> Option<ClockOffset> {
    let votes = || voters.iter().filter_map(|voter| clocks.get(voter).copied());
    let has_majority =
        |one: &ClockOffset| 2 * votes().filter(|other| one.is_near(*other)).count() > voters.len();
    let mut agreed: Vec<ClockOffset> = votes().filter(has_majority).collect();
    agreed.sort_unstable();
    agreed.get(agreed.len().checked_sub(1)? / 2).copied()
}

/// Updates the cluster time from the latest heartbeats. Returns whether it is known.
pub(super) fn update(me: NodeId, peers: &BTreeMap<NodeId, Peer>, voters: &BTreeSet<NodeId>) -> bool {
    let of_running_node = || peers.values().find_map(|peer| peer.cluster_time);
    let time = majority(&clocks(me, peers), voters).or_else(cluster_offset).or_else(of_running_node);
    time.inspect(|offset| CLUSTER_TIME.store(offset.0, Relaxed)).is_some()
}

/// How far the clock of each reachable node is ahead of the cluster time, in milliseconds.
pub(super) fn errors_ms(me: NodeId, peers: &BTreeMap<NodeId, Peer>) -> BTreeMap<NodeId, i64> {
    let Some(cluster) = cluster_offset() else { return BTreeMap::new() };
    clocks(me, peers).into_iter().map(|(id, clock)| (id, clock.0 - cluster.0)).collect()
}

/// The change that marks a node's clock as wrong in the map, or as right again. A marked clock has
/// to return to half the tolerance, so that a clock at the limit does not move primaries back and forth.
pub(super) fn next_change(map: &ClusterMap, errors_ms: &BTreeMap<NodeId, i64>) -> Option<MapChange> {
    map.nodes.iter().find_map(|(id, node)| {
        let limit_ms = if node.has_wrong_clock { TOLERANCE_MS / 2 } else { TOLERANCE_MS };
        let is_wrong = errors_ms.get(id)?.unsigned_abs() > limit_ms;
        let change = MapChange::SetWrongClock { node: *id, incarnation: node.incarnation, is_wrong };
        (is_wrong != node.has_wrong_clock).then_some(change)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_time_needs_a_majority_of_the_voters() {
        const DAY: i64 = 86_400_000;
        let of = |clocks: &[(u16, i64)]| {
            let clocks = clocks.iter().map(|(id, ms)| (NodeId(*id), ClockOffset(*ms))).collect();
            majority(&clocks, &[1, 2, 3].map(NodeId).into()).map(|offset| offset.0)
        };
        assert_eq!(of(&[(1, 0), (2, 5), (3, 40 * DAY)]), Some(0));
        assert_eq!(of(&[(1, 0), (2, 5), (3, -40 * DAY)]), Some(0));
        assert_eq!(of(&[(1, 0), (2, 8_000), (3, 16_000)]), Some(8_000));
        assert_eq!(of(&[(1, 0), (3, DAY)]), None, "one of the two is wrong");
        assert_eq!(of(&[(1, 0), (3, DAY), (4, DAY)]), None, "node 4 is no voter");
    }
}
