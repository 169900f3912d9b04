//! Control links that this node opens: one to each other node of the cluster.
//!
//! Invariant: a question is answered by the node whose id it names, or not at all. A link over which nothing comes for two seconds is
//! broken and opened anew. Runs on the thread "links", which never waits for a drive; others ask by [`Links`].

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use rustls::ClientConfig;
use serde::{Deserialize, Serialize};
use stria_base::CoreId;
use stria_meta::{
    Consensus,
    raft::{StateDigests, Transport, TransportError},
};
use stria_pg::FORMS;
use stria_placement::{ClusterMap, Node, NodeId, NodeState};
use stria_rpc::frame::preamble;
use stria_runtime::mono_ns;
use tokio::{
    io::split,
    net::TcpStream,
    sync::{mpsc, oneshot, watch},
    task::{JoinHandle, spawn_local},
    time::{Instant, sleep, timeout},
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::{
    CONTROL, Me,
    clock::ClockOffset,
    figures::Condition,
    frames::{self, Kind, Message},
    identity,
};

/// Time between two introductions over a link.
pub(super) const BEAT: Duration = Duration::from_millis(500);
/// A node that says nothing for so long is silent.
pub(super) const SILENCE: Duration = Duration::from_secs(2);
/// Pause before a link is opened again.
const RECONNECT: Duration = Duration::from_millis(300);
/// An address that was found by broadcast or DNS is believed for so long.
const FOUND_LIFE: Duration = Duration::from_secs(5);
/// The largest number of such addresses: anybody can repeat a broadcast from many.
pub(super) const FOUND_MAX: usize = 256;
/// The kind of the error of a link to a node that has the secret, and belongs to another cluster.
const OTHER_CLUSTER: io::ErrorKind = io::ErrorKind::AlreadyExists;
/// The largest number of questions that wait for a link.
const QUEUE: usize = 256;

/// Who a node is, in its own words. The certificate of its link proves the id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Introduction {
    pub node: NodeId,
    /// [`FORMS`] of the node's release.
    pub forms: u16,
    /// Random number of the process.
    pub process: u64,
    pub incarnation: u64,
    /// Identity of the node's store; empty while it has none.
    pub store: String,
    pub pg_count: u16,
    /// Ids of the root keys of encryption.
    pub keys: Vec<String>,
    /// Tells the node's root credentials from others; `None` while it has none.
    pub root_mark: Option<u64>,
    /// Whether the node belongs to a cluster, or is about to found one alone.
    pub has_cluster: bool,
    /// Whether the cores of the node serve.
    pub is_serving: bool,
    #[serde(flatten)]
    pub condition: Condition,
    /// The node's own wall clock, in milliseconds since 1970.
    pub clock_ms: Option<u64>,
    /// The cluster time as the node knows it, in milliseconds since 1970.
    pub cluster_time_ms: Option<u64>,
    /// Digests of the node's metadata.
    pub digests: StateDigests,
    /// Whether the file system with the node's metadata is full.
    pub is_metadata_full: bool,
    /// The nodes that answer this one over links that it opened.
    pub hears: BTreeSet<NodeId>,
    /// Of the leader that a majority hears: the nodes that decide with it.
    pub voters: Option<BTreeSet<NodeId>>,
    /// Whether the node finds others by broadcast or DNS.
    pub searches: bool,
    /// The seed that leads to the node.
    pub seed: Option<String>,
    /// When a link is opened: where it leads, as the sender sees that. Behind NAT the two ends see different addresses.
    pub reached_at: Option<SocketAddr>,
    /// All nodes that this one knows from the map.
    pub nodes: BTreeMap<NodeId, Node>,
}

/// Another node, as this one hears it.
#[derive(Clone)]
pub(super) struct Peer {
    pub introduction: Introduction,
    pub heard_at: Instant,
    /// The node's wall clock; `None` if the heartbeat took too long to tell.
    pub clock: Option<ClockOffset>,
    /// The cluster time as the node knows it; `None` in that case too.
    pub cluster_time: Option<ClockOffset>,
    /// Where the link leads, as this node was told.
    address: String,
    questions: mpsc::Sender<Question>,
}

impl Peer {
    /// Whether the node has said nothing for too long.
    pub(super) fn is_silent(&self, now: Instant) -> bool {
        now.duration_since(self.heard_at) >= SILENCE
    }

    #[cfg(test)]
    pub(super) fn for_test(node: NodeId, hears: BTreeSet<NodeId>, heard_at: Instant) -> Self {
        let introduction = Introduction { node, hears, ..Introduction::default() };
        let (address, questions) = (String::new(), mpsc::channel(1).0);
        Self { introduction, heard_at, clock: None, cluster_time: None, address, questions }
    }
}

/// What this node knows of the others, and of the ways to them.
#[derive(Clone, Default)]
pub(super) struct Seen {
    /// All nodes that were ever heard since the start.
    pub peers: BTreeMap<NodeId, Peer>,
    /// The seed that leads to this node itself, and where that is for this node.
    pub own_seed: Option<(String, SocketAddr)>,
    /// The addresses that lead to this node itself.
    pub leads_here: BTreeSet<String>,
    /// Where this node takes links, as it concludes from those that it opened to a cluster; `None` while it knows nothing of that.
    listens_at: Option<String>,
    /// Where other nodes reach this one. What its own name means to a machine may be something else to others.
    pub address: Option<SocketAddr>,
    /// The addresses at which a node has answered since the start.
    pub answered: BTreeSet<String>,
    /// Where nodes may be that were found by broadcast or DNS, and when.
    pub found: BTreeMap<String, Instant>,
    /// When the first search by broadcast began, or the first one in DNS ended; `None` before, and without a search.
    pub searched_at: Option<Instant>,
    /// Why the last search found nothing, for people.
    pub search_trouble: Option<String>,
    /// Where nodes want to be reached that have opened a link to this one.
    guests: BTreeMap<NodeId, String>,
    /// Why there is no link to a seed, for people.
    pub troubles: BTreeMap<String, String>,
}

impl Seen {
    fn note_answer(&mut self, address: &str) {
        self.answered.insert(address.to_owned());
        self.troubles.remove(address);
    }

    /// Takes note of what a node says over a link, from which this one concludes that it takes links at `own`. The start sees at the same time that
    /// an address has answered, and what.
    fn hear(&mut self, peer: Peer, own: Option<&String>) {
        if peer.introduction.has_cluster && self.listens_at.is_none() {
            self.listens_at = own.cloned();
        }
        self.note_answer(&peer.address);
        self.peers.insert(peer.introduction.node, peer);
    }
}

struct Question {
    kind: Kind,
    body: Vec<u8>,
    answer: oneshot::Sender<Vec<u8>>,
}

/// The control links of this node. Clones ask over the same links, from any thread.
#[derive(Clone, Default)]
pub struct Links(Arc<watch::Sender<Seen>>);

impl Transport for Links {
    async fn call(&self, node: NodeId, question: Vec<u8>) -> Result<Vec<u8>, TransportError> {
        let link = self.0.borrow().peers.get(&node).map(|peer| peer.questions.clone());
        ask(&link.ok_or(TransportError::NotSent)?, Kind::Raft, question).await
    }

    fn peers(&self) -> Vec<NodeId> {
        self.heard().into_iter().collect()
    }

    fn is_any_peer_full(&self) -> bool {
        let now = Instant::now();
        self.0.borrow().peers.values().any(|peer| !peer.is_silent(now) && peer.introduction.is_metadata_full)
    }
}

async fn ask(link: &mpsc::Sender<Question>, kind: Kind, body: Vec<u8>) -> Result<Vec<u8>, TransportError> {
    let (sender, answer) = oneshot::channel();
    link.send(Question { kind, body, answer: sender }).await.map_err(|_| TransportError::NotSent)?;
    answer.await.map_err(|_| TransportError::NoResponse)
}

impl Links {
    /// What is known of the other nodes now.
    pub(super) fn seen(&self) -> Seen {
        self.0.borrow().clone()
    }

    /// The nodes that answer over links of this node.
    pub(super) fn heard(&self) -> BTreeSet<NodeId> {
        let now = Instant::now();
        self.0.borrow().peers.iter().filter(|(_, peer)| !peer.is_silent(now)).map(|(id, _)| *id).collect()
    }

    /// The nodes of the map that do not answer, leaving out `me` and those that were removed.
    pub(super) fn unheard(&self, map: &ClusterMap, me: NodeId) -> Vec<NodeId> {
        let heard = self.heard();
        let stays = map.nodes.iter().filter(|(_, node)| node.state != NodeState::Removed).map(|(id, _)| *id);
        stays.filter(|id| *id != me && !heard.contains(id)).collect()
    }

    /// Takes note of a node that has opened a link to this one, or says over it who it is.
    pub(super) fn meet(&self, guest: &Introduction) {
        self.0.send_modify(|seen| {
            seen.address = guest.reached_at.or(seen.address);
            if let Some(seed) = &guest.seed {
                seen.guests.insert(guest.node, seed.clone());
            }
        });
    }

    /// Takes note of an address at which a node may be.
    pub(super) fn find(&self, address: String) {
        self.0.send_modify(|seen| {
            if seen.found.len() < FOUND_MAX || seen.found.contains_key(&address) {
                seen.found.insert(address, Instant::now());
            }
        });
    }

    /// Takes note that what a search finds is known from now on, or why it finds nothing. Returns the trouble of the search before.
    pub(super) fn note_search(&self, mut trouble: Option<String>) -> Option<String> {
        self.0.send_modify(|seen| {
            seen.searched_at.get_or_insert_with(Instant::now);
            std::mem::swap(&mut seen.search_trouble, &mut trouble);
        });
        trouble
    }

    /// Keeps links to the seeds, to the nodes of the map, and to those that have opened a link to this one, for ever.
    pub(super) async fn keep_all(self, seeds: Vec<String>, me: Rc<Me>) {
        let mut kept: BTreeMap<String, JoinHandle<()>> = BTreeMap::new();
        loop {
            let map = me.raft.snapshots().borrow().cluster.clone();
            let mut wanted: BTreeSet<String> = seeds.iter().cloned().collect();
            let stays = map.nodes.values().filter(|node| node.state != NodeState::Removed);
            wanted.extend(stays.map(|node| node.address.clone()));
            // The leader may be a node that no seed names.
            let told = self
                .0
                .borrow()
                .peers
                .values()
                .flat_map(|peer| peer.introduction.nodes.values().cloned())
                .collect::<Vec<_>>();
            wanted.extend(
                told.into_iter().filter(|node| node.state != NodeState::Removed).map(|node| node.address),
            );
            let is_removed =
                |id: &NodeId| map.nodes.get(id).is_some_and(|node| node.state == NodeState::Removed);
            self.0.send_modify(|seen| seen.found.retain(|_, heard_at| heard_at.elapsed() < FOUND_LIFE));
            let seen = self.seen();
            wanted.extend(seen.guests.into_iter().filter(|(id, _)| !is_removed(id)).map(|(_, at)| at));
            wanted.extend(seen.found.into_keys());
            // The seeds of a token name only other nodes.
            wanted.extend(seen.listens_at.filter(|_| seen.own_seed.is_none()));
            kept.retain(|address, link| {
                let stays = wanted.contains(address);
                if !stays {
                    link.abort();
                }
                stays
            });
            let is_forgotten = |address: &String| !wanted.contains(address);
            self.0.send_if_modified(|seen| {
                let before = seen.troubles.len() + seen.answered.len();
                seen.troubles.retain(|address, _| !is_forgotten(address));
                seen.answered.retain(|address| !is_forgotten(address));
                seen.troubles.len() + seen.answered.len() < before
            });
            for address in wanted {
                let keep = || spawn_local(self.clone().keep(address.clone(), me.clone()));
                kept.entry(address.clone()).or_insert_with(keep);
            }
            sleep(BEAT).await;
        }
    }

    /// Keeps a link to the node at `address`, for ever; ends when that is this node itself.
    async fn keep(self, address: String, me: Rc<Me>) {
        let mut is_told = false;
        loop {
            let opened_ns = mono_ns();
            let trouble = match self.open(&address, &me).await {
                Ok(Some(link)) => {
                    let node = link.0.node;
                    if self.other_link(node, &address).is_some() {
                        self.0.send_modify(|seen| seen.note_answer(&address));
                        drop(link);
                    } else {
                        self.run(&address, link, opened_ns, &me).await;
                    }
                    while self.other_link(node, &address).is_some() {
                        sleep(SILENCE).await;
                    }
                    "the link broke".to_owned()
                }
                Ok(None) => return,
                Err(error) if is_of_other_cluster(&error) => "it has another cluster secret".to_owned(),
                Err(error) => {
                    // Clients of both would see different objects, and nothing else tells of it.
                    if error.kind() == OTHER_CLUSTER && !std::mem::replace(&mut is_told, true) {
                        tracing::warn!(
                            "{address}: {error}; it is not part of this one, so keep clients away from it"
                        );
                    }
                    error.to_string()
                }
            };
            self.0.send_modify(|seen| drop(seen.troubles.insert(address.clone(), trouble)));
            sleep(RECONNECT).await;
        }
    }

    /// Another address by which there is a link to a node, and the process that answers there.
    fn other_link(&self, node: NodeId, address: &str) -> Option<(String, u64)> {
        let seen = self.0.borrow();
        let peer =
            seen.peers.get(&node).filter(|peer| peer.address != address && !peer.questions.is_closed())?;
        Some((peer.address.clone(), peer.introduction.process))
    }

    /// Opens a link and learns whose it is. When it leads to this process, that is noted.
    async fn open(&self, address: &str, me: &Me) -> io::Result<Option<(Introduction, TlsStream<TcpStream>)>> {
        let opening = async {
            let mut link = connect(address, CONTROL, me.identity.client.clone()).await?;
            let introduction = introduce(&mut link, me).await?;
            if introduction.process == me.process {
                let there = link.get_ref().0.peer_addr()?;
                self.0.send_modify(|seen| {
                    // A seed that an operator gave counts more than what the node concluded.
                    if seen.own_seed.is_none() || seen.listens_at.as_deref() != Some(address) {
                        seen.own_seed = Some((address.to_owned(), there));
                    }
                    seen.leads_here.insert(address.to_owned());
                });
                return Ok(None);
            }
            if introduction.node == me.identity.node {
                let why = format!("it has node-id {} too: give each node its own", introduction.node);
                return Err(io::Error::other(why));
            }
            // Only one of the two would be heard, and the other one may know why this node must not take part.
            let other = self.other_link(introduction.node, address);
            if let Some((other, _)) = other.filter(|(_, process)| *process != introduction.process) {
                let why =
                    format!("it has node-id {}, as {other} has: give each node its own", introduction.node);
                return Err(io::Error::other(why));
            }
            Ok(Some((introduction, link)))
        };
        timeout(SILENCE, opening).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }

    /// Brings questions over a link until it breaks. The link was opened at the monotonic time `opened_ns`.
    async fn run(
        &self,
        address: &str,
        (introduction, link): (Introduction, TlsStream<TcpStream>),
        opened_ns: u64,
        me: &Me,
    ) {
        let (questions, mut queue) = mpsc::channel(QUEUE);
        let node = introduction.node;
        let own = link.get_ref().0.local_addr().ok().and_then(|here| listens_at(me.listen, here.ip()));
        let hear = |introduction: Introduction, asked_ns: u64| {
            // After a pause of this process the response may be arbitrarily old.
            let is_fresh = Duration::from_nanos(mono_ns() - asked_ns) <= SILENCE;
            let offset = |reading: Option<u64>| reading.filter(|_| is_fresh).map(ClockOffset::of);
            let (clock, cluster_time) = (offset(introduction.clock_ms), offset(introduction.cluster_time_ms));
            let (address, questions) = (address.to_owned(), questions.clone());
            let peer =
                Peer { introduction, heard_at: Instant::now(), clock, cluster_time, address, questions };
            self.0.send_modify(|seen| seen.hear(peer, own.as_ref()));
        };
        hear(introduction, opened_ns);
        let (mut reader, mut writer) = split(link);
        let waiting = RefCell::new(BTreeMap::new());
        let writing = async {
            let mut number = 0_u32;
            while let Some(Question { kind, body, answer }) = queue.recv().await {
                number = number.wrapping_add(1);
                waiting.borrow_mut().insert(number, answer);
                if frames::write(&mut writer, &Message { number, kind, body }).await.is_err() {
                    return;
                }
            }
        };
        let reading = async {
            while let Ok(message) = frames::read(&mut reader).await {
                if let Some(answer) = waiting.borrow_mut().remove(&message.number) {
                    // Whoever asked may have stopped waiting.
                    let _: Result<(), Vec<u8>> = answer.send(message.body);
                }
            }
        };
        let beating = async {
            loop {
                sleep(BEAT).await;
                let (body, asked_ns) = (me.introduction().encode(), mono_ns());
                let Ok(Ok(answer)) = timeout(SILENCE, ask(&questions, Kind::Introduce, body)).await else {
                    return;
                };
                match serde_json::from_slice::<Introduction>(&answer) {
                    Ok(introduction)
                        if introduction.node == node && check_cluster(&introduction, me).is_ok() =>
                    {
                        hear(introduction, asked_ns)
                    }
                    _ => return,
                }
            }
        };
        // Each of the three ends when the link is broken. Whoever waits for an answer hears that none comes.
        tokio::select! { () = writing => {}, () = reading => {}, () = beating => {} }
    }
}

/// Refuses the link to a node of a release that talks otherwise, and to one of another cluster that has the same secret: one of the two was made anew. Its
/// elections would count here. Also to a node that has lost its store: it would vote without what it acknowledged.
///
/// # Errors
/// When the forms differ, or both know a node by the same number and mean different stores.
pub(super) fn check_cluster(other: &Introduction, me: &Me) -> io::Result<()> {
    if other.forms != FORMS {
        let why = format!(
            "node {} runs a release that this one does not understand: stop all nodes, exchange the program, and start them",
            other.node
        );
        return Err(io::Error::other(why));
    }
    let map = me.raft.snapshots().borrow().cluster.clone();
    if other.means_other_stores(&map.nodes) {
        let why = format!(
            "node {} has lost its data directory, or belongs to another cluster or to one that was made anew since",
            other.node
        );
        return Err(io::Error::new(OTHER_CLUSTER, why));
    }
    // No refusal: they are changed on one node after the other.
    if other.root_mark.is_some_and(|mark| mark != me.common.root_mark) {
        let node = other.node;
        tracing::warn!(
            "node {node} has other root credentials than this one, so one of them refuses root: give all nodes the same"
        );
    }
    Ok(())
}

impl Introduction {
    /// What a node says of itself before it has a store.
    pub fn of_stranger(node: NodeId) -> Self {
        Self { node, forms: FORMS, ..Self::default() }
    }

    /// Whether the node has another store than `nodes` say, or knows one of them by another.
    fn means_other_stores(&self, nodes: &BTreeMap<NodeId, Node>) -> bool {
        let own = Some((&self.node, &self.store)).filter(|_| !self.store.is_empty());
        let mut stores = self.nodes.iter().map(|(id, node)| (id, &node.store)).chain(own);
        stores.any(|(id, store)| nodes.get(id).is_some_and(|node| node.store != *store))
    }

    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("plain fields encode")
    }
}

/// Whether a link failed because another authority certified the other node: each secret has one.
fn is_of_other_cluster(error: &io::Error) -> bool {
    use rustls::{CertificateError, Error};
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<Error>());
    matches!(
        cause,
        Some(Error::InvalidCertificate(CertificateError::BadSignature | CertificateError::UnknownIssuer))
    )
}

/// Where other nodes reach one that takes links on `listen`, and has the address `here` on a link to one of them; `None` when they do not.
fn listens_at(listen: SocketAddr, here: IpAddr) -> Option<String> {
    let address = if listen.ip().is_unspecified() { SocketAddr::new(here, listen.port()) } else { listen };
    (here.is_loopback() || !address.ip().is_loopback()).then(|| address.to_string())
}

/// Whether a link that was opened to `dialled` was taken there. A search may lead to a stranger who passes bytes on: his address would get into the map, and
/// all would depend on him.
pub(super) fn is_direct(dialled: SocketAddr, taken: SocketAddr) -> bool {
    let plain = |at: SocketAddr| (at.ip().to_canonical(), at.port());
    plain(dialled) == plain(taken)
}

/// Opens a connection to a node, for what `core` says: one of its cores, or [`CONTROL`] and its like.
pub(super) async fn connect(
    address: &str,
    core: CoreId,
    settings: Arc<ClientConfig>,
) -> io::Result<TlsStream<TcpStream>> {
    let mut stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    tokio::io::AsyncWriteExt::write_all(&mut stream, &preamble(core)).await?;
    TlsConnector::from(settings).connect(identity::name_of_any(), stream).await
}

/// Says who this node is, and hears who the other one is.
async fn introduce(link: &mut TlsStream<TcpStream>, me: &Me) -> io::Result<Introduction> {
    let dialled = link.get_ref().0.peer_addr()?;
    let introduction = Introduction { reached_at: Some(dialled), ..me.introduction() };
    let message = Message { number: 0, kind: Kind::Introduce, body: introduction.encode() };
    frames::write(link, &message).await?;
    let answer = frames::read(link).await?;
    let introduction: Introduction = serde_json::from_slice(&answer.body)?;
    check_cluster(&introduction, me)?;
    if let Some(taken) = introduction.reached_at.filter(|taken| me.searches && !is_direct(dialled, *taken)) {
        let why = format!("it passes links on to {taken}: through NAT or a proxy give --seeds as a list");
        return Err(io::Error::other(why));
    }
    if !identity::is_of(link.get_ref().1.peer_certificates(), introduction.node) {
        let why = format!("it calls itself node {}, and its certificate says otherwise", introduction.node);
        return Err(io::Error::other(why));
    }
    Ok(introduction)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_node_is_not_taken_for_the_one_whose_number_it_has() {
        let known = BTreeMap::from([(NodeId(1), Node { store: "old".into(), ..Node::default() })]);
        let says =
            |id, store: &str| Introduction { store: store.into(), ..Introduction::of_stranger(NodeId(id)) };
        assert!(says(1, "new").means_other_stores(&known));
        for welcome in [says(1, "old"), says(1, ""), says(2, "new")] {
            assert!(!welcome.means_other_stores(&known), "{welcome:?}");
        }
    }

    #[test]
    fn a_node_concludes_where_others_reach_it() {
        let at = |listen: &str, here: &str| {
            listens_at(listen.parse().expect("an address"), here.parse().expect("an address"))
        };
        assert_eq!(at("0.0.0.0:7000", "10.0.0.4").as_deref(), Some("10.0.0.4:7000"));
        assert_eq!(at("10.0.0.5:7000", "10.0.0.4").as_deref(), Some("10.0.0.5:7000"));
        assert_eq!(at("127.0.0.1:7000", "10.0.0.4"), None, "that would be another machine to others");
        assert_eq!(at("127.0.0.1:7004", "127.0.0.1").as_deref(), Some("127.0.0.1:7004"));
    }
}
