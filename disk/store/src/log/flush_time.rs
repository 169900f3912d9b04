//! Measures the latency of making a log frame durable.
//!
//! The moving average weights each frame by the time since the previous one. It therefore reflects
//! the latency that a write sees on average, whether the log is busy or nearly idle. Owned by one
//! shard.
//!
//! One slow frame does not make a drive slow, but would dominate the average for many seconds. A
//! frame therefore counts in full only until the next one ends. From then on, it counts as no
//! slower than the slowest recent frame before it.
//!
//! Time in which the core did not run says nothing about the drive, so all ages are measured on a
//! clock that skips most of a pause.

/// The time constant of the moving average, in nanoseconds.
const AVERAGING_WINDOW_NS: u64 = 2_000_000_000;
/// The average expires after this many nanoseconds without a frame, and a frame counts in full for
/// at most this long after its start. This is below the five seconds that slow-drive detection
/// needs, so a single frame triggers that only by being in flight for so long.
const STALE_NS: u64 = 4_000_000_000;
/// The most nanoseconds that count between two calls. A core that runs asks for the latency more
/// often.
const GAP_MAX_NS: u64 = 1_000_000_000;
/// The most nanoseconds that the frame in flight counts towards the peak. It may be the first sign
/// that all drives have become slow, but it may also hang.
const IN_FLIGHT_PEAK_MAX_NS: u64 = 250_000_000;

/// A moving average of frame write latency. All methods take the monotonic time.
#[derive(Default)]
pub(crate) struct FlushTime {
    /// The monotonic time of the last call.
    called_ns: u64,
    /// The time for which the core has run. The starts and ends of frames are read from this clock.
    running_ns: u64,
    mean_ns: u64,
    /// The latency of the slowest recent frame. It decays like the average.
    peak_ns: u64,
    /// When the frame in flight was started.
    begun_ns: Option<u64>,
    last: Option<MeasuredFrame>,
}

/// A frame that has become durable or failed.
#[derive(Clone, Copy)]
struct MeasuredFrame {
    begun_ns: u64,
    ended_ns: u64,
    /// The average in which this frame counts in full.
    mean_ns: u64,
}

impl FlushTime {
    /// Advances the clock of the running time, and reads it.
    fn advance(&mut self, mono_ns: u64) -> u64 {
        self.running_ns += mono_ns.saturating_sub(self.called_ns).min(GAP_MAX_NS);
        self.called_ns = mono_ns;
        self.running_ns
    }

    /// Records the start of a frame write.
    pub(crate) fn begin(&mut self, mono_ns: u64) {
        self.begun_ns = Some(self.advance(mono_ns));
    }

    /// Records that the frame became durable or failed.
    pub(crate) fn end(&mut self, mono_ns: u64) {
        let ended_ns = self.advance(mono_ns);
        let begun_ns = self.begun_ns.take().unwrap_or(ended_ns);
        let took_ns = ended_ns - begun_ns;
        let idle_ns = self.last.map_or(u64::MAX, |last| begun_ns - last.ended_ns);
        let average = |old_ns: u64, frame_ns: u64| {
            let passed_ns = idle_ns.saturating_add(frame_ns) as f64;
            let weight = passed_ns / (passed_ns + AVERAGING_WINDOW_NS as f64);
            (old_ns as f64 * (1.0 - weight) + frame_ns as f64 * weight).round() as u64
        };
        self.last = Some(MeasuredFrame { begun_ns, ended_ns, mean_ns: average(self.mean_ns, took_ns) });
        self.mean_ns = average(self.mean_ns, took_ns.min(self.peak_ns));
        self.peak_ns = average(self.peak_ns, took_ns).max(took_ns);
    }

    /// Records the end of a frame, but leaves its duration out of the average. This is for markers
    /// and for the first frame after a start, which are not typical of client writes. While such a
    /// frame is in flight, its age still counts, so that a hung drive is noticed.
    pub(crate) fn end_unmeasured(&mut self) {
        self.begun_ns = None;
    }

    /// The current latency estimate in nanoseconds, or `None` if no frame was written recently. It
    /// is at least the age of the frame in flight, because a hung drive never completes one.
    pub(crate) fn now(&mut self, mono_ns: u64) -> Option<u64> {
        let now_ns = self.advance(mono_ns);
        let in_flight_ns = self.begun_ns.map(|begun_ns| now_ns - begun_ns);
        let is_fresh = self.last.is_some_and(|last| now_ns - last.ended_ns < STALE_NS);
        let counted_in_full = self.last.filter(|last| now_ns - last.begun_ns < STALE_NS);
        let mean_ns = counted_in_full.map_or(self.mean_ns, |last| last.mean_ns);
        (is_fresh || in_flight_ns.is_some()).then(|| mean_ns.max(in_flight_ns.unwrap_or(0)))
    }

    /// The latency of the slowest recent frame in nanoseconds, including the one in flight.
    pub(crate) fn peak(&mut self, mono_ns: u64) -> u64 {
        self.now(mono_ns).map_or(0, |latency_ns| self.peak_ns.max(latency_ns.min(IN_FLIGHT_PEAK_MAX_NS)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;
    const POLL_MS: u64 = 250;

    /// A drive whose latency is polled, and evaluated as by the supervisor.
    #[derive(Default)]
    struct PolledDrive {
        times: FlushTime,
        now_ms: u64,
        slow_for_ms: u64,
        /// When the latency had first been above 10 ms for five seconds.
        flagged_at_ms: Option<u64>,
    }

    impl PolledDrive {
        /// Returns a drive that has written frames of a millisecond for five seconds.
        fn fast() -> Self {
            let mut drive = Self::default();
            drive.write(1, 1, 5_000);
            drive
        }

        fn latency(&mut self) -> Option<u64> {
            self.times.now(self.now_ms * MS)
        }

        fn run(&mut self, for_ms: u64) {
            for _ in 0..for_ms {
                self.now_ms += 1;
                if self.now_ms.is_multiple_of(POLL_MS) {
                    let is_slow = self.latency().is_some_and(|ns| ns > 10 * MS);
                    self.slow_for_ms = if is_slow { self.slow_for_ms + POLL_MS } else { 0 };
                    if self.slow_for_ms >= 5_000 {
                        self.flagged_at_ms.get_or_insert(self.now_ms);
                    }
                }
            }
        }

        /// Writes frames that take `took_ms` each, with `idle_ms` in between, for `for_ms`.
        fn write(&mut self, took_ms: u64, idle_ms: u64, for_ms: u64) {
            let until_ms = self.now_ms + for_ms;
            while self.now_ms < until_ms {
                self.times.begin(self.now_ms * MS);
                self.run(took_ms);
                self.times.end(self.now_ms * MS);
                self.run(idle_ms);
            }
        }
    }

    #[test]
    fn the_average_tracks_the_drive() {
        assert_eq!(PolledDrive::default().latency(), None);
        let mut drive = PolledDrive::fast();
        assert!((MS * 9 / 10..=MS).contains(&drive.latency().expect("it writes")));
        drive.write(100, 20, 6_000);
        assert!((80 * MS..=100 * MS).contains(&drive.latency().expect("it writes")));
        drive.write(1, 1, 20_000);
        assert!(drive.latency().expect("it writes") < 2 * MS);
    }

    #[test]
    fn one_slow_frame_does_not_make_a_drive_slow() {
        for took_ms in [200, 1_000, 3_000, 4_500] {
            for idle_ms in [0, 2_000, 10_000] {
                let mut drive = PolledDrive::fast();
                drive.write(took_ms, idle_ms, 1);
                drive.write(1, 1, 10_000);
                assert_eq!(drive.flagged_at_ms, None, "{took_ms} ms, then idle for {idle_ms} ms");
            }
        }
    }

    #[test]
    fn a_drive_whose_frames_are_all_slow_is_slow_from_the_first() {
        for (took_ms, idle_ms) in [(100, 0), (500, 0), (500, 2_000), (2_000, 500), (3_000, 500), (8_000, 0)] {
            let mut drive = PolledDrive::fast();
            drive.write(took_ms, idle_ms, 10_000);
            assert_eq!(drive.flagged_at_ms, Some(10_000), "{took_ms} ms, with {idle_ms} ms in between");
        }
    }

    #[test]
    fn a_drive_that_stalls_again_and_again_is_slow() {
        let mut drive = PolledDrive::fast();
        for _ in 0..6 {
            drive.write(500, 0, 1);
            drive.write(1, 1, 1_000);
        }
        assert!(drive.flagged_at_ms.is_some());
    }

    #[test]
    fn a_pause_of_the_core_makes_a_drive_neither_hung_nor_slow() {
        let mut drive = PolledDrive::fast();
        drive.times.begin(drive.now_ms * MS);
        drive.now_ms += 15_000;
        assert_eq!(drive.latency(), Some(GAP_MAX_NS));
        drive.times.end(drive.now_ms * MS);
        drive.write(1, 1, 10_000);
        assert_eq!(drive.flagged_at_ms, None);
    }

    #[test]
    fn a_drive_that_hangs_is_slow_and_one_without_work_unknown() {
        let mut drive = PolledDrive::fast();
        drive.run(STALE_NS / MS);
        assert_eq!(drive.latency(), None);
        drive.times.begin(drive.now_ms * MS);
        drive.run(10_000);
        assert_eq!(drive.latency(), Some(10_000 * MS));
    }

    #[test]
    fn the_frame_in_flight_raises_the_peak_up_to_a_limit() {
        let mut drive = PolledDrive::fast();
        drive.times.begin(drive.now_ms * MS);
        let peaks = [100, 10_000].map(|ms| {
            drive.run(ms);
            drive.times.peak(drive.now_ms * MS)
        });
        assert_eq!(peaks, [100 * MS, IN_FLIGHT_PEAK_MAX_NS]);
    }
}
