//! A complete count of the references in a bucket's rows: to tier segments and to encryption keys.
//!
//! Segments are deleted and keys are retired on its evidence, so it must miss no row. It waits
//! for all earlier records, fails on any row that it cannot decode, and flushes at its end.
//! A reference can move only to a version row or a history row, which are surveyed later, or from
//! an upload row to an object row, which the [key fence](crate::rewrap) prevents.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Bound, ControlFlow},
};

use serde::{Deserialize, Serialize};
use stria_base::{BucketId, PgId};
use stria_env::Env;
use stria_sse::KeyEnvelope;
use stria_store::RowView;

use crate::{
    engine::Engine,
    error::EngineError,
    keys::{self, RowKind},
    large_bodies::ROWS_PER_PAGE,
    reads::decode_row,
    rewrap::{KeyFence, KeyVersion},
    tier::{SegmentId, SegmentUsage, TierPointer},
};

const COMMIT_POLL_NS: u64 = 1_000_000;
const COMMIT_WAIT_NS: u64 = 10_000_000_000;

/// Surveys the next page of a bucket's rows in one PG.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SurveyRows {
    /// The PG.
    pub pg: PgId,
    /// The bucket.
    pub bucket: BucketId,
    /// The cursor of the previous page; empty at the start.
    pub cursor: Box<[u8]>,
    /// The call fails if the primary's [`KeyFence::epoch`] is below this.
    pub fence_epoch: u64,
    /// The segments whose pointers are returned.
    pub pointers_into: BTreeSet<SegmentId>,
}

/// The result of [`SurveyRows`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RowSurvey {
    /// The bodies that point into each segment.
    pub segments: BTreeMap<SegmentId, SegmentUsage>,
    /// The pointers into the segments of [`SurveyRows::pointers_into`].
    pub pointers: Vec<TierPointer>,
    /// The number of rows whose data key each key version wraps.
    pub keys: BTreeMap<KeyVersion, u64>,
    /// The rows under fenced key versions.
    pub fenced: Vec<SealedRow>,
    /// The cursor of the next page; `None` after the last.
    pub cursor: Option<Box<[u8]>>,
}

/// A row with an encrypted body.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SealedRow {
    /// The key of the row.
    pub row: Box<[u8]>,
    /// Its key envelope.
    pub seal: Box<[u8]>,
}

impl RowSurvey {
    /// Counts a row. `previous` is the key of the row before it.
    fn add(
        &mut self,
        (previous, key): (&[u8], &[u8]),
        row: RowView<'_>,
        bucket: BucketId,
        fence: &KeyFence,
        pointers_into: &BTreeSet<SegmentId>,
    ) -> Result<(), EngineError> {
        let meta = decode_row(row)?;
        if meta.version.is_some() && keys::object_key(bucket, key).is_some() {
            return Ok(());
        }
        if let Some(pointer) = meta.pointer() {
            let upload = |key| keys::part_of(bucket, key).map(|(id, _)| id);
            let objects = u64::from(upload(key).is_none() || upload(key) != upload(previous));
            let stored = pointer.range_of(0..pointer.frames.len());
            let usage =
                SegmentUsage { objects, bytes: pointer.bytes, stored_bytes: stored.end - stored.start };
            *self.segments.entry(pointer.segment).or_default() += usage;
            if pointers_into.contains(&pointer.segment) {
                self.pointers.push(pointer.clone());
            }
        }
        if let Some(id) = KeyEnvelope::key_id(&meta.seal) {
            *self.keys.entry(id.0).or_default() += 1;
            self.fenced.extend(
                fence.versions.contains(&id.0).then(|| SealedRow { row: key.into(), seal: meta.seal }),
            );
        }
        Ok(())
    }
}

impl<E: Env> Engine<E> {
    pub(crate) async fn survey_rows(&self, call: SurveyRows) -> Result<RowSurvey, EngineError> {
        let SurveyRows { pg, bucket, mut cursor, fence_epoch, pointers_into } = call;
        let (store, fence) = (&self.0.store, self.0.key_fence.borrow().clone());
        if fence.epoch < fence_epoch {
            return Err(EngineError::WrongShard);
        }
        if cursor.is_empty() {
            self.await_earlier_records(pg).await?;
        }
        let first = keys::bucket_and_kind(&cursor).map(|(_, kind)| kind).filter(|kind| kind.has_envelope());
        let kinds = RowKind::ALL.into_iter().filter(|kind| kind.has_envelope());
        let (mut survey, mut examined) = (RowSurvey::default(), 0);
        for row_kind in kinds.skip_while(|kind| first.is_some_and(|first| first != *kind)) {
            let prefix = keys::start(bucket, row_kind, 0);
            if !cursor.starts_with(&prefix) {
                cursor = prefix.as_slice().into();
            }
            let (after, mut counted) = (cursor.clone(), Ok(()));
            let scan = store.scan_rows(pg, Bound::Excluded(&after), |key, row| {
                if examined == ROWS_PER_PAGE || !key.starts_with(&prefix) || counted.is_err() {
                    return ControlFlow::Break(());
                }
                counted = survey.add((&cursor, key), row, bucket, &fence, &pointers_into);
                (examined, cursor) = (examined + 1, key.into());
                ControlFlow::Continue(())
            });
            scan.await?;
            counted?;
            if examined == ROWS_PER_PAGE {
                return Ok(RowSurvey { cursor: Some(cursor), ..survey });
            }
        }
        store.flush_through(store.last_written_frame()).await?;
        Ok(survey)
    }

    async fn await_earlier_records(&self, pg: PgId) -> Result<(), EngineError> {
        let (last, deadline_ns) = (self.0.store.last_record(pg), self.env().mono_ns() + COMMIT_WAIT_NS);
        while self.0.store.published_seq(pg) < last {
            if self.env().mono_ns() >= deadline_ns {
                return Err(EngineError::Unreachable);
            }
            self.env().sleep(COMMIT_POLL_NS).await;
        }
        Ok(())
    }
}
