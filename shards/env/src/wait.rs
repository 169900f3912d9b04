//! Tells latency measurements what a suspended task is waiting for.
//!
//! Code that waits for a shared resource wraps that future in [`on`]. Each time the future
//! suspends, it leaves the cause in a thread-local cell. Whoever polls the task takes the cause
//! with [`take_cause`], and charges the time until the next poll to it. The storage code therefore
//! needs no reference to the request that it serves, and a cancelled future leaves no state behind.
//!
//! Nothing here influences scheduling, so simulations stay deterministic.

use std::{
    cell::Cell,
    future::{Future, poll_fn},
    pin::Pin,
};

use crate::Env;

/// The cause of a task's suspension.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// A reply from another core of this host.
    Ring,
    /// A read, write or flush of a volume.
    Disk,
    /// The group commit of the WAL.
    Wal,
    /// Another drive, or the commit of a write on a quorum.
    Replication,
}

impl Wait {
    /// All causes, in the order of their numbers.
    pub const ALL: [Self; 4] = [Self::Ring, Self::Disk, Self::Wal, Self::Replication];
}

/// How the time of a call was spent, in nanoseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CallTimes {
    /// Time suspended for each cause, in the order of [`Wait::ALL`].
    pub waited_ns: [u64; Wait::ALL.len()],
    /// Time running, or suspended without a stated cause.
    pub other_ns: u64,
}

thread_local! {
    static CAUSE: Cell<Option<Wait>> = const { Cell::new(None) };
    static REMOTE: Cell<Option<CallTimes>> = const { Cell::new(None) };
}

/// Awaits `future`, and states `cause` whenever it suspends. If calls are nested, the outermost
/// cause applies.
pub fn on<F: Future>(cause: Wait, mut future: Pin<&mut F>) -> impl Future<Output = F::Output> {
    poll_fn(move |context| {
        let polled = future.as_mut().poll(context);
        if polled.is_pending() {
            CAUSE.set(Some(cause));
        }
        polled
    })
}

/// Takes the cause that was stated last on this thread. Call it before a poll to discard the cause
/// of another task, and after the poll to get the result.
#[inline]
pub fn take_cause() -> Option<Wait> {
    CAUSE.take()
}

/// Reports how another core spent the time of a call for which this task has waited as
/// [`Wait::Ring`].
#[inline]
pub fn report_remote(mut times: CallTimes) {
    if let Some(earlier) = REMOTE.get() {
        times.other_ns += earlier.other_ns;
        times.waited_ns.iter_mut().zip(earlier.waited_ns).for_each(|(sum, ns)| *sum += ns);
    }
    REMOTE.set(Some(times));
}

/// Takes the sum of the times passed to [`report_remote`] on this thread. It is used like
/// [`take_cause`].
#[inline]
pub fn take_remote() -> Option<CallTimes> {
    REMOTE.take()
}

/// Awaits `future`, and returns its output and how its time was spent. Reads the clock twice per
/// poll.
pub fn measure<E: Env, F: Future>(
    env: &E,
    mut future: Pin<&mut F>,
) -> impl Future<Output = (F::Output, CallTimes)> {
    let (mut times, mut suspended) = (CallTimes::default(), None::<(u64, Option<Wait>)>);
    poll_fn(move |context| {
        let resumed_ns = env.mono_ns();
        match suspended {
            Some((since_ns, Some(cause))) => times.waited_ns[cause as usize] += resumed_ns - since_ns,
            Some((since_ns, None)) => times.other_ns += resumed_ns - since_ns,
            None => {}
        }
        take_cause();
        let polled = future.as_mut().poll(context);
        let now_ns = env.mono_ns();
        times.other_ns += now_ns - resumed_ns;
        suspended = Some((now_ns, take_cause()));
        polled.map(|output| (output, times))
    })
}
