//! `stria-faults drives`: a server with four drives, under load. The metadata of one hangs, and
//! then each drive in turn is destroyed and replaced.
//!
//! Invariant: a run passes only if the port kept serving, redundancy returned after each
//! replacement, and every acknowledged object is readable when no original drive is left. Keys are
//! written once, so that a later write cannot hide a loss.

pub mod erasure;
pub mod faults;
mod footprint;
pub mod large_host;
pub mod matrix;
pub mod mounted;
pub mod restore;
pub mod soak;
pub mod throttled;

use std::{
    fs, io,
    net::SocketAddr,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    thread,
    time::{Duration, Instant},
};

use stria_api::{
    client as admin,
    cluster::ClusterStatus,
    drives::{DriveCondition, LocalDriveStatus},
};
use stria_bench::Random;
use stria_harness::{Topology, signal};

use crate::{
    client::Client,
    faults::ensure,
    options::Options,
    server::{Server, Setup, launch},
};

const DRIVES: usize = 4;
const WRITERS: u64 = 4;
const PACKED_OBJECTS: usize = 256;
const SIZES: [usize; 8] = [0, 100, 100, 1_000, 4_096, 20_000, 300_000, 1_200_000];
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Each writer pauses this long between requests, which bounds the size of the store.
const WRITE_PAUSE: Duration = Duration::from_millis(100);
const WAIT_MAX: Duration = Duration::from_secs(300);

/// The running server.
struct Subject {
    setup: Setup,
    drives: Vec<PathBuf>,
    /// The id that each drive had at the start.
    ids: Vec<u16>,
}

fn content(key: u64) -> Vec<u8> {
    Random::new(key).bytes(SIZES[key as usize % SIZES.len()])
}

fn volume_files(drive: &Path) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(drive.join("volumes"))?.map(|entry| Ok(entry?.path())).collect()
}

/// Flips a random bit of the byte at `offset` of a file.
fn flip_bit(path: &Path, offset: u64, random: &mut Random) -> io::Result<()> {
    let file = fs::OpenOptions::new().read(true).write(true).open(path)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset)?;
    file.write_all_at(&[byte[0] ^ (1 << random.below(8))], offset)?;
    file.sync_all()
}

fn wait_for<T>(what: &str, found: impl FnMut() -> Option<T>) -> io::Result<T> {
    wait_until(what, WAIT_MAX, found)
}

fn wait_until<T>(what: &str, timeout: Duration, mut found: impl FnMut() -> Option<T>) -> io::Result<T> {
    let begun = Instant::now();
    loop {
        if let Some(found) = found() {
            return Ok(found);
        }
        ensure(begun.elapsed() < timeout, || format!("no {what} after {timeout:?}"))?;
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

/// Reads a page of the admin port of `host`.
fn get<T: serde::de::DeserializeOwned>(host: &Setup, path: &str) -> Option<T> {
    serde_json::from_str(&admin::call(host.admin, "GET", path).ok()?).ok()
}

/// Creates the folder for the files of a run.
fn create_home(options: &Options) -> io::Result<PathBuf> {
    let home = std::path::absolute(options.data.join(format!("drives-{}", std::process::id())))?;
    fs::create_dir_all(&home).map(|()| home)
}

/// Describes a server with `count` drives in `home`.
fn setup(options: &Options, home: &Path, count: usize) -> io::Result<Setup> {
    let setup = Setup::small(&options.binary, home, Topology::Drives)?;
    Ok(Setup { drive_count: count, ..setup.with_env("STRIA_PG_COUNT", "64") })
}

impl Subject {
    /// Starts a server with `count` drives, a core for each, and a bucket. Also returns the folder
    /// of its files.
    fn start(options: &Options, count: usize) -> io::Result<(Self, Server, PathBuf)> {
        let home = create_home(options)?;
        let (subject, server) = Self::launch(setup(options, &home, count)?, count as u16)?;
        Ok((subject, server, home))
    }

    /// Starts a server, and creates the bucket unless it exists.
    fn launch(setup: Setup, cores: u16) -> io::Result<(Self, Server)> {
        let (server, banner) = launch(&setup, cores, &setup.data.join("log"))?;
        println!("started       in {:.1?}; the log is in {}", banner.ready, setup.data.display());
        let mut subject = Self { drives: setup.drives(), setup, ids: Vec::new() };
        subject.wait_for_redundancy()?;
        let drives = subject.status("status", |_| true)?.drives;
        let drive_of = |path: &PathBuf| drives.iter().find(|drive| Path::new(&drive.name.path) == path);
        subject.ids = subject.drives.iter().filter_map(drive_of).map(|drive| drive.drive_id).collect();
        let made = Client::new(subject.setup.listen).request("PUT", "/drives", b"")?;
        ensure(made.is_success(), || format!("the bucket was not made: {}", made.status))?;
        Ok((subject, server))
    }

    /// Writes small objects that no writer uses, has them packed, and returns their keys.
    fn write_packed_objects(&self) -> io::Result<Vec<u64>> {
        let is_packable = |key: &u64| (4_096..1 << 20).contains(&SIZES[*key as usize % SIZES.len()]);
        let keys = Vec::from_iter((1 << 40..).filter(is_packable).take(PACKED_OBJECTS));
        let mut client = Client::new(self.setup.listen);
        for key in &keys {
            let put = || client.request("PUT", &format!("/drives/{key}"), &content(*key)).ok();
            wait_for("write", put)
                .and_then(|it| ensure(it.is_success(), || format!("PUT: {}", it.status)))?;
        }
        self.setup.run(&["bucket", "compact", "drives"])?;
        self.status("packs", |status| status.erasure.packed_bytes > 0).map(|_| keys)
    }

    /// Returns the number of `keys` whose objects are missing or wrong.
    fn count_lost(&self, keys: &[u64]) -> io::Result<usize> {
        let (mut client, mut lost) = (Client::new(self.setup.listen), 0);
        for key in keys {
            let read =
                || client.request("GET", &format!("/drives/{key}"), b"").ok().filter(|it| it.status != 503);
            let response = wait_for("response", read)?;
            lost += usize::from(response.status != 200 || response.body != content(*key));
        }
        Ok(lost)
    }

    fn status(&self, what: &str, condition: impl Fn(&ClusterStatus) -> bool) -> io::Result<ClusterStatus> {
        wait_for(what, || get(&self.setup, "/cluster/status").filter(&condition))
    }

    fn wait_for_drive(&self, nth: usize, state: DriveCondition) -> io::Result<LocalDriveStatus> {
        let is_wanted =
            |drive: &LocalDriveStatus| drive.path.as_ref() == Some(&self.drives[nth]) && drive.state == state;
        let hosts = self.setup.hosts();
        let find = || {
            get::<Vec<LocalDriveStatus>>(&hosts[nth % hosts.len()], "/drives")?.into_iter().find(is_wanted)
        };
        wait_for(&format!("drive {nth} that is {state}"), find)
    }

    fn is_redundant(&self, status: &ClusterStatus) -> bool {
        let count = self.drives.len();
        (status.drives.len(), status.count_drives(|drive| drive.is_up)) == (count, count)
            && status.replicas_missing + status.erasure.degraded_bytes == 0
            && status.pgs_misplaced + status.pgs_unavailable == 0
    }

    fn wait_for_redundancy(&self) -> io::Result<()> {
        self.status("full redundancy", |status| self.is_redundant(status)).map(drop)
    }

    /// Stops the metadata process of a drive, and waits until the server has restarted the drive.
    fn hang(&self, nth: usize) -> io::Result<()> {
        let (pid, begun) = (self.wait_for_drive(nth, DriveCondition::Up)?.pid, Instant::now());
        let stopped = pid.ok_or_else(|| io::Error::other("the drive has no metadata process"))?;
        signal(stopped, "STOP")?;
        // Only a change of the metadata accesses it.
        let mut client = Client::new(self.setup.listen);
        let bucket = format!("/other-{stopped}");
        wait_for("new bucket", || client.request("PUT", &bucket, b"").ok().filter(|it| it.is_success()))?;
        wait_for("restart", || {
            self.wait_for_drive(nth, DriveCondition::Up).ok().filter(|drive| drive.pid != pid)
        })?;
        println!("hung drive    restarted after {:.1?}", begun.elapsed());
        Ok(())
    }

    /// Deletes a drive's files while it runs, and replaces the drive. Its replicas are
    /// not rebuilt yet when this returns.
    fn destroy_and_replace(&self, nth: usize) -> io::Result<()> {
        let (path, begun) = (&self.drives[nth], Instant::now());
        wait_for("removal of the files", || fs::remove_dir_all(path).ok())?;
        fs::create_dir(path)?;
        self.wait_for_drive(nth, DriveCondition::Failed)?;
        let failed = begun.elapsed();
        wait_for("replacement", || self.setup.run(&["drive", "replace", &path.display().to_string()]).ok())?;
        self.wait_for_drive(nth, DriveCondition::Up)?;
        println!("drive {nth}       failed after {failed:.1?}; replaced after {:.1?}", begun.elapsed());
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
        let recover = |fault: io::Result<()>| fault.and_then(|()| subject.wait_for_redundancy());
        let outcome = recover(subject.hang(0))
            .and_then(|()| (0..DRIVES).try_for_each(|nth| recover(subject.destroy_and_replace(nth))));
        stop.store(true, SeqCst);
        (outcome, Vec::from_iter(writers.into_iter().map(|writer| writer.join().expect("no panic"))))
    });
    outcome?;

    let keys: Vec<u64> = written.iter().flat_map(|(keys, _)| keys).copied().collect();
    let lost = subject.count_lost(&keys)?;
    let failures: u64 = written.iter().map(|(_, failures)| failures).sum();
    println!("completed     {} writes acknowledged, {failures} failed; {lost} lost", keys.len());
    server.stop()?;
    if lost == 0 {
        fs::remove_dir_all(&home)?;
    }
    Ok(lost == 0 && !keys.is_empty())
}
