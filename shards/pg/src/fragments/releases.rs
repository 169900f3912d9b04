//! Tells holders that their fragments have left the layouts of this shard's PGs.
//!
//! All holders of a reaped layout would ask the primary, which would ask its replicas each time.
//! The primary therefore asks the replicas once, for all layouts that a PG has reaped in one tick,
//! and sends the result to the holders. Each holder gets one request for all PGs. These requests
//! are sent in the same turn, so those for one host share a write to its connection.
//!
//! Whatever is not confirmed in this way is sent as a hint, and the holder asks for itself.

use std::{cell::RefCell, collections::BTreeMap};

use futures_util::future::join;
use stria_base::{DataId, PgId};
use stria_engine::layout::{Fragment, Layout};
use stria_env::{Env, sync::join_all};
use stria_placement::DriveId;

use super::{check_fragments, group_by_holder};
use crate::{
    replication::InSyncTracker,
    rpc::{CheckFragments, DeleteFragments, FragmentOfBody, FragmentUse, ReleaseFragments, Rpc},
    shard::Shard,
    timeouts,
};

/// The most fragments in each list of [`PendingReleases`]. The holders' daily scan finds those
/// beyond it.
const FRAGMENTS_MAX: usize = 100_000;
/// The most fragments that are confirmed with one request to each replica.
const FRAGMENTS_PER_CHECK: usize = 1_024;

#[derive(Clone, Copy)]
struct ReapedFragment {
    pg: PgId,
    body: DataId,
    fragment: Fragment,
}

/// The fragments that have left their layouts, and whose holders do not know that yet.
#[derive(Default)]
pub(crate) struct PendingReleases {
    reaped: RefCell<Vec<ReapedFragment>>,
    hints: RefCell<Vec<Fragment>>,
}

impl PendingReleases {
    pub(super) fn add_hints(&self, fragments: impl IntoIterator<Item = Fragment>) {
        let mut hints = self.hints.borrow_mut();
        let room = FRAGMENTS_MAX.saturating_sub(hints.len());
        hints.extend(fragments.into_iter().take(room));
    }

    pub(super) fn add_reaped(&self, pg: PgId, body: DataId, layout: &Layout) {
        let mut reaped = self.reaped.borrow_mut();
        if reaped.len() < FRAGMENTS_MAX {
            reaped.extend(layout.fragments().map(|fragment| ReapedFragment { pg, body, fragment }));
        } else {
            self.add_hints(layout.fragments());
        }
    }

    /// Tells the holders. One that is down scans when it returns.
    pub(crate) async fn send<E: Env>(&self, shard: &Shard<E>, in_sync: &InSyncTracker<E>) {
        let mut by_pg: BTreeMap<PgId, Vec<ReapedFragment>> = BTreeMap::new();
        for reaped in self.reaped.take() {
            by_pg.entry(reaped.pg).or_default().push(reaped);
        }
        let batches = by_pg.values().flat_map(|of_pg| of_pg.chunks(FRAGMENTS_PER_CHECK));
        let unused = join_all(batches.map(|batch| self.confirm(shard, in_sync, batch))).await.concat();
        let deletions = self.send_to_holders(shard, unused, DeleteFragments);
        join(deletions, self.send_to_holders(shard, self.hints.take(), ReleaseFragments)).await;
    }

    /// Returns those of `batch`, all of one PG, that are certainly unused. The others become hints.
    async fn confirm<E: Env>(
        &self,
        shard: &Shard<E>,
        in_sync: &InSyncTracker<E>,
        batch: &[ReapedFragment],
    ) -> Vec<Fragment> {
        let fragments = batch.iter().map(|it| FragmentOfBody { id: it.fragment.id, body: it.body }).collect();
        let request = CheckFragments { pg: batch[0].pg, fragments, are_released: true };
        let uses = check_fragments(shard, in_sync, request).await.unwrap_or_default();
        let mut unused = Vec::new();
        for (nth, reaped) in batch.iter().enumerate() {
            match uses.get(nth) {
                Some(FragmentUse::Unused) => unused.push(reaped.fragment),
                _ => self.add_hints([reaped.fragment]),
            }
        }
        unused
    }

    /// Sends one request to each holder of `fragments`. Those that fail are repeated as hints.
    async fn send_to_holders<E: Env, R: Rpc>(
        &self,
        shard: &Shard<E>,
        fragments: Vec<Fragment>,
        request: fn(Vec<DataId>) -> R,
    ) {
        let reachable = fragments.into_iter().filter(|fragment| shard.is_reachable(DriveId(fragment.drive)));
        let requests = group_by_holder(shard, reachable).into_iter().map(async |(holder, ids)| {
            if shard.peers.call(holder, request(ids.clone()), timeouts::FAST_RPC).await.is_err() {
                self.add_hints(ids.into_iter().map(|id| Fragment { drive: holder.drive.0, id }));
            }
        });
        join_all(requests).await;
    }
}
