//! Cluster protocol versions, feature gates and the steps of an upgrade.
//!
//! A binary supports the versions from [`VERSION_MIN`] to [`version_max`]. The cluster map holds
//! the *active* version, and a drive sends or stores a new encoding only while
//! [`ClusterMap::supports`] its [`Feature`]. Until then a new binary writes exactly what its
//! predecessor writes, so the two can run side by side and either can replace the other.
//!
//! An upgrade is finalized in two steps. Once every drive advertises the new version, the leader
//! commits [`VersionChange::Prepare`]. Each drive then records the version in its data directory,
//! so that older binaries refuse to open it, and commits [`VersionChange::Prepared`]. Finally
//! [`VersionChange::Activate`] opens the gates. A drive may therefore receive a new encoding before
//! its own copy of the map shows the version, but never while an older binary can open its data.

use std::{collections::BTreeSet, sync::LazyLock};

use serde::{Deserialize, Serialize};

use crate::{ClusterMap, DriveId, DriveState, MapError};

/// The protocol version of release 0.1.
const VERSION_FIRST: u16 = 32;
/// The version of a cluster that has drives but no record of its version.
const VERSION_UNRECORDED: u16 = 25;
/// The oldest cluster protocol version that this binary supports.
pub const VERSION_MIN: u16 = VERSION_FIRST;
/// The newest cluster protocol version that this binary implements.
const VERSION_MAX: u16 = VERSION_FIRST;

/// The name and the value of the environment variable with which tests make this binary act as its
/// successor. It is not an option, and no other value has an effect.
pub const TEST_NEXT_RELEASE: (&str, &str) = ("STRIA_TEST_NEXT_RELEASE", "this-store-is-disposable");

/// Whether this process acts as the next release, which also supports [`Feature::TestOnly`].
#[must_use]
pub fn acts_as_next_release() -> bool {
    static IS_SET: LazyLock<bool> = LazyLock::new(|| {
        let (name, value) = TEST_NEXT_RELEASE;
        std::env::var_os(name).is_some_and(|given| given == value)
    });
    *IS_SET
}

/// Returns the newest cluster protocol version that this process supports.
#[must_use]
pub fn version_max() -> u16 {
    if acts_as_next_release() { Feature::TestOnly.version() } else { VERSION_MAX }
}

/// A behavior that needs messages or stored formats that some supported version lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// The map tracks the replicas of each PG that are in sync.
    ReForming,
    /// Small bodies may be members of packs.
    Packs,
    /// An entry of the Raft log may hold several proposals.
    RaftBatches,
    /// The rebalance rate may be half as low as otherwise. This is the gate that tests of upgrades
    /// observe; see [`acts_as_next_release`].
    TestOnly,
}

impl Feature {
    /// Returns the first protocol version that has the feature.
    #[must_use]
    pub const fn version(self) -> u16 {
        match self {
            Self::ReForming => 26,
            Self::Packs => 27,
            Self::RaftBatches => 32,
            Self::TestOnly => VERSION_MAX + 1,
        }
    }
}

/// The protocol version of a cluster, and the progress of its upgrade.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterVersion {
    /// The version whose features are in use.
    pub active: u16,
    /// The version that every drive must support. It exceeds `active` during finalization.
    pub required: u16,
    /// The drives that have recorded `required` in their data directory. Empty once that is active.
    pub prepared: BTreeSet<DriveId>,
}

impl Default for ClusterVersion {
    fn default() -> Self {
        Self::at(VERSION_FIRST)
    }
}

impl ClusterVersion {
    /// Returns the state of a cluster that runs `version` and is not being upgraded.
    #[must_use]
    pub fn at(version: u16) -> Self {
        Self { active: version, required: version, prepared: BTreeSet::new() }
    }

    /// Returns the version of a stored map that has no record of it.
    #[must_use]
    pub fn unrecorded(has_drives: bool) -> Self {
        if has_drives { Self::at(VERSION_UNRECORDED) } else { Self::default() }
    }
}

/// A step towards a new protocol version. Every step is idempotent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VersionChange {
    /// Sets the version of a new cluster. It has no effect once a drive has registered.
    Initialize(u16),
    /// Requires this version of every drive, which ends the possibility of a rollback.
    Prepare(u16),
    /// Reports that a drive has recorded this version in its data directory.
    Prepared(DriveId, u16),
    /// Activates this version, if every drive that is not removed has prepared for it.
    Activate(u16),
    /// Activates this version at once. The proposer supports no older one, so neither does any
    /// drive that it can talk to.
    Raise(u16),
}

impl ClusterMap {
    /// Whether the active protocol version has `feature`.
    #[must_use]
    pub fn supports(&self, feature: Feature) -> bool {
        self.version.active >= feature.version()
    }

    /// Returns the drives that keep the required version from being activated.
    #[must_use]
    pub fn unprepared_drives(&self) -> Vec<DriveId> {
        let ClusterVersion { active, required, prepared } = &self.version;
        if required <= active {
            return Vec::new();
        }
        let members = self.drives.iter().filter(|(_, drive)| drive.state != DriveState::Removed);
        members.map(|(id, _)| *id).filter(|id| !prepared.contains(id)).collect()
    }
}

pub(crate) fn change_version(map: &mut ClusterMap, change: VersionChange) -> Result<(), MapError> {
    let ClusterVersion { active, required, .. } = map.version;
    match change {
        VersionChange::Initialize(version) if map.drives.is_empty() && version > active => {
            map.version = ClusterVersion::at(version);
        }
        VersionChange::Raise(version) if version > active => map.version = ClusterVersion::at(version),
        VersionChange::Prepare(version) if version > required => {
            map.version = ClusterVersion { required: version, ..ClusterVersion::at(active) };
        }
        VersionChange::Prepared(drive, version) if version == required && version > active => {
            map.version.prepared.insert(drive);
        }
        VersionChange::Activate(version) if version > active => {
            if version != required || !map.unprepared_drives().is_empty() {
                return Err(MapError::NotPrepared);
            }
            map.version = ClusterVersion::at(version);
        }
        _ => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Drive, MapChange, PolicyChange, PolicyError};

    const NEXT: u16 = Feature::TestOnly.version();

    fn step(map: &ClusterMap, change: VersionChange) -> Result<ClusterMap, MapError> {
        map.apply(&MapChange::Version(change))
    }

    fn register(map: &ClusterMap, id: u16) -> ClusterMap {
        map.apply(&MapChange::RegisterDrive(DriveId(id), Drive::default())).expect("new")
    }

    #[test]
    fn only_a_new_cluster_skips_the_steps() {
        let new = step(&ClusterMap::default(), VersionChange::Initialize(NEXT)).expect("accepted");
        assert_eq!(new.version, ClusterVersion::at(NEXT));
        let map = register(&ClusterMap::default(), 1);
        assert_eq!(step(&map, VersionChange::Initialize(NEXT)), Ok(map));
    }

    /// A drive that lags at an upgrade applies old entries, and must reach the state of the others.
    #[test]
    fn mappings_list_no_replicas_in_sync_until_the_version_is_raised() {
        let map =
            ClusterMap { version: ClusterVersion::unrecorded(true), ..crate::topology::tests::hosts(1, 3) };
        let map = map.apply(&MapChange::SetMappings(crate::initial_mappings(&map, 1))).expect("accepted");
        assert_eq!(map.pgs[0].in_sync, []);
        assert_eq!(step(&map, VersionChange::Raise(VERSION_MIN)).expect("accepted").pgs[0].in_sync.len(), 3);
    }

    #[test]
    fn a_gate_opens_once_every_drive_has_prepared() {
        let gated = MapChange::SetPolicy(PolicyChange::RebalanceRate(Some(512 << 10)));
        let mut map = (1..=3).fold(ClusterMap::default(), |map, id| register(&map, id));
        assert_eq!(step(&map, VersionChange::Activate(NEXT)), Err(MapError::NotPrepared));
        map = step(&map, VersionChange::Prepare(NEXT)).expect("accepted");
        for id in 1..=3 {
            map = step(&map, VersionChange::Prepared(DriveId(id), NEXT)).expect("accepted");
        }
        map = register(&map, 4);
        assert_eq!(step(&map, VersionChange::Activate(NEXT)), Err(MapError::NotPrepared), "drive 4 is new");
        for change in [VersionChange::Prepared(DriveId(4), NEXT), VersionChange::Prepare(NEXT)] {
            map = step(&map, change).expect("accepted");
            assert_eq!(map.apply(&gated), Err(MapError::Policy(PolicyError::RateTooLow)));
        }
        map = step(&map, VersionChange::Activate(NEXT)).expect("all are prepared");
        assert_eq!(map.version, ClusterVersion::at(NEXT));
        map.apply(&gated).expect("the gate is open");
    }
}
