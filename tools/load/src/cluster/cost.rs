//! Compares the cost of a small write in a cluster with a standalone server, and the cost of
//! requests on a standalone server with an earlier binary.
//!
//! CPU time and latency are reported but not checked here; `latency` has its own check. Each server
//! has one data core.

use std::{io, path::Path};

use super::{
    harness::Report,
    latency,
    nodes::{NodeAddress, Nodes},
    rounds::{ROUNDS, Round, form_with_one_primary, median, round, start_alone},
};
use crate::{options::Options, percentile::percentile, server::Server};

/// With how many connections at once a cluster is tried.
const CONNECTIONS: [usize; 3] = [1, 16, 64];
/// With how many connections two programs are compared, and how often.
const COMPARED_CONNECTIONS: usize = 16;
const COMPARED_ROUNDS: usize = 30;

/// The commands `cluster --cost [--before PATH]` and `cluster --far`. Returns true.
///
/// # Errors
/// When a server does not start or refuses a request, and those of [`latency::measure`].
pub fn run(options: &Options) -> io::Result<bool> {
    let (home, mut report) = (options.data.join(format!("cluster-cost-{}", options.seed)), Report::default());
    std::fs::create_dir_all(&home)?;
    match &options.before {
        Some(before) => compare([before, before, &options.binary], &home, &mut report)?,
        None if options.is_far => latency::measure(options, &home, &mut report)?,
        None => in_cluster(options, &home, &mut report)?,
    }
    std::fs::write(home.with_extension("txt"), report.text())?;
    std::fs::remove_dir_all(&home)?;
    Ok(true)
}

/// Writes through the node that is the primary of all PGs, alternating with a standalone server.
fn in_cluster(options: &Options, home: &Path, report: &mut Report) -> io::Result<()> {
    let places = (1..=3).map(NodeAddress::on_loopback).collect::<io::Result<_>>()?;
    let mut nodes = form_with_one_primary(Nodes::new(options, home, places), report)?;
    let (alone, at) = start_alone(&options.binary, &home.join("alone"))?;
    let servers: Vec<&Server> = nodes.servers().collect();
    for connections in CONNECTIONS {
        let (mut three, mut one) = (Vec::new(), Vec::new());
        for _ in 0..ROUNDS {
            three.push(round("PUT", nodes.endpoints()[0], connections, &servers)?);
            one.push(round("PUT", at, connections, &[&alone])?);
        }
        let us = |rounds: &[Round], of: &dyn Fn(&Round) -> u64| median(rounds, of) as f64 / 1e3;
        report.line(&format!(
            "{connections:>3} connections: CPU time of a replica {:.1} us, of the primary {:.1}, alone {:.1}; p50 {:.0} us, alone {:.0}; {} a second, alone {}",
            us(&three, &|round| (round.cpu_ns[1] + round.cpu_ns[2]) / 2),
            us(&three, &|round| round.cpu_ns[0]),
            us(&one, &|round| round.cpu_ns[0]),
            us(&three, &|round| round.wait_ns),
            us(&one, &|round| round.wait_ns),
            median(&three, &|round| round.per_s),
            median(&one, &|round| round.per_s),
        ));
    }
    nodes.stop()
}

/// Sends the same requests to servers on their own, in turn. The first two programs are the same
/// one: they show how much rounds differ anyway.
fn compare(programs: [&Path; 3], home: &Path, report: &mut Report) -> io::Result<()> {
    let start = |(nth, program)| start_alone(program, &home.join(format!("alone-{nth}")));
    let servers: Vec<_> = programs.into_iter().enumerate().map(start).collect::<io::Result<_>>()?;
    for method in ["PUT", "GET"] {
        let (mut same, mut other) = (Vec::new(), Vec::new());
        for nth in 0..COMPARED_ROUNDS {
            let mut ns = [0; 3];
            // None of them always follows the same one.
            for turn in (0..3).map(|turn| (turn + nth) % 3) {
                let (server, at) = &servers[turn];
                ns[turn] = round(method, *at, COMPARED_CONNECTIONS, &[server])?.cpu_ns[0];
            }
            report.line(&format!("{method} {nth:>2}: before {} and {} ns, now {}", ns[0], ns[1], ns[2]));
            same.push(1_000 * ns[1] / ns[0]);
            other.push(1_000 * ns[2] / ns[0]);
        }
        for (what, mut ratios) in [("before against before", same), ("now against before", other)] {
            let [low, middle, high] =
                [250, 500, 750].map(|permille| percentile(&mut ratios, permille).unwrap_or(0) as f64 / 1e3);
            report.line(&format!("{method}, {what}: median {middle:.3}, quartiles {low:.3} to {high:.3}"));
        }
    }
    servers.into_iter().try_for_each(|(server, _)| server.stop())
}
