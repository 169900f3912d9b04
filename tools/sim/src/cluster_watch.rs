//! Checks the invariants of the protocol on the state of all nodes while a cluster runs: clients would notice a breach only if the right failure followed.
//!
//! Invariant: watching changes nothing at a node. Runs on the simulator's thread, between two steps.

use std::cell::{Cell, RefCell};

use stria_base::PgId;
use stria_env::sync::Notify;
use stria_pg::peering::{PeeringState, Role, epoch_of, seq_of};
use stria_placement::{ClusterMap, NodeId, PgMapping};

use crate::node::Node;

/// How far a node has come in a placement group, leaving out its records.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Phase {
    epoch: u32,
    has_begun: bool,
    takes_calls: bool,
    is_whole: bool,
}

/// What was seen last of one node in one placement group; it stays while the node is down.
#[derive(Clone, Copy, Default)]
struct Seen {
    phase: Phase,
    /// Number of the last record on stable media.
    flushed: u64,
}

/// What was seen of one placement group so far.
struct History {
    /// By node; the first is node 1.
    nodes: Vec<Seen>,
    /// The highest number of a record that has counted at any node.
    committed: u64,
    /// The latest epoch in which a primary took calls.
    served_in: u32,
}

/// Watches the placement groups of one cluster.
pub(crate) struct Watch {
    pgs: Vec<RefCell<History>>,
    /// By placement group: rings when a node enters another phase there, and which node did so last.
    turns: Vec<(Notify, Cell<u16>)>,
}

impl Watch {
    pub(crate) fn new(nodes: usize, pg_count: u16) -> Self {
        let history = || History { nodes: vec![Seen::default(); nodes], committed: 0, served_in: 0 };
        Self {
            pgs: (0..pg_count).map(|_| RefCell::new(history())).collect(),
            turns: (0..pg_count).map(|_| Default::default()).collect(),
        }
    }

    /// Waits until some node enters another phase in a placement group: it hears of an epoch, begins it, takes calls, or begins or ends copying. Returns the node.
    pub(crate) async fn turn(&self, pg: PgId) -> u16 {
        let (turned, node) = &self.turns[usize::from(pg.0)];
        turned.notified().await;
        node.get()
    }

    /// Looks at the nodes that are up, the first being node 1.
    ///
    /// # Errors
    /// The invariant that is broken.
    pub(crate) fn look(&self, map: &ClusterMap, nodes: &[RefCell<Option<Node>>]) -> Result<(), String> {
        for ((pg, history), (turned, who)) in (0..).map(PgId).zip(&self.pgs).zip(&self.turns) {
            let mut history = history.borrow_mut();
            let broken = |what| format!("placement group {}: {what}", pg.0);
            for (id, node) in (1..).map(NodeId).zip(nodes) {
                let Some(node) = &*node.borrow() else { continue };
                let cluster =
                    node.routers[usize::from(pg.owner(node.cores()).0)].cluster().expect("it joined");
                let incarnation = map.nodes[&id].incarnation;
                if cluster.inspect(pg, |group| history.see(id, incarnation, group)).map_err(broken)? {
                    who.set(id.0);
                    turned.notify_all();
                }
            }
            history.is_found_by_next_primary(map.mapping(pg).expect("all have one")).map_err(broken)?;
        }
        Ok(())
    }
}

impl History {
    /// Takes note of the state of a node in its `incarnation`th start. Returns whether it is in another phase than before.
    fn see(&mut self, id: NodeId, incarnation: u64, group: &PeeringState) -> Result<bool, String> {
        let (node, entry, log) = (id.0, group.mapping(), group.history());
        let epoch = entry.epoch;
        if group.role() != Role::Replica && (entry.primary, entry.incarnation) != (id, incarnation) {
            return Err(format!("epoch {epoch} has a second primary, start {incarnation} of node {node}"));
        }
        if group.has_lease() && epoch < self.served_in {
            return Err(format!("node {node} answers in epoch {epoch}, although {} serves", self.served_in));
        }
        // A log forgets its oldest epochs only.
        let lacks = |record| {
            !log.contains(record) && (0..=epoch_of(record)).any(|epoch| log.contains(seq_of(epoch, 0)))
        };
        if group.role().is_replicating() && epoch > epoch_of(self.committed) && lacks(self.committed) {
            return Err(format!("node {node} begins epoch {epoch} without record {:x}", self.committed));
        }
        self.committed = self.committed.max(group.committed());
        let takes_calls = group.role() == Role::Active;
        if takes_calls {
            self.served_in = self.served_in.max(epoch);
        }
        let phase = Phase {
            epoch,
            has_begun: group.role().is_replicating(),
            takes_calls,
            is_whole: group.is_complete(),
        };
        // An unconfirmed node may lack what it had flushed; a confirmed one has to have it back.
        let acknowledged = if group.is_confirmed() { 0 } else { self.nodes[usize::from(node) - 1].flushed };
        let seen = Seen { phase, flushed: group.progress().matched(id).max(acknowledged) };
        Ok(std::mem::replace(&mut self.nodes[usize::from(node) - 1], seen).phase != phase)
    }

    /// Checks that a majority of those whom the next primary would ask have all that counts on stable media.
    fn is_found_by_next_primary(&self, entry: &PgMapping) -> Result<(), String> {
        let has_all = |id: &&NodeId| self.nodes[usize::from(id.0) - 1].flushed >= self.committed;
        match entry.last_acting.iter().filter(has_all).count() {
            copies if copies > entry.last_acting.len() / 2 => Ok(()),
            copies => Err(format!(
                "record {:x} counts, and {copies} of {:?} have it",
                self.committed, entry.last_acting
            )),
        }
    }
}
