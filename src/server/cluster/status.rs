//! The state of the cluster as one node sees it, and what an operator wants of its nodes: for `/cluster` on the admin port and `stria cluster`.
//!
//! Invariant: JSON and text say the same. The state is that of the map, which every node has; who leads, and without a leader
//! who is up, is what this node knows.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
    sync::Arc,
    time::Duration,
};

use serde_json::{Value, json};
use stria_base::{Secret, ids::pg_in_bucket};
use stria_meta::{Command, Consensus, ControlError, MetaError, MetaStoreError, RaftNode, Snapshot};
use stria_placement::{
    ClusterMap, DEFAULT_WEIGHT, MapChange, MapError, NodeId, NodeState, PgMapping, REPLICATION_FACTOR,
    min_replicas, misplaced_pgs,
};
use tokio::time::Instant;

use super::{
    clock,
    figures::{Condition, Figures, conditions},
    links::Links,
    redundancy::{Redundancy, unavailable_pgs},
    slowness::in_ms,
    token::{self, Token},
};
use crate::{cli::table::Table, context::lease::MetadataLease};

/// The most unavailable buckets that the status names, and the most PGs and buckets in its text.
const BUCKETS_MAX: usize = 1_000;
const NAMES_SHOWN: usize = 16;

/// Answers for the state of the cluster. Cheap to clone.
#[derive(Clone)]
pub struct Status {
    pub(super) node: NodeId,
    /// The secret of the cluster, from which its tokens come.
    pub(super) secret: Secret,
    pub(super) links: Links,
    /// The lease without which this node's state may be stale.
    pub lease: MetadataLease,
    pub(super) figures: Figures,
    /// Who decides on changes.
    pub raft: RaftNode,
}

impl Status {
    /// The state as of now.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let mut map = self.raft.snapshots().borrow().cluster.clone();
        let peers = self.links.seen().peers;
        if !self.lease.has_quorum() {
            // Without a leader nobody changes the map: what this node hears itself is newer.
            let now = Instant::now();
            let is_heard = |id| peers.get(&id).is_some_and(|peer| !peer.is_silent(now));
            for (id, node) in &mut Arc::make_mut(&mut map).nodes {
                node.is_up = *id == self.node || (node.is_up && is_heard(*id));
            }
        }
        // Who is cut off may know a leader of before.
        let leader = self.raft.status().borrow().leader.filter(|_| self.lease.has_quorum());
        let mut conditions = conditions(&peers, (self.node, &self.figures));
        for (id, condition) in &mut conditions {
            let own = || self.raft.status().borrow().is_disk_full;
            condition.is_full |= peers.get(id).map_or_else(own, |peer| peer.introduction.is_metadata_full);
        }
        let mut status = of_map(&map, (self.node, &conditions), leader);
        let errors_ms = clock::errors_ms(self.node, &peers);
        for node in status["nodes"].as_array_mut().into_iter().flatten() {
            let error_ms = node["node"].as_u64().and_then(|id| errors_ms.get(&NodeId(id as u16)));
            node["clock_offset_seconds"] = json!(error_ms.map(|ms| *ms as f64 / 1e3));
        }
        status["voters"] = json!(self.raft.status().borrow().voters);
        status["unavailable_buckets"] = json!(unavailable_buckets(&self.state(), &map));
        status
    }

    /// Whether clients of this node hear 503, because it is cut off from the others or they have taken its place.
    #[must_use]
    pub fn is_cut_off(&self) -> bool {
        !self.lease.is_worth_waiting_for()
    }

    /// The state of buckets, accounts, locks and the map as this node knows it now.
    #[must_use]
    pub fn state(&self) -> Arc<Snapshot> {
        self.raft.snapshots().borrow().clone()
    }

    /// A token with which new nodes join, for an hour from `from_s` seconds after the beginning of 1970, and how one of them is started.
    #[must_use]
    pub fn token(&self, from_s: u64) -> Value {
        let map = self.raft.snapshots().borrow().cluster.clone();
        let until_s = from_s + token::LIFE_S;
        let up = map.nodes.values().filter(|node| node.is_up).map(|node| node.address.clone());
        let text = Token::new(&self.secret, until_s, up.take(token::NODES_MAX).collect()).to_text();
        let free = (1..=u16::MAX).find(|id| !map.nodes.contains_key(&NodeId(*id)));
        let own = map.nodes.get(&self.node).and_then(|node| node.address.rsplit_once(':'));
        let (free, port) = (free.unwrap_or(u16::MAX), own.map_or("7000", |(_, port)| port));
        json!({
            "token": *text,
            "valid_until_s": until_s,
            "command": format!(
                "CLUSTER_TOKEN={} stria serve --data /srv/stria --node-id {free} --node-listen 0.0.0.0:{port} --listen 0.0.0.0:9000",
                *text
            ),
        })
    }

    /// Makes a change of the map that an operator wants, and signed with this signature. Returns what happens next.
    ///
    /// # Errors
    /// A text that says why not; nothing changed, or it is unknown.
    pub async fn change(&self, signature: String, change: MapChange) -> Result<String, String> {
        let next = match &change {
            MapChange::PauseRebalance(true) => {
                "no placement group moves that does not have to, until stria cluster resume".to_owned()
            }
            MapChange::SetState(node, NodeState::Active) => format!("node {node} takes its part again"),
            MapChange::SetState(node, NodeState::Drained) if self.is_another_down(*node) => {
                format!("node {node} gives its primaries to others. Do NOT stop it yet: another node is down")
            }
            MapChange::SetState(node, NodeState::Drained) => {
                format!("node {node} gives its primaries to others, and can be stopped when it has none")
            }
            MapChange::SetState(node, _) => format!(
                "node {node} leaves when other nodes have what it stores; stria cluster status says how far that is. Its machine still knows the cluster secret: to lock it out, change the secret (docs/cluster.md, Security)"
            ),
            _ => "placement groups move again to where they should be".to_owned(),
        };
        if let MapChange::SetState(node, _) = &change
            && let nodes = &self.state().cluster.nodes
            && nodes.get(node).is_none_or(|node| node.state == NodeState::Removed)
        {
            let there = nodes.iter().filter(|(_, node)| node.state != NodeState::Removed);
            let there: Vec<String> = there.map(|(id, _)| id.to_string()).collect();
            self.spend(signature).await;
            return Err(format!("there is no node {node}; there are {}", there.join(", ")));
        }
        match self.raft.propose(Command::Cluster(MapChange::Admin(signature.clone(), Box::new(change)))).await
        {
            Ok(_) => {
                tracing::info!("root's order: {next}");
                Ok(next)
            }
            Err(ControlError::Refused(MetaError::Cluster(why))) => {
                if why != MapError::Replayed {
                    self.spend(signature).await;
                }
                Err(why.to_string())
            }
            Err(error) => Err(undecided(&error).into()),
        }
    }

    fn is_another_down(&self, than: NodeId) -> bool {
        let map = self.state().cluster.clone();
        map.nodes.iter().any(|(id, node)| *id != than && !node.is_up && node.state != NodeState::Removed)
    }

    /// Records the signature of a request that changes nothing in the map, so that no node accepts
    /// it a second time.
    ///
    /// # Errors
    /// A text that says why the request must be refused.
    pub async fn use_once(&self, signature: String) -> Result<(), String> {
        let nothing = Box::new(MapChange::SetMappings(Vec::new()));
        match self.raft.propose(Command::Cluster(MapChange::Admin(signature, nothing))).await {
            Ok(_) => Ok(()),
            Err(ControlError::Refused(MetaError::Cluster(why))) => Err(why.to_string()),
            Err(error) => Err(undecided(&error).into()),
        }
    }

    /// Lets the signature of an order that was refused count as used: whoever overheard it could send it again when it would be obeyed.
    async fn spend(&self, signature: String) {
        // Who cannot decide on this cannot obey either.
        let _ = self.use_once(signature).await;
    }
}

/// Why nobody knows what became of a change, and what to do.
pub fn undecided(error: &ControlError) -> &'static str {
    match error {
        ControlError::OutcomeUnknown => {
            "the cluster did not decide in time, and may make the change yet: look before you repeat it"
        }
        ControlError::Store(MetaStoreError::Full) => "the file system of a node is full: free some space",
        _ => "the cluster cannot decide now: ask again when a majority of its nodes meets",
    }
}

/// The names of the buckets that have objects in an unavailable PG, at most [`BUCKETS_MAX`].
fn unavailable_buckets(state: &Snapshot, map: &ClusterMap) -> Vec<String> {
    let pgs: BTreeSet<u16> = unavailable_pgs(map).into_iter().collect();
    if pgs.is_empty() {
        return Vec::new();
    }
    let affected = state.buckets.values().filter(|bucket| {
        (0..bucket.pgs)
            .any(|nth| pgs.contains(&pg_in_bucket(bucket.bucket_id(), nth, map.pgs.len() as u16).0))
    });
    affected.map(|bucket| bucket.name.clone()).take(BUCKETS_MAX).collect()
}

/// The state that a map says, as the node `asked` knows it, which has heard how each node is.
fn of_map(
    map: &ClusterMap,
    (asked, conditions): (NodeId, &BTreeMap<NodeId, Condition>),
    leader: Option<NodeId>,
) -> Value {
    let mut primaries: BTreeMap<NodeId, u32> = BTreeMap::new();
    for entry in map.pgs.iter().filter(|entry| entry.epoch > 0) {
        *primaries.entry(entry.primary).or_default() += 1;
    }
    let count = |of: &dyn Fn(&PgMapping) -> bool| map.pgs.iter().filter(|entry| of(entry)).count();
    let there = || map.nodes.iter().filter(|(_, node)| node.state != NodeState::Removed);
    let nodes = there().map(|(id, node)| {
        let heard = conditions.get(id);
        let condition = heard.copied().unwrap_or_default();
        json!({
            "node": id.0,
            "address": node.address,
            "is_up": node.is_up,
            "is_slow": node.is_slow,
            "has_wrong_clock": node.has_wrong_clock,
            "is_full": condition.is_full && node.state != NodeState::Witness,
            "flush_ms": condition.flush_us.map(|us| in_ms(Duration::from_micros(us))),
            "used_bytes": heard.map(|condition| condition.used_bytes),
            "lag_records": heard.map(|condition| condition.lag_records),
            "is_leader": leader == Some(*id),
            "cores": node.cores,
            "starts": node.incarnation,
            "duty": node.state,
            "zone": node.zone,
            "weight": if node.weight == 0 { DEFAULT_WEIGHT } else { node.weight },
            "primary_of": primaries.get(id).copied().unwrap_or(0),
            "stores": count(&|entry| entry.last_acting.contains(id)),
            "corrupt_replicas": heard.map(|condition| condition.corrupt),
            "gets": condition.copying.max(count(&|entry| entry.learners.contains(id)) as u64),
        })
    });
    let (redundancy, unavailable) = (Redundancy::of(map, conditions), unavailable_pgs(map));
    json!({
        "asked_node": asked.0,
        "leader": leader.map(|leader| leader.0),
        "is_in_maintenance": map.rebalance_paused,
        "copies_needed": min_replicas(map),
        "placement_groups": map.pgs.len(),
        "placement_groups_moving": count(&|entry| !entry.learners.is_empty() || entry.transfer_target.is_some()),
        "placement_groups_to_move": misplaced_pgs(map),
        "copies_missing": redundancy.missing_replicas,
        "copies_corrupt": redundancy.corrupt_replicas,
        "placement_groups_degraded": redundancy.degraded_pgs,
        "placement_groups_without_primary": unavailable.len(),
        "unavailable_placement_groups": unavailable,
        "nodes": nodes.collect::<Vec<_>>(),
    })
}

/// The state for people, from what the admin port answers.
#[must_use]
pub fn to_text(status: &Value) -> String {
    let none = Vec::new();
    let nodes = status["nodes"].as_array().unwrap_or(&none);
    let up = nodes.iter().filter(|node| node["is_up"] == true).count();
    let mut text = format!("{up} of {} nodes are up", nodes.len());
    match status["leader"].as_u64() {
        Some(leader) => drop(write!(text, "; node {leader} leads")),
        None => text
            .push_str("; NO LEADER: buckets and accounts cannot change until a majority of the nodes meets"),
    }
    let _ = write!(text, "; {} placement groups", status["placement_groups"]);
    match status["placement_groups_without_primary"].as_u64() {
        None | Some(0) => {}
        Some(without) => drop(write!(text, ", {without} THAT NOBODY CAN SERVE")),
    }
    let gets: u64 = nodes.iter().filter_map(|node| node["gets"].as_u64()).sum();
    match status["copies_missing"].as_u64().unwrap_or(0).max(gets) {
        0 if up == nodes.len() => text.push_str(", all copies complete"),
        0 => {}
        missing => drop(write!(text, ", {missing} copies not complete")),
    }
    if let Some(count @ 1..) = status["placement_groups_degraded"].as_u64() {
        let _ = write!(text, ", {count} groups degraded");
    }
    if let Some(count @ 1..) = status["placement_groups_to_move"].as_u64() {
        let _ = write!(text, ", {count} groups still to move");
    }
    if status["is_in_maintenance"] == true {
        text.push_str(", which rest where they are: MAINTENANCE");
    }
    text.push('\n');
    const COLUMNS: [&str; 12] = [
        "node",
        "state",
        "address",
        "cores",
        "starts",
        "primary of",
        "stores",
        "gets",
        "used bytes",
        "flush ms",
        "zone",
        "weight",
    ];
    // Most clusters have neither zones nor weights.
    let is_plain = |node: &Value| node["zone"] == "" && node["weight"] == DEFAULT_WEIGHT;
    let shown = if nodes.iter().all(is_plain) { COLUMNS.len() - 2 } else { COLUMNS.len() };
    let mut table = Table::new("nodes", &COLUMNS[..shown]);
    for node in nodes {
        let state = match (node["is_up"] == true, node["duty"].as_str().unwrap_or_default()) {
            (true, _) if node["has_wrong_clock"] == true => "WRONG CLOCK".to_owned(),
            (true, "active") if node["is_full"] == true => "FULL".to_owned(),
            (true, "active") if node["is_slow"] == true => "slow".to_owned(),
            (true, "active") => "up".to_owned(),
            (true, state) => state.to_owned(),
            (false, "active") => "DOWN".to_owned(),
            (false, state) => format!("DOWN, {state}"),
        };
        let fields = COLUMNS[2..shown].iter().map(|name| node[name.replace(' ', "_")].clone());
        table.push([node["node"].clone(), state.into()].into_iter().chain(fields).collect());
    }
    text + &advice(status, nodes) + &table.to_text()
}

/// What a person has to do about the state, a line for each thing.
fn advice(status: &Value, nodes: &[Value]) -> String {
    let count = |of: &dyn Fn(&Value) -> bool| nodes.iter().filter(|node| of(node)).count();
    let full = count(&|node| node["is_full"] == true);
    let mut text = match full {
        0 => String::new(),
        _ => format!("{full} of them FULL: new objects are refused (507); delete some, or add a node\n"),
    };
    for node in nodes.iter().filter(|node| node["has_wrong_clock"] == true) {
        let Some(offset) = node["clock_offset_seconds"].as_f64() else { continue };
        let (id, direction) = (&node["node"], if offset > 0.0 { "ahead of" } else { "behind" });
        let _ = writeln!(
            text,
            "the clock of node {id} is {:.0} s {direction} the cluster: synchronize it with NTP",
            offset.abs()
        );
    }
    let needed = status["copies_needed"].as_u64().unwrap_or_default() as usize;
    let leaves = count(&|node| node["duty"] == "leaving" && node["stores"] != 0) > 0;
    let is_unserved = status["placement_groups_without_primary"] != 0;
    text.push_str(match () {
        () if is_unserved && count(&|node| node["is_up"] == false) > 0 => {
            "if that lasts, only nodes that are DOWN have the newest writes of these groups: start them again\n"
        }
        () if leaves && count(&|node| node["duty"] == "active" || node["duty"] == "drained") < needed => {
            "a node that leaves is still needed: add one with a number of its own, and it takes its place\n"
        }
        () if nodes.len() < REPLICATION_FACTOR => "NO NODE MAY DIE yet: that takes three, see stria cluster token\n",
        () => "",
    });
    for (label, field) in
        [("placement groups", "unavailable_placement_groups"), ("buckets", "unavailable_buckets")]
    {
        let all = status[field].as_array().map_or(&[][..], Vec::as_slice);
        let name = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let names: Vec<String> = all.iter().take(NAMES_SHOWN).map(name).collect();
        if !names.is_empty() {
            let more = if all.len() > NAMES_SHOWN { ", ... (see --json)" } else { "" };
            let _ = writeln!(text, "affected {label}: {}{more}", names.join(", "));
        }
    }
    for node in nodes {
        if let Some(count @ 1..) = node["corrupt_replicas"].as_u64() {
            let _ = writeln!(text, "node {} has {count} CORRUPT copies: run stria scrub there", node["node"]);
        }
    }
    text
}

/// A token and its use for people, from what the admin port answers.
#[must_use]
pub fn token_to_text(made: &Value) -> String {
    let text = |name: &str| made[name].as_str().unwrap_or_default().to_owned();
    format!(
        "{}\n\nWhoever has this token within an hour can join, and read everything. On the new machine, with a node-id of its own, and with the options that all nodes share, such as --root-access-key:\n\n{}\n",
        text("token"),
        text("command")
    )
}

/// The locks of clients for people, from what the admin port answers.
#[must_use]
pub fn locks_to_text(locks: &Value) -> String {
    let owners = |claims: &Value| {
        let owners = claims.as_array().into_iter().flatten().filter_map(|claim| claim["owner"].as_str());
        Value::from(owners.collect::<Vec<_>>().join(", "))
    };
    let mut table = Table::new("locks", &["account", "name", "held by", "waiting"]);
    for lock in locks.as_array().into_iter().flatten() {
        table.push(vec![
            lock["account"].clone(),
            lock["name"].clone(),
            owners(&lock["holders"]),
            owners(&lock["waiting"]),
        ]);
    }
    table.to_text()
}

#[cfg(test)]
mod tests {
    use expect_test::expect;
    use stria_placement::{Node, initial_mappings};

    use super::*;

    #[test]
    fn people_see_at_once_who_is_missing() {
        let mut map = ClusterMap::default();
        for id in 1..=3 {
            let (address, store) = (format!("10.0.0.{id}:7000"), id.to_string());
            let (is_up, is_slow) = (id != 2, id == 3);
            let node = Node { address, cores: 2, store, incarnation: 1, is_up, is_slow, ..Node::default() };
            map = map.apply(&MapChange::RegisterNode(NodeId(id), node)).expect("new");
        }
        let of = |flush_us, is_full| Condition {
            flush_us: Some(flush_us),
            is_full,
            used_bytes: 3 << 30,
            ..Condition::default()
        };
        let conditions = [(NodeId(1), of(812, true)), (NodeId(3), of(60_000, false))].into();
        map = map.apply(&MapChange::SetMappings(initial_mappings(&map, 60))).expect("never refused");
        let status = of_map(&map, (NodeId(1), &conditions), Some(NodeId(3)));
        expect![[r#"
            2 of 3 nodes are up; node 3 leads; 60 placement groups, 20 THAT NOBODY CAN SERVE, 60 copies not complete, 60 groups degraded
            1 of them FULL: new objects are refused (507); delete some, or add a node
            if that lasts, only nodes that are DOWN have the newest writes of these groups: start them again
            affected placement groups: 1, 2, 7, 8, 13, 14, 19, 20, 25, 26, 31, 32, 37, 38, 43, 44, ... (see --json)
            nodes
              node  state  address        cores  starts  primary of  stores  gets  used bytes  flush ms
                 1  FULL   10.0.0.1:7000      2       1          20      60     0       3 GiB       0.8
                 2  DOWN   10.0.0.2:7000      2       1          20      60     0           -         -
                 3  slow   10.0.0.3:7000      2       1          20      60     0       3 GiB      60.0
        "#]]
        .assert_eq(&to_text(&status));
        assert!(to_text(&of_map(&map, (NodeId(1), &conditions), None)).contains("NO LEADER"));
    }

    #[test]
    fn replicas_that_are_down_or_corrupt_count_as_missing() {
        let node = |id| (NodeId(id), Node { is_up: true, ..Node::default() });
        let map = ClusterMap { nodes: (1..=3).map(node).collect(), ..ClusterMap::default() };
        let mut map = map.apply(&MapChange::SetMappings(initial_mappings(&map, 60))).expect("never refused");
        let status = |map: &ClusterMap, corrupt| {
            let conditions = [(NodeId(2), Condition { corrupt, ..Condition::default() })].into();
            of_map(map, (NodeId(1), &conditions), Some(NodeId(1)))
        };
        let counts =
            |status: Value| ["copies_missing", "placement_groups_degraded"].map(|name| status[name].clone());
        assert!(to_text(&status(&map, 0)).contains("all copies complete"));
        let text = to_text(&status(&map, 7));
        assert!(!text.contains("all copies complete") && text.contains("node 2 has 7 CORRUPT"), "{text}");
        assert_eq!(counts(status(&map, 7)), [7, 7]);
        map.nodes.get_mut(&NodeId(3)).expect("known").is_up = false;
        assert_eq!(counts(status(&map, 7)), [67, 60]);
    }
}
