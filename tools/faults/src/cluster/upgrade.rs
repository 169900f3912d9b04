//! `upgrade` takes a cluster under load from the previous release to this one, back, and forward
//! again, one node at a time. It then finalizes the upgrade and changes the replica count.
//! Without `--from`, this binary is the previous release, and also acts as the next one.
//!
//! Invariant: passes only when all histories are linearizable, no call needs more attempts than an
//! SDK makes by default, and the previous release refuses a finalized data directory.

use std::{
    io,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use stria_harness::cluster::{Cluster, NodeAddress};
use stria_placement::TEST_NEXT_RELEASE;

use super::{
    clients::Record,
    harness::{Report, end, form, new_cluster, under_load},
};
use crate::{client::Client, faults::ensure, options::Options};

/// Number of attempts that the AWS SDKs make by default.
const SDK_ATTEMPTS: u64 = 3;
/// Longest wait for the cluster to reach a state.
const WAIT_MAX: Duration = Duration::from_secs(180);
/// Time for which each mix of releases serves the clients.
const DWELL: Duration = Duration::from_secs(2);

/// The text of `stria cluster upgrade status` once the newest version is active.
const IS_COMPLETE: &str = "nothing is left to finalize";

/// A binary, and the way in which it is started.
#[derive(Clone, Copy)]
struct Release<'a> {
    binary: &'a Path,
    acts_as_next: bool,
}

impl Release<'_> {
    fn start_on(self, nodes: &mut Cluster, nth: usize) -> io::Result<()> {
        let (name, value) = TEST_NEXT_RELEASE;
        nodes.set_env(nth, name, self.acts_as_next.then_some(value));
        nodes.restart_with(nth, self.binary)
    }
}

/// The command `upgrade [--from BINARY]`. Returns whether nothing was found to be wrong.
///
/// # Errors
/// When the cluster does not form.
pub fn run(options: &Options) -> io::Result<bool> {
    let old = Release { binary: options.before.as_ref().unwrap_or(&options.binary), acts_as_next: false };
    let new = Release { binary: &options.binary, acts_as_next: options.before.is_none() };
    let home = options.data.join(format!("upgrade-{}", options.seed));
    std::fs::create_dir_all(&home)?;
    let places = NodeAddress::on_loopback(options.nodes.max(3))?;
    let mut nodes = new_cluster(&Options { binary: old.binary.into(), ..options.clone() }, &home, places)?;
    let (mut report, record) = (Report::default(), Record::new(options));
    form(&mut nodes, &mut report)?;
    restart(&mut nodes, 0, new)?;
    // Many releases keep the protocol version, and so have nothing to hold or to finalize.
    let has_new_version = !nodes.command(0, &["upgrade", "status"])?.contains(IS_COMPLETE);
    ensure(has_new_version || !new.acts_as_next, || {
        "the binary does not act as the next release".to_owned()
    })?;
    let driven = under_load(&mut nodes, &record, options.seed, |nodes| {
        if !has_new_version {
            report.line("unchanged     both releases have the same protocol version");
            return upgrade_and_roll_back(nodes, old, new, &mut report);
        }
        expect_refusal(nodes, &["upgrade", "finalize"], "older release")?;
        nodes.command(0, &["upgrade", "hold"])?;
        upgrade_and_roll_back(nodes, old, new, &mut report)?;
        wait_for_upgrade_status(nodes, "ready to be finalized; ON HOLD")?;
        finalize(nodes, &mut report)
    });
    let attempts = record.history().attempts_max;
    report.line(&format!("attempts      at most {attempts} for one call"));
    let checks = [driven, ensure(attempts <= SDK_ATTEMPTS, || format!("a call needed {attempts} attempts"))];
    record.history().findings.wrong.extend(checks.into_iter().filter_map(|it| Some(it.err()?.to_string())));
    let is_good = end(&mut nodes, &record, &home, &mut report)?;
    if is_good && has_new_version {
        (0..nodes.count()).try_for_each(|nth| check_refused(&mut nodes, nth, old, &home))?;
        report.line("refused       the previous release opens none of the data directories");
    }
    if is_good {
        std::fs::remove_dir_all(&home)?;
    } else {
        println!("KEPT  {} (histories of keys, stores, logs of the nodes)", home.display());
    }
    Ok(is_good)
}

fn wait_until(what: &str, mut holds: impl FnMut() -> bool) -> io::Result<()> {
    let begun = Instant::now();
    while !holds() {
        ensure(begun.elapsed() < WAIT_MAX, || format!("timed out waiting for {what}"))?;
        thread::sleep(Duration::from_millis(200));
    }
    Ok(())
}

/// Waits until every node reports that all nodes are up and all replicas are complete.
fn wait_until_healthy(nodes: &Cluster) -> io::Result<()> {
    let is_healthy = |nth| {
        nodes.status(nth).is_ok_and(|status| {
            status.is_available()
                && status.nodes.iter().all(|node| node.is_up && node.used_bytes.is_some())
                && status.replicas_missing == 0
                && status.pgs_moving == 0
        })
    };
    wait_until("a healthy cluster", || (0..nodes.count()).all(is_healthy))
}

/// Restarts one node with `release`, and changes the metadata through it while releases are mixed.
fn restart(nodes: &mut Cluster, nth: usize, release: Release<'_>) -> io::Result<()> {
    release.start_on(nodes, nth)?;
    wait_until_healthy(nodes)?;
    let bucket = format!("/made-by-{nth}-{}", nodes.status(nth)?.nodes[nth].incarnation);
    let endpoints = nodes.endpoints();
    for (method, at) in [("PUT", endpoints[nth])].into_iter().chain(endpoints.iter().map(|at| ("GET", *at))) {
        let response = Client::new(at).request(method, &bucket, b"")?;
        ensure(response.is_success(), || format!("{method} {bucket} at {at}: {}", response.status))?;
    }
    thread::sleep(DWELL);
    Ok(())
}

fn expect_refusal(nodes: &Cluster, words: &[&str], reason: &str) -> io::Result<()> {
    let outcome = nodes.command(0, words);
    ensure(outcome.as_ref().is_err_and(|error| error.to_string().contains(reason)), || {
        format!("{words:?}: {outcome:?}")
    })
}

/// Upgrades the nodes after the first, which has been upgraded, rolls all back and upgrades them.
fn upgrade_and_roll_back(
    nodes: &mut Cluster,
    old: Release<'_>,
    new: Release<'_>,
    report: &mut Report,
) -> io::Result<()> {
    for (name, release, first) in [("upgraded", new, 1), ("rolled back", old, 0), ("upgraded", new, 0)] {
        let begun = Instant::now();
        (first..nodes.count()).try_for_each(|nth| restart(nodes, nth, release))?;
        report.line(&format!("{name:<13} all nodes in {:.1} s", begun.elapsed().as_secs_f64()));
    }
    Ok(())
}

fn wait_for_upgrade_status(nodes: &Cluster, text: &str) -> io::Result<()> {
    let shows = |nth| nodes.command(nth, &["upgrade", "status"]).is_ok_and(|status| status.contains(text));
    wait_until(text, || (0..nodes.count()).all(shows))
}

fn finalize(nodes: &Cluster, report: &mut Report) -> io::Result<()> {
    let begun = Instant::now();
    nodes.command(0, &["upgrade", "finalize"])?;
    wait_for_upgrade_status(nodes, IS_COMPLETE)?;
    report.line(&format!("finalized     in {:.1} s", begun.elapsed().as_secs_f64()));
    for replicas in [2, 3] {
        nodes.command(0, &["set", "replicas", &replicas.to_string()])?;
        wait_until("the new replica count", || {
            let status = nodes.status(0);
            status.is_ok_and(|status| {
                status.nodes.iter().map(|node| node.pgs).sum::<usize>() == replicas * status.pgs
            })
        })?;
    }
    wait_until_healthy(nodes)
}

/// Checks that the previous release refuses a stopped node's data directory.
fn check_refused(nodes: &mut Cluster, nth: usize, old: Release<'_>, home: &Path) -> io::Result<()> {
    let started = old.start_on(nodes, nth);
    let log = std::fs::read_to_string(home.join(format!("node-{}.log", nth + 1)))?;
    let is_refused = started.is_err() && log.contains("use the newer release");
    ensure(is_refused, || format!("the previous release does not refuse node {}: {started:?}", nth + 1))
}
