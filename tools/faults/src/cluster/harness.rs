//! The harness of a cluster test: forms a cluster, runs clients while faults are injected, and
//! finally reads every key through every host.
//!
//! Invariant: a run passes only when all histories are linearizable, each host's listing matches
//! its reads, and each host stayed within its memory budget.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use stria_bench::LatencyHistogram;
use stria_harness::cluster::{Cluster, HostAddress};

use super::{
    checker::check_all_keys,
    clients::{CLIENTS, Caller, Record, Wait},
};
use crate::{
    client::Client,
    faults::ensure,
    limits::{BUDGET, BUDGET_KIB},
    options::Options,
    server::{Setup, TIMEOUT},
    worker::{BUCKET, Findings, audit_list},
};

/// Timeout for the final reads of all keys through one host.
const SETTLE_MAX: Duration = Duration::from_secs(60);
/// After this time on one key, the other keys are read first.
const KEY_MAX: Duration = Duration::from_secs(2);

/// Lines that are printed at once, and kept for a file.
#[derive(Default)]
pub struct Report(String);

impl Report {
    /// Prints a line.
    pub fn line(&mut self, line: &str) {
        println!("{line}");
        self.0.push_str(line);
        self.0.push('\n');
    }

    /// All lines so far.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.0
    }
}

/// Forms the cluster and makes the bucket. Returns the time until all hosts served.
///
/// # Errors
/// When a host does not start, or the bucket cannot be made.
pub fn form(hosts: &mut Cluster, report: &mut Report) -> io::Result<Duration> {
    let took = hosts.form()?;
    report.line(&format!("formed        {:.1} s after the first start", took.as_secs_f64()));
    let made = Client::new(hosts.endpoints()[0]).request("PUT", &format!("/{BUCKET}"), b"")?;
    ensure(made.is_success(), || format!("the bucket was not made: {}", made.status))?;
    Ok(took)
}

/// Runs the clients while `work` runs.
///
/// # Errors
/// Those of `work`.
pub fn under_load(
    hosts: &mut Cluster,
    record: &Record,
    seed: u64,
    work: impl FnOnce(&mut Cluster) -> io::Result<()>,
) -> io::Result<()> {
    let (stop, endpoints) = (AtomicBool::new(false), hosts.live_hosts());
    thread::scope(|scope| {
        for client in 1..=CLIENTS {
            let caller = Caller::new(&endpoints, seed ^ client << 48, record);
            let mut caller = if client % 2 == 0 { caller.without_retries() } else { caller };
            let stop = &stop;
            scope.spawn(move || caller.load(stop));
        }
        let outcome = work(hosts);
        stop.store(true, Ordering::SeqCst);
        outcome
    })
}

/// How long calls waited, in words.
#[must_use]
pub fn waits(waits: &[Wait]) -> String {
    let latencies: LatencyHistogram =
        waits.iter().map(|wait| Duration::from_nanos(wait.ended - wait.begun)).collect();
    let [p50, p99, longest] =
        [50.0, 99.0, 100.0].map(|percent| latencies.percentile(percent).as_secs_f64() * 1e3);
    format!("p50 {p50:.1}, p99 {p99:.1}, longest {longest:.0} ms")
}

/// Like [`check_histories`], and also checks the logs and the memory of the hosts.
///
/// # Errors
/// When a file cannot be written.
pub fn end(hosts: &mut Cluster, record: &Record, home: &Path, report: &mut Report) -> io::Result<bool> {
    let is_correct = check_histories(hosts, record, home, report)?;
    let (errors, is_in_budget) = (hosts.errors(), hosts.peak_kib() <= BUDGET_KIB);
    let above = if is_in_budget { "" } else { ", ABOVE IT" };
    report.line(&format!("memory        {} MiB at most, budget {BUDGET}{above}", hosts.peak_kib() >> 10));
    list(report, "logged        ", &errors);
    Ok(is_correct && is_in_budget && errors.is_empty())
}

/// Reads every key through every host, stops the hosts, checks each key's history and reports.
/// Leaves the files needed for debugging in `home`. Returns whether nothing was wrong.
///
/// # Errors
/// When a file cannot be written.
pub fn check_histories(
    hosts: &mut Cluster,
    record: &Record,
    home: &Path,
    report: &mut Report,
) -> io::Result<bool> {
    let settled = record.now();
    let found = read_all(&hosts.live_hosts(), record);
    hosts.keep_pages(home);
    let stopped = hosts.stop();
    let mut history = record.history();
    history.findings.add(found);
    history.findings.wrong.extend(stopped.err().map(|error| error.to_string()));
    check_all_keys(&mut history, settled, home)?;
    list(report, "long          ", &history.long);
    let (writes, reads, findings) = (history.writes.len(), history.reads.len(), &history.findings);
    report.line(&format!(
        "completed     {writes} writes acknowledged, {reads} reads; {} rejected",
        findings.slow_downs
    ));
    report.line(&format!("writes        {}", waits(&history.writes)));
    report.line(&format!("reads         {}", waits(&history.reads)));
    report.line(&format!("lost          {}", findings.lost));
    report.line(&format!("torn          {}", findings.torn));
    report.line(&format!("wrong         {}", findings.wrong.len()));
    list(report, "  ", &findings.wrong);
    Ok(findings.are_none())
}

/// Reports the first `items`, each after `label`, and the number of the others.
fn list(report: &mut Report, label: &str, items: &[String]) {
    const LISTED_MAX: usize = 20;
    items.iter().take(LISTED_MAX).for_each(|item| report.line(&format!("{label}{item}")));
    if items.len() > LISTED_MAX {
        report.line(&format!("{label}and {} more", items.len() - LISTED_MAX));
    }
}

fn read_all(hosts: &[SocketAddr], record: &Record) -> Findings {
    let keys: Vec<String> = record.history().keys.keys().cloned().collect();
    thread::scope(|scope| {
        let reading = hosts.iter().map(|host| scope.spawn(|| read_through_host(*host, &keys, record)));
        let mut all = Findings::default();
        reading.collect::<Vec<_>>().into_iter().for_each(|one| all.add(one.join().expect("no panic")));
        all
    })
}

/// Reads every key through one host and compares its listing with the results. Repeats until they
/// match or [`SETTLE_MAX`] has passed, because a PG may still be changing its primary, and an
/// abandoned write may take effect in between.
fn read_through_host(host: SocketAddr, keys: &[String], record: &Record) -> Findings {
    let begun = Instant::now();
    loop {
        let findings = read_once(host, keys, record);
        if findings.are_none() || begun.elapsed() >= SETTLE_MAX {
            return findings;
        }
        thread::sleep(Duration::from_secs(1));
    }
}

fn read_once(host: SocketAddr, keys: &[String], record: &Record) -> Findings {
    let mut findings = Findings::default();
    let mut caller = Caller::new(&[host], 0, record).without_retries();
    let mut present = BTreeMap::new();
    for key in keys {
        let begun = Instant::now();
        match caller.read(key, &|| begun.elapsed() < KEY_MAX) {
            Some(held) => present.extend(held.map(|content| (key.clone(), content.size))),
            None => {
                findings.wrong.push(format!("{host} does not respond for {key} ({})", caller.failed()));
            }
        }
    }
    if !findings.are_none() {
        return findings;
    }
    if let Err(error) = audit_list(&mut Client::new(host), 50, &present, &mut findings) {
        findings.wrong.push(format!("{host} does not list: {error}"));
    }
    findings
}

/// Prepares the cluster that the options describe, with its data and logs in `home`.
pub fn new_cluster(options: &Options, home: &Path, places: Vec<HostAddress>) -> io::Result<Cluster> {
    let setup = Setup::new(&options.binary, home)?.with_flags(&["--memory", BUDGET]);
    let flags = Vec::from_iter(options.rebalance_rate.iter().map(|rate| format!("--rebalance-rate={rate}")));
    Ok(Cluster::new(Setup { timeout: TIMEOUT, ..setup }, &flags, places))
}
