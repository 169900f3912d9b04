//! Server and usage statistics for `mc admin info`.

use serde_json::{Map, Value, json};

use crate::{ApiCall, Plan, request::time, response::Response};

/// Statistics of the server.
#[derive(Clone, Debug, Default)]
pub struct ServerStats {
    /// Host and port by which the client reached the server.
    pub endpoint: String,
    /// Region of the server.
    pub region: String,
    /// Release of the server.
    pub version: String,
    /// Commit from which the server was built.
    pub commit: String,
    /// Seconds since the start of the server.
    pub uptime_s: u64,
    /// The number of drives whose loss large objects survive.
    pub parity: usize,
    /// The drives of this server.
    pub drives: Vec<DriveStats>,
    /// The other servers of the cluster.
    pub peers: Vec<PeerStats>,
    /// All buckets.
    pub buckets: Vec<BucketStats>,
}

/// The names of a server or a drive.
#[derive(Clone, Debug, Default)]
pub struct ShownName {
    /// The name that the operator sees.
    pub real: String,
    /// The name that tenants see, who must not learn internal host names and paths.
    pub numbered: String,
}

/// Another server of the cluster, as the cluster map describes it.
#[derive(Clone, Debug)]
pub struct PeerStats {
    /// The server's host name.
    pub name: ShownName,
    /// Whether any of its drives is up.
    pub is_up: bool,
    /// Its drives. A witness has none.
    pub drives: Vec<DriveStats>,
}

/// A drive, or a volume of a server that has a single data directory.
#[derive(Clone, Debug, Default)]
pub struct DriveStats {
    /// The drive's path.
    pub name: ShownName,
    /// Whether the drive is in service.
    pub is_online: bool,
    /// Bytes that fit on the drive; 0 if that is unknown.
    pub total_bytes: u64,
    /// Free bytes of these.
    pub free_bytes: u64,
}

/// The usage of one bucket.
#[derive(Clone, Debug)]
pub struct BucketStats {
    /// Name of the bucket.
    pub name: String,
    /// Canonical id of the bucket's owner.
    pub owner: String,
    /// Number of objects that a listing shows.
    pub objects: u64,
    /// Stored bytes, those of older versions and of uploaded parts included.
    pub bytes: u64,
}

fn sum<T>(all: &[T], of: fn(&T) -> u64) -> u64 {
    all.iter().map(of).sum()
}

/// Lists this server and its peers.
fn servers(stats: &ServerStats, is_operator: bool) -> Vec<Value> {
    let shown = |name: &ShownName| if is_operator { name.real.clone() } else { name.numbered.clone() };
    let drives = |drives: &[DriveStats], is_local: bool| {
        let describe = |drive: &DriveStats| {
            json!({
                "endpoint": shown(&drive.name),
                "path": shown(&drive.name),
                "state": if drive.is_online { "ok" } else { "offline" },
                "totalspace": drive.total_bytes,
                "usedspace": drive.total_bytes.saturating_sub(drive.free_bytes),
                "availspace": drive.free_bytes,
                "local": is_local,
                "pool_index": 0,
                "set_index": 0,
            })
        };
        Value::from_iter(drives.iter().map(describe))
    };
    let state = |peer: &PeerStats| if peer.is_up { "online" } else { "offline" };
    let mut network: Map<String, Value> =
        stats.peers.iter().map(|peer| (shown(&peer.name), state(peer).into())).collect();
    network.insert(stats.endpoint.clone(), "online".into());
    let local = json!({
        "state": "online",
        "endpoint": stats.endpoint,
        "uptime": stats.uptime_s,
        "version": stats.version,
        "commitID": stats.commit,
        "network": network,
        "poolNumber": 1,
        "drives": drives(&stats.drives, true),
    });
    let peers = stats.peers.iter().map(|peer| {
        let drives = drives(&peer.drives, false);
        json!({ "state": state(peer), "endpoint": shown(&peer.name), "poolNumber": 1, "drives": drives })
    });
    std::iter::once(local).chain(peers).collect()
}

impl ApiCall<'_> {
    /// The buckets of the caller's account; all of them for the operator.
    fn buckets(&self) -> Vec<&BucketStats> {
        let principal = &self.request.signer.principal;
        let is_own = |it: &&BucketStats| principal.is_operator || principal.is_known_as(&it.owner);
        self.stats.buckets.iter().filter(is_own).collect()
    }

    /// Describes the cluster as a MinIO deployment with one erasure set.
    pub fn server_info(&self) -> Plan {
        let (stats, buckets) = (self.stats, self.buckets());
        let mut servers = servers(stats, self.request.signer.principal.is_operator);
        let (mut total, mut online) = (0, 0);
        for drive in servers.iter_mut().filter_map(|server| server["drives"].as_array_mut()).flatten() {
            drive["disk_index"] = total.into();
            online += u32::from(drive["state"] == "ok");
            total += 1_u32;
        }
        let info = json!({
            "mode": "online",
            "region": stats.region,
            "buckets": { "count": buckets.len() },
            "objects": { "count": sum(&buckets, |bucket| bucket.objects) },
            "usage": { "size": sum(&buckets, |bucket| bucket.bytes) },
            "backend": {
                "backendType": "Erasure",
                "onlineDisks": online,
                "offlineDisks": total - online,
                "standardSCParity": stats.parity,
                "rrSCParity": stats.parity,
                "totalSets": [1],
                "totalDrivesPerSet": [total],
            },
            "servers": servers,
        });
        Response::Json(info).into()
    }

    pub fn data_usage(&self) -> Plan {
        let (drives, buckets) = (&self.stats.drives, self.buckets());
        let usage = |it: &BucketStats| json!({ "size": it.bytes, "objectsCount": it.objects });
        let usages: Map<String, Value> = buckets.iter().map(|it| (it.name.clone(), usage(it))).collect();
        let sizes: Map<String, Value> = buckets.iter().map(|it| (it.name.clone(), it.bytes.into())).collect();
        let (total, free) = (sum(drives, |it| it.total_bytes), sum(drives, |it| it.free_bytes));
        let usage = json!({
            "lastUpdate": time(self.request.now_ms),
            "objectsCount": sum(&buckets, |bucket| bucket.objects),
            "objectsTotalSize": sum(&buckets, |bucket| bucket.bytes),
            "bucketsCount": buckets.len(),
            "bucketsUsageInfo": usages,
            "bucketsSizes": sizes,
            "capacity": total,
            "freeCapacity": free,
            "usedCapacity": total.saturating_sub(free),
        });
        Response::Json(usage).into()
    }
}
