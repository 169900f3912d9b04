//! The state of the checks of a release, as a list for the terminal and as a table for the record.

use std::{collections::BTreeSet, fmt::Write as _};

use crate::{
    nightly::{
        MUTANTS_PER_TURN, machine,
        parts::{Part, Work},
        results::{Line, ResultsLog},
        units::Unit,
    },
    outcome::Outcome,
};

/// The lines between which a page has the record.
const BEGIN: &str = "<!-- `cargo xtask release` -->\n";
const END: &str = "<!-- end -->\n";

/// The state of a unit on the current sources.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum UnitState {
    Ended(Outcome),
    /// All its results are for other sources.
    Stale,
    NotRun,
}

const STATES: [(UnitState, &str); 5] = [
    (UnitState::Ended(Outcome::Passed), "passed"),
    (UnitState::Ended(Outcome::Failed), "FAILED"),
    (UnitState::Ended(Outcome::Skipped), "skipped"),
    (UnitState::Stale, "stale"),
    (UnitState::NotRun, "not run"),
];

struct UnitResult<'r> {
    state: UnitState,
    /// The last result for the current sources, or else for any.
    line: Option<&'r Line>,
    /// The failures on the current sources.
    failures: Vec<&'r Line>,
}

/// A check with the results of its units.
pub struct Check<'r> {
    pub part: &'r Part,
    units: Vec<UnitResult<'r>>,
}

impl<'r> Check<'r> {
    pub fn new(part: &'r Part, units: &[Unit], results: &'r ResultsLog) -> Self {
        let result = |unit: &Unit| {
            let all = results.results_of(part.name, &unit.name);
            let current = Vec::from_iter(all.iter().copied().filter(|line| line.key == unit.key));
            let state = match current.last() {
                Some(line) => UnitState::Ended(line.outcome),
                None if all.is_empty() => UnitState::NotRun,
                None => UnitState::Stale,
            };
            let failures = current.iter().copied().filter(|line| line.outcome == Outcome::Failed).collect();
            UnitResult { state, line: current.last().or(all.last()).copied(), failures }
        };
        Self { part, units: units.iter().map(result).collect() }
    }

    fn count(&self, state: UnitState) -> usize {
        self.units.iter().filter(|unit| unit.state == state).count()
    }

    pub fn has_passed(&self) -> bool {
        self.count(UnitState::Ended(Outcome::Passed)) == self.units.len()
    }

    pub fn has_failed(&self) -> bool {
        self.count(UnitState::Ended(Outcome::Failed)) > 0
    }

    /// Estimates the time of the units that have yet to run, from their last pass if they have one.
    fn seconds_left(&self) -> u64 {
        let per_turn = if matches!(self.part.work, Work::SimMutants) { MUTANTS_PER_TURN as u64 } else { 1 };
        let estimate = |unit: &UnitResult<'_>| match (unit.state, unit.line) {
            (UnitState::Ended(Outcome::Passed | Outcome::Skipped), _) => 0,
            (_, Some(line)) if line.outcome == Outcome::Passed => line.seconds,
            _ => self.part.seconds / per_turn,
        };
        self.units.iter().map(estimate).sum()
    }

    /// Returns a text such as `passed`, or `3 passed, 1 stale`.
    fn result(&self) -> String {
        let describe = |(state, name): (UnitState, &str)| match self.count(state) {
            0 => None,
            _ if self.units.len() == 1 => Some(name.to_owned()),
            count => Some(format!("{count} {name}")),
        };
        Vec::from_iter(STATES.into_iter().filter_map(describe)).join(", ")
    }

    /// Returns the failures, the reasons of skips, and the highlights of the current results.
    fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        for unit in &self.units {
            let (UnitState::Ended(outcome), Some(line)) = (unit.state, unit.line) else { continue };
            let name = if self.units.len() > 1 { format!("`{}`", line.unit) } else { "It".to_owned() };
            if outcome == Outcome::Failed {
                notes.push(format!("{name} failed"));
            } else if !unit.failures.is_empty() {
                notes.push(format!("{name} needed {} attempts", unit.failures.len() + 1));
            }
            for notable in line.printed.lines().filter(|line| self.part.is_notable(line)) {
                let note = Vec::from_iter(notable.split_whitespace()).join(" ").replace('|', "\\|");
                if !notes.contains(&note) {
                    notes.push(note);
                }
            }
        }
        notes
    }

    /// Returns the results from which another checkout can derive the same row, as JSON lines.
    pub fn results(&self) -> String {
        let mut text = String::new();
        for unit in &self.units {
            let last = unit.line.filter(|_| unit.state != UnitState::Ended(Outcome::Failed));
            for line in unit.failures.iter().copied().chain(last) {
                let notable = Vec::from_iter(line.printed.lines().filter(|it| self.part.is_notable(it)));
                let _ = writeln!(text, "{}", Line { printed: notable.join("\n"), ..line.clone() }.print());
            }
        }
        text
    }

    fn row(&self) -> String {
        let distinct = |field: fn(&Line) -> &str| {
            let values = BTreeSet::from_iter(self.units.iter().filter_map(|unit| unit.line).map(field));
            Vec::from_iter(values).join(", ")
        };
        let commits = distinct(|line| &line.commit);
        let dates = distinct(|line| &line.date);
        format!(
            "| {} | {} | {commits} | {dates} | {} |\n",
            self.part.name,
            self.result(),
            self.notes().join(". ")
        )
    }
}

/// Returns a line for each check with its result and the time that it still needs, and their sum.
pub fn list(checks: &[&Check<'_>]) -> String {
    let mut text = format!("{:>8}  {:<28}  check\n", "to run", "result");
    for check in checks {
        let _ = writeln!(
            text,
            "{:>4} min  {:<28}  {}",
            check.seconds_left().div_ceil(60),
            check.result(),
            check.part.name
        );
    }
    let seconds: u64 = checks.iter().map(|check| check.seconds_left()).sum();
    text + &format!("about {:.1} hours remain, without the builds\n", seconds as f64 / 3600.0)
}

/// Returns `page` with a new record. `commit` names the current sources.
pub fn update(page: &str, commit: &str, checks: &[Check<'_>]) -> Result<String, String> {
    let around = page.split_once(BEGIN).and_then(|(before, rest)| Some((before, rest.split_once(END)?.1)));
    let (before, after) =
        around.ok_or(format!("the page lacks the lines {} and {}", BEGIN.trim(), END.trim()))?;
    let passed = checks.iter().filter(|check| check.has_passed()).count();
    let rows = String::from_iter(checks.iter().map(Check::row));
    Ok(format!(
        "{before}{BEGIN}**{passed} of {} checks have passed on the sources of {commit}.** The record was written on this \
         machine: {}.\n\n| Check | Result | Commit | Date | Notes |\n|---|---|---|---|---|\n{rows}{END}{after}",
        checks.len(),
        machine()
    ))
}

#[cfg(test)]
mod tests {
    use stria_harness::Scratch;

    use super::*;
    use crate::nightly::parts::SERVER;

    const PART: Part =
        Part { name: "drill", seconds: 600, work: Work::Alone(|_| true), highlights: &["lost"], ..SERVER };

    #[test]
    fn only_a_pass_on_the_current_sources_counts() {
        let folder = Scratch::new().expect("a folder");
        let mut results = ResultsLog::open(&folder.path().join("day")).expect("a folder");
        for (unit, key, outcome, printed) in [
            ("repeated", "new", Outcome::Failed, ""),
            ("repeated", "new", Outcome::Passed, "noise\nlost    0"),
            ("stale", "old", Outcome::Passed, "lost    1"),
            ("broken", "old", Outcome::Passed, ""),
            ("broken", "new", Outcome::Failed, ""),
            ("skipped", "new", Outcome::Skipped, "SPDK: SKIPPED, absent"),
        ] {
            let line = Line {
                part: PART.name.to_owned(),
                unit: unit.to_owned(),
                key: key.to_owned(),
                commit: format!("{key}-commit"),
                date: "2027-01-05".to_owned(),
                seconds: 7,
                outcome,
                printed: printed.to_owned(),
            };
            results.add(line).expect("written");
        }
        let units = |names: &[&str]| {
            Vec::from_iter(names.iter().map(|name| Unit { name: (*name).to_owned(), key: "new".to_owned() }))
        };
        let check = |names: &[&str]| Check::new(&PART, &units(names), &results);
        let names = ["repeated", "stale", "broken", "skipped", "missing"];
        assert_eq!(names.map(|name| check(&[name]).has_passed()), [true, false, false, false, false]);
        assert_eq!(names.map(|name| check(&[name]).has_failed()), [false, false, true, false, false]);
        assert_eq!(check(&names).seconds_left(), 7 + 600 + 600);
        assert_eq!(
            check(&names).row(),
            "| drill | 1 passed, 1 FAILED, 1 skipped, 1 stale, 1 not run | new-commit, old-commit | 2027-01-05 | \
             `repeated` needed 2 attempts. lost 0. `broken` failed. SPDK: SKIPPED, absent |\n"
        );

        let (row, recorded) = (check(&names).row(), check(&names).results());
        let other_folder = Scratch::new().expect("a folder");
        let mut other = ResultsLog::open(&other_folder.path().join("day")).expect("a folder");
        for log in [&mut other, &mut results] {
            log.prepend(&recorded);
            assert_eq!(Check::new(&PART, &units(&names), log).row(), row);
        }
    }

    #[test]
    fn the_record_replaces_only_its_part_of_the_page() {
        let page = update(&format!("before\n{BEGIN}former table\n{END}after\n"), "abc", &[]).expect("a page");
        assert!(
            page.starts_with(&format!("before\n{BEGIN}**0 of 0")) && page.ends_with(&format!("{END}after\n"))
        );
        assert!(!page.contains("former table"));
        assert!(update("no markers", "abc", &[]).is_err());
    }
}
