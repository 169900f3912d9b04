//! Reads the rows of a PG for a backup, and writes them into another store for a restore.
//!
//! A scan takes many calls while clients keep writing. It visits one bucket after the other
//! (docs/adr/2026-12-27-backup.md):
//!
//! - The objects and versions are those that a snapshot sees, by key and then newest first. They
//!   appear as live rows without a lifetime, even if they have moved to history.
//! - The row of a versioned key's current version is left out. A restore derives it again.
//! - The parts of an object follow its row. Unfinished uploads are left out.
//! - A ledger has no history. Its head is read first, and the rows of later entries are left out.
//! - Tier segments are read after the objects, which may move to a new segment until they are
//!   copied.
//! - Layout, retired, fragment and cut rows have a meaning only in this store, and are left out.
//!
//! All other rows are copied as they are when the scan reaches them. Runs on the PG's owner shard.

use std::{
    collections::BTreeMap,
    ops::{Bound, ControlFlow},
};

use serde::{Deserialize, Serialize};
use stria_base::{
    BucketId, PgId,
    history::{AsOf, SnapshotId},
};
use stria_env::Env;
use stria_store::{Change, NewBody, RowView};
use stria_tlog::TILE_WIDTH;

use crate::{
    bucket_replication::merge::stamps_of,
    calls::ObjectLocator,
    codec::{self, decode_value},
    error::EngineError,
    facets::Backup,
    history::{Position, VisibleRow},
    keys::{self, RESERVED_BUCKET, RowKind},
    ledger::LedgerHead,
    object::{ObjectMeta, PartTable, VersionId},
    tier::Restore,
};

/// A page ends after the object at which it has examined this many rows or holds this many bytes.
const PAGE_ROWS: usize = 512;
const PAGE_BYTES: usize = 256 << 10;
/// A bound on the length of a row key, whose object key may double when it is escaped.
const ROW_KEY_BYTES_MAX: usize = 4096;

/// Stands for the present in a scan. No snapshot has this id, which follows every cut.
pub const PRESENT: SnapshotId = SnapshotId(u64::MAX);

/// Returns the next rows of a PG that belong in a backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ScanRows {
    /// The PG.
    pub pg: PgId,
    /// The snapshot of all buckets, whose cut the PG must have, or [`PRESENT`].
    pub snapshot: SnapshotId,
    /// The default starts the scan.
    pub cursor: ScanCursor,
}

/// The position of a scan. It stays valid when the PG fails over.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ScanCursor {
    /// The least row key that the scan has not passed.
    from: Box<[u8]>,
    bucket: Option<BucketId>,
    /// Set if `bucket` is a ledger.
    ledger: Option<LedgerCut>,
    /// Set while the scan is among the objects of `bucket`, which precede its other rows.
    next_object: Option<Position>,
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

    /// Returns the live row of the object or version `key` that `meta` describes. The cuts in a
    /// lifetime would mean nothing to another store.
    #[must_use]
    pub fn of_object(bucket: BucketId, key: &[u8], meta: &ObjectMeta, body_bytes: u64) -> Self {
        let key = match meta.version {
            Some(version) => keys::version(bucket, key, version.id),
            None => keys::object(bucket, key),
        };
        let meta = match meta.lifetime {
            Some(_) => codec::encode(&ObjectMeta { lifetime: None, ..meta.clone() }),
            None => codec::encode(meta),
        };
        Self { key, meta, body_bytes }
    }
}

/// A row, followed by its parts if it is a multipart object.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RowGroup {
    /// The rows; never empty.
    pub rows: Vec<ScannedRow>,
    /// Whether parts are missing, so that the object cannot be read.
    pub lacks_parts: bool,
}

/// The result of [`ScanRows`].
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
        _ if !row_kind.is_backed_up() => false,
        _ if row_kind.has_body() => {
            bucket != RESERVED_BUCKET && codec::decode(meta).is_some_and(|meta| meta.lifetime.is_none())
        }
        _ => !has_body,
    }
}

/// The reason why one pass over the rows has stopped.
enum ScanStop {
    PageFull,
    NextBucket(BucketId),
    /// The cursor has moved past all rows of one kind.
    SkippedKind,
    Unreadable,
}

#[derive(Default)]
struct PageBuilder {
    groups: Vec<RowGroup>,
    cursor: ScanCursor,
    examined: usize,
    bytes: usize,
    /// Whether the page has any object. It must then end before the place of the segment rows.
    has_object: bool,
}

impl PageBuilder {
    fn push(&mut self, row: ScannedRow) {
        self.bytes += row.key.len() + row.meta.len();
        self.groups.push(RowGroup { rows: vec![row], lacks_parts: false });
    }

    fn is_full(&self) -> bool {
        self.examined >= PAGE_ROWS || self.bytes >= PAGE_BYTES
    }

    /// Whether the row belongs to a ledger's entry that is later than the head in the backup.
    fn is_beyond_ledger(&self, key: &[u8]) -> bool {
        let cut = self.cursor.ledger.zip(keys::bucket_and_kind(key));
        cut.is_some_and(|(cut, (bucket, row_kind))| !cut.covers(bucket, row_kind, key))
    }

    /// Takes the next row of the PG, unless it is one of those that hold objects.
    fn examine(&mut self, key: &[u8], row: RowView<'_>) -> Option<ScanStop> {
        let Some((bucket, row_kind)) = keys::bucket_and_kind(key) else { return Some(ScanStop::Unreadable) };
        if self.is_full() || self.has_object && bucket == RESERVED_BUCKET {
            return Some(ScanStop::PageFull);
        }
        self.examined += 1;
        if self.cursor.bucket != Some(bucket) {
            return Some(ScanStop::NextBucket(bucket));
        }
        if row_kind.has_body() || !row_kind.is_backed_up() {
            self.cursor.from = [&bucket.0.to_be_bytes()[..], &[u8::from(row_kind) + 1]].concat().into();
            return Some(ScanStop::SkippedKind);
        }
        if row.body_bytes() > 0 {
            return Some(ScanStop::Unreadable);
        }
        self.cursor.from = [key, &[0]].concat().into();
        if !self.is_beyond_ledger(key) {
            self.push(ScannedRow::new(key, row));
        }
        None
    }
}

impl<E: Env> Backup<'_, E> {
    pub(crate) async fn scan_for_backup(self, call: ScanRows) -> Result<RowsPage, EngineError> {
        let as_of = AsOf::Snapshot(call.snapshot);
        // Boxed, so that the future of every other call does not grow.
        let page = Box::pin(self.next_backup_page(call.pg, as_of, call.cursor)).await?;
        self.engine.history().check_not_deleted(RESERVED_BUCKET, as_of).map(|()| page)
    }

    async fn next_backup_page(
        self,
        pg: PgId,
        as_of: AsOf,
        cursor: ScanCursor,
    ) -> Result<RowsPage, EngineError> {
        let mut page = PageBuilder { cursor, ..PageBuilder::default() };
        while !page.is_full() {
            if let Some((bucket, start)) = page.cursor.bucket.zip(page.cursor.next_object.take()) {
                page.cursor.next_object = self.add_objects(pg, bucket, as_of, start, &mut page).await?;
                continue;
            }
            let (from, mut stop) = (page.cursor.from.clone(), None);
            let scan = self.engine.0.store.scan_rows(pg, Bound::Included(&from), |key, row| {
                stop = page.examine(key, row);
                if stop.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            });
            scan.await?;
            match stop {
                None if !page.has_object => return Ok(RowsPage { groups: page.groups, next: None }),
                None | Some(ScanStop::PageFull) => break,
                Some(ScanStop::Unreadable) => return Err(EngineError::UnreadableRow),
                Some(ScanStop::NextBucket(bucket)) => self.enter_bucket(pg, bucket, &mut page).await?,
                Some(ScanStop::SkippedKind) => {}
            }
        }
        Ok(RowsPage { groups: page.groups, next: Some(page.cursor) })
    }

    /// Adds objects from `start` on. Returns the place of the next one, unless the bucket has
    /// ended.
    async fn add_objects(
        self,
        pg: PgId,
        bucket: BucketId,
        as_of: AsOf,
        start: Position,
        page: &mut PageBuilder,
    ) -> Result<Option<Position>, EngineError> {
        let mut scan = self.engine.history().scan(pg, bucket, as_of, start, PAGE_ROWS - page.examined);
        for row in scan.next_round().await?.unwrap_or_default() {
            self.add_object(pg, bucket, &row, page).await?;
            if page.is_full() {
                // An object without versions changes its rank if it becomes the `null` version.
                let rank = if row.head.is_versioned { row.position.rank } else { u128::MAX };
                return Ok(Some(Position::after(&row.position.key, rank)));
            }
        }
        if scan.next.is_some() {
            // The round has examined enough rows, even if the snapshot sees few of them.
            page.examined = PAGE_ROWS;
        }
        Ok(scan.next)
    }

    async fn add_object(
        self,
        pg: PgId,
        bucket: BucketId,
        row: &VisibleRow,
        page: &mut PageBuilder,
    ) -> Result<(), EngineError> {
        page.examined += 1;
        if page.is_beyond_ledger(&row.row_key) {
            return Ok(());
        }
        let meta = codec::decode(&row.meta).ok_or(EngineError::UnreadableRow)?;
        // The backup must try to read a lost body, and not take the object for an empty one.
        let is_lost = row.removal.is_some_and(|removal| removal.is_lost);
        let body_bytes = if is_lost { meta.size.max(1) } else { row.body_bytes };
        page.has_object = true;
        page.push(ScannedRow::of_object(bucket, &row.position.key, &meta, body_bytes));
        match &meta.parts {
            Some(parts) => self.add_parts(pg, bucket, parts, page).await,
            None => Ok(()),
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
        page.cursor.from = bucket.0.to_be_bytes().into();
        page.cursor.next_object = (bucket != RESERVED_BUCKET).then(Position::default);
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
        group.lacks_parts = group.rows.len() != 1 + usize::from(parts.part_count());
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
