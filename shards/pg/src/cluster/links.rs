//! Links from one core to cores of other nodes: questions with answers, and notes without.
//!
//! Invariant: a message arrives whole or not at all, and notes of one link arrive in the order in which they were sent. Who asks hears an
//! answer, or that the link broke. A link carries questions one way; the other node has links of its own. Runs on one core.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    future::Future,
    net::SocketAddr,
    rc::Rc,
};

use bytes::{Bytes, BytesMut};
use serde::{Serialize, de::DeserializeOwned};
use stria_base::{CoreId, PgId};
use stria_env::{
    Env, Net,
    net::{Frame, LinkReceiver, LinkSender, Received},
    sync::{Either, Notify, Sender, oneshot, race},
};

use super::message::{Answer, GroupNote, Question};
use crate::protocol::NodeId;

/// Number of the forms in which nodes talk to each other and keep what they have in common: questions, calls of data cores, commands, the map. A
/// change of any of them raises it. Nodes with different numbers would misunderstand each other, and refuse their links.
pub const PROTOCOL_VERSION: u16 = 8;

/// The first frame of a link, whose number is the node that opened it, and whose flags are its [`PROTOCOL_VERSION`].
const HELLO: u16 = 1;
const QUESTION: u16 = 2;
const ANSWER: u16 = 3;
const NOTES: u16 = 4;
/// Flag of a frame whose message goes on in another frame.
const MORE: u16 = 1;
/// Bytes of a message in one frame.
const FRAME_BYTES: usize = 1 << 20;
/// Largest message, bytes: a record is at most half as long.
const MESSAGE_BYTES_MAX: usize = 32 << 20;
/// A link that was not used for so long, and over which no answer is to come, is opened anew, nanoseconds: the other node has closed it, or is
/// about to.
const IDLE_NS: u64 = 30_000_000_000;
/// How long a node that owes no answer waits for something to come over a link that another one opened, nanoseconds.
const SILENCE_NS_MAX: u64 = 2 * IDLE_NS;
/// Longest time that a connection may take, nanoseconds.
const CONNECT_NS_MAX: u64 = 1_000_000_000;

/// Where a core of another node is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place {
    pub(crate) node: NodeId,
    pub(crate) address: SocketAddr,
    pub(crate) core: CoreId,
}

/// Why a question has no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lost {
    /// The question was not sent.
    Unsent,
    /// The link broke, or the answer takes too long: it is unknown whether the other node did what it was asked.
    Unanswered,
}

/// Answers the questions of other nodes, and takes their notes.
pub(crate) trait Serve: 'static {
    fn take(self: &Rc<Self>, from: NodeId, notes: Vec<(PgId, GroupNote)>);
    fn answer(self: Rc<Self>, from: NodeId, question: Question) -> impl Future<Output = Answer>;
}

type Out<E> = <<E as Env>::Net as Net>::Sender;

struct Link<E: Env> {
    sender: Out<E>,
    waiting: RefCell<BTreeMap<u32, Sender<Answer>>>,
    next: Cell<u32>,
    /// When something was sent last, monotonic nanoseconds.
    used_ns: Cell<u64>,
    is_over: Cell<bool>,
    /// Rings when the link is given up, so that its connection is closed.
    end: Notify,
}

/// The links of one core that it opened itself.
pub(crate) struct Links<E: Env> {
    env: E,
    net: E::Net,
    me: NodeId,
    open: RefCell<BTreeMap<Place, Rc<Link<E>>>>,
    /// Where links were opened since [`Links::take_opened`].
    opened: RefCell<Vec<Place>>,
    /// When the links to a node were given up last, monotonic nanoseconds.
    dropped_ns: RefCell<BTreeMap<NodeId, u64>>,
}

impl<E: Env> Links<E> {
    pub(crate) fn new(env: E, net: E::Net, me: NodeId) -> Self {
        Self {
            env,
            net,
            me,
            open: RefCell::default(),
            opened: RefCell::default(),
            dropped_ns: RefCell::default(),
        }
    }

    /// Sends notes about PGs. Whether they arrive is known from what the other node says next.
    pub(crate) async fn tell(&self, to: Place, notes: &[(PgId, GroupNote)]) -> Result<(), Lost> {
        let link = self.link(to).await?;
        let sent = send(&link.sender, NOTES, link.number(), encode(&notes)).await;
        sent.map_err(|()| self.give_up(to, &link))
    }

    /// Asks a question, and waits for its answer at most `ns_max` nanoseconds.
    pub(crate) async fn ask(&self, to: Place, question: &Question, ns_max: u64) -> Result<Answer, Lost> {
        let link = self.link(to).await?;
        let (number, (sender, receiver)) = (link.number(), oneshot());
        link.waiting.borrow_mut().insert(number, sender);
        let asked = async {
            send(&link.sender, QUESTION, number, encode(question)).await.ok()?;
            receiver.await
        };
        match race(asked, self.env.sleep(ns_max)).await {
            Either::First(Some(answer)) => Ok(answer),
            Either::First(None) => {
                self.give_up(to, &link);
                Err(Lost::Unanswered)
            }
            Either::Second(()) => {
                link.waiting.borrow_mut().remove(&number);
                Err(Lost::Unanswered)
            }
        }
    }

    /// As [`Links::drop_node`], for a node that was asked at `asked_ns` and did not answer, unless its links were given up since.
    pub(crate) fn drop_silent(&self, node: NodeId, asked_ns: u64) {
        if self.dropped_ns.borrow().get(&node).is_none_or(|dropped_ns| *dropped_ns < asked_ns) {
            self.drop_node(node);
        }
    }

    /// Breaks the links to a node that does not answer, those too that are being opened: who waits there is told.
    pub(crate) fn drop_node(&self, node: NodeId) {
        self.dropped_ns.borrow_mut().insert(node, self.env.mono_ns());
        let gone: Vec<_> = self
            .open
            .borrow()
            .iter()
            .filter(|(to, _)| to.node == node)
            .map(|(to, link)| (*to, link.clone()))
            .collect();
        for (to, link) in gone {
            self.give_up(to, &link);
        }
    }

    fn give_up(&self, to: Place, link: &Rc<Link<E>>) -> Lost {
        link.is_over.set(true);
        link.end.notify_all();
        drop(std::mem::take(&mut *link.waiting.borrow_mut()));
        let mut open = self.open.borrow_mut();
        if open.get(&to).is_some_and(|known| Rc::ptr_eq(known, link)) {
            open.remove(&to);
        }
        Lost::Unanswered
    }

    async fn link(&self, to: Place) -> Result<Rc<Link<E>>, Lost> {
        let (known, now_ns) = (self.open.borrow().get(&to).cloned(), self.env.mono_ns());
        match known.filter(|link| !link.is_over.get()) {
            Some(link) if now_ns < link.used_ns.get() + IDLE_NS || !link.waiting.borrow().is_empty() => {
                link.used_ns.set(now_ns);
                return Ok(link);
            }
            Some(link) => drop(self.give_up(to, &link)),
            None => {}
        }
        // In a box, because every task that sends has room for it.
        let connecting = Box::pin(self.net.connect(to.address, to.core));
        let connected = race(connecting, self.env.sleep(CONNECT_NS_MAX)).await;
        let Either::First(Ok((sender, receiver))) = connected else { return Err(Lost::Unsent) };
        if receiver.node().is_some_and(|node| node != to.node.0) {
            // Nodes have exchanged their addresses, and the map does not say so yet.
            return Err(Lost::Unsent);
        }
        let hello =
            Frame { kind: HELLO, flags: PROTOCOL_VERSION, number: u32::from(self.me.0), ..Frame::default() };
        sender.send(hello).await.map_err(|_| Lost::Unsent)?;
        if self.dropped_ns.borrow().get(&to.node).is_some_and(|dropped_ns| *dropped_ns >= now_ns) {
            return Err(Lost::Unsent);
        }
        if let Some(link) = self.open.borrow().get(&to).filter(|link| !link.is_over.get()) {
            // Another task was faster. Of two links only one could be given up later.
            return Ok(link.clone());
        }
        let link = Rc::new(Link {
            sender,
            waiting: RefCell::default(),
            next: Cell::new(0),
            used_ns: Cell::new(self.env.mono_ns()),
            is_over: Cell::new(false),
            end: Notify::default(),
        });
        let (listening, ended) = (listen(link.clone(), receiver), link.clone());
        self.env.spawn(async move {
            race(listening, ended.end.notified()).await;
        });
        self.open.borrow_mut().insert(to, link.clone());
        self.opened.borrow_mut().push(to);
        Ok(link)
    }

    /// Where links were opened since the last call. What went over an earlier link to such a place may be lost.
    pub(crate) fn take_opened(&self) -> Vec<Place> {
        self.opened.take()
    }
}

impl<E: Env> Link<E> {
    fn number(&self) -> u32 {
        self.next.set(self.next.get().wrapping_add(1));
        self.next.get()
    }
}

/// Hands the answers that come over a link to those who wait.
async fn listen<E: Env>(link: Rc<Link<E>>, mut receiver: <E::Net as Net>::Receiver) {
    let mut parts = Parts::default();
    while let Ok(frame) = receiver.recv().await {
        let number = frame.number;
        if let Some(message) = parts.add(frame)
            && let Some(answer) = decode(&message)
            && let Some(waiting) = link.waiting.borrow_mut().remove(&number)
        {
            waiting.send(answer);
        }
    }
    link.is_over.set(true);
    drop(std::mem::take(&mut *link.waiting.borrow_mut()));
}

/// Takes links of other nodes, and serves what comes over them.
pub(crate) async fn accept<E: Env, S: Serve>(env: E, net: E::Net, server: Rc<S>) {
    loop {
        let (sender, receiver) = net.accept().await;
        let used = Rc::new(Used { last_ns: Cell::new(env.mono_ns()), owed: Cell::new(0) });
        let serving = serve(env.clone(), Rc::new(sender), receiver, (server.clone(), used.clone()));
        let silent = silence(env.clone(), used);
        env.spawn(async move {
            race(serving, silent).await;
        });
    }
}

/// How a link is used that another node opened.
struct Used {
    /// When something came or was answered last, monotonic nanoseconds.
    last_ns: Cell<u64>,
    /// Number of questions that have no answer yet.
    owed: Cell<usize>,
}

/// Waits until a link was not used for too long.
async fn silence<E: Env>(env: E, used: Rc<Used>) {
    while used.owed.get() > 0 || env.mono_ns() < used.last_ns.get() + SILENCE_NS_MAX {
        env.sleep(IDLE_NS).await;
    }
}

async fn serve<E: Env, S: Serve>(
    env: E,
    sender: Rc<Out<E>>,
    mut receiver: <E::Net as Net>::Receiver,
    (server, used): (Rc<S>, Rc<Used>),
) {
    let Ok(hello) = receiver.recv().await else { return };
    let Some(from) = u16::try_from(hello.number).ok().filter(|_| hello.kind == HELLO).map(NodeId) else {
        return;
    };
    if hello.flags != PROTOCOL_VERSION || receiver.node().is_some_and(|node| node != from.0) {
        return;
    }
    drop(hello);
    let mut parts = Parts::default();
    while let Ok(frame) = receiver.recv().await {
        let (kind, number) = (frame.kind, frame.number);
        used.last_ns.set(env.mono_ns());
        let Some(message) = parts.add(frame) else { continue };
        match kind {
            NOTES => match decode(&message) {
                Some(notes) => server.take(from, notes),
                None => return,
            },
            QUESTION => {
                let Some(question) = decode(&message) else { return };
                let (sender, server, used, here) =
                    (sender.clone(), server.clone(), used.clone(), env.clone());
                used.owed.set(used.owed.get() + 1);
                env.spawn(async move {
                    let answer = server.answer(from, question).await;
                    // Who asked finds out that the link broke.
                    let _ = send(&*sender, ANSWER, number, encode(&answer)).await;
                    used.last_ns.set(here.mono_ns());
                    used.owed.set(used.owed.get() - 1);
                });
            }
            _ => return,
        }
    }
}

/// Messages of which more frames are to come, by kind and number.
#[derive(Default)]
struct Parts(BTreeMap<(u16, u32), BytesMut>);

impl Parts {
    /// Adds a frame. Returns the message when it is whole.
    fn add<B>(&mut self, frame: Received<B>) -> Option<Bytes> {
        let id = (frame.kind, frame.number);
        let is_last = frame.flags & MORE == 0;
        if is_last && !self.0.contains_key(&id) {
            return Some(frame.message);
        }
        let part = self.0.entry(id).or_default();
        part.extend_from_slice(&frame.message);
        if is_last || part.len() > MESSAGE_BYTES_MAX {
            return self.0.remove(&id).map(BytesMut::freeze);
        }
        None
    }
}

async fn send(sender: &impl LinkSender, kind: u16, number: u32, mut message: Bytes) -> Result<(), ()> {
    loop {
        let part = message.split_to(message.len().min(FRAME_BYTES));
        let flags = if message.is_empty() { 0 } else { MORE };
        let frame = Frame { kind, flags, number, message: part, attached: Vec::new() };
        sender.send(frame).await.map_err(drop)?;
        if message.is_empty() {
            return Ok(());
        }
    }
}

fn encode(message: &impl Serialize) -> Bytes {
    postcard::to_stdvec(message).expect("calls that stay on their node are not sent").into()
}

fn decode<T: DeserializeOwned>(message: &[u8]) -> Option<T> {
    postcard::from_bytes(message).ok()
}
