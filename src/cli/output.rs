//! The result of a command, and how it is printed.

use std::{
    io::Write,
    process::ExitCode,
    time::{Duration, SystemTime},
};

use clap::Args;
use serde::Serialize;
use serde_json::{Value, json};

use crate::table::Table;

/// The result of a command. An error is printed, and makes the exit status 1.
pub type Outcome<T = Report> = Result<T, Box<dyn std::error::Error>>;

/// The exit status of a command that has run to its end, and has found or left a problem.
const EXIT_PROBLEM: u8 = 3;

/// The result of a command as text and as JSON, and its exit status.
pub struct Report {
    text: String,
    json: Option<Value>,
    status: u8,
}

impl Report {
    pub fn new(text: impl Into<String>, json: impl Serialize) -> Self {
        Self { text: text.into(), json: Some(json!(json)), status: 0 }
    }

    /// Returns the report of a command that has printed all its output itself.
    pub fn printed() -> Self {
        Self { text: String::new(), json: None, status: 0 }
    }

    pub fn lines(lines: Vec<String>, json: Value) -> Self {
        Self::new(lines.join("\n"), json)
    }

    pub fn table(table: &Table) -> Self {
        Self::new(table.to_text(), table.to_json())
    }

    pub fn with_status(self, status: u8) -> Self {
        Self { status, ..self }
    }

    /// Makes the exit status 3 if `has_problem`.
    pub fn with_problem(self, has_problem: bool) -> Self {
        if has_problem { self.with_status(EXIT_PROBLEM) } else { self }
    }
}

/// The flag `--json`.
#[derive(Args, Clone, Copy)]
pub struct Format {
    /// Print JSON
    #[arg(long, global = true)]
    pub json: bool,
}

impl Format {
    /// Prints a report, and returns its exit status.
    pub fn print(self, report: Report) -> ExitCode {
        match report.json {
            Some(json) if self.json => show(&format!("{json:#}")),
            _ if report.text.is_empty() => {}
            _ => show(&report.text),
        }
        report.status.into()
    }

    /// Prints text that precedes the report, unless the output is JSON.
    pub fn show_progress(self, text: &str) {
        if !self.json {
            show(text);
        }
    }
}

/// Formats an object key for one line of a terminal.
pub fn print_key(key: &str) -> String {
    key.escape_debug().to_string().replace(r"\'", "'").replace(r#"\""#, "\"")
}

/// Formats seconds since 1970 as in RFC 3339.
pub fn print_time(unix_s: u64) -> String {
    humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + Duration::from_secs(unix_s)).to_string()
}

/// Prints a paragraph. Ignores a closed standard output, as in `stria tools info | head`.
pub fn show(text: &str) {
    let _ = writeln!(std::io::stdout(), "{}", text.trim_end());
}

/// Prints a line to standard error, unless that is closed.
pub fn show_on_stderr(line: std::fmt::Arguments<'_>) {
    let _ = writeln!(std::io::stderr(), "{line}");
}
