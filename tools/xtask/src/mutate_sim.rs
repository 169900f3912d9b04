//! `cargo xtask mutate-sim [--crash-states | --faults] [NAME]`: applies known bugs one at a time,
//! and requires the simulator to catch each one.
//!
//! A mutant is a patch in tools/mutants/sim. It can be caught by a seed, a scenario test, the model
//! checker, the enumeration of crash states or the table of single faults. `caught.txt` records
//! what caught it last, which is tried first; `--note` updates that file. The patches are applied
//! to a copy of the checkout.

use std::{
    collections::BTreeMap,
    fs, io,
    ops::Range,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
    sync::{
        Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};

use crate::{
    copies,
    run::{cargo, exit, succeeds, target, top},
};

/// Number of seeds within which the simulator must catch a mutant.
const SEEDS_MAX: u32 = 600;
/// Number of mutants that are built and tested concurrently.
const WORKERS: usize = 2;
/// Number of seeds that run at the same time for one of them.
const JOBS: &str = "2";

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
    let noting = Mutex::new(());
    let verdicts = test_mutants(&patches, check, &|verdict| {
        println!("{}: {}", verdict.name, verdict.caught_at().unwrap_or("SURVIVED"));
        let _one_at_a_time = noting.lock();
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
pub fn test_mutants(
    patches: &[PathBuf],
    check: Check,
    report: &(dyn Fn(&Verdict) -> bool + Sync),
) -> Vec<Verdict> {
    let next = AtomicUsize::new(0);
    let sound = BuildDir::new(WORKERS, check);
    if sound.prepare().is_none() {
        return Vec::new();
    }
    let mut verdicts: Vec<Verdict> = std::thread::scope(|scope| {
        let (next, sound) = (&next, &sound);
        let work = move |worker| test_all(&BuildDir::new(worker, check), sound, (patches, next), report);
        let workers: Vec<_> = (0..WORKERS).map(|worker| scope.spawn(move || work(worker))).collect();
        workers.into_iter().flat_map(|worker| worker.join().ok().flatten().unwrap_or_default()).collect()
    });
    verdicts.sort_by(|a, b| a.name.cmp(&b.name));
    verdicts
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

/// Where one worker builds: a copy of the checkout and a target directory of its own.
struct BuildDir {
    copy: PathBuf,
    target: PathBuf,
    check: Check,
}

impl BuildDir {
    fn new(worker: usize, check: Check) -> Self {
        let name = format!("mutants-{worker}");
        Self { copy: copies::folder(&name), target: target().join(name), check }
    }

    fn simulator(&self) -> PathBuf {
        self.target.join("debug/stria-sim")
    }

    /// Builds and runs the simulator in the copy. Returns `None` if it does not build, and
    /// otherwise the first failure, if any. Mutants whose names start with that of a workload of
    /// several nodes run it, and all others the single-node workloads.
    fn simulated(&self, name: &str) -> Option<Option<Caught>> {
        let simulator = self.simulator();
        let built = succeeds(&mut self.cargo("build"));
        built.then(|| match self.check {
            Check::Seeds => {
                let seeds = |workload| simulate(&simulator, workload, 0..SEEDS_MAX);
                let again = known().get(name).and_then(|at| self.again(at));
                if let Some(workload) = ["erasure", "hosts", "outbox", "services", "sites"]
                    .into_iter()
                    .find(|it| name.starts_with(it))
                {
                    return again.or_else(|| self.tests(Some(workload))).or_else(|| seeds(workload));
                }
                if name.starts_with("cluster-") {
                    return again
                        .or_else(|| seeds("cluster"))
                        .or_else(|| self.tests(Some("cluster")))
                        .or_else(|| self.protocol(None));
                }
                again
                    .or_else(|| seeds("store"))
                    .or_else(|| seeds("engine"))
                    .or_else(|| self.tests(None))
                    // A bug that needs two power cuts at the right moments is seldom met by seeds.
                    .or_else(|| enumerate(&simulator))
            }
            Check::CrashStates => enumerate(&simulator),
            Check::Faults => inject_faults(&simulator),
        })
    }

    /// Reruns the seed or test that caught a mutant before.
    fn again(&self, at: &str) -> Option<Caught> {
        let (what, which) = at.split_once(' ')?;
        match (what, which.parse()) {
            ("test", _) => self.tests(Some(which)),
            ("protocol", _) => self.protocol(Some(which)),
            (workload, Ok(seed)) => simulate(&self.simulator(), workload, seed..seed + 1),
            _ => None,
        }
    }

    /// Builds the simulator without a mutant. Returns `None` if it does not build or its exhaustive
    /// check fails.
    fn prepare(&self) -> Option<()> {
        copies::refresh(&self.copy)?;
        let complaint = match self.check {
            Check::Seeds => succeeds(&mut self.cargo("build")).then_some(None)?,
            _ => self.simulated("")?,
        };
        if let Some(Caught { at, seen, .. }) = &complaint {
            eprintln!("failure without any mutant, {at}: {seen}");
        }
        complaint.is_none().then_some(())
    }

    /// Whether the check that caught a mutant passes on the unchanged code. Otherwise the catch
    /// would prove nothing.
    fn misses(&self, caught: &Caught) -> bool {
        let again = self.again(&caught.at);
        if let Some(Caught { at, seen, .. }) = &again {
            eprintln!("fails without the mutant too, {at}: {seen}");
        }
        again.is_none()
    }

    /// A Cargo command for the simulator in the copy. All of the store is compiled into the
    /// simulator's own crate: without optimisation that takes seconds instead of minutes, and most
    /// bugs are caught within seconds.
    fn cargo(&self, what: &str) -> Command {
        let mut cargo = cargo(&[what, "--quiet", "--package", "stria-sim", "--package", "stria-scenarios"]);
        cargo.args(["--config", "profile.dev.package.stria-sim.opt-level=0"]);
        cargo.env("RUSTFLAGS", "-Awarnings").env("CARGO_TARGET_DIR", &self.target).current_dir(&self.copy);
        cargo
    }

    /// Runs the simulator's own tests, or one of them, because some bugs need a case that only one
    /// in thousands of seeds has. Those that run seeds take minutes, and seeds were tried before.
    fn tests(&self, only: Option<&str>) -> Option<Caught> {
        let seeds = ["tests::invariants_hold_over_a_few_seeds", "tests::a_seed_is_one_trace"];
        let skipped = seeds.into_iter().flat_map(|name| ["--skip", name]);
        failed_test("test", self.cargo("test").args(["--tests", "--"]).args(skipped).args(only))
    }

    /// Runs the model checker of the PG protocol, or one of its tests. Some mutants need an order
    /// of messages that few seeds produce.
    fn protocol(&self, only: Option<&str>) -> Option<Caught> {
        let mut cargo = cargo(&["test", "--quiet", "--package", "stria-pg", "--test", "model"]);
        cargo.env("RUSTFLAGS", "-Awarnings").env("CARGO_TARGET_DIR", &self.target).current_dir(&self.copy);
        failed_test("protocol", cargo.args(only))
    }
}

/// Runs tests. Returns the first one that fails, by its name behind `kind`.
fn failed_test(kind: &str, cargo: &mut Command) -> Option<Caught> {
    let run = cargo.output().ok()?;
    let text = String::from_utf8_lossy(&run.stdout);
    if !run.status.success() && text.is_empty() {
        eprintln!("the tests do not build:\n{}", String::from_utf8_lossy(&run.stderr));
    }
    let mut lines = text.lines().skip_while(|line| !line.starts_with("thread '"));
    let name = lines.next()?.split('\'').nth(1)?;
    Some(Caught { at: format!("{kind} {name}"), seeds: None, seen: fit(lines.next()?) })
}

/// Tests mutants until none is left. `sound` is the unchanged copy. Returns `None` if the copy
/// cannot be written.
fn test_all(
    dir: &BuildDir,
    sound: &BuildDir,
    (patches, next): (&[PathBuf], &AtomicUsize),
    report: &(dyn Fn(&Verdict) -> bool + Sync),
) -> Option<Vec<Verdict>> {
    copies::refresh(&dir.copy)?;
    let mut verdicts = Vec::new();
    while let Some(patch) = patches.get(next.fetch_add(1, Ordering::Relaxed)) {
        // A patch that does not apply or build any more counts as not caught, and the others are
        // still tried.
        let caught = test_mutant(dir, patch).flatten().filter(|caught| sound.misses(caught));
        let verdict = Verdict { name: copies::name(patch), caught };
        copies::refresh(&dir.copy)?;
        let should_continue = report(&verdict);
        verdicts.push(verdict);
        if !should_continue {
            break;
        }
    }
    Some(verdicts)
}

/// Applies one mutant and runs the simulator. Returns `None` if it does not apply or build.
fn test_mutant(dir: &BuildDir, patch: &Path) -> Option<Option<Caught>> {
    let name = copies::name(patch);
    if !succeeds(&mut copies::patch(&dir.copy, patch, &[])) {
        eprintln!("{name} does not apply");
        return None;
    }
    let caught = dir.simulated(&name);
    if caught.is_none() {
        eprintln!("{name} does not build");
    }
    caught
}

/// Runs these seeds of one workload, and returns the first failure.
fn simulate(simulator: &Path, workload: &str, seeds: Range<u32>) -> Option<Caught> {
    let seeds = format!("{}..{}", seeds.start, seeds.end);
    let text =
        complaint(Command::new(simulator).args(["--workload", workload, "--seeds", &seeds, "--jobs", JOBS]))?;
    let repeat = text.lines().find_map(|line| line.split_once("--seeds "))?.1;
    let seed = repeat.split("..").next()?;
    Some(Caught { at: format!("{workload} {seed}"), seeds: Some(seed.parse().ok()?), seen: seen(&text)? })
}

/// Checks all states that a power cut can leave after short sequences of operations, and returns
/// the first failure.
fn enumerate(simulator: &Path) -> Option<Caught> {
    let text = complaint(Command::new(simulator).args(["--crash-states", "short"]))?;
    let (number, sequence) =
        text.lines().find_map(|line| line.split_once("state ").map(|(_, rest)| rest))?.split_once(": ")?;
    Some(Caught { at: format!("crash state {number}: {sequence}"), seeds: None, seen: seen(&text)? })
}

/// Injects every single fault, and returns the first failure.
fn inject_faults(simulator: &Path) -> Option<Caught> {
    let text = complaint(Command::new(simulator).arg("--faults"))?;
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
