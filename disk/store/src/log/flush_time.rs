//! How long a core's log takes to bring a frame onto stable media.
//!
//! Invariant: a frame counts as much as the time that has passed since the one before, so the figure is what a write meets on average,
//! whether many frames are written or few. Owned by one core.

/// The figure follows a drive that becomes slower or faster within about this time, nanoseconds.
const AVERAGING_WINDOW_NS: u64 = 2_000_000_000;
/// After this time without a frame the figure says nothing of the drive any more, nanoseconds. One slow frame must not make a cluster call its node slow, which
/// takes five seconds.
const STALE_NS: u64 = 4_000_000_000;

/// The times that frames took.
#[derive(Default)]
pub(crate) struct FlushTime {
    mean_ns: u64,
    /// When the frame under way was begun, monotonic nanoseconds.
    begun_ns: Option<u64>,
    /// When the last frame was on stable media, monotonic nanoseconds.
    ended_ns: Option<u64>,
}

impl FlushTime {
    /// Takes note that a frame is begun.
    pub(crate) fn begin(&mut self, now_ns: u64) {
        self.begun_ns = Some(now_ns);
    }

    /// Takes note that the frame is on stable media, or has failed.
    pub(crate) fn end(&mut self, now_ns: u64) {
        let took_ns = now_ns - self.begun_ns.take().unwrap_or(now_ns);
        let passed_ns = self.ended_ns.replace(now_ns).map_or(u64::MAX, |ended_ns| now_ns - ended_ns);
        let weight = passed_ns as f64 / (passed_ns as f64 + AVERAGING_WINDOW_NS as f64);
        self.mean_ns = (self.mean_ns as f64 * (1.0 - weight) + took_ns as f64 * weight).round() as u64;
    }

    /// The figure now, nanoseconds: at least as long as the frame under way takes already, because a drive that hangs ends none. `None` when no frame
    /// was written for a while.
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
    fn the_figure_follows_the_drive_and_not_one_slow_frame() {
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
