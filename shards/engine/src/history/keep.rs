//! Moves replaced rows to history, in the record that replaces them.
//!
//! An inline body must be read before it can move, but a write may not wait between its checks and
//! its record. A write therefore makes a [`HistoryPlan`] as its last wait, and the plan is applied
//! when the record is built.

use std::rc::Weak;

use stria_base::{BucketId, BucketState, PgId, history::SnapshotId};
use stria_env::Env;
use stria_store::{BodyRef, Change, NewBody, Resolved, SpaceLevel, StoreError};

use super::{Lifetime, PeerReplicas, Removal, cut::cut_keys};
use crate::{
    calls::ObjectLocator, codec, error::EngineError, facets::History, keys, object::ObjectMeta,
    rewrite::RowLocator, sequenced::SequencedRow,
};

/// An inline body that only one drive has is lost once this many reads of it have failed.
const READS_MAX: u32 = 3;
/// The pause between those reads, in nanoseconds.
const READ_PAUSE_NS: u64 = 100_000_000;

/// The part that history has in one write. It is valid until the next wait.
pub(crate) struct HistoryPlan {
    cut: SnapshotId,
    kept: Vec<KeptRow>,
}

/// A row that a window or a snapshot needs.
struct KeptRow {
    key: Box<[u8]>,
    row: SequencedRow,
    /// `None` if the body is lost.
    body: Option<NewBody>,
    /// A snapshot that may see the row. Otherwise only the window needs it.
    seen_by: Option<SnapshotId>,
}

/// A row that a write is about to replace or remove, as it was read.
struct ReplacedRow<'k> {
    key: &'k [u8],
    row: Option<SequencedRow>,
    /// The result of [`History::body_for_history`], if the row was needed.
    body: Option<Option<NewBody>>,
}

impl<E: Env> History<'_, E> {
    /// Lets the history of this shard use the other replicas of its PGs.
    ///
    /// # Panics
    /// If it is called twice.
    pub fn set_peer_replicas(self, replicas: Weak<dyn PeerReplicas>) {
        assert!(self.engine.0.peer_replicas.set(replicas).is_ok(), "a shard joins one cluster");
    }

    /// Whether the creations and removals in `bucket` need a [`HistoryPlan`].
    #[inline]
    pub(crate) fn needs_plan(self, pg: PgId, bucket: BucketId) -> bool {
        let (inner, states) = (&self.engine.0, self.engine.0.bucket_states.borrow());
        let is_covered = states.history.covers(bucket)
            || inner.freezes.is_cutting(pg, bucket)
            || cut_keys(bucket).iter().any(|key| inner.store.may_have_rows(pg, key));
        is_covered && states.ledger(bucket).is_none() && states.of(bucket) != BucketState::Gone
    }

    /// Prepares a write that creates or removes objects, and may replace the rows `replaced`. It
    /// waits while the bucket is frozen. No wait may follow before the record is sequenced.
    pub(crate) async fn plan_write(
        self,
        pg: PgId,
        bucket: BucketId,
        replaced: &[impl AsRef<[u8]>],
    ) -> Result<Option<Box<HistoryPlan>>, EngineError> {
        if !self.needs_plan(pg, bucket) {
            return Ok(None);
        }
        // Boxed, so that the future of every write does not grow.
        Box::pin(self.read_plan(pg, bucket, replaced.iter().map(AsRef::as_ref).collect())).await.map(Some)
    }

    async fn read_plan(
        self,
        pg: PgId,
        bucket: BucketId,
        replaced: Vec<&[u8]>,
    ) -> Result<Box<HistoryPlan>, EngineError> {
        let (engine, freezes) = (self.engine, &self.engine.0.freezes);
        let _cuts_held = engine.0.store.resolve(pg, &cut_keys(bucket)).await?;
        let _rows_held = engine.0.store.resolve(pg, &replaced).await?;
        loop {
            freezes.await_thaw(pg, bucket).await;
            let mut rows = Vec::new();
            for key in replaced.iter().copied() {
                let (row, mut body) = (engine.sequenced_row(pg, key).await?, None);
                if let Some(row) = &row
                    && self.need_for(key, row, self.cut(pg, bucket)?).is_some()
                {
                    body = Some(self.body_for_history(pg, key, row).await?);
                }
                rows.push(ReplacedRow { key, row, body });
            }
            let is_current = rows.iter().all(|it| engine.is_newest(pg, it.key, it.row.as_ref()));
            if is_current
                && !freezes.is_frozen(pg, bucket)
                && let Some(plan) = self.plan_of(rows, self.cut(pg, bucket)?)
            {
                return Ok(Box::new(plan));
            }
        }
    }

    /// Returns `None` if a row has become needed since it was read.
    fn plan_of(self, rows: Vec<ReplacedRow<'_>>, cut: SnapshotId) -> Option<HistoryPlan> {
        let mut kept = Vec::new();
        for ReplacedRow { key, row, body } in rows {
            if let Some(row) = row
                && let Some(seen_by) = self.need_for(key, &row, cut)
            {
                kept.push(KeptRow { key: key.into(), row, body: body?, seen_by });
            }
        }
        Some(HistoryPlan { cut, kept })
    }

    /// Returns `None` unless the row must be kept if it is removed under `cut`. The inner value is
    /// that of [`KeptRow::seen_by`].
    fn need_for(self, key: &[u8], row: &SequencedRow, cut: SnapshotId) -> Option<Option<SnapshotId>> {
        let bucket = keys::bucket_of(key)?;
        let is_repetition = row.meta.version.is_some() && keys::object_key(bucket, key).is_some();
        let rules = &self.engine.0.bucket_states.borrow().history;
        let seen_by = rules.snapshot_seeing(bucket, row.meta.lifetime().born, cut);
        (!is_repetition && (seen_by.is_some() || rules.window(bucket).is_some())).then_some(seen_by)
    }

    /// Returns `None` if an inline body is corrupt or unreadable on all replicas. Its object could
    /// otherwise never be deleted.
    async fn body_for_history(
        self,
        pg: PgId,
        key: &[u8],
        row: &SequencedRow,
    ) -> Result<Option<NewBody>, EngineError> {
        let read = self.engine.body_for_rewrite(row).await;
        let (BodyRef::Inline(inline), Err(EngineError::Store(error))) = (&row.body, &read) else {
            return read.map(Some);
        };
        if !matches!(error, StoreError::Corrupt { .. } | StoreError::Io { .. }) {
            return read.map(Some);
        }
        let bytes = match self.engine.0.peer_replicas.get() {
            Some(replicas) => {
                let replicas = replicas.upgrade().ok_or(EngineError::Unreachable)?;
                replicas.fetch_inline_body(pg, key, inline.id).await?
            }
            None => None,
        };
        if let Some(bytes) = bytes {
            return Ok(Some(NewBody::Inline { id: inline.id, bytes }));
        }
        if matches!(error, StoreError::Io { .. }) {
            for _ in 1..READS_MAX {
                self.engine.env().sleep(READ_PAUSE_NS).await;
                match self.engine.body_for_rewrite(row).await {
                    Err(EngineError::Store(StoreError::Corrupt { .. } | StoreError::Io { .. })) => {}
                    read => return read.map(Some),
                }
            }
        }
        tracing::error!(pg = pg.0, %error, "failed to read an object that history needs; marking it as lost");
        Ok(None)
    }

    /// Gives the rows of the new object or version `created` their lifetime. Its metadata may have
    /// been copied from a row with another one.
    pub(crate) fn stamp_created(
        self,
        plan: Option<&HistoryPlan>,
        locator: &ObjectLocator,
        created: &ObjectMeta,
        changes: &mut [Change],
    ) {
        // Without a snapshot up to the cut, all that will ever exist see the row.
        let precedes_snapshot = |cut: &SnapshotId| {
            let rules = &self.engine.0.bucket_states.borrow().history;
            rules.snapshot_seeing(locator.bucket, SnapshotId::NONE, *cut).is_some()
        };
        let born = plan.map(|plan| plan.cut).filter(precedes_snapshot);
        if born.is_none() && created.lifetime.is_none() {
            return;
        }
        let rows = locator.live_rows(created);
        for change in changes {
            if let Change::Put { key, meta, .. } = change
                && rows.contains(key)
            {
                let lifetime = born.map(|born| Box::new(Lifetime { born, removal: None }));
                let decoded = codec::decode(meta).expect("it has just been encoded");
                *meta = codec::encode(&ObjectMeta { lifetime, ..decoded });
            }
        }
    }

    /// Adds the history row of `replaced` to `changes`, if it is needed. Hold the result until they
    /// are sequenced.
    pub(crate) fn keep_replaced(
        self,
        plan: &HistoryPlan,
        locator: &ObjectLocator,
        replaced: &ObjectMeta,
        changes: &mut Vec<Change>,
    ) -> Result<Option<Resolved<E>>, EngineError> {
        let (store, old_key) = (&self.engine.0.store, RowLocator::of_version(locator, replaced).row);
        let Some(KeptRow { row, body, seen_by, .. }) = plan.kept.iter().find(|it| it.key == old_key) else {
            return Ok(None);
        };
        assert!(self.engine.is_newest(locator.pg, &old_key, Some(row)), "a plan outlives a wait");
        let needed =
            if matches!(body, Some(NewBody::Inline { .. })) { SpaceLevel::All } else { SpaceLevel::Rows };
        let hlc = store.next_hlc();
        let time_ms = self.engine.modified_ms(hlc);
        if self.lacks_space(locator.pg, needed) {
            // A window that evicts is purged ahead of time, so that it never hides a gap.
            let window = self.engine.0.bucket_states.borrow().history.window(locator.bucket);
            return match seen_by.is_none() && window.is_some_and(|it| time_ms <= it.purged_ms) {
                true => Ok(None),
                false => Err(EngineError::NoSpaceForHistory { snapshot: *seen_by }),
            };
        }
        let removal = Removal {
            died: if seen_by.is_some() { plan.cut } else { SnapshotId::NONE },
            hlc,
            time_ms,
            is_lost: body.is_none(),
        };
        let lifetime = Lifetime { removal: Some(removal), ..row.meta.lifetime() };
        let meta = ObjectMeta { lifetime: Some(Box::new(lifetime)), ..row.meta.clone() };
        let key = RowLocator::of_version(locator, &meta).row;
        let held = store.resolve_new(locator.pg, &[&key]);
        changes.push(Change::Put {
            key,
            meta: codec::encode(&meta),
            body: body.clone().unwrap_or(NewBody::None),
        });
        Ok(Some(held))
    }

    /// A deletion is admitted on full drives, because it adds no rows. With history, it does.
    fn lacks_space(self, pg: PgId, needed: SpaceLevel) -> bool {
        let replicas = self.engine.0.peer_replicas.get().and_then(Weak::upgrade);
        self.engine.0.store.space_level() < needed || replicas.is_some_and(|it| it.lack_space(pg, needed))
    }
}
