//! Reads the objects and versions that a bucket had at a snapshot or a time.
//!
//! Such a state is spread over four kinds of rows. A scan therefore works in *rounds*. Each reads
//! the same range of keys from one kind after the other, in the order in which rows move. A row
//! that moves meanwhile is found at least once, and duplicates are dropped.

use std::{
    cmp::Reverse,
    ops::{Bound, ControlFlow},
};

use serde::{Deserialize, Serialize};
use stria_base::{
    BucketId, Hlc, PgId,
    history::{AsOf, SnapshotId},
};
use stria_env::{Env, TimeSlice};
use stria_store::RowView;

use super::Removal;
use crate::{
    calls::ObjectLocator,
    codec::{self, RowHead},
    engine::Engine,
    error::EngineError,
    facets::History,
    keys::{self, RowKind},
    object::{VersionId, VersionSelector},
};

const KINDS: [RowKind; 4] =
    [RowKind::Object, RowKind::Version, RowKind::ObjectHistory, RowKind::VersionHistory];
/// The fewest and the most rows of each kind that a round examines.
const ROUND_ROWS_MIN: usize = 8;
const ROUND_ROWS_MAX: usize = 512;
/// A round examines no further row of a kind once it holds this many bytes of that kind.
const ROUND_BYTES_MAX: usize = 128 << 10;
/// Passing this many rows costs about as much as a seek.
const ROWS_PER_SEEK: usize = 4;

/// A place in the order of listings: by key, and then by inverted version id.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Position {
    pub(crate) key: Box<[u8]>,
    pub(crate) rank: u128,
}

impl Position {
    /// Returns the place before all versions of `key`.
    pub(crate) fn at_key(key: &[u8]) -> Self {
        Self { key: key.into(), rank: 0 }
    }

    /// Returns the place after all versions of `key`.
    pub(crate) fn after_key(key: &[u8]) -> Self {
        Self { key: [key, &[0]].concat().into(), rank: 0 }
    }

    /// Returns the place after the entry of `key` with this rank.
    pub(crate) fn after(key: &[u8], rank: u128) -> Self {
        rank.checked_add(1).map_or_else(|| Self::after_key(key), |rank| Self { key: key.into(), rank })
    }

    fn as_pair(&self) -> (&[u8], u128) {
        (&self.key, self.rank)
    }
}

/// An object, version or delete marker of a past state.
pub(crate) struct VisibleRow {
    /// The object key and the inverted version id. That of an object without versions depends only
    /// on its time, so that it stays the same when the row moves.
    pub(crate) position: Position,
    pub(crate) head: RowHead,
    /// The key of the row that has it now, which may be a history row.
    pub(crate) row_key: Box<[u8]>,
    /// The metadata of that row.
    pub(crate) meta: Box<[u8]>,
    /// The length of its local body in bytes.
    pub(crate) body_bytes: u64,
    /// Set for a history row.
    pub(crate) removal: Option<Removal>,
}

impl VisibleRow {
    /// Whether two rows of a round may be the same version, of which a state has only one.
    fn collides_with(&self, other: &Self) -> bool {
        self.position == other.position || self.head.is_null && other.head.is_null
    }

    /// Orders colliding rows. The one that was removed first had not replaced the others yet. Of
    /// two reads of one row, the later one has its present key.
    fn precedence(&self) -> (Hlc, Reverse<&[u8]>) {
        (self.removal.map_or(Hlc(u64::MAX), |it| it.hlc), Reverse(&self.row_key))
    }
}

/// A scan of the state `as_of` of one bucket in one PG.
pub(crate) struct ViewScan<'a, E: Env> {
    engine: &'a Engine<E>,
    pg: PgId,
    bucket: BucketId,
    as_of: AsOf,
    /// The start of the next round; `None` at the end.
    pub(crate) next: Option<Position>,
    /// The scan ends before this place.
    pub(crate) end: Option<Position>,
    /// Whether only the newest version of each key is returned, even if that is a delete marker.
    pub(crate) is_newest_only: bool,
    /// The number of rows that the rounds so far have examined.
    pub(crate) examined_rows: usize,
    round_rows: usize,
    slice: TimeSlice,
}

/// The state of one round while it reads one kind of rows.
struct KindScan<'r> {
    kind: RowKind,
    start: &'r Position,
    end: &'r mut Option<Position>,
    rows: &'r mut Vec<VisibleRow>,
    examined: usize,
    bytes: usize,
    /// The rows below this key are of no interest.
    skip_to: Option<Vec<u8>>,
}

impl<'a, E: Env> History<'a, E> {
    /// Begins a scan at `start`. Its first round examines about `expected_rows` of each kind.
    pub(crate) fn scan(
        self,
        pg: PgId,
        bucket: BucketId,
        as_of: AsOf,
        start: Position,
        expected_rows: usize,
    ) -> ViewScan<'a, E> {
        ViewScan {
            engine: self.engine,
            pg,
            bucket,
            as_of,
            next: Some(start),
            end: None,
            is_newest_only: false,
            examined_rows: 0,
            round_rows: expected_rows.clamp(ROUND_ROWS_MIN, ROUND_ROWS_MAX),
            slice: TimeSlice::start(self.engine.env()),
        }
    }

    /// Finds the row that has the `wanted` version of a key in the state `as_of`.
    pub(crate) async fn find_visible(
        self,
        locator: &ObjectLocator,
        wanted: VersionSelector,
        as_of: AsOf,
    ) -> Result<Option<VisibleRow>, EngineError> {
        let ObjectLocator { pg, bucket, key } = locator;
        let (start, end) = match wanted {
            VersionSelector::Id(id) => {
                (Position { key: key[..].into(), rank: !id.0 }, Position::after(key, !id.0))
            }
            _ => (Position::at_key(key), Position::after_key(key)),
        };
        let mut scan = self.scan(*pg, *bucket, as_of, start, 0);
        (scan.end, scan.is_newest_only) = (Some(end), wanted == VersionSelector::Current);
        while let Some(rows) = scan.next_round().await? {
            let found = rows.into_iter().find(|row| wanted != VersionSelector::Null || row.head.is_null);
            if found.is_some() {
                return Ok(found);
            }
        }
        Ok(None)
    }

    /// Fails if rows of the state `as_of` may have been collected. Call this after reading them.
    pub(crate) fn check_not_deleted(self, bucket: BucketId, as_of: AsOf) -> Result<(), EngineError> {
        match as_of {
            AsOf::Snapshot(id) if self.engine.0.bucket_states.borrow().history.is_deleted(bucket, id) => {
                Err(EngineError::NoSuchSnapshot)
            }
            _ => Ok(()),
        }
    }
}

impl<E: Env> ViewScan<'_, E> {
    /// Returns the next rows in order, which may be none. Returns `None` at the end.
    pub(crate) async fn next_round(&mut self) -> Result<Option<Vec<VisibleRow>>, EngineError> {
        let is_in_range = |start: &Position| self.end.as_ref().is_none_or(|end| start < end);
        let Some(start) = self.next.take().filter(is_in_range) else { return Ok(None) };
        self.slice.step(self.engine.env()).await;
        let (mut end, mut rows) = (self.end.clone(), Vec::new());
        for kind in KINDS {
            let (end, rows) = (&mut end, &mut rows);
            let scan = KindScan { kind, start: &start, end, rows, examined: 0, bytes: 0, skip_to: None };
            self.examined_rows += self.read_kind(scan).await?;
        }
        self.engine.history().check_not_deleted(self.bucket, self.as_of)?;
        rows.sort_by(|one, other| one.position.cmp(&other.position));
        rows.truncate(rows.partition_point(|row| end.as_ref().is_none_or(|end| row.position < *end)));
        rows.drain(..rows.partition_point(|row| row.position < start));
        let mut rows = without_duplicates(rows);
        (self.next, self.round_rows) = (end, ROUND_ROWS_MAX.min(2 * self.round_rows));
        if self.is_newest_only {
            rows.dedup_by(|older, newest| older.position.key == newest.position.key);
            if let Some(last) = rows.last() {
                self.skip_to(Position::after_key(&last.position.key));
            }
        }
        Ok(Some(rows))
    }

    /// Omits the rows before `position`. The next round is short, because it may be skipped too.
    pub(crate) fn skip_to(&mut self, position: Position) {
        if self.next.as_ref().is_some_and(|next| *next < position) {
            (self.next, self.round_rows) = (Some(position), ROUND_ROWS_MIN);
        }
    }

    /// Returns the number of examined rows.
    async fn read_kind(&self, mut scan: KindScan<'_>) -> Result<usize, EngineError> {
        let (store, prefix) = (&self.engine.0.store, keys::start(self.bucket, scan.kind, 0));
        let rank = if scan.kind.is_ordered_by_version() { scan.start.rank } else { 0 };
        let mut seek = Some(keys::listed(self.bucket, scan.kind, &scan.start.key, rank));
        let mut outcome = Ok(());
        while let Some(from) = seek.take().filter(|_| store.may_have_rows(self.pg, &prefix)) {
            let mut passed = 0;
            let read = store.scan_rows(self.pg, Bound::Included(&from), |row_key, row| {
                if !row_key.starts_with(&prefix) {
                    return ControlFlow::Break(());
                }
                if let Some(skip_to) = scan.skip_to.as_ref().filter(|skip_to| *row_key < ***skip_to) {
                    passed += 1;
                    seek = (passed == ROWS_PER_SEEK).then(|| skip_to.clone());
                    return if seek.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) };
                }
                passed = 0;
                self.examine(&mut scan, row_key, row).unwrap_or_else(|| {
                    outcome = Err(EngineError::UnreadableRow);
                    ControlFlow::Break(())
                })
            });
            read.await?;
        }
        outcome.map(|()| scan.examined)
    }

    /// Adds a row to the round if it is visible. Returns `None` if it cannot be decoded.
    fn examine(&self, scan: &mut KindScan<'_>, row_key: &[u8], row: RowView<'_>) -> Option<ControlFlow<()>> {
        let (key, order) = keys::listed_parts(row_key)?;
        let version_rank = order.filter(|_| scan.kind.is_ordered_by_version());
        // The other kinds do not show a rank in their order, so a round ends between their keys.
        let place = (&*key, version_rank.unwrap_or(0));
        if scan.end.as_ref().is_some_and(|end| place >= end.as_pair()) {
            return Some(ControlFlow::Break(()));
        }
        if (scan.examined >= self.round_rows || scan.bytes >= ROUND_BYTES_MAX) && place > scan.start.as_pair()
        {
            *scan.end = Some(Position { key: place.0.into(), rank: place.1 });
            return Some(ControlFlow::Break(()));
        }
        scan.examined += 1;
        let (head, lifetime) = codec::decode_head(row.meta).zip(codec::decode_lifetime(row.meta))?;
        let is_visible =
            !keys::is_repetition(row_key, &head) && lifetime.is_visible(head.modified_ms, self.as_of);
        if scan.kind == RowKind::ObjectHistory {
            scan.skip_to = Some(self.next_candidate(&key, lifetime.removal?, is_visible));
        } else if is_visible && self.is_newest_only && version_rank.is_some() {
            scan.skip_to = Some(keys::after_rows_of(self.bucket, scan.kind, &key));
        }
        if is_visible {
            let rank = version_rank.unwrap_or(!VersionId::of_plain(head.modified_ms, Hlc(0)).0);
            scan.bytes += 2 * row_key.len() + row.meta.len();
            scan.rows.push(VisibleRow {
                position: Position { key: key.into(), rank },
                head,
                row_key: row_key.into(),
                meta: row.meta.into(),
                body_bytes: row.body_bytes(),
                removal: lifetime.removal,
            });
        }
        Some(ControlFlow::Continue(()))
    }

    /// Returns the least key of a later history row of an object that may be visible.
    ///
    /// A key has one object at a time, so the first that was removed after the wanted state is the
    /// only candidate. The rows are ordered by the cut at their removal, and then by its time.
    /// That is the order of the removals only for the cuts of the bucket's ready snapshots. A
    /// primary whose metadata lags may use another cut after a greater one has been collected.
    fn next_candidate(&self, key: &[u8], removal: Removal, is_visible: bool) -> Vec<u8> {
        let is_ordered = || self.engine.0.bucket_states.borrow().history.is_ready(self.bucket, removal.died);
        let at = |died, hlc| keys::history(self.bucket, key, None, died, hlc).into_vec();
        match self.as_of {
            AsOf::Snapshot(id) if removal.died < id => at(id, Hlc(0)),
            AsOf::Snapshot(_) if is_visible || is_ordered() => {
                keys::after_rows_of(self.bucket, RowKind::ObjectHistory, key)
            }
            AsOf::Time(time_ms) if removal.time_ms <= time_ms => at(removal.died, Hlc::new(time_ms + 1, 0)),
            _ => at(SnapshotId(removal.died.0.saturating_add(1)), Hlc(0)),
        }
    }
}

/// Keeps one of those sorted rows of a round that collide.
fn without_duplicates(rows: Vec<VisibleRow>) -> Vec<VisibleRow> {
    let mut unique: Vec<VisibleRow> = Vec::with_capacity(rows.len());
    let mut null_at = None;
    for row in rows {
        let collides =
            |at: &usize| unique[*at].position.key == row.position.key && unique[*at].collides_with(&row);
        if let Some(at) = unique.len().checked_sub(1).filter(collides).or(null_at.filter(collides)) {
            if unique[at].precedence() <= row.precedence() {
                continue;
            }
            unique.remove(at);
            null_at = null_at.filter(|null_at| *null_at != at);
        }
        if row.head.is_null {
            null_at = Some(unique.len());
        }
        unique.push(row);
    }
    unique
}
