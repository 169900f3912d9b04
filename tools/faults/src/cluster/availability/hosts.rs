//! Three hosts are killed, restarted, or starved of CPU time.

use std::{
    io,
    path::Path,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use stria_bench::Random;
use stria_harness::cluster::Cluster;

use super::{
    compare, expect_no_failover, longest_pause, run_under_load, setup, wait_for_status, wait_until_settled,
};
use crate::{
    client::{BENCH_BUCKET, Client},
    options::Options,
    server::fill,
};

const HOSTS: u8 = 3;
/// The targets for the longest pause after a kill, and after one of the Raft leader's host.
const FAILOVER_MAX: Duration = Duration::from_secs(2);
const LEADER_FAILOVER_MAX: Duration = Duration::from_secs(4);
/// The target for the start of an election. Only its end is visible from outside.
const ELECTION_MAX: Duration = Duration::from_secs(2);
const RESTART_PAUSE_MAX: Duration = Duration::from_millis(500);
/// The time for which a killed host stays down.
const DOWNTIME: Duration = Duration::from_secs(5);
/// The number of spinning threads for each CPU.
const SPINNERS_PER_CPU: usize = 4;

fn fill_rows(options: &Options, hosts: &Cluster) -> io::Result<()> {
    let (address, begun) = (hosts.endpoints()[0], Instant::now());
    Client::new(address).request("PUT", &format!("/{BENCH_BUCKET}"), b"")?;
    fill(address, options.objects, 1)?;
    println!("filled        {} objects in {:.0?}", options.objects, begun.elapsed());
    Ok(())
}

/// Kills the host `nth` for [`DOWNTIME`]. Returns the time until another host led Raft.
fn kill(hosts: &mut Cluster, nth: usize) -> io::Result<Duration> {
    let (begun, survivor) = (Instant::now(), (nth + 1) % hosts.count());
    hosts.kill(nth)?;
    wait_for_status(hosts, survivor, "leader", |it| it.leader.is_some_and(|id| usize::from(id) != nth + 1))?;
    let elected = begun.elapsed();
    thread::sleep(DOWNTIME.saturating_sub(elected));
    Ok(elected)
}

/// Kills one host at a time. Every third kill hits the Raft leader.
pub(super) fn failover(options: &Options, home: &Path) -> io::Result<bool> {
    let prepare = |hosts: &Cluster| fill_rows(options, hosts);
    run_under_load(options, &setup(options, home, HOSTS, 1)?, prepare, |hosts, record| {
        let mut random = Random::new(options.seed);
        let [mut of_follower, mut of_leader, mut election] = [Duration::ZERO; 3];
        for round in 1..=options.kills {
            let leader = usize::from(wait_until_settled(hosts)?.leader.unwrap_or(1)) - 1;
            let distance = if round % 3 == 0 { 0 } else { 1 + random.below(2) as usize };
            let (nth, mut elected) = ((leader + distance) % hosts.count(), Duration::ZERO);
            let pause = longest_pause(record, || kill(hosts, nth).map(|took| elected = took))?;
            let on_return = longest_pause(record, || {
                hosts.start(nth)?;
                hosts.wait(nth)?;
                wait_until_settled(hosts).map(drop)
            })?;
            let role =
                if nth == leader { format!("leader, replaced in {elected:.2?}") } else { "follower".into() };
            println!("kill {round:<9}host {} ({role}): {pause:.2?}; at its return {on_return:.2?}", nth + 1);
            let longest = if nth == leader { &mut of_leader } else { &mut of_follower };
            *longest = pause.max(on_return).max(*longest);
            election = election.max(elected);
        }
        compare(options, "longest pause", of_follower, FAILOVER_MAX)?;
        compare(options, "longest pause without the Raft leader", of_leader, LEADER_FAILOVER_MAX)?;
        compare(options, "longest time until a new leader", election, ELECTION_MAX)
    })
}

/// Stops and starts each host in turn, as an upgrade does.
pub(super) fn rolling_restart(options: &Options, home: &Path, drives_per_host: usize) -> io::Result<bool> {
    let prepare = |hosts: &Cluster| fill_rows(options, hosts);
    run_under_load(options, &setup(options, home, HOSTS, drives_per_host)?, prepare, |hosts, record| {
        let mut longest = Duration::ZERO;
        for nth in 0..hosts.count() {
            let restart = longest_pause(record, || hosts.restart_with(nth, &options.binary))?;
            let rejoin = longest_pause(record, || wait_until_settled(hosts).map(drop))?;
            println!("restart       host {}: {restart:.2?}; while it rejoins {rejoin:.2?}", nth + 1);
            longest = longest.max(restart).max(rejoin);
        }
        compare(options, "longest pause", longest, RESTART_PAUSE_MAX)
    })
}

/// Makes the hosts compete with threads that never sleep.
pub(super) fn busy_cpus(options: &Options, home: &Path) -> io::Result<bool> {
    let spinners = SPINNERS_PER_CPU * thread::available_parallelism()?.get();
    let faults = |hosts: &mut Cluster, _: &_| {
        let is_over = AtomicBool::new(false);
        thread::scope(|scope| {
            for _ in 0..spinners {
                scope.spawn(|| {
                    while !is_over.load(Relaxed) {
                        std::hint::spin_loop()
                    }
                });
            }
            let outcome = expect_no_failover(options, hosts);
            is_over.store(true, Relaxed);
            outcome
        })
    };
    run_under_load(options, &setup(options, home, HOSTS, 2)?, |_| Ok(()), faults)
}
