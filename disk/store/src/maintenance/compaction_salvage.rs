//! Salvages rows from corrupt log frames during compaction, by rewriting them from the index.
//!
//! Invariant: inline bodies are copied as read from disk, together with their original checksum. An
//! intact body in a corrupt frame therefore stays valid, and a corrupt body stays detectably
//! corrupt. This happens only before the replay position, where the runs have every row. Runs on
//! the owner shard of the rows.

use std::ops::{Bound, ControlFlow};

use stria_base::{DataId, PgId, checksum::block_crc, units::align_up};
use stria_env::{Disk, Env, disk::BLOCK_BYTES, yield_now};
use stria_wal::{BodyKind, Change, InlineHeader};

use super::scrub::is_same;
use crate::{
    error::StoreError,
    index::pg::PgState,
    log::{segment_reader::BLOCK_READS_MAX, usage::LogSegment},
    row::{BodyRef, InlineRef, Row},
    space::io::wait_for_buf,
    store::{
        Store,
        scrub_state::{Corruption, CorruptionKind},
    },
};

/// This many rows of a corrupt log segment are written again before compaction waits until they are
/// durable.
const ROWS_PER_STEP: usize = 64;
/// This many rows of the index are looked at in one step; then other tasks run.
const ROWS_SCANNED_PER_STEP: usize = 1024;
/// The maximum factor by which rows from a corrupt range grow when rewritten, because small rows
/// then get their own records and frames.
const GROWTH_MAX: u64 = 4;

/// The corrupt blocks of a log segment, `bytes` in total.
#[derive(Clone, Copy, Default)]
pub(crate) struct CorruptRange {
    /// Byte offset in the segment of the first block that fails verification.
    pub(crate) at: u64,
    pub(crate) bytes: u64,
}

impl CorruptRange {
    pub(crate) fn add(&mut self, at: u64, bytes: u64) {
        if self.bytes == 0 {
            self.at = at;
        }
        self.bytes += bytes;
    }
}

impl<E: Env> Store<E> {
    /// Rewrites the rows that the index still locates in `segment` after all its valid frames were
    /// compacted.
    pub(crate) async fn relocate_corrupt_range(
        &self,
        segment: LogSegment,
        corrupt_range: CorruptRange,
    ) -> Result<(), StoreError> {
        let at = self.0.own_volumes[0].geometry.offset(segment.segment) + corrupt_range.at;
        let mut corruption = self.corruption_at(CorruptionKind::Log, segment.volume, at);
        if self.pgs().any(|pg| self.pg_state(pg) == PgState::NeedsRepair) {
            // The corrupt frames may have held a row that a corrupt run lacks, or the tombstone of
            // a row that such a run would resurrect.
            return Err(StoreError::Corrupt {
                id: DataId(0),
                block: corrupt_range.at,
                volume: segment.volume,
            });
        }
        if self.log_free_bytes() < GROWTH_MAX * corrupt_range.bytes {
            return Err(self.full());
        }
        let pgs: Vec<PgId> = self.pgs().collect();
        for pg in pgs {
            let mut last: Option<Box<[u8]>> = None;
            loop {
                let (keys, next) = self.rows_in(pg, segment, last.as_deref()).await?;
                self.relocate_rows(pg, segment, &keys).await?;
                if next.is_none() {
                    break;
                }
                last = next;
                yield_now().await;
            }
        }
        // Every shard gets here. Only the shard that owns the volume reports the corruption, so
        // that it is reported once. A known one stays open until the segment is freed.
        let is_known = self.corruptions().iter().any(|known| is_same(known, &corruption));
        if !is_known && self.0.own_volumes.iter().any(|volume| volume.id == segment.volume) {
            corruption.is_repaired = true;
            self.record_corruption(corruption);
        }
        Ok(())
    }

    /// The next keys of a PG, above `last`, whose rows have their record in the log segment
    /// `segment`. Also returns the key to pass as `last` next time; `None` at the end of the PG.
    async fn rows_in(
        &self,
        pg: PgId,
        segment: LogSegment,
        last: Option<&[u8]>,
    ) -> Result<(Vec<Box<[u8]>>, Option<Box<[u8]>>), StoreError> {
        let (mut keys, mut looked_at, mut next) = (Vec::new(), 0, None);
        let from = last.map_or(Bound::Unbounded, Bound::Excluded);
        self.scan_rows(pg, from, |key, row| {
            if segment.holds(&row.location) {
                keys.push(Box::from(key));
            }
            looked_at += 1;
            if looked_at < ROWS_SCANNED_PER_STEP && keys.len() < ROWS_PER_STEP {
                return ControlFlow::Continue(());
            }
            next = Some(Box::from(key));
            ControlFlow::Break(())
        })
        .await?;
        Ok((keys, next))
    }

    async fn relocate_rows(
        &self,
        pg: PgId,
        segment: LogSegment,
        keys: &[Box<[u8]>],
    ) -> Result<(), StoreError> {
        // Hold the rows until their new location is published. A row evicted earlier would keep the
        // old location.
        let _held = self.resolve(pg, keys).await?;
        let mut completion = None;
        for key in keys {
            let Some(row) = self.row_in(pg, key, segment) else { continue };
            let body = match &row.body {
                BodyRef::None => Vec::new(),
                BodyRef::Extents(body) => body.encode(),
                BodyRef::Coded(body) => body.encode(),
                BodyRef::Inline(inline) => self.read_inline_unverified(pg, key, inline).await?,
            };
            // The row may have been replaced while its body was read.
            if self.row_in(pg, key, segment).is_some_and(|now| now.seq == row.seq) {
                completion = Some(self.append_relocated(pg, &[change_of(key, &row, &body)]));
            }
        }
        self.0.log_work.notify_all();
        match completion {
            Some(completion) => completion.wait().await.map(drop),
            None => Ok(()),
        }
    }

    /// The current row of a key, when the row's record is in `segment`.
    fn row_in(&self, pg: PgId, key: &[u8], segment: LogSegment) -> Option<Row> {
        let pg = self.pg(pg).borrow();
        // A newer change of this key is in the log already. If the old row were written again after
        // that change, it could outlive the change.
        if pg.pending.contains_key(key) {
            return None;
        }
        pg.visible(key).filter(|row| segment.holds(&row.location)).map(|row| row.to_row())
    }

    /// Reads the header and bytes of an inline body without verifying them. An unreadable body is
    /// returned as zeros.
    async fn read_inline_unverified(
        &self,
        pg: PgId,
        key: &[u8],
        inline: &InlineRef,
    ) -> Result<Vec<u8>, StoreError> {
        let from = inline.offset / BLOCK_BYTES * BLOCK_BYTES;
        let to = align_up(inline.offset + u64::from(inline.bytes), BLOCK_BYTES);
        let disk = self.0.volumes.disk(inline.volume)?.clone();
        let mut buf = wait_for_buf(&self.0.env, (to - from) as usize).await;
        let start = (inline.offset - from) as usize;
        let range = start..start + inline.bytes as usize;
        let mut is_good = false;
        for _ in 0..BLOCK_READS_MAX {
            let (result, back) = disk.read(from, buf).await;
            buf = back;
            if result.is_err() {
                buf.fill(0);
            }
            is_good = block_crc(inline.id, 0, &buf[range.clone()]) == inline.crc;
            if is_good {
                break;
            }
        }
        if !is_good {
            let corruption = self.corruption_at(CorruptionKind::Body, inline.volume, inline.offset);
            self.record_corruption(Corruption { pg: Some(pg), key: key.into(), ..corruption });
        }
        let header = InlineHeader { id: inline.id, crc: inline.crc };
        Ok([&header.encode()[..], &buf[range]].concat())
    }
}

/// The log change that writes an existing row again, with the same sequence number and timestamp.
pub(crate) fn change_of<'a>(key: &'a [u8], row: &'a Row, body: &'a [u8]) -> Change<'a> {
    let body_kind = match row.body {
        BodyRef::None => BodyKind::None,
        BodyRef::Inline(_) => BodyKind::Inline,
        BodyRef::Extents(_) => BodyKind::Extents,
        BodyRef::Coded(_) => BodyKind::Coded,
    };
    Change {
        delete: false,
        seq: row.seq,
        hlc: row.hlc,
        key,
        meta: &row.meta,
        body_kind,
        body,
        body_at: 0,
        bytes: stria_wal::change_bytes(key.len(), row.meta.len(), body.len()),
    }
}
