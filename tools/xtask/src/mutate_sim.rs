//! `cargo xtask mutate-sim [--crash-states | --faults] [NAME]`: enables known bugs one at a time,
//! and requires the simulator to catch each one.
//!
//! A mutant is a patch in tools/mutants/sim. It can be caught by a seed, a scenario test, the model
//! checker, the enumeration of crash states or the table of single faults. `caught.txt` records
//! what caught it last, which is tried first; `--note` updates that file. After a seed of
//! `control`, it may name the kinds of fault to which a search is limited. All patches are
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
    run::{OPTIMIZED_DATA_CORE, cargo, exit, succeeds, target, top},
    simulator::{self, CONTROL_PROGRAM},
};

/// Number of seeds within which the simulator must catch a mutant.
const SEEDS_MAX: u32 = 600;
/// Number of seeds of a workload of several drives that run before its scenarios.
const SEEDS_FIRST: u32 = 100;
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
/// Returns no verdicts if the mutants do not build.
pub fn test_mutants(patches: &[PathBuf], check: Check, report: &dyn Fn(&Verdict) -> bool) -> Vec<Verdict> {
    let mut verdicts = Vec::new();
    if !build() {
        return verdicts;
    }
    for name in patches.iter().map(|patch| copies::name(patch)) {
        let caught = Mutant(&name).check(check).filter(passes_without_mutant);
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
    let targets = ["--bin", "stria-sim", "--bin", CONTROL_PROGRAM, "--test", "scenarios", "--test", "model"];
    merged.is_ok_and(|merged| copies::refresh(&copies::folder(FOLDER), &merged).is_some())
        && succeeds(cargo_in_copy("build").args(targets))
}

fn cargo_in_copy(subcommand: &str) -> Command {
    let mut cargo = cargo(&[subcommand, "--quiet"]);
    cargo.args(["--package=stria-sim", "--package=stria-scenarios", "--package", CONTROL_PROGRAM]);
    cargo.args(OPTIMIZED_DATA_CORE);
    cargo.env("RUSTFLAGS", "-Awarnings").env("CARGO_TARGET_DIR", target().join(FOLDER));
    cargo.env("CARGO_INCREMENTAL", "0").current_dir(copies::folder(FOLDER));
    cargo
}

/// Whether the check that caught a mutant passes on the unchanged code. Otherwise the catch would
/// prove nothing.
fn passes_without_mutant(caught: &Caught) -> bool {
    let run = UNMUTATED.command(&Probe::parse(&caught.at)).output();
    let passes = run.is_ok_and(|run| run.status.success());
    if !passes {
        eprintln!("{} fails without the mutant too", caught.at);
    }
    passes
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

/// One run of the simulator or of its tests.
enum Probe<'a> {
    Seeds {
        workload: &'a str,
        seeds: Range<u32>,
        /// The only kinds of fault that the workload `control` injects; all if this is empty.
        faults: &'a str,
    },
    /// The scenarios whose names contain this text. Some bugs need a case that only one in
    /// thousands of seeds has.
    Scenarios(&'a str),
    /// The tests of the PG protocol's model checker whose names contain this text. Some bugs need
    /// an order of messages that few seeds produce.
    Protocol(&'a str),
    /// All states that a power cut can leave after short sequences of operations.
    CrashStates,
    /// Every single fault.
    Faults,
}

impl<'a> Probe<'a> {
    /// Returns the probe that repeats the failure which [`Caught::at`] describes.
    fn parse(at: &'a str) -> Self {
        let (kind, rest) = at.split_once(' ').unwrap_or_default();
        let (seed, faults) = rest.split_once(' ').unwrap_or((rest, ""));
        match (kind, seed.parse()) {
            ("test", _) => Self::Scenarios(rest),
            ("protocol", _) => Self::Protocol(rest),
            ("crash", _) => Self::CrashStates,
            (workload, Ok(seed)) => Self::Seeds { workload, seeds: seed..seed + 1, faults },
            _ => Self::Faults,
        }
    }

    /// Finds the first failure in the output of this probe.
    fn failure(&self, text: &str) -> Option<Caught> {
        let after = |prefix| text.lines().find_map(|line| Some(line.split_once(prefix)?.1));
        let (at, seeds) = match self {
            Self::Scenarios(_) => return failed_test("test", text),
            Self::Protocol(_) => return failed_test("protocol", text),
            Self::Seeds { workload, faults, .. } => {
                let seed: u64 = after("--seeds ")?.split("..").next()?.parse().ok()?;
                (format!("{workload} {seed} {faults}").trim_end().to_owned(), Some(seed))
            }
            Self::CrashStates => (format!("crash state {}", after("state ")?), None),
            Self::Faults => (format!("fault {}", after("--faults: ")?), None),
        };
        let seen = text.lines().skip_while(|line| !line.starts_with("violation")).nth(1)?;
        Some(Caught { at, seeds, seen: fit(seen) })
    }
}

/// Runs checks with the mutant of this name enabled.
#[derive(Clone, Copy)]
struct Mutant<'a>(&'a str);

impl Mutant<'_> {
    fn command(self, probe: &Probe) -> Command {
        let programs = target().join(FOLDER).join("debug");
        let mut command = match probe {
            Probe::Seeds { workload, .. } => {
                Command::new(programs.join(simulator::program(&["--workload", workload])))
            }
            Probe::Scenarios(_) | Probe::Protocol(_) => cargo_in_copy("test"),
            _ => Command::new(programs.join("stria-sim")),
        };
        match probe {
            Probe::Seeds { workload, seeds, faults } => {
                if !faults.is_empty() {
                    command.args(["--only", faults]);
                }
                command.args(["--workload", workload, "--seeds", &format!("{seeds:?}"), "--jobs", JOBS])
            }
            // The scenarios that run seeds take minutes.
            Probe::Scenarios(filter) => command.args(["--test", "scenarios", "--", filter]).args([
                "--include-ignored",
                "--skip=tests::invariants_hold_over_a_few_seeds",
                "--skip=tests::a_seed_is_one_trace",
            ]),
            Probe::Protocol(filter) => command.args(["--test", "model", "--", filter]),
            Probe::CrashStates => command.args(["--crash-states", "short"]),
            Probe::Faults => command.arg("--faults"),
        };
        command.env(mutant_schemata::VARIABLE, self.0);
        command
    }

    /// Returns the first failure, if any.
    fn check(self, check: Check) -> Option<Caught> {
        let known = known().remove(self.0);
        let probes = match check {
            Check::Seeds => {
                let known = known.as_deref().map(Probe::parse);
                let faults = if let Some(Probe::Seeds { faults, .. }) = known { faults } else { "" };
                known.into_iter().chain(self.search_order(faults)).collect()
            }
            Check::CrashStates => vec![Probe::CrashStates],
            Check::Faults => vec![Probe::Faults],
        };
        probes.iter().find_map(|probe| {
            let run = self.command(probe).output().ok().filter(|run| !run.status.success())?;
            probe.failure(&String::from_utf8_lossy(&run.stdout))
        })
    }

    /// Returns the probes for a new mutant, cheap ones first. Mutants whose names start with that
    /// of a workload of several drives run it, and all others the single-drive workloads.
    fn search_order(self, faults: &str) -> [Probe<'_>; 4] {
        let workloads =
            ["cluster", "control", "erasure", "hosts", "outbox", "packs", "services", "sites", "snapshots"];
        match workloads.into_iter().find(|workload| self.0.starts_with(workload)) {
            Some(workload) => [
                Probe::Seeds { workload, seeds: 0..SEEDS_FIRST, faults },
                Probe::Protocol(""),
                Probe::Scenarios(""),
                Probe::Seeds { workload, seeds: SEEDS_FIRST..SEEDS_MAX, faults },
            ],
            None => [
                Probe::Seeds { workload: "store", seeds: 0..SEEDS_MAX, faults },
                Probe::Seeds { workload: "engine", seeds: 0..SEEDS_MAX, faults },
                Probe::Scenarios(""),
                Probe::CrashStates,
            ],
        }
    }
}

/// Finds the first failed test in the output of tests, and names it behind `kind`.
fn failed_test(kind: &str, text: &str) -> Option<Caught> {
    let mut lines = text.lines().skip_while(|line| !line.starts_with("thread '"));
    let name = lines.next()?.split('\'').nth(1)?;
    Some(Caught { at: format!("{kind} {name}"), seeds: None, seen: fit(lines.next()?) })
}

/// The text, changed and shortened so that it fits a cell of a table.
fn fit(text: &str) -> String {
    text.replace('|', "/").chars().take(110).collect()
}
