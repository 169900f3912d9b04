//! The store of one shard. It sequences changes, makes rows visible, and allocates and frees space.
//!
//! Invariant: changes are ordered by the order of `commit` calls. A change is visible only once its
//! frame is as durable as the sync policy promises. An extent is freed only once the record that
//! releases it is durable. Owned by one shard.

pub(crate) mod admission;
pub(crate) mod checkpoints;
pub(crate) mod coded;
pub(crate) mod cursor;
pub(crate) mod log_writer;
pub(crate) mod merge;
pub(crate) mod paged;
mod prefix;
mod publish;
pub(crate) mod replication;
pub(crate) mod run_writer;
pub(crate) mod scrub_state;
pub(crate) mod stats;
pub(crate) mod usage;

use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::{BTreeSet, VecDeque},
    ops::{Bound, ControlFlow},
    rc::Rc,
    sync::Arc,
};

use bytes::Bytes;
use stria_base::{DataId, Hlc, HlcClock, PgId, VolumeId, units::align_up};
use stria_env::{Env, sync::Notify};
use stria_wal::{InlineHeader, RecordBuilder, RecordKind};

use crate::{
    error::StoreError,
    index::{
        block_cache::BlockCache, key_usage::KeyUsage, memory::MetaIndex, packed::RowView, pg::PgState,
        pg_cell::PgCell,
    },
    log::{
        frames::{
            Commit, FRAME_OVERHEAD_BYTES, FlushMethod, Log, Origin, PendingChange, PendingRecord,
            RECORD_BYTES_MAX, SyncPolicy, Ticket,
        },
        usage::LogUsage,
    },
    row::{Allocation, BodyRef, Change, Extent, InlineRef, LogLocation, NewBody, Row, block_log2},
    space::{
        body::read_inline,
        defrag::DefragBackoffs,
        pins::{MoveGuard, Pins},
        volume::{ExtentFit, Volume},
        volumes::Volumes,
    },
    store::{
        admission::SpaceLevel,
        checkpoints::Checkpoints,
        replication::Replicator,
        scrub_state::ScrubState,
        stats::{MaintenanceStats, PagedStats},
    },
};

/// The configuration of one shard's store.
#[derive(Clone, Copy, Debug)]
pub struct StoreConfig {
    /// The number of shards of the drive.
    pub shards: u16,
    /// The number of placement groups of the store, not counting the local ones.
    pub pg_count: u16,
    /// When a commit completes, and when the device is flushed.
    pub sync: SyncPolicy,
    /// How a log frame is made durable.
    pub flush_method: FlushMethod,
    /// A checkpoint is due after this many bytes of log.
    pub checkpoint_log_bytes: u64,
    /// The memory limit for this shard's index, in bytes. Above it, PGs are paged out.
    pub index_bytes_max: u64,
    /// The share of time, 1 to 100 percent, that compaction and checkpoints may each take while no
    /// write or shutdown is waiting for them.
    pub maintenance_share_percent: u32,
}

/// One shard's store. Cheap to clone: all clones are the same store.
pub struct Store<E: Env>(pub(crate) Rc<Inner<E>>);

impl<E: Env> Clone for Store<E> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

pub(crate) struct Inner<E: Env> {
    pub(crate) env: E,
    pub(crate) config: StoreConfig,
    pub(crate) volumes: Volumes<E>,
    /// The volumes that this shard allocates on; the first one carries its log.
    pub(crate) own_volumes: Vec<Volume<E>>,
    /// This shard's PGs, by the number of the PG; `None` for PGs of other shards.
    pub(crate) pgs: Vec<Option<PgCell>>,
    /// The memory used by all PGs of this shard, in bytes.
    pub(crate) pg_bytes: Rc<Cell<u64>>,
    /// The current budget of the index, which starts as [`StoreConfig::index_bytes_max`].
    pub(crate) index_bytes_max: Cell<u64>,
    pub(crate) log: RefCell<Log>,
    pub(crate) log_work: Notify,
    pub(crate) writer_gone: Notify,
    pub(crate) pins: Pins,
    pub(crate) hlc: RefCell<HlcClock>,
    /// Extents to free once the frame that released them is flushed, as (frame number, body id,
    /// extents).
    pub(crate) dropped: RefCell<VecDeque<(u64, DataId, Vec<Extent>)>>,
    /// Extents on volumes of other shards that no row references any more, to be freed by those
    /// shards.
    pub(crate) foreign_frees: RefCell<Vec<Extent>>,
    pub(crate) log_usage: RefCell<LogUsage>,
    pub(crate) key_usage: RefCell<KeyUsage>,
    pub(crate) is_compacting: Cell<bool>,
    pub(crate) compacted_segments: Cell<u64>,
    pub(crate) relocated_bytes: Cell<u64>,
    /// The number of rollbacks. A rollback makes rows current again that the discarded records had
    /// replaced.
    pub(crate) rollback_count: Cell<u64>,
    pub(crate) checkpoints: Checkpoints,
    /// The time spent on maintenance since startup.
    pub(crate) maintenance: Cell<MaintenanceStats>,
    pub(crate) moved_bytes: Cell<u64>,
    pub(crate) defrag_backoffs: DefragBackoffs,
    /// Set if a volume of this shard was missing at startup. The store then has no rows and accepts
    /// no writes.
    pub(crate) absent: Option<VolumeId>,
    /// The number of frames on the volumes after the first, whose logs get no more.
    pub(crate) inactive_frames: u64,
    /// The fragments that may be torn, until they have been verified.
    pub(crate) unproven_fragments: RefCell<Vec<(PgId, Box<[u8]>)>>,
    pub(crate) scrub: ScrubState,
    pub(crate) block_cache: RefCell<BlockCache>,
    pub(crate) paged_stats: Cell<PagedStats>,
    /// See [`StoreStats::rows_visited`](crate::StoreStats::rows_visited).
    pub(crate) rows_visited: Cell<u64>,
    /// When a PG was last paged out, in nanoseconds on the monotonic clock.
    pub(crate) paged_out_ns: Cell<u64>,
    /// Whether writes are accepted: all runs were read, and it is known which space is free.
    pub(crate) is_started: Cell<bool>,
    /// Notified of the records of all PGs. Unset on a standalone server.
    pub(crate) replicator: OnceCell<Rc<dyn Replicator>>,
}

impl<E: Env> Drop for Inner<E> {
    fn drop(&mut self) {
        self.env.drop_in_steps(self.pgs.drain(..).flatten().collect());
    }
}

impl<E: Env> Store<E> {
    pub(crate) fn pg(&self, pg: PgId) -> &PgCell {
        self.0
            .pgs
            .get(usize::from(pg.0))
            .and_then(Option::as_ref)
            .unwrap_or_else(|| panic!("PG {} is not owned by shard {}", pg.0, self.0.env.shard().0))
    }

    /// The numbers of this shard's PGs, in order. Local PGs that were never written are left out.
    pub fn pgs(&self) -> impl Iterator<Item = PgId> + '_ {
        let own = (0..).map(PgId).zip(&self.0.pgs).filter_map(|(id, pg)| Some((id, pg.as_ref()?)));
        own.filter(|(id, pg)| !self.is_local_pg(*id) || pg.borrow().seq > 0).map(|(id, _)| id)
    }

    /// The environment of this shard.
    #[must_use]
    pub fn env(&self) -> &E {
        &self.0.env
    }

    /// Whether a PG of this shard can be written or needs repair.
    #[must_use]
    pub fn pg_state(&self, pg: PgId) -> PgState {
        self.pg(pg).borrow().state
    }

    /// Fails if the volume with this shard's rows was missing at startup, so that an unavailable
    /// row is not reported as nonexistent.
    ///
    /// # Errors
    /// `Absent` when the volume was missing.
    pub fn check_present(&self) -> Result<(), StoreError> {
        self.0.absent.map_or(Ok(()), |volume| Err(StoreError::VolumeMissing { volume }))
    }

    /// Whether the log failed: no write is accepted before a restart.
    #[must_use]
    pub fn is_failed(&self) -> bool {
        self.0.absent.is_some()
            || self.0.log.borrow().failed
            || self.0.volumes.is_failed(self.0.own_volumes[0].id)
    }

    /// The number of log segments abandoned because a write failed.
    #[must_use]
    pub fn log_moves(&self) -> u64 {
        self.0.log.borrow().moves
    }

    /// Whether writes are accepted by now: [`Store::start`].
    #[must_use]
    pub fn is_started(&self) -> bool {
        self.0.is_started.get()
    }

    /// Whether the store is being shut down: no write is accepted any more.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.0.log.borrow().stopping
    }

    /// The wall clock in milliseconds since 1970, for dates that users and lifecycle rules see. It
    /// may go backwards. For ordering, use [`Store::next_hlc`], which never does, and therefore
    /// stays ahead once the clock has been ahead.
    #[must_use]
    pub fn wall_ms(&self) -> u64 {
        self.0.env.wall_ms()
    }

    /// The next timestamp: never repeated, never below an earlier timestamp, also across restarts.
    #[must_use]
    pub fn next_hlc(&self) -> Hlc {
        self.0.hlc.borrow_mut().now(self.0.env.wall_ms())
    }

    /// Makes every later timestamp greater than `seen`. The next record makes that durable.
    pub fn observe_hlc(&self, seen: Hlc) {
        self.0.hlc.borrow_mut().observe(seen);
    }

    pub(crate) fn count_visits(&self, rows: u64) {
        self.0.rows_visited.set(self.0.rows_visited.get().wrapping_add(rows));
    }

    /// Calls `f` with the visible row of a key, or with `None` if there is none.
    ///
    /// # Panics
    /// If the PG is paged and the caller does not hold the key. See [`Store::resolve`].
    pub fn row<R>(&self, pg: PgId, key: &[u8], f: impl FnOnce(Option<RowView<'_>>) -> R) -> R {
        self.count_visits(1);
        f(self.pg(pg).borrow().visible(key))
    }

    /// Calls `f` with the newest sequenced row of a key, even if it is not yet visible. In that
    /// case `f` also gets a ticket to wait on, and an inline body has only a valid id and size.
    pub fn newest<R>(
        &self,
        pg: PgId,
        key: &[u8],
        f: impl FnOnce(Option<RowView<'_>>, Option<Ticket>) -> R,
    ) -> R {
        self.count_visits(1);
        let pg = self.pg(pg).borrow();
        match pg.pending.get(key) {
            Some(pending) => f(pending.row.as_ref().map(Row::view), Some(pg.ticket(pending))),
            None => f(pg.visible(key), None),
        }
    }

    /// Shows the visible rows of a PG to `each`, in key order from the bound `from` on, until
    /// `each` returns `Break`.
    ///
    /// # Panics
    /// When rows of the PG are paged out: see [`Store::scan_rows`].
    pub fn scan(
        &self,
        pg: PgId,
        from: Bound<&[u8]>,
        mut each: impl FnMut(&[u8], RowView<'_>) -> ControlFlow<()>,
    ) {
        let pg = self.pg(pg).borrow();
        assert!(!pg.pages.is_paged, "a paged PG must be scanned with scan_rows");
        self.count_visits(1);
        pg.index.scan(from, &mut |key, row| {
            self.count_visits(1);
            each(key, row)
        });
    }

    /// Sequences one atomic set of changes. Changes are ordered by the order of these calls.
    ///
    /// # Errors
    /// `Failed`, `ReadOnly` or `TooLarge`; `RolledBack` during a rollback or if this drive is not
    /// the primary; `Full` for changes that add data. Nothing is sequenced on error.
    pub fn commit(&self, pg: PgId, mut changes: Vec<Change>) -> Result<Commit, StoreError> {
        self.admit(pg, &changes)?;
        let pg_seq = {
            let state = self.pg(pg).borrow();
            if state.is_closed || state.is_replica {
                return Err(StoreError::RolledBack);
            }
            state.seq + 1
        };
        if self.0.replicator.get().is_some() {
            // This follows admission, because a full volume must still accept deletions.
            self.add_retired_rows(pg, &mut changes);
        }
        let hlc = self.next_hlc();
        self.sequence(pg, (pg_seq, hlc), Origin::New, changes)
    }

    /// Appends the record with the number `pg_seq` to the log.
    pub(crate) fn sequence(
        &self,
        pg: PgId,
        (pg_seq, hlc): (u64, Hlc),
        origin: Origin,
        changes: Vec<Change>,
    ) -> Result<Commit, StoreError> {
        let mut state = self.pg(pg).borrow_mut();
        for change in &changes {
            assert!(
                state.known(change.key()).is_some(),
                "a key of a paged PG must be resolved before it is changed"
            );
        }
        let kind = if pg_seq > state.may_commit { RecordKind::Replicated } else { RecordKind::Changes };
        let mut builder = RecordBuilder::new(kind, pg, pg_seq, hlc);
        let pending: Vec<PendingChange> =
            changes.into_iter().map(|change| self.encode_change(&mut builder, change, pg_seq, hlc)).collect();
        let bytes = builder.bytes() as u64;
        let segment_bytes = self.0.own_volumes[0].geometry.segment_bytes();
        if bytes > RECORD_BYTES_MAX.min(segment_bytes - FRAME_OVERHEAD_BYTES) {
            return Err(StoreError::TooLarge { bytes });
        }
        state.seq = pg_seq;
        self.0.own_volumes[0].compaction.count_appended(bytes);
        let overlay: Vec<(Box<[u8]>, Option<Row>)> =
            pending.iter().map(|change| (change.key.clone(), change.row.clone())).collect();
        let record = PendingRecord { origin, ..PendingRecord::new(pg, pg_seq, pending) };
        let pieces = builder.finish();
        let replicator = self.0.replicator.get().filter(|_| !self.is_local_pg(pg));
        let replicator = replicator.map(|replicator| (replicator, pieces.clone()));
        let completion = self.0.log.borrow_mut().append(record, pieces, bytes);
        state.add_pending(pg_seq, overlay, &completion);
        let watermark = state.watermark.clone();
        drop(state);
        self.0.log_work.notify_all();
        if let Some((replicator, pieces)) = replicator {
            replicator.sequenced(pg, pg_seq, &pieces);
        }
        Ok(Commit { completion, watermark, pg_seq })
    }

    fn encode_change(
        &self,
        builder: &mut RecordBuilder,
        change: Change,
        seq: u64,
        hlc: Hlc,
    ) -> PendingChange {
        let before = builder.bytes();
        let (volume, segment) = (self.0.own_volumes[0].id, 0);
        match change {
            Change::Delete { key } => {
                builder.delete(&key, seq, hlc);
                PendingChange { key, row: None, seq, hlc }
            }
            Change::Put { key, meta, body } => {
                let body = match body {
                    NewBody::None => {
                        builder.put(&key, &meta, None, seq, hlc);
                        BodyRef::None
                    }
                    NewBody::Inline { id, bytes } => {
                        let header = InlineHeader::new(id, &bytes);
                        let at = builder.put_inline(&key, &meta, header, &bytes, seq, hlc);
                        let (crc, bytes) = (header.crc, bytes.len() as u32);
                        BodyRef::Inline(InlineRef { id, volume, bytes, crc, offset: at as u64 })
                    }
                    NewBody::Extents(extents) => {
                        assert!(extents.has_checksums(0..extents.bytes), "a row has all checksums");
                        builder.put(&key, &meta, Some(&extents.encode()), seq, hlc);
                        BodyRef::Extents(Arc::from(extents))
                    }
                    NewBody::Coded { body, .. } => {
                        assert!(body.has_checksums(0..body.bytes), "a row has all checksums");
                        builder.put_coded(&key, &meta, &body.encode(), seq, hlc);
                        BodyRef::Coded(Arc::from(body))
                    }
                };
                let inline_bytes =
                    if let BodyRef::Inline(inline) = &body { inline.bytes as usize } else { 0 };
                let bytes = self.logged_bytes(builder.bytes() - before, inline_bytes);
                let location = LogLocation { volume, segment, bytes };
                PendingChange { key, row: Some(Row { seq, hlc, meta, body, location }), seq, hlc }
            }
        }
    }

    /// The space that a change takes in this store's log. See [`stria_wal::logged_bytes`].
    pub(crate) fn logged_bytes(&self, change_bytes: usize, inline_bytes: usize) -> u32 {
        stria_wal::logged_bytes(change_bytes, inline_bytes, self.0.replicator.get().is_some())
    }

    /// Frees the extents released by flushed log frames, unless they are being read.
    pub(crate) fn free_dropped(&self) {
        let flushed = self.0.log.borrow().flushed_seq;
        loop {
            let next = {
                let mut dropped = self.0.dropped.borrow_mut();
                match dropped.front() {
                    Some((frame, _, _)) if *frame <= flushed => dropped.pop_front(),
                    _ => None,
                }
            };
            let Some((_, id, extents)) = next else { return };
            self.release(self.0.pins.drop_body(id, extents));
        }
    }

    /// Allocates space for a body of `bytes` on this shard's volumes.
    ///
    /// # Errors
    /// `Full`, `Failed`, or device errors while the volume grows.
    pub fn allocate(&self, bytes: u64) -> impl Future<Output = Result<Allocation, StoreError>> {
        self.allocate_at(SpaceLevel::Rows, bytes)
    }

    /// Like [`Self::allocate`], for a write that needs only `level`. That of packs may take
    /// reserved space, and requires checksum blocks of 64 KiB.
    ///
    /// # Errors
    /// As [`Self::allocate`].
    pub async fn allocate_at(&self, level: SpaceLevel, bytes: u64) -> Result<Allocation, StoreError> {
        self.check_started()?;
        if self.is_failed() {
            return Err(StoreError::Failed);
        }
        let uses_reserve = level == SpaceLevel::Packs;
        if !(self.log_accepts_rows() || uses_reserve && self.log_accepts_packs()) {
            return Err(self.full());
        }
        let unit = 1u64 << block_log2(u64::MAX);
        let wanted = align_up(bytes, 4096);
        let mut last = self.full();
        let volumes = self.0.own_volumes.iter().enumerate();
        for (index, volume) in volumes.filter(|(_, volume)| !self.0.volumes.is_failed(volume.id)) {
            if !uses_reserve && volume.would_take_space_of_packs(wanted) {
                continue;
            }
            let allocated = match volume.allocate(wanted, unit, ExtentFit::Best).await {
                Err(StoreError::Full { .. }) if uses_reserve => {
                    Box::pin(volume.allocate_for_pack(wanted)).await
                }
                allocated => allocated,
            };
            match allocated {
                Ok(extents) => {
                    volume.last_body_ns.set(self.0.env.mono_ns());
                    self.keep_headroom(index);
                    return Ok(Allocation { extents });
                }
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    /// Adds extent segments to one of this shard's volumes in the background, if it is running out.
    fn keep_headroom(&self, index: usize) {
        let volume = &self.0.own_volumes[index];
        if volume.missing_headroom() == 0 || volume.is_adding_headroom.replace(true) {
            return;
        }
        let store = self.clone();
        self.0.env.spawn(async move {
            let volume = &store.0.own_volumes[index];
            let map_writer = volume.take_map_writer().await;
            if !store.0.log.borrow().stopping && !store.is_failed() {
                // An allocation that finds no space adds a segment itself, and reports its error.
                let _ = volume.add_headroom(&map_writer).await;
            }
            volume.is_adding_headroom.set(false);
        });
    }

    /// Frees extents that no row references.
    pub fn release(&self, extents: Vec<Extent>) {
        for extent in extents {
            match self.0.own_volumes.iter().find(|volume| volume.id == extent.volume) {
                Some(volume) => volume.free(&[extent]),
                None => self.0.foreign_frees.borrow_mut().push(extent),
            }
        }
    }

    /// Frees the `extents` of a write's new bodies if `outcome` proves that no row will ever
    /// reference them. Call this once the write has ended.
    ///
    /// | Outcome | The write's record | The extents |
    /// |---|---|---|
    /// | Success | Is in the log | Belong to its rows |
    /// | An error, and the log works | Was never sequenced, or is durably rolled back | Are freed |
    /// | An error, and the log has failed | May be on the drive | Stay allocated |
    ///
    /// In the last case the next startup decides, because it computes the free space from the rows
    /// that it finds. `outcome` must not include any step after the commit: an error of that step
    /// would free the body of a committed row.
    pub fn release_if_rejected<T, Error>(&self, outcome: &Result<T, Error>, extents: Vec<Extent>) {
        if outcome.is_err() && !self.is_failed() {
            self.release(extents);
        }
    }

    /// Takes the extents that no row references any more on volumes of other shards. They are to be
    /// released there.
    #[must_use]
    pub fn take_foreign_frees(&self) -> Vec<Extent> {
        std::mem::take(&mut *self.0.foreign_frees.borrow_mut())
    }

    /// Prevents a body from being moved, for a caller that is about to commit a row that references
    /// its current extents.
    #[must_use]
    pub fn prevent_move(&self, id: DataId) -> MoveGuard {
        self.0.pins.keep(id)
    }

    /// Pins a body in extents, so that its space is not reused while it is being read.
    pub fn pin(&self, id: DataId) {
        self.0.pins.pin(id);
    }

    /// Releases a pin taken by [`Store::pin`].
    pub fn unpin(&self, id: DataId) {
        let freed = self.0.pins.unpin(id);
        self.release(freed);
    }

    /// Reads an inline body; the log segment that holds it is not reused meanwhile.
    ///
    /// # Errors
    /// The errors of [`read_inline`].
    pub async fn read_inline(&self, inline: &InlineRef) -> Result<Bytes, StoreError> {
        let _reading = self.0.pins.log.begin();
        read_inline(&self.0.volumes, inline).await
    }

    /// The memory used by this shard's index, including the block cache, in bytes.
    #[must_use]
    pub fn index_bytes(&self) -> u64 {
        self.0.pg_bytes.get() + self.0.block_cache.borrow().bytes()
    }

    /// Makes everything sequenced so far durable, whatever the sync policy.
    ///
    /// # Errors
    /// `Failed` or device errors.
    pub async fn flush(&self) -> Result<(), StoreError> {
        self.drain_log().await?;
        self.flush_log().await
    }

    /// Writes what is pending, flushes, seals the log, writes a checkpoint and marks the volumes
    /// clean. Nothing is accepted afterwards.
    ///
    /// # Errors
    /// `Failed` or device errors: the volumes stay marked unclean, and the next startup replays
    /// their log as always.
    pub async fn shutdown(&self) -> Result<(), StoreError> {
        // A store that has accepted no writes is unchanged since startup, so there is nothing to
        // write.
        if self.0.absent.is_some() || !self.is_started() {
            return Ok(());
        }
        self.0.volumes.may_wait_for_space.set(false);
        self.drain_log().await?;
        self.0.log.borrow_mut().stopping = true;
        self.0.log_work.notify_all();
        loop {
            let gone = self.0.writer_gone.notified();
            if self.0.log.borrow().writer_gone {
                break;
            }
            gone.await;
        }
        // The next owner of the volume may put data into a segment that is still being filled.
        let _preparation = self.0.own_volumes[0].log_preparation.take(1).await;
        self.flush_log().await?;
        let ends = self.0.log.borrow().ends();
        self.0.own_volumes[0].seal_log(&ends).await?;
        self.close_volumes().await
    }
}
