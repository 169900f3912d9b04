//! Records the [`DurablePosition`](stria_placement::DurablePosition) of drives that have written.

use std::{collections::BTreeMap, time::Duration};

use stria_placement::{ClusterMap, DriveId, MapChange};

use crate::{DriveStats, MonoTime};

/// The shortest time between two records, which bounds the rollbacks that remain undetected.
const INTERVAL_MIN: Duration = Duration::from_secs(10);
/// Every drive receives the positions of all others, so large clusters record less often.
const INTERVAL_PER_DRIVE: Duration = Duration::from_millis(25);

/// Returns the time between two records of the positions while the drives of `map` write.
#[must_use]
pub fn position_interval(map: &ClusterMap) -> Duration {
    INTERVAL_MIN.max(INTERVAL_PER_DRIVE * map.drives.len() as u32)
}

/// Decides when positions are recorded. An idle cluster records none.
#[derive(Default)]
pub(crate) struct PositionRecorder {
    /// Since when some drive has been away from its recorded position.
    outdated_since: Option<MonoTime>,
}

impl PositionRecorder {
    /// Returns the change that is due. The caller must propose it.
    pub fn due_change(
        &mut self,
        map: &ClusterMap,
        stats: &BTreeMap<DriveId, DriveStats>,
        now: MonoTime,
    ) -> Option<MapChange> {
        let moved = map.drives.iter().filter(|(_, drive)| drive.is_up).filter_map(|(id, drive)| {
            let position = stats.get(id)?.position;
            (position.frames > 0 && position.frames != drive.position.last.frames).then_some((*id, position))
        });
        let positions = Vec::from_iter(moved);
        let since = self.outdated_since.take().unwrap_or(now);
        if positions.is_empty() {
            return None;
        }
        if now.duration_since(since) < position_interval(map) {
            self.outdated_since = Some(since);
            return None;
        }
        Some(MapChange::RecordPositions(positions))
    }
}
