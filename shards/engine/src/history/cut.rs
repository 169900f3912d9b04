//! A primary's part in taking a snapshot.
//!
//! The coordinator first *freezes* the bucket in all its PGs, so that none sequences a creation or
//! a removal. Each PG then sequences its cut row and thaws, provided that its freeze has lasted.
//! All PGs were thus frozen at one instant, and the records before the cuts are exactly those that
//! had been sequenced by then. No clock takes part, and no write in flight is waited for.

use std::{cell::RefCell, collections::BTreeMap};

use serde::{Deserialize, Serialize};
use stria_base::{BucketId, PgId, history::SnapshotId};
use stria_env::{Env, sync::Notify};
use stria_store::{Change, NewBody, PgState, RowView};

use crate::{
    codec::{decode_value, encode_value},
    error::EngineError,
    facets::History,
    keys::{self, RESERVED_BUCKET},
};

/// The time after which a freeze ends by itself, in nanoseconds.
pub const FREEZE_NS_MAX: u64 = 1_000_000_000;

/// Takes one step of a snapshot in some PGs. Returns the freezes that it has begun.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TakeCut {
    /// The bucket, or [`RESERVED_BUCKET`] for all buckets.
    pub bucket: BucketId,
    /// The PGs, all owned by the shard that runs the call.
    pub pgs: Vec<PgId>,
    /// The step.
    pub step: CutStep,
}

/// The steps of a snapshot, in their order.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum CutStep {
    /// Checks that the PGs serve, so that an unavailable one keeps no other frozen.
    Probe,
    /// Makes creations and removals wait, for at most [`FREEZE_NS_MAX`].
    Freeze,
    /// Commits and flushes the cut rows, and thaws. Fails with `ConcurrentUpdate` unless the
    /// freezes have lasted, if a PG has passed a later snapshot, or if this one has been deleted.
    Commit(SnapshotId, Vec<FreezeToken>),
}

/// Names one freeze of a PG. A repeated or delayed call begins another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FreezeToken {
    /// The PG.
    pub pg: PgId,
    bucket: BucketId,
    random: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FreezeState {
    /// Writes wait. The number is that of [`stria_store::Store::rollbacks`] at the start.
    Frozen(u64),
    /// Writes proceed, and follow a cut row that may not be visible yet.
    Committing,
}

/// The snapshots that are being taken on one shard.
#[derive(Default)]
pub(crate) struct Freezes {
    states: RefCell<BTreeMap<FreezeToken, FreezeState>>,
    thawed: Notify,
}

impl Freezes {
    /// Whether some freeze of `bucket` in `pg` is in a state that `is_wanted`.
    fn has(&self, pg: PgId, bucket: BucketId, is_wanted: impl Fn(FreezeState) -> bool) -> bool {
        let states = self.states.borrow();
        let has_of = |bucket| {
            let range = FreezeToken { pg, bucket, random: 0 }..=FreezeToken { pg, bucket, random: u64::MAX };
            states.range(range).any(|(_, state)| is_wanted(*state))
        };
        !states.is_empty() && (has_of(bucket) || has_of(RESERVED_BUCKET))
    }

    pub(super) fn is_cutting(&self, pg: PgId, bucket: BucketId) -> bool {
        self.has(pg, bucket, |_| true)
    }

    pub(super) fn is_frozen(&self, pg: PgId, bucket: BucketId) -> bool {
        self.has(pg, bucket, |state| state != FreezeState::Committing)
    }

    pub(super) async fn await_thaw(&self, pg: PgId, bucket: BucketId) {
        while self.is_frozen(pg, bucket) {
            self.thawed.notified().await;
        }
    }

    fn expire(&self, tokens: &[FreezeToken]) {
        let mut states = self.states.borrow_mut();
        for token in tokens {
            if states.get(token) != Some(&FreezeState::Committing) {
                states.remove(token);
            }
        }
        self.thawed.notify_all();
    }
}

/// Ends some freezes when it is dropped.
struct FreezeGuard<'a>(&'a Freezes, &'a [FreezeToken]);

impl Drop for FreezeGuard<'_> {
    fn drop(&mut self) {
        let mut states = self.0.states.borrow_mut();
        for token in self.1 {
            states.remove(token);
        }
        self.0.thawed.notify_all();
    }
}

/// Decodes a cut row. A PG without one has passed no snapshot that still exists.
pub(crate) fn decode_cut(row: Option<RowView<'_>>) -> Result<SnapshotId, EngineError> {
    row.map_or(Some(SnapshotId::NONE), |row| decode_value(row.meta)).ok_or(EngineError::UnreadableRow)
}

/// Returns the keys of the cut rows that apply to `bucket`.
pub(super) fn cut_keys(bucket: BucketId) -> [keys::CutKey; 2] {
    [keys::cut(bucket), keys::cut(RESERVED_BUCKET)]
}

impl<E: Env> History<'_, E> {
    /// Returns the newest snapshot of `bucket` that the log of `pg` has passed. The caller holds
    /// the rows of [`cut_keys`].
    ///
    /// The rows decide while the metadata lags. The metadata decides in a PG that the bucket has
    /// gained in a resharding, or that has lost its cut in a disaster.
    pub(super) fn cut(self, pg: PgId, bucket: BucketId) -> Result<SnapshotId, EngineError> {
        let mut cut = self.engine.0.bucket_states.borrow().history.newest_ready(bucket);
        for key in cut_keys(bucket) {
            cut = cut.max(self.engine.0.store.newest(pg, &key, |row, _| decode_cut(row))?);
        }
        Ok(self.note_cut(cut))
    }

    /// Returns the greatest cut that the writes and the history rows of this shard have shown. If
    /// the metadata has been replaced by an older copy, it may never get that id.
    #[must_use]
    pub fn greatest_cut(self) -> SnapshotId {
        self.engine.0.greatest_cut.get()
    }

    pub(super) fn note_cut(self, cut: SnapshotId) -> SnapshotId {
        self.engine.0.greatest_cut.set(self.greatest_cut().max(cut));
        cut
    }

    pub(crate) async fn take_cut(self, call: TakeCut) -> Result<Vec<FreezeToken>, EngineError> {
        // Boxed, so that the future of every other call does not grow.
        Box::pin(self.take_step(call)).await
    }

    async fn take_step(
        self,
        TakeCut { bucket, pgs, step }: TakeCut,
    ) -> Result<Vec<FreezeToken>, EngineError> {
        let mut held = Vec::new();
        for pg in &pgs {
            held.push(self.engine.0.store.resolve(*pg, &cut_keys(bucket)).await?);
        }
        match step {
            CutStep::Probe => Ok(Vec::new()),
            CutStep::Freeze => Ok(self.freeze(bucket, &pgs)),
            CutStep::Commit(id, tokens) => {
                assert!(tokens.iter().map(|it| it.pg).eq(pgs), "each PG has its freeze");
                self.commit_cuts(id, &tokens).await.map(|()| Vec::new())
            }
        }
    }

    fn freeze(self, bucket: BucketId, pgs: &[PgId]) -> Vec<FreezeToken> {
        let (engine, random) = (self.engine.clone(), self.engine.env().random());
        let tokens = Vec::from_iter(pgs.iter().map(|pg| FreezeToken { pg: *pg, bucket, random }));
        let frozen = |token: &FreezeToken| (*token, FreezeState::Frozen(engine.0.store.rollbacks(token.pg)));
        engine.0.freezes.states.borrow_mut().extend(tokens.iter().map(frozen));
        let expiring = tokens.clone();
        self.engine.env().spawn(async move {
            engine.env().sleep(FREEZE_NS_MAX).await;
            engine.0.freezes.expire(&expiring);
        });
        tokens
    }

    async fn commit_cuts(self, id: SnapshotId, tokens: &[FreezeToken]) -> Result<(), EngineError> {
        let (store, freezes) = (&self.engine.0.store, &self.engine.0.freezes);
        let _guard = FreezeGuard(freezes, tokens);
        let mut commits = Vec::new();
        // No wait may separate the check of a freeze from its record.
        for token @ FreezeToken { pg, bucket, .. } in tokens.iter().copied() {
            let state = freezes.states.borrow_mut().insert(token, FreezeState::Committing);
            let has_lasted = state == Some(FreezeState::Frozen(store.rollbacks(pg)));
            let is_deleted = self.engine.0.bucket_states.borrow().history.is_deleted(bucket, id);
            if !has_lasted || is_deleted || self.cut(pg, bucket)? >= id {
                return Err(EngineError::ConcurrentUpdate);
            }
            // A read-only PG needs no cut, and its objects must still reach a backup.
            if store.pg_state(pg) != PgState::NeedsRepair {
                let key = keys::cut(bucket).into();
                commits.push(
                    store.commit(
                        pg,
                        vec![Change::Put { key, meta: encode_value(&id), body: NewBody::None }],
                    )?,
                );
            }
        }
        freezes.thawed.notify_all();
        for commit in commits {
            commit.wait().await?;
        }
        // With a relaxed sync policy, a power cut could otherwise lose rows of the snapshot.
        Ok(store.flush_through(store.last_written_frame()).await?)
    }
}
