//! Room for writes in buckets with quotas, on the core that owns their rows.
//!
//! Invariant: room is promised before a body is taken, and held until the row of the write is counted or the write has failed,
//! whichever core the request came to. Between the last look at a key and its change the room for an object is certain. Runs on
//! the owner core.

use serde::{Deserialize, Serialize};
use std::{cell::RefMut, sync::Arc};

use stria_base::{Amount, BucketId, Quotas};
use stria_env::Env;

use crate::{
    calls::{CallOutput, ObjectLocator},
    engine::{BucketUsage, Engine},
    error::EngineError,
    keys,
    quota_account::QuotaAccount,
};

/// Names the room that a write was promised. Unique on its core, and never used again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReservationId(pub u64);

/// Promises a write room under the quotas of its bucket, or more room to a write that has some.
#[derive(Clone, Debug)]
pub struct ReserveQuota {
    /// The object key, with its bucket and PG.
    pub locator: ObjectLocator,
    /// What the write will add. Room for an object is needed only while the key has none.
    pub amount: Amount,
    /// The room that is to grow; `None` for a write that has none yet.
    pub reservation: Option<ReservationId>,
}

/// The answer to [`ReserveQuota`].
#[derive(Debug)]
pub enum ReserveOutcome {
    /// The bucket has no quota.
    Unlimited,
    /// The write has room: its call names it, or else [`ReleaseQuota`] gives it back.
    Reserved(ReservationId),
    /// This core's part of a quota is used up.
    Exhausted(QuotaShortage),
}

/// A quota of which a core needs more than it has.
#[derive(Clone, Debug)]
pub struct QuotaShortage {
    /// ARN of what has the quota.
    pub quota: Arc<str>,
    /// The limit of the quota, as the core knows it.
    pub limit: Amount,
    /// What the write needs.
    pub needed: Amount,
}

/// Gives the room of a write back that will not come. Nobody waits for the answer.
#[derive(Clone, Debug)]
pub struct ReleaseQuota {
    /// The room to give back.
    pub reservation: ReservationId,
}

/// Keeps the called core from taking more of a quota until [`SetAllotment`]. Answers how much is taken there, or `None` when the core
/// knows another limit.
#[derive(Clone, Debug)]
pub struct FreezeAllotment {
    /// ARN of what has the quota.
    pub quota: Arc<str>,
    /// The limit of the quota.
    pub limit: Amount,
}

/// Sets how much of a quota the called core may take.
#[derive(Clone, Debug)]
pub struct SetAllotment {
    /// ARN of what has the quota.
    pub quota: Arc<str>,
    /// The limit of which the ceiling is a part: a core that knows another one does not take it.
    pub limit: Amount,
    /// What the core may take, with what it has.
    pub allotment: Amount,
}

/// Asks what each bucket has on the called core.
#[derive(Clone, Debug)]
pub struct GetBucketUsage;

impl CallOutput for Option<Amount> {}

impl CallOutput for Vec<BucketUsage> {}

/// A write that was sequenced or is about to be, with its room if its bucket has quotas. Dropping it gives the room back, so it
/// is dropped once the row is counted or the write has failed.
pub(crate) struct ReservationGuard<'a, E: Env> {
    engine: &'a Engine<E>,
    reservation: Option<ReservationId>,
}

impl<E: Env> ReservationGuard<'_, E> {
    /// To be called just before the write is sequenced. `is_new` says whether it adds an object.
    ///
    /// # Errors
    /// `ConcurrentUpdate` when the key had an object as the write was promised room, has none now, and there is no room for one.
    pub fn claim(&self, is_new: bool) -> Result<(), EngineError> {
        match self.reservation {
            Some(reservation) if is_new && !self.engine.quota_account().claim_object(reservation) => {
                Err(EngineError::ConcurrentUpdate)
            }
            _ => Ok(()),
        }
    }
}

impl<E: Env> Drop for ReservationGuard<'_, E> {
    fn drop(&mut self) {
        if let Some(reservation) = self.reservation {
            self.engine.0.quota_account.borrow_mut().end(reservation);
        }
    }
}

impl<E: Env> Engine<E> {
    /// Takes the quotas of a new snapshot of the buckets and accounts.
    pub fn set_quotas(&self, quotas: &Arc<Quotas>) {
        let mut quota_account = self.0.quota_account.borrow_mut();
        quota_account.set_quotas(quotas);
        if !quota_account.has_any() {
            self.0.store.track_usage_changes(false);
        }
    }

    /// Whether writes to the bucket need room.
    #[must_use]
    pub fn has_quota(&self, bucket: BucketId) -> bool {
        self.0.quota_account.borrow().has_quota(bucket)
    }

    /// The ledger with the rows as they are now.
    fn quota_account(&self) -> RefMut<'_, QuotaAccount> {
        let (mut quota_account, store) = (self.0.quota_account.borrow_mut(), &self.0.store);
        if quota_account.is_stale {
            store.track_usage_changes(quota_account.has_any());
            quota_account.recount(store.usage_by_key_prefix());
        }
        for (group, sum) in store.take_usage_changes() {
            quota_account.count(group, sum);
        }
        quota_account
    }

    /// Begins a write with the room that it was promised, if any.
    pub(crate) fn begin_reserved_write(&self, reservation: Option<ReservationId>) -> ReservationGuard<'_, E> {
        if let Some(reservation) = reservation {
            self.0.quota_account.borrow_mut().begin(reservation);
        }
        ReservationGuard { engine: self, reservation }
    }

    pub(crate) async fn reserve(&self, call: ReserveQuota) -> Result<ReserveOutcome, EngineError> {
        let ReserveQuota { locator, mut amount, reservation } = call;
        let counts = amount.objects > 0 && self.0.quota_account.borrow().limits_objects(locator.bucket);
        if counts {
            let row_key = keys::object(locator.bucket, &locator.key);
            let _held = self.0.store.resolve(locator.pg, &[&row_key]).await?;
            if self.0.store.newest(locator.pg, &row_key, |row, _| row.is_some()) {
                amount.objects = 0;
            }
        }
        let mut quota_account = self.quota_account();
        Ok(match reservation {
            None => quota_account.reserve(locator.bucket, amount),
            Some(reservation) => quota_account.extend_reservation(reservation, amount),
        })
    }

    pub(crate) async fn release_quota(&self, call: ReleaseQuota) {
        self.0.quota_account.borrow_mut().release_quota(call.reservation);
    }

    pub(crate) async fn freeze_allotment(&self, call: FreezeAllotment) -> Option<Amount> {
        self.quota_account().freeze_allotment(&call.quota, call.limit)
    }

    pub(crate) async fn set_allotment(&self, call: SetAllotment) {
        self.quota_account().set_allotment(&call.quota, call.limit, call.allotment);
    }

    pub(crate) async fn get_bucket_usage(&self, _: GetBucketUsage) -> Vec<BucketUsage> {
        self.bucket_use()
    }
}
