//! Replays the log of one volume, frame by frame, up to its end or to a missing frame.
//!
//! Invariant: a frame is applied only if it verifies and chains to its predecessor. The frames
//! after a bad frame determine whether it is a torn tail or corruption. Used only at startup, by
//! the core that owns the volume.

use std::collections::BTreeMap;

use stria_base::PgId;
use stria_env::Env;
use stria_wal::{Chain, End, FRAME_HEADER_BYTES, FrameHeader, Record, RecordKind, find_end, records};

use crate::{
    error::StoreError,
    index::recovered::{PgRows, ReplayedChange, put},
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
    let reader = LogReader { env, disk, info, rows: &mut rows, report: &mut report, rescue };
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
            RecordKind::Relocated => false,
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
}

/// Where reading one log segment ended.
struct SegmentEnd {
    /// Bytes of log in the segment.
    bytes: u64,
    /// Whether a frame before the segment's sealed end, or a frame that had been acknowledged, is
    /// unreadable.
    is_corrupt: bool,
}

impl<E: Env> LogReader<'_, E> {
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
            manifest: None,
            end: start,
            has_content: false,
            replayed_bytes: 0,
            needs_full_replay: false,
            is_absent: false,
        };
        let (frames_before, bytes_before) = (self.report.frames, self.report.bytes);
        for (segment, generation, end) in segments {
            let from = follows.filter(|start| start.generation == generation).map_or(0, |start| start.offset);
            let found = self.read_segment((segment, generation, end), from, &mut volume).await?;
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
        volume.has_content = self.report.frames > frames_before || volume.is_corrupt;
        volume.replayed_bytes = self.report.bytes - bytes_before;
        self.report.corrupt_logs += u64::from(volume.is_corrupt);
        Ok((volume, self.rescue))
    }

    /// Reads the frames of one log segment from byte `from` on, up to the segment's sealed end or,
    /// in an open segment, up to the first place without a valid frame.
    async fn read_segment(
        &mut self,
        (segment, generation, end): (u32, u64, Option<u32>),
        from: u64,
        volume: &mut VolumeReplay,
    ) -> Result<SegmentEnd, StoreError> {
        let geometry = self.info.geometry;
        let uuid = self.info.identity.store_uuid;
        let segment_id = SegmentId { uuid, volume: volume.volume(), geometry, segment, generation };
        let end_bytes = end.map_or(geometry.segment_bytes(), u64::from);
        let mut window = SegmentReader::new(self.env, self.disk, segment_id, end_bytes);
        window.skip_to(from.min(end_bytes));
        // No frame may be missing after a replay position. Without one, the log starts at the first
        // frame found, because older segments may have been compacted. From there on, no frame of
        // the segment may be missing.
        let follows = self.info.position.is_some() && self.rescue.is_empty();
        let mut chain = follows.then_some(Chain { next_seq: volume.next_seq, prev_hash: volume.prev_hash });
        while let Some(header) = window.frame().await? {
            let chain = chain.get_or_insert(Chain { next_seq: header.seq, prev_hash: header.prev_hash });
            if header.seq < volume.next_seq || !chain.accept(&header) {
                break;
            }
            self.apply(&window, &header);
            volume.next_seq = header.seq + 1;
            volume.prev_hash = header.hash();
            window.advance(header.frame_bytes());
        }
        self.report.bytes += window.at - from.min(end_bytes);
        let log_bytes = window.at;
        if log_bytes == end_bytes {
            return Ok(SegmentEnd { bytes: log_bytes, is_corrupt: false });
        }
        let next = Chain { next_seq: volume.next_seq, prev_hash: volume.prev_hash };
        let behind = window.frames_after_end(next).await?;
        let proven = find_end(volume.next_seq, behind.iter().map(|(_, header)| *header)) == End::Corrupt;
        // Without proof of corruption the log ends here, possibly in a torn tail. An unreadable
        // block could contain anything, so it is treated as corruption.
        if end.is_none() && !proven && !window.unreadable {
            self.report.torn += u64::from(window.tail_was_written);
            volume.is_torn |= window.tail_was_written;
            return Ok(SegmentEnd { bytes: log_bytes, is_corrupt: false });
        }
        let kept_end = self.apply_frames_after_gap(segment_id, end_bytes, behind, volume).await?;
        Ok(SegmentEnd { bytes: end.map_or(kept_end.max(log_bytes), u64::from), is_corrupt: true })
    }

    /// Applies the valid frames that follow an unreadable part of a segment. Returns the offset in
    /// the segment at which the last of them ends.
    async fn apply_frames_after_gap(
        &mut self,
        segment_id: SegmentId,
        end_bytes: u64,
        behind: Vec<(u64, FrameHeader)>,
        volume: &mut VolumeReplay,
    ) -> Result<u64, StoreError> {
        let mut last_end = 0;
        for (at, header) in behind {
            let mut window = SegmentReader::new(self.env, self.disk, segment_id, end_bytes);
            window.skip_to(at);
            // The frame was valid a moment ago. If it no longer is, the drive is failing and more
            // of the log is lost.
            if window.frame().await?.is_some_and(|again| again == header) {
                self.apply(&window, &header);
                last_end = at + header.frame_bytes();
                if header.seq >= volume.next_seq {
                    volume.next_seq = header.seq + 1;
                    volume.prev_hash = header.hash();
                }
            }
        }
        Ok(last_end)
    }

    /// Applies the changes of the reader's current frame.
    fn apply(&mut self, window: &SegmentReader<'_, E>, header: &FrameHeader) {
        let payload = window.payload(header);
        let segment_id = window.segment_id;
        let payload_at = segment_id.offset() + window.at + FRAME_HEADER_BYTES as u64;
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
            pg.seq_high = pg.seq_high.max(record.pg_seq);
            if !is_before && record.kind != RecordKind::Relocated {
                pg.found_number(record.pg_seq);
            }
            if let Some(incomplete_since) = record.mark() {
                pg.found_mark(record.pg_seq, incomplete_since);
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
                    bytes: change.bytes as u32,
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
                pg.add_uncommitted(key, slot, is_before);
            }
        }
    }
}
