//! Lets a long computation share its core.

use std::{future::poll_fn, task::Poll};

use crate::Env;

/// The time after which background work yields, in nanoseconds.
const SLICE_NS: u64 = 200_000;
/// The number of steps after which it yields in any case. The simulator's clock stands still during
/// a poll, so without this limit it would never interleave other tasks.
const SLICE_STEPS_MAX: u32 = 256;

/// Lets the core poll for I/O and run its other ready tasks.
pub async fn yield_now() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Makes a loop yield by elapsed time, so that it delays other tasks equally whatever a step costs.
#[derive(Debug)]
pub struct TimeSlice {
    started_ns: u64,
    steps: u32,
}

impl TimeSlice {
    /// Starts the first slice.
    pub fn start(env: &impl Env) -> Self {
        Self { started_ns: env.mono_ns(), steps: 0 }
    }

    /// Ends one step of the loop, and yields if the slice is used up. It reads the clock, so a step
    /// should take at least a microsecond.
    pub async fn step(&mut self, env: &impl Env) {
        self.steps += 1;
        if self.steps >= SLICE_STEPS_MAX || env.mono_ns() - self.started_ns >= SLICE_NS {
            yield_now().await;
            *self = Self::start(env);
        }
    }
}
