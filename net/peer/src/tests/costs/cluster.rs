//! The cluster maps and heartbeats of a large cluster, with values of realistic lengths.

use std::{collections::BTreeSet, sync::Arc};

use stria_base::SpaceUsage;
use stria_placement::{
    ClusterMap, DRIVE_ID_STRIDE, Drive, DriveId, DriveKeys, DriveLiveness, DriveName, DurablePosition,
    HostId, Location, MapChange, ProcessId, RaftPosition, RebalanceLimits, initial_mappings, plan_changes,
};
use stria_supervisor::{CallLoad, DriveStats, Heartbeat};

use crate::{
    drive_tables::DriveTableCache,
    heartbeats::{HostHeader, HostHeartbeat},
};

pub const DRIVES_PER_HOST: u16 = 24;
const PGS: u16 = 4_096;
const NOW_MS: u64 = 1_800_000_000_000;
pub const APPLIED: RaftPosition = RaftPosition { term: 12, index: 1_234_567 };

/// The work of the clients.
#[derive(Clone, Copy)]
pub enum Load {
    Idle,
    /// Every drive writes coded and replicated objects.
    Writes,
}

pub fn drives_of(host: u16) -> impl Iterator<Item = DriveId> {
    (0..DRIVES_PER_HOST).map(move |slot| DriveId(host + DRIVE_ID_STRIDE * slot))
}

/// Returns the entry of a drive that has started ten times.
fn entry(host: u16, id: DriveId) -> Drive {
    let name = format!("storage-{host:03}");
    Drive {
        address: format!("10.100.0.{host}:7000"),
        process_id: ProcessId(u64::MAX - u64::from(host)),
        shards: 2,
        store: format!("{:032x}", id.0),
        incarnation: 10,
        is_up: true,
        weight: 1_400,
        boot_ids: vec![u64::MAX / 2; 10],
        location: Location { host: name.clone(), ..Location::default() },
        name: DriveName { host: name, path: format!("/srv/stria/{:02}", id.0 / DRIVE_ID_STRIDE) },
        keys: DriveKeys { public: "k".repeat(44), secrets: vec![u32::MAX], roots: vec!["r".repeat(8)] },
        ..Drive::default()
    }
}

pub fn new_map(hosts: u16) -> ClusterMap {
    let drives = (1..=hosts).flat_map(|host| drives_of(host).map(move |id| (id, entry(host, id))));
    let map = ClusterMap::default().apply(&MapChange::RegisterDrives(drives.collect())).expect("all are new");
    assert_eq!(map.replicas(), 5);
    map.apply(&MapChange::SetMappings(initial_mappings(&map, PGS))).expect("accepted")
}

/// Returns the map after the failure of a host, and the supervisor's changes that lead to it.
pub fn fail_last_host(map: &ClusterMap) -> (ClusterMap, [MapChange; 2]) {
    let host = map.drives.len() as u16 / DRIVES_PER_HOST;
    let down = |drive| DriveLiveness { drive, incarnation: map.drives[&drive].incarnation, is_up: false };
    let liveness = MapChange::SetLivenessOfDrives(drives_of(host).map(down).collect());
    let degraded = map.apply(&liveness).expect("accepted");
    let mappings = MapChange::SetMappings(plan_changes(&degraded, RebalanceLimits::NONE));
    (degraded.apply(&mappings).expect("accepted"), [liveness, mappings])
}

fn position(writes: u64, time_ms: u64) -> DurablePosition {
    DurablePosition { frames: 1_000_000_000 + writes, applied: APPLIED, time_ms }
}

pub fn record_positions(map: &ClusterMap) -> MapChange {
    MapChange::RecordPositions(map.drives.keys().map(|id| (*id, position(1, NOW_MS))).collect())
}

/// Returns the statistics of a drive after this many rounds with `writes`.
fn stats(writes: u64, time_ms: u64) -> DriveStats {
    let used_bytes = 5_000_000_000_000 + writes;
    let mut stats = DriveStats {
        flush_us: (writes > 0).then_some(100 + writes),
        round_trip_us: Some(100 + time_ms % 900),
        used_bytes,
        space: Some(SpaceUsage { used_bytes, available_bytes: used_bytes }),
        lag_records: writes,
        load: CallLoad::of_shard([1_000, 2_000].into_iter().map(|pg| (pg, 1_000 * writes))),
        position: position(writes, time_ms),
        ..DriveStats::default()
    };
    stats.erasure.add_body(4, used_bytes);
    stats.erasure.fragments = 10_000_000 + writes;
    stats.erasure.fragment_bytes = used_bytes;
    stats
}

/// Returns the heartbeat of `host` in a round. The host reaches all drives that are up.
pub fn heartbeat(
    host: u16,
    map: &Arc<ClusterMap>,
    cache: &DriveTableCache,
    load: Load,
    round: u64,
) -> HostHeartbeat {
    let now_ms = NOW_MS + 500 * round;
    let header = HostHeader {
        process_id: u64::MAX - u64::from(host),
        clock_ms: Some(now_ms),
        cluster_time_ms: Some(now_ms),
        initial_drives: Arc::new(drives_of(host).collect()),
        ..HostHeader::new(HostId(host))
    };
    let up = map.drives.iter().filter(|(_, drive)| drive.is_up).map(|(id, _)| *id);
    let reachable = Arc::new(BTreeSet::from_iter(up));
    let writes = if matches!(load, Load::Writes) { round } else { 0 };
    let of_drive = |drive| {
        let entry = &map.drives[&drive];
        Arc::new(header.complete(Heartbeat {
            drive,
            incarnation: entry.incarnation,
            store: entry.store.clone(),
            pg_count: PGS,
            key_ids: entry.keys.roots.clone(),
            has_cluster: true,
            is_serving: true,
            stats: stats(writes, now_ms),
            reachable: reachable.clone(),
            drives: cache.table_of(map),
            applied: Some(APPLIED),
            ..Heartbeat::default()
        }))
    };
    HostHeartbeat { drives: drives_of(host).map(of_drive).collect(), header, proofs: Vec::new() }
}
