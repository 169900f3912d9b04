//! `restart` measures how fast a server replays its log: it fills the log, kills the server and
//! starts it again.
//!
//! Invariant: what is timed is a replay of the whole log from the device, after a kill.

use std::io;

use crate::{
    options::Options,
    server::{Server, Setup, fill, launch},
};

/// Bytes of log that are written before the kill. At 256 MiB, a checkpoint shortens the replay.
const LOG_BYTES: u64 = 200 << 20;
/// Size of the objects in bytes: the largest that is stored in the log.
const OBJECT_BYTES: u64 = 32 << 10;
/// How much log the server must replay in a second at least.
const REPLAY_MIB_PER_S_MIN: f64 = 500.0;
const RUNS: u32 = 5;

/// The command `restart`. Returns whether the replay is fast enough.
///
/// # Errors
/// When the server cannot be run.
pub fn run(options: &Options) -> io::Result<bool> {
    let home = options.data.join(format!("restart-{}", options.seed));
    std::fs::create_dir_all(&home)?;
    let mut setup = Setup::new(&options.binary, &home.join("data"))?;
    setup.flags = ["--sync", "none", "--memory", "2G"].map(str::to_owned).to_vec();
    let log = home.join("server.log");
    let (server, _) = launch(&setup, 1, &log)?;
    fill(setup.listen, LOG_BYTES / OBJECT_BYTES, OBJECT_BYTES)?;
    server.kill()?;
    let mut speeds = Vec::new();
    for _ in 0..RUNS {
        let (server, banner): (Server, _) = launch(&setup, 1, &log)?;
        let mib = banner.log_bytes / 1048576.0;
        let speed = mib / (banner.replay_ms / 1000.0).max(0.001);
        println!(
            "restart: {mib:.0} MiB of log in {:.0} ms: {speed:.0} MiB/s; serving after {} ms, RSS {} MiB",
            banner.replay_ms,
            banner.ready.as_millis(),
            server.status_kib("VmRSS") / 1024
        );
        speeds.push(speed);
        server.kill()?;
        if banner.log_bytes < LOG_BYTES as f64 {
            return Err(io::Error::other("a checkpoint has shortened the replay"));
        }
    }
    speeds.sort_by(f64::total_cmp);
    let median = speeds[speeds.len() / 2];
    println!("restart: median {median:.0} MiB/s, demanded {REPLAY_MIB_PER_S_MIN:.0}");
    std::fs::remove_dir_all(&home)?;
    Ok(median >= REPLAY_MIB_PER_S_MIN)
}
