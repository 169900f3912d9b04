//! The part of a heartbeat that summarizes the sender's peer table.
//!
//! A host responds to one heartbeat of every other host in each round. Scanning the peer table of
//! each of its drives for each response would take time proportional to hosts × siblings × all
//! drives, so a summary is kept until the next round. The loss of a peer is thus reported up to one
//! round late. A new peer is reported at once, because the leader would take its absence for a
//! partial partition. Runs on the `peers` thread.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use stria_placement::DriveId;
use stria_supervisor::{DriveStats, MonoTime, PeerTable, reachable_peers};

/// The summary of one drive's peer table.
#[derive(Clone)]
pub(crate) struct Reachability {
    /// The drive and the peers that it reaches. Siblings with equal sets share the allocation.
    pub drives: Arc<BTreeSet<DriveId>>,
    /// See [`DriveStats::round_trip_us`].
    pub round_trip_us: Option<u64>,
}

/// The summaries of the attached drives in the current round.
#[derive(Default)]
pub(crate) struct ReachabilityCache {
    current: BTreeMap<DriveId, Reachability>,
    /// The summaries of the previous round. A set that keeps its allocation need not be compared
    /// on every connection.
    previous: BTreeMap<DriveId, Reachability>,
}

impl ReachabilityCache {
    /// Returns the summary of `table`, which is the peer table of `drive`.
    pub fn summary(&mut self, drive: DriveId, table: &PeerTable, now: MonoTime) -> Reachability {
        if let Some(known) = self.current.get(&drive) {
            return known.clone();
        }
        let peers = || reachable_peers(&table.peers, now).map(|(id, _)| id);
        let equal = self.current.values().chain(self.previous.get(&drive)).find(|sibling| {
            sibling.drives.contains(&drive)
                && sibling.drives.iter().copied().filter(|id| *id != drive).eq(peers())
        });
        let drives = match equal {
            Some(sibling) => sibling.drives.clone(),
            None => Arc::new(peers().chain([drive]).collect()),
        };
        let summary = Reachability {
            drives,
            round_trip_us: DriveStats::default().with_round_trip(&table.peers, now).round_trip_us,
        };
        self.current.insert(drive, summary.clone());
        summary
    }

    /// Discards the summary of `drive` if it lacks one of the peers that it has just `reached`.
    pub fn on_reached(&mut self, drive: DriveId, mut reached: impl Iterator<Item = DriveId>) {
        if self.current.get(&drive).is_some_and(|known| reached.any(|peer| !known.drives.contains(&peer))) {
            self.current.remove(&drive);
        }
    }

    /// Discards all summaries.
    pub fn start_round(&mut self) {
        self.previous = std::mem::take(&mut self.current);
    }
}

#[cfg(test)]
mod tests {
    use stria_supervisor::{Heartbeat, Peer};

    use super::*;

    fn summarize(cache: &mut ReachabilityCache, drive: u16, peers: &[u16]) -> Arc<BTreeSet<DriveId>> {
        let now = MonoTime::default();
        let peers = peers.iter().map(|id| (DriveId(*id), Peer::new(Heartbeat::default(), now, now)));
        cache
            .summary(DriveId(drive), &PeerTable { peers: peers.collect(), ..PeerTable::default() }, now)
            .drives
    }

    #[test]
    fn a_new_peer_is_reported_at_once_and_a_lost_one_in_the_next_round() {
        let mut cache = ReachabilityCache::default();
        assert_eq!(*summarize(&mut cache, 1, &[2]), [1, 2].map(DriveId).into());
        cache.on_reached(DriveId(1), [2, 3].map(DriveId).into_iter());
        assert_eq!(*summarize(&mut cache, 1, &[2, 3]), [1, 2, 3].map(DriveId).into());
        cache.on_reached(DriveId(1), [DriveId(2)].into_iter());
        assert_eq!(summarize(&mut cache, 1, &[2]).len(), 3, "the table is not scanned again");
        cache.start_round();
        assert_eq!(*summarize(&mut cache, 1, &[2]), [1, 2].map(DriveId).into());
    }

    #[test]
    fn siblings_that_reach_the_same_drives_share_one_set() {
        let mut cache = ReachabilityCache::default();
        let first = summarize(&mut cache, 1, &[2, 257, 513]);
        assert!(Arc::ptr_eq(&first, &summarize(&mut cache, 257, &[1, 2, 513])));
        assert_eq!(*summarize(&mut cache, 513, &[1, 257]), [1, 257, 513].map(DriveId).into());
        cache.start_round();
        assert!(Arc::ptr_eq(&first, &summarize(&mut cache, 1, &[2, 257, 513])), "and keep it");
    }
}
