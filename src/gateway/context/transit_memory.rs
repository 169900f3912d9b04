//! One core's memory for the bodies that replication and tiers have in transit.
//!
//! A transfer is charged to nested shares, the smallest first. A slow endpoint holds only its own
//! share, the endpoints of one account hold only that account's, and no account holds the memory of
//! the sites.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc};

use stria_base::MIB;
use stria_env::sync::{Permit, Semaphore};

/// The most memory that the local bodies of one object take in a transfer: a few chunks.
pub const TRANSFER_BYTES_MAX: u64 = MIB;

/// A part of the [`TransitMemory`].
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemoryShare {
    /// The transfers to the destination with this id.
    Endpoint(u64),
    /// The segments and parts that are written to any tier, beyond the core's first.
    TierUploads,
    /// The transfers of one account.
    Account(String),
    /// All transfers but those to sites.
    AllAccounts,
    /// The transfers to sites.
    AllSites,
}

/// The memory that all shards of a core share for bodies in transit.
pub struct TransitMemory {
    total_bytes: u64,
    /// The shares that are in use.
    shares: RefCell<BTreeMap<MemoryShare, Rc<Semaphore>>>,
}

impl TransitMemory {
    /// Creates a budget of `total_bytes`.
    #[must_use]
    pub fn new(total_bytes: u64) -> Self {
        Self { total_bytes, shares: RefCell::default() }
    }

    /// Waits for `bytes` of each of `shares`, or for the size of the smallest if that is less.
    pub async fn reserve(&self, shares: &[MemoryShare], bytes: u64) -> Vec<Permit> {
        let bytes = shares.iter().map(|share| self.share_bytes(share)).fold(bytes, u64::min);
        let mut permits = Vec::new();
        for share in shares {
            permits.push(self.semaphore(share).take(bytes).await);
        }
        permits
    }

    /// Takes `bytes` of each of `shares`, unless that would require waiting.
    #[must_use]
    pub fn try_reserve(&self, shares: &[MemoryShare], bytes: u64) -> Option<Vec<Permit>> {
        shares.iter().map(|share| self.semaphore(share).try_take(bytes)).collect()
    }

    /// Takes a unit of `reserved`, which stands for `bytes` that are already set aside. If none is
    /// free, takes spare memory of `shares` instead. If there is none either, waits for the unit.
    pub async fn take_reserved_or_spare(
        &self,
        reserved: &Rc<Semaphore>,
        shares: &[MemoryShare],
        bytes: u64,
    ) -> Vec<Permit> {
        if reserved.free() == 0
            && let Some(spare) = self.try_reserve(shares, bytes)
        {
            return spare;
        }
        vec![reserved.take(1).await]
    }

    /// Returns the most memory that transfers can hold, in bytes.
    #[must_use]
    pub fn bytes_max(&self) -> u64 {
        self.share_bytes(&MemoryShare::AllAccounts) + self.share_bytes(&MemoryShare::AllSites)
    }

    /// Returns the memory that transfers hold, in bytes.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        let shares = self.shares.borrow();
        let used =
            |share: &MemoryShare| shares.get(share).map_or(0, |it| self.share_bytes(share) - it.free());
        used(&MemoryShare::AllAccounts) + used(&MemoryShare::AllSites)
    }

    /// Returns the size of `share`. It exceeds each share within it.
    fn share_bytes(&self, share: &MemoryShare) -> u64 {
        let (eighths, transfers_min) = match share {
            MemoryShare::Endpoint(_) | MemoryShare::TierUploads => (2, 1),
            MemoryShare::Account(_) | MemoryShare::AllSites => (3, 2),
            MemoryShare::AllAccounts => (5, 3),
        };
        (self.total_bytes / 8 * eighths).max(transfers_min * TRANSFER_BYTES_MAX)
    }

    fn semaphore(&self, share: &MemoryShare) -> Rc<Semaphore> {
        let mut shares = self.shares.borrow_mut();
        if let Some(semaphore) = shares.get(share) {
            return semaphore.clone();
        }
        shares.retain(|_, semaphore| Rc::strong_count(semaphore) > 1);
        let semaphore = Semaphore::new(self.share_bytes(share));
        shares.insert(share.clone(), semaphore.clone());
        semaphore
    }
}

#[cfg(test)]
mod tests {
    use std::{
        pin::pin,
        task::{Context, Waker},
    };

    use super::*;

    #[test]
    fn spare_memory_is_taken_only_while_the_reserved_memory_is_in_use() {
        let memory = TransitMemory::new(8 * MIB);
        let reserved = Semaphore::new(1);
        let shares = [MemoryShare::TierUploads, MemoryShare::AllAccounts];
        let take = || {
            let taking = pin!(memory.take_reserved_or_spare(&reserved, &shares, 2 * MIB));
            taking.poll(&mut Context::from_waker(Waker::noop()))
        };
        let first = take();
        assert_eq!(memory.used_bytes(), 0);
        let second = take();
        assert_eq!(memory.used_bytes(), 2 * MIB);
        assert!(first.is_ready() && second.is_ready());
        assert!(take().is_pending());
    }

    #[test]
    fn tiers_and_replication_together_stay_within_the_memory() {
        for total_bytes in [8 * MIB, 64 * MIB] {
            let memory = TransitMemory::new(total_bytes);
            let fill = |shares: [MemoryShare; 2]| -> Vec<Vec<Permit>> {
                (0..100).map_while(|_| memory.try_reserve(&shares, MIB)).collect()
            };
            let mut held = fill([MemoryShare::TierUploads, MemoryShare::AllAccounts]);
            assert_eq!(memory.used_bytes(), total_bytes / 4);
            for id in 0..4 {
                held.extend(fill([MemoryShare::Endpoint(id), MemoryShare::AllAccounts]));
                held.extend(fill([MemoryShare::Endpoint(4 + id), MemoryShare::AllSites]));
            }
            assert_eq!(held.len() as u64 * MIB, total_bytes);
            assert_eq!(memory.used_bytes(), total_bytes);
            drop(held);
            assert_eq!(memory.used_bytes(), 0);
        }
    }
}
