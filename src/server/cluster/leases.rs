//! Leases of the locks of clients: which of them are over.
//!
//! Invariant: a lease lasts at least as long as was promised, by the clock of the node that leads; a new leader counts from when it first saw the claim.
//! Runs on the thread "links".

use std::{collections::BTreeMap, time::Duration};

use stria_locks::{LockChange, Locks};
use stria_meta::Command;
use tokio::time::Instant;

/// How many ends of leases are proposed at once: changes of buckets and takeovers go the same way.
const ENDS_MAX: usize = 32;
/// Time after which the end of a lease is proposed again.
const REPEAT: Duration = Duration::from_secs(5);

/// What this node knows of a claim.
#[derive(Clone, Copy)]
struct Known {
    renewals: u64,
    /// When this node saw the last renewal.
    since: Instant,
    /// When the end of the lease was proposed last; `None` when it was not.
    ended: Option<Instant>,
}

/// The claims of all locks by their tickets.
#[derive(Default)]
pub(super) struct Leases(BTreeMap<u64, Known>);

impl Leases {
    /// The ends of leases that are over now, some of them.
    pub(super) fn over(&mut self, locks: &Locks, now: Instant) -> Vec<Command> {
        let (mut known, mut over) = (BTreeMap::new(), Vec::new());
        for (name, lock) in locks.all() {
            for claim in &lock.requests {
                let new = Known { renewals: claim.renewals, since: now, ended: None };
                let before = self.0.get(&claim.ticket).filter(|known| known.renewals == claim.renewals);
                let mut of = before.copied().unwrap_or(new);
                let lease = Duration::from_millis(u64::from(claim.lease_ms));
                let is_asked = of.ended.is_some_and(|at| now.duration_since(at) < REPEAT);
                if now.duration_since(of.since) >= lease && !is_asked && over.len() < ENDS_MAX {
                    of.ended = Some(now);
                    let change = LockChange::Expire(claim.ticket, claim.renewals);
                    over.push(Command::Lock { name: name.to_owned(), change });
                }
                known.insert(claim.ticket, of);
            }
        }
        self.0 = known;
        over
    }
}

#[cfg(test)]
mod tests {
    use stria_locks::LockKind;

    use super::*;

    #[test]
    fn a_lease_is_over_when_nobody_renews_it() {
        let (now, mut leases) = (Instant::now(), Leases::default());
        let claim = LockChange::Acquire { kind: LockKind::Semaphore(1), owner: "x".into(), lease_ms: 2_000 };
        let claimed = Locks::default().apply("a", &claim, 1).expect("free");
        let after = |seconds| now + Duration::from_secs(seconds);
        assert_eq!((leases.over(&claimed, now).len(), leases.over(&claimed, after(1)).len()), (0, 0));
        let renewed = claimed.apply("a", &LockChange::Renew(1), 2).expect("it holds");
        assert!(leases.over(&renewed, after(2)).is_empty(), "it begins anew");
        let end = Command::Lock { name: "a".into(), change: LockChange::Expire(1, 2) };
        assert_eq!(leases.over(&renewed, after(4)), [end]);
        assert!(leases.over(&renewed, after(5)).is_empty(), "it is under way");
        assert!(leases.over(&Locks::default(), after(9)).is_empty() && leases.0.is_empty());
    }
}
