//! The delays before a shard repeats the failed passes of a daily job.

use std::collections::BTreeMap;

use stria_base::PgId;

/// Most failures are as short as a failover, or as the release of a hold takes to reach all shards.
const FIRST_DELAY_MS: u64 = 1_000;

/// The last delay of each PG whose last pass has failed, in milliseconds.
#[derive(Default)]
pub(super) struct RetryDelays(BTreeMap<PgId, u64>);

impl RetryDelays {
    /// Returns the longest delay in milliseconds, which is an hour of a day that lasts `day_ms`.
    pub(super) fn max_ms(day_ms: u64) -> u64 {
        (day_ms / 24).max(FIRST_DELAY_MS)
    }

    /// Records a failed pass, and returns the delay before the next one. It doubles each time.
    pub(super) fn record_failure(&mut self, pg: PgId, day_ms: u64) -> u64 {
        let delay_ms = self.0.entry(pg).or_default();
        *delay_ms = (2 * *delay_ms).clamp(FIRST_DELAY_MS, Self::max_ms(day_ms));
        *delay_ms
    }

    /// Records a pass that has succeeded.
    pub(super) fn record_success(&mut self, pg: PgId) {
        self.0.remove(&pg);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_of_a_pg_double_from_a_second_to_an_hour_until_it_succeeds() {
        const DAY_MS: u64 = 86_400_000;
        let mut delays = RetryDelays::default();
        let seconds = Vec::from_iter((0..14).map(|_| delays.record_failure(PgId(0), DAY_MS) / 1_000));
        assert_eq!((&seconds[..3], &seconds[11..]), (&[1, 2, 4][..], &[2_048, 3_600, 3_600][..]));
        assert_eq!(delays.record_failure(PgId(1), DAY_MS), 1_000);
        delays.record_success(PgId(0));
        assert_eq!(delays.record_failure(PgId(0), DAY_MS), 1_000);
    }
}
