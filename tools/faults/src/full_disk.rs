//! A store on a file system that another program fills up: the server reports that it is full, and
//! deletions succeed and free space.
//!
//! Invariant: passes only when every DELETE on the full file system succeeded, also after a kill,
//! and the store then accepted new objects although the other program freed nothing. The file
//! system is on its own loop device, which is removed when the run ends.

use std::{
    fs::File,
    io::{self, Write},
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use stria_bench::Random;
use stria_harness::skip;

use crate::{
    client::Client,
    devices::{Loop, done, ensure, ok},
    options::Options,
    server::{Metrics, Setup, launch},
};

/// Size of the file system.
const DEVICE_BYTES: u64 = 828 << 20;
/// Sizes of objects in bytes. The first two are stored in the log, the third in extents.
const SIZES: [usize; 3] = [1000, 30_000, 3_000_000];
/// How much of the file system the objects must take at least before the server refuses more, in
/// percent.
const STORED_PERCENT_MIN: u64 = 70;
/// Time within which `/health` and the metrics must report that the volumes are full, or no longer
/// full.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// A mounted file system; unmounted when dropped.
struct Mounted(PathBuf);

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = done(Command::new("umount").arg(&self.0));
    }
}

/// Runs the test. Returns false when this machine cannot make or mount a file system.
///
/// # Errors
/// When a check failed; the message says which.
pub fn run(options: &Options, home: &Path) -> io::Result<bool> {
    let (device, folder) = (Loop::new(home, "full", DEVICE_BYTES, 512)?, home.join("full"));
    std::fs::create_dir_all(&folder)?;
    let made = done(Command::new("mkfs.ext4").args(["-q", "-m", "0"]).arg(&device.path));
    if !made || !done(Command::new("mount").arg(&device.path).arg(&folder)) {
        skip::report("a full file system", "this machine makes or mounts none");
        return Ok(false);
    }
    let mounted = Mounted(folder);
    let (started, setup) = (Instant::now(), Setup::new(&options.binary, &mounted.0.join("data"))?);
    let log = home.join("full.log");
    let (server, _) = launch(&setup, 2, &log)?;
    let mut client = Client::new(setup.listen);
    ok(client.request("PUT", "/full", b""), "the bucket")?;
    let (mut keys, mut random) = (Vec::new(), Random::new(options.seed));
    let stored_bytes = fill(&mut client, &mut random, &mut keys)?;
    let percent = stored_bytes * 100 / DEVICE_BYTES;
    ensure(percent >= STORED_PERCENT_MIN, || format!("full with {percent} % of the file system stored"))?;
    let taken = take_the_rest(&mounted.0)?;
    // Log compaction may have freed space meanwhile.
    fill(&mut client, &mut random, &mut keys)?;
    wait_for_health(&setup, "full", |full| full > 0.0)?;
    let half = keys.split_off(keys.len() / 2);
    delete(&mut client, &keys)?;
    server.kill()?;
    let (server, _) = launch(&setup, 2, &log)?;
    let mut client = Client::new(setup.listen);
    delete(&mut client, &half)?;
    wait_for_health(&setup, "ok", |full| full == 0.0)?;
    for nth in 0..100 {
        ok(
            client.request("PUT", &format!("/full/again-{nth}"), &vec![7; 600_000]),
            "a PUT after all was deleted",
        )?;
    }
    server.stop()?;
    println!(
        "a full file system: {} objects on {percent} % of it, {} MiB used by another program, all deleted, {:.1} s",
        keys.len() + half.len(),
        taken >> 20,
        started.elapsed().as_secs_f64()
    );
    Ok(true)
}

/// Puts objects until every size is refused. Adds their keys to `keys`, and returns how many bytes
/// they have.
fn fill(client: &mut Client, random: &mut Random, keys: &mut Vec<String>) -> io::Result<u64> {
    let (mut stored_bytes, mut refused) = (0, 0);
    while refused < SIZES.len() {
        let bytes = SIZES[(keys.len() + refused) % SIZES.len()];
        let key = format!("/full/{}", keys.len() + refused);
        let response = client.request("PUT", &key, &random.bytes(bytes))?;
        match response.status {
            200 => {
                (stored_bytes, refused) = (stored_bytes + bytes as u64, 0);
                keys.push(key);
            }
            507 => refused += 1,
            other => return Err(io::Error::other(format!("a PUT on a full disk returned {other}"))),
        }
    }
    Ok(stored_bytes)
}

/// Writes a file until the file system has not a byte left, as another program might. Returns the
/// size of the file.
fn take_the_rest(folder: &Path) -> io::Result<u64> {
    let mut file = File::create(folder.join("filler"))?;
    let mut written = 0;
    for bytes in [1 << 20, 4096] {
        let piece = vec![1; bytes];
        while file.write_all(&piece).and_then(|()| file.sync_data()).is_ok() {
            written += bytes as u64;
        }
    }
    Ok(written)
}

/// Waits until the status of the health page is `word`, and `is_so` holds for the number of full
/// volumes in the metrics.
fn wait_for_health(setup: &Setup, word: &str, is_so: impl Fn(f64) -> bool) -> io::Result<()> {
    let deadline = Instant::now() + REPORT_TIMEOUT;
    loop {
        let health = Client::new(setup.admin).request("GET", "/health", b"")?.body;
        let health = String::from_utf8_lossy(&health).into_owned();
        let full = Metrics::read(setup)?.sum("stria_volume_full");
        if health.contains(&format!("\"status\":\"{word}\"")) && is_so(full) {
            return Ok(());
        }
        ensure(Instant::now() < deadline, || format!("not '{word}' in time: {full} volumes full, {health}"))?;
        std::thread::sleep(Duration::from_millis(100));
    }
}

fn delete(client: &mut Client, keys: &[String]) -> io::Result<()> {
    for key in keys {
        ok(client.request("DELETE", key, b""), key)?;
    }
    Ok(())
}
