//! Compares the outcomes of ceph/s3-tests with the expected ones, and counts them.

use std::{collections::BTreeMap, fmt};

/// The kinds of reason, which the head of `expected.txt` explains.
const CATEGORIES: [&str; 5] = ["aws", "ceph", "suite", "missing", "undecided"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Passed,
    Failed,
    Skipped,
}

impl Outcome {
    const fn noun(self) -> &'static str {
        match self {
            Self::Passed => "pass",
            Self::Failed => "failure",
            Self::Skipped => "skip",
        }
    }
}

/// The result of one test.
pub struct TestResult {
    /// The test's file and name, as `FILE::NAME`.
    pub test: String,
    outcome: Outcome,
    /// The first line of the reason for a failure or skip.
    message: String,
    /// Whether the test belongs to the core selection.
    pub is_core: bool,
    /// Whether the test races against a timer of the server.
    is_timed: bool,
}

impl TestResult {
    /// Parses a line that `stria_gate.py` has written.
    pub fn parse(line: &str) -> Result<Self, String> {
        let malformed = || format!("malformed test result: {line}");
        let json: serde_json::Value = serde_json::from_str(line).map_err(|_| malformed())?;
        let text = |name: &str| json[name].as_str().ok_or_else(malformed);
        Ok(Self {
            test: text("test")?.to_owned(),
            outcome: match text("outcome")? {
                "passed" => Outcome::Passed,
                "failed" => Outcome::Failed,
                "skipped" => Outcome::Skipped,
                _ => return Err(malformed()),
            },
            message: text("message")?.lines().next().unwrap_or_default().to_owned(),
            is_timed: json["timed"] == true,
            is_core: json["core"].as_bool().ok_or_else(malformed)?,
        })
    }
}

/// The tests that are expected to fail or skip. All others must pass.
pub struct Expectations(BTreeMap<String, Outcome>);

impl Expectations {
    /// Parses `expected.txt`. Every test must be listed once, below a category and a reason.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut tests = BTreeMap::new();
        let mut group = None;
        for (line, number) in text.lines().zip(1..).filter(|(line, _)| !line.starts_with('#')) {
            let wrong = |problem: &str| format!("expected.txt:{number}: {problem}");
            if line.is_empty() {
                group = None;
            } else if line.starts_with(' ') {
                let outcome = group.ok_or_else(|| wrong("the test has no reason"))?;
                if tests.insert(line.trim().to_owned(), outcome).is_some() {
                    return Err(wrong("the test is listed twice"));
                }
            } else if group.is_none() {
                group = Some(heading(line).ok_or_else(|| wrong("expected `fail|skip CATEGORY: REASON`"))?);
            }
        }
        Ok(Self(tests))
    }

    /// Whether a result is an unexpected failure that the load of other tests can explain.
    pub fn allows_retry(&self, result: &TestResult) -> bool {
        result.is_timed && result.outcome == Outcome::Failed && !self.0.contains_key(&result.test)
    }

    /// Describes each result that differs from its expectation.
    pub fn mismatches(&self, results: &[TestResult]) -> Vec<String> {
        let mut found = Vec::new();
        for TestResult { test, outcome, message, .. } in results {
            if outcome != self.0.get(test).unwrap_or(&Outcome::Passed) {
                let detail =
                    if *outcome == Outcome::Passed { "remove it from expected.txt" } else { message };
                found.push(format!("unexpected {} of {test}: {detail}", outcome.noun()));
            }
        }
        found
    }

    /// Describes each listed test that is not among the results of a complete run.
    pub fn stale_entries(&self, results: &[TestResult]) -> Vec<String> {
        let stale = self.0.keys().filter(|test| results.iter().all(|result| result.test != **test));
        stale.map(|test| format!("expected.txt lists {test}, which did not run")).collect()
    }
}

/// Returns the outcome that a group's first line announces, if the line is well-formed.
fn heading(line: &str) -> Option<Outcome> {
    let (verb, rest) = line.split_once(' ')?;
    let (category, reason) = rest.split_once(':')?;
    let outcome = match verb {
        "fail" => Outcome::Failed,
        "skip" => Outcome::Skipped,
        _ => return None,
    };
    (CATEGORIES.contains(&category) && !reason.trim().is_empty()).then_some(outcome)
}

/// The counts of a selection of tests. Skipped tests are part of the total.
#[derive(Clone, Copy, Default)]
pub struct OutcomeCounts {
    passed: u32,
    skipped: u32,
    total: u32,
}

impl OutcomeCounts {
    /// Counts results.
    pub fn of<'a>(results: impl Iterator<Item = &'a TestResult>) -> Self {
        let mut counts = Self::default();
        for result in results {
            counts.passed += u32::from(result.outcome == Outcome::Passed);
            counts.skipped += u32::from(result.outcome == Outcome::Skipped);
            counts.total += 1;
        }
        counts
    }

    /// Returns "PASSED of TOTAL".
    pub fn ratio(self) -> String {
        format!("{} of {}", self.passed, self.total)
    }

    /// Whether a page states the ratio, ignoring line breaks, markup and thousands separators.
    pub fn are_published_in(self, page: &str) -> bool {
        let page = page.replace(',', "");
        let words: Vec<&str> =
            page.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty()).collect();
        words.windows(3).any(|words| words.join(" ") == self.ratio())
    }
}

impl fmt::Display for OutcomeCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let percent = 100.0 * f64::from(self.passed) / f64::from(self.total.max(1));
        let failed = self.total - self.passed - self.skipped;
        write!(f, "{} passed ({percent:.1} %), {failed} failed, {} skipped", self.ratio(), self.skipped)
    }
}
