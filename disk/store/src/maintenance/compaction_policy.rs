//! Which log segment is cleaned next.
//!
//! Invariant: a segment that replay still reads is not cleaned before a checkpoint has moved the position. Runs on the core that
//! owns the volume.

use stria_env::Env;

use crate::{
    log::usage::LogSegment, maintenance::compaction::WASTE_BYTES, space::volume::Volume, store::Store,
};

/// Log frames add at most one byte of headers and padding to this many bytes of packed rows.
const FRAMES_SHARE: u64 = 16;

/// While there is space, a log of up to this many segments is not cleaned, nor a log that is too short to make a
/// checkpoint due.
const SEGMENTS_UNCOMPACTED_MAX: usize = 4;

/// When space is short, a log segment is cleaned only if at least one in this many of its bytes comes free.
const GAIN_SHARE: u64 = 16;

/// While space is so short that deletions are refused, a log segment is cleaned if at least one in this many of its
/// bytes comes free: a little more than what packing wastes is enough then.
const GAIN_SHARE_URGENT: u64 = 64;

/// When cleaning would free too little in every log segment, the oldest one is cleaned if at least one in this many
/// bytes of the log is outdated. Those bytes are deletions then, which can go only when no older record is left for
/// them to hide.
const DEAD_SHARE: u64 = 8;

impl<E: Env> Store<E> {
    /// The log segment to be cleaned next: the oldest one when more than half of the log is outdated or, when space is
    /// short, the emptiest one. `None` when no segment is worth it, while one is being cleaned or a backup runs, or
    /// when a checkpoint has to come first.
    #[must_use]
    pub fn compaction_candidate(&self) -> Option<LogSegment> {
        if self.0.is_compacting.get() || self.is_failed() || self.has_backup_hold() {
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

    /// The log segment of a volume that is worth cleaning, if there is one.
    pub(crate) fn segment_worth_compacting(&self, volume: &Volume<E>) -> Option<LogSegment> {
        let (sealed, log_usage) = (self.sealed_log_segments(volume), self.0.log_usage.borrow());
        let live_bytes = log_usage.live_bytes();
        let segment_bytes = volume.geometry.segment_bytes();
        let sealed_bytes: u64 = sealed.iter().map(|segment| u64::from(segment.end)).sum();
        let count = volume.log_segments().len();
        let oldest = sealed.first().copied().filter(|segment| segment.is_oldest);
        if !volume.is_low() || count < 2 {
            // The log of a volume taken over from a core that is gone is emptied as soon as half of it is outdated. Its
            // size is counted in whole segments, because each start may leave a segment that has little log and takes
            // as much room as a full one.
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
        // Segments that replay still reads come last: a checkpoint has to be written before they can be freed.
        let emptiest = sealed
            .iter()
            .filter(|segment| gain(segment) >= gain_min)
            .max_by_key(|segment| (volume.is_below_position(segment.generation, segment.end), gain(segment)));
        let dead_bytes = sealed_bytes.saturating_sub(live_bytes + live_bytes / FRAMES_SHARE);
        emptiest.copied().or(oldest.filter(|_| is_awaited || dead_bytes > sealed_bytes / DEAD_SHARE))
    }

    /// Sealed log segments of a volume, the oldest first, without the one in which the log may go on.
    fn sealed_log_segments(&self, volume: &Volume<E>) -> Vec<LogSegment> {
        let resume_at = self.0.log.borrow().resume_at.filter(|_| volume.id == self.0.own_volumes[0].id);
        let sealed = |(nth, (segment, generation, end)): (usize, (u32, u64, Option<u32>))| {
            let is_left = resume_at.is_some_and(|open_segment| open_segment.generation == generation);
            let sealed =
                LogSegment { volume: volume.id, segment, generation, end: end?, is_oldest: nth == 0 };
            (!is_left).then_some(sealed)
        };
        volume.log_segments().into_iter().enumerate().filter_map(sealed).collect()
    }

    /// The oldest log segment on each volume of this core, worth cleaning or not, when replay does not read it any more: for
    /// emptying a whole volume. The list is empty while a segment is being cleaned.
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
