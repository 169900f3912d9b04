//! Adds the field `request_id` to the events of the server log that a request causes.
//!
//! The id is in a thread-local variable while the request is being polled, and is formatted only
//! when an event is logged. A span would instead cost every request an allocation.

use std::{cell::Cell, future::poll_fn, pin::Pin};

thread_local! {
    static POLLED_REQUEST: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Runs `work`, and attributes the events that it logs to the request with the id `id`.
pub fn with_request_id<F: Future>(id: u64, mut work: Pin<&mut F>) -> impl Future<Output = F::Output> {
    poll_fn(move |context| {
        POLLED_REQUEST.set(Some(id));
        let poll = work.as_mut().poll(context);
        POLLED_REQUEST.set(None);
        poll
    })
}

/// Returns the `x-amz-request-id` of the request that this thread is polling.
pub(super) fn current_request_id() -> Option<String> {
    POLLED_REQUEST.get().map(|id| format!("{id:016X}"))
}
