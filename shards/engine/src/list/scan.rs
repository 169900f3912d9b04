//! Reads pages of a listing from the rows of one shard's PGs. Runs on the owner shard.

use std::ops::{Bound, ControlFlow};

use stria_base::{BucketId, Hlc, PgId};
use stria_env::Env;

use super::{FetchCost, LAST_RANK, ListKind, ListMarker, ListPage, ListQuery, merge, page::ScannedRow};
use crate::{
    calls::List,
    codec::decode_head,
    engine::Engine,
    error::EngineError,
    keys::{self, RowKind},
    object::VersionId,
};

/// The listings of a shard scan this many paged PGs at a time, because each scan holds blocks.
pub(crate) const PAGED_SCANS_MAX: u64 = 32;
/// Passing this many rows costs about as much as a seek in a resident PG.
const ROWS_PER_SEEK: usize = 4;
/// The same for a paged PG, where a seek decodes half a block of every run.
const ROWS_PER_PAGED_SEEK: usize = 32;
/// The memory that is first allocated for each entry of a page, in bytes.
const TYPICAL_ENTRY_BYTES: usize = 128;

/// Receives the key, timestamp and metadata of rows until it returns `Break`.
pub(super) type RowVisitor<'a> = dyn FnMut(&[u8], Hlc, &[u8]) -> ControlFlow<()> + 'a;
/// Receives keys with their rows, and common prefixes without, until it returns `Break`.
type EntryVisitor<'a> = dyn FnMut(&[u8], Option<&ScannedRow<'_>>) -> ControlFlow<()> + 'a;

/// The rows of a shard.
pub(super) trait RowScan {
    /// Shows the rows of a PG in key order, starting at `from`.
    async fn scan(&self, pg: PgId, from: &[u8], each: &mut RowVisitor<'_>) -> Result<(), EngineError>;

    /// Whether the rows of a PG are in memory.
    fn is_resident(&self, pg: PgId) -> bool;
}

impl<E: Env> RowScan for Engine<E> {
    async fn scan(&self, pg: PgId, from: &[u8], each: &mut RowVisitor<'_>) -> Result<(), EngineError> {
        let store = &self.0.store;
        let from = Bound::Included(from);
        if store.is_resident(pg) {
            store.scan(pg, from, |key, row| each(key, row.hlc, row.meta));
            return Ok(());
        }
        let _turn = self.0.paged_scans.take(1).await;
        // Boxed, so that it does not enlarge the future of every resident PG.
        Ok(Box::pin(store.scan_rows(pg, from, |key, row| each(key, row.hlc, row.meta))).await?)
    }

    fn is_resident(&self, pg: PgId) -> bool {
        self.0.store.is_resident(pg)
    }
}

impl<E: Env> Engine<E> {
    pub(crate) async fn list(&self, call: List) -> Result<ListPage, EngineError> {
        match call.query.as_of {
            Some(as_of) => Box::pin(super::past::list_past(self, call, as_of)).await,
            None => list_shard(self, call).await,
        }
    }
}

pub(super) async fn list_shard(rows: &impl RowScan, call: List) -> Result<ListPage, EngineError> {
    let List { bucket, pgs, query } = call;
    let cost =
        if pgs.iter().all(|pg| rows.is_resident(*pg)) { FetchCost::Seek } else { FetchCost::RoundTrip };
    let fetch = |index: usize, query| PgListing { rows, bucket, pg: pgs[index], query }.page();
    merge(&query, vec![1; pgs.len()], cost, fetch).await
}

/// A query on one PG.
struct PgListing<'a, R> {
    rows: &'a R,
    bucket: BucketId,
    pg: PgId,
    query: ListQuery,
}

impl<R: RowScan> PgListing<'_, R> {
    async fn page(self) -> Result<ListPage, EngineError> {
        let row_kind = match self.query.kind {
            ListKind::Objects => RowKind::Object,
            ListKind::Uploads => RowKind::Upload,
            ListKind::Versions => return Box::pin(self.versions()).await,
        };
        let mut page = self.empty_page();
        self.scan(row_kind, &mut |key, row| {
            self.check_room(&mut page)?;
            page.push_row(self.query.kind, key, row);
            ControlFlow::Continue(())
        })
        .await?;
        Ok(page)
    }

    fn empty_page(&self) -> ListPage {
        let bytes = self.query.entries_max.min(1024) * TYPICAL_ENTRY_BYTES;
        ListPage::with_capacity(bytes.min(self.query.bytes_max))
    }

    /// Ends the page as truncated if it has no room for an entry that was found.
    fn check_room(&self, page: &mut ListPage) -> ControlFlow<()> {
        page.is_truncated = self.query.is_filled_by(page);
        if page.is_truncated { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    async fn versions(mut self) -> Result<ListPage, EngineError> {
        let mut page = self.read_versions().await?;
        // A page that begins in the middle of a key does not show whether it has newer versions.
        if let Some(first) = page.entry_at(0)
            && let Some(after) = self.query.after.as_mut().filter(|after| *after.key == *first.key)
        {
            after.rank = 0;
            self.query.entries_max = 1;
            let newest = self.read_versions().await?;
            if newest.last().is_none_or(|newest| newest.position() != first.position()) {
                page.clear_latest(0);
            }
        }
        Ok(page)
    }

    /// Interleaves the version rows with the objects that were written without versioning.
    ///
    /// A write turns such an object into a version row. The objects are read first, so that a write
    /// between the two scans makes both find it rather than neither.
    async fn read_versions(&mut self) -> Result<ListPage, EngineError> {
        loop {
            let (plain, end) = self.read_unversioned().await?;
            let mut plain = plain.entries().peekable();
            let mut page = self.empty_page();
            self.scan(RowKind::Version, &mut |key, row| {
                if end.as_deref().is_some_and(|end| key >= end) {
                    return ControlFlow::Break(());
                }
                let position = (key, row.map_or(LAST_RANK, |row| row.rank));
                while let Some(entry) = plain.next_if(|entry| entry.position() <= position) {
                    if entry.position() != position {
                        self.check_room(&mut page)?;
                        page.push(entry);
                    }
                }
                if row.is_some_and(|row| row.head.is_null) {
                    // This version has replaced the object since the first scan.
                    plain.next_if(|entry| entry.key == key);
                }
                self.check_room(&mut page)?;
                page.push_row(ListKind::Versions, key, row);
                ControlFlow::Continue(())
            })
            .await?;
            while let Some(entry) = plain.next()
                && self.check_room(&mut page).is_continue()
            {
                page.push(entry);
            }
            page.is_truncated |= end.is_some();
            if !page.is_empty() || !page.is_truncated {
                return Ok(page);
            }
            // All keys below `end` were deleted between the scans.
            self.query.after = end.map(|key| ListMarker { key, rank: 0 });
        }
    }

    /// Reads the object rows of a page of versions. Returns those that have no version row, and the
    /// first key or common prefix that was not read.
    async fn read_unversioned(&self) -> Result<(ListPage, Option<Box<[u8]>>), EngineError> {
        let query = &self.query;
        let mut page = ListPage::default();
        let mut end = None;
        let mut keys_read = 0;
        let mut key_bytes = 0;
        self.scan(RowKind::Object, &mut |key, row| {
            // Each key has a version, so these fill the page. Only the marker's may have none left.
            let is_enough = keys_read > query.entries_max || keys_read > 1 && key_bytes > query.bytes_max;
            if is_enough || query.is_filled_by(&page) {
                end = Some(key.into());
                return ControlFlow::Break(());
            }
            keys_read += 1;
            key_bytes += key.len();
            if row.is_none_or(|row| !row.head.is_versioned) {
                page.push_row(ListKind::Versions, key, row);
            }
            ControlFlow::Continue(())
        })
        .await?;
        Ok((page, end))
    }

    /// Returns the least row key that the marker allows; `None` if it allows none.
    fn marked_row(&self, row_kind: RowKind, after: &ListMarker) -> Option<Vec<u8>> {
        if after.rank == LAST_RANK && self.query.common_prefix(&after.key) == Some(&*after.key) {
            return keys::after_prefix(&keys::listed_prefix(self.bucket, row_kind, &after.key));
        }
        Some(keys::listed(self.bucket, row_kind, &after.key, after.rank))
    }

    /// Shows the entries that the query selects from one kind of row.
    ///
    /// The rest of a common prefix is passed row by row until that has cost as much as a seek. A
    /// folder of a million keys thus costs one seek, and a folder of two keys costs none.
    async fn scan(&self, row_kind: RowKind, each: &mut EntryVisitor<'_>) -> Result<(), EngineError> {
        let query = &self.query;
        let range = keys::listed_prefix(self.bucket, row_kind, &query.prefix);
        let mut marker = query.after.as_ref();
        let mut next = marker.map_or(Some(Vec::new()), |after| self.marked_row(row_kind, after));
        let rows_per_seek = if self.rows.is_resident(self.pg) { ROWS_PER_SEEK } else { ROWS_PER_PAGED_SEEK };
        let mut passed_max = rows_per_seek;
        let mut folder = Vec::new();
        let mut is_unreadable = false;
        while let Some(from) = next.take() {
            // The number of rows that were passed in `folder`, while the scan is in it.
            let mut passed: Option<usize> = None;
            let mut visit = |row_key: &[u8], hlc: Hlc, meta: &[u8]| {
                let parts = row_key.starts_with(&range).then(|| keys::listed_parts(row_key));
                let Some((key, rank)) = parts.flatten() else { return ControlFlow::Break(()) };
                match passed.take() {
                    Some(_) if !key.starts_with(&folder) => passed_max = rows_per_seek,
                    Some(count) if count + 1 < passed_max => {
                        passed = Some(count + 1);
                        return ControlFlow::Continue(());
                    }
                    Some(_) => {
                        // The next folder is probably large too.
                        passed_max = (passed_max / 2).max(rows_per_seek / 4);
                        next = keys::after_prefix(&keys::listed_prefix(self.bucket, row_kind, &folder));
                        return ControlFlow::Break(());
                    }
                    None => {}
                }
                let Some(head) = decode_head(meta) else {
                    is_unreadable |= row_kind == RowKind::Upload;
                    return ControlFlow::Continue(());
                };
                let rank = rank.unwrap_or_else(|| match query.kind {
                    ListKind::Versions => !VersionId::of_plain(head.modified_ms, hlc).0,
                    ListKind::Objects | ListKind::Uploads => LAST_RANK,
                });
                if marker.take().is_some_and(|after| (&*key, rank) <= (&*after.key, after.rank)) {
                    return ControlFlow::Continue(());
                }
                let Some(prefix) = query.common_prefix(&key) else {
                    return each(&key, Some(&ScannedRow { rank, head, meta, is_removed: false }));
                };
                prefix.clone_into(&mut folder);
                passed = Some(0);
                each(prefix, None)
            };
            self.rows.scan(self.pg, from.as_slice().max(range.as_slice()), &mut visit).await?;
        }
        if is_unreadable { Err(EngineError::UnreadableRow) } else { Ok(()) }
    }
}
