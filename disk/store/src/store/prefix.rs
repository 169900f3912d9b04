//! Lookups among the rows whose keys have a common prefix, such as the versions of one object.
//!
//! The *sequenced* rows are those that will be visible once all pending records have committed. A
//! caller that reads them must keep others from sequencing changes under the prefix meanwhile.
//! Runs on the PG's owner shard.

use std::ops::{Bound, ControlFlow};

use stria_base::PgId;
use stria_env::{Env, yield_now};

use crate::{
    error::StoreError,
    index::{
        null_versions::{NullSearch, NullVersion, VersionSuffix},
        packed::RowView,
        pg::{PendingRow, Pg},
        row_summary::summarize,
    },
    store::Store,
};

/// A search for a `null` version yields after this many versions.
const VERSIONS_PER_STEP: u64 = 1_024;

fn is_null_version(key: &[u8], row: &RowView<'_>) -> bool {
    summarize(key, row).null_versions > 0
}

/// Returns the pending changes whose keys start with `prefix` and are not below `from`.
fn pending_under<'a>(
    pg: &'a Pg,
    prefix: &'a [u8],
    from: &[u8],
) -> impl Iterator<Item = (&'a [u8], &'a PendingRow)> + use<'a> {
    let range = pg.pending.range::<[u8], _>((Bound::Included(from), Bound::Unbounded));
    range.map(|(key, change)| (&**key, change)).take_while(move |(key, _)| key.starts_with(prefix))
}

impl<E: Env> Store<E> {
    /// Returns false only if the PG has no visible row in the [group](crate::GROUP_BYTES) of `key`.
    #[must_use]
    #[inline]
    pub fn may_have_rows(&self, pg: PgId, key: &[u8]) -> bool {
        let state = self.pg(pg).borrow();
        // The rows of a PG are not counted until its runs have been loaded.
        state.unread.is_some() || state.usage.of(key).rows > 0
    }

    /// Like [`Store::scan_rows`], for the keys that start with `prefix` and are not below `from`.
    ///
    /// # Errors
    /// As [`Store::scan_rows`].
    pub async fn scan_prefix(
        &self,
        pg: PgId,
        prefix: &[u8],
        from: &[u8],
        mut each: impl FnMut(&[u8], RowView<'_>) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        let scan = self.scan_rows(pg, Bound::Included(from), |key, row| {
            if key.starts_with(prefix) { each(key, row) } else { ControlFlow::Break(()) }
        });
        scan.await
    }

    /// Returns the least key of a sequenced row that starts with `prefix` and is not below `from`.
    ///
    /// # Errors
    /// As [`Store::scan_rows`].
    pub async fn first_sequenced(
        &self,
        pg: PgId,
        prefix: &[u8],
        from: &[u8],
    ) -> Result<Option<Box<[u8]>>, StoreError> {
        // The pending rows come first, because one could become visible behind the scan.
        let mut first: Option<Box<[u8]>> = pending_under(&self.pg(pg).borrow(), prefix, from)
            .find_map(|(key, change)| change.row.is_some().then(|| key.into()));
        let scan = self.scan_prefix(pg, prefix, from, |key, _| {
            if first.as_deref().is_some_and(|pending| pending <= key) {
                return ControlFlow::Break(());
            }
            if self.is_being_deleted(pg, key) {
                return ControlFlow::Continue(());
            }
            first = Some(key.into());
            ControlFlow::Break(())
        });
        scan.await?;
        Ok(first)
    }

    fn is_being_deleted(&self, pg: PgId, key: &[u8]) -> bool {
        self.pg(pg).borrow().pending.get(key).is_some_and(|change| change.row.is_none())
    }

    /// Whether a change of a key that starts with `prefix` is not committed yet.
    #[must_use]
    pub fn has_pending(&self, pg: PgId, prefix: &[u8]) -> bool {
        pending_under(&self.pg(pg).borrow(), prefix, prefix).next().is_some()
    }

    /// Returns a counter that grows whenever pending rows of the PG may be discarded: when an epoch
    /// begins, and when a backfill begins or ends.
    #[must_use]
    pub fn rollbacks(&self, pg: PgId) -> u64 {
        self.pg(pg).borrow().rollbacks
    }

    /// Waits until the records that the PG has sequenced so far are committed.
    ///
    /// # Errors
    /// `RolledBack` if the last one was rolled back, or `Failed`.
    pub async fn await_sequenced(&self, pg: PgId) -> Result<(), StoreError> {
        let watermark = self.pg(pg).borrow().watermark.clone();
        watermark.reach(self.last_record(pg)).await
    }

    /// Returns the key of the visible `null` version among the version rows of one object, whose
    /// keys start with `prefix`. Only the first search among many versions scans them, and none
    /// does if the bucket has no `null` version in this PG.
    ///
    /// # Errors
    /// As [`Store::scan_rows`].
    pub async fn null_version(&self, pg: PgId, prefix: &[u8]) -> Result<Option<Box<[u8]>>, StoreError> {
        let search = {
            let mut state = self.pg(pg).borrow_mut();
            // The rows of a PG are not counted until its runs have been loaded.
            if state.unread.is_none() && state.usage.of(prefix).null_versions == 0 {
                return Ok(None);
            }
            state.null_versions.search(prefix)
        };
        while search.result.get() == NullVersion::Unknown && self.continue_search(pg, prefix, &search).await?
        {
            yield_now().await;
        }
        if let NullVersion::At(suffix) = search.result.get() {
            return Ok(Some([prefix, &suffix[..]].concat().into()));
        }
        search.result.set(NullVersion::Absent);
        Ok(None)
    }

    /// Runs one step of a search. Returns whether it has stopped only because the step is over.
    async fn continue_search(
        &self,
        pg: PgId,
        prefix: &[u8],
        search: &NullSearch,
    ) -> Result<bool, StoreError> {
        let from = [prefix, &search.resume_at.get()[..]].concat();
        let mut passed = 0;
        let mut has_more = false;
        let scan = self.scan_prefix(pg, prefix, &from, |key, row| {
            let suffix: VersionSuffix = key.last_chunk().copied().unwrap_or_default();
            passed += 1;
            if is_null_version(key, &row) {
                search.result.set(NullVersion::At(suffix));
            }
            if search.result.get() != NullVersion::Unknown {
                return ControlFlow::Break(());
            }
            if passed < VERSIONS_PER_STEP {
                return ControlFlow::Continue(());
            }
            search.resume_at.update(|other| other.max(suffix));
            has_more = true;
            ControlFlow::Break(())
        });
        scan.await?;
        search.versions_passed.update(|count| count + passed);
        Ok(has_more)
    }

    /// Like [`Store::null_version`], among the sequenced rows.
    ///
    /// # Errors
    /// As [`Store::scan_rows`].
    pub async fn sequenced_null_version(
        &self,
        pg: PgId,
        prefix: &[u8],
    ) -> Result<Option<Box<[u8]>>, StoreError> {
        let visible = self.null_version(pg, prefix).await?;
        let pending = pending_under(&self.pg(pg).borrow(), prefix, prefix)
            .find_map(|(key, change)| is_null_version(key, &change.row.as_ref()?.view()).then(|| key.into()));
        Ok(pending.or(visible.filter(|key| !self.is_being_deleted(pg, key))))
    }
}
