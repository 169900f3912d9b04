//! `stria-faults erasure`: a server with twelve drives and the profile 8+4.
//!
//! It measures the space of large objects, changes their profile under load, destroys two drives
//! and then two more, recovers, and rebuilds on new drives. A run passes only if every object is
//! intact after each step.

use std::{
    fs, io,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    thread,
    time::Instant,
};

use stria_api::{cluster::ClusterStatus, drives::DriveCondition};
use stria_base::MIB;
use stria_bench::Random;

use super::{Subject, content, wait_for, write};
use crate::{client::Client, faults::ensure, options::Options};

const DRIVES: usize = 12;
const LARGE_OBJECTS: u64 = 12;
const LARGE_BYTES: u64 = 16 * MIB;
/// The rate at which each new drive may receive fragments, in bytes per second.
const REBUILD_RATE: u64 = MIB;

fn large(key: u64) -> (String, Vec<u8>) {
    (format!("/drives/large-{key}"), Random::new(!key).bytes(LARGE_BYTES as usize))
}

impl Subject {
    /// Reads the large objects and those of `keys`, and fails if one is not intact.
    fn verify(&self, step: &str, keys: &[u64]) -> io::Result<()> {
        let (mut client, begun) = (Client::new(self.setup.listen), Instant::now());
        let others = keys.iter().map(|key| (format!("/drives/{key}"), content(*key)));
        for (path, expected) in (0..LARGE_OBJECTS).map(large).chain(others) {
            let response =
                wait_for(&path, || client.request("GET", &path, b"").ok().filter(|it| it.status != 503))?;
            ensure(response.status == 200 && response.body == expected, || {
                format!("{step}: {path} is lost")
            })?;
        }
        println!(
            "{step:<14}{} objects are intact, read in {:.1?}",
            LARGE_OBJECTS + keys.len() as u64,
            begun.elapsed()
        );
        Ok(())
    }

    fn measure_space(&self) -> io::Result<()> {
        let used =
            |status: &ClusterStatus| status.drives.iter().filter_map(|drive| drive.used_bytes).sum::<u64>();
        let (before, mut client) = (self.status("status", |_| true)?, Client::new(self.setup.listen));
        for (path, body) in (0..LARGE_OBJECTS).map(large) {
            wait_for(&path, || client.request("PUT", &path, &body).ok().filter(|it| it.is_success()))?;
        }
        let after =
            self.status("all fragments", |status| status.erasure.fragments == LARGE_OBJECTS * DRIVES as u64)?;
        let [fragments, in_use] = [after.erasure.fragment_bytes, used(&after) - used(&before)]
            .map(|bytes| bytes as f64 / (LARGE_OBJECTS * LARGE_BYTES) as f64);
        println!(
            "space         fragments take {fragments:.3} times the objects' size; the volumes grew by {in_use:.3} times"
        );
        ensure(fragments <= 1.55, || "large objects take too much space".to_owned())
    }

    /// Re-encodes the bucket to 4+2 and back while clients write. Returns the acknowledged keys.
    fn reencode_under_load(&self) -> io::Result<Vec<u64>> {
        let (next_key, stop, address) = (AtomicU64::new(0), AtomicBool::new(false), self.setup.listen);
        let (outcome, (keys, failures)) = thread::scope(|scope| {
            let writer = scope.spawn(|| write(address, &next_key, &stop));
            let reencode = |profile| self.setup.run(&["bucket", "reencode", "drives", profile]);
            let outcome = reencode("--profile=4+2").and_then(|_| reencode("--profile=8+4"));
            stop.store(true, SeqCst);
            (outcome, writer.join().expect("no panic"))
        });
        outcome?;
        println!("re-encoded    to 4+2 and back to 8+4 during {} writes; {failures} more failed", keys.len());
        self.status("settled objects", |status| {
            status.erasure.margin == Some(4) && status.drives.iter().all(|drive| drive.lag_records == Some(0))
        })?;
        Ok(keys)
    }

    /// Deletes the files of running drives, and returns their ids.
    pub(super) fn destroy(&self, drives: &[usize]) -> io::Result<Vec<u16>> {
        let ids = drives
            .iter()
            .map(|nth| Ok(self.wait_for_drive(*nth, DriveCondition::Up)?.drive_id.unwrap_or_default()));
        let ids = ids.collect::<io::Result<Vec<u16>>>()?;
        for nth in drives {
            wait_for("removal of the files", || fs::remove_dir_all(&self.drives[*nth]).ok())?;
            fs::create_dir(&self.drives[*nth])?;
        }
        drives.iter().try_for_each(|nth| self.wait_for_drive(*nth, DriveCondition::Failed).map(drop))?;
        Ok(ids)
    }

    /// Replaces drives, and waits until their fragments are rebuilt. Returns how many bytes the new
    /// drives have received, each and per second.
    fn rebuild(&self, drives: &[usize], margin: i8) -> io::Result<f64> {
        let before = self.status("status", |_| true)?.erasure.fragment_bytes;
        for nth in drives {
            let path = self.drives[*nth].display().to_string();
            wait_for("replacement", || self.setup.run(&["drive", "replace", &path]).ok())?;
        }
        self.status("start of the rebuild", |status| status.erasure.fragment_bytes > before)?;
        let begun = Instant::now();
        let after = self.status("end of the rebuild", |status| {
            status.erasure.margin == Some(margin) && status.erasure.repair_bytes == 0
        })?;
        Ok((after.erasure.fragment_bytes - before) as f64
            / drives.len() as f64
            / begun.elapsed().as_secs_f64())
    }
}

/// Runs the scenario. Returns whether the server passed.
///
/// # Errors
/// If the server does not start, stops serving, loses an object or does not regain its redundancy.
pub fn run(options: &Options) -> io::Result<bool> {
    let (subject, server, home) = Subject::start(options, DRIVES)?;
    subject.measure_space()?;
    let keys = subject.reencode_under_load()?;
    subject.verify("healthy", &keys)?;

    let mut lost = subject.destroy(&[0, 1])?;
    subject.status("failover", |status| status.is_available() && status.erasure.margin == Some(2))?;
    subject.verify("2 destroyed", &keys)?;
    let written = Client::new(subject.setup.listen).request("PUT", "/drives/degraded", &content(7))?;
    ensure(written.is_success(), || format!("a write without two drives got {}", written.status))?;
    Client::new(subject.setup.listen).request("DELETE", "/drives/degraded", b"")?;

    lost.extend(subject.destroy(&[2, 3])?);
    let lost = format!("--lost={}", lost.iter().map(u16::to_string).collect::<Vec<_>>().join(","));
    let recovery =
        wait_for("recovery", || subject.setup.run(&["cluster", "recover", &lost, "--accept-loss"]).ok())?;
    print!("{recovery}");
    subject.verify("4 destroyed", &keys)?;

    subject.setup.run(&["cluster", "set", "rebalance-rate", &REBUILD_RATE.to_string()])?;
    let urgent = subject.rebuild(&[0], 1)? / MIB as f64;
    let limited = subject.rebuild(&[1], 2)? / REBUILD_RATE as f64;
    println!(
        "rebuilt       {urgent:.1} MiB/s without redundancy; then at {:.0} % of the set rate",
        100.0 * limited
    );
    subject.setup.run(&["cluster", "set", "rebalance-rate", "auto"])?;
    subject.rebuild(&[2, 3], 4)?;
    // The PGs may have replaced the first two drives in time to keep their quorums.
    if recovery.contains("--resume") {
        subject.setup.run(&["cluster", "recover", "--resume"])?;
    }
    subject.verify("rebuilt", &keys)?;
    server.stop()?;
    fs::remove_dir_all(&home)?;
    Ok(true)
}
