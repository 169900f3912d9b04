//! A node of a cluster: its identity, its links to the other nodes, and how it comes into the cluster.
//!
//! ```text
//! metadata thread   Raft, LMDB               stria_meta::RaftNode
//! thread "links"    TCP and TLS, heartbeats  links, listener, supervisor, slowness
//! control thread    changes, admin port      asks both
//! ```
//!
//! Invariant: a node serves only after the cluster knows this start of its process, by an incarnation that is on stable media before
//! any other node hears of it.

pub mod clock;
mod control_plane;
mod discovery;
mod figures;
mod formation;
mod frames;
pub mod identity;
pub mod integrity;
mod leases;
mod links;
mod listener;
mod names;
mod partings;
mod redundancy;
pub mod secret;
mod slowness;
pub mod status;
mod supervisor;
pub mod token;
mod voters;
pub mod welcome;

use std::{
    io,
    net::{SocketAddr, TcpListener},
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
};

use serde::{Deserialize, Serialize};
use stria_base::{CoreId, Credentials, Secret};
use stria_meta::{Command, Consensus, MetaStore, RaftNode, Snapshot, raft::RaftThread};
use stria_node::hex;
use stria_pg::FORMS;
use stria_placement::{MapChange, Node, NodeId, NodeState};
use stria_runtime::Inbox;
use tokio::{
    sync::{oneshot, watch},
    task::{LocalSet, spawn_local},
    time::sleep,
};
use zeroize::Zeroizing;

use self::{
    discovery::Beacon,
    formation::Newcomer,
    identity::Identity,
    links::{Introduction, Links},
    welcome::{Common, Derived},
};
use crate::{
    config::{ClusterConfig, Discovery},
    context::lease::MetadataLease,
    datadir::{self, DataDir, DataDirError},
    server::ServeError,
};

pub use control_plane::ControlPlane;
pub use figures::{Condition, Figures};
pub use formation::JoinError;

/// The core that a connection names when it is a control link.
const CONTROL: CoreId = CoreId(u16::MAX);
/// The core that a connection names over which a new node shows its token.
pub const ENTRANCE: CoreId = CoreId(u16::MAX - 1);
/// File of the data directory that says which node of a cluster this is. A backup does not have it: it is no node.
pub const FILE: &str = "node.json";
/// The largest number of starts in a row that never met the cluster and are remembered.
const LIVES_MAX: usize = 1_000;

/// What a data directory keeps of its place in a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// Id of the node.
    pub node: NodeId,
    /// Number of the last start of the node's process.
    pub incarnation: u64,
    /// Identity of the store in the cluster, 32 hex digits; a store that the node makes gets it too.
    pub store: String,
    /// Whether the node founds its cluster alone, because it had objects before.
    #[serde(default)]
    pub founds: bool,
    /// Random numbers of this start, which comes last, and of those before it of which the cluster may not have heard.
    #[serde(default)]
    pub lives: Vec<u64>,
    /// What follows from the cluster's secret, as the last start was given that.
    #[serde(default)]
    pub derived: Derived,
}

impl NodeRecord {
    /// The last incarnation that is known to have joined the cluster; 0 if that may be none.
    #[must_use]
    pub fn last_joined(&self) -> u64 {
        // `note_joined` keeps only the life of that incarnation, and each later start adds one.
        let oldest = (self.incarnation + 1).saturating_sub(self.lives.len() as u64);
        if oldest > 1 || !self.founds { oldest } else { 0 }
    }
}

/// Finds out which start of which node this is, and keeps it; `None` for a server on its own.
///
/// # Errors
/// When the store does not belong to this node.
pub fn begin(directory: &DataDir, config: Option<&ClusterConfig>) -> Result<Option<NodeRecord>, ServeError> {
    let kept: Option<NodeRecord> = datadir::read_json(&directory.path().join(FILE))?;
    let mut record = match (config, kept) {
        (None, None) => return Ok(None),
        (None, Some(kept)) => return Err(JoinError::NoSeeds(kept.node).into()),
        (Some(config), Some(kept)) if kept.node != config.node => {
            return Err(JoinError::OtherNode(kept.node).into());
        }
        (Some(_), Some(kept)) if directory.is_copy() => return Err(JoinError::Copied(kept.node).into()),
        (Some(_), Some(kept)) => NodeRecord { incarnation: kept.incarnation + 1, ..kept },
        (Some(config), None) => {
            let founds = directory.store()?.is_some();
            if founds && !config.bootstraps {
                return Err(JoinError::HasData.into());
            }
            if founds && secret::is_weak(config.secret()) {
                return Err(JoinError::WeakSecret.into());
            }
            // A copy of a node that founds another cluster is told from the node by that.
            let store = format!("{:032x}", datadir::random_uuid());
            NodeRecord {
                node: config.node,
                incarnation: 1,
                store,
                founds,
                lives: Vec::new(),
                derived: Derived::default(),
            }
        }
    };
    // Only a node that has served knows the others from the map.
    let is_told = config.is_none_or(|config| !config.seeds.is_empty() || config.search.is_some());
    if !is_told && (record.founds || directory.store()?.is_none()) {
        return Err(JoinError::NoAddresses.into());
    }
    if let Some(secret) = config.and_then(|config| config.secret.as_ref()) {
        let before = std::mem::replace(&mut record.derived, Derived::of(secret));
        if before != record.derived && directory.store()?.is_none() {
            before.forget(directory)?;
        } else if before != record.derived && before.has_credentials_in(directory)? {
            tracing::warn!(
                "the cluster secret has changed, but the root credentials still derive from the old one; delete credentials.json on every node"
            );
        }
    }
    // The first one is what the cluster heard last for certain.
    if record.lives.len() >= LIVES_MAX {
        record.lives.remove(1);
    }
    record.lives.push(datadir::random_uuid() as u64);
    directory.keep_json(FILE, &record)?;
    Ok(Some(record))
}

/// Notes that the cluster knows this start of the node.
///
/// # Errors
/// When the note cannot be written.
pub fn note_joined(directory: &DataDir, mut record: NodeRecord) -> Result<(), ServeError> {
    record.lives.drain(..record.lives.len() - 1);
    Ok(directory.keep_json(FILE, &record)?)
}

/// Lets a store be on its own again that was refused before it was part of a cluster.
///
/// # Errors
/// When the file cannot be removed.
pub fn forget_node(directory: &DataDir) -> Result<(), DataDirError> {
    directory.remove(FILE)
}

/// The node to which the store in a data directory belongs; `None` for a server on its own.
///
/// # Errors
/// When the file that says so cannot be read.
pub fn node_of(directory: &Path) -> Result<Option<NodeId>, DataDirError> {
    Ok(datadir::read_json::<NodeRecord>(&directory.join(FILE))?.map(|record| record.node))
}

/// Checks that the store in a data directory may lose something for good.
///
/// # Errors
/// `Forgets` when it belongs to a node of a cluster: the others would take what is missing there for deleted.
pub fn may_forget(directory: &Path) -> Result<(), ServeError> {
    match node_of(directory)? {
        Some(node) => Err(JoinError::Forgets(node).into()),
        None => Ok(()),
    }
}

/// Root credentials of a cluster: the same on each node whose data directory has none yet.
#[must_use]
pub fn credentials(secret: &Secret) -> Credentials {
    let access = hex(&identity::derive(secret, b"root access key")[..8]).to_uppercase();
    let secret_key = Secret(hex(&identity::derive(secret, b"root secret key")[..20]));
    Credentials { access_key: format!("STRIA{}", &access[..15]), secret_key }
}

/// The first root key of encryption of a cluster, as its line in the file of keys. Without a common one a node could not open what others
/// sealed, such as the secrets of access keys.
#[must_use]
pub fn encryption_key(secret: &Secret) -> Zeroizing<String> {
    Zeroizing::new(hex(&identity::derive(secret, b"encryption at rest")[..]))
}

/// The key that seals the tokens of temporary credentials, as a line of a file of keys. It is
/// never stored, so it changes with the secret.
#[must_use]
pub fn session_key(secret: &Secret) -> Zeroizing<String> {
    Zeroizing::new(hex(&identity::derive(secret, b"session tokens")[..]))
}

/// What a data core needs to know to store placement groups together with cores of other nodes.
#[derive(Clone)]
pub struct Seat {
    /// Proves which node this is.
    pub identity: Identity,
    /// Number of this start of the node's process.
    pub incarnation: u64,
    /// Where the cores say how they are.
    pub figures: Figures,
}

/// What the links say of this node.
struct Me {
    /// The data cores, which take connections of other nodes.
    cores: Vec<Inbox<OwnedFd>>,
    identity: Identity,
    /// The secret of the cluster, which a new node gets for its token.
    secret: Secret,
    /// Where this node takes links.
    listen: SocketAddr,
    /// Whether nodes are found by broadcast or DNS, where anybody may name addresses.
    searches: bool,
    process: u64,
    incarnation: u64,
    /// Identity of this node's store.
    store: String,
    common: Common,
    raft: RaftNode,
    links: Links,
    /// Whether this node answers questions of Raft.
    takes_part: watch::Receiver<bool>,
    /// Whether this node founds its cluster alone.
    founds: bool,
    /// Whether the process is about to end.
    ends: Arc<AtomicBool>,
    lease: MetadataLease,
    /// The directory of the metadata store.
    meta_path: PathBuf,
    figures: Figures,
}

impl Me {
    /// Whether the cores of this node serve, and go on to.
    fn is_serving(&self) -> bool {
        *self.raft.published().borrow() != u64::MAX && !self.ends.load(Ordering::Relaxed)
    }

    fn introduction(&self) -> Introduction {
        let map = self.raft.snapshots().borrow().cluster.clone();
        let lead = self.raft.status().borrow().clone();
        let leads = lead.leader == Some(self.identity.node);
        Introduction {
            node: self.identity.node,
            forms: FORMS,
            process: self.process,
            incarnation: self.incarnation,
            store: self.store.clone(),
            searches: self.searches,
            pg_count: self.common.pg_count,
            keys: self.common.keys.clone(),
            root_mark: Some(self.common.root_mark),
            has_cluster: lead.has_cluster() || self.founds,
            is_serving: self.is_serving(),
            condition: self.figures.all(),
            clock_ms: Some(clock::local_ms()),
            cluster_time_ms: clock::cluster_ms(),
            digests: self.raft.digests(),
            is_metadata_full: lead.is_disk_full,
            hears: self.links.heard(),
            voters: leads.then_some(lead.voters),
            seed: self.links.seen().own_seed.map(|(seed, _)| seed),
            reached_at: None,
            nodes: map.nodes.clone(),
        }
    }
}

/// This node's part in its cluster. Dropping it ends the links and the metadata thread.
pub struct Member {
    seat: Seat,
    secret: Secret,
    raft: RaftNode,
    ends: Arc<AtomicBool>,
    lease: MetadataLease,
    links: Links,
    _links: LinksThread,
    _raft: RaftThread,
}

struct LinksThread {
    end: Option<oneshot::Sender<()>>,
    thread: Option<thread::JoinHandle<()>>,
}

impl Drop for LinksThread {
    fn drop(&mut self) {
        self.end = None;
        // A panic of the thread has ended the process.
        let _ = self.thread.take().map(thread::JoinHandle::join);
    }
}

impl Member {
    /// Starts links and Raft, and waits until the cluster knows this start of the node. `listener` takes links of other nodes; those for
    /// data cores go to `data_cores`.
    ///
    /// # Errors
    /// When the cluster does not take this node, or a thread cannot start.
    pub fn join(
        config: &ClusterConfig,
        (record, common, cores): (&NodeRecord, Common, u16),
        (meta, meta_path): (MetaStore, PathBuf),
        (listener, data_cores): (TcpListener, Vec<Inbox<OwnedFd>>),
    ) -> Result<Self, ServeError> {
        let links = Links::default();
        let start = (record.node, record.incarnation);
        let (raft, raft_thread) = RaftNode::start(meta, start, links.clone())?;
        // A node that has a log may vote as soon as it is asked.
        let (takes_part, may_answer) = watch::channel(false);
        let (secret, listen) = (config.secret().clone(), listener.local_addr().map_err(ServeError::Reactor)?);
        let seat = Seat {
            identity: Identity::new(record.node, &secret),
            incarnation: record.incarnation,
            figures: Figures::new(cores),
        };
        let (pg_count, keys) = (common.pg_count, common.keys.clone());
        let (ends, lease) = (Arc::<AtomicBool>::default(), MetadataLease::new(Some(record.node)));
        let me = {
            let (raft, identity, cores) = (raft.clone(), seat.identity.clone(), data_cores);
            let (process, incarnation) = (datadir::random_uuid() as u64, record.incarnation);
            let (links, secret) = (links.clone(), secret.clone());
            let (takes_part, founds, ends) = (may_answer, record.founds, ends.clone());
            let (figures, lease) = (seat.figures.clone(), lease.clone());
            let (searches, store) = (config.search.is_some(), record.store.clone());
            move || Me {
                cores,
                identity,
                secret,
                listen,
                searches,
                process,
                incarnation,
                store,
                common,
                raft,
                links,
                takes_part,
                founds,
                ends,
                lease,
                meta_path,
                figures,
            }
        };
        let seeds = config.seeds.clone();
        let (searched, discovery) = config.search.clone().map(|search| (search.founders, search.by)).unzip();
        let founders = if record.founds { 1 } else { searched.map_or(seeds.len(), usize::from) };
        let links_thread =
            run_links(me, listener, (seeds, founders), discovery).map_err(ServeError::Reactor)?;
        let node = as_node(record, config, cores);
        let founds = record.founds;
        let (id, seeds, founders) = (record.node, &config.seeds[..], searched);
        let new = Newcomer { id, node, seeds, founders, pg_count, keys: &keys, founds };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
        let runtime = runtime.map_err(ServeError::Reactor)?;
        runtime.block_on(formation::join(new, &links, &raft, &takes_part))?;
        warn_of_other_duty(&raft, config);
        Ok(Self { seat, secret, raft, ends, lease, links, _raft: raft_thread, _links: links_thread })
    }

    /// Lets other nodes take over what this one leads, while it can still tell them what it has: after a death they wait for seconds.
    async fn step_down(&self) {
        let (node, incarnation) = (self.seat.identity.node, self.seat.incarnation);
        let leads = |state: &Arc<Snapshot>| {
            let map = &state.cluster;
            let takes_over = |(id, other): (&NodeId, &Node)| {
                *id != node && other.is_up && matches!(other.state, NodeState::Active | NodeState::Drained)
            };
            map.nodes.iter().any(takes_over) && map.pgs.iter().any(|entry| entry.primary == node)
        };
        let mut states = self.raft.snapshots();
        if !leads(&states.borrow()) {
            return;
        }
        self.ends.store(true, Ordering::Relaxed);
        // The leader has to hear that this node ends, or it would take it for one that came back.
        sleep(links::BEAT * 2).await;
        let _ = self.raft.propose(Command::Cluster(MapChange::Shutdown { node, incarnation })).await;
        let _ = states.wait_for(|state| !leads(state)).await;
        // The next primaries ask what this node has, and need not wait for the end of its grants then.
        sleep(links::BEAT * 2).await;
    }
}

/// What the map is to say of this start of the node, but for its address.
fn as_node(record: &NodeRecord, config: &ClusterConfig, cores: u16) -> Node {
    Node {
        cores,
        store: record.store.clone(),
        incarnation: record.incarnation,
        is_up: true,
        state: if config.is_witness { NodeState::Witness } else { NodeState::Active },
        zone: config.zone.clone(),
        weight: config.weight,
        boot_ids: record.lives.clone(),
        ..Node::default()
    }
}

/// Says so when the option `witness` is not what the node is: it counts only when a node comes for the first time.
fn warn_of_other_duty(raft: &RaftNode, config: &ClusterConfig) {
    let state = raft.snapshots().borrow().cluster.nodes.get(&config.node).map(|node| node.state);
    let stays = match state {
        Some(NodeState::Witness) if !config.is_witness => "a witness",
        Some(NodeState::Active | NodeState::Drained) if config.is_witness => "one that stores",
        _ => return,
    };
    tracing::warn!(
        "this node stays {stays}, as at its first start: for another kind add a new node, and remove this one"
    );
}

/// Runs the links of this node on a thread of their own. It looks for others too, where `by` says.
fn run_links(
    me: impl FnOnce() -> Me + Send + 'static,
    listener: TcpListener,
    (seeds, founders): (Vec<String>, usize),
    by: Option<Discovery>,
) -> io::Result<LinksThread> {
    listener.set_nonblocking(true)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (end, ended) = oneshot::channel::<()>();
    let run = move || async move {
        let Ok(listener) = tokio::net::TcpListener::from_std(listener) else { return };
        let me = Rc::new(me());
        spawn_local(listener::accept_all(listener, me.clone()));
        match by {
            Some(Discovery::Broadcast) => match Beacon::new(me.listen, &me.secret) {
                Ok(beacon) => drop(spawn_local(discovery::run(beacon, me.clone()))),
                Err(error) => tracing::error!("other nodes cannot find this one by broadcast: {error}"),
            },
            Some(Discovery::Name(name)) => drop(spawn_local(names::run(name, me.clone()))),
            None => {}
        }
        let supervisor = supervisor::run(me.clone(), founders);
        spawn_local(me.links.clone().keep_all(seeds, me.clone()));
        // The sender is dropped when the server ends.
        tokio::select! {
            _ = ended => {}
            // Without Raft this node would serve an old state for ever.
            () = supervisor => std::process::exit(1),
            why = integrity::monitor(&me) => {
                let error = integrity::restart_to_recover(&me.meta_path, &why);
                tracing::error!(%error, "cannot restart; start this node again");
                std::process::exit(1)
            }
        }
    };
    let thread = thread::Builder::new().name("links".into());
    let thread = thread.spawn(move || run_to_end(runtime, run()))?;
    Ok(LinksThread { end: Some(end), thread: Some(thread) })
}

/// Runs `work` and ends the event loop, without waiting for lookups in DNS: one may take a minute, and cannot be interrupted.
fn run_to_end<T>(runtime: tokio::runtime::Runtime, work: impl Future<Output = T>) -> T {
    let outcome = LocalSet::new().block_on(&runtime, work);
    runtime.shutdown_background();
    outcome
}

impl From<JoinError> for ServeError {
    fn from(error: JoinError) -> Self {
        Self::Join(error)
    }
}
