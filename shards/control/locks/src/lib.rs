//! The state machine of the lock service, which offers locks, semaphores and barriers to clients.
//!
//! ```text
//! acquire ──► waiting (FIFO) ──► held, with a fencing token ──► released, or lease expired
//! ```
//!
//! The part of a lock's name before the first `/` is its namespace, usually an account id. Limits
//! and deadlock detection apply per namespace.
//!
//! Everything here is deterministic, so all drives reach the same state. There are no clocks: the
//! Raft leader detects expired leases and proposes [`LockChange::Expire`], which takes effect only
//! if the lease was not renewed in the meantime. Authorization is the caller's job.

mod deadlock;

use std::{fmt, sync::Arc};

use serde::{Deserialize, Serialize};
use stria_base::SharedMap;

/// Maximum number of held and waiting requests in one namespace.
pub const REQUESTS_MAX: usize = 1_000;

/// The kind of a lock, which determines when requests are granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockKind {
    /// A semaphore with this many slots. One slot makes it a mutex.
    Semaphore(u16),
    /// A barrier, which grants requests together once this many parties are waiting.
    Barrier(u16),
}

/// A client's request for a lock, either waiting or granted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockRequest {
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
    pub fencing_token: Option<u64>,
}

/// One named lock with its holders and waiters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    /// Whether this is a semaphore or a barrier, and its size.
    pub kind: LockKind,
    /// All granted and waiting requests, in ticket order.
    pub requests: Vec<LockRequest>,
}

impl Lock {
    /// Returns the granted requests.
    pub fn holders(&self) -> impl Iterator<Item = &LockRequest> {
        self.requests.iter().filter(|request| request.fencing_token.is_some())
    }

    /// Returns the waiting requests, oldest first.
    pub fn waiting(&self) -> impl Iterator<Item = &LockRequest> {
        self.requests.iter().filter(|request| request.fencing_token.is_none())
    }

    /// Returns the request with this ticket.
    #[must_use]
    pub fn request(&self, ticket: u64) -> Option<&LockRequest> {
        self.requests.iter().find(|request| request.ticket == ticket)
    }

    /// Grants as many waiting requests as the lock's kind allows.
    fn grant(&mut self, fencing_token: u64) {
        let (holding, waiting) = (self.holders().count(), self.waiting().count());
        let granted = match self.kind {
            LockKind::Semaphore(slots) => usize::from(slots).saturating_sub(holding),
            LockKind::Barrier(parties) => waiting / usize::from(parties) * usize::from(parties),
        };
        for request in
            self.requests.iter_mut().filter(|request| request.fencing_token.is_none()).take(granted)
        {
            request.fencing_token = Some(fencing_token);
            // Restart the lease, so that the new holder gets its full duration.
            request.renewals += 1;
        }
    }
}

/// An operation on one lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockChange {
    /// Requests the lock. A repeated request of the same owner renews its lease.
    Acquire {
        /// The kind of lock. It must match that of existing requests.
        kind: LockKind,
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
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LockError {
    /// The request does not exist: it was released, or its lease expired.
    #[error("no such lock request: it was released, or its lease expired")]
    NoSuchRequest,
    /// The lock is in use with a different kind or size.
    #[error("the lock is already in use with {0}")]
    KindMismatch(LockKind),
    /// The namespace already has [`REQUESTS_MAX`] requests.
    #[error("the account has reached its limit of {REQUESTS_MAX} lock requests")]
    TooManyRequests,
    /// The request would deadlock: the holder waits, directly or indirectly, for this owner.
    #[error("deadlock: the holder of this lock is waiting for a lock that this owner holds")]
    Deadlock,
}

impl fmt::Display for LockKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Semaphore(slots) => write!(f, "slots={slots}"),
            Self::Barrier(parties) => write!(f, "parties={parties}"),
        }
    }
}

/// All locks that have at least one request, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Locks {
    by_name: SharedMap<String, Arc<Lock>>,
    /// The number of requests in each namespace that has any.
    requests: SharedMap<String, usize>,
}

/// Returns the start of a lock's name up to and including the first `/`, if it has one.
fn namespace_of(name: &str) -> &str {
    name.find('/').map_or("", |slash| &name[..=slash])
}

impl Locks {
    /// Builds the table from stored locks.
    #[must_use]
    pub fn load(locks: impl Iterator<Item = (String, Lock)>) -> Self {
        let mut loaded = Self::default();
        locks.for_each(|(name, lock)| loaded.put(&name, lock));
        loaded
    }

    /// Returns the number of requests in the namespace of the lock `name`.
    fn requests_beside(&self, name: &str) -> usize {
        self.requests.get(namespace_of(name)).copied().unwrap_or_default()
    }

    /// Adds or replaces a lock. One without requests is removed.
    fn put(&mut self, name: &str, lock: Lock) {
        let replaced = self.get(name).map_or(0, |old| old.requests.len());
        match self.requests_beside(name) + lock.requests.len() - replaced {
            0 => self.requests.remove(namespace_of(name)),
            requests => self.requests.insert(namespace_of(name).to_owned(), requests),
        };
        if lock.requests.is_empty() {
            self.by_name.remove(name);
        } else {
            self.by_name.insert(name.to_owned(), Arc::new(lock));
        }
    }

    /// Returns the lock with this name, or `None` if it has no requests.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Arc<Lock>> {
        self.by_name.get(name)
    }

    /// Returns all locks, ordered by name.
    pub fn all(&self) -> impl Iterator<Item = (&str, &Arc<Lock>)> {
        self.by_name.iter().map(|(name, lock)| (&**name, lock))
    }

    /// Returns the locks in the same namespace as `name`.
    fn in_namespace(&self, name: &str) -> impl Iterator<Item = &Lock> {
        let namespace = namespace_of(name);
        let from = self.by_name.seek(|name| name.as_str() < namespace);
        from.take_while(move |(name, _)| name.starts_with(namespace)).map(|(_, lock)| &**lock)
    }

    /// Applies a change to the lock `name` and returns the new table. `number` must be higher than
    /// in all earlier calls. It becomes the ticket of a new request and the fencing token of new
    /// holders.
    ///
    /// # Errors
    /// See [`LockError`].
    pub fn apply(&self, name: &str, change: &LockChange, number: u64) -> Result<Self, LockError> {
        let known = self.get(name);
        let mut lock = match (known, change) {
            (Some(known), _) => Lock::clone(known),
            (None, LockChange::Acquire { kind, .. }) => Lock { kind: *kind, requests: Vec::new() },
            (None, _) => return Err(LockError::NoSuchRequest),
        };
        match change {
            LockChange::Acquire { kind, .. } if *kind != lock.kind => {
                return Err(LockError::KindMismatch(lock.kind));
            }
            LockChange::Acquire { owner, lease_ms, .. } => {
                let requests = self.requests_beside(name);
                match lock.requests.iter_mut().find(|request| request.owner == *owner) {
                    // The client is retrying because the response was lost.
                    Some(known) => (known.lease_ms, known.renewals) = (*lease_ms, known.renewals + 1),
                    None if requests >= REQUESTS_MAX => return Err(LockError::TooManyRequests),
                    None => {
                        let (owner, lease_ms) = (owner.clone(), *lease_ms);
                        lock.requests.push(LockRequest {
                            ticket: number,
                            owner,
                            lease_ms,
                            renewals: 0,
                            fencing_token: None,
                        });
                    }
                }
            }
            LockChange::Renew(ticket) => {
                let request = lock.requests.iter_mut().find(|request| request.ticket == *ticket);
                request.ok_or(LockError::NoSuchRequest)?.renewals += 1;
            }
            LockChange::Release(ticket) => lock.remove(|request| request.ticket == *ticket)?,
            LockChange::Expire(ticket, renewals) => {
                lock.remove(|request| request.ticket == *ticket && request.renewals == *renewals)?;
            }
        }
        lock.grant(number);
        let mut next = self.clone();
        let waits = lock.waiting().any(|request| request.ticket == number);
        next.put(name, lock);
        if let (LockChange::Acquire { owner, .. }, true) = (change, waits)
            && deadlock::is_deadlocked(next.in_namespace(name), owner)
        {
            return Err(LockError::Deadlock);
        }
        Ok(next)
    }
}

impl Lock {
    fn remove(&mut self, matches: impl Fn(&LockRequest) -> bool) -> Result<(), LockError> {
        let at = self.requests.iter().position(matches).ok_or(LockError::NoSuchRequest)?;
        self.requests.remove(at);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(kind: LockKind, owner: &str) -> LockChange {
        LockChange::Acquire { kind, owner: owner.into(), lease_ms: 1_000 }
    }

    /// Applies changes one after the other, numbered from 1 on.
    fn after(changes: &[(&str, LockChange)]) -> Locks {
        let numbered = changes.iter().zip(1..);
        numbered.fold(Locks::default(), |locks, ((name, change), number)| {
            locks.apply(name, change, number).expect("fits")
        })
    }

    fn holders(locks: &Locks, name: &str) -> Vec<(u64, u64)> {
        let lock = locks.get(name).map(|lock| Lock::clone(lock));
        lock.iter()
            .flat_map(Lock::holders)
            .map(|request| (request.ticket, request.fencing_token.unwrap_or(0)))
            .collect()
    }

    #[test]
    fn each_holder_gets_a_higher_fencing_token() {
        let lock = LockKind::Semaphore(1);
        let three = after(&[("a", request(lock, "x")), ("a", request(lock, "y")), ("a", request(lock, "z"))]);
        assert_eq!(holders(&three, "a"), [(1, 1)]);
        let next = three.apply("a", &LockChange::Release(1), 4).expect("it holds");
        assert_eq!(holders(&next, "a"), [(2, 4)]);
        let early = next.apply("a", &LockChange::Expire(2, 0), 5);
        assert_eq!(early, Err(LockError::NoSuchRequest), "the lease restarts when the lock is granted");
        let renewed = next.apply("a", &LockChange::Renew(2), 5).expect("it holds");
        assert_eq!(
            renewed.apply("a", &LockChange::Expire(2, 1), 6),
            Err(LockError::NoSuchRequest),
            "it was renewed"
        );
        let last = renewed.apply("a", &LockChange::Expire(2, 2), 6).expect("it is over");
        assert_eq!(holders(&last, "a"), [(3, 6)]);
        let none = last.apply("a", &LockChange::Release(3), 7).expect("it holds");
        assert_eq!(
            (none.all().count(), none.apply("a", &LockChange::Renew(3), 8)),
            (0, Err(LockError::NoSuchRequest))
        );
    }

    #[test]
    fn semaphores_have_slots_and_barriers_open_for_all() {
        let slots = LockKind::Semaphore(2);
        let three =
            after(&[("s", request(slots, "x")), ("s", request(slots, "y")), ("s", request(slots, "z"))]);
        assert_eq!(holders(&three, "s"), [(1, 1), (2, 2)]);
        assert_eq!(
            three.apply("s", &request(LockKind::Semaphore(1), "x"), 9),
            Err(LockError::KindMismatch(slots))
        );
        let barrier = LockKind::Barrier(2);
        let one = after(&[("b", request(barrier, "x"))]);
        let again = one.apply("b", &request(barrier, "x"), 2).expect("a retry");
        assert_eq!(
            (holders(&one, "b"), holders(&again, "b")),
            (vec![], vec![]),
            "one party does not open the barrier"
        );
        let two = one.apply("b", &request(barrier, "y"), 2).expect("accepted");
        assert_eq!(holders(&two, "b"), [(1, 2), (2, 2)]);
        let later = two.apply("b", &request(barrier, "z"), 3).expect("accepted");
        assert_eq!(later.get("b").expect("claimed").waiting().count(), 1, "it waits for the next round");
    }

    #[test]
    fn a_request_that_would_deadlock_is_rejected() {
        let lock = LockKind::Semaphore(1);
        let crossed =
            after(&[("a", request(lock, "x")), ("b", request(lock, "y")), ("a", request(lock, "y"))]);
        assert_eq!(crossed.apply("b", &request(lock, "x"), 4), Err(LockError::Deadlock));
        assert!(crossed.apply("b", &request(lock, "z"), 4).is_ok(), "another owner may wait");
        // Owners with the same name in different namespaces are unrelated.
        let apart =
            after(&[("1/a", request(lock, "x")), ("2/b", request(lock, "x")), ("2/b", request(lock, "y"))]);
        assert!(apart.apply("1/a", &request(lock, "y"), 4).is_ok());
        // Owner z will eventually release one of the two slots.
        let slots = LockKind::Semaphore(2);
        let shared = after(&[
            ("s", request(slots, "y")),
            ("s", request(slots, "z")),
            ("a", request(lock, "x")),
            ("a", request(lock, "y")),
        ]);
        assert!(shared.apply("s", &request(slots, "x"), 5).is_ok());
    }
}
