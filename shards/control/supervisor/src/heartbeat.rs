//! Heartbeats: the message in which a drive describes itself to its peers.
//!
//! Every host opens a control connection to every other host, and sends the [`Heartbeat`]s of all
//! its drives on it each [`HEARTBEAT_INTERVAL`]. The receiver responds with those of its own
//! drives. *Siblings*, the drives of one process, exchange theirs in memory. A peer is *reachable*
//! while it has responded within [`HEARTBEAT_TIMEOUT`]. Reachability is local and directional: it
//! says that requests from this drive to the peer work. Whether a drive is *up* is a cluster-wide
//! fact in the cluster map, which only the Raft leader's supervisor changes.
//!
//! A drive checks in each heartbeat that the peer has a compatible protocol version and belongs to
//! the same cluster. Heartbeats also carry the inputs of failure detection, clock checks and
//! metadata integrity checks, so none of these needs a message of its own. They are never stored.
//! `stria-peer` defines their encoding, which carries only what has changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Add,
    sync::Arc,
    time::Duration,
};

use stria_base::SpaceUsage;
use stria_placement::{
    BackfillStats, ClusterGeneration, Drive, DriveId, DurablePosition, ErasureStats, HostId, PgSizes,
    RaftPosition, version_max,
};

use crate::{CallLoad, MonoTime, StateDigests, clock::ClockOffset};

/// Time between two heartbeats on a control connection.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// A peer that has not responded to a heartbeat for this long is unreachable.
pub const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(2);
/// The shortest silence after which a peer is suspected to have failed. It has then missed two
/// heartbeats, and the timer that finds this fires with the third.
pub(crate) const SILENCE_MIN: Duration = Duration::from_millis(1_400);

/// A drive's description of itself and of its view of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Heartbeat {
    /// The sender's drive id.
    pub drive: DriveId,
    /// The id of the sender's host, which the connection's TLS certificate proves.
    pub host: HostId,
    /// The drives with which the sender's host takes part in a bootstrap, even if they are still
    /// starting.
    pub initial_drives: Arc<BTreeSet<DriveId>>,
    /// The oldest cluster protocol version that the sender supports.
    pub version_min: u16,
    /// The newest cluster protocol version that the sender supports.
    pub version_max: u16,
    /// A random id of the sending process, by which a host recognizes a connection to itself.
    pub process_id: u64,
    /// The sender's incarnation, which increases with every start of the drive.
    pub incarnation: u64,
    /// The unique id of the sender's data directory; empty if it has none yet.
    pub store: String,
    /// The number of PGs that the sender is configured with.
    pub pg_count: u16,
    /// The ids of the sender's root encryption keys.
    pub key_ids: Vec<String>,
    /// A hash of the sender's root credentials, used to warn when hosts have different ones.
    pub root_credentials_hash: Option<u64>,
    /// Whether the sender belongs to a cluster, or is about to bootstrap one on its own.
    pub has_cluster: bool,
    /// Whether the sender's shards are serving requests.
    pub is_serving: bool,
    /// The sender's storage and replication statistics.
    pub stats: DriveStats,
    /// The sender's wall clock, in milliseconds since the Unix epoch.
    pub clock_ms: Option<u64>,
    /// The sender's estimate of the cluster time, in milliseconds since the Unix epoch.
    pub cluster_time_ms: Option<u64>,
    /// Digests of the sender's metadata, for detecting divergence.
    pub digests: StateDigests,
    /// Whether the file system that holds the sender's metadata is full.
    pub is_metadata_full: bool,
    /// The sender and the peers that respond to its heartbeats. Siblings usually share the set.
    pub reachable: Arc<BTreeSet<DriveId>>,
    /// The drives of other hosts that the sender's cores keep failing to reach over their data
    /// connections. Such a drive stays listed when it is marked down.
    pub failed_probes: BTreeSet<DriveId>,
    /// The Raft voters. Set only if the sender is the leader and has a quorum.
    pub voters: Option<BTreeSet<DriveId>>,
    /// The drives in the sender's copy of the cluster map. A peer on another host includes the
    /// [position](Drive::position) only for drives of this host whose start it has yet to record.
    pub drives: Arc<BTreeMap<DriveId, Drive>>,
    /// The sender's generation of the cluster; `None` for the first.
    pub generation: Option<ClusterGeneration>,
    /// The last Raft entry that the sender has applied; `None` if it has lost its metadata.
    pub applied: Option<RaftPosition>,
    /// The position of the sender's metadata in its history.
    pub history: Option<stria_placement::HistoryPosition>,
    /// The protocol version whose automatic finalization the operator has suspended, if any.
    pub upgrade_hold: Option<u16>,
    /// The sizes of the PGs of which the sender is the primary.
    pub pg_sizes: PgSizes,
}

impl Heartbeat {
    /// Whether this binary can work with the sender in a cluster that requires version `required`.
    #[must_use]
    pub fn is_compatible(&self, required: u16) -> bool {
        self.version_min <= version_max() && self.version_max >= required
    }

    /// Whether `drives` associates the sender's id with another data directory than the sender's.
    /// If so, the sender belongs to another cluster, or has lost its data directory.
    #[must_use]
    pub fn has_conflicting_store(&self, drives: &BTreeMap<DriveId, Drive>) -> bool {
        !self.store.is_empty() && drives.get(&self.drive).is_some_and(|drive| drive.store != self.store)
    }
}

/// Storage and replication statistics of a drive, or of one of its shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DriveStats {
    /// WAL flush latency of the slowest shard, in microseconds; `None` while the drive is idle.
    pub flush_us: Option<u64>,
    /// For how many milliseconds a shard has not run; `None` while all shards do.
    pub stalled_ms: Option<u64>,
    /// The latest heartbeat round trip to the nearest other host, in microseconds, if there is one.
    pub round_trip_us: Option<u64>,
    /// Number of this drive's PG replicas that are still being backfilled.
    pub pgs_backfilling: u64,
    /// The part of `pgs_backfilling` that are learners, and so in no acting set yet.
    pub learners_backfilling: u64,
    /// The progress of those backfills that are running.
    pub backfill: BackfillStats,
    /// Number of replicas on other drives that lag far behind a primary on this drive.
    pub lagging_replicas: u64,
    /// Whether any shard is out of space for new objects.
    pub is_full: bool,
    /// Bytes in use on the drive's volumes.
    pub used_bytes: u64,
    /// The live data and the free space of all shards; `None` until one has reported them.
    pub space: Option<SpaceUsage>,
    /// The [`SpaceUsage::percent`] of the fullest shard.
    pub used_percent: u8,
    /// Number of log records that primaries on this drive have yet to replicate.
    pub lag_records: u64,
    /// Number of this drive's replicas with corruption that scrubbing could not repair.
    pub corrupt_replicas: u64,
    /// The state of the coded bodies of this drive's primaries, and of the fragments that it holds.
    pub erasure: ErasureStats,
    /// Number of this drive's primaries whose part of `erasure` is missing or outdated.
    pub pgs_unsurveyed: u64,
    /// The calls that this drive's primaries have recently executed.
    pub load: CallLoad,
    /// How far the drive has durably got. A shard reports only its frames.
    pub position: DurablePosition,
}

impl DriveStats {
    /// Returns the number of this drive's replicas that are in an acting set but incomplete.
    #[must_use]
    pub fn incomplete_replicas(&self) -> u64 {
        self.pgs_backfilling.saturating_sub(self.learners_backfilling)
    }

    /// Whether the drive has made no progress for [`HUNG_TIMEOUT`](crate::HUNG_TIMEOUT).
    #[must_use]
    pub fn is_drive_hung(&self) -> bool {
        self.flush_us.is_some_and(|us| Duration::from_micros(us) >= crate::HUNG_TIMEOUT)
    }

    /// Adds the round trip to the nearest of `peers` that is on another host. It is long only if
    /// this host's own link is slow, or those of all others.
    #[must_use]
    pub fn with_round_trip(self, peers: &Peers, now: MonoTime) -> Self {
        let nearest = reachable_peers(peers, now).filter_map(|(_, peer)| peer.round_trip).min();
        Self { round_trip_us: nearest.map(|time| time.as_micros() as u64), ..self }
    }

    /// Combines the statistics of two shards.
    #[must_use]
    pub fn merge(mut self, other: Self) -> Self {
        self.erasure.merge(&other.erasure);
        Self {
            erasure: self.erasure,
            load: self.load.merge(other.load),
            position: DurablePosition {
                frames: self.position.frames + other.position.frames,
                ..self.position
            },
            flush_us: self.flush_us.max(other.flush_us),
            stalled_ms: self.stalled_ms.max(other.stalled_ms),
            round_trip_us: self.round_trip_us.max(other.round_trip_us),
            pgs_backfilling: self.pgs_backfilling + other.pgs_backfilling,
            learners_backfilling: self.learners_backfilling + other.learners_backfilling,
            pgs_unsurveyed: self.pgs_unsurveyed + other.pgs_unsurveyed,
            backfill: self.backfill.merge(other.backfill),
            lagging_replicas: self.lagging_replicas + other.lagging_replicas,
            is_full: self.is_full || other.is_full,
            used_bytes: self.used_bytes + other.used_bytes,
            space: self.space.into_iter().chain(other.space).reduce(SpaceUsage::add),
            used_percent: self.used_percent.max(other.used_percent),
            lag_records: self.lag_records + other.lag_records,
            corrupt_replicas: self.corrupt_replicas + other.corrupt_replicas,
        }
    }
}

/// The latest heartbeat response from another drive.
#[derive(Clone, Debug)]
pub struct Peer {
    /// The peer's latest heartbeat.
    pub heartbeat: Arc<Heartbeat>,
    /// The time at which that heartbeat arrived.
    pub last_seen: MonoTime,
    /// The time from the request to that response; `None` for a sibling.
    pub round_trip: Option<Duration>,
    /// Whether the peer has stopped, or has been rejected, since that heartbeat.
    pub is_withdrawn: bool,
    /// Whether its host has closed the connection since that heartbeat, and has refused new ones.
    pub refuses_connections: bool,
    /// The peer's wall clock; `None` if the round trip was too slow for a reliable reading.
    pub clock: Option<ClockOffset>,
    /// The peer's estimate of the cluster time; `None` if it has none or the reading is unreliable.
    pub cluster_time: Option<ClockOffset>,
}

/// All peers that have responded since this drive started, whether or not they still do.
pub type Peers = BTreeMap<DriveId, Peer>;

impl Peer {
    /// Records the response to a heartbeat that this drive sent at `sent_at`.
    #[must_use]
    pub fn new(heartbeat: impl Into<Arc<Heartbeat>>, sent_at: MonoTime, now: MonoTime) -> Self {
        let heartbeat = heartbeat.into();
        // If this process was paused, the clock readings in the response may be arbitrarily old.
        let round_trip = now.duration_since(sent_at);
        let is_fresh = round_trip <= HEARTBEAT_TIMEOUT;
        let offset = |reading: Option<u64>| reading.filter(|_| is_fresh).map(|ms| ClockOffset::of(ms, now));
        let (clock, cluster_time) = (offset(heartbeat.clock_ms), offset(heartbeat.cluster_time_ms));
        Self {
            heartbeat,
            last_seen: now,
            round_trip: Some(round_trip),
            is_withdrawn: false,
            refuses_connections: false,
            clock,
            cluster_time,
        }
    }

    /// Records the heartbeat of another drive of this process.
    #[must_use]
    pub fn sibling(heartbeat: impl Into<Arc<Heartbeat>>, now: MonoTime) -> Self {
        Self { round_trip: None, ..Self::new(heartbeat, now, now) }
    }

    /// Whether the peer runs in this process.
    #[must_use]
    pub fn is_sibling(&self) -> bool {
        self.round_trip.is_none()
    }

    /// Whether the peer has responded within [`HEARTBEAT_TIMEOUT`], and is not withdrawn.
    #[must_use]
    pub fn is_reachable(&self, now: MonoTime) -> bool {
        !self.is_withdrawn && now.duration_since(self.last_seen) < HEARTBEAT_TIMEOUT
    }

    /// Whether the peer has probably failed: it is withdrawn, or has missed two heartbeats.
    #[must_use]
    pub fn is_suspected(&self, now: MonoTime) -> bool {
        self.is_withdrawn || now.duration_since(self.last_seen) >= SILENCE_MIN
    }

    #[cfg(test)]
    pub(crate) fn for_test(drive: DriveId, reachable: BTreeSet<DriveId>, last_seen: MonoTime) -> Self {
        Self::new(
            Heartbeat { drive, reachable: Arc::new(reachable), ..Heartbeat::default() },
            last_seen,
            last_seen,
        )
    }
}

/// Returns the peers that are reachable.
pub fn reachable_peers(peers: &Peers, now: MonoTime) -> impl Iterator<Item = (DriveId, &Peer)> {
    peers.iter().filter(move |(_, peer)| peer.is_reachable(now)).map(|(id, peer)| (*id, peer))
}

/// Returns the statistics of the local drive and of all reachable peers.
#[must_use]
pub fn drive_stats(
    peers: &Peers,
    local: DriveId,
    local_stats: DriveStats,
    now: MonoTime,
) -> BTreeMap<DriveId, DriveStats> {
    reachable_peers(peers, now)
        .map(|(id, peer)| (id, peer.heartbeat.stats))
        .chain([(local, local_stats.with_round_trip(peers, now))])
        .collect()
}

/// Whether some reachable peer serves. None does while all hosts start or stop together.
#[must_use]
pub fn is_any_serving(peers: &Peers, now: MonoTime) -> bool {
    reachable_peers(peers, now).any(|(_, peer)| peer.heartbeat.is_serving)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_data_directory_cannot_reuse_a_drive_id() {
        let known = BTreeMap::from([(DriveId(1), Drive { store: "old".into(), ..Drive::default() })]);
        let from =
            |id, store: &str| Heartbeat { drive: DriveId(id), store: store.into(), ..Heartbeat::default() };
        assert!(from(1, "new").has_conflicting_store(&known));
        for accepted in [from(1, "old"), from(1, ""), from(2, "new")] {
            assert!(!accepted.has_conflicting_store(&known), "{accepted:?}");
        }
    }

    #[test]
    fn a_peer_needs_the_required_version_and_one_of_ours() {
        let ours = version_max();
        for (versions, before_upgrade, after_upgrade) in [
            ((ours - 1, ours - 1), false, false),
            ((ours, ours), true, false),
            ((ours, ours + 1), true, true),
            ((ours + 1, ours + 1), false, false),
        ] {
            let peer = Heartbeat { version_min: versions.0, version_max: versions.1, ..Heartbeat::default() };
            assert_eq!(peer.is_compatible(ours), before_upgrade, "{versions:?}");
            assert_eq!(peer.is_compatible(ours + 1), after_upgrade, "{versions:?}");
        }
    }
}
