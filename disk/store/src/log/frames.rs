//! The log of one core: the frames that are filling, their fates (durable or failed), for which commits wait, and where
//! the log ends.
//!
//! Invariant: frames reach the device in the order of their numbers, one at a time, and are acknowledged in that order.
//! Owned by one core; `log_writer` writes the frames.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    rc::Rc,
};

use bytes::Bytes;
use stria_base::{Hlc, PgId};
use stria_env::sync::Notify;
use stria_wal::rolls_back;

use crate::{
    error::StoreError,
    log::flush_time::FlushTime,
    row::Row,
    space::{
        map::{OpenSegment, SEGMENT_LOG2_MIN},
        superblock::Position,
    },
};

/// A log frame takes no more records when those that it has reach this many bytes, or half a segment.
pub(crate) const FRAME_BYTES_TARGET: u64 = 1 << 20;
/// Bytes of the largest log record. The records of one log frame take no more than this together.
pub(crate) const RECORD_BYTES_MAX: u64 = 16 << 20;

/// A log frame takes no more records than fit into the rest of the segment. When that rest is smaller than this many
/// bytes, the frame goes to the next segment instead.
pub(crate) const TAIL_BYTES_MIN: u64 = 64 << 10;

/// Bytes that a frame needs at most beyond its records: header and padding.
pub(crate) const FRAME_OVERHEAD_BYTES: u64 = 8192;

const _: () =
    assert!(2 * FRAME_OVERHEAD_BYTES <= 1 << SEGMENT_LOG2_MIN, "a full frame fits into any segment");

/// When a commit completes, and when the device is flushed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncPolicy {
    /// A commit completes when it is on stable media.
    Always,
    /// A commit completes when it is written; the device is flushed each time that `bytes` bytes of log were written.
    Threshold {
        /// Bytes of log between two flushes.
        bytes: u64,
    },
    /// A commit completes when it is written; the device is flushed at regular times.
    Periodic {
        /// Milliseconds between two flushes.
        ms: u64,
    },
    /// A commit completes when it is written; the device is flushed at segment ends and at shutdown only.
    None,
}

/// How a log frame reaches stable media.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlushMethod {
    /// A frame is written, then the device is flushed.
    Flush,
    /// A frame is written with one durable write (FUA or DSYNC).
    Durable,
}

/// The two numbers of a durable commit: that of its record in the PG, and that of its frame in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitInfo {
    /// The number of the commit's record in its PG.
    pub pg_seq: u64,
    /// The number of the frame with this record in the core's log.
    pub frame: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FrameState {
    Pending,
    Durable(u64),
    Failed,
}

/// Whether one log frame became durable or failed: shared by every commit that waits for the frame.
pub(crate) struct FrameCompletion {
    state: Cell<FrameState>,
    decided: Notify,
}

impl FrameCompletion {
    fn pending() -> Rc<Self> {
        Rc::new(Self { state: Cell::new(FrameState::Pending), decided: Notify::default() })
    }

    /// The fate of a frame that is on stable media already.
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
                FrameState::Pending => decided.await,
            }
        }
    }
}

/// How far the records of one PG are committed. Rows of later records are not visible, and their clients are not answered, even
/// where these records are on stable media.
#[derive(Default)]
pub(crate) struct Watermark {
    committed: Cell<u64>,
    is_failed: Cell<bool>,
    /// Records that were taken back: those between the two numbers of each pair.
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
        assert!(committed > self.committed.get(), "records are committed in the order of their numbers");
        self.committed.set(committed);
        self.moved.notify_all();
    }

    /// Tells everybody who waits that no further record will be committed.
    pub(crate) fn fail(&self) {
        self.is_failed.set(true);
        self.moved.notify_all();
    }

    /// Tells everybody who waits for a record between `kept` and `begin` that it does not count any more.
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

/// A ticket for a row that a caller saw while the row was pending: with it the caller waits until the row is visible.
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

/// A record that was sequenced and may not be committed yet. Dropping the `Commit` does not undo the record.
pub struct Commit {
    pub(crate) completion: Rc<FrameCompletion>,
    pub(crate) watermark: Rc<Watermark>,
    pub(crate) pg_seq: u64,
}

impl Commit {
    /// The number of the record in its PG.
    #[must_use]
    pub fn pg_seq(&self) -> u64 {
        self.pg_seq
    }

    /// Completes when the record is committed: durable at the promised level, and its rows visible.
    ///
    /// # Errors
    /// `Failed` when the log failed: the record may or may not be there after a restart. `RolledBack` when the record was taken back.
    pub async fn wait(self) -> Result<CommitInfo, StoreError> {
        let frame = self.completion.wait().await?;
        self.watermark.reach(self.pg_seq).await?;
        Ok(CommitInfo { pg_seq: self.pg_seq, frame })
    }
}

/// A change of one row that becomes visible in the index when its record is committed.
pub(crate) struct PendingChange {
    pub(crate) key: Box<[u8]>,
    /// The new row; `None` for a deletion. Until the frame has a place on the volume, the offset of the row's inline
    /// body counts from the start of the record.
    pub(crate) row: Option<Row>,
    pub(crate) seq: u64,
    pub(crate) hlc: Hlc,
}

/// Where the rows of a log record come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The record changes rows, and has a number in its PG.
    New,
    /// As [`Origin::New`], but another node made the record.
    Replicated,
    /// Cleaning or emptying moves the rows: they keep their numbers.
    Moved,
    /// The rows are those of another node, and replace whatever is there.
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
    /// The number of the record in its PG; 0 when it moves rows.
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

/// A record on stable media whose rows are not visible yet.
pub(crate) struct WrittenRecord {
    pub(crate) pg_seq: u64,
    pub(crate) origin: Origin,
    pub(crate) changes: Vec<PendingChange>,
    /// The log segment with the record.
    pub(crate) segment: u32,
    /// Byte offset of the record's frame in the volume.
    pub(crate) frame_at: u64,
    /// The number of the record's frame.
    pub(crate) frame: u64,
}

/// Records that will be written as one log frame.
pub(crate) struct OpenFrame {
    pub(crate) records: Vec<PendingRecord>,
    pub(crate) pieces: Vec<Bytes>,
    pub(crate) bytes: u64,
    pub(crate) completion: Rc<FrameCompletion>,
}

impl OpenFrame {
    fn new() -> Self {
        Self { records: Vec::new(), pieces: Vec::new(), bytes: 0, completion: FrameCompletion::pending() }
    }
}

/// Where the log of a core ended when its store was opened.
pub(crate) struct LogEnd {
    /// Log segments that were open, with the bytes of log in each.
    pub(crate) unsealed: Vec<(u32, u32)>,
    /// The segment in which the log may go on; `None` when a part of the log was lost.
    pub(crate) resume_at: Option<OpenSegment>,
    /// Number of the next frame.
    pub(crate) next_seq: u64,
    /// Hash of the last frame's header.
    pub(crate) prev_hash: u64,
    /// Bytes of each segment of the volume.
    pub(crate) segment_bytes: u64,
}

/// The state of one core's log. The store keeps it in a `RefCell`.
pub(crate) struct Log {
    closed: VecDeque<OpenFrame>,
    open: OpenFrame,
    /// The fate (durable or failed) of the frame that is being written, or of the last one written.
    pub(crate) current: Rc<FrameCompletion>,
    /// Bytes of the frame that is being written, after the end of `open_segment`.
    pub(crate) writing_bytes: u64,
    /// The segment that the log is filling; `None` before the first frame after a start, because opening the store takes no
    /// space.
    pub(crate) open_segment: Option<OpenSegment>,
    /// Where the log ended when the store was opened. On a volume that is nearly full the log goes on there, or every start
    /// would take one of the last segments. `None` after the first frame, and when a frame of the old log is damaged.
    pub(crate) resume_at: Option<OpenSegment>,
    /// Log segments that were open at the start, with the bytes of log in each. They are sealed when the log begins its next
    /// segment.
    pub(crate) unsealed: Vec<(u32, u32)>,
    pub(crate) next_seq: u64,
    pub(crate) prev_hash: u64,
    /// Number of the last frame that was written to the device.
    pub(crate) written_seq: u64,
    /// Number of the last frame that is on stable media.
    pub(crate) flushed_seq: u64,
    /// The number of the last frame that other frames on the device prove durable: up to this frame replay can tell rot from a
    /// torn tail.
    pub(crate) proven_seq: u64,
    pub(crate) unflushed_bytes: u64,
    /// The frames that had uncommitted records when they were written, with the places where they begin, the oldest first.
    pub(crate) uncommitted: VecDeque<(u64, Position)>,
    segment_bytes: u64,
    pub(crate) failed: bool,
    pub(crate) stopping: bool,
    pub(crate) writer_gone: bool,
    pub(crate) frames: u64,
    pub(crate) bytes_written: u64,
    pub(crate) flush_time: FlushTime,
    /// How many segments the log has left because a write to them failed.
    pub(crate) moves: u64,
}

impl Log {
    /// The state of the log at a start. The log goes on where it ended, as soon as there is a frame to write.
    pub(crate) fn new(end: LogEnd) -> Self {
        let LogEnd { unsealed, resume_at, next_seq, prev_hash, segment_bytes } = end;
        // After a crash no frame proves that the last one was durable: a marker (a frame without records) in the new segment
        // will.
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

    /// The log segments to seal when the log goes on in another one, with the bytes of log in each.
    pub(crate) fn ends(&self) -> Vec<(u32, u32)> {
        match self.open_segment {
            Some(open_segment) => vec![(open_segment.segment, open_segment.end as u32)],
            None => self.unsealed.clone(),
        }
    }

    /// Bytes that still fit into the log's present segment, after its last frame.
    pub(crate) fn segment_bytes_left(&self) -> u64 {
        self.open_segment.or(self.resume_at).map_or(0, |open_segment| self.segment_bytes - open_segment.end)
    }

    /// Bytes of the records that are not written to the device yet.
    pub(crate) fn waiting_bytes(&self) -> u64 {
        self.writing_bytes + self.open.bytes + self.closed.iter().map(|frame| frame.bytes).sum::<u64>()
    }

    /// The most bytes of records that the log frame that is filling takes.
    fn frame_bytes_max(&self) -> u64 {
        let target = FRAME_BYTES_TARGET.min(self.segment_bytes / 2);
        let closed = self.closed.iter().map(|frame| frame.bytes + FRAME_OVERHEAD_BYTES).sum::<u64>();
        let room =
            self.segment_bytes_left().saturating_sub(self.writing_bytes + closed + FRAME_OVERHEAD_BYTES);
        if room < TAIL_BYTES_MIN { target } else { target.min(room) }
    }

    /// Appends a record to the log frame that is filling. When the log failed or its writer has ended, the record fails at
    /// once, or cleaning would wait for it for ever.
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
        self.writing_bytes = frame.bytes + FRAME_OVERHEAD_BYTES;
        Some(frame)
    }

    /// The fate (durable or failed) of the log's newest frame, whether it is filling, waiting or written.
    pub(crate) fn last_completion(&self) -> Rc<FrameCompletion> {
        if self.open.bytes > 0 {
            return self.open.completion.clone();
        }
        self.closed.back().map_or_else(|| self.current.clone(), |frame| frame.completion.clone())
    }
}
