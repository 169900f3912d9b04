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
    /// The last request, if it exceeded the quota.
    refused: Cell<Option<Refusal>>,
}

#[derive(Clone, Copy)]
struct Refusal {
    needed: Amount,
    is_marker: bool,
    /// The total usage at that time.
    used: Amount,
}

impl Refusal {
    /// Whether a request that waited meanwhile exceeds the quota too.
    fn applies_to(&self, other: &QuotaShortage) -> bool {
        self.needed.bytes <= other.needed.bytes
            && self.needed.objects <= other.needed.objects
            && (self.is_marker || !other.is_marker)
    }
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
        let before = state.rounds.get();
        let QuotaShortage { needed, is_marker, .. } = request.shortage;
        let _permit = state.lock.take(1).await;
        if state.rounds.get() != before {
            // Another request redistributed the quota while this one waited for the lock. If that
            // request exceeded the quota and asked for no more than this one, this one exceeds it
            // too. Otherwise let the caller retry with its new share.
            return match state.refused.get() {
                Some(refusal) if refusal.applies_to(&request.shortage) => {
                    QuotaOutcome::Exceeded(refusal.used)
                }
                _ => QuotaOutcome::Redistributed,
            };
        }
        let outcome = round(request).await;
        if !matches!(outcome, QuotaOutcome::Unavailable) {
            state.rounds.set(before + 1);
        }
        state.refused.set(match outcome {
            QuotaOutcome::Exceeded(used) => Some(Refusal { needed, is_marker, used }),
            _ => None,
        });
        outcome
    }
}
