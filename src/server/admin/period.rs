//! The timer of the control thread's periodic checks.

use std::time::Duration;

/// Sleeps until the next multiple of `period` that is at least half a period away, so that the
/// checks of all drives share one wake-up. Callers count their checks as elapsed periods, so the
/// pause must not be much shorter.
pub async fn next_period(period: Duration) {
    let (now_ns, period_ns) = (stria_runtime::mono_ns(), period.as_nanos() as u64);
    let due_ns = stria_env::aligned_wake_ns(now_ns, period_ns / 2, period_ns);
    tokio::time::sleep(Duration::from_nanos(due_ns - now_ns)).await;
}
