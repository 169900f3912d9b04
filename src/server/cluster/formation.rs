//! How a node comes into its cluster, at each start and before it serves.
//!
//! ```text
//! a store had data it founds the cluster alone, the others are new nodes ────────────┐
//! empty nodes      all seeds answer, none has a cluster ──► the lowest id founds it ─┤
//!                  or all founders are found by a search ───► node 1 founds it ──────┤
//! a new node       the leader answers, and gives it the log ─────────────────────────┤
//! a node returns   its log says that it has one ─────────────────────────────────────┤
//!                                                            Greet ◄─────────────────┘
//!                                    every PG has an entry ◄── Raft's leader, once all are greeted
//! ```
//!
//! Invariant: a node without a log answers no question of Raft before it has heard all seeds, or the leader of the cluster, and none of them
//! knows its id from another store: a voter that forgot what it acknowledged could lose it for all. Runs on the main thread, which waits.

use std::{collections::BTreeSet, fmt, sync::Arc, time::Duration};

use stria_meta::{Command, Consensus, ControlError, MetaError, RaftNode, Snapshot};
use stria_placement::{MapChange, MapError, Node, NodeId};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::{
    Links, clock,
    links::{Introduction, Seen},
    token::Refusal,
};

/// Pause between two looks whether the cluster can begin.
const PAUSE: Duration = Duration::from_millis(100);
/// Longest wait for the answer of another node before a start goes on without one.
const ANSWER_WAIT: Duration = Duration::from_secs(2);
/// Time between two messages about what a start waits for.
const NOTICE: Duration = Duration::from_secs(10);
/// The largest number of nodes and addresses that such a message names.
const NAMED_MAX: usize = 16;

/// Why a node cannot be part of its cluster. Each error prints as one line with the remedy.
#[derive(Debug)]
pub enum JoinError {
    /// The store was made by a server on its own.
    HasData,
    /// The store belongs to a cluster, and the options name none.
    NoSeeds(NodeId),
    /// Neither the options nor the store say where other nodes are.
    NoAddresses,
    /// The cluster does not take the token of this new node.
    Token(Refusal),
    /// No node of the cluster answers a new one that has a token; the text says of each why.
    NoAnswer(String),
    /// A volume of a node cannot be replaced by an empty one: the node would forget what it acknowledged to the others.
    Forgets(NodeId),
    /// The data directory of a node was copied while it ran, so it lacks what the node acknowledged since.
    Copied(NodeId),
    /// A store with objects cannot found a cluster, because a node that it was told of has one.
    HasCluster(NodeId),
    /// The store belongs to another node of the cluster.
    OtherNode(NodeId),
    /// Nodes disagree about the number of placement groups.
    PgCount {
        /// The other node, or this one when the cluster has another number.
        node: NodeId,
        /// The number of placement groups there.
        theirs: usize,
        /// The number of placement groups of this node.
        ours: u16,
    },
    /// This new node has other keys of encryption than that one.
    Keys(NodeId),
    /// The node has other root keys of encryption than the cluster to which it belongs.
    OtherKeys,
    /// A new cluster would begin with a secret that can be guessed.
    WeakSecret,
    /// The cluster does not take this store for this node.
    Refused(MapError),
}

impl fmt::Display for JoinError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::HasData => f.write_str(
                "this store was made by a server on its own: to found a cluster with its objects, which other nodes join later, give --bootstrap true; else give an empty data directory with --data",
            ),
            Self::NoSeeds(node) => write!(
                f,
                "this store belongs to node {node} of a cluster, and would part from it on its own: give --node-id {node}, and the addresses of all nodes with --seeds unless it joined with a token"
            ),
            Self::NoAddresses => f.write_str(
                "this node does not know yet where the others are: give a token with --cluster-token, or the addresses of all nodes with --seeds",
            ),
            Self::Token(why) => why.fmt(f),
            Self::NoAnswer(troubles) => write!(
                f,
                "no node of the cluster answers: {troubles}; start them, let this machine reach their node ports, or make another token with stria cluster token if they have moved or the secret has changed"
            ),
            Self::Forgets(node) => write!(
                f,
                "this store belongs to node {node} of a cluster, which may not come back with less than it acknowledged; its objects are on the other nodes: bring back what is missing, or start a node with another number and an empty data directory in its place, and then stria cluster remove-node {node}"
            ),
            Self::Copied(node) => write!(
                f,
                "this data directory is a copy of that of node {node}, made while it ran or after a crash, and may lack what the node acknowledged since: start the original, or a node with another number and an empty data directory in its place, and then stria cluster remove-node {node}"
            ),
            Self::HasCluster(node) => write!(
                f,
                "node {node} has a cluster already, from which this store would part: leave out --bootstrap and give an empty data directory to join it, or other --seeds"
            ),
            Self::OtherNode(node) => {
                write!(
                    f,
                    "this data directory belongs to node {node}: give --node-id {node}, or another --data; if the cluster refused that number when it was new, empty the directory"
                )
            }
            Self::PgCount { node, theirs, ours } => write!(
                f,
                "node {node} has {theirs} placement groups, and this one {ours}: give all nodes the same --pg-count before the cluster begins"
            ),
            Self::Keys(node) => write!(
                f,
                "node {node} has other encryption keys than this one, which has no objects yet: delete the data directory of the new node, and start it again. It may have started before the server with objects, or with another cluster secret; the option encryption-keys is for all nodes or none"
            ),
            Self::OtherKeys => f.write_str(
                "this node has other encryption keys than the rest of its cluster, which could not read what is encrypted here: copy encryption.keys of another node to this one, and leave the others as they are; to change the keys, stop all nodes, and give all of them the same file, old keys included. If its data directory was lost, replace the node instead",
            ),
            Self::WeakSecret => f.write_str(
                "the secret of a new cluster must be 32 random bytes in hex or base64; generate one with `openssl rand -hex 32`. To join an existing cluster that has this secret, start its other nodes first",
            ),
            Self::Refused(why) => why.fmt(f),
        }
    }
}

impl std::error::Error for JoinError {}

/// What a node brings into its cluster.
pub(super) struct Newcomer<'a> {
    pub id: NodeId,
    pub node: Node,
    pub seeds: &'a [String],
    /// The nodes 1 to this number found the cluster, and find each other by broadcast or DNS; `None` when the seeds name those that found it.
    pub founders: Option<u16>,
    pub pg_count: u16,
    /// Ids of the root keys of encryption.
    pub keys: &'a [String],
    /// Whether the node founds the cluster alone.
    pub founds: bool,
}

/// Tells a person from time to time what a start waits for.
struct Notices(Instant);

impl Notices {
    fn say(&mut self, what: impl FnOnce() -> String) {
        if self.0.elapsed() >= NOTICE {
            self.0 = Instant::now();
            tracing::warn!("{}", what());
        }
    }
}

/// Waits until the cluster has begun and knows this start of the node. Returns the state as of then.
///
/// # Errors
/// See [`JoinError`]. Nodes that do not answer are waited for.
pub(super) async fn join(
    new: Newcomer<'_>,
    links: &Links,
    raft: &RaftNode,
    takes_part: &watch::Sender<bool>,
) -> Result<Arc<Snapshot>, JoinError> {
    let (started, mut notices) = (Instant::now(), Notices(Instant::now()));
    let lead = raft.status();
    // A node with an old copy of the log could undo what was decided: who is there says whether this one is.
    while lead.borrow().voters.len() > 1 && links.seen().peers.is_empty() && started.elapsed() < ANSWER_WAIT {
        sleep(PAUSE).await;
    }
    check_known(&new, &links.seen())?;
    while !lead.borrow().has_cluster() {
        let seen = links.seen();
        if new.founds {
            if let Some((id, _)) = seen.peers.iter().find(|(_, peer)| peer.introduction.has_cluster) {
                return Err(JoinError::HasCluster(*id));
            }
            // Nobody could answer before he was found.
            let asked_at = if new.founders.is_some() { seen.searched_at } else { Some(started) };
            if asked_at.is_some_and(|at| have_answered(&new, &seen) || at.elapsed() >= ANSWER_WAIT) {
                takes_part.send_replace(true);
                raft.bootstrap([new.id].into()).await;
            }
            sleep(PAUSE).await;
            continue;
        }
        if has_met_all(&new, &seen)? {
            takes_part.send_replace(true);
            if let Some(ids) = members_to_found(&new, &seen, Instant::now()) {
                raft.bootstrap(ids).await;
            }
        }
        notices.say(|| {
            let missing = missing(&new, &seen, &absent(&new, &seen).collect::<Vec<_>>());
            let as_told =
                new.founders.map(|last| format!(", 1 to {last} as --seeds says")).unwrap_or_default();
            format!("the cluster begins when all its nodes answer{as_told}; missing: {missing}")
        });
        sleep(PAUSE).await;
    }
    takes_part.send_replace(true);
    register(new, links, raft, &mut notices).await
}

/// Registers this start of a node that is a member of Raft, and waits until it may serve.
async fn register(
    new: Newcomer<'_>,
    links: &Links,
    raft: &RaftNode,
    notices: &mut Notices,
) -> Result<Arc<Snapshot>, JoinError> {
    let (id, pg_count, lead) = (new.id, new.pg_count, raft.status());
    while lead.borrow().is_recovering {
        notices
            .say(|| "this node recovers its metadata when a majority of the other nodes has a leader; if it is the only node, see docs/integrity.md".into());
        sleep(PAUSE).await;
    }
    greet(new, links, raft, notices).await?;
    while !clock::update(id, &links.seen().peers, &lead.borrow().voters.clone()) {
        notices.say(|| {
            "this node serves when the clocks of a majority of the nodes agree; synchronize them with NTP"
                .into()
        });
        sleep(PAUSE).await;
    }
    let snapshots = raft.snapshots();
    let state = loop {
        let state = snapshots.borrow().clone();
        if state.cluster.has_mappings() {
            break state;
        }
        notices.say(|| {
            let there: Vec<String> = state.cluster.nodes.keys().map(ToString::to_string).collect();
            format!(
                "the cluster is founded and begins when all its first nodes have joined; there are {}: the logs of the others say what they wait for",
                there.join(", ")
            )
        });
        sleep(PAUSE).await;
    };
    match state.cluster.pgs.len() {
        theirs if theirs == usize::from(pg_count) => Ok(state),
        theirs => Err(JoinError::PgCount { node: id, theirs, ours: pg_count }),
    }
}

/// Refuses a start that cannot follow the last one of this node that others know of, or whose root keys of encryption are not theirs: what was encrypted
/// here could be read nowhere else.
fn check_known(new: &Newcomer<'_>, seen: &Seen) -> Result<(), JoinError> {
    let knows_it = |other: &&Introduction| other.nodes.contains_key(&new.id) && !other.keys.is_empty();
    if seen
        .peers
        .values()
        .map(|peer| &peer.introduction)
        .filter(knows_it)
        .any(|other| has_other_keys(new, other))
    {
        return Err(JoinError::OtherKeys);
    }
    // A node that was away itself may know a start from before those that this one remembers.
    let remembered = new.node.incarnation.saturating_sub(new.node.boot_ids.len() as u64);
    let mut known = seen.peers.values().filter_map(|peer| peer.introduction.nodes.get(&new.id));
    let judge = |known: &Node| match known.check_restart(&new.node) {
        Err(MapError::StaleIncarnation) if known.incarnation <= remembered => Ok(()),
        judged => judged,
    };
    known.try_for_each(judge).map_err(JoinError::Refused)
}

/// Whether a node has other keys of encryption than this one: what one of them encrypts, the other may not be able to read.
fn has_other_keys(new: &Newcomer<'_>, other: &Introduction) -> bool {
    let lacks = |some: &[String], other: &[String]| some.iter().any(|key| !other.contains(key));
    lacks(&other.keys, new.keys) || lacks(new.keys, &other.keys)
}

/// The nodes of which this one, having heard all, founds a cluster now; `None` when that is for another one, or done, or one has gone.
fn members_to_found(new: &Newcomer<'_>, seen: &Seen, now: Instant) -> Option<BTreeSet<NodeId>> {
    // One that has gone may have come with another number since.
    let living = seen.peers.iter().filter(|(_, peer)| !peer.is_silent(now)).map(|(id, _)| *id);
    let mut ids: BTreeSet<NodeId> = living.chain([new.id]).collect();
    // Numbers say who founds, and not who is heard first: of the halves of a network that was cut only one has node 1.
    ids.retain(|id| new.founders.is_none_or(|founders| id.0 <= founders));
    let wanted = new.founders.map_or(new.seeds.len(), usize::from);
    let is_founded = seen.peers.values().any(|peer| peer.introduction.has_cluster);
    (!is_founded && ids.len() >= wanted && ids.first() == Some(&new.id)).then_some(ids)
}

/// Whether all seeds have answered, of which one leads to this node itself; or all founders, and whoever else was found: one of them
/// may have the number of another.
fn have_answered(new: &Newcomer<'_>, seen: &Seen) -> bool {
    let leads_here = |seed: &String| seen.leads_here.contains(seed);
    let is_known = |seed: &String| leads_here(seed) || seen.answered.contains(seed);
    match new.founders {
        Some(_) => absent(new, seen).next().is_none() && seen.found.keys().all(is_known),
        None => new.seeds.iter().any(leads_here) && new.seeds.iter().all(is_known),
    }
}

/// The founders that were never heard, when they are known by their numbers.
fn absent(new: &Newcomer<'_>, seen: &Seen) -> impl Iterator<Item = NodeId> {
    let founders = (1..=new.founders.unwrap_or(0)).map(NodeId);
    founders.filter(|id| *id != new.id && !seen.peers.contains_key(id))
}

/// Whether this empty node may take part: all seeds have answered, or the leader of a cluster in which the node does not decide.
fn has_met_all(new: &Newcomer<'_>, seen: &Seen) -> Result<bool, JoinError> {
    check_known(new, seen)?;
    let is_founded = seen.peers.values().any(|peer| peer.introduction.has_cluster);
    for (id, peer) in &seen.peers {
        let other = &peer.introduction;
        if (other.has_cluster || !is_founded) && !other.keys.is_empty() && has_other_keys(new, other) {
            return Err(JoinError::Keys(*id));
        }
        if other.pg_count != new.pg_count {
            let theirs = usize::from(other.pg_count);
            return Err(JoinError::PgCount { node: *id, theirs, ours: new.pg_count });
        }
    }
    let voters = seen.peers.values().find_map(|peer| peer.introduction.voters.as_ref());
    let is_new = seen.own_seed.is_some() && voters.is_some_and(|voters| !voters.contains(&new.id));
    Ok(is_new || have_answered(new, seen))
}

/// What a start waits for, for people: these nodes, and addresses that do not answer.
fn missing(new: &Newcomer<'_>, seen: &Seen, awaited: &[NodeId]) -> String {
    let trouble = |seed: &String| Some(format!("{seed} ({})", seen.troubles.get(seed)?));
    let troubles = new.seeds.iter().chain(seen.found.keys()).filter_map(trouble);
    let silent = awaited.iter().map(|id| format!("node {id}"));
    let mut missing: Vec<String> =
        seen.search_trouble.iter().cloned().chain(silent).chain(troubles).collect();
    if missing.len() > NAMED_MAX {
        let more = missing.drain(NAMED_MAX..).count();
        missing.push(format!("and {more} more"));
    }
    match seen.own_seed {
        _ if !missing.is_empty() => missing.join(", "),
        None => "this node itself: none of the seeds leads here, see --node-listen".into(),
        Some((ref own, _)) if seen.address.is_none() && !seen.peers.is_empty() => {
            format!("a link from another node: none reaches this one at {own}, see --node-listen")
        }
        Some(_) if seen.peers.values().any(|peer| peer.introduction.has_cluster) => {
            "a leader: most of the nodes that decide have to be up".into()
        }
        Some(_) if seen.peers.len() + 1 < new.seeds.len() => {
            "a node for each of the seeds: two of them lead to the same one, or two nodes have the same --node-id".into()
        }
        Some(_) => "none; the node with the lowest number founds it".into(),
    }
}

/// Tells the cluster that the process of this node has started anew.
async fn greet(
    new: Newcomer<'_>,
    links: &Links,
    raft: &RaftNode,
    notices: &mut Notices,
) -> Result<(), JoinError> {
    loop {
        let seen = links.seen();
        check_known(&new, &seen)?;
        // Nobody else can say where a node is that founds alone: see `supervisor`.
        let own = seen.own_seed.filter(|_| new.founds).map(|(_, address)| address);
        if let Some(address) = seen.address.or(own) {
            // Later on a node is up when its cores serve, and not before.
            let is_up = !raft.snapshots().borrow().cluster.has_mappings();
            let node = Node { address: address.to_string(), is_up, ..new.node.clone() };
            match raft.propose(Command::Cluster(MapChange::RegisterNode(new.id, node))).await {
                Ok(_) => return Ok(()),
                Err(ControlError::Refused(MetaError::Cluster(why))) => return Err(JoinError::Refused(why)),
                // No majority yet, or nobody knows: to greet twice is no harm.
                Err(_) => {}
            }
        }
        notices.say(|| {
            let map = raft.snapshots().borrow().cluster.clone();
            let missing = missing(&new, &links.seen(), &links.unheard(&map, new.id));
            format!("this node serves when a majority of the cluster answers; missing: {missing}")
        });
        sleep(PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::cluster::links::Peer;

    #[test]
    fn by_broadcast_the_first_numbers_found_the_cluster_and_nobody_else() {
        let now = Instant::now();
        let new = |id| Newcomer {
            id: NodeId(id),
            node: Node::default(),
            seeds: &[],
            founders: Some(3),
            pg_count: 8,
            keys: &[],
            founds: false,
        };
        let hears = |ids: &[u16]| {
            let peer = |id: &u16| (NodeId(*id), Peer::for_test(NodeId(*id), BTreeSet::new(), now));
            let mut seen = Seen::default();
            seen.peers = ids.iter().map(peer).collect();
            seen
        };
        let founds = |id, seen: &Seen| {
            have_answered(&new(id), seen).then(|| members_to_found(&new(id), seen, now)).flatten()
        };
        let first = Some([1, 2, 3].map(NodeId).into());
        assert_eq!(founds(1, &hears(&[2, 3])), first);
        assert_eq!(founds(1, &hears(&[2, 3, 4, 5])), first, "others join it");
        for (id, heard) in [(1, &[2, 4, 5][..]), (2, &[1, 3]), (2, &[3, 4, 5]), (4, &[2, 3]), (4, &[1, 2, 3])]
        {
            assert_eq!(founds(id, &hears(heard)), None, "node {id} hears {heard:?}");
        }
        // Another machine that calls itself node 1 gives no answer that counts.
        let mut seen = hears(&[2, 3]);
        seen.found.insert("10.0.0.9:7000".into(), now);
        assert_eq!(founds(1, &seen), None);
        seen.answered.insert("10.0.0.9:7000".into());
        assert_eq!(founds(1, &seen), first);
    }
}
