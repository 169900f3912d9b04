//! The outcome of a step of CI or of a unit of the nightly tier: passed, skipped or failed.
//!
//! Invariant: a skip never counts as a pass, and a skip that `.ci/allowed-skips` does not list
//! counts as a failure.

use std::collections::BTreeSet;

use stria_harness::skip::{self, EXIT_SKIPPED};

const ALLOWED_SKIPS: &str = include_str!("../../../.ci/allowed-skips");

/// The way in which a process with checks has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Every check ran and passed.
    Passed,
    /// Some checks did not run, all of which may be skipped. The others passed.
    Skipped,
    /// A check failed, or one that must run was skipped.
    Failed,
}

impl Outcome {
    /// Classifies a process by its exit status (`None` after a signal) and by its output.
    pub fn of(status: Option<i32>, output: &str) -> Self {
        let skipped: Vec<&str> = output.lines().filter_map(skip::check_in).collect();
        let has_no_failure = status == Some(0) || status == Some(EXIT_SKIPPED.into());
        match skipped.is_empty() {
            true if status == Some(0) => Self::Passed,
            false if has_no_failure && skipped.into_iter().all(is_allowed) => Self::Skipped,
            _ => Self::Failed,
        }
    }

    /// The word for this outcome in reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Passed => "passed",
            Self::Skipped => "skipped",
            Self::Failed => "FAILED",
        }
    }

    /// Reverses [`Outcome::name`].
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::Passed, Self::Skipped, Self::Failed].into_iter().find(|outcome| outcome.name() == name)
    }
}

fn is_allowed(check: &str) -> bool {
    ALLOWED_SKIPS.lines().any(|line| line == check && !line.is_empty() && !line.starts_with('#'))
}

/// Returns an indented line for each check that was skipped according to `output`.
pub fn describe_skips(output: &str) -> String {
    let describe = |line: &str| {
        let remark = if is_allowed(skip::check_in(line)?) { "" } else { " (not in .ci/allowed-skips)" };
        Some(format!("         {line}{remark}\n"))
    };
    output.lines().filter_map(describe).collect::<BTreeSet<_>>().into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const LISTED: &str = "ceph/s3-tests: SKIPPED, no checkout\n";
    const UNLISTED: &str = "devices: SKIPPED, no loop devices\n";

    #[test]
    fn a_listed_skip_is_not_a_pass() {
        assert_eq!(Outcome::of(Some(0), "all is well\n"), Outcome::Passed);
        assert_eq!(Outcome::of(Some(77), LISTED), Outcome::Skipped);
        assert_eq!(Outcome::of(Some(0), LISTED), Outcome::Skipped);
    }

    #[test]
    fn an_unlisted_or_unnamed_skip_fails() {
        assert_eq!(Outcome::of(Some(77), &[LISTED, UNLISTED].concat()), Outcome::Failed);
        assert_eq!(Outcome::of(Some(0), UNLISTED), Outcome::Failed);
        assert_eq!(Outcome::of(Some(77), ""), Outcome::Failed);
        assert_eq!(Outcome::of(Some(77), ": SKIPPED, no name"), Outcome::Failed);
    }

    #[test]
    fn a_listed_skip_hides_no_failure() {
        assert_eq!(Outcome::of(Some(1), LISTED), Outcome::Failed);
        assert_eq!(Outcome::of(None, LISTED), Outcome::Failed);
    }
}
