//! Measures the replication of small objects to a local server, and to one 50 ms away.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    thread,
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use stria_harness::relay::Relay;

use super::{
    SETTLE_MAX,
    api::{Api, ensure_identical},
    standalone, start,
};
use crate::{
    client::{ACCESS_KEY, Client, SECRET_KEY},
    faults::ensure,
    options::Options,
    worker::BUCKET,
};

const ONE_WAY_US: u64 = 25_000;
/// The least rate with the delay, as a percentage of that without.
const PERCENT_MIN: f64 = 80.0;
const WRITERS: u64 = 32;

pub fn run(options: &Options, home: &Path) -> io::Result<String> {
    let near = objects_per_s(options, home, 0)?;
    let far = objects_per_s(options, home, ONE_WAY_US)?;
    let percent = 100.0 * far / near;
    let summary = format!("{near:.0} objects per second without delay, {far:.0} at 50 ms ({percent:.0} %)");
    ensure(percent >= PERCENT_MIN, || summary.clone())?;
    Ok(summary)
}

/// Returns the rate at which a backlog drains between two new servers. Both runs use the relay.
fn objects_per_s(options: &Options, home: &Path, one_way_us: u64) -> io::Result<f64> {
    let objects = if options.is_quick { 200 * WRITERS } else { 2000 * WRITERS };
    let launch = |name: &str| {
        let mut setup = standalone(options, home, &format!("{name}-{one_way_us}"))?;
        setup.flags = ["--memory", "4G", "--pin", "false"].map(str::to_owned).into();
        start(&setup).map(|server| (setup, server))
    };
    let (from, _source_server) = launch("source")?;
    let (to, _destination_server) = launch("destination")?;
    let mut source = Api::new(from.listen);
    let mut destination = Api::new(to.listen);
    let relay = Relay::default();
    relay.delay(one_way_us);
    let url = format!("s3+http://{}", relay.open(Ipv4Addr::LOCALHOST, to.listen)?);
    source.create_versioned_bucket(BUCKET)?;
    destination.create_versioned_bucket(BUCKET)?;
    destination.admit_replicas(BUCKET)?;
    source.replicate(BUCKET, &json!({"url": url, "user": ACCESS_KEY, "secret": SECRET_KEY}))?;
    source.manage("POST", "remotes/replica/pause", &Value::Null)?;
    write_objects(from.listen, objects)?;
    source.manage("POST", "remotes/replica/resume", &Value::Null)?;
    // Workers notice the resumption at some time within a second.
    let timed = wait_for_backlog_below(&mut source, objects)?;
    let begun = Instant::now();
    wait_for_backlog_below(&mut source, 1)?;
    let rate = timed as f64 / begun.elapsed().as_secs_f64();
    ensure_identical(&source.versions(BUCKET)?, &destination.versions(BUCKET)?)?;
    Ok(rate)
}

fn write_objects(address: SocketAddr, objects: u64) -> io::Result<()> {
    let write = move |writer: u64| {
        let mut client = Client::new(address);
        (0..objects / WRITERS).try_for_each(|key| {
            let response = client.request("PUT", &format!("/{BUCKET}/{writer}-{key}"), &[7; 1024])?;
            ensure(response.is_success(), || format!("a PUT got status {}", response.status))
        })
    };
    let writers = Vec::from_iter((0..WRITERS).map(|writer| thread::spawn(move || write(writer))));
    writers.into_iter().try_for_each(|writer| writer.join().expect("a writer does not panic"))
}

/// Returns the number of pending jobs, once it is below `limit`.
fn wait_for_backlog_below(source: &mut Api, limit: u64) -> io::Result<u64> {
    let begun = Instant::now();
    loop {
        let status = source.manage("GET", "queues", &Value::Null)?;
        let queues = status["queues"].as_array().into_iter().flatten();
        let pending: u64 = queues.filter_map(|queue| queue["pending"].as_u64()).sum();
        if pending < limit {
            return Ok(pending);
        }
        ensure(begun.elapsed() < SETTLE_MAX, || format!("the backlog does not drain: {status}"))?;
        thread::sleep(Duration::from_millis(50));
    }
}
