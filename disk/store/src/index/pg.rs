//! The rows of one PG: those in memory, those that are not durable yet, and what is known of those in runs.
//!
//! Invariant: a row that no run has yet is in memory. Of a PG that is not paged all rows are in memory; of a paged one
//! those changed since its last checkpoint, and those that a call asked for and still holds ([`crate::store::paged`]). Owned by
//! one core.
//!
//! Where a row is, by the fields of [`Pg`]:
//!
//! ```text
//! commit      pending            sequenced, not durable: nobody reads it
//!    │ frame durable
//! written     pending + written  on stable media, not committed: nobody reads it
//!    │ watermark
//! publish     index + changed    visible; a deletion is in `changed` and `tombstones` alone
//!    │ checkpoint begins
//! taken       index + taken      being written into a run
//!    │ checkpoint counts
//! at rest     index              also in a run, so the log may let go of its record
//!    │ memory runs short         `pages.is_paged` from here on
//! paged       pages.views        only in runs; `index` keeps what is in `changed` or `taken`
//!    │ a call resolves its key
//! held        pages.held         in memory for as long as the call holds it
//! ```

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound,
    rc::Rc,
};

use stria_base::{DataId, Hlc};

use crate::{
    index::{
        memory::{Changed, IndexBuilder, MemoryIndex, MetaIndex},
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

/// A row of a run that calls hold in memory.
#[derive(Default)]
pub(crate) struct HeldRow {
    /// How many calls hold the row. When no call holds it, the row stays for as long as a change of it is pending.
    pub(crate) holders: u32,
    /// `None` before the key was looked up in the runs; then the row, or `Some(None)` when the runs have no row.
    pub(crate) row: Option<Option<Row>>,
}

/// What a PG knows of its runs, and which of their rows calls hold in memory.
#[derive(Default)]
pub(crate) struct PagingState {
    /// Whether the rows of the PG are left to its runs.
    pub(crate) is_paged: bool,
    /// Views, with which the PG's runs are read, the newest first; empty when one of the runs is damaged.
    pub(crate) views: Rc<Vec<Rc<RunView>>>,
    /// A number that grows whenever the PG gets other runs.
    pub(crate) version: u64,
    pub(crate) held: BTreeMap<Box<[u8]>, HeldRow>,
    /// How many calls rely on all rows of the PG being in memory.
    pub(crate) holders: u32,
}

pub(crate) struct Pg {
    /// The number of visible rows in the PG, in memory or not.
    pub(crate) rows: u64,
    pub(crate) index: MemoryIndex,
    pub(crate) pending: BTreeMap<Box<[u8]>, PendingRow>,
    /// The last number that was given to a change of the PG.
    pub(crate) seq: u64,
    /// How far the records of the PG are committed. Rows of later ones are not visible.
    pub(crate) watermark: Rc<Watermark>,
    /// Records on stable media that are not committed, in the order of their numbers.
    pub(crate) written: VecDeque<WrittenRecord>,
    /// Up to which number records may commit once they are on stable media: `u64::MAX` where nobody else has to have them.
    pub(crate) may_commit: u64,
    /// Whether the PG takes and commits no changes, because some of its records are being taken back.
    pub(crate) is_closed: bool,
    /// Whether another node sequences the changes of the PG.
    pub(crate) is_replica: bool,
    /// While the PG lacks rows that other nodes have: number of the last record that it had acknowledged before.
    pub(crate) incomplete_since: Option<u64>,
    pub(crate) state: PgState,
    /// Keys changed since the PG's last checkpoint; `None` when the PG has no run on this core's volume to build on.
    pub(crate) changed: Option<Changed>,
    /// Keys whose changes the running checkpoint writes; `None` while no checkpoint has taken any.
    pub(crate) taken: Option<Changed>,
    /// The version of the PG's entry in the manifest.
    pub(crate) version: u64,
    /// Deleted keys that some log may still have older records of; `None` once no log has such records.
    pub(crate) tombstones: Option<Changed>,
    /// Whether the PG's runs are damaged: a checkpoint must not replace what is left of them.
    pub(crate) keeps_runs: bool,
    pub(crate) pages: PagingState,
    /// The extents that rows named at the start, until `Store::extents_in_use` takes them.
    pub(crate) start_extents: Option<Vec<Extent>>,
    /// What the log says of the PG while its runs are still to be read; `None` once they are read.
    pub(crate) unread: Option<Rc<Unread>>,
}

/// What the log says of a PG before its runs are read.
pub(crate) struct Unread {
    pub(crate) log: PgRows,
    /// The highest number of a change in the runs: changes of the log with higher numbers are newer than the runs.
    pub(crate) pg_seq: u64,
}

impl Unread {
    /// The current row of a key, when `found` is what the runs say of it.
    pub(crate) fn newest_of(&self, key: &[u8], found: Option<(u64, Option<Row>)>) -> Option<Row> {
        match (self.log.rows.get(key), found) {
            // A change with an equal number means that the row was moved: the log has the row's new place.
            (Some(slot), Some((seq, _))) if seq <= slot.seq => slot.row.clone(),
            (Some(slot), None) => slot.row.clone(),
            (_, found) => found.and_then(|(_, row)| row),
        }
    }
}

impl Pg {
    /// Memory that the PG takes, bytes: its rows, the marks for changed and deleted keys, and the views of its runs.
    pub(crate) fn bytes(&self) -> u64 {
        let marks = [&self.changed, &self.taken, &self.tombstones].into_iter().flatten().map(Changed::bytes);
        let views = self.pages.views.iter().map(|view| view.bytes());
        self.index.bytes() + marks.sum::<u64>() + views.sum::<u64>()
    }

    /// Drops all records above the number `kept`, which are on stable media and not committed. Returns the bodies that no row names
    /// any more.
    pub(crate) fn discard_above(&mut self, kept: u64) -> Vec<(DataId, Vec<Extent>)> {
        let stay = self.written.partition_point(|record| record.pg_seq <= kept);
        let dropped = self.written.split_off(stay);
        let gone = self.pending.iter().filter(|(_, row)| row.seq > kept);
        let gone: Vec<Box<[u8]>> = gone.map(|(key, _)| key.clone()).collect();
        self.pending.retain(|_, row| row.seq <= kept);
        for record in &self.written {
            // The newest of the records that stay makes the row that is pending now.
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

    /// The bodies in extents that only the dropped records name: a record may also give a new row the body that a row has already. Who
    /// made a record here frees its body himself.
    fn bodies_released_by(&self, dropped: &VecDeque<WrittenRecord>) -> Vec<(DataId, Vec<Extent>)> {
        let extents = |body: &BodyRef| match body {
            BodyRef::Extents(body) => Some((body.id, body.extents.clone())),
            BodyRef::None | BodyRef::Inline(_) => None,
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

    /// Takes note of changes that are on their way with the fate of their frame: rows by their keys, which get the number `seq`.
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

    /// What a caller waits with until a pending row is visible.
    pub(crate) fn ticket(&self, row: &PendingRow) -> Ticket {
        Ticket { completion: row.completion.clone(), watermark: self.watermark.clone(), pg_seq: row.seq }
    }

    /// Remembers a visible change for the next checkpoint.
    pub(crate) fn note(&mut self, change: &PendingChange) {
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

    /// Number and stamp of a key's last change; `None` when a run has that change already.
    pub(crate) fn change_of(&self, key: &[u8]) -> Option<(u64, Hlc)> {
        let of = |changed: &Option<Changed>| changed.as_ref()?.get(key);
        of(&self.changed).or_else(|| of(&self.taken))
    }

    /// The visible row of a key, or `Some(None)` when there is none; `None` when only the runs can tell.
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

    /// The visible row of a key; `None` when there is none.
    ///
    /// # Panics
    /// When only the runs can tell: the caller has to hold every key of a paged PG that it asks for.
    pub(crate) fn visible(&self, key: &[u8]) -> Option<RowView<'_>> {
        self.known(key).expect("a key of a paged PG is brought into memory before it is asked for")
    }

    /// The next changes of a paged PG that no run has yet, in key order from the bound `from` on: at most `most`.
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

    /// Leaves the PG to its runs: rows that runs have leave memory, but for those that a call holds.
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

    /// Makes the PG have all rows in memory again: those of `index`, which were read since the last checkpoint, and over them
    /// the keys that changed since then. No checkpoint is being written.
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

    /// Drops a held row from memory when no call holds it any more and no change of it is pending.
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
