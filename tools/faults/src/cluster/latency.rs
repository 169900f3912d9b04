//! How long a small write waits when the hosts are far from each other, beside a server on its own
//! and a round trip of the same distance.
//!
//! Invariant: passes only when at the largest distance a write waits one round trip longer than
//! alone, not none and not two. One thread drives.

use std::{
    io::{self, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    path::Path,
    thread,
    time::Instant,
};

use stria_bench::LatencyHistogram;
use stria_harness::{cluster::Cluster, relay::Relay};

use super::{
    harness::{Report, new_cluster},
    network::{CLIENTS, Network},
    rounds::{BODY_BYTES, ROUND, ROUNDS, cpu_us, form_with_one_primary, median, round, start_alone},
};
use crate::{faults::ensure, options::Options, server::Server};

/// The delays that are tried, in each direction, microseconds.
const ONE_WAY_US: [u64; 4] = [0, 500, 2_000, 10_000];
/// With how many connections at once the largest distance is tried too.
const MANY_CONNECTIONS: usize = 256;

/// Writes sequentially through the primary of all PGs, at each network delay.
pub fn measure(options: &Options, home: &Path, report: &mut Report) -> io::Result<()> {
    let (Some(network), relay) = (Network::unless_refused(3), Relay::default()) else { return Ok(()) };
    network.lead_through(&relay)?;
    let mut hosts = form_with_one_primary(new_cluster(options, home, network.places())?, report)?;
    let (alone, at) = start_alone(&options.binary, &home.join("alone"))?;
    let echo = relay.open(CLIENTS, start_echo()?)?;
    let mut round_trips = 0.0;
    for one_way_us in ONE_WAY_US {
        relay.delay(one_way_us);
        let mut waits_us = Vec::new();
        for _ in 0..ROUNDS {
            let put = |at| round(at, 1, &[]).map(|round| round.total.latency.p50_us);
            waits_us.push([put(hosts.endpoints()[0])?, put(at)?, round_trip_us(echo)?]);
        }
        let [three, one, trip] = [0, 1, 2].map(|nth| median(&waits_us, |waits| waits[nth]));
        round_trips = (three - one) / trip;
        report.line(&format!(
            "{one_way_us:>6} us each way: p50 {three:.0} us, alone {one:.0}, a round trip {trip:.0}; {round_trips:.2} round trips more, {:.0} us beyond one",
            three - one - trip
        ));
    }
    report_batching(&hosts, report)?;
    alone.stop()?;
    hosts.stop()?;
    ensure(round_trips.round() == 1.0, || format!("a write takes {round_trips:.2} round trips"))
}

/// Reports a replica's cost per write under high concurrency. With network delay, writes are
/// batched, so few wake-ups and flushes remain in that number.
fn report_batching(hosts: &Cluster, report: &mut Report) -> io::Result<()> {
    let backups: Vec<&Server> = hosts.servers().skip(1).collect();
    let rounds = (0..ROUNDS).map(|_| round(hosts.endpoints()[0], MANY_CONNECTIONS, &backups));
    let rounds: Vec<_> = rounds.collect::<io::Result<_>>()?;
    let us = median(&rounds, |round| cpu_us(round, 0..2));
    let per_s = median(&rounds, |round| round.total.per_second);
    report.line(&format!(
        "{MANY_CONNECTIONS} connections at that distance: CPU time of a replica {us:.1} us; {per_s:.0} a second"
    ));
    Ok(())
}

/// Starts an echo server that serves one connection at a time until the process exits.
fn start_echo() -> io::Result<SocketAddr> {
    let listener = TcpListener::bind((CLIENTS, 0))?;
    let address = listener.local_addr()?;
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let _ = stream.set_nodelay(true).and_then(|()| io::copy(&mut &stream, &mut &stream));
        }
    });
    Ok(address)
}

/// The median time until a body has come back from an echo, microseconds.
fn round_trip_us(echo: SocketAddr) -> io::Result<f64> {
    let (mut stream, mut body, mut waits) =
        (TcpStream::connect(echo)?, [0; BODY_BYTES], LatencyHistogram::default());
    stream.set_nodelay(true)?;
    let begun = Instant::now();
    while begun.elapsed() < ROUND {
        let sent = Instant::now();
        stream.write_all(&body)?;
        stream.read_exact(&mut body)?;
        waits.record(sent.elapsed());
    }
    Ok(waits.percentile(50.0).as_secs_f64() * 1e6)
}
