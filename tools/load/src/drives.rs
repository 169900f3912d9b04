//! `stria-load drives`: a server with four drives, under load. One node hangs for a while, and then
//! each drive in turn is destroyed and replaced.
//!
//! Invariant: a run passes only if the port kept serving, redundancy returned after each
//! replacement, and every acknowledged object is readable when no original drive is left. Keys are
//! written once, so that a later write cannot hide a loss.

pub mod erasure;

use std::{
    fs, io,
    net::SocketAddr,
    path::PathBuf,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};
use stria_api::{
    client as admin,
    cluster::ClusterStatus,
    drives::{DriveState, DriveStatus},
};
use stria_bench::Random;
use stria_harness::Topology;

use crate::{
    client::Client,
    faults::ensure,
    options::Options,
    server::{Server, Setup, launch},
};

const DRIVES: usize = 4;
const WRITERS: u64 = 4;
const SIZES: [usize; 8] = [0, 100, 100, 1_000, 4_096, 20_000, 300_000, 1_200_000];
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Each writer pauses this long between requests, which bounds the size of the store.
const WRITE_PAUSE: Duration = Duration::from_millis(100);
const WAIT_MAX: Duration = Duration::from_secs(300);
/// Number of new connections that must all be served while a node hangs.
const PROBES: usize = 50;

/// The running server.
struct Subject {
    setup: Setup,
    drives: Vec<PathBuf>,
}

fn content(key: u64) -> Vec<u8> {
    Random::new(key).bytes(SIZES[key as usize % SIZES.len()])
}

fn wait_for<T>(what: &str, mut found: impl FnMut() -> Option<T>) -> io::Result<T> {
    let begun = Instant::now();
    loop {
        if let Some(found) = found() {
            return Ok(found);
        }
        ensure(begun.elapsed() < WAIT_MAX, || format!("no {what} after {WAIT_MAX:?}"))?;
        thread::sleep(Duration::from_millis(200));
    }
}

/// Writes new keys until `stop` is set. Returns the acknowledged keys and the number of failures.
fn write(address: SocketAddr, next_key: &AtomicU64, stop: &AtomicBool) -> (Vec<u64>, u64) {
    let (mut acknowledged, mut failures) = (Vec::new(), 0);
    while !stop.load(SeqCst) {
        let (key, mut client) = (next_key.fetch_add(1, SeqCst), Client::new(address).within(REQUEST_TIMEOUT));
        match client.request("PUT", &format!("/drives/{key}"), &content(key)) {
            Ok(response) if response.is_success() => acknowledged.push(key),
            _ => failures += 1,
        }
        thread::sleep(WRITE_PAUSE);
    }
    (acknowledged, failures)
}

impl Subject {
    /// Starts a server with `count` drives and a bucket. Also returns the folder of its files.
    fn start(options: &Options, count: usize) -> io::Result<(Self, Server, PathBuf)> {
        let home = std::path::absolute(options.data.join(format!("drives-{}", std::process::id())))?;
        fs::create_dir_all(&home)?;
        let mut setup =
            Setup::small(&options.binary, &home, Topology::Drives)?.with_flags(&["--pg-count=64"]);
        setup.drive_count = count;
        let drives = setup.drives();
        let (server, banner) = launch(&setup, count as u16, &home.join("log"))?;
        println!("started       in {:.1?}; the log is in {}", banner.ready, home.display());
        let (subject, address) = (Self { setup: setup.clone(), drives }, setup.listen);
        let made = Client::new(address).request("PUT", "/drives", b"")?;
        ensure(made.is_success(), || format!("the bucket was not made: {}", made.status))?;
        Ok((subject, server, home))
    }

    fn get<T: serde::de::DeserializeOwned>(&self, path: &str) -> Option<T> {
        serde_json::from_str(&admin::call(self.setup.admin, "GET", path).ok()?).ok()
    }

    fn wait_for_drive(&self, nth: usize, state: DriveState) -> io::Result<DriveStatus> {
        let is_wanted =
            |drive: &DriveStatus| drive.path.as_ref() == Some(&self.drives[nth]) && drive.state == state;
        let find = || self.get::<Vec<DriveStatus>>("/drives")?.into_iter().find(is_wanted);
        wait_for(&format!("drive {nth} that is {state}"), find)
    }

    fn wait_for_redundancy(&self) -> io::Result<()> {
        let is_settled = |status: &ClusterStatus| {
            (status.nodes.len(), status.count_nodes(|node| node.is_up)) == (DRIVES, DRIVES)
                && status.replicas_missing + status.erasure.degraded_bytes == 0
                && status.pgs_misplaced + status.pgs_unavailable == 0
        };
        wait_for("full redundancy", || self.get("/cluster/status").filter(is_settled)).map(drop)
    }

    /// Stops one node's process, and checks that new connections avoid it.
    fn hang(&self) -> io::Result<()> {
        let pid = self.wait_for_drive(0, DriveState::Up)?.pid.and_then(|pid| Pid::from_raw(pid as i32));
        let (pid, begun) = (pid.ok_or_else(|| io::Error::other("the drive has no process"))?, Instant::now());
        kill_process(pid, Signal::STOP)?;
        self.wait_for_drive(0, DriveState::Unavailable)?;
        let noticed = begun.elapsed();
        wait_for("failover", || {
            self.get("/cluster/status")
                .filter(|status: &ClusterStatus| status.is_available() && status.pgs_degraded > 0)
        })?;
        let probe = |_: &usize| {
            let response = Client::new(self.setup.listen).within(4 * REQUEST_TIMEOUT).request(
                "PUT",
                "/drives/probe",
                b"x",
            );
            response.is_ok_and(|response| response.is_success())
        };
        let served = (0..PROBES).take_while(probe).count();
        kill_process(pid, Signal::CONT)?;
        println!("hung node     noticed within {noticed:.1?}; {served} of {PROBES} new connections served");
        ensure(served == PROBES, || "a request failed while one node hung".to_owned())?;
        self.wait_for_redundancy()
    }

    /// Deletes a drive's files under its running node, and replaces the drive.
    fn destroy_and_replace(&self, nth: usize) -> io::Result<()> {
        let (path, begun) = (&self.drives[nth], Instant::now());
        wait_for("removal of the files", || fs::remove_dir_all(path).ok())?;
        fs::create_dir(path)?;
        self.wait_for_drive(nth, DriveState::Failed)?;
        let failed = begun.elapsed();
        wait_for("replacement", || self.setup.run(&["drive", "replace", &path.display().to_string()]).ok())?;
        self.wait_for_drive(nth, DriveState::Up)?;
        self.wait_for_redundancy()?;
        println!(
            "drive {nth}       failed after {failed:.1?}; replaced and redundant after {:.1?}",
            begun.elapsed()
        );
        Ok(())
    }
}

/// Runs the scenario. Returns whether the server passed.
///
/// # Errors
/// If the server does not start, stops serving, or does not regain its redundancy.
pub fn run(options: &Options) -> io::Result<bool> {
    let (subject, server, home) = Subject::start(options, DRIVES)?;
    let address = subject.setup.listen;

    let (next_key, stop) = (AtomicU64::new(0), AtomicBool::new(false));
    let (outcome, written) = thread::scope(|scope| {
        let writers: Vec<_> =
            (0..WRITERS).map(|_| scope.spawn(|| write(address, &next_key, &stop))).collect();
        let outcome =
            subject.hang().and_then(|()| (0..DRIVES).try_for_each(|nth| subject.destroy_and_replace(nth)));
        stop.store(true, SeqCst);
        (outcome, Vec::from_iter(writers.into_iter().map(|writer| writer.join().expect("no panic"))))
    });
    outcome?;

    let keys: Vec<u64> = written.iter().flat_map(|(keys, _)| keys).copied().collect();
    let (mut client, mut lost) = (Client::new(address), 0);
    for key in &keys {
        let read =
            || client.request("GET", &format!("/drives/{key}"), b"").ok().filter(|it| it.status != 503);
        let response = wait_for("response", read)?;
        lost += usize::from(response.status != 200 || response.body != content(*key));
    }
    let failures: u64 = written.iter().map(|(_, failures)| failures).sum();
    println!("completed     {} writes acknowledged, {failures} failed; {lost} lost", keys.len());
    server.stop()?;
    if lost == 0 {
        fs::remove_dir_all(&home)?;
    }
    Ok(lost == 0 && !keys.is_empty())
}
