//! The flags and value parsers that several benchmarks share.

use std::time::Duration;

use clap::Args;
use stria_bench::report::Tolerance;

/// The heading of the flags that say what becomes of the result.
pub const OUTPUT: &str = "Output";
const DURATION_MAX: Duration = Duration::from_secs(7 * 86_400);

pub fn size(text: &str) -> Result<u64, &'static str> {
    stria_config::parse_size(text).ok_or("use a size such as 4096, 64K or 1M")
}

/// Parses a time of at least `MIN_MS` milliseconds.
pub fn duration<const MIN_MS: u64>(text: &str) -> Result<Duration, String> {
    let minimum = Duration::from_millis(MIN_MS);
    let seconds = text.parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    let duration = seconds.or_else(|| humantime::parse_duration(text).ok());
    duration.filter(|duration| (minimum..=DURATION_MAX).contains(duration)).ok_or_else(|| {
        format!("use a time from {} to 7d, such as 500ms, 30s or 5m", humantime::format_duration(minimum))
    })
}

fn percentage(text: &str) -> Result<f64, &'static str> {
    let percent = text.trim_end_matches('%').parse::<f64>().ok();
    percent.filter(|percent| *percent >= 0.0).ok_or("use a percentage, such as 10")
}

/// The limits of a comparison. They require the argument with the id `baseline`.
#[derive(Args)]
pub struct Tolerances {
    /// Accept this change in throughput, median latency and server CPU time
    #[arg(long, value_name = "PERCENT", default_value = "10", value_parser = percentage)]
    #[arg(requires = "baseline", help_heading = OUTPUT)]
    tolerance: f64,
    /// Accept this rise of the 99th percentile
    #[arg(long, value_name = "PERCENT", default_value = "50", value_parser = percentage)]
    #[arg(requires = "baseline", help_heading = OUTPUT)]
    p99_tolerance: f64,
}

impl Tolerances {
    pub fn get(&self) -> Tolerance {
        Tolerance { percent: self.tolerance, p99_percent: self.p99_tolerance }
    }
}

#[derive(Args)]
pub struct ServerPids {
    /// Report the CPU time per operation of these local server processes
    #[arg(long, value_delimiter = ',')]
    pub pid: Vec<u32>,
}
