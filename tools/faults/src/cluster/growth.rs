//! A store with objects becomes a cluster of three hosts while clients write; then a fourth host
//! joins, and one leaves.
//!
//! Invariant: passes only when every object is found as it was put, in the end at hosts that have
//! it as a copy, and all histories are linearizable. One thread drives.

use std::{
    io,
    net::SocketAddr,
    path::Path,
    sync::atomic::{AtomicU64, Ordering},
    thread,
    time::{Duration, Instant},
};

use stria_bench::Random;
use stria_harness::cluster::{Cluster, HostAddress};

use super::{
    clients::Record,
    harness::{Report, end, new_cluster, under_load, waits},
};
use crate::{
    client::Client,
    faults::ensure,
    options::Options,
    server::{Setup, launch},
    worker::BUCKET,
};

/// The bucket of the objects that are there before.
const OLD: &str = "old";
/// Threads that put or compare objects.
const THREADS: usize = 16;
/// One in this many objects is large enough to be stored outside the log.
const LARGE_EVERY: u64 = 200;
/// Duration of the baseline load before the cluster changes.
const USUAL: Duration = Duration::from_secs(20);
/// The pause between two PG moves is shorter than this.
const STABLE_PERIOD: Duration = Duration::from_secs(3);
/// Longest time until all copies are complete.
const COPIES_MAX: Duration = Duration::from_secs(3_600);

/// The command `cluster --grow --objects N`. Returns whether nothing was found to be wrong.
///
/// # Errors
/// When a host does not start, or an object is not what was put.
pub fn run(options: &Options) -> io::Result<bool> {
    let home = options.data.join(format!("cluster-grows-{}", options.seed));
    std::fs::create_dir_all(&home)?;
    let places = HostAddress::on_loopback(4)?;
    let mut hosts = new_cluster(options, &home, places)?;
    let (record, mut report, count) = (Record::new(options), Report::default(), options.objects);
    report.line(&format!("cluster: seed {}, {count} objects, {}", options.seed, options.binary.display()));
    fill(&hosts.alone(0), &home, count, &mut report)?;
    hosts.found_by_first();
    hosts.start(0)?;
    hosts.wait(0)?;
    let mut phase = |hosts: &mut Cluster, what: &str, work: &dyn Fn(&mut Cluster) -> io::Result<()>| {
        let (before, begun) = (record.history().writes.len(), Instant::now());
        let mut took = Duration::ZERO;
        under_load(hosts, &record, options.seed, |hosts| {
            work(hosts)?;
            took = begun.elapsed();
            thread::sleep(USUAL.saturating_sub(took));
            Ok(())
        })?;
        let waited = waits(&record.history().writes[before..]);
        report.line(&format!(
            "{what:<22} {:.0} s; writes {waited}; memory {} MiB",
            took.as_secs_f64(),
            hosts.peak_kib() >> 10
        ));
        io::Result::Ok(())
    };
    phase(&mut hosts, "one host", &|_| Ok(()))?;
    phase(&mut hosts, "two join", &|hosts| {
        (1..3).try_for_each(|nth| hosts.start(nth).and_then(|()| hosts.wait(nth)))?;
        complete(hosts, 3)
    })?;
    phase(&mut hosts, "three hosts", &|_| Ok(()))?;
    phase(&mut hosts, "a fourth joins", &|hosts| {
        hosts.start(3)?;
        hosts.wait(3)?;
        complete(hosts, 4)
    })?;
    phase(&mut hosts, "the second leaves", &|hosts| {
        hosts.order("remove-node", 2)?;
        hosts.wait_for_end(1)?;
        complete(hosts, 3)
    })?;
    compare(&hosts.live_hosts(), count, "all hosts", &mut report)?;
    hosts.kill(0)?;
    compare(&hosts.live_hosts(), count, "hosts that got copies", &mut report)?;
    hosts.start(0)?;
    hosts.wait(0)?;
    let is_good = end(&mut hosts, &record, &home, &mut report)?;
    std::fs::write(home.with_extension("txt"), report.text())?;
    if is_good {
        std::fs::remove_dir_all(&home)?;
    }
    Ok(is_good)
}

fn key(nth: u64) -> String {
    format!("/{OLD}/{:02x}/{nth}", nth % 251)
}

/// The body of an object, which no other one has.
fn body(nth: u64) -> Vec<u8> {
    let bytes = if nth.is_multiple_of(LARGE_EVERY) { 100_000 } else { 50 + nth % 900 };
    Random::new(nth).bytes(bytes as usize)
}

/// Does something for each object, in many threads, each with a client of the next endpoint.
fn for_each(
    endpoints: &[SocketAddr],
    count: u64,
    what: impl Fn(&mut Client, u64) -> io::Result<()> + Sync,
) -> io::Result<()> {
    let next = AtomicU64::new(0);
    let work = |endpoint: SocketAddr| {
        let mut client = Client::new(endpoint);
        loop {
            let nth = next.fetch_add(1, Ordering::Relaxed);
            if nth >= count {
                return Ok(());
            }
            what(&mut client, nth)?;
        }
    };
    thread::scope(|scope| {
        let (work, endpoints) = (&work, endpoints.iter().cycle().take(THREADS));
        let threads: Vec<_> = endpoints.map(|at| scope.spawn(move || work(*at))).collect();
        threads.into_iter().try_for_each(|thread| thread.join().expect("no panic"))
    })
}

/// Puts the objects into a store on its own, and stops that.
fn fill(setup: &Setup, home: &Path, count: u64, report: &mut Report) -> io::Result<()> {
    let (server, _) = launch(setup, 2, &home.join("alone.log"))?;
    let begun = Instant::now();
    for bucket in [OLD, BUCKET] {
        let made = Client::new(setup.listen).request("PUT", &format!("/{bucket}"), b"")?;
        ensure(made.is_success(), || format!("the bucket {bucket} was not made: {}", made.status))?;
    }
    for_each(&[setup.listen], count, |client, nth| {
        let response = client.request("PUT", &key(nth), &body(nth))?;
        ensure(response.is_success(), || format!("object {nth}: {}", response.status))
    })?;
    report.line(&format!("filled                 {:.0} s", begun.elapsed().as_secs_f64()));
    server.stop()
}

/// Compares every object with what was written. Retries while a PG fails over.
fn compare(endpoints: &[SocketAddr], count: u64, at: &str, report: &mut Report) -> io::Result<()> {
    let begun = Instant::now();
    for_each(endpoints, count, |client, nth| {
        let until = Instant::now() + Duration::from_secs(60);
        loop {
            match client.request("GET", &key(nth), b"") {
                Ok(response) if response.is_success() => {
                    return ensure(response.body == body(nth), || format!("object {nth} has other bytes"));
                }
                Ok(response) if response.status != 503 => {
                    return Err(io::Error::other(format!("object {nth}: {}", response.status)));
                }
                other if Instant::now() > until => {
                    return Err(io::Error::other(format!("object {nth}: {other:?}")));
                }
                _ => thread::sleep(Duration::from_millis(200)),
            }
        }
    })?;
    report.line(&format!(
        "{count} objects compared at {at}: all as put, {:.0} s",
        begun.elapsed().as_secs_f64()
    ));
    Ok(())
}

/// Waits until a cluster of `count` hosts has reported for a while that all replicas are complete
/// and the PGs are balanced.
fn complete(hosts: &mut Cluster, count: usize) -> io::Result<()> {
    let (begun, mut since) = (Instant::now(), Instant::now());
    loop {
        let status = hosts.status(0).unwrap_or_default();
        let is_balanced =
            status.drives.iter().all(|drive| drive.pgs_backfilling == 0 && drive.primary_pgs > 0);
        if !(is_balanced && status.count_drives(|drive| drive.is_up) == count && status.replicas_missing == 0)
        {
            since = Instant::now();
        }
        if since.elapsed() >= STABLE_PERIOD {
            return Ok(());
        }
        ensure(begun.elapsed() < COPIES_MAX, || format!("replicas are missing: {status:?}"))?;
        thread::sleep(Duration::from_millis(500));
    }
}
