//! What a small write costs in a cluster, beside a server on its own; and what requests cost such a server, beside an earlier program.
//!
//! Invariant: only processor time and waits are told, and nothing is demanded of them here; `distance` has a demand of its own. Each server has one data core. One thread drives.

use std::{
    io,
    net::SocketAddr,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use super::{
    distance,
    nodes::{Nodes, Place},
    trial::{Report, form},
};
use crate::{
    client::Client,
    faults::demand,
    options::Options,
    percentile::percentile,
    server::{Server, Setup},
    worker::BUCKET,
};

pub const BODY: [u8; 1024] = [b'x'; 1024];
/// Number of keys that each connection writes, one after the other.
const KEYS: u64 = 100;
/// With how many connections at once a cluster is tried, and how often with each.
const CONNECTIONS: [usize; 3] = [1, 16, 64];
pub const ROUNDS: usize = 5;
/// The same for two programs that are compared.
const COMPARED_CONNECTIONS: usize = 16;
const COMPARED_ROUNDS: usize = 30;
/// How long requests are sent in each round.
pub const ROUND: Duration = Duration::from_secs(1);

/// What one round of requests took.
pub struct Round {
    /// Processor time of each server that was watched, for each request, nanoseconds.
    pub cpu_ns: Vec<u64>,
    /// The median wait, nanoseconds.
    pub wait_ns: u64,
    /// Requests a second.
    pub per_s: u64,
}

/// The commands `cluster --cost [--before PATH]` and `cluster --far`. Returns true.
///
/// # Errors
/// When a server does not start or refuses a request, and those of [`distance::tell`].
pub fn run(options: &Options) -> io::Result<bool> {
    let (home, mut report) = (options.data.join(format!("cluster-cost-{}", options.seed)), Report::default());
    std::fs::create_dir_all(&home)?;
    match &options.before {
        Some(before) => compare([before, before, &options.binary], &home, &mut report)?,
        None if options.is_far => distance::tell(options, &home, &mut report)?,
        None => in_cluster(options, &home, &mut report)?,
    }
    std::fs::write(home.with_extension("txt"), report.text())?;
    std::fs::remove_dir_all(&home)?;
    Ok(true)
}

/// Writes through the one node that is the primary of all placement groups, in turn with a server on its own.
fn in_cluster(options: &Options, home: &Path, report: &mut Report) -> io::Result<()> {
    let places = (1..=3).map(Place::on_loopback).collect::<io::Result<_>>()?;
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
        report.say(&format!(
            "{connections:>3} connections: processor time of a backup {:.1} us, of the primary {:.1}, alone {:.1}; p50 {:.0} us, alone {:.0}; {} a second, alone {}",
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

/// Forms a cluster of three nodes with one data core each, of which the first is the primary of all placement groups.
pub fn form_with_one_primary(nodes: Nodes, report: &mut Report) -> io::Result<Nodes> {
    let mut nodes = nodes.with_cores(1);
    form(&mut nodes, report)?;
    (2..=3).try_for_each(|node| nodes.order("drain", node))?;
    nodes.wait_for_backups(2)?;
    Ok(nodes)
}

/// Sends the same requests to servers on their own, in turn. The first two programs are the same one: they show how much rounds differ anyway.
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
            report.say(&format!("{method} {nth:>2}: before {} and {} ns, now {}", ns[0], ns[1], ns[2]));
            same.push(1_000 * ns[1] / ns[0]);
            other.push(1_000 * ns[2] / ns[0]);
        }
        for (what, mut ratios) in [("before against before", same), ("now against before", other)] {
            let [low, middle, high] =
                [250, 500, 750].map(|permille| percentile(&mut ratios, permille).unwrap_or(0) as f64 / 1e3);
            report.say(&format!("{method}, {what}: median {middle:.3}, quartiles {low:.3} to {high:.3}"));
        }
    }
    servers.into_iter().try_for_each(|(server, _)| server.stop())
}

/// Starts a server on its own, and makes the bucket.
pub fn start_alone(program: &Path, data: &Path) -> io::Result<(Server, SocketAddr)> {
    let setup = Setup { flags: ["--memory", "1G"].map(str::to_owned).to_vec(), ..Setup::new(program, data)? };
    let (server, _) = setup.start(1, &data.with_extension("log"))?;
    let made = Client::new(setup.listen).request("PUT", &format!("/{BUCKET}"), b"")?;
    demand(made.is_success(), || format!("the bucket was not made: {}", made.status))?;
    Ok((server, setup.listen))
}

/// The median of one figure of all rounds.
pub fn median<R>(rounds: &[R], of: &dyn Fn(&R) -> u64) -> u64 {
    percentile(&mut rounds.iter().map(of).collect::<Vec<_>>(), 500).unwrap_or(0)
}

/// Sends requests for a while, through each connection one after the other.
pub fn round(method: &str, at: SocketAddr, connections: usize, watched: &[&Server]) -> io::Result<Round> {
    let body: &[u8] = if method == "PUT" { &BODY } else { b"" };
    let before: Vec<u64> = watched.iter().map(|server| server.cpu_ns()).collect();
    let begun = Instant::now();
    let send = |connection: usize| {
        let (mut client, mut waits) = (Client::new(at), Vec::new());
        // What is read was written before.
        while begun.elapsed() < ROUND || (waits.len() as u64) < KEYS {
            let (key, asked) = (waits.len() as u64 % KEYS, Instant::now());
            let answer = client.request(method, &format!("/{BUCKET}/{connection}-{key}"), body)?;
            demand(answer.is_success(), || format!("{method}: {}", answer.status))?;
            waits.push(asked.elapsed().as_nanos() as u64);
        }
        Ok(waits)
    };
    let waits: io::Result<Vec<Vec<u64>>> = thread::scope(|scope| {
        let threads: Vec<_> = (0..connections).map(|nth| scope.spawn(move || send(nth))).collect();
        threads.into_iter().map(|thread| thread.join().expect("no panic")).collect()
    });
    let mut waits = waits?.concat();
    let count = waits.len() as u64;
    Ok(Round {
        cpu_ns: watched
            .iter()
            .zip(before)
            .map(|(server, before)| (server.cpu_ns() - before) / count)
            .collect(),
        wait_ns: percentile(&mut waits, 500).unwrap_or(0),
        per_s: (count as f64 / begun.elapsed().as_secs_f64()) as u64,
    })
}
