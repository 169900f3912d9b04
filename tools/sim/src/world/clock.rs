//! The clocks of one simulated host, which differ from those of others.

/// How the clocks of a host differ from those of the simulation.
#[derive(Clone, Copy, Debug, Default)]
pub struct Clock {
    /// The drift of the monotonic clock, in thousandths.
    pub faster_permille: i64,
    /// Milliseconds by which the wall clock is ahead.
    pub ahead_ms: i64,
}

impl Clock {
    /// The drifts from which workloads choose. The extreme rates differ by a fifth, which is the
    /// most that leases allow.
    pub const DRIFTS_PERMILLE: [i64; 4] = [0, 0, 80, -100];

    fn permille(self) -> u64 {
        1_000_u64.checked_add_signed(self.faster_permille).expect("a clock goes forward")
    }

    /// The reading of the host's monotonic clock at a simulated time, in nanoseconds.
    #[must_use]
    pub fn shown(self, now_ns: u64) -> u64 {
        now_ns * self.permille() / 1_000
    }

    /// The simulated time at which the host's monotonic clock reads `shown_ns`.
    #[must_use]
    pub fn real(self, shown_ns: u64) -> u64 {
        (shown_ns * 1_000).div_ceil(self.permille())
    }
}
