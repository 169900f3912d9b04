//! Rounds of small writes whose cost is measured, and the servers that they are sent to.
//!
//! Invariant: each server has one data core, and a round fails when a request is refused.

use std::{io, net::SocketAddr, path::Path, time::Duration};

use stria_bench::{
    Measurement,
    s3::{Operation, S3Workload},
};
use stria_harness::cluster::Cluster;

use super::harness::{Report, form};
use crate::server::{Server, Setup, fill, launch, measure};

/// Size of the objects, in bytes.
pub const BODY_BYTES: usize = 1024;
/// Number of keys for each connection.
const KEYS: u64 = 100;
/// Number of rounds whose median is reported.
pub const ROUNDS: usize = 5;
/// How long requests are sent in each round.
pub const ROUND: Duration = Duration::from_secs(1);

/// Forms a cluster of three hosts with one data core each, of which the first is the primary of all
/// placement groups.
pub fn form_with_one_primary(hosts: Cluster, report: &mut Report) -> io::Result<Cluster> {
    let mut hosts = hosts.with_cores(1);
    form(&mut hosts, report)?;
    (2..=3).try_for_each(|id| hosts.order("drain", id))?;
    hosts.wait_for_replicas(2)?;
    make_bucket(hosts.endpoints()[0])?;
    Ok(hosts)
}

/// Starts a server on its own, and makes the bucket.
pub fn start_alone(program: &Path, data: &Path) -> io::Result<(Server, SocketAddr)> {
    let setup = Setup { flags: ["--memory", "1G"].map(str::to_owned).to_vec(), ..Setup::new(program, data)? };
    let (server, _) = launch(&setup, 1, &data.with_extension("log"))?;
    make_bucket(setup.listen)?;
    Ok((server, setup.listen))
}

fn make_bucket(at: SocketAddr) -> io::Result<()> {
    fill(at, 1, BODY_BYTES as u64)
}

/// Returns the median of one number over all rounds.
pub fn median<R>(rounds: &[R], of: impl Fn(&R) -> f64) -> f64 {
    stria_bench::median(rounds.iter().map(of)).unwrap_or(0.0)
}

/// Overwrites small objects for one round, in a closed loop.
pub fn round(at: SocketAddr, connections: usize, watched: &[&Server]) -> io::Result<Measurement> {
    let workload =
        S3Workload::new(Operation::Put, BODY_BYTES as u64, Some(KEYS * connections as u64), connections);
    measure(at, workload, ROUND, watched)
}

/// Returns the mean CPU time per request of some of the watched servers, in microseconds.
pub fn cpu_us(round: &Measurement, servers: std::ops::Range<usize>) -> f64 {
    let seconds = round.server_cpu_seconds.get(servers.clone()).unwrap_or_default();
    seconds.iter().sum::<f64>() * 1e6 / servers.len() as f64 / round.total.count as f64
}
