//! Commits and rollbacks. When a record commits, its rows become visible and its client is
//! acknowledged.
//!
//! On a standalone server, a record commits as soon as it is durable. In a cluster it also waits
//! for the replication layer to advance the commit limit, and a new epoch can roll back records
//! above that limit.
//!
//! Invariant: the records of a PG commit in sequence order, and only once they are as durable as
//! the sync policy promises. Owned by one shard.

use std::collections::BTreeSet;

use stria_base::PgId;
use stria_env::Env;
use stria_wal::{FRAME_HEADER_BYTES, RECORD_HEADER_BYTES, RecordBuilder, next_epoch};

use crate::{
    error::StoreError,
    index::{
        memory::MetaIndex, packed::RowView, pg::Pg, pg_cell::PgCell, recovered::replay_memory,
        row_summary::summarize,
    },
    log::frames::{Origin, PendingChange, PendingRecord, WrittenRecord},
    row::{BodyRef, Extent, ExtentBody, Row},
    store::{Store, log_writer::WrittenFrame},
};

impl<E: Env> Store<E> {
    /// Records the log locations of a written frame's rows, and makes them visible unless their
    /// PG's commit limit is below them.
    pub(crate) fn publish(&self, records: Vec<PendingRecord>, written_frame: WrittenFrame) {
        let WrittenFrame { seq: frame, segment, payload_at, begin } = written_frame;
        let (frame_at, mut is_committed) = (payload_at - FRAME_HEADER_BYTES as u64, true);
        let mut shared = Vec::new();
        for PendingRecord { pg: id, pg_seq, mut changes, origin, at } in records {
            for change in &mut changes {
                let memory = replay_memory(&change.key, change.row.as_ref());
                self.0.checkpoints.replay_memory.update(|sum| sum + memory);
                let Some(row) = &mut change.row else { continue };
                row.location.segment = segment;
                if let BodyRef::Inline(inline) = &mut row.body {
                    inline.offset += payload_at + at;
                }
            }
            let mut pg = self.pg(id).borrow_mut();
            let record = WrittenRecord { pg_seq, origin, changes, segment, frame_at, frame };
            if !origin.has_number() {
                self.publish_record(id, &mut pg, record, origin);
                continue;
            }
            shared.extend((!self.is_local_pg(id)).then_some((id, pg_seq)));
            pg.written.push_back(record);
            self.publish_written(id, &mut pg);
            is_committed &= pg.written.is_empty();
        }
        if !is_committed {
            self.0.log.borrow_mut().uncommitted.push_back((frame, begin));
        }
        if let Some(replicator) = self.0.replicator.get() {
            replicator.flushed(&shared);
        }
        self.free_dropped();
        self.trim();
    }

    /// Raises the commit limit of a PG to `upto`. Records up to it commit as soon as they are
    /// durable on this drive: their rows become visible and their clients are acknowledged. With
    /// `u64::MAX`, local durability alone commits a record.
    pub fn advance(&self, pg: PgId, upto: u64) {
        {
            let mut state = self.pg(pg).borrow_mut();
            state.may_commit = state.may_commit.max(upto);
            self.publish_written(pg, &mut state);
        }
        self.free_dropped();
        self.trim();
    }

    /// Keeps new records of a PG from committing until [`Store::advance`] raises the commit limit.
    /// Returns that limit.
    pub fn defer_commits(&self, pg: PgId) -> u64 {
        let mut pg = self.pg(pg).borrow_mut();
        pg.may_commit = pg.may_commit.min(pg.seq);
        pg.may_commit
    }

    /// Rolls back all records of a PG above sequence number `kept`, and starts a new epoch. Their
    /// waiters get [`StoreError::RolledBack`] once the rollback is durable. The PG accepts no
    /// changes meanwhile.
    ///
    /// # Errors
    /// `Full` if the log has no space for the epoch record, in which case nothing is rolled back.
    /// After `Failed`, the next recovery decides the outcome.
    ///
    /// # Panics
    /// If a record above `kept` may have been committed.
    pub async fn roll_back(&self, pg: PgId, kept: u64) -> Result<(), StoreError> {
        if !self.log_accepts_rows() {
            return Err(self.full());
        }
        let begin = self.next_epoch(pg);
        self.begin_epoch(pg, kept, begin).await
    }

    /// The sequence number at which the next epoch of a PG can start. It changes as soon as that
    /// epoch has started.
    #[must_use]
    pub fn next_epoch(&self, pg: PgId) -> u64 {
        next_epoch(self.last_record(pg))
    }

    /// Like [`Store::roll_back`], but starts the new epoch at the given sequence number `begin`.
    ///
    /// # Errors
    /// After `Failed`, the next recovery decides the outcome.
    ///
    /// # Panics
    /// If a record above `kept` may have been committed, or `begin` is not above the PG's last
    /// record.
    pub async fn begin_epoch(&self, pg: PgId, kept: u64, begin: u64) -> Result<(), StoreError> {
        {
            let mut state = self.pg(pg).borrow_mut();
            assert!(
                kept >= state.may_commit,
                "PG {}: {:x} may be committed, but only {kept:x} is kept",
                pg.0,
                state.may_commit
            );
            state.is_closed = true;
        }
        let ended = self.truncate_log(pg, kept, begin).await;
        let may_commit = {
            let mut state = self.pg(pg).borrow_mut();
            state.is_closed = false;
            state.may_commit
        };
        self.advance(pg, may_commit);
        ended
    }

    async fn truncate_log(&self, id: PgId, kept: u64, begin: u64) -> Result<(), StoreError> {
        // Afterwards all records of the PG are written.
        self.drain_log().await?;
        let hlc = self.next_hlc();
        let (completion, pieces, released_extents) = {
            let mut pg = self.pg(id).borrow_mut();
            assert!(begin > pg.seq, "an epoch must start after the last record");
            let released_extents = pg.discard_above(kept);
            self.0.rollback_count.set(self.0.rollback_count.get() + 1);
            pg.seq = begin;
            let builder = RecordBuilder::epoch(id, kept, begin, hlc);
            let bytes = builder.bytes() as u64;
            let (record, pieces) = (PendingRecord::new(id, begin, Vec::new()), builder.finish());
            (self.0.log.borrow_mut().append(record, pieces.clone(), bytes), pieces, released_extents)
        };
        self.0.log_work.notify_all();
        if let Some(replicator) = self.0.replicator.get() {
            replicator.sequenced(id, begin, &pieces);
        }
        completion.wait().await?;
        for (body, extents) in released_extents {
            self.release(self.0.pins.drop_body(body, extents));
        }
        self.pg(id).borrow().watermark.truncate_log(kept, begin);
        Ok(())
    }

    /// Waits until every record that was sequenced before this call is committed.
    ///
    /// # Errors
    /// `RolledBack` when some were rolled back, `Failed` with the log.
    pub(crate) async fn all_committed(&self) -> Result<(), StoreError> {
        let waits = |pg: &PgCell| {
            let pg = pg.borrow();
            // An incomplete PG has discarded its uncommitted records.
            let is_waiting = pg.incomplete_since.is_none() && pg.watermark.committed() < pg.seq;
            is_waiting.then(|| (pg.watermark.clone(), pg.seq))
        };
        let waiting: Vec<_> = self.0.pgs.iter().flatten().filter_map(waits).collect();
        for (watermark, number) in waiting {
            // If the PG has started a backfill meanwhile, its records were rolled back too.
            let reached = watermark.reach(number).await;
            reached.map_err(|error| if self.is_failed() { error } else { StoreError::RolledBack })?;
        }
        Ok(())
    }

    fn publish_written(&self, id: PgId, pg: &mut Pg) {
        // An epoch record must not commit before the waiters of earlier records know whether these
        // were rolled back.
        if pg.is_closed {
            return;
        }
        let upto = pg.may_commit;
        while pg.written.front().is_some_and(|record| record.pg_seq <= upto) {
            let Some(record) = pg.written.pop_front() else { return };
            let pg_seq = record.pg_seq;
            self.publish_record(id, pg, record, Origin::New);
            pg.watermark.advance(pg_seq);
        }
    }

    fn publish_record(&self, id: PgId, pg: &mut Pg, record: WrittenRecord, origin: Origin) {
        let WrittenRecord { changes, segment, frame_at, frame, .. } = record;
        if changes.is_empty() {
            // Compaction carries epoch records and marks as it does tombstones.
            let bytes = self.logged_bytes(RECORD_HEADER_BYTES, 0);
            self.0.log_usage.borrow_mut().add_deletion(self.0.own_volumes[0].id, segment, bytes);
        }
        let moved = moved_extents(&changes);
        for change in changes {
            if change.row.is_none() {
                let bytes = self.logged_bytes(stria_wal::change_bytes(change.key.len(), 0, 0), 0);
                self.0.log_usage.borrow_mut().add_deletion(self.0.own_volumes[0].id, segment, bytes);
            }
            if pg.pending.get(&change.key).is_some_and(|pending| pending.is(&change)) {
                pg.pending.remove(&change.key);
            }
            if origin.has_number() && self.samples_next() {
                self.sample(id, &change, segment, frame_at);
            }
            self.publish_change(id, pg, change, origin, frame, &moved);
        }
    }

    fn publish_change(
        &self,
        id: PgId,
        pg: &mut Pg,
        change: PendingChange,
        origin: Origin,
        frame: u64,
        moved: &BTreeSet<Extent>,
    ) {
        let Some(current) = pg.known(&change.key) else {
            // The row was relocated and then evicted. It is unknown whether the relocated copy is
            // current, so its old log location stays in the usage counts.
            assert!(origin == Origin::Moved, "a row with a pending change must stay in memory");
            return;
        };
        let body = |row: &RowView<'_>| row.has_extents().then(|| row.body());
        let old = current.map(|row| (row.seq, row.location, summarize(&change.key, &row), body(&row)));
        let current = old.as_ref().map(|(seq, ..)| *seq);
        // A relocated row is published only if it is still the current one.
        if origin == Origin::Moved && current != Some(change.seq) {
            return;
        }
        assert!(current.is_none_or(|seq| seq <= change.seq), "rows must become visible in sequence order");
        pg.note(&change);
        if let Some(Row { body: BodyRef::Extents(body), .. }) = &change.row {
            self.mark_referenced(id, &body.extents);
        }
        let released_extents = match &old {
            Some((.., Some(BodyRef::Extents(body)))) => released_extents(body, change.row.as_ref(), moved),
            _ => Vec::new(),
        };
        self.assert_allocated(&released_extents);
        pg.rows = pg.rows + u64::from(change.row.is_some()) - u64::from(old.is_some());
        let added = change.row.as_ref().map(|row| summarize(&change.key, &row.view()));
        let removed = old.as_ref().map(|(.., summary, _)| summary);
        let is_null = added.is_some_and(|row| row.null_versions > 0);
        // During a backfill, compaction may rewrite a stale `null` version after the new one came.
        if is_null != removed.is_some_and(|row| row.null_versions > 0) {
            pg.null_versions.update(&change.key, is_null);
        }
        for key_usage in [&mut *self.0.key_usage.borrow_mut(), &mut pg.usage] {
            // Adding first keeps a group whose only row is overwritten.
            added.iter().for_each(|row| key_usage.add(&change.key, row));
            removed.into_iter().for_each(|row| key_usage.remove(&change.key, row));
        }
        let mut log_usage = self.0.log_usage.borrow_mut();
        old.iter().for_each(|(_, location, ..)| log_usage.remove(location));
        match change.row {
            Some(row) => {
                log_usage.add(&row.location);
                drop(pg.index.put(&change.key, &row));
            }
            None => drop(pg.index.remove(&change.key)),
        }
        if let Some((.., Some(BodyRef::Extents(body)))) = old {
            // Readers also lose a body that moves to a row whose key they do not know.
            self.0.pins.retain(&body);
            if !released_extents.is_empty() {
                self.0.dropped.borrow_mut().push_back((frame, body.id, released_extents));
            }
        }
        pg.release_if_unused(&change.key);
    }

    /// Asserts that nothing has freed the `extents` of a row that was visible until now. Contested
    /// extents are exempt, because after corruption a stale row may reference any space.
    fn assert_allocated(&self, extents: &[Extent]) {
        for extent in extents {
            if let Some(volume) = self.0.own_volumes.iter().find(|volume| volume.id == extent.volume) {
                assert!(
                    volume.alloc.borrow().is_allocated(extent.offset, u64::from(extent.bytes))
                        || volume.contested.borrow().overlaps(extent),
                    "{extent:?} was freed while a visible row referenced it"
                );
            }
        }
    }

    /// Tells space checks that a row of `pg` references `extents` now. A running check leaves them
    /// out, and the checks of other shards learn which PGs they must scan.
    pub(crate) fn mark_referenced(&self, pg: PgId, extents: &[Extent]) {
        for extent in extents {
            if let Some(volume) = self.0.own_volumes.iter().find(|volume| volume.id == extent.volume) {
                volume.alloc.borrow_mut().touch(extent.offset, u64::from(extent.bytes));
            } else {
                let owner = extent.volume.owner(self.0.config.shards);
                self.0.scrub.foreign_extents.borrow_mut().entry(owner).or_default().insert(pg);
            }
        }
    }

    /// Discards pending changes that will never be durable, so that later preconditions are not
    /// evaluated against them.
    pub(crate) fn forget_pending(&self) {
        for pg in self.0.pgs.iter().flatten() {
            let mut pg = pg.borrow_mut();
            pg.pending.clear();
            pg.written.clear();
            pg.watermark.fail();
            pg.pages.held.retain(|_, held| held.holders > 0);
        }
    }
}

/// The extents that this record's rows reference. If another row of the record releases one of
/// them, it has only moved between rows and stays in use.
fn moved_extents(changes: &[PendingChange]) -> BTreeSet<Extent> {
    if changes.len() < 2 {
        return BTreeSet::new();
    }
    let bodies = changes.iter().filter_map(|change| match &change.row.as_ref()?.body {
        BodyRef::Extents(body) => Some(body.extents.iter().copied()),
        _ => None,
    });
    bodies.flatten().collect()
}

/// The extents of body `old` that its replacement row `new` no longer references.
fn released_extents(old: &ExtentBody, new: Option<&Row>, moved: &BTreeSet<Extent>) -> Vec<Extent> {
    match new.map(|row| &row.body) {
        Some(BodyRef::Extents(new)) if new.id == old.id && new.extents == old.extents => Vec::new(),
        Some(BodyRef::Extents(new)) if new.id == old.id => {
            let kept: BTreeSet<&Extent> = new.extents.iter().collect();
            old.extents.iter().filter(|extent| !kept.contains(extent)).copied().collect()
        }
        _ => old.extents.iter().filter(|extent| !moved.contains(extent)).copied().collect(),
    }
}
