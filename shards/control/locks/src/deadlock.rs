//! Deadlock detection for client locks and semaphores.
//!
//! The detector simulates the best case. An owner is *unblocked* if it waits for nothing, or if all
//! its waiting requests are eventually granted. An unblocked owner releases everything it holds,
//! which may unblock others. An owner that is still blocked at the fixed point could proceed only
//! after a lease expires, so its request is rejected.

use std::collections::BTreeMap;

use super::{Lock, LockKind, LockRequest};

/// Maximum number of passes over all locks. A longer cycle goes undetected, and ends when one of
/// its leases expires.
const PASSES_MAX: usize = 64;

/// A lock that has waiting requests.
struct WaitQueue<'l> {
    lock: &'l Lock,
    waiting: Vec<&'l LockRequest>,
    /// Number of waiting requests that are known to be granted eventually.
    granted: usize,
}

/// The number of each owner's waiting requests that are not yet known to be granted.
type BlockedCounts<'l> = BTreeMap<&'l str, usize>;

fn is_unblocked(request: &LockRequest, blocked: &BlockedCounts<'_>) -> bool {
    blocked.get(&*request.owner).is_none_or(|left| *left == 0)
}

impl<'l> WaitQueue<'l> {
    /// Grants waiting requests in order while a slot will become free. A request of an owner that
    /// stays blocked keeps its slot.
    fn grant_waiters(&mut self, blocked: &mut BlockedCounts<'l>) {
        let slots = self.lock.holders().filter(|request| is_unblocked(request, blocked)).count();
        let mut taken =
            self.waiting[..self.granted].iter().filter(|request| !is_unblocked(request, blocked)).count();
        while let Some(request) = self.waiting.get(self.granted).filter(|_| taken < slots) {
            blocked.entry(&request.owner).and_modify(|left| *left -= 1);
            taken += usize::from(!is_unblocked(request, blocked));
            self.granted += 1;
        }
    }
}

/// Whether `owner` waits for a lock that will never be granted.
pub(crate) fn is_deadlocked<'l>(locks: impl Iterator<Item = &'l Lock>, owner: &str) -> bool {
    // Barriers are excluded, because another party may still arrive.
    let with_slots = locks.filter(|lock| matches!(lock.kind, LockKind::Semaphore(_)));
    let queues = with_slots.map(|lock| WaitQueue { lock, waiting: lock.waiting().collect(), granted: 0 });
    let mut queues: Vec<WaitQueue<'_>> = queues.filter(|queue| !queue.waiting.is_empty()).collect();
    let mut blocked = BlockedCounts::new();
    for request in queues.iter().flat_map(|queue| &queue.waiting) {
        *blocked.entry(&request.owner).or_default() += 1;
    }
    for _ in 0..PASSES_MAX {
        let before: usize = blocked.values().sum();
        queues.iter_mut().for_each(|queue| queue.grant_waiters(&mut blocked));
        if blocked.values().sum::<usize>() == before {
            return blocked.get(owner).is_some_and(|left| *left > 0);
        }
    }
    false
}
