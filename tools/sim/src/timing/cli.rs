//! `stria-sim timing`: runs an experiment for each combination of settings, and prints the results.

use std::process::ExitCode;

use super::{Experiment, Report, Settings};
use crate::{oplog, world::DriveModel};

const HELP: &str = "\
stria-sim timing rebuild|replace|backfill|throughput|latency [--hard-disks] [--json] [--log] [--SETTING VALUE,...]...

Runs an experiment in virtual time for each combination of the values, and prints a table, or one JSON object per
line. Values are counts, bytes, nanoseconds or rates per second, and may end in k, M, G, Ki, Mi, Gi, us or ms.
docs/internals/timing.md explains the experiments and their results. The settings and their defaults are:
";

const SUFFIXES: [(&str, u64); 9] = [
    ("", 1),
    ("k", 1_000),
    ("M", 1_000_000),
    ("G", 1_000_000_000),
    ("Ki", 1 << 10),
    ("Mi", 1 << 20),
    ("Gi", 1 << 30),
    ("us", 1_000),
    ("ms", 1_000_000),
];

/// One combination of values.
struct Run {
    settings: Settings,
    /// The values that distinguish it from the others.
    label: String,
}

fn parse_value(text: &str) -> Option<u64> {
    SUFFIXES
        .iter()
        .find_map(|(suffix, unit)| text.strip_suffix(suffix)?.parse::<u64>().ok()?.checked_mul(*unit))
}

/// Returns each of `runs` with each of the comma-separated `values` of an option.
fn combine(runs: &[Run], option: &str, values: &str) -> Result<Vec<Run>, String> {
    let mut combined = Vec::new();
    for run in runs {
        for text in values.split(',') {
            let mut settings = run.settings;
            let parameter =
                settings.parameters().into_iter().find(|it| option.strip_prefix("--") == Some(it.name));
            let parameter = parameter.ok_or_else(|| format!("unknown option {option}"))?;
            let value = parse_value(text).filter(|value| parameter.range.contains(value));
            *parameter.value =
                value.ok_or_else(|| format!("{option} {text} is not a number in {:?}", parameter.range))?;
            let label = if text == values { run.label.clone() } else { format!("{} {text}", run.label) };
            combined.push(Run { settings, label });
        }
    }
    Ok(combined)
}

fn print_json(experiment: &str, mut settings: Settings, report: &Report) {
    print!(r#"{{"source":"modelled","experiment":"{experiment}""#);
    for parameter in settings.parameters() {
        print!(r#","{}":{}"#, parameter.name.replace('-', "_"), parameter.value);
    }
    for (name, value) in report.0.iter().filter(|(_, value)| value.is_finite()) {
        print!(r#","{name}":{value}"#);
    }
    println!("}}");
}

/// Prints one column per run.
fn print_table(runs: &[Run], reports: &[Report]) {
    print!("{:<28}", "modelled");
    runs.iter().for_each(|run| print!("{:>14}", run.label));
    println!();
    let longest = reports.iter().max_by_key(|report| report.0.len()).expect("there is a run");
    for (name, _) in &longest.0 {
        print!("{name:<28}");
        for value in reports.iter().map(|report| report.get(name)) {
            let decimals = if value.fract() == 0.0 || value >= 100.0 { 0 } else { 3 };
            if value.is_finite() { print!("{value:>14.decimals$}") } else { print!("{:>14}", "-") }
        }
        println!();
    }
}

fn execute(name: &str, options: &[String]) -> Result<(), String> {
    let mut settings = Settings::default();
    let experiment = match name {
        "rebuild" => Experiment::Rebuild,
        "replace" => Experiment::Replace,
        "backfill" => Experiment::Backfill,
        "throughput" => Experiment::Throughput,
        "latency" => Experiment::Latency,
        _ => return Err(format!("unknown experiment {name}")),
    };
    let has = |flag: &str| options.iter().any(|word| word == flag);
    if has("--hard-disks") {
        settings.drive = DriveModel::HARD_DISK;
    }
    if has("--log") {
        oplog::print_product_log();
    }
    let mut runs = vec![Run { settings, label: String::new() }];
    let mut words =
        options.iter().filter(|word| !["--hard-disks", "--json", "--log"].contains(&word.as_str()));
    while let Some(option) = words.next() {
        runs = combine(&runs, option, words.next().ok_or_else(|| format!("{option} needs a value"))?)?;
    }
    for Run { settings, .. } in &runs {
        if settings.hosts * settings.drives < 4 || settings.shards > settings.cores {
            return Err("a cluster needs four drives, and a core for each shard of a drive".to_owned());
        }
        if settings.pause_rebalance > 0 && !matches!(experiment, Experiment::Rebuild | Experiment::Replace) {
            return Err("--pause-rebalance applies only to rebuild and replace".to_owned());
        }
        if experiment == Experiment::Latency && settings.requests_per_s == 0 {
            return Err("this experiment needs --request-rate".to_owned());
        }
    }
    if has("--json") {
        runs.iter().for_each(|run| print_json(name, run.settings, &experiment.run(run.settings)));
    } else {
        let reports: Vec<Report> = runs.iter().map(|run| experiment.run(run.settings)).collect();
        print_table(&runs, &reports);
    }
    Ok(())
}

/// Runs the command with the arguments that follow `timing`.
pub fn main(arguments: &[String]) -> ExitCode {
    let Some((name, options)) = arguments.split_first().filter(|(name, _)| *name != "--help") else {
        println!("{HELP}");
        for parameter in Settings::default().parameters() {
            println!("  --{:<16}{}", parameter.name, parameter.value);
        }
        return ExitCode::SUCCESS;
    };
    match execute(name, options) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}\nhint: see `stria-sim timing --help`");
            ExitCode::from(2)
        }
    }
}
