//! `benchmarks` measures what takes several servers: clusters, sites and a cold tier.
//!
//! All servers run on this machine, and are connected by the loopback device. A part fails if a
//! request fails or data is missing, and never because of a time.

mod hosts;
mod remotes;

use std::{
    fs, io,
    net::SocketAddr,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use stria_bench::{
    LatencyHistogram, Measurement,
    s3::{Operation, S3Workload},
};
use stria_harness::Topology;

use crate::{
    faults::ensure,
    options::Options,
    server::{Setup, TIMEOUT, measure},
};

type Part = fn(&Options, &Path) -> io::Result<()>;

/// The parts, by their values of `--only`.
const PARTS: [(&str, Part); 6] = [
    ("formation", hosts::formation),
    ("two-hosts", hosts::two_hosts),
    ("replacement", hosts::replacement),
    ("raft-snapshot", hosts::raft_snapshot),
    ("site-latency", remotes::site_latency),
    ("cold-tier", remotes::cold_tier),
];
/// The precision of the times that are measured by polling.
const POLL: Duration = Duration::from_millis(20);
const WAIT_MAX: Duration = Duration::from_secs(1800);

/// Whether `--only` can select a part of this name.
pub fn is_part(name: &str) -> bool {
    PARTS.iter().any(|(known, _)| *known == name)
}

/// The command `benchmarks [--only PART] [--quick]`. It prints its measurements.
///
/// # Errors
/// When a server cannot be run, a request fails, or data is missing.
pub fn run(options: &Options) -> io::Result<bool> {
    let only = options.only.as_deref();
    ensure(only.is_none_or(is_part), || format!("--only must be one of {:?}", PARTS.map(|(name, _)| name)))?;
    for (name, part) in PARTS.into_iter().filter(|(name, _)| only.is_none_or(|only| only == *name)) {
        let home = options.data.join(format!("benchmarks-{name}-{}", options.seed));
        fs::create_dir_all(&home)?;
        println!("{name}:");
        part(options, &home)
            .map_err(|error| io::Error::other(format!("{error}\nKEPT  {}", home.display())))?;
        fs::remove_dir_all(&home)?;
    }
    Ok(true)
}

/// Describes servers with one drive and one core each. The short form has few PGs.
fn setup(options: &Options, data: &Path, topology: Topology) -> io::Result<Setup> {
    let setup = Setup {
        topology,
        cores: Some(1),
        memory_mib: Some(1024),
        log: Some(data.with_extension("log")),
        timeout: TIMEOUT,
        ..Setup::new(&options.binary, data)?
    };
    let setup = setup.with_env("STRIA_PIN", "false");
    Ok(if options.is_quick { setup.with_env("STRIA_PG_COUNT", "16") } else { setup })
}

/// Repeats `attempt` every `interval` until it succeeds. Returns its last error after [`WAIT_MAX`].
fn poll<T>(interval: Duration, mut attempt: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let begun = Instant::now();
    loop {
        match attempt() {
            Err(_) if begun.elapsed() < WAIT_MAX => thread::sleep(interval),
            outcome => return outcome,
        }
    }
}

/// Reads and verifies each object of [`crate::server::fill`] once.
fn read_once(address: SocketAddr, objects: u64, object_bytes: u64) -> io::Result<Measurement> {
    let workload = S3Workload::new(Operation::Get, object_bytes, Some(objects), 4);
    let read = measure(address, S3Workload { is_single_pass: true, ..workload }, WAIT_MAX, &[])?;
    ensure(read.total.count == objects, || format!("{} of {objects} objects were read", read.total.count))?;
    Ok(read)
}

fn describe_times(times: &LatencyHistogram) -> String {
    let [median, longest] = [50.0, 100.0].map(|percent| times.percentile(percent));
    format!("median {median:.1?}, longest {longest:.1?} of {}", times.samples())
}

fn describe_load(load: &Measurement) -> String {
    format!(
        "{:.0} op/s, {:.0} Mbit/s, p50 {:.2} ms, p99 {:.2} ms",
        load.total.per_second,
        load.total.bytes_per_second * 8.0 / 1e6,
        load.total.latency.p50_us / 1e3,
        load.total.latency.p99_us / 1e3
    )
}

fn mebibytes_per_second(bytes: u64, time: Duration) -> f64 {
    bytes as f64 / stria_base::MIB as f64 / time.as_secs_f64()
}
