//! Decides when a drive that is out of sync may try to rejoin.
//!
//! A drive that rejoins and still cannot keep up stalls writes until it is out of sync again. The
//! delay between its attempts therefore grows while they keep failing.

use std::{collections::BTreeMap, time::Duration};

use stria_placement::{ClusterMap, DriveId, DriveState, MapChange, SyncState};

use crate::{MonoTime, slow_drives::WriteLatencies};

/// The delay before the second of consecutive attempts. Each further one doubles it.
const DELAY_MIN: Duration = Duration::from_secs(1);
const DELAY_MAX: Duration = Duration::from_secs(32);
/// An attempt counts as successful if the drive does not go out of sync again for this long.
const STABLE_TIME: Duration = Duration::from_secs(30);
/// A drive does not try while its writes take this long, as they do while it hangs.
const LATENCY_MAX: Duration = Duration::from_millis(500);

/// The last attempt of one incarnation of a drive.
struct RejoinAttempt {
    incarnation: u64,
    /// The delay that has preceded it.
    delay: Duration,
    due_at: MonoTime,
    /// The map's number of attempts when this one was last proposed. A higher number shows that it
    /// has begun, even if it has failed again between two ticks.
    proposed_after: Option<u64>,
}

/// Schedules the attempts of all drives.
#[derive(Default)]
pub(crate) struct RejoinScheduler {
    attempts: BTreeMap<DriveId, RejoinAttempt>,
}

impl RejoinScheduler {
    /// Returns the change that starts the attempts which are due.
    pub fn due_change(
        &mut self,
        map: &ClusterMap,
        latencies: &WriteLatencies,
        now: MonoTime,
    ) -> Option<MapChange> {
        let mut due = Vec::new();
        for (id, drive) in &map.drives {
            if map.sync.state(*id) != SyncState::OutOfSync {
                continue;
            }
            let is_slow = drive.is_slow || latencies.get(id).is_some_and(|latency| *latency >= LATENCY_MAX);
            if !drive.is_up || is_slow || drive.space.is_bypassed || drive.state == DriveState::Removed {
                continue;
            }
            let last = self.attempts.get(id).filter(|last| last.incarnation == drive.incarnation);
            if last.is_none_or(|last| last.proposed_after.is_some_and(|count| count < map.sync.attempts())) {
                let failed = last.filter(|last| now.duration_since(last.due_at) < STABLE_TIME);
                let delay = failed.map_or(Duration::ZERO, |it| (2 * it.delay).clamp(DELAY_MIN, DELAY_MAX));
                let (incarnation, due_at) = (drive.incarnation, now + delay);
                self.attempts.insert(*id, RejoinAttempt { incarnation, delay, due_at, proposed_after: None });
            }
            if let Some(attempt) = self.attempts.get_mut(id).filter(|attempt| now >= attempt.due_at) {
                attempt.proposed_after = Some(map.sync.attempts());
                due.push(*id);
            }
        }
        (!due.is_empty()).then_some(MapChange::StartRejoin(due))
    }
}

#[cfg(test)]
mod tests {
    use stria_placement::{Drive, SyncReport};

    use super::*;

    #[test]
    fn the_delay_grows_while_attempts_fail_and_ends_after_one_that_lasts() {
        let drive = Drive { is_up: true, ..Drive::default() };
        let mut map = ClusterMap::default().apply(&MapChange::RegisterDrive(DriveId(1), drive)).expect("new");
        let lag = MapChange::ReportSync(SyncReport { lagging: [DriveId(1)].into(), ..SyncReport::default() });
        let (mut scheduler, mut now) = (RejoinScheduler::default(), MonoTime::default());
        let delay_after = |seconds_in_sync| {
            now = now + Duration::from_secs(seconds_in_sync);
            map = map.apply(&lag).expect("accepted");
            let since = now;
            while map.sync.state(DriveId(1)) == SyncState::OutOfSync {
                match scheduler.due_change(&map, &WriteLatencies::new(), now) {
                    Some(change) => map = map.apply(&change).expect("accepted"),
                    None => now = now + Duration::from_secs(1),
                }
            }
            // The scheduler does not see the map before the attempt fails.
            now.duration_since(since).as_secs()
        };
        assert_eq!([0, 2, 2, 2, 2, 2, 2, 2, 60].map(delay_after), [0, 1, 2, 4, 8, 16, 32, 32, 0]);
    }
}
