//! Measures how long each phase of a request takes.
//!
//! Every instant of a request belongs to exactly one phase, so the phases add up to its total
//! latency. Each core has one [`Stopwatch`], which charges time to the request that is being
//! polled.
//!
//! Handlers mark only [`Phase::Storage`]. The stopwatch divides it further by what the request
//! waits for whenever it suspends (see [`stria_env::wait`]).

use std::{
    cell::{Cell, RefCell},
    future::Future,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll},
};

pub use stria_env::phase::Phase;
use stria_env::wait::{self, CallTimes, Wait};
use stria_runtime::Core;

/// The time of one request by phase.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    phase: Phase,
    /// When the time was last charged to a phase, nanoseconds of the core's monotonic clock.
    charged_ns: u64,
    /// Time of each phase so far, nanoseconds, in the order of [`Phase::ALL`].
    pub ns: [u64; Phase::ALL.len()],
}

impl Timing {
    /// Starts timing a request whose first byte arrived at `begun_ns` on the core's monotonic
    /// clock.
    #[must_use]
    pub fn begun(begun_ns: u64) -> Self {
        Self { phase: Phase::Head, charged_ns: begun_ns, ns: [0; Phase::ALL.len()] }
    }

    /// Sum of all phases, in nanoseconds.
    #[must_use]
    pub fn total_ns(&self) -> u64 {
        self.ns.iter().sum()
    }

    /// Charges the time until `now_ns` to the current phase, and begins `next`. Returns the phase
    /// that ended.
    fn enter(&mut self, next: Phase, now_ns: u64) -> Phase {
        // `now_ns` can precede the last charge if it comes from the clock that is cached per task
        // poll.
        self.ns[self.phase as usize] += now_ns.saturating_sub(self.charged_ns);
        self.charged_ns = self.charged_ns.max(now_ns);
        std::mem::replace(&mut self.phase, next)
    }

    /// Moves the time that other cores have spent on calls from [`Phase::Ring`] to their phases.
    /// Concurrent calls overlap, so no more is moved than the request has waited.
    fn reassign(&mut self, remote: CallTimes) {
        let waits = Wait::ALL.map(Phase::from).into_iter().zip(remote.waited_ns);
        for (phase, ns) in waits.chain([(Phase::Storage, remote.other_ns)]) {
            let moved_ns = ns.min(self.ns[Phase::Ring as usize]);
            self.ns[Phase::Ring as usize] -= moved_ns;
            self.ns[phase as usize] += moved_ns;
        }
    }
}

/// Charges time to the phases of the request that is being polled. Clones belong to the same core.
#[derive(Clone)]
pub struct Stopwatch {
    core: Core,
    /// The timing of the request that is being polled. Between polls it holds a dummy value.
    running: Rc<RefCell<Timing>>,
}

impl Stopwatch {
    /// Creates the stopwatch of `core`.
    #[must_use]
    pub fn new(core: Core) -> Self {
        Self { core, running: Rc::new(RefCell::new(Timing::begun(0))) }
    }

    /// Wraps `request` so that the other methods refer to its timing while it is polled. `timing`
    /// holds its times so far. The duration of its long polls is added to `payer`, in nanoseconds.
    pub fn time<F: Future>(&self, timing: Timing, payer: Rc<Cell<u64>>, request: Pin<Box<F>>) -> Timed<F> {
        Timed { stopwatch: self.clone(), timing, is_waiting: false, payer, request }
    }

    /// Begins another phase of the request.
    pub fn enter(&self, phase: Phase) {
        self.running.borrow_mut().enter(phase, self.core.mono_ns());
    }

    /// Enters `phase` until the returned guard is dropped, then resumes the previous phase.
    #[must_use]
    pub fn during(&self, phase: Phase) -> During {
        let before = self.running.borrow_mut().enter(phase, self.core.mono_ns());
        During { stopwatch: self.clone(), before }
    }

    /// Returns the timing of the current request. It uses the cached clock, so it excludes the time
    /// since the current poll began.
    #[must_use]
    pub fn read(&self) -> Timing {
        let mut running = self.running.borrow_mut();
        let phase = running.phase;
        running.enter(phase, self.core.now_ns());
        wait::take_remote().into_iter().for_each(|remote| running.reassign(remote));
        *running
    }
}

/// A request whose time is charged to its phases.
pub struct Timed<F> {
    stopwatch: Stopwatch,
    /// The times of the request while it is not polled.
    timing: Timing,
    /// Whether the request is suspended in a phase that stands in for [`Phase::Storage`].
    is_waiting: bool,
    payer: Rc<Cell<u64>>,
    request: Pin<Box<F>>,
}

impl<F: Future> Future for Timed<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let Self { stopwatch: Stopwatch { core, running }, timing, is_waiting, payer, request } = &mut *self;
        core.charge_poll(payer);
        if std::mem::take(is_waiting) {
            timing.enter(Phase::Storage, core.now_ns());
        }
        // Discard what other tasks have left.
        let _ = (wait::take_cause(), wait::take_remote());
        std::mem::swap(&mut *running.borrow_mut(), timing);
        let polled = request.as_mut().poll(context);
        std::mem::swap(&mut *running.borrow_mut(), timing);
        wait::take_remote().into_iter().for_each(|remote| timing.reassign(remote));
        if let Some(cause) = wait::take_cause().filter(|_| timing.phase == Phase::Storage) {
            timing.enter(cause.into(), core.mono_ns());
            *is_waiting = true;
        }
        polled
    }
}

/// A guard that ends a phase when dropped.
pub struct During {
    stopwatch: Stopwatch,
    before: Phase,
}

impl Drop for During {
    fn drop(&mut self) {
        self.stopwatch.enter(self.before);
    }
}

#[cfg(test)]
mod tests {
    use stria_base::CoreId;
    use stria_env::sync::{Receiver, oneshot};
    use stria_runtime::{CoreConfig, run};

    use super::*;

    const MS: u64 = 1_000_000;

    /// Runs a request that sleeps in two phases. Returns its timing and its elapsed time in
    /// nanoseconds.
    fn sleep_in_phases(stopwatch: &Stopwatch, storage_ms: u64, work_ms: u64) -> Receiver<(Timing, u64)> {
        let (stopwatch, (sender, receiver)) = (stopwatch.clone(), oneshot());
        let core = stopwatch.core.clone();
        core.clone().spawn(async move {
            let begun_ns = core.mono_ns();
            let request = async {
                stopwatch.enter(Phase::Work);
                core.sleep(work_ms * MS).await;
                let storage = stopwatch.during(Phase::Storage);
                let inner = stopwatch.during(Phase::Storage);
                core.sleep(storage_ms * MS).await;
                drop((inner, storage));
                core.sleep(work_ms * MS).await;
                stopwatch.read()
            };
            let timing = stopwatch.time(Timing::begun(begun_ns), Rc::default(), Box::pin(request)).await;
            sender.send((timing, core.mono_ns() - begun_ns));
        });
        receiver
    }

    #[test]
    fn storage_time_is_divided_by_what_the_request_waits_for() {
        run(CoreConfig::new(CoreId(0)), async |core| {
            let stopwatch = Stopwatch::new(core.clone());
            let request = async {
                stopwatch.enter(Phase::Work);
                wait::on(Wait::Replication, std::pin::pin!(core.sleep(5 * MS))).await;
                let _storage = stopwatch.during(Phase::Storage);
                wait::on(Wait::Disk, std::pin::pin!(core.sleep(5 * MS))).await;
                wait::on(Wait::Ring, std::pin::pin!(core.sleep(5 * MS))).await;
                let before = stopwatch.read();
                // The other core claims more time than the request has waited.
                wait::report_remote(CallTimes { waited_ns: [0, 0, u64::MAX, 0], other_ns: MS });
                (before, stopwatch.read())
            };
            let (before, after) =
                stopwatch.time(Timing::begun(core.mono_ns()), Rc::default(), Box::pin(request)).await;
            let of = |timing: Timing, phase: Phase| timing.ns[phase as usize];
            assert!(of(before, Phase::Disk) > 0 && of(before, Phase::Ring) > 0, "{before:?}");
            assert_eq!(of(before, Phase::Replication), 0, "only storage time is divided");
            assert_eq!((of(after, Phase::Ring), of(after, Phase::Wal)), (0, of(before, Phase::Ring)));
            assert_eq!(after.total_ns(), before.total_ns());
        })
        .expect("the core runs");
    }

    #[test]
    fn phases_sum_up_to_the_whole_time_also_beside_other_requests() {
        run(CoreConfig::new(CoreId(0)), async |core| {
            let stopwatch = Stopwatch::new(core);
            let requests = [(40, 5), (5, 20)].map(|(storage_ms, work_ms)| {
                (sleep_in_phases(&stopwatch, storage_ms, work_ms), storage_ms, work_ms)
            });
            for (request, storage_ms, work_ms) in requests {
                let (timing, whole_ns) = request.await.expect("it ends");
                let of = |phase: Phase| timing.ns[phase as usize];
                assert!(
                    of(Phase::Storage) >= storage_ms * MS && of(Phase::Work) >= 2 * work_ms * MS,
                    "{timing:?}"
                );
                assert_eq!(of(Phase::Auth) + of(Phase::Body) + of(Phase::Send), 0);
                assert!(timing.total_ns() <= whole_ns, "{timing:?} of {whole_ns}");
            }
        })
        .expect("the core runs");
    }
}
