//! Finds the drives that the cluster map shows as up, but that one shard or gateway cannot reach.
//!
//! Heartbeats use the control connections, so only the sender of a request can tell. Once a request
//! to a drive has failed, the monitor probes that drive until it responds or is marked down. The
//! result thus needs no further requests of clients, and nothing is sent while requests succeed.
//!
//! Probes and their responses are large, because a path with a wrong MTU passes small packets. They
//! use the bulk connection, so that one which is stuck delays no lease or record.

use std::{cell::RefCell, collections::BTreeSet, rc::Rc};

use bytes::Bytes;
use stria_base::PgId;
use stria_env::Env;
use stria_placement::DriveId;

use crate::{
    error::RpcError,
    rpc::{Attachment, Echo},
    shard::ClusterView,
    timeouts::{self, Clock},
};

/// The content of a probe. It is larger than a jumbo frame.
static PADDING: [u8; 16 << 10] = [0; 16 << 10];

/// Probes the drives to which a request of one shard or gateway has failed.
pub(crate) struct PeerMonitor<E: Env> {
    view: Rc<ClusterView<E>>,
    /// The drives that a task probes.
    probed: RefCell<BTreeSet<DriveId>>,
    /// Those of them whose probes have failed for [`timeouts::CUT_OFF`].
    unreachable: RefCell<BTreeSet<DriveId>>,
}

impl<E: Env> PeerMonitor<E> {
    /// Starts the task that waits for failed requests.
    pub(super) fn start(view: Rc<ClusterView<E>>) -> Rc<Self> {
        let monitor = Rc::new(Self { view, probed: RefCell::default(), unreachable: RefCell::default() });
        monitor.view.env.spawn(monitor.clone().run());
        monitor
    }

    pub(crate) fn unreachable_drives(&self) -> BTreeSet<DriveId> {
        self.unreachable.borrow().iter().copied().filter(|drive| self.is_up(*drive)).collect()
    }

    fn is_up(&self, drive: DriveId) -> bool {
        self.view.map().count_up_drives(&[drive]) == 1
    }

    async fn run(self: Rc<Self>) {
        loop {
            for drive in self.view.peers.next_failed_drives().await {
                if self.is_up(drive) && self.probed.borrow_mut().insert(drive) {
                    self.view.env.spawn(self.clone().probe(drive));
                }
            }
        }
    }

    async fn probe(self: Rc<Self>, drive: DriveId) {
        let env = &self.view.env;
        let since = env.now();
        loop {
            env.sleep_for(timeouts::PEER_PROBE).await;
            if !self.is_up(drive) || self.responds(drive).await {
                break;
            }
            if env.now() >= since + timeouts::CUT_OFF && self.unreachable.borrow_mut().insert(drive) {
                tracing::debug!(peer = %drive, "a drive that is marked up is unreachable");
            }
        }
        self.probed.borrow_mut().remove(&drive);
        if self.unreachable.borrow_mut().remove(&drive) {
            tracing::debug!(peer = %drive, "an unreachable drive responds again or is marked down");
        }
    }

    async fn responds(&self, drive: DriveId) -> bool {
        let request = Echo(Bytes::from_static(&PADDING));
        let response = self.view.send_chunk(drive, PgId(0), request, Attachment::default()).await;
        matches!(response, Ok(_) | Err(RpcError::Rejected(_)))
    }
}
