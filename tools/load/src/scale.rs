//! `scale` measures a store with many objects: how long it takes to start, and how much CPU time
//! each operation on a random key takes.
//!
//! Invariant: objects are only read and overwritten, so that the same store can be measured again.
//! It was filled by `examples/fill.rs`, which makes the same keys.

use std::{
    io, thread,
    time::{Duration, Instant},
};

use crate::{
    client::Client,
    options::Options,
    random::Random,
    server::{Metrics, Server, Setup},
};

const CONNECTIONS: u64 = 16;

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
    let body = vec![7; options.object_bytes as usize];
    let one = |what, count, call: &(dyn Fn(&mut Client, &mut Random) -> io::Result<()> + Sync)| {
        phase(what, &setup, &server, options.seed, count, call)
    };
    for _ in 0..2 {
        one("GET", 40_000, &|client, random| {
            done(client.request("GET", &key(random, options.objects), b"")?)
        })?;
        one("PUT", 20_000, &|client, random| {
            done(client.request("PUT", &key(random, options.objects), &body)?)
        })?;
        one("LIST of 1,000", 400, &|client, random| {
            let after = key(random, options.objects).replacen("/bucket/", "", 1).replace('/', "%2F");
            done(client.request("GET", &format!("/bucket?list-type=2&start-after={after}"), b"")?)
        })?;
        one("GET of no key", 20_000, &|client, random| {
            let missing = format!("{}x", key(random, options.objects));
            client.request("GET", &missing, b"").map(drop)
        })?;
    }
    println!("scale: RSS {} MiB, peak {} MiB", rss(&server), server.status_kib("VmHWM") / 1024);
    print_index_metrics(&setup)?;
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

fn done(response: crate::client::Response) -> io::Result<()> {
    if response.is_success() {
        Ok(())
    } else {
        Err(io::Error::other(format!("answered {}", response.status)))
    }
}

fn key(random: &mut Random, objects: u64) -> String {
    let nth = random.below(objects);
    format!("/bucket/folder-{:02}/{:09}", nth % 16, nth / 16)
}

fn start(what: &str, setup: &Setup, options: &Options, log: &std::path::Path) -> io::Result<Server> {
    let begun = Instant::now();
    let (server, banner) = setup.start(2, log)?;
    let ready = begun.elapsed();
    let mut random = Random::new(1);
    done(Client::new(setup.listen).request("GET", &key(&mut random, options.objects), b"")?)?;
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

fn phase(
    what: &str,
    setup: &Setup,
    server: &Server,
    seed: u64,
    count: u64,
    call: &(dyn Fn(&mut Client, &mut Random) -> io::Result<()> + Sync),
) -> io::Result<()> {
    let (cpu_ns, begun) = (server.cpu_ns(), Instant::now());
    let outcome: io::Result<Vec<()>> = thread::scope(|scope| {
        let one = |connection: u64| {
            scope.spawn(move || {
                let (mut client, mut random) =
                    (Client::new(setup.listen), Random::new(seed ^ connection << 32));
                (0..count / CONNECTIONS).try_for_each(|_| call(&mut client, &mut random))
            })
        };
        let running: Vec<_> = (0..CONNECTIONS).map(one).collect();
        running.into_iter().map(|one| one.join().expect("a client does not panic")).collect()
    });
    outcome?;
    let (seconds, cpu_us) = (begun.elapsed().as_secs_f64(), (server.cpu_ns() - cpu_ns) as f64 / 1e3);
    println!(
        "scale: {what}: {:.1} us CPU each, {:.0} a second, {count} with {CONNECTIONS} connections",
        cpu_us / count as f64,
        count as f64 / seconds
    );
    Ok(())
}

/// Prints the index metrics, summed over the cores.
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
