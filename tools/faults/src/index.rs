//! `index` measures the restart time of a server with many rows, loaded either from the log alone
//! or from runs.
//!
//! Invariant: the same store is started each time, so the results are comparable. With `--before`,
//! another `stria` binary fills the store and is measured first.

use std::{
    io, thread,
    time::{Duration, Instant},
};

use crate::{
    options::Options,
    server::{Server, Setup, fill, launch},
};

const OBJECT_BYTES: u64 = 1 << 10;
const RUNS: u32 = 3;

/// The command `index`. It prints measurements and always returns true.
///
/// # Errors
/// When a server cannot be run.
pub fn run(options: &Options) -> io::Result<bool> {
    let home = options.data.join(format!("index-{}", options.seed));
    std::fs::create_dir_all(&home)?;
    let mut now = Setup::new(&options.binary, &home.join("data"))?;
    now.flags = ["--sync", "none", "--memory", "12G"].map(str::to_owned).to_vec();
    let before = options.before.as_ref().map(|binary| Setup { binary: binary.clone(), ..now.clone() });
    let log = home.join("server.log");
    let first = before.as_ref().unwrap_or(&now);
    let (server, _) = launch(first, 2, &log)?;
    let start = Instant::now();
    println!("index: idle RSS {} MiB", server.status_kib("VmRSS") / 1024);
    fill(first.listen, options.objects, OBJECT_BYTES)?;
    println!(
        "index: {} objects of 1 KiB in {} s, RSS {} MiB",
        options.objects,
        start.elapsed().as_secs(),
        server.status_kib("VmRSS") / 1024
    );
    server.kill()?;
    if let Some(before) = &before {
        for _ in 0..RUNS {
            timed("before, killed", before, &log)?.kill()?;
        }
    }
    timed("now, killed", &now, &log)?.kill()?;
    timed("now, killed", &now, &log)?.stop()?;
    for _ in 0..RUNS {
        let server = timed("now, stopped", &now, &log)?;
        let start = Instant::now();
        server.stop()?;
        println!("index: the stop took {} ms", start.elapsed().as_millis());
    }
    std::fs::remove_dir_all(&home)?;
    Ok(true)
}

fn timed(what: &str, setup: &Setup, log: &std::path::Path) -> io::Result<Server> {
    let (server, banner) = launch(setup, 2, log)?;
    println!(
        "index: {what}: recovered in {:.0} ms ({:.0} MiB of log), serving after {} ms, RSS {} MiB, peak {} MiB",
        banner.replay_ms,
        banner.log_bytes / 1048576.0,
        banner.ready.as_millis(),
        server.status_kib("VmRSS") / 1024,
        server.status_kib("VmHWM") / 1024
    );
    // Waits for the first checkpoint and other work after a start, so that it does not count when
    // the stop is timed.
    thread::sleep(Duration::from_secs(3));
    Ok(server)
}
