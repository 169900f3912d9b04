//! Limits the cost of a count that scans the whole store, however often it is requested.
//!
//! One count runs at a time, and it finishes even if its caller has left. Its result is reused for
//! a time that grows with its cost. Runs on the control thread.

use std::time::{Duration, Instant};

use tokio::{sync::watch, time::timeout};

use crate::task;

/// A result is fresh for this many times as long as its count took.
const FRESH_FACTOR: u32 = 50;
/// The longest time for which a result is fresh.
const FRESH_MAX: Duration = Duration::from_secs(600);

struct CountState<T> {
    is_running: bool,
    /// The earliest start of the next count.
    due: Instant,
    last: Option<Result<T, String>>,
}

/// The last result of a count, which is repeated on demand.
pub(super) struct Recount<T>(watch::Sender<CountState<T>>);

impl<T: Clone + Send + Sync + 'static> Recount<T> {
    pub(super) fn new() -> Self {
        Self(watch::Sender::new(CountState { is_running: false, due: Instant::now(), last: None }))
    }

    /// Starts `count` if one is due, and waits up to `wait` for the running one. Returns the latest
    /// result, or `None` until the first count has finished.
    pub(super) async fn get(
        &self,
        wait: Duration,
        count: impl Future<Output = Result<T, String>> + Send + 'static,
    ) -> Option<Result<T, String>> {
        let started = Instant::now();
        let is_due = self.0.send_if_modified(|state| {
            let is_due = !state.is_running && started >= state.due;
            state.is_running |= is_due;
            is_due
        });
        if is_due {
            let sender = self.0.clone();
            task::spawn(async move {
                let result = count.await;
                // A failed count has mostly waited for a PG, which may be back soon.
                let factor = if result.is_ok() { FRESH_FACTOR } else { 1 };
                let due = Instant::now() + (started.elapsed() * factor).min(FRESH_MAX);
                sender.send_replace(CountState { is_running: false, due, last: Some(result) });
            });
        }
        drop(timeout(wait, self.0.subscribe().wait_for(|state| !state.is_running)).await);
        self.0.borrow().last.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_slow_count_runs_once_and_its_result_is_served_until_the_next() {
        let recount = Recount::new();
        let (finish, finished) = oneshot::channel();
        let slow = async { Ok(finished.await.expect("it is sent")) };
        assert_eq!(recount.get(Duration::from_millis(200), slow).await, None);
        assert_eq!(recount.get(Duration::ZERO, ready(Ok(2))).await, None, "one is running");
        finish.send(1).expect("the count outlives its request");
        assert_eq!(recount.get(FRESH_MAX, ready(Ok(3))).await, Some(Ok(1)));
        assert_eq!(recount.get(FRESH_MAX, ready(Ok(4))).await, Some(Ok(1)), "it is fresh");

        let expire = || recount.0.send_modify(|state| state.due = Instant::now());
        expire();
        assert_eq!(recount.get(FRESH_MAX, ready(Ok(5))).await, Some(Ok(5)));
        expire();
        assert_eq!(recount.get(Duration::ZERO, pending()).await, Some(Ok(5)));
    }
}
