//! `snapshots` measures the costs of history on one drive, six drives and three hosts.
//!
//! Each cost is a ratio of alternating rounds on the same server, because the speed of a shared
//! machine drifts.

use std::{
    fs, io,
    net::SocketAddr,
    thread,
    time::{Duration, Instant},
};

use stria_bench::{
    Measurement, Plan, median,
    s3::{self, Operation, S3Workload, Target},
};
use stria_harness::Topology;

use crate::{
    client::{BENCH_BUCKET, Client, bench_target},
    faults::ensure,
    options::Options,
    server::{Metrics, Server, Setup, fill, measure},
};

const OBJECTS: u64 = 1000;
const OBJECT_BYTES: u64 = 4096;
const CONNECTIONS: usize = 16;
const ROUNDS: usize = 5;
const ROUND: Duration = Duration::from_secs(1);
/// The number of snapshots in a round.
const SNAPSHOTS: u32 = 4;

/// The command `snapshots`. It prints measurements and always returns true.
///
/// # Errors
/// When a server cannot be run, or any request fails.
pub fn run(options: &Options) -> io::Result<bool> {
    let layouts =
        [("one drive", Topology::Drive), ("six drives", Topology::Drives), ("three hosts", Topology::Hosts)];
    for (name, topology) in layouts {
        let data = options.data.join("snapshots");
        drop(fs::remove_dir_all(&data));
        let setup =
            Setup { topology, drive_count: 6, memory_mib: Some(1024), ..Setup::new(&options.binary, &data)? };
        let server = setup.with_env("STRIA_PIN", "false").start()?;
        let address = server.setup().listen;
        println!("{name}:");
        fill(address, OBJECTS, OBJECT_BYTES)?;
        report_creation(address, OBJECTS, OBJECT_BYTES)?;
        report_reads(&server)?;
        report_overwrites(address)?;
        report_large_deletion(server.setup())?;
        server.stop()?;
        fs::remove_dir_all(&data)?;
    }
    Ok(true)
}

fn send(address: SocketAddr, method: &str, target: &str, body: &[u8]) -> io::Result<()> {
    let response = Client::new(address).request(method, target, body)?;
    ensure(response.is_success(), || format!("{method} {target}: status {}", response.status))
}

fn snapshot_path(name: &str) -> String {
    format!("/-/v1/snapshots/{BENCH_BUCKET}/{name}")
}

fn set_window(address: SocketAddr, seconds: u64) -> io::Result<()> {
    let window = format!(r#"{{"seconds":{seconds}}}"#);
    send(address, "PUT", &format!("/-/v1/history/{BENCH_BUCKET}/window"), window.as_bytes())
}

/// Returns the median and the maximum of some milliseconds, as text.
fn describe(times_ms: &[f64]) -> String {
    let (middle, longest) = (median(times_ms.iter().copied()), times_ms.iter().copied().reduce(f64::max));
    format!("median {:.1} ms, maximum {:.1} ms", middle.unwrap_or(0.0), longest.unwrap_or(0.0))
}

/// Prints the time that a snapshot of the load generator's bucket takes while its objects are being
/// overwritten, and the longest of those writes.
///
/// # Errors
/// When any request fails.
pub fn report_creation(address: SocketAddr, objects: u64, object_bytes: u64) -> io::Result<()> {
    let write =
        || measure(address, S3Workload::new(Operation::Put, object_bytes, Some(objects), 4), ROUND, &[]);
    let longest_ms = |round: Measurement| round.total.latency.max_us / 1e3;
    let (mut creations, mut with, mut without) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        without.push(longest_ms(write()?));
        let paths = Vec::from_iter((0..SNAPSHOTS).map(|nth| snapshot_path(&format!("s{nth}"))));
        thread::scope(|scope| {
            let writer = scope.spawn(write);
            for path in &paths {
                thread::sleep(ROUND / (2 * SNAPSHOTS));
                let begun = Instant::now();
                send(address, "PUT", path, b"")?;
                creations.push(begun.elapsed().as_secs_f64() * 1e3);
            }
            writer.join().expect("the load does not panic").map(|round| with.push(longest_ms(round)))
        })?;
        paths.iter().try_for_each(|path| send(address, "DELETE", path, b""))?;
        // The collection must not disturb the next round.
        thread::sleep(2 * ROUND);
    }
    println!("  snapshot of {objects} objects under load: {}", describe(&creations));
    println!("  longest write of a second: {}; without snapshots {}", describe(&with), describe(&without));
    Ok(())
}

/// Compares reads of a snapshot with those of its bucket, before and after all objects have been
/// overwritten.
fn report_reads(server: &Server) -> io::Result<()> {
    let address = server.setup().listen;
    let read = |bucket: &str, operation| {
        let target = Target { bucket: bucket.to_owned(), ..bench_target(address) };
        let workload = S3Workload::new(operation, OBJECT_BYTES, Some(OBJECTS), 1);
        let workload = S3Workload { reuses_objects: true, ..workload };
        let round = s3::run(&target, &workload, &Plan { duration: ROUND, ..Plan::default() });
        let round = round.map_err(io::Error::other)?;
        ensure(round.errors.is_empty(), || format!("{:?}", round.errors)).map(|()| round.total.latency.p50_us)
    };
    send(address, "PUT", &snapshot_path("read"), b"")?;
    let alias = format!("{BENCH_BUCKET}--read-s3alias");
    for state in ["unchanged", "overwritten"] {
        for (name, operation) in [("GET", Operation::Get), ("LIST", Operation::List { page_keys: 1000 })] {
            let ratio = median_ratio(|| Ok(read(&alias, operation)? / read(BENCH_BUCKET, operation)?))?;
            println!("  {name} of a snapshot, {state}: {ratio:.2} times the median latency of a live one");
        }
        let overwrite = S3Workload::new(Operation::Put, OBJECT_BYTES, Some(OBJECTS), CONNECTIONS);
        measure(address, S3Workload { is_single_pass: true, ..overwrite }, 60 * ROUND, &[])?;
    }
    send(address, "DELETE", &snapshot_path("read"), b"")
}

fn median_ratio(mut round: impl FnMut() -> io::Result<f64>) -> io::Result<f64> {
    let ratios = (0..ROUNDS).map(|_| round()).collect::<io::Result<Vec<_>>>()?;
    Ok(median(ratios).unwrap_or(0.0))
}

fn report_overwrites(address: SocketAddr) -> io::Result<()> {
    let rate = |window_s| {
        set_window(address, window_s)?;
        thread::sleep(2 * ROUND);
        let workload = S3Workload::new(Operation::Put, OBJECT_BYTES, Some(OBJECTS), CONNECTIONS);
        measure(address, workload, ROUND, &[]).map(|round| round.total.per_second)
    };
    let ratio = median_ratio(|| Ok(rate(3600)? / rate(0)?))?;
    println!("  overwrites of 4 KiB with an undelete window: {ratio:.2} times the rate without");
    Ok(())
}

fn report_large_deletion(setup: &Setup) -> io::Result<()> {
    let written = || -> io::Result<f64> {
        thread::sleep(3 * ROUND);
        let of_host = |host: &Setup| Metrics::read(host).map(|it| it.sum("stria_volume_io_bytes_total"));
        setup.hosts().iter().map(of_host).sum()
    };
    set_window(setup.listen, 3600)?;
    let overwrite = S3Workload::new(Operation::Put, 1 << 30, Some(1), 1);
    measure(setup.listen, S3Workload { is_single_pass: true, ..overwrite }, 600 * ROUND, &[])?;
    let before = written()?;
    send(setup.listen, "DELETE", &format!("/{BENCH_BUCKET}/{}", s3::object_key("", 0)), b"")?;
    println!("  deleting 1 GiB into the window: {:.0} KiB read and written", (written()? - before) / 1024.0);
    Ok(())
}
