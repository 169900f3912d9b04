//! The measured limits of a host's hardware, and a model of the rates that they allow.
//!
//! Each resource allows a rate of operations: its measured capacity, divided by the part of it that
//! one operation must use. The model assumes that all hosts are like the measured one.

use serde::Serialize;

use crate::Measurement;

/// A resource limits a workload if the workload uses at least this share of it.
const SATURATION: f64 = 0.7;
/// A drive writes and reads at least this many bytes at once.
const BLOCK_BYTES: f64 = 4096.0;

/// The limits of one drive, while all drives of the host were busy.
#[derive(Clone, Debug, Default, Serialize)]
pub struct DriveLimits {
    /// The path and the back end.
    pub name: String,
    /// Sequential reads of 1 MiB.
    pub read_bytes_per_second: f64,
    /// Random reads of 4 KiB.
    pub reads_per_second: f64,
    /// Sequential writes of 1 MiB. `None` for a device that is in use, which is only read.
    pub write_bytes_per_second: Option<f64>,
    /// The median time of a durable write of 4 KiB, in microseconds; `None` likewise.
    pub flush_us: Option<f64>,
}

/// The link to one other host, while the links to all hosts were busy.
#[derive(Clone, Debug, Serialize)]
pub struct LinkLimits {
    /// The host's name and address.
    pub name: String,
    /// The rate of sending, with TLS between hosts.
    pub bytes_per_second: f64,
    /// The shortest round trip, in microseconds.
    pub round_trip_us: f64,
}

/// The speed of one pass over a body's bytes.
#[derive(Clone, Debug, Serialize)]
pub struct PassLimit {
    /// The hash, cipher or code.
    pub name: String,
    /// The rate of one core.
    pub bytes_per_second: f64,
    /// The number of such passes in a large PUT of the workloads.
    pub per_put: f64,
    /// The same for a GET.
    pub per_get: f64,
}

/// The shape of the store.
#[derive(Clone, Debug, Serialize)]
pub struct StoreShape {
    /// The number of hosts.
    pub hosts: usize,
    /// The number of hosts to which the workloads send their requests.
    pub endpoints: usize,
    /// The number of drives of all hosts.
    pub drives: usize,
    /// The number of data cores of one host; `None` if the server runs elsewhere.
    pub cores: Option<usize>,
    /// The number of replicas of a small object.
    pub replicas: usize,
    /// The stored bytes per byte of a large object.
    pub large_overhead: f64,
}

/// One workload that has run against the server.
#[derive(Clone, Debug, Serialize)]
pub struct WorkloadRun {
    /// Whether it writes objects. Otherwise it reads them.
    pub is_put: bool,
    /// Whether the objects are large, and stored with [`StoreShape::large_overhead`].
    pub is_large: bool,
    /// The size of each object.
    pub object_bytes: u64,
    /// The number of requests in flight.
    pub connections: usize,
    /// The result.
    pub measurement: Measurement,
}

/// Something that can limit a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Resource {
    /// The bandwidth of the drives, or their rate of random reads.
    Drives,
    /// The latency of a flush and a round trip, which each write waits for.
    FlushLatency,
    /// The links between hosts.
    Links,
    /// The CPU time of the passes over each byte.
    Hashes,
    /// All CPU time of the server's data cores.
    ServerCpu,
    /// The CPU time of the benchmark itself.
    ClientCpu,
}

impl Resource {
    /// All resources, in the order of reports.
    pub const ALL: [Self; 6] =
        [Self::Drives, Self::FlushLatency, Self::Links, Self::Hashes, Self::ServerCpu, Self::ClientCpu];

    /// Returns the name in reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Drives => "drives",
            Self::FlushLatency => "flush latency",
            Self::Links => "links",
            Self::Hashes => "hashes",
            Self::ServerCpu => "server CPU",
            Self::ClientCpu => "client CPU",
        }
    }

    /// Whether no software could exceed the resource's limit.
    #[must_use]
    pub fn is_hardware(self) -> bool {
        !matches!(self, Self::ServerCpu | Self::ClientCpu)
    }
}

/// The share that a workload has used of each resource that is known.
#[derive(Clone, Debug)]
pub struct Utilization(pub Vec<(Resource, f64)>);

impl Utilization {
    fn highest(&self, is_counted: fn(Resource) -> bool) -> Option<(Resource, f64)> {
        let counted = self.0.iter().copied().filter(|(resource, _)| is_counted(*resource));
        counted.max_by(|one, other| one.1.total_cmp(&other.1))
    }

    /// Returns the hardware's lowest limit, and the share of it that the workload has reached.
    #[must_use]
    pub fn of_hardware(&self) -> Option<(Resource, f64)> {
        self.highest(Resource::is_hardware)
    }

    /// Returns the resource of which the workload has used the largest share, and that share.
    #[must_use]
    pub fn busiest(&self) -> Option<(Resource, f64)> {
        self.highest(|_| true)
    }

    /// Returns the busiest resource, unless none is saturated.
    #[must_use]
    pub fn bottleneck(&self) -> Option<Resource> {
        self.busiest().filter(|(_, share)| *share >= SATURATION).map(|(resource, _)| resource)
    }
}

/// The result of `stria bench hardware`.
#[derive(Clone, Debug, Serialize)]
pub struct HardwareReport {
    /// The drives of this host.
    pub drives: Vec<DriveLimits>,
    /// The links to the other hosts.
    pub links: Vec<LinkLimits>,
    /// The hashes, the cipher and the erasure code.
    pub passes: Vec<PassLimit>,
    /// The shape of the store.
    pub store: StoreShape,
    /// The workloads.
    pub runs: Vec<WorkloadRun>,
    /// The reasons why something was not measured, or may be wrong.
    pub warnings: Vec<String>,
}

impl HardwareReport {
    /// Returns the share of each resource that `run` has used.
    #[must_use]
    pub fn utilization(&self, run: &WorkloadRun) -> Utilization {
        let share = |resource| {
            let seconds = self.seconds_per_operation(run, resource)?;
            Some((resource, seconds * run.measurement.total.per_second))
        };
        Utilization(Resource::ALL.into_iter().filter_map(share).collect())
    }

    /// Returns a warning for each drive and workload that has completed no operation in some test.
    pub fn too_short_tests(&self) -> impl Iterator<Item = String> {
        let has_zero = |drive: &&DriveLimits| {
            let reads = [drive.read_bytes_per_second, drive.reads_per_second];
            reads
                .into_iter()
                .chain(drive.write_bytes_per_second)
                .chain(drive.flush_us)
                .any(|rate| rate == 0.0)
        };
        let drives = self.drives.iter().filter(has_zero).map(|drive| &drive.name);
        let runs = self.runs.iter().map(|run| &run.measurement).filter(|it| it.total.per_second == 0.0);
        let names = drives.chain(runs.map(|it| &it.workload.title));
        names.map(|name| format!("{name}: no operation has completed in time; raise --duration"))
    }

    /// Returns the time for which one operation takes all of `resource`.
    fn seconds_per_operation(&self, run: &WorkloadRun, resource: Resource) -> Option<f64> {
        let (store, measured, bytes) = (&self.store, &run.measurement, run.object_bytes as f64);
        let copies = match (run.is_put, run.is_large) {
            (false, _) => 1.0,
            (true, false) => store.replicas as f64,
            (true, true) => store.large_overhead,
        };
        match resource {
            Resource::Drives if self.is_cached(run) => None,
            Resource::Drives => self.drive_seconds(run, copies),
            Resource::FlushLatency if run.is_put => {
                let round_trip_us = self.links.iter().map(|link| link.round_trip_us).reduce(f64::min);
                let latency_us = self.mean_of_drives(|drive| drive.flush_us)? + round_trip_us.unwrap_or(0.0);
                Some(latency_us / 1e6 / run.connections as f64)
            }
            Resource::FlushLatency => None,
            Resource::Links => {
                let capacity: f64 = self.links.iter().map(|link| link.bytes_per_second).sum();
                let remote_share = 1.0 - 1.0 / store.hosts as f64;
                (capacity > 0.0).then(|| bytes * copies * remote_share / capacity / store.endpoints as f64)
            }
            Resource::Hashes => {
                let count = |pass: &PassLimit| if run.is_put { pass.per_put } else { pass.per_get };
                let per_byte: f64 = self.passes.iter().map(|pass| count(pass) / pass.bytes_per_second).sum();
                let cores = store.cores.filter(|_| run.is_large)? * store.endpoints;
                Some(bytes * per_byte / cores as f64)
            }
            Resource::ServerCpu => Some(measured.server_cpu_us()? / 1e6 / store.cores? as f64),
            Resource::ClientCpu => {
                let operations = Some(measured.total.count).filter(|count| *count > 0)?;
                Some(measured.client_cpu_seconds? / operations as f64 / measured.threads as f64)
            }
        }
    }

    /// Whether the server's cache has served most reads of `run`, so that the drives set no limit.
    #[must_use]
    pub fn is_cached(&self, run: &WorkloadRun) -> bool {
        !run.is_put && self.missed_share(run) < 0.5
    }

    /// Returns the share of the bytes that came from drives. The counter covers only this host.
    fn missed_share(&self, run: &WorkloadRun) -> f64 {
        run.measurement.drive_read_ratio().map_or(1.0, |it| (it * self.store.hosts as f64).min(1.0))
    }

    fn drive_seconds(&self, run: &WorkloadRun, copies: f64) -> Option<f64> {
        let bytes = (run.object_bytes as f64).max(BLOCK_BYTES);
        let missed = self.missed_share(run);
        let on_one_drive = match (run.is_put, run.is_large) {
            (true, _) => bytes * copies / self.mean_of_drives(|drive| drive.write_bytes_per_second)?,
            (false, true) => {
                missed * bytes / self.mean_of_drives(|drive| Some(drive.read_bytes_per_second))?
            }
            (false, false) => missed / self.mean_of_drives(|drive| Some(drive.reads_per_second))?,
        };
        Some(on_one_drive / self.store.drives as f64)
    }

    fn mean_of_drives(&self, value: impl Fn(&DriveLimits) -> Option<f64>) -> Option<f64> {
        let values = Vec::from_iter(self.drives.iter().filter_map(value));
        let sum: f64 = values.iter().sum();
        (sum > 0.0).then(|| sum / values.len() as f64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three hosts with four drives and eight cores each, and 8+4.
    fn report() -> HardwareReport {
        let drive = DriveLimits {
            name: String::new(),
            read_bytes_per_second: 2e9,
            reads_per_second: 5e5,
            write_bytes_per_second: Some(1e9),
            flush_us: Some(900.0),
        };
        let link = LinkLimits { name: String::new(), bytes_per_second: 1e9, round_trip_us: 100.0 };
        HardwareReport {
            drives: vec![drive; 4],
            links: vec![link; 2],
            passes: vec![PassLimit {
                name: String::new(),
                bytes_per_second: 4e9,
                per_put: 2.0,
                per_get: 1.0,
            }],
            store: StoreShape {
                hosts: 3,
                endpoints: 1,
                drives: 12,
                cores: Some(8),
                replicas: 5,
                large_overhead: 1.5,
            },
            runs: Vec::new(),
            warnings: Vec::new(),
        }
    }

    fn put(object_bytes: u64, per_second: f64) -> WorkloadRun {
        let mut measurement = Measurement::default();
        measurement.total.per_second = per_second;
        WorkloadRun {
            is_put: true,
            is_large: object_bytes > 4096,
            object_bytes,
            connections: 10,
            measurement,
        }
    }

    fn percents(utilization: &Utilization) -> Vec<(Resource, u32)> {
        utilization.0.iter().map(|(resource, share)| (*resource, (share * 100.0).round() as u32)).collect()
    }

    #[test]
    fn large_writes_through_one_host_are_limited_by_its_links() {
        use Resource::{Drives, FlushLatency, Hashes, Links};
        let utilization = report().utilization(&put(10_000_000, 160.0));
        assert_eq!(percents(&utilization), [(Drives, 20), (FlushLatency, 2), (Links, 80), (Hashes, 10)]);
        assert_eq!(utilization.bottleneck(), Some(Links));
    }

    #[test]
    fn a_test_without_operations_gets_a_warning_and_raises_no_limit() {
        let mut report = report();
        report.runs = vec![put(10_000_000, 160.0), put(4096, 0.0)];
        report.drives[..2].iter_mut().for_each(|it| it.write_bytes_per_second = Some(0.0));
        report.drives[2].flush_us = Some(0.0);
        assert_eq!(report.too_short_tests().count(), 4);
        assert_eq!(percents(&report.utilization(&report.runs[0]))[0], (Resource::Drives, 40));
    }

    #[test]
    fn drives_that_were_only_read_set_no_limit_for_writes() {
        let mut report = report();
        assert_eq!(report.utilization(&put(4096, 9_000.0)).bottleneck(), Some(Resource::FlushLatency));
        report.drives.iter_mut().for_each(|it| (it.write_bytes_per_second, it.flush_us) = (None, None));
        let utilization = report.utilization(&put(4096, 9_000.0));
        assert_eq!((percents(&utilization), utilization.bottleneck()), (vec![(Resource::Links, 6)], None));
    }
}
