//! Quota accounting on one shard: its usage, its reservations and its allotment.
//!
//! The shard that coordinates a quota divides the limit into one allotment per shard. A write may
//! start if the shard's usage, its existing reservations and the write itself fit into the
//! allotment. Most writes therefore need no coordination, and a deletion frees quota on the shard
//! where it happens.
//!
//! A shard that exhausts its allotment requests a redistribution. Every shard then freezes its
//! allotment and reports its usage ([`QuotaAccount::freeze_allotment`]), and the coordinator
//! divides the limit again ([`divide_quota`], [`QuotaAccount::set_allotment`]).
//!
//! In a cluster the rows of a write are on other drives. An allotment is then *credit*: a shard
//! does not count its rows, but the reservations that have ended since it was last frozen.
//!
//! Invariant: the allotments of all shards never add up to more than the limit, or for delete
//! markers to [`MARKER_OVERDRAFT`] times the limit. Nothing is stored, because startup recounts the
//! rows. This module does no I/O. Owned by one shard.

use std::{collections::BTreeMap, sync::Arc};

use stria_base::{Amount, BucketId, FixedMap, Quotas};
use stria_store::{GROUP_BYTES, PrefixUsage};

use crate::{
    keys,
    quota::{QuotaShare, QuotaShortage, ReservationId, ReserveOutcome},
    usage::BucketUsage,
};

/// Delete markers may raise the number of objects to this multiple of a quota. Each object of a
/// full bucket can thus be deleted, but markers cannot grow without bound.
const MARKER_OVERDRAFT: u64 = 2;

/// First bytes of row keys: a bucket and a kind of row.
type Group = [u8; GROUP_BYTES];

/// One shard's share of one quota.
#[derive(Clone, Copy, Debug, Default)]
struct Allotment {
    /// The limit of the whole quota, `u64::MAX` for what is not limited.
    limit: Amount,
    /// The maximum that this shard may use or reserve.
    allotment: QuotaShare,
    /// The usage of this shard's rows, or the credit that it has used up.
    used: Amount,
    /// The sum of the reservations of writes in flight.
    reserved: Amount,
}

impl Allotment {
    fn taken(&self) -> Amount {
        self.used.plus(self.reserved)
    }

    fn can_reserve(&self, more: Amount, is_marker: bool) -> bool {
        let (limit, next) = (self.limit, self.taken().plus(more));
        let QuotaShare { amount, objects_with_markers } = self.allotment;
        let allotment = if is_marker { Amount { objects: objects_with_markers, ..amount } } else { amount };
        // A write that needs no bytes (or no objects) is not rejected because that limit is already
        // exceeded.
        let fits = |more, limit, allotment, next| more == 0 || limit == u64::MAX || next <= allotment;
        fits(more.bytes, limit.bytes, allotment.bytes, next.bytes)
            && fits(more.objects, limit.objects, allotment.objects, next.objects)
    }
}

/// Divides a quota among all shards, and returns their new allotments. Each shard gets its current
/// usage `taken` plus an equal share of the remainder, after the needed amount is set aside for
/// shard `requester`. `stored` is the usage that no shard counts. The flag is false if the needed
/// amount does not fit; the remainder is then still divided, for smaller writes.
#[must_use]
pub fn divide_quota(
    shortage: &QuotaShortage,
    stored: Amount,
    taken: &[Amount],
    requester: usize,
) -> (Vec<QuotaShare>, bool) {
    let QuotaShortage { limit, needed, is_marker, .. } = *shortage;
    let with_markers = Amount { objects: limit.objects.saturating_mul(MARKER_OVERDRAFT), ..limit };
    let (amounts, fits) = divide(limit.minus(stored), taken, needed, requester);
    let (overdrafts, fits_marker) = divide(with_markers.minus(stored), taken, needed, requester);
    let shares = std::iter::zip(amounts, overdrafts)
        .map(|(amount, overdraft)| QuotaShare { amount, objects_with_markers: overdraft.objects });
    (shares.collect(), if is_marker { fits_marker } else { fits })
}

fn divide(limit: Amount, taken: &[Amount], needed: Amount, requester: usize) -> (Vec<Amount>, bool) {
    let all = taken.iter().fold(Amount::default(), |sum, one| sum.plus(*one));
    let fits = |limit: u64, all: u64, needed: u64| needed == 0 || all.saturating_add(needed) <= limit;
    let is_enough =
        fits(limit.bytes, all.bytes, needed.bytes) && fits(limit.objects, all.objects, needed.objects);
    let needed = if is_enough { needed } else { Amount::default() };
    let next = all.plus(needed);
    // If usage already exceeds the limit, no shard gets an allotment, not even one on which objects
    // are deleted.
    let share = |limit: u64, next: u64| Some(limit.checked_sub(next)? / taken.len() as u64);
    let (bytes, objects) = (share(limit.bytes, next.bytes), share(limit.objects, next.objects));
    let allotment = |(shard, taken): (usize, &Amount)| {
        let own = if shard == requester { taken.plus(needed) } else { *taken };
        Amount {
            bytes: bytes.map_or(0, |share| own.bytes + share),
            objects: objects.map_or(0, |share| own.objects + share),
        }
    };
    (taken.iter().enumerate().map(allotment).collect(), is_enough)
}

/// The quota reserved for one write.
#[derive(Debug)]
struct Reservation {
    bucket: BucketId,
    amount: Amount,
    /// Whether the write has reached sequencing. From then on, only its completion releases the
    /// reservation.
    is_writing: bool,
}

/// One shard's share of all quotas.
#[derive(Default)]
pub(crate) struct QuotaAccount {
    quotas: Arc<Quotas>,
    allotments: BTreeMap<Arc<str>, Allotment>,
    /// The last counted sums of each bucket's key prefixes, while any quota exists.
    counted: BTreeMap<BucketId, Vec<(Group, PrefixUsage)>>,
    /// The open reservations, by id.
    reservations: FixedMap<u64, Reservation>,
    next_reservation_id: u64,
    /// Whether the quotas are new, and the rows are still to be counted for them.
    pub is_stale: bool,
    /// Whether allotments are credit.
    pub uses_credit: bool,
}

impl QuotaAccount {
    /// Replaces the quotas. If a limit has changed, the shard must request a new allotment. After
    /// the first quota, the rows must be counted before the next reservation.
    pub fn set_quotas(&mut self, quotas: &Arc<Quotas>) {
        if Arc::ptr_eq(&self.quotas, quotas) {
            return;
        }
        let before = std::mem::replace(&mut self.quotas, quotas.clone());
        self.is_stale |= before.limits.is_empty() || quotas.limits.is_empty();
        if self.is_stale {
            return;
        }
        for change in quotas.limits.changes_since(&before.limits) {
            let mut part = self.allotments.remove(change.key).unwrap_or_default();
            let Some(limit) = change.new else { continue };
            part.limit = *limit;
            part.allotment = QuotaShare::default();
            if self.uses_credit {
                part.used = Amount::default();
            }
            self.allotments.insert(change.key.clone(), part);
        }
        let mut reserved: BTreeMap<BucketId, Amount> = BTreeMap::new();
        for reservation in self.reservations.values() {
            let sum = reserved.entry(reservation.bucket).or_default();
            *sum = sum.plus(reservation.amount);
        }
        for change in quotas.of_bucket.changes_since(&before.of_bucket) {
            let bucket = *change.key;
            let used = self.counted_amount(bucket);
            let reserved = reserved.get(&bucket).copied().unwrap_or_default();
            let mut charge = |names: Option<&Vec<Arc<str>>>, operation: fn(Amount, Amount) -> Amount| {
                for name in names.into_iter().flatten() {
                    let Some(part) = self.allotments.get_mut(name) else { continue };
                    part.used = operation(part.used, used);
                    part.reserved = operation(part.reserved, reserved);
                }
            };
            charge(change.old, Amount::minus);
            charge(change.new, Amount::plus);
        }
    }

    /// Makes allotments credit from now on, and gives up the present ones.
    pub fn reset_credit(&mut self) {
        (self.uses_credit, self.is_stale) = (true, true);
        self.allotments.clear();
    }

    pub fn buckets_under(&self, quota: &str) -> Vec<BucketId> {
        self.quotas.buckets_under(quota).collect()
    }

    pub fn has_any(&self) -> bool {
        !self.quotas.limits.is_empty()
    }

    pub fn has_quota(&self, bucket: BucketId) -> bool {
        self.quotas.of_bucket.contains_key(&bucket)
    }

    /// Whether a quota of the bucket limits the number of objects.
    pub fn limits_objects(&self, bucket: BucketId) -> bool {
        let names = self.quotas.of_bucket.get(&bucket).into_iter().flatten();
        names.filter_map(|name| self.quotas.limits.get(name)).any(|limit| limit.objects != u64::MAX)
    }

    /// Recounts all rows for new quotas. If a limit has changed, the shard must request a new
    /// allotment.
    pub fn recount(&mut self, sums: Vec<(Group, PrefixUsage)>) {
        let before = std::mem::take(&mut self.allotments);
        for (name, limit) in &self.quotas.limits {
            let known = before.get(name).filter(|part| part.limit == *limit);
            let Allotment { allotment, used, .. } = known.copied().unwrap_or_default();
            let used = if self.uses_credit { used } else { Amount::default() };
            self.allotments
                .insert(name.clone(), Allotment { limit: *limit, allotment, used, ..Allotment::default() });
        }
        self.counted.clear();
        for (group, sum) in sums {
            self.count(group, sum);
        }
        for reservation in self.reservations.values() {
            let names = self.quotas.of_bucket.get(&reservation.bucket).into_iter().flatten();
            names.for_each(|name| reserve(&mut self.allotments, name, reservation.amount));
        }
        self.is_stale = false;
    }

    /// Counts a group of rows that changed.
    pub fn count(&mut self, group: Group, sum: PrefixUsage) {
        let Some(bucket) = keys::bucket_of(&group).filter(|_| !self.uses_credit && self.has_any()) else {
            return;
        };
        let then = self.counted_amount(bucket);
        let groups = self.counted.entry(bucket).or_default();
        groups.retain(|(known, _)| *known != group);
        if sum.rows > 0 {
            groups.push((group, sum));
        } else if groups.is_empty() {
            self.counted.remove(&bucket);
        }
        let now = self.counted_amount(bucket);
        for name in self.quotas.of_bucket.get(&bucket).into_iter().flatten() {
            if let Some(part) = self.allotments.get_mut(name) {
                part.used = part.used.plus(now).minus(then);
            }
        }
    }

    fn counted_amount(&self, bucket: BucketId) -> Amount {
        self.counted
            .get(&bucket)
            .map(|groups| BucketUsage::of_groups(bucket, groups).amount())
            .unwrap_or_default()
    }

    /// Reserves quota for a write to a bucket.
    pub fn reserve(&mut self, bucket: BucketId, amount: Amount, is_marker: bool) -> ReserveOutcome {
        if !self.has_quota(bucket) {
            return ReserveOutcome::Unlimited;
        }
        if let Err(shortage) = self.take(bucket, amount, is_marker) {
            return ReserveOutcome::Exhausted(shortage);
        }
        self.next_reservation_id += 1;
        self.reservations.insert(self.next_reservation_id, Reservation { bucket, amount, is_writing: false });
        ReserveOutcome::Reserved(ReservationId(self.next_reservation_id))
    }

    /// Adds `more` to an existing reservation.
    pub fn extend_reservation(&mut self, id: ReservationId, more: Amount) -> ReserveOutcome {
        let Some(bucket) = self.reservations.get(&id.0).map(|reservation| reservation.bucket) else {
            return ReserveOutcome::Unlimited;
        };
        if let Err(shortage) = self.take(bucket, more, false) {
            return ReserveOutcome::Exhausted(shortage);
        }
        if let Some(reservation) = self.reservations.get_mut(&id.0) {
            reservation.amount = reservation.amount.plus(more);
        }
        ReserveOutcome::Reserved(id)
    }

    fn take(&mut self, bucket: BucketId, amount: Amount, is_marker: bool) -> Result<(), QuotaShortage> {
        let names = self.quotas.of_bucket.get(&bucket).map(Vec::as_slice).unwrap_or_default();
        for name in names {
            if let Some(part) = self.allotments.get(name).filter(|part| !part.can_reserve(amount, is_marker))
            {
                return Err(QuotaShortage {
                    quota: name.clone(),
                    limit: part.limit,
                    needed: amount,
                    is_marker,
                });
            }
        }
        names.iter().for_each(|name| reserve(&mut self.allotments, name, amount));
        Ok(())
    }

    /// Ensures that a reservation covers one object. It usually does, unless the key's object was
    /// deleted after the reservation was made.
    pub fn claim_object(&mut self, id: ReservationId) -> bool {
        let has_one = self.reservations.get(&id.0).is_none_or(|reservation| reservation.amount.objects > 0);
        has_one
            || !matches!(
                self.extend_reservation(id, Amount { bytes: 0, objects: 1 }),
                ReserveOutcome::Exhausted(_)
            )
    }

    /// Records that a write has reached sequencing.
    pub fn begin(&mut self, id: ReservationId) {
        if let Some(reservation) = self.reservations.get_mut(&id.0) {
            reservation.is_writing = true;
        }
    }

    /// Releases the reservation of an aborted write.
    pub fn release_quota(&mut self, id: ReservationId) {
        if self.reservations.get(&id.0).is_some_and(|reservation| !reservation.is_writing) {
            self.end(id);
        }
    }

    /// Releases the reservation of a write that has failed or whose row is now counted.
    pub fn end(&mut self, id: ReservationId) {
        let Some(reservation) = self.reservations.remove(&id.0) else { return };
        for name in self.quotas.of_bucket.get(&reservation.bucket).into_iter().flatten() {
            if let Some(part) = self.allotments.get_mut(name) {
                part.reserved = part.reserved.minus(reservation.amount);
                if self.uses_credit {
                    // The write may have committed on another drive even if it has failed here.
                    part.used = part.used.plus(reservation.amount);
                }
            }
        }
    }

    /// Stops new reservations under a quota until [`QuotaAccount::set_allotment`], and returns the
    /// amount used and reserved. Returns `None` if this shard has a different limit.
    pub fn freeze_allotment(&mut self, quota: &str, limit: Amount) -> Option<Amount> {
        let part = self.allotments.get_mut(quota).filter(|part| part.limit == limit)?;
        part.allotment = QuotaShare::default();
        if self.uses_credit {
            part.used = Amount::default();
        }
        Some(part.taken())
    }

    /// Sets this shard's allotment of a quota, unless its limit has changed meanwhile.
    pub fn set_allotment(&mut self, quota: &str, limit: Amount, allotment: QuotaShare) {
        if let Some(part) = self.allotments.get_mut(quota).filter(|part| part.limit == limit) {
            part.allotment = allotment;
        }
    }
}

fn reserve(allotments: &mut BTreeMap<Arc<str>, Allotment>, quota: &str, amount: Amount) {
    if let Some(part) = allotments.get_mut(quota) {
        part.reserved = part.reserved.plus(amount);
    }
}

#[cfg(test)]
mod tests;
