//! Paging of the index. When the index exceeds its memory budget, whole PGs are paged out: their
//! rows are then read from their runs on demand. A PG is paged back in once memory has been
//! available for a while.
//!
//! Invariant: a row that an operation holds stays in memory, so the operation can check the row and
//! sequence its change without an await in between. A row that is not yet in a run is never
//! evicted. Runs on the PG's owner shard.

use std::{
    ops::{Bound, ControlFlow},
    rc::Rc,
};

use stria_base::PgId;
use stria_env::{Env, IoBuf, disk::BLOCK_BYTES};

use crate::{
    error::StoreError,
    index::{
        memory::{Changed, IndexBuilder, MetaIndex},
        packed::RowView,
        parity::restore_blocks,
        pg::{Pg, PgState},
        run::Run,
        run_cursor::corrupt,
        view::{BlockCursor, RunRowView, RunView},
    },
    log::segment_reader::BLOCK_READS_MAX,
    row::{Change, Row, pieces},
    store::{
        Store,
        cursor::{Cursor, CursorMode},
        stats::PagedStats,
    },
};

/// A PG is paged in only after this many nanoseconds without a page-out or a failed page-in. This
/// prevents thrashing when the load repeatedly exceeds the budget.
const PAGE_IN_DELAY_NS: u64 = 600_000_000_000;
/// At most this many rows are read in one step when a PG comes back into memory.
const PAGE_IN_ROWS_PER_STEP: usize = 1024;
/// Blocks are read through I/O buffers of at most this many bytes.
const READ_BYTES_MAX: u64 = 256 << 10;
/// While paging cannot bring the index within its budget, a checkpoint is due once the changes take
/// one part in this many of the budget. That is less than a single account must leave free.
const CHANGES_SHARE: u64 = 64;
/// Fewer changes wait until the last checkpoint is this many nanoseconds old.
const CHANGES_DELAY_NS: u64 = 10_000_000_000;

/// Keys whose rows stay in memory until this value is dropped.
pub struct Resolved<E: Env> {
    store: Store<E>,
    pg: PgId,
    /// The keys whose rows stay in memory; `None` when all rows of the PG stay.
    keys: Option<Vec<Box<[u8]>>>,
}

impl<E: Env> Drop for Resolved<E> {
    fn drop(&mut self) {
        let mut pg = self.store.pg(self.pg).borrow_mut();
        let Some(keys) = &self.keys else {
            pg.pages.holders -= 1;
            return;
        };
        for key in keys {
            if let Some(held) = pg.pages.held.get_mut(key) {
                held.holders -= 1;
            }
            pg.release_if_unused(key);
        }
    }
}

impl<E: Env> Store<E> {
    /// Whether all rows of a PG are in memory.
    #[must_use]
    pub fn is_resident(&self, pg: PgId) -> bool {
        !self.pg(pg).borrow().pages.is_paged
    }

    /// The highest visible sequence number of a PG. The visible rows are unchanged as long as this
    /// is.
    #[must_use]
    pub fn published_seq(&self, pg: PgId) -> u64 {
        self.pg(pg).borrow().watermark.committed()
    }

    /// Loads the rows of `keys` (or their absence) into memory and holds them there.
    /// [`Store::row`], [`Store::newest`] and [`Store::commit`] do no I/O, so in a paged PG their
    /// keys must be held first.
    ///
    /// # Errors
    /// `Corrupt` when a block of a run fails verification; `NoBuffer`; device errors.
    pub async fn resolve<K: AsRef<[u8]>>(&self, pg: PgId, keys: &[K]) -> Result<Resolved<E>, StoreError> {
        let resolved = self.hold(pg, keys);
        for key in resolved.keys.iter().flatten() {
            // If a checkpoint replaces the runs meanwhile, the runs keep their space until this
            // read has ended.
            let _reading = self.0.pins.runs.begin();
            let views = {
                let pg = self.pg(pg).borrow();
                if pg.known(key).is_some() {
                    continue;
                }
                pg.pages.views.clone()
            };
            let found = self.find(&views, key).await.inspect_err(|error| self.note_failed_read(error))?;
            let mut pg = self.pg(pg).borrow_mut();
            let row = match &pg.unread {
                Some(unread) => unread.newest_of(key, found),
                None => found.and_then(|(_, row)| row),
            };
            // If a checkpoint put a row here meanwhile, that row is newer.
            if let Some(held) = pg.pages.held.get_mut(key)
                && held.row.is_none()
            {
                held.row = Some(row);
            }
        }
        Ok(resolved)
    }

    /// Like [`Store::resolve`], for keys that have never had a row or whose row is known to be
    /// deleted. It needs no I/O, so it suits keys that contain the record's sequence number.
    #[must_use]
    pub fn resolve_new<K: AsRef<[u8]>>(&self, pg: PgId, keys: &[K]) -> Resolved<E> {
        let resolved = self.hold(pg, keys);
        let mut state = self.pg(pg).borrow_mut();
        for key in resolved.keys.iter().flatten() {
            if state.known(key).is_none() {
                state.pages.held.entry(key.clone()).or_default().row = Some(None);
            }
        }
        drop(state);
        resolved
    }

    /// Commits changes without waiting until they are durable. If the PG is paged, the rows to be
    /// changed are brought into memory first.
    pub fn commit_later(&self, pg: PgId, changes: Vec<Change>) {
        if self.is_resident(pg) {
            drop(self.commit(pg, changes));
            return;
        }
        let store = self.clone();
        self.0.env.spawn(async move {
            let keys: Vec<&[u8]> = changes.iter().map(Change::key).collect();
            if let Ok(_held) = store.resolve(pg, &keys).await {
                drop(store.commit(pg, changes));
            }
        });
    }

    fn hold<K: AsRef<[u8]>>(&self, id: PgId, keys: &[K]) -> Resolved<E> {
        let mut pg = self.pg(id).borrow_mut();
        let mut resolved = Resolved { store: self.clone(), pg: id, keys: None };
        if !pg.pages.is_paged {
            pg.pages.holders += 1;
            return resolved;
        }
        let hold = |key: &K| {
            let key: Box<[u8]> = key.as_ref().into();
            pg.pages.held.entry(key.clone()).or_default().holders += 1;
            key
        };
        resolved.keys = Some(keys.iter().map(hold).collect());
        resolved
    }

    /// Looks a key up in the runs. Returns its last sequence number and its row (`None` for a
    /// tombstone), or `None` if no run has the key.
    async fn find(
        &self,
        views: &[Rc<RunView>],
        key: &[u8],
    ) -> Result<Option<(u64, Option<Row>)>, StoreError> {
        for view in views {
            if !view.may_hold(key) {
                self.note_paged(|stats| stats.filter_negatives += 1);
                continue;
            }
            let Some(number) = view.block_of(key) else { continue };
            let block = self.read_block(view, number).await?;
            let mut rows = BlockCursor::before(view.block(number).rows);
            loop {
                match rows.advance(&block) {
                    Ok(Some(row)) if rows.key() == key => {
                        let found = row.view().map_err(|_| corrupt(view, number))?;
                        return Ok(Some((found.seq, found.row.map(|row| row.to_row()))));
                    }
                    Ok(Some(_)) => {}
                    Ok(None) => break,
                    Err(_) => return Err(corrupt(view, number)),
                }
            }
            self.note_paged(|stats| stats.filter_false_positives += 1);
        }
        Ok(None)
    }

    /// Has the runs verified if a lookup or a scan has failed on one of their blocks.
    pub(crate) fn note_failed_read(&self, error: &StoreError) {
        if matches!(error, StoreError::Corrupt { .. }) {
            self.0.scrub.has_read_corrupt_run.set(true);
        }
    }

    /// Block `number` of a run, verified, from the cache or from the disk.
    pub(crate) async fn read_block(&self, view: &RunView, number: usize) -> Result<Rc<Vec<u8>>, StoreError> {
        if let Some(block) = self.0.block_cache.borrow_mut().get(view.run.id, number as u32) {
            self.note_paged(|stats| stats.cache_hits += 1);
            return Ok(block);
        }
        let bytes = self.read_blocks(view, number..number + 1).await?;
        if !view.verifies(number, &bytes) {
            return Err(corrupt(view, number));
        }
        let block = Rc::new(bytes);
        let most = self.cache_bytes_max();
        self.0.block_cache.borrow_mut().put(view.run.id, number as u32, block.clone(), most);
        self.trim();
        Ok(block)
    }

    /// Reads consecutive blocks of a run, which the caller must verify. Corrupt ones are restored
    /// from parity if possible. The caller must keep the run's space from being freed.
    pub(crate) async fn read_blocks(
        &self,
        view: &RunView,
        numbers: std::ops::Range<usize>,
    ) -> Result<Vec<u8>, StoreError> {
        let read = self.read_stored_blocks(view, numbers.clone()).await;
        if !view.run.has_parity() || matches!(read, Err(StoreError::NoBuffer)) {
            return read;
        }
        let blocks_bytes = numbers.clone().map(|number| view.block(number).bytes as usize).sum();
        let disk = self.0.volumes.disk(view.run.extents[0].volume)?;
        let (mut bytes, error) =
            read.map_or_else(|error| (vec![0; blocks_bytes], Some(error)), |bytes| (bytes, None));
        match Box::pin(restore_blocks((&self.0.env, disk), view, numbers, &mut bytes)).await {
            Some(_) => self.rewrite_run(view.run.id),
            None => error.map_or(Ok(()), Err)?,
        }
        Ok(bytes)
    }

    async fn read_stored_blocks(
        &self,
        view: &RunView,
        numbers: std::ops::Range<usize>,
    ) -> Result<Vec<u8>, StoreError> {
        let (first, last) = (view.block(numbers.start), view.block(numbers.end - 1));
        let bytes = last.at + u64::from(last.bytes) - first.at;
        let mut read = Vec::with_capacity(bytes as usize);
        for (volume, offset, bytes) in pieces(&view.run.extents, first.at, bytes, READ_BYTES_MAX) {
            let mut attempt = 1;
            let buf = loop {
                let buf = self.0.env.buf(bytes as usize).ok_or(StoreError::NoBuffer)?;
                assert!(buf.capacity() as u64 >= bytes && bytes.is_multiple_of(BLOCK_BYTES));
                match self.0.volumes.read(volume, offset, buf).await {
                    Ok(buf) => break buf,
                    Err(error) if attempt == BLOCK_READS_MAX => return Err(error),
                    Err(_) => attempt += 1,
                }
            };
            read.extend_from_slice(&buf);
        }
        self.note_paged(|stats| stats.block_reads += numbers.len() as u64);
        Ok(read)
    }

    pub(crate) fn note_paged(&self, add: impl FnOnce(&mut PagedStats)) {
        let mut stats = self.0.paged_stats.get();
        add(&mut stats);
        self.0.paged_stats.set(stats);
    }

    /// The memory used by the block cache may, in bytes: a quarter of the index's budget.
    fn cache_bytes_max(&self) -> u64 {
        self.0.index_bytes_max.get() / 4
    }

    /// Changes the budget of the index, and pages PGs out if they exceed it.
    pub fn set_index_bytes_max(&self, bytes: u64) {
        if self.0.index_bytes_max.replace(bytes) > bytes && self.is_started() {
            self.trim();
        }
    }

    /// Pages PGs out while the index exceeds its budget. Changes can be evicted only once they are
    /// in runs, so a checkpoint is requested if they are much of the index, or nothing else helps.
    pub(crate) fn trim(&self) {
        let most = self.0.index_bytes_max.get();
        if self.index_bytes() <= most {
            return;
        }
        if self.rows_are_local() {
            while self.index_bytes() > most / 2
                && let Some(pg) = self.largest_resident()
            {
                self.page_out(pg);
            }
        }
        // Shrink the block cache first: a block can be read again, whereas a rejected write fails
        // the client.
        let beyond = self.index_bytes().saturating_sub(most);
        let mut cache = self.0.block_cache.borrow_mut();
        let cached = cache.bytes();
        cache.shrink(cached.saturating_sub(beyond));
        drop(cache);
        let changed: u64 = self.0.pgs.iter().flatten().map(|pg| changed_bytes(&pg.borrow())).sum();
        if changed > most / 4 || self.index_bytes() > most && self.unwritten_bytes() > most / CHANGES_SHARE {
            self.0.checkpoints.wanted_for_memory.set(true);
        }
    }

    /// Whether the index exceeds its budget, and changes have waited long enough for a checkpoint.
    pub(crate) fn has_overdue_changes(&self) -> bool {
        self.index_bytes() > self.0.index_bytes_max.get()
            && self.0.env.mono_ns() >= self.0.checkpoints.begun_ns.get() + CHANGES_DELAY_NS
            && self.0.pgs.iter().flatten().any(|pg| pg.borrow().has_changes())
    }

    /// The memory of the changed rows and of the changed and deleted keys, in bytes.
    fn unwritten_bytes(&self) -> u64 {
        let pgs = self.0.pgs.iter().flatten().map(|pg| pg.borrow()).filter(|pg| pg.has_changes());
        pgs.map(|pg| changed_bytes(&pg) + pg.changed.as_ref().map_or(0, Changed::bytes)).sum()
    }

    /// The resident PG whose page-out would free the most memory.
    fn largest_resident(&self) -> Option<PgId> {
        let gain = |id: &PgId| {
            let pg = self.pg(*id).borrow();
            // Rows that a checkpoint is writing are in no run yet.
            let can_go = !pg.pages.is_paged
                && pg.taken.is_none()
                && pg.pages.holders == 0
                // Rows held since before the runs were loaded are not updated while the PG is
                // resident, so they would be stale.
                && pg.pages.held.is_empty()
                && pg.changed.is_some()
                && !pg.pages.views.is_empty()
                && !pg.keeps_runs
                && pg.state == PgState::Active;
            let gain = pg.index.bytes().saturating_sub(changed_bytes(&pg));
            (can_go && gain > 0).then_some(gain)
        };
        self.pgs().filter_map(|pg| Some((gain(&pg)?, pg))).max().map(|(_, pg)| pg)
    }

    /// A paged PG that would fit, together with the rest of the index, into half of the budget.
    /// Returns `None` for a while after any page-out.
    #[must_use]
    pub fn page_in_candidate(&self) -> Option<PgId> {
        if self.0.env.mono_ns() - self.0.paged_out_ns.get() < PAGE_IN_DELAY_NS {
            return None;
        }
        let (row_bytes, id) =
            self.pgs().filter_map(|id| Some((self.pg(id).borrow().paged_bytes()?, id))).min()?;
        // Exclude the block cache, because it can be evicted.
        let taken = self.index_bytes() - self.0.block_cache.borrow().bytes();
        (taken.saturating_add(row_bytes) <= self.0.index_bytes_max.get() / 2).then_some(id)
    }

    /// Loads all rows of a paged PG back into memory. Returns whether the PG was paged in.
    ///
    /// # Errors
    /// `Corrupt` when a block of a run fails verification; `NoBuffer`; device errors. The PG stays
    /// as it is.
    pub async fn page_in(&self, id: PgId) -> Result<bool, StoreError> {
        // Block checkpoints meanwhile, so that rows changed during the page-in stay marked as
        // changed.
        let _turn = self.0.checkpoints.lock_checkpoints().await;
        if self.is_resident(id) || self.has_unread() {
            return Ok(false);
        }
        let before_ns = self.0.paged_out_ns.replace(self.0.env.mono_ns());
        let (mut rows, mut timer) = (IndexBuilder::default(), self.step_timer());
        let mut cursor = Cursor::new(self, id, Bound::Unbounded, CursorMode::Rows);
        let mut add = |key: &[u8], found: RunRowView<'_>| {
            found.row.iter().for_each(|row| rows.push(key, row));
            ControlFlow::Continue(())
        };
        while cursor.next(PAGE_IN_ROWS_PER_STEP, &mut add).await? {
            if self.is_stopping() {
                return Ok(false);
            }
            self.throttle_maintenance(&mut timer).await;
        }
        self.pg(id).borrow_mut().page_in(rows.finish());
        self.0.paged_out_ns.set(before_ns);
        self.trim();
        Ok(true)
    }

    fn page_out(&self, id: PgId) {
        self.0.paged_out_ns.set(self.0.env.mono_ns());
        let mut pg = self.pg(id).borrow_mut();
        // When a pending change is published, it needs the row that it replaces: that row stays in
        // memory.
        let pending: Vec<Box<[u8]>> = pg.pending.keys().cloned().collect();
        for key in pending {
            let row = pg.visible(&key).map(|row: RowView<'_>| row.to_row());
            pg.pages.held.entry(key).or_default().row = Some(row);
        }
        pg.page_out();
    }
}

impl Pg {
    /// Estimates the bytes of memory that a paged PG would need if resident, from the mean size of
    /// the rows and tombstones in its runs. Returns `None` if it is resident.
    fn paged_bytes(&self) -> Option<u64> {
        let of_runs =
            |count: fn(&Run) -> u64| self.pages.views.iter().map(|view| count(&view.run)).sum::<u64>();
        let row_bytes = || of_runs(|run| run.bytes) / of_runs(|run| run.rows).max(1);
        self.pages.is_paged.then(|| row_bytes() * self.rows)
    }
}

/// An estimate of the memory that the changed rows of a PG take, in bytes.
fn changed_bytes(pg: &Pg) -> u64 {
    // A paged PG has only changed rows in memory. In a PG without runs, all rows are changed.
    if pg.pages.is_paged || pg.changed.is_none() {
        return pg.index.bytes();
    }
    let share = |changed: &Changed| changed.len() * pg.index.bytes() / pg.index.rows().max(1);
    [&pg.changed, &pg.taken].into_iter().flatten().map(share).sum()
}
