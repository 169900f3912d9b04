//! Measures the latency of making a log frame durable.
//!
//! The moving average weights each frame by the time since the previous one. It therefore reflects
//! the latency that a write sees on average, whether the log is busy or nearly idle. Owned by one
//! core.

/// The time constant of the moving average, in nanoseconds.
const AVERAGING_WINDOW_NS: u64 = 2_000_000_000;
/// The average expires after this many nanoseconds without a frame. This is below the five seconds
/// that slow-node detection needs, so a single slow frame cannot trigger it.
const STALE_NS: u64 = 4_000_000_000;

/// A moving average of frame write latency.
#[derive(Default)]
pub(crate) struct FlushTime {
    mean_ns: u64,
    /// When the frame in flight was started, in monotonic nanoseconds.
    begun_ns: Option<u64>,
    /// When the last frame became durable, in monotonic nanoseconds.
    ended_ns: Option<u64>,
}

impl FlushTime {
    /// Records the start of a frame write.
    pub(crate) fn begin(&mut self, now_ns: u64) {
        self.begun_ns = Some(now_ns);
    }

    /// Records that the frame became durable or failed.
    pub(crate) fn end(&mut self, now_ns: u64) {
        let took_ns = now_ns - self.begun_ns.take().unwrap_or(now_ns);
        let passed_ns = self.ended_ns.replace(now_ns).map_or(u64::MAX, |ended_ns| now_ns - ended_ns);
        let weight = passed_ns as f64 / (passed_ns as f64 + AVERAGING_WINDOW_NS as f64);
        self.mean_ns = (self.mean_ns as f64 * (1.0 - weight) + took_ns as f64 * weight).round() as u64;
    }

    /// Ends a frame whose time says nothing about the latency of writes, unless it hangs.
    pub(crate) fn end_unmeasured(&mut self) {
        self.begun_ns = None;
    }

    /// The current latency estimate in nanoseconds, or `None` if no frame was written recently. It
    /// is at least the age of the frame in flight, because a hung drive never completes one.
    pub(crate) fn now(&self, now_ns: u64) -> Option<u64> {
        let in_flight_ns = self.begun_ns.map(|begun_ns| now_ns - begun_ns);
        let is_fresh = self.ended_ns.is_some_and(|ended_ns| now_ns - ended_ns < STALE_NS);
        (is_fresh || in_flight_ns.is_some()).then(|| self.mean_ns.max(in_flight_ns.unwrap_or(0)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// Frames that take `took_ms` each, with a pause of `pause_ms` in between, for `for_ms`.
    fn write(times: &mut FlushTime, now_ms: &mut u64, (took_ms, pause_ms, for_ms): (u64, u64, u64)) {
        let until_ms = *now_ms + for_ms;
        while *now_ms < until_ms {
            times.begin(*now_ms * MS);
            times.end((*now_ms + took_ms) * MS);
            *now_ms += took_ms + pause_ms;
        }
    }

    #[test]
    fn the_average_tracks_the_drive_and_ignores_one_slow_frame() {
        let (mut times, mut now_ms) = (FlushTime::default(), 7);
        assert_eq!(times.now(0), None);
        write(&mut times, &mut now_ms, (1, 1, 5_000));
        assert_eq!(times.now(now_ms * MS), Some(MS));
        write(&mut times, &mut now_ms, (100, 0, 100));
        write(&mut times, &mut now_ms, (1, 1, 1_000));
        assert!(times.now(now_ms * MS).expect("it writes") < 5 * MS);
        write(&mut times, &mut now_ms, (100, 20, 6_000));
        assert!((80 * MS..=100 * MS).contains(&times.now(now_ms * MS).expect("it writes")));
        write(&mut times, &mut now_ms, (1, 1, 20_000));
        assert!(times.now(now_ms * MS).expect("it writes") < 2 * MS);
    }

    #[test]
    fn a_drive_that_hangs_is_slow_and_one_without_work_unknown() {
        let (mut times, mut now_ms) = (FlushTime::default(), 0);
        write(&mut times, &mut now_ms, (1, 0, 10));
        assert_eq!(times.now(now_ms * MS + STALE_NS), None);
        times.begin(now_ms * MS);
        assert_eq!(times.now(now_ms * MS + 2 * STALE_NS), Some(2 * STALE_NS));
    }
}
