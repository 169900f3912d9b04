//! Links that other nodes open to this one.
//!
//! Invariant: a question is heard only from a node that has proved with its certificate that it is the one it says. Connections that have not
//! are bounded in number and time, and get at most an answer to a token. A data core hears only of those that begin with a proof of the
//! secret, which whoever reads the network can repeat. Runs on the thread "links".

use std::{io, os::fd::OwnedFd, rc::Rc, time::Duration};

use stria_base::CoreId;
use stria_meta::Consensus;
use stria_placement::{NodeId, NodeState};
use stria_rpc::frame::{PREAMBLE_BYTES, parse_preamble};
use tokio::{
    io::{AsyncReadExt, split},
    net::{TcpListener, TcpStream},
    sync::{Semaphore, mpsc},
    task::spawn_local,
    time::{sleep, timeout},
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};

use super::{
    CONTROL, ENTRANCE, Me,
    frames::{self, Kind, Message},
    identity::{self, PROOF_BYTES},
    links::{Introduction, check_cluster, is_direct},
    welcome,
};
use crate::server::slots::{Seat, Slots};

/// Longest time until a connection has proved itself.
const PROOF_WAIT: Duration = Duration::from_secs(5);
/// Pause after a failed `accept`: the process lacks descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The largest number of questions of one link that are being answered.
const QUESTIONS_MAX: usize = 256;

/// Takes links for ever. Of connections that have not proved themselves, an old one gives way when there are too many.
pub(super) async fn accept_all(listener: TcpListener, me: Rc<Me>) {
    let mut strangers = Slots::default();
    loop {
        match listener.accept().await {
            Ok((stream, peer)) => {
                let me = me.clone();
                let proving = spawn_local(async move {
                    if let Ok(Ok(Some((node, link)))) = timeout(PROOF_WAIT, greet(stream, &me)).await {
                        spawn_local(answer_all(node, link, me));
                    }
                });
                strangers.add(peer.ip(), proving.abort_handle(), Seat::default());
            }
            Err(_) => sleep(ACCEPT_PAUSE).await,
        }
    }
}

/// Finds out what a connection is for, and who opened it; `None` when it is for a data core, or is over.
async fn greet(mut stream: TcpStream, me: &Me) -> io::Result<Option<(NodeId, TlsStream<TcpStream>)>> {
    stream.set_nodelay(true)?;
    let mut bytes = [0; PREAMBLE_BYTES];
    stream.read_exact(&mut bytes).await?;
    let core = parse_preamble(&bytes).ok_or(io::ErrorKind::InvalidData)?;
    if core == ENTRANCE {
        welcome::admit(stream, me).await?;
        return Ok(None);
    }
    if core != CONTROL {
        let mut proof = [0; PROOF_BYTES];
        stream.read_exact(&mut proof).await?;
        if me.identity.is_proven(&bytes, &proof) {
            hand_on(me, core, stream.into_std()?.into());
        }
        return Ok(None);
    }
    let mut link = TlsAcceptor::from(me.identity.server.clone()).accept(stream).await?;
    let first = frames::read(&mut link).await?;
    let mut introduction: Introduction = serde_json::from_slice(&first.body)?;
    let here = link.get_ref().0.local_addr()?;
    let searches = me.searches || introduction.searches;
    introduction.reached_at = introduction.reached_at.filter(|at| !searches || is_direct(*at, here));
    if !identity::is_of(link.get_ref().1.peer_certificates(), introduction.node) {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    let answer = Introduction { reached_at: Some(here), ..me.introduction() };
    frames::write(&mut link, &Message { body: answer.encode(), ..first }).await?;
    // By the answer the other node finds out by itself why the link ends.
    check_cluster(&introduction, me)?;
    if introduction.process != me.process {
        me.links.meet(&introduction);
    }
    Ok(Some((introduction.node, link)))
}

/// Gives a connection to the data core that it names. Without such a core, or while it takes none, the connection is closed.
fn hand_on(me: &Me, core: CoreId, connection: OwnedFd) {
    if let Some(core) = me.cores.get(usize::from(core.0)) {
        let _ = core.try_send(connection);
    }
}

/// Answers the questions that come over a link of `node` until it ends.
async fn answer_all(node: NodeId, link: TlsStream<TcpStream>, me: Rc<Me>) {
    let (mut reader, mut writer) = split(link);
    let (answers, mut queue) = mpsc::channel::<Message>(QUESTIONS_MAX);
    let places = std::sync::Arc::new(Semaphore::new(QUESTIONS_MAX));
    let reading = async {
        while let Ok(question) = frames::read(&mut reader).await {
            let Ok(place) = places.clone().acquire_owned().await else { return };
            let (answers, me) = (answers.clone(), me.clone());
            spawn_local(async move {
                let state = me.raft.snapshots().borrow().cluster.nodes.get(&node).map(|node| node.state);
                let is_leader = me.raft.status().borrow().leader == Some(node);
                let body = match question.kind {
                    // A removed node still gets introductions, which tell it that it was removed.
                    Kind::Welcome if matches!(state, Some(NodeState::Leaving | NodeState::Removed)) => {
                        tracing::warn!(%node, "refused the cluster's keys to a removed node");
                        Vec::new()
                    }
                    // A leader may have to finish replicating its own removal.
                    Kind::Raft if state == Some(NodeState::Removed) && !is_leader => Vec::new(),
                    Kind::Introduce => {
                        // A node that has just started may say only now where it is reached.
                        let said = serde_json::from_slice::<Introduction>(&question.body).ok();
                        if let Some(said) =
                            said.filter(|said| said.node == node && said.process != me.process)
                        {
                            me.links.meet(&said);
                        }
                        me.introduction().encode()
                    }
                    Kind::Welcome if me.introduction().has_cluster => me.common.encode(),
                    Kind::Welcome => Vec::new(),
                    Kind::Raft if *me.takes_part.borrow() => {
                        me.raft.handle_request(question.body).await.unwrap_or_default()
                    }
                    // An empty response makes the other node try again instead of waiting for a timeout.
                    Kind::Raft => Vec::new(),
                };
                let _ = answers.send(Message { body, number: question.number, kind: question.kind }).await;
                drop(place);
            });
        }
    };
    let writing = async {
        while let Some(answer) = queue.recv().await {
            if frames::write(&mut writer, &answer).await.is_err() {
                return;
            }
        }
    };
    tokio::select! { () = reading => {}, () = writing => {} }
}
