//! The store's interface to replication. The primary of a PG sequences its changes, and replicas
//! append the primary's records.
//!
//! A replica that has missed too many records is backfilled with rows instead, and is incomplete
//! until the backfill finishes. The start and the end of a backfill are recorded in the log as
//! marks (records without changes).
//!
//! Invariant: apart from backfill, a replica's rows change only through the primary's records, in
//! sequence order. The start mark is logged before the first backfilled row. Runs on the PG's owner
//! shard.

use std::rc::Rc;

use bytes::Bytes;
use stria_base::{Hlc, PgId};
use stria_env::Env;
use stria_wal::{BodyKind, InlineHeader, RecordBuilder, RecordKind, records};

use crate::{
    error::StoreError,
    index::pg::PgState,
    log::frames::{FrameCompletion, Origin, PendingChange, PendingRecord, Watermark},
    row::{Change, CodedBody, ExtentBody, NewBody},
    space::superblock::{VolumeInfo, Writers},
    store::{
        Store,
        coded::{RETIRED_KEY_PREFIX, is_reaping},
    },
};

/// Receives the records of replicated PGs. It is called on the owner shard, between two steps of
/// the store.
pub trait Replicator {
    /// A record was sequenced. `pieces` are its bytes: joined, they are what
    /// [`ReplicatedRecord::decode`] reads.
    fn sequenced(&self, pg: PgId, pg_seq: u64, pieces: &[Bytes]);
    /// These records, and all earlier ones, are durable on this drive. Each is given as its PG and
    /// sequence number, in log order.
    fn flushed(&self, records: &[(PgId, u64)]);
}

/// A record as sequenced by the primary of its PG.
#[derive(Clone, Debug)]
pub struct ReplicatedRecord {
    /// The sequence number of the record.
    pub pg_seq: u64,
    /// The timestamp of the record and its changes.
    pub hlc: Hlc,
    /// If the record starts an epoch, the sequence number of the last earlier record that is kept.
    pub kept: Option<u64>,
    /// The changes. Extents refer to the volumes of the drive that sent the record.
    pub changes: Vec<Change>,
}

impl ReplicatedRecord {
    /// The sequence number of an encoded record, without verifying it. `None` if the input is too
    /// short.
    #[must_use]
    pub fn number(bytes: &[u8]) -> Option<u64> {
        stria_wal::number_of(bytes)
    }

    /// The keys that an encoded record changes, without verifying it. `pieces` are those that
    /// [`Replicator::sequenced`] has received, or the whole record in one piece.
    pub fn keys(pieces: &[Bytes]) -> impl Iterator<Item = &[u8]> {
        stria_wal::keys_of(pieces)
    }

    /// Whether a change has a body in extents.
    #[must_use]
    pub fn references_extents(&self) -> bool {
        self.changes.iter().any(|change| matches!(change, Change::Put { body: NewBody::Extents(_), .. }))
    }

    /// Decodes a record; `None` when it fails verification, or moves rows. Inline bodies share the
    /// memory of `bytes`.
    #[must_use]
    pub fn decode(bytes: &Bytes) -> Option<Self> {
        let record = records(bytes).next()?.ok()?;
        let kept = match record.kind {
            RecordKind::Changes | RecordKind::Replicated => None,
            RecordKind::Epoch => Some(record.kept),
            RecordKind::Relocated | RecordKind::Discard => return None,
        };
        let changes = record.changes().map(|change| change_of(bytes, &change)).collect::<Option<_>>()?;
        Some(Self { pg_seq: record.pg_seq, hlc: record.hlc, kept, changes })
    }
}

fn change_of(record: &Bytes, change: &stria_wal::Change<'_>) -> Option<Change> {
    let key = change.key.into();
    if change.delete {
        return Some(Change::Delete { key });
    }
    let body = match change.body_kind {
        BodyKind::None => NewBody::None,
        BodyKind::Inline => {
            let (header, body) = InlineHeader::split(change.body)?;
            // Verify here, because the checksum is recomputed when the change is written. A body
            // corrupted in transit would otherwise get a valid checksum.
            if InlineHeader::new(header.id, body) != header {
                return None;
            }
            NewBody::Inline { id: header.id, bytes: record.slice_ref(body) }
        }
        BodyKind::Extents => NewBody::Extents(Box::new(ExtentBody::decode(change.body)?)),
        BodyKind::Coded => NewBody::Coded { body: Box::new(CodedBody::decode(change.body)?), sealed: None },
    };
    Some(Change::Put { key, meta: change.meta.into(), body })
}

impl<E: Env> Store<E> {
    /// Enables replication. The store becomes a replica in all its PGs, and records commit only as
    /// `replicator` calls [`Store::advance`]. Call this once, before [`Store::start`].
    ///
    /// # Panics
    /// If replication is already enabled.
    pub fn enable_replication(&self, replicator: Rc<dyn Replicator>) {
        assert!(self.0.replicator.set(replicator).is_ok(), "replication is already enabled");
        self.0.log.borrow_mut().enable_outlines();
        for pg in self.object_pgs() {
            let mut pg = self.pg(pg).borrow_mut();
            (pg.is_replica, pg.may_commit) = (true, pg.seq);
        }
    }

    /// Makes this drive the primary or a replica of a PG. On a replica, [`Store::commit`] fails
    /// with [`StoreError::RolledBack`].
    pub fn set_primary(&self, pg: PgId, is_primary: bool) {
        self.pg(pg).borrow_mut().is_replica = !is_primary;
    }

    /// The PGs of this shard for which this drive is the primary. On a standalone server, that is
    /// all of them.
    pub fn primary_pgs(&self) -> impl Iterator<Item = PgId> + '_ {
        self.object_pgs().filter(|pg| !self.pg(*pg).borrow().is_replica)
    }

    /// The last sequence number of a PG, whether or not it is committed.
    #[must_use]
    pub fn last_record(&self, pg: PgId) -> u64 {
        self.pg(pg).borrow().seq
    }

    /// The commit limit of a PG, as set by [`Store::advance`]. No record up to it can be rolled
    /// back on this drive.
    #[must_use]
    pub fn commit_limit(&self, pg: PgId) -> u64 {
        self.pg(pg).borrow().may_commit
    }

    /// The PGs that may have lost acknowledged writes to corruption.
    pub fn corrupt_pgs(&self) -> impl Iterator<Item = PgId> + '_ {
        self.pgs().filter(|pg| self.pg(*pg).borrow().state == PgState::NeedsRepair)
    }

    /// Whether this or an earlier start discarded a log tail that may have had acknowledged records
    /// of this shard's PGs. Stays true across restarts until [`Store::confirm_tail`].
    #[must_use]
    pub fn has_discarded_tail(&self) -> bool {
        self.0.own_volumes.iter().any(|volume| volume.info().discarded_tail != Writers::None)
    }

    /// The number of flushed frames in the logs of this shard's volumes. It decreases only if a
    /// drive loses flushed writes.
    #[must_use]
    pub fn durable_frames(&self) -> u64 {
        self.0.log.borrow().flushed_seq + self.0.inactive_frames
    }

    /// Whether the drive is known to have lost flushed records. Stays true across restarts until
    /// [`Store::confirm_tail`].
    #[must_use]
    pub fn is_rolled_back(&self) -> bool {
        self.0.own_volumes.iter().any(|volume| volume.info().is_rolled_back)
    }

    /// Durably records that the drive has lost flushed records, so that any PG of this shard may
    /// lack its last ones. [`Store::has_discarded_tail`] is then true as well.
    ///
    /// # Errors
    /// Device errors; the log has failed then.
    pub async fn mark_rolled_back(&self) -> Result<(), StoreError> {
        self.check_present()?;
        let _turn = self.0.checkpoints.lock_checkpoints().await;
        let volume = &self.0.own_volumes[0];
        let discarded_tail = volume.info().discarded_tail.joined_by(self.0.config.shards);
        volume
            .write_superblock(VolumeInfo { discarded_tail, is_rolled_back: true, ..volume.info() })
            .await
            .inspect_err(|_| self.fail_log())
    }

    /// Durably records that no PG of this shard is missing any record of a discarded tail.
    ///
    /// # Errors
    /// `Failed`, or device errors; the log has failed then.
    pub async fn confirm_tail(&self) -> Result<(), StoreError> {
        self.flush().await?;
        let _turn = self.0.checkpoints.lock_checkpoints().await;
        self.check_running()?;
        for volume in self.0.own_volumes.iter().filter(|volume| volume.info().discarded_tail != Writers::None)
        {
            let confirmed =
                VolumeInfo { discarded_tail: Writers::None, is_rolled_back: false, ..volume.info() };
            volume.write_superblock(confirmed).await.inspect_err(|_| self.fail_log())?;
        }
        Ok(())
    }

    /// Whether a PG is incomplete: it lacks rows that other drives have.
    #[must_use]
    pub fn is_incomplete(&self, pg: PgId) -> bool {
        self.pg(pg).borrow().incomplete_since.is_some()
    }

    /// The last sequence number of a PG that this drive may have acknowledged to other drives. Rows
    /// backfilled since may have higher numbers.
    #[must_use]
    pub fn acknowledged(&self, pg: PgId) -> u64 {
        let pg = self.pg(pg).borrow();
        pg.incomplete_since.unwrap_or(pg.seq)
    }

    /// Appends the next record from the PG's primary. Its rows become visible once
    /// [`Store::advance`] covers it.
    ///
    /// # Errors
    /// `Full` or `Failed`, in which case nothing is written, and the errors of [`Store::resolve`].
    ///
    /// # Panics
    /// If the PG already has a later record.
    pub async fn append_replicated(&self, pg: PgId, record: ReplicatedRecord) -> Result<(), StoreError> {
        if let Some(kept) = record.kept {
            self.check_mark()?;
            return self.begin_epoch(pg, kept, record.pg_seq).await;
        }
        self.check_replica()?;
        self.check_replicated_space(&record.changes)?;
        let keys: Vec<&[u8]> = record.changes.iter().map(Change::key).collect();
        let _held = self.resolve(pg, &keys).await?;
        self.0.hlc.borrow_mut().observe(record.hlc);
        assert!(record.pg_seq > self.last_record(pg), "records must arrive in sequence order");
        self.sequence(pg, (record.pg_seq, record.hlc), Origin::Replicated, record.changes).map(drop)
    }

    /// Rejects changes from recovery if they would use the space reserved for deletions and
    /// compaction. Live replication may use half of that reserve, because the primary then learns
    /// that this replica is short of space and stops accepting writes.
    fn check_recovery_space<'a>(&self, changes: impl Iterator<Item = &'a Change>) -> Result<(), StoreError> {
        let adds =
            |it: &&Change| matches!(it, Change::Put { key, .. } if !key.starts_with(&RETIRED_KEY_PREFIX));
        let mut added = changes.filter(adds).peekable();
        if added.peek().is_none() || self.log_accepts(added) { Ok(()) } else { Err(self.full()) }
    }

    /// Rejects a record that this replica has missed, if it would use the space reserved for
    /// deletions and compaction.
    ///
    /// # Errors
    /// `Full`.
    pub fn check_space_for_missed_record(&self, changes: &[Change]) -> Result<(), StoreError> {
        if is_reaping(changes) { Ok(()) } else { self.check_recovery_space(changes.iter()) }
    }

    pub(crate) fn check_replica(&self) -> Result<(), StoreError> {
        self.check_started()?;
        self.check_log_open()?;
        if self.log_accepts_deletions() { Ok(()) } else { Err(self.full()) }
    }

    /// Rejects a backfill mark if the log has no space even for that. A mark may use the space
    /// reserved for compaction, because the uncommitted records that it discards would block
    /// compaction.
    fn check_mark(&self) -> Result<(), StoreError> {
        self.check_started()?;
        let least_bytes = self.0.own_volumes[0].geometry.segment_bytes() / 16;
        self.check_log_open()?;
        if self.log_free_bytes() >= least_bytes { Ok(()) } else { Err(self.full()) }
    }

    /// Logs the start or the end of a backfill. With `reached` set to `None`, the PG becomes
    /// incomplete; this must precede the first backfilled row. Otherwise the PG is complete up to
    /// sequence number `reached` and continues from there. Uncommitted records are discarded, also
    /// across restarts.
    ///
    /// # Errors
    /// `Full`, `Failed` or `Stopping`.
    pub async fn set_incomplete(&self, pg: PgId, reached: Option<u64>) -> Result<(), StoreError> {
        self.check_mark()?;
        if reached.is_none() && self.is_incomplete(pg) {
            return Ok(());
        }
        self.drain_log().await?;
        let (committed, incomplete_since, released_extents, before) = {
            let mut state = self.pg(pg).borrow_mut();
            let committed = state.watermark.committed();
            let released_extents = state.discard_above(committed);
            self.0.rollback_count.set(self.0.rollback_count.get() + 1);
            let last = state.seq;
            let incomplete_since = *state.incomplete_since.get_or_insert(last);
            // A checkpoint that starts now records the same state as the mark.
            let watermark = Watermark::at(reached.unwrap_or(committed).max(committed));
            let before = std::mem::replace(&mut state.watermark, watermark);
            (committed, incomplete_since, released_extents, before)
        };
        let incomplete_since = reached.is_none().then_some(incomplete_since);
        let marked = self.mark(pg, reached.unwrap_or(committed), incomplete_since);
        if let Some(reached) = reached {
            let mut state = self.pg(pg).borrow_mut();
            (state.incomplete_since, state.seq, state.may_commit) = (None, reached, reached);
        }
        let marked = marked.wait().await;
        // This drive does not know whether other drives kept these records. A waiter frees its body
        // when it is failed, so fail it only now: until the mark is written, a restart would
        // recover the record.
        before.fail();
        marked?;
        for (body, extents) in released_extents {
            self.release(self.0.pins.drop_body(body, extents));
        }
        Ok(())
    }

    /// Appends a backfill mark to the log: the sequence number that the PG has reached and, if it
    /// is incomplete, the last one that it acknowledged.
    pub(crate) fn mark(&self, pg: PgId, reached: u64, incomplete_since: Option<u64>) -> Rc<FrameCompletion> {
        let builder = RecordBuilder::mark(pg, reached, incomplete_since);
        let bytes = builder.bytes() as u64;
        let record = PendingRecord::moved(pg, Vec::new());
        let completion = self.0.log.borrow_mut().append(record, builder.finish(), bytes);
        self.0.log_work.notify_all();
        completion
    }

    /// Overwrites rows of an incomplete PG with rows from a drive that had reached sequence number
    /// `reached`. Each change carries its row's timestamp on that drive. Returns once the rows are
    /// durable.
    ///
    /// # Errors
    /// `Full` or `Failed`, and the errors of [`Store::resolve`].
    ///
    /// # Panics
    /// If the PG is not incomplete.
    pub async fn backfill_rows(
        &self,
        pg: PgId,
        reached: u64,
        rows: Vec<(Change, Hlc)>,
    ) -> Result<(), StoreError> {
        self.check_replica()?;
        self.check_recovery_space(rows.iter().map(|(change, _)| change))?;
        assert!(self.is_incomplete(pg), "a PG must be marked incomplete before it is backfilled");
        if rows.is_empty() {
            // A record without changes would be read as a mark that declares the PG complete.
            return Ok(());
        }
        {
            // Any later backfill source must have reached at least this sequence number.
            let mut state = self.pg(pg).borrow_mut();
            state.seq = state.seq.max(reached);
        }
        let keys: Vec<&[u8]> = rows.iter().map(|(change, _)| change.key()).collect();
        let _held = self.resolve(pg, &keys).await?;
        let mut builder = RecordBuilder::new(RecordKind::Relocated, pg, 0, Hlc(0));
        let copied = rows.into_iter().map(|(change, hlc)| {
            self.0.hlc.borrow_mut().observe(hlc);
            self.encode_change(&mut builder, change, reached, hlc)
        });
        let copied: Vec<PendingChange> = copied.collect();
        let pending = copied.iter().map(|change| (change.key.clone(), change.row.clone())).collect();
        let record = PendingRecord { origin: Origin::Backfilled, ..PendingRecord::moved(pg, copied) };
        let bytes = builder.bytes() as u64;
        let completion = self.0.log.borrow_mut().append(record, builder.finish(), bytes);
        // Register the rows as pending. Otherwise compaction could rewrite the replaced rows after
        // them in the log.
        self.pg(pg).borrow_mut().add_pending(reached, pending, &completion);
        self.0.log_work.notify_all();
        completion.wait().await.map(drop)
    }
}
