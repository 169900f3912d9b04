//! The benchmarks of stores that reach each other over HTTP: sites and a cold tier.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use stria_base::{KIB, MIB};
use stria_bench::{LatencyHistogram, http::Request, s3::object_key};
use stria_harness::{Topology, relay::Relay};

use super::{POLL, WAIT_MAX, describe_load, describe_times, mebibytes_per_second, poll, read_once, setup};
use crate::{
    client::{ACCESS_KEY, BENCH_BUCKET, Client, SECRET_KEY},
    cluster::services::api::Api,
    faults::ensure,
    options::Options,
    server::{Server, fill},
};

/// The round trips between sites: in one building, on one continent, and across an ocean.
const ROUND_TRIPS_MS: [u64; 3] = [0, 50, 150];
/// The precision of the time that a replica takes to arrive.
const ARRIVAL_POLL: Duration = Duration::from_millis(2);
const CLASS: &str = "GLACIER_IR";

/// Starts a site that the others reach through `relay`. Also returns its URL there.
fn start_site(options: &Options, home: &Path, name: &str, relay: &Relay) -> io::Result<(Server, String)> {
    let setup = setup(options, &home.join(name), Topology::Drive)?;
    let url = format!("http://{}", relay.open(Ipv4Addr::LOCALHOST, setup.listen)?);
    Ok((setup.with_flags(&["--site", name, "--site-url", &url]).start()?, url))
}

/// Writes objects of 1 KiB one at a time. Prints the time until each is acknowledged by `from`, and
/// until it is readable at `to`.
fn report_writes(what: &str, from: SocketAddr, to: SocketAddr, prefix: &str, count: u64) -> io::Result<()> {
    let (mut writer, mut reader) = (Client::new(from), Client::new(to));
    let (mut acknowledged, mut arrived) = (LatencyHistogram::default(), LatencyHistogram::default());
    for nth in 0..count {
        let target = format!("{prefix}-{nth}");
        let body = [nth as u8; KIB as usize];
        let begun = Instant::now();
        let response = writer.request("PUT", &target, &body)?;
        ensure(response.is_success(), || format!("PUT {target}: status {}", response.status))?;
        acknowledged.record(begun.elapsed());
        poll(ARRIVAL_POLL, || {
            ensure(reader.request("GET", &target, b"")?.body == body, || format!("{target} does not arrive"))
        })?;
        arrived.record(begun.elapsed());
    }
    println!("    {what}, acknowledged: {}", describe_times(&acknowledged));
    println!("    {what}, readable at the other site: {}", describe_times(&arrived));
    Ok(())
}

/// Measures writes at a site that is not the home of their bucket, at several distances.
pub fn site_latency(options: &Options, home: &Path) -> io::Result<()> {
    let relay = Relay::default();
    let (east, _) = start_site(options, home, "east", &relay)?;
    let (west, west_url) = start_site(options, home, "west", &relay)?;
    let (primary, other) = (east.setup().listen, west.setup().listen);
    let mut api = Api::new(primary);
    api.manage("PUT", "sites/west", &json!({"url": west_url, "user": ACCESS_KEY, "secret": SECRET_KEY}))?;
    for mode in ["active", "home"] {
        api.send("PUT", &format!("/{mode}"), "")?;
        api.manage("PUT", &format!("site/buckets/{mode}"), &json!({ "mode": mode }))?;
    }
    // Settings arrive in order, so this bucket follows the modes.
    api.send("PUT", "/last", "")?;
    poll(POLL, || Api::new(other).send("HEAD", "/last", ""))?;
    let count = if options.is_quick { 3 } else { 100 };
    for round_trip_ms in ROUND_TRIPS_MS {
        relay.delay(round_trip_ms * 1000 / 2);
        println!("  round trip of {round_trip_ms} ms");
        for mode in ["active", "home"] {
            report_writes(
                &format!("mode {mode}"),
                other,
                primary,
                &format!("/{mode}/{round_trip_ms}"),
                count,
            )?;
        }
    }
    west.stop()?;
    east.stop()
}

/// Measures the move of objects to a tier, and their reads before and after it.
pub fn cold_tier(options: &Options, home: &Path) -> io::Result<()> {
    let (small, large) = if options.is_quick { (32, 4) } else { (16_384, 128) };
    move_and_read(options, &home.join("small"), small, 64 * KIB)?;
    move_and_read(options, &home.join("large"), large, if options.is_quick { MIB } else { 8 * MIB })
}

/// Gives each object the tier's class, by copying it onto itself.
fn change_class(address: SocketAddr, objects: u64) -> io::Result<()> {
    let mut client = Client::new(address);
    (0..objects).try_for_each(|index| {
        let target = format!("/{BENCH_BUCKET}/{}", object_key("", index));
        let headers = [("x-amz-copy-source", target.as_str()), ("x-amz-storage-class", CLASS)];
        let response =
            client.send(&Request { method: "PUT", target: &target, headers: &headers, body: &[] }, None)?;
        ensure(response.is_success(), || format!("the copy of {target} got status {}", response.status))
    })
}

fn move_and_read(options: &Options, home: &Path, objects: u64, object_bytes: u64) -> io::Result<()> {
    std::fs::create_dir_all(home)?;
    let store = setup(options, &home.join("store"), Topology::Drive)?.start()?;
    let tier = setup(options, &home.join("tier"), Topology::Drive)?.start()?;
    let address = store.setup().listen;
    fill(address, objects, object_bytes)?;
    change_class(address, objects)?;
    Api::new(tier.setup().listen).send("PUT", "/cold", "")?;
    let mut api = Api::new(address);
    let url = format!("s3+http://{}", tier.setup().listen);
    api.manage("PUT", "remotes/far", &json!({"url": url, "user": ACCESS_KEY, "secret": SECRET_KEY}))?;
    let local = read_once(address, objects, object_bytes)?;

    // A new tier may start a pass by itself, so the time includes its creation.
    let begun = Instant::now();
    api.manage("PUT", &format!("tiers/{CLASS}"), &json!({"remote": "far", "bucket": "cold"}))?;
    let pass = Client::new(address).within(WAIT_MAX).request(
        "POST",
        &format!("/-/v1/tiering/{BENCH_BUCKET}/run"),
        b"",
    )?;
    let took = begun.elapsed();
    ensure(pass.is_success(), || format!("the pass failed: {}", String::from_utf8_lossy(&pass.body)))?;
    let status = api.manage("GET", "tiers", &Value::Null)?;
    ensure(status["tiers"][0]["objects"] == objects, || format!("not all objects have moved: {status}"))?;
    let cold = read_once(address, objects, object_bytes)?;

    let rate = mebibytes_per_second(objects * object_bytes, took);
    println!("  {objects} objects of {} KiB moved in {took:.1?} ({rate:.1} MiB/s)", object_bytes / KIB);
    println!("    GET from the drive: {}", describe_load(&local));
    println!("    GET from the tier: {}", describe_load(&cold));
    store.stop()?;
    tier.stop()?;
    std::fs::remove_dir_all(home)
}
