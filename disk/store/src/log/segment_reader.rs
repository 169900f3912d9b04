//! Reads a log segment sequentially, frame by frame, with read-ahead.
//!
//! Invariant: a block that fails to read three times is reported and treated as zeros. Valid frames
//! around it are kept. Runs on any shard, at startup and during compaction.

use std::collections::VecDeque;

use stria_base::VolumeId;
use stria_env::{
    Disk, Env,
    sync::{Receiver, oneshot},
};
use stria_wal::{Chain, FRAME_ALIGN, FRAME_HEADER_BYTES, FrameHeader, Seed, decode_frame};

use crate::{
    error::StoreError,
    log::frames::RECORD_BYTES_MAX,
    space::{io::wait_for_buf, map::Geometry},
};

/// At most this many bytes of log are read at once.
const READ_BYTES: u64 = 1 << 20;
/// The number of attempts to read a block before it is considered unreadable.
pub(crate) const BLOCK_READS_MAX: u32 = 3;
/// This many reads of a log segment are in flight at once.
const READS_IN_FLIGHT: usize = 4;
/// How far to search for the next frame after an unreadable one, which may have had the maximum
/// size.
const SCAN_BYTES: u64 = RECORD_BYTES_MAX + 2 * FRAME_ALIGN;

/// Identifies one use of a segment as log. The generation distinguishes it from earlier uses.
#[derive(Clone, Copy)]
pub(crate) struct SegmentId {
    pub(crate) uuid: u128,
    pub(crate) volume: VolumeId,
    pub(crate) geometry: Geometry,
    pub(crate) segment: u32,
    pub(crate) generation: u64,
}

impl SegmentId {
    pub(crate) fn offset(self) -> u64 {
        self.geometry.offset(self.segment)
    }

    /// The seed of the frame at byte `at` of the segment.
    pub(crate) fn seed(self, at: u64) -> Seed {
        Seed::new(self.uuid, self.volume.0, self.offset() + at)
    }
}

/// Fills a buffer from byte `offset` of a disk; with zeros when that fails [`BLOCK_READS_MAX`]
/// times. Returns whether it could be read.
pub(crate) async fn read_or_zeros<D: Disk>(disk: &D, offset: u64, mut buf: D::Buf) -> (bool, D::Buf) {
    for _ in 0..BLOCK_READS_MAX {
        let result;
        (result, buf) = disk.read(offset, buf).await;
        if result.is_ok() {
            return (true, buf);
        }
    }
    buf.fill(0);
    (false, buf)
}

type Read<E> = Receiver<(u64, std::io::Result<()>, <E as Env>::Buf)>;

/// Reads a log segment sequentially, with read-ahead.
pub(crate) struct SegmentReader<'a, E: Env> {
    env: &'a E,
    disk: &'a E::Disk,
    pub(crate) segment_id: SegmentId,
    /// Bytes of the log segment that may hold frames.
    end: u64,
    /// The offset of the next frame in the segment.
    pub(crate) at: u64,
    bytes: Vec<u8>,
    start: usize,
    next_read: u64,
    in_flight: VecDeque<Read<E>>,
    in_flight_max: usize,
    /// Whether any block of the segment stayed unreadable after retries.
    pub(crate) unreadable: bool,
    /// Whether the remains of a frame follow the last valid one. Set by
    /// [`SegmentReader::frames_after_end`].
    pub(crate) tail_was_written: bool,
}

impl<'a, E: Env> SegmentReader<'a, E> {
    pub(crate) fn new(env: &'a E, disk: &'a E::Disk, segment_id: SegmentId, end: u64) -> Self {
        Self {
            env,
            disk,
            segment_id,
            end,
            at: 0,
            bytes: Vec::new(),
            start: 0,
            next_read: 0,
            in_flight: VecDeque::new(),
            in_flight_max: READS_IN_FLIGHT,
            unreadable: false,
            tail_was_written: false,
        }
    }

    /// Keeps only one read in flight, for work that must not burden the device.
    pub(crate) fn one_read_at_a_time(self) -> Self {
        Self { in_flight_max: 1, ..self }
    }

    /// Starts at byte `at` of the log segment instead of its beginning.
    pub(crate) fn skip_to(&mut self, at: u64) {
        (self.at, self.next_read) = (at, at);
    }

    pub(crate) fn data(&self) -> &[u8] {
        &self.bytes[self.start..]
    }

    /// The records of the next log frame, as bytes.
    pub(crate) fn payload(&self, header: &FrameHeader) -> &[u8] {
        &self.data()[FRAME_HEADER_BYTES..][..header.payload_bytes as usize]
    }

    /// The outline of its predecessor that the next frame carries, unverified.
    pub(crate) fn outline(&self, header: &FrameHeader) -> &[u8] {
        &self.data()[FRAME_HEADER_BYTES + header.payload_bytes as usize..][..header.outline_bytes as usize]
    }

    fn seed(&self) -> Seed {
        self.segment_id.seed(self.at)
    }

    /// Returns the header of the next frame without advancing, or `None` if there is no valid
    /// frame.
    pub(crate) async fn frame(&mut self) -> Result<Option<FrameHeader>, StoreError> {
        if !self.have(FRAME_ALIGN).await? {
            return Ok(None);
        }
        let Some(header) = FrameHeader::decode(self.data(), self.seed()) else { return Ok(None) };
        let bytes = header.frame_bytes();
        if header.generation != self.segment_id.generation || !self.have(bytes).await? {
            return Ok(None);
        }
        Ok(decode_frame(self.data(), self.seed(), self.segment_id.generation).map(|frame| frame.header))
    }

    /// Advances to the next valid frame and returns its header, or `None` at the segment's end.
    pub(crate) async fn next_valid_frame(&mut self) -> Result<Option<FrameHeader>, StoreError> {
        while self.have(FRAME_ALIGN).await? {
            if let Some(header) = self.frame().await? {
                return Ok(Some(header));
            }
            self.advance(FRAME_ALIGN);
        }
        Ok(None)
    }

    pub(crate) fn advance(&mut self, bytes: u64) {
        self.start += bytes as usize;
        self.at += bytes;
        // Consumed bytes are discarded in large batches, so that each byte is moved about once.
        if self.start as u64 >= 4 * READ_BYTES || self.start == self.bytes.len() {
            self.bytes.drain(..self.start);
            self.start = 0;
        }
    }

    /// Offsets and headers of the valid frames after the end of the log. The search continues for
    /// as many bytes as an unreadable frame may take. `next` describes the frame that would have
    /// continued the log.
    ///
    /// Segments are reused without being erased, so not every byte after the end is a discarded
    /// tail. The tail counts as written if the expected header is recognizable, if valid frames
    /// follow, or if there is any data in a segment that shows no sign of an earlier use.
    pub(crate) async fn frames_after_end(
        &mut self,
        next: Chain,
    ) -> Result<Vec<(u64, FrameHeader)>, StoreError> {
        let mut found = Vec::new();
        let mut limit = self.at + SCAN_BYTES;
        let has_header = self.have(FRAME_ALIGN).await?
            && FrameHeader::is_remnant(
                self.data(),
                self.segment_id.generation,
                next.next_seq,
                next.prev_hash,
            );
        let (mut has_data, mut has_old_frames, mut ends_blank) = (false, false, false);
        while self.at < self.end.min(limit) && self.have(FRAME_ALIGN).await? {
            ends_blank = self.data().starts_with(&[0; FRAME_ALIGN as usize]);
            has_data |= !ends_blank;
            has_old_frames |= FrameHeader::decode(self.data(), self.seed())
                .is_some_and(|header| header.generation != self.segment_id.generation);
            match self.frame().await? {
                Some(header) => {
                    found.push((self.at, header));
                    self.advance(header.frame_bytes());
                    limit = self.at + SCAN_BYTES;
                }
                None => self.advance(FRAME_ALIGN),
            }
        }
        self.tail_was_written = has_header || !found.is_empty() || has_data && ends_blank && !has_old_frames;
        Ok(found)
    }

    /// Reads until `bytes` bytes past the current offset are in memory. Returns false if the
    /// segment ends first.
    async fn have(&mut self, bytes: u64) -> Result<bool, StoreError> {
        if self.at + bytes > self.end {
            return Ok(false);
        }
        while (self.data().len() as u64) < bytes {
            self.read_ahead()?;
            let Some(read) = self.in_flight.pop_front() else { return Ok(false) };
            let Some((offset, result, buf)) = read.await else { return Err(StoreError::Failed) };
            match result {
                Ok(()) => self.bytes.extend_from_slice(&buf),
                // An unreadable range is treated like a corrupt one: valid frames around it are
                // kept.
                Err(_) => {
                    drop(buf);
                    self.read_blocks(offset).await;
                }
            }
        }
        Ok(true)
    }

    /// Reads a range of the log segment block by block, with zeros in place of what cannot be read.
    async fn read_blocks(&mut self, offset: u64) {
        let end = (offset + READ_BYTES).min(self.end);
        for block in (offset..end).step_by(FRAME_ALIGN as usize) {
            // Waits for a buffer instead of failing, because the range is already read in part.
            let buf = wait_for_buf(self.env, FRAME_ALIGN as usize).await;
            let (is_read, buf) = read_or_zeros(self.disk, self.segment_id.offset() + block, buf).await;
            self.unreadable |= !is_read;
            self.bytes.extend_from_slice(&buf);
        }
    }

    fn read_ahead(&mut self) -> Result<(), StoreError> {
        while self.in_flight.len() < self.in_flight_max && self.next_read < self.end {
            let offset = self.next_read;
            let bytes = READ_BYTES.min(self.end - offset);
            let Some(buf) = self.env.buf(bytes as usize) else {
                return if self.in_flight.is_empty() { Err(StoreError::NoBuffer) } else { Ok(()) };
            };
            let (done, read) = oneshot();
            let disk = self.disk.clone();
            let from = self.segment_id.offset() + offset;
            self.env.spawn(async move {
                let (result, buf) = disk.read(from, buf).await;
                done.send((offset, result, buf));
            });
            self.in_flight.push_back(read);
            self.next_read += bytes;
        }
        Ok(())
    }
}
