//! The retry policy: which failures may pass, and how long to pause between attempts.

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};

/// The time for which a request is repeated by default. It outlasts a failover.
pub const RETRY_TIMEOUT: Duration = Duration::from_secs(22);

/// Returns whether a response with this status and S3 error code invites another attempt.
#[must_use]
pub fn is_transient(status: u16, code: &str) -> bool {
    matches!(status, 408 | 429 | 500 | 502..=504)
        || matches!(code, "IncompleteBody" | "InternalError" | "OperationAborted" | "RequestTimeout")
}

/// Returns the pauses between attempts, which add up to at most `timeout`. They double from 0.1 s
/// to 2 s, and jitter lengthens each by up to its own length.
pub fn pauses(timeout: Duration) -> impl Iterator<Item = Duration> + Send {
    ExponentialBuilder::new()
        .with_min_delay(Duration::from_millis(100))
        .with_max_delay(Duration::from_secs(2))
        .with_jitter()
        .without_max_times()
        .with_total_delay(Some(timeout))
        .build()
}

/// An error that another attempt may avoid.
pub trait Transient {
    /// Returns whether this one may.
    fn is_transient(&self) -> bool;
}

/// Repeats `attempt` while it fails temporarily, for [`RETRY_TIMEOUT`]. Blocks.
///
/// # Errors
/// That of the last attempt.
pub fn retry<T, E: Transient>(attempt: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    retry_for(RETRY_TIMEOUT, attempt)
}

/// Like [`retry`], with another `timeout`.
///
/// # Errors
/// That of the last attempt.
pub fn retry_for<T, E: Transient>(
    timeout: Duration,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    for pause in pauses(timeout) {
        match attempt() {
            Err(error) if error.is_transient() => std::thread::sleep(pause),
            outcome => return outcome,
        }
    }
    attempt()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_outlast_a_failover_and_differ_between_clients() {
        let [one, other] = [(); 2].map(|()| Vec::from_iter(pauses(RETRY_TIMEOUT)));
        assert!((Duration::from_secs(16)..=RETRY_TIMEOUT).contains(&one.iter().sum()), "{one:?}");
        assert_ne!(one, other);
        assert!(one[0] <= one[1] && one[0] * 8 <= one[4], "{one:?}");
    }
}
