//! The state machine of the lock service, which offers locks, semaphores and barriers to clients.
//!
//! ```text
//! acquire ──► waiting (FIFO) ──► held, with a fencing token ──► released, or lease expired
//! ```
//!
//! The part of a lock's name before the first `/` is its namespace, usually an account id. Limits
//! and deadlock detection apply per namespace.
//!
//! Everything here is deterministic, so all nodes reach the same state. There are no clocks: the
//! Raft leader detects expired leases and proposes [`LockChange::Expire`], which takes effect only
//! if the lease was not renewed in the meantime. Authorization is the caller's job.

mod deadlock;

use std::{collections::BTreeMap, fmt, sync::Arc};

use serde::{Deserialize, Serialize};

/// Maximum number of held and waiting requests in one namespace.
pub const CLAIMS_MAX: usize = 1_000;

/// The kind of a lock, which determines when requests are granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Rule {
    /// A semaphore with this many slots. One slot makes it a mutex.
    Slots(u16),
    /// A barrier, which grants requests together once this many parties are waiting.
    Parties(u16),
}

/// A client's request for a lock, either waiting or granted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The id of the request. Later requests have higher tickets.
    pub ticket: u64,
    /// A name that the client chose for the requesting task. An owner has at most one request per
    /// lock, and is assumed to be blocked while any of its requests is waiting.
    pub owner: String,
    /// The lease duration in milliseconds, measured from the request or its last renewal.
    pub lease_ms: u32,
    /// Number of times that the lease was renewed.
    pub renewals: u64,
    /// The fencing token, set once the request is granted. It increases from holder to holder, so a
    /// protected resource can reject earlier holders.
    pub fence: Option<u64>,
}

/// One named lock with its holders and waiters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    /// Whether this is a semaphore or a barrier, and its size.
    pub rule: Rule,
    /// All granted and waiting requests, in ticket order.
    pub claims: Vec<Claim>,
}

impl Lock {
    /// Returns the granted requests.
    pub fn holders(&self) -> impl Iterator<Item = &Claim> {
        self.claims.iter().filter(|claim| claim.fence.is_some())
    }

    /// Returns the waiting requests, oldest first.
    pub fn waiting(&self) -> impl Iterator<Item = &Claim> {
        self.claims.iter().filter(|claim| claim.fence.is_none())
    }

    /// Returns the request with this ticket.
    #[must_use]
    pub fn claim(&self, ticket: u64) -> Option<&Claim> {
        self.claims.iter().find(|claim| claim.ticket == ticket)
    }

    /// Grants as many waiting requests as the lock's kind allows.
    fn grant(&mut self, fence: u64) {
        let (holding, waiting) = (self.holders().count(), self.waiting().count());
        let granted = match self.rule {
            Rule::Slots(slots) => usize::from(slots).saturating_sub(holding),
            Rule::Parties(parties) => waiting / usize::from(parties) * usize::from(parties),
        };
        for claim in self.claims.iter_mut().filter(|claim| claim.fence.is_none()).take(granted) {
            claim.fence = Some(fence);
            // Restart the lease, so that the new holder gets its full duration.
            claim.renewals += 1;
        }
    }
}

/// An operation on one lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Requests the lock. A repeated request of the same owner renews its lease.
    Claim {
        /// The kind of lock. It must match that of existing requests.
        rule: Rule,
        /// The name of the requesting task.
        owner: String,
        /// The lease duration in milliseconds.
        lease_ms: u32,
    },
    /// Renews the lease of the request with this ticket.
    Renew(u64),
    /// Releases or cancels the request with this ticket.
    Release(u64),
    /// Expires the request with this ticket (first field), provided that its renewal count still
    /// equals the second field.
    Expire(u64, u64),
}

/// The reason why a lock operation was rejected. Nothing changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refused {
    /// The request does not exist: it was released, or its lease expired.
    NoSuchClaim,
    /// The lock is in use with a different kind or size.
    OtherRule(Rule),
    /// The namespace already has [`REQUESTS_MAX`] requests.
    TooMany,
    /// The request would deadlock: the holder waits, directly or indirectly, for this owner.
    Deadlock,
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoSuchClaim => f.write_str("there is no such claim: it was released, or its lease is over"),
            Self::OtherRule(Rule::Slots(slots)) => write!(f, "the name is in use with slots={slots}"),
            Self::OtherRule(Rule::Parties(parties)) => write!(f, "the name is in use with parties={parties}"),
            Self::TooMany => write!(f, "there are {CLAIMS_MAX} claims, which is the limit"),
            Self::Deadlock => f.write_str(
                "this would wait for ever: who holds the name waits for something that this owner holds",
            ),
        }
    }
}

impl std::error::Error for Refused {}

/// All locks that have at least one request, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Locks(BTreeMap<String, Arc<Lock>>);

impl Locks {
    /// Builds the table from stored locks.
    #[must_use]
    pub fn load(locks: impl Iterator<Item = (String, Lock)>) -> Self {
        Self(locks.map(|(name, lock)| (name, Arc::new(lock))).collect())
    }

    /// Returns the lock with this name, or `None` if it has no requests.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Arc<Lock>> {
        self.0.get(name)
    }

    /// Returns all locks, ordered by name.
    pub fn all(&self) -> impl Iterator<Item = (&str, &Arc<Lock>)> {
        self.0.iter().map(|(name, lock)| (&**name, lock))
    }

    /// Returns the locks in the same namespace as `name`.
    fn in_space(&self, name: &str) -> impl Iterator<Item = &Lock> {
        let space = name.split_once('/').map_or(String::new(), |(space, _)| format!("{space}/"));
        let from = self.0.range(space.clone()..);
        from.take_while(move |(name, _)| name.starts_with(&space)).map(|(_, lock)| &**lock)
    }

    /// Applies a change to the lock `name` and returns the new table. `number` must be higher than
    /// in all earlier calls. It becomes the ticket of a new request and the fencing token of new
    /// holders.
    ///
    /// # Errors
    /// See [`LockError`].
    pub fn apply(&self, name: &str, change: &Change, number: u64) -> Result<Self, Refused> {
        let known = self.get(name);
        let mut lock = match (known, change) {
            (Some(known), _) => Lock::clone(known),
            (None, Change::Claim { rule, .. }) => Lock { rule: *rule, claims: Vec::new() },
            (None, _) => return Err(Refused::NoSuchClaim),
        };
        match change {
            Change::Claim { rule, .. } if *rule != lock.rule => return Err(Refused::OtherRule(lock.rule)),
            Change::Claim { owner, lease_ms, .. } => {
                let claims = self.in_space(name).map(|lock| lock.claims.len()).sum::<usize>();
                match lock.claims.iter_mut().find(|claim| claim.owner == *owner) {
                    // The client is retrying because the response was lost.
                    Some(known) => (known.lease_ms, known.renewals) = (*lease_ms, known.renewals + 1),
                    None if claims >= CLAIMS_MAX => return Err(Refused::TooMany),
                    None => {
                        let (owner, lease_ms) = (owner.clone(), *lease_ms);
                        lock.claims.push(Claim { ticket: number, owner, lease_ms, renewals: 0, fence: None });
                    }
                }
            }
            Change::Renew(ticket) => {
                let claim = lock.claims.iter_mut().find(|claim| claim.ticket == *ticket);
                claim.ok_or(Refused::NoSuchClaim)?.renewals += 1;
            }
            Change::Release(ticket) => lock.remove(|claim| claim.ticket == *ticket)?,
            Change::Expire(ticket, renewals) => {
                lock.remove(|claim| claim.ticket == *ticket && claim.renewals == *renewals)?;
            }
        }
        lock.grant(number);
        let mut next = self.clone();
        let waits = lock.waiting().any(|claim| claim.ticket == number);
        if lock.claims.is_empty() {
            next.0.remove(name);
        } else {
            next.0.insert(name.to_owned(), Arc::new(lock));
        }
        if let (Change::Claim { owner, .. }, true) = (change, waits)
            && deadlock::is_stuck(next.in_space(name), owner)
        {
            return Err(Refused::Deadlock);
        }
        Ok(next)
    }
}

impl Lock {
    fn remove(&mut self, is_meant: impl Fn(&Claim) -> bool) -> Result<(), Refused> {
        let at = self.claims.iter().position(is_meant).ok_or(Refused::NoSuchClaim)?;
        self.claims.remove(at);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(rule: Rule, owner: &str) -> Change {
        Change::Claim { rule, owner: owner.into(), lease_ms: 1_000 }
    }

    /// Applies changes one after the other, numbered from 1 on.
    fn after(changes: &[(&str, Change)]) -> Locks {
        let numbered = changes.iter().zip(1..);
        numbered.fold(Locks::default(), |locks, ((name, change), number)| {
            locks.apply(name, change, number).expect("fits")
        })
    }

    fn holders(locks: &Locks, name: &str) -> Vec<(u64, u64)> {
        let lock = locks.get(name).map(|lock| Lock::clone(lock));
        lock.iter().flat_map(Lock::holders).map(|claim| (claim.ticket, claim.fence.unwrap_or(0))).collect()
    }

    #[test]
    fn a_lock_goes_from_one_to_the_next_with_a_higher_fence() {
        let lock = Rule::Slots(1);
        let three = after(&[("a", claim(lock, "x")), ("a", claim(lock, "y")), ("a", claim(lock, "z"))]);
        assert_eq!(holders(&three, "a"), [(1, 1)]);
        let next = three.apply("a", &Change::Release(1), 4).expect("it holds");
        assert_eq!(holders(&next, "a"), [(2, 4)]);
        let early = next.apply("a", &Change::Expire(2, 0), 5);
        assert_eq!(early, Err(Refused::NoSuchClaim), "the lease restarts when the lock is granted");
        let renewed = next.apply("a", &Change::Renew(2), 5).expect("it holds");
        assert_eq!(renewed.apply("a", &Change::Expire(2, 1), 6), Err(Refused::NoSuchClaim), "it was renewed");
        let last = renewed.apply("a", &Change::Expire(2, 2), 6).expect("it is over");
        assert_eq!(holders(&last, "a"), [(3, 6)]);
        let none = last.apply("a", &Change::Release(3), 7).expect("it holds");
        assert_eq!(
            (none.all().count(), none.apply("a", &Change::Renew(3), 8)),
            (0, Err(Refused::NoSuchClaim))
        );
    }

    #[test]
    fn semaphores_have_slots_and_barriers_open_for_all() {
        let slots = Rule::Slots(2);
        let three = after(&[("s", claim(slots, "x")), ("s", claim(slots, "y")), ("s", claim(slots, "z"))]);
        assert_eq!(holders(&three, "s"), [(1, 1), (2, 2)]);
        assert_eq!(three.apply("s", &claim(Rule::Slots(1), "x"), 9), Err(Refused::OtherRule(slots)));
        let barrier = Rule::Parties(2);
        let one = after(&[("b", claim(barrier, "x"))]);
        let again = one.apply("b", &claim(barrier, "x"), 2).expect("a retry");
        assert_eq!((holders(&one, "b"), holders(&again, "b")), (vec![], vec![]), "one party does not open the barrier");
        let two = one.apply("b", &claim(barrier, "y"), 2).expect("accepted");
        assert_eq!(holders(&two, "b"), [(1, 2), (2, 2)]);
        let later = two.apply("b", &claim(barrier, "z"), 3).expect("accepted");
        assert_eq!(later.get("b").expect("claimed").waiting().count(), 1, "it waits for the next round");
    }

    #[test]
    fn who_would_wait_for_himself_is_refused() {
        let lock = Rule::Slots(1);
        let crossed = after(&[("a", claim(lock, "x")), ("b", claim(lock, "y")), ("a", claim(lock, "y"))]);
        assert_eq!(crossed.apply("b", &claim(lock, "x"), 4), Err(Refused::Deadlock));
        assert!(crossed.apply("b", &claim(lock, "z"), 4).is_ok(), "another owner may wait");
        // Owners with the same name in different namespaces are unrelated.
        let apart = after(&[("1/a", claim(lock, "x")), ("2/b", claim(lock, "x")), ("2/b", claim(lock, "y"))]);
        assert!(apart.apply("1/a", &claim(lock, "y"), 4).is_ok());
        // Owner z will eventually release one of the two slots.
        let slots = Rule::Slots(2);
        let shared = after(&[
            ("s", claim(slots, "y")),
            ("s", claim(slots, "z")),
            ("a", claim(lock, "x")),
            ("a", claim(lock, "y")),
        ]);
        assert!(shared.apply("s", &claim(slots, "x"), 5).is_ok());
    }
}
