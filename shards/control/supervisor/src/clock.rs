//! Cluster time: the wall clock on which a majority of the Raft voters agree.
//!
//! Lifecycle expiry, object locks and timestamps depend on the wall clock, so one wrong clock could
//! delete data on all replicas. Heartbeats therefore carry each host's clock. When more than half
//! of the voters are within [`TOLERANCE_MS`] of one another, their median is the cluster time.
//! Voters on the same host share a clock, so they count as one.
//!
//! A host keeps that time as an offset from its monotonic clock, so a jump of the local wall clock
//! does not affect it. While there is no majority, the last offset stays in force. A starting host
//! without a majority adopts the cluster time of a running host, or else the [`quorum_clock`], or
//! else waits. The supervisor marks the drives of a host with a wrong clock in the cluster map,
//! which moves their primaries to other drives.

use std::collections::{BTreeMap, BTreeSet};

use stria_placement::{ClusterMap, DomainLevel, DriveId, FailureDomains, MapChange};

use crate::{MonoTime, Peers, reachable_peers};

/// The largest difference between a correct clock and the cluster time. It is well above the delay
/// of a heartbeat, which is at most two seconds.
pub const TOLERANCE_MS: u64 = 10_000;

/// A wall clock minus the local monotonic clock, in milliseconds. It is constant while both run
/// normally.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClockOffset(pub i64);

impl ClockOffset {
    /// Returns the offset of a wall clock that reads `wall_ms` at `now`.
    #[must_use]
    pub fn of(wall_ms: u64, now: MonoTime) -> Self {
        Self(wall_ms.min(i64::MAX as u64 / 2) as i64 - now.as_millis())
    }

    /// Returns the wall clock's reading at `now`, in milliseconds since the Unix epoch.
    #[must_use]
    pub fn wall_ms(self, now: MonoTime) -> u64 {
        (self.0 + now.as_millis()).max(0) as u64
    }

    fn is_near(self, other: Self) -> bool {
        self.0.abs_diff(other.0) <= TOLERANCE_MS
    }
}

/// Returns the wall clocks of the local drive and of all reachable peers.
#[must_use]
pub fn drive_clocks(
    peers: &Peers,
    local: DriveId,
    local_ms: u64,
    now: MonoTime,
) -> BTreeMap<DriveId, ClockOffset> {
    let of_peers = reachable_peers(peers, now).filter_map(|(id, peer)| Some((id, peer.clock?)));
    of_peers.chain([(local, ClockOffset::of(local_ms, now))]).collect()
}

/// Returns the median of the clocks with which more than half of the voters' hosts agree.
#[must_use]
pub fn majority_clock(
    clocks: &BTreeMap<DriveId, ClockOffset>,
    voters: &BTreeSet<DriveId>,
    map: &ClusterMap,
) -> Option<ClockOffset> {
    let (domains, mut hosts) = (FailureDomains::at(map, DomainLevel::Host), BTreeMap::new());
    for voter in voters {
        // A voter that has not registered yet counts as a host of its own.
        let host = if map.drives.contains_key(voter) { Ok(domains.domain(*voter)) } else { Err(*voter) };
        let vote: &mut Option<ClockOffset> = hosts.entry(host).or_default();
        *vote = vote.or(clocks.get(voter).copied());
    }
    let votes = || hosts.values().flatten().copied();
    let has_majority =
        |one: &ClockOffset| 2 * votes().filter(|other| one.is_near(*other)).count() > hosts.len();
    let mut agreed: Vec<ClockOffset> = votes().filter(has_majority).collect();
    agreed.sort_unstable();
    agreed.get(agreed.len().checked_sub(1)? / 2).copied()
}

/// Returns the clock on which all reachable voters agree, if they are a Raft quorum on at least two
/// hosts. Such hosts may be no majority, as two of four are, but must be able to restart. One wrong
/// clock is still never believed.
#[must_use]
pub fn quorum_clock(
    clocks: &BTreeMap<DriveId, ClockOffset>,
    voters: &BTreeSet<DriveId>,
    map: &ClusterMap,
) -> Option<ClockOffset> {
    let reachable = BTreeSet::from_iter(voters.iter().copied().filter(|id| clocks.contains_key(id)));
    let domains = FailureDomains::at(map, DomainLevel::Host);
    let registered = reachable.iter().filter(|id| map.drives.contains_key(id));
    let hosts = BTreeSet::from_iter(registered.map(|id| domains.domain(*id)));
    let votes = || reachable.iter().map(|id| clocks[id]);
    let (earliest, latest) = (votes().min()?, votes().max()?);
    (2 * reachable.len() > voters.len() && hosts.len() >= 2 && earliest.is_near(latest)).then_some(earliest)
}

/// Returns the change that sets or clears a drive's wrong-clock flag. The flag is cleared only at
/// half the tolerance, so that a clock near the limit does not move primaries back and forth.
pub(crate) fn wrong_clock_flag_change(
    map: &ClusterMap,
    skew_ms: &BTreeMap<DriveId, i64>,
) -> Option<MapChange> {
    map.drives.iter().find_map(|(id, drive)| {
        let limit_ms = if drive.has_wrong_clock { TOLERANCE_MS / 2 } else { TOLERANCE_MS };
        let is_wrong = skew_ms.get(id)?.unsigned_abs() > limit_ms;
        let change = MapChange::SetWrongClock { drive: *id, incarnation: drive.incarnation, is_wrong };
        (is_wrong != drive.has_wrong_clock).then_some(change)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_time_needs_a_majority_of_the_voters() {
        const DAY: i64 = 86_400_000;
        let of = |clocks: &[(u16, i64)]| {
            let clocks = clocks.iter().map(|(id, ms)| (DriveId(*id), ClockOffset(*ms))).collect();
            majority_clock(&clocks, &[1, 2, 3].map(DriveId).into(), &ClusterMap::default())
                .map(|offset| offset.0)
        };
        assert_eq!(of(&[(1, 0), (2, 5), (3, 40 * DAY)]), Some(0));
        assert_eq!(of(&[(1, 0), (2, 5), (3, -40 * DAY)]), Some(0));
        assert_eq!(of(&[(1, 0), (2, 8_000), (3, 16_000)]), Some(8_000));
        assert_eq!(of(&[(1, 0), (3, DAY)]), None, "one of the two is wrong");
        assert_eq!(of(&[(1, 0), (3, DAY), (4, DAY)]), None, "drive 4 is not a voter");
    }

    /// Returns a map with one drive for each letter, which names its host.
    fn map_of(hosts: &str) -> ClusterMap {
        use stria_placement::{Drive, Location};
        let drive = |host: char| Drive {
            location: Location { host: host.into(), ..Location::default() },
            ..Drive::default()
        };
        ClusterMap {
            drives: (1..).map(DriveId).zip(hosts.chars().map(drive)).collect(),
            ..ClusterMap::default()
        }
    }

    #[test]
    fn a_quorum_has_a_clock_if_it_spans_hosts_that_agree() {
        let of = |hosts: &str, clocks: &[i64]| {
            let clocks = (1..).map(DriveId).zip(clocks.iter().copied().map(ClockOffset)).collect();
            let map = map_of(hosts);
            quorum_clock(&clocks, &map.drives.keys().copied().collect(), &map)
        };
        assert_eq!(of("aabbccd", &[0, 0, 5, 5]), Some(ClockOffset(0)));
        assert_eq!(of("aabbccd", &[0, 0, 60_000, 60_000]), None, "one of the two is wrong");
        assert_eq!(of("aabbccd", &[0, 0, 5]), None, "they are no quorum");
        assert_eq!(of("aab", &[0, 0]), None, "nothing confirms the clock");
    }

    #[test]
    fn the_voters_of_one_host_have_one_vote() {
        let map = map_of("aaabc");
        let clocks = (1..).map(DriveId).zip([60_000, 60_000, 60_000, 0, 0].map(ClockOffset)).collect();
        assert_eq!(
            majority_clock(&clocks, &map.drives.keys().copied().collect(), &map),
            Some(ClockOffset(0))
        );
    }
}
