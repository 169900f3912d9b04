//! Nodes that do not reach each other, while the leader hears both: as when the link between two sites breaks, and a third one sees them. What needs
//! both would wait for ever: of two nodes that store everything alone, each write; of more, whatever comes in at one and belongs to the other.
//!
//! Invariant: one node at most counts as silent for that, and only while all others that store are up; it stays so until it reaches them again. Judged on
//! the thread "links" of the leader.

use std::collections::{BTreeMap, BTreeSet};

use stria_placement::{ClusterMap, NodeId};
use tokio::time::Instant;

use super::{
    links::{Peer, SILENCE},
    slowness::stores,
};

/// The node that others can do without, and since when the leader sees that it does not reach one of them.
#[derive(Default)]
pub(super) struct Partings(Option<(NodeId, Instant)>);

impl Partings {
    /// The node that has to count as silent; `None` when there is none. A parting lasts as long as a silence first: a node that has just started hears
    /// nobody yet. `me` is the leader, with the nodes that it hears and the number of copies that it has not completed.
    pub(super) fn judge(
        &mut self,
        map: &ClusterMap,
        heard: &BTreeMap<NodeId, Peer>,
        (me, own, own_copying): (NodeId, &BTreeSet<NodeId>, u64),
        now: Instant,
    ) -> Option<NodeId> {
        let parted = parted(map, heard, (me, own), now);
        let rank = |(id, count): &(&NodeId, &usize)| {
            let copying = heard.get(id).map_or(0, |peer| peer.introduction.condition.copying);
            let lacks_rows = if **id == me { own_copying > 0 } else { copying > 0 };
            (!map.nodes[id].is_up, **count, lacks_rows, **id)
        };
        // Nobody else has to go where the one that most others miss is needed.
        let most = parted.values().max().copied();
        let may_go = |(id, count): &(&NodeId, &usize)| !map.is_last_replica(**id) && Some(**count) == most;
        let worst = parted.iter().filter(may_go).max_by_key(rank).map(|(id, _)| *id);
        let since = |id| self.0.filter(|(known, _)| *known == id).map_or(now, |(_, since)| since);
        self.0 = worst.map(|id| (id, since(id)));
        let (id, since) = self.0?;
        let others = map.nodes.iter().filter(|(other, node)| **other != id && stores(node));
        let can_others = others.into_iter().all(|(_, node)| node.is_up);
        let is_certain = !map.nodes[&id].is_up || now.duration_since(since) >= SILENCE;
        (can_others && is_certain).then_some(id)
    }
}

/// The storing nodes that the leader hears, or is, and that do not reach all others of these, and how many they miss. One direction is enough: questions and
/// answers take the link of whoever asks.
fn parted(
    map: &ClusterMap,
    heard: &BTreeMap<NodeId, Peer>,
    (me, own): (NodeId, &BTreeSet<NodeId>),
    now: Instant,
) -> BTreeMap<NodeId, usize> {
    let is_there = |id: &NodeId| map.nodes.get(id).is_some_and(stores);
    let living = heard.iter().filter(|(_, peer)| !peer.is_silent(now));
    let living = living.map(|(id, peer)| (*id, &peer.introduction.hears)).chain([(me, own)]);
    let hears: BTreeMap<NodeId, &BTreeSet<NodeId>> = living.filter(|(id, _)| is_there(id)).collect();
    let count = |id: &NodeId| {
        let meets = |other: &&NodeId| hears[id].contains(other) && hears[*other].contains(id);
        hears.keys().filter(|other| *other != id && !meets(other)).count()
    };
    hears.keys().map(|id| (*id, count(id))).filter(|(_, count)| *count > 0).collect()
}

#[cfg(test)]
mod tests {
    use stria_placement::{MapChange, Node, NodeState, PgMapping};

    use super::*;

    const NOBODY: BTreeSet<NodeId> = BTreeSet::new();

    fn map(states: &[NodeState]) -> ClusterMap {
        let node = |state: &NodeState| Node { state: *state, is_up: true, incarnation: 1, ..Node::default() };
        ClusterMap {
            nodes: (1..).map(NodeId).zip(states.iter().map(node)).collect(),
            ..ClusterMap::default()
        }
    }

    fn without(map: &ClusterMap, node: u16) -> ClusterMap {
        map.apply(&MapChange::SetLiveness { node: NodeId(node), incarnation: 1, is_up: false })
            .expect("known")
    }

    /// What a leader concludes that hears the nodes 1, 2 and so on, which hear these, for long enough.
    fn judged(map: &ClusterMap, leader: u16, hears: &[&[u16]]) -> Option<u16> {
        let (now, mut partings) = (Instant::now(), Partings::default());
        let set = |ids: &[u16]| ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
        let all = || (1..).map(NodeId).zip(hears.iter().map(|ids| set(ids)));
        let peer = |(id, hears)| (id, Peer::for_test(id, hears, now + SILENCE));
        let heard = all().filter(|(id, _)| id.0 != leader).map(peer).collect();
        let own = all().find(|(id, _)| id.0 == leader).map_or(NOBODY, |(_, own)| own);
        let mut judge = |at| partings.judge(map, &heard, (NodeId(leader), &own, 0), at).map(|id| id.0);
        assert!(judge(now).is_none_or(|id| !map.nodes[&NodeId(id)].is_up), "one may have just started");
        judge(now + SILENCE)
    }

    #[test]
    fn of_two_that_do_not_hear_each_other_one_counts_as_silent() {
        let two = map(&[NodeState::Active, NodeState::Active, NodeState::Witness]);
        assert_eq!(judged(&two, 3, &[&[2, 3], &[1, 3]]), None);
        assert_eq!(judged(&two, 3, &[&[3], &[3]]), Some(2));
        assert_eq!(judged(&without(&two, 2), 3, &[&[3], &[3]]), Some(2), "it stays so");
        assert_eq!(judged(&without(&two, 1), 3, &[&[3], &[3]]), Some(1), "the other one serves");
        assert_eq!(judged(&two, 1, &[&[2, 3], &[3]]), Some(2), "the second one does not reach the leader");
        let entry = PgMapping {
            epoch: 1,
            acting: vec![NodeId(2)],
            last_acting: vec![NodeId(2)],
            ..PgMapping::default()
        };
        let alone = two.apply(&MapChange::SetMappings(vec![(0, entry)])).expect("never refused");
        assert_eq!(judged(&alone, 3, &[&[3], &[3]]), Some(1), "the second one alone has the rows");
    }

    #[test]
    fn of_several_the_one_that_others_miss_most_counts_as_silent() {
        let four = map(&[NodeState::Active; 4]);
        assert_eq!(judged(&four, 4, &[&[2, 3, 4], &[1, 3, 4], &[1, 2, 4], &[1, 2, 3]]), None);
        assert_eq!(judged(&four, 4, &[&[4], &[3, 4], &[2, 4], &[1, 2, 3]]), Some(1));
        assert_eq!(
            judged(&four, 4, &[&[2, 4], &[1, 3, 4], &[1, 2, 4], &[1, 2, 3]]),
            Some(3),
            "one direction is enough"
        );
        let three = [&[4][..], &[3, 4], &[2, 4], &[1, 2, 3]];
        assert_eq!(judged(&without(&four, 4), 4, &three), None, "no other one may be missing");
        assert_eq!(
            judged(&without(&four, 3), 4, &three),
            None,
            "one that returns does not stay out for the first"
        );
    }
}
