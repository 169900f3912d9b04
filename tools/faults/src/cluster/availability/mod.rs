//! `stria-faults availability`: how long clients wait when hosts or drives fail, and that nothing
//! fails over when they are merely slow. All parts run with the default timeouts.
//!
//! Invariant: a part passes only if its histories are linearizable. The pauses are printed beside
//! their targets. They fail the part only with `--nightly`, because they need an optimized build
//! and a quiet machine.

mod drives;
mod hosts;
mod pair;

use std::{
    fs, io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use stria_api::cluster::ClusterStatus;
use stria_harness::{Topology, cluster::Cluster};

use super::{
    clients::Record,
    harness::{Report, check_histories, form, under_load},
};
use crate::{
    client::Client,
    faults::ensure,
    options::Options,
    server::{Setup, TIMEOUT},
};

/// The longest wait for a state of the cluster.
const WAIT_MAX: Duration = Duration::from_secs(600);
/// The pause between two metadata changes on a slow cluster.
const BUCKET_INTERVAL: Duration = Duration::from_secs(15);
/// The target for the time from the first start until three hosts with one drive each serve.
const FORMING_MAX: Duration = Duration::from_secs(5);
/// A call that takes this long is described in the report.
const LONG_CALL: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(100);

type Part = fn(&Options, &Path) -> io::Result<bool>;

const PARTS: [(&str, Part); 8] = [
    ("failover", hosts::failover),
    ("rolling-restart", |options, home| hosts::rolling_restart(options, home, 1)),
    ("rolling-restart-drives", |options, home| hosts::rolling_restart(options, home, 2)),
    ("six-drives", |options, home| drives::losses(options, home, 6)),
    ("twelve-drives", |options, home| drives::losses(options, home, 12)),
    ("busy-cpus", hosts::busy_cpus),
    ("slow-flushes", drives::slow_flushes),
    ("pair", pair::run),
];

/// Whether `--only` may select this name.
pub fn is_part(name: &str) -> bool {
    PARTS.iter().any(|(known, _)| *known == name)
}

/// Runs the selected parts. Returns whether all have passed.
///
/// # Errors
/// If a cluster does not form.
pub fn run(options: &Options) -> io::Result<bool> {
    for (name, part) in PARTS {
        if options.only.as_deref().is_some_and(|only| only != name) {
            continue;
        }
        let home: PathBuf = std::path::absolute(options.data.join(format!("{name}-{}", options.seed)))?;
        fs::create_dir_all(&home)?;
        println!("{name}: seed {}, {}", options.seed, options.binary.display());
        if !part(options, &home)? {
            println!("KEPT  {} (histories of keys, stores, logs of the hosts)", home.display());
            return Ok(false);
        }
        fs::remove_dir_all(&home)?;
    }
    Ok(true)
}

/// Describes hosts that share this machine.
fn setup(options: &Options, home: &Path, host_count: u8, drives_per_host: usize) -> io::Result<Setup> {
    let topology = if host_count > 1 { Topology::Hosts } else { Topology::Drives };
    let memory_mib = Some(if drives_per_host > 1 { 256 } else { 1_024 });
    let setup = Setup::new(&options.binary, home)?.with_env("STRIA_PIN", "false");
    let drive_count = drives_per_host;
    Ok(Setup { topology, host_count, drives_per_host, drive_count, memory_mib, timeout: TIMEOUT, ..setup })
}

/// Forms the cluster, runs `prepare`, and then `faults` under load. Returns whether both succeeded
/// and the histories are linearizable.
fn run_under_load(
    options: &Options,
    setup: &Setup,
    prepare: impl FnOnce(&Cluster) -> io::Result<()>,
    faults: impl FnOnce(&mut Cluster, &Record) -> io::Result<()>,
) -> io::Result<bool> {
    let (mut hosts, mut report) = (Cluster::of(setup), Report::default());
    let forming_time = form(&mut hosts, &mut report)?;
    if setup.host_count > 1 && setup.drives_per_host == 1 {
        compare(options, "time to form the cluster", forming_time, FORMING_MAX)?;
    }
    prepare(&hosts)?;
    wait_until_settled(&hosts)?;
    wait_until_all_pgs_serve(&hosts)?;
    let record = Record::new(options).with_long_call(LONG_CALL);
    let outcome = under_load(&mut hosts, &record, options.seed, |hosts| faults(hosts, &record));
    record.history().findings.wrong.extend(outcome.err().map(|error| error.to_string()));
    check_histories(&mut hosts, &record, &setup.data, &mut report)
}

fn wait_for_status(
    hosts: &Cluster,
    nth: usize,
    what: &str,
    condition: impl Fn(&ClusterStatus) -> bool,
) -> io::Result<ClusterStatus> {
    let begun = Instant::now();
    loop {
        if let Some(status) = hosts.status(nth).ok().filter(&condition) {
            return Ok(status);
        }
        ensure(begun.elapsed() < WAIT_MAX, || format!("no {what} after {WAIT_MAX:?}"))?;
        thread::sleep(POLL);
    }
}

fn are_all_in_sync(status: &ClusterStatus) -> bool {
    status.drives.iter().all(|drive| drive.is_up && drive.sync == stria_placement::SyncState::InSync)
}

/// Waits until every drive is in sync, and has its replicas and primaries back.
fn wait_until_settled(hosts: &Cluster) -> io::Result<ClusterStatus> {
    wait_for_status(hosts, 0, "settled cluster", |status| {
        status.leader.is_some()
            && are_all_in_sync(status)
            && status.pgs_moving + status.pgs_misplaced + status.pgs_unavailable == 0
            && status.drives.iter().all(|drive| drive.primary_pgs > 0)
    })
}

/// Waits until every PG is active. The status of a new cluster does not show those that are still
/// activating, but DeleteBucket needs a response from all.
fn wait_until_all_pgs_serve(hosts: &Cluster) -> io::Result<()> {
    let mut client = Client::new(hosts.endpoints()[0]).within(WAIT_MAX);
    for method in ["PUT", "DELETE"] {
        let response = client.request(method, "/all-pgs", b"")?;
        ensure(response.is_success(), || format!("{method} of a bucket has failed: {}", response.status))?;
    }
    Ok(())
}

/// Runs `fault`, and returns the longest time that a call took which was in progress meanwhile. Its
/// retries count too.
fn longest_pause(record: &Record, fault: impl FnOnce() -> io::Result<()>) -> io::Result<Duration> {
    let begun = record.now();
    fault()?;
    let ended = record.now();
    let waits_since = Instant::now();
    while !record.have_all_called_since(ended) {
        ensure(waits_since.elapsed() < WAIT_MAX, || "a client gets no response".to_owned())?;
        thread::sleep(POLL);
    }
    let history = record.history();
    let calls = history.writes.iter().chain(&history.reads);
    let during = calls.filter(|call| call.ended >= begun && call.begun <= ended);
    Ok(Duration::from_nanos(during.map(|call| call.ended - call.begun).max().unwrap_or(0)))
}

/// Prints a measured time beside its target.
fn compare(options: &Options, what: &str, measured: Duration, target: Duration) -> io::Result<()> {
    let verdict = if measured <= target { "" } else { ", MISSED" };
    println!("{what}: {measured:.2?} (target {target:?}{verdict})");
    ensure(measured <= target || !options.is_gate, || format!("{what} exceeds {target:?}"))
}

/// Checks for `--seconds` that no drive goes down or out of sync, and that the leader stays.
/// Buckets are created meanwhile, so that Raft writes too.
fn expect_no_failover(options: &Options, hosts: &Cluster) -> io::Result<()> {
    let (stop, stopped) = mpsc::channel();
    let endpoints = hosts.endpoints();
    let creation = thread::spawn(move || create_buckets(&endpoints, &stopped));
    let outcome = watch_for_failover(options, hosts);
    drop(stop);
    let created = creation.join().expect("the client does not panic");
    outcome.and(created)
}

/// Creates a bucket through each host in turn, until `stopped` is disconnected.
fn create_buckets(endpoints: &[SocketAddr], stopped: &mpsc::Receiver<()>) -> io::Result<()> {
    for (number, endpoint) in endpoints.iter().cycle().enumerate() {
        if stopped.recv_timeout(BUCKET_INTERVAL) != Err(mpsc::RecvTimeoutError::Timeout) {
            break;
        }
        let mut client = Client::new(*endpoint).within(WAIT_MAX);
        let response = client.request("PUT", &format!("/created-{number}"), b"")?;
        ensure(response.is_success(), || format!("bucket {number} was not created: {}", response.status))?;
    }
    Ok(())
}

fn watch_for_failover(options: &Options, hosts: &Cluster) -> io::Result<()> {
    let (begun, before) = (Instant::now(), hosts.status(0)?);
    let primaries = |status: &ClusterStatus| Vec::from_iter(status.drives.iter().map(|it| it.primary_pgs));
    while begun.elapsed().as_secs() < options.seconds {
        let (status, at) = (hosts.status(0)?, begun.elapsed());
        ensure(are_all_in_sync(&status), || format!("a drive is down or out of sync after {at:.1?}"))?;
        ensure(status.leader == before.leader, || format!("the Raft leader has changed after {at:.1?}"))?;
        ensure(primaries(&status) == primaries(&before), || format!("primaries have moved after {at:.1?}"))?;
        thread::sleep(2 * POLL);
    }
    println!("no failover in {} s", options.seconds);
    Ok(())
}
