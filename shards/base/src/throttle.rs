//! Throttles for background work.
//!
//! Background work runs in short steps and pauses between them. The types here only compute the
//! length of a pause. The caller reads the clock and sleeps, so the simulator runs the same code.

use std::{cell::Cell, num::NonZeroU64};

const NS_PER_SECOND: u128 = 1_000_000_000;

/// Limits work to a share of the elapsed time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Throttle {
    share_percent: u32,
    pause_ns_max: u64,
}

impl Throttle {
    /// A throttle that never pauses.
    pub const UNLIMITED: Self = Self::time_share(100);

    /// Creates a throttle that allows work for `share_percent` percent of the time.
    ///
    /// # Panics
    /// If `share_percent` is not in `1..=100`.
    #[must_use]
    pub const fn time_share(share_percent: u32) -> Self {
        assert!(share_percent >= 1 && share_percent <= 100, "a share must be 1 to 100 percent");
        Self { share_percent, pause_ns_max: u64::MAX }
    }

    /// Caps each pause, so that one step on a stalled drive does not suspend the work for hours.
    #[must_use]
    pub const fn with_pause_ns_max(self, pause_ns_max: u64) -> Self {
        Self { pause_ns_max, ..self }
    }

    /// Returns the share of time that the work may take, 1 to 100 percent.
    #[must_use]
    pub const fn share_percent(self) -> u32 {
        self.share_percent
    }

    /// Returns how long to pause after a step that took `busy_ns`, in nanoseconds.
    #[must_use]
    pub fn pause_ns(self, busy_ns: u64) -> u64 {
        let share = u64::from(self.share_percent);
        (busy_ns.saturating_mul(100 - share) / share).min(self.pause_ns_max)
    }
}

/// Limits work to a number of bytes per second.
///
/// Tasks of one core that share a throttle share its rate. Idle time earns no credit, so there is
/// no burst after a quiet period.
#[derive(Debug)]
pub struct ByteThrottle {
    bytes_per_second: Cell<NonZeroU64>,
    /// Monotonic time at which the rate has paid for all bytes charged so far.
    paid_until_ns: Cell<u64>,
}

impl ByteThrottle {
    /// Creates a throttle with the given rate.
    #[must_use]
    pub const fn new(bytes_per_second: NonZeroU64) -> Self {
        Self { bytes_per_second: Cell::new(bytes_per_second), paid_until_ns: Cell::new(0) }
    }

    /// Changes the rate for the bytes that are charged from now on.
    pub fn set_rate(&self, bytes_per_second: NonZeroU64) {
        self.bytes_per_second.set(bytes_per_second);
    }

    /// Charges `bytes` at the monotonic time `now_ns`. Returns how long to pause, in nanoseconds.
    #[must_use]
    pub fn pause_ns(&self, now_ns: u64, bytes: u64) -> u64 {
        let cost_ns = u128::from(bytes) * NS_PER_SECOND / u128::from(self.bytes_per_second.get().get());
        let start_ns = self.paid_until_ns.get().max(now_ns);
        self.paid_until_ns.set(start_ns.saturating_add(u64::try_from(cost_ns).unwrap_or(u64::MAX)));
        self.paid_until_ns.get() - now_ns
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_is_proportional_to_the_step() {
        assert_eq!(Throttle::time_share(10).pause_ns(100), 900);
        assert_eq!(Throttle::time_share(10).with_pause_ns_max(500).pause_ns(100), 500);
        assert_eq!(Throttle::UNLIMITED.pause_ns(u64::MAX), 0);
    }

    #[test]
    fn byte_rate_is_shared_and_idle_time_earns_no_credit() {
        let throttle = ByteThrottle::new(NonZeroU64::new(1_000_000_000).expect("not zero"));
        assert_eq!(throttle.pause_ns(0, 100), 100);
        assert_eq!(throttle.pause_ns(40, 100), 160);
        assert_eq!(throttle.pause_ns(10_000, 100), 100);
    }
}
