//! `services` checks that acknowledged writes reach their remotes, whatever fails on the way.
//!
//! Invariant: a part passes only if every acknowledged write has arrived. Remotes are real servers,
//! which `tools/faults/servers.py` starts.

pub(super) mod api;
mod distance;
mod event;
mod external;
mod kills;
mod sites;
mod writers;

use std::{
    fs, io,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use crate::{
    faults::ensure,
    options::Options,
    server::{Server, Setup, launch},
};

/// The values of `--only`. All but the first four are brokers.
pub const PARTS: [&str; 12] = [
    "distance",
    "kills",
    "minio",
    "sites",
    "amqp",
    "aws",
    "jetstream",
    "kafka",
    "mqtt",
    "nats",
    "postgres",
    "redis",
];
/// Time for a backlog to drain. Retries may be a minute apart.
const SETTLE_MAX: Duration = Duration::from_secs(300);

/// The command `services [--only PART] [--kills N]`. Returns whether all parts passed.
///
/// # Errors
/// When `--only` names no part, or a directory cannot be created or removed.
pub fn run(options: &Options) -> io::Result<bool> {
    let parts = Vec::from_iter(
        PARTS.into_iter().filter(|part| options.only.as_ref().is_none_or(|only| only == part)),
    );
    ensure(!parts.is_empty(), || format!("--only must be one of {PARTS:?}"))?;
    let mut passed = true;
    for part in parts {
        let home = options.data.join(format!("services-{part}-{}", options.seed));
        fs::create_dir_all(&home)?;
        let outcome = match part {
            "distance" => distance::run(options, &home),
            "kills" => kills::run(options, &home),
            "minio" => external::replicate_to_minio(options, &home),
            "sites" => sites::run(options, &home),
            broker => external::interrupt_broker(options, &home, broker),
        };
        match outcome {
            Ok(summary) => {
                println!("{part:<10} passed: {summary}");
                fs::remove_dir_all(&home)?;
            }
            Err(error) => {
                println!("{part:<10} FAILED: {error}\nKEPT  {} (stores and logs)", home.display());
                passed = false;
            }
        }
    }
    Ok(passed)
}

/// Prepares a standalone server with its data in `home`.
fn standalone(options: &Options, home: &Path, name: &str) -> io::Result<Setup> {
    let mut setup = Setup::new(&options.binary, &home.join(name))?;
    setup.flags = ["--memory", "256M", "--pin", "false"].map(str::to_owned).into();
    Ok(setup)
}

fn start(setup: &Setup) -> io::Result<Server> {
    Ok(launch(setup, 2, &setup.data.with_extension("log"))?.0)
}

/// Repeats `check` until it succeeds. Returns its last error after [`SETTLE_MAX`].
fn eventually<T>(mut check: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let begun = Instant::now();
    loop {
        match check() {
            Err(_) if begun.elapsed() < SETTLE_MAX => thread::sleep(Duration::from_millis(500)),
            outcome => return outcome,
        }
    }
}

fn pause(seconds: u64) {
    thread::sleep(Duration::from_secs(seconds));
}
