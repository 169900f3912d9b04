//! The arrival schedule of an open loop.
//!
//! Operation `n` is due at `n / rate` seconds, however slow the server is, and its latency counts
//! from then. If all connections are busy, the time until one is free is therefore part of the
//! latency. This avoids coordinated omission (Gil Tene, "How NOT to Measure Latency").
//!
//! A thread sleeps on a timerfd, because tokio's timers would add up to 2 ms to every latency.

use std::{
    io,
    os::fd::OwnedFd,
    sync::Arc,
    time::{Duration, Instant},
};

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use tokio::io::{Interest, unix::AsyncFd};

use crate::recorder::Window;

/// The longest sleep between two checks whether the run was stopped.
const SLEEP_MAX: Duration = Duration::from_millis(100);
/// The number of groups in which [`ArrivalSchedule::unsent`] returns a long backlog.
const BACKLOG_GROUPS: u64 = 10_000;

/// One thread's share of the schedule: every `threads`-th operation.
pub(crate) struct ArrivalSchedule {
    window: Arc<Window>,
    /// Operations per second of all threads together.
    rate: f64,
    next: u64,
    threads: u64,
    timer: AsyncFd<OwnedFd>,
}

impl ArrivalSchedule {
    /// Must be called within the runtime of thread number `thread`.
    pub fn new(window: Arc<Window>, rate: f64, thread: usize, threads: usize) -> io::Result<Self> {
        let timer =
            timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC)?;
        #[allow(
            deprecated,
            reason = "its replacement is unsafe only for types that do not own their descriptor"
        )]
        let timer = AsyncFd::with_interest(timer, Interest::READABLE)?;
        Ok(Self { window, rate, next: thread as u64, threads: threads as u64, timer })
    }

    fn due(&self, operation: u64) -> Instant {
        self.window.origin + Duration::from_secs_f64(operation as f64 / self.rate)
    }

    /// Waits until the next operation is due, and returns that time; `None` if the run is over.
    pub async fn next_start(&mut self) -> Option<Instant> {
        let due = self.due(self.next);
        loop {
            let (now, end) = (Instant::now(), self.window.end());
            if now >= end {
                return None;
            }
            if now >= due {
                self.next += self.threads;
                return Some(due);
            }
            self.sleep((due.min(end) - now).min(SLEEP_MAX)).await;
        }
    }

    /// Sleeps for `time`, which must be above zero and below a second.
    async fn sleep(&self, time: Duration) {
        let nanoseconds = |nanos: u32| Timespec { tv_sec: 0, tv_nsec: nanos.into() };
        let once = Itimerspec { it_interval: nanoseconds(0), it_value: nanoseconds(time.subsec_nanos()) };
        // Setting the timer also resets its expirations, so it need not be read.
        timerfd_settime(self.timer.get_ref(), TimerfdTimerFlags::empty(), &once).expect("the time is valid");
        self.timer.readable().await.expect("the runtime outlives its tasks").clear_ready();
    }

    /// Returns the operations that were due before the end but did not start, in groups: the latest
    /// due time of the group, and its size.
    pub fn unsent(&self) -> impl Iterator<Item = (Instant, u64)> {
        let scheduled = ((self.window.end() - self.window.origin).as_secs_f64() * self.rate).ceil() as u64;
        let backlog = scheduled.saturating_sub(self.next).div_ceil(self.threads);
        let group = backlog.div_ceil(BACKLOG_GROUPS).max(1);
        (0..backlog).step_by(group as usize).map(move |first| {
            let count = group.min(backlog - first);
            (self.due(self.next + (first + count - 1) * self.threads), count)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_late_caller_gets_the_scheduled_times() {
        let hour = Duration::from_secs(3600);
        let window = Arc::new(Window::new(Duration::ZERO, hour, hour));
        let mut arrivals = ArrivalSchedule::new(window.clone(), 1000.0, 1, 2).unwrap();
        let mut scheduled_ms = Vec::new();
        for _ in 0..3 {
            let due = arrivals.next_start().await.unwrap();
            assert!(due <= Instant::now());
            scheduled_ms.push(((due - window.origin).as_secs_f64() * 1e3).round());
            std::thread::sleep(Duration::from_millis(20));
        }
        assert_eq!(scheduled_ms, [1.0, 3.0, 5.0]);
        window.close();
        assert_eq!(arrivals.next_start().await, None);
        let odd_ms = ((window.end() - window.origin).as_secs_f64() * 1e3).ceil() as u64 / 2;
        assert_eq!(arrivals.unsent().map(|(_, count)| count).sum::<u64>(), odd_ms - 3);
    }
}
