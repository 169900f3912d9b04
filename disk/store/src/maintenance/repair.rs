//! The store's part in repairing a replica from its peers. The replication layer fetches the data.
//!
//! A corrupt body is replaced like one that defragmentation moves: with a local record that keeps
//! the row's sequence number, and only if the row is unchanged. A PG that needs repair is
//! backfilled, and then declared repaired.
//!
//! Invariant: a repair changes where a body is stored, but neither its id, its length nor its kind.
//! Runs on the PG's owner shard.

use std::{ops::ControlFlow, sync::Arc};

use stria_base::{MIB, PgId};
use stria_env::Env;
use stria_wal::InlineHeader;

use crate::{
    error::StoreError,
    index::{packed::RowView, pg::PgState},
    log::{frames::Origin, usage::LogSegment},
    maintenance::compaction_salvage::change_of,
    row::{BodyRef, Change, NewBody, Row, pieces},
    space::{body::read_extents, volume::Volume},
    store::{
        Store,
        scrub_state::{Corruption, CorruptionKind},
    },
};

/// At most this many rows wait for a check of their bodies. The next scrub finds further ones.
const BODY_CHECKS_MAX: usize = 10_000;
/// A record that deletes this many fragments fits into one WAL frame.
const DELETIONS_PER_RECORD: usize = 1_000;

impl<E: Env> Store<E> {
    /// Queues the body of a row for verification, after a read of it has failed. A cluster also
    /// repairs it.
    pub fn request_body_check(&self, pg: PgId, key: &[u8]) {
        let mut checks = self.0.scrub.body_checks.borrow_mut();
        if checks.len() < BODY_CHECKS_MAX {
            checks.insert((pg, key.into()));
            self.0.scrub.body_check_requested.notify_all();
        }
    }

    /// Waits until a row is queued by [`Store::request_body_check`] or by a scrub, and takes it.
    pub async fn next_body_check(&self) -> (PgId, Box<[u8]>) {
        loop {
            let requested = self.0.scrub.body_check_requested.notified();
            if let Some(next) = self.0.scrub.body_checks.borrow_mut().pop_first() {
                return next;
            }
            requested.await;
        }
    }

    /// Verifies the queued bodies of a standalone server, which has no task that repairs them.
    ///
    /// # Errors
    /// The errors of [`Store::resolve`].
    pub async fn check_queued_bodies(&self) -> Result<(), StoreError> {
        for (pg, key) in self.0.scrub.body_checks.take() {
            self.check_running()?;
            if !self.0.scrub.known.borrow().iter().any(|known| is_body_of(&known.corruption, pg, &key)) {
                self.find_corrupt_body(pg, &key).await?;
            }
        }
        Ok(())
    }

    /// Whether a read has met a corrupt run since the last call, and no such run is known.
    #[must_use]
    pub fn take_run_check(&self) -> bool {
        let is_open_run = |it: &Corruption| it.kind == CorruptionKind::Run && !it.is_repaired;
        self.0.scrub.has_read_corrupt_run.take()
            && !self.0.scrub.known.borrow().iter().any(|known| is_open_run(&known.corruption))
    }

    /// Reads the body of a row. If it is corrupt, records that and returns its location.
    ///
    /// # Errors
    /// The errors of [`Store::resolve`].
    pub async fn find_corrupt_body(&self, pg: PgId, key: &[u8]) -> Result<Option<BodyRef>, StoreError> {
        let corrupt = self.check_body(pg, key).await?;
        if corrupt.is_none() {
            // The row may have been overwritten or deleted since an earlier finding.
            let is_outdated = |it: &Corruption| is_body_of(it, pg, key) && !it.is_repaired;
            self.0.scrub.known.borrow_mut().retain(|known| !is_outdated(&known.corruption));
        }
        Ok(corrupt)
    }

    async fn check_body(&self, pg: PgId, key: &[u8]) -> Result<Option<BodyRef>, StoreError> {
        let _held = self.resolve(pg, &[key]).await?;
        let current = || self.row(pg, key, |row| row.map(|row| row.body()));
        let Some(body) = current() else { return Ok(None) };
        let (volume, offset) = match &body {
            BodyRef::Inline(inline) => match self.retry_on_no_buffer(|| self.read_inline(inline)).await {
                Ok(_) => return Ok(None),
                Err(_) => (inline.volume, inline.offset),
            },
            BodyRef::Extents(extents) => {
                let mut at = 0;
                while at < extents.bytes {
                    match self.retry_on_no_buffer(|| read_extents(&self.0.volumes, extents, at, MIB)).await {
                        Ok(read) => at += read.len() as u64,
                        Err(_) => break,
                    }
                }
                match pieces(&extents.extents, at, 1, 1).next().filter(|_| at < extents.bytes) {
                    Some((volume, offset, _)) => (volume, offset),
                    None => return Ok(None),
                }
            }
            _ => return Ok(None),
        };
        // The space of a body that was moved or replaced during the read may have been reused.
        if current().as_ref() != Some(&body) {
            return Ok(None);
        }
        let corruption = self.corruption_at(CorruptionKind::Body, volume, offset);
        self.record_corruption(Corruption { pg: Some(pg), key: key.into(), ..corruption });
        self.0.scrub.body_checks.borrow_mut().remove(&(pg, key.into()));
        Ok(Some(body))
    }

    /// Replaces the body `corrupt` of a row with the copy `intact`, whose extents must be durable.
    /// Returns false if that is not possible now, for example because the row is being changed.
    /// The store takes over the extents of `intact` in every case.
    ///
    /// # Errors
    /// `Failed`, and the errors of [`Store::resolve`].
    pub async fn replace_body(
        &self,
        pg: PgId,
        key: &[u8],
        corrupt: &BodyRef,
        intact: NewBody,
    ) -> Result<bool, StoreError> {
        let held = self.resolve(pg, &[key]).await;
        let replaced = held.as_ref().ok().and_then(|_| self.row_with_intact_body(pg, key, corrupt, &intact));
        let Some((row, body)) = replaced else {
            if let NewBody::Extents(unused) = intact {
                self.release(unused.extents);
            }
            return held.map(|_| false);
        };
        let completion = self.append_relocated(pg, &[change_of(key, &row, &body)]);
        // The next operation on the row waits for the record, and then sees the new location.
        self.pg(pg).borrow_mut().add_pending(row.seq, vec![(key.into(), Some(row))], &completion);
        self.0.log_work.notify_all();
        completion.wait().await?;
        self.mark_body_repaired(pg, key);
        Ok(true)
    }

    /// Returns the row of `key` with the body `intact`, and that body as a log record holds it.
    fn row_with_intact_body(
        &self,
        pg: PgId,
        key: &[u8],
        corrupt: &BodyRef,
        intact: &NewBody,
    ) -> Option<(Row, Vec<u8>)> {
        let state = self.pg(pg).borrow();
        // After a change in the number of shards, another shard's log may have a record with the
        // same sequence number, and replay could prefer it.
        let is_writable = self.rows_are_local() && !self.is_failed() && !self.is_stopping();
        if !is_writable || !self.log_accepts_rows() || state.pending.contains_key(key) {
            return None;
        }
        let mut row = state.visible(key).filter(|row| row.body() == *corrupt)?.to_row();
        match (corrupt, intact) {
            (BodyRef::Inline(old), NewBody::Inline { bytes, .. }) => {
                let header = InlineHeader::new(old.id, bytes);
                let is_same = header.crc == old.crc && bytes.len() == old.bytes as usize;
                is_same.then(|| (row, [&header.encode()[..], bytes].concat()))
            }
            (BodyRef::Extents(old), NewBody::Extents(new))
                if (old.id, old.bytes) == (new.id, new.bytes) && self.0.pins.may_move(old.id) =>
            {
                row.body = BodyRef::Extents(Arc::new((**new).clone()));
                Some((row, new.encode()))
            }
            _ => None,
        }
    }

    fn mark_body_repaired(&self, pg: PgId, key: &[u8]) {
        let mut known = self.0.scrub.known.borrow_mut();
        for corruption in known.iter_mut().map(|known| &mut known.corruption) {
            corruption.is_repaired |= is_body_of(corruption, pg, key);
        }
        self.0.scrub.update(|stats| stats.repaired[CorruptionKind::Body as usize] += 1);
    }

    /// Whether a backfill must copy this row although its source has the same version. That is so
    /// in a PG that needs repair if the row's extents may belong to something else. Only the shard
    /// that owns a volume knows its contested space, so extents on other volumes always count.
    #[must_use]
    pub fn has_contested_body(&self, pg: PgId, row: &RowView<'_>) -> bool {
        if !row.has_extents() || self.pg_state(pg) != PgState::NeedsRepair {
            return false;
        }
        let BodyRef::Extents(body) = row.body() else { return false };
        body.extents.iter().any(|extent| {
            let volume = self.0.own_volumes.iter().find(|volume| volume.id == extent.volume);
            volume.is_none_or(|volume| volume.contested.borrow().overlaps(extent))
        })
    }

    /// Declares a PG that needed repair intact, because it was backfilled or has no rows left. The
    /// next checkpoint makes this permanent; a restart before that repeats the repair.
    pub fn finish_repair(&self, pg: PgId) {
        {
            let mut state = self.pg(pg).borrow_mut();
            if std::mem::replace(&mut state.state, PgState::Active) == PgState::Active {
                return;
            }
            if std::mem::take(&mut state.keeps_runs) {
                state.changed = None;
            }
        }
        self.0.checkpoints.wanted.set(true);
        if self.corrupt_pgs().next().is_none() {
            self.0.own_volumes.iter().for_each(|volume| volume.has_suspects.set(false));
            // A lost record may have moved a body, whose row then still names the old location.
            self.expedite_scrub(true);
        }
    }

    /// Makes the local PGs that need repair writable again. They have no replicas, so the fragments
    /// whose space is contested are deleted, and are then rebuilt like any that the log has lost.
    /// Returns the number of those fragments.
    ///
    /// # Errors
    /// `Full` or `Failed`, and the errors of [`Store::resolve`]. The call may be repeated.
    pub async fn repair_local_pgs(&self) -> Result<usize, StoreError> {
        self.check_present()?;
        let own = (0..).map(PgId).zip(&self.0.pgs).filter(|(id, pg)| self.is_local_pg(*id) && pg.is_some());
        let mut deleted = 0;
        for pg in own.map(|(id, _)| id).filter(|pg| self.pg_state(*pg) == PgState::NeedsRepair) {
            let mut contested: Vec<Box<[u8]>> = Vec::new();
            let collect = |key: &[u8], row: RowView<'_>| {
                contested.extend(self.has_contested_body(pg, &row).then(|| key.into()));
                ControlFlow::Continue(())
            };
            self.scan_in_slices(pg, &[], collect).await?;
            for keys in contested.chunks(DELETIONS_PER_RECORD) {
                let _held = self.resolve(pg, keys).await?;
                self.check_replica()?;
                let deletions = keys.iter().map(|key| Change::Delete { key: key.clone() }).collect();
                let position = (self.last_record(pg) + 1, self.next_hlc());
                self.sequence(pg, position, Origin::New, deletions)?.wait().await?;
            }
            deleted += contested.len();
            self.finish_repair(pg);
        }
        Ok(deleted)
    }

    /// Whether compaction should free this log segment because a scrub has found a corrupt frame in
    /// it. Only a cluster does that; on a standalone server the frame is evidence for `fsck`.
    pub(crate) fn is_due_for_salvage(&self, volume: &Volume<E>, segment: &LogSegment) -> bool {
        let known = self.0.scrub.known.borrow();
        self.0.replicator.get().is_some()
            && known.iter().any(|known| is_open_in(&known.corruption, volume, segment))
            && !volume.is_low()
            && self.corrupt_pgs().next().is_none()
    }

    /// Records that the corrupt frames of a log segment are gone, because the segment was freed.
    pub(crate) fn mark_segment_repaired(&self, volume: &Volume<E>, segment: &LogSegment) {
        for known in self.0.scrub.known.borrow_mut().iter_mut() {
            known.corruption.is_repaired |= is_open_in(&known.corruption, volume, segment);
        }
    }
}

fn is_body_of(corruption: &Corruption, pg: PgId, key: &[u8]) -> bool {
    (corruption.kind, corruption.pg, &corruption.key[..]) == (CorruptionKind::Body, Some(pg), key)
}

fn is_open_in<E: Env>(corruption: &Corruption, volume: &Volume<E>, segment: &LogSegment) -> bool {
    let range = volume.geometry.offset(segment.segment)..volume.geometry.offset(segment.segment + 1);
    (corruption.kind, corruption.volume, corruption.is_repaired) == (CorruptionKind::Log, volume.id, false)
        && range.contains(&corruption.offset)
}
