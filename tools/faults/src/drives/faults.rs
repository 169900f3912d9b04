//! `stria-faults drive-faults`: file systems and devices of a server with six drives fail under
//! load.
//!
//! Invariant: a run passes only if no fault closed a connection or blocked a core, writes succeeded
//! without the drive, the drive rejoined when it was back, and every acknowledged object is intact.
//! Each fault hits the Raft leader's drive. Without root, FUSE and loop devices, the test is
//! reported as skipped.

use std::{
    fs,
    io::{self, Read, Write},
    net::{SocketAddr, TcpStream},
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use stria_api::drives::DriveCondition;
use stria_bench::Random;
use stria_harness::skip;

use super::{
    SIZES, Subject, WRITE_PAUSE, content, create_home,
    mounted::{DriveFault, MountedDrive},
    setup, wait_for,
};
use crate::{
    client::{Client, Response},
    faults::ensure,
    options::Options,
    server::{Server, launch},
};

const DRIVES: usize = 6;
pub(super) const CORES: u16 = 2;
const CLIENTS: usize = 4;
const CLIENTS_HEAVY: usize = 24;
/// The number of connections with health checks. So many reach every core.
const PROBES: usize = 16;
/// A core counts as blocked if a health check takes this long. Every hang lasts longer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// A request may wait for the failover from two hung drives, which stop one after the other.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The name of each scenario, its fault, and the number of drives that it hits.
const SCENARIOS: [(&str, DriveFault, usize); 5] = [
    ("shutdown", DriveFault::Shutdown, 1),
    ("freeze", DriveFault::Freeze, 1),
    ("suspend", DriveFault::Suspend, 1),
    ("remove", DriveFault::Remove, 1),
    ("two", DriveFault::Suspend, 2),
];
/// The name of the scenario in which the server is killed during a hang.
const KILL: &str = "kill";
/// The name of the scenario in which the server is stopped and started during a hang.
const RESTART: &str = "restart";

/// Whether `--only` may select this name.
pub fn is_scenario(name: &str) -> bool {
    [KILL, RESTART].contains(&name) || SCENARIOS.iter().any(|(known, ..)| *known == name)
}

/// The clients' record of their writes. Each key is written once.
#[derive(Default)]
pub(super) struct Workload {
    /// Whether many clients write without pauses, so that every drive always has writes in flight.
    pub(super) is_heavy: bool,
    next_key: AtomicU64,
    acknowledged: Mutex<Vec<u64>>,
    longest_request_us: AtomicU64,
    longest_outage_us: AtomicU64,
    most_refusals_in_a_row: AtomicU64,
    stop: AtomicBool,
}

impl Workload {
    pub(super) fn keys(&self) -> Vec<u64> {
        self.acknowledged.lock().expect("no panic").clone()
    }

    /// Returns the time of the longest request since the last fault was injected.
    pub(super) fn longest_request(&self) -> Duration {
        Duration::from_micros(self.longest_request_us.load(SeqCst))
    }

    /// Returns the longest time since then for which a client got no response other than 503.
    pub(super) fn longest_outage(&self) -> Duration {
        Duration::from_micros(self.longest_outage_us.load(SeqCst))
    }

    /// Returns the most consecutive requests of one client that got 503.
    pub(super) fn most_refusals_in_a_row(&self) -> u64 {
        self.most_refusals_in_a_row.load(SeqCst)
    }

    /// Sends a request, and repeats it after a 503 until the workload stops.
    fn request(&self, client: &mut Client, method: &str, key: u64, body: &[u8]) -> io::Result<Response> {
        let (first_sent, mut refusals) = (Instant::now(), 0);
        loop {
            let sent = Instant::now();
            let response = client.request(method, &format!("/drives/{key}"), body);
            self.longest_request_us.fetch_max(sent.elapsed().as_micros() as u64, SeqCst);
            self.longest_outage_us.fetch_max(first_sent.elapsed().as_micros() as u64, SeqCst);
            let response =
                response.map_err(|error| io::Error::other(format!("{method} of {key}: {error}")))?;
            refusals += u64::from(response.status == 503);
            self.most_refusals_in_a_row.fetch_max(refusals, SeqCst);
            if response.status != 503 || self.stop.load(SeqCst) {
                return Ok(response);
            }
            thread::sleep(WRITE_PAUSE);
        }
    }

    /// Writes new keys and reads old ones over one connection. Only 503 is a tolerated failure.
    fn write_and_read(&self, address: SocketAddr) -> io::Result<()> {
        let mut client = Client::new(address).within(REQUEST_TIMEOUT);
        while !self.stop.load(SeqCst) {
            let key = self.next_key.fetch_add(1, SeqCst);
            let mut request = |method, key, body: &[u8]| self.request(&mut client, method, key, body);
            match request("PUT", key, &content(key))?.status {
                200 => self.acknowledged.lock().expect("no panic").push(key),
                status => ensure(status == 503, || format!("PUT of {key} got {status}"))?,
            }
            let keys = self.keys();
            if let Some(old) = keys.get(Random::new(key).below(keys.len().max(1) as u64) as usize) {
                let response = request("GET", *old, b"")?;
                let is_intact = response.status == 200 && response.body == content(*old);
                ensure(is_intact || response.status == 503, || {
                    format!("{old} is lost ({})", response.status)
                })?;
            }
            if !self.is_heavy {
                thread::sleep(2 * WRITE_PAUSE);
            }
        }
        Ok(())
    }

    /// Sends health checks over connections that must stay open, and returns the longest wait.
    fn probe(&self, address: SocketAddr) -> io::Result<Duration> {
        let mut streams = (0..PROBES).map(|_| TcpStream::connect(address)).collect::<io::Result<Vec<_>>>()?;
        let mut longest = Duration::ZERO;
        while !self.stop.load(SeqCst) {
            for stream in &mut streams {
                let begun = Instant::now();
                check_health(stream).map_err(|error| io::Error::other(format!("health check: {error}")))?;
                longest = longest.max(begun.elapsed());
            }
            thread::sleep(2 * WRITE_PAUSE);
        }
        Ok(longest)
    }

    /// Runs `action` under load. Returns its result, and the first failure of a client or else the
    /// longest wait for a health check.
    pub(super) fn during<T>(
        &self,
        address: SocketAddr,
        action: impl FnOnce() -> T,
    ) -> (T, io::Result<Duration>) {
        self.stop.store(false, SeqCst);
        thread::scope(|scope| {
            let probe = scope.spawn(|| self.probe(address));
            let count = if self.is_heavy { CLIENTS_HEAVY } else { CLIENTS };
            let clients = Vec::from_iter((0..count).map(|_| scope.spawn(|| self.write_and_read(address))));
            let outcome = action();
            self.stop.store(true, SeqCst);
            let served = clients.into_iter().try_for_each(|client| client.join().expect("no panic"));
            (outcome, served.and(probe.join().expect("no panic")))
        })
    }

    /// Waits until objects of every size have been written several more times.
    pub(super) fn wait_for_writes(&self) -> io::Result<()> {
        let wanted = self.keys().len() + 4 * SIZES.len();
        wait_for("acknowledged writes", || (self.keys().len() >= wanted).then_some(()))
    }
}

/// Sends a health check, and reads its response, whatever the status is.
fn check_health(stream: &mut TcpStream) -> io::Result<()> {
    stream.set_read_timeout(Some(PROBE_TIMEOUT))?;
    stream.write_all(b"HEAD /minio/health/live HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
    let (mut response, mut piece) = (Vec::new(), [0; 1024]);
    while !response.ends_with(b"\r\n\r\n") {
        let bytes = stream.read(&mut piece)?;
        ensure(bytes > 0, || "the server closed the connection".to_owned())?;
        response.extend_from_slice(&piece[..bytes]);
    }
    Ok(())
}

/// The server with its drives and clients.
pub(super) struct Rig {
    pub(super) subject: Subject,
    /// Declared before the drives, which cannot be unmounted while it runs.
    pub(super) server: Option<Server>,
    pub(super) drives: Vec<MountedDrive>,
    pub(super) workload: Workload,
}

impl Drop for Rig {
    fn drop(&mut self) {
        self.drives.iter().for_each(MountedDrive::resume);
    }
}

impl Rig {
    /// Starts the server, which must not be running.
    pub(super) fn start(&mut self) -> io::Result<()> {
        let setup = &self.subject.setup;
        self.server = Some(launch(setup, CORES, &setup.data.join("log"))?.0);
        Ok(())
    }

    /// Returns the output of the server since its last start.
    pub(super) fn log(&self) -> String {
        self.server.iter().map(Server::log).collect()
    }

    /// Runs the workload until it has written objects of every size, `rounds` times over.
    pub(super) fn write(&self, rounds: usize) -> io::Result<()> {
        let write = || (0..rounds).try_for_each(|_| self.workload.wait_for_writes());
        let (written, served) = self.workload.during(self.subject.setup.listen, write);
        served.and(written)
    }

    /// Makes `count` drives fail, beginning with the Raft leader's. Returns them once the server
    /// has stopped them, and accepts writes without them.
    pub(super) fn fail(&self, fault: DriveFault, count: usize) -> io::Result<Vec<usize>> {
        self.workload.wait_for_writes()?;
        let leader = self.subject.status("Raft leader", |status| status.leader.is_some())?.leader;
        let first = self.subject.ids.iter().position(|id| Some(*id) == leader).unwrap_or_default();
        let (failed, begun) =
            (Vec::from_iter((first..first + count).map(|nth| nth % self.drives.len())), Instant::now());
        self.workload.longest_request_us.store(0, SeqCst);
        self.workload.longest_outage_us.store(0, SeqCst);
        failed.iter().try_for_each(|nth| self.drives[*nth].inject(fault))?;
        for nth in &failed {
            let problem =
                self.subject.wait_for_drive(*nth, DriveCondition::Failed)?.problem.unwrap_or_default();
            println!("              drive {nth} stopped after {:.1?}: {problem}", begun.elapsed());
        }
        self.workload.wait_for_writes()?;
        Ok(failed)
    }

    fn fail_and_repair(&self, name: &str, fault: DriveFault, count: usize) -> io::Result<()> {
        let (outcome, served) = self.workload.during(self.subject.setup.listen, || {
            for nth in self.fail(fault, count)? {
                self.drives[nth].repair(fault)?;
                self.subject.wait_for_drive(nth, DriveCondition::Up)?;
            }
            self.subject.wait_for_redundancy()
        });
        let longest = served?;
        outcome?;
        println!("{name:<14}the drive has rejoined; the slowest health check took {longest:.1?}");
        Ok(())
    }

    /// Stops the server while a drive hangs, and starts another before the old process can exit.
    fn restart_during_hang(&mut self) -> io::Result<()> {
        let (setup, workload) = (&self.subject.setup, &self.workload);
        let (failed, served) = workload.during(setup.listen, || self.fail(DriveFault::Suspend, 1));
        let hung = served.and(failed)?[0];
        let old = self.server.as_ref().expect("the server runs");
        old.signal("TERM")?;
        let is_free = |address| TcpStream::connect(address).is_err();
        wait_for("free ports", || (is_free(setup.listen) && is_free(setup.admin)).then_some(()))?;
        let old = self.server.replace(launch(setup, CORES, &setup.data.join("log"))?.0);
        let (written, served) = workload.during(setup.listen, || workload.wait_for_writes());
        self.drives[hung].resume();
        drop(old);
        served.and(written)?;
        println!("restart       the new server has served while the drive hung");
        self.server.take().map_or(Ok(()), Server::stop)?;
        self.server = Some(Subject::launch(self.subject.setup.clone(), CORES)?.1);
        Ok(())
    }

    /// Kills the server while a drive hangs. Its last writes complete only after the signal.
    fn kill_during_hang(&mut self) -> io::Result<()> {
        let (outcome, _closed) = self.workload.during(self.subject.setup.listen, || {
            self.fail(DriveFault::Suspend, 1)?;
            self.server.iter().try_for_each(|server| server.signal("KILL"))?;
            thread::sleep(PROBE_TIMEOUT);
            self.drives.iter().for_each(MountedDrive::resume);
            io::Result::Ok(())
        });
        outcome?;
        self.server = None;
        self.server = Some(Subject::launch(self.subject.setup.clone(), CORES)?.1);
        println!("kill          all drives have rejoined");
        Ok(())
    }
}

/// Runs the scenarios. Returns whether the server passed.
///
/// # Errors
/// The first violation other than a lost object, or a failure of the test itself.
pub fn run(options: &Options) -> io::Result<bool> {
    let home = create_home(options)?;
    let setup = setup(options, &home, DRIVES)?;
    let drives =
        match setup.drives().iter().map(|path| MountedDrive::create(path, 4 * stria_base::GIB)).collect() {
            Ok(drives) => drives,
            Err(error) => {
                skip::report("drive faults", format!("needs root, FUSE, loop devices and ext4 ({error})"));
                return fs::remove_dir_all(&home).map(|()| true);
            }
        };
    let (subject, server) = Subject::launch(setup, CORES)?;
    // With three replicas, a quorum would need the second hung drive.
    subject.setup.run(&["cluster", "set", "replicas", "5"])?;
    subject.wait_for_redundancy()?;
    let mut rig = Rig { subject, server: Some(server), drives, workload: Workload::default() };
    let is_selected = |name: &str| options.only.as_deref().is_none_or(|only| only == name);
    for (name, fault, count) in SCENARIOS.into_iter().filter(|(name, ..)| is_selected(name)) {
        rig.fail_and_repair(name, fault, count)?;
    }
    if is_selected(RESTART) {
        rig.restart_during_hang()?;
    }
    if is_selected(KILL) {
        rig.kill_during_hang()?;
    }
    let keys = rig.workload.keys();
    let lost = rig.subject.count_lost(&keys)?;
    let failures = rig.workload.next_key.load(SeqCst) - keys.len() as u64;
    println!("completed     {} writes acknowledged, {failures} failed; {lost} lost", keys.len());
    rig.server.take().map_or(Ok(()), Server::stop)?;
    drop(rig);
    if lost == 0 {
        fs::remove_dir_all(&home)?;
    }
    Ok(lost == 0 && !keys.is_empty())
}
