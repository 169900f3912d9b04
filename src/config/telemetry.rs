//! Options for metrics, the request log and the audit log.

use std::path::PathBuf;

use stria_base::Secret;

use super::resolve::{ConfigError, Reader};

/// Options for metrics, the request log and the audit log.
#[derive(Clone, Debug)]
pub struct TelemetryConfig {
    /// The bearer token that `/metrics` requires; `None` if it requires none.
    pub metrics_token: Option<Secret>,
    /// File of the request log, `-` for standard output; `None` without a request log.
    pub request_log: Option<PathBuf>,
    /// The format of the request log.
    pub request_log_format: Format,
    /// The rotation policy of the request log.
    pub request_log_rotation: Rotation,
    /// Where the audit log goes; `None` without one.
    pub audit_log: Option<AuditLog>,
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
