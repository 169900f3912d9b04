//! Deletes the history rows and the cut rows that nothing needs any more.
//!
//! Invariant: a row is deleted only if the metadata proves that no snapshot sees it, and if the
//! caller and the primary agree that its window has passed. Only the purge of a key overrides both.
//! A collection only deletes, so it works on full drives.

use std::{collections::BTreeSet, ops::ControlFlow};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use stria_base::{
    Amount, BucketId, PgId,
    history::{AsOf, SnapshotId},
};
use stria_env::Env;
use stria_store::{Change, RowView};

use super::{Lifetime, decode_cut};
use crate::{
    codec,
    error::EngineError,
    facets::History,
    keys::{self, RowKind},
    reads::decode_row,
    usage::history_amount,
};

const KINDS: [RowKind; 2] = [RowKind::ObjectHistory, RowKind::VersionHistory];
/// A page ends after this many rows, or once the deleted ones own this many parts.
const PAGE_ROWS: usize = 512;
const PAGE_PARTS: usize = 10_000;

/// Deletes the unneeded rows among the next page of a bucket's history in one PG.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CollectHistory {
    /// The PG.
    pub pg: PgId,
    /// The bucket. The reserved bucket has only a cut row.
    pub bucket: BucketId,
    /// The rows to delete.
    pub scope: CollectionScope,
    /// The cursor of the previous page; empty at the start.
    pub cursor: Box<[u8]>,
}

/// The rows that [`CollectHistory`] deletes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum CollectionScope {
    /// Those that no snapshot sees, and that were removed up to this time in milliseconds since
    /// 1970.
    ExpiredBy(u64),
    /// All history of this key.
    Key(Bytes),
}

/// The result of [`CollectHistory`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct CollectedPage {
    /// The number and the size of the deleted objects.
    pub removed: Amount,
    /// The same for those that are still needed.
    pub kept: Amount,
    /// The earliest removal that only the window keeps, in milliseconds since 1970.
    pub oldest_in_window_ms: Option<u64>,
    /// The cursor of the next page; `None` after the last.
    pub cursor: Option<Box<[u8]>>,
}

/// Sums the history of one bucket, or of all, in some PGs. A bucket may be in the result
/// repeatedly.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SumHistory {
    /// The PGs, all owned by the shard that runs the call.
    pub pgs: Vec<PgId>,
    /// The bucket; `None` for all.
    pub bucket: Option<BucketId>,
}

/// The reason why a history row stays.
enum Retention {
    Snapshot,
    /// The window keeps the removal at this time.
    Window(u64),
}

impl<E: Env> History<'_, E> {
    /// Returns the buckets that have history rows or a cut row in `pg`, which may include the
    /// reserved one.
    #[must_use]
    pub fn buckets_in(self, pg: PgId) -> BTreeSet<BucketId> {
        let groups = self.engine.0.store.usage_in_pg(pg).into_iter();
        let kinds = groups.filter_map(|(group, _)| keys::bucket_and_kind(&group));
        kinds
            .filter(|(_, kind)| kind.is_history() || *kind == RowKind::Cut)
            .map(|(bucket, _)| bucket)
            .collect()
    }

    #[expect(clippy::unused_async, reason = "calls are awaited, whichever they are")]
    pub(crate) async fn sum_history(self, call: SumHistory) -> Result<Vec<(BucketId, Amount)>, EngineError> {
        let mut sums = Vec::new();
        for pg in call.pgs {
            for bucket in call.bucket.map_or_else(|| self.buckets_in(pg), |bucket| [bucket].into()) {
                let of_kind = |kind| self.engine.0.store.usage_of_group(pg, &keys::start(bucket, kind, 0));
                sums.push((bucket, history_amount(KINDS.map(of_kind))));
            }
        }
        sums.retain(|(_, amount)| amount.objects > 0);
        Ok(sums)
    }

    /// Returns the reason why a history row stays although the removals up to `expired_ms` may go.
    fn retention(
        self,
        bucket: BucketId,
        row: RowView<'_>,
        expired_ms: u64,
    ) -> Result<Option<Retention>, EngineError> {
        let Some(Lifetime { born, removal: Some(removal) }) = codec::decode_lifetime(row.meta) else {
            return Err(EngineError::UnreadableRow);
        };
        let rules = &self.engine.0.bucket_states.borrow().history;
        if rules.snapshot_seeing(bucket, born, self.note_cut(removal.died)).is_some() {
            return Ok(Some(Retention::Snapshot));
        }
        let expired_ms = expired_ms.min(rules.expired_ms(bucket, self.engine.0.store.wall_ms()));
        Ok((removal.time_ms > expired_ms).then_some(Retention::Window(removal.time_ms)))
    }

    /// Whether a window or a snapshot needs some history row of `bucket` in `pg`.
    pub(crate) async fn has_needed_rows(self, pg: PgId, bucket: BucketId) -> Result<bool, EngineError> {
        let store = &self.engine.0.store;
        let mut found = Ok(None);
        for prefix in KINDS.map(|kind| keys::start(bucket, kind, 0)) {
            if matches!(found, Ok(None)) && store.may_have_rows(pg, &prefix) {
                let scan = store.scan_in_slices(pg, &prefix, |key, row| {
                    if !key.starts_with(&prefix) {
                        return ControlFlow::Break(());
                    }
                    found = self.retention(bucket, row, u64::MAX);
                    if matches!(found, Ok(None)) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
                });
                scan.await?;
            }
        }
        Ok(found?.is_some())
    }

    pub(crate) async fn collect_history(self, call: CollectHistory) -> Result<CollectedPage, EngineError> {
        // Boxed, so that the future of every other call does not grow.
        Box::pin(self.collect_page(call)).await
    }

    async fn collect_page(self, call: CollectHistory) -> Result<CollectedPage, EngineError> {
        let (engine, CollectHistory { pg, bucket, .. }) = (self.engine, &call);
        let _in_flight = engine.begin_write_in_place(*bucket)?;
        let (mut page, unneeded) = self.find_unneeded(&call).await?;
        let cut_key = keys::cut(*bucket);
        let _held = engine.0.store.resolve(*pg, &unneeded).await?;
        let _cut_held = engine.0.store.resolve(*pg, &[cut_key]).await?;
        // No wait may separate these checks from the commit.
        let (mut changes, mut orphaned_parts) = (Vec::new(), Vec::new());
        for key in unneeded {
            let still_unneeded = |row: Option<RowView<'_>>, _| match row {
                Some(row) if self.retention_in(&call, row)?.is_none() => decode_row(row).map(Some),
                _ => Ok(None),
            };
            let Some(meta) = engine.0.store.newest(*pg, &key, still_unneeded)? else { continue };
            self.assert_may_collect(&call, &key, meta.lifetime());
            page.removed = page.removed.plus(Amount { bytes: meta.size, objects: 1 });
            orphaned_parts.extend(meta.parts);
            changes.push(Change::Delete { key });
        }
        let cut = engine.0.store.newest(*pg, &cut_key, |row, _| decode_cut(row))?;
        let oldest = engine.0.bucket_states.borrow().history.snapshot_seeing(*bucket, SnapshotId::NONE, cut);
        if cut != SnapshotId::NONE && oldest.is_none() {
            changes.push(Change::Delete { key: cut_key.into() });
        }
        if !changes.is_empty() {
            engine.0.store.commit(*pg, changes)?.wait().await?;
        }
        orphaned_parts.iter().for_each(|parts| engine.retire_parts(*pg, *bucket, parts));
        Ok(page)
    }

    fn assert_may_collect(self, call: &CollectHistory, key: &[u8], lifetime: Lifetime) {
        assert!(keys::is_history(key), "a collection deletes only history rows");
        let rules = &self.engine.0.bucket_states.borrow().history;
        let is_seen = rules.snapshots(call.bucket).any(|id| lifetime.is_visible(0, AsOf::Snapshot(id)));
        assert!(!is_seen || matches!(call.scope, CollectionScope::Key(_)), "a snapshot loses an object");
    }

    fn retention_in(self, call: &CollectHistory, row: RowView<'_>) -> Result<Option<Retention>, EngineError> {
        match call.scope {
            CollectionScope::ExpiredBy(expired_ms) => self.retention(call.bucket, row, expired_ms),
            CollectionScope::Key(_) => Ok(None),
        }
    }

    /// Reads one page. Returns it without [`CollectedPage::removed`], and the keys of the rows to
    /// go.
    async fn find_unneeded(
        self,
        call: &CollectHistory,
    ) -> Result<(CollectedPage, Vec<Box<[u8]>>), EngineError> {
        let (mut page, mut unneeded) = (CollectedPage::default(), Vec::new());
        let (mut examined, mut parts, mut outcome) = (0, 0, Ok(()));
        for kind in KINDS {
            let prefix = match &call.scope {
                CollectionScope::ExpiredBy(_) => keys::start(call.bucket, kind, 0),
                CollectionScope::Key(key) => keys::rows_of(call.bucket, kind, key),
            };
            let from = prefix.as_slice().max(&*call.cursor);
            let scan = self.engine.0.store.scan_prefix(call.pg, &prefix, from, |key, row| {
                if examined == PAGE_ROWS || parts >= PAGE_PARTS {
                    page.cursor = Some(key.into());
                    return ControlFlow::Break(());
                }
                examined += 1;
                let head = codec::decode_head(row.meta).ok_or(EngineError::UnreadableRow);
                match head.and_then(|head| Ok((head, self.retention_in(call, row)?))) {
                    Ok((head, None)) => {
                        parts += usize::from(head.etag.part_count);
                        unneeded.push(key.into());
                    }
                    Ok((head, Some(retention))) => page.keep(head.size, retention),
                    Err(error) => outcome = Err(error),
                }
                ControlFlow::Continue(())
            });
            scan.await?;
            if page.cursor.is_some() {
                break;
            }
        }
        outcome.map(|()| (page, unneeded))
    }
}

impl CollectedPage {
    fn keep(&mut self, bytes: u64, retention: Retention) {
        self.kept = self.kept.plus(Amount { bytes, objects: 1 });
        if let Retention::Window(time_ms) = retention {
            self.oldest_in_window_ms = Some(self.oldest_in_window_ms.unwrap_or(u64::MAX).min(time_ms));
        }
    }
}
