//! The engine's part in resharding a bucket, whose steps `stria_base::reshard` describes.
//!
//! Invariant: a key of a resharded bucket is written only in its PG under the current count, and is
//! reported as missing only by that PG. A request that was routed before the switch gets
//! [`EngineError::Resharding`], and its retry is routed again.

use std::ops::{Bound, ControlFlow};

use serde::{Deserialize, Serialize};
use stria_base::{
    BucketId, PgId,
    ids::pg_of,
    reshard::{ReshardPhase, Sharding},
};
use stria_env::Env;
use stria_store::{Change, NewBody, RowView};

use crate::{
    calls::ObjectLocator,
    engine::Engine,
    error::EngineError,
    keys::{self, RowKind, UploadId},
    large_bodies::ROWS_PER_PAGE,
    reads::decode_row,
};

/// Puts a copy of a row into the PG to which its key is moving.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ImportRow {
    /// The object that the row belongs to, with its new PG.
    pub locator: ObjectLocator,
    /// The attempt of the resharding, which must still be copying.
    pub attempt: u32,
    /// The key of an object, version, upload, history or part row.
    pub row: Box<[u8]>,
    /// The metadata of the row, as it is stored.
    pub meta: Box<[u8]>,
    /// A copy of the row's body.
    pub body: NewBody,
}

/// A row that is in another PG than its object belongs in.
#[derive(Clone, Debug)]
pub struct MisplacedRow {
    /// The object, with the PG that it belongs in.
    pub locator: ObjectLocator,
    /// The key of the row.
    pub row: Box<[u8]>,
}

/// The misplaced rows of one page of a PG.
///
/// A new primary deletes parts that have no owner. Owners must therefore be copied first, and
/// deleted last.
#[derive(Debug, Default)]
pub struct MisplacedRows {
    /// Object, version, upload and history rows.
    pub owners: Vec<MisplacedRow>,
    /// The parts of the last of `owners`.
    pub parts: Vec<MisplacedRow>,
}

/// Returns the object key of a row of `bucket` that may own parts, and the id of those.
fn owner_of(
    bucket: BucketId,
    key: &[u8],
    row: RowView<'_>,
) -> Result<(Vec<u8>, Option<UploadId>), EngineError> {
    if let Some((object, id)) = keys::upload_parts_of(bucket, key) {
        return Ok((object, Some(id)));
    }
    let meta = decode_row(row)?;
    let (_, object) = keys::object_of(key).ok_or(EngineError::UnreadableRow)?;
    // The object row of a versioned key only repeats the metadata of its newest version.
    let is_repetition = meta.version.is_some() && keys::object_key(bucket, key).is_some();
    Ok((object.into_owned(), meta.parts.filter(|_| !is_repetition).map(|parts| parts.id)))
}

impl<E: Env> Engine<E> {
    fn is_misrouted(&self, locator: &ObjectLocator, sharding: &Sharding) -> bool {
        locator.pg != pg_of(locator.bucket, &locator.key, sharding.pgs, self.0.store.pg_count())
    }

    /// Whether a resharding is about to delete the rows of a key from the PG of `locator`.
    pub(crate) fn is_leaving(&self, locator: &ObjectLocator) -> bool {
        let states = self.0.bucket_states.borrow();
        states.sharding(locator.bucket).filter(|of| of.is_changing()).is_some_and(|of| {
            let pgs = if of.reshard.phase == ReshardPhase::Copying { of.reshard.target } else { of.pgs };
            locator.pg != pg_of(locator.bucket, &locator.key, pgs, self.0.store.pg_count())
        })
    }

    /// Refuses a write to a bucket that is being resharded.
    pub(crate) fn check_not_resharding(&self, bucket: BucketId) -> Result<(), EngineError> {
        match self.0.bucket_states.borrow().sharding(bucket) {
            Some(of) if of.is_changing() => Err(EngineError::Resharding),
            _ => Ok(()),
        }
    }

    /// Refuses a write that was routed before its bucket was resharded.
    pub(crate) fn check_routing(&self, locator: &ObjectLocator) -> Result<(), EngineError> {
        match self.0.bucket_states.borrow().sharding(locator.bucket) {
            Some(of) if self.is_misrouted(locator, of) => Err(EngineError::Resharding),
            _ => Ok(()),
        }
    }

    /// Returns the error of a failed read: `error`, unless the key has moved to another PG.
    pub(crate) fn unless_moved(&self, locator: &ObjectLocator, error: EngineError) -> EngineError {
        match self.0.bucket_states.borrow().sharding(locator.bucket) {
            Some(sharding) if self.is_misrouted(locator, sharding) => EngineError::Resharding,
            _ => error,
        }
    }

    /// Returns the buckets that are being resharded.
    #[must_use]
    pub fn reshardings(&self) -> Vec<(BucketId, Sharding)> {
        let states = self.0.bucket_states.borrow();
        states.reshardings().map(|(bucket, sharding)| (bucket, sharding.clone())).collect()
    }

    /// Whether this attempt to reshard `bucket` is in `phase`.
    #[must_use]
    pub fn is_resharding(&self, bucket: BucketId, attempt: u32, phase: ReshardPhase) -> bool {
        let states = self.0.bucket_states.borrow();
        states.sharding(bucket).is_some_and(|of| (of.reshard.attempt, of.reshard.phase) == (attempt, phase))
    }

    /// Returns the next rows of `bucket` in `pg` that belong elsewhere if the bucket has `pgs` PGs.
    /// The scan continues after the row key `cursor`, and advances it. An empty cursor starts the
    /// scan, and `None` ends it.
    ///
    /// # Errors
    /// If a run cannot be read, or a row cannot be decoded.
    pub async fn next_misplaced_rows(
        &self,
        (bucket, pgs): (BucketId, u16),
        pg: PgId,
        cursor: &mut Box<[u8]>,
    ) -> Result<Option<MisplacedRows>, EngineError> {
        let (store, after) = (&self.0.store, cursor.clone().max(bucket.0.to_be_bytes().into()));
        let (mut page, mut rows, mut parts) = (MisplacedRows::default(), 0, Ok(None));
        let scan = store.scan_rows(pg, Bound::Excluded(&after), |key, row| {
            let is_owner = keys::bucket_and_kind(key).is_some_and(|of| of.0 == bucket && of.1.owns_parts());
            if !is_owner || rows == ROWS_PER_PAGE || !matches!(parts, Ok(None)) {
                return ControlFlow::Break(());
            }
            (rows, *cursor) = (rows + 1, key.into());
            parts = owner_of(bucket, key, row).map(|(object, parts)| {
                let home = pg_of(bucket, &object, pgs, store.pg_count());
                let locator = (home != pg).then(|| ObjectLocator { pg: home, bucket, key: object.into() })?;
                page.owners.push(MisplacedRow { locator: locator.clone(), row: key.into() });
                Some((locator, parts?))
            });
            ControlFlow::Continue(())
        });
        scan.await?;
        if let Some((locator, upload)) = parts? {
            let first = keys::part(bucket, upload, 0);
            let scan = store.scan_rows(pg, Bound::Included(&first), |key, _| {
                if keys::part_of(bucket, key).is_none_or(|(id, _)| id != upload) {
                    return ControlFlow::Break(());
                }
                page.parts.push(MisplacedRow { locator: locator.clone(), row: key.into() });
                ControlFlow::Continue(())
            });
            scan.await?;
        }
        // The history rows follow other kinds, which the scan does not read.
        let history = keys::start(bucket, RowKind::ObjectHistory, 0).into_boxed_slice();
        if rows == 0 && *cursor < history {
            *cursor = history;
            return Ok(Some(page));
        }
        Ok((rows > 0).then_some(page))
    }

    pub(crate) async fn import_row(&self, call: ImportRow) -> Result<(), EngineError> {
        let ImportRow { locator, attempt, row: key, meta, body } = call;
        let extents = body.extents().to_vec();
        let imported = async {
            self.admit_row(locator.bucket)?;
            let _layout_held = self.hold_layout_of(locator.pg, &body).await?;
            let _held = self.0.store.resolve(locator.pg, &[&key]).await?;
            if !self.is_resharding(locator.bucket, attempt, ReshardPhase::Copying) {
                return Err(EngineError::Resharding);
            }
            self.commit_with_layout(locator.pg, vec![Change::Put { key, meta, body }])?.wait().await?;
            Ok(())
        };
        let imported = imported.await;
        self.0.store.release_if_rejected(&imported, extents);
        imported
    }
}
