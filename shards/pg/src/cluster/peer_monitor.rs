//! Finds the nodes that the cluster map shows as up, but that one shard or gateway cannot reach.
//!
//! Heartbeats use the control connections, so only the sender of a request can tell. Once a request
//! to a node has failed, the monitor probes that node until it responds or is marked down. The
//! result thus needs no further requests of clients, and nothing is sent while requests succeed.
//!
//! Probes and their responses are large, because a path with a wrong MTU passes small packets. They
//! use the bulk connection, so that one which is stuck delays no lease or record.

use std::{cell::RefCell, collections::BTreeSet, rc::Rc};

use bytes::Bytes;
use stria_base::PgId;
use stria_env::Env;
use stria_placement::NodeId;

use crate::{
    error::RpcError,
    rpc::{Attachment, Echo},
    shard::ClusterView,
    timeouts::{self, Clock},
};

/// The content of a probe. It is larger than a jumbo frame.
static PADDING: [u8; 16 << 10] = [0; 16 << 10];

/// Probes the nodes to which a request of one shard or gateway has failed.
pub(crate) struct PeerMonitor<E: Env> {
    view: Rc<ClusterView<E>>,
    /// The nodes that a task probes.
    probed: RefCell<BTreeSet<NodeId>>,
    /// Those of them whose probes have failed for [`timeouts::CUT_OFF`].
    unreachable: RefCell<BTreeSet<NodeId>>,
}

impl<E: Env> PeerMonitor<E> {
    /// Starts the task that waits for failed requests.
    pub(super) fn start(view: Rc<ClusterView<E>>) -> Rc<Self> {
        let monitor = Rc::new(Self { view, probed: RefCell::default(), unreachable: RefCell::default() });
        monitor.view.env.spawn(monitor.clone().run());
        monitor
    }

    pub(crate) fn unreachable_nodes(&self) -> BTreeSet<NodeId> {
        self.unreachable.borrow().iter().copied().filter(|node| self.is_up(*node)).collect()
    }

    fn is_up(&self, node: NodeId) -> bool {
        self.view.map().count_up_nodes(&[node]) == 1
    }

    async fn run(self: Rc<Self>) {
        loop {
            for node in self.view.peers.next_failed_nodes().await {
                if self.is_up(node) && self.probed.borrow_mut().insert(node) {
                    self.view.env.spawn(self.clone().probe(node));
                }
            }
        }
    }

    async fn probe(self: Rc<Self>, node: NodeId) {
        let env = &self.view.env;
        let since = env.now();
        loop {
            env.sleep_for(timeouts::PEER_PROBE).await;
            if !self.is_up(node) || self.responds(node).await {
                break;
            }
            if env.now() >= since + timeouts::CUT_OFF && self.unreachable.borrow_mut().insert(node) {
                tracing::debug!(peer = %node, "a node that is marked up is unreachable");
            }
        }
        self.probed.borrow_mut().remove(&node);
        if self.unreachable.borrow_mut().remove(&node) {
            tracing::debug!(peer = %node, "an unreachable node responds again or is marked down");
        }
    }

    async fn responds(&self, node: NodeId) -> bool {
        let request = Echo(Bytes::from_static(&PADDING));
        let response = self.view.send_chunk(node, PgId(0), request, Attachment::default()).await;
        matches!(response, Ok(_) | Err(RpcError::Rejected(_)))
    }
}
