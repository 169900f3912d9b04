//! A server under test, with the clients that load and audit it.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use stria_bench::Random;

use super::ensure;
use crate::{
    client::Client,
    fault_disk::{Fault, FaultDisk, On, Rule},
    journal::Journal,
    worker::{BUCKET, Findings, Worker, audit_list},
};

const WORKERS: u64 = 3;
/// How long a request or a state change may take. A hung drive is given up after 90 seconds.
const TIMEOUT: Duration = Duration::from_secs(240);
/// Object sizes around the limits of the log, of a block and of one NVMe command.
const SIZES: [usize; 10] =
    [0, 1, 4095, 4096, (32 << 10) + 1, (128 << 10) + 1, (512 << 10) - 1, 1 << 20, (4 << 20) + 511, 17 << 20];

/// Whether requests may fail during a scenario. Wrong bytes and lost writes never may occur.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Errors {
    Forbidden,
    /// Requests may get 503, but connections stay open.
    Retryable,
    Allowed,
}

pub struct Subject {
    pub name: &'static str,
    pub address: SocketAddr,
    workers: Vec<Worker>,
}

/// Polls `is_done` until it returns true.
pub fn wait_for(what: &str, mut is_done: impl FnMut() -> io::Result<bool>) -> io::Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    while !is_done()? {
        ensure(Instant::now() < deadline, format!("timed out waiting for {what}"))?;
        thread::sleep(Duration::from_millis(200));
    }
    Ok(())
}

fn client(address: SocketAddr) -> Client {
    Client::new(address).within(TIMEOUT)
}

impl Subject {
    pub fn new(
        name: &'static str,
        address: SocketAddr,
        home: &Path,
        random: &mut Random,
    ) -> io::Result<Self> {
        let mut workers = Vec::new();
        for number in 0..WORKERS {
            let journal = Journal::create(&home.join(format!("journal-{name}-{number}")))?;
            let mut worker = Worker::new(number, random.next_u64(), journal);
            worker.failures_leave_open = true;
            workers.push(worker);
        }
        Ok(Self { name, address, workers })
    }

    fn expect(&self, method: &str, target: &str, body: &[u8]) -> io::Result<Vec<u8>> {
        let response = client(self.address).request(method, target, body)?;
        ensure(response.is_success(), format!("{}: {method} {target} gave {}", self.name, response.status))?;
        Ok(response.body)
    }

    /// Waits until both buckets can be listed, which needs all their PGs.
    pub fn wait_for_service(&self) -> io::Result<()> {
        let can_list = |bucket| self.expect("GET", &format!("/{bucket}?list-type=2"), b"").is_ok();
        wait_for("all PGs", || Ok([BUCKET, "sizes"].into_iter().all(can_list)))
    }

    /// Creates the buckets, and one object of each size.
    pub fn fill(&self) -> io::Result<()> {
        self.expect("PUT", &format!("/{BUCKET}"), b"")?;
        self.expect("PUT", "/sizes", b"")?;
        self.write_sizes()
    }

    /// Writes one object of each size.
    pub fn write_sizes(&self) -> io::Result<()> {
        let put = |size| self.expect("PUT", &format!("/sizes/{size}"), &Random::new(size as u64).bytes(size));
        SIZES.into_iter().try_for_each(|size| put(size).map(drop))
    }

    /// Verifies the objects of [`Subject::write_sizes`].
    pub fn verify_sizes(&self) -> io::Result<()> {
        for size in SIZES {
            let body = self.expect("GET", &format!("/sizes/{size}"), b"")?;
            ensure(
                body == Random::new(size as u64).bytes(size),
                format!("{}: wrong bytes at size {size}", self.name),
            )?;
        }
        Ok(())
    }

    /// Verifies and deletes the objects of [`Subject::write_sizes`].
    pub fn verify_and_delete_sizes(&self) -> io::Result<()> {
        self.verify_sizes()?;
        SIZES.into_iter().try_for_each(|size| self.expect("DELETE", &format!("/sizes/{size}"), b"").map(drop))
    }

    /// Whether a write of a small and of a large object succeeds. A broken connection is an error.
    pub fn accepts_writes(&self) -> io::Result<bool> {
        let put = |bytes| client(self.address).request("PUT", "/sizes/probe", &vec![7; bytes]);
        Ok(put(100)?.is_success() && put(100_000)?.is_success())
    }

    fn check(&self, findings: &Findings, errors: Errors) -> io::Result<()> {
        let is_intact = findings.lost == 0 && findings.torn == 0;
        let is_tolerated = match errors {
            Errors::Forbidden => findings.wrong.is_empty() && findings.slow_downs == 0,
            Errors::Retryable => findings.wrong.is_empty(),
            Errors::Allowed => true,
        };
        ensure(is_intact && is_tolerated, format!("{}: {findings:?}", self.name))
    }
}

/// Runs `work` for every worker at once, and `meanwhile` on this thread.
fn on_all_workers(
    subjects: &mut [Subject],
    errors: Errors,
    work: impl Fn(&mut Worker, &mut Client) -> Findings + Sync,
    meanwhile: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    let (work, mut outcome) = (&work, Ok(()));
    let findings: Vec<(usize, Findings)> = thread::scope(|scope| {
        let mut running = Vec::new();
        for (nth, Subject { address, workers, .. }) in subjects.iter_mut().enumerate() {
            let address = *address;
            running.extend(
                workers.iter_mut().map(|it| scope.spawn(move || (nth, work(it, &mut client(address))))),
            );
        }
        outcome = meanwhile();
        running.into_iter().map(|worker| worker.join().expect("a worker does not panic")).collect()
    });
    findings.iter().try_for_each(|(nth, findings)| subjects[*nth].check(findings, errors))?;
    outcome
}

/// Loads all subjects for `warmup` and then runs `action`. The load ends when that returns.
pub fn under_load(
    subjects: &mut [Subject],
    errors: Errors,
    warmup: Duration,
    action: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    let stop = AtomicBool::new(false);
    on_all_workers(
        subjects,
        errors,
        |worker, client| worker.load(client, &stop),
        || {
            thread::sleep(warmup);
            let outcome = action();
            stop.store(true, Ordering::SeqCst);
            outcome
        },
    )
}

/// Reads back every key of every subject, and compares the listings.
pub fn audit(subjects: &mut [Subject]) -> io::Result<()> {
    on_all_workers(subjects, Errors::Forbidden, Worker::audit, || Ok(()))?;
    for subject in subjects {
        let present = subject.workers.iter().flat_map(Worker::present);
        let expected: BTreeMap<String, u64> = present.map(|(key, size)| (key.to_owned(), size)).collect();
        let mut findings = Findings::default();
        audit_list(&mut client(subject.address), 1000, &expected, &mut findings)?;
        subject.check(&findings, Errors::Forbidden)?;
    }
    Ok(())
}

/// Fails up to `times` operations of one kind on each subject's drive, while the subjects are under
/// load.
pub fn inject_errors(subjects: &mut [Subject], disk: &FaultDisk, on: On, times: u64) -> io::Result<()> {
    let drives = 0..subjects.len() as u16;
    let rule = |file| Rule { file: Some(file), times, ..Rule::new(on, Fault::Error(libc::EIO)) };
    let rules: Vec<Rule> = drives.map(rule).collect();
    let outcome = under_load(subjects, Errors::Allowed, Duration::from_secs(1), || {
        disk.set(&rules);
        wait_for("the injected errors", || Ok(disk.remaining().iter().all(|left| *left < times)))?;
        thread::sleep(Duration::from_secs(4));
        Ok(())
    });
    disk.set(&[]);
    outcome
}

/// Prints a passed scenario, with the operations that each subject has acknowledged so far.
pub fn passed(subjects: &[Subject], scenario: &str) {
    let count =
        |it: &Subject| format!("{} {}", it.name, it.workers.iter().map(Worker::acknowledged).sum::<u64>());
    let counts: Vec<String> = subjects.iter().map(count).collect();
    println!("ok  {scenario:<58} acknowledged: {}", counts.join(", "));
}
