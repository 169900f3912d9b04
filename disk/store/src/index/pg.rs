//! The rows of one PG: those in memory, those that are not yet durable, and the indexes of its
//! runs.
//!
//! Invariant: a row that is not yet in a run is in memory. A resident PG has all its rows in
//! memory. A paged PG has only the rows changed since its last checkpoint and the rows that an
//! operation holds (see [`crate::store::paged`]). Owned by one shard.
//!
//! A row moves through the fields of [`Pg`] as follows:
//!
//! ```text
//! commit      pending            sequenced, not durable; invisible to readers
//!    │ frame durable
//! written     pending + written  durable, not committed; invisible to readers
//!    │ commit watermark advances
//! publish     index + changed    visible; a deletion is only in `changed` and `tombstones`
//!    │ checkpoint begins
//! taken       index + taken      being written into a run
//!    │ checkpoint is installed
//! at rest     index              also in a run, so replay no longer needs its record
//!    │ memory runs short         `pages.is_paged` from here on
//! paged       pages.views        only in runs; `index` keeps keys in `changed` or `taken`
//!    │ an operation resolves its key
//! held        pages.held         in memory for as long as the operation holds it
//! ```

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound,
    rc::Rc,
};

use stria_base::{DataId, Hlc};

use crate::{
    index::{
        empty_ranges::EmptyRanges,
        memory::{Changed, IndexBuilder, MemoryIndex, MetaIndex},
        null_versions::NullVersions,
        packed::RowView,
        recovered::PgRows,
        run::RunRow,
        view::RunView,
    },
    log::frames::{FrameCompletion, Origin, PendingChange, Ticket, Watermark, WrittenRecord},
    row::{BodyRef, Extent, Row},
};

/// The newest change of a row that is not committed yet; `row` is `None` for a deletion.
pub(crate) struct PendingRow {
    pub(crate) row: Option<Row>,
    pub(crate) seq: u64,
    pub(crate) completion: Rc<FrameCompletion>,
}

impl PendingRow {
    /// Whether `change` is this pending change. Compaction and repair both rewrite a row under its
    /// old sequence number, so two changes in flight may have the same number. Their extents tell
    /// them apart.
    pub(crate) fn is(&self, change: &PendingChange) -> bool {
        self.seq == change.seq
            && match (self.row.as_ref().map(|row| &row.body), change.row.as_ref().map(|row| &row.body)) {
                (Some(BodyRef::Extents(own)), Some(BodyRef::Extents(other))) => own.extents == other.extents,
                _ => true,
            }
    }
}

/// A row of a paged PG that operations have pinned in memory.
#[derive(Default)]
pub(crate) struct HeldRow {
    /// The number of operations that hold the row. At zero, the row stays only while a change to it
    /// is pending.
    pub(crate) holders: u32,
    /// `None` before the key was looked up in the runs; then the row, or `Some(None)` when the runs
    /// have no row.
    pub(crate) row: Option<Option<Row>>,
}

/// The run indexes of a PG, and the rows from its runs that are pinned in memory.
#[derive(Default)]
pub(crate) struct PagingState {
    /// Whether the PG is paged: its rows are read from its runs on demand.
    pub(crate) is_paged: bool,
    /// The block indexes of the PG's runs, newest first. Empty if any run is corrupt.
    pub(crate) views: Rc<Vec<Rc<RunView>>>,
    /// Incremented whenever the PG's set of runs changes.
    pub(crate) version: u64,
    pub(crate) held: BTreeMap<Box<[u8]>, HeldRow>,
    /// How many calls rely on all rows of the PG being in memory.
    pub(crate) holders: u32,
    pub(crate) empty_ranges: EmptyRanges,
    /// The tombstones that scans have passed since they last caused a merge.
    pub(crate) scanned_tombstones: u64,
}

pub(crate) struct Pg {
    /// The number of visible rows in the PG, in memory or not.
    pub(crate) rows: u64,
    /// The same rows and their bytes, by key prefix.
    pub(crate) usage: super::key_usage::KeyUsage,
    pub(crate) null_versions: NullVersions,
    pub(crate) index: MemoryIndex,
    pub(crate) pending: BTreeMap<Box<[u8]>, PendingRow>,
    /// The last sequence number assigned in this PG.
    pub(crate) seq: u64,
    /// The commit watermark. Rows from records above it are not visible.
    pub(crate) watermark: Rc<Watermark>,
    /// Records that are durable but not committed, in sequence order.
    pub(crate) written: VecDeque<WrittenRecord>,
    /// Records up to this sequence number commit as soon as they are durable. `u64::MAX` if the PG
    /// is not replicated.
    pub(crate) may_commit: u64,
    /// Whether the PG accepts and commits no changes, because a rollback is in progress.
    pub(crate) is_closed: bool,
    /// The number of times that uncommitted records have been discarded since startup.
    pub(crate) rollbacks: u64,
    /// Whether another drive is the primary and sequences the PG's changes.
    pub(crate) is_replica: bool,
    /// Set while the PG is incomplete (being backfilled): the last sequence number that it
    /// acknowledged before the backfill began.
    pub(crate) incomplete_since: Option<u64>,
    pub(crate) state: PgState,
    /// Keys changed since the PG's last checkpoint; `None` when the PG has no run on this shard's
    /// volume to build on.
    pub(crate) changed: Option<Changed>,
    /// The keys that the running checkpoint is writing, or `None` if no checkpoint is running.
    pub(crate) taken: Option<Changed>,
    /// The version of the PG's entry in the manifest.
    pub(crate) version: u64,
    /// Deleted keys that some log may still have older records of; `None` once no log has such
    /// records.
    pub(crate) tombstones: Option<Changed>,
    /// Whether the PG's runs are corrupt. A checkpoint must then preserve their readable remainder.
    pub(crate) keeps_runs: bool,
    pub(crate) pages: PagingState,
    /// The extents that rows referenced at startup, until `Store::extents_in_use` takes them.
    pub(crate) start_extents: Option<Vec<Extent>>,
    /// The PG's replayed log while its runs are still loading; `None` afterwards.
    pub(crate) unread: Option<Rc<Unread>>,
}

/// The replayed log of a PG whose runs have not been loaded yet.
pub(crate) struct Unread {
    pub(crate) log: PgRows,
    /// The highest sequence number in the runs. Log changes above it are newer than the runs.
    pub(crate) pg_seq: u64,
}

impl Unread {
    /// The current row of a key, given its entry `found` in the runs.
    pub(crate) fn newest_of(&self, key: &[u8], found: Option<(u64, Option<Row>)>) -> Option<Row> {
        match (self.log.rows.get(key), found) {
            // An equal sequence number means that the row was relocated, and the log has its new
            // location.
            (Some(slot), Some((seq, _))) if seq <= slot.seq => slot.row.clone(),
            (Some(slot), None) => slot.row.clone(),
            (_, found) => found.and_then(|(_, row)| row),
        }
    }
}

impl Pg {
    /// The memory used by the PG, in bytes: its rows, the marks for changed and deleted keys, and
    /// the views of its runs.
    pub(crate) fn bytes(&self) -> u64 {
        let marks = [&self.changed, &self.taken, &self.tombstones].into_iter().flatten().map(Changed::bytes);
        let views = self.pages.views.iter().map(|view| view.bytes());
        self.index.bytes() + marks.sum::<u64>() + views.sum::<u64>()
    }

    /// Whether the PG has changes that no checkpoint has taken yet.
    pub(crate) fn has_changes(&self) -> bool {
        self.changed.as_ref().map_or(self.seq > 0, |changed| !changed.is_empty())
    }

    /// Discards the durable but uncommitted records above sequence number `kept`. Returns the
    /// bodies that are no longer referenced.
    pub(crate) fn discard_above(&mut self, kept: u64) -> Vec<(DataId, Vec<Extent>)> {
        self.rollbacks += 1;
        let stay = self.written.partition_point(|record| record.pg_seq <= kept);
        let dropped = self.written.split_off(stay);
        let gone = self.pending.iter().filter(|(_, row)| row.seq > kept);
        let gone: Vec<Box<[u8]>> = gone.map(|(key, _)| key.clone()).collect();
        self.pending.retain(|_, row| row.seq <= kept);
        for record in &self.written {
            // The newest remaining record determines the pending row.
            for change in record.changes.iter().filter(|change| gone.contains(&change.key)) {
                let completion = FrameCompletion::durable(record.frame);
                let row = PendingRow { row: change.row.clone(), seq: change.seq, completion };
                self.pending.insert(change.key.clone(), row);
            }
        }
        let released_extents = self.bodies_released_by(&dropped);
        gone.iter().for_each(|key| self.release_if_unused(key));
        released_extents
    }

    /// The extent bodies that only the discarded records reference. A record may also reference the
    /// body of an existing row, which must stay. Bodies of records that originated on this drive
    /// are freed by the operation that wrote them.
    fn bodies_released_by(&self, dropped: &VecDeque<WrittenRecord>) -> Vec<(DataId, Vec<Extent>)> {
        let extents = |body: &BodyRef| match body {
            BodyRef::Extents(body) => Some((body.id, body.extents.clone())),
            BodyRef::None | BodyRef::Inline(_) | BodyRef::Coded(_) => None,
        };
        let followed = || dropped.iter().filter(|record| record.origin == Origin::Replicated);
        let changes = || followed().flat_map(|record| &record.changes);
        let new = changes().filter_map(|change| extents(&change.row.as_ref()?.body));
        let mut released_extents: BTreeMap<DataId, Vec<Extent>> = new.collect();
        for change in changes() {
            let visible = self.known(&change.key).flatten().and_then(|row| extents(&row.body()));
            let pending = self.pending.get(&change.key).and_then(|row| extents(&row.row.as_ref()?.body));
            for (named, _) in visible.into_iter().chain(pending) {
                released_extents.remove(&named);
            }
        }
        released_extents.into_iter().collect()
    }

    /// Registers `rows` as pending under sequence number `seq`, with the completion of the frame
    /// that carries them.
    pub(crate) fn add_pending(
        &mut self,
        seq: u64,
        rows: Vec<(Box<[u8]>, Option<Row>)>,
        completion: &Rc<FrameCompletion>,
    ) {
        for (key, row) in rows {
            if self.pages.is_paged {
                self.pages.held.entry(key.clone()).or_default();
            }
            self.pending.insert(key, PendingRow { row, seq, completion: completion.clone() });
        }
    }

    /// Returns a ticket for waiting until a pending row is visible.
    pub(crate) fn ticket(&self, row: &PendingRow) -> Ticket {
        Ticket { completion: row.completion.clone(), watermark: self.watermark.clone(), pg_seq: row.seq }
    }

    /// Remembers a visible change for the next checkpoint and for scans.
    pub(crate) fn note(&mut self, change: &PendingChange) {
        if change.row.is_some() {
            self.pages.empty_ranges.exclude(&change.key);
        }
        let number = (change.seq, change.hlc);
        if let Some(changed) = &mut self.changed {
            changed.insert(&change.key, number);
        }
        if let Some(tombstones) = &mut self.tombstones {
            match change.row {
                Some(_) => tombstones.remove(&change.key),
                None => tombstones.insert(&change.key, number),
            }
        }
    }

    /// The sequence number and timestamp of a key's last change, or `None` if that change is
    /// already in a run.
    pub(crate) fn change_of(&self, key: &[u8]) -> Option<(u64, Hlc)> {
        let of = |changed: &Option<Changed>| changed.as_ref()?.get(key);
        of(&self.changed).or_else(|| of(&self.taken))
    }

    /// The visible row of a key, or `Some(None)` if it has none. Returns `None` if the runs would
    /// have to be read.
    pub(crate) fn known(&self, key: &[u8]) -> Option<Option<RowView<'_>>> {
        if let Some(row) = self.index.get(key) {
            return Some(Some(row));
        }
        if !self.pages.is_paged || self.change_of(key).is_some() {
            return Some(None);
        }
        let held = self.pages.held.get(key)?.row.as_ref()?;
        Some(held.as_ref().map(Row::view))
    }

    /// The visible row of a key, if any.
    ///
    /// # Panics
    /// If the runs would have to be read. In a paged PG, the caller must hold every key that it
    /// looks up.
    pub(crate) fn visible(&self, key: &[u8]) -> Option<RowView<'_>> {
        self.known(key).expect("a key of a paged PG must be resolved before it is read")
    }

    /// Returns up to `most` changes of a paged PG that are not yet in a run, in key order starting
    /// at `from`.
    pub(crate) fn changes(&self, from: Bound<&[u8]>, most: usize) -> Vec<RunRow> {
        if let Some(unread) = &self.unread {
            let newer = unread.log.rows.range::<[u8], _>((from, Bound::Unbounded));
            let newer = newer.filter(|(_, slot)| slot.seq > unread.pg_seq);
            let rows = newer.take(most).map(|(key, slot)| RunRow {
                key: key.clone(),
                seq: slot.seq,
                hlc: slot.hlc,
                row: slot.row.clone(),
            });
            return rows.collect();
        }
        let some = |changed: &Option<Changed>| changed.as_ref().map(|changed| changed.some(from, most));
        let mut keys: BTreeMap<Box<[u8]>, (u64, Hlc)> = BTreeMap::new();
        for changed in [&self.taken, &self.changed] {
            keys.extend(
                some(changed).unwrap_or_default().into_iter().map(|(key, seq, hlc)| (key, (seq, hlc))),
            );
        }
        let row = |(key, (seq, hlc)): (Box<[u8]>, _)| match self.index.get(&key) {
            Some(row) => RunRow { seq: row.seq, hlc: row.hlc, row: Some(row.to_row()), key },
            None => RunRow { key, seq, hlc, row: None },
        };
        keys.into_iter().take(most).map(row).collect()
    }

    /// Pages the PG out: evicts all rows that are in runs, except those that an operation holds.
    pub(crate) fn page_out(&mut self) {
        self.pages.is_paged = true;
        let Some(changed) = &self.changed else { return };
        for (key, held) in &mut self.pages.held {
            let was_changed = self.taken.as_ref().is_some_and(|taken| taken.get(key).is_some());
            let row = self.index.get(key);
            if changed.get(key).is_none() && (row.is_some() || was_changed) {
                held.row = Some(row.map(|row| row.to_row()));
            }
        }
        let mut kept = IndexBuilder::default();
        changed.for_each(|key| self.index.get(key).iter().for_each(|row| kept.push(key, row)));
        self.index = kept.finish();
    }

    /// Makes the PG resident again. `index` has the rows of the last checkpoint, and the keys
    /// changed since then are applied on top. No checkpoint may be running.
    pub(crate) fn page_in(&mut self, index: MemoryIndex) {
        let newer = std::mem::replace(&mut self.index, index);
        if let Some(changed) = &self.changed {
            changed.for_each(|key| match newer.get(key) {
                Some(row) => drop(self.index.put(key, &row.to_row())),
                None => drop(self.index.remove(key)),
            });
        }
        self.pages.is_paged = false;
    }

    /// Evicts a held row if it has no holders and no pending change.
    pub(crate) fn release_if_unused(&mut self, key: &[u8]) {
        let is_unheld = self.pages.held.get(key).is_some_and(|held| held.holders == 0);
        if is_unheld && !self.pending.contains_key(key) {
            self.pages.held.remove(key);
        }
    }
}
/// Whether a PG can be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PgState {
    /// The PG can be read and written.
    Active,
    /// The PG may have lost an acknowledged write: it can only be read.
    NeedsRepair,
}
