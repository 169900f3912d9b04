//! The phi accrual failure detector (Hayashibara et al., 2004).
//!
//! The detector fits a normal distribution to a drive's recent heartbeat intervals. *Phi* is the
//! negative decimal logarithm of the probability that a live drive stays silent for as long as this
//! one has. A drive is suspected when phi reaches a threshold, but never before
//! [`SILENCE_MIN`] and always after [`SILENCE_MAX`]. A steady drive is thus detected quickly,
//! while one with erratic heartbeats does not fail over again and again. Safety rests on leases and
//! epochs, never on this detector.

use std::{collections::VecDeque, time::Duration};

use crate::{HEARTBEAT_INTERVAL, MonoTime, heartbeat::SILENCE_MIN};

/// The longest silence that is ever tolerated.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// Number of intervals that the distribution is fitted to.
const WINDOW: usize = 200;
/// Longer intervals count as this long, so that one outage does not delay the next detection.
const INTERVAL_MAX: Duration = Duration::from_secs(4);
/// The lowest standard deviation, in seconds.
const DEVIATION_MIN_S: f64 = 0.05;

/// The heartbeat history of one incarnation of one drive.
pub(crate) struct PhiAccrual {
    incarnation: u64,
    last_seen: MonoTime,
    /// The latest intervals in seconds, oldest first. It starts out full of regular ones.
    intervals: VecDeque<f64>,
}

impl PhiAccrual {
    /// Starts a history with a process's first heartbeat.
    pub fn new(incarnation: u64, last_seen: MonoTime) -> Self {
        Self { incarnation, last_seen, intervals: vec![HEARTBEAT_INTERVAL.as_secs_f64(); WINDOW].into() }
    }

    /// Records the drive's latest heartbeat, which may be the same as at the last call.
    pub fn observe(&mut self, incarnation: u64, last_seen: MonoTime) {
        if incarnation != self.incarnation {
            *self = Self::new(incarnation, last_seen);
        } else if last_seen > self.last_seen {
            self.intervals.pop_front();
            self.intervals
                .push_back(last_seen.duration_since(self.last_seen).min(INTERVAL_MAX).as_secs_f64());
            self.last_seen = last_seen;
        }
    }

    /// Whether a drive with this history has failed if it is silent for `silence`.
    pub fn suspects(&self, silence: Duration, threshold: u8) -> bool {
        silence >= SILENCE_MAX || silence >= SILENCE_MIN && self.phi(silence) >= f64::from(threshold)
    }

    fn phi(&self, silence: Duration) -> f64 {
        let mean = self.intervals.iter().sum::<f64>() / WINDOW as f64;
        let variance =
            self.intervals.iter().map(|interval| (interval - mean).powi(2)).sum::<f64>() / WINDOW as f64;
        let deviations = (silence.as_secs_f64() - mean) / variance.sqrt().max(DEVIATION_MIN_S);
        // This is the logistic approximation of the normal distribution (Bowling et al., 2009).
        (1.0 + (deviations * (1.5976 + 0.070566 * deviations * deviations)).exp()).log10()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the tolerated silence in tenths of a second, after the given intervals in
    /// milliseconds and a further restart if `restarts`.
    fn timeout(intervals: impl IntoIterator<Item = u64>, restarts: bool) -> u64 {
        let mut now = MonoTime::default();
        let mut detector = PhiAccrual::new(1, now);
        for interval in intervals {
            now = now + Duration::from_millis(interval);
            detector.observe(1, now);
        }
        detector.observe(1 + u64::from(restarts), now);
        (0..200).find(|tenths| detector.suspects(Duration::from_millis(tenths * 100), 8)).expect("bounded")
    }

    #[test]
    fn the_timeout_follows_the_jitter_within_its_bounds() {
        let erratic = || [500, 500, 500, 1_900].into_iter().cycle().take(200);
        assert_eq!(timeout([500; 300], false), 14);
        assert_eq!(timeout([500, 600_000, 500], false), 19, "one outage hardly counts as jitter");
        assert_eq!(timeout(erratic(), false), 41);
        assert_eq!(timeout([500, 9_000].repeat(100), false), 100);
        assert_eq!(timeout(erratic().chain([500; 200]), false), 14, "old jitter is forgotten");
        assert_eq!(timeout(erratic(), true), 14, "a new process has a new history");
    }
}
