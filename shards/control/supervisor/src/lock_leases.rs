//! Expiry of the leases on client locks.
//!
//! The replicated lock table contains no timestamps, only a renewal counter for each request. The
//! Raft leader records, on its own monotonic clock, when it first saw each counter value. Once the
//! lease duration has passed, it proposes an expiry that names this value. A renewal that commits
//! first changes the counter, so the expiry is then rejected.
//!
//! A new leader starts all timers from zero. A lease can therefore last longer than promised, but
//! never shorter.

use std::{collections::BTreeMap, time::Duration};

use stria_locks::{LockChange, Locks};

use crate::{MonoTime, SupervisorCommand};

/// Maximum number of expiries per tick, so that they do not delay failover in the shared Raft log.
const EXPIRIES_PER_TICK: usize = 32;
/// An expiry that has not taken effect is proposed again after this long.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone, Copy)]
struct LeaseTimer {
    renewals: u64,
    /// When the leader first saw this value of `renewals`.
    renewed_at: MonoTime,
    /// When the leader last proposed to expire the lease, if it has.
    expiry_proposed_at: Option<MonoTime>,
}

/// The leader's timers for all lock requests, by ticket.
#[derive(Default)]
pub(crate) struct LockLeaseTable(BTreeMap<u64, LeaseTimer>);

impl LockLeaseTable {
    /// Updates the timers from `locks`, and returns the commands that expire overdue leases.
    pub fn expire(&mut self, locks: &Locks, now: MonoTime) -> Vec<SupervisorCommand> {
        let (mut timers, mut commands) = (BTreeMap::new(), Vec::new());
        for (name, lock) in locks.all() {
            for request in &lock.requests {
                let restarted =
                    LeaseTimer { renewals: request.renewals, renewed_at: now, expiry_proposed_at: None };
                let running = self.0.get(&request.ticket).filter(|timer| timer.renewals == request.renewals);
                let mut timer = running.copied().unwrap_or(restarted);
                let is_overdue =
                    now.duration_since(timer.renewed_at) >= Duration::from_millis(request.lease_ms.into());
                let is_pending =
                    timer.expiry_proposed_at.is_some_and(|at| now.duration_since(at) < RETRY_INTERVAL);
                if is_overdue && !is_pending && commands.len() < EXPIRIES_PER_TICK {
                    timer.expiry_proposed_at = Some(now);
                    let change = LockChange::Expire(request.ticket, request.renewals);
                    commands.push(SupervisorCommand::ChangeLock { name: name.to_owned(), change });
                }
                timers.insert(request.ticket, timer);
            }
        }
        self.0 = timers;
        commands
    }
}

#[cfg(test)]
mod tests {
    use stria_locks::LockKind;

    use super::*;

    #[test]
    fn a_lease_expires_unless_it_is_renewed() {
        let mut table = LockLeaseTable::default();
        let acquire =
            LockChange::Acquire { kind: LockKind::Semaphore(1), owner: "x".into(), lease_ms: 2_000 };
        let held = Locks::default().apply("a", &acquire, 1).expect("free");
        let at = |seconds| MonoTime::default() + Duration::from_secs(seconds);
        assert_eq!((table.expire(&held, at(0)).len(), table.expire(&held, at(1)).len()), (0, 0));
        let renewed = held.apply("a", &LockChange::Renew(1), 2).expect("held");
        assert!(table.expire(&renewed, at(2)).is_empty(), "the renewal restarts the timer");
        let expiry = SupervisorCommand::ChangeLock { name: "a".into(), change: LockChange::Expire(1, 2) };
        assert_eq!(table.expire(&renewed, at(4)), [expiry]);
        assert!(table.expire(&renewed, at(5)).is_empty(), "the expiry is pending");
        assert!(table.expire(&Locks::default(), at(9)).is_empty() && table.0.is_empty());
    }
}
