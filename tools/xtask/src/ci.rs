//! `cargo xtask ci`: everything that a change must pass. Two steps run at a time, because most of
//! them wait for servers, and a third that only computes uses the idle time. Costly suites run only
//! the cases of one [turn](crate::rotation).
//!
//! A failed step does not stop the steps that do not depend on it. Each step has a budget of CPU
//! seconds, which other load on the machine hardly affects; together the budgets fit 40 minutes on
//! two cores. A step over its budget is marked in the output but does not fail. A step that skips
//! a check fails, unless `.ci/allowed-skips` lists the check.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
    sync::{Condvar, Mutex},
    time::Instant,
};

use crate::{
    check, clients, conformance, docs, faults,
    outcome::{Outcome, describe_skips},
    prerequisites,
    rotation::{self, Turn},
    run::{
        Profile, Programs, cargo, command, exit, has_no_failure, output, own_program, succeeds, target, top,
    },
    s3_tests, simulator,
    suites::{self, Suite, Tests},
    tidy,
};

/// The priority of each step that runs at the same time.
const WORKERS: [Priority; 3] = [Priority::Normal, Priority::Normal, Priority::Idle];
/// Number of lines of a failed step's output that the summary repeats: a CI page shows the end of
/// what was printed.
const TAIL_LINES: usize = 30;
/// The text that begins the last line of a step's log, which has the processor time of all its
/// processes together.
const CPU_LINE: &str = "processor seconds: ";

/// The steps that others refer to.
const BUILD: &str = "build";
const INSTALL: &str = "installation";
const S3_TESTS: &str = "ceph/s3-tests";
const TESTS: &str = "quick tests";
const SIMULATOR_BUILD: &str = "build of the simulator";

/// The steps that take turns, unless they are named on the command line.
const ROTATING: [&str; 4] = ["cluster crashes", "cluster partitions", "disk faults", "overload"];

/// The conformance areas that run on several drives. Most cases of the others only change accounts
/// and buckets, which takes minutes with unoptimized Raft. The nightly tier runs all areas.
const DATA_PATH_AREAS: &str = "checksums,conditionals,copy,delete-many,encryption,list2,lock,multipart,objects,parts,post,ranges,select,versions";

/// The share of the CPU that a step gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Priority {
    Normal,
    /// For steps without timeouts. They do not delay the servers of other steps.
    Idle,
}

struct Step {
    name: &'static str,
    /// The steps that have to end before this one begins. If a build fails, this step fails too.
    after: &'static [&'static str],
    priority: Priority,
    cpu_s_max: u64,
    run: fn() -> bool,
}

const fn step(name: &'static str, cpu_s_max: u64, run: fn() -> bool) -> Step {
    Step { name, after: &[BUILD], priority: Priority::Normal, cpu_s_max, run }
}

const fn computing(name: &'static str, cpu_s_max: u64, run: fn() -> bool) -> Step {
    Step { priority: Priority::Idle, ..step(name, cpu_s_max, run) }
}

const fn simulated(name: &'static str, cpu_s_max: u64, run: fn() -> bool) -> Step {
    Step { after: &[BUILD, SIMULATOR_BUILD], ..computing(name, cpu_s_max, run) }
}

const fn after_install(name: &'static str, cpu_s_max: u64, run: fn() -> bool) -> Step {
    Step { after: &[BUILD, INSTALL], ..step(name, cpu_s_max, run) }
}

const fn first(name: &'static str, cpu_s_max: u64, run: fn() -> bool) -> Step {
    Step { after: &[], ..step(name, cpu_s_max, run) }
}

/// All steps, in the order in which they begin.
const STEPS: &[Step] = &[
    first(BUILD, 1000, suites::build),
    first(INSTALL, 60, install),
    first("format", 10, || succeeds(&mut cargo(&["fmt", "--all", "--check"]))),
    first("tidy", 10, || tidy::run() == ExitCode::SUCCESS),
    // It mostly uses one core, so it must not be left for the end.
    step(SIMULATOR_BUILD, 600, suites::build_simulator),
    // Clippy waits for both builds, because it would hold Cargo's lock at idle priority.
    simulated("clippy", 340, clippy),
    step(TESTS, 600, || quick_tests(|suite| !suite.is_of_tool())),
    step("slow tests", 250, || {
        suites::pass_selected(&suites::built(), &[], &[], |tests| turn().share(tests.slow))
    }),
    step("tests of the tools", 40, || quick_tests(Suite::is_of_tool)),
    after_install("tests with prerequisites", 45, || prerequisites::pass(&suites::built(), &[], &[], turn())),
    step("end-to-end tests of S3, epoll", 20, epoll),
    step("io_uring refused by seccomp", 20, seccomp),
    simulated("simulator, scenarios", 250, || {
        let select = |tests: Tests| [tests.quick, turn().share(tests.slow)].concat();
        suites::pass_selected(&suites::named("scenarios"), &[], &[], select)
    }),
    simulated("model checker", 100, || {
        suites::pass(&suites::named("model"), &[], &[("STRIA_PROTOCOL_STATES", "100000")])
    }),
    simulated("simulator, store and engine", 50, || simulate("store", 2_000) & simulate("engine", 2_000)),
    simulated("simulator, cluster", 50, || simulate("cluster", 300)),
    simulated("simulator, erasure coding", 15, || simulate("erasure", 32)),
    simulated("simulator, packs", 15, || simulate("packs", 16)),
    simulated("simulator, hosts with several drives", 15, || simulate("hosts", 48)),
    simulated("simulator, losses of several drives", 10, || simulate("losses", 60)),
    simulated("simulator, outbox", 10, || simulate("outbox", 32)),
    simulated("simulator, services", 10, || simulate("services", 30)),
    simulated("simulator, snapshots", 15, || simulate("snapshots", 12)),
    computing("simulator, control plane", 30, || {
        let seeds = format!("{:?}", turn().seeds(12));
        succeeds(&mut simulator::start(TESTED, &["--workload", "control", "--seeds", &seeds, "--jobs", "2"]))
    }),
    step("kills", 40, || has_no_failure(&mut faults::start(TESTED, "crash", &["--kills", "20"]))),
    step("cluster crashes", 70, || has_no_failure(&mut faults::start(TESTED, "cluster", &["--kills", "3"]))),
    after_install("cluster partitions", 60, || {
        has_no_failure(&mut faults::start(TESTED, "cluster", &["--cuts", "2"]))
    }),
    simulated("crash states", 50, || {
        let arguments = ["--crash-states", "ci", "--jobs", "2", "--part", &turn().part()];
        succeeds(&mut simulator::start(SIMULATOR, &arguments))
    }),
    simulated("single faults", 10, || simulator::faults_match(SIMULATOR, false)),
    step("conformance", 50, || has_no_failure(&mut conformance::start(TESTED, &[]))),
    step("conformance, several drives", 40, || {
        let areas = turn().share(DATA_PATH_AREAS.split(',')).join(",");
        has_no_failure(&mut conformance::start(TESTED, &["--topology", "drives", "--filter", &areas]))
    }),
    step(S3_TESTS, 0, ceph_suite),
    after_install("disk faults", 60, || has_no_failure(&mut faults::start(TESTED, "fault-disk", &[]))),
    step("scaling", 100, || {
        has_no_failure(&mut faults::start(TESTED, "scaling", &["--quick", "--part", &turn().part()]))
    }),
    step("raw devices", 20, || has_no_failure(&mut faults::start(TESTED, "devices", &[]))),
    step("overload", 60, || has_no_failure(&mut faults::start(TESTED, "overload", &["--quick"]))),
    step("configuration page", 1, config_page),
    Step { after: &[INSTALL], ..computing("book", 10, docs::book) },
    after_install("tutorials", 50, || docs::tutorials(&["--binary".into(), TESTED.path("stria")])),
    after_install("clients", 100, || {
        let run = |more: &str| {
            let all = format!("--quick --binary {} {more}", TESTED.path("stria"));
            clients::run(&words(&all)) == ExitCode::SUCCESS
        };
        turn().share(clients::quick_names().chain(["--tls protection aws-sdk-js"])).into_iter().all(run)
    }),
    after_install("console", 60, || clients::console::run(&["--binary".into(), TESTED.path("stria")])),
];

/// The built programs that the steps run.
const TESTED: Programs = Programs::built(Profile::Dev);
const SIMULATOR: Programs = Programs::built(Profile::Simulator);

/// Returns the turn of the step that this process runs.
fn turn() -> Turn {
    Turn::selected().expect("the parent process has set a valid turn")
}

/// Lints the libraries and programs. Tests and benchmarks would add two thirds to the time, so they
/// are linted only in a run of all turns, and by `cargo xtask check`.
fn clippy() -> bool {
    let targets: &[&str] = if turn() == Turn::ALL { &["--all-targets"] } else { &["--lib", "--bins"] };
    succeeds(&mut check::clippy(targets))
}

fn quick_tests(is_selected: fn(&Suite) -> bool) -> bool {
    let mut suites = suites::built();
    suites.retain(is_selected);
    suites::pass_selected(&suites, &[], &[], |tests| tests.quick)
}

/// Simulates this turn's share of the seeds below `total`.
fn simulate(workload: &str, total: usize) -> bool {
    let seeds = format!("{:?}", turn().seeds(total));
    succeeds(&mut simulator::start(SIMULATOR, &["--workload", workload, "--seeds", &seeds, "--jobs", "2"]))
}

/// Splits a text into the arguments of a command of this tool.
pub fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

/// Installs the programs that other steps need. Debian packages need root.
fn install() -> bool {
    let mut passed = true;
    for (package, program) in [
        ("btrfs-progs", "mkfs.btrfs"),
        ("chromium", "chromium"),
        ("curl", "curl"),
        ("iproute2", "ip"),
        ("jq", "jq"),
        ("mergerfs", "mergerfs"),
        ("nftables", "nft"),
        ("xfsprogs", "mkfs.xfs"),
        ("xz-utils", "xz"),
    ] {
        if clients::programs::debian(package, program).is_err() {
            println!("cannot install {program}\nhint: run `apt-get install {package}` as root");
            passed = false;
        }
    }
    passed &= prerequisites::install_servers();
    passed & (clients::run(&words("--quick --install")) == ExitCode::SUCCESS)
}

/// Runs ceph/s3-tests if the caller provides a checkout. Its time is not part of the budget.
pub fn ceph_suite() -> bool {
    let Ok(checkout) = std::env::var("STRIA_S3_TESTS") else {
        stria_harness::skip::report(S3_TESTS, "STRIA_S3_TESTS names no checkout of the suite");
        return true;
    };
    s3_tests::run(&[checkout, "--binary".to_owned(), TESTED.path("stria")]) == ExitCode::SUCCESS
}

/// Runs the end-to-end tests of the S3 API with epoll. The nightly tier runs the others.
fn epoll() -> bool {
    let select = |tests: Tests| turn().share(tests.all().into_iter().filter(|name| name.starts_with("s3::")));
    suites::pass_selected(&suites::named("e2e"), &[], &[("STRIA_TEST_IO_BACKEND", "epoll")], select)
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
    let printed = output(&mut command(&TESTED.path("stria"), &["tools", "options", "--markdown"]));
    let kept = fs::read_to_string(top().join("docs/reference/configuration.md")).ok();
    let same = printed.is_some() && printed == kept;
    if !same {
        println!(
            "docs/reference/configuration.md differs from the output of `stria tools options --markdown`; regenerate it"
        );
    }
    same
}

/// Whether a step of CI has begun and how it ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Left,
    Running,
    Ended(Outcome),
}

/// Runs all steps, or those whose name contains one of the arguments and the steps that these need.
pub fn run(arguments: &[String]) -> ExitCode {
    let begun = Instant::now();
    let Ok(turn) = Turn::selected().inspect_err(|error| eprintln!("error: {error}")) else {
        return ExitCode::from(2);
    };
    println!("costly suites run the cases of {}={turn}", rotation::VARIABLE);
    let chosen = match chosen(arguments, turn) {
        Ok(chosen) => chosen,
        Err(word) => {
            let names: Vec<&str> = STEPS.iter().map(|step| step.name).collect();
            eprintln!("error: no step matches '{word}'\nhint: the steps are\n  {}", names.join("\n  "));
            return ExitCode::from(2);
        }
    };
    let states = Mutex::new(vec![State::Left; chosen.len()]);
    let changed = Condvar::new();
    std::thread::scope(|scope| {
        for priority in WORKERS {
            let (chosen, states, changed) = (&chosen, &states, &changed);
            scope.spawn(move || work(priority, turn, chosen, states, changed));
        }
    });
    let states = states.into_inner().expect("no step panics");
    let failed: Vec<&Step> = chosen
        .iter()
        .zip(&states)
        .filter(|(_, state)| **state == State::Ended(Outcome::Failed))
        .map(|(step, _)| *step)
        .collect();
    for step in &failed {
        let log = log(step);
        println!("\n== {}, from {}", step.name, log.display());
        let text = fs::read(&log).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        relevant_lines(&text).iter().for_each(|line| println!("{line}"));
        println!("repeat with: {}={turn} cargo xtask ci '{}'", rotation::VARIABLE, step.name);
    }
    let count = |outcome| states.iter().filter(|state| **state == State::Ended(outcome)).count();
    println!(
        "\n{} passed, {} skipped, {} failed in {} s",
        count(Outcome::Passed),
        count(Outcome::Skipped),
        failed.len(),
        begun.elapsed().as_secs()
    );
    exit(failed.is_empty())
}

/// Returns the most useful lines of a failed step's output: those of the first failed test, or else
/// the last ones.
fn relevant_lines(output: &str) -> Vec<&str> {
    let lines: Vec<&str> = output.lines().collect();
    let failures = lines.iter().position(|line| *line == "failures:");
    let first = failures.unwrap_or(lines.len().saturating_sub(TAIL_LINES));
    lines.into_iter().skip(first).take(TAIL_LINES).collect()
}

/// Selects the steps to run. The error is an argument that matches no step.
fn chosen(arguments: &[String], turn: Turn) -> Result<Vec<&'static Step>, &str> {
    let only: Vec<&str> =
        arguments.iter().map(String::as_str).filter(|word| *word != "--after-tests").collect();
    if let Some(unknown) = only.iter().find(|word| !STEPS.iter().any(|step| step.name.contains(**word))) {
        return Err(unknown);
    }
    let have_tests_run = only.len() < arguments.len();
    let is_due =
        |step: &Step| ROTATING.iter().position(|name| *name == step.name).is_none_or(|nth| turn.has(nth));
    let is_named =
        |step: &Step| (only.is_empty() && is_due(step)) || only.iter().any(|word| step.name.contains(word));
    let is_needed =
        |step: &Step| STEPS.iter().any(|other| is_named(other) && other.after.contains(&step.name));
    let steps = STEPS.iter().filter(|step| is_named(step) || is_needed(step));
    Ok(steps.filter(|step| !have_tests_run || step.name != TESTS).collect())
}

/// Returns the outcome of the step `name`, or `None` if it has not ended.
fn outcome_of(name: &str, steps: &[&Step], states: &[State]) -> Option<Outcome> {
    match states[steps.iter().position(|step| step.name == name)?] {
        State::Ended(outcome) => Some(outcome),
        State::Left | State::Running => None,
    }
}

/// The next step with this priority that can begin: `Ok(None)` when none is left, `Err` when those
/// that are left have to wait.
fn next(priority: Priority, steps: &[&Step], states: &[State]) -> Result<Option<usize>, ()> {
    let can_begin = |step: &Step| step.after.iter().all(|name| outcome_of(name, steps, states).is_some());
    let left =
        || (0..steps.len()).filter(|nth| states[*nth] == State::Left && steps[*nth].priority == priority);
    match left().find(|nth| can_begin(steps[*nth])) {
        None if left().next().is_some() => Err(()),
        found => Ok(found),
    }
}

fn work(priority: Priority, turn: Turn, steps: &[&Step], states: &Mutex<Vec<State>>, changed: &Condvar) {
    let lock = || states.lock().expect("no step panics");
    loop {
        let mut states = changed
            .wait_while(lock(), |states| next(priority, steps, states).is_err())
            .expect("no step panics");
        let Ok(Some(nth)) = next(priority, steps, &states) else { return };
        states[nth] = State::Running;
        let step = steps[nth];
        let lacks_build = [BUILD, SIMULATOR_BUILD].iter().any(|build| {
            step.after.contains(build) && outcome_of(build, steps, &states) == Some(Outcome::Failed)
        });
        drop(states);
        let outcome = if lacks_build {
            let _ = fs::write(log(step), "not run, because the build failed\n");
            Outcome::Failed
        } else {
            run_step(step, turn)
        };
        lock()[nth] = State::Ended(outcome);
        changed.notify_all();
    }
}

fn log(step: &Step) -> PathBuf {
    target().join("ci").join(format!("{}.log", step.name.replace(", ", "-").replace([' ', '/'], "-")))
}

/// Runs one step as a process of its own, so that everything it prints is kept, and prints how long
/// it took.
fn run_step(step: &Step, turn: Turn) -> Outcome {
    let (begun, log) = (Instant::now(), log(step));
    let status = run_logged(step, turn, &log);
    let text = fs::read(&log).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let cpu_s: u64 =
        text.lines().rev().find_map(|line| line.strip_prefix(CPU_LINE)?.parse().ok()).unwrap_or_default();
    let over = if cpu_s > step.cpu_s_max { "  MORE THAN ITS LIMIT" } else { "" };
    let (seconds, limit) = (begun.elapsed().as_secs(), step.cpu_s_max);
    let outcome = Outcome::of(status, &text);
    let verdict = outcome.name();
    let skips = describe_skips(&text);
    print!("{seconds:>5} s, processor {cpu_s:>4} of {limit:>4} s  {verdict:7}  {}{over}\n{skips}", step.name);
    outcome
}

/// Returns the exit status of the step's process.
fn run_logged(step: &Step, turn: Turn, log: &Path) -> Option<i32> {
    let kept = fs::create_dir_all(log.parent().expect("a file in a folder")).and_then(|()| File::create(log));
    let Ok(file) = kept else {
        println!("cannot write {}", log.display());
        return None;
    };
    let copy = file.try_clone().ok()?;
    let mut process = Command::new("nice");
    process.args(["-n", if step.priority == Priority::Idle { "19" } else { "0" }]).arg(own_program());
    process.args(["ci-step", step.name]).stdin(Stdio::null()).stdout(file).stderr(copy);
    process.env(rotation::VARIABLE, turn.to_string()).status().ok()?.code()
}

/// Runs the step of this name in this process.
pub fn run_here(arguments: &[String]) -> ExitCode {
    let step = STEPS.iter().find(|step| arguments.first().is_some_and(|name| name == step.name));
    let passed = step.is_some_and(|step| (step.run)());
    println!("{CPU_LINE}{}", cpu_seconds());
    exit(passed)
}

/// Returns the steps that check something by themselves, apart from ceph/s3-tests.
pub fn checks() -> impl Iterator<Item = &'static str> {
    let names = STEPS.iter().map(|step| step.name);
    names.filter(|name| ![BUILD, INSTALL, SIMULATOR_BUILD, S3_TESTS].contains(name))
}

/// Runs one of [`checks`] in this process. Both builds must have been made.
pub fn run_check(name: &str) -> bool {
    let step = STEPS.iter().find(|step| step.name == name);
    step.is_some_and(|step| (!step.after.contains(&INSTALL) || install()) && (step.run)())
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
        let mut states = vec![State::Ended(Outcome::Passed); steps.len()];
        states[at("build")] = State::Running;
        states[at(TESTS)] = State::Left;
        assert_eq!(next(Priority::Normal, &steps, &states), Err(()), "the build runs");
        states[at("build")] = State::Ended(Outcome::Failed);
        assert_eq!(next(Priority::Normal, &steps, &states), Ok(Some(at(TESTS))), "to fail at once");
        states[at(TESTS)] = State::Ended(Outcome::Failed);
        assert_eq!(next(Priority::Normal, &steps, &states), Ok(None));
    }

    #[test]
    fn a_failed_test_is_not_hidden_by_suites_that_ran_after_it() {
        let passed = "test result: ok\n".repeat(2 * TAIL_LINES);
        assert_eq!(relevant_lines(&format!("{passed}failures:\nwhy\n{passed}"))[1], "why");
        assert_eq!(relevant_lines(&format!("{passed}why")).last(), Some(&"why"));
    }

    #[test]
    fn a_rotating_step_runs_in_its_turn_or_when_named() {
        let rotating = |arguments: &str| {
            let steps = chosen(&words(arguments), Turn::parse("2").expect("a turn")).expect("steps");
            Vec::from_iter(steps.iter().map(|step| step.name).filter(|name| ROTATING.contains(name)))
        };
        assert_eq!(rotating(""), ["cluster partitions"]);
        assert_eq!(rotating("overload"), ["overload"]);
    }

    #[test]
    fn a_chosen_step_brings_what_it_needs() {
        let names = |word: &str| {
            chosen(&[word.to_owned()], Turn::ALL)
                .expect("a step")
                .iter()
                .map(|step| step.name)
                .collect::<Vec<_>>()
        };
        assert_eq!(names("console"), [BUILD, INSTALL, "console"]);
        assert_eq!(names("--after-tests").len(), STEPS.len() - 1);
        assert!(chosen(&words("console misspelled"), Turn::ALL).is_err());
    }
}
