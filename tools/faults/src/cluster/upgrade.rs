//! `upgrade` takes a cluster under load from the previous release to this one, back, and forward
//! again, one host at a time. It then finalizes the upgrade and changes the replica count.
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

use stria_harness::cluster::{Cluster, HostAddress};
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
    fn start_on(self, hosts: &mut Cluster, nth: usize) -> io::Result<()> {
        let (name, value) = TEST_NEXT_RELEASE;
        hosts.set_env(nth, name, self.acts_as_next.then_some(value));
        hosts.restart_with(nth, self.binary)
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
    let places = HostAddress::on_loopback(options.hosts.max(3))?;
    let mut hosts = new_cluster(&Options { binary: old.binary.into(), ..options.clone() }, &home, places)?;
    let (mut report, record) = (Report::default(), Record::new(options));
    form(&mut hosts, &mut report)?;
    restart(&mut hosts, 0, new)?;
    // Many releases keep the protocol version, and so have nothing to hold or to finalize.
    let has_new_version = !hosts.command(0, &["upgrade", "status"])?.contains(IS_COMPLETE);
    ensure(has_new_version || !new.acts_as_next, || {
        "the binary does not act as the next release".to_owned()
    })?;
    let driven = under_load(&mut hosts, &record, options.seed, |hosts| {
        if !has_new_version {
            report.line("unchanged     both releases have the same protocol version");
            return upgrade_and_roll_back(hosts, old, new, &mut report);
        }
        expect_refusal(hosts, &["upgrade", "finalize"], "older release")?;
        hosts.command(0, &["upgrade", "hold"])?;
        upgrade_and_roll_back(hosts, old, new, &mut report)?;
        wait_for_upgrade_status(hosts, "ready to be finalized; ON HOLD")?;
        finalize(hosts, &mut report)
    });
    let attempts = record.history().attempts_max;
    report.line(&format!("attempts      at most {attempts} for one call"));
    let checks = [driven, ensure(attempts <= SDK_ATTEMPTS, || format!("a call needed {attempts} attempts"))];
    record.history().findings.wrong.extend(checks.into_iter().filter_map(|it| Some(it.err()?.to_string())));
    let is_good = end(&mut hosts, &record, &home, &mut report)?;
    if is_good && has_new_version {
        (0..hosts.count()).try_for_each(|nth| check_refused(&mut hosts, nth, old, &home))?;
        report.line("refused       the previous release opens none of the data directories");
    }
    if is_good {
        std::fs::remove_dir_all(&home)?;
    } else {
        println!("KEPT  {} (histories of keys, stores, logs of the hosts)", home.display());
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

/// Waits until every host reports that all drives are up and all replicas are complete.
fn wait_until_healthy(hosts: &Cluster) -> io::Result<()> {
    let is_healthy = |nth| {
        hosts.status(nth).is_ok_and(|status| {
            status.is_available()
                && status.drives.iter().all(|drive| drive.is_up && drive.used_bytes.is_some())
                && status.replicas_missing == 0
                && status.pgs_moving == 0
        })
    };
    wait_until("a healthy cluster", || (0..hosts.count()).all(is_healthy))
}

/// Restarts one host with `release`, and changes the metadata through it while releases are mixed.
fn restart(hosts: &mut Cluster, nth: usize, release: Release<'_>) -> io::Result<()> {
    release.start_on(hosts, nth)?;
    wait_until_healthy(hosts)?;
    let bucket = format!("/made-by-{nth}-{}", hosts.status(nth)?.drives[nth].incarnation);
    let endpoints = hosts.endpoints();
    for (method, at) in [("PUT", endpoints[nth])].into_iter().chain(endpoints.iter().map(|at| ("GET", *at))) {
        let response = Client::new(at).request(method, &bucket, b"")?;
        ensure(response.is_success(), || format!("{method} {bucket} at {at}: {}", response.status))?;
    }
    thread::sleep(DWELL);
    Ok(())
}

fn expect_refusal(hosts: &Cluster, words: &[&str], reason: &str) -> io::Result<()> {
    let outcome = hosts.command(0, words);
    ensure(outcome.as_ref().is_err_and(|error| error.to_string().contains(reason)), || {
        format!("{words:?}: {outcome:?}")
    })
}

/// Upgrades the hosts after the first, which has been upgraded, rolls all back and upgrades them.
fn upgrade_and_roll_back(
    hosts: &mut Cluster,
    old: Release<'_>,
    new: Release<'_>,
    report: &mut Report,
) -> io::Result<()> {
    for (name, release, first) in [("upgraded", new, 1), ("rolled back", old, 0), ("upgraded", new, 0)] {
        let begun = Instant::now();
        (first..hosts.count()).try_for_each(|nth| restart(hosts, nth, release))?;
        report.line(&format!("{name:<13} all hosts in {:.1} s", begun.elapsed().as_secs_f64()));
    }
    Ok(())
}

fn wait_for_upgrade_status(hosts: &Cluster, text: &str) -> io::Result<()> {
    let shows = |nth| hosts.command(nth, &["upgrade", "status"]).is_ok_and(|status| status.contains(text));
    wait_until(text, || (0..hosts.count()).all(shows))
}

fn finalize(hosts: &Cluster, report: &mut Report) -> io::Result<()> {
    let begun = Instant::now();
    hosts.command(0, &["upgrade", "finalize"])?;
    wait_for_upgrade_status(hosts, IS_COMPLETE)?;
    report.line(&format!("finalized     in {:.1} s", begun.elapsed().as_secs_f64()));
    for replicas in [2, 3] {
        hosts.command(0, &["set", "replicas", &replicas.to_string()])?;
        wait_until("the new replica count", || {
            let status = hosts.status(0);
            status.is_ok_and(|status| {
                status.drives.iter().map(|drive| drive.pgs).sum::<usize>() == replicas * status.pgs
            })
        })?;
    }
    wait_until_healthy(hosts)
}

/// Checks that the previous release refuses a stopped host's data directory.
fn check_refused(hosts: &mut Cluster, nth: usize, old: Release<'_>, home: &Path) -> io::Result<()> {
    let started = old.start_on(hosts, nth);
    let log = std::fs::read_to_string(home.join(format!("host-{}.log", nth + 1)))?;
    let is_refused = started.is_err() && log.contains("use the newer release");
    ensure(is_refused, || format!("the previous release does not refuse host {}: {started:?}", nth + 1))
}
