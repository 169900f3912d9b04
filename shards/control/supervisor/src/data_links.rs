//! Finds the links between hosts that pass heartbeats, but not data.
//!
//! A firewall or a wrong MTU can break the data connections alone. Shards and gateways probe the
//! drives to which their requests fail, and heartbeats report the drives that keep failing. A link
//! is *broken* once such reports have lasted for [`CONFIRMATION_DELAY`]. Only the time in which
//! heartbeats pass counts, because the reports outlast any outage by a few seconds. Heartbeats may
//! pause briefly, though: a large Raft message blocks their connection until it is replaced.
//!
//! A link that loses most packets passes a probe now and then. A broken link therefore stays so for
//! a *hold time* after its last report, which grows while the fault recurs. Links are known by the
//! processes at their ends, so a restart of either host starts afresh.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    time::Duration,
};

use stria_placement::{DriveId, HostExclusion, ProcessId};

use crate::{HEARTBEAT_TIMEOUT, MonoTime, Observations, partial_partition::Connectivity};

const CONFIRMATION_DELAY: Duration = Duration::from_secs(4);
/// The hold time of a link that breaks for the first time.
const HOLD_MIN: Duration = Duration::from_secs(10);
/// Each hold time of a link is this many times as long as its last.
const BACKOFF_FACTOR: u32 = 4;
/// The longest hold time. The backoff also starts over once a link has worked for this long.
const HOLD_MAX: Duration = Duration::from_secs(600);

/// The hosts at the ends of a link, in ascending order.
pub(crate) type Link = [ProcessId; 2];

/// The last outage of a link.
struct Outage {
    hold: Duration,
    until: MonoTime,
}

/// Turns the reports of failed probes into the set of broken links.
#[derive(Default)]
pub(crate) struct DataLinkTracker {
    /// The first and the last time at which heartbeats passed, for each link that is reported.
    reports: BTreeMap<Link, RangeInclusive<MonoTime>>,
    outages: BTreeMap<Link, Outage>,
}

impl DataLinkTracker {
    /// Takes the reports that the Raft `leader` has now, and returns the broken links.
    pub fn observe(
        &mut self,
        observed: &Observations<'_>,
        connectivity: &Connectivity,
        leader: DriveId,
        now: MonoTime,
    ) -> BTreeSet<Link> {
        let links = reported_links(observed, connectivity, leader);
        self.reports.retain(|link, times| {
            links.contains_key(link) && now.duration_since(*times.end()) <= HEARTBEAT_TIMEOUT
        });
        let reported = Vec::from_iter(links.into_iter().filter(|(_, passes)| *passes).map(|(link, _)| link));
        self.outages.retain(|_, outage| now < outage.until + HOLD_MAX);
        for link in &reported {
            let since = self.reports.get(link).map_or(now, |times| *times.start());
            self.reports.insert(*link, since..=now);
            let hold = match self.outages.get(link) {
                Some(current) if now < current.until => current.hold,
                _ if now.duration_since(since) < CONFIRMATION_DELAY => continue,
                Some(last) => (BACKOFF_FACTOR * last.hold).min(HOLD_MAX),
                None => HOLD_MIN,
            };
            self.outages.insert(*link, Outage { hold, until: now + hold });
        }
        // A new leader must not let an excluded host return while it confirms the reports.
        let of_excluded =
            |link: &Link| link.iter().any(|host| HostExclusion::applies_to(observed.map, *host));
        let held = self.outages.iter().filter(|(_, outage)| now < outage.until).map(|(link, _)| *link);
        let mut broken = BTreeSet::from_iter(held);
        for link in reported {
            if !broken.contains(&link) && of_excluded(&link) {
                broken.insert(link);
            }
        }
        broken
    }
}

/// Returns the links on which probes of a serving drive fail, and whether heartbeats pass.
fn reported_links(
    observed: &Observations<'_>,
    connectivity: &Connectivity,
    leader: DriveId,
) -> BTreeMap<Link, bool> {
    let Observations { map, peers, .. } = *observed;
    let host_if_serving = |id: DriveId| {
        let drive = map.drives.get(&id)?;
        let heartbeat = peers.get(&id).map(|peer| &peer.heartbeat);
        let serves = heartbeat.is_some_and(|it| it.is_serving && it.incarnation == drive.incarnation);
        (serves || id == leader && observed.is_serving).then_some(drive.process_id)
    };
    let reaches = |from, to| connectivity.get(&from).is_some_and(|reachable| reachable.contains(&to));
    let of_peers = peers.iter().map(|(id, peer)| (*id, &peer.heartbeat.failed_probes));
    let mut links = BTreeMap::new();
    for (from, targets) in of_peers.chain([(leader, observed.local_failed_probes)]) {
        for to in targets.iter().copied() {
            if let Some((near, far)) = host_if_serving(from).zip(host_if_serving(to))
                && near != far
            {
                *links.entry([near.min(far), near.max(far)]).or_default() |=
                    reaches(from, to) && reaches(to, from);
            }
        }
    }
    links
}
