//! `stria bench hardware`: measures the drives, links and hashes of a host, and then its server.
//!
//! Only temporary files and empty devices are written. A part that cannot be measured becomes a
//! warning, and the report omits the limits that would follow from it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use clap::{Args, value_parser};
use stria_api::{
    client::ApiClient,
    cluster::ClusterStatus,
    drives::{DriveCondition, LocalDriveStatus},
    routes::{GetClusterStatus, GetHealth, ListDrives, TestLinks},
};
use stria_base::{KIB, MIB, units::print_size};
use stria_bench::{
    Interrupt, Measurement, Plan, Workload,
    hardware::{DriveLimits, HardwareReport, LinkLimits, StoreShape, WorkloadRun},
    report,
    s3::{self, BenchError, Operation, S3Workload},
};
use stria_config::{BuildInfo, machine};
use stria_datadir::DeviceReader;
use stria_placement::{ErasureProfile, ErasureSetting};

use super::{
    EXIT_ERRORS, builds, cannot_write,
    drive::{DriveLoad, FILE_BYTES, OpenDrive},
    flags::{self, OUTPUT},
    passes::{self, RequestPath},
    s3::{TargetArgs, default_threads},
    session::check_writable,
};
use crate::{
    output::{Format, show},
    status::is_standalone,
};

const SMALL_BYTES: u64 = 4 * KIB;
const LARGE_BYTES: u64 = 10 * MIB;
/// The default number of connections for each data core.
const CONNECTIONS_PER_CORE: usize = 32;
/// The number of objects for each connection. Small writes overwrite them.
const SMALL_OBJECTS_PER_CONNECTION: u64 = 64;
const LARGE_OBJECTS_PER_CONNECTION: u64 = 2;
/// A workload writes at most one in this many of the bytes that the store can still take.
const USABLE_BYTES_PER_WRITTEN_BYTE: u64 = 4;
/// A temporary file takes at most one in this many of the free bytes of its file system.
const FREE_BYTES_PER_FILE_BYTE: u64 = 32;
const LINK_TEST_MAX: Duration = Duration::from_secs(5);
/// A test of the drives that has lasted this long is not repeated, even if one completed nothing.
const DRIVE_STALL_MAX: Duration = Duration::from_secs(20);

const NOTES: &str = "Run it on a host of an idle store, because it saturates the drives and links. It writes only to \
    temporary files, its own bucket, and the devices that you pass as --spare.\n\n\
    Examples:\n  \
    stria bench hardware\n  \
    stria bench hardware --endpoint http://host1:9000,http://host2:9000 --html cluster.html\n  \
    stria bench hardware --spare /dev/nvme8n1";

#[derive(Args)]
#[command(after_help = NOTES)]
pub struct HardwareArgs {
    /// Measure this directory, or overwrite and measure this blank device, in place of the server's
    /// drives; can be repeated
    #[arg(long, value_name = "PATH")]
    spare: Vec<PathBuf>,
    /// Run each workload for this long, and each test of the hardware for a third of it
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = flags::duration::<300>)]
    duration: Duration,
    /// Use this many connections for small objects, and half as many for large ones [default: 32
    /// per core of each endpoint]
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(2..=50_000))]
    connections: Option<u16>,
    #[command(flatten)]
    target: TargetArgs,
    /// Write the report to this file
    #[arg(long, value_name = "FILE", default_value = "stria-hardware.html", help_heading = OUTPUT)]
    html: PathBuf,
    #[command(flatten)]
    format: Format,
}

/// The facts about the server that the admin port has.
struct Server {
    /// Its process id and number of cores, if it runs on this machine.
    local: Option<(u32, usize)>,
    /// The drives of its host.
    drives: Vec<LocalDriveStatus>,
    /// `None` for a standalone server.
    status: Option<ClusterStatus>,
}

impl Server {
    fn find(admin: &ApiClient) -> Result<Self, String> {
        let health = admin.call::<GetHealth>(&[]).map_err(|error| error.to_string())?;
        let Some(details) = health.details.filter(|_| health.status == "ok") else {
            return Err(format!("the server is {}\nhint: `stria status` shows why", health.status));
        };
        let local = admin.is_local().then_some((health.pid, details.cores.into()));
        let drives = admin.call::<ListDrives>(&[]).map_err(|error| error.to_string())?;
        let status = (!is_standalone(&drives)).then(|| admin.call::<GetClusterStatus>(&[]));
        Ok(Self { local, drives, status: status.transpose().map_err(|error| error.to_string())? })
    }

    /// Returns the number of large objects that one workload may write.
    fn large_objects_max(&self) -> Result<u64, String> {
        let of_drives = || self.drives.iter().filter_map(|drive| drive.available_bytes).sum();
        let usable_bytes = self.status.as_ref().map_or_else(of_drives, |status| status.usable_bytes);
        match usable_bytes / USABLE_BYTES_PER_WRITTEN_BYTE / LARGE_BYTES {
            0 => Err(format!("the store has only {} left\nhint: free some space", print_size(usable_bytes))),
            count => Ok(count),
        }
    }

    fn profile(&self) -> Option<ErasureProfile> {
        let settings = &self.status.as_ref()?.settings;
        match settings.erasure_profile.as_ref()?.parse() {
            Ok(ErasureSetting::Fixed(profile)) if settings.ec_threshold_bytes <= LARGE_BYTES => Some(profile),
            _ => None,
        }
    }

    fn shape(&self, endpoints: usize) -> StoreShape {
        let drives = self.status.iter().flat_map(|status| &status.drives).filter(|it| it.is_up && it.pgs > 0);
        let replicas = self.status.as_ref().map_or(1, |status| status.settings.replicas);
        let overhead = |profile: ErasureProfile| profile.fragments() as f64 / f64::from(profile.data);
        StoreShape {
            hosts: BTreeSet::from_iter(drives.clone().map(|drive| &drive.address)).len().max(1),
            endpoints,
            drives: drives.count().max(1),
            cores: self.local.map(|(_, cores)| cores.min(machine::cpus().len().max(1))),
            replicas,
            large_overhead: self.profile().map_or(replicas as f64, overhead),
        }
    }
}

/// Runs the benchmark, and returns the exit status.
pub(super) fn run(args: &HardwareArgs) -> Result<u8, String> {
    check_writable(&args.html).map_err(|error| cannot_write(&args.html, error))?;
    let (target, access) = (super::s3::target(&args.target)?, args.target.server.target());
    let access = access.map_err(|error| error.to_string())?;
    let admin = access.admin()?;
    let server = Server::find(&admin)?;
    let interrupt = Interrupt::on_signal().map_err(|error| format!("cannot handle signals: {error}"))?;
    let test = Plan { duration: args.duration / 3, warmup: args.duration / 20, interrupt, ..Plan::default() };
    let (store, mut warnings) = (server.shape(target.endpoints.len()), Vec::new());
    let large_objects_max = server.large_objects_max()?;
    if let Some(((_, cores), cpus)) = server.local.zip(store.cores).filter(|((_, cores), cpus)| cores > cpus)
    {
        warnings
            .push(format!("the server's {cores} cores share {cpus} CPUs, so the report counts only those"));
    }

    args.format.show_progress("Measuring the drives");
    let drives = open_drives(args, &server, &test.interrupt, &mut warnings)?;
    let drives = measure_drives(drives, &test)?;
    let mut links = Vec::new();
    if store.hosts > 1 && !test.interrupt.is_set() {
        args.format.show_progress("Measuring the links");
        links = measure_links(&access.with_credentials(admin)?, test.duration)?;
    }
    args.format.show_progress("Measuring the hashes");
    let is_https = target.endpoints.iter().any(|endpoint| endpoint.to_string().starts_with("https"));
    let path = RequestPath { profile: server.profile(), overhead: store.large_overhead, is_https };
    let passes = passes::measure(&path, (test.duration / 8).min(Duration::from_millis(500)));

    let server_pids = Vec::from_iter(server.local.map(|(pid, _)| pid));
    let plan = Plan {
        duration: args.duration,
        warmup: args.duration / 5,
        server_pids,
        shows_progress: true,
        ..test
    };
    let Some(mut runs) = run_workloads(args, &target, &store, &plan, large_objects_max)? else {
        return Ok(Interrupt::EXIT_STATUS);
    };
    warnings.extend(BTreeSet::from_iter(runs.iter_mut().flat_map(|run| run.measurement.warnings.drain(..))));
    let mut report = HardwareReport { drives, links, passes, store, runs, warnings };
    report.warnings.extend(Vec::from_iter(report.too_short_tests()));
    finish(args, &report)
}

/// Opens the spare drives, or else those of the server.
fn open_drives(
    args: &HardwareArgs,
    server: &Server,
    interrupt: &Interrupt,
    warnings: &mut Vec<String>,
) -> Result<Vec<OpenDrive>, String> {
    if !args.spare.is_empty() {
        return args.spare.iter().map(|path| open_spare(path, interrupt)).collect();
    }
    if server.local.is_none() {
        warnings.push("the server runs on another machine, so its drives and CPUs were not measured".into());
        return Ok(Vec::new());
    }
    let served = server.drives.iter().filter(|drive| drive.state == DriveCondition::Up);
    let mut drives = Vec::new();
    for path in served.filter_map(|drive| drive.device.as_ref().or(drive.path.as_ref())) {
        match OpenDrive::open(path, usable_bytes(path), false, interrupt) {
            // A drive of the server that looks empty must not be written either.
            Ok(drive) if drive.is_empty_device() => warnings.push(format!("{} looks empty", drive.name)),
            Ok(drive) => drives.push(drive),
            Err(error) => warnings.push(format!("{} was not measured: {error}", path.display())),
        }
    }
    if drives.iter().any(|drive| !drive.is_writable()) {
        warnings
            .push("raw drives in use are only read; pass an empty one as --spare to measure writes".into());
    }
    Ok(drives)
}

/// Opens a spare for writing. Not all contents have a known signature, so a device must be blank.
fn open_spare(path: &Path, interrupt: &Interrupt) -> Result<OpenDrive, String> {
    let (drive, path_text) = (OpenDrive::open(path, usable_bytes(path), true, interrupt)?, path.display());
    if !drive.is_empty_device() {
        return Ok(drive);
    }
    let start = DeviceReader::open(path).and_then(|device| device.read_at(0, MIB as usize));
    let start = start.map_err(|error| format!("cannot read {path_text}: {error}"))?;
    match start.iter().all(|byte| *byte == start[0]) {
        true => Ok(drive),
        false => Err(format!(
            "{path_text} is not blank\nhint: if nothing on it is needed, erase it with `blkdiscard {path_text}`"
        )),
    }
}

/// Returns the size of the temporary file in a directory, or 0 for the whole of a device.
fn usable_bytes(path: &Path) -> u64 {
    let file_system = rustix::fs::statvfs(path).ok().filter(|_| path.is_dir());
    file_system.map_or(0, |it| (it.f_bavail * it.f_frsize / FREE_BYTES_PER_FILE_BYTE).clamp(MIB, FILE_BYTES))
}

/// Runs one pattern on all drives at once, so that a shared disk or bus shows. A drive that may
/// not be written has no result for a write pattern.
fn measure_together(
    drives: &[OpenDrive],
    load: &DriveLoad<'_>,
    plan: &Plan,
) -> Result<Vec<Option<Measurement>>, String> {
    let measure = |(drive, core): (&OpenDrive, u16)| -> Result<Option<Measurement>, String> {
        if matches!(load.pattern, "write" | "sync") && !drive.is_writable() {
            return Ok(None);
        }
        let load = DriveLoad { cores: core..core + 1, ..*load };
        let measured = drive.measure(&load, Workload::default(), plan)?;
        match measured.errors.keys().next() {
            Some(error) => Err(format!("cannot {} {}: {error}", load.pattern, drive.name)),
            None => Ok(Some(measured)),
        }
    };
    thread::scope(|scope| {
        let threads = Vec::from_iter(drives.iter().zip(0..).map(|it| scope.spawn(move || measure(it))));
        threads.into_iter().map(|thread| thread.join().expect("it does not panic")).collect()
    })
}

/// Runs a test of the drives. If a drive has completed nothing, it is repeated for twice as long.
fn repeat_while_stalled(
    plan: &Plan,
    mut measure: impl FnMut(&Plan) -> Result<Vec<Option<Measurement>>, String>,
) -> Result<Vec<Option<Measurement>>, String> {
    let mut plan = plan.clone();
    loop {
        let measured = measure(&plan)?;
        let has_stalled = measured.iter().flatten().any(|it| it.total.count == 0);
        if !has_stalled || plan.duration >= DRIVE_STALL_MAX || plan.interrupt.is_set() {
            return Ok(measured);
        }
        plan.duration *= 2;
    }
}

/// Runs all patterns.
fn measure_drives(mut drives: Vec<OpenDrive>, plan: &Plan) -> Result<Vec<DriveLimits>, String> {
    let on_all = |drives: &[OpenDrive], pattern, block_bytes, depth| {
        let load = DriveLoad { pattern, block_bytes, depth, cores: 0..1 };
        repeat_while_stalled(plan, |plan| measure_together(drives, &load, plan))
    };
    let writes = on_all(&drives, "write", MIB, 8)?;
    for (drive, written) in drives.iter_mut().zip(&writes).filter(|(drive, _)| drive.is_empty_device()) {
        // Flash answers reads of unwritten blocks without accessing its media.
        drive.truncate(written.as_ref().map_or(0, |it| it.total.bytes).max(MIB));
    }
    let flushes = on_all(&drives, "sync", SMALL_BYTES, 1)?;
    let (reads, random_reads) =
        (on_all(&drives, "read", MIB, 8)?, on_all(&drives, "randread", SMALL_BYTES, 64)?);
    let limits = drives.iter().enumerate().map(|(index, drive)| DriveLimits {
        name: drive.name.clone(),
        read_bytes_per_second: reads[index].as_ref().map_or(0.0, |it| it.total.bytes_per_second),
        reads_per_second: random_reads[index].as_ref().map_or(0.0, |it| it.total.per_second),
        write_bytes_per_second: writes[index].as_ref().map(|it| it.total.bytes_per_second),
        flush_us: flushes[index].as_ref().map(|it| it.total.latency.p50_us),
    });
    Ok(limits.collect())
}

fn measure_links(admin: &ApiClient, duration: Duration) -> Result<Vec<LinkLimits>, String> {
    let milliseconds = duration.min(LINK_TEST_MAX).as_millis().to_string();
    let links = admin.call_with::<TestLinks>(&[], &[("milliseconds", &milliseconds)], &());
    let links = links.map_err(|error| format!("cannot measure the links: {error}"))?;
    let limits = links.into_iter().map(|link| LinkLimits {
        name: format!("{} ({})", link.host, link.address),
        bytes_per_second: link.bytes_per_second as f64,
        round_trip_us: link.round_trip_us,
    });
    Ok(limits.collect())
}

/// Writes and reads large and small objects. Returns `None` after an interrupt.
fn run_workloads(
    args: &HardwareArgs,
    target: &s3::Target,
    store: &StoreShape,
    plan: &Plan,
    large_objects_max: u64,
) -> Result<Option<Vec<WorkloadRun>>, String> {
    // If this fails, connections above the limit fail and are reported as errors.
    let _ = stria_runtime::raise_descriptor_limit();
    let by_cores = CONNECTIONS_PER_CORE * store.cores.unwrap_or(1) * store.endpoints;
    let small_connections = args.connections.map_or(by_cores, usize::from);
    let mut runs = Vec::new();
    for (is_large, is_put) in [(true, true), (true, false), (false, true), (false, false)] {
        let (object_bytes, connections) = match is_large {
            true => (LARGE_BYTES, (small_connections / 2).min(large_objects_max as usize)),
            false => (SMALL_BYTES, small_connections),
        };
        let objects = match (is_large, is_put) {
            (true, true) => large_objects_max,
            (true, false) => large_objects_max.min(LARGE_OBJECTS_PER_CONNECTION * connections as u64),
            (false, _) => SMALL_OBJECTS_PER_CONNECTION * connections as u64,
        };
        let operation = if is_put { Operation::Put } else { Operation::Get };
        // Overwrites would not bound the space, because large bodies are freed with a delay.
        let is_single_pass = is_large && is_put;
        let plan =
            &Plan { warmup: if is_single_pass { Duration::ZERO } else { plan.warmup }, ..plan.clone() };
        let workload = S3Workload {
            threads: default_threads(connections),
            is_single_pass,
            may_end_pass_early: true,
            ..S3Workload::new(operation, object_bytes, Some(objects), connections)
        };
        args.format.show_progress(&format!("Running {}", workload.describe().title));
        let mut measurement = match s3::run(target, &workload, plan) {
            Ok(measurement) if !measurement.interrupted => measurement,
            Ok(_) | Err(BenchError::Interrupted) => return Ok(None),
            Err(error) => return Err(error.to_string()),
        };
        BuildInfo::current().version.clone_into(&mut measurement.environment.version);
        builds::add_warnings(&mut measurement);
        runs.push(WorkloadRun { is_put, is_large, object_bytes, connections, measurement });
    }
    Ok(Some(runs))
}

/// Prints and writes the report. Returns the exit status.
fn finish(args: &HardwareArgs, report: &HardwareReport) -> Result<u8, String> {
    if args.format.json {
        let mut document = serde_json::json!(report);
        for (index, run) in report.runs.iter().enumerate() {
            let utilization = report.utilization(run);
            document["runs"][index]["limited_by"] = serde_json::json!(utilization.bottleneck());
            document["runs"][index]["utilization"] = serde_json::json!(BTreeMap::from_iter(utilization.0));
        }
        show(&format!("{document:#}"));
    } else {
        show(&format!("\n{}", report::hardware_text(report)));
    }
    report.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    let errors = BTreeSet::from_iter(report.runs.iter().flat_map(|run| run.measurement.errors.keys()));
    errors.iter().for_each(|message| eprintln!("error: {message}"));
    fs::write(&args.html, report::hardware_html(report)).map_err(|error| cannot_write(&args.html, error))?;
    args.format.show_progress(&format!("The report is in {}", args.html.display()));
    Ok(if errors.is_empty() { 0 } else { EXIT_ERRORS })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_operations(count: u64) -> Measurement {
        let mut measurement = Measurement::default();
        measurement.total.count = count;
        measurement
    }

    /// Regression: the report gave a flush latency of zero for a drive that had stalled.
    #[test]
    fn a_test_is_repeated_until_every_drive_completes_an_operation() {
        let plan = Plan { duration: Duration::from_secs(3), ..Plan::default() };
        // The first drive is healthy, the second stalls, and the third is not measured.
        for (stall_s, expected_s, expected_count) in
            [(0, vec![3], 3), (10, vec![3, 6, 12], 2), (u64::MAX, vec![3, 6, 12, 24], 0)]
        {
            let mut planned_s = Vec::new();
            let measured = repeat_while_stalled(&plan, |plan| {
                let seconds = plan.duration.as_secs();
                planned_s.push(seconds);
                let stalled = with_operations(seconds.saturating_sub(stall_s));
                Ok(vec![Some(with_operations(seconds)), Some(stalled), None])
            });
            let measured = measured.expect("no test fails");
            assert_eq!(planned_s, expected_s);
            assert_eq!(measured[1].as_ref().map(|it| it.total.count), Some(expected_count));
        }
    }
}
