//! PGs that several nodes store: one node leads and sequences changes, the others follow its records.
//!
//! Invariant: a follower's rows change by the leader's records alone, in the order of their numbers. Where records are missing it copies
//! rows, and is partial until it has them all; that is noted in the log before the first copy. Runs on the PG's owner core.

use std::rc::Rc;

use bytes::Bytes;
use stria_base::{Hlc, PgId};
use stria_env::Env;
use stria_wal::{BodyKind, InlineHeader, RecordBuilder, RecordKind, records};

use crate::{
    error::StoreError,
    index::pg::PgState,
    log::frames::{FrameCompletion, Origin, PendingChange, PendingRecord, Watermark},
    row::{Change, ExtentBody, NewBody},
    space::superblock::{VolumeInfo, Writers},
    store::Store,
};

/// Hears of the records of PGs that several nodes store. Called on the owner core, between two steps of its store.
pub trait Replicator {
    /// A record was sequenced. `pieces` are its bytes: joined, they are what [`ReplicatedRecord::decode`] reads.
    fn sequenced(&self, pg: PgId, pg_seq: u64, pieces: &[Bytes]);
    /// These records are on stable media here, and those before them: of each the PG and the number, in the order of the log.
    fn flushed(&self, records: &[(PgId, u64)]);
}

/// A record of a PG as its leader made it.
#[derive(Clone, Debug)]
pub struct ReplicatedRecord {
    /// The number of the record.
    pub pg_seq: u64,
    /// The stamp of the record and its changes.
    pub hlc: Hlc,
    /// When the record begins an epoch: the number of the last record before it that counts.
    pub kept: Option<u64>,
    /// The changes. Bodies in extents are described by their place on the node that sent the record.
    pub changes: Vec<Change>,
}

impl ReplicatedRecord {
    /// The number of an encoded record, which is not verified; `None` when it is too short.
    #[must_use]
    pub fn number(bytes: &[u8]) -> Option<u64> {
        stria_wal::number_of(bytes)
    }

    /// Whether a change has a body in extents.
    #[must_use]
    pub fn references_extents(&self) -> bool {
        self.changes.iter().any(|change| matches!(change, Change::Put { body: NewBody::Extents(_), .. }))
    }

    /// Decodes a record; `None` when it does not verify, or moves rows. Inline bodies share the memory of `bytes`.
    #[must_use]
    pub fn decode(bytes: &Bytes) -> Option<Self> {
        let record = records(bytes).next()?.ok()?;
        let kept = match record.kind {
            RecordKind::Changes | RecordKind::Replicated => None,
            RecordKind::Epoch => Some(record.kept),
            RecordKind::Relocated => return None,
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
            // The checksum is computed anew when the change is written: a body that was changed on its way would pass for a good one.
            if InlineHeader::new(header.id, body) != header {
                return None;
            }
            NewBody::Inline { id: header.id, bytes: record.slice_ref(body) }
        }
        BodyKind::Extents => NewBody::Extents(Box::new(ExtentBody::decode(change.body)?)),
    };
    Some(Change::Put { key, meta: change.meta.into(), body })
}

impl<E: Env> Store<E> {
    /// Makes the store share its PGs with other nodes: from now on it follows in all of them, and `replicator` says by [`Store::advance`]
    /// which records count. To be called once, before [`Store::start`].
    ///
    /// # Panics
    /// When the store shares its PGs already.
    pub fn enable_replication(&self, replicator: Rc<dyn Replicator>) {
        assert!(self.0.replicator.set(replicator).is_ok(), "a store is shared once");
        for pg in self.0.pgs.iter().flatten() {
            let mut pg = pg.borrow_mut();
            (pg.is_replica, pg.may_commit) = (true, pg.seq);
        }
    }

    /// Makes this node lead in a PG, or follow: a follower refuses [`Store::commit`] as [`StoreError::RolledBack`].
    pub fn set_primary(&self, pg: PgId, is_primary: bool) {
        self.pg(pg).borrow_mut().is_replica = !is_primary;
    }

    /// The PGs of this core in which this node leads: all of them where no other node shares the store.
    pub fn primary_pgs(&self) -> impl Iterator<Item = PgId> + '_ {
        self.pgs().filter(|pg| !self.pg(*pg).borrow().is_replica)
    }

    /// The number of the last record of a PG, committed or not.
    #[must_use]
    pub fn last_record(&self, pg: PgId) -> u64 {
        self.pg(pg).borrow().seq
    }

    /// The number of the last record of a PG that counts, as [`Store::advance`] said: no record up to it can be taken back here.
    #[must_use]
    pub fn commit_limit(&self, pg: PgId) -> u64 {
        self.pg(pg).borrow().may_commit
    }

    /// The PGs that may have lost acknowledged writes to damage.
    pub fn corrupt_pgs(&self) -> impl Iterator<Item = PgId> + '_ {
        self.pgs().filter(|pg| self.pg(*pg).borrow().state == PgState::NeedsRepair)
    }

    /// Whether this or an earlier start discarded a log tail that may have had acknowledged records
    /// of this core's PGs. Stays true across restarts until [`Store::confirm_tail`].
    #[must_use]
    pub fn has_discarded_tail(&self) -> bool {
        self.0.own_volumes.iter().any(|volume| volume.info().discarded_tail != Writers::None)
    }

    /// Records durably that no PG of this core misses anything that a discarded tail had.
    ///
    /// # Errors
    /// `Failed`, or errors of the device; the log has failed then.
    pub async fn confirm_tail(&self) -> Result<(), StoreError> {
        self.flush().await?;
        let _turn = self.0.checkpoints.lock_checkpoints().await;
        self.check_running()?;
        for volume in self.0.own_volumes.iter().filter(|volume| volume.info().discarded_tail != Writers::None)
        {
            let confirmed = VolumeInfo { discarded_tail: Writers::None, ..volume.info() };
            volume.write_superblock(confirmed).await.inspect_err(|_| self.fail_log())?;
        }
        Ok(())
    }

    /// Whether a PG lacks rows that other nodes have.
    #[must_use]
    pub fn is_incomplete(&self, pg: PgId) -> bool {
        self.pg(pg).borrow().incomplete_since.is_some()
    }

    /// The number of the last record of a PG that this node may have acknowledged to others. Rows that it copied since may have higher ones.
    #[must_use]
    pub fn acknowledged(&self, pg: PgId) -> u64 {
        let pg = self.pg(pg).borrow();
        pg.incomplete_since.unwrap_or(pg.seq)
    }

    /// Writes the next record of a PG's leader. Its rows become visible when [`Store::advance`] says that it counts.
    ///
    /// # Errors
    /// `Full` or `Failed`: nothing is written. Errors of [`Store::resolve`].
    ///
    /// # Panics
    /// When a later record is there.
    pub async fn append_replicated(&self, pg: PgId, record: ReplicatedRecord) -> Result<(), StoreError> {
        if let Some(kept) = record.kept {
            self.check_mark()?;
            return self.begin_epoch(pg, kept, record.pg_seq).await;
        }
        self.check_replica()?;
        let keys: Vec<&[u8]> = record.changes.iter().map(Change::key).collect();
        let _held = self.resolve(pg, &keys).await?;
        self.0.hlc.borrow_mut().observe(record.hlc);
        assert!(record.pg_seq > self.last_record(pg), "records come in the order of their numbers");
        self.sequence(pg, (record.pg_seq, record.hlc), Origin::Replicated, record.changes).map(drop)
    }

    /// Refuses changes that other nodes have made without this one, when they would take the room that is kept for deletions and cleaning. Those that
    /// wait for this node may use it: their primary hears that it is short, and takes no more.
    ///
    /// # Errors
    /// `Full`.
    pub fn check_recovery_space<'a>(
        &self,
        mut changes: impl Iterator<Item = &'a Change>,
    ) -> Result<(), StoreError> {
        let adds = changes.any(|change| matches!(change, Change::Put { .. }));
        if adds && !self.log_accepts_rows() { Err(self.full()) } else { Ok(()) }
    }

    fn check_replica(&self) -> Result<(), StoreError> {
        self.check_started()?;
        match self.is_failed() || self.is_stopping() {
            true => Err(StoreError::Failed),
            false if self.log_accepts_deletions() => Ok(()),
            false => Err(self.full()),
        }
    }

    /// Refuses a mark when the log has no room even for that. It may use the room that is kept for cleaning: what a PG gives up with it keeps the log
    /// from being cleaned.
    fn check_mark(&self) -> Result<(), StoreError> {
        self.check_started()?;
        let least_bytes = self.0.own_volumes[0].geometry.segment_bytes() / 16;
        match self.is_failed() || self.is_stopping() {
            true => Err(StoreError::Failed),
            false if self.log_free_bytes() >= least_bytes => Ok(()),
            false => Err(self.full()),
        }
    }

    /// Notes that a PG lacks rows, before the first of them is copied from another node (`reached` is `None`); or that it has all rows up
    /// to the record with the number `reached`, and goes on behind that. Records that were not committed are forgotten, also by the next start.
    ///
    /// # Errors
    /// `Full` or `Failed`.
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
            // A checkpoint that begins now says what the mark says.
            let watermark = Watermark::at(reached.unwrap_or(committed).max(committed));
            let before = std::mem::replace(&mut state.watermark, watermark);
            (committed, incomplete_since, released_extents, before)
        };
        let incomplete_since = Some(incomplete_since).filter(|_| reached.is_none());
        let with_scrub_progress = self.mark(pg, reached.unwrap_or(committed), incomplete_since);
        if let Some(reached) = reached {
            let mut state = self.pg(pg).borrow_mut();
            (state.incomplete_since, state.seq, state.may_commit) = (None, reached, reached);
        }
        let with_scrub_progress = with_scrub_progress.wait().await;
        // Whether other nodes kept these records is unknown here. Who waits for one frees its body when he hears that, and until the mark is written a
        // restart would find the record.
        before.fail();
        with_scrub_progress?;
        for (body, extents) in released_extents {
            self.release(self.0.pins.drop_body(body, extents));
        }
        Ok(())
    }

    /// Appends a mark to the log: how far a PG has come, and what it had acknowledged if it is partial.
    pub(crate) fn mark(&self, pg: PgId, reached: u64, incomplete_since: Option<u64>) -> Rc<FrameCompletion> {
        let builder = RecordBuilder::mark(pg, reached, incomplete_since);
        let bytes = builder.bytes() as u64;
        let record = PendingRecord::moved(pg, Vec::new());
        let completion = self.0.log.borrow_mut().append(record, builder.finish(), bytes);
        self.0.log_work.notify_all();
        completion
    }

    /// Replaces rows of a partial PG by those of another node, which had come to the record with the number `reached`; each change has
    /// the stamp of its row there. Returns when they are on stable media.
    ///
    /// # Errors
    /// `Full` or `Failed`; errors of [`Store::resolve`].
    ///
    /// # Panics
    /// When the PG is not partial.
    pub async fn backfill_rows(
        &self,
        pg: PgId,
        reached: u64,
        rows: Vec<(Change, Hlc)>,
    ) -> Result<(), StoreError> {
        self.check_replica()?;
        self.check_recovery_space(rows.iter().map(|(change, _)| change))?;
        assert!(self.is_incomplete(pg), "a PG says that it is partial before rows are copied");
        if rows.is_empty() {
            // A record without changes is a mark, and would say that nothing is missing.
            return Ok(());
        }
        {
            // Another node that rows are copied from later has to have come as far.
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
        // Cleaning would write the rows again that these replace, behind them.
        self.pg(pg).borrow_mut().add_pending(reached, pending, &completion);
        self.0.log_work.notify_all();
        completion.wait().await.map(drop)
    }
}
