//! Compares a cluster in which one replica has a slow disk with the same cluster at normal speed.
//!
//! Invariant: passes only when the slow host stays within its memory budget and all histories are
//! linearizable. Without FUSE, the test is reported as skipped.

use std::{
    io, thread,
    time::{Duration, Instant},
};

use stria_harness::cluster::HostAddress;

use super::{
    clients::Record,
    harness::{Report, end, form, new_cluster, under_load, waits},
};
use crate::{
    fault_disk::{Fault, On, Rule},
    faults::{ensure, on_fault_disk},
    options::Options,
};

/// Minimum latency of each disk call in the successive phases, in milliseconds. With the last value
/// the replica cannot keep up: the other hosts must not depend on it, and the records queued for it
/// must not fill its memory or theirs.
const CALLS_MS: [u64; 3] = [0, 30, 500];
/// Duration of the load at each disk speed.
const PHASE: Duration = Duration::from_secs(30);

/// The command `cluster --slow`. Returns true; whatever goes wrong is an error.
///
/// # Errors
/// When the cluster does not form, or a check failed; the lines before say which.
pub fn run(options: &Options) -> io::Result<bool> {
    on_fault_disk(options, "a slow replica", |home, disk| {
        let places = HostAddress::on_loopback(options.hosts.max(3))?;
        let mut hosts = new_cluster(options, home, places)?;
        hosts.move_first(home.join("data"));
        let (record, mut report) = (Record::new(options), Report::default());
        report.line(&format!("cluster: seed {}, host 1 slow, {}", options.seed, options.binary.display()));
        form(&mut hosts, &mut report)?;
        under_load(&mut hosts, &record, options.seed, |hosts| {
            let mut measure = |what: &str, wait: &dyn Fn() -> io::Result<()>| {
                let (before, begun) = (record.history().writes.len(), Instant::now());
                wait()?;
                let (history, seconds) = (record.history(), begun.elapsed().as_secs_f64());
                let (count, waited) = (history.writes.len() - before, waits(&history.writes[before..]));
                report.line(&format!("{what:<28} {seconds:>4.1} s, {count:>6} writes; {waited}"));
                io::Result::Ok(())
            };
            for (nth, ms) in CALLS_MS.into_iter().enumerate() {
                disk.set(&[Rule::new(On::Any, Fault::Slow(Duration::from_millis(ms)))]);
                if nth == 1 {
                    measure("until it is primary of none", &|| hosts.wait_for_replicas(1))?;
                }
                measure(&format!("{ms} ms a call"), &|| {
                    thread::sleep(PHASE);
                    Ok(())
                })?;
            }
            disk.set(&[]);
            Ok(())
        })?;
        ensure(end(&mut hosts, &record, home, &mut report)?, || "see above".to_owned())?;
        std::fs::write(options.data.join(format!("cluster-slow-{}.txt", options.seed)), report.text())?;
        Ok("served and kept to its memory".to_owned())
    })?;
    Ok(true)
}
