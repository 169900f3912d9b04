//! Serves a client's read from another replica when the local copy is corrupt or slow.
//!
//! A body is immutable and its checksums include its id, so every replica's copy is equally valid.
//! The read stays consistent because the body's id always comes from the primary's row.

use std::{cell::Cell, collections::BTreeSet, pin::pin, rc::Rc, sync::Arc};

use bytes::Bytes;
use stria_base::{DataId, PgId};
use stria_engine::{
    Call, EngineError, Operation, Reply,
    calls::{FindCopy, Lookup, LookupAsOf},
    keys,
};
use stria_env::{
    Env,
    sync::{Either, oneshot, race},
    wait::{self, Wait},
};
use stria_store::{BodyRef, ExtentBody, InlineRef, Store, StoreError, block_log2};

use crate::{
    backend::BodyLocation,
    error::PgError,
    peering::DriveId,
    rpc::{FetchRows, LocateBody, Origin, RemoteBody, RemoteRow},
    shard::{ClusterView, Shard},
    timeouts::{self, Clock},
};

/// Finds other copies of a body for one core's clients.
pub(crate) struct ReplicaReads<E: Env> {
    shard: Rc<Shard<E>>,
    /// Number of local reads that have timed out and are still running.
    overdue: Rc<Cell<usize>>,
}

impl<E: Env> ReplicaReads<E> {
    pub(crate) fn new(shard: Rc<Shard<E>>) -> Self {
        Self { shard, overdue: Rc::default() }
    }

    /// Whether the local drive is marked slow or has an overdue read.
    pub(crate) fn are_local_drives_slow(&self) -> bool {
        !self.shard.is_healthy(self.shard.drive()) || self.overdue.get() > 0
    }

    /// Runs a read of the local drive, and returns `None` if it times out. The read then continues
    /// in the background, and the drive counts as slow until it ends.
    pub(crate) async fn with_timeout<T: 'static>(
        &self,
        read: impl Future<Output = T> + 'static,
    ) -> Option<T> {
        let (sender, receiver) = oneshot();
        let is_overdue = Rc::new(Cell::new(false));
        let (was_overdue, overdue) = (is_overdue.clone(), self.overdue.clone());
        self.shard.env.spawn(async move {
            sender.send(read.await);
            overdue.set(overdue.get() - usize::from(was_overdue.get()));
        });
        match wait::on(Wait::Disk, pin!(race(receiver, self.shard.env.sleep_for(timeouts::REPLICA_READ))))
            .await
        {
            Either::First(result) => result,
            Either::Second(()) => {
                is_overdue.set(true);
                self.overdue.set(self.overdue.get() + 1);
                None
            }
        }
    }

    /// Handles [`LocateBody`]. The copy is not pinned for the reader, which verifies what it reads.
    pub(crate) async fn locate_body(&self, request: LocateBody) -> Result<Option<Box<ExtentBody>>, PgError> {
        let LocateBody { pg, keys, id } = request;
        self.shard.find_replica(pg)?;
        let found = FindCopy { pg, rows: keys, id }.run(&self.shard.engine).await;
        let Some(body) = found.map_err(|_| PgError::UnknownBody)? else { return Ok(None) };
        self.shard.store().unpin(id);
        Ok(Some(Box::new(Arc::unwrap_or_clone(body))))
    }

    /// Executes a call on the local engine. If that fails to read a small body, the body is fetched
    /// from another replica and the call is repeated.
    pub(crate) async fn execute_with_fallback(&self, pg: PgId, call: Call) -> Reply {
        let reads_body = match &call {
            Call::Lookup(lookup) | Call::LookupAsOf(LookupAsOf { lookup, .. }) => lookup.body,
            call => matches!(call, Call::FindPart(_)),
        };
        let retry = reads_body.then(|| call.clone());
        let reply = call.run(&self.shard.engine).await;
        let is_unreadable = matches!(
            reply.error(),
            Some(EngineError::Store(StoreError::Corrupt { .. } | StoreError::Io { .. }))
        );
        match retry {
            // Boxed, so that this rare path does not enlarge the future of every call.
            Some(call) if is_unreadable && Box::pin(self.cache_small_body(pg, &call)).await => {
                Box::pin(call.run(&self.shard.engine)).await
            }
            _ => reply,
        }
    }

    /// Fetches the small body that `call` reads into the engine's cache. Returns whether it found
    /// one.
    async fn cache_small_body(&self, pg: PgId, call: &Call) -> bool {
        let (engine, store) = (&self.shard.engine, self.shard.store());
        let keys = match call {
            Call::Lookup(lookup) => {
                let found = Lookup { body: false, ..lookup.clone() }.run(engine).await;
                let Ok(found) = found else { return false };
                lookup.locator.rows(&found.meta)
            }
            Call::LookupAsOf(LookupAsOf { lookup, as_of }) => {
                let head = LookupAsOf { lookup: Lookup { body: false, ..lookup.clone() }, as_of: *as_of };
                let Ok(found) = head.run(engine).await else { return false };
                lookup.locator.rows(&found.meta)
            }
            Call::FindPart(part) => vec![keys::part(part.locator.bucket, part.id, part.number)],
            _ => return false,
        };
        for key in keys {
            let Ok(_resident) = store.resolve(pg, &[&key]).await else { return false };
            let unreadable = store.row(pg, &key, |row| match row.map(|row| row.body()) {
                Some(BodyRef::Inline(inline)) => Some(inline.id),
                _ => None,
            });
            let Some(unreadable) = unreadable else { continue };
            if let Ok(Some(bytes)) = self.fetch_small_body(pg, &key, unreadable).await {
                engine.cache().borrow_mut().keep_fetched(unreadable, bytes);
                return true;
            }
        }
        false
    }

    /// Fetches the inline body `id` of the row `key`, whose local copy is unreadable, and has that
    /// repaired. Returns `None` if all other replicas have responded without it.
    pub(crate) async fn fetch_small_body(
        &self,
        pg: PgId,
        key: &[u8],
        id: DataId,
    ) -> Result<Option<Bytes>, EngineError> {
        let shard = &self.shard;
        shard.store().request_body_check(pg, key);
        let mut silent = BTreeSet::from_iter(shard.replica(pg).mapping().acting.iter().copied());
        silent.remove(&shard.drive());
        for drive in other_replicas(shard, pg) {
            let request = FetchRows { pg, keys: vec![key.into()] };
            let Ok(fetched) = shard.call_within(drive, pg, request, timeouts::REPLICA_READ).await else {
                continue;
            };
            silent.remove(&drive);
            if let Some(RemoteBody::Inline(found, bytes)) =
                fetched.rows.into_iter().next().map(|row| row.body)
                && found == id
            {
                let (body, replica) = (format_args!("{:032x}", id.0), shard.describe_drive(drive));
                tracing::warn!(
                    pg = pg.0,
                    body,
                    replica,
                    "failed to read an object's body; using another replica"
                );
                return Ok(Some(bytes));
            }
        }
        if silent.is_empty() { Ok(None) } else { Err(EngineError::Unreachable) }
    }
}

/// Returns the reachable drives, other than the viewer's own, that may have the bodies of `pg`.
pub(crate) fn other_replicas<E: Env>(view: &ClusterView<E>, pg: PgId) -> BTreeSet<DriveId> {
    let map = view.map();
    let drives = map.mapping(pg).into_iter().flat_map(|it| it.acting.iter().chain(&it.last_acting));
    drives
        .copied()
        .filter(|drive| Origin::Drive(*drive) != view.origin && view.is_reachable(*drive))
        .collect()
}

/// Returns the location of the large body `id` on `drive`, if one of the rows `keys` or a standby
/// pin keeps it there, and the drive responds in time.
pub(crate) async fn locate_copy<E: Env>(
    view: &ClusterView<E>,
    drive: DriveId,
    pg: PgId,
    keys: &[Box<[u8]>],
    id: DataId,
) -> Option<ExtentBody> {
    let request = LocateBody { pg, keys: keys.to_vec(), id };
    let body = view.call_within(drive, pg, request, timeouts::REPLICA_READ).await.ok()??;
    Some(BodyLocation::Remote(drive).applied_to(*body))
}

/// Reads a local row in the form in which it is sent to other drives, with its body if that is
/// small.
pub(crate) async fn read_row_for_peer<E: Env>(
    store: &Store<E>,
    pg: PgId,
    key: Box<[u8]>,
) -> Result<Option<RemoteRow>, StoreError> {
    let _resident = store.resolve(pg, &[&key]).await?;
    let Some(row) = store.row(pg, &key, |row| row.map(|row| row.to_row())) else { return Ok(None) };
    let body = match &row.body {
        BodyRef::None => RemoteBody::None,
        BodyRef::Inline(inline) => match store.read_inline(inline).await {
            Ok(bytes) => RemoteBody::Inline(inline.id, Bytes::copy_from_slice(&bytes)),
            Err(StoreError::Corrupt { .. } | StoreError::Io { .. }) => {
                store.request_body_check(pg, &key);
                RemoteBody::Unreadable(inline_body_metadata(inline))
            }
            Err(error) => return Err(error),
        },
        BodyRef::Extents(body) => RemoteBody::Extents(Box::new((**body).clone())),
        BodyRef::Coded(body) => RemoteBody::Coded(Box::new((**body).clone())),
    };
    Ok(Some(RemoteRow { key, hlc: row.hlc, meta: row.meta, body }))
}

/// Returns the id, length and checksum of an inline body as an [`ExtentBody`] with no extents,
/// which is how an unreadable body is reported to a peer.
fn inline_body_metadata(inline: &InlineRef) -> Box<ExtentBody> {
    let (bytes, crcs) = (u64::from(inline.bytes), vec![inline.crc]);
    Box::new(ExtentBody {
        drive: 0,
        id: inline.id,
        bytes,
        block_log2: block_log2(bytes),
        extents: Vec::new(),
        first_block: 0,
        crcs,
    })
}
