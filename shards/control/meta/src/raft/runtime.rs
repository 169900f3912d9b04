//! openraft's tokio runtime, adapted to Raft groups whose members share a process.
//!
//! openraft's own switch only discards the ticks, so its timer would still wake every idle metadata
//! thread several times a second. The tick is the only caller of [`AsyncRuntime::sleep_until`].
//!
//! openraft also discards a vote that takes longer than an election timeout, and the confirmation
//! of a read index that takes longer than a heartbeat interval. Both wait for the peer's drive.
//! Within a process no message is lost, so these timeouts are raised to [`LOCAL_RPC_TIMEOUT`].

use std::{
    cell::{Cell, OnceCell},
    pin::Pin,
    time::Duration,
};

use openraft::{AsyncRuntime, OptionalSend, TokioRuntime};
use tokio::sync::watch;

/// The shortest timeout of a request within a host. A drive that takes longer counts as hung.
pub(super) const LOCAL_RPC_TIMEOUT: Duration = Duration::from_secs(10);

thread_local! {
    /// Each Raft instance has a thread of its own.
    static IS_TICK_PAUSED: watch::Sender<bool> = watch::Sender::new(false);
    static TIMEOUT_MIN: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    /// Whether a write of the Raft instance waits for free space.
    pub(super) static IS_STALLED: Cell<bool> = const { Cell::new(false) };
    static WRITE_OBSERVER: OnceCell<Box<dyn Fn()>> = const { OnceCell::new() };
}

/// Sets whether all requests of the Raft instance on this thread stay within its host.
pub(super) fn use_local_timeouts(is_one_host: bool) {
    TIMEOUT_MIN.set(if is_one_host { LOCAL_RPC_TIMEOUT } else { Duration::ZERO });
}

/// Has `observer` called after each write of the Raft instance on this thread. Writes block the
/// thread, so no task could observe them in time.
pub(super) fn observe_writes(observer: impl Fn() + 'static) {
    WRITE_OBSERVER.with(|cell| assert!(cell.set(Box::new(observer)).is_ok(), "one instance per thread"));
}

/// Calls the observer of [`observe_writes`], if there is one.
pub(super) fn report_write() {
    WRITE_OBSERVER.with(|cell| cell.get().into_iter().for_each(|observer| observer()));
}

/// Pauses or resumes the tick of the Raft instance on this thread. The tick sends heartbeats and
/// starts timed elections.
pub(super) fn pause_tick(is_paused: bool) {
    IS_TICK_PAUSED
        .with(|paused| paused.send_if_modified(|was| std::mem::replace(was, is_paused) != is_paused));
}

/// Forwards to [`TokioRuntime`], except for the paused tick and the local timeouts.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct RaftRuntime;

impl AsyncRuntime for RaftRuntime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = Pin<Box<dyn Future<Output = ()>>>;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type OneshotSender<T: OptionalSend> = <TokioRuntime as AsyncRuntime>::OneshotSender<T>;
    type OneshotReceiver<T: OptionalSend> = <TokioRuntime as AsyncRuntime>::OneshotReceiver<T>;
    type OneshotReceiverError = <TokioRuntime as AsyncRuntime>::OneshotReceiverError;

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        let mut is_paused = IS_TICK_PAUSED.with(watch::Sender::subscribe);
        Box::pin(async move {
            TokioRuntime::sleep_until(deadline).await;
            // The sender lives as long as the thread.
            let _ = is_paused.wait_for(|is_paused| !is_paused).await;
        })
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        Box::pin(TokioRuntime::sleep(duration))
    }

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        // tokio generates its task code for each type that it spawns.
        let future: Pin<Box<dyn Future<Output = T::Output>>> = Box::pin(future);
        TokioRuntime::spawn(future)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration.max(TIMEOUT_MIN.get()), future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn oneshot<T: OptionalSend>() -> (Self::OneshotSender<T>, Self::OneshotReceiver<T>) {
        TokioRuntime::oneshot()
    }
}
