//! The progress of backfills, as heartbeats report it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The progress of the backfills that are running on a shard, a drive or the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackfillStats {
    /// The number of rows in their PGs.
    pub rows: u64,
    /// The number of those rows that have been compared and copied.
    pub rows_done: u64,
    /// The time that the slowest backfill still needs at its rate so far; `None` without a rate.
    pub seconds_left: Option<u64>,
}

impl BackfillStats {
    /// Describes one backfill that has run for `elapsed`.
    #[must_use]
    pub fn new(rows: u64, rows_done: u64, elapsed: Duration) -> Self {
        let rows = rows.max(rows_done);
        let seconds = || (elapsed.as_secs_f64() * (rows - rows_done) as f64 / rows_done as f64).ceil() as u64;
        Self { rows, rows_done, seconds_left: (rows_done > 0).then(seconds) }
    }

    /// Combines backfills that run at the same time.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            rows: self.rows + other.rows,
            rows_done: self.rows_done + other.rows_done,
            seconds_left: self.seconds_left.max(other.seconds_left),
        }
    }
}
