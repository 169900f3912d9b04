//! Scans of the bodies, layouts and retired rows of a PG, for background work. Each call returns
//! one page of bounded size.

use std::ops::{Bound, ControlFlow};

use stria_base::{DataId, PgId};
use stria_env::Env;
use stria_store::{BodyRef, RowView};

use crate::{
    calls::ObjectLocator,
    engine::Engine,
    error::EngineError,
    keys::{self, RowKind},
    object::{ObjectMeta, Version},
    reads::decode_row,
};

/// Number of rows that one page of a scan covers.
pub const ROWS_PER_PAGE: usize = 256;

/// The length in bytes below which an inline body is too small for any other form.
pub const LARGE_BODY_BYTES_MIN: u64 = 4096;

/// The way in which a body is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoredForm {
    /// Each replica has it, in the WAL or in extents.
    Replicated,
    /// It has fragments of its own.
    Coded,
    /// It is a member of the pack with this id.
    Packed(DataId),
}

/// A body that may change its form, and the object that it belongs to.
#[derive(Clone, Debug)]
pub struct LargeBody {
    /// The object.
    pub locator: ObjectLocator,
    /// The object's version, if it has one.
    pub version: Option<Version>,
    /// The key of the object, version, history or part row that references the body.
    pub row: Box<[u8]>,
    /// The length of that row's key and metadata, in bytes.
    pub row_bytes: usize,
    /// The id of the body.
    pub id: DataId,
    /// The length of the body in bytes.
    pub bytes: u64,
    /// The way in which the body is stored.
    pub form: StoredForm,
    /// Whether the body is all of an object that has no copy in a cold tier. Only those are packed.
    pub is_plain: bool,
    /// Whether a lifecycle rule or a resharding will soon remove the body.
    pub is_short_lived: bool,
    /// The object's Last-Modified time, in milliseconds since 1970.
    pub modified_ms: u64,
    /// Whether the body is a part of an unfinished upload.
    pub is_unfinished: bool,
    /// Whether only an undelete window or snapshots have the object.
    pub is_history: bool,
}

impl LargeBody {
    /// Returns the id of the layout row that lists the body's fragments, if it has any.
    #[must_use]
    pub fn layout_id(&self) -> Option<DataId> {
        match self.form {
            StoredForm::Replicated => None,
            StoredForm::Coded => Some(self.id),
            StoredForm::Packed(pack) => Some(pack),
        }
    }

    fn with_body_of(&self, key: &[u8], row: RowView<'_>) -> Option<Self> {
        let (body, bytes) = (row.body(), row.body_bytes());
        let form = match &body {
            BodyRef::Inline(_) if bytes < LARGE_BODY_BYTES_MIN => return None,
            BodyRef::Coded(body) => body.member.map_or(StoredForm::Coded, |it| StoredForm::Packed(it.pack)),
            _ => StoredForm::Replicated,
        };
        let row_bytes = key.len() + row.meta.len();
        Some(Self { id: body.id()?, row: key.into(), row_bytes, bytes, form, ..self.clone() })
    }
}

/// The position of a scan for large bodies. The default is the start of the PG.
#[derive(Default)]
pub struct BodyCursor {
    /// The key of the last row that has been read.
    after: Box<[u8]>,
    /// The number of rows up to it.
    pub rows: u64,
}

impl<E: Env> Engine<E> {
    /// Returns the large bodies of the next objects after `cursor`, and advances it. `None` ends
    /// the scan. `is_expiring` tells whether a lifecycle rule is about to act on an object.
    ///
    /// # Errors
    /// If a run cannot be read.
    pub async fn next_large_bodies(
        &self,
        pg: PgId,
        cursor: &mut BodyCursor,
        is_expiring: impl Fn(&ObjectLocator, &ObjectMeta) -> bool,
    ) -> Result<Option<Vec<LargeBody>>, EngineError> {
        let (mut bodies, mut multipart, mut rows, after) = (Vec::new(), None, 0, cursor.after.clone());
        let scan = self.0.store.scan_rows(pg, Bound::Excluded(&after), |row_key, row| {
            if rows == ROWS_PER_PAGE
                || multipart.is_some()
                || keys::bucket_of(row_key) == Some(keys::RESERVED_BUCKET)
            {
                return ControlFlow::Break(());
            }
            (rows, cursor.after) = (rows + 1, row_key.into());
            let (Some((bucket, key)), Ok(meta)) = (keys::object_of(row_key), decode_row(row)) else {
                return ControlFlow::Continue(());
            };
            let upload = keys::upload_parts_of(bucket, row_key).map(|(_, id)| id);
            let locator = ObjectLocator { pg, bucket, key: key.into_owned().into() };
            let is_history = keys::is_history(row_key);
            let object = LargeBody {
                is_short_lived: self.is_leaving(&locator) || !is_history && is_expiring(&locator, &meta),
                locator,
                version: meta.version,
                row: Box::default(),
                row_bytes: 0,
                id: DataId(0),
                bytes: 0,
                form: StoredForm::Replicated,
                is_plain: upload.is_none() && meta.parts.is_none() && meta.tier.is_none(),
                modified_ms: meta.modified_ms,
                is_unfinished: upload.is_some(),
                is_history,
            };
            // The object row of a versioned key only repeats the metadata of its newest version.
            let is_repetition = meta.version.is_some() && keys::object_key(bucket, row_key).is_some();
            bodies.extend(object.with_body_of(row_key, row));
            let parts = meta.parts.filter(|_| !is_repetition).map(|parts| parts.id);
            multipart = upload.or(parts).map(|id| (object, id));
            ControlFlow::Continue(())
        });
        scan.await?;
        cursor.rows += rows as u64;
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
        kind: RowKind,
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
}
