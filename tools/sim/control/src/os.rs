//! Replaces the C library's `clock_gettime` and `getrandom` in this program.
//!
//! The standard library, tokio and openraft read the clocks directly, and tokio seeds the order of
//! `select!` and of wake-ups from the standard library's random keys. The linker prefers the
//! functions below, so all of them get simulated values. Until [`start`], both call the kernel.

#![expect(unsafe_code, reason = "this module defines two functions of the C library")]

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use crate::rng::Rng;

static SEED: OnceLock<u64> = OnceLock::new();
static MONOTONIC_NS: AtomicU64 = AtomicU64::new(0);
static BOOT_NS: AtomicU64 = AtomicU64::new(0);
static WALL_NS: AtomicU64 = AtomicU64::new(0);

/// The readings of a machine's clocks.
#[derive(Clone, Copy)]
pub struct ClockReadings {
    /// `CLOCK_MONOTONIC`, which stands still while the machine is suspended.
    pub monotonic: Duration,
    /// `CLOCK_BOOTTIME`, which does not.
    pub boot: Duration,
    /// The time since the Unix epoch.
    pub wall: Duration,
}

/// Starts the simulation of `seed`. The libraries keep their random state for the life of the
/// process, so this must precede its first use, and a process can simulate only one seed.
pub fn start(seed: u64) {
    assert!(SEED.set(seed).is_ok(), "a process simulates one seed");
}

/// Makes the kernel end this process with `SIGXCPU` once it has used `limit` of processor time.
pub fn limit_processor_time(limit: Duration) {
    let limits = libc::rlimit { rlim_cur: limit.as_secs(), rlim_max: limit.as_secs() + 1 };
    // SAFETY: `limits` outlives the call, which fails only if a lower limit exists.
    unsafe { libc::setrlimit(libc::RLIMIT_CPU, &raw const limits) };
}

/// Sets what the clocks read from now on.
pub fn set_clocks(readings: ClockReadings) {
    MONOTONIC_NS.store(readings.monotonic.as_nanos() as u64, Relaxed);
    BOOT_NS.store(readings.boot.as_nanos() as u64, Relaxed);
    WALL_NS.store(readings.wall.as_nanos() as u64, Relaxed);
}

/// See clock_gettime(2), also for the requirements on `time`.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> libc::c_int {
    let simulated = match clock {
        libc::CLOCK_MONOTONIC => Some(&MONOTONIC_NS),
        libc::CLOCK_BOOTTIME => Some(&BOOT_NS),
        libc::CLOCK_REALTIME => Some(&WALL_NS),
        _ => None,
    };
    let Some(reading) = SEED.get().and(simulated) else {
        // SAFETY: the system call has the same requirements as this function.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as libc::c_int;
    };
    let reading = Duration::from_nanos(reading.load(Relaxed));
    let reading = libc::timespec { tv_sec: reading.as_secs() as _, tv_nsec: reading.subsec_nanos().into() };
    // SAFETY: the caller provides space for one `timespec`.
    unsafe { time.write(reading) };
    0
}

/// See getrandom(2), also for the requirements on `buffer`. Every call returns the same bytes, so
/// that the number of calls does not matter.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, bytes: usize, flags: libc::c_uint) -> isize {
    let Some(seed) = SEED.get() else {
        // SAFETY: the system call has the same requirements as this function.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, bytes, flags) } as isize;
    };
    let mut rng = Rng::new(*seed);
    for at in 0..bytes {
        // SAFETY: the caller provides space for `bytes` bytes.
        unsafe { buffer.add(at).write(rng.bits() as u8) };
    }
    bytes as isize
}
