//! The state that the compaction policy keeps for the log of one volume.
//!
//! Nothing here has to survive a restart. Owned by one shard.

use std::cell::Cell;

/// A log is quiet if it has grown by less than a segment in this many nanoseconds.
const QUIET_NS: u64 = 30_000_000_000;

/// Changes whenever a segment of a full volume may have become worth compacting.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct LogFingerprint {
    pub(crate) bytes_written: u64,
    pub(crate) live_bytes: u64,
    pub(crate) segments: usize,
    pub(crate) accepts_deletions: bool,
}

#[derive(Default)]
pub(crate) struct CompactionState {
    /// Whether the log has exceeded its limit, and the resulting burst has not ended.
    pub(crate) is_in_burst: Cell<bool>,
    /// The log when a search on the full volume last found nothing to compact.
    pub(crate) exhausted_at: Cell<Option<LogFingerprint>>,
    ordered_until: Cell<u64>,
    /// The bytes of new records since `counted_from_ns`, a monotonic time.
    appended_bytes: Cell<u64>,
    counted_from_ns: Cell<Option<u64>>,
    /// The generation of the newest segment when the log was found to be quiet.
    quiet_generation: Cell<Option<u64>>,
}

impl CompactionState {
    /// Counts a new record of `bytes`. Rows that compaction rewrites do not count.
    pub(crate) fn count_appended(&self, bytes: u64) {
        self.appended_bytes.update(|total| total + bytes);
    }

    /// Notes whether the log is quiet, so that an early checkpoint delays no write. If it is,
    /// returns the generation of its `newest` segment when it became quiet.
    pub(crate) fn observe_quiet(&self, now_ns: u64, segment_bytes: u64, newest: u64) -> Option<u64> {
        let from_ns = self.counted_from_ns.get().filter(|_| self.appended_bytes.get() < segment_bytes);
        if from_ns.is_none() {
            self.counted_from_ns.set(Some(now_ns));
            self.appended_bytes.set(0);
            self.quiet_generation.set(None);
        }
        if from_ns.is_some_and(|from_ns| now_ns - from_ns >= QUIET_NS) {
            self.quiet_generation.update(|generation| generation.or(Some(newest)));
        }
        self.quiet_generation.get()
    }

    /// Has the segments up to `generation` freed oldest first.
    pub(crate) fn keep_order_until(&self, generation: u64) {
        self.ordered_until.update(|until| until.max(generation));
    }

    /// Whether the segment of `generation` is among those that are freed oldest first.
    pub(crate) fn is_ordered(&self, generation: u64) -> bool {
        generation <= self.ordered_until.get()
    }
}
