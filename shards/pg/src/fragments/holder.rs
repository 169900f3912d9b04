//! Receives, stores and serves the fragments that this shard holds.
//!
//! A fragment is a row of a local PG with an ordinary body in extents. Until it is sealed it exists
//! only in memory and in allocated extents, so a restart or an expiry frees it.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use stria_base::{DataId, PgId};
use stria_engine::keys::{self, RowKind};
use stria_env::{
    Env, TimeSlice,
    sync::{Receiver, Sender, oneshot, race},
};
use stria_store::{BlockRead, BodyRef, BodyWriter, ExtentBody, StoreError};

use crate::{
    backend::{
        Backend,
        replicated::{CHUNK_BYTES, reserve_write, write_chunk},
    },
    error::PgError,
    rpc::{
        Attachment, FragmentDamage, Origin, RateReservation, ReadDestination, ReadFragment,
        ReserveRebuildRate, SealFragment, Verification, WriteFragment,
    },
    shard::Shard,
    timeouts::{self, Clock},
};

/// Largest number of corrupt fragments that a shard remembers. Scrubbing finds the others again.
const CORRUPT_FRAGMENTS_MAX: usize = 10_000;

/// A fragment that is being received.
struct InboundFragment<E: Env> {
    /// `None` while a piece is being written, or the fragment is being sealed.
    writer: Option<BodyWriter<E>>,
    sender: Origin,
    length: u64,
    written_bytes: u64,
    last_piece_at: Duration,
    /// The pieces that wait for earlier ones, by offset. Dropping an entry wakes its piece.
    waiting: BTreeMap<u64, Sender<()>>,
}

/// The fragments of one shard.
pub(crate) struct FragmentHolder<E: Env> {
    shard: Rc<Shard<E>>,
    backend: Rc<Backend<E>>,
    inbound: RefCell<BTreeMap<DataId, InboundFragment<E>>>,
    /// The fragments that have failed verification. They are kept until they are replaced, because
    /// most of their blocks may still be needed.
    corrupt: RefCell<BTreeSet<DataId>>,
    /// The PGs whose primaries have yet to learn that a fragment is missing or corrupt.
    pub(super) unreported_pgs: RefCell<BTreeSet<PgId>>,
    last_read_at: Cell<Option<Duration>>,
}

pub(super) fn fragment_key(id: DataId) -> Box<[u8]> {
    keys::reserved(RowKind::Fragment, id)
}

impl<E: Env> FragmentHolder<E> {
    pub(crate) fn new(shard: Rc<Shard<E>>, backend: Rc<Backend<E>>) -> Self {
        let (inbound, corrupt, unreported_pgs, last_read_at) = Default::default();
        Self { shard, backend, inbound, corrupt, unreported_pgs, last_read_at }
    }

    /// Handles [`WriteFragment`]. After an error the fragment is discarded.
    pub(crate) async fn write(
        &self,
        sender: Origin,
        request: WriteFragment,
        piece: Attachment<E::Buf>,
    ) -> Result<(), PgError> {
        let WriteFragment { id, length, offset, space } = request;
        self.local_pg(id)?;
        if let Some(written) = self.earlier_pieces(id, offset) {
            race(written, self.shard.env.sleep_for(timeouts::DATA_RPC)).await;
        }
        let (end, now) = (offset.saturating_add(piece.len() as u64), self.shard.env.now());
        let mut writer = {
            let mut inbound = self.inbound.borrow_mut();
            if offset == 0 {
                // Without a length the writer uses small checksum blocks, which keep reads cheap.
                let writer = Some(BodyWriter::new(self.shard.engine.volumes().clone(), id, None));
                inbound.entry(id).or_insert(InboundFragment {
                    writer,
                    sender,
                    length,
                    written_bytes: 0,
                    last_piece_at: now,
                    waiting: BTreeMap::new(),
                });
            }
            let fragment = inbound.get_mut(&id).ok_or(PgError::UnknownBody)?;
            let is_next = (fragment.written_bytes, fragment.length) == (offset, length) && end <= length;
            let writer = fragment
                .writer
                .take_if(|_| is_next && end.is_multiple_of(4096))
                .ok_or(PgError::UnknownBody)?;
            (fragment.written_bytes, fragment.last_piece_at) = (end, now);
            writer
        };
        let written = async {
            let permit = reserve_write(&self.shard, &piece).await?;
            while writer.remaining_bytes() < end - offset {
                let unallocated = length - offset - writer.remaining_bytes();
                let allocation = self.shard.store().allocate_at(space, unallocated.min(CHUNK_BYTES)).await?;
                writer.add_extents(allocation.extents);
            }
            write_chunk(&self.shard, &mut writer, piece, Some(permit)).await
        };
        let written = written.await;
        // The entry is gone if the fragment was released during the write.
        if let (Ok(()), Some(fragment)) = (&written, self.inbound.borrow_mut().get_mut(&id)) {
            fragment.writer = Some(writer);
            fragment.waiting.remove(&end);
            return Ok(());
        }
        self.inbound.borrow_mut().remove(&id);
        self.discard(Some(writer));
        Err(written.err().map_or(PgError::UnknownBody, PgError::Store))
    }

    /// Returns a future that ends when the pieces before `offset` are written, or the fragment is
    /// discarded. Returns `None` if there is nothing to wait for.
    fn earlier_pieces(&self, id: DataId, offset: u64) -> Option<Receiver<()>> {
        let mut inbound = self.inbound.borrow_mut();
        let fragment = inbound.get_mut(&id)?;
        // `written_bytes` includes a piece that is being written.
        let is_early =
            offset > fragment.written_bytes || offset == fragment.written_bytes && fragment.writer.is_none();
        is_early.then(|| {
            let (sender, receiver) = oneshot();
            fragment.waiting.insert(offset, sender);
            receiver
        })
    }

    /// Handles [`SealFragment`]. It returns once the data and the row are durable.
    pub(crate) async fn seal(&self, request: SealFragment) -> Result<(), PgError> {
        let id = request.id;
        let writer = self.inbound.borrow_mut().get_mut(&id).and_then(|fragment| {
            let is_complete = fragment.written_bytes == fragment.length;
            fragment.writer.take_if(|_| is_complete)
        });
        let sealed = self.store_fragment(request, writer.ok_or(PgError::UnknownBody)?).await;
        self.inbound.borrow_mut().remove(&id);
        sealed
    }

    async fn store_fragment(&self, request: SealFragment, writer: BodyWriter<E>) -> Result<(), PgError> {
        if writer.checksums().summary() != request.checksum {
            tracing::warn!(
                fragment = format_args!("{:032x}", request.id.0),
                "a fragment was corrupted in transit; discarding it"
            );
            self.discard(Some(writer));
            return Err(PgError::ChecksumMismatch);
        }
        let (pg, key) = (self.local_pg(request.id)?, fragment_key(request.id));
        Ok(self.shard.store().commit_fragment(pg, key, request.header.encode(), writer).await?)
    }

    /// Handles [`ReadFragment`], if possible in the reader's `destination`.
    pub(crate) async fn read(
        &self,
        request: &ReadFragment,
        destination: Option<ReadDestination<E::Buf>>,
    ) -> Result<Bytes, PgError> {
        self.last_read_at.set(Some(self.shard.env.now()));
        let Some(body) = self.find(request.id).await? else {
            self.unreported_pgs.borrow_mut().insert(request.pg);
            return Err(PgError::UnknownBody);
        };
        self.shard.store().pin(body.id);
        let read = self.read_range(&body, request, destination).await;
        self.shard.store().unpin(body.id);
        if let Err(PgError::Store(StoreError::Corrupt { .. } | StoreError::Io { .. })) = read {
            self.mark_corrupt(request.id, request.pg);
        }
        read
    }

    async fn read_range(
        &self,
        body: &ExtentBody,
        request: &ReadFragment,
        destination: Option<ReadDestination<E::Buf>>,
    ) -> Result<Bytes, PgError> {
        let ReadFragment { offset, bytes, verification, .. } = *request;
        if verification != Verification::Reader || offset >= body.bytes || bytes == 0 {
            let verified = self.backend.read_local(body, offset, bytes).await?;
            return Ok(self.shard.peers.attachments().admit_read(verified));
        }
        let read = BlockRead::plan_unverified(body, offset, bytes.min(CHUNK_BYTES - offset % CHUNK_BYTES));
        Ok(read.unverified(&self.backend.read_blocks(read.range, destination).await?))
    }

    /// Returns those of `ids` that are missing or known to be corrupt.
    pub(crate) async fn probe(&self, ids: Vec<DataId>) -> Result<Vec<(DataId, FragmentDamage)>, PgError> {
        let mut damaged = Vec::new();
        let mut slice = TimeSlice::start(&self.shard.env);
        for id in ids {
            slice.step(&self.shard.env).await;
            let (pg, key) = (self.local_pg(id)?, fragment_key(id));
            let _held = self.shard.store().resolve(pg, &[&key]).await?;
            if self.shard.store().row(pg, &key, |row| row.is_none()) {
                damaged.push((id, FragmentDamage::Missing));
            } else if self.corrupt.borrow().contains(&id) {
                damaged.push((id, FragmentDamage::Corrupt));
            }
        }
        Ok(damaged)
    }

    /// Handles [`ReserveRebuildRate`]. Fails if the fragment would take the space that is kept for
    /// clients.
    pub(crate) async fn reserve_rate(
        &self,
        request: &ReserveRebuildRate,
    ) -> Result<RateReservation, PgError> {
        let bytes = request.bytes;
        if !request.is_replacement {
            self.shard.store().check_backfill_space(bytes)?;
        }
        let pause = self.shard.charge_rebalance_rate(bytes).await;
        Ok(RateReservation { pause_ns: pause.as_nanos() as u64, has_clients: self.shard.has_clients() })
    }

    /// Remembers that a fragment of a body of `pg` has failed verification.
    pub(super) fn mark_corrupt(&self, id: DataId, pg: PgId) {
        let mut corrupt = self.corrupt.borrow_mut();
        if corrupt.len() < CORRUPT_FRAGMENTS_MAX && corrupt.insert(id) {
            tracing::warn!(
                pg = pg.0,
                fragment = format_args!("{:032x}", id.0),
                "a fragment is corrupt; it will be rebuilt"
            );
            self.unreported_pgs.borrow_mut().insert(pg);
        }
    }

    pub(super) fn on_deleted(&self, id: DataId) {
        self.corrupt.borrow_mut().remove(&id);
    }

    /// Discards the fragment `id` if it is unsealed. One that is being written or sealed right now
    /// is left alone, and then the result is true.
    pub(super) fn discard_unsealed(&self, id: DataId) -> bool {
        let mut inbound = self.inbound.borrow_mut();
        if inbound.get(&id).is_some_and(|fragment| fragment.writer.is_none()) {
            return true;
        }
        self.discard(inbound.remove(&id).and_then(|fragment| fragment.writer));
        false
    }

    /// Discards the unsealed fragments whose senders are down or have gone silent.
    pub(super) fn expire(&self) {
        let now = self.shard.env.now();
        self.inbound.borrow_mut().retain(|_, fragment| {
            let is_live = self.shard.is_participating(fragment.sender)
                && now < fragment.last_piece_at + timeouts::FRAGMENT_IDLE;
            let abandoned = fragment.writer.take_if(|_| !is_live);
            let is_kept = abandoned.is_none();
            self.discard(abandoned);
            is_kept
        });
    }

    /// Whether other drives are writing fragments to this shard or reading from it.
    pub(crate) fn is_in_use_by_peers(&self) -> bool {
        let now = self.shard.env.now();
        let is_active =
            |fragment: &InboundFragment<E>| now < fragment.last_piece_at + timeouts::SHUTDOWN_UPLOAD_IDLE;
        self.last_read_at.get().is_some_and(|at| now < at + timeouts::SHUTDOWN_READ_GRACE)
            || self.inbound.borrow().values().any(is_active)
    }

    /// Returns the local PG of a fragment. It fails if this shard's rows are unavailable, so that a
    /// fragment is not reported as missing then.
    pub(super) fn local_pg(&self, id: DataId) -> Result<PgId, PgError> {
        self.shard.store().check_present()?;
        let pg = self.shard.store().own_local_pg_of(id).ok_or(PgError::WrongShard)?;
        // After damage to the log, it is not known yet which fragments are lost.
        if self.shard.needs_repair(pg) { Err(PgError::Incomplete) } else { Ok(pg) }
    }

    async fn find(&self, id: DataId) -> Result<Option<Arc<ExtentBody>>, PgError> {
        let (store, pg, key) = (self.shard.store(), self.local_pg(id)?, fragment_key(id));
        let _held = store.resolve(pg, &[&key]).await?;
        Ok(store.row(
            pg,
            &key,
            |row| if let BodyRef::Extents(body) = row?.body() { Some(body) } else { None },
        ))
    }

    /// Frees the extents of an unsealed fragment in the background.
    fn discard(&self, writer: Option<BodyWriter<E>>) {
        let Some(writer) = writer else { return };
        let shard = self.shard.clone();
        self.shard.env.spawn(async move { shard.store().release(writer.abort().await) });
    }
}
