//! Keeps primaries from returning to a drive that has stepped down for a stall.
//!
//! A drive with a lasting fault, such as a wrong MTU, may acknowledge small records and so look fit
//! to be a primary, until the next large write stalls its PG again. Such a drive is therefore *held
//! down*, for a time that grows while the stalls recur.
//!
//! The step-down is inferred from the map: a stalled PG gets another primary, although the former
//! one is up and has not restarted. Followers do that too, for when they are elected. A leader that
//! has missed a step-down knows of no hold-down, which costs only a further stall. A restart of the
//! drive ends its hold-down.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use stria_placement::{ClusterMap, DriveId, PgMapping};

use crate::{MonoTime, SupervisorEvent};

/// Each hold-down of a drive is this many times as long as its last.
const BACKOFF_FACTOR: u32 = 4;
/// The longest hold-down. The backoff also starts over this long after a hold-down has ended.
const DURATION_MAX: Duration = Duration::from_secs(3_600);

/// The last hold-down of one incarnation of a drive.
#[derive(Clone, Copy)]
struct HoldDown {
    incarnation: u64,
    duration: Duration,
    /// Each further step-down before this time restarts `duration`.
    until: MonoTime,
}

/// Tracks the hold-downs of all drives.
#[derive(Default)]
pub(crate) struct HoldDownTracker {
    /// The map at the last tick.
    map: Arc<ClusterMap>,
    drives: BTreeMap<DriveId, HoldDown>,
}

impl HoldDownTracker {
    /// Looks for step-downs since the last call, and returns an event for each hold-down that
    /// begins. `first` is the duration of a drive's first one.
    pub(crate) fn observe(
        &mut self,
        map: &Arc<ClusterMap>,
        first: Duration,
        now: MonoTime,
    ) -> Vec<SupervisorEvent> {
        self.drives
            .retain(|id, last| is_current(map, *id, last.incarnation) && now < last.until + DURATION_MAX);
        let mut events = Vec::new();
        if Arc::ptr_eq(&self.map, map) {
            return events;
        }
        let previous = std::mem::replace(&mut self.map, map.clone());
        for (before, after) in previous.pgs.iter().zip(&map.pgs) {
            if !has_stepped_down_for_stall(map, before, after) {
                continue;
            }
            let drive = before.primary;
            let duration = match self.drives.get(&drive) {
                Some(current) if now < current.until => current.duration,
                last => {
                    let duration = last.map_or(first, |it| (BACKOFF_FACTOR * it.duration).min(DURATION_MAX));
                    events.push(SupervisorEvent::HoldingDown { drive, duration });
                    duration
                }
            };
            self.drives
                .insert(drive, HoldDown { incarnation: before.incarnation, duration, until: now + duration });
        }
        events
    }

    /// Returns the drives that are held down at `now`.
    pub(crate) fn held_down(&self, now: MonoTime) -> BTreeSet<DriveId> {
        self.drives.iter().filter(|(_, last)| now < last.until).map(|(id, _)| *id).collect()
    }
}

/// Whether `incarnation` is the latest one of `drive`.
fn is_current(map: &ClusterMap, drive: DriveId, incarnation: u64) -> bool {
    map.drives.get(&drive).is_some_and(|it| it.incarnation == incarnation)
}

fn has_stepped_down_for_stall(map: &ClusterMap, before: &PgMapping, after: &PgMapping) -> bool {
    before.is_stalled
        && after.primary != before.primary
        && after.acting == before.acting
        && map.count_up_drives(&[before.primary]) == 1
        && is_current(map, before.primary, before.incarnation)
}
