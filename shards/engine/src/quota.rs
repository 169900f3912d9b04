//! Quota reservations for writes, made on the shard that owns the written row.
//!
//! Invariant: quota is reserved before a body is received, whichever core accepted the request. The
//! reservation is held until the row is counted or the write has failed. The object count is
//! secured between the last check of the key and its change. Runs on the owner shard.

use serde::{Deserialize, Serialize};
use std::{cell::RefMut, sync::Arc};

use stria_base::{Amount, BucketId, BucketStates, Quotas, Versioning};
use stria_env::Env;

use crate::{
    calls::{CallOutput, ObjectLocator},
    engine::Engine,
    error::EngineError,
    keys,
    object::ObjectMeta,
    quota_account::QuotaAccount,
    usage::BucketUsage,
};

/// Identifies a quota reservation. It is unique on its shard and never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReservationId(pub u64);

/// Reserves quota for a write, or extends an existing reservation.
#[derive(Clone, Debug)]
pub struct ReserveQuota {
    /// The object key, with its bucket and PG.
    pub locator: ObjectLocator,
    /// The amount that the write will add.
    pub amount: Amount,
    /// Whether the write replaces the key's object. It then needs an object of the quota only if it
    /// [adds one](adds_object).
    pub is_put: bool,
    /// Whether a new reservation is for a delete marker, which may exceed the limit of objects.
    pub is_marker: bool,
    /// The reservation to extend, or `None` for a new one.
    pub reservation: Option<ReservationId>,
}

/// Whether a put over `current` may raise the number of objects that quotas count in `bucket`. It
/// does unless it destroys an object, which no version, window or snapshot then keeps.
#[must_use]
pub fn adds_object(states: &BucketStates, bucket: BucketId, current: Option<&ObjectMeta>) -> bool {
    let is_replaced = |meta: &ObjectMeta| match states.versioning(bucket) {
        Versioning::Off => true,
        Versioning::Suspended => meta.version.is_none_or(|version| version.is_null),
        Versioning::Enabled => false,
    };
    !current.is_some_and(is_replaced) || states.history.covers(bucket) || states.ledger(bucket).is_some()
}

/// The result of [`ReserveQuota`].
#[derive(Debug)]
pub enum ReserveOutcome {
    /// The bucket has no quota.
    Unlimited,
    /// The quota is reserved. Pass the id to the write, or release it with [`ReleaseQuota`].
    Reserved(ReservationId),
    /// This shard's allotment of a quota is exhausted.
    Exhausted(QuotaShortage),
}

/// Describes a quota for which a shard needs a larger allotment.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct QuotaShortage {
    /// The ARN of the bucket, user or account that has the quota.
    pub quota: Arc<str>,
    /// The limit of the quota as known to the shard.
    pub limit: Amount,
    /// The amount that the write needs.
    pub needed: Amount,
    /// Whether the write adds a delete marker.
    pub is_marker: bool,
}

/// The most that one shard may use or reserve of a quota.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct QuotaShare {
    /// The bound for all writes but delete markers.
    pub amount: Amount,
    /// The higher number of objects up to which delete markers are admitted.
    pub objects_with_markers: u64,
}

/// Releases the quota reservation of an aborted write. The caller does not wait for the result.
#[derive(Clone, Debug)]
pub struct ReleaseQuota {
    /// The reservation to release.
    pub reservation: ReservationId,
}

/// Stops new reservations under a quota on the called shard until [`SetAllotment`]. Returns the
/// amount used and reserved there, or `None` if the shard has a different limit.
#[derive(Clone, Debug)]
pub struct FreezeAllotment {
    /// The ARN of the bucket, user or account that has the quota.
    pub quota: Arc<str>,
    /// The limit of the quota.
    pub limit: Amount,
}

/// Sets the called shard's allotment of a quota.
#[derive(Clone, Debug)]
pub struct SetAllotment {
    /// The ARN of the bucket, user or account that has the quota.
    pub quota: Arc<str>,
    /// The limit from which the allotment was computed. A shard with a different limit ignores the
    /// call.
    pub limit: Amount,
    /// The new allotment, including the shard's current usage.
    pub allotment: QuotaShare,
}

/// Returns the usage of each bucket on the called shard.
#[derive(Clone, Debug)]
pub struct GetBucketUsage;

impl CallOutput for Option<Amount> {}

impl CallOutput for Vec<BucketUsage> {}

/// Holds the quota reservation, if any, of a write that is being sequenced. Drop it once the row is
/// counted or the write has failed, which releases the reservation.
pub(crate) struct ReservationGuard<'a, E: Env> {
    engine: &'a Engine<E>,
    reservation: Option<ReservationId>,
}

impl<E: Env> ReservationGuard<'_, E> {
    /// Call this just before sequencing a put over `current`, which is `None` if the put replaces
    /// nothing.
    ///
    /// # Errors
    /// `ConcurrentUpdate` if the put was to replace an object when the reservation was made, but
    /// now adds one, and the quota allows no further object.
    pub fn claim(&self, bucket: BucketId, current: Option<&ObjectMeta>) -> Result<(), EngineError> {
        let Some(reservation) = self.reservation else { return Ok(()) };
        let is_added = adds_object(&self.engine.0.bucket_states.borrow(), bucket, current);
        if is_added && !self.engine.quota_account().claim_object(reservation) {
            return Err(EngineError::ConcurrentUpdate);
        }
        Ok(())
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
    /// Applies the quotas of a new metadata snapshot.
    pub fn set_quotas(&self, quotas: &Arc<Quotas>) {
        let mut quota_account = self.0.quota_account.borrow_mut();
        quota_account.set_quotas(quotas);
        if !quota_account.has_any() {
            self.0.store.track_usage_changes(false);
        }
    }

    /// Makes this shard's allotments credit from a cluster's coordinators, and gives up what it
    /// has.
    pub fn reset_quota_credit(&self) {
        self.0.quota_account.borrow_mut().reset_credit();
    }

    /// The buckets to which the quota with this ARN applies.
    #[must_use]
    pub fn buckets_under(&self, quota: &str) -> Vec<BucketId> {
        self.0.quota_account.borrow().buckets_under(quota)
    }

    /// The quota account, updated with the current row counts.
    fn quota_account(&self) -> RefMut<'_, QuotaAccount> {
        let (mut quota_account, store) = (self.0.quota_account.borrow_mut(), &self.0.store);
        if quota_account.is_stale {
            store.track_usage_changes(quota_account.has_any() && !quota_account.uses_credit);
            quota_account.recount(store.usage_by_key_prefix());
        }
        for (group, sum) in store.take_usage_changes() {
            quota_account.count(group, sum);
        }
        quota_account
    }

    /// Starts a write under its quota reservation, if it has one.
    pub(crate) fn begin_reserved_write(&self, reservation: Option<ReservationId>) -> ReservationGuard<'_, E> {
        if let Some(reservation) = reservation {
            self.0.quota_account.borrow_mut().begin(reservation);
        }
        ReservationGuard { engine: self, reservation }
    }

    pub(crate) async fn reserve(&self, call: ReserveQuota) -> Result<ReserveOutcome, EngineError> {
        let ReserveQuota { locator, mut amount, is_put, is_marker, reservation } = call;
        // With credit, only the primary knows whether the key exists.
        let knows_key =
            |account: &QuotaAccount| account.limits_objects(locator.bucket) && !account.uses_credit;
        let counts = is_put && amount.objects > 0 && knows_key(&self.0.quota_account.borrow());
        if counts {
            let row_key = keys::object(locator.bucket, &locator.key);
            let _held = self.0.store.resolve(locator.pg, &[&row_key]).await?;
            let current = self.newest(locator.pg, &row_key)?.meta;
            if !adds_object(&self.0.bucket_states.borrow(), locator.bucket, current.as_ref()) {
                amount.objects = 0;
            }
        }
        let mut quota_account = self.quota_account();
        Ok(match reservation {
            None => quota_account.reserve(locator.bucket, amount, is_marker),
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
