//! Moves work that may take long off the control thread.

use tokio::task::spawn_blocking;

/// Runs `work` on a thread that may wait for a drive, in the caller's span.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let span = tracing::Span::current();
    spawn_blocking(move || span.in_scope(work)).await.expect("a panic aborts the process")
}
