//! Cluster protocol versions, feature gates and the steps of an upgrade.
//!
//! A binary supports the versions from [`VERSION_MIN`] to [`VERSION_MAX`]. The cluster map holds
//! the *active* version, and a node sends or stores a new encoding only while
//! [`ClusterMap::supports`] its [`Feature`]. Until then a new binary writes exactly what its
//! predecessor writes, so the two can run side by side and either can replace the other.
//!
//! An upgrade is finalized in two steps. Once every node advertises the new version, the leader
//! commits [`VersionChange::Prepare`]. Each node then raises the format of its data directory, so
//! that older binaries refuse to open it, and commits [`VersionChange::Prepared`]. Finally
//! [`VersionChange::Activate`] opens the gates. A node may therefore receive a new encoding before
//! its own copy of the map shows the version, but never while an older binary can open its data.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{ClusterMap, MapError, NodeId, NodeState};

/// The oldest cluster protocol version that this binary supports.
pub const VERSION_MIN: u16 = 10;
/// The newest cluster protocol version that this binary supports.
pub const VERSION_MAX: u16 = 18;

/// A behavior that needs messages or stored formats that some supported version lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// The map records [`crate::Node::location`] and [`ClusterMap::topology`].
    Locations,
    /// The map records a [`crate::StoragePolicy`].
    StoragePolicy,
    /// Bodies may be erasure coded.
    ErasureCoding,
    /// The map records recovered PGs and the cluster's generation.
    DisasterRecovery,
    /// Replicas compare their rows, and report unreadable bodies to each other.
    Repair,
    /// Requests may choose a consistency level.
    ConsistencyLevels,
    /// Quotas and rate limits apply to the whole cluster instead of each node.
    ClusterLimits,
    /// Buckets may be spread over more PGs.
    Resharding,
    /// The map records preferred primaries.
    LoadBalancing,
    /// Several keys may be written in one call.
    AtomicBatches,
    /// The outbox, remotes, bucket replication and sites.
    Services,
    /// Nodes that are down do not widen the automatic erasure profile.
    WideningByLiveNodes,
    /// Backups of the whole cluster, and their restore.
    Backups,
    /// Cold tiers, restores, and the rewrapping of data keys.
    Tiering,
    /// Raft snapshots are compressed.
    CompressedSnapshots,
    /// The replay cache limits the signatures of root and of other users separately.
    DelegatedCommands,
    /// A write may name an ETag in `If-None-Match`.
    EtagExclusion,
}

impl Feature {
    /// Returns the first protocol version that has the feature.
    #[must_use]
    pub const fn version(self) -> u16 {
        match self {
            Self::Locations
            | Self::StoragePolicy
            | Self::ErasureCoding
            | Self::DisasterRecovery
            | Self::Repair
            | Self::ConsistencyLevels
            | Self::ClusterLimits
            | Self::Resharding
            | Self::LoadBalancing
            | Self::AtomicBatches => 11,
            Self::Services | Self::WideningByLiveNodes => 12,
            Self::Backups | Self::Tiering | Self::CompressedSnapshots | Self::DelegatedCommands => 13,
            Self::EtagExclusion => 14,
        }
    }
}

/// The protocol version of a cluster, and the progress of its upgrade.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterVersion {
    /// The version whose features are in use.
    pub active: u16,
    /// The version that every node must support. It exceeds `active` during finalization.
    pub required: u16,
    /// The nodes that have raised their data directory to `required`. Empty once that is active.
    pub prepared: BTreeSet<NodeId>,
}

impl Default for ClusterVersion {
    /// Returns version 10, the last one that the map did not record.
    fn default() -> Self {
        Self::at(10)
    }
}

impl ClusterVersion {
    /// Returns the state of a cluster that runs `version` and is not being upgraded.
    #[must_use]
    pub fn at(version: u16) -> Self {
        Self { active: version, required: version, prepared: BTreeSet::new() }
    }
}

/// A step towards a new protocol version. Every step is idempotent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VersionChange {
    /// Sets the version of a new cluster. It has no effect once a node has registered.
    Initialize(u16),
    /// Requires this version of every node, which ends the possibility of a rollback.
    Prepare(u16),
    /// Reports that a node has raised its data directory to this version.
    Prepared(NodeId, u16),
    /// Activates this version, if every node that is not removed has prepared for it.
    Activate(u16),
}

impl ClusterMap {
    /// Returns the map of a new cluster, which runs the newest version and has no nodes yet.
    #[must_use]
    pub fn at_newest_version() -> Self {
        Self { version: ClusterVersion::at(VERSION_MAX), ..Self::default() }
    }

    /// Whether the active protocol version has `feature`. A standalone node's map has no features.
    #[must_use]
    pub fn supports(&self, feature: Feature) -> bool {
        self.version.active >= feature.version()
    }

    /// Whether a feature may be used that also exists on a standalone server.
    #[must_use]
    pub fn allows(&self, feature: Feature) -> bool {
        self.nodes.is_empty() || self.supports(feature)
    }

    /// Whether the map records locations. It does so as soon as their version is required, so that
    /// the failure domains are complete when the features that depend on them are activated.
    #[must_use]
    pub fn records_locations(&self) -> bool {
        self.version.required >= Feature::Locations.version()
    }

    /// Returns the nodes that keep the required version from being activated.
    #[must_use]
    pub fn unprepared_nodes(&self) -> Vec<NodeId> {
        let ClusterVersion { active, required, prepared } = &self.version;
        let members = self.nodes.iter().filter(|(_, node)| node.state != NodeState::Removed);
        members.map(|(id, _)| *id).filter(|id| required > active && !prepared.contains(id)).collect()
    }

    pub(crate) fn change_version(&mut self, change: VersionChange) -> Result<(), MapError> {
        let ClusterVersion { active, required, .. } = self.version;
        match change {
            VersionChange::Initialize(version) if self.nodes.is_empty() && version > active => {
                self.version = ClusterVersion::at(version);
            }
            VersionChange::Prepare(version) if version > required => {
                self.version = ClusterVersion { required: version, ..ClusterVersion::at(active) };
            }
            VersionChange::Prepared(node, version) if version == required && version > active => {
                self.version.prepared.insert(node);
            }
            VersionChange::Activate(version) if version > active => {
                if version != required || !self.unprepared_nodes().is_empty() {
                    return Err(MapError::NotPrepared);
                }
                // An upgrade moves no data, so the replica count that the cluster had stays.
                self.policy.are_replicas_fixed |= !self.supports(Feature::StoragePolicy);
                self.version = ClusterVersion::at(version);
            }
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Location, MapChange, Node, PolicyChange, PolicyError};

    fn step(map: &ClusterMap, change: VersionChange) -> Result<ClusterMap, MapError> {
        map.apply(&MapChange::Version(change))
    }

    fn register(map: &ClusterMap, id: u16) -> ClusterMap {
        let location = Location { host: format!("h{id}"), ..Location::default() };
        map.apply(&MapChange::RegisterNode(NodeId(id), Node { location, ..Node::default() })).expect("new")
    }

    #[test]
    fn version_10_records_nothing_that_its_binaries_lack() {
        let map = (1..=12).fold(ClusterMap::default(), |map, id| register(&map, id));
        let nodes = (1..=12).map(|id| (NodeId(id), Node::default())).collect();
        assert_eq!(map, ClusterMap { nodes, ..ClusterMap::default() });
        assert_eq!((map.erasure_profile(), map.replicas()), (None, 3));
        let refused = map.apply(&MapChange::SetPolicy(PolicyChange::Replicas(Some(5))));
        assert_eq!(refused, Err(MapError::Policy(PolicyError::NotFinalized)));
        assert_eq!(step(&map, VersionChange::Initialize(11)), Ok(map), "only a new cluster skips the steps");
    }

    #[test]
    fn activation_waits_for_every_node_and_keeps_the_replica_count() {
        let mut map = (1..=11).fold(ClusterMap::default(), |map, id| register(&map, id));
        assert_eq!(step(&map, VersionChange::Activate(11)), Err(MapError::NotPrepared));
        map = step(&map, VersionChange::Prepare(11)).expect("accepted");
        for id in 1..=11 {
            map = step(&map, VersionChange::Prepared(NodeId(id), 11)).expect("accepted");
        }
        map = register(&map, 12);
        assert_eq!(step(&map, VersionChange::Activate(11)), Err(MapError::NotPrepared), "node 12 is new");
        for change in [VersionChange::Prepared(NodeId(12), 11), VersionChange::Prepare(11)] {
            map = step(&map, change).expect("accepted");
            assert!(!map.supports(Feature::ErasureCoding));
        }
        map = step(&map, VersionChange::Activate(11)).expect("all are prepared");
        assert_eq!(map.version, ClusterVersion::at(11));
        assert_eq!((map.erasure_profile(), map.replicas()), ("8+4".parse().ok(), 3));
    }
}
