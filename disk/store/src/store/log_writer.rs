//! The log writer of one shard: group commit, segment rollover, markers and flush policies.
//!
//! One frame is in flight while the next one fills. If a write fails, the writer abandons that
//! segment and retries the frame in a new one, and only the retry is acknowledged. A failed flush
//! is never retried, because a later success would prove nothing about earlier writes. A failed
//! flush or a second failed write fails the log, and nothing is acknowledged after that. A write
//! that finds no space has not failed, but waits. Runs as a single task on the owner shard.
//!
//! A new segment of a file must be allocated and filled with zeros, which takes as long as a dozen
//! frames or more. A background task does that once the open segment is half full.

use bytes::Bytes;
use stria_base::VolumeId;
use stria_env::{
    Durability, Env, IoBuf,
    sync::{Either, race},
};
use stria_wal::{FRAME_HEADER_BYTES, FrameHeader, OutlineBuilder, Seed, frame_bytes};

use crate::{
    error::StoreError,
    log::frames::{
        FRAME_OVERHEAD_BYTES, FlushMethod, FrameState, OpenFrame, PendingRecord, RECORD_BYTES_MAX, SyncPolicy,
    },
    space::{io::wait_for_buf, map::OpenSegment, superblock::Position},
    store::Store,
};

/// Bytes of the buffer that log frames are written through.
pub(crate) const FRAME_BUFFER_BYTES: usize = 1 << 20;
/// An idle log waits this many nanoseconds before it writes a marker, a frame without records.
const MARKER_DELAY_NS: u64 = 100_000_000;
/// After a frame with several records, the next one waits for at most this many turns of the core.
const GATHERING_TURNS_MAX: usize = 8;
/// A frame of this many bytes does not wait, because its bytes cost more than its write.
const GATHERED_BYTES_MAX: u64 = 64 << 10;

/// The location of a frame that has been written.
pub(crate) struct WrittenFrame {
    /// The number of the frame.
    pub(crate) seq: u64,
    pub(crate) segment: u32,
    /// Byte offset of the frame's payload in the volume.
    pub(crate) payload_at: u64,
    /// The replay position at which the frame starts.
    pub(crate) begin: Position,
}

impl<E: Env> Store<E> {
    /// The writer task: runs until the store is shut down or the log fails.
    pub(crate) async fn run_log(self, buf: E::Buf) {
        self.0.own_volumes[0].preallocate_reserve(0).await;
        self.write_until_stopped(buf).await;
        // No wait may come before this, because a record that is appended now is never written.
        self.0.log.borrow_mut().writer_gone = true;
        self.0.writer_gone.notify_all();
    }

    async fn write_until_stopped(&self, mut buf: E::Buf) {
        loop {
            let work = self.0.log_work.notified();
            let frame = self.0.log.borrow_mut().take_frame();
            let back = match frame {
                Some(frame) => {
                    let (is_shared, begun_ns) = (frame.records.len() > 1, self.0.env.mono_ns());
                    let back = self.write_records(frame, buf).await;
                    if is_shared && back.is_some() {
                        self.gather_records(begun_ns).await;
                    }
                    back
                }
                // Records may arrive while the marker is written, so the loop must check again.
                None if self.needs_last_outline() => self.write_marker(buf).await,
                None if self.0.log.borrow().stopping => return,
                None => match race(work, self.idle_delay()).await {
                    Either::First(()) => Some(buf),
                    Either::Second(()) => self.write_marker(buf).await,
                },
            };
            match back {
                Some(back) => buf = back,
                None => return,
            }
        }
    }

    /// Lets the core do other work before the next frame, for at most as long as the frame that
    /// began at `begun_ns` has taken. On a busy core, that makes frames fewer and larger. On
    /// an idle one, these turns take a few microseconds.
    async fn gather_records(&self, begun_ns: u64) {
        let until_ns = 2 * self.0.env.mono_ns() - begun_ns;
        for _ in 0..GATHERING_TURNS_MAX {
            if self.0.log.borrow().waiting_bytes() >= GATHERED_BYTES_MAX || self.0.env.mono_ns() >= until_ns {
                return;
            }
            stria_env::yield_now().await;
        }
    }

    /// Whether a log that is stopping must write a marker with the outline of its last frame.
    fn needs_last_outline(&self) -> bool {
        let log = self.0.log.borrow();
        let fits = frame_bytes(log.outline_bytes()) <= log.segment_bytes_left();
        log.stopping && log.outline.is_some() && log.proven_seq < log.written_seq && fits && !log.failed
    }

    /// Makes the log continue in a new segment if it is in `segment`, so that this can be freed.
    pub(crate) fn seal_soon(&self, segment: u32) {
        let mut log = self.0.log.borrow_mut();
        let is_current = log.open_segment.or(log.resume_at).is_some_and(|open| open.segment == segment);
        log.must_roll |= is_current || log.ends().iter().any(|(open, _)| *open == segment);
        self.0.log_work.notify_all();
    }

    /// Completes when an idle log should write a marker, a frame without records that proves the
    /// frame before it durable. Never completes when the log needs no marker.
    async fn idle_delay(&self) {
        let proven = {
            let log = self.0.log.borrow();
            // A marker (a frame without records) alone is not worth one of the last free segments.
            let volume = &self.0.own_volumes[0];
            let needs_segment = log.must_roll || log.segment_bytes_left() < frame_bytes(log.outline_bytes());
            log.proven_seq >= log.flushed_seq && !log.must_roll || needs_segment && volume.is_low()
        };
        if proven {
            std::future::pending::<()>().await;
        }
        self.0.env.sleep(MARKER_DELAY_NS).await;
    }

    /// Writes a frame and publishes its records. Returns the buffer, or `None` when the log failed.
    async fn write_records(&self, frame: OpenFrame, mut buf: E::Buf) -> Option<E::Buf> {
        let OpenFrame { records, pieces, bytes, outline, completion } = frame;
        let bytes_max =
            RECORD_BYTES_MAX.min(self.0.own_volumes[0].geometry.segment_bytes() - FRAME_OVERHEAD_BYTES);
        if bytes + self.0.log.borrow().outline_bytes() > bytes_max {
            let Some(back) = self.write_marker(buf).await else {
                completion.decide(FrameState::Failed);
                return None;
            };
            buf = back;
        }
        // A durable write would not cover the fragments, which have had no flush of their own.
        let is_fragment = |record: &PendingRecord| {
            self.is_local_pg(record.pg) && record.changes.iter().any(|change| change.row.is_some())
        };
        let method =
            if records.iter().any(is_fragment) { FlushMethod::Flush } else { self.0.config.flush_method };
        let flush = (self.0.config.sync == SyncPolicy::Always).then_some(method);
        let is_first = self.0.log.borrow().open_segment.is_none();
        self.0.log.borrow_mut().flush_time.begin(self.0.env.mono_ns());
        let written = self.write_frame(records.len() as u32, &pieces, outline, buf, flush).await;
        // The first frame also prepares a segment, which would make a new drive look slow.
        match is_first {
            true => self.0.log.borrow_mut().flush_time.end_unmeasured(),
            false => self.0.log.borrow_mut().flush_time.end(self.0.env.mono_ns()),
        }
        match written {
            Ok((written_frame, buf)) => {
                let frame = written_frame.seq;
                self.publish(records, written_frame);
                completion.decide(FrameState::Durable(frame));
                self.flush_by_policy();
                Some(buf)
            }
            Err(_) => {
                self.fail_log();
                completion.decide(FrameState::Failed);
                None
            }
        }
    }

    async fn write_marker(&self, buf: E::Buf) -> Option<E::Buf> {
        // A marker (an empty frame) proves that the previous frame was durable. It needs no flush
        // of its own, because losing it loses no data. But if frames use durable writes, the marker
        // must too: a later frame would claim that it was durable, and its loss would then look
        // like corruption.
        let durable =
            self.0.config.sync == SyncPolicy::Always && self.0.config.flush_method == FlushMethod::Durable;
        let flush = durable.then_some(FlushMethod::Durable);
        self.0.log.borrow_mut().flush_time.begin(self.0.env.mono_ns());
        let written = self.write_frame(0, &[], OutlineBuilder::default(), buf, flush).await;
        self.0.log.borrow_mut().flush_time.end_unmeasured();
        match written {
            Ok((_, buf)) => Some(buf),
            Err(_) => {
                self.fail_log();
                None
            }
        }
    }

    /// Writes one frame at the end of the log, and makes it durable with `flush`, if that is set.
    async fn write_frame(
        &self,
        count: u32,
        pieces: &[Bytes],
        outline: OutlineBuilder,
        buf: E::Buf,
        flush: Option<FlushMethod>,
    ) -> Result<(WrittenFrame, E::Buf), StoreError> {
        let payload_bytes: u64 = pieces.iter().map(|piece| piece.len() as u64).sum();
        let bytes = frame_bytes(payload_bytes + self.0.log.borrow().outline_bytes());
        let volume = &self.0.own_volumes[0];
        let (durable, method) = (flush.is_some(), flush.unwrap_or(FlushMethod::Flush));
        let open = self.0.log.borrow().open_segment;
        let mut open_segment = match open {
            _ if self.0.log.borrow().must_roll && !volume.is_low() => {
                self.0.log.borrow_mut().resume_at = None;
                self.roll().await?
            }
            Some(open_segment) if open_segment.end + bytes <= volume.geometry.segment_bytes() => open_segment,
            _ => match self.resume_last_segment(bytes).await? {
                Some(open_segment) => open_segment,
                None => self.roll().await?,
            },
        };
        let (header, offset, buf) = match self.write_at(open_segment, count, pieces, buf, method).await {
            Ok(written) => written,
            Err(StoreError::Io { .. }) if !self.0.volumes.is_failed(volume.id) => {
                open_segment = self.leave_segment(open_segment).await?;
                let buf = wait_for_buf(&self.0.env, FRAME_BUFFER_BYTES).await;
                self.write_at(open_segment, count, pieces, buf, method).await?
            }
            Err(error) => return Err(error),
        };
        if durable && method == FlushMethod::Flush {
            self.0.volumes.flush(volume.id).await?;
        }
        self.frame_written(&header, bytes, durable);
        if open_segment.end + bytes > volume.geometry.segment_bytes() / 2 {
            self.prepare_next_segment();
        }
        if let Some(last) = &mut self.0.log.borrow_mut().outline {
            *last = outline.finish(&header, Seed::new(volume.uuid, volume.id.0, offset));
        }
        let payload_at = offset + FRAME_HEADER_BYTES as u64;
        let begin = Position {
            generation: open_segment.generation,
            offset: open_segment.end,
            next_seq: header.seq,
            prev_hash: header.prev_hash,
        };
        Ok((WrittenFrame { seq: header.seq, segment: open_segment.segment, payload_at, begin }, buf))
    }

    /// Writes one frame into the log segment `open_segment`, after the frames that it has. Returns
    /// the frame's header, its offset in the volume, and the buffer.
    async fn write_at(
        &self,
        open_segment: OpenSegment,
        count: u32,
        pieces: &[Bytes],
        buf: E::Buf,
        method: FlushMethod,
    ) -> Result<(FrameHeader, u64, E::Buf), StoreError> {
        let volume = &self.0.own_volumes[0];
        let (header, offset) = self.next_header(count, pieces, open_segment);
        let head = header.encode(Seed::new(volume.uuid, volume.id.0, offset));
        let bytes = header.frame_bytes();
        let outline = self.0.log.borrow().outline.clone();
        let pieces = pieces.iter().chain(&outline).map(|piece| &piece[..]);
        let pieces = std::iter::once(&head[..]).chain(pieces);
        let buf = self.write_pieces((volume.id, offset), bytes, pieces, buf, method).await?;
        Ok((header, offset, buf))
    }

    /// Moves the log to a new segment after a write to `open_segment` failed. The old segment is
    /// sealed before the failed frame, which was never acknowledged, so that no part of it is ever
    /// replayed.
    async fn leave_segment(&self, open_segment: OpenSegment) -> Result<OpenSegment, StoreError> {
        self.0.own_volumes[0].withdraw_segment(open_segment.segment);
        let next = self.roll().await?;
        self.0.log.borrow_mut().moves += 1;
        Ok(next)
    }

    fn next_header(&self, count: u32, pieces: &[Bytes], open_segment: OpenSegment) -> (FrameHeader, u64) {
        let log = self.0.log.borrow();
        let mut header = FrameHeader {
            count,
            generation: open_segment.generation,
            seq: log.next_seq,
            prev_hash: log.prev_hash,
            durable_upto: log.flushed_seq,
            outline_bytes: log.outline_bytes() as u32,
            ..FrameHeader::default()
        };
        header.of_payload(pieces.iter().map(|piece| &piece[..]));
        (header, self.0.own_volumes[0].geometry.offset(open_segment.segment) + open_segment.end)
    }

    fn frame_written(&self, header: &FrameHeader, bytes: u64, durable: bool) {
        let mut log = self.0.log.borrow_mut();
        if let Some(open_segment) = &mut log.open_segment {
            open_segment.end += bytes;
        }
        log.writing_bytes = 0;
        log.next_seq += 1;
        log.prev_hash = header.hash();
        log.written_seq = header.seq;
        // A marker is a frame without records, so no later frame has to prove it durable: else each
        // marker would need another one.
        let proves = if header.count == 0 { header.seq } else { header.durable_upto };
        log.proven_seq = log.proven_seq.max(proves);
        log.frames += 1;
        log.bytes_written += bytes;
        if durable {
            log.flushed_seq = header.seq;
        } else {
            log.unflushed_bytes += bytes;
        }
    }

    /// Writes a frame of `bytes` bytes: its `pieces`, then zeros. Everything goes through `buf`,
    /// which is written each time it is full.
    async fn write_pieces(
        &self,
        (volume, mut offset): (VolumeId, u64),
        bytes: u64,
        pieces: impl Iterator<Item = &[u8]>,
        mut buf: E::Buf,
        method: FlushMethod,
    ) -> Result<E::Buf, StoreError> {
        let durability = match method {
            FlushMethod::Flush => Durability::Cached,
            FlushMethod::Durable => Durability::Durable,
        };
        let (mut left, mut at) = (bytes, 0);
        buf.set_len(left.min(FRAME_BUFFER_BYTES as u64) as usize);
        for mut piece in pieces {
            while !piece.is_empty() {
                if at == buf.len() {
                    buf = self.0.volumes.write_essential(volume, offset, buf, durability).await?;
                    offset += at as u64;
                    left -= at as u64;
                    at = 0;
                    buf.set_len(left.min(FRAME_BUFFER_BYTES as u64) as usize);
                }
                let take = piece.len().min(buf.len() - at);
                buf[at..at + take].copy_from_slice(&piece[..take]);
                at += take;
                piece = &piece[take..];
            }
        }
        buf[at..].fill(0);
        self.0.volumes.write_essential(volume, offset, buf, durability).await
    }

    /// Tries to append the first frame after a restart to the old log's last segment, so that a
    /// restart does not use up a segment. This applies after a clean shutdown and on a nearly full
    /// volume. Returns `None` if the frame must go to a new segment.
    async fn resume_last_segment(&self, bytes: u64) -> Result<Option<OpenSegment>, StoreError> {
        let volume = &self.0.own_volumes[0];
        let (resume_at, ends) = {
            let log = self.0.log.borrow();
            (log.resume_at, log.ends())
        };
        let fits = |open_segment: &OpenSegment| open_segment.end + bytes <= volume.geometry.segment_bytes();
        // Frames of a torn tail may be after the log's end, and clearing them takes longer than
        // beginning a new segment. A segment that was sealed at a clean shutdown has no such
        // frames.
        let was_open =
            |open_segment: &OpenSegment| ends.iter().any(|(segment, _)| *segment == open_segment.segment);
        let mut open_segment =
            resume_at.filter(fits).filter(|open_segment| volume.lacks_segments() || !was_open(open_segment));
        if let Some(there) = open_segment {
            match if was_open(&there) { volume.zero_tail(there).await } else { Ok(()) } {
                Ok(()) => volume.reopen_log(there, &ends).await?,
                Err(_) => open_segment = None,
            }
        }
        let mut log = self.0.log.borrow_mut();
        // Clear `resume_at` only now, because it protects the segment from compaction until the
        // device map marks it as open.
        (log.open_segment, log.resume_at) = (open_segment.or(log.open_segment), None);
        Ok(open_segment)
    }

    /// Prepares in the background the segment that the first write would otherwise wait for. Call
    /// this after [`Store::start`] if a write is certain to come.
    pub fn prepare_first_write(&self) {
        let log = self.0.log.borrow();
        let is_sealed = |last: OpenSegment| log.ends().iter().all(|(open, _)| *open != last.segment);
        if self.0.absent.is_none() && log.open_segment.is_none() && !log.resume_at.is_some_and(is_sealed) {
            self.prepare_next_segment();
        }
    }

    /// Starts to prepare the log's next segment, unless that has been done or space is short.
    fn prepare_next_segment(&self) {
        let volume = &self.0.own_volumes[0];
        if !volume.may_prepare_log_segment() || self.0.log.borrow().stopping {
            return;
        }
        let (store, Some(preparation)) = (self.clone(), volume.log_preparation.try_take(1)) else { return };
        self.0.env.spawn(async move {
            if store.0.own_volumes[0].prepare_log_segment(&preparation).await.is_err() {
                store.fail_log();
            }
        });
    }

    /// Seals the open log segment and lets the log continue in a new one.
    async fn roll(&self) -> Result<OpenSegment, StoreError> {
        // Flush first, because a sealed end in the device map asserts that everything before it is
        // durable.
        self.flush_log().await?;
        let ends = self.0.log.borrow().ends();
        let volume = &self.0.own_volumes[0];
        let (segment, generation) = volume.roll_log(&ends).await?;
        volume.preallocate_reserve(0).await;
        let (open_segment, mut log) = (OpenSegment { segment, generation, end: 0 }, self.0.log.borrow_mut());
        (log.open_segment, log.must_roll) = (Some(open_segment), false);
        Ok(open_segment)
    }

    /// Makes every log frame that was written durable.
    pub(crate) async fn flush_log(&self) -> Result<(), StoreError> {
        let (written, flushed) = {
            let log = self.0.log.borrow();
            (log.written_seq, log.flushed_seq)
        };
        if flushed >= written {
            return Ok(());
        }
        self.0.volumes.flush(self.0.own_volumes[0].id).await?;
        {
            let mut log = self.0.log.borrow_mut();
            log.flushed_seq = log.flushed_seq.max(written);
            log.unflushed_bytes = 0;
        }
        self.free_dropped();
        Ok(())
    }

    /// The current latency of making a log frame durable, in nanoseconds. With a relaxed sync
    /// policy this is the write latency. `None` if no frame was written for a few seconds.
    ///
    /// Poll this more than once a second. A longer gap is taken for a pause of the core, and counts
    /// as one second.
    #[must_use]
    pub fn flush_ns(&self) -> Option<u64> {
        self.0.log.borrow_mut().flush_time.now(self.0.env.mono_ns())
    }

    /// Like [`Self::flush_ns`], but for the slowest recent frame, or 0. It is bounded for a frame
    /// that hangs.
    #[must_use]
    pub fn peak_flush_ns(&self) -> u64 {
        self.0.log.borrow_mut().flush_time.peak(self.0.env.mono_ns())
    }

    /// The number of the last log frame that was written.
    #[must_use]
    pub fn last_written_frame(&self) -> u64 {
        self.0.log.borrow().written_seq
    }

    /// Waits until this log frame, all earlier frames and the bodies that they reference are
    /// durable, regardless of the sync policy. Flushes if necessary.
    ///
    /// # Errors
    /// `Failed`, or device errors: the log has failed then, because a flush that is repeated proves
    /// nothing.
    pub async fn flush_through(&self, frame: u64) -> Result<(), StoreError> {
        if self.is_failed() {
            return Err(StoreError::Failed);
        }
        if self.0.log.borrow().flushed_seq >= frame {
            return Ok(());
        }
        let flushed = self.flush_all().await;
        if flushed.is_err() {
            self.fail_log();
        }
        flushed
    }

    /// Flushes all volumes of this shard, the log's volume last. A frame must not become durable
    /// before the bodies that it references.
    async fn flush_all(&self) -> Result<(), StoreError> {
        for volume in self.0.own_volumes.iter().skip(1) {
            self.0.volumes.flush(volume.id).await?;
        }
        self.flush_log().await
    }

    /// With `sync = threshold`, starts a flush when enough bytes of log are not flushed yet.
    fn flush_by_policy(&self) {
        let SyncPolicy::Threshold { bytes } = self.0.config.sync else { return };
        if self.0.log.borrow().unflushed_bytes < bytes {
            return;
        }
        self.0.log.borrow_mut().unflushed_bytes = 0;
        let store = self.clone();
        self.0.env.spawn(async move { store.flush_or_fail().await });
    }

    /// The task that flushes the log every `ms` milliseconds with `sync = periodic`.
    pub(crate) async fn run_periodic_flush(self, ms: u64) {
        while !self.0.log.borrow().failed && !self.0.log.borrow().stopping {
            self.0.env.sleep(ms * 1_000_000).await;
            self.flush_or_fail().await;
        }
    }

    async fn flush_or_fail(&self) {
        if self.flush_log().await.is_err() {
            self.fail_log();
        }
    }

    /// Marks a volume of any shard as failed. No further write to it is issued or acknowledged.
    /// Reads continue for as long as they succeed.
    pub fn lose(&self, volume: VolumeId) {
        self.0.volumes.lose(volume);
        if self.0.own_volumes[0].id == volume {
            self.fail_log();
        }
    }

    /// Fails the log: refuses all writes from now on and fails the commits that wait.
    pub(crate) fn fail_log(&self) {
        let frames: Vec<OpenFrame> = {
            let mut log = self.0.log.borrow_mut();
            log.failed = true;
            std::iter::from_fn(|| log.take_frame()).collect()
        };
        self.forget_pending();
        for frame in frames {
            frame.completion.decide(FrameState::Failed);
        }
        self.0.volumes.failure.notify_all();
    }

    /// Completes when the log or a volume fails after this call.
    pub fn next_failure(&self) -> impl Future<Output = ()> + '_ {
        self.0.volumes.failure.notified()
    }

    /// Waits until all records that were appended to the log so far are written.
    pub(crate) async fn drain_log(&self) -> Result<(), StoreError> {
        let last = self.0.log.borrow().last_completion();
        self.0.log_work.notify_all();
        last.wait().await.map(drop)
    }
}
