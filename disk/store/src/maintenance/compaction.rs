//! Log compaction: rewrites the live rows of a segment at the end of the log, so that the segment
//! can be freed.
//!
//! Invariant: a segment is freed only when all its live rows are durable elsewhere and the replay
//! position is past it. Each of its tombstones is then either in a run or has no older record left
//! to hide, and the manifest holds the highest sequence number of each PG and the highest
//! timestamp.
//!
//! Tombstones are still rewritten while older segments exist, so that the log alone can rebuild the
//! index if all runs are lost. Tombstones of PGs that need repair are always rewritten. Rows in
//! corrupt frames are found through the index (see [`crate::maintenance::compaction_salvage`]).
//!
//! Epoch records and backfill marks hide older records too, and are carried like tombstones. They
//! all must stay in the log that has those records. After a change in the number of shards they
//! would move to another log, so segments from before that change are freed oldest first.
//!
//! Each shard rewrites its own rows. The shard that owns the volume frees the segment once all
//! shards have finished.

use std::collections::BTreeMap;

use bytes::Bytes;
use stria_base::{Hlc, PgId};
use stria_env::Env;
use stria_wal::{
    BodyKind, Change, FRAME_ALIGN, FrameHeader, InlineHeader, RECORD_HEADER_BYTES, Record, RecordBuilder,
    RecordKind, records,
};

use crate::{
    error::StoreError,
    index::pg::{Pg, PgState},
    log::{
        frames::{FRAME_OVERHEAD_BYTES, FrameCompletion, PendingChange, PendingRecord, TAIL_BYTES_MIN},
        segment_reader::{SegmentId, SegmentReader},
        usage::LogSegment,
    },
    maintenance::compaction_salvage::CorruptRange,
    row::{BodyRef, ExtentBody, LogLocation, row_of},
    store::{Store, paged::Resolved},
};

/// Compaction leaves one in this many bytes of a segment for concurrent deletions. The share can be
/// small, because deletions are rejected before the last free segment is used.
const SLACK_SHARE: u64 = 16;

/// Compaction packs rewritten rows into frames of this size. Rows that were written one at a time
/// originally took a frame each.
const BATCH_BYTES: u64 = 256 << 10;
/// Compaction packs rewritten rows into records of this size, so that they fill a segment up to its
/// end.
const RECORD_BYTES: usize = 32 << 10;
/// The maximum space that compaction leaves unused at the end of a segment, in bytes.
pub(crate) const WASTE_BYTES: u64 = TAIL_BYTES_MIN + 2 * RECORD_BYTES as u64;

/// Rows that compaction has appended to the log and that are not durable yet.
struct Batch<E: Env> {
    bytes: u64,
    /// The completion of the frame with the batch's last row, or `None` if the batch is empty.
    completion: Option<std::rc::Rc<FrameCompletion>>,
    held: Vec<Resolved<E>>,
}

impl<E: Env> Default for Batch<E> {
    fn default() -> Self {
        Self { bytes: 0, completion: None, held: Vec::new() }
    }
}

impl<E: Env> Store<E> {
    /// Rewrites this shard's live rows in `segment`, which may be on any shard's volume. On return,
    /// all of them are durable elsewhere.
    ///
    /// # Errors
    /// `Full` when the log has no space for these rows; device errors; `Failed` when the log fails;
    /// `Corrupt` when a frame of the segment cannot be read and may hold rows that a PG in need of
    /// repair lacks.
    pub async fn relocate(&self, segment: LogSegment) -> Result<(), StoreError> {
        if self.0.absent.is_some() {
            // All rows of this shard are on its missing volume: none is in `segment`.
            return Ok(());
        }
        loop {
            let rollback_count = self.0.rollback_count.get();
            self.relocate_current(segment).await?;
            // A rollback revives the rows that the discarded changes had replaced, and those may
            // still be in the segment.
            if rollback_count == self.0.rollback_count.get() {
                return Ok(());
            }
        }
    }

    async fn relocate_current(&self, segment: LogSegment) -> Result<(), StoreError> {
        let (room, segment_bytes) = (self.log_free_bytes(), self.0.own_volumes[0].geometry.segment_bytes());
        // Rows from before the store joined a cluster grow by their outlines, so rewriting them may
        // take more space than it frees.
        if room < 2 * segment_bytes
            && self.rewrite_bytes_needed(segment).await? > room.min(segment_bytes / 8 * 9)
        {
            return Err(self.full());
        }
        let disk = self.0.volumes.disk(segment.volume)?.clone();
        let mut window = self.reader_for(segment, &disk).one_read_at_a_time();
        let (mut corrupt_range, mut timer, mut batch) =
            (CorruptRange::default(), self.step_timer(), Batch::default());
        while let Some(header) = next_frame(&mut window, segment, &mut corrupt_range).await? {
            let payload = window.payload(&header);
            self.keep_order_if_foreign(payload, segment);
            // Hold the rows until their new location is published. A row paged out earlier would
            // keep the old location.
            let held = self.hold_rows(payload, segment).await?;
            // Backfill marks may have used space that was free before.
            if self.0.replicator.get().is_some() && !self.has_space_to_rewrite(payload, segment) {
                self.write_batch(&mut batch).await?;
                return Err(self.full());
            }
            if self.relocate_frame(header.seq, payload, segment, &mut batch) {
                batch.held.extend(held);
            }
            window.advance(header.frame_bytes());
            if batch.bytes >= BATCH_BYTES {
                self.write_batch(&mut batch).await?;
            }
            self.throttle_maintenance(&mut timer).await;
        }
        self.write_batch(&mut batch).await?;
        if corrupt_range.bytes > 0 {
            self.relocate_corrupt_range(segment, corrupt_range).await?;
        }
        // A replaced row is not rewritten. But the change that replaces it may not be committed
        // yet, and until then the row is still read from this segment.
        self.drain_log().await?;
        self.all_committed().await?;
        self.flush_log().await?;
        // Wait for this shard's reads of the segment, because the shard that owns the volume tracks
        // only its own reads.
        self.0.pins.log.wait_for_readers().await;
        Ok(())
    }

    /// Whether the log has space for the part of a frame's payload that has to be rewritten.
    fn has_space_to_rewrite(&self, payload: &[u8], segment: LogSegment) -> bool {
        let free_bytes = self.log_free_bytes();
        let fits = |bytes: u64| {
            let carried = bytes + 2 * FRAME_OVERHEAD_BYTES;
            let log = self.0.log.borrow();
            let fills_segment = log.segment_bytes_left() < log.waiting_bytes() + carried;
            free_bytes >= carried + if fills_segment { WASTE_BYTES } else { 0 }
        };
        // The exact size takes a lookup of every row.
        fits(self.logged_bytes(payload.len(), 0).into()) || fits(self.rewrite_bytes(payload, segment))
    }

    /// On the shard that owns `segment`: makes it wait for all older segments if a frame has
    /// records of a PG that now writes to another log.
    fn keep_order_if_foreign(&self, payload: &[u8], segment: LogSegment) {
        let Some(nth) = self.0.own_volumes.iter().position(|volume| volume.id == segment.volume) else {
            return;
        };
        let is_foreign =
            |record: Record<'_>| self.0.pgs.get(usize::from(record.pg.0)).is_none_or(Option::is_none);
        if !segment.is_oldest && (nth > 0 || records(payload).flatten().any(is_foreign)) {
            self.0.own_volumes[nth].compaction.keep_order_until(segment.generation);
        }
    }

    fn reader_for<'a>(&'a self, segment: LogSegment, disk: &'a E::Disk) -> SegmentReader<'a, E> {
        // All volumes of a store have segments of the same size.
        let geometry = self.0.own_volumes[0].geometry;
        let LogSegment { volume, segment: number, generation, .. } = segment;
        let segment_id =
            SegmentId { uuid: self.0.own_volumes[0].uuid, volume, geometry, segment: number, generation };
        SegmentReader::new(&self.0.env, disk, segment_id, u64::from(segment.end))
    }

    /// Brings those rows of a log frame into memory that belong to this shard and may have to be
    /// written again.
    async fn hold_rows(&self, payload: &[u8], segment: LogSegment) -> Result<Vec<Resolved<E>>, StoreError> {
        let mut keys: BTreeMap<PgId, Vec<&[u8]>> = BTreeMap::new();
        for record in records(payload).flatten() {
            if matches!(self.0.pgs.get(usize::from(record.pg.0)), Some(Some(_))) {
                let counting = record.changes().filter(|change| !change.delete || !segment.is_oldest);
                keys.entry(record.pg).or_default().extend(counting.map(|change| change.key));
            }
        }
        let mut held = Vec::with_capacity(keys.len());
        for (pg, keys) in keys {
            held.push(self.resolve(pg, &keys).await?);
        }
        Ok(held)
    }

    /// An upper bound on the log space needed to rewrite a segment's rows. It is computed in
    /// advance, because a log that runs out of space fails permanently.
    async fn rewrite_bytes_needed(&self, segment: LogSegment) -> Result<u64, StoreError> {
        let mut bytes = 0;
        let disk = self.0.volumes.disk(segment.volume)?.clone();
        let mut window = self.reader_for(segment, &disk);
        // Frames that fail verification are not counted here: `relocate_corrupt_range` checks that
        // the log has space for their rows.
        while let Some(header) = next_frame(&mut window, segment, &mut CorruptRange::default()).await? {
            let payload = window.payload(&header);
            let _held = self.hold_rows(payload, segment).await?;
            bytes += self.rewrite_bytes(payload, segment);
            window.advance(header.frame_bytes());
        }
        let frames = bytes / BATCH_BYTES + 2;
        let slack = self.0.own_volumes[0].geometry.segment_bytes() / SLACK_SHARE;
        Ok(bytes + frames * FRAME_OVERHEAD_BYTES + slack)
    }

    /// Bytes of a log frame's payload that have to be written again before its segment is freed.
    fn rewrite_bytes(&self, payload: &[u8], segment: LogSegment) -> u64 {
        let mut bytes = 0;
        for record in records(payload).flatten() {
            let Some(Some(pg)) = self.0.pgs.get(usize::from(record.pg.0)) else { continue };
            let pg = pg.borrow();
            let counting = record.changes().filter(|change| must_rewrite(&pg, change, segment));
            let of_record: u32 = counting.map(|it| self.logged_bytes(it.bytes, it.inline_bytes())).sum();
            let is_carried = of_record > 0 || hides_records(&record);
            bytes += if is_carried { of_record + self.logged_bytes(RECORD_HEADER_BYTES, 0) } else { 0 };
        }
        bytes.into()
    }

    /// Waits until a batch of rewritten rows is durable. Compaction writes one batch at a time, so
    /// that the log has space for other writes between two batches.
    async fn write_batch(&self, batch: &mut Batch<E>) -> Result<(), StoreError> {
        let Batch { completion, held, .. } = std::mem::take(batch);
        self.0.log_work.notify_all();
        if let Some(completion) = completion {
            completion.wait().await?;
        }
        drop(held);
        Ok(())
    }

    /// Appends the current rows and the needed tombstones of frame number `frame` to the log.
    /// Returns whether there were any.
    fn relocate_frame(&self, frame: u64, payload: &[u8], segment: LogSegment, batch: &mut Batch<E>) -> bool {
        let mut by_pg: BTreeMap<PgId, Vec<Change<'_>>> = BTreeMap::new();
        for record in records(payload).flatten() {
            let Some(Some(pg)) = self.0.pgs.get(usize::from(record.pg.0)) else { continue };
            // Replay applies such a record only to its own log.
            if hides_records(&record) && !segment.is_oldest && segment.volume == self.0.own_volumes[0].id {
                batch.completion = Some(self.carry_record(&record, frame));
                batch.bytes += RECORD_HEADER_BYTES as u64;
            }
            let pg = pg.borrow();
            by_pg
                .entry(record.pg)
                .or_default()
                .extend(record.changes().filter(|change| must_rewrite(&pg, change, segment)));
        }
        by_pg.retain(|_, changes| !changes.is_empty());
        for (pg, changes) in &by_pg {
            batch.bytes += changes.iter().map(|change| change.bytes as u64).sum::<u64>();
            let mut left = &changes[..];
            while !left.is_empty() {
                let mut bytes = 0;
                let is_small = |change: &&Change<'_>| {
                    bytes += change.bytes;
                    bytes <= RECORD_BYTES
                };
                let count = left.iter().take_while(is_small).count().max(1);
                let (record, rest) = left.split_at(count);
                batch.completion = Some(self.append_relocated(*pg, record));
                left = rest;
            }
        }
        !by_pg.is_empty()
    }

    /// Rewrites a record of frame number `frame` for which [`hides_records`] holds.
    fn carry_record(&self, record: &Record<'_>, frame: u64) -> std::rc::Rc<FrameCompletion> {
        let builder = match record.kind {
            RecordKind::Epoch => RecordBuilder::epoch(record.pg, record.kept, record.pg_seq, record.hlc),
            RecordKind::Discard => RecordBuilder::discard(record.pg, record.pg_seq, record.kept),
            // A copy of the mark would also discard the records that were written since.
            _ => RecordBuilder::discard(record.pg, record.pg_seq, frame),
        };
        let bytes = builder.bytes() as u64;
        let moved = PendingRecord::moved(record.pg, Vec::new());
        self.0.log.borrow_mut().append(moved, builder.finish(), bytes)
    }

    /// Appends moved rows to the log frame that is filling. A caller that wants to wait for the
    /// frame has to wake the log's writer first.
    pub(crate) fn append_relocated(&self, pg: PgId, changes: &[Change<'_>]) -> std::rc::Rc<FrameCompletion> {
        let mut builder = RecordBuilder::new(RecordKind::Relocated, pg, 0, Hlc(0));
        let volume = self.0.own_volumes[0].id;
        let mut pending = Vec::with_capacity(changes.len());
        for change in changes {
            let before = builder.bytes();
            let mut inline_at = 0;
            match change.body_kind {
                _ if change.delete => builder.delete(change.key, change.seq, change.hlc),
                BodyKind::Inline => {
                    let (header, body) = InlineHeader::split(change.body).expect("checked when decoded");
                    let body = Bytes::copy_from_slice(body);
                    let (key, meta) = (change.key, change.meta);
                    inline_at = builder.put_inline(key, meta, header, &body, change.seq, change.hlc);
                }
                BodyKind::Extents => {
                    builder.put(change.key, change.meta, Some(change.body), change.seq, change.hlc);
                }
                BodyKind::Coded => {
                    builder.put_coded(change.key, change.meta, change.body, change.seq, change.hlc)
                }
                BodyKind::None => builder.put(change.key, change.meta, None, change.seq, change.hlc),
            }
            let bytes = self.logged_bytes(builder.bytes() - before, change.inline_bytes());
            let location = LogLocation { volume, segment: 0, bytes };
            let mut row = if change.delete { None } else { row_of(change, location, 0) };
            if let Some(BodyRef::Inline(inline)) = row.as_mut().map(|row| &mut row.body) {
                inline.offset = inline_at as u64;
            }
            pending.push(PendingChange { key: change.key.into(), row, seq: change.seq, hlc: change.hlc });
        }
        let bytes = builder.bytes() as u64;
        self.0.relocated_bytes.set(self.0.relocated_bytes.get() + bytes);
        let record = PendingRecord::moved(pg, pending);
        self.0.log.borrow_mut().append(record, builder.finish(), bytes)
    }

    /// Frees a log segment on a volume of this shard, after every shard has moved its own rows out
    /// of the segment. Keeps a segment that has to wait for older ones.
    ///
    /// # Errors
    /// Device errors.
    pub async fn free_log_segment(&self, segment: LogSegment) -> Result<(), StoreError> {
        let Some(volume) = self.0.own_volumes.iter().find(|volume| volume.id == segment.volume) else {
            return Err(StoreError::NotAVolume { volume: segment.volume });
        };
        if !segment.is_oldest && !segment.is_urgent && volume.compaction.is_ordered(segment.generation) {
            return Ok(());
        }
        if !volume.free_log(segment.segment, segment.generation, segment.end).await? {
            return Ok(());
        }
        self.0.log_usage.borrow_mut().forget_deletions(segment.volume, segment.segment);
        self.mark_segment_repaired(volume, &segment);
        self.0.compacted_segments.set(self.0.compacted_segments.get() + 1);
        Ok(())
    }

    /// Records whether a compaction is running. [`Store::compaction_candidate`] returns `None`
    /// meanwhile.
    pub fn set_compacting(&self, is_compacting: bool) {
        self.0.is_compacting.set(is_compacting);
    }
}

/// The header of the segment's next frame that verifies; `None` at the end of the segment. Blocks
/// before the frame that fail verification are added to `corrupt_range`.
async fn next_frame<E: Env>(
    window: &mut SegmentReader<'_, E>,
    segment: LogSegment,
    corrupt_range: &mut CorruptRange,
) -> Result<Option<FrameHeader>, StoreError> {
    while window.at < u64::from(segment.end) {
        if let Some(header) = window.frame().await? {
            return Ok(Some(header));
        }
        corrupt_range.add(window.at, FRAME_ALIGN);
        window.advance(FRAME_ALIGN);
    }
    Ok(None)
}

/// Whether `record` may roll back or discard earlier records. While older segments exist, a rebuild
/// from the log alone needs it.
fn hides_records(record: &Record<'_>) -> bool {
    matches!(record.kind, RecordKind::Epoch | RecordKind::Discard)
        || record.mark().flatten().is_some_and(|acknowledged| acknowledged > record.pg_seq)
}

/// Whether a change that is in the log segment `segment` has to be written again before the segment
/// is freed.
fn must_rewrite(pg: &Pg, change: &Change<'_>, segment: LogSegment) -> bool {
    // A newer change to this key is already in the log. If the old row were rewritten after it, the
    // row would outlive that change (possibly a deletion) once the change is compacted away.
    if pg.pending.contains_key(change.key) {
        return false;
    }
    if change.delete {
        // A corrupt run may lack the tombstone, so the next startup would resurrect the row without
        // this deletion. While older segments exist, a rebuild from the log alone needs the
        // deletion too.
        let may_hide = !segment.is_oldest || pg.state == PgState::NeedsRepair;
        return may_hide && pg.known(change.key).is_some_and(|row| row.is_none());
    }
    pg.visible(change.key).is_some_and(|row| {
        row.seq == change.seq
            && segment.holds(&row.location)
            && (!row.has_extents() || references_current_body(change, &row.body()))
    })
}

/// Whether a change references the current location of its row's body. After a body was moved, one
/// segment may hold the records from both before and after the move.
fn references_current_body(change: &Change<'_>, body: &BodyRef) -> bool {
    let BodyRef::Extents(body) = body else { return false };
    ExtentBody::decode(change.body).is_some_and(|described| described.extents == body.extents)
}
