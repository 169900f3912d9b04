//! The decisions that finalize a rolling upgrade. `stria_placement::VersionChange` has the steps.
//!
//! Finalization begins on the operator's command, or by itself once all nodes have supported a
//! newer version for [`AUTO_FINALIZE_DELAY`]. The operator can suspend the latter with a *hold*.
//! The Raft log cannot record a hold, because older binaries would fail to decode it. Each node
//! therefore keeps it in its data directory and in its heartbeats, and adopts that of any peer.
//! Finalization needs a current heartbeat of every node, so it cannot overlook a hold.

use std::{collections::BTreeMap, time::Duration};

use stria_placement::{ClusterMap, Location, MapChange, NodeId, NodeState, VERSION_MAX, VersionChange};

use crate::{MonoTime, Peers};

/// Time during which all nodes must support a new version before it is finalized automatically.
pub const AUTO_FINALIZE_DELAY: Duration = Duration::from_secs(24 * 3_600);

/// Returns the newest protocol version of every node that is not removed. It is `None` for a node
/// whose current process has not sent a recent heartbeat.
#[must_use]
pub fn newest_versions(
    map: &ClusterMap,
    peers: &Peers,
    local: NodeId,
    now: MonoTime,
) -> BTreeMap<NodeId, Option<u16>> {
    let members = map.nodes.iter().filter(|(_, node)| node.state != NodeState::Removed);
    let versions = members.map(|(id, node)| {
        let peer = peers
            .get(id)
            .filter(|peer| peer.is_reachable(now) && peer.heartbeat.incarnation == node.incarnation);
        (*id, if *id == local { Some(VERSION_MAX) } else { peer.map(|peer| peer.heartbeat.newest_version()) })
    });
    versions.collect()
}

/// Returns the nodes that are not known to support this binary's newest version.
#[must_use]
pub fn nodes_to_upgrade(map: &ClusterMap, peers: &Peers, local: NodeId, now: MonoTime) -> Vec<NodeId> {
    let versions = newest_versions(map, peers, local, now).into_iter();
    versions.filter(|(_, version)| *version < Some(VERSION_MAX)).map(|(id, _)| id).collect()
}

/// An action that the caller of [`Finalizer::next_step`] must perform. It is returned again if it
/// fails.
#[derive(Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "a step is executed at once, and never stored")]
pub enum UpgradeStep {
    /// Durably record that this version is on hold.
    Hold(u16),
    /// Raise the data directory to this version, and then propose [`VersionChange::Prepared`].
    Prepare(u16),
    /// Propose a change of the cluster map.
    Propose(MapChange),
}

/// Decides one node's part in the finalization of an upgrade. Every node runs one, so that a change
/// of the Raft leader does not restart the delay.
pub struct Finalizer {
    node: NodeId,
    location: Location,
    /// Since when no node has been seen with an older binary, starting from a moment at which all
    /// had the new one.
    upgraded_since: Option<MonoTime>,
}

impl Finalizer {
    /// Creates the finalizer of a node that is configured with `location`.
    #[must_use]
    pub fn new(node: NodeId, location: Location) -> Self {
        Self { node, location, upgraded_since: None }
    }

    /// Returns the next step, if any. `hold` is the version that is on hold on this node.
    pub fn next_step(
        &mut self,
        map: &ClusterMap,
        peers: &Peers,
        hold: Option<u16>,
        now: MonoTime,
    ) -> Option<UpgradeStep> {
        let propose = |change| Some(UpgradeStep::Propose(MapChange::Version(change)));
        let (required, unprepared) = (map.version.required, map.unprepared_nodes());
        if map.records_locations() && map.nodes.get(&self.node)?.location != self.location {
            return Some(UpgradeStep::Propose(MapChange::SetLocation(self.node, self.location.clone())));
        }
        if unprepared.contains(&self.node) {
            return Some(UpgradeStep::Prepare(required));
        }
        if required > map.version.active {
            return propose(VersionChange::Activate(required)).filter(|_| unprepared.is_empty());
        }
        if required >= VERSION_MAX || hold >= Some(VERSION_MAX) {
            return None;
        }
        if peers.values().any(|peer| peer.heartbeat.upgrade_hold == Some(VERSION_MAX)) {
            return Some(UpgradeStep::Hold(VERSION_MAX));
        }
        let versions = newest_versions(map, peers, self.node, now);
        if versions.values().flatten().any(|version| *version < VERSION_MAX) {
            self.upgraded_since = None;
            return None;
        }
        if versions.values().any(Option::is_none) {
            return None;
        }
        let waited = now.duration_since(*self.upgraded_since.get_or_insert(now));
        propose(VersionChange::Prepare(VERSION_MAX)).filter(|_| waited >= AUTO_FINALIZE_DELAY)
    }
}

#[cfg(test)]
mod tests {
    use stria_placement::{ClusterVersion, Node, VERSION_MIN};

    use super::*;
    use crate::{Heartbeat, Peer};

    const PREPARE: UpgradeStep =
        UpgradeStep::Propose(MapChange::Version(VersionChange::Prepare(VERSION_MAX)));

    fn two_nodes() -> ClusterMap {
        let nodes = [1, 2].map(|id| (NodeId(id), Node::default())).into();
        ClusterMap { nodes, version: ClusterVersion::at(VERSION_MIN), ..ClusterMap::default() }
    }

    /// Asks node 1 at `hour`. `peer` is the version and hold of node 2, or `None` if it is down.
    fn step(
        finalizer: &mut Finalizer,
        hour: u64,
        peer: Option<(u16, Option<u16>)>,
        hold: Option<u16>,
    ) -> Option<UpgradeStep> {
        let now = MonoTime::default() + Duration::from_secs(hour * 3_600);
        let peer = peer.map(|(version, upgrade_hold)| {
            let heartbeat = Heartbeat { version_max: Some(version), upgrade_hold, ..Heartbeat::default() };
            (NodeId(2), Peer::new(heartbeat, now, now))
        });
        finalizer.next_step(&two_nodes(), &peer.into_iter().collect(), hold, now)
    }

    #[test]
    fn finalization_waits_a_day_after_the_last_upgrade_and_for_all_nodes() {
        let (old, new) = (Some((VERSION_MIN, None)), Some((VERSION_MAX, None)));
        let mut finalizer = Finalizer::new(NodeId(1), Location::default());
        for (hour, peer) in [(0, old), (30, old), (31, new), (50, old), (60, new), (83, new), (84, None)] {
            assert_eq!(step(&mut finalizer, hour, peer, None), None, "hour {hour}");
        }
        assert_eq!(step(&mut finalizer, 85, new, None), Some(PREPARE));
        let held = Some(VERSION_MAX);
        assert_eq!(
            step(&mut finalizer, 86, Some((VERSION_MAX, held)), None),
            Some(UpgradeStep::Hold(VERSION_MAX))
        );
        assert_eq!(step(&mut finalizer, 87, new, held), None);
        assert_eq!(step(&mut finalizer, 88, new, Some(VERSION_MIN)), Some(PREPARE), "that hold is over");
    }

    #[test]
    fn locations_are_recorded_before_the_version_is_activated() {
        let location = Location { host: "h".into(), ..Location::default() };
        let mut map =
            two_nodes().apply(&MapChange::Version(VersionChange::Prepare(VERSION_MAX))).expect("accepted");
        let mut finalizers = [1, 2].map(|id| Finalizer::new(NodeId(id), location.clone()));
        for turn in [0, 0, 0, 1, 1, 0] {
            assert_eq!(map.version.active, VERSION_MIN);
            let change = match finalizers[turn].next_step(&map, &Peers::new(), None, MonoTime::default()) {
                Some(UpgradeStep::Propose(change)) => change,
                Some(UpgradeStep::Prepare(version)) => {
                    MapChange::Version(VersionChange::Prepared(finalizers[turn].node, version))
                }
                _ => continue,
            };
            map = map.apply(&change).expect("accepted");
        }
        assert_eq!(map.version, ClusterVersion::at(VERSION_MAX));
        assert!(map.nodes.values().all(|node| node.location == location));
    }
}
