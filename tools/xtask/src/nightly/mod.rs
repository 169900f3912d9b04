//! `cargo xtask nightly --hours N`: runs the long tests round-robin until the time is up.
//!
//! It tests the last commit, never the working tree, in a separate checkout below the target
//! directory. A run may be stopped at any time. The next one resumes where it was, and repeats the
//! unit of work that was interrupted. Results go to `target/nightly/results/YYYY-MM-DD`.

mod parts;
mod results;

use std::{
    collections::BTreeSet,
    fs,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
    sync::Mutex,
    time::{Duration, Instant},
};

use self::{
    parts::{PARTS, Part, Work},
    results::{Line, ResultsLog, Summary},
};
use crate::{
    copies, mutate_sim,
    outcome::{Outcome, describe_skips},
    packages::Packages,
    run::{Profile, Programs, cargo, command, exit, output, own_program, succeeds, target},
    suites,
};

/// Number of mutants per turn. Each turn first brings the build with all mutants up to date.
const MUTANTS_PER_TURN: usize = 8;
/// How many lines of the output of each unit of work are kept in the results.
const OUTPUT_LINES: usize = 12;

/// Updates the separate checkout to `HEAD` and runs the tests there.
///
/// The tests also stop if this process is killed: a shell reads from a pipe that only this process
/// holds open, and kills its process group when the pipe closes.
pub fn run(arguments: &[String]) -> ExitCode {
    let hours = match arguments {
        [flag, hours] if flag == "--hours" => hours.parse::<f64>().ok().filter(|hours| *hours > 0.0),
        _ => None,
    };
    let Some(hours) = hours else {
        eprintln!("nightly --hours N");
        return ExitCode::from(2);
    };
    let Some(tree) = checkout() else { return ExitCode::FAILURE };
    let date = output(&mut command("date", &["-u", "+%Y-%m-%d"])).unwrap_or_default();
    let results = target().join("nightly/results").join(date.trim());
    let mut shell = Command::new("sh");
    shell.args(["-c", r#"exec 3<&0; (cat <&3; kill -TERM 0) & exec 3<&-; "$@" </dev/null"#, "sh"]);
    shell.arg(cargo(&[]).get_program()).args(["run", "--quiet", "--package", "xtask", "--", "nightly-here"]);
    shell.arg(hours.to_string()).arg(results).current_dir(&tree);
    shell.env("CARGO_TARGET_DIR", target().join("nightly/target")).stdin(Stdio::piped()).process_group(0);
    match shell.spawn() {
        Ok(mut shell) => {
            let held = shell.stdin.take();
            let passed = shell.wait().is_ok_and(stria_harness::skip::inherit);
            drop(held);
            exit(passed)
        }
        Err(error) => {
            eprintln!("cannot start sh: {error}");
            ExitCode::FAILURE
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

/// A unit of work: its name, and a hash of the sources that it tests.
struct Unit {
    name: String,
    key: String,
}

/// The state of a nightly run.
struct Run {
    results_log: Mutex<ResultsLog>,
    commit: String,
    until: Instant,
}

/// Runs the nightly tier in this checkout. The arguments are the number of hours and the folder for
/// the results.
pub fn run_here(arguments: &[String]) -> ExitCode {
    let [hours, results] = arguments else { return ExitCode::from(2) };
    let Ok(hours) = hours.parse::<f64>() else { return ExitCode::from(2) };
    let until = Instant::now() + Duration::from_secs_f64(hours * 3600.0);
    clean_up();
    if !suites::build() || !suites::build_simulator() || Programs::build(Profile::Release).is_none() {
        return ExitCode::FAILURE;
    }
    match run_all(until, results.into()) {
        Ok(passed) => exit(passed),
        Err(message) => {
            eprintln!("nightly: {message}");
            ExitCode::FAILURE
        }
    }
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
fn run_all(until: Instant, results: PathBuf) -> Result<bool, String> {
    let packages = Packages::of_workspace().ok_or("cargo metadata failed")?;
    let commit =
        output(&mut command("git", &["rev-parse", "--short", "HEAD"])).ok_or("git rev-parse failed")?;
    let run =
        Run { results_log: Mutex::new(ResultsLog::open(&results)?), commit: commit.trim().to_owned(), until };
    let all: Vec<(&Part, Vec<Unit>)> = PARTS.iter().map(|part| (part, units(part, &packages))).collect();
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
            run.results_log().write_page(&title(), &summaries)?;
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

fn title() -> String {
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let cpu = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpu.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    format!("Nightly tests: kernel {}, {cores} cores, {}", kernel.trim(), model.map_or("-", |(_, name)| name))
}

/// All units of a part. Their keys are hashes of git's ids of the sources that they test, and so
/// change when the sources do.
fn units(part: &Part, packages: &Packages) -> Vec<Unit> {
    let mut paths = packages.sources(part.packages);
    paths.extend(part.folders.iter().map(|folder| (*folder).to_owned()));
    paths.extend(["Cargo.lock", "Cargo.toml"].map(str::to_owned));
    let mut names = command("git", &["rev-parse"]);
    let sources = output(names.args(paths.iter().map(|path| format!("HEAD:{path}"))))
        .expect("the folders of every part are committed");
    let own = |name: &str| match part.work {
        Work::Alone(_) => String::new(),
        Work::SimMutants => {
            let patches = mutate_sim::patches();
            let patch = patches.iter().find(|patch| copies::name(patch) == name);
            patch.and_then(|patch| fs::read_to_string(patch).ok()).unwrap_or_default()
        }
    };
    (part.units)().into_iter().map(|name| Unit { key: key(&(sources.clone() + &own(&name))), name }).collect()
}

/// FNV-1a, 64 bits: short, and the same with every compiler.
fn key(text: &str) -> String {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    format!("{:016x}", text.bytes().fold(0xcbf2_9ce4_8422_2325, step))
}

impl Run {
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
        let lines: Vec<&str> = printed.lines().filter(|line| !line.is_empty()).collect();
        self.results_log().add(Line {
            part: part.name.to_owned(),
            unit: unit.name.clone(),
            key: unit.key.clone(),
            commit: self.commit.clone(),
            seconds,
            outcome,
            printed: lines[lines.len().saturating_sub(OUTPUT_LINES)..].join("\n"),
        })
    }

    /// Does the next of the units that are left. Returns their names and outcomes.
    fn turn<'a>(&self, part: &Part, left: &[&'a Unit]) -> Result<Vec<(&'a String, Outcome)>, String> {
        let Some(first) = left.first().filter(|_| self.has_time(part.seconds)) else { return Ok(Vec::new()) };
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
            Work::Alone(_) => {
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
    let part = PARTS.iter().find(|known| known.name == part);
    exit(part.is_some_and(|part| matches!(part.work, Work::Alone(run) if run(unit))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_part_has_units_and_a_name_of_its_own() {
        let packages = Packages::of_workspace().expect("metadata");
        for part in PARTS {
            assert!(!(part.units)().is_empty(), "{}", part.name);
            assert!(
                part.folders.iter().all(|folder| crate::run::top().join(folder).exists()),
                "{}",
                part.name
            );
            let unknown = part.packages.iter().find(|name| packages.sources(&[name]).is_empty());
            assert_eq!(unknown, None, "{}: a package that is not there", part.name);
        }
        let names: BTreeSet<&str> = PARTS.iter().map(|part| part.name).collect();
        assert_eq!(names.len(), PARTS.len());
    }

    #[test]
    fn another_source_is_another_key() {
        assert_eq!(key(""), "cbf29ce484222325");
        assert_ne!(key("a"), key("b"));
    }
}
