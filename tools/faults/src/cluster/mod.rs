//! `cluster` kills hosts under load, partitions them, or slows down a disk. The cluster must still
//! behave as a single store.
//!
//! Invariant: passes only when every acknowledged write is readable through every host and every
//! history is linearizable. It observes the hosts only from outside.

pub mod availability;
pub mod benchmarks;
mod checker;
mod clients;
mod cost;
mod growth;
mod harness;
mod latency;
mod network;
mod outages;
mod rounds;
pub mod services;
mod slow;
pub mod upgrade;

use std::{
    io,
    path::Path,
    thread,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use stria_bench::Random;
use stria_harness::cluster::{Cluster, HostAddress};

use self::{
    clients::Record,
    harness::{Report, end, form, new_cluster, under_load, waits},
    network::Network,
};
use crate::options::Options;

/// Time between two outages, milliseconds.
const PAUSE_MS: std::ops::Range<u64> = 2_000..6_000;

/// The command `cluster [--nodes N] [--kills N | --cuts N | --slow | --grow | --cost | --far]`.
/// Returns whether nothing was found to be wrong.
///
/// # Errors
/// When the cluster does not form.
pub fn run(options: &Options) -> io::Result<bool> {
    if options.has_slow_member {
        return slow::run(options);
    }
    if options.measures_cost || options.is_far {
        return cost::run(options);
    }
    if options.grows {
        return growth::run(options);
    }
    let plan = if options.cuts > 0 { (options.cuts, "cut") } else { (options.kills, "kill") };
    let home = options.data.join(format!("cluster-{}s-{}", plan.1, options.seed));
    let count = options.hosts.max(3);
    let network = match options.cuts {
        0 => None,
        _ => match Network::unless_refused(count) {
            None => return Ok(true),
            network => network,
        },
    };
    let places = match &network {
        Some(network) => network.places(),
        None => HostAddress::on_loopback(count)?,
    };
    std::fs::create_dir_all(&home)?;
    let mut hosts = new_cluster(options, &home, places)?;
    let is_good = run_outages(options, plan, &mut hosts, network.as_ref(), &home)?;
    if is_good {
        std::fs::remove_dir_all(&home)?;
    } else {
        println!("KEPT  {} (histories of keys, stores, logs of the hosts)", home.display());
    }
    Ok(is_good)
}

/// Injects the wanted number of outages under load: partitions if there is a `network`, else kills.
fn run_outages(
    options: &Options,
    (wanted, kind): (u64, &str),
    hosts: &mut Cluster,
    network: Option<&Network>,
    home: &Path,
) -> io::Result<bool> {
    let (seed, mut report, record) = (options.seed, Report::default(), Record::new(options));
    let binary = options.binary.display();
    let unix_s = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    report.line(&format!(
        "cluster: seed {seed}, {} hosts, {wanted} {kind}s, {binary}, begun {unix_s}",
        hosts.count()
    ));
    form(hosts, &mut report)?;
    let (mut random, mut done) = (Random::new(seed), 0);
    let pause = |random: &mut Random| {
        thread::sleep(Duration::from_millis(PAUSE_MS.start + random.below(PAUSE_MS.end - PAUSE_MS.start)));
    };
    let driven = under_load(hosts, &record, seed, |hosts| {
        pause(&mut random);
        while done < wanted {
            let begun = record.now();
            let outage = match network {
                Some(network) => outages::cut(hosts, network, &mut random)?,
                None => outages::kill(hosts, &mut random)?,
            };
            done += outage.count;
            pause(&mut random);
            let history = record.history();
            let since = history.writes.partition_point(|wait| wait.ended < begun);
            let (at, waited) = (begun as f64 / 1e9, waits(&history.writes[since..]));
            let (what, mib) = (outage.what, hosts.peak_kib() >> 10);
            report.line(&format!("{kind} {done:<8} at {at:.1} s: {what}; writes {waited}; memory {mib} MiB"));
        }
        Ok(())
    });
    record.history().findings.wrong.extend(driven.err().map(|error| error.to_string()));
    let is_good = end(hosts, &record, home, &mut report)?;
    report.line(&format!("outages       {done} {kind}s under load"));
    std::fs::write(home.with_extension("txt"), report.text())?;
    Ok(is_good)
}
