//! The options about what the server tells its operator.

use std::path::PathBuf;

use stria_base::Secret;

use super::resolve::{ConfigError, Reader};

/// What the server tells its operator, and who may ask.
#[derive(Clone, Debug)]
pub struct ObserveConfig {
    /// The token that a request for `/metrics` has to bring; `None` when anybody who reaches the admin port may ask.
    pub metrics_token: Option<Secret>,
    /// File of the request log, `-` for standard output; `None` without a request log.
    pub request_log: Option<PathBuf>,
    /// How the lines of the request log look.
    pub request_log_format: Format,
    /// When the file of the request log is moved aside.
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

impl ObserveConfig {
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
pub(super) fn read(read: &Reader<'_>) -> Result<ObserveConfig, ConfigError> {
    Ok(ObserveConfig {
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
    let wanted = "give at least 8 letters, digits or signs, without spaces".to_owned();
    Reader::wrong(NAME, ("...".to_owned(), source), wanted)
}

/// How the lines of a log look.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// `name=value`, in quotes where the value needs them.
    Text,
    /// One JSON object.
    Json,
}

/// When a log file is moved aside, and how many such files are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rotation {
    /// Largest length of the file, bytes; `None` when it may grow for ever.
    pub bytes_max: Option<u64>,
    /// Number of older files that are kept: `FILE.1` is the newest.
    pub kept: u32,
}

impl Rotation {
    /// The file grows for ever, unless somebody else moves it aside.
    pub const NEVER: Self = Self { bytes_max: None, kept: 0 };
}
