//! Runs the shipped supervisor on simulated heartbeats.

use std::{collections::BTreeMap, rc::Rc, sync::Arc, time::Duration};

use stria_drive::shard_stats;
use stria_pg::Router;
use stria_placement::DriveId;
use stria_supervisor::{
    DriveStats, HEARTBEAT_TIMEOUT, Heartbeat, MonoTime, Observations, PG_SIZE_INTERVAL, Peer, Peers,
    RaftStatus, Supervisor, SupervisorCommand, SupervisorConfig,
};

use super::{REBALANCE_LIMITS, SimCluster};
use crate::world::SimEnv;

/// The drive id of the Raft leader, which runs the supervisor and stores no PGs.
const RAFT_LEADER: DriveId = DriveId(0);
/// Interval between supervisor ticks, in nanoseconds.
pub(super) const TICK_NS: u64 = 100_000_000;

impl SimCluster {
    /// Runs the server's supervisor. It runs on a Raft leader that is not one of the simulated
    /// drives.
    pub(super) async fn supervise(self: Rc<Self>) {
        let now = || MonoTime::from_nanos(self.world.now_ns());
        let shipped = SupervisorConfig::new(RAFT_LEADER, 0, self.config.pg_count);
        // Scenarios last only seconds and have few PGs, so rebalancing starts at once and in small
        // steps.
        let eager = SupervisorConfig {
            rebalance_delay: Duration::ZERO,
            rebalance_limits: REBALANCE_LIMITS,
            hold_down: self.hold_down.get(),
            ..shipped
        };
        let config = if self.world.is_timed() { shipped } else { eager };
        let raft =
            RaftStatus { voters: [RAFT_LEADER].into(), leader: Some(RAFT_LEADER), ..RaftStatus::default() };
        let (mut supervisor, mut peers, mut connected_at) =
            (Supervisor::new(config, now()), Peers::new(), BTreeMap::new());
        loop {
            self.world.sleep_until(self.world.now_ns() + TICK_NS).await;
            self.receive_heartbeats(&mut peers, &mut connected_at);
            let map = self.map.borrow().clone();
            let observed = Observations {
                map: &map,
                locks: &Default::default(),
                buckets: &Default::default(),
                raft: &raft,
                peers: &peers,
                clock_skew_ms: &BTreeMap::new(),
                local_stats: DriveStats::default(),
                local_pg_sizes: &BTreeMap::new(),
                local_failed_probes: &Default::default(),
                is_serving: true,
                has_quorum: true,
                external_address: None,
            };
            // Raft is not simulated, so only changes of the map are executed.
            for command in supervisor.tick(now(), &observed) {
                let SupervisorCommand::ChangeMap(change) = command else { continue };
                self.commit_unless_outdated(&change).await;
            }
        }
    }

    /// Updates `peers` with the heartbeats that reach the leader now. `connected_at` holds the time
    /// at which each pair of drives could last exchange a heartbeat.
    fn receive_heartbeats(&self, peers: &mut Peers, connected_at: &mut BTreeMap<(u16, u16), MonoTime>) {
        let now = MonoTime::from_nanos(self.world.now_ns());
        let is_cut = |from, to| {
            self.cuts_heartbeats.get() && self.network.is_cut(self.address(from), self.address(to))
        };
        // The timing mode has no partitions, and too many drives to visit all pairs.
        let all = self.world.is_timed().then(|| Arc::new((1..=self.count()).map(DriveId).collect()));
        for (index, drive) in (1..=self.count()).enumerate() {
            let reaches = |other: &u16| {
                let at = connected_at.entry((drive, *other)).or_insert(now);
                if !is_cut(drive, *other) && !is_cut(*other, drive) {
                    *at = now;
                }
                now.duration_since(*at) < HEARTBEAT_TIMEOUT
            };
            let reachable = all
                .clone()
                .unwrap_or_else(|| Arc::new((1..=self.count()).filter(reaches).map(DriveId).collect()));
            let peer =
                peers.entry(DriveId(drive)).or_insert_with(|| Peer::new(Heartbeat::default(), now, now));
            let heartbeat = Arc::make_mut(&mut peer.heartbeat);
            heartbeat.incarnation = self.incarnations[index].borrow().number;
            heartbeat.is_serving =
                self.up[index].borrow().is_some() && self.reachability[index].get().sends_heartbeats;
            if heartbeat.is_serving {
                self.last_heartbeat_ns[index].set(self.world.now_ns());
                let of_shard =
                    |router: &Router<SimEnv>| Some(shard_stats(router.engine().store(), router.cluster()?));
                heartbeat.stats = self
                    .routers(drive)
                    .iter()
                    .filter_map(of_shard)
                    .fold(DriveStats::default(), DriveStats::merge);
                let clients = self.routers(drive).into_iter().map(|router| router.pg_client());
                heartbeat.failed_probes =
                    clients.chain(self.gateways(drive)).flat_map(|client| client.failed_probes()).collect();
                if self.world.now_ns() % (PG_SIZE_INTERVAL.as_nanos() as u64) < TICK_NS {
                    let routers = self.routers(drive);
                    let shards = routers.iter().filter_map(|router| router.cluster());
                    heartbeat.pg_sizes = shards.flat_map(|shard| shard.pg_sizes()).collect();
                }
            }
            heartbeat.stats.flush_us.take_if(|_| !self.reports_flush_latency.get());
            heartbeat.reachable = reachable;
            peer.last_seen = MonoTime::from_nanos(self.last_heartbeat_ns[index].get());
        }
    }
}
