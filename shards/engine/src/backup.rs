//! Reads the rows of a PG for a backup, and writes them into another store for a restore.
//!
//! A scan takes many calls while clients keep writing, so it yields only rows that are valid on
//! their own (docs/adr/2026-12-27-backup.md):
//!
//! - The row of a versioned key's current version is left out. A restore derives it again.
//! - A write replaces a `null` version with a row that sorts before the key's other versions. If
//!   the scan may have missed both rows, it looks for the new one before it leaves the key.
//! - The parts of an object follow its row. Unfinished uploads are left out.
//! - A ledger's head is read first, and the rows of later entries are left out.
//! - Tier segments are read after the objects, which may move to a new segment until they are
//!   copied.
//! - Layout, retired and fragment rows name physical locations, and are left out.
//!
//! All other rows are copied as they are, whatever their kind. Runs on the PG's owner shard.

use std::{
    collections::BTreeMap,
    ops::{Bound, ControlFlow},
};

use serde::{Deserialize, Serialize};
use stria_base::{BucketId, PgId};
use stria_env::Env;
use stria_store::{Change, NewBody, RowView};
use stria_tlog::TILE_WIDTH;

use crate::{
    bucket_replication::merge::stamps_of,
    calls::ObjectLocator,
    codec::{self, decode_value},
    error::EngineError,
    facets::Backup,
    keys::{self, RESERVED_BUCKET, RowKind},
    ledger::LedgerHead,
    object::{PartTable, VersionId},
    reads::decode_row,
    tier::Restore,
};

/// A page ends after the object at which it has examined this many rows or holds this many bytes.
const PAGE_ROWS: usize = 512;
const PAGE_BYTES: usize = 256 << 10;
/// The factor by which a page may exceed these sizes to keep the versions of one key together.
const OVERRUN_MAX: usize = 4;
/// A bound on the length of a row key, whose object key may double when it is escaped.
const ROW_KEY_BYTES_MAX: usize = 4096;

/// Returns the next rows of a PG that belong in a backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ScanRows {
    /// The PG.
    pub pg: PgId,
    /// The default starts the scan.
    pub cursor: ScanCursor,
}

/// The position of a scan. It stays valid when the PG fails over.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ScanCursor {
    after: Box<[u8]>,
    bucket: Option<BucketId>,
    /// Set if `bucket` is a ledger.
    ledger: Option<LedgerCut>,
    /// Set if `after` is a version of a key whose `null` version the scan has not seen.
    key_without_null: Option<VersionsCut>,
}

impl ScanCursor {
    /// Returns the position from which a page begins with the version `id` of `key`, if that
    /// exists. The bucket must not be a ledger.
    #[must_use]
    pub fn at_version(bucket: BucketId, key: &[u8], id: VersionId) -> Self {
        // Newer versions come first.
        let after = keys::version(bucket, key, VersionId(id.0.saturating_add(1)));
        Self { after, bucket: Some(bucket), ..Self::default() }
    }
}

/// The state of a PG when the scan reached the versions of a key.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct VersionsCut {
    published_seq: u64,
    /// The key's first version or tombstone. Later writes have greater ids.
    newest: VersionId,
}

/// The size that a ledger had when the scan reached it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct LedgerCut {
    entries: u64,
    segments: u64,
}

impl LedgerCut {
    /// Whether the ledger had the row `key` at that time.
    fn covers(self, bucket: BucketId, row_kind: RowKind, key: &[u8]) -> bool {
        let number = key.last_chunk().map_or(u64::MAX, |number| u64::from_be_bytes(*number));
        match row_kind {
            RowKind::Version => {
                keys::version_of(bucket, key).is_some_and(|(_, id)| id.ledger_index() < self.entries)
            }
            RowKind::LedgerHead => false,
            RowKind::LedgerEntry => number < self.entries,
            RowKind::LedgerHash => {
                let leaves = key.get(9).and_then(|level| TILE_WIDTH.checked_pow((*level).into()));
                leaves.is_some_and(|leaves| number < self.entries / leaves)
            }
            RowKind::LedgerSegment => number < self.segments,
            _ => true,
        }
    }
}

/// A row without its body.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ScannedRow {
    /// The key of the row.
    pub key: Box<[u8]>,
    /// The metadata, as it is stored.
    pub meta: Box<[u8]>,
    /// The length of the local body in bytes, or 0 if there is none.
    pub body_bytes: u64,
}

impl ScannedRow {
    fn new(key: &[u8], row: RowView<'_>) -> Self {
        Self { key: key.into(), meta: row.meta.into(), body_bytes: row.body_bytes() }
    }
}

/// A row, followed by its parts if it is a multipart object.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RowGroup {
    /// The rows; never empty.
    pub rows: Vec<ScannedRow>,
    /// Whether parts are missing, as when the object was replaced during the scan.
    pub is_stale: bool,
}

/// The result of [`ScanRows`].
///
/// An object from before versioning may become a version row at any time. The caller must therefore
/// read the bodies of one page before it asks for the next, which then has that row.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RowsPage {
    /// The rows. There may be none, even if more pages follow.
    pub groups: Vec<RowGroup>,
    /// The position of the next page, or `None` at the end of the PG.
    pub next: Option<ScanCursor>,
}

/// Writes rows of a backup in one record. Repeating it is harmless, except that it repeats jobs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RestoreRows {
    /// The PG that the rows had in the original store.
    pub pg: PgId,
    /// The rows. A row with a large body must be the only one.
    pub rows: Vec<RestoredRow>,
}

/// A row with its body.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RestoredRow {
    /// The key of the row.
    pub key: Box<[u8]>,
    /// The metadata, as it is stored.
    pub meta: Box<[u8]>,
    /// The body.
    pub body: NewBody,
}

impl RestoredRow {
    /// Removes the mark of an unfinished RestoreObject. Its job may have ended before the scan came
    /// to the jobs, and the mark alone would refuse all further requests for the object.
    fn cancel_ongoing_restore(&mut self) {
        if keys::is_object(&self.key)
            && let Some(mut meta) = codec::decode(&self.meta)
            && let Some(Restore::Ongoing { .. }) = meta.replace_restore(None)
        {
            self.meta = codec::encode(&meta);
        }
    }

    /// The time of the last change that an object or version row records, in milliseconds since
    /// 1970. `None` for other rows.
    fn changed_ms(&self) -> Option<u64> {
        let meta = keys::is_object(&self.key).then(|| codec::decode(&self.meta))??;
        let id = meta.version.map(|version| version.id).unwrap_or_default();
        let newest = stamps_of(&meta).newest().max(id);
        Some(meta.modified_ms.max(newest.hlc().wall_ms()))
    }
}

/// Whether a scan can have yielded a row with this key and metadata.
#[must_use]
pub fn is_restorable(key: &[u8], meta: &[u8], has_body: bool) -> bool {
    let Some((bucket, row_kind)) = keys::bucket_and_kind(key).filter(|_| key.len() <= ROW_KEY_BYTES_MAX)
    else {
        return false;
    };
    match row_kind {
        RowKind::Version if keys::version_of(bucket, key).is_none() => false,
        _ if row_kind.has_body() => bucket != RESERVED_BUCKET && codec::decode(meta).is_some(),
        _ => row_kind.is_backed_up() && !has_body,
    }
}

/// The reason why one pass over the rows has stopped.
enum ScanStop {
    PageFull,
    NextBucket(BucketId),
    Parts(BucketId, PartTable),
    /// The key that the scan is leaving may have got a `null` version above this one.
    NullVersion(VersionId),
    Unreadable,
}

#[derive(Default)]
struct PageBuilder {
    groups: Vec<RowGroup>,
    cursor: ScanCursor,
    examined: usize,
    bytes: usize,
    /// Whether the page has an object from before versioning. It must then end before the place of
    /// that bucket's version rows, even if there are none yet.
    has_plain_object: bool,
    /// Whether the page has any object. It must then end before the place of the segment rows.
    has_object: bool,
}

impl PageBuilder {
    fn push(&mut self, row: ScannedRow) {
        self.bytes += row.key.len() + row.meta.len();
        self.groups.push(RowGroup { rows: vec![row], is_stale: false });
    }

    fn is_full_before(&self, (bucket, row_kind): (BucketId, RowKind), is_same_object: bool) -> bool {
        let factor = if is_same_object { OVERRUN_MAX } else { 1 };
        self.examined >= factor * PAGE_ROWS
            || self.bytes >= factor * PAGE_BYTES
            || self.has_object && bucket == RESERVED_BUCKET
            || self.has_plain_object && (Some(bucket), row_kind) != (self.cursor.bucket, RowKind::Object)
    }

    /// Ends the versions of the cursor's key, at a time when the PG is at `published_seq`.
    fn leave_key(&mut self, published_seq: u64) -> Option<ScanStop> {
        let cut = self.cursor.key_without_null.take()?;
        (cut.published_seq != published_seq).then_some(ScanStop::NullVersion(cut.newest))
    }

    /// Takes the next row or tombstone of a PG that is at `published_seq`.
    fn examine(&mut self, key: &[u8], row: Option<RowView<'_>>, published_seq: u64) -> Option<ScanStop> {
        let Some((bucket, row_kind)) = keys::bucket_and_kind(key) else { return Some(ScanStop::Unreadable) };
        let is_version = row_kind == RowKind::Version;
        if row.is_none() && !is_version {
            return None;
        }
        // The keys of two versions of an object differ only in their last 16 bytes.
        let object = &key[..key.len().saturating_sub(16)];
        let is_same_object = is_version && self.cursor.after.starts_with(object);
        if !is_same_object && let Some(stop) = self.leave_key(published_seq) {
            return Some(stop);
        }
        if self.is_full_before((bucket, row_kind), is_same_object) {
            return Some(ScanStop::PageFull);
        }
        self.examined += 1;
        if self.cursor.bucket != Some(bucket) {
            return Some(ScanStop::NextBucket(bucket));
        }
        self.cursor.after = key.into();
        if is_version && !is_same_object {
            self.cursor.key_without_null =
                keys::id_of_version(key).map(|newest| VersionsCut { published_seq, newest });
        }
        let row = row?;
        match row_kind {
            // Parts are read with their object.
            _ if !row_kind.is_backed_up() || row_kind == RowKind::Part => None,
            _ if self.cursor.ledger.is_some_and(|cut| !cut.covers(bucket, row_kind, key)) => None,
            _ if row_kind.is_object() => self.add_object(bucket, row_kind, key, row),
            _ if row.body_bytes() > 0 => Some(ScanStop::Unreadable),
            _ => {
                self.push(ScannedRow::new(key, row));
                None
            }
        }
    }

    fn add_object(
        &mut self,
        bucket: BucketId,
        row_kind: RowKind,
        key: &[u8],
        row: RowView<'_>,
    ) -> Option<ScanStop> {
        let Ok(meta) = decode_row(row) else { return Some(ScanStop::Unreadable) };
        if row_kind == RowKind::Object && meta.version.is_some() {
            return None;
        }
        if meta.version.is_some_and(|version| version.is_null) {
            self.cursor.key_without_null = None;
        }
        self.has_object = true;
        self.has_plain_object |= row_kind == RowKind::Object;
        self.push(ScannedRow::new(key, row));
        meta.parts.map(|parts| ScanStop::Parts(bucket, parts))
    }
}

impl<E: Env> Backup<'_, E> {
    pub(crate) async fn scan_for_backup(self, call: ScanRows) -> Result<RowsPage, EngineError> {
        // Boxed, so that the future of every other call does not grow.
        Box::pin(self.next_backup_page(call)).await
    }

    async fn next_backup_page(self, ScanRows { pg, cursor }: ScanRows) -> Result<RowsPage, EngineError> {
        let mut page = PageBuilder { cursor, ..PageBuilder::default() };
        let store = &self.engine.0.store;
        loop {
            let (after, mut stop) = (page.cursor.after.clone(), None);
            let scan = store.scan_rows_and_tombstones(pg, Bound::Excluded(&after), |key, row| {
                stop = page.examine(key, row, store.published_seq(pg));
                if stop.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            });
            scan.await?;
            match stop.or_else(|| page.leave_key(store.published_seq(pg))) {
                None if !page.has_object => return Ok(RowsPage { groups: page.groups, next: None }),
                None | Some(ScanStop::PageFull) => {
                    return Ok(RowsPage { groups: page.groups, next: Some(page.cursor) });
                }
                Some(ScanStop::Unreadable) => return Err(EngineError::UnreadableRow),
                Some(ScanStop::NextBucket(bucket)) => self.enter_bucket(pg, bucket, &mut page).await?,
                Some(ScanStop::Parts(bucket, parts)) => self.add_parts(pg, bucket, &parts, &mut page).await?,
                Some(ScanStop::NullVersion(floor)) => self.add_null_version(pg, floor, &mut page).await?,
            }
        }
    }

    /// Adds the `null` version of the cursor's key, if it has one that is newer than `floor`.
    async fn add_null_version(
        self,
        pg: PgId,
        floor: VersionId,
        page: &mut PageBuilder,
    ) -> Result<(), EngineError> {
        let Some(bucket) = page.cursor.bucket else { return Ok(()) };
        let Some((key, _)) = keys::version_of(bucket, &page.cursor.after) else { return Ok(()) };
        let locator = ObjectLocator { pg, bucket, key: key.into() };
        let add = self.engine.read_null_version(&locator, |row_key, row| {
            let is_newer = keys::id_of_version(row_key) > Some(floor);
            if is_newer { page.add_object(bucket, RowKind::Version, row_key, row) } else { None }
        });
        let stop = add.await?.flatten();
        match stop {
            None => Ok(()),
            Some(ScanStop::Parts(bucket, parts)) => self.add_parts(pg, bucket, &parts, page).await,
            Some(_) => Err(EngineError::UnreadableRow),
        }
    }

    /// Moves the scan to a bucket that has rows. If it is a ledger, it therefore has a head.
    async fn enter_bucket(
        self,
        pg: PgId,
        bucket: BucketId,
        page: &mut PageBuilder,
    ) -> Result<(), EngineError> {
        let key = keys::ledger(bucket, RowKind::LedgerHead, 0, 0);
        let _held = self.engine.0.store.resolve(pg, &[&key]).await?;
        (page.cursor.bucket, page.cursor.ledger) = (Some(bucket), None);
        if let Some(row) = self.engine.0.store.row(pg, &key, |row| row.map(|row| ScannedRow::new(&key, row)))
        {
            let head: LedgerHead = decode_value(&row.meta).ok_or(EngineError::UnreadableRow)?;
            page.cursor.ledger = Some(LedgerCut { entries: head.tree.size(), segments: head.segments });
            page.push(row);
        }
        Ok(())
    }

    async fn add_parts(
        self,
        pg: PgId,
        bucket: BucketId,
        parts: &PartTable,
        page: &mut PageBuilder,
    ) -> Result<(), EngineError> {
        let (group, first) =
            (page.groups.last_mut().expect("the object's row"), keys::part(bucket, parts.id, 0));
        let scan = self.engine.0.store.scan_rows(pg, Bound::Included(&first), |key, row| {
            if keys::part_of(bucket, key).is_none_or(|(id, _)| id != parts.id) {
                return ControlFlow::Break(());
            }
            page.bytes += key.len() + row.meta.len();
            group.rows.push(ScannedRow::new(key, row));
            ControlFlow::Continue(())
        });
        scan.await?;
        group.is_stale = group.rows.len() != 1 + usize::from(parts.part_count());
        Ok(())
    }

    pub(crate) async fn restore_rows(self, call: RestoreRows) -> Result<(), EngineError> {
        let extents: Vec<_> = call.rows.iter().flat_map(|row| row.body.extents()).cloned().collect();
        let restored = Box::pin(self.commit_restored_rows(call)).await;
        self.engine.0.store.release_if_rejected(&restored, extents);
        restored
    }

    async fn commit_restored_rows(
        self,
        RestoreRows { pg, mut rows }: RestoreRows,
    ) -> Result<(), EngineError> {
        self.engine.check_index_budget()?;
        rows.iter_mut().for_each(RestoredRow::cancel_ongoing_restore);
        for changed_ms in rows.iter().filter_map(RestoredRow::changed_ms) {
            self.engine.observe_foreign_change(changed_ms);
        }
        let _layout_held =
            self.engine.hold_layout_of(pg, rows.first().map_or(&NewBody::None, |row| &row.body)).await?;
        let current_rows = self.current_rows(pg, &rows).await?;
        let puts = rows.into_iter().map(|RestoredRow { key, meta, body }| Change::Put { key, meta, body });
        // A later change of a key replaces an earlier one.
        let changes: BTreeMap<Box<[u8]>, Change> =
            puts.chain(current_rows).map(|change| (change.key().into(), change)).collect();
        let _held = self.engine.0.store.resolve(pg, &Vec::from_iter(changes.keys())).await?;
        if let Some(commit) = self.commit_with_restored_queues(pg, changes.into_values())? {
            commit.wait().await?;
        }
        Ok(())
    }

    /// Returns the changes that make the newest version of each key in `rows` its current one.
    async fn current_rows(self, pg: PgId, rows: &[RestoredRow]) -> Result<Vec<Change>, EngineError> {
        let mut newest: BTreeMap<(BucketId, Vec<u8>), (VersionId, &[u8])> = BTreeMap::new();
        for row in rows {
            if let Some(bucket) = keys::bucket_of(&row.key)
                && let Some((key, id)) = keys::version_of(bucket, &row.key)
            {
                let known = newest.entry((bucket, key)).or_insert((id, &row.meta));
                *known = (*known).max((id, &row.meta));
            }
        }
        let mut changes = Vec::new();
        for ((bucket, key), (id, meta)) in newest {
            let locator = ObjectLocator { pg, bucket, key: key.into() };
            if self.engine.newest_version(&locator).await?.is_some_and(|(stored, _)| stored > id) {
                continue;
            }
            let key = keys::object(bucket, &locator.key);
            changes.push(
                match codec::decode_head(meta).ok_or(EngineError::UnreadableRow)?.is_delete_marker {
                    true => Change::Delete { key },
                    false => Change::Put { key, meta: meta.into(), body: NewBody::None },
                },
            );
        }
        Ok(changes)
    }
}
