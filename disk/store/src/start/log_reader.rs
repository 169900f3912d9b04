//! Replays the log of one volume, frame by frame, up to its end or to a missing frame.
//!
//! Invariant: a frame is applied only if it verifies and chains to its predecessor. The frames
//! after a bad frame determine whether it is a torn tail or corruption. A corrupt frame is restored
//! if its successor has its outline. Used only at startup, by the shard that owns the volume.

use std::collections::BTreeMap;

use bytes::Bytes;
use stria_base::PgId;
use stria_env::Env;
use stria_wal::{
    Chain, End, FRAME_HEADER_BYTES, FrameHeader, OutlineBuilder, Record, RecordKind, find_end, logged_bytes,
    records, restore_frame,
};

use crate::{
    error::StoreError,
    index::recovered::{PgRows, ReplayedChange, UncommittedChange, put},
    log::segment_reader::{SegmentId, SegmentReader},
    row::{LogLocation, row_of},
    space::{
        map::DeviceMap,
        superblock::{Position, VolumeInfo},
    },
    start::{
        open::read_map,
        report::{ReplayReport, VolumeReplay},
    },
};

/// The result of replaying the log of one volume.
pub(crate) struct LogRead {
    pub(crate) volume: VolumeReplay,
    pub(crate) rows: BTreeMap<PgId, PgRows>,
    pub(crate) rescue: BTreeMap<PgId, FullReplayRows>,
    pub(crate) report: ReplayReport,
}

/// Replays the log of a volume from the replay position. For the PGs in `rescue`, also replays the
/// part before it.
pub(crate) async fn read_log<E: Env>(
    env: &E,
    disk: &E::Disk,
    info: &VolumeInfo,
    rescue: BTreeMap<PgId, FullReplayRows>,
) -> Result<LogRead, StoreError> {
    let (map, map_slot) = read_map(env, disk, info).await?;
    let (mut rows, mut report) = (BTreeMap::new(), ReplayReport::default());
    let reader =
        LogReader { env, disk, info, rows: &mut rows, report: &mut report, rescue, last_frame: None };
    let (volume, rescue) = reader.read_all(map, map_slot).await?;
    Ok(LogRead { volume, rows, rescue, report })
}

/// The changes before the replay position, for a PG whose runs are corrupt or lost.
#[derive(Default)]
pub(crate) struct FullReplayRows {
    pub(crate) rows: BTreeMap<Box<[u8]>, ReplayedChange>,
    /// All records of the PG from number 1 up to this number were found.
    pub(crate) number: u64,
}

impl FullReplayRows {
    /// Notes the next record of the PG in the log.
    fn found(&mut self, record: &Record<'_>) {
        let follows = match record.kind {
            RecordKind::Changes | RecordKind::Replicated => record.pg_seq == self.number + 1,
            RecordKind::Epoch => self.number >= record.kept && record.pg_seq > self.number,
            RecordKind::Relocated | RecordKind::Discard => false,
        };
        if follows {
            self.number = record.pg_seq;
        }
    }
}

struct LogReader<'a, E: Env> {
    env: &'a E,
    disk: &'a E::Disk,
    info: &'a VolumeInfo,
    rows: &'a mut BTreeMap<PgId, PgRows>,
    report: &'a mut ReplayReport,
    /// The PGs that are replayed from the start of the log, because their runs are corrupt or lost.
    rescue: BTreeMap<PgId, FullReplayRows>,
    last_frame: Option<FramePlace>,
}

/// A place in a log segment at which a frame may begin.
#[derive(Clone, Copy)]
struct FramePlace {
    segment_id: SegmentId,
    /// The byte offset in the segment.
    at: u64,
    /// The bytes of the segment that may hold frames.
    end: u64,
}

/// Where reading one log segment ended.
struct SegmentEnd {
    /// Bytes of log in the segment.
    bytes: u64,
    /// Whether a frame before the segment's sealed end, or a frame that had been acknowledged, is
    /// unreadable.
    is_corrupt: bool,
}

/// Whether `header` is that of the next frame of a segment. If so, the log ends after it.
fn accept(chain: &mut Option<Chain>, header: &FrameHeader, volume: &mut VolumeReplay) -> bool {
    let chain = chain.get_or_insert(Chain { next_seq: header.seq, prev_hash: header.prev_hash });
    let is_next = header.seq >= volume.next_seq && chain.accept(header);
    if is_next {
        (volume.next_seq, volume.prev_hash) = (chain.next_seq, chain.prev_hash);
    }
    is_next
}

/// Asserts that nothing proves the frame `seq` to have been durable, before the log is cut there.
/// `behind` has the valid frames that follow it in its segment.
fn assert_may_be_torn(seq: u64, is_sealed: bool, behind: &[(u64, FrameHeader)]) {
    assert!(!is_sealed, "frame {seq} is discarded from a sealed segment");
    for (_, later) in behind.iter().filter(|(_, header)| header.seq > seq) {
        assert!(later.durable_upto < seq, "frame {seq} is discarded, but {} proves it durable", later.seq);
    }
}

impl<'a, E: Env> LogReader<'a, E> {
    async fn read_all(
        mut self,
        map: DeviceMap,
        map_slot: usize,
    ) -> Result<(VolumeReplay, BTreeMap<PgId, FullReplayRows>), StoreError> {
        let start = self.info.position;
        let is_rescue = !self.rescue.is_empty();
        let mut segments = map.log_segments();
        segments.retain(|(_, generation, _)| {
            is_rescue || start.is_none_or(|start| *generation >= start.generation)
        });
        let follows = start.filter(|_| !is_rescue);
        let mut volume = VolumeReplay {
            info: *self.info,
            map,
            map_slot,
            open_ends: Vec::new(),
            next_seq: follows.map_or(1, |start| start.next_seq),
            prev_hash: follows.map_or(0, |start| start.prev_hash),
            is_corrupt: false,
            is_torn: false,
            restored_frames: Vec::new(),
            outline: Bytes::new(),
            unproven_fragments: Vec::new(),
            manifest: None,
            end: start,
            has_content: false,
            replayed_bytes: 0,
            needs_full_replay: false,
            is_absent: false,
        };
        let (frames_before, bytes_before) = (self.report.frames, self.report.bytes);
        for (nth, &(segment, generation, end)) in segments.iter().enumerate() {
            let from = follows.filter(|start| start.generation == generation).map_or(0, |start| start.offset);
            let first = FramePlace { at: from, ..self.start_of((segment, generation, end)) };
            let next = segments[nth + 1..].iter().map(|next| self.start_of(*next)).find(|next| next.end > 0);
            let found = self.read_segment(first, end.is_some(), next, &mut volume).await?;
            volume.is_corrupt |= found.is_corrupt;
            if end.is_none() {
                volume.open_ends.push((segment, found.bytes as u32));
            }
            let (next_seq, prev_hash) = (volume.next_seq, volume.prev_hash);
            volume.end = Some(Position { generation, offset: found.bytes, next_seq, prev_hash });
        }
        if let Some(start) = start
            && volume.next_seq < start.next_seq
        {
            (volume.next_seq, volume.prev_hash) = (start.next_seq, start.prev_hash);
            volume.end = Some(start);
        }
        for (id, pg) in self.rows.iter_mut() {
            pg.settle(self.rescue.get_mut(id).map(|rescued| &mut rescued.rows));
        }
        self.read_last_frame(&mut volume).await?;
        self.report.restored_frames += volume.restored_frames.len() as u64;
        volume.has_content = self.report.frames > frames_before || volume.is_corrupt;
        volume.replayed_bytes = self.report.bytes - bytes_before;
        self.report.corrupt_logs += u64::from(volume.is_corrupt);
        Ok((volume, self.rescue))
    }

    fn start_of(&self, (segment, generation, end): (u32, u64, Option<u32>)) -> FramePlace {
        let (geometry, identity) = (self.info.geometry, self.info.identity);
        let segment_id =
            SegmentId { uuid: identity.store_uuid, volume: identity.volume, geometry, segment, generation };
        FramePlace { segment_id, at: 0, end: end.map_or(geometry.segment_bytes(), u64::from) }
    }

    fn reader_at(&self, place: FramePlace) -> SegmentReader<'a, E> {
        let mut window = SegmentReader::new(self.env, self.disk, place.segment_id, place.end);
        window.skip_to(place.at.min(place.end));
        window
    }

    /// Reads the frames of one log segment from `first` on, up to the segment's sealed end or, in
    /// an open segment, up to the first place without a valid frame. The log continues at `next`.
    async fn read_segment(
        &mut self,
        first: FramePlace,
        is_sealed: bool,
        next: Option<FramePlace>,
        volume: &mut VolumeReplay,
    ) -> Result<SegmentEnd, StoreError> {
        // No frame may be missing after a replay position. Without one, the log starts at the first
        // frame found, because older segments may have been compacted. From there on, no frame of
        // the segment may be missing.
        let follows = self.info.position.is_some() && self.rescue.is_empty();
        let mut chain = follows.then_some(Chain { next_seq: volume.next_seq, prev_hash: volume.prev_hash });
        let mut window = self.reader_at(first);
        loop {
            while let Some(header) = window.frame().await?
                && accept(&mut chain, &header, volume)
            {
                let place = FramePlace { at: window.at, ..first };
                self.apply(place, &header, window.payload(&header));
                self.report.bytes += header.frame_bytes();
                window.advance(header.frame_bytes());
            }
            let bad = FramePlace { at: window.at, ..first };
            if bad.at == bad.end {
                return Ok(SegmentEnd { bytes: bad.at, is_corrupt: false });
            }
            let expected = Chain { next_seq: volume.next_seq, prev_hash: volume.prev_hash };
            let behind = window.frames_after_end(expected).await?;
            let is_proven = is_sealed
                || find_end(volume.next_seq, behind.iter().map(|(_, header)| *header)) == End::Corrupt;
            let successor = behind.first().map(|(at, _)| FramePlace { at: *at, ..first });
            // The bodies of a torn frame may never have been written. A marker has none.
            if let Some((header, payload)) =
                self.restore(bad, successor.or(next.filter(|_| is_sealed))).await?
                && (is_proven || header.count == 0)
                && accept(&mut chain, &header, volume)
            {
                self.apply(bad, &header, &payload);
                volume.restored_frames.push(bad.segment_id.offset() + bad.at);
                window = self.reader_at(FramePlace { at: bad.at + header.frame_bytes(), ..first });
                continue;
            }
            // Without proof of corruption the log ends here, possibly in a torn tail. An unreadable
            // block could contain anything, so it is treated as corruption.
            if !is_proven && !window.unreadable {
                self.report.torn += u64::from(window.tail_was_written);
                volume.is_torn |= window.tail_was_written;
                assert_may_be_torn(volume.next_seq, is_sealed, &behind);
                return Ok(SegmentEnd { bytes: bad.at, is_corrupt: false });
            }
            let kept_end = self.apply_frames_after_gap(first, behind, volume).await?;
            let bytes = if is_sealed { first.end } else { kept_end.max(bad.at) };
            return Ok(SegmentEnd { bytes, is_corrupt: true });
        }
    }

    /// Returns the header and the payload of the frame at `bad`, if the frame at `successor` has
    /// its outline.
    async fn restore(
        &self,
        bad: FramePlace,
        successor: Option<FramePlace>,
    ) -> Result<Option<(FrameHeader, Vec<u8>)>, StoreError> {
        let Some(successor) = successor else { return Ok(None) };
        let mut window = self.reader_at(successor).one_read_at_a_time();
        let Some(carrier) = window.frame().await? else { return Ok(None) };
        let restored = restore_frame(window.outline(&carrier), bad.segment_id.seed(bad.at));
        Ok(restored.filter(|(header, _)| header.generation == bad.segment_id.generation))
    }

    /// Finds the outline that the first new frame must carry, and the fragments that may be torn.
    /// A log without outlines has neither.
    async fn read_last_frame(&self, volume: &mut VolumeReplay) -> Result<(), StoreError> {
        let Some(place) = self.last_frame else { return Ok(()) };
        let mut window = self.reader_at(place).one_read_at_a_time();
        let last = window.frame().await?.filter(|header| header.hash() == volume.prev_hash);
        let Some(header) = last else { return Ok(()) };
        let payload = window.payload(&header);
        volume.outline = OutlineBuilder::of_payload(payload).finish(&header, place.segment_id.seed(place.at));
        for record in records(payload).flatten() {
            if record.kind == RecordKind::Changes && record.pg.0 >= self.info.identity.pg_count {
                let added = record.changes().filter(|change| !change.delete);
                volume.unproven_fragments.extend(added.map(|change| (record.pg, change.key.into())));
            }
        }
        Ok(())
    }

    /// Applies the valid frames that follow an unreadable part of a segment. Returns the offset in
    /// the segment at which the last of them ends.
    async fn apply_frames_after_gap(
        &mut self,
        segment: FramePlace,
        behind: Vec<(u64, FrameHeader)>,
        volume: &mut VolumeReplay,
    ) -> Result<u64, StoreError> {
        let mut last_end = 0;
        for (at, header) in behind {
            let place = FramePlace { at, ..segment };
            let mut window = self.reader_at(place);
            // The frame was valid a moment ago. If it no longer is, the drive is failing and more
            // of the log is lost.
            if window.frame().await?.is_some_and(|again| again == header) {
                self.apply(place, &header, window.payload(&header));
                last_end = at + header.frame_bytes();
                if header.seq >= volume.next_seq {
                    volume.next_seq = header.seq + 1;
                    volume.prev_hash = header.hash();
                }
            }
        }
        Ok(last_end)
    }

    /// Applies the changes of the frame at `place`.
    fn apply(&mut self, place: FramePlace, header: &FrameHeader, payload: &[u8]) {
        let (segment_id, has_outlines) = (place.segment_id, header.outline_bytes > 0);
        let payload_at = segment_id.offset() + place.at + FRAME_HEADER_BYTES as u64;
        self.last_frame = has_outlines.then_some(place);
        self.report.frames += 1;
        let is_before = self.info.position.is_some_and(|start| header.seq < start.next_seq);
        // Skipping undecodable records is safe: only a newer release could put one into a valid
        // frame, and the superblock's format version rejects such volumes earlier.
        for record in records(payload).flatten() {
            let rescued = self.rescue.get_mut(&record.pg);
            if is_before && rescued.is_none() {
                continue;
            }
            self.report.records += 1;
            let pg = self.rows.entry(record.pg).or_insert_with(|| PgRows::new(record.pg));
            if record.kind == RecordKind::Discard {
                pg.discard(record.pg_seq, record.kept);
                continue;
            }
            pg.seq_high = pg.seq_high.max(record.pg_seq);
            if !is_before && record.kind != RecordKind::Relocated {
                pg.found_number(record.pg_seq);
            }
            if let Some(incomplete_since) = record.mark() {
                if incomplete_since.is_some() {
                    pg.discard(record.pg_seq, header.seq + 1);
                }
                // Before the replay position, the mark that ended the backfill may be compacted.
                // The checkpoint has marked the PGs again that were still incomplete.
                if !is_before {
                    pg.found_mark(record.pg_seq, incomplete_since);
                }
            }
            if record.kind == RecordKind::Epoch {
                pg.add_epoch(record.kept, record.pg_seq);
            }
            pg.hlc_high = pg.hlc_high.max(record.hlc);
            let rows = match rescued {
                Some(rescued) => {
                    rescued.found(&record);
                    if is_before { &mut rescued.rows } else { &mut pg.rows }
                }
                None => &mut pg.rows,
            };
            let mut uncommitted: Vec<(Box<[u8]>, ReplayedChange)> = Vec::new();
            for change in record.changes() {
                pg.seq_high = pg.seq_high.max(change.seq);
                // Row timestamps matter too. A row rewritten by compaction keeps its timestamp, and
                // its original record may be gone.
                pg.hlc_high = pg.hlc_high.max(change.hlc);
                let location = LogLocation {
                    volume: segment_id.volume,
                    segment: segment_id.segment,
                    bytes: logged_bytes(change.bytes, change.inline_bytes(), has_outlines),
                };
                let row = if change.delete { None } else { row_of(&change, location, payload_at) };
                let slot = ReplayedChange { seq: change.seq, hlc: change.hlc, row };
                if record.kind == RecordKind::Replicated {
                    uncommitted.push((change.key.into(), slot));
                } else {
                    put(rows, change.key.into(), slot);
                }
            }
            for (key, slot) in uncommitted {
                pg.add_uncommitted(UncommittedChange { key, slot, frame: header.seq, is_before });
            }
        }
    }
}
