//! Runs MinIO's benchmark `warp`, and turns its operation log into a [`Measurement`].
//!
//! warp prepares its objects, pauses, measures and cleans up in one process. The servers' usage is
//! therefore sampled throughout, and the log then selects the samples around its first and last
//! operation. warp has no warm-up, so it runs longer, and the operations that lie mostly in that
//! time are dropped. Unlike [`s3`](crate::s3), warp does not verify the bytes that it reads. The
//! log format is that of warp 1.1.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io,
    path::PathBuf,
    process::{Command, ExitStatus, Stdio},
    time::{Duration, SystemTime},
};

use stria_base::date::parse_iso_ms;

use crate::{
    Environment, Measurement, Plan, Statistics, Workload,
    measurement::FORMAT,
    recorder::{Tally, count_error},
    system::{ProcessUsage, describe_machine},
};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
/// The first columns of the operation log.
const LOG_HEADER: &str = "idx\tthread\top\tclient_id\tn_objects\tbytes\tendpoint\tfile\terror\tstart\tfirst_byte\tend\tduration_ns";

/// warp produced no result.
#[derive(Debug, thiserror::Error)]
pub enum WarpError {
    /// The process cannot be started or awaited.
    #[error("cannot run warp: {0}\nhint: pass its path with --binary")]
    Process(#[source] io::Error),
    /// The process failed.
    #[error(
        "warp failed with {0}\nhint: check its options, and WARP_HOST, WARP_ACCESS_KEY and WARP_SECRET_KEY"
    )]
    Failed(ExitStatus),
    /// The operation log cannot be read.
    #[error("cannot read warp's operation log: {0}\nhint: use warp 1.1")]
    Read(#[source] io::Error),
    /// The operation log has no measured operations, or an unknown format.
    #[error("warp's operation log is empty or has an unknown format\nhint: use warp 1.1")]
    Malformed,
    /// A signal arrived.
    #[error("interrupted")]
    Interrupted,
}

/// An invocation of warp, which takes the server and the keys from its environment variables.
#[derive(Clone, Debug)]
pub struct Warp {
    /// The program.
    pub binary: PathBuf,
    /// `get`, `put` or `mixed`.
    pub benchmark: String,
    /// Further options. They become part of the result.
    pub options: Vec<String>,
}

/// The servers' usage by the time of its sample, in milliseconds since the Unix epoch.
type UsageHistory = BTreeMap<u64, ProcessUsage>;

impl Warp {
    /// Describes the workload for reports and comparisons.
    #[must_use]
    pub fn describe(&self) -> Workload {
        let name = format!("warp {}", self.benchmark);
        Workload::new(&name, name.clone()).with("options", self.options.join(" "))
    }

    /// Runs warp for the planned duration. Failed operations are part of the result.
    ///
    /// # Errors
    /// See [`WarpError`].
    pub fn run(&self, plan: &Plan) -> Result<Measurement, WarpError> {
        let directory = tempfile::tempdir().map_err(WarpError::Process)?;
        let mut child = Command::new(&self.binary)
            .args([&self.benchmark, "--quiet", "--no-color", "--full", "--benchdata"])
            .arg(directory.path().join("log"))
            .arg(format!("--duration={}ms", (plan.warmup + plan.duration).as_millis()))
            .args(&self.options)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .map_err(WarpError::Process)?;
        let mut history = UsageHistory::new();
        let status = loop {
            let status = child.try_wait().map_err(WarpError::Process)?;
            let now_ms = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_millis() as u64);
            history.insert(now_ms, ProcessUsage::sample(&plan.server_pids));
            if plan.interrupt.is_set() {
                child.kill().and_then(|()| child.wait()).map_err(WarpError::Process)?;
                return Err(WarpError::Interrupted);
            }
            match status {
                Some(status) => break status,
                None => std::thread::sleep(SAMPLE_INTERVAL),
            }
        };
        if !status.success() {
            return Err(WarpError::Failed(status));
        }
        let log = File::open(directory.path().join("log.csv.zst")).and_then(zstd::decode_all);
        let log = log.map_err(WarpError::Read)?;
        self.evaluate(&String::from_utf8_lossy(&log), plan.warmup, &history).ok_or(WarpError::Malformed)
    }

    fn evaluate(&self, log: &str, warmup: Duration, history: &UsageHistory) -> Option<Measurement> {
        let lines = log.strip_prefix(LOG_HEADER)?.lines().skip(1).filter(|line| !line.starts_with('#'));
        let mut operations = lines.map(LoggedOperation::parse).collect::<Option<Vec<_>>>()?;
        // Only this benchmark logs the uploads of its preparation.
        if self.benchmark == "get" {
            operations.retain(|operation| operation.kind == "GET");
        }
        let start_ms =
            operations.iter().map(|operation| operation.start_ms).min()? + warmup.as_millis() as u64;
        operations.retain(|it| it.start_ms.midpoint(it.end_ms) >= start_ms || !it.error.is_empty());
        let end_ms = operations.iter().map(|operation| operation.end_ms).max()?;
        let elapsed = Duration::from_millis(end_ms.checked_sub(start_ms)?);
        let samples = history.range(..=start_ms).next_back().zip(history.range(end_ms..).next());
        let usage = samples.map(|((_, before), (_, after))| after.since(before)).unwrap_or_default();

        let mut total = Tally::default();
        let mut by_kind = BTreeMap::<String, Tally>::new();
        let mut errors = BTreeMap::new();
        for operation in &operations {
            operation.add_to(&mut total);
            operation.add_to(by_kind.entry(operation.kind.to_lowercase()).or_default());
            if !operation.error.is_empty() {
                count_error(&mut errors, operation.error.to_owned(), 1);
            }
        }
        let statistics = |name: &str, tally: &Tally| Statistics::new(name, tally, elapsed, vec![tally.count]);
        let endpoints: BTreeSet<&str> = operations.iter().map(|operation| operation.endpoint).collect();
        let target = Vec::from_iter(endpoints).join(", ");
        Some(Measurement {
            format: FORMAT,
            label: target.clone(),
            target,
            workload: self.describe(),
            environment: Environment { version: String::new(), machine: describe_machine() },
            started_unix_ms: start_ms,
            seconds: elapsed.as_secs_f64(),
            interval_seconds: elapsed.as_secs_f64(),
            server_cpu_seconds: usage.cpu_seconds(),
            server_read_bytes: usage.read_bytes,
            total: statistics("total", &total),
            operations: by_kind.iter().map(|(kind, tally)| statistics(kind, tally)).collect(),
            errors,
            ..Measurement::default()
        })
    }
}

/// One line of the operation log. Times are in milliseconds since the Unix epoch.
struct LoggedOperation<'a> {
    kind: &'a str,
    bytes: u64,
    endpoint: &'a str,
    /// Empty if the operation succeeded.
    error: &'a str,
    start_ms: u64,
    end_ms: u64,
    latency: Duration,
}

impl<'a> LoggedOperation<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let fields: Vec<&str> = line.split('\t').collect();
        let [_, _, kind, _, _, bytes, endpoint, _, error, start, _, end, nanoseconds, ..] = fields[..] else {
            return None;
        };
        Some(Self {
            kind,
            bytes: bytes.parse().ok()?,
            endpoint,
            error,
            start_ms: parse_iso_ms(start.as_bytes())?,
            end_ms: parse_iso_ms(end.as_bytes())?,
            latency: Duration::from_nanos(nanoseconds.parse().ok()?),
        })
    }

    fn add_to(&self, tally: &mut Tally) {
        if self.error.is_empty() {
            tally.count += 1;
            tally.bytes += self.bytes;
            tally.latency.record(self.latency);
        } else {
            tally.errors += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the line of an operation that starts at `second` and takes one second.
    fn line(kind: &str, second: u64, error: &str) -> String {
        let [start, end] = [second, second + 1].map(|at| format!("1970-01-01T01:00:0{at}.000000001+01:00"));
        format!("0\t0\t{kind}\tid\t1\t100\thost\tkey\t{error}\t{start}\t\t{end}\t1000000000\t0\n")
    }

    /// Evaluates a log for two processes that are always busy.
    fn evaluate(benchmark: &str, warmup: Duration, lines: &[String]) -> Option<Measurement> {
        let usage = |second| ProcessUsage { cpu: vec![Duration::from_secs(second); 2], read_bytes: None };
        let history = (0..10).map(|second| (second * 1000, usage(second))).collect();
        let warp = Warp { binary: PathBuf::new(), benchmark: benchmark.to_owned(), options: Vec::new() };
        warp.evaluate(&format!("{LOG_HEADER}\tcat\n{}# warp\n", lines.concat()), warmup, &history)
    }

    #[test]
    fn preparation_and_cleanup_are_not_measured() {
        let run =
            evaluate("get", Duration::ZERO, &[line("PUT", 0, ""), line("GET", 4, ""), line("GET", 5, "")])
                .unwrap();
        assert_eq!((run.total.count, run.total.bytes, run.seconds), (2, 200, 2.0));
        assert_eq!(run.server_cpu_us(), Some(2e6));
    }

    #[test]
    fn the_warm_up_keeps_only_errors() {
        let lines = [line("GET", 4, ""), line("GET", 4, "timeout"), line("GET", 5, "")];
        let run = evaluate("get", Duration::from_secs(1), &lines).unwrap();
        assert_eq!((run.total.count, run.error_count(), run.server_cpu_us()), (1, 1, Some(2e6)));
    }

    #[test]
    fn errors_are_not_throughput() {
        let run =
            evaluate("mixed", Duration::ZERO, &[line("PUT", 4, ""), line("GET", 4, "timeout")]).unwrap();
        assert_eq!((run.total.count, run.error_count(), run.operations.len()), (1, 1, 2));
    }

    #[test]
    fn an_empty_or_truncated_log_is_refused() {
        assert!(evaluate("put", Duration::ZERO, &[]).is_none());
        assert!(evaluate("put", Duration::ZERO, &[line("PUT", 0, ""), "1\t0\tPUT\n".to_owned()]).is_none());
    }
}
