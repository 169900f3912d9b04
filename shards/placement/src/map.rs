//! The map of the cluster: its nodes, and the entry of each PG.

use std::{collections::BTreeMap, fmt, sync::Arc};

use serde::{Deserialize, Serialize};
use stria_base::PgId;

/// The weight of a node for which none was given.
pub const WEIGHT: u16 = 100;

/// Number of a node in its cluster, from 1 on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(pub u16);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// What a node is for, as the operator wants it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Duty {
    /// The node stores PGs, and is primary of some.
    #[default]
    Active,
    /// The node stores PGs as before, and is primary of none while another member lives: it can be stopped at any time.
    Drained,
    /// The node decides with the others and stores nothing: the third of a cluster in which two store.
    Witness,
    /// The node has been silent for long: others take over what it stores, where there are enough. It is active again when it is heard.
    Absent,
    /// Other nodes take over what the node stores.
    Leaving,
    /// The node stores nothing any more, and does not come back.
    Removed,
}

/// A node as the others know it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Where the node takes links of other nodes, `HOST:PORT`.
    pub address: String,
    /// Number of its data cores.
    pub cores: u16,
    /// Identity of its store, 32 hex digits.
    pub store: String,
    /// Number of the start of its process; grows with each start.
    pub incarnation: u64,
    /// Whether the others hear the node.
    pub is_up: bool,
    /// Whether the drives of the node are much slower than those of others: it stores PGs as before, and is primary of none while another member
    /// lives. A start of its process begins without that.
    #[serde(default)]
    pub is_slow: bool,
    /// Whether the node's wall clock is far from that of the majority. Like a slow node, it stores PGs
    /// and is primary of none while another member lives.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_wrong_clock: bool,
    /// Whether the node is about to end in order: others take its place, and it still passes on what its clients ask.
    #[serde(default)]
    pub ends: bool,
    /// What the node is for.
    #[serde(default)]
    pub duty: Duty,
    /// What the node has in common with others that fail together with it, such as a rack; empty when nothing is known of that.
    #[serde(default)]
    pub zone: String,
    /// How many PGs the node stores, compared with others; 0 stands for [`WEIGHT`].
    #[serde(default)]
    pub weight: u16,
    /// Random numbers of this start of the node's process, which comes last, and of those before it of which the cluster may not have heard.
    #[serde(default)]
    pub lives: Vec<u64>,
}

impl Node {
    /// Whether the node should be primary of PGs, if it is up.
    pub(crate) fn may_lead(&self) -> bool {
        self.duty == Duty::Active && !self.is_slow && !self.has_wrong_clock
    }

    /// Whether a later start of a known node may take its place: one that has all that the known start had.
    ///
    /// # Errors
    /// Why not, see [`Refused`].
    pub fn admits(&self, next: &Self) -> Result<(), Refused> {
        let is_known = |life: &u64| next.lives.contains(life);
        match () {
            () if self.store != next.store => Err(Refused::AnotherStore),
            () if self.duty == Duty::Removed => Err(Refused::Removed),
            () if self.incarnation > next.incarnation || !self.lives.last().is_none_or(is_known) => {
                Err(Refused::OldStart)
            }
            () => Ok(()),
        }
    }
}

/// What the map says of a PG in one epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Entry {
    /// Number of the epoch; each is one above the last. 0 while no node stores the PG.
    pub epoch: u32,
    /// The node that takes calls in this epoch, one of `members`.
    pub primary: NodeId,
    /// Which start of the primary's process is meant: one that starts anew serves only in a later epoch.
    pub incarnation: u64,
    /// The nodes that store the PG.
    pub members: Vec<NodeId>,
    /// The nodes among which everything is that was ever answered: the members, once the primary serves.
    pub served: Vec<NodeId>,
    /// The nodes that get a copy of the PG, to become members when they have everything. Until then they do not count.
    #[serde(default)]
    pub learners: Vec<NodeId>,
    /// The member that is to be the next primary, as soon as it has the log.
    #[serde(default)]
    pub heir: Option<NodeId>,
    /// Whether the primary reports that a quorum has responded, and that it still cannot finish
    /// peering. Cleared by the primary, and with each new epoch.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_blocked: bool,
}

impl Entry {
    /// Whether the node stores the PG, or may still have to tell a new primary what it has.
    #[must_use]
    pub fn names(&self, node: NodeId) -> bool {
        [&self.members, &self.served, &self.learners].iter().any(|nodes| nodes.contains(&node))
    }
}

/// The map of the cluster. A node without a cluster has an empty one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterMap {
    /// All nodes of the cluster.
    pub nodes: BTreeMap<NodeId, Node>,
    /// The entry of each PG, by its number.
    pub pgs: Vec<Arc<Entry>>,
    /// Whether no PG moves that does not have to, because the operator works on the machines.
    pub rests: bool,
    /// The signatures of the last orders of the operator, the newest last: none counts twice.
    pub orders: Vec<String>,
}

/// How many orders of the operator are remembered: more than he gives while a signature is valid.
const ORDERS_MAX: usize = 1_000;

/// A change of the map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// A node comes for the first time, or its process has started anew.
    Greet(NodeId, Node),
    /// The others hear a node again, or no more.
    Hear {
        /// The node.
        node: NodeId,
        /// The start of its process that was judged.
        incarnation: u64,
        /// Whether it is heard.
        is_up: bool,
    },
    /// A node is about to end in order.
    End {
        /// The node.
        node: NodeId,
        /// The start of its process that ends.
        incarnation: u64,
    },
    /// The drives of a node are much slower than those of others, or no more.
    Slow {
        /// The node.
        node: NodeId,
        /// The start of its process that was judged.
        incarnation: u64,
        /// Whether they are.
        is_slow: bool,
    },
    /// A node's wall clock is far from that of the majority, or no longer.
    Clock {
        /// The node.
        node: NodeId,
        /// The incarnation whose clock was measured.
        incarnation: u64,
        /// Whether the clock is wrong.
        is_wrong: bool,
    },
    /// A change that the operator signed, with his signature.
    Order(String, Box<Change>),
    /// The operator lets PGs rest where they are, or move again.
    Rest(bool),
    /// The operator wants something else of a node, or it has left.
    Assign(NodeId, Duty),
    /// PGs get their next epochs, other learners or heirs, or it is noted that the members of an epoch serve. An entry that does not fit the map any
    /// more is left out.
    SetEntries(Vec<(u16, Entry)>),
}

/// Why a change of the map was refused. Nothing changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refused {
    /// Another store had this node id before.
    AnotherStore,
    /// A later start of the node is known already.
    OldStart,
    /// There is no such node, or its process has started anew since.
    NoSuchNode,
    /// The node was removed from the cluster.
    Removed,
    /// The node is up, or is to stay, by now.
    Outdated,
    /// The node still stores PGs.
    Stores,
    /// The node is a witness, which stores nothing.
    Witness,
    /// The node is a witness without which no other node could die.
    Needed,
    /// The order was given before, with the same signature.
    Repeated,
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::AnotherStore => {
                "the cluster knows this node id with another data directory: give the node its old one. If that is lost, empty this one, start with an id that no node had (stria cluster token names one), and remove the old id (stria cluster remove-node)"
            }
            Self::OldStart => {
                "the cluster knows a later start of this node: its data directory is an old copy, or another process uses its id"
            }
            Self::Outdated => "this node is up, or is to stay, by now",
            Self::NoSuchNode => "no such node, or it has started anew",
            Self::Removed => {
                "this node was removed from the cluster: to add the machine again, give it an empty data directory and an id that no node had"
            }
            Self::Repeated => "this order was given before: sign each one anew",
            Self::Stores => "this node still stores placement groups",
            Self::Needed => "without this witness neither of the two others could die: add another node first",
            Self::Witness => "this node is a witness, which stores nothing: it can be stopped at any time",
        })
    }
}

impl std::error::Error for Refused {}

impl ClusterMap {
    /// The entry of a PG; `None` while no node stores it.
    #[must_use]
    pub fn entry(&self, pg: PgId) -> Option<&Arc<Entry>> {
        self.pgs.get(usize::from(pg.0)).filter(|entry| !entry.members.is_empty())
    }

    /// Whether nodes store the PGs: all get their first entries together.
    #[must_use]
    pub fn has_begun(&self) -> bool {
        self.pgs.iter().any(|entry| !entry.members.is_empty())
    }

    /// What is left of the map for a copy of a node's store that is on its own. Should it found another cluster, the epochs of its PGs go on
    /// behind those that its log has.
    #[must_use]
    pub fn without_nodes(&self) -> Self {
        let pgs = self.pgs.iter().map(|entry| Arc::new(Entry { epoch: entry.epoch, ..Entry::default() }));
        Self { pgs: pgs.collect(), ..Self::default() }
    }

    /// Whether a node answers, and may pass on what its clients ask: it is up, or ends in order. One that is silent may have an old state of buckets
    /// and accounts.
    #[must_use]
    pub fn takes_part(&self, id: NodeId) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.is_up || node.ends)
    }

    /// Whether a placement group has no living member but this node.
    #[must_use]
    pub fn needs(&self, id: NodeId) -> bool {
        let lives = |other: &NodeId| *other != id && self.nodes.get(other).is_some_and(|node| node.is_up);
        self.pgs.iter().any(|entry| entry.members.contains(&id) && !entry.members.iter().any(lives))
    }

    /// Counts those of `nodes` that are up.
    #[must_use]
    pub fn count_up(&self, nodes: &[NodeId]) -> usize {
        nodes.iter().filter(|id| self.nodes.get(id).is_some_and(|node| node.is_up)).count()
    }

    /// Whether enough replicas of a PG are up to peer and to commit, and peering is not blocked.
    #[must_use]
    pub fn has_quorum(&self, entry: &Entry) -> bool {
        let can_peer = 2 * self.count_up(&entry.served) >= entry.served.len() && !entry.is_blocked;
        can_peer && 2 * self.count_up(&entry.members) > entry.members.len()
    }

    /// The map after a change.
    ///
    /// # Errors
    /// See [`Refused`].
    pub fn apply(&self, change: &Change) -> Result<Self, Refused> {
        let mut next = self.clone();
        match change {
            Change::Greet(id, node) => {
                let known = self.nodes.get(id);
                known.map_or(Ok(()), |known| known.admits(node))?;
                let duty = match known.map(|known| known.duty) {
                    Some(Duty::Absent) => Duty::Active,
                    Some(duty) => duty,
                    None => node.duty,
                };
                next.nodes.insert(*id, Node { duty, ..node.clone() });
            }
            Change::Order(signature, _) if self.orders.contains(signature) => return Err(Refused::Repeated),
            Change::Order(signature, change) => {
                next = self.apply(change)?;
                next.orders.push(signature.clone());
                next.orders.drain(..next.orders.len().saturating_sub(ORDERS_MAX));
            }
            Change::Rest(rests) => next.rests = *rests,
            Change::Slow { node, incarnation, is_slow } => {
                next.start_of(*node, *incarnation)?.is_slow = *is_slow;
            }
            Change::Clock { node, incarnation, is_wrong } => {
                next.start_of(*node, *incarnation)?.has_wrong_clock = *is_wrong;
            }
            Change::End { node, incarnation } => {
                let known = next.start_of(*node, *incarnation)?;
                (known.is_up, known.ends) = (false, true);
            }
            Change::Hear { node, incarnation, is_up } => {
                let known = next.start_of(*node, *incarnation)?;
                (known.is_up, known.ends) = (*is_up, false);
                if *is_up && known.duty == Duty::Absent {
                    known.duty = Duty::Active;
                }
            }
            Change::Assign(id, duty) => next.assign(*id, *duty)?,
            Change::SetEntries(entries) => {
                for (pg, entry) in entries {
                    next.set(usize::from(*pg), entry);
                }
            }
        }
        Ok(next)
    }

    fn assign(&mut self, id: NodeId, duty: Duty) -> Result<(), Refused> {
        let node = self.nodes.get(&id).ok_or(Refused::NoSuchNode)?;
        if node.duty == Duty::Removed {
            return Err(Refused::Removed);
        }
        if node.duty == Duty::Witness && ![Duty::Leaving, Duty::Removed].contains(&duty) {
            return Err(Refused::Witness);
        }
        let stays = |node: &&Node| !matches!(node.duty, Duty::Leaving | Duty::Removed);
        if node.duty == Duty::Witness && self.nodes.values().filter(stays).count() == crate::COPIES {
            return Err(Refused::Needed);
        }
        if duty == Duty::Removed && self.pgs.iter().any(|entry| entry.names(id)) {
            return Err(Refused::Stores);
        }
        // A previous leader may have decided this from an older map.
        let is_outdated = match duty {
            Duty::Absent => node.is_up || node.duty != Duty::Active,
            Duty::Removed => node.duty != Duty::Leaving,
            _ => false,
        };
        if is_outdated {
            return Err(Refused::Outdated);
        }
        self.nodes.entry(id).and_modify(|node| node.duty = duty);
        Ok(())
    }

    /// The node, if this is the newest start of its process.
    fn start_of(&mut self, node: NodeId, incarnation: u64) -> Result<&mut Node, Refused> {
        let known = self.nodes.get_mut(&node).filter(|known| known.incarnation == incarnation);
        known.ok_or(Refused::NoSuchNode)
    }

    fn set(&mut self, pg: usize, entry: &Entry) {
        if self.pgs.len() <= pg {
            self.pgs.resize_with(pg + 1, Arc::default);
        }
        let known = &mut self.pgs[pg];
        if known.epoch.checked_add(1) == Some(entry.epoch) {
            // Whoever proposed this may not have known that the members serve, and then those who served before lack what was answered since.
            let served = if known.served.is_empty() { &entry.served } else { &known.served };
            *known = Arc::new(Entry { served: served.clone(), ..entry.clone() });
            return;
        }
        let Entry { served, learners, heir, is_blocked, .. } = entry.clone();
        let next = Entry { served, learners, heir, is_blocked, ..Entry::clone(known) };
        if *entry == next && (entry.served == known.served || entry.served == known.members) {
            *known = Arc::new(next);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(store: &str, incarnation: u64) -> Node {
        let (address, store) = ("127.0.0.1:7001".into(), store.into());
        Node { address, cores: 2, store, incarnation, is_up: true, ..Node::default() }
    }

    #[test]
    fn a_node_id_belongs_to_one_store_and_to_its_newest_start() {
        let id = NodeId(2);
        let map = ClusterMap::default().apply(&Change::Greet(id, node("a", 5))).expect("new");
        assert_eq!(map.apply(&Change::Greet(id, node("b", 6))), Err(Refused::AnotherStore));
        assert_eq!(map.apply(&Change::Greet(id, node("a", 4))), Err(Refused::OldStart));
        let silent = Change::Hear { node: id, incarnation: 5, is_up: false };
        assert!(!map.apply(&silent).expect("known").nodes[&id].is_up);
        let map = map.apply(&Change::Greet(id, node("a", 6))).expect("started anew");
        assert_eq!(map.apply(&silent), Err(Refused::NoSuchNode), "the judgement was about the start before");
    }

    #[test]
    fn a_slow_node_begins_anew_with_its_next_start() {
        let slow = |incarnation| Change::Slow { node: NodeId(2), incarnation, is_slow: true };
        let map = ClusterMap::default().apply(&Change::Greet(NodeId(2), node("a", 5))).expect("new");
        assert_eq!(map.apply(&slow(4)), Err(Refused::NoSuchNode), "the judgement was about the start before");
        let map = map.apply(&slow(5)).expect("known");
        assert!(map.nodes[&NodeId(2)].is_slow);
        let map = map.apply(&Change::Greet(NodeId(2), node("a", 6))).expect("started anew");
        assert!(!map.nodes[&NodeId(2)].is_slow);
        // A record that was written before there were slow nodes.
        let old = r#"{"address":"h:1","cores":2,"store":"a","incarnation":5,"is_up":true}"#;
        assert!(!serde_json::from_str::<Node>(old).expect("decodes").is_slow);
    }

    #[test]
    fn an_old_copy_of_a_node_is_refused_however_often_it_starts() {
        let id = NodeId(2);
        let start = |incarnation, lives: &[u64]| {
            Change::Greet(id, Node { lives: lives.to_vec(), ..node("a", incarnation) })
        };
        let map = ClusterMap::default().apply(&start(1, &[10])).expect("new");
        let map = map.apply(&start(4, &[10, 11, 12])).expect("two starts did not reach the cluster");
        assert_eq!(
            map.apply(&start(9, &[10, 20, 21])),
            Err(Refused::OldStart),
            "it was copied before start 4"
        );
        map.apply(&start(4, &[10, 11, 12])).expect("said twice");
        map.apply(&start(5, &[12, 13])).expect("the next start");
    }

    #[test]
    fn a_witness_stays_one_and_an_absent_node_is_active_when_it_is_heard() {
        let witness = Node { duty: Duty::Witness, ..node("a", 1) };
        let map = ClusterMap::default().apply(&Change::Greet(NodeId(3), witness)).expect("new");
        for duty in [Duty::Drained, Duty::Active] {
            assert_eq!(map.apply(&Change::Assign(NodeId(3), duty)), Err(Refused::Witness));
        }
        let map = map.apply(&Change::Greet(NodeId(1), node("b", 1))).expect("new");
        let assign = Change::Assign(NodeId(1), Duty::Absent);
        assert_eq!(map.apply(&assign), Err(Refused::Outdated), "it is up");
        let hear = |is_up| Change::Hear { node: NodeId(1), incarnation: 1, is_up };
        let absent = map.apply(&hear(false)).and_then(|map| map.apply(&assign)).expect("known");
        for back in [hear(true), Change::Greet(NodeId(1), node("b", 2))] {
            assert_eq!(absent.apply(&back).expect("known").nodes[&NodeId(1)].duty, Duty::Active);
        }
    }

    #[test]
    fn each_epoch_follows_the_last_one() {
        let members = vec![NodeId(1), NodeId(2)];
        let entry = |epoch, served: &[u16]| Entry {
            epoch,
            primary: NodeId(1),
            members: members.clone(),
            served: served.iter().copied().map(NodeId).collect(),
            ..Entry::default()
        };
        let set = |map: &ClusterMap, entry| {
            map.apply(&Change::SetEntries(vec![(3, entry)])).expect("never refused")
        };
        let map = set(&ClusterMap::default(), entry(1, &[1]));
        assert_eq!((map.pgs.len(), map.entry(PgId(2))), (4, None));
        assert_eq!(set(&map, entry(3, &[1])), map, "epoch 2 is missing");
        assert_eq!(set(&map, entry(1, &[2])), map, "not what the members are");
        let serves = set(&map, entry(1, &[1, 2]));
        assert_eq!(serves.entry(PgId(3)).expect("set").served, members);
        let late = set(&serves, entry(2, &[1]));
        assert_eq!(late.entry(PgId(3)).expect("set").epoch, 2);
        assert_eq!(late.entry(PgId(3)).expect("set").served, members, "its proposer had not heard of that");
        assert_eq!(set(&set(&map, entry(2, &[1])), entry(1, &[1, 2])).entry(PgId(3)).expect("set").epoch, 2);
        let learns = Entry { learners: vec![NodeId(3)], heir: Some(NodeId(2)), ..entry(1, &[1]) };
        assert_eq!(set(&map, learns.clone()).entry(PgId(3)), Some(&Arc::new(learns)));
    }

    #[test]
    fn a_node_leaves_when_it_stores_nothing_and_does_not_return() {
        let map = ClusterMap::default().apply(&Change::Greet(NodeId(2), node("a", 1))).expect("new");
        let entry = Entry { epoch: 1, served: vec![NodeId(2)], ..Entry::default() };
        let stores = map.apply(&Change::SetEntries(vec![(0, entry)])).expect("never refused");
        let assign = |duty| Change::Assign(NodeId(2), duty);
        assert_eq!(stores.apply(&assign(Duty::Removed)), Err(Refused::Stores));
        let leaving = map.apply(&assign(Duty::Leaving)).expect("known");
        let leaving = leaving.apply(&Change::Greet(NodeId(2), node("a", 2))).expect("started anew");
        assert_eq!(leaving.nodes[&NodeId(2)].duty, Duty::Leaving, "a start changes nothing about that");
        let removed = leaving.apply(&assign(Duty::Removed)).expect("it stores nothing");
        assert_eq!(removed.apply(&Change::Greet(NodeId(2), node("a", 3))), Err(Refused::Removed));
        assert_eq!(removed.apply(&assign(Duty::Active)), Err(Refused::Removed));
    }

    #[test]
    fn a_witness_stays_until_there_is_another_node() {
        let greet = |map: &ClusterMap, id: u16, duty| {
            map.apply(&Change::Greet(NodeId(id), Node { duty, ..node(&id.to_string(), 1) })).expect("new")
        };
        let two = greet(&greet(&ClusterMap::default(), 1, Duty::Active), 2, Duty::Active);
        let three = greet(&two, 3, Duty::Witness);
        let leave = Change::Assign(NodeId(3), Duty::Leaving);
        assert_eq!(three.apply(&leave), Err(Refused::Needed));
        let left = greet(&three, 4, Duty::Witness).apply(&leave).expect("another one is there");
        assert!(left.apply(&Change::Assign(NodeId(3), Duty::Removed)).is_ok());
    }

    #[test]
    fn an_order_counts_once() {
        let map = ClusterMap::default().apply(&Change::Greet(NodeId(2), node("a", 1))).expect("new");
        let order = Change::Order("signature".into(), Box::new(Change::Assign(NodeId(2), Duty::Drained)));
        let drained = map.apply(&order).expect("known");
        assert_eq!(drained.nodes[&NodeId(2)].duty, Duty::Drained);
        assert_eq!(drained.apply(&order), Err(Refused::Repeated));
    }

    #[test]
    fn changes_survive_a_round_trip() {
        let entry = Entry { epoch: 7, incarnation: u64::MAX, members: vec![NodeId(1)], ..Entry::default() };
        let hear = Change::Hear { node: NodeId(3), incarnation: 9, is_up: true };
        let greet = Change::Greet(NodeId(1), node("a", 1));
        let slow = Change::Slow { node: NodeId(3), incarnation: 9, is_slow: true };
        let end = Change::End { node: NodeId(3), incarnation: 9 };
        for change in [greet, hear, slow, end, Change::Rest(true), Change::SetEntries(vec![(9, entry)])] {
            let text = serde_json::to_string(&change).expect("encodes");
            assert_eq!(serde_json::from_str::<Change>(&text).expect("decodes"), change);
        }
    }
}
