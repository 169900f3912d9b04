//! The state that the compaction policy keeps for the log of one volume.
//!
//! Nothing here has to survive a restart. Owned by one shard.

use std::cell::Cell;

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
}

impl CompactionState {
    /// Has the segments up to `generation` freed oldest first.
    pub(crate) fn keep_order_until(&self, generation: u64) {
        self.ordered_until.update(|until| until.max(generation));
    }

    /// Whether the segment of `generation` is among those that are freed oldest first.
    pub(crate) fn is_ordered(&self, generation: u64) -> bool {
        generation <= self.ordered_until.get()
    }
}
