//! Large bodies between nodes: the primary stores them, and the other members get them before they write a row that names them.
//!
//! Invariant: a row is written only where its body is. Bytes are verified by the node that reads them from its drive, and a message has a
//! checksum of its own. A body that no row came to name is freed.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use bytes::Bytes;
use stria_base::{CoreId, DataId, MIB, PgId, VolumeId};
use stria_engine::calls::Pin;
use stria_env::{
    Env, IoBuf,
    sync::{Notify, Semaphore, race},
};
use stria_store::{BodyRef, BodyWriter, ExtentBody, StoreError, read_extents};

use super::{
    Cluster, Inner,
    calls::call_ns_max,
    group::Member,
    links::Place,
    message::{Answer, CopiedBody, Question},
    relay::Relay,
};
use crate::protocol::NodeId;

/// Bytes of a body in one message.
const PIECE_BYTES: u64 = MIB;
/// Memory for pieces of bodies that are copied from other nodes, bytes: a drive that cannot follow has others wait.
const COPIED_BYTES: u64 = 8 * PIECE_BYTES;
/// The largest number of bodies that are copied before their records come, or wait for that. Of further ones the record comes first.
const TAKEN_AT_ONCE: usize = 256;
/// How long the space of a body is kept for another node that reads it, that of a body of which nothing comes any more, and a stored body that no
/// row names, nanoseconds.
pub(super) const LOAN_NS: u64 = 300_000_000_000;
/// The largest number of bodies that come when one more is passed on: others are copied later, for which memory is shared out.
const PASSED_AT_ONCE: usize = 32;
/// A body is still passed on so long after its last piece, nanoseconds; then it counts as lost, and is copied.
const PASSED_NS: u64 = 5_000_000_000;
/// Longest wait for an answer, nanoseconds.
pub(super) const ANSWER_NS_MAX: u64 = 30_000_000_000;

/// Bodies that this core stores or keeps for other nodes. All times are monotonic nanoseconds.
pub(super) struct Bodies<E: Env> {
    /// Bodies of which bytes come, and until when they are kept without more; `None` while a piece is written.
    pub(super) coming: RefCell<BTreeMap<DataId, (u64, Option<Coming<E>>)>>,
    /// Bodies that a primary passes on to this node: which node that is, and until when it is certain that it does.
    pub(super) passed: RefCell<BTreeMap<DataId, (NodeId, u64)>>,
    /// Bytes of pieces that this core passes on.
    pub(super) passing: Rc<Cell<usize>>,
    /// Stored bodies that no row names yet, and until when they are kept.
    pub(super) stored: RefCell<BTreeMap<DataId, (u64, ExtentBody)>>,
    /// Bodies that are being copied from their primary, for a record that comes later.
    taking: RefCell<BTreeSet<DataId>>,
    /// Rings when such a body is here, or will not come.
    taken: Notify,
    /// For bodies below [`PIECE_BYTES`] and for others: whose turn it is to wait for memory in which pieces are copied, and the free bytes of it.
    lanes: [(Rc<Semaphore>, Rc<Semaphore>); 2],
    /// Pins for readers at other nodes, and until when they last if that node does not give them back.
    pub(super) lent: RefCell<Vec<(u64, Pin)>>,
    /// Until when another node may ask for a body that came here, or for more of one that it reads.
    pub(super) wanted_until_ns: Cell<u64>,
    /// Reads of this node's drives that clients wait for no more.
    pub(super) late: Cell<usize>,
    /// Pins that readers of this core have at cores of other nodes.
    pub(super) borrowed: RefCell<Vec<(Place, Pin)>>,
}

impl<E: Env> Default for Bodies<E> {
    fn default() -> Self {
        Self {
            coming: RefCell::default(),
            passed: RefCell::default(),
            passing: Rc::default(),
            stored: RefCell::default(),
            taking: RefCell::default(),
            taken: Notify::default(),
            lanes: std::array::from_fn(|_| (Semaphore::new(1), Semaphore::new(COPIED_BYTES / 2))),
            lent: RefCell::default(),
            wanted_until_ns: Cell::default(),
            late: Cell::default(),
            borrowed: RefCell::default(),
        }
    }
}

impl<E: Env> Bodies<E> {
    /// Takes a stored body, for the row that names it.
    pub(super) fn claim(&self, body: &ExtentBody) -> Option<ExtentBody> {
        let mut stored = self.stored.borrow_mut();
        stored.get(&body.id).filter(|(_, here)| is_same(here, body))?;
        stored.remove(&body.id).map(|(_, here)| here)
    }
}

/// Whether two descriptions are of the same bytes, as far as their checksums can be compared.
fn is_same(here: &ExtentBody, there: &ExtentBody) -> bool {
    here.bytes == there.bytes && (here.block_log2 != there.block_log2 || here.crcs == there.crcs)
}

/// A body of which bytes come.
pub(super) struct Coming<E: Env> {
    pub(super) writer: BodyWriter<E>,
    /// The way on to the other members, at the primary.
    relay: Option<Relay<E>>,
    /// The node whose client sends the body; `None` when the primary passes it on.
    pub(super) client_at: Option<NodeId>,
}

/// How far a body has been given to the members of its PG.
#[derive(Default)]
struct Given {
    /// How many members have still to answer.
    asked: Cell<usize>,
    /// How many have the body and follow.
    taken: Cell<usize>,
    /// Why a member cannot have it.
    refused: Cell<Option<StoreError>>,
    news: Notify,
}

/// A body on its way to the primary of its PG, which is another node.
pub(crate) struct Remote<E: Env> {
    cluster: Cluster<E>,
    node: NodeId,
    pg: PgId,
    id: DataId,
}

/// The volume on which a body begins.
fn volume_of(body: &ExtentBody) -> VolumeId {
    body.extents.first().map_or(VolumeId(0), |extent| extent.volume)
}

impl<E: Env> Cluster<E> {
    /// The node to which a body of `pg` has to go; `None` when that is this one.
    pub(crate) fn store_at(&self, pg: PgId, id: DataId) -> Option<Remote<E>> {
        let node = self.0.map.borrow().mapping(pg)?.primary;
        (node != self.0.me.node).then(|| Remote { cluster: self.clone(), node, pg, id })
    }

    /// Reads bytes of a body that another node has.
    pub(crate) async fn read(&self, body: &ExtentBody, from: u64, bytes: u64) -> Result<Bytes, StoreError> {
        self.0.read_at(NodeId(body.node), body, from, bytes).await
    }
}

impl<E: Env> Remote<E> {
    async fn ask(&self, question: Question) -> Result<Answer, StoreError> {
        if !self.cluster.0.is_worth_asking(self.node, self.pg) {
            return Err(StoreError::NoResponse);
        }
        self.cluster.0.ask(self.node, self.pg, &question).await
    }

    /// Begins the body, whose length in bytes is `None` while it is unknown.
    pub(crate) async fn begin(&self, bytes: Option<u64>) -> Result<(), StoreError> {
        self.ask(Question::BeginBody(self.pg, self.id, bytes)).await.map(drop)
    }

    pub(crate) async fn push(&self, bytes: &[u8]) -> Result<(), StoreError> {
        for piece in bytes.chunks(PIECE_BYTES as usize) {
            self.ask(Question::Piece(self.id, Bytes::copy_from_slice(piece))).await?;
        }
        Ok(())
    }

    pub(crate) async fn finish(&self) -> Result<ExtentBody, StoreError> {
        match self.ask(Question::EndBody(self.id)).await? {
            Answer::Body(body) => Ok(ExtentBody { node: self.node.0, ..*body }),
            _ => Err(StoreError::NoResponse),
        }
    }

    pub(crate) async fn abort(&self) {
        // A node that does not hear it frees the body later.
        let _ = self.ask(Question::GiveUpBody(self.id)).await;
    }
}

impl<E: Env> Inner<E> {
    /// Begins a body that a client sent to another node.
    pub(super) fn begin_body(
        self: &Rc<Self>,
        from: NodeId,
        (pg, id): (PgId, DataId),
        bytes: Option<u64>,
    ) -> Answer {
        if !self.members.get(&pg).is_some_and(|member| member.borrow().leads()) {
            return Answer::Failed(StoreError::RolledBack);
        }
        let writer = BodyWriter::new(self.engine.volumes().clone(), id, bytes);
        let relay = Cluster(self.clone()).relay(pg, id, bytes);
        self.wait_for_more(id, Coming { writer, relay, client_at: Some(from) });
        Answer::Done
    }

    /// Begins a body that the primary of the PG passes on. A member that copies rows gets it with them.
    pub(super) fn begin_passed(
        self: &Rc<Self>,
        from: NodeId,
        (pg, id): (PgId, DataId),
        bytes: Option<u64>,
    ) -> Answer {
        let follows = |member: &RefCell<Member>| {
            let member = member.borrow();
            member.group.entry().primary == from && member.group.is_whole() && !member.is_catching_up
        };
        if !self.members.get(&pg).is_some_and(follows) || self.bodies.coming.borrow().len() >= PASSED_AT_ONCE
        {
            return Answer::Failed(StoreError::RolledBack);
        }
        self.bodies.passed.borrow_mut().insert(id, (from, self.env.mono_ns() + PASSED_NS));
        let writer = BodyWriter::new(self.engine.volumes().clone(), id, bytes);
        self.wait_for_more(id, Coming { writer, relay: None, client_at: None });
        Answer::Done
    }

    fn wait_for_more(self: &Rc<Self>, id: DataId, coming: Coming<E>) {
        let until_ns = self.env.mono_ns() + LOAN_NS;
        let before = self.bodies.coming.borrow_mut().insert(id, (until_ns, Some(coming)));
        self.give_up(before.and_then(|(_, before)| before));
    }

    /// Frees the space of a body of which no more comes.
    pub(super) fn give_up(self: &Rc<Self>, coming: Option<Coming<E>>) {
        let Some(coming) = coming else { return };
        let inner = self.clone();
        self.env.spawn(async move { inner.store().release(coming.writer.abort().await) });
    }

    /// For how long it is still certain that a body is passed on to this node, nanoseconds; `None` when it is not.
    fn passed_for_ns(&self, id: DataId) -> Option<u64> {
        let until_ns = self.bodies.passed.borrow().get(&id)?.1;
        until_ns.checked_sub(self.env.mono_ns()).filter(|left_ns| *left_ns > 0)
    }

    /// Takes note that a node passes nothing on any more.
    pub(super) fn lose_passed(&self, from: NodeId) {
        self.bodies.passed.borrow_mut().retain(|_, (node, _)| *node != from);
        self.bodies.taken.notify_all();
    }

    pub(super) async fn add_piece(self: &Rc<Self>, id: DataId, bytes: &[u8]) -> Answer {
        let found = self.bodies.coming.borrow_mut().get_mut(&id).and_then(|(_, coming)| coming.take());
        let Some(mut coming) = found else { return Answer::Failed(StoreError::NoResponse) };
        if let Some((_, until_ns)) = self.bodies.passed.borrow_mut().get_mut(&id) {
            *until_ns = self.env.mono_ns() + PASSED_NS;
        }
        if let Some(relay) = &coming.relay {
            relay.push(bytes).await;
        }
        let written = self.write_piece(&mut coming.writer, bytes).await;
        let mut all = self.bodies.coming.borrow_mut();
        match (written, all.get_mut(&id)) {
            (Ok(()), Some((until_ns, place @ None))) => {
                (*until_ns, *place) = (self.env.mono_ns() + LOAN_NS, Some(coming));
                Answer::Done
            }
            (written, found) => {
                // It was given up meanwhile, or is now; another body with this id stays.
                if matches!(found, Some((_, None))) {
                    all.remove(&id);
                }
                drop(all);
                self.give_up(Some(coming));
                Answer::Failed(written.err().unwrap_or(StoreError::NoResponse))
            }
        }
    }

    async fn write_piece(&self, writer: &mut BodyWriter<E>, bytes: &[u8]) -> Result<(), StoreError> {
        if writer.remaining_bytes() < bytes.len() as u64 {
            writer.add_extents(self.store().allocate(PIECE_BYTES.max(bytes.len() as u64)).await?.extents);
        }
        let mut buf = loop {
            let returned = self.env.buf_returned();
            match self.env.buf(bytes.len()) {
                Some(buf) => break buf,
                None => returned.await,
            }
        };
        buf.set_len(bytes.len());
        buf.copy_from_slice(bytes);
        writer.push(buf).await
    }

    /// Ends a body of which all bytes have come, and keeps it for the record that will name it.
    pub(super) async fn end_body(&self, id: DataId) -> Answer {
        let coming = self.bodies.coming.borrow_mut().remove(&id);
        if !self.bodies.passed.borrow().contains_key(&id) {
            self.note_wanted();
        }
        let answer = match coming {
            Some((_, Some(Coming { writer, relay, .. }))) => {
                relay.into_iter().for_each(Relay::end);
                match self.finish_body(writer).await {
                    Ok(body) => {
                        self.keep_body(body.clone());
                        Answer::Body(Box::new(body))
                    }
                    Err(error) => Answer::Failed(error),
                }
            }
            _ => Answer::Failed(StoreError::NoResponse),
        };
        self.end_passed(id);
        answer
    }

    /// Frees the space of a body that no record will name, whether all of it has come or not.
    pub(super) async fn give_up_body(&self, id: DataId) -> Answer {
        let coming = self.bodies.coming.borrow_mut().remove(&id);
        if let Some((_, Some(coming))) = coming {
            self.store().release(coming.writer.abort().await);
        } else {
            let stored = self.bodies.stored.borrow_mut().remove(&id);
            self.store().release(stored.map(|(_, body)| body.extents).unwrap_or_default());
        }
        self.end_passed(id);
        Answer::Done
    }

    /// Takes note that the primary passes nothing more of a body on.
    fn end_passed(&self, id: DataId) {
        if self.bodies.passed.borrow_mut().remove(&id).is_some() {
            self.bodies.taken.notify_all();
        }
    }

    /// Keeps a stored body for a record that may come to name it.
    pub(super) fn keep_body(&self, body: ExtentBody) {
        let until_ns = self.env.mono_ns() + LOAN_NS;
        let before = self.bodies.stored.borrow_mut().insert(body.id, (until_ns, body));
        // It came twice.
        self.store().release(before.map(|(_, body)| body.extents).unwrap_or_default());
    }

    async fn finish_body(&self, writer: BodyWriter<E>) -> Result<ExtentBody, StoreError> {
        match writer.finish().await {
            Ok((body, unused)) => {
                self.store().release(unused);
                Ok(body)
            }
            Err((error, space)) => {
                self.store().release(space);
                Err(error)
            }
        }
    }

    /// Reads bytes of a body on this node's drives for another node.
    pub(super) async fn read_here(&self, body: &ExtentBody, from: u64, bytes: u64) -> Answer {
        if from >= body.bytes || bytes == 0 {
            return Answer::Failed(StoreError::NoResponse);
        }
        loop {
            let returned = self.env.buf_returned();
            match read_extents(self.engine.volumes(), body, from, bytes.min(PIECE_BYTES)).await {
                Ok(bytes) => return Answer::Bytes(bytes),
                Err(StoreError::NoBuffer) => returned.await,
                Err(error) => return Answer::Failed(error),
            }
        }
    }

    /// Gives a body that lies here to the other members of its PG, before a record names it: other records of the PG would wait meanwhile. Returns
    /// when most members have it that follow, while slower ones go on.
    ///
    /// # Errors
    /// Why too many members cannot store it, or this node cannot read it. Who only did not answer fetches it when the record comes.
    pub(super) async fn hand_out(self: &Rc<Self>, pg: PgId, body: &ExtentBody) -> Result<(), StoreError> {
        let Some(member) = self.members.get(&pg) else { return Ok(()) };
        let (acting, asked): (usize, Vec<NodeId>) = match &member.borrow().group {
            group if group.entry().primary != self.me.node => return Ok(()),
            group => {
                let acting = &group.entry().acting;
                // One that is far behind would keep bodies for long before it needs them.
                let is_asked = |node: &NodeId| *node != self.me.node && group.keeps_up(*node);
                (acting.len(), acting.iter().copied().filter(is_asked).collect())
            }
        };
        let given = Rc::new(Given::default());
        for node in asked {
            let (inner, given, body) = (self.clone(), given.clone(), body.clone());
            given.asked.set(given.asked.get() + 1);
            self.env.spawn(async move {
                let (ns_max, question) = (call_ns_max(body.bytes), Question::Take(Box::new(body)));
                let taken = match inner.place(node, pg) {
                    Some(place) => inner.links.ask(place, &question, ns_max).await.ok(),
                    None => None,
                };
                let follows = inner.members[&pg].borrow().group.follows(node);
                match taken {
                    Some(Answer::Done) if follows => given.taken.set(given.taken.get() + 1),
                    Some(Answer::Failed(
                        error
                        @ (StoreError::Corrupt { .. } | StoreError::Io { .. } | StoreError::Full { .. }),
                    )) => given.refused.set(Some(error)),
                    _ => {}
                }
                given.asked.set(given.asked.get() - 1);
                given.news.notify_all();
            });
        }
        loop {
            let news = given.news.notified();
            if given.taken.get() >= acting / 2 {
                return Ok(());
            }
            if given.asked.get() == 0 {
                return given.refused.take().map_or(Ok(()), Err);
            }
            news.await;
        }
    }

    /// Tells the members of a PG that no record will name a body that they were given.
    pub(super) fn take_back(self: &Rc<Self>, pg: PgId, id: DataId) {
        let acting = self.members[&pg].borrow().group.entry().acting.clone();
        for node in acting.into_iter().filter(|node| *node != self.me.node) {
            let inner = self.clone();
            self.env.spawn(async move {
                // A node that does not hear it frees the body later.
                let _ = inner.ask(node, pg, &Question::GiveUpBody(id)).await;
            });
        }
    }

    /// Copies a body for a record that `from` sends later.
    pub(super) async fn take_body(self: &Rc<Self>, from: NodeId, body: &ExtentBody) -> Answer {
        loop {
            let taken = self.bodies.taken.notified();
            let Some(left_ns) = self.passed_for_ns(body.id) else { break };
            race(taken, self.env.sleep(left_ns)).await;
        }
        let is_here = self.bodies.stored.borrow().get(&body.id).is_some_and(|(_, here)| is_same(here, body));
        if !is_here && self.bodies.taking.borrow().len() >= TAKEN_AT_ONCE {
            return Answer::Elsewhere;
        }
        if is_here || !self.bodies.taking.borrow_mut().insert(body.id) {
            return Answer::Done;
        }
        let copied = self.copy_body(from, body).await;
        self.bodies.taking.borrow_mut().remove(&body.id);
        let answer = match copied {
            Ok(here) => {
                self.keep_body(here);
                Answer::Done
            }
            Err(error) => Answer::Failed(error),
        };
        self.bodies.taken.notify_all();
        answer
    }

    /// Takes the body that a record names, if it came before the record; waits while it still comes. `None` when it has to be fetched.
    pub(super) async fn taken_body(&self, body: &ExtentBody) -> Option<ExtentBody> {
        loop {
            let taken = self.bodies.taken.notified();
            let claimed = self.bodies.claim(body);
            let left_ns = self.passed_for_ns(body.id);
            if claimed.is_some() || left_ns.is_none() && !self.bodies.taking.borrow().contains(&body.id) {
                return claimed;
            }
            race(taken, self.env.sleep(left_ns.unwrap_or(PASSED_NS))).await;
        }
    }

    /// Reads bytes of a body that lies at `node`, which may be this one: from offset `from` on, at least one byte and at most `bytes`.
    ///
    /// # Errors
    /// `Corrupt` when the drives there cannot read them, `Unanswered` when the node does not answer.
    async fn read_at(
        &self,
        node: NodeId,
        body: &ExtentBody,
        from: u64,
        bytes: u64,
    ) -> Result<Bytes, StoreError> {
        let answer = if node == self.me.node {
            match self.read_here(body, from, bytes).await {
                // These bytes lie in an I/O buffer. Whoever writes them waits for another one, and may hold none meanwhile.
                Answer::Bytes(bytes) => Answer::Bytes(Bytes::copy_from_slice(&bytes)),
                answer => answer,
            }
        } else {
            let place = self.core_of(node, CoreId(volume_of(body).0)).ok_or(StoreError::NoResponse)?;
            let question = Question::Read(Box::new(ExtentBody { node: 0, ..body.clone() }), from, bytes);
            self.links.ask(place, &question, ANSWER_NS_MAX).await.map_err(|_| StoreError::NoResponse)?
        };
        match answer {
            Answer::Bytes(bytes) if !bytes.is_empty() => Ok(bytes),
            // Bytes that a drive cannot read are as bad as bytes that do not verify.
            Answer::Failed(StoreError::Io { volume, .. }) => {
                Err(StoreError::Corrupt { id: body.id, block: 0, volume })
            }
            Answer::Failed(error) => Err(error),
            _ => Err(StoreError::NoResponse),
        }
    }

    /// The body that a row of another node names, as this node has it; `None` when the row was replaced there after the record `number`, so that a
    /// later record says what became of it.
    pub(super) async fn fetch_body(
        self: &Rc<Self>,
        from: NodeId,
        (pg, number): (PgId, u64),
        key: &[u8],
        body: &ExtentBody,
    ) -> Result<Option<ExtentBody>, StoreError> {
        let mut there = body.clone();
        loop {
            match self.copy_body(from, &there).await {
                Ok(body) => return Ok(Some(body)),
                Err(StoreError::Corrupt { .. }) => {}
                Err(error) => return Err(error),
            }
            // Its space was given to others: the body was moved, or its row is gone.
            let rows = self.ask(from, pg, &Question::Rows(pg, vec![key.into()])).await?;
            let Answer::Rows(visible @ 1.., rows) = rows else { return Err(StoreError::NoResponse) };
            if visible < number {
                // The row is not there yet, so nothing has moved its body or freed it.
                return Err(StoreError::Corrupt { id: body.id, block: 0, volume: volume_of(&there) });
            }
            match rows.into_iter().next().map(|row| row.body) {
                Some(CopiedBody::Extents(now)) if now.id == body.id && now.extents != there.extents => {
                    there = *now
                }
                Some(CopiedBody::Extents(now)) if now.id == body.id => {
                    return Err(StoreError::Corrupt { id: body.id, block: 0, volume: volume_of(&now) });
                }
                _ => return Ok(None),
            }
        }
    }

    /// Copies a body from `from`, which may be this node, into new space here. The space belongs to the caller, who frees it unless a row comes to name it.
    ///
    /// # Errors
    /// `Corrupt` when `from` cannot read the body; `Full`; `Unanswered`; errors of the drives here. The caller has nothing to free then.
    pub(super) async fn copy_body(&self, from: NodeId, body: &ExtentBody) -> Result<ExtentBody, StoreError> {
        // Large bodies take long: small ones do not wait for them.
        let (turn, room) = &self.bodies.lanes[usize::from(body.bytes >= PIECE_BYTES)];
        let turn = turn.take(1).await;
        let _room = room.take(body.bytes.min(PIECE_BYTES)).await;
        drop(turn);
        let mut writer = BodyWriter::new(self.engine.volumes().clone(), body.id, Some(body.bytes));
        let mut at = 0;
        while at < body.bytes {
            let written = match self.read_at(from, body, at, PIECE_BYTES).await {
                Ok(piece) => {
                    at += piece.len() as u64;
                    self.write_piece(&mut writer, &piece).await
                }
                Err(error) => Err(error),
            };
            if let Err(error) = written {
                self.store().release(writer.abort().await);
                return Err(error);
            }
        }
        self.finish_body(writer).await
    }

    /// The body with this id that one of these rows has here already.
    pub(super) fn known_body(&self, pg: PgId, keys: &[Box<[u8]>], id: DataId) -> Option<ExtentBody> {
        keys.iter().find_map(|key| {
            self.store().newest(pg, key, |row, _| match row.map(|row| row.body()) {
                Some(BodyRef::Extents(body)) if body.id == id => Some((*body).clone()),
                _ => None,
            })
        })
    }
}
