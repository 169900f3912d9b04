//! The benchmarks of clusters: formation, two hosts, the replacement of a host, and Raft snapshots.

use std::{
    fs, io,
    path::Path,
    time::{Duration, Instant},
};

use serde_json::json;
use stria_api::cluster::ClusterStatus;
use stria_base::{KIB, MIB};
use stria_bench::{
    LatencyHistogram,
    s3::{Operation, S3Workload},
};
use stria_harness::{
    Topology,
    cluster::{Cluster, HostAddress},
};

use super::{POLL, WAIT_MAX, describe_load, describe_times, mebibytes_per_second, poll, read_once, setup};
use crate::{
    client::BENCH_BUCKET,
    cluster::services::api::Api,
    faults::ensure,
    options::Options,
    server::{Metrics, Server, Setup, fill, measure},
};

/// A status is costly, so it is polled less often than a request.
const STATUS_POLL: Duration = Duration::from_millis(200);
/// A follower that lacks this many Raft entries needs a snapshot. The log is compacted every 1,000
/// entries, and keeps the last 200 of them.
const ENTRIES_BEHIND: f64 = 1_300.0;

/// Starts the three hosts of `setup`, and waits until each has a replica of every PG.
fn start(setup: &Setup) -> io::Result<Cluster> {
    fs::create_dir_all(&setup.data)?;
    let mut hosts = Cluster::of(setup).with_cores(1);
    hosts.form()?;
    wait_for_replicas(&hosts, 3)?;
    Ok(hosts)
}

/// Waits until the cluster has `count` drives, each with a complete replica of every PG.
fn wait_for_replicas(hosts: &Cluster, count: usize) -> io::Result<ClusterStatus> {
    poll(STATUS_POLL, || {
        let status = hosts.status(0)?;
        let is_complete = status.drives.len() == count
            && status.drives.iter().all(|drive| drive.is_up && drive.pgs == status.pgs)
            && status.replicas_missing + status.pgs_degraded == 0
            && status.pgs_unavailable == 0;
        ensure(is_complete, || format!("replicas are missing: {status:?}")).map(|()| status)
    })
}

/// Times three new hosts from their start until all serve, and until each has accepted a write.
pub fn formation(options: &Options, home: &Path) -> io::Result<()> {
    let (mut serving, mut writing) = (LatencyHistogram::default(), LatencyHistogram::default());
    for round in 0..if options.is_quick { 1 } else { 10 } {
        let setup = setup(options, &home.join(round.to_string()), Topology::Hosts)?;
        fs::create_dir_all(&setup.data)?;
        let mut hosts = Cluster::of(&setup).with_cores(1);
        let begun = Instant::now();
        serving.record(hosts.form()?);
        poll(POLL, || Api::new(setup.listen).send("PUT", "/first", ""))?;
        for endpoint in hosts.endpoints() {
            poll(POLL, || Api::new(endpoint).send("PUT", &format!("/first/{}", endpoint.ip()), "body"))?;
        }
        writing.record(begun.elapsed());
        wait_for_replicas(&hosts, 3)?;
        hosts.stop()?;
        fs::remove_dir_all(&setup.data)?;
    }
    println!("  three hosts pass their health checks: {}", describe_times(&serving));
    println!("  each has accepted a write: {}", describe_times(&writing));
    Ok(())
}

/// Measures requests to one of two hosts. Each byte of a PUT crosses the link between them.
pub fn two_hosts(options: &Options, home: &Path) -> io::Result<()> {
    // Only hosts with `--drive` form a cluster of two.
    let setup = Setup { drive_count: 1, ..setup(options, home, Topology::Drives)? };
    let mut hosts = Cluster::new(setup, &[], HostAddress::on_loopback(2)?).with_cores(1);
    hosts.form()?;
    wait_for_replicas(&hosts, 2)?;
    let address = hosts.endpoints()[0];
    fill(address, 1, KIB)?;
    let duration = Duration::from_secs(if options.is_quick { 1 } else { 10 });
    let large_bytes = if options.is_quick { MIB } else { 10 * MIB };
    for (object_bytes, objects, connections) in [(KIB, 256, 1), (KIB, 256, 64), (large_bytes, 16, 4)] {
        let overwrite = S3Workload::new(Operation::Put, object_bytes, Some(objects), 4);
        measure(address, S3Workload { is_single_pass: true, ..overwrite }, WAIT_MAX, &[])?;
        for (name, operation) in [("PUT", Operation::Put), ("GET", Operation::Get)] {
            let workload = S3Workload::new(operation, object_bytes, Some(objects), connections);
            let load = describe_load(&measure(address, workload, duration, &[])?);
            println!("  {name} of {} KiB, {connections} at a time: {load}", object_bytes / KIB);
        }
    }
    wait_for_replicas(&hosts, 2)?;
    hosts.stop()
}

/// Times the re-replication of a lost host, for many small objects and for large ones.
pub fn replacement(options: &Options, home: &Path) -> io::Result<()> {
    let (small, large) = if options.is_quick { (200, 16) } else { (200_000, 2_048) };
    replace_host(options, &home.join("small"), small, 4 * KIB)?;
    replace_host(options, &home.join("large"), large, MIB)
}

/// Kills one of three hosts, and follows "Replace a host" of docs/how-to/manage-hosts.md.
fn replace_host(options: &Options, data: &Path, objects: u64, object_bytes: u64) -> io::Result<()> {
    let setup = setup(options, data, Topology::Hosts)?;
    let mut hosts = start(&setup)?;
    fill(setup.listen, objects, object_bytes)?;
    wait_for_replicas(&hosts, 3)?;
    hosts.kill(1)?;

    let begun = Instant::now();
    let new_host = Setup { host_count: 4, ..setup }.hosts().pop().expect("four hosts");
    let mut new_server = Server::spawn(&new_host)?;
    poll(STATUS_POLL, || {
        let has_joined = hosts.status(0)?.drive(4).is_some_and(|drive| drive.is_up);
        ensure(has_joined, || "the new host has not joined".to_owned())
    })?;
    let joined = begun.elapsed();
    poll(STATUS_POLL, || hosts.order("remove-node", 2))?;
    wait_for_replicas(&hosts, 3)?;
    let complete = begun.elapsed();

    let bytes = objects * object_bytes;
    let stored = poll(STATUS_POLL, || {
        let stored = hosts.status(0)?.drive(4).and_then(|drive| drive.used_bytes).unwrap_or(0);
        ensure(stored >= bytes, || format!("the new host has {stored} of {bytes} bytes")).map(|()| stored)
    })?;
    new_server.wait_for_banner()?;
    read_once(new_host.listen, objects, object_bytes)?;
    println!(
        "  {objects} objects of {} KiB: joined after {joined:.1?}, all replicas complete after {complete:.1?} \
         ({:.1} MiB/s, {:.0} objects/s); the new host uses {} MiB",
        object_bytes / KIB,
        mebibytes_per_second(bytes, complete),
        objects as f64 / complete.as_secs_f64(),
        stored / MIB
    );
    new_server.stop()?;
    hosts.stop()?;
    fs::remove_dir_all(data)
}

/// Returns a bucket policy of about 50 bytes for each resource.
fn policy(bucket: &str, version: u64, resources: u64) -> String {
    let resources =
        Vec::from_iter((0..resources).map(|nth| format!("arn:aws:s3:::{bucket}/v{version}/{nth:016}")));
    let statement =
        json!({"Effect": "Deny", "Principal": "*", "Action": "s3:PutObject", "Resource": resources});
    json!({"Version": "2012-10-17", "Statement": [statement]}).to_string()
}

/// Starts a stopped host, and returns the time until `bucket` has the policy `version` there.
fn time_return(hosts: &mut Cluster, nth: usize, bucket: &str, version: u64) -> io::Result<Duration> {
    let begun = Instant::now();
    hosts.start(nth)?;
    let mut api = Api::new(hosts.endpoints()[nth]);
    let found = poll(POLL, || api.send("GET", &format!("/{bucket}?policy"), ""))?;
    let took = begun.elapsed();
    let is_current = String::from_utf8_lossy(&found.body).contains(&format!("/v{version}/"));
    ensure(is_current, || "the returned host serves an outdated policy".to_owned())?;
    hosts.wait(nth).map(|()| took)
}

/// Times the return of a host that needs a Raft snapshot, and of one that has the same metadata.
pub fn raft_snapshot(options: &Options, home: &Path) -> io::Result<()> {
    let (buckets, resources) = if options.is_quick { (10, 2) } else { (500, 150) };
    let setup = setup(options, &home.join("data"), Topology::Hosts)?;
    let mut hosts = start(&setup)?;
    let first = setup.hosts().swap_remove(0);
    let applied = || Metrics::read(&first).map(|page| page.sum("stria_cluster_raft_applied_index"));
    let name = |version: u64| format!("{BENCH_BUCKET}-{}", version % buckets);
    let mut api = Api::new(setup.listen);
    hosts.kill(2)?;
    for version in 0..buckets {
        poll(POLL, || api.send("PUT", &format!("/{}", name(version)), ""))?;
    }

    let (start_index, mut changes, mut version) = (applied()?, LatencyHistogram::default(), 0);
    ensure(start_index > 0.0, || "the metrics lack the Raft index".to_owned())?;
    while applied()? < start_index + ENTRIES_BEHIND {
        ensure((version as f64) < 10.0 * ENTRIES_BEHIND, || "the Raft index does not advance".to_owned())?;
        for _ in 0..buckets.max(100) {
            version += 1;
            let (bucket, begun) = (name(version), Instant::now());
            api.send("PUT", &format!("/{bucket}?policy"), &policy(&bucket, version, resources))?;
            changes.record(begun.elapsed());
        }
    }
    let with_snapshot = time_return(&mut hosts, 2, &name(version), version)?;
    wait_for_replicas(&hosts, 3)?;
    hosts.kill(2)?;
    let without = time_return(&mut hosts, 2, &name(version), version)?;

    let policy_bytes = buckets * policy(&name(version), version, resources).len() as u64;
    println!("  changes while the log is compacted: {}", describe_times(&changes));
    println!(
        "  {buckets} buckets with {} KiB of policies: a host serves {with_snapshot:.1?} after its start if it needs \
         a snapshot, and {without:.1?} if it does not",
        policy_bytes / KIB
    );
    hosts.stop()
}
