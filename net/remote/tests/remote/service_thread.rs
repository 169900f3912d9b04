//! The service thread, as a data core uses it.

use std::{
    pin::Pin,
    sync::mpsc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use rustix::thread::{CpuSet, sched_getaffinity, sched_getcpu, sched_setaffinity};
use stria_remote::{ServiceTask, ServiceThreads};

/// Polls `task` without a tokio runtime.
fn wait<T>(mut task: ServiceTask<T>) -> Option<T> {
    for _ in 0..30_000 {
        if let Poll::Ready(result) = Pin::new(&mut task).poll(&mut Context::from_waker(Waker::noop())) {
            return result;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    panic!("the task did not end");
}

#[test]
fn the_thread_does_not_inherit_the_pinning_of_its_first_user() {
    let (services, all) = (ServiceThreads::for_cores(1), sched_getaffinity(None).unwrap());
    let mut one = CpuSet::new();
    one.set(sched_getcpu());
    sched_setaffinity(None, &one).unwrap();
    let seen = services.spawn(async {
        (std::thread::current().name().map(str::to_owned), sched_getaffinity(None).unwrap().count())
    });
    assert_eq!(wait(seen), Some((Some("services".to_owned()), all.count())));
}

#[test]
fn dropping_a_task_cancels_it_unless_it_is_detached() {
    let services = ServiceThreads::for_cores(1);
    let start = || {
        let ((release, released), (finish, finished)) =
            (tokio::sync::oneshot::channel::<()>(), mpsc::channel());
        (services.spawn(async move { finish.send(released.await.is_ok()) }), release, finished)
    };
    let (task, _release, finished) = start();
    drop(task);
    assert_eq!(finished.recv_timeout(Duration::from_secs(30)), Err(mpsc::RecvTimeoutError::Disconnected));
    let (task, release, finished) = start();
    task.detach();
    release.send(()).unwrap();
    assert_eq!(finished.recv(), Ok(true));
    let (task, _release, _) = start();
    drop(services);
    assert_eq!(wait(task), None);
}

#[test]
fn only_concurrent_work_spreads_over_threads_whose_number_follows_the_cores() {
    for (cores, expected) in [(1, 1), (2, 2), (16, 4)] {
        let services = ServiceThreads::for_cores(cores);
        let alone = || wait(services.spawn(async { std::thread::current().id() }));
        assert_eq!(alone(), alone());
        let (release, released) = tokio::sync::watch::channel(());
        let start = |_| {
            let mut released = released.clone();
            services.spawn(async move {
                let _ = released.changed().await;
                format!("{:?}", std::thread::current().id())
            })
        };
        let tasks: Vec<_> = (0..20).map(start).collect();
        drop(release);
        assert_eq!(std::collections::BTreeSet::from_iter(tasks.into_iter().map(wait)).len(), expected);
    }
}
