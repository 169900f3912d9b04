//! Rounds of small requests whose cost is measured, and the servers that they are sent to.
//!
//! Invariant: each server has one data core, and a round fails when a request is refused. Each
//! connection has a thread.

use std::{
    io,
    net::SocketAddr,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use super::{
    harness::{Report, form},
    nodes::Nodes,
};
use crate::{
    client::Client,
    faults::ensure,
    percentile::percentile,
    server::{Server, Setup},
    worker::BUCKET,
};

pub const BODY: [u8; 1024] = [b'x'; 1024];
/// Number of keys that each connection writes, one after the other.
const KEYS: u64 = 100;
/// Number of rounds whose median is reported.
pub const ROUNDS: usize = 5;
/// How long requests are sent in each round.
pub const ROUND: Duration = Duration::from_secs(1);

/// Measurements of one round of requests.
pub struct Round {
    /// Processor time of each server that was watched, for each request, nanoseconds.
    pub cpu_ns: Vec<u64>,
    /// The median wait, nanoseconds.
    pub wait_ns: u64,
    /// Requests a second.
    pub per_s: u64,
}

/// Forms a cluster of three nodes with one data core each, of which the first is the primary of all
/// placement groups.
pub fn form_with_one_primary(nodes: Nodes, report: &mut Report) -> io::Result<Nodes> {
    let mut nodes = nodes.with_cores(1);
    form(&mut nodes, report)?;
    (2..=3).try_for_each(|node| nodes.order("drain", node))?;
    nodes.wait_for_replicas(2)?;
    Ok(nodes)
}

/// Starts a server on its own, and makes the bucket.
pub fn start_alone(program: &Path, data: &Path) -> io::Result<(Server, SocketAddr)> {
    let setup = Setup { flags: ["--memory", "1G"].map(str::to_owned).to_vec(), ..Setup::new(program, data)? };
    let (server, _) = setup.start(1, &data.with_extension("log"))?;
    let made = Client::new(setup.listen).request("PUT", &format!("/{BUCKET}"), b"")?;
    ensure(made.is_success(), || format!("the bucket was not made: {}", made.status))?;
    Ok((server, setup.listen))
}

/// Returns the median of one measurement over all rounds.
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
        // Every key that is read has been written before.
        while begun.elapsed() < ROUND || (waits.len() as u64) < KEYS {
            let (key, asked) = (waits.len() as u64 % KEYS, Instant::now());
            let response = client.request(method, &format!("/{BUCKET}/{connection}-{key}"), body)?;
            ensure(response.is_success(), || format!("{method}: {}", response.status))?;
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
