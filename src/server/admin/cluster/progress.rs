//! Measures the progress of a whole recovery, including the PGs that wait for their backfill.
//!
//! Drives report only their running backfills. Each host therefore samples the number of PGs that
//! remain, and extrapolates its decline since the peak. The measurement is kept only in memory.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use stria_peer::clock;
use stria_placement::{ClusterMap, DriveId, misplaced_pgs};
use stria_supervisor::{DriveStats, drive_stats};
use tokio::{task::spawn_blocking, time::sleep};

use crate::admin::AdminState;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(3);

/// The size and the age of the current recovery.
#[derive(Clone, Copy, Default)]
pub struct RecoveryMeter {
    /// The largest number of PGs that have remained.
    peak: u64,
    /// The time since the peak, without pauses.
    elapsed: Duration,
}

impl RecoveryMeter {
    fn sample(&mut self, remaining: u64, worked: Duration) {
        if remaining == 0 || remaining > self.peak {
            *self = Self { peak: remaining, elapsed: Duration::ZERO };
        } else {
            self.elapsed += worked;
        }
    }

    pub(super) fn percent(self, remaining: u64) -> Option<u64> {
        (remaining > 0).then(|| 100 * self.peak.saturating_sub(remaining) / self.peak.max(remaining))
    }

    pub(super) fn seconds_left(self, remaining: u64) -> Option<u64> {
        let done = self.peak.saturating_sub(remaining);
        let has_rate = done > 0 && !self.elapsed.is_zero();
        (has_rate && remaining > 0).then(|| (self.elapsed.as_secs() * remaining).div_ceil(done))
    }
}

/// Returns a lower bound of the PGs that need a backfill. A drive's backfills may be those of the
/// `misplaced` PGs, or of the same PGs as another drive's.
pub(super) fn remaining_pgs(misplaced: usize, stats: &BTreeMap<DriveId, DriveStats>) -> u64 {
    stats.values().map(|stats| stats.pgs_backfilling).fold(misplaced as u64, u64::max)
}

/// Updates the meters of this host's drives until the process exits. Runs on the control thread.
pub(in crate::admin) async fn measure(state: Arc<AdminState>) {
    let mut meter = RecoveryMeter::default();
    let mut counted_map = Arc::new(ClusterMap::default());
    let mut misplaced = 0;
    loop {
        let started = tokio::time::Instant::now();
        sleep(SAMPLE_INTERVAL).await;
        let Some(cluster) = state.best_drive().and_then(|drive| drive.cluster) else { continue };
        let map = cluster.state().cluster.clone();
        let peers = cluster.connections.table().peers;
        let stats = drive_stats(&peers, cluster.drive, cluster.stats.total(), clock::mono_now());
        // A drive that stops must not have to wait for this handle.
        drop(cluster);
        if !Arc::ptr_eq(&map, &counted_map) {
            counted_map = Arc::clone(&map);
            // Placing every PG of a large cluster would delay the heartbeats.
            misplaced = spawn_blocking(move || misplaced_pgs(&map)).await.unwrap_or(misplaced);
        }
        let worked = if counted_map.rebalance_paused { Duration::ZERO } else { started.elapsed() };
        meter.sample(remaining_pgs(misplaced, &stats), worked);
        for cluster in state.info.drives.borrow().iter().filter_map(|drive| drive.cluster.as_ref()) {
            cluster.recovery.send_replace(meter);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_covers_the_waiting_pgs_and_restarts_with_each_recovery() {
        let mut meter = RecoveryMeter::default();
        let mut sample = |remaining| {
            meter.sample(remaining, Duration::from_secs(10));
            (meter.percent(remaining), meter.seconds_left(remaining))
        };
        assert_eq!(sample(400), (Some(0), None));
        assert_eq!(sample(300), (Some(25), Some(30)));
        assert_eq!(sample(200), (Some(50), Some(20)));
        assert_eq!(sample(0), (None, None));
        assert_eq!(sample(100), (Some(0), None));
    }
}
