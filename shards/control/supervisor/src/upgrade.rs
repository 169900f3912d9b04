//! The decisions that finalize a rolling upgrade. `stria_placement::VersionChange` has the steps.
//!
//! Finalization begins on the operator's command, or by itself once all drives have supported a
//! newer version for [`AUTO_FINALIZE_DELAY`]. The operator can suspend the latter with a *hold*.
//! Each drive keeps the hold in its data directory and in its heartbeats, and adopts that of a
//! peer. Finalization needs a current heartbeat of every drive, so it cannot overlook a hold.

use std::{collections::BTreeMap, time::Duration};

use stria_placement::{ClusterMap, DriveId, DriveState, VersionChange};

use crate::{MonoTime, Peers};

/// Time during which all drives must support a new version before it is finalized automatically.
pub const AUTO_FINALIZE_DELAY: Duration = Duration::from_secs(24 * 3_600);

/// Returns the newest protocol version of every drive that is not removed. It is `None` for a drive
/// whose current process has not sent a recent heartbeat. `local` supports `local_version`.
#[must_use]
pub fn newest_versions(
    map: &ClusterMap,
    peers: &Peers,
    local: DriveId,
    local_version: u16,
    now: MonoTime,
) -> BTreeMap<DriveId, Option<u16>> {
    let members = map.drives.iter().filter(|(_, drive)| drive.state != DriveState::Removed);
    let versions = members.map(|(id, drive)| {
        let peer = peers
            .get(id)
            .filter(|peer| peer.is_reachable(now) && peer.heartbeat.incarnation == drive.incarnation);
        (*id, if *id == local { Some(local_version) } else { peer.map(|peer| peer.heartbeat.version_max) })
    });
    versions.collect()
}

/// An action that the caller of [`Finalizer::next_step`] must perform. It is returned again if it
/// fails.
#[derive(Debug, PartialEq, Eq)]
pub enum UpgradeStep {
    /// Durably record that this version is on hold.
    Hold(u16),
    /// Record this version in the data directory, and then propose [`VersionChange::Prepared`].
    Prepare(u16),
    /// Propose this change of the cluster map.
    Propose(VersionChange),
}

/// Decides one drive's part in the finalization of an upgrade. Every drive runs one, so that a
/// change of the Raft leader does not restart the delay.
pub struct Finalizer {
    drive: DriveId,
    /// The newest protocol version that the drive supports.
    version: u16,
    /// Since when no drive has been seen with an older binary, starting from a moment at which all
    /// had the new one.
    upgraded_since: Option<MonoTime>,
}

impl Finalizer {
    /// Creates the finalizer of a drive that supports the protocol versions up to `version`.
    #[must_use]
    pub fn new(drive: DriveId, version: u16) -> Self {
        Self { drive, version, upgraded_since: None }
    }

    /// Returns the next step, if any. `hold` is the version that is on hold on this drive.
    pub fn next_step(
        &mut self,
        map: &ClusterMap,
        peers: &Peers,
        hold: Option<u16>,
        now: MonoTime,
    ) -> Option<UpgradeStep> {
        let propose = |change| Some(UpgradeStep::Propose(change));
        let required = map.version.required;
        // A drive that was rolled back just before the finalization began must not confirm it.
        if required > self.version {
            return None;
        }
        let unprepared = map.unprepared_drives();
        if unprepared.contains(&self.drive) {
            return Some(UpgradeStep::Prepare(required));
        }
        if required > map.version.active {
            return propose(VersionChange::Activate(required)).filter(|_| unprepared.is_empty());
        }
        if required == self.version || hold >= Some(self.version) {
            return None;
        }
        if peers.values().any(|peer| peer.heartbeat.upgrade_hold == Some(self.version)) {
            return Some(UpgradeStep::Hold(self.version));
        }
        let versions = newest_versions(map, peers, self.drive, self.version, now);
        if versions.values().flatten().any(|version| *version < self.version) {
            self.upgraded_since = None;
            return None;
        }
        if versions.values().any(Option::is_none) {
            return None;
        }
        let waited = now.duration_since(*self.upgraded_since.get_or_insert(now));
        propose(VersionChange::Prepare(self.version)).filter(|_| waited >= AUTO_FINALIZE_DELAY)
    }
}

#[cfg(test)]
mod tests {
    use stria_placement::{ClusterVersion, Drive, MapChange, VERSION_MIN};

    use super::*;
    use crate::{Heartbeat, Peer};

    const OLD: u16 = VERSION_MIN;
    const NEW: u16 = VERSION_MIN + 1;
    const PREPARE: UpgradeStep = UpgradeStep::Propose(VersionChange::Prepare(NEW));

    fn two_drives() -> ClusterMap {
        let drives = [1, 2].map(|id| (DriveId(id), Drive::default())).into();
        ClusterMap { drives, version: ClusterVersion::at(OLD), ..ClusterMap::default() }
    }

    /// Asks drive 1 at `hour`. `peer` is the version and hold of drive 2, or `None` if it is down.
    fn step(
        finalizer: &mut Finalizer,
        hour: u64,
        peer: Option<(u16, Option<u16>)>,
        hold: Option<u16>,
    ) -> Option<UpgradeStep> {
        let now = MonoTime::default() + Duration::from_secs(hour * 3_600);
        let peer = peer.map(|(version_max, upgrade_hold)| {
            let heartbeat = Heartbeat { version_max, upgrade_hold, ..Heartbeat::default() };
            (DriveId(2), Peer::new(heartbeat, now, now))
        });
        finalizer.next_step(&two_drives(), &peer.into_iter().collect(), hold, now)
    }

    /// Lets two drives that support `versions` take all their steps of a finalization.
    fn finalize(versions: [u16; 2]) -> ClusterMap {
        let prepare = MapChange::Version(VersionChange::Prepare(NEW));
        let mut map = two_drives().apply(&prepare).expect("accepted");
        for id in [1, 1, 2, 2, 1] {
            let mut finalizer = Finalizer::new(DriveId(id), versions[usize::from(id) - 1]);
            let change = match finalizer.next_step(&map, &Peers::new(), None, MonoTime::default()) {
                Some(UpgradeStep::Propose(change)) => change,
                Some(UpgradeStep::Prepare(version)) => VersionChange::Prepared(DriveId(id), version),
                _ => continue,
            };
            map = map.apply(&MapChange::Version(change)).expect("accepted");
        }
        map
    }

    #[test]
    fn finalization_waits_a_day_after_the_last_upgrade_and_for_all_drives() {
        let old = Some((OLD, None));
        let new = Some((NEW, None));
        let mut finalizer = Finalizer::new(DriveId(1), NEW);
        for (hour, peer) in [(0, old), (30, old), (31, new), (50, old), (60, new), (83, new), (84, None)] {
            assert_eq!(step(&mut finalizer, hour, peer, None), None, "hour {hour}");
        }
        assert_eq!(step(&mut finalizer, 85, new, None), Some(PREPARE));
        let held = Some(NEW);
        assert_eq!(step(&mut finalizer, 86, Some((NEW, held)), None), Some(UpgradeStep::Hold(NEW)));
        assert_eq!(step(&mut finalizer, 87, new, held), None);
        assert_eq!(step(&mut finalizer, 88, new, Some(OLD)), Some(PREPARE), "that hold is over");
    }

    #[test]
    fn a_version_is_activated_only_if_every_drive_supports_it() {
        assert_eq!(finalize([NEW, NEW]).version, ClusterVersion::at(NEW));
        let rolled_back = finalize([NEW, OLD]);
        assert_eq!(rolled_back.version.active, OLD);
        assert_eq!(rolled_back.unprepared_drives(), [DriveId(2)]);
    }
}
