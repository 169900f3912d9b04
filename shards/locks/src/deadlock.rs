//! Deadlock detection for client locks and semaphores.
//!
//! The detector simulates the best case. An owner is *unblocked* if it waits for nothing, or if all
//! its waiting requests are eventually granted. An unblocked owner releases everything it holds,
//! which may unblock others. An owner that is still blocked at the fixed point could proceed only
//! after a lease expires, so its request is rejected.

use std::collections::BTreeMap;

use super::{Claim, Lock, Rule};

/// Maximum number of passes over all locks. A longer cycle goes undetected, and ends when one of
/// its leases expires.
const LOOKS_MAX: usize = 64;

/// A lock that has waiting requests.
struct Queue<'l> {
    lock: &'l Lock,
    waiting: Vec<&'l Claim>,
    /// Number of waiting requests that are known to be granted eventually.
    served: usize,
}

/// The number of each owner's waiting requests that are not yet known to be granted.
type InVain<'l> = BTreeMap<&'l str, usize>;

fn is_free(claim: &Claim, in_vain: &InVain<'_>) -> bool {
    in_vain.get(&*claim.owner).is_none_or(|left| *left == 0)
}

impl<'l> Queue<'l> {
    /// Grants waiting requests in order while a slot will become free. A request of an owner that
    /// stays blocked keeps its slot.
    fn serve(&mut self, in_vain: &mut InVain<'l>) {
        let slots = self.lock.holders().filter(|claim| is_free(claim, in_vain)).count();
        let mut taken = self.waiting[..self.served].iter().filter(|claim| !is_free(claim, in_vain)).count();
        while let Some(claim) = self.waiting.get(self.served).filter(|_| taken < slots) {
            in_vain.entry(&claim.owner).and_modify(|left| *left -= 1);
            taken += usize::from(!is_free(claim, in_vain));
            self.served += 1;
        }
    }
}

/// Whether `owner` waits for a lock that will never be granted.
pub(crate) fn is_stuck<'l>(locks: impl Iterator<Item = &'l Lock>, owner: &str) -> bool {
    // Barriers are excluded, because another party may still arrive.
    let with_slots = locks.filter(|lock| matches!(lock.rule, Rule::Slots(_)));
    let queues = with_slots.map(|lock| Queue { lock, waiting: lock.waiting().collect(), served: 0 });
    let mut queues: Vec<Queue<'_>> = queues.filter(|queue| !queue.waiting.is_empty()).collect();
    let mut in_vain = InVain::new();
    for claim in queues.iter().flat_map(|queue| &queue.waiting) {
        *in_vain.entry(&claim.owner).or_default() += 1;
    }
    for _ in 0..LOOKS_MAX {
        let before: usize = in_vain.values().sum();
        queues.iter_mut().for_each(|queue| queue.serve(&mut in_vain));
        if in_vain.values().sum::<usize>() == before {
            return in_vain.get(owner).is_some_and(|left| *left > 0);
        }
    }
    false
}
