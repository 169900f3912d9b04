//! What the entries of PGs should be.
//!
//! ```text
//! another node should store a PG    ──► it learns: gets a copy beside all new records ──► it is a member in the next epoch
//! another member should be primary ──► it is the heir, and serves on until that has the log ──► primary in the next epoch
//! ```
//!
//! Invariant: one node of the cluster at a time asks [`due`] and proposes what it says; a proposal that came too late changes nothing.
//! Members are chosen by weighted draws that each node makes for itself (straw2 of CRUSH; Weil, 2006), so a node more or less moves no more PGs
//! than it has to.

use std::collections::BTreeSet;

use stria_base::{PgId, hash::hash64};

use crate::map::{ClusterMap, Duty, Entry, Node, NodeId, WEIGHT};

/// The number of nodes that store a PG, when there are so many.
pub const COPIES: usize = 3;

/// The number of nodes that have to store a PG before one can leave: two are enough beside a witness.
#[must_use]
pub fn copies_needed(map: &ClusterMap) -> usize {
    let has_witness = map.nodes.values().any(|node| node.duty == Duty::Witness);
    if has_witness { 2 } else { COPIES }
}

/// The number of nodes that should store each PG: [`COPIES`], or all that can.
#[must_use]
pub fn copies_wanted(map: &ClusterMap) -> usize {
    let stays = |node: &&Node| matches!(node.duty, Duty::Active | Duty::Drained);
    map.nodes.values().filter(stays).count().min(COPIES)
}

/// The largest number of PGs that are copied at the same time at any pace, because one node alone has them.
const URGENT_COPIES: usize = 16;

/// How much may move at once while all nodes live.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pace {
    /// The largest number of primaries that are moved by one plan.
    pub primaries: usize,
    /// The largest number of PGs that are copied to other nodes at the same time.
    pub copies: usize,
}

impl Pace {
    /// Nothing moves that does not have to.
    pub const NONE: Self = Self { primaries: 0, copies: 0 };
}

/// What a node draws for a PG, below 0: those nearest to 0 store it. Of two nodes the one with twice the weight is nearer twice as often.
fn draw(id: NodeId, node: &Node, pg: u16) -> f64 {
    let hash = hash64(u64::from(id.0), &pg.to_le_bytes());
    let weight = if node.weight == 0 { WEIGHT } else { node.weight };
    // 53 bits of the hash as a fraction between 0 and 1, neither of which it reaches.
    (((hash >> 11) as f64 + 0.5) / (1_u64 << 53) as f64).ln() / f64::from(weight)
}

/// The nodes that should store a PG, the one first that should be its primary: [`COPIES`] nodes, or all when there are fewer; of each zone one
/// while there are enough zones. `members` are those that store it now: of these a leaving or absent node stays while nobody can take its place.
///
/// Primaries alternate among neighbouring PGs, because a bucket uses neighbours, and so that every core of a node, which owns each
/// `cores`th PG, gets as many of them as the others. So do those behind them, which take the place of one that is gone.
fn wanted(map: &ClusterMap, pg: u16, members: &[NodeId]) -> Vec<NodeId> {
    let is_of = |duties: &[Duty], id: &NodeId| duties.contains(&map.nodes[id].duty);
    let mut ranked: Vec<(f64, NodeId)> =
        map.nodes.iter().map(|(id, node)| (draw(*id, node, pg), *id)).collect();
    ranked.sort_by(|a, b| b.0.total_cmp(&a.0).then(a.1.cmp(&b.1)));
    let ranked = || ranked.iter().map(|(_, id)| *id);
    let staying = || ranked().filter(|id| is_of(&[Duty::Active, Duty::Drained], id));
    let going = ranked().filter(|id| is_of(&[Duty::Leaving, Duty::Absent], id) && members.contains(id));
    let mut wanted: Vec<NodeId> = Vec::with_capacity(COPIES);
    for id in staying() {
        let zone = &map.nodes[&id].zone;
        if wanted.len() < COPIES
            && (zone.is_empty() || wanted.iter().all(|other| map.nodes[other].zone != *zone))
        {
            wanted.push(id);
        }
    }
    let rest = staying().map(|id| (id, COPIES)).chain(going.map(|id| (id, copies_needed(map))));
    for (id, copies) in rest {
        if wanted.len() < copies && !wanted.contains(&id) {
            wanted.push(id);
        }
    }
    wanted.sort_unstable();
    let cores = map.nodes.values().map(|node| node.cores).max().unwrap_or(1).max(1);
    let (turn, count) = (usize::from(pg / cores + pg % cores), wanted.len().max(1));
    wanted.rotate_left(turn % count);
    if let Some((_, others)) = wanted.split_first_mut().filter(|_| !(turn / count).is_multiple_of(2)) {
        others.reverse();
    }
    wanted
}

/// Whether `node` should store a PG that `members` store now: if it does not, it is about to.
#[must_use]
pub fn should_store(map: &ClusterMap, pg: PgId, members: &[NodeId], node: NodeId) -> bool {
    wanted(map, pg.0, members).contains(&node)
}

/// Number of PGs that a living node should store and does not yet, whether or not it has begun to copy them.
#[must_use]
pub fn still_to_move(map: &ClusterMap) -> usize {
    let lacks = |pg, entry: &Entry| {
        wanted(map, pg, &entry.members).iter().any(|id| is_up(map, id) && !entry.members.contains(id))
    };
    (0..).zip(&map.pgs).filter(|(pg, entry)| lacks(*pg, entry)).count()
}

/// Which of these members should be the primary, `wanted` being the nodes that should store the PG; `None` when none of them lives.
fn primary_of(map: &ClusterMap, members: &[NodeId], wanted: &[NodeId]) -> Option<NodeId> {
    let living =
        || wanted.iter().filter(|id| members.contains(id)).chain(members).filter(|id| is_up(map, id));
    living().find(|id| map.nodes[*id].may_lead()).or_else(|| living().next()).copied()
}

/// What begins the next epoch of a PG, with this primary.
fn next(map: &ClusterMap, entry: &Entry, primary: NodeId) -> Entry {
    let (epoch, incarnation) = (entry.epoch + 1, map.nodes[&primary].incarnation);
    Entry { epoch, primary, incarnation, heir: None, is_blocked: false, ..entry.clone() }
}

fn is_up(map: &ClusterMap, id: &NodeId) -> bool {
    map.nodes.get(id).is_some_and(|node| node.is_up)
}

/// The first entries of all PGs, for a cluster that begins.
#[must_use]
pub fn first_entries(map: &ClusterMap, pg_count: u16) -> Vec<(u16, Entry)> {
    let first = |pg| {
        let members = wanted(map, pg, &[]);
        let primary = members.first().copied().unwrap_or_default();
        let incarnation = map.nodes.get(&primary).map_or(0, |node| node.incarnation);
        let epoch = map.pgs.get(usize::from(pg)).map_or(0, |known| known.epoch) + 1;
        (pg, Entry { epoch, primary, incarnation, served: members.clone(), members, ..Entry::default() })
    };
    (0..pg_count).map(first).collect()
}

/// As [`due_beside`], where no node is full.
#[must_use]
pub fn due(map: &ClusterMap, pace: Pace) -> Vec<(u16, Entry)> {
    due_beside(map, pace, &BTreeSet::new())
}

/// The next entries of PGs whose primary is gone or has started anew, and as many others as the pace permits: those whose primary should be
/// another member, or that other nodes should store. None of a PG that only dead nodes store. Nothing begins to move to the nodes that are `full`, and what
/// waits for them is not in the way of the rest.
///
/// A PG without a quorum cannot move, so it takes no share of the pace. Of the others, those with
/// the fewest live replicas go first.
#[must_use]
pub fn due_beside(map: &ClusterMap, pace: Pace, full: &BTreeSet<NodeId>) -> Vec<(u16, Entry)> {
    let mut due = Vec::new();
    let count = |moves: &dyn Fn(&Entry) -> bool| {
        map.pgs.iter().filter(|entry| moves(entry) && map.has_quorum(entry)).count()
    };
    let mut moved = count(&|entry| entry.heir.is_some());
    let mut copied = count(&|entry| entry.learners.iter().any(|id| !full.contains(id)));
    for (pg, entry) in least_redundant_first(map) {
        let wanted = wanted(map, pg as u16, &entry.members);
        let Some(primary) = primary_of(map, &entry.members, &wanted) else {
            // Nothing was answered in an epoch that has not begun.
            let before =
                primary_of(map, &entry.served, &entry.served).filter(|_| entry.served != entry.members);
            due.extend(before.map(|primary| {
                (pg as u16, Entry { members: entry.served.clone(), ..next(map, entry, primary) })
            }));
            continue;
        };
        if entry.members.len() == 2 && !entry.members.iter().all(|id| is_up(map, id)) {
            // Each of two members has everything, and nothing can be written to both: the other one learns again when it returns.
            due.push((pg as u16, Entry { members: vec![primary], ..next(map, entry, primary) }));
            continue;
        }
        if !is_up(map, &entry.primary) || map.nodes[&entry.primary].incarnation != entry.incarnation {
            due.push((pg as u16, next(map, entry, primary)));
            continue;
        }
        if entry.served != entry.members {
            continue;
        }
        if !map.has_quorum(entry) {
            let idle = Entry { heir: None, learners: Vec::new(), ..entry.clone() };
            due.extend((idle != *entry).then_some((pg as u16, idle)));
            continue;
        }
        let mut heir = heir(map, entry, &wanted, primary);
        if heir.is_some() && entry.heir.is_none() {
            heir = heir.filter(|_| moved < pace.primaries);
            moved += usize::from(heir.is_some());
        }
        // Where two are enough, members that leave go once the primary says that those who stay follow.
        let shrinks = entry.members.len() > wanted.len()
            && wanted.iter().all(|id| entry.members.contains(id) && is_up(map, id));
        let is_due = |id: &NodeId| if shrinks { *id != entry.primary } else { !entry.members.contains(id) };
        // Beside others nobody waits for a full one.
        let waits = entry.learners.iter().all(|id| full.contains(id));
        let has_room = |id: &NodeId| {
            !full.contains(id) || entry.members.contains(id) || waits && entry.learners.contains(id)
        };
        let candidates: Vec<NodeId> = wanted.into_iter().filter(|id| is_due(id) && is_up(map, id)).collect();
        let mut learners: Vec<NodeId> = candidates.iter().copied().filter(has_room).collect();
        if learners.is_empty() && entry.members.len() == 1 {
            // A full node is better than none.
            learners = candidates;
        }
        if !learners.is_empty() && entry.learners.is_empty() {
            let most = if entry.members.len() == 1 { URGENT_COPIES } else { 0 };
            learners.retain(|_| copied < pace.copies.max(most));
            copied += usize::from(!learners.is_empty());
        }
        let next = Entry { heir, learners, ..Entry::clone(entry) };
        if next != *entry {
            due.push((pg as u16, next));
        }
    }
    due
}

/// The PGs that have members, with their numbers, ordered by the number of members that are up.
fn least_redundant_first(map: &ClusterMap) -> Vec<(usize, &Entry)> {
    let entries = map.pgs.iter().map(|entry| &**entry).enumerate();
    let mut entries: Vec<_> = entries.filter(|(_, entry)| !entry.members.is_empty()).collect();
    entries.sort_by_cached_key(|(_, entry)| map.count_up(&entry.members));
    entries
}

/// The member that should follow the living primary of a PG; `None` when the PG is not at rest, or `primary` is where it should be.
fn heir(map: &ClusterMap, entry: &Entry, wanted: &[NodeId], primary: NodeId) -> Option<NodeId> {
    let is_going = |id: &NodeId| matches!(map.nodes[id].duty, Duty::Leaving | Duty::Absent);
    let is_whole = entry.members.iter().all(|id| is_up(map, id) || is_going(id));
    // One whose members are to change gets its primary with them.
    let is_home = wanted.iter().all(|id| entry.members.contains(id)) || !map.nodes[&entry.primary].may_lead();
    (primary != entry.primary && is_whole && is_home).then_some(primary)
}

/// What the primary of a PG says of its epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// Most members have begun the epoch.
    Begun,
    /// These nodes, learners or the heir, have the log.
    Followed(Vec<NodeId>),
    /// The primary does not serve in this epoch: it had an error, or this other node, which served before, has the rows that it lacks.
    GivenUp(Option<NodeId>),
    /// Peering is blocked although a quorum has responded, or is no longer.
    Blocked(bool),
}

/// What the map has to say of a PG after its primary in `epoch` has reported this. `None` when the map says so already, or something else by
/// now.
#[must_use]
pub fn after(map: &ClusterMap, (pg, epoch, progress): (PgId, u32, Progress)) -> Option<(u16, Entry)> {
    let entry = map.entry(pg).filter(|entry| entry.epoch == epoch)?;
    let after = match progress {
        Progress::Begun if entry.served == entry.members => return None,
        Progress::Begun => Entry { served: entry.members.clone(), ..Entry::clone(entry) },
        Progress::Blocked(is_blocked) if entry.is_blocked == is_blocked => return None,
        Progress::Blocked(is_blocked) => Entry { is_blocked, ..Entry::clone(entry) },
        Progress::Followed(nodes) => followed(map, pg, entry, &nodes)?,
        Progress::GivenUp(Some(best)) if entry.members.contains(&best) && is_up(map, &best) => {
            next(map, entry, best)
        }
        Progress::GivenUp(Some(best)) if entry.served.contains(&best) && is_up(map, &best) => {
            // It takes the place of the primary, which learns from it.
            let place = |id: &NodeId| if *id == entry.primary { best } else { *id };
            Entry { members: entry.members.iter().map(place).collect(), ..next(map, entry, best) }
        }
        Progress::GivenUp(_) => {
            // The one behind it: where several give up, each has its turn.
            let at = entry.members.iter().position(|id| *id == entry.primary).map_or(0, |at| at + 1);
            let others: Vec<NodeId> =
                entry.members[at..].iter().chain(&entry.members[..at]).copied().collect();
            let others = &others[..others.len().saturating_sub(1)];
            next(map, entry, primary_of(map, others, others).unwrap_or(entry.primary))
        }
    };
    Some((pg.0, after))
}

/// The next epoch of a PG, of which these nodes have the log: learners become members, or the heir becomes primary. `None` while others that live
/// still learn.
fn followed(map: &ClusterMap, pg: PgId, entry: &Entry, nodes: &[NodeId]) -> Option<Entry> {
    if entry.learners.is_empty() {
        let heir = entry.heir.filter(|heir| nodes.contains(heir) && is_up(map, heir))?;
        return Some(next(map, entry, heir));
    }
    if entry.learners.iter().any(|id| is_up(map, id) && !nodes.contains(id)) {
        return None;
    }
    let has_log =
        |id: &NodeId| entry.members.contains(id) || entry.learners.contains(id) && nodes.contains(id);
    let wanted = wanted(map, pg.0, &entry.members);
    let mut members: Vec<NodeId> = wanted.iter().copied().filter(has_log).collect();
    // In the place of one that has not learnt an old member stays, best a living one.
    let mut old: Vec<NodeId> = entry.members.iter().copied().filter(|id| !members.contains(id)).collect();
    old.sort_by_key(|id| !is_up(map, id));
    members.extend(old.into_iter().take(wanted.len() - members.len()));
    if members.len() >= entry.members.len() && members.iter().all(|id| entry.members.contains(id)) {
        return None;
    }
    // Another member may lack rows.
    let is_able = |id: &NodeId| *id == entry.primary || nodes.contains(id);
    let able: Vec<NodeId> = members.iter().copied().filter(is_able).collect();
    let primary = primary_of(map, &able, &able)?;
    Some(Entry { members, learners: Vec::new(), ..next(map, entry, primary) })
}

#[cfg(test)]
mod tests;
