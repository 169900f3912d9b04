//! Deadlines that exclude the time for which a server waits for a CPU.

use std::{
    collections::BTreeMap,
    fs,
    path::PathBuf,
    time::{Duration, Instant},
};

use crate::{must, server::Server};

/// Runs `action`, and fails the test if it takes `limit` or longer. The longest time that a thread
/// of the server spends in the run queue meanwhile does not count.
///
/// This shows that the server did not wait for a longer timer. Other tests use [`crate::wait_for`].
#[track_caller]
pub fn within<T>(limit: Duration, server: &Server, action: impl FnOnce() -> T) -> T {
    let before = run_queue_times(server);
    let begun = Instant::now();
    let outcome = action();
    let elapsed = begun.elapsed();
    let mut queued = Duration::ZERO;
    for (thread, total) in run_queue_times(server) {
        let earlier = before.get(&thread).copied().unwrap_or_default();
        queued = queued.max(total.saturating_sub(earlier));
    }
    assert!(elapsed < limit + queued, "took {elapsed:?}, of which the server waited {queued:?} for a CPU");
    outcome
}

/// Returns how long each thread has waited for a CPU, if the kernel records that.
fn run_queue_times(server: &Server) -> BTreeMap<PathBuf, Duration> {
    let threads = must(fs::read_dir(format!("/proc/{}/task", server.pid()))).flatten();
    let times = threads.filter_map(|thread| {
        let statistics = fs::read_to_string(thread.path().join("schedstat")).ok()?;
        let queued_ns: u64 = statistics.split_whitespace().nth(1)?.parse().ok()?;
        Some((thread.path(), Duration::from_nanos(queued_ns)))
    });
    times.collect()
}
