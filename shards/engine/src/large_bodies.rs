//! Scans of the bodies, layouts and retired rows of a PG, for background work. Each call returns
//! one page of bounded size.

use std::{
    collections::BTreeSet,
    ops::{Bound, ControlFlow},
};

use stria_base::{BucketId, DataId, PgId};
use stria_env::{Env, TimeSlice};
use stria_store::{BodyRef, Change, NewBody, RowView, retired_key};

use crate::{
    calls::ObjectLocator,
    engine::Engine,
    error::EngineError,
    keys::{self, kind},
    layout::Layout,
    object::Version,
    reads::decode_row,
};

/// Number of rows that one page of a scan covers.
pub const ROWS_PER_PAGE: usize = 256;

/// A body in extents or fragments, and the object that it belongs to.
#[derive(Clone, Debug)]
pub struct LargeBody {
    /// The object.
    pub locator: ObjectLocator,
    /// The object's version, if it has one.
    pub version: Option<Version>,
    /// The key of the object, version or part row that references the body.
    pub row: Box<[u8]>,
    /// The id of the body.
    pub id: DataId,
    /// The length of the body in bytes.
    pub bytes: u64,
    /// Whether the body is erasure coded.
    pub is_coded: bool,
    /// The object's Last-Modified time, in milliseconds since 1970.
    pub modified_ms: u64,
    /// Whether the body is a part of an unfinished upload.
    pub is_unfinished: bool,
}

impl LargeBody {
    fn with_body_of(&self, key: &[u8], row: RowView<'_>) -> Option<Self> {
        let (id, is_coded) = match row.body() {
            BodyRef::Extents(body) => (body.id, false),
            BodyRef::Coded(body) => (body.id, true),
            BodyRef::None | BodyRef::Inline(_) => return None,
        };
        Some(Self { row: key.into(), id, bytes: row.body_bytes(), is_coded, ..self.clone() })
    }
}

/// Returns the bucket and the object key of an object, version or upload row.
fn object_of(row: &[u8]) -> Option<(BucketId, Vec<u8>)> {
    match keys::bucket_and_kind(row)? {
        (bucket, kind::OBJECT) => Some((bucket, keys::object_key(bucket, row)?.to_vec())),
        (bucket, kind::VERSION) => Some((bucket, keys::version_of(bucket, row)?.0)),
        (bucket, _) => Some((bucket, keys::upload_parts_of(bucket, row)?.0)),
    }
}

impl<E: Env> Engine<E> {
    /// Returns the large bodies of the next objects after the row key `cursor`, and advances it. An
    /// empty cursor starts the scan, and `None` ends it.
    ///
    /// # Errors
    /// If a run cannot be read.
    pub async fn next_large_bodies(
        &self,
        pg: PgId,
        cursor: &mut Box<[u8]>,
    ) -> Result<Option<Vec<LargeBody>>, EngineError> {
        let (mut bodies, mut multipart, mut rows, after) = (Vec::new(), None, 0, cursor.clone());
        let scan = self.0.store.scan_rows(pg, Bound::Excluded(&after), |row_key, row| {
            if rows == ROWS_PER_PAGE || multipart.is_some() || row_key >= &keys::reserved(0, DataId(0))[..] {
                return ControlFlow::Break(());
            }
            (rows, *cursor) = (rows + 1, row_key.into());
            let (Some((bucket, key)), Ok(meta)) = (object_of(row_key), decode_row(row)) else {
                return ControlFlow::Continue(());
            };
            let upload = keys::upload_parts_of(bucket, row_key).map(|(_, id)| id);
            let object = LargeBody {
                locator: ObjectLocator { pg, bucket, key: key.into() },
                version: meta.version,
                row: Box::default(),
                id: DataId(0),
                bytes: 0,
                is_coded: false,
                modified_ms: meta.modified_ms,
                is_unfinished: upload.is_some(),
            };
            // The object row of a versioned key only repeats the metadata of its newest version.
            let is_repetition = meta.version.is_some() && keys::object_key(bucket, row_key).is_some();
            bodies.extend(object.with_body_of(row_key, row));
            let parts = meta.parts.filter(|_| !is_repetition).map(|parts| parts.id);
            multipart = upload.or(parts).map(|id| (object, id));
            ControlFlow::Continue(())
        });
        scan.await?;
        if let Some((object, upload)) = multipart {
            let bucket = object.locator.bucket;
            let first = keys::part(bucket, upload, 0);
            let scan = self.0.store.scan_rows(pg, Bound::Included(&first), |row_key, row| {
                if keys::part_of(bucket, row_key).is_none_or(|(id, _)| id != upload) {
                    return ControlFlow::Break(());
                }
                bodies.extend(object.with_body_of(row_key, row));
                ControlFlow::Continue(())
            });
            scan.await?;
        }
        Ok((rows > 0).then_some(bodies))
    }

    /// Returns the next page of the layout, retired or fragment rows of a PG, in the order of their
    /// ids and starting after the id `after`. `read` extracts what the caller needs from each row.
    ///
    /// # Errors
    /// If a run cannot be read.
    pub async fn reserved_rows<T>(
        &self,
        pg: PgId,
        kind: u8,
        after: Option<DataId>,
        read: impl Fn(RowView<'_>) -> T,
    ) -> Result<Vec<(DataId, T)>, EngineError> {
        let (mut page, start) = (Vec::new(), keys::reserved(kind, after.unwrap_or(DataId(0))));
        let from = if after.is_some() { Bound::Excluded(&start[..]) } else { Bound::Included(&start[..]) };
        let scan = self.0.store.scan_rows(pg, from, |key, row| match keys::reserved_id(kind, key) {
            Some(id) if page.len() < ROWS_PER_PAGE => {
                page.push((id, read(row)));
                ControlFlow::Continue(())
            }
            _ => ControlFlow::Break(()),
        });
        scan.await?;
        Ok(page)
    }

    /// Makes the retired rows of a PG agree with its other rows: a body is retired exactly if no
    /// row references it. That may not hold after the PG was recovered from a replica in
    /// mid-backfill. It stops with `WrongShard` once `is_wanted` returns false.
    ///
    /// # Errors
    /// If a run cannot be read, or a change does not commit.
    pub async fn recompute_retired_rows(
        &self,
        pg: PgId,
        is_wanted: impl Fn() -> bool,
    ) -> Result<(), EngineError> {
        let (store, mut referenced) = (&self.0.store, BTreeSet::new());
        let start_seq = store.published_seq(pg);
        // A body only ever moves from an object row to a version row, which the scan reaches later.
        let scan = store.scan_in_slices(pg, &[], |_, row| {
            referenced.extend(row.coded_body_id());
            ControlFlow::Continue(())
        });
        scan.await?;
        // Rows that were written since the scan began are right, and the scan says nothing of them.
        let is_old = |row: Option<RowView<'_>>| row.map(|row| row.seq <= start_seq);
        let is_complete =
            |row: RowView<'_>| Layout::decode(row.meta).is_some_and(|layout| layout.current.is_some());
        let mut after = None;
        let mut slice = TimeSlice::start(store.env());
        loop {
            slice.step(store.env()).await;
            let page = self.reserved_rows(pg, kind::LAYOUT, after, is_complete).await?;
            let Some((last, _)) = page.last() else { return Ok(()) };
            after = Some(*last);
            let rows: Vec<_> =
                page.iter().flat_map(|(id, _)| [keys::layout(*id), retired_key(*id)]).collect();
            let _held = store.resolve(pg, &rows).await?;
            let correction = |(id, is_complete): (DataId, bool)| {
                let key = retired_key(id);
                let is_old_layout = store.newest(pg, &keys::layout(id), |row, _| is_old(row)) == Some(true);
                match (referenced.contains(&id), store.newest(pg, &key, |row, _| is_old(row))) {
                    (true, Some(true)) => Some(Change::Delete { key }),
                    (false, None) if is_complete && is_old_layout => {
                        Some(Change::Put { key, meta: Box::default(), body: NewBody::None })
                    }
                    _ => None,
                }
            };
            let changes: Vec<Change> = page.into_iter().filter_map(correction).collect();
            if !is_wanted() {
                return Err(EngineError::WrongShard);
            }
            if !changes.is_empty() {
                store.commit(pg, changes)?.wait().await?;
            }
        }
    }
}
