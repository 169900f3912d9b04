//! `scale` measures a store with many objects: how long it takes to start and to take a snapshot,
//! and how much CPU time each operation on a random key takes.
//!
//! Invariant: objects are only read and overwritten, so that the same store can be measured again.
//! It was filled by `examples/fill.rs`, which makes the keys and bodies of `stria bench`.

use std::{
    io, thread,
    time::{Duration, Instant},
};

use stria_bench::{
    Random,
    s3::{Operation, S3Workload, object_key},
};

use crate::{
    client::{BENCH_BUCKET, Client},
    faults::ensure,
    options::Options,
    server::{Metrics, Server, Setup, launch, measure},
};

const CONNECTIONS: usize = 16;
/// How long each operation is measured.
const PHASE: Duration = Duration::from_secs(3);

/// The command `scale`. It prints measurements and always returns true.
///
/// # Errors
/// When the server cannot be run or returns an error.
pub fn run(options: &Options) -> io::Result<bool> {
    let mut setup = Setup::new(&options.binary, &options.data)?;
    setup.flags = ["--sync", "none", "--memory"].map(str::to_owned).to_vec();
    setup.flags.push(options.memory.clone());
    if let Some(index) = &options.index_memory {
        setup.flags.extend(["--index-memory".to_owned(), index.clone()]);
    }
    let log = options.data.join("scale.log");
    let server = start("start", &setup, options, &log)?;
    // Waits for the first checkpoint, and whatever else follows a start.
    thread::sleep(Duration::from_secs(3));
    let list = Operation::List { page_keys: options.objects.min(1000) };
    for operation in [Operation::Get, Operation::Put, list, Operation::GetMissing].repeat(2) {
        let workload = S3Workload::new(operation, options.object_bytes, Some(options.objects), CONNECTIONS);
        let measured = measure(setup.listen, workload, PHASE, &[&server])?;
        let (cpu_us, per_second) = (measured.server_cpu_us().unwrap_or(0.0), measured.total.per_second);
        println!("scale: {}: {cpu_us:.1} us CPU each, {per_second:.0} a second", measured.workload.title);
    }
    println!("scale: RSS {} MiB, peak {} MiB", rss(&server), server.status_kib("VmHWM") / 1024);
    print_index_metrics(&setup)?;
    crate::snapshots::report_creation(setup.listen, options.objects, options.object_bytes)?;
    let begun = Instant::now();
    server.stop()?;
    println!("scale: the stop took {} ms", begun.elapsed().as_millis());
    start("start after a stop", &setup, options, &log)?.kill()?;
    start("start after a kill", &setup, options, &log)?.stop()?;
    Ok(true)
}

fn rss(server: &Server) -> u64 {
    server.status_kib("VmRSS") / 1024
}

fn start(what: &str, setup: &Setup, options: &Options, log: &std::path::Path) -> io::Result<Server> {
    let begun = Instant::now();
    let (server, banner) = launch(setup, 2, log)?;
    let ready = begun.elapsed();
    let key = object_key("", Random::new(1).below(options.objects.max(1)));
    let response = Client::new(setup.listen).request("GET", &format!("/{BENCH_BUCKET}/{key}"), b"")?;
    ensure(response.is_success(), || format!("GET {key}: status {}", response.status))?;
    let first_byte = begun.elapsed();
    while Metrics::read(setup)?.sum("stria_starting") > 0.0 {
        thread::sleep(Duration::from_millis(10));
    }
    println!(
        "scale: {what}: {:.0} MiB of log, ready after {} ms, first byte after {} ms, all read after {} ms, RSS {} MiB, peak {} MiB",
        banner.log_bytes / 1_048_576.0,
        ready.as_millis(),
        first_byte.as_millis(),
        begun.elapsed().as_millis(),
        rss(&server),
        server.status_kib("VmHWM") / 1024
    );
    Ok(server)
}

/// Prints the index metrics, summed over the shards.
fn print_index_metrics(setup: &Setup) -> io::Result<()> {
    let metrics = Metrics::read(setup)?;
    for name in [
        "stria_rows",
        "stria_rows_in_memory",
        "stria_pgs_paged",
        "stria_index_bytes",
        "stria_index_cache_bytes",
        "stria_index_block_reads_total",
        "stria_index_block_hits_total",
        "stria_index_filter_negatives_total",
        "stria_index_filter_false_positives_total",
        "stria_checkpoints_total",
        "stria_checkpoint_bytes_total",
        "stria_runs",
    ] {
        println!("scale: {name} {}", metrics.sum(name));
    }
    Ok(())
}
