//! Read-only calls: object lookups and part lookups.

use std::{ops::ControlFlow, sync::Arc};

use bytes::Bytes;
use stria_base::{PgId, history::AsOf};
use stria_env::Env;
use stria_store::{BodyRef, CodedBody, ExtentBody, InlineRef, ReadRange, RowView, StoreError};

use crate::{
    calls::{
        FindCopy, FindPart, Found, FoundBody, FoundPart, LayoutLocator, Lookup, LookupAsOf, ObjectLocator,
        Pin, RequestBodyCheck, Unpin,
    },
    codec,
    engine::Engine,
    error::EngineError,
    keys,
    layout::Layout,
    object::{ObjectMeta, Version, VersionId, VersionSelector},
};

/// The decoded copy of a row, which outlives the borrow of the index.
struct RowSnapshot {
    seq: u64,
    meta: ObjectMeta,
    row: RowBody,
    hlc: stria_base::Hlc,
}

enum RowBody {
    None,
    Inline(InlineRef),
    Extents(Arc<ExtentBody>),
    Coded(Arc<CodedBody>),
}

pub(crate) fn decode_row(row: RowView<'_>) -> Result<ObjectMeta, EngineError> {
    codec::decode(row.meta).ok_or(EngineError::UnreadableRow)
}

/// Without a `range`, the body is left out.
#[inline]
fn snapshot_row(
    row: Option<RowView<'_>>,
    range: Option<ReadRange>,
) -> Option<Result<RowSnapshot, EngineError>> {
    let row = row?;
    Some(decode_row(row).map(|meta| RowSnapshot {
        seq: row.seq,
        meta,
        hlc: row.hlc,
        row: match range.map_or(BodyRef::None, |range| row.body_for(range)) {
            BodyRef::None => RowBody::None,
            BodyRef::Inline(inline) => RowBody::Inline(inline),
            BodyRef::Extents(extents) => RowBody::Extents(extents),
            BodyRef::Coded(body) => RowBody::Coded(body),
        },
    }))
}

impl<E: Env> Engine<E> {
    pub(crate) fn lookup(&self, call: Lookup) -> impl Future<Output = Result<Found, EngineError>> {
        self.look_up(call, None)
    }

    pub(crate) fn lookup_as_of(&self, call: LookupAsOf) -> impl Future<Output = Result<Found, EngineError>> {
        self.look_up(call.lookup, Some(call.as_of))
    }

    async fn look_up(&self, call: Lookup, as_of: Option<AsOf>) -> Result<Found, EngineError> {
        let read =
            self.read_version(&call.locator, call.version, as_of, call.body.then_some(call.range)).await;
        let RowSnapshot { meta, row, hlc, .. } =
            read.map_err(|error| self.unless_moved(&call.locator, error))?;
        if !call.body {
            return Ok(Found {
                meta,
                hlc,
                body: FoundBody::None,
                pin: None,
                pin_drive: 0,
                pin_incarnation: 0,
            });
        }
        if let Some(parts) = &meta.parts {
            self.pin_parts(parts.id);
            let pin = Pin::Parts(parts.id);
            return Ok(Found {
                meta,
                hlc,
                body: FoundBody::Parts,
                pin: Some(pin),
                pin_drive: 0,
                pin_incarnation: 0,
            });
        }
        let (body, pin) = match row {
            RowBody::None if meta.pointer().is_some() => (FoundBody::Tiered, None),
            RowBody::None if meta.lifetime().removal.is_some_and(|it| it.is_lost) => {
                return Err(EngineError::HistoryCorrupt);
            }
            RowBody::None => (FoundBody::None, None),
            RowBody::Inline(inline) => {
                let rows = || call.locator.rows(&meta);
                let read = self.inline_body(&inline).await;
                let body =
                    read.inspect_err(|error| self.check_unreadable(error, call.locator.pg, &rows()))?;
                (FoundBody::Bytes(body), None)
            }
            RowBody::Extents(extents) => {
                self.0.store.pin(extents.id);
                let pin = Pin::Data(extents.id);
                (FoundBody::Extents(extents), Some(pin))
            }
            RowBody::Coded(body) => {
                let id = body.id;
                let found = Box::pin(self.with_fragments(call.locator.pg, body)).await?;
                self.0.store.pin(id);
                (found, Some(Pin::Data(id)))
            }
        };
        Ok(Found { meta, hlc, body, pin, pin_drive: 0, pin_incarnation: 0 })
    }

    /// Adds the current fragments to a coded body. They stay if the caller pins the body at once.
    ///
    /// The body may have been reaped while a paged layout row was being read, or its layout lost in
    /// a disaster. The client gets a retryable error in both cases.
    async fn with_fragments(&self, pg: PgId, body: Arc<CodedBody>) -> Result<FoundBody, EngineError> {
        if self.0.layout_observer.get().is_none() {
            // The fragments are on the other drives of a cluster that this drive has not joined.
            return Err(EngineError::TooFewFragments);
        }
        let (_held, layout) = self.hold_layout(LayoutLocator { pg, body: body.layout_id() }).await?;
        let is_live = |layout: &Layout| {
            body.member.is_none_or(|member| layout.pack.is_some_and(|usage| usage.contains(member.number)))
        };
        let set = layout.filter(is_live).and_then(|layout| layout.current);
        Ok(FoundBody::Coded(body, Box::new(set.ok_or(EngineError::TooFewFragments)?)))
    }

    /// Copies a row; if its PG is paged, the row is first read into memory.
    async fn read_row(
        &self,
        pg: PgId,
        row_key: &[u8],
        range: Option<ReadRange>,
    ) -> Result<Option<RowSnapshot>, EngineError> {
        let _held = self.0.store.resolve(pg, &[row_key]).await?;
        self.0.store.row(pg, row_key, |row| snapshot_row(row, range)).transpose()
    }

    async fn read_version_row(
        &self,
        locator: &ObjectLocator,
        id: VersionId,
        range: Option<ReadRange>,
    ) -> Result<RowSnapshot, EngineError> {
        let row_key = keys::version(locator.bucket, &locator.key, id);
        self.read_row(locator.pg, &row_key, range).await?.ok_or(EngineError::NoSuchVersion)
    }

    /// The version row of a key's `null` version, if it has one.
    async fn read_null_version(
        &self,
        locator: &ObjectLocator,
        range: Option<ReadRange>,
    ) -> Result<Option<RowSnapshot>, EngineError> {
        let store = &self.0.store;
        let prefix = keys::versions_from(locator.bucket, &locator.key, None);
        while let Some(row_key) = store.null_version(locator.pg, &prefix).await? {
            let seq = store.published_seq(locator.pg);
            let found = self.read_row(locator.pg, &row_key, range).await?;
            // In a paged PG, a write may have replaced the version while its row was being read.
            if found.is_some() || store.published_seq(locator.pg) == seq {
                return Ok(found);
            }
        }
        Ok(None)
    }

    /// The newest visible version of a key; `None` when there is none.
    pub(crate) async fn newest_version(
        &self,
        locator: &ObjectLocator,
    ) -> Result<Option<(VersionId, codec::RowHead)>, EngineError> {
        let prefix = keys::versions_from(locator.bucket, &locator.key, None);
        let mut found = None;
        let scan = self.0.store.scan_prefix(locator.pg, &prefix, &prefix, |row_key, row| {
            found = keys::id_of_version(row_key).zip(codec::decode_head(row.meta));
            if found.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        scan.await?;
        Ok(found)
    }

    /// The row of a key's current version. A `range` asks for the row that carries the body.
    async fn read_current(
        &self,
        locator: &ObjectLocator,
        range: Option<ReadRange>,
    ) -> Result<RowSnapshot, EngineError> {
        let row_key = keys::object(locator.bucket, &locator.key);
        loop {
            let Some(seen) = self.read_row(locator.pg, &row_key, range).await? else {
                return Err(self.no_current_error(locator).await?);
            };
            let Some(version) = seen.meta.version.filter(|_| range.is_some()) else { return Ok(seen) };
            match self.read_version_row(locator, version.id, range).await {
                // Another version became current in the meantime: start again.
                Err(EngineError::NoSuchVersion)
                    if !self.is_visible(locator.pg, &row_key, seen.seq).await? => {}
                found => return found,
            }
        }
    }

    async fn is_visible(&self, pg: PgId, row_key: &[u8], seq: u64) -> Result<bool, EngineError> {
        Ok(self.read_row(pg, row_key, None).await?.is_some_and(|seen| seen.seq == seq))
    }

    /// The row that has the wanted version of a key in a past state.
    async fn read_past(
        &self,
        locator: &ObjectLocator,
        wanted: VersionSelector,
        as_of: AsOf,
        range: Option<ReadRange>,
    ) -> Result<RowSnapshot, EngineError> {
        let is_visible = |row: &RowSnapshot| row.meta.lifetime().is_visible(row.meta.modified_ms, as_of);
        // An object that has not changed since a snapshot costs one read, as in the live bucket.
        if matches!((as_of, wanted), (AsOf::Snapshot(_), VersionSelector::Current | VersionSelector::Null)) {
            let live = self.read_row(locator.pg, &keys::object(locator.bucket, &locator.key), range).await?;
            self.history().check_not_deleted(locator.bucket, as_of)?;
            if let Some(row) = live.filter(|row| row.meta.version.is_none() && is_visible(row)) {
                return Ok(row);
            }
        }
        loop {
            let Some(found) = self.history().find_visible(locator, wanted, as_of).await? else {
                let is_current = wanted == VersionSelector::Current;
                return Err(if is_current { EngineError::NoSuchKey } else { EngineError::NoSuchVersion });
            };
            // The row may have moved since it was found.
            let row = self.read_row(locator.pg, &found.row_key, range).await?;
            self.history().check_not_deleted(locator.bucket, as_of)?;
            if let Some(row) =
                row.filter(|row| is_visible(row) && row.meta.version.is_some() == found.head.is_versioned)
            {
                return Ok(row);
            }
        }
    }

    /// The row of the wanted version. A `range` asks for the row that carries the body: the row
    /// of the current version may carry none.
    async fn read_version(
        &self,
        locator: &ObjectLocator,
        wanted: VersionSelector,
        as_of: Option<AsOf>,
        range: Option<ReadRange>,
    ) -> Result<RowSnapshot, EngineError> {
        let seen = match (as_of, wanted) {
            (Some(as_of), _) => Box::pin(self.read_past(locator, wanted, as_of, range)).await?,
            (None, VersionSelector::Current) => self.read_current(locator, range).await?,
            (None, VersionSelector::Null) => {
                let current =
                    self.read_row(locator.pg, &keys::object(locator.bucket, &locator.key), range).await?;
                match current.filter(|seen| seen.meta.version.is_none()) {
                    Some(seen) => seen,
                    None => Box::pin(self.read_null_version(locator, range))
                        .await?
                        .ok_or(EngineError::NoSuchVersion)?,
                }
            }
            (None, VersionSelector::Id(id)) => self.read_version_row(locator, id, range).await?,
        };
        let by_number = matches!(wanted, VersionSelector::Id(_));
        match seen.meta.version {
            // Clients address a null version only as `null`, so its internal id must not match.
            Some(version) if by_number && version.is_null => Err(EngineError::NoSuchVersion),
            Some(version) if seen.meta.is_delete_marker => {
                let modified_ms = seen.meta.modified_ms;
                Err(EngineError::IsDeleteMarker {
                    version,
                    modified_ms,
                    named: wanted != VersionSelector::Current,
                })
            }
            _ => Ok(seen),
        }
    }

    /// The error for a key without a current row: either it has no object, or its newest version is
    /// a delete marker.
    async fn no_current_error(&self, locator: &ObjectLocator) -> Result<EngineError, EngineError> {
        Ok(match self.newest_version(locator).await? {
            Some((id, head)) if head.is_delete_marker => EngineError::IsDeleteMarker {
                version: Version { id, is_null: head.is_null },
                modified_ms: head.modified_ms,
                named: false,
            },
            _ => EngineError::NoSuchKey,
        })
    }

    /// The bytes of an inline body, from the cache or from the log.
    pub(crate) async fn inline_body(&self, inline: &InlineRef) -> Result<Bytes, EngineError> {
        if let Some(body) = self.cache().borrow_mut().get(inline.id) {
            return Ok(body);
        }
        let read = self.0.store.read_inline(inline).await;
        let body = Bytes::copy_from_slice(&read?);
        self.cache().borrow_mut().put_missed(inline.id, &body);
        Ok(body)
    }

    /// Has the body in one of `rows` verified if `error` says that it is corrupt or unreadable.
    fn check_unreadable(&self, error: &EngineError, pg: PgId, rows: &[Box<[u8]>]) {
        if let EngineError::Store(StoreError::Corrupt { .. } | StoreError::Io { .. }) = error {
            rows.iter().for_each(|row_key| self.0.store.request_body_check(pg, row_key));
        }
    }

    pub(crate) async fn find_part(&self, call: FindPart) -> Result<FoundPart, EngineError> {
        let row_key = keys::part(call.locator.bucket, call.id, call.number);
        let seen = self.read_row(call.locator.pg, &row_key, Some(call.range)).await?;
        let seen = seen.ok_or_else(|| {
            self.unless_moved(&call.locator, EngineError::InvalidPart { number: call.number })
        })?;
        let body = match seen.row {
            RowBody::None if seen.meta.pointer().is_some() => FoundBody::Tiered,
            RowBody::None => FoundBody::None,
            RowBody::Inline(inline) => {
                let read = self.inline_body(&inline).await;
                let check = |error: &EngineError| {
                    self.check_unreadable(error, call.locator.pg, &[row_key[..].into()])
                };
                FoundBody::Bytes(read.inspect_err(check)?)
            }
            RowBody::Extents(extents) => {
                self.pin_part_body(call.id, extents.id);
                FoundBody::Extents(extents)
            }
            RowBody::Coded(body) => {
                self.pin_part_body(call.id, body.id);
                Box::pin(self.with_fragments(call.locator.pg, body)).await?
            }
        };
        Ok(FoundPart { meta: seen.meta, body })
    }

    /// Finds and pins a body that a local row references, or that only a pin still retains. The row
    /// may not be visible yet, but its body is durable.
    pub(crate) async fn find_copy(&self, call: FindCopy) -> Result<Option<Arc<ExtentBody>>, EngineError> {
        let store = &self.0.store;
        let wanted = |row: Option<RowView<'_>>| match row?.body() {
            BodyRef::Extents(body) if body.id == call.id => Some(body),
            _ => None,
        };
        for row_key in &call.rows {
            let _held = store.resolve(call.pg, &[row_key]).await?;
            let newest = store.newest(call.pg, row_key, |row, _| wanted(row));
            if let Some(body) = newest.or_else(|| store.row(call.pg, row_key, wanted)) {
                store.pin(body.id);
                return Ok(Some(body));
            }
        }
        Ok(store.retained_body(call.id).inspect(|body| store.pin(body.id)))
    }

    /// Takes a pin without a lookup. [`Unpin`] releases it.
    pub fn pin(&self, pin: Pin) {
        match pin {
            Pin::Data(id) => self.0.store.pin(id),
            Pin::Parts(id) => self.pin_parts(id),
        }
    }

    pub(crate) async fn request_body_check(&self, call: RequestBodyCheck) {
        call.rows.iter().for_each(|row_key| self.0.store.request_body_check(call.pg, row_key));
    }

    pub(crate) async fn unpin(&self, call: Unpin) {
        match call.pin {
            Pin::Data(id) => self.0.store.unpin(id),
            Pin::Parts(id) => self.unpin_parts(id),
        }
    }
}
