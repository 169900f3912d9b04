//! Reads of the sequenced rows of a key, which include changes that are not committed yet.
//!
//! Only the holder of the [key's lock](crate::key_lock) may use them. Runs on the owner shard.

use bytes::Bytes;
use stria_base::{Hlc, PgId};
use stria_env::Env;
use stria_store::{BodyRef, MoveGuard, NewBody, RowView};

use crate::{
    calls::ObjectLocator,
    engine::Engine,
    error::EngineError,
    keys,
    object::{ObjectMeta, VersionId, Versioning},
    reads::decode_row,
};

/// The newest sequenced state of a row.
pub(crate) struct SequencedRow {
    pub(crate) seq: u64,
    pub(crate) hlc: Hlc,
    pub(crate) meta: ObjectMeta,
    pub(crate) body: BodyRef,
    /// The inline body of a pending row, which cannot be read from the log yet.
    pending_body: Option<Bytes>,
    /// The body for the new version row, when a row from before versioning is to become one.
    pub(crate) moved: NewBody,
    /// Keeps the body's extents in place until the changes that reference them again are sequenced.
    _move_guard: Option<MoveGuard>,
}

impl SequencedRow {
    /// Id of the version that the row is; for a row from before versioning, the id that orders it
    /// among versions.
    pub(crate) fn id(&self) -> VersionId {
        self.meta.version.map_or(VersionId::of_plain(self.meta.modified_ms, self.hlc), |version| version.id)
    }
}

impl<E: Env> Engine<E> {
    /// The row with this row key; `None` when there is none. Waits for a pending row only if its
    /// body is being moved, or is inline and not cached.
    pub(crate) async fn sequenced_row(
        &self,
        pg: PgId,
        row_key: &[u8],
    ) -> Result<Option<SequencedRow>, EngineError> {
        let store = &self.0.store;
        let _held = store.resolve(pg, &[row_key]).await?;
        loop {
            let (row, pending) =
                store.newest(pg, row_key, |row, pending| (row.map(|row| self.copy_row(row)), pending));
            let Some(mut row) = row.transpose()? else { return Ok(None) };
            let Some(ticket) = pending else { return Ok(Some(row)) };
            if !self.is_move(pg, row.seq) {
                let BodyRef::Inline(inline) = &row.body else { return Ok(Some(row)) };
                row.pending_body = self.cache().borrow_mut().get(inline.id);
                if row.pending_body.is_some() {
                    return Ok(Some(row));
                }
            }
            drop(row);
            ticket.wait().await?;
        }
    }

    fn copy_row(&self, row: RowView<'_>) -> Result<SequencedRow, EngineError> {
        let meta = decode_row(row)?;
        let body = row.body();
        let move_guard = match &body {
            BodyRef::Extents(body) => Some(self.0.store.prevent_move(body.id)),
            _ => None,
        };
        Ok(SequencedRow {
            seq: row.seq,
            hlc: row.hlc,
            meta,
            body,
            pending_body: None,
            moved: NewBody::None,
            _move_guard: move_guard,
        })
    }

    /// Whether a pending row only moves a body, as defragmentation and repairs do. Such a row keeps
    /// its sequence number.
    fn is_move(&self, pg: PgId, pending_seq: u64) -> bool {
        pending_seq <= self.0.store.published_seq(pg)
    }

    /// Whether `expected` is still the newest state of a row that the caller holds. Unversioned
    /// writes, moves and the deletion of parts take no lock.
    pub(crate) fn is_newest(&self, pg: PgId, row_key: &[u8], expected: Option<&SequencedRow>) -> bool {
        self.0.store.newest(pg, row_key, |row, pending| {
            let seq = row.map(|row| row.seq);
            let is_moving = pending.is_some() && seq.is_some_and(|seq| self.is_move(pg, seq));
            seq == expected.map(|row| row.seq) && !is_moving
        })
    }

    /// The current row of a key whose newest version is about to change.
    pub(crate) async fn current_of(
        &self,
        locator: &ObjectLocator,
        mode: Versioning,
    ) -> Result<Option<SequencedRow>, EngineError> {
        let row_key = keys::object(locator.bucket, &locator.key);
        let _held = self.0.store.resolve(locator.pg, &[&row_key]).await?;
        loop {
            let Some(mut row) = self.sequenced_row(locator.pg, &row_key).await? else { return Ok(None) };
            if row.meta.version.is_some() || mode != Versioning::Enabled {
                return Ok(Some(row));
            }
            row.moved = self.body_for_rewrite(&row).await?;
            // A write that was admitted before versioning was enabled may have intervened.
            if self.is_newest(locator.pg, &row_key, Some(&row)) {
                return Ok(Some(row));
            }
        }
    }

    /// The body for a change that writes `row` again: extents stay where they are, an inline body
    /// is written again, because the old frame may be compacted away.
    pub(crate) async fn body_for_rewrite(&self, row: &SequencedRow) -> Result<NewBody, EngineError> {
        Ok(match (&row.body, &row.pending_body) {
            (BodyRef::None, _) => NewBody::None,
            (BodyRef::Extents(extents), _) => NewBody::Extents(Box::new((**extents).clone())),
            (BodyRef::Coded(body), _) => NewBody::Coded { body: Box::new((**body).clone()), sealed: None },
            (BodyRef::Inline(inline), Some(bytes)) => NewBody::Inline { id: inline.id, bytes: bytes.clone() },
            (BodyRef::Inline(inline), None) => {
                NewBody::Inline { id: inline.id, bytes: self.inline_body(inline).await? }
            }
        })
    }

    /// The id of the newest version row of a key, among those that are older than `limit`.
    pub(crate) async fn version_below(
        &self,
        locator: &ObjectLocator,
        limit: Option<VersionId>,
    ) -> Result<Option<VersionId>, EngineError> {
        let prefix = keys::versions_from(locator.bucket, &locator.key, None);
        let from = keys::versions_from(locator.bucket, &locator.key, limit);
        let first = self.0.store.first_sequenced(locator.pg, &prefix, &from).await?;
        Ok(first.and_then(|row_key| keys::id_of_version(&row_key)))
    }

    /// The id of the newest version or delete marker of a key whose current row is `current`.
    pub(crate) async fn newest_id(
        &self,
        locator: &ObjectLocator,
        current: Option<&SequencedRow>,
    ) -> Result<Option<VersionId>, EngineError> {
        match current.and_then(|row| row.meta.version) {
            Some(version) => Ok(Some(version.id)),
            None => Ok(self.version_below(locator, None).await?.max(current.map(SequencedRow::id))),
        }
    }

    /// The delete marker that is the newest version of a key, if there is one.
    pub(crate) async fn current_marker(
        &self,
        locator: &ObjectLocator,
    ) -> Result<Option<ObjectMeta>, EngineError> {
        let Some(id) = self.version_below(locator, None).await? else { return Ok(None) };
        Ok(self.version_meta(locator, id).await?.filter(|meta| meta.is_delete_marker))
    }

    /// Id of the key's version that clients call `null`; `None` when there is none.
    pub(crate) async fn null_version(
        &self,
        locator: &ObjectLocator,
    ) -> Result<Option<VersionId>, EngineError> {
        let prefix = keys::versions_from(locator.bucket, &locator.key, None);
        let found = self.0.store.sequenced_null_version(locator.pg, &prefix).await?;
        Ok(found.and_then(|row_key| keys::id_of_version(&row_key)))
    }

    pub(crate) async fn version_meta(
        &self,
        locator: &ObjectLocator,
        id: VersionId,
    ) -> Result<Option<ObjectMeta>, EngineError> {
        let row_key = keys::version(locator.bucket, &locator.key, id);
        let _held = self.0.store.resolve(locator.pg, &[&row_key]).await?;
        Ok(self.newest(locator.pg, &row_key)?.meta)
    }
}
