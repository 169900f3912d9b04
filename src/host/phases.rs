//! How long each phase of a request takes.
//!
//! Invariant: every moment of a request belongs to exactly one phase, so the phases sum up to its whole time. A core has one
//! [`Stopwatch`], which charges the time of whichever request the core works on.

use std::{
    cell::{Cell, RefCell},
    future::Future,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll},
};

use stria_runtime::Core;

/// What a request is waiting for, or what the server is doing for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(usize)]
pub enum Phase {
    /// The head arrives and is parsed, and the request waits for its client's turn.
    Head,
    /// The caller is authenticated and authorised.
    Auth,
    /// The engines of this or other cores work, or drives do.
    Storage,
    /// The server waits for the client's body.
    Body,
    /// Everything else: hashing, encrypting and composing answers, and waiting for memory.
    Work,
    /// The answer is sent, and the client takes it.
    Send,
}

impl Phase {
    /// All phases, in the order of their numbers.
    pub const ALL: [Self; 6] = [Self::Head, Self::Auth, Self::Storage, Self::Body, Self::Work, Self::Send];

    /// The name of the phase in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.field().trim_end_matches("_us")
    }

    /// The name of the field that has the microseconds of the phase, in logs.
    #[must_use]
    pub const fn field(self) -> &'static str {
        match self {
            Self::Head => "head_us",
            Self::Auth => "auth_us",
            Self::Storage => "storage_us",
            Self::Body => "body_us",
            Self::Work => "work_us",
            Self::Send => "send_us",
        }
    }
}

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
    /// The times of a request whose head began to arrive at `begun_ns`, nanoseconds of the core's monotonic clock.
    #[must_use]
    pub fn begun(begun_ns: u64) -> Self {
        Self { phase: Phase::Head, charged_ns: begun_ns, ns: [0; Phase::ALL.len()] }
    }

    /// Sum of all phases, nanoseconds.
    #[must_use]
    pub fn total_ns(&self) -> u64 {
        self.ns.iter().sum()
    }

    /// Charges the time until `now_ns` to the current phase, and begins `next`. Returns the phase that ended.
    fn enter(&mut self, next: Phase, now_ns: u64) -> Phase {
        // A time from before the last charge comes from a clock that is read once for each task poll.
        self.ns[self.phase as usize] += now_ns.saturating_sub(self.charged_ns);
        self.charged_ns = self.charged_ns.max(now_ns);
        std::mem::replace(&mut self.phase, next)
    }
}

/// Charges time to the phases of the request that a core works on. Clones belong to the same core.
#[derive(Clone)]
pub struct Stopwatch {
    core: Core,
    /// The times of the request that is being polled. Between two polls of requests these times belong to no request.
    running: Rc<RefCell<Timing>>,
}

impl Stopwatch {
    /// The stopwatch of a core that works on no request yet.
    #[must_use]
    pub fn new(core: Core) -> Self {
        Self { core, running: Rc::new(RefCell::new(Timing::begun(0))) }
    }

    /// Runs a request, whose times so far are in `timing`. While the request is polled, the other methods are about its times.
    /// The time of its long polls is added to `payer`, nanoseconds.
    pub fn time<F: Future>(&self, timing: Timing, payer: Rc<Cell<u64>>, request: Pin<Box<F>>) -> Timed<F> {
        Timed { stopwatch: self.clone(), timing, payer, request }
    }

    /// Begins another phase of the request.
    pub fn enter(&self, phase: Phase) {
        self.running.borrow_mut().enter(phase, self.core.mono_ns());
    }

    /// Begins a phase of the request that lasts until the returned value is dropped; then the phase before goes on.
    #[must_use]
    pub fn during(&self, phase: Phase) -> During {
        let before = self.running.borrow_mut().enter(phase, self.core.mono_ns());
        During { stopwatch: self.clone(), before }
    }

    /// The times of the request until now. Costs no look at the clock: the time since the last poll of a task is not in it.
    #[must_use]
    pub fn read(&self) -> Timing {
        let mut running = self.running.borrow_mut();
        let phase = running.phase;
        running.enter(phase, self.core.now_ns());
        *running
    }
}

/// A request whose time is charged to its phases.
pub struct Timed<F> {
    stopwatch: Stopwatch,
    /// The times of the request while it is not polled.
    timing: Timing,
    payer: Rc<Cell<u64>>,
    request: Pin<Box<F>>,
}

impl<F: Future> Future for Timed<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let Self { stopwatch: Stopwatch { core, running }, timing, payer, request } = &mut *self;
        core.charge_poll(payer);
        std::mem::swap(&mut *running.borrow_mut(), timing);
        let polled = request.as_mut().poll(context);
        std::mem::swap(&mut *running.borrow_mut(), timing);
        polled
    }
}

/// A phase that ends when this value is dropped.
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

    /// Runs a request that sleeps in two phases. Gives its times, and how long it took by the clock, nanoseconds.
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
                assert!(
                    timing.total_ns() <= whole_ns && whole_ns - timing.total_ns() < 2 * MS,
                    "{timing:?} of {whole_ns}"
                );
            }
        })
        .expect("the core runs");
    }
}
