//! Room for writes in buckets with quotas.
//!
//! Invariant: a write has its room before its body is taken, on the core that will have its row. `stria_engine::quota` counts, and
//! `stria_pg::limits` divides. Runs on the accepting core.

use std::rc::Rc;

use stria_base::Amount;
use stria_engine::{
    BucketUsage,
    calls::ObjectLocator,
    quota::{GetBucketUsage, QuotaShortage, ReleaseQuota, ReservationId, ReserveOutcome, ReserveQuota},
};
use stria_env::{Env, sync::join_all};
use stria_pg::limits::{LimitRequest, LimitResponse, QuotaOutcome, QuotaRequest};
use stria_s3::{ErrorCode, S3Error};

use crate::{
    conn::failure::Failure,
    context::CoreState,
    host::{env::Router, phases::Phase},
};

/// Pause before a quota that seems full is looked at again, nanoseconds: parts of a deleted object are gone a moment after it.
const SECOND_LOOK_NS: u64 = 50_000_000;
/// Pause while the cores take new quotas one after the other, nanoseconds.
const NEWS_NS: u64 = 1_000_000;
/// Longest wait for room that others take again and again, nanoseconds.
const WAIT_NS_MAX: u64 = 10_000_000_000;

/// Room that a write was promised. Dropping it gives the room back, unless the write is done.
pub struct Room {
    state: Rc<CoreState>,
    locator: ObjectLocator,
    id: ReservationId,
    is_spent: bool,
}

impl Room {
    /// Gets room for a write that adds `amount`; `None` in a bucket without quotas.
    ///
    /// # Errors
    /// `QuotaExceeded`; `SlowDown` when other writes are always faster; errors of the engine.
    pub async fn get(
        state: &Rc<CoreState>,
        locator: &ObjectLocator,
        amount: Amount,
    ) -> Result<Option<Self>, Failure> {
        if !state.router.engine().has_quota(locator.bucket) {
            return Ok(None);
        }
        // The rest is boxed, so that writes without quotas do not carry its state.
        let id = Box::pin(promised(state, locator, amount, None)).await?;
        Ok(id.map(|id| Self { state: state.clone(), locator: locator.clone(), id, is_spent: false }))
    }

    /// Gets room for `bytes` more.
    ///
    /// # Errors
    /// As [`Room::get`].
    pub async fn grow(&self, bytes: u64) -> Result<(), Failure> {
        let more = Amount { bytes, objects: 0 };
        Box::pin(promised(&self.state, &self.locator, more, Some(self.id))).await.map(drop)
    }

    /// The id by which the call of the write names its room.
    pub fn id(&self) -> ReservationId {
        self.id
    }

    /// Forgets the room of a write that succeeded: its call gave the room back.
    pub fn spent(room: Option<Self>) {
        if let Some(mut room) = room {
            room.is_spent = true;
        }
    }
}

impl Drop for Room {
    fn drop(&mut self) {
        if self.is_spent {
            return;
        }
        let (router, pg, room) = (self.state.router.clone(), self.locator.pg, self.id);
        let owner = router.owner(pg);
        // A core that has ended holds no room.
        self.state.env.spawn(async move {
            let _ = router.run_on(owner, ReleaseQuota { reservation: room }).await;
        });
    }
}

async fn promised(
    state: &CoreState,
    locator: &ObjectLocator,
    amount: Amount,
    room: Option<ReservationId>,
) -> Result<Option<ReservationId>, Failure> {
    let (router, core) = (&state.router, state.router.owner(locator.pg));
    let give_up_ns = state.env.mono_ns() + WAIT_NS_MAX;
    let mut seems_full = false;
    while state.env.mono_ns() < give_up_ns {
        let shortage = match router
            .call_core(core, ReserveQuota { locator: locator.clone(), amount, reservation: room })
            .await?
        {
            ReserveOutcome::Unlimited => return Ok(None),
            ReserveOutcome::Reserved(id) => return Ok(Some(id)),
            ReserveOutcome::Exhausted(shortage) => shortage,
        };
        let _storage = state.env.stopwatch().during(Phase::Storage);
        let shortfall = QuotaRequest { shortage: shortage.clone(), core };
        match router.request_limit(LimitRequest::Quota(shortfall)).await? {
            LimitResponse::Quota(QuotaOutcome::Redistributed) => {}
            LimitResponse::Quota(QuotaOutcome::Exceeded(taken)) if seems_full => {
                return Err(exceeded(&shortage, taken).into());
            }
            LimitResponse::Quota(QuotaOutcome::Exceeded(_)) => {
                seems_full = true;
                state.env.sleep(SECOND_LOOK_NS).await;
            }
            LimitResponse::Quota(QuotaOutcome::Unavailable) => state.env.sleep(NEWS_NS).await,
            LimitResponse::Rate(_) => unreachable!("the answer is of the question's kind"),
        }
    }
    Err(ErrorCode::SlowDown.into())
}

fn exceeded(shortage: &QuotaShortage, taken: Amount) -> S3Error {
    let QuotaShortage { quota, limit, needed: want } = shortage;
    let are_bytes = want.bytes > limit.bytes.saturating_sub(taken.bytes);
    let (limit, taken, what) = match are_bytes {
        true => (limit.bytes, taken.bytes, "bytes"),
        false => (limit.objects, taken.objects, "objects"),
    };
    let text = format!("The quota of {quota} is {limit} {what}, of which {taken} are taken.");
    S3Error::new(ErrorCode::QuotaExceeded, text)
}

/// What each bucket has on every core.
pub async fn ask_use(router: &Router) -> Vec<BucketUsage> {
    let used = join_all(router.cores().map(|core| router.run_on(core, GetBucketUsage))).await;
    used.into_iter().flatten().flatten().collect()
}
