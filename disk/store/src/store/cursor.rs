//! Scans a paged PG in key order by merging its in-memory changes with the blocks of its runs.
//!
//! Invariant: each step returns a key range as of the end of that step. The PG may change between
//! steps. Memory use is bounded by a few blocks per run. Runs on the PG's owner shard.

use std::{
    ops::{Bound, ControlFlow},
    rc::Rc,
};

use stria_base::PgId;
use stria_env::{Env, TimeSlice};

use crate::{
    error::StoreError,
    index::{
        memory::MetaIndex,
        packed::RowView,
        pg::Pg,
        run_cursor::RunCursor,
        view::{RunRowView, RunView},
    },
    store::Store,
};

/// At most this many rows are shown in one step of a scan.
const SCAN_ROWS: usize = 256;
/// A scan that yields by time reads the clock after this many rows.
const SLICED_SCAN_ROWS: usize = 16;
/// The maximum read-ahead per run, in pages of 4 KiB. Only a long scan reaches it.
const PAGES_AHEAD_MAX: usize = 16;
/// The read-ahead grows by a page for this many keys that a scan has passed. A listing takes few
/// rows from each PG, and so reads single blocks, which are cached.
const KEYS_PER_PAGE_AHEAD: usize = 32;
/// The first step of a scan copies this many changes. Later steps copy more.
const FIRST_STEP_CHANGES: usize = 4;

/// Which rows of a PG a cursor shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CursorMode {
    /// The cursor shows visible rows.
    Rows,
    /// The cursor returns rows and tombstones from the in-memory changes and this many of the
    /// newest runs.
    Newest(usize),
}

/// The position of a scan in a paged PG.
pub(crate) struct Cursor<E: Env> {
    store: Store<E>,
    pg: PgId,
    mode: CursorMode,
    /// The lowest key that may still have to be shown.
    from: Vec<u8>,
    /// The version of the PG's list of runs when the cursor opened `runs`; `None` before the first
    /// step.
    version: Option<u64>,
    runs: Vec<RunCursor>,
    /// The number of keys that the cursor has passed, with rows or tombstones.
    passed: usize,
    /// Whether the cursor uses and records what scans have learned about tombstones. A cursor that
    /// copies a PG does not, so that no run depends on it.
    tracks_tombstones: bool,
}

/// A callback that is shown each key with its newest row or tombstone, until it returns `Break`.
pub(crate) type Visitor<'a> = dyn FnMut(&[u8], RunRowView<'_>) -> ControlFlow<()> + 'a;

/// The lowest key above `key`.
fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// Sets `from` to the lowest key above `key`. Returns `key`, borrowed from `from`.
fn seek_after<'a>(from: &'a mut Vec<u8>, key: &[u8]) -> &'a [u8] {
    from.clear();
    from.extend_from_slice(key);
    from.push(0);
    &from[..key.len()]
}

impl<E: Env> Cursor<E> {
    pub(crate) fn new(store: &Store<E>, pg: PgId, from: Bound<&[u8]>, mode: CursorMode) -> Self {
        let from = match from {
            Bound::Unbounded => Vec::new(),
            Bound::Included(key) => key.to_vec(),
            Bound::Excluded(key) => successor(key),
        };
        store.count_visits(1);
        Self {
            store: store.clone(),
            pg,
            mode,
            from,
            version: None,
            runs: Vec::new(),
            passed: 0,
            tracks_tombstones: false,
        }
    }

    /// Shows the next rows of the PG to `each`, at most `most`. Returns true when there may be more
    /// rows and `each` did not return `Break`.
    pub(crate) async fn next(&mut self, most: usize, each: &mut Visitor<'_>) -> Result<bool, StoreError> {
        self.show_next(most, each).await.inspect_err(|error| self.store.note_failed_read(error))
    }

    async fn show_next(&mut self, most: usize, each: &mut Visitor<'_>) -> Result<bool, StoreError> {
        let store = self.store.clone();
        loop {
            let start = self.tracks_tombstones.then(|| self.skip_empty_range());
            let passed_before = self.passed;
            let ahead = (1 + self.passed / KEYS_PER_PAGE_AHEAD).min(PAGES_AHEAD_MAX);
            self.follow_runs();
            {
                // Runs that a checkpoint replaces meanwhile keep their space until this read has
                // ended.
                let _reading = store.0.pins.runs.begin();
                for run in &mut self.runs {
                    store.read_more(run, &self.from, ahead).await?;
                }
            }
            let pg = store.pg(self.pg).borrow();
            if self.version != Some(pg.pages.version) {
                continue;
            }
            let (mut shown, mut is_over) = (0, false);
            let mut count = |key: &[u8], row: RunRowView<'_>| {
                shown += 1;
                let flow = each(key, row);
                is_over = flow.is_break();
                if shown == most { ControlFlow::Break(()) } else { flow }
            };
            // A merge of only the newer runs needs their tombstones, which are not in memory.
            let is_end = if pg.pages.is_paged || self.runs.len() < pg.pages.views.len() {
                self.step(&pg, most.min(FIRST_STEP_CHANGES + self.passed), &mut count)?
            } else {
                self.step_in_memory(&pg, &mut count)
            };
            let tombstones = (self.passed - passed_before).saturating_sub(shown);
            drop(pg);
            if let Some(start) = start.filter(|_| tombstones > 0) {
                store.note_tombstones(self.pg, tombstones, (shown == 0).then(|| start..self.from.clone()));
            }
            if is_end || shown > 0 {
                return Ok(!is_end && !is_over);
            }
        }
    }

    /// Seeks past a range that is known to have no rows. Returns the new position.
    fn skip_empty_range(&mut self) -> Vec<u8> {
        if let Some(end) = self.store.pg(self.pg).borrow_mut().pages.empty_ranges.end_of(&self.from) {
            self.from = end;
            self.version = None;
        }
        self.from.clone()
    }

    /// Repositions the cursor in the PG's current runs if a checkpoint has replaced the ones it was
    /// reading.
    fn follow_runs(&mut self) {
        let pg = self.store.pg(self.pg).borrow();
        if self.version == Some(pg.pages.version) {
            return;
        }
        self.version = Some(pg.pages.version);
        let count = match self.mode {
            CursorMode::Rows => usize::MAX,
            CursorMode::Newest(count) => count,
        };
        let at =
            |view: &Rc<RunView>| RunCursor::new(view.clone(), view.block_of(&self.from).unwrap_or_default());
        self.runs = pg.pages.views.iter().take(count).map(at).collect();
    }

    /// Shows rows of a PG that was brought back into memory since the scan began. Returns whether
    /// these were the last rows.
    fn step_in_memory(&mut self, pg: &Pg, each: &mut Visitor<'_>) -> bool {
        let (first, mut is_end) = (self.from.clone(), true);
        pg.index.scan(Bound::Included(&first), &mut |key, row| {
            self.store.count_visits(1);
            let flow = each(
                seek_after(&mut self.from, key),
                RunRowView { seq: row.seq, hlc: row.hlc, row: Some(row) },
            );
            is_end = flow.is_continue();
            flow
        });
        is_end
    }

    /// Merges the blocks read so far with up to `most` changes, and shows the rows below the first
    /// key that is still unread. Returns whether these were the last rows of the PG.
    fn step(&mut self, pg: &Pg, most: usize, each: &mut Visitor<'_>) -> Result<bool, StoreError> {
        let Self { store, runs, from, mode, passed, .. } = self;
        let changes = pg.changes(Bound::Included(from), most);
        store.count_visits(changes.len() as u64);
        let unread = runs.iter().filter_map(|run| run.unread_key()).min().map(Box::from);
        // At most `most` changes were asked for. When exactly `most` were found, further ones may
        // follow.
        let unseen = changes.last().filter(|_| changes.len() == most).map(|last| successor(&last.key).into());
        let end: Option<Box<[u8]>> = unread.into_iter().chain(unseen).min();
        let mut changes = changes.into_iter().peekable();
        loop {
            let keys = runs.iter().filter_map(RunCursor::key);
            let Some(key) = keys.chain(changes.peek().map(|change| &*change.key)).min() else {
                return Ok(end.is_none());
            };
            if end.as_ref().is_some_and(|end| *key >= **end) {
                return Ok(false);
            }
            let key = seek_after(from, key);
            *passed += 1;
            let mut flow = ControlFlow::Continue(());
            let mut show = |row: RunRowView<'_>| {
                if row.row.is_some() || *mode != CursorMode::Rows {
                    flow = each(key, row);
                }
            };
            let change = changes.next_if(|change| *change.key == *key);
            change.iter().for_each(|change| show(change.view()));
            let mut is_known = change.is_some();
            for run in runs.iter_mut().filter(|run| run.key() == Some(key)) {
                store.count_visits(1);
                if !std::mem::replace(&mut is_known, true) {
                    show(run.row()?);
                }
                run.advance()?;
            }
            if flow.is_break() {
                return Ok(false);
            }
        }
    }
}

impl<E: Env> Store<E> {
    /// Advances a run's cursor to the first key at or above `from`, reading `ahead` pages at a
    /// time.
    async fn read_more(&self, run: &mut RunCursor, from: &[u8], ahead: usize) -> Result<(), StoreError> {
        loop {
            // Steps in memory advance only `from`, and the PG may have been paged out since.
            while run.key().is_some_and(|key| key < from) {
                run.advance()?;
            }
            let Some(numbers) = run.unread(ahead) else { return Ok(()) };
            let end = numbers.end;
            let bytes = match numbers.len() {
                1 => self.read_block(&run.view, numbers.start).await?,
                _ => Rc::new(self.read_blocks(&run.view, numbers).await?),
            };
            run.push_blocks(end, bytes);
            run.advance()?;
        }
    }

    /// Shows the visible rows of a PG to `each`, in key order from the bound `from` on, until
    /// `each` returns `Break`. A PG in memory is read in one step; a paged PG in several steps,
    /// each of which shows rows as they are then.
    ///
    /// # Errors
    /// `Corrupt` when a block of a run fails verification; `NoBuffer`; device errors.
    pub async fn scan_rows(
        &self,
        pg: PgId,
        from: Bound<&[u8]>,
        mut each: impl FnMut(&[u8], RowView<'_>) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        if self.is_resident(pg) {
            self.scan(pg, from, each);
            return Ok(());
        }
        let mut cursor = Cursor::new(self, pg, from, CursorMode::Rows);
        cursor.tracks_tombstones = true;
        let mut show = |key: &[u8], found: RunRowView<'_>| match found.row {
            Some(row) => each(key, row),
            None => ControlFlow::Continue(()),
        };
        while cursor.next(SCAN_ROWS, &mut show).await? {}
        Ok(())
    }

    /// Like [`Store::scan_rows`] from the key `from` on, for a scan of unbounded length. It yields
    /// by time, so rows may change during the scan even if the PG is in memory.
    ///
    /// # Errors
    /// As [`Store::scan_rows`].
    pub async fn scan_in_slices(
        &self,
        pg: PgId,
        from: &[u8],
        mut each: impl FnMut(&[u8], RowView<'_>) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        let mut slice = TimeSlice::start(&self.0.env);
        let mut from = from.to_vec();
        while self.is_resident(pg) {
            let mut shown = 0;
            let mut next = None;
            self.scan(pg, Bound::Included(&from[..]), |key, row| {
                if shown == SLICED_SCAN_ROWS {
                    next = Some(key.to_vec());
                    return ControlFlow::Break(());
                }
                shown += 1;
                each(key, row)
            });
            let Some(next) = next else { return Ok(()) };
            from = next;
            slice.step(&self.0.env).await;
        }
        // One cursor serves all steps, so that it keeps its read-ahead.
        let mut cursor = Cursor::new(self, pg, Bound::Included(&from[..]), CursorMode::Rows);
        cursor.tracks_tombstones = true;
        let mut show = |key: &[u8], found: RunRowView<'_>| match found.row {
            Some(row) => each(key, row),
            None => ControlFlow::Continue(()),
        };
        while cursor.next(SLICED_SCAN_ROWS, &mut show).await? {
            slice.step(&self.0.env).await;
        }
        Ok(())
    }
}
