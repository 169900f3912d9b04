//! `scaling` checks that costs stay flat as a server gets more hardware or data.
//!
//! For each *dimension* of `scaling.toml`, it starts two servers that differ only in that size. It
//! runs each *probe*, a request or a background job, on both, and compares their counters. A
//! counter may grow only as far as a *budget* permits.
//!
//! Invariant: no verdict rests on a duration. A probe fails if it has no counts or does nothing.

mod counts;
mod report;
mod requests;
mod subject;
mod table;
mod verdict;

use std::{
    fs, io,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use self::{
    report::{Comparison, abbreviated},
    subject::Subject,
    table::{Budget, Dimension, Probe, Table},
};
use crate::{faults::ensure, options::Options};

/// Only a server that hangs should reach this.
const TIMEOUT: Duration = Duration::from_secs(300);
/// The names of the two servers of a dimension.
const SIDES: [&str; 2] = ["small", "large"];

/// Runs the selected dimensions and probes. Returns whether all kept their budgets.
///
/// # Errors
/// If the table or the selection is invalid, or the results cannot be written.
pub fn run(options: &Options) -> io::Result<bool> {
    let text = options.table.as_ref().map(fs::read_to_string).transpose()?;
    let table = Table::parse(text.as_deref().unwrap_or(table::BUILT_IN))?;
    options.dimensions.iter().try_for_each(|name| table.check_dimension(name))?;
    options.probes.iter().try_for_each(|name| table.check_probe(name))?;
    let output = std::path::absolute(options.output.clone().unwrap_or_else(|| options.data.join("scaling")))?;
    fs::create_dir_all(&output)?;
    println!("Each cell has the counts at both sizes. * may grow within a budget; ! exceeds its limit.");
    let mut compared = 0;
    let mut failures = Vec::new();
    let share = table.dimensions.iter().skip(options.part - 1).step_by(options.parts);
    for dimension in share.filter(|dimension| is_selected(&options.dimensions, &dimension.name)) {
        let name = &dimension.name;
        let comparisons = run_dimension(options, &table, dimension, &output).unwrap_or_else(|error| {
            failures.push(format!("{name}: {error}"));
            Vec::new()
        });
        for comparison in &comparisons {
            failures.extend(
                comparison.failures.iter().map(|text| format!("{name}, {}: {text}", comparison.probe)),
            );
        }
        compared += comparisons.len();
        fs::write(output.join(format!("{name}.json")), serde_json::to_vec_pretty(&comparisons)?)?;
    }
    println!(
        "\n{compared} comparisons, {} failures; results and logs are in {}",
        failures.len(),
        output.display()
    );
    if !failures.is_empty() {
        println!("{}", failures.join("\n"));
        println!("hint: remove the growth, or give it a budget and a reason in tools/faults/scaling.toml");
        return Ok(false);
    }
    ensure(compared > 0, || "no selected probe applies to a selected dimension".to_owned())?;
    Ok(true)
}

fn is_selected(selection: &[String], name: &String) -> bool {
    selection.is_empty() || selection.contains(name)
}

/// Runs the selected probes, and repeats those that exceed a limit on new servers. Further rounds
/// would not undo an unlucky placement or a failover.
fn run_dimension(
    options: &Options,
    table: &Table,
    dimension: &Dimension,
    output: &Path,
) -> io::Result<Vec<Comparison>> {
    let attempt = |name: &str, selection: &[String]| -> io::Result<Vec<Comparison>> {
        let home = std::path::absolute(options.data.join(format!("scaling-{name}-{}", options.seed)))?;
        let comparisons = run_probes(options, table, dimension, selection, &home);
        for side in SIDES {
            // A server that could not be spawned has no log.
            let _ = fs::copy(home.join(side).join("server.log"), output.join(format!("{name}-{side}.log")));
        }
        fs::remove_dir_all(&home)?;
        comparisons
    };
    let mut comparisons = attempt(&dimension.name, &options.probes)?;
    let failed = comparisons.iter().filter(|comparison| !comparison.failures.is_empty());
    let failed = Vec::from_iter(failed.map(|comparison| comparison.probe.clone()));
    if !failed.is_empty() && !comparisons.iter().any(Comparison::has_error) {
        println!("Repeating the failed probes on new servers.");
        comparisons.retain(|comparison| comparison.failures.is_empty());
        comparisons.extend(attempt(&format!("{}-again", dimension.name), &failed)?);
    }
    Ok(comparisons)
}

fn run_probes(
    options: &Options,
    table: &Table,
    dimension: &Dimension,
    selection: &[String],
    home: &Path,
) -> io::Result<Vec<Comparison>> {
    let sizes = if options.is_quick { dimension.quick } else { dimension.full };
    report::print_heading(&dimension.name, sizes);
    let mut pair = on_both([0, 1], |side: usize| {
        Subject::new(options, table, dimension, sizes[side], &home.join(SIDES[side]))
    })?;
    let mut comparisons = Vec::new();
    let probes = table.probes.iter().filter(|probe| probe.applies_to(dimension, options.is_quick));
    for probe in probes.filter(|probe| is_selected(selection, &probe.name)) {
        let budgets = table.budgets_of(dimension, probe);
        let mut comparison = Comparison {
            dimension: dimension.name.clone(),
            sizes,
            probe: probe.name.clone(),
            reasons: budgets.iter().map(|budget| budget.reason.clone()).collect(),
            ..Comparison::default()
        };
        let begun = Instant::now();
        if let Err(error) = compare(&mut pair, probe, &budgets, &mut comparison) {
            comparison.failures.push(error.to_string());
        }
        comparison.seconds = begun.elapsed().as_secs_f64();
        comparison.print();
        let is_hung = comparison.has_error() && begun.elapsed() >= TIMEOUT;
        comparisons.push(comparison);
        if is_hung {
            break;
        }
    }
    Ok(comparisons)
}

/// Repeats a probe until it keeps its budgets, or until noise is no longer a plausible cause.
fn compare(
    pair: &mut [Subject; 2],
    probe: &Probe,
    budgets: &[&Budget],
    result: &mut Comparison,
) -> io::Result<()> {
    let allowed_rounds = if probe.is_job { 1..=3 } else { 2..=9 };
    on_both(pair.each_mut(), |subject| subject.run_uncounted(&probe.configure))?;
    let mut rounds = Vec::new();
    for number in 1..=*allowed_rounds.end() {
        rounds.push(on_both(pair.each_mut(), |subject| subject.round(probe))?);
        result.rounds = number;
        result.cpu_us = [0, 1].map(|side: usize| rounds.iter().map(|it| it[side].cpu_us).min().unwrap_or(0));
        result.counters = verdict::evaluate(&rounds, result.sizes, budgets);
        result.failures.clear();
        for (counter, growth) in result.counters.iter().filter(|(_, growth)| growth.is_excessive()) {
            let [small, large, limit] = [growth.small, growth.large, growth.limit].map(abbreviated);
            result
                .failures
                .push(format!("{} grew from {small} to {large}; the limit is {limit}", counter.name()));
        }
        if !rounds.iter().any(|both| both.iter().all(|round| round.counts[&probe.evidence] > 0.0)) {
            result.failures.push(format!("the probe did no work: {} is 0", probe.evidence.name()));
        }
        if allowed_rounds.contains(&number) {
            if result.failures.is_empty() {
                break;
            }
            // The next round should not meet the same burst of background work.
            thread::sleep(Duration::from_millis(30) * number as u32);
        }
    }
    Ok(())
}

/// Runs `action` for both servers at once, so that their waits overlap.
fn on_both<T: Send, R: Send>(
    inputs: [T; 2],
    action: impl Fn(T) -> io::Result<R> + Sync,
) -> io::Result<[R; 2]> {
    let action = &action;
    let [small, large] = thread::scope(|scope| {
        let threads = inputs.map(|input| scope.spawn(move || action(input)));
        threads.map(|thread| thread.join().unwrap_or_else(|_| Err(io::Error::other("the client panicked"))))
    });
    Ok([small?, large?])
}

/// Calls `found` until it returns a value or an error. The pauses grow, because polling is noise.
fn poll<T>(what: &str, mut found: impl FnMut() -> io::Result<Option<T>>) -> io::Result<T> {
    let begun = Instant::now();
    loop {
        if let Some(found) = found()? {
            return Ok(found);
        }
        ensure(begun.elapsed() < TIMEOUT, || format!("timed out waiting for {what}"))?;
        thread::sleep(Duration::from_millis(250) + begun.elapsed() / 8);
    }
}
