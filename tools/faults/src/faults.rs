//! Runs a server on a failing disk, and checks its responses, its availability and the durability
//! of acknowledged writes.
//!
//! Invariant: passes only when every scenario ends as docs/internals/testing.md describes and every
//! acknowledged operation survives a restart on a healthy disk. Without FUSE, the test is reported
//! as skipped.

use std::{
    collections::BTreeMap,
    io,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use stria_bench::Random;
use stria_harness::skip;

use crate::{
    client::Client,
    fault_disk::{Fault, FaultDisk, On, Rule},
    journal::Journal,
    options::Options,
    server::{Metrics, Server, Setup, launch},
    slow_start,
    worker::{BUCKET, Findings, Worker, audit_list},
};

const WORKERS: u64 = 6;
const LOAD_MS: u64 = 500;
const EIO: Fault = Fault::Error(libc::EIO);

/// A disk fault and the expected behaviour of the server.
struct Scenario {
    name: &'static str,
    /// Makes the rules of the fault. It is called when the load has run for a while, because some
    /// rules depend on where volume 1 was written last.
    rules: fn(&FaultDisk) -> Vec<Rule>,
    /// Whether writes may be answered with 503 while the fault lasts.
    refuses: bool,
    /// Whether connections may break in the middle of a body.
    breaks: bool,
    /// Whether writes succeed again as soon as the fault is gone, without a restart.
    recovers: bool,
    /// Whether the volumes are to be filled until they must grow.
    fills: bool,
    /// Backend of the server's I/O.
    backend: &'static str,
    /// A metric that must be above zero while the fault lasts.
    shows: Option<&'static str>,
}

const fn scenario(name: &'static str, rules: fn(&FaultDisk) -> Vec<Rule>) -> Scenario {
    Scenario {
        name,
        rules,
        refuses: false,
        breaks: false,
        recovers: true,
        fills: false,
        backend: "auto",
        shows: None,
    }
}

fn one(rule: Rule) -> Vec<Rule> {
    vec![rule]
}

/// A rule for the 4 MiB around the last write to volume 1, which mostly went to the end of its log.
fn at_the_end(disk: &FaultDisk, on: On, fault: Fault) -> Rule {
    let at = disk.last_write(1);
    Rule { file: Some(1), range: (at.saturating_sub(2 << 20), at + (2 << 20)), ..Rule::new(on, fault) }
}

const SCENARIOS: &[Scenario] = &[
    // With io_uring the kernel completes short writes by itself, and over FUSE (seen with 6.18)
    // does so at the offset where the write began.
    Scenario {
        backend: "epoll",
        ..scenario("short reads and writes", |_| {
            vec![Rule::new(On::Write, Fault::Short), Rule::new(On::Read, Fault::Short)]
        })
    },
    scenario("every call takes 30 ms", |_| one(Rule::new(On::Any, Fault::Slow(Duration::from_millis(30))))),
    Scenario {
        refuses: true,
        shows: Some("stria_write_errors_total"),
        ..scenario("writes fail at the end of one log", |disk| one(at_the_end(disk, On::Write, EIO)))
    },
    Scenario {
        refuses: true,
        ..scenario("one write fails, anywhere", |_| one(Rule { times: 1, ..Rule::new(On::Write, EIO) }))
    },
    Scenario {
        refuses: true,
        recovers: false,
        ..scenario("one flush fails", |_| one(Rule { file: Some(1), times: 1, ..Rule::new(On::Flush, EIO) }))
    },
    Scenario {
        refuses: true,
        fills: true,
        ..scenario("no space to grow", |_| one(Rule::new(On::Grow, Fault::Error(libc::ENOSPC))))
    },
    Scenario {
        refuses: true,
        breaks: true,
        ..scenario("reads fail now and then", |_| {
            one(Rule { range: (4 << 20, u64::MAX), times: 40, ..Rule::new(On::Read, EIO) })
        })
    },
    Scenario {
        refuses: true,
        breaks: true,
        recovers: false,
        shows: Some("stria_log_failed"),
        ..scenario("one of two disks is gone", |_| {
            one(Rule { file: Some(1), ..Rule::new(On::Any, Fault::Error(libc::ENODEV)) })
        })
    },
];

/// The command `fault-disk`. Returns true; whatever goes wrong is an error.
///
/// # Errors
/// When the server cannot be run, or a check failed; the message says which.
pub fn run(options: &Options) -> io::Result<bool> {
    let mut random = Random::new(options.seed);
    println!("faults: seed {}, {}", options.seed, options.binary.display());
    for scenario in SCENARIOS {
        // The two ways to make writes durable are tried, because they decide what a failed write
        // means for the server.
        for method in ["fdatasync", "dsync"] {
            let name = format!("{}, {method}", scenario.name);
            let is_done = on_fault_disk(options, &name, |home, disk| {
                let flags = ["--flush-method", method, "--io-backend", scenario.backend];
                one_scenario(&setup(options, home, &flags)?, home, disk, scenario, &mut random)
            })?;
            if !is_done {
                return Ok(true);
            }
        }
    }
    on_fault_disk(options, "a write that hangs", |home, disk| hang(&setup(options, home, &[])?, home, disk))?;
    on_fault_disk(options, "a start on slow disks", |home, disk| {
        let setup = setup(options, home, &["--sync", "none"])?;
        slow_start::run(&setup, disk, &home.join("server.log"), &mut random)
    })?;
    Ok(true)
}

/// Calls `work` with a new folder, in which `data` is a data directory with its volumes on a fault
/// disk. Returns false when this machine cannot mount one.
///
/// # Errors
/// Those of `work`, and those of the file system.
pub(crate) fn on_fault_disk(
    options: &Options,
    name: &str,
    work: impl FnOnce(&Path, &FaultDisk) -> io::Result<String>,
) -> io::Result<bool> {
    let home = options.data.join(format!("faults-{}", options.seed));
    let _ = std::fs::remove_dir_all(&home);
    for folder in ["below", "data/volumes"] {
        std::fs::create_dir_all(home.join(folder))?;
    }
    // The data directory has a folder before the store is made. Without a lock file, the server
    // would take it for the directory of another program.
    std::fs::write(home.join("data/lock"), "")?;
    let disk = match FaultDisk::mount(&home.join("below"), &home.join("data/volumes")) {
        Ok(disk) => disk,
        Err(why) => {
            skip::report("disk faults", format!("this machine mounts no FUSE file system ({why})"));
            return Ok(false);
        }
    };
    match work(&home, &disk) {
        Ok(summary) => println!("faults: {name}: {summary}"),
        Err(error) => {
            println!("KEPT  {} (journals, volumes, server log)", home.display());
            return Err(io::Error::other(format!("{name}: {error}")));
        }
    }
    drop(disk);
    std::fs::remove_dir_all(&home)?;
    Ok(true)
}

fn setup(options: &Options, home: &Path, flags: &[&str]) -> io::Result<Setup> {
    let mut setup = Setup::new(&options.binary, &home.join("data"))?;
    setup.flags =
        ["--memory", "256M", "--pg-count", "16"].iter().chain(flags).map(|&f| f.to_owned()).collect();
    Ok(setup)
}

/// Puts load on the server before, during and after the fault. Then restarts it and checks every
/// acknowledged operation.
fn one_scenario(
    setup: &Setup,
    home: &Path,
    disk: &FaultDisk,
    scenario: &Scenario,
    random: &mut Random,
) -> io::Result<String> {
    let log = home.join("server.log");
    let (server, _) = launch(setup, 2, &log)?;
    let made = Client::new(setup.listen).request("PUT", &format!("/{BUCKET}"), b"")?;
    ensure(made.is_success(), || format!("the bucket was not made: {}", made.status))?;
    let mut workers = Vec::new();
    for number in 0..WORKERS {
        let journal = Journal::create(&home.join(format!("journal-{number}")))?;
        let mut worker = Worker::new(number, random.next_u64(), journal);
        worker.failures_leave_open = true;
        workers.push(worker);
    }
    let sound = load(&mut workers, setup, false);
    ensure(sound.are_none() && sound.slow_downs == 0, || format!("on a sound disk: {sound:?}"))?;
    put_large(setup)?;
    disk.set(&(scenario.rules)(disk));
    if scenario.breaks {
        get_large(setup)?;
    }
    let broken = load(&mut workers, setup, scenario.breaks);
    if scenario.fills {
        fill(setup)?;
    }
    let injected = disk.injected();
    ensure(injected > 0, || "no fault was injected".to_owned())?;
    ensure(broken.are_none(), || format!("on the broken disk: {broken:?}"))?;
    ensure(scenario.refuses || broken.slow_downs == 0, || format!("{} were refused", broken.slow_downs))?;
    if let Some(metric) = scenario.shows {
        let shown = Metrics::read(setup)?.sum(metric);
        ensure(shown > 0.0, || format!("{metric} is {shown}"))?;
    }
    disk.set(&[]);
    // A volume that could not grow tries again four times a second.
    std::thread::sleep(std::time::Duration::from_millis(500));
    let after = load(&mut workers, setup, false);
    ensure(after.are_none(), || format!("on the healthy disk: {after:?}"))?;
    ensure(!scenario.recovers || after.slow_downs == 0, || {
        format!("{} were refused on the healthy disk", after.slow_downs)
    })?;
    end(server, random)?;
    let (server, banner) = launch(setup, 2, &log)?;
    ensure(banner.warnings.is_empty(), || format!("after the restart: {:?}", banner.warnings))?;
    audit(&mut workers, setup)?;
    server.stop()?;
    let acknowledged: u64 = workers.iter().map(Worker::acknowledged).sum();
    Ok(format!(
        "{injected} faults injected, {} refused, {acknowledged} acknowledged, 0 lost",
        broken.slow_downs
    ))
}

/// Makes a log write hang, and checks that its core serves another client meanwhile.
fn hang(setup: &Setup, home: &Path, disk: &FaultDisk) -> io::Result<String> {
    const HANG: Duration = Duration::from_secs(5);
    let (server, _) = launch(setup, 1, &home.join("server.log"))?;
    let put = |key: &str| Client::new(setup.listen).request("PUT", &format!("/{BUCKET}{key}"), b"");
    put("")?;
    put("/before")?;
    disk.set(&[Rule { times: 1, ..Rule::new(On::Write, Fault::Slow(HANG)) }]);
    let answered = thread::scope(|scope| {
        let hanging = scope.spawn(|| put("/hangs"));
        while disk.injected() == 0 && !hanging.is_finished() {
            thread::sleep(Duration::from_millis(10));
        }
        let (mut client, mut answered) = (Client::new(setup.listen), 0);
        while !hanging.is_finished() {
            answered += u32::from(client.request("HEAD", &format!("/{BUCKET}/before"), b"")?.is_success());
            thread::sleep(HANG / 100);
        }
        io::Result::Ok(answered)
    })?;
    // Even a core that blocks on the write responds to the first request once the write completes.
    ensure(answered > 2, || format!("only {answered} requests were answered meanwhile"))?;
    server.stop()?;
    Ok(format!("{answered} requests were answered meanwhile"))
}

/// Writes objects of 4 MiB until the disk is full, and checks that reads and deletions still work.
fn fill(setup: &Setup) -> io::Result<()> {
    let (mut client, body) = (Client::new(setup.listen), vec![7; 4 << 20]);
    for nth in 0..200 {
        let response = client.request("PUT", &format!("/filled/{nth}"), &body)?;
        if !response.is_success() {
            let text = String::from_utf8_lossy(&response.body).into_owned();
            ensure(response.status == 507 && text.contains("InsufficientStorage"), || text.clone())?;
            // An object from before can still be read and deleted. None of the objects of this
            // function would do: if the load took the last space, even the first of them was
            // refused.
            let read = client.request("GET", LARGE, b"")?;
            ensure(read.body == large_body(), || format!("a GET on the full disk: {}", read.status))?;
            let deleted = client.request("DELETE", LARGE, b"")?;
            return ensure(deleted.is_success(), || format!("a DELETE on the full disk: {}", deleted.status));
        }
    }
    Err(io::Error::other("800 MiB went onto a disk that cannot grow"))
}

const LARGE: &str = "/filled/large";

fn large_body() -> Vec<u8> {
    vec![9; 4 << 20]
}

/// An object too large for the cache of bodies.
fn put_large(setup: &Setup) -> io::Result<()> {
    let mut client = Client::new(setup.listen);
    client.request("PUT", "/filled", b"")?;
    let put = client.request("PUT", LARGE, &large_body())?;
    ensure(put.is_success(), || format!("a large PUT on a sound disk: {}", put.status))
}

/// Reads the large object from a failing disk. The response may be complete, an error or truncated,
/// but must not contain wrong bytes.
fn get_large(setup: &Setup) -> io::Result<()> {
    match Client::new(setup.listen).request("GET", LARGE, b"") {
        Ok(got) if got.status == 200 => {
            ensure(got.body == large_body(), || "other bytes were served".to_owned())
        }
        Ok(got) => ensure(got.status == 503, || format!("a GET on the broken disk: {}", got.status)),
        Err(_) => Ok(()),
    }
}

fn end(server: Server, random: &mut Random) -> io::Result<()> {
    if random.below(2) == 0 { server.kill() } else { server.stop() }
}

/// Runs all workers for [`LOAD_MS`] milliseconds. With `may_break`, broken connections are not
/// failures.
fn load(workers: &mut [Worker], setup: &Setup, may_break: bool) -> Findings {
    let stop = AtomicBool::new(false);
    let mut findings = Findings::default();
    thread::scope(|scope| {
        let mut running = Vec::new();
        for worker in workers.iter_mut() {
            let stop = &stop;
            running.push(scope.spawn(move || {
                let mut findings = Findings::default();
                while !stop.load(Ordering::SeqCst) {
                    let mut found = worker.load(&mut Client::new(setup.listen), stop);
                    if may_break {
                        found.wrong.retain(|wrong| !wrong.contains("while the server ran"));
                    }
                    findings.add(found);
                }
                findings
            }));
        }
        thread::sleep(Duration::from_millis(LOAD_MS));
        stop.store(true, Ordering::SeqCst);
        for worker in running {
            findings.add(worker.join().expect("a worker does not panic"));
        }
    });
    findings
}

/// Checks every key of every worker, and the listing.
fn audit(workers: &mut [Worker], setup: &Setup) -> io::Result<()> {
    let mut findings = Findings::default();
    for worker in workers.iter_mut() {
        findings.add(worker.audit(&mut Client::new(setup.listen)));
    }
    if findings.are_none() {
        let expected: BTreeMap<String, u64> =
            workers.iter().flat_map(Worker::present).map(|(key, size)| (key.to_owned(), size)).collect();
        audit_list(&mut Client::new(setup.listen), 100, &expected, &mut findings)?;
    }
    ensure(findings.are_none(), || format!("the audit: {findings:?}"))
}

pub(crate) fn ensure(holds: bool, what: impl FnOnce() -> String) -> io::Result<()> {
    if holds { Ok(()) } else { Err(io::Error::other(what())) }
}
