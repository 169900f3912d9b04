//! The state of a PG as recovered from its runs and the logs at startup.
//!
//! Invariant: of two changes to a row, the one with the higher sequence number wins, whichever is
//! read first.

use std::collections::BTreeMap;

use stria_base::{Hlc, PgId, VolumeId};
use stria_wal::{begins_epoch, rolls_back};

use crate::{
    index::{
        key_usage::KeyUsage,
        manifest::Entry,
        memory::{Changed, MemoryIndex},
        view::RunView,
    },
    log::usage::LogUsage,
    row::{Extent, Row},
};

/// The newest change of a key that replay has seen so far.
#[derive(Debug)]
pub(crate) struct ReplayedChange {
    pub(crate) seq: u64,
    pub(crate) hlc: Hlc,
    /// The row that the change made; `None` for a deletion.
    pub(crate) row: Option<Row>,
}

/// A replayed change that a later record may roll back or discard.
#[derive(Debug)]
pub(crate) struct UncommittedChange {
    pub(crate) key: Box<[u8]>,
    pub(crate) slot: ReplayedChange,
    /// The number of the frame with the change.
    pub(crate) frame: u64,
    /// Whether the change precedes the replay position.
    pub(crate) is_before: bool,
}

/// The newest change of each key, as read from a log.
pub(crate) type ReplayedChanges = BTreeMap<Box<[u8]>, ReplayedChange>;

/// Estimates the bytes of memory that replay needs for a change of `key` to `row`. Changes are not
/// packed until the whole log is read, so they take about three times as much as in the index.
pub(crate) fn replay_memory(key: &[u8], row: Option<&Row>) -> u64 {
    // Maps and vectors may be half empty.
    let slot_bytes = 2 * size_of::<(Box<[u8]>, ReplayedChange)>();
    (slot_bytes + key.len() + row.map_or(0, |row| row.meta.len())) as u64
}

/// At most this many gaps in the record numbers of a PG are remembered.
const GAPS_MAX: usize = 16;

/// The state of one PG as recovered from runs and logs.
#[derive(Debug)]
pub struct PgRows {
    /// The id of the PG.
    pub pg: PgId,
    /// The contents of the PG's last checkpoint, if it has one.
    pub(crate) base: Option<CheckpointRows>,
    /// The newest change of each key in the logs.
    pub(crate) rows: BTreeMap<Box<[u8]>, ReplayedChange>,
    /// The highest version that an entry of this PG has in any manifest.
    pub(crate) version_high: u64,
    pub(crate) seq_high: u64,
    pub(crate) hlc_high: Hlc,
    /// Whether an acknowledged write to the PG may be missing from the recovered state.
    pub(crate) suspect: bool,
    /// Whether a discarded and still unconfirmed log tail may have had records of the PG.
    pub(crate) has_discarded_tail: bool,
    /// Set if the PG is incomplete (its backfill has not finished): the last sequence number that
    /// it acknowledged before the backfill began.
    pub(crate) incomplete_since: Option<u64>,
    /// Changes that a later epoch record may roll back, kept aside until the whole log is read.
    uncommitted: Vec<UncommittedChange>,
    /// The epoch records in the log, each as the last sequence number it keeps and its own sequence
    /// number.
    epochs: Vec<(u64, u64)>,
    /// The first and last sequence number of the PG's records after the replay position.
    numbers: Option<(u64, u64)>,
    /// The ranges of sequence numbers (first, last) that are missing between the records found.
    /// Holds at most `GAPS_MAX` ranges.
    gaps: Vec<(u64, u64)>,
}

impl PgRows {
    pub(crate) fn new(pg: PgId) -> Self {
        Self {
            pg,
            base: None,
            rows: BTreeMap::new(),
            version_high: 0,
            seq_high: 0,
            hlc_high: Hlc(0),
            suspect: false,
            has_discarded_tail: false,
            incomplete_since: None,
            uncommitted: Vec::new(),
            epochs: Vec::new(),
            numbers: None,
            gaps: Vec::new(),
        }
    }

    /// Creates the state of a PG from its checkpoint, before the log is read. The highest version,
    /// sequence number and timestamp are taken over all manifests that list the PG.
    pub(crate) fn of_base(base: CheckpointRows, version_high: u64, seq_high: u64, hlc_high: Hlc) -> Self {
        let pg = base.pg;
        Self { version_high, seq_high, hlc_high, base: Some(base), ..Self::new(pg) }
    }

    /// Merges in the state of the same PG as recovered from another volume.
    pub(crate) fn merge(&mut self, other: Self) {
        assert_eq!(self.pg, other.pg);
        self.version_high = self.version_high.max(other.version_high);
        self.seq_high = self.seq_high.max(other.seq_high);
        self.hlc_high = self.hlc_high.max(other.hlc_high);
        self.suspect |= other.suspect;
        self.has_discarded_tail |= other.has_discarded_tail;
        self.incomplete_since = self.incomplete_since.max(other.incomplete_since);
        self.numbers = self.numbers.or(other.numbers);
        self.gaps.extend_from_slice(&other.gaps);
        // Only the newer checkpoint is used. The older one may contain rows that have since been
        // deleted and have no tombstone in the newer one.
        let version = |base: &Option<CheckpointRows>| base.as_ref().map(|base| base.version);
        if version(&other.base) > version(&self.base) {
            self.base = other.base;
        }
        if self.rows.is_empty() {
            self.rows = other.rows;
            return;
        }
        for (key, slot) in other.rows {
            put(&mut self.rows, key, slot);
        }
    }

    /// The [`replay_memory`] of the changes that were read from the log.
    pub(crate) fn replay_memory(&self) -> u64 {
        self.rows.iter().map(|(key, change)| replay_memory(key, change.row.as_ref())).sum()
    }

    /// Whether the rows of the PG come from the log alone, because its runs are corrupt or lost.
    pub(crate) fn is_rebuilt_from_log(&self) -> bool {
        self.base.as_ref().is_some_and(|base| base.is_replaced)
    }

    /// Whether the log and the runs show no loss of an acknowledged write to the PG.
    pub(crate) fn is_healthy(&self) -> bool {
        !self.suspect && self.base.as_ref().is_none_or(|base| !base.needs_repair && !base.is_corrupt)
    }

    /// Records a change that is valid only if no later epoch rolls it back.
    pub(crate) fn add_uncommitted(&mut self, change: UncommittedChange) {
        self.uncommitted.push(change);
    }

    /// Discards the uncommitted changes above sequence number `reached` in frames before `frame`.
    pub(crate) fn discard(&mut self, reached: u64, frame: u64) {
        self.uncommitted.retain(|change| change.slot.seq <= reached || change.frame >= frame);
    }

    /// Records that the sequence numbers between `kept` and `begin` were rolled back.
    pub(crate) fn add_epoch(&mut self, kept: u64, begin: u64) {
        self.epochs.push((kept, begin));
    }

    /// Applies the uncommitted changes that were not rolled back, once the whole log is read.
    /// Changes that precede the replay position go to `before`.
    pub(crate) fn settle(&mut self, before: Option<&mut ReplayedChanges>) {
        let all = std::mem::take(&mut self.epochs);
        // An epoch record has no effect if it was itself rolled back.
        let is_rolled_back = |begin: u64| all.iter().any(|epoch| rolls_back(*epoch, begin));
        let epochs: Vec<(u64, u64)> =
            all.iter().copied().filter(|(_, begin)| !is_rolled_back(*begin)).collect();
        let (mut after, mut earlier) = (ReplayedChanges::new(), ReplayedChanges::new());
        for UncommittedChange { key, slot, is_before, .. } in std::mem::take(&mut self.uncommitted) {
            if !epochs.iter().any(|epoch| rolls_back(*epoch, slot.seq)) {
                put(if is_before { &mut earlier } else { &mut after }, key, slot);
            }
        }
        // If a row has been relocated since, `rows` already has its new location.
        add_older(&mut self.rows, after);
        if let Some(before) = before {
            add_older(before, earlier);
        }
    }

    /// Records that the log contains this sequence number of the PG. Must be called in log order.
    pub(crate) fn found_number(&mut self, number: u64) {
        let last = self.numbers.map_or(number, |(_, last)| last);
        if number > last + 1 && !begins_epoch(number) && self.gaps.len() < GAPS_MAX {
            self.gaps.push((last + 1, number - 1));
        }
        self.numbers = Some((self.numbers.map_or(number, |(first, _)| first), last.max(number)));
    }

    /// Handles a backfill mark in the log. Either the PG was complete up to `reached`, having
    /// backfilled the rows that the log lacks, or it became incomplete.
    pub(crate) fn found_mark(&mut self, reached: u64, incomplete_since: Option<u64>) {
        self.incomplete_since = incomplete_since;
        if let Some((_, last)) = &mut self.numbers {
            *last = reached.max(*last);
        }
    }

    /// The ranges of sequence numbers (first, last) that are missing from the log.
    pub(crate) fn lost(&self) -> Vec<(u64, u64)> {
        let mut lost = self.gaps.clone();
        // Without a checkpoint the log was never compacted, so the PG's records start at sequence
        // number 1.
        let before = self.base.as_ref().map_or(0, |base| base.pg_seq);
        // An epoch record that compaction has repeated is followed by a gap, which the runs cover.
        lost.retain(|(_, last)| *last > before);
        if let Some((first, _)) = self.numbers
            && first > before + 1
            && !begins_epoch(first)
        {
            lost.insert(0, (before + 1, first - 1));
        }
        lost
    }

    /// Adds changes from older log frames. If sequence numbers are equal, the existing change wins,
    /// because it was written later.
    pub(crate) fn add_older(&mut self, older: ReplayedChanges) {
        add_older(&mut self.rows, older);
    }
}

fn add_older(rows: &mut ReplayedChanges, older: ReplayedChanges) {
    for (key, slot) in older {
        if rows.get(&key).is_none_or(|there| there.seq < slot.seq) {
            rows.insert(key, slot);
        }
    }
}

/// Inserts a change that was read after those in `rows`. It replaces a change with the same
/// sequence number, because it is a relocated copy of that row.
pub(crate) fn put(rows: &mut BTreeMap<Box<[u8]>, ReplayedChange>, key: Box<[u8]>, slot: ReplayedChange) {
    match rows.get_mut(&key) {
        Some(there) if there.seq > slot.seq => {}
        Some(there) => *there = slot,
        None => {
            rows.insert(key, slot);
        }
    }
}

/// The contents of one PG's checkpoint (its runs).
pub(crate) struct CheckpointRows {
    pub(crate) pg: PgId,
    pub(crate) version: u64,
    /// The volume whose manifest references the PG's runs.
    pub(crate) volume: VolumeId,
    pub(crate) pg_seq: u64,
    pub(crate) needs_repair: bool,
    /// Whether rows are missing because a block of a run fails verification.
    pub(crate) is_corrupt: bool,
    /// Whether a corrupt page of a run was restored from parity.
    pub(crate) is_restored: bool,
    /// Whether the runs are ignored, because the PG was rebuilt from the log.
    pub(crate) is_replaced: bool,
    /// The rows of the PG. Empty if the PG is paged.
    pub(crate) index: MemoryIndex,
    /// The keys that have a tombstone in the runs. Empty if the PG is paged.
    pub(crate) tombstones: Changed,
    /// Whether the PG is paged: its rows stay on disk, in its runs.
    pub(crate) is_paged: bool,
    /// Row counts, extents and log usage of the PG. These are computed for paged PGs too.
    pub(crate) counts: Counts,
    /// Whether the runs have not been loaded yet, so that only [`CheckpointRows::views`] is known.
    pub(crate) is_unread: bool,
    /// The block indexes of the PG's runs, newest first. Runs with a corrupt index are omitted.
    pub(crate) views: Vec<RunView>,
    /// For a paged PG, the keys whose change in the log is older than the row in the runs.
    pub(crate) outdated: Vec<Box<[u8]>>,
    /// If the PG's runs are corrupt, the changes found in the log before the replay position.
    pub(crate) rescued: BTreeMap<Box<[u8]>, ReplayedChange>,
}

impl std::fmt::Debug for CheckpointRows {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Base").field("pg", &self.pg).field("version", &self.version).finish_non_exhaustive()
    }
}

impl CheckpointRows {
    /// Creates the checkpoint state of a PG, with no rows loaded.
    pub(crate) fn new(pg: PgId, version: u64, volume: VolumeId) -> Self {
        Self {
            pg,
            version,
            volume,
            pg_seq: 0,
            needs_repair: false,
            is_corrupt: false,
            is_restored: false,
            is_replaced: false,
            index: MemoryIndex::default(),
            tombstones: Changed::default(),
            is_paged: false,
            counts: Counts::default(),
            is_unread: false,
            views: Vec::new(),
            outdated: Vec::new(),
            rescued: BTreeMap::new(),
        }
    }

    /// Creates the checkpoint state from a manifest entry of `volume`, with no rows loaded.
    pub(crate) fn of(entry: &Entry, volume: VolumeId) -> Self {
        let Entry { pg, version, pg_seq, needs_repair, .. } = *entry;
        Self { pg_seq, needs_repair, ..Self::new(pg, version, volume) }
    }
}

/// Sums over the rows of one PG that were read and verified.
#[derive(Default)]
pub(crate) struct Counts {
    /// Row counts by key prefix.
    pub(crate) key_usage: KeyUsage,
    /// The size of the rows in each log segment.
    pub(crate) log_usage: LogUsage,
    pub(crate) extents: Vec<Extent>,
    /// Extents of rows that newer changes replaced.
    pub(crate) gone: Vec<Extent>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_discarded_by_a_backfill_are_not_replayed() {
        let mut rows = PgRows::new(PgId(1));
        for seq in [8, 9, 10] {
            let slot = ReplayedChange { seq, hlc: Hlc(seq), row: None };
            rows.add_uncommitted(UncommittedChange {
                key: [seq as u8].into(),
                slot,
                frame: seq,
                is_before: false,
            });
        }
        rows.discard(8, 10);
        rows.settle(None);
        assert_eq!(rows.rows.keys().map(|key| key[0]).collect::<Vec<_>>(), [8, 10]);
    }
}
