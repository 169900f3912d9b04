//! Finds the drives that one shard or gateway cannot reach, although they may respond to
//! heartbeats.
//!
//! Heartbeats use the control connections, so only the sender of a request can tell. Once a request
//! to a drive has failed, the monitor probes that drive until it responds or is marked down. The
//! result thus needs no further requests of clients, and nothing is sent while requests succeed.
//!
//! Probes that keep failing are reported to the supervisor, which may mark the drive down for that.
//! They then continue until the drive responds, restarts or is out. Otherwise the report would end,
//! and the drive would be marked up while its link is still broken.
//!
//! Probes and their responses are large, because a path with a wrong MTU passes small packets. They
//! use the bulk connection, so that one which is stuck delays no lease or record.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use bytes::Bytes;
use stria_base::PgId;
use stria_env::Env;
use stria_placement::{DriveId, DriveState};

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
    /// Those of them whose probes have failed for [`timeouts::CUT_OFF`], with their incarnations.
    unreachable: RefCell<BTreeMap<DriveId, u64>>,
}

impl<E: Env> PeerMonitor<E> {
    /// Starts the task that waits for failed requests.
    pub(super) fn start(view: Rc<ClusterView<E>>) -> Rc<Self> {
        let monitor = Rc::new(Self { view, probed: RefCell::default(), unreachable: RefCell::default() });
        monitor.view.env.spawn(monitor.clone().run());
        monitor
    }

    /// Returns the drives whose probes keep failing, whether they are up or down.
    pub(crate) fn failed_probes(&self) -> BTreeSet<DriveId> {
        self.unreachable.borrow().keys().copied().filter(|drive| self.is_reported(*drive)).collect()
    }

    /// Returns those of them that are up.
    pub(crate) fn unreachable_drives(&self) -> BTreeSet<DriveId> {
        self.failed_probes().into_iter().filter(|drive| self.is_up(*drive)).collect()
    }

    /// Whether probes have failed for the incarnation of `drive` that may be running.
    fn is_reported(&self, drive: DriveId) -> bool {
        self.running_incarnation(drive).is_some_and(|it| self.unreachable.borrow().get(&drive) == Some(&it))
    }

    fn running_incarnation(&self, drive: DriveId) -> Option<u64> {
        let map = self.view.map();
        let entry = map.drives.get(&drive)?;
        let is_gone = entry.has_stopped || matches!(entry.state, DriveState::Out | DriveState::Removed);
        (!is_gone).then_some(entry.incarnation)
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
        let incarnation = self.running_incarnation(drive);
        for earlier_failures in 0_u64.. {
            env.sleep_for(timeouts::PEER_PROBE).await;
            let is_due = self.is_reported(drive) || self.is_up(drive);
            if !is_due || self.running_incarnation(drive) != incarnation || self.responds(drive).await {
                break;
            }
            // One probe can take that long on a host that is overloaded, or was paused.
            if earlier_failures > 0
                && env.now() >= since + timeouts::CUT_OFF
                && let Some(incarnation) = incarnation
                && self.unreachable.borrow_mut().insert(drive, incarnation).is_none()
            {
                tracing::debug!(peer = %drive, "a drive that is marked up is unreachable");
            }
        }
        self.probed.borrow_mut().remove(&drive);
        if self.unreachable.borrow_mut().remove(&drive).is_some() {
            tracing::debug!(peer = %drive, "an unreachable drive responds again, or has stopped");
        }
    }

    async fn responds(&self, drive: DriveId) -> bool {
        let request = Echo(Bytes::from_static(&PADDING));
        let response = self.view.send_chunk(drive, PgId(0), request, Attachment::default()).await;
        matches!(response, Ok(_) | Err(RpcError::Rejected(_)))
    }
}
