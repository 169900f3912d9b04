//! The per-thread CPU timers, and the signal handler that records a stack when one expires.
//!
//! Invariant: the handler never allocates and never waits. It only tries to take its locks, and
//! writes into memory that was reserved for its thread. Sampled threads do not contend with each
//! other, and other threads are not interrupted at all.

#![expect(clippy::disallowed_types, reason = "a sampled thread only tries these locks, and never waits")]

use std::{
    collections::BTreeMap,
    io,
    ptr::null_mut,
    sync::{Mutex, RwLock},
    time::Duration,
};

use crate::{
    ProfileError, Thread,
    unwind::{StackWalker, UnwindCache},
};

/// Deeper stacks lose their outermost frames.
const DEPTH_MAX: usize = 128;
const POISONED: &str = "no holder of this lock panics";

/// The profile that is being recorded.
static SESSION: RwLock<Option<Session>> = RwLock::new(None);

struct Session {
    walker: StackWalker,
    /// The buffer of each sampled thread, by thread id.
    buffers: BTreeMap<i32, Mutex<(UnwindCache, ThreadSamples)>>,
}

/// The samples of one thread. Neither vector grows beyond its initial capacity.
pub(crate) struct ThreadSamples {
    /// The stacks of all samples, one after the other.
    addresses: Vec<u64>,
    samples: Vec<Sample>,
}

struct Sample {
    depth: usize,
    /// Number of sampling periods that the sample stands for. It is above 1 if the timer expired
    /// again before its signal was delivered, as in a long system call.
    periods: u64,
}

impl ThreadSamples {
    /// Returns each sample's stack, innermost frame first, and its number of periods.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u64], u64)> {
        let mut rest = self.addresses.as_slice();
        self.samples.iter().map(move |sample| {
            let stack;
            (stack, rest) = rest.split_at(sample.depth);
            (stack, sample.periods)
        })
    }
}

/// Samples threads until it is stopped or dropped.
pub(crate) struct Sampler {
    timers: Vec<Timer>,
}

impl Sampler {
    /// Samples each of `threads` once per `period` of its CPU time, at most `samples_max` times.
    pub(crate) fn start(
        threads: &[Thread],
        walker: StackWalker,
        period: Duration,
        samples_max: usize,
    ) -> Result<Self, ProfileError> {
        let buffer = |thread: &Thread| {
            let addresses = Vec::with_capacity(samples_max * DEPTH_MAX);
            let samples = ThreadSamples { addresses, samples: Vec::with_capacity(samples_max) };
            (thread.id, Mutex::new((UnwindCache::default(), samples)))
        };
        let session = Session { walker, buffers: threads.iter().map(buffer).collect() };
        match &mut *SESSION.write().expect(POISONED) {
            Some(_) => return Err(ProfileError::Busy),
            free => *free = Some(session),
        }
        let mut sampler = Self { timers: Vec::new() };
        install_handler().map_err(ProfileError::Timer)?;
        for thread in threads {
            match Timer::start(thread.id, period) {
                Ok(timer) => sampler.timers.push(timer),
                // The thread has exited since it was listed.
                Err(error) if matches!(error.raw_os_error(), Some(libc::EINVAL | libc::ESRCH)) => {}
                Err(error) => return Err(ProfileError::Timer(error)),
            }
        }
        Ok(sampler)
    }

    /// Stops sampling, and returns the samples by thread id.
    pub(crate) fn stop(mut self) -> BTreeMap<i32, ThreadSamples> {
        self.timers.clear();
        let buffers = SESSION.write().expect(POISONED).as_mut().map(|it| std::mem::take(&mut it.buffers));
        let buffers = buffers.into_iter().flatten();
        buffers.map(|(id, buffer)| (id, buffer.into_inner().expect(POISONED).1)).collect()
    }
}

impl Drop for Sampler {
    fn drop(&mut self) {
        self.timers.clear();
        *SESSION.write().expect(POISONED) = None;
    }
}

/// Installs the handler. It is never removed, because a signal may still be pending after its timer
/// is deleted, and the default action would terminate the process.
fn install_handler() -> io::Result<()> {
    let handler: extern "C" fn(_, _, _) = on_signal;
    // SAFETY: all zeros is a valid `sigaction`, and the handler has the signature of SA_SIGINFO.
    check(unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = handler as usize;
        action.sa_flags = libc::SA_SIGINFO | libc::SA_RESTART;
        libc::sigaction(libc::SIGPROF, &raw const action, null_mut())
    })
}

/// The start of the kernel's `siginfo_t` for a timer on 64-bit Linux, which `libc` keeps opaque.
#[repr(C)]
struct TimerSignal {
    _signal: i32,
    _errno: i32,
    code: i32,
    _padding: i32,
    _timer: i32,
    overruns: i32,
}

/// Records one sample. It makes no call that can fail, so `errno` is preserved.
extern "C" fn on_signal(_: libc::c_int, info: *mut libc::siginfo_t, context: *mut libc::c_void) {
    // SAFETY: the kernel passes a valid `siginfo_t` and `ucontext_t` to a handler with SA_SIGINFO,
    // and `gettid` has no preconditions.
    let (info, context, thread_id) = unsafe {
        (&*info.cast::<TimerSignal>(), &*context.cast::<libc::ucontext_t>(), libc::syscall(libc::SYS_gettid))
    };
    let Ok(session) = SESSION.try_read() else { return };
    let Some(session) = session.as_ref().filter(|_| info.code == libc::SI_TIMER) else { return };
    let Some(Ok(mut buffer)) = session.buffers.get(&(thread_id as i32)).map(Mutex::try_lock) else { return };
    let (cache, ThreadSamples { addresses, samples }) = &mut *buffer;
    let start = addresses.len();
    if samples.len() == samples.capacity() || addresses.capacity() - start < DEPTH_MAX {
        return;
    }
    let push = |address| {
        addresses.push(address);
        addresses.len() - start < DEPTH_MAX
    };
    // SAFETY: `context` is this handler's, and only threads that were listed before the mappings
    // were read have a buffer.
    unsafe { session.walker.walk(context, cache, push) };
    samples.push(Sample { depth: addresses.len() - start, periods: 1 + info.overruns.max(0) as u64 });
}

/// A POSIX timer that sends SIGPROF to one thread. It is deleted when dropped.
struct Timer(libc::timer_t);

// SAFETY: a timer id is a handle that is valid in the whole process; it is never dereferenced here.
unsafe impl Send for Timer {}

impl Timer {
    fn start(thread_id: i32, period: Duration) -> io::Result<Self> {
        // The id of a thread's CPU clock, as `pthread_getcpuclockid` computes it. That function
        // needs a `pthread_t`, which /proc does not provide.
        let clock = !thread_id << 3 | 0b110;
        let mut id = null_mut();
        // SAFETY: all zeros is a valid `sigevent`, and both pointers are valid for the call.
        check(unsafe {
            let mut event: libc::sigevent = std::mem::zeroed();
            event.sigev_notify = libc::SIGEV_THREAD_ID;
            event.sigev_signo = libc::SIGPROF;
            event.sigev_notify_thread_id = thread_id;
            libc::timer_create(clock, &raw mut event, &raw mut id)
        })?;
        let timer = Self(id);
        let period = libc::timespec { tv_sec: period.as_secs() as _, tv_nsec: period.subsec_nanos().into() };
        let setting = libc::itimerspec { it_interval: period, it_value: period };
        // SAFETY: the timer exists, and the setting is valid for the call.
        check(unsafe { libc::timer_settime(timer.0, 0, &raw const setting, null_mut()) })?;
        Ok(timer)
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        // SAFETY: this value owns the timer.
        unsafe { libc::timer_delete(self.0) };
    }
}

fn check(result: libc::c_int) -> io::Result<()> {
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
