//! `cargo xtask ci`: everything that a change must pass. There is one build, and two steps run at a
//! time, because many of them mostly wait.
//!
//! A failed step does not stop the steps that do not depend on it. Each step has a budget of CPU
//! seconds, which other load on the machine hardly affects; together the budgets fit 40 minutes on
//! two cores. A step over its budget is marked in the output but does not fail.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
    sync::{Condvar, Mutex},
    time::Instant,
};

use crate::{
    check, clients, conformance, load, loom, prerequisites,
    run::{OWN_PROGRAM, Profile, Programs, cargo, command, exit, output, succeeds, target, top},
    simulator, suites, tidy,
};

/// Number of steps that run at the same time.
const WORKERS: usize = 2;
/// Number of lines of a failed step's output that the summary repeats: a CI page shows the end of
/// what was printed.
const TAIL_LINES: usize = 30;
/// The text that begins the last line of a step's log, which has the processor time of all its
/// processes together.
const CPU_LINE: &str = "processor seconds: ";

struct Step {
    name: &'static str,
    /// The step that has to pass before this one begins.
    after: Option<&'static str>,
    cpu_s_max: u64,
    run: fn() -> bool,
}

const fn step(name: &'static str, cpu_s_max: u64, run: fn() -> bool) -> Step {
    Step { name, after: Some("build"), cpu_s_max, run }
}

const fn first(name: &'static str, cpu_s_max: u64, run: fn() -> bool) -> Step {
    Step { name, after: None, cpu_s_max, run }
}

/// All steps, in the order in which they begin. Steps that mostly wait stand next to steps that
/// compute.
const STEPS: &[Step] = &[
    first("build", 1650, suites::build),
    first("format", 10, || succeeds(&mut cargo(&["fmt", "--all", "--check"]))),
    first("tidy", 10, || tidy::run() == ExitCode::SUCCESS),
    first("clients, installed", 60, || clients::run(&words("--quick --install")) == ExitCode::SUCCESS),
    step("clippy", 340, || succeeds(&mut check::clippy())),
    step("tests", 850, || suites::pass(&suites::built(), &[], &[])),
    Step { after: Some("clippy"), ..step("documentation", 170, documentation) },
    step("end-to-end tests, epoll", 340, || suites::pass(&end_to_end(), &[], EPOLL)),
    step("tests with prerequisites", 45, || {
        prerequisites::pass(&suites::built(), &[], &[]) & prerequisites::pass(&end_to_end(), &[], EPOLL)
    }),
    step("io_uring refused by seccomp", 20, seccomp),
    step("simulator", 180, || {
        succeeds(&mut simulator::start(TESTED, &["--seeds", "0..2000", "--jobs", "2"]))
    }),
    step("simulator, cluster", 160, || {
        let arguments = ["--workload", "cluster", "--seeds", "0..300", "--jobs", "2"];
        succeeds(&mut simulator::start(TESTED, &arguments))
    }),
    step("simulator, erasure coding", 40, || {
        let arguments = ["--workload", "erasure", "--seeds", "0..32", "--jobs", "2"];
        succeeds(&mut simulator::start(TESTED, &arguments))
    }),
    step("simulator, outbox", 20, || {
        let arguments = ["--workload", "outbox", "--seeds", "0..32", "--jobs", "2"];
        succeeds(&mut simulator::start(TESTED, &arguments))
    }),
    step("kills", 40, || succeeds(&mut load::start(TESTED, "crash", &["--kills", "20"]))),
    step("cluster crashes", 70, || succeeds(&mut load::start(TESTED, "cluster", &["--kills", "3"]))),
    step("cluster partitions", 60, || succeeds(&mut load::start(TESTED, "cluster", &["--cuts", "2"]))),
    step("crash states", 150, || {
        succeeds(&mut simulator::start(TESTED, &["--crash-states", "ci", "--jobs", "2"]))
    }),
    step("single faults", 10, || simulator::faults_match(TESTED, false)),
    step("conformance", 50, || succeeds(&mut conformance::start(TESTED, &[]))),
    step("disk faults", 60, || succeeds(&mut load::start(TESTED, "fault-disk", &[]))),
    step("raw devices", 20, || succeeds(&mut load::start(TESTED, "devices", &[]))),
    step("overload", 60, || succeeds(&mut load::start(TESTED, "overload", &["--quick"]))),
    step("configuration page", 1, config_page),
    step("clients", 160, || {
        let run = |more: &str| {
            let all = format!("--quick --binary {} {more}", TESTED.path("stria"));
            clients::run(&words(&all)) == ExitCode::SUCCESS
        };
        run("") && run("--tls protection aws-sdk-js")
    }),
    step("console", 60, || clients::console::run(&["--binary".into(), TESTED.path("stria")])),
    first("loom models of the cross-core queues", 110, loom::hold),
];

/// The environment that makes the end-to-end tests start their servers with epoll.
const EPOLL: &[(&str, &str)] = &[("STRIA_TEST_IO_BACKEND", "epoll")];

/// The built programs that the steps run.
const TESTED: Programs = Programs::built(Profile::Dev);

/// Splits a text into the arguments of a command of this tool.
pub fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

fn documentation() -> bool {
    let mut doc = cargo(&["doc", "--workspace", "--no-deps", "--quiet"]);
    succeeds(doc.env("RUSTDOCFLAGS", "-D warnings"))
}

/// The end-to-end suite, which reads `STRIA_TEST_IO_BACKEND`.
fn end_to_end() -> Vec<suites::Suite> {
    let mut suites = suites::built();
    suites.retain(|suite| suite.name == "e2e");
    suites
}

/// Checks that the runtime and the server use epoll by themselves where io_uring is refused, as
/// many container run times do.
fn seccomp() -> bool {
    let refused = suites::without_uring();
    let mut suites = suites::built();
    suites.retain(|suite| suite.package == "stria-runtime");
    let passed = suites::pass(&suites, std::slice::from_ref(&refused), &[]);
    let mut server = Command::new(&refused);
    server.arg(TESTED.path("stria"));
    passed && clients::starts_with(server, "I/O epoll")
}

/// Checks that docs/reference/configuration.md is what the server prints about its options.
fn config_page() -> bool {
    let printed = output(&mut command(&TESTED.path("stria"), &["options", "--markdown"]));
    let kept = fs::read_to_string(top().join("docs/reference/configuration.md")).ok();
    let same = printed.is_some() && printed == kept;
    if !same {
        println!(
            "docs/reference/configuration.md differs from the output of `stria options --markdown`; regenerate it"
        );
    }
    same
}

/// Whether a step of CI has begun and how it ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Left,
    Running,
    Passed,
    Failed,
}

/// Runs all steps, or those whose name contains one of `only` and the steps that these need.
pub fn run(only: &[String]) -> ExitCode {
    let begun = Instant::now();
    let chosen = chosen(only);
    let states = Mutex::new(vec![State::Left; chosen.len()]);
    let changed = Condvar::new();
    std::thread::scope(|scope| {
        for _ in 0..WORKERS {
            scope.spawn(|| work(&chosen, &states, &changed));
        }
    });
    let states = states.into_inner().expect("no step panics");
    let failed: Vec<&Step> = chosen
        .iter()
        .zip(&states)
        .filter(|(_, state)| **state != State::Passed)
        .map(|(step, _)| *step)
        .collect();
    for step in &failed {
        let log = log(step);
        println!("\n== {}, from {}", step.name, log.display());
        let text = fs::read(&log).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        relevant_lines(&text).iter().for_each(|line| println!("{line}"));
    }
    println!("\n{:>5} s of at most 2400 on two cores without neighbours", begun.elapsed().as_secs());
    println!("\n{} passed, {} failed", chosen.len() - failed.len(), failed.len());
    exit(failed.is_empty() && !chosen.is_empty())
}

/// Returns the most useful lines of a failed step's output: those of the first failed test, or else
/// the last ones.
fn relevant_lines(output: &str) -> Vec<&str> {
    let lines: Vec<&str> = output.lines().collect();
    let failures = lines.iter().position(|line| *line == "failures:");
    let first = failures.unwrap_or(lines.len().saturating_sub(TAIL_LINES));
    lines.into_iter().skip(first).take(TAIL_LINES).collect()
}

fn chosen(only: &[String]) -> Vec<&'static Step> {
    let is_named = |step: &Step| only.is_empty() || only.iter().any(|word| step.name.contains(word.as_str()));
    let mut names: Vec<&str> = STEPS.iter().filter(|step| is_named(step)).map(|step| step.name).collect();
    // Every step stands after the one it needs, so going backwards finds all that are needed.
    for step in STEPS.iter().rev() {
        if let Some(needed) = step.after.filter(|_| names.contains(&step.name)) {
            names.push(needed);
        }
    }
    STEPS.iter().filter(|step| names.contains(&step.name)).collect()
}

/// The next step that can begin: `Ok(None)` when none is left, `Err` when those that are left have
/// to wait.
fn next(steps: &[&Step], states: &[State]) -> Result<Option<usize>, ()> {
    let needed = |step: &Step| {
        let needed = steps.iter().position(|other| Some(other.name) == step.after);
        needed.map_or(State::Passed, |needed| states[needed])
    };
    let left = || (0..steps.len()).filter(|nth| states[*nth] == State::Left);
    // If the step that another one needs has failed, the other one begins, too, and fails at once.
    match left().find(|nth| matches!(needed(steps[*nth]), State::Passed | State::Failed)) {
        None if left().next().is_some() => Err(()),
        found => Ok(found),
    }
}

fn work(steps: &[&Step], states: &Mutex<Vec<State>>, changed: &Condvar) {
    let lock = || states.lock().expect("no step panics");
    loop {
        let (nth, can_pass) = {
            let mut states = changed.wait_while(lock(), |states| next(steps, states).is_err());
            let states = states.as_mut().expect("no step panics");
            let Ok(Some(nth)) = next(steps, states) else { return };
            states[nth] = State::Running;
            let needed = steps.iter().position(|other| Some(other.name) == steps[nth].after);
            (nth, needed.is_none_or(|needed| states[needed] == State::Passed))
        };
        let passed = if can_pass {
            run_step(steps[nth])
        } else {
            let needed = steps[nth].after.unwrap_or_default();
            println!("   FAILED  {}: needs '{needed}'", steps[nth].name);
            fs::write(log(steps[nth]), format!("not run: '{needed}' failed\n")).is_err()
        };
        lock()[nth] = if passed { State::Passed } else { State::Failed };
        changed.notify_all();
    }
}

fn log(step: &Step) -> PathBuf {
    target().join("ci").join(format!("{}.log", step.name.replace(", ", "-").replace(' ', "-")))
}

/// Runs one step as a process of its own, so that everything it prints is kept, and prints how long
/// it took.
fn run_step(step: &Step) -> bool {
    let (begun, log) = (Instant::now(), log(step));
    let passed = run_logged(step, &log);
    let text = fs::read(&log).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let cpu_s: u64 =
        text.lines().rev().find_map(|line| line.strip_prefix(CPU_LINE)?.parse().ok()).unwrap_or_default();
    let over = if cpu_s > step.cpu_s_max { "  MORE THAN ITS LIMIT" } else { "" };
    let (seconds, limit) = (begun.elapsed().as_secs(), step.cpu_s_max);
    let verdict = if passed { "ok    " } else { "FAILED" };
    println!("{seconds:>5} s, processor {cpu_s:>4} of {limit:>4} s  {verdict}  {}{over}", step.name);
    // A check that this machine cannot run must not look as if it had passed.
    let skipped: BTreeSet<&str> = text.lines().filter(|line| line.contains("SKIPPED")).collect();
    skipped.iter().for_each(|line| println!("         {line}"));
    passed
}

fn run_logged(step: &Step, log: &Path) -> bool {
    let kept = fs::create_dir_all(log.parent().expect("a file in a folder")).and_then(|()| File::create(log));
    let Ok(file) = kept else {
        println!("cannot write {}", log.display());
        return false;
    };
    let Ok(copy) = file.try_clone() else { return false };
    let mut process = Command::new(OWN_PROGRAM);
    process.args(["ci-step", step.name]).stdin(Stdio::null()).stdout(file).stderr(copy);
    succeeds(&mut process)
}

/// Runs the step of this name in this process.
pub fn run_here(arguments: &[String]) -> ExitCode {
    let step = STEPS.iter().find(|step| arguments.first().is_some_and(|name| name == step.name));
    let passed = step.is_some_and(|step| (step.run)());
    println!("{CPU_LINE}{}", cpu_seconds());
    exit(passed)
}

/// Processor time of this process and of those it waited for.
fn cpu_seconds() -> u64 {
    /// Unit of the times in `/proc`, the same on every Linux.
    const TICKS_PER_SECOND: u64 = 100;
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The program's name may have spaces, so fields are counted from the end of the name, after
    // which field 3 comes. The times are fields 14 to 17.
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    fields.skip(11).take(4).filter_map(|ticks| ticks.parse::<u64>().ok()).sum::<u64>() / TICKS_PER_SECOND
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_fit_forty_minutes_of_two_cores() {
        assert!(STEPS.iter().map(|step| step.cpu_s_max).sum::<u64>() <= 2 * 40 * 60);
    }

    #[test]
    fn a_step_begins_when_its_need_has_ended() {
        let steps: Vec<&Step> = STEPS.iter().collect();
        let at = |name: &str| steps.iter().position(|step| step.name == name).expect("a step");
        let mut states = vec![State::Passed; steps.len()];
        states[at("build")] = State::Running;
        states[at("tests")] = State::Left;
        assert_eq!(next(&steps, &states), Err(()), "the build runs");
        states[at("build")] = State::Failed;
        assert_eq!(next(&steps, &states), Ok(Some(at("tests"))), "to fail at once");
        states[at("tests")] = State::Failed;
        assert_eq!(next(&steps, &states), Ok(None));
    }

    #[test]
    fn a_failed_test_is_not_hidden_by_suites_that_ran_after_it() {
        let passed = "test result: ok\n".repeat(2 * TAIL_LINES);
        assert_eq!(relevant_lines(&format!("{passed}failures:\nwhy\n{passed}"))[1], "why");
        assert_eq!(relevant_lines(&format!("{passed}why")).last(), Some(&"why"));
    }

    #[test]
    fn a_chosen_step_brings_what_it_needs() {
        let names = |word: &str| chosen(&[word.to_owned()]).iter().map(|step| step.name).collect::<Vec<_>>();
        assert_eq!(names("documentation"), ["build", "clippy", "documentation"]);
        assert!(chosen(&["nothing of that name".to_owned()]).is_empty());
    }
}
