//! The log of concurrent writes, and the expiry of its rows and of tombstones.

use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use stria_base::{BucketId, PgId, hash::hash64};
use stria_env::Env;
use stria_store::{Change, NewBody, RowView};

use super::Tombstone;
use crate::{
    calls::ObjectLocator,
    codec::{decode_value, encode_value},
    error::EngineError,
    facets::Replication,
    keys::{self, RowKind},
    object::{ObjectMeta, VersionId},
    outbox::PAGE_JOBS,
};

/// Two versions of a key whose writers did not see each other's version. Both are kept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conflict {
    /// The object key.
    pub key: Bytes,
    /// The version with the higher id.
    pub winner: VersionId,
    /// The version with the lower id.
    pub loser: VersionId,
}

/// Returns the newest conflicts of a bucket in some PGs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ListConflicts {
    /// The bucket.
    pub bucket: BucketId,
    /// The PGs, all owned by the shard that runs the call.
    pub pgs: Vec<PgId>,
    /// The largest number of conflicts to return.
    pub limit: usize,
}

/// Removes the old rows among the next page of a bucket's conflicts and tombstones. Returns the
/// cursor of the following page, if there is one.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ExpireSiteRows {
    /// The bucket.
    pub bucket: BucketId,
    /// The PG.
    pub pg: PgId,
    /// The cursor from the previous page; empty for the first.
    pub cursor: Box<[u8]>,
    /// Conflicts from before this time are removed, in milliseconds since 1970.
    pub conflicts_before_ms: u64,
    /// Tombstones from before this time are removed.
    pub tombstones_before_ms: u64,
}

/// Whether the writer of `higher` did not see the version `lower`.
fn is_concurrent(higher: &ObjectMeta, lower: VersionId) -> bool {
    let is_other_site = higher.version.is_some_and(|version| version.id.site() != lower.site());
    is_other_site && higher.replication.as_ref().is_some_and(|it| it.parent < Some(lower))
}

impl<E: Env> Replication<'_, E> {
    /// Returns the oldest version that is newer than `floor`. Rows can only be scanned towards
    /// older versions, so this bisects the range of ids.
    async fn version_above(
        self,
        locator: &ObjectLocator,
        mut floor: VersionId,
    ) -> Result<Option<VersionId>, EngineError> {
        let mut oldest = None;
        while let Some(next) = self.engine.version_below(locator, oldest).await?.filter(|id| *id > floor) {
            let middle = VersionId(floor.0.midpoint(next.0));
            oldest = self.engine.version_below(locator, Some(VersionId(middle.0 + 1))).await?;
            if oldest <= Some(floor) {
                oldest = Some(next);
                floor = middle;
            }
        }
        Ok(oldest)
    }

    /// The rows that record the conflicts of an arriving version with its two neighbours.
    pub(super) async fn conflict_rows(
        self,
        locator: &ObjectLocator,
        id: VersionId,
        meta: &ObjectMeta,
    ) -> Result<Vec<Change>, EngineError> {
        if !self.engine.0.outbox.is_replicated(locator.bucket) {
            return Ok(Vec::new());
        }
        let lower = self.engine.version_below(locator, Some(id)).await?;
        let higher = self.version_above(locator, id).await?;
        let mut pairs: Vec<_> =
            lower.filter(|lower| is_concurrent(meta, *lower)).map(|it| (id, it)).into_iter().collect();
        if let Some(higher) = higher
            && self.engine.version_meta(locator, higher).await?.is_some_and(|meta| is_concurrent(&meta, id))
        {
            pairs.push((higher, id));
        }
        let row = |(winner, loser): (VersionId, VersionId)| {
            let mut key = keys::start(locator.bucket, RowKind::Conflict, 40);
            // The winner's id is inverted, so that the newest conflicts come first.
            key.extend([(!winner.0).to_be_bytes(), loser.0.to_be_bytes()].as_flattened());
            key.extend(hash64(0, &locator.key).to_be_bytes());
            let meta = encode_value(&Conflict { key: locator.key.clone(), winner, loser });
            Change::Put { key: key.into(), meta, body: NewBody::None }
        };
        Ok(pairs.into_iter().map(row).collect())
    }

    pub(crate) async fn list_conflicts(self, call: ListConflicts) -> Result<Vec<Conflict>, EngineError> {
        let (prefix, mut all) = (keys::start(call.bucket, RowKind::Conflict, 0), Vec::<Conflict>::new());
        for pg in call.pgs {
            let end = all.len() + call.limit;
            let scan = self.engine.0.store.scan_rows(pg, Bound::Included(&prefix), |key, row| {
                if all.len() == end || !key.starts_with(&prefix) {
                    return ControlFlow::Break(());
                }
                all.extend(decode_value(row.meta));
                ControlFlow::Continue(())
            });
            scan.await?;
            all.sort_by_key(|conflict| std::cmp::Reverse(conflict.winner));
            all.truncate(call.limit);
        }
        Ok(all)
    }

    pub(crate) async fn expire_site_rows(
        self,
        call: ExpireSiteRows,
    ) -> Result<Option<Box<[u8]>>, EngineError> {
        let is_expired = |key: &[u8], row: RowView<'_>| match keys::bucket_and_kind(key) {
            Some((_, RowKind::Conflict)) => decode_value::<Conflict>(row.meta)
                .is_some_and(|conflict| conflict.winner.hlc().wall_ms() < call.conflicts_before_ms),
            Some((_, RowKind::Tombstone)) => decode_value::<Tombstone>(row.meta)
                .is_some_and(|tombstone| tombstone.stamp.hlc().wall_ms() < call.tombstones_before_ms),
            _ => false,
        };
        let from = call.cursor.clone().max(keys::start(call.bucket, RowKind::Conflict, 0).into());
        let (mut expired, mut examined, mut last) = (Vec::<Box<[u8]>>::new(), 0, None);
        let scan = self.engine.0.store.scan_rows(call.pg, Bound::Excluded(&from), |key, row| {
            let is_in_range = |(bucket, kind)| bucket == call.bucket && kind <= RowKind::Tombstone;
            if examined == PAGE_JOBS || !keys::bucket_and_kind(key).is_some_and(is_in_range) {
                return ControlFlow::Break(());
            }
            (examined, last) = (examined + 1, Some(key.into()));
            expired.extend(is_expired(key, row).then(|| key.into()));
            ControlFlow::Continue(())
        });
        scan.await?;
        let _held = self.engine.0.store.resolve(call.pg, &expired).await?;
        // A newer tombstone may have replaced one of the rows meanwhile.
        expired.retain(|key| {
            self.engine.0.store.newest(call.pg, key, |row, _| row.is_some_and(|row| is_expired(key, row)))
        });
        if !expired.is_empty() {
            let changes = expired.into_iter().map(|key| Change::Delete { key }).collect();
            self.engine.0.store.commit(call.pg, changes)?.wait().await?;
        }
        Ok(last.filter(|_| examined == PAGE_JOBS))
    }
}
