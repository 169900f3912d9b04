//! Tests of tasks, timers and wakers.

use super::{MS, go, on_each_backend};
use crate::{Core, CoreConfig, Elapsed, TaskScope};
use std::{
    cell::{Cell, RefCell},
    pin::pin,
    rc::Rc,
    task::{Context, Poll, Waker},
};
use stria_env::sync::{Notify, Semaphore, oneshot};

on_each_backend!(
    timers_fire_in_order,
    a_dropped_sleep_fires_nothing,
    timeout_gives_the_output_or_elapses,
    spawned_tasks_run_and_end,
    primitives_of_the_seam_work,
    a_waker_of_another_thread_wakes,
    a_waker_outlives_its_core,
    main_ends_while_tasks_wait,
    a_long_poll_is_counted_as_a_stall,
    a_cancelled_task_is_not_polled_even_if_it_is_ready,
    a_task_may_cancel_its_own_scope,
    a_thousand_cancellations_leak_no_task_or_buffer,
);

fn timers_fire_in_order(config: CoreConfig) {
    go(config, async |core| {
        // An expired timer completes at its first poll. If the thread is preempted until then, the
        // attempt shows nothing, and the next one allows more time.
        for lead_ms in [10, 100, 1_000, 10_000] {
            let fired = Rc::new(RefCell::new(Vec::new()));
            let base = core.mono_ns() + lead_ms * MS;
            for ms in [7u64, 1, 5, 3, 3, 0] {
                let (core, fired) = (core.clone(), fired.clone());
                core.clone().spawn(async move {
                    core.sleep_until(base + ms * MS).await;
                    assert!(core.mono_ns() >= base + ms * MS, "a timer fired early");
                    fired.borrow_mut().push(ms);
                });
            }
            stria_env::yield_now().await;
            let were_pending = core.mono_ns() < base;
            while fired.borrow().len() < 6 {
                core.sleep(10 * MS).await;
            }
            if were_pending {
                return assert_eq!(*fired.borrow(), [0, 1, 3, 3, 5, 7]);
            }
        }
        panic!("the timers expired before their first poll in every attempt");
    });
}

fn a_dropped_sleep_fires_nothing(config: CoreConfig) {
    go(config, async |core| {
        for _ in 0..1_000 {
            let mut sleep = pin!(core.sleep(3_600_000 * MS));
            assert!(sleep.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        }
        assert_eq!(core.0.timers.borrow().next_ns(), None);
    });
}

fn timeout_gives_the_output_or_elapses(config: CoreConfig) {
    go(config, async |core| {
        assert_eq!(core.timeout(60_000 * MS, core.sleep(MS)).await, Ok(()));
        assert_eq!(core.timeout(2 * MS, core.sleep(60_000 * MS)).await, Err(Elapsed));
        assert_eq!(core.timeout(0, std::future::pending::<()>()).await, Err(Elapsed));
    });
}

fn spawned_tasks_run_and_end(config: CoreConfig) {
    go(config, async |core| {
        let sum = Rc::new(RefCell::new(0));
        for n in 0..1_000 {
            let sum = sum.clone();
            core.spawn(async move {
                stria_env::yield_now().await;
                *sum.borrow_mut() += n;
            });
        }
        while core.stats().tasks > 1 {
            stria_env::yield_now().await;
        }
        assert_eq!(*sum.borrow(), 499_500);
    });
}

fn primitives_of_the_seam_work(config: CoreConfig) {
    go(config, async |core| {
        let (notify, semaphore) = (Rc::new(Notify::default()), Semaphore::new(1));
        let permit = semaphore.take(1).await;
        let (sender, receiver) = oneshot();
        let (waits, takes) = (notify.clone(), semaphore.clone());
        core.spawn(async move {
            waits.notified().await;
            let _permit = takes.take(1).await;
            sender.send(7);
        });
        stria_env::yield_now().await;
        notify.notify_all();
        stria_env::yield_now().await;
        drop(permit);
        assert_eq!(receiver.await, Some(7));
    });
}

/// A task hands its waker to another thread, and waits until that thread has set a flag and woken
/// it.
fn a_waker_of_another_thread_wakes(config: CoreConfig) {
    go(config, async |core| {
        for round in 0..50u64 {
            let flag = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
            let mut thread = None;
            let waited = core.timeout(
                20_000 * MS,
                std::future::poll_fn(|context| {
                    if flag.load(std::sync::atomic::Ordering::Acquire) {
                        return Poll::Ready(());
                    }
                    let (flag, waker) = (flag.clone(), context.waker().clone());
                    thread.get_or_insert_with(|| {
                        std::thread::Builder::new().spawn(move || {
                            std::thread::park_timeout(std::time::Duration::from_micros(round * 20));
                            flag.store(true, std::sync::atomic::Ordering::Release);
                            waker.wake();
                        })
                    });
                    Poll::Pending
                }),
            );
            assert_eq!(waited.await, Ok(()), "the wake of round {round} is lost");
            thread.expect("started").expect("a thread").join().expect("no panic");
        }
        assert!(core.stats().wakes_received > 0);
    });
}

fn a_waker_outlives_its_core(config: CoreConfig) {
    let kept = std::sync::Arc::new(std::sync::atomic::AtomicPtr::new(std::ptr::null_mut()));
    let keep = kept.clone();
    go(config, async move |_| {
        std::future::poll_fn(|context| {
            let waker = Box::into_raw(Box::new(context.waker().clone()));
            keep.store(waker, std::sync::atomic::Ordering::Release);
            Poll::Ready(())
        })
        .await;
    });
    let waker = kept.load(std::sync::atomic::Ordering::Acquire);
    // SAFETY: the pointer comes from `into_raw` above and is reclaimed only once.
    let waker = unsafe { Box::from_raw(waker) };
    waker.wake_by_ref();
    go(config, async move |core| core.sleep(MS).await);
    waker.wake();
}

fn main_ends_while_tasks_wait(config: CoreConfig) {
    struct Witness(std::sync::mpsc::Sender<()>);
    impl Drop for Witness {
        fn drop(&mut self) {
            self.0.send(()).expect("the test listens");
        }
    }
    let (sender, dropped) = std::sync::mpsc::channel();
    go(config, async move |core| {
        let witness = Witness(sender);
        core.spawn(async move {
            let _witness = witness;
            std::future::pending::<()>().await;
        });
        stria_env::yield_now().await;
    });
    assert_eq!(dropped.try_recv(), Ok(()), "the waiting task was dropped");
}

fn a_long_poll_is_counted_as_a_stall(config: CoreConfig) {
    go(config, async |core| {
        stria_env::yield_now().await;
        let until = core.mono_ns() + 3 * MS;
        while core.mono_ns() < until {}
        stria_env::yield_now().await;
        assert!(core.stats().stalls >= 1 && core.stats().stall_ns_max >= 3 * MS);
    });
}

/// Waits until only `count` tasks are alive.
async fn until_task_count(core: &Core, count: u64) {
    while core.stats().tasks != count {
        core.sleep(MS / 100).await;
    }
}

fn a_cancelled_task_is_not_polled_even_if_it_is_ready(config: CoreConfig) {
    go(config, async |core| {
        let (idle, scopes) = (core.stats().tasks, [TaskScope::default(), TaskScope::default()]);
        let (wake, finished) = (Rc::new(Notify::default()), Rc::new(RefCell::new(Vec::new())));
        for (number, scope) in scopes.iter().enumerate() {
            let (wake, finished, (started, has_started)) = (wake.clone(), finished.clone(), oneshot());
            core.spawn_in(Some(scope), async move {
                started.send(());
                wake.notified().await;
                finished.borrow_mut().push(number);
            });
            has_started.await;
        }
        wake.notify_all();
        core.cancel(&scopes[0]);
        until_task_count(&core, idle).await;
        assert_eq!(*finished.borrow(), [1]);
    });
}

fn a_task_may_cancel_its_own_scope(config: CoreConfig) {
    go(config, async |core| {
        let (scope, (sender, receiver)) = (TaskScope::default(), oneshot());
        let (inner, own) = (core.clone(), scope.clone());
        core.spawn_in(Some(&scope), async move {
            inner.cancel(&own);
            inner.sleep(MS).await;
            sender.send(());
        });
        assert_eq!(receiver.await, None);
    });
}

/// Spawns a task when it is dropped, as the guard of a pin does. That task holds another such
/// guard.
struct SpawnsOnDrop {
    core: Core,
    scope: TaskScope,
    generations: u32,
    has_run: Rc<Cell<bool>>,
}

impl Drop for SpawnsOnDrop {
    fn drop(&mut self) {
        let Some(generations) = self.generations.checked_sub(1) else { return };
        let (core, scope, has_run) = (self.core.clone(), self.scope.clone(), self.has_run.clone());
        let held = (self.core.buf(4096), Self { core, scope, generations, has_run });
        self.core.spawn_in(Some(&self.scope), async move {
            let (_buffer, guard) = held;
            guard.has_run.set(true);
        });
    }
}

fn a_thousand_cancellations_leak_no_task_or_buffer(config: CoreConfig) {
    go(config, async |core| {
        let (idle, has_run) = (core.stats(), Rc::new(Cell::new(false)));
        for _ in 0..1_000 {
            let (scope, (started, has_started)) = (TaskScope::default(), oneshot());
            let guard = SpawnsOnDrop {
                core: core.clone(),
                scope: scope.clone(),
                generations: 2,
                has_run: has_run.clone(),
            };
            core.spawn_in(Some(&scope), async move {
                let _buffer = guard.core.buf(64 << 10).expect("none has leaked");
                started.send(());
                guard.core.sleep(3_600_000 * MS).await;
            });
            has_started.await;
            core.cancel(&scope);
            until_task_count(&core, idle.tasks).await;
        }
        assert!(!has_run.get(), "a task of a cancelled scope has run");
        assert_eq!(core.stats().slab_used_bytes, idle.slab_used_bytes);
        assert_eq!(core.0.timers.borrow().next_ns(), None);
    });
}
