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
    /// The volumes that are in place.
    pub volumes: Vec<VolumeStats>,
    /// The cores of this server whose volume is missing or has failed.
    pub offline_cores: Vec<u16>,
    /// The other nodes of the cluster.
    pub peers: Vec<PeerStats>,
    /// All buckets.
    pub buckets: Vec<BucketStats>,
}

/// Another node of the cluster, as the cluster map describes it.
#[derive(Clone, Debug)]
pub struct PeerStats {
    /// Number of the node.
    pub node: u16,
    /// Whether the node is up.
    pub is_up: bool,
    /// Whether the node is a witness, which has no drives.
    pub is_witness: bool,
}

/// How full a volume is.
#[derive(Clone, Copy, Debug)]
pub struct VolumeStats {
    /// The core that owns the volume.
    pub core: u16,
    /// Number of the volume.
    pub number: u16,
    /// Bytes that fit on the volume.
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

fn unsized_drive(name: &str, is_online: bool) -> Value {
    let state = if is_online { "ok" } else { "offline" };
    json!({ "endpoint": name, "path": name, "state": state, "pool_index": 0, "disk_index": 0 })
}

/// Lists this node, which has `drives`, and its peers. Peers are named by number, because tenants
/// may ask too and must not learn internal addresses.
fn servers(stats: &ServerStats, drives: Vec<Value>) -> Vec<Value> {
    let name = |peer: &PeerStats| format!("node-{}", peer.node);
    let state = |peer: &PeerStats| if peer.is_up { "online" } else { "offline" };
    let mut network: Map<String, Value> =
        stats.peers.iter().map(|peer| (name(peer), state(peer).into())).collect();
    network.insert(stats.endpoint.clone(), "online".into());
    let local = json!({
        "state": "online",
        "endpoint": stats.endpoint,
        "uptime": stats.uptime_s,
        "version": stats.version,
        "commitID": stats.commit,
        "network": network,
        "poolNumber": 1,
        "drives": drives,
    });
    let peers = stats.peers.iter().map(|peer| {
        let drives = Vec::from_iter((!peer.is_witness).then(|| unsized_drive(&name(peer), peer.is_up)));
        json!({ "state": state(peer), "endpoint": name(peer), "poolNumber": 1, "drives": drives })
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

    /// Describes the cluster as a MinIO deployment in which every drive is a set of its own. The
    /// volumes of this node are drives; each other node counts as one drive of unknown size.
    pub fn server_info(&self) -> Plan {
        let (stats, buckets) = (self.stats, self.buckets());
        let drives = stats.volumes.iter().map(|volume| {
            json!({
                "endpoint": format!("volume {}", volume.number),
                "path": format!("volume {}", volume.number),
                "state": if stats.offline_cores.contains(&volume.core) { "offline" } else { "ok" },
                "totalspace": volume.total_bytes,
                "usedspace": volume.total_bytes.saturating_sub(volume.free_bytes),
                "availspace": volume.free_bytes,
                "local": true,
                "pool_index": 0,
                "disk_index": 0,
            })
        });
        let mut drives: Vec<Value> = drives.collect();
        let is_unlisted = |core: &&u16| stats.volumes.iter().all(|volume| volume.core != **core);
        let unlisted = stats.offline_cores.iter().filter(is_unlisted);
        drives.extend(unlisted.map(|core| unsized_drive(&format!("volume of core {core}"), false)));
        let mut servers = servers(stats, drives);
        let (mut total, mut online) = (0, 0);
        for drive in servers.iter_mut().filter_map(|server| server["drives"].as_array_mut()).flatten() {
            drive["set_index"] = total.into();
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
                "standardSCParity": 0,
                "rrSCParity": 0,
                "totalSets": [total],
                "totalDrivesPerSet": [1],
            },
            "servers": servers,
        });
        Response::Json(info).into()
    }

    pub fn data_usage(&self) -> Plan {
        let (volumes, buckets) = (&self.stats.volumes, self.buckets());
        let usage = |it: &BucketStats| json!({ "size": it.bytes, "objectsCount": it.objects });
        let usages: Map<String, Value> = buckets.iter().map(|it| (it.name.clone(), usage(it))).collect();
        let sizes: Map<String, Value> = buckets.iter().map(|it| (it.name.clone(), it.bytes.into())).collect();
        let (total, free) = (sum(volumes, |it| it.total_bytes), sum(volumes, |it| it.free_bytes));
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
