//! Limits the wrong passwords that reach the directory, for each address and for each person.
//!
//! Each has an allowance of failures, which refills slowly. A login takes from both before it runs,
//! so concurrent guesses count too, and gives back what it took if it succeeds or tries no
//! password. The person is the entry's DN, because a directory matches many spellings of a name.
//!
//! Anyone can use up a person's allowance. A name that has signed in from an address before
//! therefore has an allowance of its own there, and needs neither of the others. Runs on the
//! control thread. Each host counts by itself.

use std::{collections::BTreeMap, net::IpAddr, sync::MutexGuard, time::Duration};

use aws_lc_rs::digest::{SHA256, digest};
use tokio::time::Instant;

/// The most entries of each table.
const ENTRIES_MAX: usize = 1 << 15;

/// The failures that may happen at once, and the time after which one more may.
#[derive(Clone, Copy)]
struct Allowance {
    failures: u32,
    refill: Duration,
}

const OF_ADDRESS: Allowance = Allowance { failures: 30, refill: Duration::from_secs(10) };
const OF_PERSON: Allowance = Allowance { failures: 20, refill: Duration::from_secs(60) };

/// The digest of whom an allowance belongs to.
type HolderId = [u8; 16];

fn holder_id(text: &str) -> HolderId {
    *digest(&SHA256, text.as_bytes()).as_ref().first_chunk().expect("a digest has 32 bytes")
}

/// A time for each holder. A full table forgets the half with the earliest times.
#[derive(Default)]
struct TimeTable(BTreeMap<HolderId, Instant>);

impl TimeTable {
    fn set(&mut self, holder: HolderId, time: Instant) {
        if self.0.len() >= ENTRIES_MAX {
            let mut times = Vec::from_iter(self.0.values().copied());
            let median = *times.select_nth_unstable(ENTRIES_MAX / 2).1;
            self.0.retain(|_, time| *time > median);
        }
        self.0.insert(holder, time);
    }
}

#[derive(Default)]
struct GuessTables {
    /// The time at which each allowance is full again.
    refilled: TimeTable,
    /// The last successful login of each name at each address.
    signed_in: TimeTable,
}

/// The allowances of one host.
#[derive(Default)]
#[expect(clippy::disallowed_types, reason = "data cores never take this lock")]
pub(super) struct GuessLimits(std::sync::Mutex<GuessTables>);

impl GuessLimits {
    /// Begins a login of `name`. Returns `None` if too many from `client` have failed.
    pub fn begin(&self, client: IpAddr, name: &str, now: Instant) -> Option<Guess<'_>> {
        let origin = holder_id(&format!("origin {client} {name}"));
        let is_familiar = self.lock().signed_in.0.contains_key(&origin);
        let mut guess = Guess { limits: self, now, origin, is_familiar, taken: Vec::new() };
        let is_allowed = match is_familiar {
            true => guess.take(origin, OF_PERSON),
            false => guess.take(holder_id(&format!("address {client}")), OF_ADDRESS),
        };
        is_allowed.then_some(guess)
    }

    fn lock(&self) -> MutexGuard<'_, GuessTables> {
        self.0.lock().expect("no holder of this lock panics")
    }
}

/// A login in progress. Unless it [fails](Self::fail), it counts for nothing.
pub(super) struct Guess<'a> {
    limits: &'a GuessLimits,
    now: Instant,
    /// The name at its address.
    origin: HolderId,
    is_familiar: bool,
    taken: Vec<(HolderId, Duration)>,
}

impl Guess<'_> {
    /// Returns whether a password of `person` may be tried.
    pub fn is_allowed_for(&mut self, person: &str) -> bool {
        self.is_familiar || self.take(holder_id(&format!("person {person}")), OF_PERSON)
    }

    pub fn succeed(self) {
        self.limits.lock().signed_in.set(self.origin, self.now);
    }

    pub fn fail(mut self) {
        self.taken.clear();
    }

    fn take(&mut self, holder: HolderId, allowance: Allowance) -> bool {
        let mut tables = self.limits.lock();
        let known = tables.refilled.0.get(&holder);
        let refilled = known.map_or(self.now, |time| self.now.max(*time)) + allowance.refill;
        let is_allowed = refilled <= self.now + allowance.refill * allowance.failures;
        if is_allowed {
            tables.refilled.set(holder, refilled);
            self.taken.push((holder, allowance.refill));
        }
        is_allowed
    }
}

impl Drop for Guess<'_> {
    fn drop(&mut self) {
        let mut tables = self.limits.lock();
        for (holder, refill) in &self.taken {
            tables.refilled.0.entry(*holder).and_modify(|time| *time -= *refill);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tries a wrong password, and returns whether it has reached the directory.
    fn guess(limits: &GuessLimits, last: u8, name: &str, now: Instant) -> bool {
        let Some(mut guess) = limits.begin([192, 0, 2, last].into(), name, now) else { return false };
        guess.is_allowed_for(name.trim()).then(|| guess.fail()).is_some()
    }

    #[test]
    fn guesses_are_limited_for_each_person_and_each_address() {
        let (limits, now) = (GuessLimits::default(), Instant::now());
        let spellings =
            (0..100).filter(|nth| guess(&limits, *nth, &format!("{:>1$}", "ann", *nth as usize), now));
        assert_eq!(spellings.count(), 20);
        assert_eq!((0..100).filter(|nth| guess(&limits, 200, &format!("user{nth}"), now)).count(), 30);
        let later = now + OF_PERSON.refill;
        assert_eq!((0..100).filter(|nth| guess(&limits, *nth, "ann", later)).count(), 1);
    }

    #[test]
    fn guesses_from_elsewhere_lock_no_user_out_of_a_familiar_address() {
        let (limits, now) = (GuessLimits::default(), Instant::now());
        let sign_in = |last: u8| {
            let Some(mut guess) = limits.begin([192, 0, 2, last].into(), "ann", now) else { return false };
            guess.is_allowed_for("ann").then(|| guess.succeed()).is_some()
        };
        assert!((0..100).all(|_| sign_in(1)));
        while guess(&limits, 2, "ann", now) {}
        while guess(&limits, 1, "bob", now) || guess(&limits, 1, "eve", now) {}
        assert!(sign_in(1) && !sign_in(3));
    }
}
