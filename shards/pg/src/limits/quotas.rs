//! Redistributes a quota among the shards when one of them has used up its allotment.
//!
//! Only the quota's coordinator does this, one redistribution at a time. The usage itself is
//! counted in `stria_engine::quota`.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use stria_base::{Amount, ShardId};
use stria_engine::quota::QuotaShortage;
use stria_env::sync::Semaphore;

/// A shard's request for a larger allotment of a quota.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct QuotaRequest {
    /// The quota, and the amount that the shard needs.
    pub shortage: QuotaShortage,
    /// The drive of the requesting shard; 0 on a standalone server.
    pub drive: stria_placement::DriveId,
    /// The requesting shard.
    pub shard: ShardId,
}

/// The outcome of a [`QuotaRequest`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum QuotaOutcome {
    /// The quota was redistributed among the shards. The requester should retry its write, which
    /// can fail again if another write uses the new share first.
    Redistributed,
    /// The write would exceed the quota. The value is the current usage.
    Exceeded(Amount),
    /// The quota cannot be redistributed now: the shards have different values for its limit, or
    /// one of them has stopped.
    Unavailable,
}

/// Serializes the redistributions of each quota.
#[derive(Default)]
pub struct QuotaDistributor(RefCell<BTreeMap<Arc<str>, Rc<QuotaState>>>);

struct QuotaState {
    lock: Rc<Semaphore>,
    /// Number of completed redistributions.
    rounds: Cell<u64>,
    /// Set if the last request exceeded the quota: the requested amount and the total usage.
    refused: Cell<Option<(Amount, Amount)>>,
}

impl QuotaDistributor {
    /// Redistributes a quota so that the requesting shard gets the amount that it needs.
    pub async fn redistribute(
        &self,
        request: QuotaRequest,
        round: impl AsyncFnOnce(QuotaRequest) -> QuotaOutcome,
    ) -> QuotaOutcome {
        let new = || {
            Rc::new(QuotaState { lock: Semaphore::new(1), rounds: Cell::new(0), refused: Cell::new(None) })
        };
        let state = self.0.borrow_mut().entry(request.shortage.quota.clone()).or_insert_with(new).clone();
        let (before, needed) = (state.rounds.get(), request.shortage.needed);
        let _permit = state.lock.take(1).await;
        if state.rounds.get() != before {
            // Another request redistributed the quota while this one waited for the lock. If that
            // request exceeded the quota and asked for no more than this one, this one exceeds it
            // too. Otherwise let the caller retry with its new share.
            return match state.refused.get() {
                Some((other, used)) if other.bytes <= needed.bytes && other.objects <= needed.objects => {
                    QuotaOutcome::Exceeded(used)
                }
                _ => QuotaOutcome::Redistributed,
            };
        }
        let outcome = round(request).await;
        if !matches!(outcome, QuotaOutcome::Unavailable) {
            state.rounds.set(before + 1);
        }
        state.refused.set(match outcome {
            QuotaOutcome::Exceeded(used) => Some((needed, used)),
            _ => None,
        });
        outcome
    }
}
