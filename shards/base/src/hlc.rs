//! Hybrid logical clock: 48 bits of wall milliseconds, 16 bits of counter (Kulkarni et al., 2014).
//!
//! Invariant: `HlcClock::now` never returns a timestamp twice nor one below an earlier one,
//! whatever the wall clock does; after a restart, `observe` has to be called with the stored
//! high-water mark.

use serde::{Deserialize, Serialize};

/// A hybrid logical timestamp. `0` precedes all others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Hlc(pub u64);

impl Hlc {
    /// Makes a timestamp from milliseconds since 1970 and a counter.
    #[must_use]
    pub const fn new(wall_ms: u64, counter: u16) -> Self {
        Self((wall_ms << 16) | counter as u64)
    }
    /// The wall time of the timestamp, in milliseconds since 1970.
    #[must_use]
    pub const fn wall_ms(self) -> u64 {
        self.0 >> 16
    }
    /// The counter of the timestamp, which orders timestamps of one millisecond.
    #[must_use]
    pub const fn counter(self) -> u16 {
        self.0 as u16
    }

    /// Checks a timestamp from another site against the local clock, in milliseconds since 1970.
    ///
    /// # Errors
    /// [`SkewTooLarge`] if it leads that clock by more than [`HLC_SKEW_MS_MAX`].
    pub fn check_skew(self, clock_ms: u64) -> Result<(), SkewTooLarge> {
        match self.wall_ms().saturating_sub(clock_ms) {
            0..=HLC_SKEW_MS_MAX => Ok(()),
            ahead_ms => Err(SkewTooLarge { ahead_ms }),
        }
    }
}

/// How far another site's timestamp may be ahead of the local wall clock, in milliseconds.
pub const HLC_SKEW_MS_MAX: u64 = 500;

/// A timestamp of another site is too far in the future to be merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SkewTooLarge {
    /// How far the timestamp is ahead of the local wall clock, in milliseconds.
    pub ahead_ms: u64,
}

/// Generates the timestamps of one shard.
#[derive(Clone, Debug, Default)]
pub struct HlcClock {
    last: u64,
}

impl HlcClock {
    /// The next timestamp, given the wall clock in milliseconds.
    pub fn now(&mut self, wall_ms: u64) -> Hlc {
        self.last = Hlc::new(wall_ms, 0).0.max(self.last + 1);
        Hlc(self.last)
    }

    /// Makes every later timestamp greater than `seen`.
    pub fn observe(&mut self, seen: Hlc) {
        self.last = self.last.max(seen.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn never_repeats_and_never_goes_back() {
        let mut clock = HlcClock::default();
        let (first, second) = (clock.now(1_000), clock.now(1_000));
        let back = clock.now(10);
        assert!(first < second && second < back);
        assert_eq!((second.wall_ms(), second.counter()), (1_000, 1));
    }

    #[test]
    fn a_timestamp_more_than_half_a_second_ahead_is_rejected() {
        assert_eq!(Hlc::new(10, 0).check_skew(1_000), Ok(()));
        assert_eq!(Hlc::new(1_500, 7).check_skew(1_000), Ok(()));
        assert_eq!(Hlc::new(1_501, 0).check_skew(1_000), Err(SkewTooLarge { ahead_ms: 501 }));
    }
}
