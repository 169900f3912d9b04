//! `cargo xtask planted [--crash-states | --faults] [NAME]`: plants known bugs, one at a time, and requires that
//! the simulator notices each: by its seeds, by trying all states that power cuts leave, or by its table of
//! single faults. What noticed a bug last, as tools/sim/planted/caught.txt says, is tried first; with `--note` that file is written anew.
//!
//! Invariant: exits 0 only when every patch of tools/sim/planted applied, built and was caught. Works on a
//! copy of the tracked tree; the checkout is never touched.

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

/// The simulator must notice a planted bug within this many seeds.
const SEEDS_MAX: u32 = 200;
/// Number of patches that are built and judged at the same time.
const WORKERS: usize = 2;
/// Number of seeds that run at the same time for one of them.
const JOBS: &str = "2";

/// A planted bug and what became of it.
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

/// How a bug was caught: the first broken promise.
struct Caught {
    /// Workload and seed, or the sequence of operations.
    at: String,
    /// How many seeds passed before; `None` when the bug was not caught by a seed.
    seeds: Option<u64>,
    seen: String,
}

/// Plants the bugs whose names are given, or all.
pub fn run(arguments: &[String]) -> ExitCode {
    let (mut flags, only): (Vec<&String>, Vec<&String>) =
        arguments.iter().partition(|argument| argument.starts_with("--"));
    let notes = flags.len();
    flags.retain(|flag| *flag != "--note");
    let notes = notes > flags.len();
    let Some(judge) = Judge::from_flags(&flags) else {
        eprintln!("planted [--crash-states | --faults] [--note] [NAME]");
        return ExitCode::from(2);
    };
    let mut patches = patches();
    patches.retain(|patch| only.is_empty() || only.contains(&&copies::name(patch)));
    let noting = Mutex::new(());
    let verdicts = plant(&patches, judge, &|verdict| {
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
    top().join("tools/sim/planted/caught.txt")
}

/// What noticed each bug last, by the name of its patch.
fn known() -> BTreeMap<String, String> {
    let text = fs::read_to_string(known_path()).unwrap_or_default();
    let known = text.lines().filter_map(|line| line.split_once(": "));
    known.map(|(name, at)| (name.to_owned(), at.to_owned())).collect()
}

/// Notes what noticed a bug now.
fn note(verdict: &Verdict) -> io::Result<()> {
    let mut known = known();
    known.extend(verdict.caught_at().map(|at| (verdict.name.clone(), at.to_owned())));
    let lines: Vec<String> = known.iter().map(|(name, at)| format!("{name}: {at}\n")).collect();
    fs::write(known_path(), lines.concat())
}

/// The patches of all planted bugs.
pub fn patches() -> Vec<PathBuf> {
    copies::patches(&top().join("tools/sim/planted"))
}

/// Plants bugs one at a time. What became of each is given to `is_going_on`, which returns whether to go on.
pub fn plant(
    patches: &[PathBuf],
    judge: Judge,
    is_going_on: &(dyn Fn(&Verdict) -> bool + Sync),
) -> Vec<Verdict> {
    let next = AtomicUsize::new(0);
    let sound = Place::new(WORKERS, judge);
    if sound.prepare().is_none() {
        return Vec::new();
    }
    let mut verdicts: Vec<Verdict> = std::thread::scope(|scope| {
        let (next, sound) = (&next, &sound);
        let work = move |worker| judge_all(&Place::new(worker, judge), sound, (patches, next), is_going_on);
        let workers: Vec<_> = (0..WORKERS).map(|worker| scope.spawn(move || work(worker))).collect();
        workers.into_iter().flat_map(|worker| worker.join().ok().flatten().unwrap_or_default()).collect()
    });
    verdicts.sort_by(|a, b| a.name.cmp(&b.name));
    verdicts
}

fn print_table(verdicts: &[Verdict]) {
    println!("\n| bug | caught at | what was seen |\n|---|---|---|");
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
        "\n{} of {} caught, {} of them by seeds, the middle one at {median}, the last at {most}",
        caught.count(),
        verdicts.len(),
        numbers.len()
    );
}

/// Which check has to notice the bugs.
#[derive(Clone, Copy)]
pub enum Judge {
    /// The simulator runs seeds of all workloads, its own tests, and all states that power cuts leave, until one of them notices the bug.
    Seeds,
    /// The simulator tries all states that power cuts can leave of short sequences of operations.
    CrashStates,
    /// The simulator strikes each structure of a volume with a single fault.
    Faults,
}

impl Judge {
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
struct Place {
    copy: PathBuf,
    target: PathBuf,
    judge: Judge,
}

impl Place {
    fn new(worker: usize, judge: Judge) -> Self {
        let name = format!("planted-{worker}");
        Self { copy: copies::folder(&name), target: target().join(name), judge }
    }

    fn simulator(&self) -> PathBuf {
        self.target.join("debug/stria-sim")
    }

    /// Builds the simulator from the copy and runs it. `None` when it does not build, else the first broken
    /// promise, if any. A bug whose name begins with `cluster-` is looked for in the cluster, and any other one in a node alone.
    fn simulated(&self, name: &str) -> Option<Option<Caught>> {
        let simulator = self.simulator();
        let built = succeeds(&mut self.cargo("build"));
        built.then(|| match self.judge {
            Judge::Seeds => {
                let seeds = |workload| simulate(&simulator, workload, 0..SEEDS_MAX);
                let again = known().get(name).and_then(|at| self.again(at));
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
            Judge::CrashStates => enumerate(&simulator),
            Judge::Faults => strike(&simulator),
        })
    }

    /// Repeats what noticed a bug before: a seed or a test.
    fn again(&self, at: &str) -> Option<Caught> {
        let (what, which) = at.split_once(' ')?;
        match (what, which.parse()) {
            ("test", _) => self.tests(Some(which)),
            ("protocol", _) => self.protocol(Some(which)),
            (workload, Ok(seed)) => simulate(&self.simulator(), workload, seed..seed + 1),
            _ => None,
        }
    }

    /// Builds the simulator without any planted bug. `None` when it does not build, or tries nothing by seeds and complains.
    fn prepare(&self) -> Option<()> {
        copies::refresh(&self.copy)?;
        let complaint = match self.judge {
            Judge::Seeds => succeeds(&mut self.cargo("build")).then_some(None)?,
            _ => self.simulated("")?,
        };
        if let Some(Caught { at, seen, .. }) = &complaint {
            eprintln!("without any planted bug, {at}: {seen}");
        }
        complaint.is_none().then_some(())
    }

    /// Whether the simulator notices nothing here where it noticed a bug elsewhere: else that would prove nothing.
    fn misses(&self, caught: &Caught) -> bool {
        let again = self.again(&caught.at);
        if let Some(Caught { at, seen, .. }) = &again {
            eprintln!("without the planted bug too, {at}: {seen}");
        }
        again.is_none()
    }

    /// A Cargo command for the simulator in the copy. All of the store is compiled into the simulator's own crate: without optimisation that takes
    /// seconds instead of minutes, and most bugs are caught within seconds.
    fn cargo(&self, what: &str) -> Command {
        let mut cargo = cargo(&[what, "--quiet", "--package", "stria-sim"]);
        for setting in ["opt-level=0", "debug=0"] {
            cargo.args(["--config", &format!("profile.dev.package.stria-sim.{setting}")]);
        }
        cargo.env("RUSTFLAGS", "-Awarnings").env("CARGO_TARGET_DIR", &self.target).current_dir(&self.copy);
        cargo
    }

    /// Runs the simulator's own tests, or one of them, because some bugs need a case that only one in thousands of seeds has. Those
    /// that run seeds take minutes, and seeds were tried before.
    fn tests(&self, only: Option<&str>) -> Option<Caught> {
        let seeds = ["tests::invariants_hold_over_a_few_seeds", "tests::a_seed_is_one_trace"];
        let skipped = seeds.into_iter().flat_map(|name| ["--skip", name]);
        failed_test("test", self.cargo("test").args(["--lib", "--"]).args(skipped).args(only))
    }

    /// Explores the states of the protocol between nodes, or one kind of them: some need an order of messages that few seeds have.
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
    let mut lines = text.lines().skip_while(|line| !line.starts_with("thread '"));
    let name = lines.next()?.split('\'').nth(1)?;
    Some(Caught { at: format!("{kind} {name}"), seeds: None, seen: fit(lines.next()?) })
}

/// Plants one bug after the other until none is left. `None` when the copy cannot be written. In `sound` there is none.
fn judge_all(
    place: &Place,
    sound: &Place,
    (patches, next): (&[PathBuf], &AtomicUsize),
    is_going_on: &(dyn Fn(&Verdict) -> bool + Sync),
) -> Option<Vec<Verdict>> {
    copies::refresh(&place.copy)?;
    let mut verdicts = Vec::new();
    while let Some(patch) = patches.get(next.fetch_add(1, Ordering::Relaxed)) {
        // A patch that does not apply or build any more counts as not caught, and the others are still tried.
        let caught = judge(place, patch).flatten().filter(|caught| sound.misses(caught));
        let verdict = Verdict { name: copies::name(patch), caught };
        copies::refresh(&place.copy)?;
        let goes_on = is_going_on(&verdict);
        verdicts.push(verdict);
        if !goes_on {
            break;
        }
    }
    Some(verdicts)
}

/// Plants one bug and runs the simulator. `None` when it does not apply or build.
fn judge(place: &Place, patch: &Path) -> Option<Option<Caught>> {
    let name = copies::name(patch);
    if !succeeds(&mut copies::patch(&place.copy, patch, &[])) {
        eprintln!("{name} does not apply");
        return None;
    }
    let caught = place.simulated(&name);
    if caught.is_none() {
        eprintln!("{name} does not build");
    }
    caught
}

/// Runs these seeds of one workload. Returns the first broken promise.
fn simulate(simulator: &Path, workload: &str, seeds: Range<u32>) -> Option<Caught> {
    let seeds = format!("{}..{}", seeds.start, seeds.end);
    let text =
        complaint(Command::new(simulator).args(["--workload", workload, "--seeds", &seeds, "--jobs", JOBS]))?;
    let repeat = text.lines().find_map(|line| line.split_once("--seeds "))?.1;
    let seed = repeat.split("..").next()?;
    Some(Caught { at: format!("{workload} {seed}"), seeds: Some(seed.parse().ok()?), seen: seen(&text)? })
}

/// Tries all states that power cuts leave of the shorter sequences of operations. Returns the first broken
/// promise.
fn enumerate(simulator: &Path) -> Option<Caught> {
    let text = complaint(Command::new(simulator).args(["--crash-states", "short"]))?;
    let (number, sequence) =
        text.lines().find_map(|line| line.split_once("state ").map(|(_, rest)| rest))?.split_once(": ")?;
    Some(Caught { at: format!("crash state {number}: {sequence}"), seeds: None, seen: seen(&text)? })
}

/// Makes all single faults. Returns the first one with which a promise was broken.
fn strike(simulator: &Path) -> Option<Caught> {
    let text = complaint(Command::new(simulator).arg("--faults"))?;
    let cell = text.lines().find_map(|line| line.split_once("--faults: "))?.1;
    Some(Caught { at: cell.to_owned(), seeds: None, seen: seen(&text)? })
}

/// What the simulator printed, if it found a broken promise.
fn complaint(run: &mut Command) -> Option<String> {
    let run = run.output().ok()?;
    (run.status.code() == Some(1)).then(|| String::from_utf8_lossy(&run.stdout).into_owned())
}

/// The message about the broken promise, fit for a table.
fn seen(text: &str) -> Option<String> {
    let seen = text.lines().skip_while(|line| !line.starts_with("violation")).nth(1)?;
    Some(fit(seen))
}

/// The text, changed and shortened so that it fits a cell of a table.
fn fit(text: &str) -> String {
    text.replace('|', "/").chars().take(110).collect()
}
