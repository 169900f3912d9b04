//! `cargo xtask mutate-sim [--crash-states | --faults] [NAME]`: enables known bugs one at a time,
//! and requires the simulator to catch each one.
//!
//! A mutant is a patch in tools/mutants/sim. It can be caught by a seed, a scenario test, the model
//! checker, the enumeration of crash states or the table of single faults. `caught.txt` records
//! what caught it last, which is tried first; `--note` updates that file. All patches are
//! [merged](crate::mutant_schemata) into one copy of the checkout, which is built once.

use std::{
    collections::BTreeMap,
    fs, io,
    ops::Range,
    path::PathBuf,
    process::{Command, ExitCode},
};

use crate::{
    copies, mutant_schemata,
    run::{cargo, exit, succeeds, target, top},
};

/// Number of seeds within which the simulator must catch a mutant.
const SEEDS_MAX: u32 = 600;
/// Number of seeds of a workload of several nodes that run before its scenarios.
const SEEDS_FIRST: u32 = 30;
/// Number of seeds that run at the same time.
const JOBS: &str = "2";
/// The name of the copy, and of its target directory.
const FOLDER: &str = "mutants";
const UNMUTATED: Mutant = Mutant("");

/// The outcome for one mutant.
pub struct Verdict {
    /// The name of the bug's patch.
    pub name: String,
    caught: Option<Caught>,
}

impl Verdict {
    /// Where the bug was caught; `None` if it was not.
    pub fn caught_at(&self) -> Option<&str> {
        self.caught.as_ref().map(|caught| caught.at.as_str())
    }
}

/// The first failure that a mutant caused.
struct Caught {
    /// Workload and seed, or the sequence of operations.
    at: String,
    /// How many seeds passed before; `None` when the bug was not caught by a seed.
    seeds: Option<u64>,
    seen: String,
}

/// Tests the named mutants, or all.
pub fn run(arguments: &[String]) -> ExitCode {
    let (mut flags, only): (Vec<&String>, Vec<&String>) =
        arguments.iter().partition(|argument| argument.starts_with("--"));
    let notes = flags.len();
    flags.retain(|flag| *flag != "--note");
    let notes = notes > flags.len();
    let Some(check) = Check::from_flags(&flags) else {
        eprintln!("usage: cargo xtask mutate-sim [--crash-states | --faults] [--note] [NAME]");
        return ExitCode::from(2);
    };
    let mut patches = patches();
    patches.retain(|patch| only.is_empty() || only.contains(&&copies::name(patch)));
    let verdicts = test_mutants(&patches, check, &|verdict| {
        println!("{}: {}", verdict.name, verdict.caught_at().unwrap_or("SURVIVED"));
        let noted = if notes { note(verdict) } else { Ok(()) };
        noted.inspect_err(|error| eprintln!("cannot write {}: {error}", known_path().display())).is_ok()
    });
    print_table(&verdicts);
    let all = verdicts.len() == patches.len() && verdicts.iter().all(|verdict| verdict.caught.is_some());
    exit(all && !verdicts.is_empty())
}

fn known_path() -> PathBuf {
    top().join("tools/mutants/sim/caught.txt")
}

/// Returns what last caught each mutant, by the mutant's name.
fn known() -> BTreeMap<String, String> {
    let text = fs::read_to_string(known_path()).unwrap_or_default();
    let known = text.lines().filter_map(|line| line.split_once(": "));
    known.map(|(name, at)| (name.to_owned(), at.to_owned())).collect()
}

/// Records what has caught a mutant.
fn note(verdict: &Verdict) -> io::Result<()> {
    let mut known = known();
    known.extend(verdict.caught_at().map(|at| (verdict.name.clone(), at.to_owned())));
    let lines: Vec<String> = known.iter().map(|(name, at)| format!("{name}: {at}\n")).collect();
    fs::write(known_path(), lines.concat())
}

/// Returns the patches of all mutants.
pub fn patches() -> Vec<PathBuf> {
    copies::patches(&top().join("tools/mutants/sim"))
}

/// Tests mutants one at a time. Passes each verdict to `report`, which returns whether to continue.
/// Returns no verdicts if the mutants do not build, or if an exhaustive check fails without them.
pub fn test_mutants(patches: &[PathBuf], check: Check, report: &dyn Fn(&Verdict) -> bool) -> Vec<Verdict> {
    let mut verdicts = Vec::new();
    if !build() || !matches!(check, Check::Seeds) && !passes(UNMUTATED.check(check)) {
        return verdicts;
    }
    for name in patches.iter().map(|patch| copies::name(patch)) {
        // A failure proves nothing unless the same check passes on the unchanged code.
        let caught = Mutant(&name).check(check).filter(|caught| passes(UNMUTATED.again(&caught.at)));
        let verdict = Verdict { name, caught };
        let should_continue = report(&verdict);
        verdicts.push(verdict);
        if !should_continue {
            break;
        }
    }
    verdicts
}

/// Builds the simulator and its tests with all mutants.
fn build() -> bool {
    let merged = mutant_schemata::merge(&top(), &patches()).inspect_err(|error| eprintln!("{error}"));
    let targets = ["--bin", "stria-sim", "--test", "scenarios", "--test", "model"];
    merged.is_ok_and(|merged| copies::refresh(&copies::folder(FOLDER), &merged).is_some())
        && succeeds(UNMUTATED.cargo("build").args(targets))
}

/// Reports a failure of the unchanged code. Returns whether there is none.
fn passes(failure: Option<Caught>) -> bool {
    failure.inspect(|Caught { at, seen, .. }| eprintln!("failure without a mutant, {at}: {seen}")).is_none()
}

fn print_table(verdicts: &[Verdict]) {
    println!("\n| mutant | caught by | failure |\n|---|---|---|");
    for Verdict { name, caught } in verdicts {
        match caught {
            Some(Caught { at, seen, .. }) => println!("| {name} | {at} | {seen} |"),
            None => println!("| {name} | SURVIVED | |"),
        }
    }
    let caught = verdicts.iter().filter_map(|verdict| verdict.caught.as_ref());
    let mut numbers: Vec<u64> = caught.clone().filter_map(|caught| caught.seeds).collect();
    numbers.sort_unstable();
    let median = numbers.get(numbers.len() / 2).copied().unwrap_or(0);
    let most = numbers.last().copied().unwrap_or(0);
    println!(
        "\n{} of {} caught, {} of them by seeds (median {median} seeds, maximum {most})",
        caught.count(),
        verdicts.len(),
        numbers.len()
    );
}

/// The check that must catch the mutants.
#[derive(Clone, Copy)]
pub enum Check {
    /// The simulator runs seeds of all workloads, its own tests, and all states that power cuts
    /// leave, until one of them notices the bug.
    Seeds,
    /// The simulator tries all states that power cuts can leave of short sequences of operations.
    CrashStates,
    /// The simulator injects a single fault into each structure of a volume.
    Faults,
}

impl Check {
    fn from_flags(flags: &[&String]) -> Option<Self> {
        match flags {
            [] => Some(Self::Seeds),
            [flag] if *flag == "--crash-states" => Some(Self::CrashStates),
            [flag] if *flag == "--faults" => Some(Self::Faults),
            _ => None,
        }
    }
}

/// Runs checks with the mutant of this name enabled.
#[derive(Clone, Copy)]
struct Mutant<'a>(&'a str);

impl Mutant<'_> {
    fn simulator(self) -> Command {
        let mut simulator = Command::new(target().join(FOLDER).join("debug/stria-sim"));
        simulator.env(mutant_schemata::VARIABLE, self.0);
        simulator
    }

    fn cargo(self, subcommand: &str) -> Command {
        let mut cargo = cargo(&[subcommand, "--quiet"]);
        cargo.args(["stria-sim", "stria-scenarios", "stria-pg"].map(|name| format!("--package={name}")));
        cargo.env("RUSTFLAGS", "-Awarnings").env("CARGO_TARGET_DIR", target().join(FOLDER));
        cargo.env(mutant_schemata::VARIABLE, self.0).current_dir(copies::folder(FOLDER));
        cargo
    }

    /// Returns the first failure, if any.
    fn check(self, check: Check) -> Option<Caught> {
        match check {
            Check::Seeds => known().get(self.0).and_then(|at| self.again(at)).or_else(|| self.search()),
            Check::CrashStates => enumerate(self),
            Check::Faults => inject_faults(self),
        }
    }

    /// Looks for a seed or test that fails. Mutants whose names start with that of a workload of
    /// several nodes run it, and all others the single-node workloads.
    fn search(self) -> Option<Caught> {
        let seeds = |workload| simulate(self, workload, 0..SEEDS_MAX);
        let workloads = ["cluster", "erasure", "hosts", "outbox", "services", "sites"];
        match workloads.into_iter().find(|workload| self.0.starts_with(workload)) {
            Some(workload) => simulate(self, workload, 0..SEEDS_FIRST)
                .or_else(|| self.tests(Some(workload)))
                .or_else(|| self.protocol(None))
                .or_else(|| simulate(self, workload, SEEDS_FIRST..SEEDS_MAX)),
            None => seeds("store")
                .or_else(|| seeds("engine"))
                .or_else(|| self.tests(None))
                // A bug that needs two power cuts at the right moments is seldom met by seeds.
                .or_else(|| enumerate(self)),
        }
    }

    /// Reruns the seed or test that caught a mutant before.
    fn again(self, at: &str) -> Option<Caught> {
        let (what, which) = at.split_once(' ')?;
        match (what, which.parse()) {
            ("test", _) => self.tests(Some(which)),
            ("protocol", _) => self.protocol(Some(which)),
            ("crash", _) => enumerate(self),
            (workload, Ok(seed)) => simulate(self, workload, seed..seed + 1),
            _ => None,
        }
    }

    /// Runs the scenarios, or some of them, because some bugs need a case that only one in
    /// thousands of seeds has. Those that run seeds take minutes, and are left out.
    fn tests(self, only: Option<&str>) -> Option<Caught> {
        let seeds = ["tests::invariants_hold_over_a_few_seeds", "tests::a_seed_is_one_trace"];
        let skipped = seeds.into_iter().flat_map(|name| ["--skip", name]);
        failed_test("test", self.cargo("test").args(["--test", "scenarios", "--"]).args(skipped).args(only))
    }

    /// Runs the model checker of the PG protocol, or one of its tests. Some mutants need an order
    /// of messages that few seeds produce.
    fn protocol(self, only: Option<&str>) -> Option<Caught> {
        failed_test("protocol", self.cargo("test").args(["--test", "model"]).args(only))
    }
}

/// Runs tests. Returns the first one that fails, by its name behind `kind`.
fn failed_test(kind: &str, cargo: &mut Command) -> Option<Caught> {
    let run = cargo.output().ok()?;
    let text = String::from_utf8_lossy(&run.stdout);
    let mut lines = text.lines().skip_while(|line| !line.starts_with("thread '"));
    let name = lines.next()?.split('\'').nth(1)?;
    Some(Caught { at: format!("{kind} {name}"), seeds: None, seen: fit(lines.next()?) })
}

/// Runs these seeds of one workload, and returns the first failure.
fn simulate(mutant: Mutant, workload: &str, seeds: Range<u32>) -> Option<Caught> {
    let seeds = format!("{}..{}", seeds.start, seeds.end);
    let text =
        complaint(mutant.simulator().args(["--workload", workload, "--seeds", &seeds, "--jobs", JOBS]))?;
    let repeat = text.lines().find_map(|line| line.split_once("--seeds "))?.1;
    let seed = repeat.split("..").next()?;
    Some(Caught { at: format!("{workload} {seed}"), seeds: Some(seed.parse().ok()?), seen: seen(&text)? })
}

/// Checks all states that a power cut can leave after short sequences of operations, and returns
/// the first failure.
fn enumerate(mutant: Mutant) -> Option<Caught> {
    let text = complaint(mutant.simulator().args(["--crash-states", "short"]))?;
    let (number, sequence) =
        text.lines().find_map(|line| line.split_once("state ").map(|(_, rest)| rest))?.split_once(": ")?;
    Some(Caught { at: format!("crash state {number}: {sequence}"), seeds: None, seen: seen(&text)? })
}

/// Injects every single fault, and returns the first failure.
fn inject_faults(mutant: Mutant) -> Option<Caught> {
    let text = complaint(mutant.simulator().arg("--faults"))?;
    let cell = text.lines().find_map(|line| line.split_once("--faults: "))?.1;
    Some(Caught { at: cell.to_owned(), seeds: None, seen: seen(&text)? })
}

/// Returns the simulator's output if it failed.
fn complaint(run: &mut Command) -> Option<String> {
    let run = run.output().ok()?;
    (run.status.code() == Some(1)).then(|| String::from_utf8_lossy(&run.stdout).into_owned())
}

/// Extracts the failure message for a table cell.
fn seen(text: &str) -> Option<String> {
    let seen = text.lines().skip_while(|line| !line.starts_with("violation")).nth(1)?;
    Some(fit(seen))
}

/// The text, changed and shortened so that it fits a cell of a table.
fn fit(text: &str) -> String {
    text.replace('|', "/").chars().take(110).collect()
}
