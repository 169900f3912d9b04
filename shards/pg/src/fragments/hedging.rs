//! Decides when a read of a fragment or replica is late, and how many extra reads may be sent.
//!
//! A read is late after a multiple of the median latency of reads of its size. One slow drive does
//! not move the median, as it would a high percentile, but an overloaded cluster does.
//!
//! Each ordinary read earns one credit. A hedged read costs [`LOST_COST`], most of which is
//! refunded if it finishes first. Useless reads thus add at most 1 %, and useful ones 25 %, which
//! covers one slow drive among four. Each core has its own state.

use std::{cell::Cell, rc::Rc, time::Duration};

use stria_base::MIB;
use stria_env::sync::{Permit, Semaphore};

/// The multiple of the median latency after which a read is late.
const MEDIANS_UNTIL_LATE: u32 = 6;
/// Shorter delays are common on a healthy host whose cores are busy.
const DELAY_MIN: Duration = Duration::from_millis(5);
/// The estimate before the first read, which suits a hard disk.
const INITIAL_MEDIAN: Duration = Duration::from_millis(10);
/// Each read moves the estimate by one part in this many.
const MEDIAN_STEPS: u32 = 16;
/// The largest read of each size class but the last, in bytes.
const CLASS_BYTES: [u64; 2] = [64 << 10, 256 << 10];

const LOST_COST: usize = 100;
const WON_COST: usize = 4;
/// Bounds a burst of hedged reads.
const CREDIT_MAX: usize = 16 * LOST_COST;
/// The least memory for extra reads, in bytes: eight cells, from which one of 8+4 is decoded.
const MEMORY_BYTES_MIN: u64 = 2 * MIB;

/// The observed latency of reads, and the budget for hedging them.
pub(crate) struct HedgePolicy {
    medians: [Cell<Duration>; CLASS_BYTES.len() + 1],
    credit: Cell<usize>,
    /// The bytes of the extra reads in flight, for which no client is charged.
    memory: Rc<Semaphore>,
    hedged_reads: Cell<u64>,
}

impl HedgePolicy {
    pub(crate) fn new(memory_bytes: u64) -> Self {
        Self {
            medians: std::array::from_fn(|_| Cell::new(INITIAL_MEDIAN)),
            credit: Cell::new(CREDIT_MAX / 2),
            memory: Semaphore::new(memory_bytes.max(MEMORY_BYTES_MIN)),
            hedged_reads: Cell::new(0),
        }
    }

    /// Returns the number of extra reads so far.
    pub(crate) fn hedged_reads(&self) -> u64 {
        self.hedged_reads.get()
    }

    /// Returns the time after which a read of `bytes` is late.
    pub(crate) fn delay(&self, bytes: u64) -> Duration {
        (self.median(bytes).get() * MEDIANS_UNTIL_LATE).max(DELAY_MIN)
    }

    /// Moves the estimate one step towards `latency`. It settles at the median.
    pub(crate) fn record_latency(&self, bytes: u64, latency: Duration) {
        self.median(bytes).update(|median| {
            let step = median / MEDIAN_STEPS + Duration::from_micros(1);
            latency.clamp(median.saturating_sub(step), median + step)
        });
    }

    /// Adds to the budget. An ordinary read is worth one credit.
    pub(crate) fn earn(&self, credits: usize) {
        self.credit.update(|credit| (credit + credits).min(CREDIT_MAX));
    }

    /// Charges for `reads` extra reads of `bytes` each, and returns their memory. Returns `None` if
    /// the budget does not allow them.
    pub(crate) fn try_hedge(&self, reads: usize, bytes: u64) -> Option<Permit> {
        let left = self.credit.get().checked_sub(reads * LOST_COST)?;
        let memory = self.memory.try_take(reads as u64 * bytes)?;
        self.credit.set(left);
        self.hedged_reads.update(|count| count + reads as u64);
        Some(memory)
    }

    /// Records that `reads` extra reads have finished before the late ones.
    pub(crate) fn record_win(&self, reads: usize) {
        self.earn(reads * (LOST_COST - WON_COST));
    }

    fn median(&self, bytes: u64) -> &Cell<Duration> {
        &self.medians[CLASS_BYTES.partition_point(|largest| *largest < bytes)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_follows_most_reads_and_ignores_one_slow_drive() {
        let policy = HedgePolicy::new(0);
        for usual_ms in [2, 100, 2] {
            for read in 0..400 {
                policy
                    .record_latency(4096, Duration::from_millis(if read % 4 == 0 { 2000 } else { usual_ms }));
            }
            assert_eq!(policy.delay(4096), Duration::from_millis(6 * usual_ms));
        }
        assert_eq!(policy.delay(1 << 20), 6 * INITIAL_MEDIAN);
    }

    #[test]
    fn extra_reads_in_flight_stay_within_their_memory() {
        for mebibytes in [2, 6] {
            let policy = HedgePolicy::new(mebibytes * MIB);
            let running: Vec<_> = (0..100).filter_map(|_| policy.try_hedge(1, MIB)).collect();
            assert_eq!(policy.hedged_reads(), mebibytes);
            drop(running);
            assert!(policy.try_hedge(1, MIB).is_some(), "a refusal costs no credit");
        }
    }

    #[test]
    fn extra_reads_are_a_bounded_share_of_all_reads() {
        for (wins, expected) in [(false, 1_000..1_010), (true, 25_000..25_200)] {
            let policy = HedgePolicy::new(0);
            for _ in 0..100_000 {
                policy.earn(1);
                if policy.try_hedge(1, 4096).is_some() && wins {
                    policy.record_win(1);
                }
            }
            assert!(expected.contains(&policy.hedged_reads()), "{}", policy.hedged_reads());
        }
    }
}
