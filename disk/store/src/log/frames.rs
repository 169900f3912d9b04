//! The in-memory state of one shard's log: the frames being filled, their completions, and the end
//! of the log.
//!
//! Commits append records to the open frame and wait for that frame's completion. The writer task
//! in `log_writer` takes one frame at a time, so all records that arrive during a write share the
//! next frame (group commit).
//!
//! Invariant: frames are written one at a time and are acknowledged in sequence order. Owned by one
//! shard.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    pin::pin,
    rc::Rc,
};

use bytes::Bytes;
use stria_base::{Hlc, PgId};
use stria_env::{
    sync::Notify,
    wait::{self, Wait},
};
use stria_wal::{OutlineBuilder, rolls_back};

use crate::{
    error::StoreError,
    log::flush_time::FlushTime,
    row::Row,
    space::{
        map::{OpenSegment, SEGMENT_LOG2_MIN},
        superblock::Position,
    },
};

/// A frame is closed once its records reach this size, or half a segment.
pub(crate) const FRAME_BYTES_TARGET: u64 = 1 << 20;
/// Bytes of the largest log record. The records of one log frame take no more than this together.
pub(crate) const RECORD_BYTES_MAX: u64 = 16 << 20;

/// A frame is limited to the remainder of the current segment. If the remainder is smaller than
/// this, the frame goes to the next segment instead.
pub(crate) const TAIL_BYTES_MIN: u64 = 64 << 10;

/// Bytes that a frame needs at most beyond its records: header and padding.
pub(crate) const FRAME_OVERHEAD_BYTES: u64 = 8192;

const _: () =
    assert!(2 * FRAME_OVERHEAD_BYTES <= 1 << SEGMENT_LOG2_MIN, "a full frame fits into any segment");

/// When a commit completes, and when the device is flushed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncPolicy {
    /// A commit completes when it is durable.
    Always,
    /// A commit completes when it is written; the device is flushed each time that `bytes` bytes of
    /// log were written.
    Threshold {
        /// Bytes of log between two flushes.
        bytes: u64,
    },
    /// A commit completes when it is written; the device is flushed at regular times.
    Periodic {
        /// Milliseconds between two flushes.
        ms: u64,
    },
    /// A commit completes when it is written; the device is flushed at segment ends and at shutdown
    /// only.
    None,
}

/// How a log frame is made durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlushMethod {
    /// A frame is written, then the device is flushed.
    Flush,
    /// A frame is written with one durable write (FUA or DSYNC).
    Durable,
}

/// The position of a durable commit in its PG and in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitInfo {
    /// The sequence number of the commit's record in its PG.
    pub pg_seq: u64,
    /// The number of the frame with this record in the shard's log.
    pub frame: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FrameState {
    Pending,
    Durable(u64),
    Failed,
}

/// The outcome of writing one log frame, shared by every commit that waits for it.
pub(crate) struct FrameCompletion {
    state: Cell<FrameState>,
    decided: Notify,
}

impl FrameCompletion {
    fn pending() -> Rc<Self> {
        Rc::new(Self { state: Cell::new(FrameState::Pending), decided: Notify::default() })
    }

    /// The completion of a frame that is already durable.
    pub(crate) fn durable(frame: u64) -> Rc<Self> {
        Rc::new(Self { state: Cell::new(FrameState::Durable(frame)), decided: Notify::default() })
    }

    pub(crate) fn decide(&self, state: FrameState) {
        self.state.set(state);
        self.decided.notify_all();
    }

    pub(crate) async fn wait(&self) -> Result<u64, StoreError> {
        loop {
            let decided = self.decided.notified();
            match self.state.get() {
                FrameState::Durable(frame) => return Ok(frame),
                FrameState::Failed => return Err(StoreError::Failed),
                FrameState::Pending => wait::on(Wait::Wal, pin!(decided)).await,
            }
        }
    }
}

/// The commit watermark of one PG. Records above it are neither visible nor acknowledged, even if
/// they are durable on this drive.
#[derive(Default)]
pub(crate) struct Watermark {
    committed: Cell<u64>,
    is_failed: Cell<bool>,
    /// The ranges of sequence numbers that were rolled back. Both bounds are exclusive.
    rolled_back: RefCell<Vec<(u64, u64)>>,
    moved: Notify,
}

impl Watermark {
    /// The watermark of a PG whose records are committed up to the number `committed`.
    pub(crate) fn at(committed: u64) -> Rc<Self> {
        Rc::new(Self { committed: Cell::new(committed), ..Self::default() })
    }

    /// The number of the last committed record.
    pub(crate) fn committed(&self) -> u64 {
        self.committed.get()
    }

    /// Moves the watermark to a record whose rows became visible.
    pub(crate) fn advance(&self, committed: u64) {
        assert!(committed > self.committed.get(), "records must commit in sequence order");
        self.committed.set(committed);
        self.moved.notify_all();
    }

    /// Fails all waiters: no further record will commit.
    pub(crate) fn fail(&self) {
        self.is_failed.set(true);
        self.moved.notify_all();
    }

    /// Notifies the waiters of records between `kept` and `begin` that these were rolled back.
    pub(crate) fn truncate_log(&self, kept: u64, begin: u64) {
        self.rolled_back.borrow_mut().push((kept, begin));
        self.moved.notify_all();
    }

    /// Waits until the record with this number is committed.
    pub(crate) async fn reach(&self, number: u64) -> Result<(), StoreError> {
        loop {
            let moved = self.moved.notified();
            if self.rolled_back.borrow().iter().any(|epoch| rolls_back(*epoch, number)) {
                return Err(StoreError::RolledBack);
            }
            if self.committed.get() >= number {
                return Ok(());
            }
            if self.is_failed.get() {
                return Err(StoreError::Failed);
            }
            moved.await;
        }
    }
}

/// Lets a caller that has seen a pending row wait until that row is visible.
#[derive(Clone)]
pub struct Ticket {
    pub(crate) completion: Rc<FrameCompletion>,
    pub(crate) watermark: Rc<Watermark>,
    pub(crate) pg_seq: u64,
}

impl Ticket {
    /// Completes when the row is committed: durable at the promised level, and visible.
    ///
    /// # Errors
    /// `Failed` when the log failed: the row may or may not be there after a restart.
    pub async fn wait(&self) -> Result<(), StoreError> {
        self.completion.wait().await?;
        self.watermark.reach(self.pg_seq).await
    }
}

/// A record that was sequenced and may not be committed yet. Dropping the `Commit` does not undo
/// the record.
pub struct Commit {
    pub(crate) completion: Rc<FrameCompletion>,
    pub(crate) watermark: Rc<Watermark>,
    pub(crate) pg_seq: u64,
}

impl Commit {
    /// The sequence number of the record in its PG.
    #[must_use]
    pub fn pg_seq(&self) -> u64 {
        self.pg_seq
    }

    /// Completes when the record is durable on this drive. In a cluster it may still be rolled
    /// back.
    ///
    /// # Errors
    /// `Failed` when the log failed.
    pub async fn wait_until_written(&self) -> Result<(), StoreError> {
        self.completion.wait().await.map(drop)
    }

    /// Completes when the record is committed: durable at the promised level, and its rows visible.
    ///
    /// # Errors
    /// `Failed` when the log failed: the record may or may not be there after a restart.
    /// `RolledBack` when the record was rolled back.
    pub async fn wait(self) -> Result<CommitInfo, StoreError> {
        let frame = self.completion.wait().await?;
        self.watermark.reach(self.pg_seq).await?;
        Ok(CommitInfo { pg_seq: self.pg_seq, frame })
    }
}

/// A change of one row that becomes visible in the index when its record is committed.
pub(crate) struct PendingChange {
    pub(crate) key: Box<[u8]>,
    /// The new row, or `None` for a deletion. Until the frame is written, the offset of an inline
    /// body is relative to the start of the record.
    pub(crate) row: Option<Row>,
    pub(crate) seq: u64,
    pub(crate) hlc: Hlc,
}

/// Where the rows of a log record come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// A new write, with a sequence number in its PG.
    New,
    /// Like [`Origin::New`], but received from the PG's primary.
    Replicated,
    /// Rows relocated by compaction or defragmentation. They keep their sequence numbers.
    Moved,
    /// Rows backfilled from another drive. They replace the local rows unconditionally.
    Backfilled,
}

impl Origin {
    /// Whether the record has a number in its PG.
    pub(crate) fn has_number(self) -> bool {
        matches!(self, Self::New | Self::Replicated)
    }
}

/// A record that waits to be written to the log with its frame.
pub(crate) struct PendingRecord {
    pub(crate) pg: PgId,
    /// The record's sequence number in its PG, or 0 if it relocates rows.
    pub(crate) pg_seq: u64,
    pub(crate) changes: Vec<PendingChange>,
    /// Where the rows of the record come from.
    pub(crate) origin: Origin,
    /// Byte offset of the record in the payload of its frame.
    pub(crate) at: u64,
}

impl PendingRecord {
    /// A record with new changes, which is not in a frame yet.
    pub(crate) fn new(pg: PgId, pg_seq: u64, changes: Vec<PendingChange>) -> Self {
        Self { pg, pg_seq, changes, origin: Origin::New, at: 0 }
    }

    /// A record that moves rows, which is not in a frame yet.
    pub(crate) fn moved(pg: PgId, changes: Vec<PendingChange>) -> Self {
        Self { origin: Origin::Moved, ..Self::new(pg, 0, changes) }
    }
}

/// A durable record whose rows are not yet visible.
pub(crate) struct WrittenRecord {
    pub(crate) pg_seq: u64,
    pub(crate) origin: Origin,
    pub(crate) changes: Vec<PendingChange>,
    /// The log segment with the record.
    pub(crate) segment: u32,
    /// Byte offset of the record's frame in the volume.
    pub(crate) frame_at: u64,
    /// The sequence number of the record's frame.
    pub(crate) frame: u64,
}

/// Records that will be written as one log frame.
pub(crate) struct OpenFrame {
    pub(crate) records: Vec<PendingRecord>,
    pub(crate) pieces: Vec<Bytes>,
    pub(crate) bytes: u64,
    /// Empty unless the log has outlines.
    pub(crate) outline: OutlineBuilder,
    pub(crate) completion: Rc<FrameCompletion>,
}

impl OpenFrame {
    fn new() -> Self {
        let (records, pieces, outline) = Default::default();
        Self { records, pieces, bytes: 0, outline, completion: FrameCompletion::pending() }
    }

    /// Bytes of the records, and of their outline in the next frame.
    fn logged_bytes(&self) -> u64 {
        self.bytes + self.outline.bytes()
    }
}

/// Where the log of a shard ended when its store was opened.
pub(crate) struct LogEnd {
    /// Log segments that were open, with the bytes of log in each.
    pub(crate) unsealed: Vec<(u32, u32)>,
    /// The segment in which the log can resume, or `None` if part of the log was lost.
    pub(crate) resume_at: Option<OpenSegment>,
    /// Number of the next frame.
    pub(crate) next_seq: u64,
    /// Hash of the last frame's header.
    pub(crate) prev_hash: u64,
    /// The outline of the last frame; empty if replay has read none.
    pub(crate) outline: Bytes,
    /// Bytes of each segment of the volume.
    pub(crate) segment_bytes: u64,
}

/// The state of one shard's log. The store keeps it in a `RefCell`.
pub(crate) struct Log {
    closed: VecDeque<OpenFrame>,
    open: OpenFrame,
    /// The completion of the frame in flight, or of the last frame written.
    pub(crate) current: Rc<FrameCompletion>,
    /// Bytes of the frame that is being written, after the end of `open_segment`.
    pub(crate) writing_bytes: u64,
    /// The segment being filled. `None` until the first frame after startup, because opening a
    /// store must not allocate space.
    pub(crate) open_segment: Option<OpenSegment>,
    /// The end of the log when the store was opened. On a nearly full volume the log resumes there,
    /// or every restart would use up one of the last segments. `None` after the first frame, and if
    /// the old log has a corrupt frame.
    pub(crate) resume_at: Option<OpenSegment>,
    /// Log segments that were open at startup, with the bytes of log in each. They are sealed when
    /// the log begins its next segment.
    pub(crate) unsealed: Vec<(u32, u32)>,
    pub(crate) next_seq: u64,
    pub(crate) prev_hash: u64,
    /// The outline of the last frame, which the next one carries. `None` unless the store is
    /// replicated.
    pub(crate) outline: Option<Bytes>,
    /// The outline of the last frame that was replayed, until replication is enabled.
    replayed_outline: Bytes,
    /// Whether the next frame must begin a new segment, because this one has a corrupt frame.
    pub(crate) must_roll: bool,
    /// Number of the last frame that was written to the device.
    pub(crate) written_seq: u64,
    /// Number of the last frame that is durable.
    pub(crate) flushed_seq: u64,
    /// The last frame that a later frame on disk proves to have been durable. Up to this frame,
    /// replay can distinguish corruption from a torn tail.
    pub(crate) proven_seq: u64,
    pub(crate) unflushed_bytes: u64,
    /// The number and start position of each frame that had uncommitted records when it was
    /// written, oldest first.
    pub(crate) uncommitted: VecDeque<(u64, Position)>,
    segment_bytes: u64,
    pub(crate) failed: bool,
    pub(crate) stopping: bool,
    pub(crate) writer_gone: bool,
    pub(crate) frames: u64,
    pub(crate) bytes_written: u64,
    pub(crate) flush_time: FlushTime,
    /// The number of segments abandoned because a write to them failed.
    pub(crate) moves: u64,
}

impl Log {
    /// Creates the log state at startup. The log resumes with the first frame that is written.
    pub(crate) fn new(end: LogEnd) -> Self {
        let LogEnd { unsealed, resume_at, next_seq, prev_hash, outline, segment_bytes } = end;
        // After a crash, nothing proves that the last frame was durable. A marker (an empty frame)
        // in the new segment will.
        let proven_seq = if unsealed.iter().any(|(_, end)| *end > 0) { 0 } else { next_seq - 1 };
        let current = FrameCompletion::pending();
        current.decide(FrameState::Durable(next_seq - 1));
        Self {
            closed: VecDeque::new(),
            open: OpenFrame::new(),
            current,
            writing_bytes: 0,
            open_segment: None,
            resume_at,
            unsealed,
            next_seq,
            prev_hash,
            outline: None,
            replayed_outline: outline,
            must_roll: false,
            written_seq: next_seq - 1,
            flushed_seq: next_seq - 1,
            proven_seq,
            unflushed_bytes: 0,
            uncommitted: VecDeque::new(),
            segment_bytes,
            failed: false,
            stopping: false,
            writer_gone: false,
            frames: 0,
            bytes_written: 0,
            flush_time: FlushTime::default(),
            moves: 0,
        }
    }

    /// Makes every frame from now on carry the outline of its predecessor.
    pub(crate) fn enable_outlines(&mut self) {
        self.outline = Some(std::mem::take(&mut self.replayed_outline));
    }

    /// Bytes of the outline that the next frame carries.
    pub(crate) fn outline_bytes(&self) -> u64 {
        self.outline.as_ref().map_or(0, |outline| outline.len() as u64)
    }

    /// The segments to seal when the log moves to a new segment, with the length of the log in
    /// each.
    pub(crate) fn ends(&self) -> Vec<(u32, u32)> {
        match self.open_segment {
            Some(open_segment) => vec![(open_segment.segment, open_segment.end as u32)],
            None => self.unsealed.clone(),
        }
    }

    /// The space left in the current segment, in bytes.
    pub(crate) fn segment_bytes_left(&self) -> u64 {
        self.open_segment.or(self.resume_at).map_or(0, |open_segment| self.segment_bytes - open_segment.end)
    }

    /// The generation of the current segment.
    pub(crate) fn generation(&self) -> Option<u64> {
        self.open_segment.or(self.resume_at).map(|open_segment| open_segment.generation)
    }

    /// Whether half of the current segment is free, after the waiting records.
    pub(crate) fn is_half_empty(&self) -> bool {
        self.segment_bytes_left() >= self.segment_bytes / 2 + self.waiting_bytes()
    }

    /// Bytes of the records that are not written to the device yet.
    pub(crate) fn waiting_bytes(&self) -> u64 {
        let queued: u64 = self.closed.iter().chain([&self.open]).map(OpenFrame::logged_bytes).sum();
        self.writing_bytes + self.outline_bytes() + queued
    }

    /// The maximum size of the records in the open frame, in bytes.
    fn frame_bytes_max(&self) -> u64 {
        let target = FRAME_BYTES_TARGET.min(self.segment_bytes / 2);
        let closed = self.closed.iter().map(|frame| frame.logged_bytes() + FRAME_OVERHEAD_BYTES).sum::<u64>();
        let earlier = self.writing_bytes + self.outline_bytes() + closed;
        let room = self.segment_bytes_left().saturating_sub(earlier + FRAME_OVERHEAD_BYTES);
        if room < TAIL_BYTES_MIN { target } else { target.min(room) }
    }

    /// Appends a record to the open frame. If the log has failed or its writer has exited, the
    /// record fails immediately; otherwise compaction would wait for it forever.
    pub(crate) fn append(
        &mut self,
        mut record: PendingRecord,
        pieces: Vec<Bytes>,
        bytes: u64,
    ) -> Rc<FrameCompletion> {
        if self.failed || self.writer_gone {
            let completion = FrameCompletion::pending();
            completion.decide(FrameState::Failed);
            return completion;
        }
        if self.open.bytes > 0 && self.open.bytes + bytes > self.frame_bytes_max() {
            self.closed.push_back(std::mem::replace(&mut self.open, OpenFrame::new()));
        }
        record.at = self.open.bytes;
        self.open.records.push(record);
        if self.outline.is_some() {
            self.open.outline.add_record(&pieces);
        }
        self.open.pieces.extend(pieces);
        self.open.bytes += bytes;
        self.open.completion.clone()
    }

    /// Takes the next frame to write; `None` when no record waits.
    pub(crate) fn take_frame(&mut self) -> Option<OpenFrame> {
        let frame = match self.closed.pop_front() {
            Some(frame) => frame,
            None if self.open.bytes > 0 => std::mem::replace(&mut self.open, OpenFrame::new()),
            None => return None,
        };
        self.current = frame.completion.clone();
        self.writing_bytes = frame.logged_bytes() + FRAME_OVERHEAD_BYTES;
        Some(frame)
    }

    /// The completion of the newest frame, whether it is open, queued or written.
    pub(crate) fn last_completion(&self) -> Rc<FrameCompletion> {
        if self.open.bytes > 0 {
            return self.open.completion.clone();
        }
        self.closed.back().map_or_else(|| self.current.clone(), |frame| frame.completion.clone())
    }
}
