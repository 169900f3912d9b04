//! Large bodies that a primary passes on to the other members while they come, piece by piece.
//!
//! Invariant: a client waits for the fastest member at most. A member that cannot follow is given up, and copies the whole body later
//! ([`Question::Take`]). Runs on the core to which the body comes.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    rc::Rc,
};

use bytes::Bytes;
use stria_base::{DataId, MIB, PgId};
use stria_env::{
    Env,
    sync::{Notify, race},
};
use stria_store::StoreError;

use super::{Cluster, Inner, message::Question};
use crate::protocol::NodeId;

/// Smaller bodies are copied as a whole: that takes fewer questions.
const BODY_BYTES_MIN: u64 = MIB;
/// The largest number of pieces that wait for the fastest member: with so many, the client waits too.
const FASTEST_PIECES_MAX: usize = 2;
/// The largest number of pieces that wait for any member: one with so many is given up when the next piece comes.
const MEMBER_PIECES_MAX: usize = 8;
/// Longest wait for the fastest member, nanoseconds.
const FASTEST_WAIT_NS_MAX: u64 = 2_000_000_000;
/// Bounds of a core's memory for pieces on their way, bytes: between them as much as for the newest records. When it is used up, bodies are copied later.
const PASSING_BYTES: (usize, usize) = (4 << 20, 16 << 20);

/// A body on its way to other members. It is given up there when this is dropped before [`Relay::end`].
pub(crate) struct Relay<E: Env> {
    env: E,
    ways: Vec<Rc<Way>>,
    /// Rings when a piece comes or has gone on any way, and at its end.
    news: Rc<Notify>,
    /// Bytes of all pieces of this core that are on their way, and the most that they may be.
    passing: Rc<Cell<usize>>,
    bytes_max: usize,
}

/// The way to one member.
struct Way {
    /// Pieces that the member has not taken yet, the oldest first. One that is being sent stays here, because it still counts.
    pieces: RefCell<VecDeque<Rc<Piece>>>,
    state: Cell<State>,
    news: Rc<Notify>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Open,
    /// All pieces have come.
    Whole,
    GivenUp,
}

/// A piece, counted while it is there.
struct Piece(Bytes, Rc<Cell<usize>>);

impl Piece {
    fn new(bytes: Bytes, passing: &Rc<Cell<usize>>) -> Self {
        passing.set(passing.get() + bytes.len());
        Self(bytes, passing.clone())
    }
}

impl Drop for Piece {
    fn drop(&mut self) {
        self.1.set(self.1.get() - self.0.len());
    }
}

impl Way {
    /// Ends the way, unless it has ended before: a [`Relay`] is dropped after [`Relay::end`] too.
    fn end(&self, state: State) {
        if self.state.get() == State::Open {
            self.state.set(state);
            if state == State::GivenUp {
                self.pieces.borrow_mut().clear();
            }
            self.news.notify_all();
        }
    }
}

impl<E: Env> Cluster<E> {
    /// Begins to pass on a body of `bytes` bytes, if its length is known, that comes to this node as the primary of `pg`. `None` when members have to copy
    /// it later: it is small, memory is short, or no other member is up and fast.
    pub(crate) fn relay(&self, pg: PgId, id: DataId, bytes: Option<u64>) -> Option<Relay<E>> {
        let passing = &self.0.bodies.passing;
        let bytes_max = self.0.me.record_bytes_max.clamp(PASSING_BYTES.0, PASSING_BYTES.1);
        if bytes.is_some_and(|bytes| bytes < BODY_BYTES_MIN) || passing.get() > bytes_max / 2 {
            return None;
        }
        let news = Rc::new(Notify::default());
        let (map, me) = (self.0.map.borrow(), self.0.me.node);
        let entry = map.mapping(pg).filter(|entry| entry.primary == me)?;
        let is_asked = |id: &&NodeId| **id != me && self.0.is_well(**id);
        let begin = |node: &NodeId| {
            let way = Rc::new(Way {
                pieces: RefCell::default(),
                state: Cell::new(State::Open),
                news: news.clone(),
            });
            self.0.env.spawn(self.0.clone().pass(*node, (pg, id, bytes), way.clone()));
            way
        };
        let ways: Vec<_> = entry.acting.iter().filter(is_asked).map(begin).collect();
        let passing = passing.clone();
        (!ways.is_empty()).then(|| Relay { env: self.0.env.clone(), ways, news, passing, bytes_max })
    }
}

impl<E: Env> Relay<E> {
    /// Passes the next piece on. Returns when the fastest member is not far behind.
    pub(crate) async fn push(&self, bytes: &[u8]) {
        let until_ns = self.env.mono_ns() + FASTEST_WAIT_NS_MAX;
        let open = || self.ways.iter().filter(|way| way.state.get() == State::Open);
        loop {
            let news = self.news.notified();
            let Some(least) = open().map(|way| way.pieces.borrow().len()).min() else { return };
            if least < FASTEST_PIECES_MAX {
                break;
            }
            if self.env.mono_ns() >= until_ns {
                open().for_each(|way| way.end(State::GivenUp));
                return;
            }
            race(news, self.env.sleep(until_ns.saturating_sub(self.env.mono_ns()))).await;
        }
        let has_room = self.passing.get() + bytes.len() <= self.bytes_max;
        let piece = Rc::new(Piece::new(Bytes::copy_from_slice(bytes), &self.passing));
        for way in open() {
            if has_room && way.pieces.borrow().len() < MEMBER_PIECES_MAX {
                way.pieces.borrow_mut().push_back(piece.clone());
                way.news.notify_all();
            } else {
                way.end(State::GivenUp);
            }
        }
    }

    /// Says that all pieces have come. The members get the last ones in their own time.
    pub(crate) fn end(self) {
        self.ways.iter().for_each(|way| way.end(State::Whole));
    }
}

impl<E: Env> Drop for Relay<E> {
    fn drop(&mut self) {
        self.ways.iter().for_each(|way| way.end(State::GivenUp));
    }
}

impl<E: Env> Inner<E> {
    /// Passes the pieces of a body on to a member.
    async fn pass(self: Rc<Self>, to: NodeId, (pg, id, bytes): (PgId, DataId, Option<u64>), way: Rc<Way>) {
        let begun = self.ask(to, pg, &Question::PassBody(pg, id, bytes)).await;
        if let Err(StoreError::RolledBack) = begun {
            return way.end(State::GivenUp);
        }
        let mut is_there = begun.is_ok();
        while is_there && way.state.get() != State::GivenUp {
            let news = way.news.notified();
            let next = way.pieces.borrow().front().cloned();
            match next {
                Some(piece) => {
                    is_there = self.ask(to, pg, &Question::Piece(id, piece.0.clone())).await.is_ok();
                    way.pieces.borrow_mut().pop_front();
                    way.news.notify_all();
                }
                None if way.state.get() == State::Whole => {
                    // A member that does not hear it copies the body later.
                    let _ = self.ask(to, pg, &Question::EndBody(id)).await;
                    return;
                }
                None => news.await,
            }
        }
        way.end(State::GivenUp);
        way.pieces.borrow_mut().clear();
        let _ = self.ask(to, pg, &Question::GiveUpBody(id)).await;
    }
}
