//! Spawns the tasks of the control thread, and moves work that may take long off it.
//!
//! tokio generates up to four copies of its task code for each type that it spawns. These functions
//! erase the type, which costs one allocation per task.

use std::{any::Any, pin::Pin};

use stria_env::LocalBoxFuture;
use tokio::task::JoinHandle;

/// Like [`tokio::spawn`].
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    let future: Pin<Box<dyn Future<Output = T> + Send>> = Box::pin(future);
    tokio::spawn(future)
}

/// Like [`tokio::task::spawn_local`].
pub fn spawn_local<T: 'static>(future: impl Future<Output = T> + 'static) -> JoinHandle<T> {
    let future: LocalBoxFuture<'static, T> = Box::pin(future);
    tokio::task::spawn_local(future)
}

/// Runs `work` on a thread that may wait for a drive, in the caller's span.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let span = tracing::Span::current();
    let work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send> =
        Box::new(move || Box::new(span.in_scope(work)));
    let result = tokio::task::spawn_blocking(work).await.expect("a panic aborts the process");
    *result.downcast().expect("it is the result of the work")
}
