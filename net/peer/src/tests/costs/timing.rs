//! Measures the work of the control plane that grows fastest, for one host and without a network.

use std::{collections::BTreeMap, hint::black_box, sync::Arc, time::Duration};

use stria_placement::{ClusterMap, DriveId};
use stria_supervisor::{DriveStats, Observations, Peer, RaftStatus, Supervisor, SupervisorConfig};

use super::{
    HOSTS,
    cluster::{self, Load},
    raft,
};
use crate::{
    attached::{AttachedDrive, Route},
    clock::mono_now,
    connections::ConnectionHandle,
    drive_tables::DriveTableCache,
    heartbeats::HeartbeatCodec,
    port::AttachedDrives,
    tests::{FakeDrive, bundle, secret, start_host},
};

/// Returns the shortest of several runs, because other programs disturb the measurement.
fn measure(mut work: impl FnMut()) -> Duration {
    let run = |_| {
        let started_at = mono_now();
        work();
        mono_now().duration_since(started_at)
    };
    (0..5).map(run).min().expect("there are runs")
}

/// Returns the drives of host 1. They are not attached, so that the port's thread stays idle.
fn own_drives(map: &Arc<ClusterMap>) -> AttachedDrives {
    let port = start_host(1, &[]);
    let certificate = port.identity(&secret(), 0).expect("the first secret").certificate;
    let new_drive = |id: DriveId| {
        let local = FakeDrive::new(id.0, "ours");
        local.map.send_replace(map.clone());
        let proof = Arc::new(local.key.prove(id, certificate));
        let connections = port.connections(id);
        (id, Arc::new(AttachedDrive { connections, local: Box::new(local), bundle: bundle(), proof }))
    };
    cluster::drives_of(1).map(new_drive).collect()
}

/// Measures how long the `drives` take to record one heartbeat of each other host.
fn record_round(hosts: u16, map: &Arc<ClusterMap>, drives: &AttachedDrives) -> Duration {
    let (cache, now) = (DriveTableCache::default(), mono_now());
    let response_of = |host| {
        let heartbeat = cluster::heartbeat(host, map, &cache, Load::Idle, 1);
        let route = Route::Remote(ConnectionHandle::closed());
        let peers = heartbeat.drives.into_iter().map(|drive| (Peer::new(drive, now, now), route.clone()));
        (heartbeat.header, Vec::from_iter(peers))
    };
    let responses = Vec::from_iter((2..=hosts).map(response_of));
    measure(|| {
        for (header, peers) in &responses {
            drives.values().for_each(|drive| drive.record_heartbeats(header, Ok(()), peers, drives, &cache));
        }
    })
}

/// Measures one tick of the supervisors of the `drives`, which are followers.
fn supervisor_tick(map: &Arc<ClusterMap>, drives: &AttachedDrives) -> Duration {
    let new_supervisor = |id: &DriveId| Supervisor::new(SupervisorConfig::new(*id, 0, 0), mono_now());
    let mut supervisors = Vec::from_iter(drives.keys().map(new_supervisor));
    measure(|| {
        for (supervisor, drive) in supervisors.iter_mut().zip(drives.values()) {
            drive.connections.with_table(|table| {
                let observed = Observations {
                    map,
                    locks: &Default::default(),
                    buckets: &Default::default(),
                    raft: &RaftStatus::default(),
                    peers: &table.peers,
                    clock_skew_ms: &BTreeMap::new(),
                    local_stats: DriveStats::default(),
                    local_pg_sizes: &BTreeMap::new(),
                    local_failed_probes: &Default::default(),
                    is_serving: true,
                    has_quorum: true,
                    external_address: None,
                };
                assert_eq!(supervisor.tick(mono_now(), &observed), []);
            });
        }
    })
}

/// Measures the encoding and decoding of the heartbeats of one round under writes.
fn codec_round(hosts: u16, map: &Arc<ClusterMap>) -> Duration {
    let cache = DriveTableCache::default();
    let rounds = [1, 2].map(|round| cluster::heartbeat(1, map, &cache, Load::Writes, round));
    let (mut sender, mut receiver) = (HeartbeatCodec::default(), HeartbeatCodec::default());
    measure(|| {
        for heartbeat in rounds.iter().cycle().take(2 * usize::from(hosts - 1)) {
            black_box(receiver.decode(&sender.encode(heartbeat, &cache), &cache).expect("decodes"));
        }
    })
}

#[test]
#[ignore = "manual: prints times for docs/concepts/scaling.md"]
fn measure_the_work_of_one_host() {
    for hosts in HOSTS {
        let map = Arc::new(cluster::new_map(hosts));
        let drives = own_drives(&map);
        let positions = cluster::record_positions(&map);
        let times = serde_json::json!({
            "hosts": hosts,
            "codec_round_us": codec_round(hosts, &map).as_micros(),
            "record_round_us": record_round(hosts, &map, &drives).as_micros(),
            "supervisor_tick_us": supervisor_tick(&map, &drives).as_micros(),
            "encode_positions_us": measure(|| _ = black_box(raft::append_bytes(Some(&positions)))).as_micros(),
        });
        println!("{times}");
    }
}
