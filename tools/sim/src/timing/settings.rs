//! The parameters of an experiment, and their names on the command line.

use std::ops::RangeInclusive;

use stria_base::MIB;

use crate::world::{DriveModel, NetworkModel};

/// The cluster, its hardware and its load.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// The seed of the scheduler and of all ids.
    pub seed: u64,
    /// The number of hosts.
    pub hosts: u64,
    /// The number of drives of each host.
    pub drives: u64,
    /// The number of cores of each host.
    pub cores: u64,
    /// The number of shards of each drive.
    pub shards: u64,
    /// The number of PGs, over all of which the objects are spread.
    pub pgs: u64,
    /// The memory for each shard's PG log, which also sizes its transfers and a core's rebuilds.
    pub log_bytes: u64,
    /// The cluster's rebalance rate; 0 for the default.
    pub rebalance_bytes_per_s: u64,
    /// 1 to pause rebalancing, and thus backfills, until the fragments are rebuilt.
    pub pause_rebalance: u64,
    /// The number of objects. In a rebuild, each has a fragment on the failed drive.
    pub objects: u64,
    /// The size of those objects, except in a backfill, whose objects are empty.
    pub object_bytes: u64,
    /// The number of clients that measure throughput.
    pub clients: u64,
    /// The number of reads, of 1 MiB per drive, that a GET has in flight.
    pub spans: u64,
    /// The rate of client requests in the whole cluster.
    pub requests_per_s: u64,
    /// The number of requests that measure the latency without a rebuild.
    pub requests: u64,
    /// The size of their objects.
    pub request_bytes: u64,
    /// The share of PUTs among them; the others are GETs.
    pub put_percent: u64,
    /// The additional latency of the first drive.
    pub slow_drive_ns: u64,
    /// The speed of each drive.
    pub drive: DriveModel,
    /// The speed of the network.
    pub network: NetworkModel,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            seed: 1,
            hosts: 4,
            drives: 4,
            cores: 4,
            shards: 2,
            pgs: 64,
            log_bytes: 16 * MIB,
            rebalance_bytes_per_s: 0,
            pause_rebalance: 0,
            objects: 1000,
            object_bytes: MIB,
            clients: 1,
            spans: 1,
            requests_per_s: 0,
            requests: 1000,
            request_bytes: MIB,
            put_percent: 20,
            slow_drive_ns: 0,
            drive: DriveModel::NVME,
            network: NetworkModel::ETHERNET_100G,
        }
    }
}

/// One setting as an option of the command line.
pub(super) struct Parameter<'a> {
    pub(super) name: &'static str,
    pub(super) value: &'a mut u64,
    pub(super) range: RangeInclusive<u64>,
}

impl Settings {
    pub(super) fn parameters(&mut self) -> Vec<Parameter<'_>> {
        const ANY: u64 = u64::MAX;
        vec![
            Parameter { name: "seed", value: &mut self.seed, range: 0..=ANY },
            Parameter { name: "hosts", value: &mut self.hosts, range: 1..=100 },
            Parameter { name: "drives", value: &mut self.drives, range: 1..=100 },
            Parameter { name: "cores", value: &mut self.cores, range: 1..=256 },
            Parameter { name: "shards", value: &mut self.shards, range: 1..=64 },
            Parameter { name: "pgs", value: &mut self.pgs, range: 8..=4096 },
            Parameter { name: "log-memory", value: &mut self.log_bytes, range: MIB..=ANY },
            Parameter { name: "rebalance-rate", value: &mut self.rebalance_bytes_per_s, range: 0..=ANY },
            Parameter { name: "pause-rebalance", value: &mut self.pause_rebalance, range: 0..=1 },
            Parameter { name: "objects", value: &mut self.objects, range: 1..=ANY },
            Parameter { name: "object-size", value: &mut self.object_bytes, range: 256 << 10..=ANY },
            Parameter { name: "clients", value: &mut self.clients, range: 1..=10000 },
            Parameter { name: "spans", value: &mut self.spans, range: 1..=64 },
            Parameter { name: "request-rate", value: &mut self.requests_per_s, range: 0..=ANY },
            Parameter { name: "requests", value: &mut self.requests, range: 1..=ANY },
            Parameter { name: "request-size", value: &mut self.request_bytes, range: 256 << 10..=ANY },
            Parameter { name: "put-percent", value: &mut self.put_percent, range: 0..=100 },
            Parameter { name: "slow-drive", value: &mut self.slow_drive_ns, range: 0..=ANY },
            Parameter { name: "drive-rate", value: &mut self.drive.bytes_per_s, range: 0..=ANY },
            Parameter { name: "iops", value: &mut self.drive.iops, range: 0..=ANY },
            Parameter { name: "drive-latency", value: &mut self.drive.latency_ns, range: 1..=ANY },
            Parameter { name: "flush", value: &mut self.drive.flush_ns, range: 0..=ANY },
            Parameter { name: "seek", value: &mut self.drive.seek_ns, range: 0..=ANY },
            Parameter { name: "throttle-slice", value: &mut self.drive.throttle_slice_ns, range: 0..=ANY },
            Parameter { name: "network-rate", value: &mut self.network.bytes_per_s, range: 0..=ANY },
            Parameter { name: "round-trip", value: &mut self.network.round_trip_ns, range: 0..=ANY },
            Parameter {
                name: "socket-buffer",
                value: &mut self.network.socket_buffer_bytes,
                range: 4096..=ANY,
            },
            Parameter { name: "cpu-per-kib", value: &mut self.network.cpu_ns_per_kib, range: 0..=ANY },
        ]
    }
}
