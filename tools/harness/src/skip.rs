//! The third outcome of a check: it was skipped, because the machine lacks a prerequisite.
//!
//! A program that skips a check prints a line for it, and exits with [`EXIT_SKIPPED`] unless
//! another check has failed. Exit status 0 therefore means that every check ran and passed.

use std::{
    fmt::Display,
    process::{ExitCode, ExitStatus},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

/// The exit status of a program that skipped a check and had no failure, as in Automake.
pub const EXIT_SKIPPED: u8 = 77;
/// The text between the name of a skipped check and the reason.
const MARKER: &str = ": SKIPPED, ";

static HAS_SKIPPED: AtomicBool = AtomicBool::new(false);

/// Reports that `check` did not run. `.ci/allowed-skips` refers to checks by this name.
pub fn report(check: &str, reason: impl Display) {
    HAS_SKIPPED.store(true, Relaxed);
    println!("{check}{MARKER}{reason}");
}

/// Returns the name of the check if [`report`] printed this line.
#[must_use]
pub fn check_in(line: &str) -> Option<&str> {
    line.split_once(MARKER).map(|(check, _)| check.trim())
}

/// Whether a child process had no failure. If it skipped a check, then so has this process.
#[must_use]
pub fn inherit(status: ExitStatus) -> bool {
    let has_skipped = status.code() == Some(EXIT_SKIPPED.into());
    HAS_SKIPPED.fetch_or(has_skipped, Relaxed);
    has_skipped || status.success()
}

/// Returns the exit status of this process, which would be `code` if it had skipped nothing.
pub fn exit_code(code: ExitCode) -> ExitCode {
    if code == ExitCode::SUCCESS && HAS_SKIPPED.load(Relaxed) { EXIT_SKIPPED.into() } else { code }
}
