//! openraft's tokio runtime, adapted to Raft groups whose members share a process.
//!
//! openraft's own switch only discards the ticks, so its timer would still wake every idle metadata
//! thread several times a second. The tick is the only caller of [`AsyncRuntime::sleep_until`].
//!
//! openraft also discards a vote that takes longer than an election timeout, and the confirmation
//! of a read index that takes longer than a heartbeat interval. Both wait for the peer's drive.
//! Within a process no message is lost, so these timeouts are raised to [`LOCAL_RPC_TIMEOUT`].
//!
//! openraft calls its runtime without a reference to the instance. The state of an instance is
//! therefore a task-local value around the [`LocalSet`] of its tasks; see [`run_instance`].

use std::{
    cell::{Cell, OnceCell},
    hash::{BuildHasher, RandomState},
    pin::Pin,
    time::Duration,
};

use openraft::{AsyncRuntime, OptionalSend, TokioRuntime};
use rand::{SeedableRng, rngs::StdRng};
use tokio::{sync::watch, task::LocalSet};

/// The shortest timeout of a request within a host. A drive that takes longer counts as hung.
pub(super) const LOCAL_RPC_TIMEOUT: Duration = Duration::from_secs(10);

/// The state that the tasks of one Raft instance share with its runtime.
#[derive(Default)]
struct RaftInstance {
    is_single_threaded: bool,
    is_tick_paused: watch::Sender<bool>,
    timeout_min: Cell<Duration>,
    is_stalled: Cell<bool>,
    progress_observer: OnceCell<Box<dyn Fn()>>,
}

tokio::task_local! {
    static INSTANCE: RaftInstance;
}

/// Runs `main` and the tasks that it spawns as one Raft instance. All other functions of this
/// module refer to the instance that calls them. Dropping the future ends all its tasks.
pub(super) async fn run_instance(is_single_threaded: bool, main: impl Future<Output = ()>) {
    let instance = RaftInstance { is_single_threaded, ..RaftInstance::default() };
    INSTANCE.scope(instance, async { LocalSet::new().run_until(main).await }).await;
}

/// Whether the instance must do even long work on its own thread.
pub(super) fn is_single_threaded() -> bool {
    INSTANCE.try_with(|instance| instance.is_single_threaded).unwrap_or(false)
}

/// Whether a write waits for free space.
pub(super) fn is_stalled() -> bool {
    INSTANCE.with(|instance| instance.is_stalled.get())
}

/// Records whether a write waits for free space. Storage can also be used without an instance.
pub(super) fn set_stalled(is_stalled: bool) {
    let _ = INSTANCE.try_with(|instance| instance.is_stalled.set(is_stalled));
}

/// Sets whether all requests of the instance stay within its host.
pub(super) fn use_local_timeouts(is_one_host: bool) {
    let timeout_min = if is_one_host { LOCAL_RPC_TIMEOUT } else { Duration::ZERO };
    INSTANCE.with(|instance| instance.timeout_min.set(timeout_min));
}

/// Has `observer` called after each write, and after each read of log entries. They block the
/// thread, one after another, so no task could observe them in time.
pub(super) fn observe_progress(observer: impl Fn() + 'static) {
    let is_first = INSTANCE.with(|instance| instance.progress_observer.set(Box::new(observer)).is_ok());
    assert!(is_first, "an instance has one observer");
}

/// Calls the observer of [`observe_progress`], if there is one. Reads continue while a write waits
/// for free space, and are no progress then.
pub(super) fn report_progress() {
    let _ = INSTANCE.try_with(|instance| {
        if let Some(observer) = instance.progress_observer.get().filter(|_| !instance.is_stalled.get()) {
            observer();
        }
    });
}

/// Pauses or resumes the tick, which sends heartbeats.
pub(super) fn pause_tick(is_paused: bool) {
    let replace = |was: &mut bool| std::mem::replace(was, is_paused) != is_paused;
    INSTANCE.with(|instance| instance.is_tick_paused.send_if_modified(replace));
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
    type ThreadLocalRng = StdRng;
    type OneshotSender<T: OptionalSend> = <TokioRuntime as AsyncRuntime>::OneshotSender<T>;
    type OneshotReceiver<T: OptionalSend> = <TokioRuntime as AsyncRuntime>::OneshotReceiver<T>;
    type OneshotReceiverError = <TokioRuntime as AsyncRuntime>::OneshotReceiverError;

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        let mut is_paused = INSTANCE.with(|instance| instance.is_tick_paused.subscribe());
        Box::pin(async move {
            TokioRuntime::sleep_until(deadline).await;
            // The sender lives as long as the instance.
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
        TokioRuntime::timeout(duration.max(INSTANCE.with(|instance| instance.timeout_min.get())), future)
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
        // tokio seeds its own choices in this way, so the simulator controls both at once.
        StdRng::seed_from_u64(RandomState::new().hash_one(()))
    }

    fn oneshot<T: OptionalSend>() -> (Self::OneshotSender<T>, Self::OneshotReceiver<T>) {
        TokioRuntime::oneshot()
    }
}
