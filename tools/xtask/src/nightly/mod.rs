//! `cargo xtask nightly --hours N`: runs the long tests round-robin until the time is up.
//!
//! It tests the last commit, never the working tree, in a separate checkout below the target
//! directory. A run may be stopped at any time. The next one resumes where it was, and repeats the
//! unit of work that was interrupted. Results go to `target/nightly/results/YYYY-MM-DD`.
//!
//! [`release`] runs other parts in the same way, and shares those results.

mod parts;
pub mod release;
mod results;
mod units;

use std::{
    collections::BTreeSet,
    fs::{self, File},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
    sync::{Mutex, OnceLock},
    time::{Duration, Instant},
};

use self::{
    parts::{PARTS, Part, Work},
    results::{Line, ResultsLog, Summary},
    units::{Sources, Unit},
};
use crate::{
    copies, mutate_sim,
    outcome::{Outcome, describe_skips},
    run::{Profile, Programs, cargo, command, exit, output, own_program, succeeds, target},
    suites,
};

/// Number of mutants per turn. Each turn first brings the build with all mutants up to date.
const MUTANTS_PER_TURN: usize = 8;
/// How many lines of the output of each unit of work are kept in the results.
const OUTPUT_LINES: usize = 12;
const HOURS_MAX: f64 = 365.0 * 24.0;

/// Runs the nightly tier on the last commit.
pub fn run(arguments: &[String]) -> ExitCode {
    let hours = match arguments {
        [flag, hours] if flag == "--hours" => parse_hours(hours),
        _ => None,
    };
    let Some(hours) = hours else {
        eprintln!("nightly --hours N");
        return ExitCode::from(2);
    };
    exit(run_in_checkout("nightly-here", hours, &[], &[]))
}

/// Parses a time budget, which may be up to a year.
fn parse_hours(text: &str) -> Option<f64> {
    text.parse().ok().filter(|hours| *hours > 0.0 && *hours <= HOURS_MAX)
}

fn today() -> String {
    output(&mut command("date", &["-u", "+%Y-%m-%d"])).unwrap_or_default().trim().to_owned()
}

fn results_folder() -> PathBuf {
    target().join("nightly/results").join(today())
}

fn head_commit() -> Result<String, String> {
    let commit = output(&mut command("git", &["rev-parse", "--short", "HEAD"]));
    Ok(commit.ok_or("git rev-parse failed")?.trim().to_owned())
}

/// Updates the separate checkout to `HEAD`, and runs `cargo xtask TASK HOURS RESULTS ARGUMENTS`
/// there. Returns whether that had no failure.
///
/// The tests also stop if this process is killed: a shell reads from a pipe that only this process
/// holds open, and kills its process group when the pipe closes.
fn run_in_checkout(task: &str, hours: f64, arguments: &[String], environment: &[(&str, String)]) -> bool {
    let Some(tree) = checkout() else { return false };
    let mut shell = Command::new("sh");
    shell.args(["-c", r#"exec 3<&0; (cat <&3; kill -TERM 0) & exec 3<&-; "$@" </dev/null"#, "sh"]);
    shell.arg(cargo(&[]).get_program()).args(["run", "--quiet", "--package", "xtask", "--", task]);
    shell.arg(hours.to_string()).arg(results_folder()).args(arguments).current_dir(&tree);
    shell.env("CARGO_TARGET_DIR", target().join("nightly/target")).envs(environment.iter().cloned());
    match shell.stdin(Stdio::piped()).process_group(0).spawn() {
        Ok(mut shell) => {
            let held = shell.stdin.take();
            let passed = shell.wait().is_ok_and(stria_harness::skip::inherit);
            drop(held);
            passed
        }
        Err(error) => {
            eprintln!("cannot start sh: {error}");
            false
        }
    }
}

/// Updates the separate checkout to `HEAD` and returns its path.
fn checkout() -> Option<PathBuf> {
    let tree = target().join("nightly/tree");
    let commit = output(&mut command("git", &["rev-parse", "HEAD"]))?;
    if !tree.join(".git").exists() {
        // The clone uses the objects of this repository instead of copying them.
        let mut clone = command("git", &["clone", "--quiet", "--shared", "--no-checkout", "."]);
        succeeds(clone.arg(&tree)).then_some(())?;
    }
    let mut checkout = Command::new("git");
    checkout.args(["checkout", "--quiet", "--force", "--detach", commit.trim()]).current_dir(&tree);
    if output(&mut command("git", &["status", "--porcelain"])).is_some_and(|left| !left.is_empty()) {
        println!("uncommitted changes are not tested");
    }
    succeeds(&mut checkout).then_some(tree)
}

/// The state of a run.
struct Run {
    results_log: Mutex<ResultsLog>,
    /// The folder for the whole output of each unit.
    logs: PathBuf,
    commit: String,
    until: Instant,
    /// Whether the programs have been built, once a unit has needed them.
    is_built: OnceLock<bool>,
    /// The file from [`enter`].
    _lock: File,
}

/// Runs the nightly tier in this checkout. The arguments are the number of hours and the folder for
/// the results.
pub fn run_here(arguments: &[String]) -> ExitCode {
    let [hours, results] = arguments else { return ExitCode::from(2) };
    report(Run::begin(hours, results.as_ref()).and_then(|run| run_all(&run)))
}

fn report(outcome: Result<bool, String>) -> ExitCode {
    exit(outcome.unwrap_or_else(|message| {
        eprintln!("error: {message}");
        false
    }))
}

/// Returns a file on which every run holds a shared lock. Cleans up first unless another run is in
/// progress, whose stores would look like leftovers.
fn enter() -> std::io::Result<File> {
    let file = File::create(target().join("runs.lock"))?;
    if file.try_lock().is_ok() {
        clean_up();
    }
    file.lock_shared().map(|()| file)
}

/// Removes the stores, mounts, loop devices and network namespaces that killed runs have left
/// behind.
fn clean_up() {
    let left = target().join("faults").display().to_string();
    let mounts = fs::read_to_string("/proc/mounts").unwrap_or_default();
    let mounted =
        mounts.lines().filter_map(|line| line.split(' ').nth(1)).filter(|path| path.starts_with(&left));
    mounted.for_each(|path| drop(output(&mut command("umount", &["--lazy", path]))));
    let loops = output(&mut command("losetup", &["--list", "--noheadings", "--output", "NAME,BACK-FILE"]));
    for line in loops.unwrap_or_default().lines() {
        let mut words = line.split_whitespace();
        if let (Some(device), Some(file)) = (words.next(), words.next())
            && file.starts_with(&left)
        {
            output(&mut command("losetup", &["--detach", device]));
        }
    }
    let spaces = output(&mut command("ip", &["netns", "list"])).unwrap_or_default();
    for name in spaces.lines().filter_map(|line| line.split(' ').next()) {
        // The name has the number of the process that made it.
        let process = name.strip_prefix("stria-faults-").and_then(|rest| rest.split('-').next());
        if process.is_some_and(|process| !Path::new("/proc").join(process).exists()) {
            output(&mut command("ip", &["netns", "delete", name]));
        }
    }
    let _ = fs::remove_dir_all(left);
}

/// Gives each part its turn until everything is done or no unit fits the time that is left. Returns
/// whether no unit failed.
fn run_all(run: &Run) -> Result<bool, String> {
    let sources = Sources::of_head()?;
    let all: Vec<(&Part, Vec<Unit>)> = PARTS.iter().map(|part| (part, sources.units(part))).collect();
    let summaries: Vec<Summary<'_>> = all
        .iter()
        .map(|(part, units)| Summary {
            name: part.name,
            units: units.iter().map(|unit| (unit.key.clone(), unit.name.clone())).collect(),
            sums: part.sums,
        })
        .collect();
    // Starting with the part that was interrupted gives all parts a turn even if every run is
    // short.
    let first =
        run.results_log().last_part().and_then(|name| PARTS.iter().position(|part| part.name == name));
    let first = first.map_or(0, |last| last + 1);
    let mut tried = BTreeSet::new();
    let mut passed = true;
    loop {
        let before = tried.len();
        for (part, units) in all.iter().cycle().skip(first).take(all.len()) {
            let left = |unit: &&Unit| {
                !tried.contains(&(part.name, &unit.name))
                    && !run.results_log().has_passed(part.name, &unit.name, &unit.key)
            };
            let left: Vec<&Unit> = units.iter().filter(left).collect();
            for (name, outcome) in run.turn(part, &left)? {
                passed &= outcome != Outcome::Failed;
                tried.insert((part.name, name));
            }
            run.results_log().write_page(&format!("Nightly tests: {}", machine()), &summaries)?;
        }
        if tried.len() == before {
            for (part, units) in &all {
                let has_run = |unit: &Unit| {
                    tried.contains(&(part.name, &unit.name))
                        || run.results_log().has_passed(part.name, &unit.name, &unit.key)
                };
                if !units.iter().any(has_run) {
                    stria_harness::skip::report(part.name, "no time was left; the next run resumes");
                }
            }
            return Ok(passed);
        }
    }
}

fn machine() -> String {
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let cpu = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpu.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    format!("kernel {}, {cores} cores, {}", kernel.trim(), model.map_or("-", |(_, name)| name))
}

/// Returns the lines of a unit's output that its result keeps: the last ones, the skips, and those
/// that the part highlights.
fn excerpt(part: &Part, printed: &str) -> String {
    let lines: Vec<&str> = printed.lines().filter(|line| !line.is_empty()).collect();
    let (earlier, last) = lines.split_at(lines.len().saturating_sub(OUTPUT_LINES));
    let notable = earlier.iter().filter(|line| part.is_notable(line));
    Vec::from_iter(notable.chain(last).copied()).join("\n")
}

impl Run {
    fn begin(hours: &str, results: &Path) -> Result<Self, String> {
        let hours = parse_hours(hours).ok_or("the hours are invalid")?;
        Ok(Self {
            _lock: enter().map_err(|error| format!("cannot lock {}: {error}", target().display()))?,
            results_log: Mutex::new(ResultsLog::open(results)?),
            logs: results.join("logs"),
            commit: head_commit()?,
            until: Instant::now() + Duration::from_secs_f64(hours * 3600.0),
            is_built: OnceLock::new(),
        })
    }

    /// Builds the programs that `part` runs, unless that has been done.
    fn build_for(&self, part: &Part) -> Result<(), String> {
        let build =
            || suites::build() && suites::build_simulator() && Programs::build(Profile::Release).is_some();
        if matches!(part.work, Work::WithoutBuild(_)) || *self.is_built.get_or_init(build) {
            return Ok(());
        }
        Err("the programs do not build".to_owned())
    }

    /// Saves the whole output of a unit, and returns the path of the file.
    fn save_log(&self, part: &Part, unit: &Unit, printed: &str) -> Result<PathBuf, String> {
        let name = format!("{} {} {}", part.name, unit.name, self.commit);
        let path = self.logs.join(name.replace(|letter: char| !letter.is_alphanumeric(), "-") + ".log");
        let written = fs::create_dir_all(&self.logs).and_then(|()| fs::write(&path, printed));
        written.map_err(|error| format!("{}: {error}", path.display())).map(|()| path)
    }

    fn results_log(&self) -> std::sync::MutexGuard<'_, ResultsLog> {
        self.results_log.lock().expect("no thread panics while it holds the lock")
    }

    /// Whether a unit of this length would end in time.
    fn has_time(&self, seconds: u64) -> bool {
        Instant::now() + Duration::from_secs(seconds) <= self.until
    }

    fn note(
        &self,
        part: &Part,
        unit: &Unit,
        begun: Instant,
        outcome: Outcome,
        printed: &str,
    ) -> Result<(), String> {
        let seconds = begun.elapsed().as_secs();
        print!(
            "{seconds:>5} s  {:7}  {}: {}\n{}",
            outcome.name(),
            part.name,
            unit.name,
            describe_skips(printed)
        );
        let log = self.save_log(part, unit, printed)?;
        if outcome == Outcome::Failed {
            println!("         see {}", log.display());
        }
        self.results_log().add(Line {
            part: part.name.to_owned(),
            unit: unit.name.clone(),
            key: unit.key.clone(),
            commit: self.commit.clone(),
            date: today(),
            seconds,
            outcome,
            printed: excerpt(part, printed),
        })
    }

    /// Does the next of the units that are left. Returns their names and outcomes.
    fn turn<'a>(&self, part: &Part, left: &[&'a Unit]) -> Result<Vec<(&'a String, Outcome)>, String> {
        let Some(first) = left.first().filter(|_| self.has_time(part.seconds)) else { return Ok(Vec::new()) };
        self.build_for(part)?;
        let some = &left[..left.len().min(MUTANTS_PER_TURN)];
        let progress = Mutex::new((Instant::now(), Vec::new(), None));
        let record = |name: &str, outcome: Outcome, printed: &str| {
            let mut progress = progress.lock().expect("no thread panics while it holds the lock");
            let Some(unit) = some.iter().find(|unit| unit.name == name) else { return false };
            let noted = self.note(part, unit, progress.0, outcome, printed);
            progress.0 = Instant::now();
            progress.1.push((&unit.name, outcome));
            progress.2 = noted.err();
            progress.2.is_none() && self.has_time(part.seconds)
        };
        match part.work {
            Work::Alone(_) | Work::WithoutBuild(_) => {
                let (outcome, printed) = alone(part, first);
                record(&first.name, outcome, &printed);
            }
            Work::SimMutants => {
                let mut patches = mutate_sim::patches();
                patches.retain(|patch| some.iter().any(|unit| unit.name == copies::name(patch)));
                mutate_sim::test_mutants(&patches, mutate_sim::Check::Seeds, &|verdict| {
                    record(
                        &verdict.name,
                        verdict.caught_at().map_or(Outcome::Failed, |_| Outcome::Passed),
                        verdict.caught_at().unwrap_or("SURVIVED"),
                    )
                });
            }
        }
        let (_, results, fault) = progress.into_inner().expect("no thread panics while it holds the lock");
        match fault {
            Some(message) => Err(message),
            None if results.is_empty() => Err(format!("{}: the mutants do not build", part.name)),
            None => Ok(results),
        }
    }
}

/// Runs a unit as a process of its own, and returns its outcome and what it printed.
fn alone(part: &Part, unit: &Unit) -> (Outcome, String) {
    let mut process = Command::new(own_program());
    process.args(["nightly-unit", part.name, &unit.name]).stdin(Stdio::null());
    match process.output() {
        Ok(output) => {
            let printed = [output.stderr, output.stdout].concat();
            let printed = String::from_utf8_lossy(&printed).into_owned();
            (Outcome::of(output.status.code(), &printed), printed)
        }
        Err(error) => (Outcome::Failed, error.to_string()),
    }
}

/// Runs one unit in this process. The arguments are the names of the part and of the unit.
pub fn run_unit(arguments: &[String]) -> ExitCode {
    let [part, unit] = arguments else { return ExitCode::from(2) };
    let part = release::all_parts().find(|known| known.name == part);
    exit(
        part.is_some_and(|part| matches!(part.work, Work::Alone(run) | Work::WithoutBuild(run) if run(unit))),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::packages::Packages;

    #[test]
    fn every_part_has_units_and_a_name_of_its_own() {
        let packages = Packages::of_workspace().expect("metadata");
        for part in release::all_parts() {
            assert!(!(part.units)().is_empty(), "{}", part.name);
            assert!(
                part.folders
                    .iter()
                    .all(|folder| crate::run::top().join(folder.trim_start_matches('!')).exists()),
                "{}",
                part.name
            );
            let unknown = part.packages.iter().find(|name| packages.sources(&[name]).is_empty());
            assert_eq!(unknown, None, "{}: a package that is not there", part.name);
        }
        let names: BTreeSet<&str> = release::all_parts().map(|part| part.name).collect();
        assert_eq!(names.len(), release::all_parts().count());
    }

    #[test]
    fn a_result_keeps_its_skips_and_highlights() {
        let part = Part { highlights: &["of the lines"], ..parts::SERVER };
        let end = "end\n".repeat(OUTPUT_LINES);
        let printed = format!("noise\nSPDK: SKIPPED, absent\n92% of the lines\n{end}");
        assert_eq!(
            excerpt(&part, &printed),
            format!("SPDK: SKIPPED, absent\n92% of the lines\n{}", end.trim())
        );
    }
}
