//! The pace of upkeep: cleaning the log and writing checkpoints take their share of the time, not all of it.
//!
//! Invariant: after each step, of at most a frame or a mebibyte, upkeep rests, so that it takes no more than its share
//! of the time. On a busy drive steps take longer, and so do the rests. It does not rest while something waits for it:
//! space, memory, a shutdown. Runs on the owner core.

use stria_env::Env;

use crate::store::Store;

/// Nanoseconds of the longest rest: a drive that hangs for a while does not stop upkeep for hours.
const REST_NS_MAX: u64 = 200_000_000;

/// The pace of one piece of upkeep, such as one checkpoint: remembers when its present step began.
pub(crate) struct Pace {
    since_ns: u64,
}

impl<E: Env> Store<E> {
    /// The pace of a piece of upkeep, such as one checkpoint, whose first step begins now.
    pub(crate) fn pace(&self) -> Pace {
        Pace { since_ns: self.0.env.mono_ns() }
    }

    /// Rests after a step of upkeep: the longer the step took, the longer the rest, so that upkeep keeps to its share
    /// of the time. The next step begins when the rest ends.
    pub(crate) async fn throttle_maintenance(&self, pace: &mut Pace) {
        let took_ns = self.0.env.mono_ns() - pace.since_ns;
        let share = u64::from(self.0.config.maintenance_share_percent);
        let rest_ns = if self.maintenance_is_urgent() { 0 } else { took_ns * (100 - share) / share };
        let rest_ns = rest_ns.min(REST_NS_MAX);
        if rest_ns > 0 {
            self.0.env.sleep(rest_ns).await;
        }
        pace.since_ns = self.0.env.mono_ns();
        let mut stats = self.0.maintenance.get();
        stats.busy_ns += took_ns;
        stats.throttled_ns += rest_ns;
        self.0.maintenance.set(stats);
    }

    /// Whether a shutdown waits for upkeep, or writes are refused, or soon would be, until upkeep frees space or memory.
    fn maintenance_is_urgent(&self) -> bool {
        self.is_stopping()
            || self.0.own_volumes[0].is_low()
            || self.0.checkpoints.wanted_for_memory.get()
            || self.log_bytes_behind() > 2 * self.0.config.checkpoint_log_bytes
    }
}
