//! Throttles compaction, defragmentation and checkpoints to their configured share of the time.
//!
//! These tasks work in steps of at most one frame or one mebibyte, and pause after each step. Steps
//! take longer on a busy drive, and so do the pauses. There are no pauses while clients depend on
//! the result (space or memory is short) or while a shutdown is waiting. Runs on the owner shard.

use stria_base::Throttle;
use stria_env::{Env, TimeSlice};

use crate::store::Store;

/// Longest pause between two steps, in nanoseconds.
const PAUSE_NS_MAX: u64 = 200_000_000;

/// Measures the current step of one maintenance task, such as one checkpoint.
pub(crate) struct StepTimer {
    started_ns: u64,
    slice: TimeSlice,
}

impl<E: Env> Store<E> {
    /// Returns the throttle of compaction, defragmentation and checkpoints. It applies to each of
    /// them separately, and is lifted while the work is urgent.
    #[must_use]
    pub fn maintenance_throttle(&self) -> Throttle {
        Throttle::time_share(self.0.config.maintenance_share_percent).with_pause_ns_max(PAUSE_NS_MAX)
    }

    /// Starts timing the first step of a maintenance task.
    pub(crate) fn step_timer(&self) -> StepTimer {
        StepTimer { started_ns: self.0.env.mono_ns(), slice: TimeSlice::start(&self.0.env) }
    }

    /// Ends a step, pauses as the throttle requires, and starts timing the next step.
    pub(crate) async fn throttle_maintenance(&self, timer: &mut StepTimer) {
        let busy_ns = self.0.env.mono_ns() - timer.started_ns;
        let pause_ns =
            if self.maintenance_is_urgent() { 0 } else { self.maintenance_throttle().pause_ns(busy_ns) };
        if pause_ns > 0 {
            self.0.env.sleep(pause_ns).await;
        } else {
            timer.slice.step(&self.0.env).await;
        }
        timer.started_ns = self.0.env.mono_ns();
        let mut stats = self.0.maintenance.get();
        stats.busy_ns += busy_ns;
        stats.throttled_ns += pause_ns;
        self.0.maintenance.set(stats);
    }

    /// Whether a shutdown is waiting for maintenance, or writes are (or soon will be) rejected
    /// until maintenance frees space or memory.
    fn maintenance_is_urgent(&self) -> bool {
        self.is_stopping()
            || self.0.own_volumes[0].is_low()
            || self.0.checkpoints.wanted_for_memory.get()
            || self.replay_exceeds(2)
    }
}
