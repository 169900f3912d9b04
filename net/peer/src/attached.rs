//! A drive that is attached to its host's port, and its view of the other drives.
//!
//! Connections belong to hosts, but admission is decided for each pair of drives: a drive records a
//! peer's heartbeat, sends it requests and serves its requests only while that peer passes
//! [`check_peer`]. A drive of another cluster therefore cuts off neither its siblings nor its host.
//!
//! A request to a sibling is a function call on the caller's thread.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::Pin,
    sync::Arc,
};

use stria_base::{PgId, Secret};
use stria_placement::{ClusterMap, DriveId, DriveName, DriveState, HostId};
use stria_supervisor::{
    Heartbeat, HostTable, Peer, PeerTable, RaftStatus, TransportError,
    disaster::{admits_generation, is_superseded},
    reachable_peers,
};
use tokio::{sync::watch, task::spawn_local};

use crate::{
    AttachError, Cancellation, MessageKind,
    clock::mono_now,
    connections::ConnectionHandle,
    drive_key::{DriveKey, DriveProof},
    drive_tables::DriveTableCache,
    error::PeerError,
    frames::Envelope,
    heartbeats::{DriveTable, HostHeader},
    join::JoinBundle,
    port::{AttachedDrives, Host},
    trust::Distrust,
};

/// The response of a [`LocalDrive`] to a request; `None` declines the request.
pub type PendingResponse<'a> = Pin<Box<dyn Future<Output = Option<Vec<u8>>> + Send + 'a>>;

/// The parts of a drive that the port needs. The methods run on the `peers` thread and on the
/// threads of siblings, and must not block. The futures may stay pending while a drive hangs.
pub trait LocalDrive: Send + Sync + 'static {
    /// Returns a heartbeat with the drive's state: incarnation, store, Raft status and statistics.
    /// This crate fills in the identity, version, clock, connection and cluster map fields.
    fn heartbeat(&self) -> Heartbeat;

    /// Returns the latest cluster map. The port scans each new allocation, so an unchanged map
    /// should keep its own.
    fn cluster_map(&self) -> Arc<ClusterMap>;

    /// Returns the drive's key.
    fn key(&self) -> &DriveKey;

    /// Returns the Raft membership and leader.
    fn raft_status(&self) -> RaftStatus;

    /// Handles a peer's Raft request, unless this drive cannot or may not respond.
    fn handle_raft_request(&self, request: Vec<u8>) -> PendingResponse<'_>;

    /// Returns the encoded status of the local replica of `pg`, if it is available.
    fn replica_status(&self, pg: PgId) -> PendingResponse<'_>;

    /// Returns the encoded samples of the host's load from a time slot on, if they are available.
    fn load_samples(&self, first_slot: u64) -> Option<Vec<u8>>;
}

/// The way by which requests reach a peer.
#[derive(Clone)]
pub(crate) enum Route {
    Sibling(Arc<AttachedDrive>),
    Remote(ConnectionHandle),
}

/// One drive's knowledge of its peers.
#[derive(Default)]
struct PeerView {
    /// Readers take a reference, so that they do not hold the lock.
    table: Arc<PeerTable>,
    /// The routes to the peers that were admitted in the latest heartbeat of their host.
    routes: BTreeMap<DriveId, Route>,
    /// The peers in `table`, by the id of their host.
    peers_by_host: BTreeMap<HostId, BTreeSet<DriveId>>,
}

impl PeerView {
    /// Makes a peer unreachable without waiting for the heartbeat timeout.
    fn withdraw(&mut self, drive: DriveId) {
        self.routes.remove(&drive);
        if let Some(peer) = Arc::make_mut(&mut self.table).peers.get_mut(&drive) {
            peer.is_withdrawn = true;
        }
    }

    /// Withdraws the peers whose latest heartbeat came from the process of `sender`.
    fn withdraw_process(&mut self, sender: &HostHeader) {
        let of_host = self.peers_by_host.get(&sender.id).into_iter().flatten().copied();
        let is_of_process = |id: &DriveId| self.table.peers[id].heartbeat.process_id == sender.process_id;
        let of_process: Vec<DriveId> = of_host.filter(is_of_process).collect();
        of_process.into_iter().for_each(|id| self.withdraw(id));
    }

    /// Records the heartbeat of an admitted peer, and the route to it.
    fn admit(&mut self, peer: &Peer, route: &Route) {
        let Heartbeat { drive, host, .. } = *peer.heartbeat;
        Arc::make_mut(&mut self.table).peers.insert(drive, peer.clone());
        self.routes.insert(drive, route.clone());
        self.peers_by_host.entry(host).or_default().insert(drive);
    }

    /// Rejects a second process with the same drive id. The peer table has one entry per id, and
    /// the heartbeat that it would lose might show that this drive must not join.
    fn check_unique(
        &self,
        drive: DriveId,
        route: &Route,
        attached: &AttachedDrives,
    ) -> Result<(), PeerError> {
        let Route::Remote(connection) = route else { return Ok(()) };
        if attached.contains_key(&drive) {
            return Err(PeerError::SameDriveId(drive));
        }
        match self.routes.get(&drive) {
            Some(Route::Remote(other)) if other.is_open() && other.address != connection.address => {
                Err(PeerError::DuplicateDriveId { drive, other_address: other.address.to_string() })
            }
            _ => Ok(()),
        }
    }
}

/// One drive's handle to its peers, on its own host and on others. Clones share their state, and
/// work on any thread.
#[derive(Clone)]
pub struct PeerConnections {
    host: Arc<Host>,
    drive: DriveId,
    view: watch::Sender<PeerView>,
    detached: Cancellation,
}

impl PeerConnections {
    pub(crate) fn new(host: Arc<Host>, drive: DriveId) -> Self {
        Self { host, drive, view: watch::Sender::default(), detached: Cancellation::default() }
    }

    /// Returns the settings of the host's port.
    #[must_use]
    pub fn port_options(&self) -> &crate::PortOptions {
        &self.host.options
    }

    /// Attaches the drive to the port. `bundle` is what it hands to joining drives.
    ///
    /// # Errors
    /// See [`AttachError`].
    ///
    /// # Panics
    /// If this handle has been detached. Each incarnation needs a new one.
    pub fn attach(
        &self,
        local: impl LocalDrive,
        secret: &Secret,
        bundle: JoinBundle,
    ) -> Result<Attachment, AttachError> {
        assert!(!self.detached.is_cancelled(), "a handle is attached only once");
        let (drive, host) = (self.drive, self.host.options.host);
        if !drive.belongs_to(host) {
            return Err(AttachError::ForeignDrive { drive, host });
        }
        let identity = self.host.identity(secret, bundle.restore_id)?;
        let proof = Arc::new(local.key().prove(drive, identity.certificate));
        let attached =
            Arc::new(AttachedDrive { connections: self.clone(), local: Box::new(local), bundle, proof });
        let is_added = self.host.attached.send_if_modified(|drives| {
            !drives.contains_key(&drive) && Arc::make_mut(drives).insert(drive, attached).is_none()
        });
        if !is_added {
            return Err(AttachError::AlreadyAttached(drive));
        }
        self.host.moved_drives.send_if_modified(|moved| moved.remove(&drive));
        Ok(Attachment(self.clone()))
    }

    /// Sends a request to `drive` and waits for the response.
    ///
    /// # Errors
    /// [`TransportError::NotSent`] if there is no route to the drive.
    /// [`TransportError::NoResponse`] if it declines the request or is detached, or the connection
    /// breaks.
    pub async fn call(
        &self,
        drive: DriveId,
        kind: MessageKind,
        body: Vec<u8>,
    ) -> Result<Vec<u8>, TransportError> {
        let route = self.view.borrow().routes.get(&drive).cloned();
        match route {
            Some(Route::Sibling(target)) if target.has_route_to(self.drive) => {
                target.serve(self.drive, kind, body).await.ok_or(TransportError::NoResponse)
            }
            Some(Route::Remote(connection)) => {
                connection.call(kind, Envelope { source: self.drive, target: drive }.seal(body)).await
            }
            Some(Route::Sibling(_)) | None => Err(TransportError::NotSent),
        }
    }

    /// Returns the random id of this process.
    #[must_use]
    pub fn process_id(&self) -> stria_placement::ProcessId {
        stria_placement::ProcessId(self.host.options.process_id)
    }

    /// Returns a copy of the peer table.
    #[must_use]
    pub fn table(&self) -> PeerTable {
        self.with_table(PeerTable::clone)
    }

    /// Reads the peer table without copying or locking it.
    pub fn with_table<T>(&self, read: impl FnOnce(&PeerTable) -> T) -> T {
        let table = self.view.borrow().table.clone();
        read(&table)
    }

    /// Whether `drive` belongs to this host, whether or not it is attached. A drive that was moved
    /// to another process stops being local with that process's first heartbeat.
    #[must_use]
    pub fn is_local(&self, drive: DriveId) -> bool {
        drive.belongs_to(self.host.options.host) && !self.host.moved_drives.borrow().contains(&drive)
    }

    /// Returns the address at which other machines probably reach this host, before any has done
    /// so. Returns `None` if it listens on loopback, or on all addresses without a default route.
    #[must_use]
    pub fn guess_own_address(&self) -> Option<String> {
        let address = crate::reachable_address(self.host.listen);
        (!address.ip().is_loopback()).then(|| address.to_string())
    }

    /// Waits for the next tick of the host's timer, which fires every
    /// [`TICK_INTERVAL`](crate::TICK_INTERVAL).
    pub async fn next_tick(&self) {
        self.host.tick.notified().await;
    }
}

/// The proof that a drive is attached. Dropping it detaches the drive.
pub struct Attachment(PeerConnections);

impl Attachment {
    /// Runs a task on the `peers` thread until the drive is detached. The task must not block.
    pub fn spawn<F: Future<Output = ()> + 'static>(&self, task: impl FnOnce() -> F + Send + 'static) {
        let detached = self.0.detached.clone();
        let spawn = move || drop(spawn_local(async move { detached.run(task()).await }));
        // The queue is closed only after the port has stopped.
        let _ = self.0.host.tasks.send(Box::new(spawn));
    }

    /// Detaches the drive without blocking. Its tasks end, requests from and to it fail, and its
    /// siblings see it as unreachable on return. Other hosts do so after their next heartbeat.
    pub fn detach(&self) {
        let PeerConnections { host, drive, view, detached } = &self.0;
        // Set the flag first. The `peers` thread checks it under the lock of each view, and so
        // cannot restore a route that is withdrawn here.
        if !detached.cancel() {
            return;
        }
        view.send_modify(|view| {
            let peers: Vec<DriveId> = view.routes.keys().copied().collect();
            peers.into_iter().for_each(|peer| view.withdraw(peer));
        });
        for sibling in host.drives().values() {
            sibling.connections.view.send_modify(|view| view.withdraw(*drive));
        }
        host.attached.send_modify(|drives| drop(Arc::make_mut(drives).remove(drive)));
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        self.detach();
    }
}

/// The port's side of an attached drive.
pub(crate) struct AttachedDrive {
    pub connections: PeerConnections,
    pub local: Box<dyn LocalDrive>,
    pub bundle: JoinBundle,
    pub proof: Arc<DriveProof>,
}

impl AttachedDrive {
    fn is_detached(&self) -> bool {
        self.connections.detached.is_cancelled()
    }

    /// Whether this drive admitted `drive` in the latest heartbeat of its host.
    pub fn has_route_to(&self, drive: DriveId) -> bool {
        self.connections.view.borrow().routes.contains_key(&drive)
    }

    /// Returns the number of peers that this drive reaches.
    pub fn reachable_count(&self) -> usize {
        self.connections.with_table(|table| reachable_peers(&table.peers, mono_now()).count())
    }

    /// Whether this drive serves requests from the sender of `peer`.
    pub fn admits(&self, peer: &Heartbeat, tables: &DriveTableCache) -> bool {
        let map = self.local.cluster_map();
        check_peer(&map, &tables.table_of(&map), peer, tables).is_ok()
    }

    /// Handles a request from the admitted drive `source`. Returns `None` to decline it, and as
    /// soon as this drive is detached.
    pub async fn serve(&self, source: DriveId, kind: MessageKind, body: Vec<u8>) -> Option<Vec<u8>> {
        let state = self.local.cluster_map().drives.get(&source).map(|drive| drive.state);
        // Ignore requests of a removed drive, unless it is still the Raft leader and may have to
        // finish replicating its own removal.
        if state == Some(DriveState::Removed) && self.local.raft_status().leader != Some(source) {
            return None;
        }
        let response = match kind {
            MessageKind::Raft => self.local.handle_raft_request(body),
            MessageKind::Status => self.local.replica_status(PgId(u16::from_le_bytes(body.try_into().ok()?))),
            MessageKind::LoadSamples => {
                return self.local.load_samples(u64::from_le_bytes(body.try_into().ok()?));
            }
            MessageKind::Heartbeat | MessageKind::Join => return None,
        };
        self.connections.detached.run(response).await?
    }

    /// Replaces the part of the peer table that all drives of this host share.
    pub fn set_hosts(&self, hosts: &Arc<HostTable>) {
        self.connections.view.send_modify(|view| Arc::make_mut(&mut view.table).hosts = hosts.clone());
    }

    /// Records the heartbeats of all drives that the process of `sender` runs now. Withdraws those
    /// that it no longer runs, and those that this drive rejects. A process without `trust`
    /// withdraws nothing, because it may claim to be another one.
    pub fn record_heartbeats(
        &self,
        sender: &HostHeader,
        trust: Result<(), Distrust>,
        responses: &[(Peer, Route)],
        attached: &AttachedDrives,
        tables: &DriveTableCache,
    ) {
        let (map, mut rejection) = (self.local.cluster_map(), None);
        let own_table = tables.table_of(&map);
        self.warn_of_other_credentials(responses);
        self.connections.view.send_modify(|view| {
            if self.is_detached() {
                return;
            }
            // A sibling withdraws itself when it detaches, so their routes are not rebuilt.
            let are_siblings = matches!(responses.first(), Some((_, Route::Sibling(_))));
            if trust.is_ok() && !are_siblings {
                view.withdraw_process(sender);
            }
            for (peer, route) in responses {
                let id = peer.heartbeat.drive;
                if matches!(route, Route::Sibling(it) if id == self.connections.drive || it.is_detached()) {
                    continue;
                }
                match check_peer(&map, &own_table, &peer.heartbeat, tables)
                    .or_else(|error| self.excuse_successor(error, &map, &peer.heartbeat))
                    .and_then(|()| view.check_unique(id, route, attached))
                    .and_then(|()| Ok(trust?))
                {
                    Ok(()) => view.admit(peer, route),
                    Err(error) => {
                        if are_siblings && matches!(view.routes.get(&id), Some(Route::Sibling(_))) {
                            view.withdraw(id);
                        }
                        rejection.get_or_insert((id, error));
                    }
                }
            }
            // Update the rejection under the same lock, so that bootstrap never sees a host's
            // admitted drives without it.
            let rejections = &mut Arc::make_mut(&mut view.table).rejections;
            let previous = match &rejection {
                Some((_, error)) => rejections.insert(sender.process_id, error.to_string()),
                None => rejections.remove(&sender.process_id),
            };
            rejection.take_if(|(_, error)| previous == Some(error.to_string()));
        });
        let drive = self.connections.drive;
        let describe = |id| DriveName::of(&map, id).describe(id);
        match rejection {
            // This is the only sign that the two drives serve different sets of objects.
            Some((id, error @ PeerError::DifferentCluster(_))) => {
                tracing::warn!(rejected_by = describe(drive), claims_to_be = describe(id), %error, "peer is not part of this cluster and serves other data; remove it from the load balancer");
            }
            Some((id, error)) => {
                tracing::warn!(rejected_by = describe(drive), claims_to_be = describe(id), %error, "rejected a peer");
            }
            None => {}
        }
    }

    /// Accepts the heartbeat of a generation that excludes this drive, although their histories
    /// differ. The drive stops only once it sees that heartbeat. Otherwise it could form a quorum
    /// with the other drives that were given up.
    fn excuse_successor(
        &self,
        error: PeerError,
        map: &ClusterMap,
        peer: &Heartbeat,
    ) -> Result<(), PeerError> {
        let applied = || self.local.heartbeat().applied.unwrap_or_default();
        match error {
            PeerError::DifferentHistory(_)
                if is_superseded(self.connections.drive, map.generation, applied(), peer) =>
            {
                Ok(())
            }
            error => Err(error),
        }
    }

    /// Withdraws the drives of a process that has closed its connection and refuses new ones.
    pub fn on_refused(&self, process_id: u64) {
        self.connections.view.send_modify(|view| {
            for (id, peer) in &mut Arc::make_mut(&mut view.table).peers {
                if peer.heartbeat.process_id == process_id {
                    (peer.is_withdrawn, peer.refuses_connections) = (true, true);
                    view.routes.remove(id);
                }
            }
        });
    }

    /// Forgets why this drive rejected drives of a process that is no longer connected.
    pub fn forget_rejection(&self, process_id: u64) {
        let forget =
            |view: &mut PeerView| drop(Arc::make_mut(&mut view.table).rejections.remove(&process_id));
        self.connections.view.send_modify(forget);
    }

    /// Different root credentials cause only a warning, because they are rotated one host at a
    /// time.
    fn warn_of_other_credentials(&self, responses: &[(Peer, Route)]) {
        for (peer, _) in responses {
            let Heartbeat { drive, root_credentials_hash: hash, .. } = *peer.heartbeat;
            let is_known = |table: &PeerTable| {
                table.rejections.contains_key(&peer.heartbeat.process_id)
                    || table
                        .peers
                        .get(&drive)
                        .is_some_and(|last| last.heartbeat.root_credentials_hash == hash)
            };
            if hash.is_some_and(|hash| hash != self.bundle.root_credentials_hash)
                && !self.connections.with_table(is_known)
            {
                let name = DriveName::of(&self.local.cluster_map(), drive);
                tracing::warn!(
                    peer = name.describe(drive),
                    "peer has different root credentials; configure the same ones on all hosts"
                );
            }
        }
    }
}

/// Checks that a peer supports the protocol version that `map` requires and belongs to its cluster.
///
/// A matching secret is not enough. The peer may belong to a cluster that was recreated with the
/// same secret, whose elections must not affect this one. It may also have lost its data directory,
/// and would then vote without the entries that it acknowledged.
fn check_peer(
    map: &ClusterMap,
    own_table: &DriveTable,
    peer: &Heartbeat,
    tables: &DriveTableCache,
) -> Result<(), PeerError> {
    if !peer.is_compatible(map.version.required) {
        return Err(PeerError::IncompatibleRelease);
    }
    if peer.has_conflicting_store(&map.drives) || tables.have_conflict(own_table, &peer.drives) {
        return Err(PeerError::DifferentCluster(peer.drive));
    }
    if !admits_generation(map, peer) {
        return Err(PeerError::DifferentGeneration(peer.drive));
    }
    if peer.history.is_some_and(|position| map.history.contradicts(position)) {
        return Err(PeerError::DifferentHistory(peer.drive));
    }
    Ok(())
}
