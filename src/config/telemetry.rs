//! Options for metrics, logs and traces.

use std::path::PathBuf;

use hyper::http::{HeaderName, HeaderValue, Uri};
use stria_api::histogram::HISTOGRAM_BOUNDS_MAX;
use stria_base::Secret;

use super::{
    resolve::{ConfigError, Reader},
    server_log::{self, LogLevels, ServerLogFile},
};

/// Options for metrics, logs and traces.
#[derive(Clone, Debug)]
pub struct TelemetryConfig {
    /// The bearer token that `/metrics` requires; `None` if it requires none.
    pub metrics_token: Option<Secret>,
    /// Whether anyone may read `/metrics` if there is no token.
    pub metrics_public: bool,
    /// The name by which the metrics and the banner identify the cluster; may be empty.
    pub cluster_name: String,
    /// File of the request log, `-` for standard output; `None` without a request log.
    pub request_log: Option<PathBuf>,
    /// The format of the request log.
    pub request_log_format: Format,
    /// The rotation policy of the request log.
    pub request_log_rotation: Rotation,
    /// Where the audit log goes; `None` without one.
    pub audit_log: Option<AuditLog>,
    /// The format of the server log.
    pub log_format: Format,
    /// The levels of the server log.
    pub log_levels: LogLevels,
    /// The file of the server log; `None` for standard error.
    pub log_file: Option<ServerLogFile>,
    /// Whether requests are counted for each bucket.
    pub bucket_metrics: bool,
    /// The upper bounds of the latency histograms, in microseconds; empty for the default ones.
    pub histogram_bounds_us: Vec<u64>,
    /// Where spans go; `None` without tracing.
    pub traces: Option<TraceConfig>,
}

/// The export of OpenTelemetry traces.
#[derive(Clone, Debug)]
pub struct TraceConfig {
    /// The URL that receives the spans.
    pub url: String,
    /// Further headers of each request to it.
    pub headers: Vec<(String, Secret)>,
    /// One request in this many is traced unless its caller decides; 0 for none.
    pub one_in: u64,
}

/// Where the audit log goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuditLog {
    /// The audit log is a file.
    File(PathBuf),
    /// The lines are sent to this URL.
    Collector(String),
}

impl TelemetryConfig {
    /// Whether the request log goes to standard output, which then has nothing else.
    #[must_use]
    pub fn takes_output(&self) -> bool {
        self.request_log.as_ref().is_some_and(|path| path.as_os_str() == "-")
    }
}

/// Reads these options.
///
/// # Errors
/// The first value that is wrong.
pub(super) fn read(read: &Reader<'_>) -> Result<TelemetryConfig, ConfigError> {
    Ok(TelemetryConfig {
        metrics_token: metrics_token(read)?,
        metrics_public: read.bool("metrics-public")?,
        cluster_name: read.text("cluster-name").map(|(name, _)| name).unwrap_or_default(),
        log_format: [Format::Text, Format::Json][read.choice("log-format")?.unwrap_or(0)],
        log_levels: server_log::levels(read)?,
        log_file: server_log::file(read)?,
        bucket_metrics: read.bool("bucket-metrics")?,
        histogram_bounds_us: histogram_bounds_us(read)?,
        traces: traces(read)?,
        request_log: read.text("request-log").map(|(path, _)| PathBuf::from(path)),
        request_log_format: [Format::Text, Format::Json][read.choice("request-log-format")?.unwrap_or(0)],
        request_log_rotation: Rotation {
            bytes_max: read.size("request-log-max-size")?,
            kept: read.count("request-log-keep")? as u32,
        },
        audit_log: read.text("audit-log").map(|(text, _)| match text.split_once("://") {
            Some(("http" | "https", _)) => AuditLog::Collector(text),
            _ => AuditLog::File(PathBuf::from(text)),
        }),
    })
}

fn histogram_bounds_us(read: &Reader<'_>) -> Result<Vec<u64>, ConfigError> {
    const NAME: &str = "histogram-bounds";
    const DAY_US: u128 = 86_400_000_000;
    let Some((text, source)) = read.text(NAME) else { return Ok(Vec::new()) };
    let parse = |bound: &str| Some(humantime::parse_duration(bound.trim()).ok()?.as_micros());
    let bounds =
        text.split(',').map(|bound| Some(parse(bound).filter(|us| (1..=DAY_US).contains(us))? as u64));
    match bounds.collect::<Option<Vec<_>>>() {
        Some(bounds) if bounds.len() <= HISTOGRAM_BOUNDS_MAX && bounds.is_sorted_by(|a, b| a < b) => {
            Ok(bounds)
        }
        _ => Reader::wrong(
            NAME,
            (text, source),
            format!("use up to {HISTOGRAM_BOUNDS_MAX} rising durations, such as 500us,5ms,1s"),
        ),
    }
}

fn traces(read: &Reader<'_>) -> Result<Option<TraceConfig>, ConfigError> {
    let Some((text, source)) = read.text("otlp-endpoint") else { return Ok(None) };
    let is_valid = |uri: &Uri| matches!(uri.scheme_str(), Some("http" | "https")) && uri.host().is_some();
    let url = match text.parse().ok().filter(is_valid) {
        Some(uri) if uri.path() == "/" && uri.query().is_none() => {
            format!("{}/v1/traces", text.trim_end_matches('/'))
        }
        Some(_) => text,
        None => {
            return Reader::wrong(
                "otlp-endpoint",
                (text, source),
                "use a URL such as http://127.0.0.1:4318".into(),
            );
        }
    };
    let mut headers = Vec::new();
    if let Some((text, source)) = read.text("otlp-headers") {
        for pair in text.split(',') {
            let pair = pair.split_once('=').map(|(name, value)| (name.trim(), value.trim()));
            let Some((name, value)) = pair.filter(|(name, value)| {
                HeaderName::try_from(*name).is_ok() && HeaderValue::try_from(*value).is_ok()
            }) else {
                return Reader::wrong(
                    "otlp-headers",
                    ("...".into(), source),
                    "use NAME=VALUE, separated by commas".into(),
                );
            };
            headers.push((name.to_owned(), Secret(value.to_owned())));
        }
    }
    Ok(Some(TraceConfig { url, headers, one_in: read.count("trace-sample")? }))
}

fn metrics_token(read: &Reader<'_>) -> Result<Option<Secret>, ConfigError> {
    const NAME: &str = "metrics-token";
    let Some((token, source)) = read.text(NAME) else { return Ok(None) };
    if token.len() >= 8 && token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Ok(Some(Secret(token)));
    }
    let wanted = "use at least 8 printable ASCII characters, without spaces".to_owned();
    Reader::wrong(NAME, ("...".to_owned(), source), wanted)
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// `name=value`, in quotes where the value needs them.
    Text,
    /// One JSON object.
    Json,
}

/// The rotation policy of a log file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rotation {
    /// The size at which the file is rotated, in bytes; `None` disables rotation.
    pub bytes_max: Option<u64>,
    /// Number of older files that are kept: `FILE.1` is the newest.
    pub kept: u32,
}

impl Rotation {
    /// No rotation: the file grows until an external tool such as logrotate renames it.
    pub const NEVER: Self = Self { bytes_max: None, kept: 0 };
}
