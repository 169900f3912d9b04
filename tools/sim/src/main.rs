//! The simulator's command line. It runs many seeds and reports the first invariant violation.
//!
//! It exits with 0 only if every requested seed ran without a violation.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a tool: it drives the product, no data core runs it"
)]

use std::{ops::Range, process::ExitCode, time::Instant};

use stria_sim::{
    oplog,
    seeds::{OPS_DEFAULT, Workload, run_many},
    store::crash::{self, SearchBounds},
    store::faults,
    timing,
};

/// The allocator of the product. It also makes the simulator faster, because a simulated start
/// spends most of its time on allocations.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const HELP: &str = "\
stria-sim [--seeds A..B] [--ops N] [--workload store|engine|cluster|erasure|packs|hosts|losses|outbox|services|snapshots|sites] [--jobs N] [--log]

Runs seeds A to B-1 (0..100) of a workload (store and engine) with about N operations (200) on N threads (1). At the
first broken promise it prints the last operations and the command that repeats the run, and exits with 1.
--log prints the log of the simulated hosts on standard error.
";

const CRASH_HELP: &str = "\
stria-sim --crash-states short|ci|full [--jobs N] [--part K/N]

Every state a power cut can leave of short sequences of operations, and a start on each; with --part, of one Nth of
the sequences.

stria-sim --faults

The table of single faults: every kind in every structure on a volume, and what becomes of it.

stria-sim timing --help

Experiments in virtual time, on drives and networks of a given speed.
";

/// Parses the arguments that follow `--crash-states`, which say how many states are tried. `None`
/// when they are not understood.
fn bounds(arguments: &[String]) -> Option<SearchBounds> {
    let (size, options) = arguments.split_first()?;
    let (length_max, tears, every) = match size.as_str() {
        "short" => (2, 1, 1),
        "ci" => (3, 3, 2),
        "full" => (4, 16, 1),
        _ => return None,
    };
    let mut bounds = SearchBounds { length_max, tears, every, part: (1, 1), jobs: 1 };
    for option in options.chunks(2) {
        let [name, value] = option else { return None };
        match name.as_str() {
            "--jobs" => bounds.jobs = value.parse().ok()?,
            "--part" => {
                let (part, parts) = value.split_once('/')?;
                bounds.part = (part.parse().ok()?, parts.parse().ok()?);
            }
            _ => return None,
        }
    }
    let (part, parts) = bounds.part;
    (1..=parts).contains(&part).then_some(bounds)
}

/// Tries the states that power cuts can leave, and prints how many there were.
fn crash_states(arguments: &[String]) -> ExitCode {
    let Some(bounds) = bounds(arguments) else {
        eprint!("{CRASH_HELP}");
        return ExitCode::from(2);
    };
    let start = Instant::now();
    let tally = crash::run(bounds);
    let seconds = start.elapsed().as_secs_f64();
    println!(
        "{} sequences, {} states reached, {} of them distinct and checked, {} starts, {seconds:.1} s, {:.0} states/s",
        tally.sequences,
        tally.reached,
        tally.checked,
        tally.recoveries,
        tally.checked as f64 / seconds
    );
    ExitCode::SUCCESS
}

struct Options {
    seeds: Range<u64>,
    ops: u64,
    workloads: Vec<Workload>,
    jobs: usize,
    logs: bool,
}

fn parse(arguments: &[String]) -> Option<Options> {
    let mut options = Options {
        seeds: 0..100,
        ops: OPS_DEFAULT,
        workloads: vec![Workload::Store, Workload::Engine],
        jobs: 1,
        logs: false,
    };
    let mut rest = arguments.iter();
    while let Some(name) = rest.next() {
        if name == "--log" {
            options.logs = true;
            continue;
        }
        let value = rest.next()?;
        match name.as_str() {
            "--seeds" => {
                let (from, to) = value.split_once("..")?;
                options.seeds = from.parse().ok()?..to.parse().ok()?;
            }
            "--jobs" => options.jobs = value.parse().ok().filter(|jobs| (1..=256).contains(jobs))?,
            "--ops" => options.ops = value.parse().ok()?,
            "--workload" => {
                options.workloads = vec![Workload::ALL.into_iter().find(|known| known.name() == value)?];
            }
            _ => return None,
        }
    }
    Some(options)
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    // A release build aborts on panic: the report has to be made in the hook.
    std::panic::set_hook(Box::new(|info| {
        println!("{}violation: {info}", oplog::report());
        std::process::exit(1);
    }));
    if arguments.first().is_some_and(|first| first == "--crash-states") {
        return crash_states(&arguments[1..]);
    }
    if arguments.first().is_some_and(|first| first == "--faults") {
        print!("{}", faults::table());
        return ExitCode::SUCCESS;
    }
    if arguments.first().is_some_and(|first| first == "timing") {
        return timing::main(&arguments[1..]);
    }
    let Some(options) = parse(&arguments) else {
        eprint!("{HELP}{CRASH_HELP}");
        return ExitCode::from(2);
    };
    if options.logs {
        oplog::print_product_log();
    }
    for workload in options.workloads {
        let start = Instant::now();
        let count = options.seeds.end.saturating_sub(options.seeds.start);
        let sum = run_many(workload, options.seeds.clone(), options.ops, options.jobs);
        let seconds = start.elapsed().as_secs_f64();
        let simulated = sum.simulated_ns as f64 / 1e9;
        println!(
            "{}: {count} seeds in {seconds:.1} s ({:.1} seeds/s), {simulated:.0} s simulated ({:.0} x), {} writes acknowledged, {} crashes, {} torn tails, {} segments compacted, {} checkpoints, {} restarts from runs, {} catch-ups, cut in the middle: {} bodies, {} exchanges between shards, {} segments that some shards had left, {} that all had left, one shard failed alone: in {} starts, beside {} bodies, beside {} compactions, trace {:016x}",
            workload.name(),
            count as f64 / seconds,
            simulated / seconds,
            sum.acked,
            sum.crashes,
            sum.torn,
            sum.cleaned,
            sum.checkpoints,
            sum.from_runs,
            sum.catch_ups,
            sum.cuts.bodies,
            sum.cuts.exchanges,
            sum.cuts.moves,
            sum.cuts.frees,
            sum.cuts.lone_starts,
            sum.cuts.lone_bodies,
            sum.cuts.lone_compactions,
            sum.trace
        );
    }
    ExitCode::SUCCESS
}
