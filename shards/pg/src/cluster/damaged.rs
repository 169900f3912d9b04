//! Bodies that a node cannot read: other nodes have copies.
//!
//! Invariant: damage stays damage. A body that no node can read is copied in name only, with checksums that its bytes do not fulfil, so it is never
//! served; and one bad body does not keep a node from having all rows.

use std::{cell::Cell, collections::BTreeSet, rc::Rc};

use bytes::Bytes;
use stria_base::{DataId, PgId};
use stria_engine::{Call, EngineError, Operation, Reply, calls::Lookup, keys};
use stria_env::{
    Env,
    sync::{Either, oneshot, race},
};
use stria_store::{BodyRef, ExtentBody, InlineRef, NewBody, StoreError, block_log2};

use super::{
    Cluster, Inner,
    calls::error_of,
    message::{Answer, CopiedBody, CopiedRow, Question},
};
use crate::protocol::NodeId;

/// Describes an inline body that cannot be read, as one in extents without any space.
pub(super) fn unreadable(inline: &InlineRef) -> ExtentBody {
    let (bytes, crcs) = (u64::from(inline.bytes), vec![inline.crc]);
    ExtentBody { node: 0, id: inline.id, bytes, block_log2: block_log2(bytes), extents: Vec::new(), crcs }
}

/// Longest wait for what a client reads when there is another way to get it, nanoseconds.
const SOON_NS: u64 = 3_000_000_000;
/// So often the body of a record is read before it counts as lost where it is.
const READS_MAX: u32 = 5;

impl<E: Env> Cluster<E> {
    /// Whether the drives of this node are slow, or hang.
    pub(crate) fn is_slow(&self) -> bool {
        !self.0.is_well(self.0.me.node) || self.0.bodies.late.get() > 0
    }

    /// Waits for something that needs this node's drives, for some seconds at most; `None` when it takes longer. It goes on, and until it ends the
    /// drives count as slow.
    pub(crate) async fn in_time<T: 'static>(&self, work: impl Future<Output = T> + 'static) -> Option<T> {
        let (sender, receiver) = oneshot();
        let inner = self.0.clone();
        let is_late = Rc::new(Cell::new(false));
        let was_late = is_late.clone();
        self.0.env.spawn(async move {
            sender.send(work.await);
            if was_late.get() {
                inner.bodies.late.set(inner.bodies.late.get() - 1);
            }
        });
        match race(receiver, self.0.env.sleep(SOON_NS)).await {
            Either::First(done) => done,
            Either::Second(()) => {
                is_late.set(true);
                self.0.bodies.late.set(self.0.bodies.late.get() + 1);
                None
            }
        }
    }

    /// The other nodes that are up and may have the bodies of a PG.
    pub(crate) fn others_with(&self, pg: PgId) -> BTreeSet<NodeId> {
        let map = self.0.map.borrow();
        let nodes =
            map.mapping(pg).into_iter().flat_map(|entry| entry.acting.iter().chain(&entry.last_acting));
        nodes.copied().filter(|node| *node != self.0.me.node && self.0.is_up(*node)).collect()
    }

    /// The large body with this id, as one of these rows names it at another node; `None` when none does, or there is no answer.
    pub(crate) async fn copy_at(
        &self,
        node: NodeId,
        pg: PgId,
        rows: &[Box<[u8]>],
        id: DataId,
    ) -> Option<ExtentBody> {
        self.0.rows_in_time(node, pg, rows).await.into_iter().find_map(|row| match row.body {
            CopiedBody::Extents(body) if body.id == id => Some(*body),
            _ => None,
        })
    }
}

impl<E: Env> Inner<E> {
    /// Runs a call on the engine of this core. A small body that cannot be read here comes from another node.
    pub(super) async fn run_here(self: &Rc<Self>, pg: PgId, call: Call) -> Reply {
        let reading = match &call {
            Call::Lookup(Lookup { body: true, .. }) | Call::FindPart(_) => Some(call.clone()),
            _ => None,
        };
        let reply = call.run(&self.engine).await;
        let is_damaged = matches!(
            error_of(&reply),
            Some(EngineError::Store(StoreError::Corrupt { .. } | StoreError::Io { .. }))
        );
        match reading {
            Some(call) if is_damaged && Box::pin(self.fetch_small_body(pg, &call)).await => {
                Box::pin(call.run(&self.engine)).await
            }
            _ => reply,
        }
    }

    /// Puts the small body that a call could not read into the cache, from where the engine takes it first. Returns whether another node had it.
    async fn fetch_small_body(self: &Rc<Self>, pg: PgId, call: &Call) -> bool {
        let rows = match call {
            Call::Lookup(lookup) => {
                let found = Lookup { body: false, ..lookup.clone() }.run(&self.engine).await;
                let Ok(found) = found else { return false };
                lookup.locator.rows(found.meta.version.map(|version| version.id))
            }
            Call::FindPart(part) => vec![keys::part(part.locator.bucket, part.id, part.number)],
            _ => return false,
        };
        for key in rows {
            let Ok(_held) = self.store().resolve(pg, &[&key]).await else { return false };
            let lost = self.store().row(pg, &key, |row| match row.map(|row| row.body()) {
                Some(BodyRef::Inline(inline)) => Some(inline.id),
                _ => None,
            });
            let Some(lost) = lost else { continue };
            for node in Cluster(self.clone()).others_with(pg) {
                let rows = self.rows_in_time(node, pg, std::slice::from_ref(&key)).await;
                if let Some(CopiedBody::Inline(id, bytes)) = rows.into_iter().next().map(|row| row.body)
                    && id == lost
                {
                    tracing::warn!("the body {:032x} could not be read; node {} has a copy", id.0, node.0);
                    self.engine.cache().borrow_mut().keep_fetched(id, bytes);
                    return true;
                }
            }
        }
        false
    }

    /// The rows with these keys at another node; none when it does not answer soon, because a client waits.
    async fn rows_in_time(&self, node: NodeId, pg: PgId, keys: &[Box<[u8]>]) -> Vec<CopiedRow> {
        let question = Question::Rows(pg, keys.to_vec());
        let Some(place) = self.place(node, pg) else { return Vec::new() };
        match self.links.ask(place, &question, SOON_NS).await {
            Ok(Answer::Rows(_, rows)) => rows,
            _ => Vec::new(),
        }
    }

    /// A row as it is here, with its body if that lies in the log.
    pub(super) async fn row(&self, pg: PgId, key: Box<[u8]>) -> Result<Option<CopiedRow>, StoreError> {
        let _held = self.store().resolve(pg, &[&key]).await?;
        let Some(row) = self.store().row(pg, &key, |row| row.map(|row| row.to_row())) else {
            return Ok(None);
        };
        let body = match &row.body {
            BodyRef::None => CopiedBody::None,
            BodyRef::Inline(inline) => match self.store().read_inline(inline).await {
                Ok(bytes) => CopiedBody::Inline(inline.id, Bytes::copy_from_slice(&bytes)),
                Err(StoreError::Corrupt { .. } | StoreError::Io { .. }) => {
                    CopiedBody::Unreadable(Box::new(unreadable(inline)))
                }
                Err(error) => return Err(error),
            },
            BodyRef::Extents(body) => CopiedBody::Extents(Box::new((**body).clone())),
        };
        Ok(Some(CopiedRow { key, hlc: row.hlc, meta: row.meta, body }))
    }

    /// The body that a record names and that no row has here; `None` when the row was replaced where the record came from, as for
    /// [`Inner::fetch_body`].
    pub(super) async fn new_body(
        self: &Rc<Self>,
        from: NodeId,
        (pg, number): (PgId, u64),
        key: &[u8],
        body: &ExtentBody,
    ) -> Result<Option<NewBody>, StoreError> {
        if let Some(taken) = self.taken_body(body).await {
            return Ok(Some(NewBody::Extents(Box::new(taken))));
        }
        match self.fetch_body(from, (pg, number), key, body).await {
            Err(StoreError::Corrupt { .. }) if self.stays_unreadable(pg, number) => {
                self.rescue_body(from, pg, key, body.clone()).await.map(Some)
            }
            fetched => Ok(fetched?.map(|body| NewBody::Extents(Box::new(body)))),
        }
    }

    /// The small body with this id that one of these rows has here: a node that cannot read it names it like a large one.
    pub(super) async fn known_inline(&self, pg: PgId, keys: &[Box<[u8]>], id: DataId) -> Option<NewBody> {
        let here = keys.iter().find_map(|key| {
            self.store().row(pg, key, |row| match row.map(|row| row.body()) {
                Some(BodyRef::Inline(inline)) if inline.id == id => Some(inline),
                _ => None,
            })
        })?;
        let bytes = self.store().read_inline(&here).await.ok()?;
        Some(NewBody::Inline { id, bytes: Bytes::copy_from_slice(&bytes) })
    }

    /// Takes note that a body of the record with this number cannot be read where it should be. Returns whether that was tried so often that the PG
    /// must not wait for it any longer.
    fn stays_unreadable(&self, pg: PgId, number: u64) -> bool {
        let mut member = self.members[&pg].borrow_mut();
        let times = if member.unreadable.0 == number { member.unreadable.1 + 1 } else { 1 };
        member.unreadable = (number, times);
        times >= READS_MAX
    }

    /// Copies a body that lies here. A drive may read the next time what it could not read at first.
    async fn copy_own(&self, body: &ExtentBody) -> Result<ExtentBody, StoreError> {
        for _ in 1..READS_MAX {
            match self.copy_body(self.me.node, body).await {
                Err(StoreError::Corrupt { .. }) => {}
                copied => return copied,
            }
        }
        self.copy_body(self.me.node, body).await
    }

    /// The body of a row that `from` cannot read: as it is here, from another node that stores the PG, or in name only.
    pub(super) async fn rescue_body(
        self: &Rc<Self>,
        from: NodeId,
        pg: PgId,
        key: &[u8],
        lost: ExtentBody,
    ) -> Result<NewBody, StoreError> {
        match self.row(pg, key.into()).await?.map(|row| row.body) {
            Some(CopiedBody::Inline(id, bytes)) if id == lost.id => return Ok(NewBody::Inline { id, bytes }),
            Some(CopiedBody::Extents(here)) if here.id == lost.id => {
                // Its space is not reused, even if it is being moved now.
                self.store().pin(here.id);
                let copied = self.copy_own(&here).await;
                self.store().unpin(here.id);
                match copied {
                    Ok(body) => return Ok(NewBody::Extents(Box::new(body))),
                    Err(StoreError::Corrupt { .. }) => {}
                    // The row that is here stays, with its body.
                    Err(error) => return Err(error),
                }
            }
            _ => {}
        }
        let mut others: BTreeSet<NodeId> = {
            let member = self.members[&pg].borrow();
            let entry = member.group.entry();
            entry.acting.iter().chain(&entry.last_acting).copied().collect()
        };
        others.retain(|node| *node != from && *node != self.me.node);
        for node in others {
            let rows = self.ask(node, pg, &Question::Rows(pg, vec![key.into()])).await;
            let Ok(Answer::Rows(_, rows)) = rows else { continue };
            match rows.into_iter().next().map(|row| row.body) {
                Some(CopiedBody::Inline(id, bytes)) if id == lost.id => {
                    return Ok(NewBody::Inline { id, bytes });
                }
                Some(CopiedBody::Extents(body)) if body.id == lost.id => {
                    match self.copy_body(node, &body).await {
                        Ok(body) => return Ok(NewBody::Extents(Box::new(body))),
                        Err(error @ (StoreError::Full { .. } | StoreError::NoBuffer)) => return Err(error),
                        Err(_) => {}
                    }
                }
                _ => {}
            }
        }
        tracing::warn!(
            "placement group {}: no node can read the body of {:?}; its row is copied without",
            pg.0,
            String::from_utf8_lossy(key)
        );
        let extents = self.store().allocate(lost.bytes).await?.extents;
        Ok(NewBody::Extents(Box::new(ExtentBody { node: 0, extents, ..lost })))
    }
}
