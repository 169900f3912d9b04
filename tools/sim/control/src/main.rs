//! The deterministic simulator of the control plane.
//!
//! It runs the shipped Raft, peer port, start-up sequence, leases and supervisor of several hosts
//! on one thread. Only their clocks, sockets and disks are simulated, and their data planes are
//! stubs. Each seed runs in a process of its own; [`os`] explains why.
//!
//! | To add | Extend |
//! |---|---|
//! | A fault | [`faults::FAULTS`] |
//! | A check | [`oracle`], and `check_safety` or `find_obstacle` in [`world`] |
//! | A sequence of events | A function that drives a [`world::World`], like [`disaster::lose_majority`] |
//!
//! It exits with 0 only if every requested seed ran without a violation.

#![allow(clippy::disallowed_methods, reason = "a tool: it drives the product, no data core runs it")]

mod amnesia;
mod clients;
mod disaster;
mod disk;
mod faults;
mod host;
mod machine;
mod network;
mod oracle;
mod os;
mod replicas;
mod restore;
#[path = "../../src/world/rng.rs"]
mod rng;
mod server;
mod timeline;
mod workload;
mod world;

use std::{
    ops::Range,
    process::{Command, ExitCode, Stdio},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::{Duration, Instant},
};

use tracing::Level;
use tracing_subscriber::{
    filter::Targets, fmt::format::Writer, layer::SubscriberExt, util::SubscriberInitExt,
};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const HELP: &str = "\
stria-control-sim [--workload control] [--seeds A..B] [--ops N] [--only NAME,...] [--jobs N] [--log]

Runs seeds A to B-1 (0..100) with N faults each (10), in N processes at a time (1). At the first violation it prints
the seed's faults and the command that repeats it, and exits with 1. --log prints the log of the simulated hosts on
standard error; STRIA_SIM_LOG selects other events, as in `stria=debug,openraft=info`. --only names the
faults or the disaster to use, as the report of a violation names them.
";

/// The processor time that a seed may use for each fault. It is ten times what a development build
/// needs.
const PROCESSOR_S_PER_FAULT: u64 = 15;

struct Options {
    seeds: Range<u64>,
    faults: u64,
    only: Vec<String>,
    jobs: usize,
    logs: bool,
    /// The seed that this process simulates for its parent.
    child_seed: Option<u64>,
}

fn parse(arguments: &[String]) -> Option<Options> {
    let mut options =
        Options { seeds: 0..100, faults: 10, only: Vec::new(), jobs: 1, logs: false, child_seed: None };
    let mut rest = arguments.iter();
    while let Some(name) = rest.next() {
        match name.as_str() {
            "--log" => options.logs = true,
            "--workload" if rest.next()? == "control" => {}
            "--seeds" => {
                let (from, to) = rest.next()?.split_once("..")?;
                options.seeds = from.parse().ok()?..to.parse().ok()?;
            }
            "--ops" => options.faults = rest.next()?.parse().ok()?,
            "--only" => options.only.extend(rest.next()?.split(',').map(String::from)),
            "--jobs" => options.jobs = rest.next()?.parse().ok().filter(|jobs| (1..=256).contains(jobs))?,
            "--child" => options.child_seed = Some(rest.next()?.parse().ok()?),
            _ => return None,
        }
    }
    options.only.iter().all(|name| workload::is_known(name)).then_some(options)
}

/// The sums over some seeds.
#[derive(Default)]
struct Outcome {
    trace: u64,
    simulated_ms: u64,
    commands: u64,
    segments: u64,
    bytes: u64,
}

impl Outcome {
    fn add(&mut self, other: &Self) {
        self.trace = self.trace.wrapping_add(other.trace);
        self.simulated_ms += other.simulated_ms;
        self.commands += other.commands;
        self.segments += other.segments;
        self.bytes += other.bytes;
    }
}

fn print_product_log() {
    let write_time: fn(&mut Writer<'_>) -> std::fmt::Result =
        |writer| write!(writer, "{:9.3}", timeline::now().as_secs_f64());
    let targets = match std::env::var("STRIA_SIM_LOG") {
        Ok(targets) => targets.parse().expect("STRIA_SIM_LOG lists targets and levels"),
        Err(_) => Targets::new().with_target("stria", Level::INFO),
    };
    let format = tracing_subscriber::fmt::layer().with_timer(write_time).with_writer(std::io::stderr);
    tracing_subscriber::registry().with(format).with(targets).init();
}

/// Simulates one seed in this process, and prints its outcome for [`run_child`].
fn simulate(seed: u64, options: &Options) -> ! {
    os::start(seed);
    // A livelock may keep the simulated time from advancing, so that no deadline passes.
    os::limit_processor_time(Duration::from_secs(PROCESSOR_S_PER_FAULT * options.faults.max(10)));
    let mut repeat =
        format!("cargo xtask sim --workload control --seeds {seed}..{} --ops {}", seed + 1, options.faults);
    repeat.extend(options.only.iter().map(|name| format!(" --only '{name}'")));
    // tokio would catch the panic of a task, and a release build aborts.
    std::panic::set_hook(Box::new(move |info| {
        println!("{}repeat with: {repeat}\nviolation: {info}", timeline::notes());
        std::process::exit(1);
    }));
    if options.logs {
        print_product_log();
    }
    let world = workload::run(seed, options.faults, &options.only);
    let (environment, simulated_ms) = (&world.environment, timeline::now().as_millis());
    let commands: u64 = environment.oracle.borrow().commands.values().sum();
    let network::Traffic { segments, bytes } = environment.network.traffic();
    println!("[{}, {simulated_ms}, {commands}, {segments}, {bytes}]", environment.timeline.trace());
    std::process::exit(0)
}

/// Simulates one seed in a new process. The error is the report of a violation.
fn run_child(seed: u64, arguments: &[String]) -> Result<Outcome, String> {
    let mut child = Command::new(std::env::current_exe().expect("the program has a path"));
    child.args(arguments).args(["--child", &seed.to_string()]).stderr(Stdio::inherit());
    let output = child.output().expect("the program starts itself");
    match serde_json::from_slice::<[u64; 5]>(&output.stdout) {
        Ok([trace, simulated_ms, commands, segments, bytes]) if output.status.success() => {
            Ok(Outcome { trace, simulated_ms, commands, segments, bytes })
        }
        _ => Err(format!(
            "{}seed {seed} ended with {}",
            String::from_utf8_lossy(&output.stdout),
            output.status
        )),
    }
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let Some(options) = parse(&arguments) else {
        eprint!("{HELP}");
        return ExitCode::from(2);
    };
    if let Some(seed) = options.child_seed {
        simulate(seed, &options);
    }
    let (start, next) = (Instant::now(), AtomicU64::new(options.seeds.start));
    let work = || {
        let mut sum = Outcome::default();
        while let Some(seed) = Some(next.fetch_add(1, Relaxed)).filter(|seed| *seed < options.seeds.end) {
            // The other jobs begin no further seed after a violation.
            sum.add(&run_child(seed, &arguments).inspect_err(|_| next.store(options.seeds.end, Relaxed))?);
        }
        Ok::<_, String>(sum)
    };
    let parts = std::thread::scope(|scope| {
        let jobs = Vec::from_iter((0..options.jobs).map(|_| scope.spawn(work)));
        Result::<Vec<_>, _>::from_iter(jobs.into_iter().map(|job| job.join().expect("a job does not panic")))
    });
    let mut sum = Outcome::default();
    match parts {
        Ok(parts) => parts.iter().for_each(|part| sum.add(part)),
        Err(report) => {
            println!("{report}");
            return ExitCode::FAILURE;
        }
    }
    println!(
        "control: {} seeds in {:.1} s, {} s simulated, {} commands acknowledged, {} segments with {} MB sent, trace {:016x}",
        options.seeds.end.saturating_sub(options.seeds.start),
        start.elapsed().as_secs_f64(),
        sum.simulated_ms / 1_000,
        sum.commands,
        sum.segments,
        sum.bytes / 1_000_000,
        sum.trace
    );
    ExitCode::SUCCESS
}
