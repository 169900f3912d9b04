//! One core's part in the quotas: what its rows take, what is promised to writes, and how far the core may go.
//!
//! The core that owns a quota gives every core a ceiling, a part of the limit. A write may begin while what its bucket has on
//! this core, what other writes were promised and the write itself stay below the ceilings. So most writes ask nobody, and a
//! deletion makes room where it happens. A core that runs short asks for more: then no core takes anything until all have said
//! what they have ([`QuotaAccount::freeze_allotment`]), and the limit is divided anew ([`divide_quota`], [`QuotaAccount::set_allotment`]).
//!
//! Invariant: the ceilings of all cores sum up to the limit at most. Nothing here is stored: a start counts the rows. No I/O;
//! owned by one core.

use std::{collections::BTreeMap, sync::Arc};

use stria_base::{Amount, BucketId, FixedMap, Quotas};
use stria_store::{GROUP_BYTES, PrefixUsage};

use crate::{
    keys,
    quota::{QuotaShortage, ReservationId, ReserveOutcome},
};

/// First bytes of row keys: a bucket and a kind of row.
type Group = [u8; GROUP_BYTES];

/// One core's part of one quota.
#[derive(Clone, Copy, Debug, Default)]
struct Allotment {
    /// The limit of the whole quota, `u64::MAX` for what is not limited.
    limit: Amount,
    /// How much this core may take.
    allotment: Amount,
    /// What the rows of this core take.
    used: Amount,
    /// What writes under way were promised.
    reserved: Amount,
}

impl Allotment {
    fn taken(&self) -> Amount {
        self.used.plus(self.reserved)
    }

    fn can_reserve(&self, more: Amount) -> bool {
        let (limit, allotment, next) = (self.limit, self.allotment, self.taken().plus(more));
        // Who needs nothing of a kind is not refused because there is too much of it already.
        let fits = |more, limit, allotment, next| more == 0 || limit == u64::MAX || next <= allotment;
        fits(more.bytes, limit.bytes, allotment.bytes, next.bytes)
            && fits(more.objects, limit.objects, allotment.objects, next.objects)
    }
}

/// Divides a quota among all cores, of which `taken` is taken already, and of which the core with the number `requester` needs
/// `needed` more. Returns the new ceilings: each core gets what it has, and an equal part of the rest. The flag is false when the
/// limit does not leave as much as `needed`; the rest is divided all the same, for writes that need less.
#[must_use]
pub fn divide_quota(
    limit: Amount,
    taken: &[Amount],
    needed: Amount,
    requester: usize,
) -> (Vec<Amount>, bool) {
    let all = taken.iter().fold(Amount::default(), |sum, one| sum.plus(*one));
    let fits = |limit: u64, all: u64, needed: u64| needed == 0 || all.saturating_add(needed) <= limit;
    let is_enough =
        fits(limit.bytes, all.bytes, needed.bytes) && fits(limit.objects, all.objects, needed.objects);
    let needed = if is_enough { needed } else { Amount::default() };
    let next = all.plus(needed);
    // Where more than the limit is there already, nobody may take any, also not where something is deleted.
    let share = |limit: u64, next: u64| Some(limit.checked_sub(next)? / taken.len() as u64);
    let (bytes, objects) = (share(limit.bytes, next.bytes), share(limit.objects, next.objects));
    let allotment = |(core, taken): (usize, &Amount)| {
        let own = if core == requester { taken.plus(needed) } else { *taken };
        Amount {
            bytes: bytes.map_or(0, |share| own.bytes + share),
            objects: objects.map_or(0, |share| own.objects + share),
        }
    };
    (taken.iter().enumerate().map(allotment).collect(), is_enough)
}

/// What a write was promised.
#[derive(Debug)]
struct Reservation {
    bucket: BucketId,
    amount: Amount,
    /// Whether the write came to be sequenced: only its end gives the room back then.
    is_writing: bool,
}

/// The part that one core has in all quotas.
#[derive(Default)]
pub(crate) struct QuotaAccount {
    quotas: Arc<Quotas>,
    allotments: BTreeMap<Arc<str>, Allotment>,
    /// What each group of rows of a bucket with quotas had when it was last counted.
    counted: BTreeMap<Group, Amount>,
    /// Promises by their ids.
    reservations: FixedMap<u64, Reservation>,
    next_reservation_id: u64,
    /// Whether the quotas are new, and the rows are still to be counted for them.
    pub is_stale: bool,
}

impl QuotaAccount {
    /// Takes other quotas. The rows have to be counted before the next promise.
    pub fn set_quotas(&mut self, quotas: &Arc<Quotas>) {
        if !Arc::ptr_eq(&self.quotas, quotas) {
            self.quotas = quotas.clone();
            self.is_stale = true;
        }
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

    /// Counts all rows for new quotas. Where the limit is another one than before, the core has to ask for its part anew.
    pub fn recount(&mut self, sums: Vec<(Group, PrefixUsage)>) {
        let before = std::mem::take(&mut self.allotments);
        for (name, limit) in &self.quotas.limits {
            let known = before.get(name).filter(|part| part.limit == *limit);
            let allotment = known.map_or_else(Amount::default, |part| part.allotment);
            self.allotments
                .insert(name.clone(), Allotment { limit: *limit, allotment, ..Allotment::default() });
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
        let Some((bucket, kind)) = keys::bucket_and_kind(&group) else { return };
        let Some(names) = self.quotas.of_bucket.get(&bucket) else { return };
        let objects = if kind == keys::kind::OBJECT { sum.rows } else { 0 };
        let now = Amount { bytes: sum.body_bytes, objects };
        let then = self.counted.insert(group, now).unwrap_or_default();
        for name in names {
            if let Some(part) = self.allotments.get_mut(name) {
                part.used = part.used.plus(now).minus(then);
            }
        }
    }

    /// Promises room to a write in a bucket.
    pub fn reserve(&mut self, bucket: BucketId, amount: Amount) -> ReserveOutcome {
        if !self.has_quota(bucket) {
            return ReserveOutcome::Unlimited;
        }
        if let Err(shortage) = self.take(bucket, amount) {
            return ReserveOutcome::Exhausted(shortage);
        }
        self.next_reservation_id += 1;
        self.reservations.insert(self.next_reservation_id, Reservation { bucket, amount, is_writing: false });
        ReserveOutcome::Reserved(ReservationId(self.next_reservation_id))
    }

    /// Promises `more` to a write that has room already.
    pub fn extend_reservation(&mut self, id: ReservationId, more: Amount) -> ReserveOutcome {
        let Some(bucket) = self.reservations.get(&id.0).map(|reservation| reservation.bucket) else {
            return ReserveOutcome::Unlimited;
        };
        if let Err(shortage) = self.take(bucket, more) {
            return ReserveOutcome::Exhausted(shortage);
        }
        if let Some(reservation) = self.reservations.get_mut(&id.0) {
            reservation.amount = reservation.amount.plus(more);
        }
        ReserveOutcome::Reserved(id)
    }

    fn take(&mut self, bucket: BucketId, amount: Amount) -> Result<(), QuotaShortage> {
        let names = self.quotas.of_bucket.get(&bucket).map(Vec::as_slice).unwrap_or_default();
        for name in names {
            if let Some(part) = self.allotments.get(name).filter(|part| !part.can_reserve(amount)) {
                return Err(QuotaShortage { quota: name.clone(), limit: part.limit, needed: amount });
            }
        }
        names.iter().for_each(|name| reserve(&mut self.allotments, name, amount));
        Ok(())
    }

    /// Sees to it that a write has room for one object. Most have: only a key that lost its object after the promise needs more.
    pub fn claim_object(&mut self, id: ReservationId) -> bool {
        let has_one = self.reservations.get(&id.0).is_none_or(|reservation| reservation.amount.objects > 0);
        has_one
            || !matches!(
                self.extend_reservation(id, Amount { bytes: 0, objects: 1 }),
                ReserveOutcome::Exhausted(_)
            )
    }

    /// Notes that a write came to be sequenced.
    pub fn begin(&mut self, id: ReservationId) {
        if let Some(reservation) = self.reservations.get_mut(&id.0) {
            reservation.is_writing = true;
        }
    }

    /// Gives the room of a write back that will not come any more.
    pub fn release_quota(&mut self, id: ReservationId) {
        if self.reservations.get(&id.0).is_some_and(|reservation| !reservation.is_writing) {
            self.end(id);
        }
    }

    /// Gives the room of a write back whose row is counted, or that failed.
    pub fn end(&mut self, id: ReservationId) {
        let Some(reservation) = self.reservations.remove(&id.0) else { return };
        for name in self.quotas.of_bucket.get(&reservation.bucket).into_iter().flatten() {
            if let Some(part) = self.allotments.get_mut(name) {
                part.reserved = part.reserved.minus(reservation.amount);
            }
        }
    }

    /// Takes no more of a quota until [`QuotaAccount::set_allotment`], and says what is taken; `None` when this core knows another limit of it.
    pub fn freeze_allotment(&mut self, quota: &str, limit: Amount) -> Option<Amount> {
        let part = self.allotments.get_mut(quota).filter(|part| part.limit == limit)?;
        part.allotment = Amount::default();
        Some(part.taken())
    }

    /// Sets the ceiling of a quota, unless this core knows another limit of it by now.
    pub fn set_allotment(&mut self, quota: &str, limit: Amount, allotment: Amount) {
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
