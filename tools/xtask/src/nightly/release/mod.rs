//! `cargo xtask release`: runs all checks of a release, and writes their record.
//!
//! The checks are the parts of the nightly tier, with only their first seeds, and some parts of
//! their own. They run in the nightly tier's checkout and add to its results, so a run resumes, and
//! a result stays valid until its sources change.
//!
//! Invariant: the command exits with 0 only if every unit of every check has passed on the sources
//! of the last commit, and the working tree differs from those only in the record.

mod checks;
mod record;

use std::{fs, path::Path, process::ExitCode};

use stria_harness::skip;

use self::record::Check;
use super::{
    HOURS_MAX, Run, head_commit, parse_hours,
    parts::{PARTS, Part},
    report,
    results::ResultsLog,
    results_folder, run_in_checkout,
    units::{Sources, Unit},
};
use crate::{
    outcome::Outcome,
    rotation,
    run::{command, output, top},
};

const USAGE: &str = "usage: cargo xtask release [--list | --record] [--hours N] [--except NAME]... [NAME...]";
/// The page with the record.
const PAGE: &str = "docs/internals/releases.md";
/// The results behind the record, from which a run on another machine continues.
const RESULTS: &str = "docs/internals/release-checks.jsonl";
const S3_TESTS_VARIABLE: &str = "STRIA_S3_TESTS";

/// Returns all checks in the order in which they run, which begins with those that fail soonest.
pub(super) fn all_parts() -> impl Iterator<Item = &'static Part> {
    checks::FIRST.iter().chain(PARTS).chain(checks::LAST)
}

#[derive(Debug, Default, PartialEq)]
struct Options {
    only_lists: bool,
    only_records: bool,
    hours: Option<f64>,
    /// A check is selected if its name contains one of these. Without any, all are selected.
    names: Vec<String>,
    exceptions: Vec<String>,
}

impl Options {
    fn parse(arguments: &[String]) -> Result<Self, String> {
        let mut options = Self::default();
        let mut words = arguments.iter();
        while let Some(word) = words.next() {
            match word.as_str() {
                "--list" => options.only_lists = true,
                "--record" => options.only_records = true,
                "--hours" => options.hours = Some(words.next().and_then(|it| parse_hours(it)).ok_or(USAGE)?),
                "--except" => options.exceptions.push(words.next().ok_or(USAGE)?.clone()),
                _ if word.starts_with('-') => return Err(USAGE.to_owned()),
                _ => options.names.push(word.clone()),
            }
        }
        let mut named = options.names.iter().chain(&options.exceptions);
        if let Some(name) = named.find(|name| !all_parts().any(|part| part.name.contains(*name))) {
            return Err(format!("no check matches '{name}'\nhint: `cargo xtask release --list` names them"));
        }
        let has_unused_option =
            (options.only_lists && options.hours.is_some()) || (options.only_records && arguments.len() > 1);
        if has_unused_option { Err(USAGE.to_owned()) } else { Ok(options) }
    }

    fn selects(&self, part: &Part) -> bool {
        let matches = |names: &[String]| names.iter().any(|name| part.name.contains(name));
        (self.names.is_empty() || matches(&self.names)) && !matches(&self.exceptions)
    }
}

/// Returns the units of a check. Of those that differ only in their seeds, it has the first.
fn units(sources: &Sources, part: &Part) -> Vec<Unit> {
    let mut units = sources.units(part);
    let is_seeds = |unit: &Unit| unit.name.split("..").all(|number| number.parse::<u64>().is_ok());
    if units.iter().all(is_seeds) {
        units.truncate(1);
    }
    units
}

/// Runs the selected checks on the last commit, and reports on all.
pub fn run(arguments: &[String]) -> ExitCode {
    let Ok(options) = Options::parse(arguments).inspect_err(|error| eprintln!("error: {error}")) else {
        return ExitCode::from(2);
    };
    let mut has_run = true;
    if !options.only_lists && !options.only_records {
        let mut environment = vec![(rotation::VARIABLE, rotation::Turn::ALL.to_string())];
        // The checks have another working directory.
        let suite = std::env::var_os(S3_TESTS_VARIABLE).and_then(|path| std::path::absolute(path).ok());
        environment.extend(suite.map(|path| (S3_TESTS_VARIABLE, path.display().to_string())));
        has_run =
            run_in_checkout("release-here", options.hours.unwrap_or(HOURS_MAX), arguments, &environment);
    }
    report(conclude(&options).map(|has_no_failure| has_no_failure && has_run))
}

fn recorded_results() -> Result<String, String> {
    fs::read_to_string(top().join(RESULTS)).map_err(|error| format!("{RESULTS}: {error}"))
}

/// Prints the state of the selected checks, and writes the record of all. Returns whether none has
/// failed, and reports a skip unless all have passed.
fn conclude(options: &Options) -> Result<bool, String> {
    let (sources, mut results) = (Sources::of_head()?, ResultsLog::open(&results_folder())?);
    results.prepend(&recorded_results()?);
    let all = Vec::from_iter(all_parts().map(|part| (part, units(&sources, part))));
    for (part, units) in &all {
        sources.update_keys(part, units, &mut results);
    }
    let checks = Vec::from_iter(all.iter().map(|(part, units)| Check::new(part, units, &results)));
    print!("{}", record::list(&Vec::from_iter(checks.iter().filter(|check| options.selects(check.part)))));
    if !options.only_lists {
        let path = top().join(PAGE);
        let fault = |error: std::io::Error| format!("{}: {error}", path.display());
        let page = record::update(&fs::read_to_string(&path).map_err(fault)?, &head_commit()?, &checks)?;
        fs::write(&path, page).map_err(fault)?;
        fs::write(top().join(RESULTS), String::from_iter(checks.iter().map(Check::results)))
            .map_err(|error| format!("{RESULTS}: {error}"))?;
        println!("the record is in {PAGE}; commit it with {RESULTS}");
    }
    let open = checks.iter().filter(|check| !check.has_passed()).count();
    if open > 0 {
        skip::report(
            "release",
            format!("{open} of {} checks have not passed on these sources", checks.len()),
        );
    }
    let record = [PAGE, RESULTS].map(|path| format!(":!{path}"));
    let changes = output(command("git", &["status", "--porcelain", "--", "."]).args(record));
    if !changes.ok_or("git status failed")?.is_empty() {
        skip::report("uncommitted changes", "only the last commit is tested");
    }
    Ok(!checks.iter().any(Check::has_failed))
}

/// Runs the checks in this checkout. The number of hours and the folder for the results precede the
/// arguments of [`run`].
pub fn run_here(arguments: &[String]) -> ExitCode {
    let [hours, results, arguments @ ..] = arguments else { return ExitCode::from(2) };
    report(
        Options::parse(arguments)
            .and_then(|options| run_checks(&Run::begin(hours, Path::new(results))?, &options)),
    )
}

/// Runs one check after the other. Returns whether no unit failed.
fn run_checks(run: &Run, options: &Options) -> Result<bool, String> {
    let sources = Sources::of_head()?;
    run.results_log().prepend(&recorded_results()?);
    let mut passed = true;
    for part in all_parts().filter(|part| options.selects(part)) {
        let units = units(&sources, part);
        sources.update_keys(part, &units, &mut run.results_log());
        let is_due = |unit: &&Unit| {
            let results = run.results_log();
            let last =
                results.results_of(part.name, &unit.name).into_iter().rfind(|line| line.key == unit.key);
            match last.map(|line| line.outcome) {
                Some(Outcome::Passed) => false,
                // Unless the machine has changed, it would only be skipped again.
                Some(Outcome::Skipped) => !options.names.is_empty(),
                Some(Outcome::Failed) | None => true,
            }
        };
        let mut left: Vec<&Unit> = units.iter().filter(is_due).collect();
        while !left.is_empty() {
            let ended = run.turn(part, &left)?;
            if ended.is_empty() {
                println!("{:18}{}: no time is left for {} units", "", part.name, left.len());
                break;
            }
            passed &= ended.iter().all(|(_, outcome)| *outcome != Outcome::Failed);
            left.retain(|unit| ended.iter().all(|(name, _)| **name != unit.name));
        }
    }
    Ok(passed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ci::words;

    #[test]
    fn only_batches_of_seeds_are_cut_to_the_first() {
        let sources = Sources::of_head().expect("a checkout");
        let count =
            |name: &str| units(&sources, all_parts().find(|part| part.name == name).expect("a part")).len();
        assert_eq!(
            ["simulator, store", "kills", "growth of costs", "the restore drill"].map(count),
            [1, 1, 4, 3]
        );
    }

    #[test]
    fn a_result_with_another_key_is_valid_only_if_its_commit_has_the_same_sources() {
        let sources = Sources::of_head().expect("a checkout");
        let part = all_parts().find(|part| part.name == "growth of costs").expect("a part");
        let units = units(&sources, part);
        let folder = std::env::temp_dir().join(format!("stria-keys-{}", std::process::id()));
        let mut results = ResultsLog::open(&folder.join("results")).expect("a folder");
        fs::remove_dir_all(&folder).expect("ours");
        // A shallow clone has no second commit, so a folder of this one stands for other sources.
        for (commit, is_valid) in [("HEAD", true), ("HEAD:docs", false), ("unknown", false)] {
            let line = serde_json::json!({"part": part.name, "unit": commit, "key": "old", "commit": commit,
                "seconds": 1, "outcome": "passed", "output": ""});
            results.prepend(&line.to_string());
            sources.update_keys(part, &units, &mut results);
            assert_eq!(results.has_passed(part.name, commit, &units[0].key), is_valid, "{commit}");
        }
    }

    #[test]
    fn names_select_checks_and_unknown_ones_are_refused() {
        let options = Options::parse(&words("soak --except short")).expect("valid");
        let selected = all_parts().filter(|part| options.selects(part)).map(|part| part.name);
        assert_eq!(Vec::from_iter(selected), ["soak test, two hours"]);
        for invalid in ["misspelled", "--except misspelled", "--hours 0", "--list --hours 1", "--record soak"]
        {
            assert!(Options::parse(&words(invalid)).is_err(), "{invalid}");
        }
    }
}
