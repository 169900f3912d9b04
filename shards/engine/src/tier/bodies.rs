//! Moves the body of one row to or from a tier.

use std::ops::{Bound, ControlFlow, Range};

use serde::{Deserialize, Serialize};
use stria_base::{DataId, PgId};
use stria_env::Env;
use stria_store::NewBody;

use super::{Restore, SegmentId, SegmentKey, SegmentState, TierPointer, segments::decode_segment};
use crate::{
    codec::{self, RowHead},
    error::EngineError,
    facets::Tiering,
    keys::{self, RowKind},
    large_bodies::ROWS_PER_PAGE,
    object::{ObjectMeta, StorageClass},
    outbox::{Cause, ChangeKind},
    reads::decode_row,
    rewrite::{RowEdit, RowLocator},
};

/// Identifies the content of a row. Neither kind of identity is ever reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BodyIdentity {
    /// The row has this local body and no pointer.
    Local(DataId),
    /// The row points to this offset of this segment, whether or not it has a local copy.
    Tiered(SegmentId, u64),
}

impl BodyIdentity {
    fn of(meta: &ObjectMeta, local: Option<DataId>) -> Option<Self> {
        meta.pointer().map(TierPointer::identity).or(local.map(Self::Local))
    }
}

/// An object, version or part row, as a scan has seen it.
#[derive(Clone, Debug)]
pub struct BodyRow {
    /// The key of the row.
    pub row: Box<[u8]>,
    /// Its metadata.
    pub meta: ObjectMeta,
    /// The id of its local body, if it has one.
    pub local: Option<DataId>,
}

impl BodyRow {
    /// The identity of the content; `None` if the row is empty or has parts.
    #[must_use]
    pub fn identity(&self) -> Option<BodyIdentity> {
        BodyIdentity::of(&self.meta, self.local)
    }
}

/// Changes where the body of a row is. Fails with `ConcurrentUpdate` if the row is gone, or is no
/// longer as the change expects.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MoveBody {
    /// The object, version or part row.
    pub row: RowLocator,
    /// The change.
    pub change: BodyMove,
}

/// The change that [`MoveBody`] makes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum BodyMove {
    /// Replaces this local body, or this earlier pointer, by a pointer into an open segment. An
    /// object of the class `STANDARD` gets the class of the tier.
    Archive(BodyIdentity, TierPointer),
    /// Adds a local copy of this tiered body.
    Fetch(BodyIdentity, NewBody),
    /// Drops the local copy of a tiered body and an expired restore, unless a restore is active.
    Evict,
    /// Ends the ongoing restore with this expiry time in milliseconds since 1970, or as failed.
    EndRestore(Option<u64>),
}

impl<E: Env> Tiering<'_, E> {
    /// Returns those of the next rows in `rows` whose head `is_wanted`, and advances the range.
    /// Returns `None` at its end. The object rows of versioned keys are left out.
    ///
    /// # Errors
    /// If a run cannot be read, or a row cannot be decoded.
    pub async fn next_body_rows(
        self,
        pg: PgId,
        rows: &mut Range<Box<[u8]>>,
        is_wanted: impl Fn(&RowHead) -> bool,
    ) -> Result<Option<Vec<BodyRow>>, EngineError> {
        let (after, mut page, mut examined) = (rows.start.clone(), Vec::new(), 0);
        let scan = self.engine.0.store.scan_rows(pg, Bound::Excluded(&after), |key, row| {
            if examined == ROWS_PER_PAGE || *key >= *rows.end {
                return ControlFlow::Break(());
            }
            (examined, rows.start) = (examined + 1, key.into());
            if codec::decode_head(row.meta)
                .is_none_or(|head| is_wanted(&head) && !keys::is_repetition(key, &head))
            {
                let local = row.body().id();
                page.push(decode_row(row).map(|meta| BodyRow { row: key.into(), meta, local }));
            }
            ControlFlow::Continue(())
        });
        scan.await?;
        (examined > 0).then(|| page.into_iter().collect()).transpose()
    }

    pub(crate) async fn move_body(self, MoveBody { row, change }: MoveBody) -> Result<(), EngineError> {
        let engine = self.engine.on_behalf_of(Cause::lifecycle());
        match change {
            BodyMove::Archive(expected, pointer) => {
                engine.tiering().archive_body(&row, expected, pointer).await
            }
            BodyMove::Fetch(expected, body) => engine.tiering().fetch_body(&row, expected, body).await,
            BodyMove::Evict => engine.rewrite_row(&row, |meta, local| self.evict(meta, local)).await,
            BodyMove::EndRestore(until_ms) => {
                engine.rewrite_row(&row, |meta, _| end_restore(meta, until_ms)).await
            }
        }
    }

    async fn archive_body(
        self,
        row: &RowLocator,
        expected: BodyIdentity,
        pointer: TierPointer,
    ) -> Result<(), EngineError> {
        let (store, segment_row) =
            (&self.engine.0.store, SegmentKey { bucket: row.bucket, id: pointer.segment }.row());
        let _held = store.resolve(row.pg, &[&segment_row]).await?;
        let is_part = keys::bucket_and_kind(&row.row).is_some_and(|(_, of)| of == RowKind::Part);
        let edit = |meta: &mut ObjectMeta, local| {
            let segment = store.newest(row.pg, &segment_row, |row, _| decode_segment(row))?;
            if BodyIdentity::of(meta, local) != Some(expected)
                || segment.is_none_or(|it| it.state != SegmentState::Open)
            {
                return Err(EngineError::ConcurrentUpdate);
            }
            let keeps_copy = meta.pointer().is_some() || meta.active_restore(store.wall_ms()).is_some();
            meta.tier.get_or_insert_default().pointer = Some(pointer.clone());
            let mut edit = RowEdit { body: (!keeps_copy).then_some(NewBody::None), ..RowEdit::default() };
            if !is_part && meta.storage_class == StorageClass::Standard {
                (meta.storage_class, edit.effect) = (pointer.class, Some(ChangeKind::Transitioned));
            }
            Ok(edit)
        };
        self.engine.rewrite_row(row, edit).await
    }

    async fn fetch_body(
        self,
        row: &RowLocator,
        expected: BodyIdentity,
        body: NewBody,
    ) -> Result<(), EngineError> {
        let extents = body.extents().to_vec();
        let fetching = async {
            let _layout_held = self.engine.hold_layout_of(row.pg, &body).await?;
            let edit = |meta: &mut ObjectMeta, local: Option<DataId>| match (meta.pointer(), local) {
                (Some(pointer), None) if pointer.identity() == expected => {
                    Ok(RowEdit { body: Some(body), ..RowEdit::default() })
                }
                _ => Err(EngineError::ConcurrentUpdate),
            };
            self.engine.rewrite_row(row, edit).await
        };
        let fetched = fetching.await;
        self.engine.0.store.release_if_rejected(&fetched, extents);
        fetched
    }

    fn evict(self, meta: &mut ObjectMeta, local: Option<DataId>) -> Result<RowEdit, EngineError> {
        // A finished copy that no client has requested may be evicted at any time.
        let is_needed =
            |restore| meta.storage_class.is_archive() || matches!(restore, Restore::Ongoing { .. });
        if meta.active_restore(self.engine.0.store.wall_ms()).is_some_and(is_needed) {
            return Err(EngineError::ConcurrentUpdate);
        }
        let has_expired = meta.replace_restore(None).is_some();
        Ok(RowEdit {
            body: (meta.pointer().is_some() && local.is_some()).then_some(NewBody::None),
            effect: (has_expired && meta.storage_class.is_archive()).then_some(ChangeKind::RestoreExpired),
            ..RowEdit::default()
        })
    }
}

fn end_restore(meta: &mut ObjectMeta, until_ms: Option<u64>) -> Result<RowEdit, EngineError> {
    let Some(Restore::Ongoing { .. }) =
        meta.replace_restore(until_ms.map(|until_ms| Restore::Done { until_ms }))
    else {
        return Err(EngineError::ConcurrentUpdate);
    };
    let is_announced = until_ms.is_some() && meta.storage_class.is_archive();
    Ok(RowEdit { effect: is_announced.then_some(ChangeKind::RestoreCompleted), ..RowEdit::default() })
}
