//! Listing the versions of the PGs this shard owns.
//!
//! Invariant: the page is a prefix of the bucket's versions, keys in byte order, versions of a key
//! newest first, above the marker; a common prefix appears once. Runs on the owner shard; the
//! accepting core merges the pages of all shards with [`merge`].

use serde::{Deserialize, Serialize};
use std::{
    cmp::Reverse,
    ops::{Bound, ControlFlow},
};

use stria_base::{BucketId, Hlc, PgId};
use stria_env::{Env, sync::join_all};
use stria_store::RowView;

use crate::{
    calls::ListVersions,
    codec::{RowHead, decode_arrival, decode_head, decode_owner},
    engine::Engine,
    error::EngineError,
    keys,
    list::common_prefix,
    object::VersionId,
};

/// Which versions of a bucket to list. Texts are bytes, not characters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionQuery {
    /// Only keys that start with this are listed.
    pub prefix: Box<[u8]>,
    /// Keys that have this text after the prefix are rolled up to a common prefix; empty means no
    /// roll-up.
    pub delimiter: Box<[u8]>,
    /// Only entries above this key are listed and, if there is a version id, the versions of this
    /// key that are older than it. A common prefix equal to the key is skipped.
    pub after: Option<(Box<[u8]>, Option<VersionId>)>,
    /// The largest number of entries that the page may have.
    pub entries_max: usize,
}

/// A listed version, or a common prefix (`version` is `None`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionEntry {
    /// The key or common prefix.
    pub key: Box<[u8]>,
    /// Id of the version, and what the listing shows of it; `None` for a common prefix.
    pub version: Option<(VersionId, RowHead)>,
    /// Canonical id of the version's owner; empty for the bucket's owner.
    pub owner: Box<[u8]>,
    /// Whether the version is the newest of its key.
    pub is_latest: bool,
    /// The time since which the bucket has the version, in milliseconds since 1970; 0 for a common
    /// prefix. Unlike the modification time of a replica or an import, no sender can choose it.
    pub stored_ms: u64,
}

impl VersionEntry {
    fn order(&self) -> (&[u8], Reverse<Option<VersionId>>) {
        (&self.key, Reverse(self.version.as_ref().map(|(id, _)| *id)))
    }
}

impl VersionQuery {
    /// Whether the entry comes after the marker `after`, so that it belongs to the page.
    fn is_above(&self, entry: &VersionEntry) -> bool {
        let Some((key, version)) = &self.after else { return true };
        match (entry.key.cmp(key), version, &entry.version) {
            (std::cmp::Ordering::Less, ..) => false,
            (std::cmp::Ordering::Greater, ..) => true,
            (_, Some(marker), Some((id, _))) => id < marker,
            _ => false,
        }
    }

    /// The least key from which an entry of the page can come.
    fn first_key(&self) -> &[u8] {
        match &self.after {
            Some((key, _)) if **key > *self.prefix => key,
            _ => &self.prefix,
        }
    }
}

/// Merges sorted pages into one of at most `entries_max` entries. The merged page ends where the
/// first truncated page ends, because that page's next entries are unknown.
#[must_use]
pub fn merge(pages: Vec<(Vec<VersionEntry>, bool)>, entries_max: usize) -> (Vec<VersionEntry>, bool) {
    let ends = pages.iter().filter(|(_, more)| *more).filter_map(|(page, _)| page.last());
    let bound = ends.min_by(|a, b| a.order().cmp(&b.order())).cloned();
    let mut all: Vec<VersionEntry> = pages.into_iter().flat_map(|(page, _)| page).collect();
    all.sort_by(|a, b| a.order().cmp(&b.order()));
    all.dedup_by(|a, b| a.order() == b.order());
    let mut more = bound.is_some();
    if let Some(bound) = bound {
        all.truncate(all.partition_point(|entry| entry.order() <= bound.order()));
    }
    if all.len() > entries_max {
        all.truncate(entries_max);
        more = true;
    }
    (all, more)
}

impl<E: Env> Engine<E> {
    pub(crate) async fn list_versions(
        &self,
        call: ListVersions,
    ) -> Result<(Vec<VersionEntry>, bool), EngineError> {
        let pages = call.pgs.iter().map(|&pg| self.versions_of_pg(pg, call.bucket, &call.query));
        let pages = join_all(pages).await.into_iter().collect::<Result<_, _>>()?;
        Ok(merge(pages, call.query.entries_max))
    }

    /// One page of a PG: its version rows and the rows of keys without versions.
    async fn versions_of_pg(
        &self,
        pg: PgId,
        bucket: BucketId,
        query: &VersionQuery,
    ) -> Result<(Vec<VersionEntry>, bool), EngineError> {
        let versions = Rows { bucket, is_plain: false, until: None };
        let versions = self.collect(pg, query, &versions).await?;
        // If the page is already full of versions, rows of keys without versions are read only up
        // to the last key of the page.
        let until = versions.0.last().filter(|_| versions.1).map(|last| last.key.clone());
        let plain = self.collect(pg, query, &Rows { bucket, is_plain: true, until }).await?;
        let (mut page, more) = merge(vec![versions, plain], query.entries_max);
        // The first entry of a key is its newest version, unless the page begins in the middle of
        // the key. Rows are not read again to find out, because in a paged PG they may have changed
        // by now.
        let begun = query.after.as_ref().filter(|(_, version)| version.is_some()).map(|(key, _)| &**key);
        let mut last: Option<Box<[u8]>> = None;
        for entry in page.iter_mut().filter(|entry| entry.version.is_some()) {
            if last.as_deref() != Some(&*entry.key) {
                let is_begun = begun == Some(&*entry.key);
                entry.is_latest = !is_begun || self.is_latest(pg, bucket, entry).await?;
            }
            last = Some(entry.key.clone());
        }
        Ok((page, more))
    }

    /// Reads the rows to determine whether an entry is the newest version of its key. This is
    /// needed when a page starts in the middle of a key.
    async fn is_latest(&self, pg: PgId, bucket: BucketId, entry: &VersionEntry) -> Result<bool, EngineError> {
        let Some((id, head)) = &entry.version else { return Ok(false) };
        let locator =
            crate::calls::ObjectLocator { pg, bucket, key: bytes::Bytes::copy_from_slice(&entry.key) };
        let newest = self.newest_version(&locator, None).await?.map(|(newest, _)| newest);
        if !head.is_versioned {
            return Ok(newest.is_none_or(|newest| newest < *id));
        }
        // A write that raced with the enabling of versions may have left a plain row that is newer
        // than every version row.
        let row_key = keys::object(bucket, &entry.key);
        let _held = self.0.store.resolve(pg, &[&row_key]).await?;
        let plain = self.0.store.row(pg, &row_key, |row| {
            let row = row?;
            let head = decode_head(row.meta).filter(|head| !head.is_versioned)?;
            Some(VersionId::of_plain(head.modified_ms, row.hlc))
        });
        Ok(newest == Some(*id) && plain.is_none_or(|plain| plain < *id))
    }

    /// Reads the entries of a page from one kind of row; at most one more than the page takes, to
    /// know that more follow.
    async fn collect(
        &self,
        pg: PgId,
        query: &VersionQuery,
        rows: &Rows,
    ) -> Result<(Vec<VersionEntry>, bool), EngineError> {
        let mut found = Found::new(query, rows);
        while let Some(from) = found.next.take() {
            if found.page.len() > query.entries_max {
                return Ok((found.page, true));
            }
            let each = |row_key: &[u8], row: RowView<'_>| found.add(row_key, row.hlc, row.meta);
            self.0.store.scan_rows(pg, Bound::Included(&from), each).await?;
        }
        Ok((found.page, false))
    }
}

/// The entries that the scans of one kind of row have collected for a page.
struct Found<'a> {
    query: &'a VersionQuery,
    rows: &'a Rows,
    page: Vec<VersionEntry>,
    /// Row key from which the next scan begins; `None` when the rows end.
    next: Option<Box<[u8]>>,
}

impl<'a> Found<'a> {
    fn new(query: &'a VersionQuery, rows: &'a Rows) -> Self {
        let first = match &query.after {
            // Skip the versions that the previous page returned.
            Some((key, Some(id))) if !rows.is_plain && **key >= *query.prefix => {
                keys::versions_from(rows.bucket, key, Some(*id))
            }
            _ => rows.first(query.first_key()),
        };
        Self { query, rows, page: Vec::new(), next: Some(first) }
    }

    /// Adds a row's entry if it belongs on the page. `Break` ends the scan.
    fn add(&mut self, row_key: &[u8], hlc: Hlc, meta: &[u8]) -> ControlFlow<()> {
        let (query, rows) = (self.query, self.rows);
        let Some(head) = decode_head(meta) else { return ControlFlow::Continue(()) };
        let Some((key, id)) = rows.read(row_key, &head, hlc) else { return ControlFlow::Break(()) };
        let is_beyond = rows.until.as_ref().is_some_and(|until| key > *until);
        if is_beyond || !key.starts_with(&query.prefix) {
            return ControlFlow::Break(());
        }
        let end = common_prefix(&key, &query.prefix, &query.delimiter);
        // The row of a key with versions is omitted, because the versions have rows of their own.
        // It is not omitted when it rolls up to a common prefix, so that one seek skips all keys
        // with the prefix.
        if rows.is_plain && head.is_versioned && end.is_none() {
            return ControlFlow::Continue(());
        }
        if self.page.len() > query.entries_max {
            self.next = Some(row_key.into());
            return ControlFlow::Break(());
        }
        let entry = match end {
            Some(end) => VersionEntry {
                key: key[..end].into(),
                version: None,
                owner: Box::default(),
                is_latest: false,
                stored_ms: 0,
            },
            None => {
                let owner = decode_owner(meta).into();
                let stored_ms = decode_arrival(meta).map_or(head.modified_ms, |arrival| arrival.time_ms);
                VersionEntry { key, version: Some((id, head)), owner, is_latest: false, stored_ms }
            }
        };
        let after = end.map(|_| keys::after_prefix(&entry.key));
        if query.is_above(&entry) {
            self.page.push(entry);
        }
        match after {
            // The scan continues after the common prefix. That costs one seek, however many keys
            // have the prefix.
            Some(after) => {
                self.next = after.map(|after| rows.first(&after));
                ControlFlow::Break(())
            }
            None => ControlFlow::Continue(()),
        }
    }
}

/// Which rows of a bucket are read.
struct Rows {
    bucket: BucketId,
    /// Whether rows of keys without versions are read; otherwise version rows are.
    is_plain: bool,
    /// Rows of keys above this one are not read; `None` for no such limit.
    until: Option<Box<[u8]>>,
}

impl Rows {
    /// The least row key that the rows of `key` and later keys can have.
    fn first(&self, key: &[u8]) -> Box<[u8]> {
        if self.is_plain {
            keys::object(self.bucket, key)
        } else {
            keys::versions_of_prefix(self.bucket, key)
        }
    }

    fn read(&self, row_key: &[u8], head: &RowHead, hlc: Hlc) -> Option<(Box<[u8]>, VersionId)> {
        if self.is_plain {
            let key = keys::object_key(self.bucket, row_key)?;
            return Some((key.into(), VersionId::of_plain(head.modified_ms, hlc)));
        }
        let (key, id) = keys::version_of(self.bucket, row_key)?;
        Some((key.into(), id))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::{
        codec,
        object::{ObjectMeta, Version},
    };

    /// Regression test: every row under a common prefix was read if its keys had versions.
    #[test]
    fn one_seek_passes_over_a_folder() {
        let bucket = BucketId(5);
        let version = Some(Version { id: VersionId(7), is_null: false });
        let meta = codec::encode(&ObjectMeta { version, ..ObjectMeta::new(0, [0; 16]) });
        let query = VersionQuery { delimiter: (*b"/").into(), entries_max: 10, ..VersionQuery::default() };
        let names = (0..1_000).map(|nth| format!("folder/{nth:04}")).chain(["last".to_owned()]);
        let names: Vec<String> = names.collect();
        for (is_plain, listed) in [(false, &["folder/", "last"][..]), (true, &["folder/"])] {
            let rows = Rows { bucket, is_plain, until: None };
            let row_key = |name: &String| match is_plain {
                true => keys::object(bucket, name.as_bytes()),
                false => keys::version(bucket, name.as_bytes(), VersionId(7)),
            };
            let stored: BTreeMap<Box<[u8]>, ()> = names.iter().map(|name| (row_key(name), ())).collect();
            let (mut found, mut rows_read) = (Found::new(&query, &rows), 0);
            while let Some(from) = found.next.take() {
                for (row_key, ()) in stored.range(from..) {
                    rows_read += 1;
                    if found.add(row_key, Hlc::default(), &meta).is_break() {
                        break;
                    }
                }
            }
            let keys: Vec<&[u8]> = found.page.iter().map(|entry| &*entry.key).collect();
            assert_eq!((keys, rows_read), (listed.iter().map(|key| key.as_bytes()).collect(), 2));
        }
    }
}
