//! Nodes that live, and whose drives are much slower than those of others: everything that they are primary of waits for them.
//!
//! Invariant: one node at most is called slow, and only while all that store placement groups are up: whoever is judged by the others needs them. The
//! thread "links" judges.

use std::{collections::BTreeMap, time::Duration};

use stria_placement::{ClusterMap, MapChange, Node, NodeId, NodeState};
use tokio::time::Instant;

/// Flushes of a slow node take longer than this, and this many times as long as those of others.
const SLOW: Duration = Duration::from_millis(10);
const SLOW_TIMES: u32 = 5;
/// So long they have to do so before the node gives its primaries away.
const SLOW_FOR: Duration = Duration::from_secs(5);
/// So long they have to take less than half of that before the node gets them back.
const NORMAL_FOR: Duration = Duration::from_secs(60);

/// A drive that has not finished a flush for so long hangs.
const HANG: Duration = Duration::from_secs(10);

/// A time in milliseconds, for people.
pub(super) fn in_ms(time: Duration) -> f64 {
    (time.as_secs_f64() * 10_000.0).round() / 10.0
}

/// What Raft's leader has seen of slow nodes.
#[derive(Default)]
pub(super) struct Slowness {
    /// The node that has become slow or normal and is not called so yet, and since when.
    changed: Option<(NodeId, Instant)>,
}

impl Slowness {
    /// The change of the map that is due, and the reason for people. `times` says how long flushes take on each node.
    pub(super) fn judge(
        &mut self,
        map: &ClusterMap,
        times: &BTreeMap<NodeId, Duration>,
        now: Instant,
    ) -> Option<(MapChange, String)> {
        let known = map.nodes.iter().find(|(_, node)| node.is_slow && stores(node)).map(|(id, _)| *id);
        let (changed, lasts) = match known {
            // Of a node that has nothing to flush nothing new is known.
            Some(id) => {
                let both = compare(times, id)?;
                (Some(id).filter(|_| !is_slow(both, 2)), NORMAL_FOR)
            }
            None => (slow_one(map, times), SLOW_FOR),
        };
        let since = self.changed.filter(|(id, _)| changed == Some(*id)).map_or(now, |(_, since)| since);
        self.changed = changed.map(|id| (id, since));
        let id = changed.filter(|_| now.duration_since(since) >= lasts)?;
        let what = match known {
            None => "is slow, and gives its primaries to others",
            Some(_) => "is as fast as others again, and gets its primaries back",
        };
        let (own, usual) = compare(times, id)?;
        let (own, usual) = (in_ms(own), in_ms(usual));
        let why = format!("node {id} {what}: a flush of its log takes {own} ms, elsewhere {usual} ms");
        let incarnation = map.nodes[&id].incarnation;
        Some((MapChange::SetSlow { node: id, incarnation, is_slow: known.is_none() }, why))
    }
}

/// The node whose drives finish nothing any more; `None` when there are several, or another one that stores placement groups is down. Nobody but itself could
/// give its primaries away, and for that it needs its drives.
pub(super) fn hanging(map: &ClusterMap, times: &BTreeMap<NodeId, Duration>) -> Option<NodeId> {
    let hangs = |id: &NodeId| times.get(id).is_some_and(|time| *time >= HANG);
    let storing = || map.nodes.iter().filter(|(_, node)| stores(node));
    let mut hanging = storing().map(|(id, _)| *id).filter(hangs);
    let id = hanging.next().filter(|_| hanging.next().is_none())?;
    let can_others = storing().all(|(other, node)| *other == id || node.is_up);
    (can_others && !map.is_last_replica(id)).then_some(id)
}

/// Whether a node is meant to store placement groups.
pub(super) fn stores(node: &Node) -> bool {
    matches!(node.state, NodeState::Active | NodeState::Drained)
}

/// How long a flush takes on a node, and on the others: half of them are faster. `None` when too few have something to flush; of two others the slower
/// one counts, so that neither of two slow nodes is judged by a third.
fn compare(times: &BTreeMap<NodeId, Duration>, id: NodeId) -> Option<(Duration, Duration)> {
    let mut others: Vec<Duration> =
        times.iter().filter(|(of, _)| **of != id).map(|(_, time)| *time).collect();
    others.sort_unstable();
    Some((*times.get(&id)?, *others.get(others.len() / 2).filter(|_| others.len() > 1)?))
}

/// Whether flushes would be slow if they took `times` times as long as they do.
fn is_slow((own, usual): (Duration, Duration), times: u32) -> bool {
    own * times > SLOW.max(usual * SLOW_TIMES)
}

/// The one slow node among those that store placement groups; `None` when there are several, or one is down.
fn slow_one(map: &ClusterMap, times: &BTreeMap<NodeId, Duration>) -> Option<NodeId> {
    let storing = || map.nodes.iter().filter(|(_, node)| stores(node));
    let mut slow =
        storing().map(|(id, _)| *id).filter(|id| compare(times, *id).is_some_and(|both| is_slow(both, 1)));
    slow.next().filter(|_| slow.next().is_none() && storing().all(|(_, node)| node.is_up))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(count: u16) -> ClusterMap {
        (1..=count).fold(ClusterMap::default(), |map, id| {
            let node = Node { store: id.to_string(), incarnation: 4, is_up: true, ..Node::default() };
            map.apply(&MapChange::RegisterNode(NodeId(id), node)).expect("new")
        })
    }

    /// Judges every quarter of a second for some seconds, while flushes take these times on the nodes 1, 2 and so on, milliseconds; 0 where there is
    /// nothing to flush. Returns the map afterwards, and after how many seconds it changed.
    fn pass(
        judge: &mut Slowness,
        at: &mut Instant,
        map: &ClusterMap,
        ms: &[u64],
        seconds: u64,
    ) -> (ClusterMap, Option<u64>) {
        let times = (1..).map(NodeId).zip(ms.iter().copied().map(Duration::from_millis));
        let times = times.filter(|(_, time)| !time.is_zero()).collect();
        let (mut map, begun, mut changed) = (map.clone(), *at, None);
        while at.duration_since(begun) < Duration::from_secs(seconds) {
            *at += Duration::from_millis(250);
            if let Some((change, _)) = judge.judge(&map, &times, *at) {
                map = map.apply(&change).expect("it fits the map");
                assert_eq!(changed.replace(at.duration_since(begun).as_secs()), None, "it changes its mind");
            }
        }
        (map, changed)
    }

    #[test]
    fn a_slow_node_is_called_so_after_seconds_and_until_it_was_normal_for_a_minute() {
        let (mut judge, mut at, map) = (Slowness::default(), Instant::now(), cluster(3));
        let mut pass = |map: &ClusterMap, ms: &[u64], seconds| pass(&mut judge, &mut at, map, ms, seconds);
        assert_eq!(pass(&map, &[1, 60, 2], 4).1, None);
        assert_eq!(pass(&map, &[1, 6, 2], 1).1, None);
        let (slow, after) = pass(&map, &[1, 60, 2], 20);
        assert_eq!((after, slow.nodes[&NodeId(2)].is_slow), (Some(5), true));
        assert_eq!(pass(&slow, &[1, 2, 2], 50).1, None);
        assert_eq!(pass(&slow, &[1, 9, 2], 1).1, None, "nearly slow is not normal");
        assert_eq!(pass(&slow, &[1, 2, 2], 50).1, None);
        assert_eq!(pass(&slow, &[60, 2, 2], 5).1, None, "no other one meanwhile");
        let (normal, after) = pass(&slow, &[1, 2, 2], 20);
        assert!(after.is_some() && normal.nodes.values().all(|node| !node.is_slow));
    }

    #[test]
    fn a_node_whose_drives_hang_counts_as_silent_while_others_can_serve() {
        let judged = |map: &ClusterMap, seconds: &[u64]| {
            let times = (1..).map(NodeId).zip(seconds.iter().copied().map(Duration::from_secs)).collect();
            hanging(map, &times).map(|id| id.0)
        };
        let two = cluster(2);
        assert_eq!(judged(&two, &[0, 12]), Some(2));
        assert_eq!(judged(&two, &[0, 8]), None);
        assert_eq!(judged(&two, &[12, 12]), None);
        let down = |node| {
            two.apply(&MapChange::SetLiveness { node: NodeId(node), incarnation: 4, is_up: false })
                .expect("known")
        };
        assert_eq!(judged(&down(2), &[0, 12]), Some(2), "it stays so");
        assert_eq!(judged(&down(1), &[0, 12]), None, "the other one is down");
    }

    #[test]
    fn nobody_is_judged_without_others_to_compare_with() {
        let judged = |map: &ClusterMap, ms: &[u64]| {
            let (map, after) = pass(&mut Slowness::default(), &mut Instant::now(), map, ms, 20);
            let slow = map.nodes.iter().find(|(_, node)| node.is_slow && stores(node));
            after.and_then(|_| slow.map(|(id, _)| id.0))
        };
        let three = cluster(3);
        assert_eq!(judged(&three, &[60, 1, 1]), Some(1));
        assert_eq!(judged(&three, &[60, 60, 1]), None, "two are slow");
        assert_eq!(judged(&three, &[60, 1, 0]), None, "one has nothing to flush");
        assert_eq!(judged(&three, &[40, 10, 10]), None, "all are slow drives");
        assert_eq!(judged(&three, &[9, 1, 1]), None, "that is no trouble");
        assert_eq!(judged(&cluster(5), &[60, 60, 1, 1, 1]), None, "two are slow");
        let hear = MapChange::SetLiveness { node: NodeId(2), incarnation: 4, is_up: false };
        assert_eq!(judged(&cluster(4).apply(&hear).expect("known"), &[60, 0, 1, 1]), None, "one is down");
        let gone = three
            .apply(&MapChange::SetSlow { node: NodeId(3), incarnation: 4, is_slow: true })
            .expect("known");
        let leave = |map: &ClusterMap, state| {
            map.apply(&MapChange::SetState(NodeId(3), state)).expect("it stores nothing")
        };
        let gone = leave(&leave(&gone, NodeState::Leaving), NodeState::Removed);
        let four = gone
            .apply(&MapChange::RegisterNode(NodeId(4), Node { is_up: true, ..Node::default() }))
            .expect("new");
        assert_eq!(judged(&four, &[1, 60, 0, 1]), Some(2), "a slow node that was removed is no matter");
    }
}
