//! What Raft's leader does about nodes that fall silent or return, and about what they left unfinished.
//!
//! Invariant: the map changes by commands only, each judged by what this node hears itself. A node that leads no more proposes in vain: its
//! commands find no majority. Runs on the thread "links" of every node, and acts on that of the leader.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    rc::Rc,
    time::Duration,
};

use stria_base::{BucketId, BucketState};
use stria_meta::{
    Command, Consensus, Snapshot,
    raft::{MembershipChange, RaftFailure, RaftStatus},
};
use stria_placement::{
    ClusterMap, MapChange, Node, NodeId, NodeState, REPLICATION_FACTOR, RebalanceLimits, initial_mappings,
    plan_changes,
};
use tokio::{
    task::spawn_local,
    time::{Instant, interval},
};

use super::{
    Me, clock,
    figures::{Full, conditions, flush_times},
    leases::Leases,
    links::{Peer, SILENCE},
    partings::Partings,
    redundancy::AvailabilityLog,
    slowness::{Slowness, hanging},
    voters,
};
use crate::handlers::bucket::delete_bucket::DELETION_NS_MAX;

/// Time between two looks at all nodes.
const LOOK: Duration = Duration::from_millis(250);
/// For so long no node may have come or gone before anything moves that does not have to: a node that comes and goes would take its PGs along
/// each time.
const CALM: Duration = Duration::from_secs(10);
/// After so long a silent node is absent, and others take over what it stores.
const ABSENCE: Duration = Duration::from_secs(1_800);
/// How much moves at once then.
const PACE: RebalanceLimits = RebalanceLimits { primaries: 64, backfills: 16 };
/// The largest number of nodes that decide with Raft: each change waits for most of them.
const VOTERS_MAX: usize = 7;
/// A deletion of a bucket that lasts longer has lost its node. A living one gives up before: were a later deletion of the bucket under way by then,
/// what the first one found would end it, and writes in between would be lost.
const DELETION_MAX: Duration = Duration::from_secs(60);
const _: () = assert!(DELETION_MAX.as_nanos() as u64 > 2 * DELETION_NS_MAX);

/// Supervises the cluster until Raft fails on this node. A new cluster has its first map when `nodes` nodes are there.
pub(super) async fn run(me: Rc<Me>, nodes: usize) {
    let (started, mut looks) = (Instant::now(), interval(LOOK));
    let (mut restless_at, mut reached_at, mut deletions) = (started, started, BTreeMap::new());
    let (mut up, mut silent, mut leases) = (BTreeSet::new(), BTreeMap::new(), Leases::default());
    let (mut slowness, mut partings, mut full) = (Slowness::default(), Partings::default(), Full::default());
    let mut availability = AvailabilityLog::default();
    loop {
        looks.tick().await;
        let map = me.raft.snapshots().borrow().cluster.clone();
        let now = Instant::now();
        let up_now = map.nodes.iter().filter(|(_, node)| node.is_up).map(|(id, _)| *id).collect();
        if up != up_now {
            (up, restless_at) = (up_now, now);
        }
        let lead = me.raft.status().borrow().clone();
        let seen = me.links.seen();
        if let Some(why) = end_of(&me, &lead, &seen.peers) {
            return tracing::error!("{why}");
        }
        if let Some(change) = other_address(&map, me.identity.node, seen.address) {
            let _ = me.raft.propose(Command::Cluster(change)).await;
        }
        if lead.leader != Some(me.identity.node) {
            deletions.clear();
            silent.clear();
            (leases, slowness, partings) = (Leases::default(), Slowness::default(), Partings::default());
            reached_at = now;
            continue;
        }
        let state = me.raft.snapshots().borrow().clone();
        let over = leases.over(&state.locks, now);
        propose_all(&me, over.into_iter().chain(deletion_to_end(&state, &mut deletions, now)));
        let heard = seen.peers;
        let conditions = conditions(&heard, (me.identity.node, &me.figures));
        let times = flush_times(&conditions);
        let full = full.judge(&conditions, now);
        let useless = hanging(&map, &times).or_else(|| {
            let own = (me.identity.node, &me.links.heard(), conditions[&me.identity.node].copying);
            partings.judge(&map, &heard, own, now)
        });
        if let Some(change) = next_member_change(&map, &lead, &heard, now) {
            me.raft.change_membership(change).await;
        }
        if lead.voters.len() == 1 || is_reached(&heard, me.identity.node, now) {
            reached_at = now;
        }
        let judge = |id: &NodeId, node: &Node| match *id == me.identity.node {
            _ if useless == Some(*id) => Some(false),
            // Calls of others would wait in vain for a node that reaches them, and that they do not reach.
            true if now.duration_since(reached_at) >= SILENCE && !map.is_last_replica(*id) => Some(false),
            true => me.is_serving().then_some(true),
            false => is_up(heard.get(id), node, started, now),
        };
        let judged = map.nodes.iter().map(|(id, node)| (*id, judge(id, node))).collect();
        let calm = !map.rebalance_paused && now.duration_since(restless_at) >= CALM;
        availability.update(&map, now.duration_since(restless_at) >= CALM);
        let slow = slowness.judge(&map, &times, now);
        let change = clock::next_change(&map, &clock::errors_ms(me.identity.node, &heard))
            .or_else(|| next_change(&map, (&judged, &full), (nodes, me.common.pg_count), calm))
            .or_else(|| removal(&map, &lead))
            .or_else(|| absence(&map, &mut silent, now).filter(|_| !map.rebalance_paused))
            .or_else(|| slow.map(|(change, why)| (tracing::warn!("{why}"), change).1));
        if let Some(change) = change {
            tell(&map, &change);
            // What did not succeed is due at the next look too.
            let _ = me.raft.propose(Command::Cluster(change)).await;
        }
    }
}

/// Proposes commands beside each other. What does not succeed is due at the next look too.
fn propose_all(me: &Me, commands: impl Iterator<Item = Command>) {
    for command in commands {
        let raft = me.raft.clone();
        spawn_local(async move { drop(raft.propose(command).await) });
    }
}

/// Tells the log of a change that people may want to know of.
fn tell(map: &ClusterMap, change: &MapChange) {
    match change {
        MapChange::SetLiveness { node, is_up: true, .. } => tracing::info!("node {node} is up"),
        MapChange::SetLiveness { node, .. } if map.nodes[node].is_stopping => {
            tracing::info!("node {node} has ended")
        }
        MapChange::SetLiveness { node, .. } => tracing::warn!("node {node} is silent"),
        MapChange::SetWrongClock { node, is_wrong: true, .. } => {
            tracing::warn!(%node, "a node's clock is wrong; moving its primaries")
        }
        MapChange::SetWrongClock { node, .. } => tracing::info!(%node, "a node's clock is right again"),
        MapChange::SetState(node, NodeState::Removed) => tracing::info!("node {node} has left the cluster"),
        _ => {}
    }
}

/// Why this node cannot go on; `None` while it can.
fn end_of(me: &Me, lead: &RaftStatus, heard: &BTreeMap<NodeId, Peer>) -> Option<String> {
    if let Some(RaftFailure::Storage(failure)) = &lead.failure {
        let why = "this node leaves the cluster, because its log of buckets and accounts failed";
        return Some(format!("{why}: {failure}; mend the drive and start again"));
    }
    let is_removed = !me.lease.has_quorum() && is_removed(heard, me.identity.node);
    let why = "this node was removed from the cluster, which has all its objects: its data directory can be deleted";
    is_removed.then(|| why.to_owned())
}

/// Whether others know that a node was removed. One that was cut off then hears nothing more of the cluster itself.
fn is_removed(heard: &BTreeMap<NodeId, Peer>, me: NodeId) -> bool {
    let known = heard.values().filter_map(|peer| peer.introduction.nodes.get(&me));
    known.into_iter().any(|node| node.state == NodeState::Removed)
}

/// The end of a deletion whose node must have died: the bucket takes writes again. `seen` has the deletions under way, and since when this
/// node knows of them.
fn deletion_to_end(
    state: &Snapshot,
    seen: &mut BTreeMap<BucketId, Instant>,
    now: Instant,
) -> Option<Command> {
    seen.retain(|id, _| state.states.of(*id) == BucketState::Deleting);
    for id in state.states.deleting() {
        if now.duration_since(*seen.entry(id).or_insert(now)) >= DELETION_MAX {
            let name = state.buckets.values().find(|bucket| bucket.bucket_id() == id)?.name.clone();
            // A late one would end a deletion that begins anew.
            seen.insert(id, now);
            return Some(Command::EndDeletion { name, id, is_empty: false });
        }
    }
    None
}

/// Says of a node that has been silent for long that others should take over what it stores, if there are enough of them. `silent` has since when
/// this node knows of each silence.
fn absence(map: &ClusterMap, silent: &mut BTreeMap<NodeId, Instant>, now: Instant) -> Option<MapChange> {
    let stores = |node: &Node| matches!(node.state, NodeState::Active | NodeState::Drained);
    let is_silent =
        |id: &NodeId| map.nodes.get(id).is_some_and(|node| !node.is_up && node.state == NodeState::Active);
    silent.retain(|id, _| is_silent(id));
    for id in map.nodes.keys().filter(|id| is_silent(id)) {
        silent.entry(*id).or_insert(now);
    }
    let others = map.nodes.values().filter(|node| node.is_up && stores(node)).count();
    let gone = silent.iter().find(|(_, since)| now.duration_since(**since) >= ABSENCE);
    gone.filter(|_| others >= REPLICATION_FACTOR).map(|(id, _)| MapChange::SetState(*id, NodeState::Out))
}

/// Corrects the address of this node in the map, if that means another machine to others: a name of this machine may stand for `127.0.1.1` here.
fn other_address(map: &ClusterMap, me: NodeId, seen_by_others: Option<SocketAddr>) -> Option<MapChange> {
    let (node, address) = (map.nodes.get(&me)?, seen_by_others?);
    let known: SocketAddr = node.address.parse().ok()?;
    let is_better = known.ip().is_loopback() && !address.ip().is_loopback();
    is_better.then(|| MapChange::RegisterNode(me, Node { address: address.to_string(), ..node.clone() }))
}

/// Whether some other node that is heard says that it hears this one.
fn is_reached(heard: &BTreeMap<NodeId, Peer>, me: NodeId, now: Instant) -> bool {
    heard.values().any(|peer| !peer.is_silent(now) && peer.introduction.hears.contains(&me))
}

/// The next change of who gets Raft's log and decides on it: nodes that were removed leave, nodes that the map has decide, and a new node gets
/// the log before it is in the map.
fn next_member_change(
    map: &ClusterMap,
    lead: &RaftStatus,
    heard: &BTreeMap<NodeId, Peer>,
    now: Instant,
) -> Option<MembershipChange> {
    if !map.has_mappings() {
        // The first members of the PGs are those that founded the cluster: of one that had objects before, only they have them.
        return None;
    }
    let has_log = |id: &NodeId| lead.voters.contains(id) || lead.learners.contains(id);
    if lead.is_joint {
        // The leader before did not end its change.
        return Some(MembershipChange::Promote(Vec::new()));
    }
    let is_heard =
        |id: &NodeId| lead.leader == Some(*id) || heard.get(id).is_some_and(|peer| !peer.is_silent(now));
    let is_up =
        |id: &&NodeId| map.nodes.get(id).is_some_and(|node| node.is_up && node.state != NodeState::Leaving);
    if let Some(out) = lead.voters.iter().find(|id| has_left(map, **id)) {
        let mut voters = &lead.voters - &[*out].into();
        let has_room = voters.len().is_multiple_of(2);
        voters.extend(lead.learners.iter().find(is_up).filter(|_| has_room));
        // Until then it stays: with two that decide neither could die.
        let are_enough = voters.len() >= lead.voters.len().min(REPLICATION_FACTOR);
        if are_enough && 2 * voters.iter().filter(|id| is_heard(id)).count() > voters.len() {
            return Some(MembershipChange::ReplaceVoters(voters));
        }
    }
    let is_even = lead.voters.len().is_multiple_of(2);
    // A dead node that others replace decides no more, where fewer have to live without its vote, or another one takes it.
    let is_gone = |id: &&NodeId| match map.nodes.get(id).map(|node| node.state) {
        Some(NodeState::Removed) => true,
        Some(NodeState::Leaving | NodeState::Out) => {
            !is_heard(id) && (is_even || lead.learners.iter().any(|id| is_up(&id)))
        }
        _ => false,
    };
    if let Some(gone) = lead.voters.iter().chain(&lead.learners).find(is_gone) {
        return Some(MembershipChange::Remove(*gone));
    }
    // An odd number decides: of two, or of four, no more may die than of one less, and one more can.
    let missing = if is_even { 1 } else { 2 };
    let new: Vec<NodeId> = lead.learners.iter().filter(is_up).copied().take(missing).collect();
    if let Some(voters) = voters::across_zones(map, lead, VOTERS_MAX) {
        if voters != lead.voters && 2 * voters.iter().filter(|id| is_heard(id)).count() > voters.len() {
            return Some(MembershipChange::ReplaceVoters(voters));
        }
    } else if new.len() == missing && lead.voters.len() + missing <= VOTERS_MAX {
        return Some(MembershipChange::Promote(new));
    }
    let may_join = |id: &NodeId, peer: &Peer| match map.nodes.get(id) {
        Some(node) => node.state != NodeState::Removed,
        // One whose map has the same nodes was taken in by a leader whose last decisions were lost.
        None => {
            let knows = |(id, node): (&NodeId, &Node)| {
                peer.introduction.nodes.get(id).is_some_and(|known| known.store == node.store)
            };
            !peer.introduction.has_cluster || map.nodes.iter().any(knows)
        }
    };
    let new = heard.iter().find(|(id, peer)| !has_log(id) && is_heard(id) && may_join(id, peer));
    new.map(|(id, _)| MembershipChange::AddLearner(*id))
}

/// Whether a node of the map is up, as this one hears it; `None` while that is not certain.
fn is_up(peer: Option<&Peer>, node: &Node, started: Instant, now: Instant) -> Option<bool> {
    let same = peer.filter(|peer| peer.introduction.incarnation == node.incarnation);
    let heard_at = same.map_or(started, |peer| peer.heard_at);
    if now.duration_since(heard_at) >= SILENCE {
        return Some(false);
    }
    // A node that is heard and does not serve yet stays what it was.
    same.filter(|peer| peer.introduction.is_serving).map(|_| true)
}

/// The next change that the map needs. `judged` says of each node whether it is up, `full` which have no room, `nodes` and `pg_count` how large the
/// cluster has to be.
fn next_change(
    map: &ClusterMap,
    (judged, full): (&BTreeMap<NodeId, Option<bool>>, &BTreeSet<NodeId>),
    (nodes, pg_count): (usize, u16),
    is_calm: bool,
) -> Option<MapChange> {
    if !map.has_mappings() {
        return (map.nodes.len() >= nodes).then(|| MapChange::SetMappings(initial_mappings(map, pg_count)));
    }
    for (id, node) in &map.nodes {
        // One that said that it ends and is silent now answers nobody any more.
        let is_news = |is_up: &bool| *is_up != node.is_up || !*is_up && node.is_stopping;
        if let Some(is_up) = judged.get(id).copied().flatten().filter(is_news) {
            return Some(MapChange::SetLiveness { node: *id, incarnation: node.incarnation, is_up });
        }
    }
    let entries = plan_changes(map, if is_calm { PACE } else { RebalanceLimits::NONE }, full);
    (!entries.is_empty()).then_some(MapChange::SetMappings(entries))
}

/// Whether a node is to leave, and stores nothing any more.
fn has_left(map: &ClusterMap, id: NodeId) -> bool {
    map.nodes.get(&id).is_some_and(|node| node.state == NodeState::Leaving)
        && !map.pgs.iter().any(|entry| entry.includes(id))
}

/// Removes a node that has left, once no majority needs it: it ends when it hears of that.
fn removal(map: &ClusterMap, lead: &RaftStatus) -> Option<MapChange> {
    let gone = map.nodes.keys().find(|id| has_left(map, **id) && !lead.voters.contains(id));
    gone.filter(|_| !lead.is_joint).map(|id| MapChange::SetState(*id, NodeState::Removed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_deletion_without_its_node_ends() {
        let (mut state, mut seen, now) = (Snapshot::default(), BTreeMap::new(), Instant::now());
        let apply = |state: &mut Snapshot, command: &Command| {
            *state = state.apply(command, |_, _, _, _| {}).expect("it fits the state");
        };
        let create = Command::CreateBucket {
            name: "a".into(),
            owner: "o".into(),
            region: String::new(),
            pgs: 4,
            configs: BTreeMap::new(),
            creator: None,
            now_ms: 5,
        };
        apply(&mut state, &create);
        apply(&mut state, &Command::BeginDeletion { name: "a".into(), id: BucketId(0) });
        assert_eq!(deletion_to_end(&state, &mut seen, now), None);
        let end = deletion_to_end(&state, &mut seen, now + DELETION_MAX).expect("it is over");
        apply(&mut state, &end);
        assert_eq!(
            (state.states.of(BucketId(0)), deletion_to_end(&state, &mut seen, now)),
            (BucketState::Open, None)
        );
        assert!(seen.is_empty());
    }

    #[test]
    fn a_silent_node_loses_its_primaries_and_gets_them_back_in_time() {
        let mut map = ClusterMap::default();
        let mut judged: BTreeMap<_, _> = (1..=3).map(|id| (NodeId(id), Some(true))).collect();
        let size = (3, 64);
        assert_eq!(
            next_change(&map, (&judged, &BTreeSet::new()), size, true),
            None,
            "a cluster begins when all its nodes are there"
        );
        for id in 1..=3 {
            let node =
                Node { cores: 1, store: id.to_string(), incarnation: 1, is_up: true, ..Node::default() };
            map = map.apply(&MapChange::RegisterNode(NodeId(id), node)).expect("new");
        }
        let mut step = |judged: &BTreeMap<_, _>, is_calm| {
            let change = next_change(&map, (judged, &BTreeSet::new()), size, is_calm)?;
            map = map.apply(&change).expect("the change is about this map");
            Some(map.clone())
        };
        let of = |map: &ClusterMap, id| map.pgs.iter().filter(|entry| entry.primary == NodeId(id)).count();
        let begun = step(&judged, false).expect("first entries");
        assert_eq!((begun.pgs.len(), step(&judged, true)), (64, None));
        judged.insert(NodeId(2), Some(false));
        assert!(!step(&judged, false).expect("a silence").nodes[&NodeId(2)].is_up);
        assert_eq!(of(&step(&judged, false).expect("other primaries"), 2), 0);
        judged.insert(NodeId(2), None);
        assert_eq!(step(&judged, true), None, "it is heard, and does not serve yet");
        judged.insert(NodeId(2), Some(true));
        assert!(step(&judged, false).expect("heard again").nodes[&NodeId(2)].is_up);
        assert_eq!(step(&judged, false), None, "it may go again");
    }

    fn cluster(up: &[(u16, bool)]) -> ClusterMap {
        let node = |(id, is_up): &(u16, bool)| {
            (NodeId(*id), Node { store: id.to_string(), incarnation: 1, is_up: *is_up, ..Node::default() })
        };
        let map = ClusterMap { nodes: up.iter().map(node).collect(), ..ClusterMap::default() };
        map.apply(&MapChange::SetMappings(initial_mappings(&map, 8))).expect("never refused")
    }

    #[test]
    fn who_is_silent_for_long_is_replaced_where_there_are_enough() {
        let (now, mut silent) = (Instant::now(), BTreeMap::new());
        let four = cluster(&[(1, true), (2, false), (3, true), (4, true)]);
        assert_eq!(absence(&four, &mut silent, now), None);
        let absent = Some(MapChange::SetState(NodeId(2), NodeState::Out));
        assert_eq!(absence(&four, &mut silent, now + ABSENCE), absent);
        let three = cluster(&[(1, true), (2, false), (3, true)]);
        assert_eq!(absence(&three, &mut silent, now + ABSENCE), None);
        assert_eq!(absence(&cluster(&[(1, true), (2, true)]), &mut silent, now + ABSENCE), None);
        assert!(silent.is_empty());
    }

    #[test]
    fn an_odd_number_of_nodes_decides() {
        let now = Instant::now();
        let ids = |ids: &[u16]| ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
        let next = |map: &ClusterMap, voters: &[u16], learners: &[u16], heard: &[u16]| {
            let lead = RaftStatus { voters: ids(voters), learners: ids(learners), ..RaftStatus::default() };
            let peer = |id: &NodeId| (*id, Peer::for_test(*id, BTreeSet::new(), now));
            next_member_change(map, &lead, &ids(heard).iter().map(peer).collect(), now)
        };
        let all = cluster(&[(1, true), (2, true), (3, true)]);
        assert_eq!(next(&all, &[1], &[2], &[2]), None, "two would not live longer than one");
        assert_eq!(
            next(&all, &[1], &[2, 3], &[2, 3]),
            Some(MembershipChange::Promote(vec![NodeId(2), NodeId(3)]))
        );
        assert_eq!(next(&all, &[1, 2], &[3], &[2, 3]), Some(MembershipChange::Promote(vec![NodeId(3)])));
        let leaves = all.apply(&MapChange::SetState(NodeId(3), NodeState::Leaving)).expect("known");
        assert_eq!(next(&leaves, &[1, 2, 3], &[], &[2, 3]), None, "it still has what others need");
        assert_eq!(
            next(&leaves, &[1, 2, 3], &[], &[2]),
            None,
            "without its vote no fewer would have to live"
        );
        let four = leaves
            .apply(&MapChange::RegisterNode(NodeId(4), Node { is_up: true, ..Node::default() }))
            .expect("new");
        assert_eq!(next(&four, &[1, 2, 3], &[4], &[2, 4]), Some(MembershipChange::Remove(NodeId(3))));
        assert_eq!(next(&four, &[1, 2], &[4], &[2, 4]), Some(MembershipChange::Promote(vec![NodeId(4)])));
        assert_eq!(
            next(&leaves, &[1, 2], &[], &[2, 3]),
            Some(MembershipChange::AddLearner(NodeId(3))),
            "it started again"
        );
    }

    #[test]
    fn who_leaves_ends_only_when_another_has_its_vote() {
        let (now, ids) =
            (Instant::now(), |ids: &[u16]| ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>());
        let lead = |voters, learners| RaftStatus {
            voters: ids(voters),
            learners: ids(learners),
            ..RaftStatus::default()
        };
        let heard =
            |all| ids(all).into_iter().map(|id| (id, Peer::for_test(id, BTreeSet::new(), now))).collect();
        let mut map = cluster(&[(1, true), (2, false)]);
        for (id, state) in [(3, NodeState::Leaving), (4, NodeState::Active)] {
            map.nodes.insert(NodeId(id), Node { is_up: true, state, ..Node::default() });
        }
        let before = lead(&[1, 2, 3], &[4]);
        assert_eq!(removal(&map, &before), None, "without it there would be no majority");
        let replaced = Some(MembershipChange::ReplaceVoters(ids(&[1, 2, 4])));
        assert_eq!(next_member_change(&map, &before, &heard(&[1, 3, 4]), now), replaced);
        assert_eq!(
            next_member_change(&map, &before, &heard(&[1, 3]), now),
            None,
            "the next ones could not decide"
        );
        assert_eq!(
            removal(&map, &lead(&[1, 2, 4], &[3])),
            Some(MapChange::SetState(NodeId(3), NodeState::Removed))
        );
    }

    #[test]
    fn an_address_that_only_this_machine_knows_is_corrected() {
        let at = |address: &str| Node { address: address.into(), incarnation: 1, ..Node::default() };
        let map = |address| ClusterMap { nodes: [(NodeId(1), at(address))].into(), ..ClusterMap::default() };
        let seen = "10.0.0.1:7000".parse().ok();
        let corrected = MapChange::RegisterNode(NodeId(1), at("10.0.0.1:7000"));
        assert_eq!(other_address(&map("127.0.1.1:7000"), NodeId(1), seen), Some(corrected));
        assert_eq!(other_address(&map("10.0.0.9:7000"), NodeId(1), seen), None);
        assert_eq!(other_address(&map("127.0.0.1:7000"), NodeId(1), "127.0.0.1:7000".parse().ok()), None);
    }

    #[test]
    fn a_leader_that_nobody_reaches_knows_it() {
        let (me, now) = (NodeId(1), Instant::now());
        let peer = |id, hears: &[u16], heard_at| {
            (NodeId(id), Peer::for_test(NodeId(id), hears.iter().copied().map(NodeId).collect(), heard_at))
        };
        let later = now + SILENCE;
        assert!(is_reached(&[peer(2, &[3], now), peer(3, &[1, 2], now)].into(), me, now));
        assert!(!is_reached(&[peer(2, &[3], now), peer(3, &[2], now)].into(), me, now));
        assert!(!is_reached(&[peer(2, &[1], now), peer(3, &[2], later)].into(), me, later), "old news");
    }
}
