//! Measures a server under test: its start, its metrics and its throughput.

use std::{
    io,
    net::SocketAddr,
    path::Path,
    time::{Duration, Instant},
};

use stria_bench::{
    Measurement, Plan,
    s3::{self, Operation, S3Workload},
};
pub use stria_harness::{Server, Setup};

use crate::client::{Client, bench_target};

/// Large stores and slow disks take long to start and stop.
pub const TIMEOUT: Duration = Duration::from_secs(3_600);

/// The server's start-up banner, parsed.
#[derive(Clone, Debug, Default)]
pub struct Banner {
    /// Log read at start, bytes (rounded as printed).
    pub log_bytes: f64,
    /// How long reading the log took, milliseconds.
    pub replay_ms: f64,
    /// Time from the start of the process to the last line of the banner.
    pub ready: Duration,
    /// The warnings among the printed lines.
    pub warnings: Vec<String>,
}

/// Starts a server with this many cores, which appends to `log`. Does not wait until it serves.
pub fn spawn(setup: &Setup, cores: u16, log: &Path) -> io::Result<Server> {
    Server::spawn(&Setup { cores: Some(cores), log: Some(log.to_owned()), timeout: TIMEOUT, ..setup.clone() })
}

/// Like [`spawn`], but waits for the server's banner.
pub fn launch(setup: &Setup, cores: u16, log: &Path) -> io::Result<(Server, Banner)> {
    let started = Instant::now();
    let mut server = spawn(setup, cores, log)?;
    server.wait_for_banner()?;
    let ready = started.elapsed();
    let output = server.log();
    let replay = output.lines().find_map(|line| line.trim().strip_prefix("recovered"));
    let (log_bytes, replay_ms) = replay.map(recovered).unwrap_or_default();
    let warnings = server.warnings();
    Ok((server, Banner { log_bytes, replay_ms, ready, warnings }))
}

/// Writes objects of one size with the load generator.
///
/// # Errors
/// When a request fails.
pub fn fill(address: SocketAddr, objects: u64, object_bytes: u64) -> io::Result<()> {
    let workload = S3Workload::new(Operation::Put, object_bytes, Some(objects), 16);
    s3::fill(&bench_target(address), &workload).map_err(io::Error::other)
}

/// Runs `workload` on the objects of [`fill`], and measures the CPU time of the `watched` servers.
///
/// # Errors
/// When a request fails.
pub fn measure(
    address: SocketAddr,
    workload: S3Workload,
    duration: Duration,
    watched: &[&Server],
) -> io::Result<Measurement> {
    let plan = Plan {
        duration,
        server_pids: watched.iter().map(|server| server.pid()).collect(),
        ..Plan::default()
    };
    let workload = S3Workload { reuses_objects: true, ..workload };
    let measurement = s3::run(&bench_target(address), &workload, &plan).map_err(io::Error::other)?;
    match measurement.errors.keys().next() {
        Some(error) => Err(io::Error::other(error.clone())),
        None => Ok(measurement),
    }
}

/// The `/metrics` page of the admin port.
#[derive(Default)]
pub struct Metrics(pub String);

impl Metrics {
    /// Reads the page as it is now.
    ///
    /// # Errors
    /// When the admin port does not respond.
    pub fn read(setup: &Setup) -> io::Result<Self> {
        let page = Client::new(setup.admin).request("GET", "/metrics", b"")?.body;
        Ok(Self(String::from_utf8_lossy(&page).into_owned()))
    }

    /// Returns a metric, summed over its series.
    #[must_use]
    pub fn sum(&self, name: &str) -> f64 {
        self.values(name).sum()
    }

    /// Returns the value of each series of a metric.
    pub fn values(&self, name: &str) -> impl Iterator<Item = f64> {
        self.series(name).map(|(_, value)| value)
    }

    /// Returns the labels and the value of each series of a metric.
    pub fn series(&self, name: &str) -> impl Iterator<Item = (&str, f64)> {
        // A comment precedes the first series.
        let prefix = format!("\n{name}");
        let starts = memchr::memmem::find_iter(self.0.as_bytes(), prefix.as_bytes());
        let rests = Vec::from_iter(starts.map(|start| &self.0[start + prefix.len()..]));
        rests.into_iter().filter(|rest| rest.starts_with(['{', ' '])).filter_map(|rest| {
            let (labels, value) = rest.lines().next()?.rsplit_once(' ')?;
            Some((labels, value.parse().ok()?))
        })
    }
}

/// Parses the bytes and milliseconds of a text such as `8 log frames (97.5 MiB) in 12 ms`.
fn recovered(text: &str) -> (f64, f64) {
    let words: Vec<&str> = text.split([' ', '(', ')', ',']).filter(|word| !word.is_empty()).collect();
    let number = |i: usize| words.get(i).and_then(|word| word.parse::<f64>().ok()).unwrap_or(0.0);
    let size = words.iter().position(|word| word.starts_with("frame")).map_or(0, |i| i + 1);
    let unit = match words.get(size + 1).copied() {
        Some("KiB") => 1024.0,
        Some("MiB") => 1048576.0,
        Some("GiB") => 1073741824.0,
        _ => 1.0,
    };
    let ms = words.iter().position(|word| *word == "in").map_or(0.0, |i| number(i + 1));
    (number(size) * unit, ms)
}

#[cfg(test)]
mod tests {
    #[test]
    fn replay_size_and_time_are_parsed_from_the_banner() {
        let line = "   3 index rows from checkpoints, 8 log frames (1.5 KiB) in 12 ms";
        assert_eq!(super::recovered(line), (1536.0, 12.0));
    }
}
