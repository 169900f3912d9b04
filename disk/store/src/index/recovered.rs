//! What runs and logs say of a PG when a store starts.
//!
//! Invariant: of two changes of a row the higher number wins, in whatever order they are read.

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

/// The newest change of each key, as read from a log.
pub(crate) type ReplayedChanges = BTreeMap<Box<[u8]>, ReplayedChange>;

/// At most this many gaps in the record numbers of a PG are remembered.
const GAPS_MAX: usize = 16;

/// What runs and logs say of one PG.
#[derive(Debug)]
pub struct PgRows {
    /// The number of the PG.
    pub pg: PgId,
    /// What the runs of the PG's last checkpoint say; `None` when there is none.
    pub(crate) base: Option<CheckpointRows>,
    /// The newest change of each key in the logs.
    pub(crate) rows: BTreeMap<Box<[u8]>, ReplayedChange>,
    /// The highest version that an entry of this PG has in any manifest.
    pub(crate) version_high: u64,
    pub(crate) seq_high: u64,
    pub(crate) hlc_high: Hlc,
    /// Whether an acknowledged write to the PG may be missing in what was read.
    pub(crate) suspect: bool,
    /// Whether a discarded and still unconfirmed log tail may have had records of the PG.
    pub(crate) has_discarded_tail: bool,
    /// If the PG lacks rows that other nodes have: number of the last record that it had acknowledged before.
    pub(crate) incomplete_since: Option<u64>,
    /// Changes that an epoch may have taken back, until the whole log is read; whether each lies before the position.
    uncommitted: Vec<(Box<[u8]>, ReplayedChange, bool)>,
    /// Epochs that begin in the log: the last number that each kept, and its first one.
    epochs: Vec<(u64, u64)>,
    /// First and last number of the PG's records that were found in the log after the position.
    numbers: Option<(u64, u64)>,
    /// First and last number of each range of records missing between those that were found, up to `GAPS_MAX` ranges.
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

    /// What runs say of a PG before its log is read. The highest version, number and stamp are those of all manifests that name
    /// the PG.
    pub(crate) fn of_base(base: CheckpointRows, version_high: u64, seq_high: u64, hlc_high: Hlc) -> Self {
        let pg = base.pg;
        Self { version_high, seq_high, hlc_high, base: Some(base), ..Self::new(pg) }
    }

    /// Adds what runs and logs of another volume say of the same PG.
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
        // Only the runs of the newer checkpoint count: the older one may have rows that were deleted since, without a tombstone
        // in the newer.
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

    /// Whether the rows of the PG come from the log alone, because its runs are damaged or lost.
    pub(crate) fn is_rebuilt_from_log(&self) -> bool {
        self.base.as_ref().is_some_and(|base| base.is_replaced)
    }

    /// Whether no acknowledged write to the PG is lost, as far as log and runs tell.
    pub(crate) fn is_healthy(&self) -> bool {
        !self.suspect && self.base.as_ref().is_none_or(|base| !base.needs_repair && !base.is_corrupt)
    }

    /// Notes a change that counts only if no epoch has taken it back.
    pub(crate) fn add_uncommitted(&mut self, key: Box<[u8]>, slot: ReplayedChange, is_before: bool) {
        self.uncommitted.push((key, slot, is_before));
    }

    /// Notes that the records between the numbers `kept` and `begin` were taken back.
    pub(crate) fn add_epoch(&mut self, kept: u64, begin: u64) {
        self.epochs.push((kept, begin));
    }

    /// Decides which uncommitted changes count, once the whole log is read. Changes before the position go to `before`.
    pub(crate) fn settle(&mut self, before: Option<&mut ReplayedChanges>) {
        let all = std::mem::take(&mut self.epochs);
        // The beginning of an epoch says nothing if it was taken back itself.
        let is_rolled_back = |begin: u64| all.iter().any(|epoch| rolls_back(*epoch, begin));
        let epochs: Vec<(u64, u64)> =
            all.iter().copied().filter(|(_, begin)| !is_rolled_back(*begin)).collect();
        let (mut after, mut earlier) = (ReplayedChanges::new(), ReplayedChanges::new());
        for (key, slot, is_before) in std::mem::take(&mut self.uncommitted) {
            if !epochs.iter().any(|epoch| rolls_back(*epoch, slot.seq)) {
                put(if is_before { &mut earlier } else { &mut after }, key, slot);
            }
        }
        // A row that was moved since has its new place in `rows` already.
        add_older(&mut self.rows, after);
        if let Some(before) = before {
            add_older(before, earlier);
        }
    }

    /// Notes that the PG's record with this number was found in the log. Records are noted in the order of the log.
    pub(crate) fn found_number(&mut self, number: u64) {
        let last = self.numbers.map_or(number, |(_, last)| last);
        if number > last + 1 && !begins_epoch(number) && self.gaps.len() < GAPS_MAX {
            self.gaps.push((last + 1, number - 1));
        }
        self.numbers = Some((self.numbers.map_or(number, |(first, _)| first), last.max(number)));
    }

    /// Notes a mark in the log: the PG had come to the record with this number, whose rows it got from other nodes where the log lacks
    /// it. Or it was partial, and forgot the records above that number.
    pub(crate) fn found_mark(&mut self, reached: u64, incomplete_since: Option<u64>) {
        self.incomplete_since = incomplete_since;
        if incomplete_since.is_some() {
            self.uncommitted.retain(|(_, slot, _)| slot.seq <= reached);
        }
        if let Some((_, last)) = &mut self.numbers {
            *last = reached.max(*last);
        }
    }

    /// First and last number of each range of the PG's records that were not found in the log.
    pub(crate) fn lost(&self) -> Vec<(u64, u64)> {
        let mut lost = self.gaps.clone();
        // Without a checkpoint nothing was ever cleaned away: the records of the PG begin with number 1.
        let before = self.base.as_ref().map_or(0, |base| base.pg_seq);
        if let Some((first, _)) = self.numbers
            && first > before + 1
            && !begins_epoch(first)
        {
            lost.insert(0, (before + 1, first - 1));
        }
        lost
    }

    /// Adds changes of older log frames to those of the PG. Of two changes with equal numbers the one that is there already
    /// stays: it was written later.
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

/// Puts a change that was read later than those in `rows`. It replaces a change of the key with the same number,
/// because that is the same row, written earlier.
pub(crate) fn put(rows: &mut BTreeMap<Box<[u8]>, ReplayedChange>, key: Box<[u8]>, slot: ReplayedChange) {
    match rows.get_mut(&key) {
        Some(there) if there.seq > slot.seq => {}
        Some(there) => *there = slot,
        None => {
            rows.insert(key, slot);
        }
    }
}

/// What the runs of one PG say.
pub(crate) struct CheckpointRows {
    pub(crate) pg: PgId,
    pub(crate) version: u64,
    /// The volume whose manifest names the PG's runs.
    pub(crate) volume: VolumeId,
    pub(crate) pg_seq: u64,
    pub(crate) needs_repair: bool,
    /// Whether rows are missing because a block of a run does not verify.
    pub(crate) is_corrupt: bool,
    /// Whether the rows of the PG come from the log instead, and no run counts.
    pub(crate) is_replaced: bool,
    /// The rows of the PG; empty when they stay in the runs.
    pub(crate) index: MemoryIndex,
    /// Keys that are deleted, as the runs say; empty when the rows stay in the runs.
    pub(crate) tombstones: Changed,
    /// Whether the rows of the PG stay in its runs, on the medium.
    pub(crate) is_paged: bool,
    /// The number of the PG's rows, their extents and their bytes in the log, also when the rows stay in the runs.
    pub(crate) counts: Counts,
    /// Whether the runs of the PG are still to be read: only [`CheckpointRows::views`] is known of them.
    pub(crate) is_unread: bool,
    /// Views, with which the PG's runs are read, the newest first, without runs whose index does not verify.
    pub(crate) views: Vec<RunView>,
    /// Keys of which the log has an older change than the runs, when the rows stay in the runs.
    pub(crate) outdated: Vec<Box<[u8]>>,
    /// The changes that log frames before the position have, when the runs of the PG are damaged.
    pub(crate) rescued: BTreeMap<Box<[u8]>, ReplayedChange>,
}

impl std::fmt::Debug for CheckpointRows {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Base").field("pg", &self.pg).field("version", &self.version).finish_non_exhaustive()
    }
}

impl CheckpointRows {
    /// What runs say of a PG before any row was read.
    pub(crate) fn new(pg: PgId, version: u64, volume: VolumeId) -> Self {
        Self {
            pg,
            version,
            volume,
            pg_seq: 0,
            needs_repair: false,
            is_corrupt: false,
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

    /// What an entry in the manifest of `volume` says of a PG, without the PG's rows.
    pub(crate) fn of(entry: &Entry, volume: VolumeId) -> Self {
        let Entry { pg, version, pg_seq, needs_repair, .. } = *entry;
        Self { pg_seq, needs_repair, ..Self::new(pg, version, volume) }
    }
}

/// Sums over the rows of one PG that were read and verified.
#[derive(Default)]
pub(crate) struct Counts {
    /// How many rows there are, by their keys.
    pub(crate) key_usage: KeyUsage,
    /// Bytes that the rows take in each log segment.
    pub(crate) log_usage: LogUsage,
    pub(crate) extents: Vec<Extent>,
    /// Extents of rows that newer changes replaced.
    pub(crate) gone: Vec<Extent>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_partial_pg_forgot_does_not_return() {
        let mut rows = PgRows::new(PgId(1));
        for seq in [8, 9] {
            rows.add_uncommitted([seq as u8].into(), ReplayedChange { seq, hlc: Hlc(seq), row: None }, false);
        }
        rows.found_mark(8, Some(9));
        rows.settle(None);
        assert_eq!(rows.rows.keys().map(|key| key[0]).collect::<Vec<_>>(), [8]);
    }
}
