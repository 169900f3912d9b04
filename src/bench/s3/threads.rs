//! Client threads. Each has its own event loop, and one task for each of its connections.

use std::{panic::resume_unwind, sync::Arc, thread::JoinHandle};

use tokio::{
    runtime::Runtime,
    task::{LocalSet, spawn_local},
};

use super::{BenchError, Benchmark};

/// Creates an event loop that runs on the calling thread.
pub(super) fn event_loop() -> Result<Runtime, BenchError> {
    tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .enable_time()
        .build()
        .map_err(BenchError::Thread)
}

/// Starts a thread that runs the future which `work` returns.
pub(super) fn spawn<T: Send + 'static, F: Future<Output = T>>(
    work: impl FnOnce() -> F + Send + 'static,
) -> Result<JoinHandle<T>, BenchError> {
    let runtime = event_loop()?;
    let run = move || LocalSet::new().block_on(&runtime, work());
    std::thread::Builder::new().name("bench".to_owned()).spawn(run).map_err(BenchError::Thread)
}

/// Waits for a thread, and propagates its panic.
pub(super) fn join<T>(thread: JoinHandle<T>) -> T {
    thread.join().unwrap_or_else(|panic| resume_unwind(panic))
}

/// Runs `work` concurrently for each connection of the thread with the index `thread`. It passes
/// the index of the connection.
pub(super) async fn for_each_connection<T: 'static, F: Future<Output = T> + 'static>(
    benchmark: &Arc<Benchmark>,
    thread: usize,
    work: impl Fn(usize) -> F,
) -> Vec<T> {
    let connections = (thread..benchmark.workload.connections).step_by(benchmark.workload.threads);
    let tasks: Vec<_> = connections.map(|connection| spawn_local(work(connection))).collect();
    let mut outputs = Vec::new();
    for task in tasks {
        outputs.push(task.await.unwrap_or_else(|error| resume_unwind(error.into_panic())));
    }
    outputs
}
