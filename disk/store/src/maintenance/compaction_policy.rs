//! Chooses the next log segment to compact.
//!
//! A log that exceeds twice its live bytes is compacted in a burst, emptiest segment first. The
//! rewritten rows share the open segment with new writes. One segment at a time would leave them in
//! sparse segments, to be rewritten repeatedly. A burst packs them into dense ones, which stay.
//!
//! Only the oldest segment drops its tombstones. Once they take much space, all segments that exist
//! at that time are therefore compacted oldest first.
//!
//! Invariant: a segment is compacted only after a checkpoint has advanced the replay position past
//! it. Runs on the shard that owns the volume.

use stria_env::Env;

use crate::{
    log::usage::LogSegment,
    maintenance::compaction::WASTE_BYTES,
    space::{compaction::LogFingerprint, volume::Volume},
    store::Store,
};

/// Frame headers and padding add at most one byte per this many bytes of packed rows.
const FRAMES_SHARE: u64 = 16;

/// Unless space is short, a busy log of up to this many segments is not compacted. Neither is one
/// that is too short to trigger a checkpoint.
const SEGMENTS_UNCOMPACTED_MAX: usize = 4;
/// The same for a quiet log.
const QUIET_SEGMENTS_UNCOMPACTED_MAX: usize = 2;

/// A burst ends once the log is below its limit by one in this many of its live bytes.
const BURST_SHARE: u64 = 4;

/// An early checkpoint is taken to cost as much as rewriting one in this many bytes of a segment.
const CHECKPOINT_SHARE: u64 = 4;

/// The log is compacted oldest first once it has a byte of tombstones per this many live bytes.
const TOMBSTONES_SHARE: u64 = 8;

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
    /// The next log segment to compact. Returns `None` if no segment is worth it, if a compaction
    /// is running, or if a checkpoint is needed first.
    #[must_use]
    pub fn compaction_candidate(&self) -> Option<LogSegment> {
        if self.0.is_compacting.get() || self.is_failed() {
            return None;
        }
        for volume in &self.0.own_volumes {
            let Some(segment) = self.segment_worth_compacting(volume) else { continue };
            if !self.0.own_volumes[0].has_backing_for_rows(self.0.log_usage.borrow().rewrite_bytes(&segment))
            {
                continue;
            }
            if volume.is_below_position(segment.generation, segment.end) {
                return Some(segment);
            }
            self.0.checkpoints.wanted.set(true);
        }
        None
    }

    /// The log segment of a volume that is worth compaction, if there is one.
    fn segment_worth_compacting(&self, volume: &Volume<E>) -> Option<LogSegment> {
        let urgent = |segment: LogSegment| LogSegment { is_urgent: true, ..segment };
        if let Some(corrupt) = self.segment_to_salvage(volume) {
            return Some(urgent(corrupt));
        }
        let segments = volume.log_segments().len();
        if !volume.is_low() || segments < 2 {
            let next = self.next_of_burst(volume);
            volume.compaction.is_in_burst.set(next.is_some());
            return next;
        }
        let fingerprint = LogFingerprint {
            bytes_written: self.0.log.borrow().bytes_written,
            live_bytes: self.0.log_usage.borrow().live_bytes(),
            segments,
            accepts_deletions: self.log_accepts_deletions(),
        };
        if volume.compaction.exhausted_at.get() == Some(fingerprint) {
            return None;
        }
        let next = self.next_of_full_volume(volume);
        volume.compaction.exhausted_at.set(next.is_none().then_some(fingerprint));
        next.map(urgent)
    }

    fn segment_to_salvage(&self, volume: &Volume<E>) -> Option<LogSegment> {
        if self.0.scrub.known.borrow().iter().all(|known| known.corruption.is_repaired) {
            return None;
        }
        self.sealed_log_segments(volume).into_iter().find(|segment| self.is_due_for_salvage(volume, segment))
    }

    /// The segment that starts or continues a burst. Takes constant time between bursts.
    fn next_of_burst(&self, volume: &Volume<E>) -> Option<LogSegment> {
        let log_usage = self.0.log_usage.borrow();
        let live_bytes = log_usage.live_bytes();
        let segment_bytes = volume.geometry.segment_bytes();
        let count = volume.log_segments().len();
        let newest = volume.log_segments().last().map_or(0, |(_, generation, _)| *generation);
        let quiet_from = volume.compaction.observe_quiet(self.0.env.mono_ns(), segment_bytes, newest);
        let bytes_min = if quiet_from.is_some() { 0 } else { self.0.config.checkpoint_log_bytes };
        // Padding may keep a short log from shrinking, so its compaction begins few new segments.
        let may_shrink = quiet_from.is_some_and(|first| newest <= first + SEGMENTS_UNCOMPACTED_MAX as u64);
        let count_max = if may_shrink { QUIET_SEGMENTS_UNCOMPACTED_MAX } else { SEGMENTS_UNCOMPACTED_MAX };
        // The log is measured in whole segments, because each restart may leave a nearly empty
        // segment that takes as much space as a full one.
        let exceeds =
            |bytes: u64| count > count_max && (count as u64 - 1) * segment_bytes > bytes.max(bytes_min);
        let margin = if volume.compaction.is_in_burst.get() { live_bytes / BURST_SHARE } else { 0 };
        if !exceeds(2 * live_bytes - margin) {
            return None;
        }
        let is_over_limit = exceeds(2 * live_bytes);
        let sealed = self.sealed_log_segments(volume);
        let oldest = sealed.first().copied().filter(|segment| segment.is_oldest)?;
        let is_ordered = || volume.compaction.is_ordered(oldest.generation);
        let deletion_bytes: u64 = sealed.iter().map(|segment| log_usage.deletion_bytes(segment)).sum();
        if is_over_limit && !is_ordered() && deletion_bytes > live_bytes / TOMBSTONES_SHARE {
            volume.compaction.keep_order_until(sealed.last()?.generation);
        }
        if is_ordered() {
            return Some(oldest);
        }
        let needs_checkpoint =
            |segment: &LogSegment| !volume.is_below_position(segment.generation, segment.end);
        let cost = |segment: &LogSegment| {
            let checkpoint_bytes =
                if needs_checkpoint(segment) { segment_bytes / CHECKPOINT_SHARE } else { 0 };
            log_usage.rewrite_bytes(segment) + checkpoint_bytes
        };
        sealed
            .into_iter()
            .filter(|segment| log_usage.rewrite_bytes(segment) < segment_bytes / 2)
            .min_by_key(cost)
            // Only a log that is over its limit is worth an early checkpoint.
            .filter(|segment| is_over_limit || !needs_checkpoint(segment))
            .or(is_over_limit.then_some(oldest))
    }

    /// The segment to compact when space is short, and even a small gain is worthwhile.
    fn next_of_full_volume(&self, volume: &Volume<E>) -> Option<LogSegment> {
        let (sealed, log_usage) = (self.sealed_log_segments(volume), self.0.log_usage.borrow());
        let live_bytes = log_usage.live_bytes();
        let segment_bytes = volume.geometry.segment_bytes();
        let sealed_bytes: u64 = sealed.iter().map(|segment| u64::from(segment.end)).sum();
        let oldest = sealed.first().copied().filter(|segment| segment.is_oldest);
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
            let sealed = LogSegment {
                volume: volume.id,
                segment,
                generation,
                end: end?,
                is_oldest: nth == 0,
                is_urgent: false,
            };
            (!is_left).then_some(sealed)
        };
        volume.log_segments().iter().copied().enumerate().filter_map(sealed).collect()
    }

    /// The log segments of this shard's volumes that are before the replay position, whether or not
    /// they are worth compacting. Empty while a compaction is running.
    #[must_use]
    pub fn compactable_log_segments(&self) -> Vec<LogSegment> {
        if self.0.is_compacting.get() || self.is_failed() {
            return Vec::new();
        }
        let compactable = |volume: &Volume<E>| {
            let mut sealed = self.sealed_log_segments(volume);
            sealed.retain(|segment| volume.is_below_position(segment.generation, segment.end));
            sealed
        };
        self.0.own_volumes.iter().flat_map(compactable).collect()
    }
}
