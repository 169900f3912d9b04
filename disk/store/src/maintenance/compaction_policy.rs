//! Chooses the next log segment to compact.
//!
//! Invariant: a segment is compacted only after a checkpoint has advanced the replay position past
//! it. Runs on the shard that owns the volume.

use stria_env::Env;

use crate::{
    log::usage::LogSegment, maintenance::compaction::WASTE_BYTES, space::volume::Volume, store::Store,
};

/// Frame headers and padding add at most one byte per this many bytes of packed rows.
const FRAMES_SHARE: u64 = 16;

/// Unless space is short, a log of up to this many segments is not compacted. Neither is a log too
/// short to trigger a checkpoint.
const SEGMENTS_UNCOMPACTED_MAX: usize = 4;

/// When space is short, a log segment is compacted only if at least one in this many of its bytes
/// is freed.
const GAIN_SHARE: u64 = 16;

/// When space is so short that deletions are rejected, a segment is compacted if that frees at
/// least one in this many of its bytes. This is just above the packing overhead.
const GAIN_SHARE_URGENT: u64 = 64;

/// If no segment would free enough, the oldest is compacted provided that one in this many bytes of
/// the log is dead. The dead bytes are then deletions, which can be dropped only once no older
/// record is left for them to hide.
const DEAD_SHARE: u64 = 8;

impl<E: Env> Store<E> {
    /// The next log segment to compact: the oldest if more than half of the log is dead or, when
    /// space is short, the emptiest. Returns `None` if no segment is worth it, if a compaction is
    /// running, or if a checkpoint is needed first.
    #[must_use]
    pub fn compaction_candidate(&self) -> Option<LogSegment> {
        if self.0.is_compacting.get() || self.is_failed() {
            return None;
        }
        for volume in &self.0.own_volumes {
            let Some(segment) = self.segment_worth_compacting(volume) else { continue };
            if volume.is_below_position(segment.generation, segment.end) {
                return Some(segment);
            }
            self.0.checkpoints.wanted.set(true);
        }
        None
    }

    /// The log segment of a volume that is worth compaction, if there is one.
    fn segment_worth_compacting(&self, volume: &Volume<E>) -> Option<LogSegment> {
        let (sealed, log_usage) = (self.sealed_log_segments(volume), self.0.log_usage.borrow());
        if let Some(corrupt) = sealed.iter().find(|segment| self.is_due_for_salvage(volume, segment)) {
            return Some(*corrupt);
        }
        let live_bytes = log_usage.live_bytes();
        let segment_bytes = volume.geometry.segment_bytes();
        let sealed_bytes: u64 = sealed.iter().map(|segment| u64::from(segment.end)).sum();
        let count = volume.log_segments().len();
        let oldest = sealed.first().copied().filter(|segment| segment.is_oldest);
        if !volume.is_low() || count < 2 {
            // The log of a volume inherited from a removed shard is compacted as soon as half of it
            // is dead. Its size is measured in whole segments, because each restart may leave a
            // nearly empty segment that takes as much space as a full one.
            let worth_bytes = self.0.config.checkpoint_log_bytes.max(2 * live_bytes);
            let taken_bytes = sealed.len() as u64 * segment_bytes;
            return oldest.filter(|_| count > SEGMENTS_UNCOMPACTED_MAX && taken_bytes > worth_bytes);
        }
        let is_awaited = !self.log_accepts_deletions();
        let gain_min = segment_bytes / if is_awaited { GAIN_SHARE_URGENT } else { GAIN_SHARE };
        let gain = |segment: &LogSegment| {
            let carried = log_usage.rewrite_bytes(segment);
            segment_bytes.saturating_sub(carried + carried / FRAMES_SHARE + WASTE_BYTES)
        };
        // Segments that replay still reads come last: a checkpoint has to be written before they
        // can be freed.
        let emptiest = sealed
            .iter()
            .filter(|segment| gain(segment) >= gain_min)
            .max_by_key(|segment| (volume.is_below_position(segment.generation, segment.end), gain(segment)));
        let dead_bytes = sealed_bytes.saturating_sub(live_bytes + live_bytes / FRAMES_SHARE);
        emptiest.copied().or(oldest.filter(|_| is_awaited || dead_bytes > sealed_bytes / DEAD_SHARE))
    }

    /// Sealed log segments of a volume, the oldest first, without the one in which the log may
    /// continue.
    fn sealed_log_segments(&self, volume: &Volume<E>) -> Vec<LogSegment> {
        let resume_at = self.0.log.borrow().resume_at.filter(|_| volume.id == self.0.own_volumes[0].id);
        let sealed = |(nth, (segment, generation, end)): (usize, (u32, u64, Option<u32>))| {
            let is_left = resume_at.is_some_and(|open_segment| open_segment.generation == generation);
            let sealed =
                LogSegment { volume: volume.id, segment, generation, end: end?, is_oldest: nth == 0 };
            (!is_left).then_some(sealed)
        };
        volume.log_segments().iter().copied().enumerate().filter_map(sealed).collect()
    }

    /// The oldest log segment of each volume of this shard if it is before the replay position,
    /// whether or not it is worth compacting. This serves to drain an entire volume. Empty while a
    /// compaction is running.
    #[must_use]
    pub fn oldest_log_segments(&self) -> Vec<LogSegment> {
        if self.0.is_compacting.get() || self.is_failed() {
            return Vec::new();
        }
        let oldest = |volume: &Volume<E>| {
            let oldest = self.sealed_log_segments(volume).into_iter().find(|segment| segment.is_oldest)?;
            volume.is_below_position(oldest.generation, oldest.end).then_some(oldest)
        };
        self.0.own_volumes.iter().filter_map(oldest).collect()
    }
}
