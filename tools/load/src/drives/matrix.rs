//! `stria-load fault-matrix`: each fault on each layout of drives, under load, on a new server.
//!
//! Invariant: a cell passes only if the server has kept the promise of its status, and every
//! acknowledged object is intact. The results are appended to a file, and a repeated run skips the
//! cells that have passed. Without root, FUSE and loop devices, the test is reported as skipped.

use std::{
    fs,
    io::{self, Write},
    thread,
    time::{Duration, Instant},
};

use stria_api::operations::FailuresTolerated;
use stria_bench::Random;
use stria_harness::skip;

use super::{
    Subject, create_home,
    faults::{CORES, Rig},
    mounted::{DriveFault, MountedDrive},
    setup, wait_for,
};
use crate::{faults::ensure, options::Options, server::launch};

/// The numbers of drives.
const LAYOUTS: [usize; 3] = [4, 6, 12];
/// The file in the data folder that has a line of a Markdown table for each cell that has passed.
const RESULTS_FILE: &str = "fault-matrix.md";
/// The longest request while one drive dies, and while the tolerated number hang.
const FAILOVER_MAX: Duration = Duration::from_secs(1);
const HANG_OUTAGE_MAX: Duration = Duration::from_secs(15);
/// The time before a power cut in which no flush succeeds.
const UNFLUSHED_TIME: Duration = Duration::from_millis(100);
/// The time for which clients write while a drive is slow.
const SLOW_TIME: Duration = Duration::from_secs(15);

/// Injects a fault, checks its effect, and describes that.
type Experiment = fn(&mut Rig) -> io::Result<String>;

const FAULTS: [(&str, Experiment); 4] = [
    ("dead", one_drive_dies),
    ("hung", drives_hang),
    ("power", power_cut),
    ("slow", drives_die_beside_a_slow_one),
];

/// Whether `--only` may select this name.
pub fn is_fault(name: &str) -> bool {
    FAULTS.iter().any(|(known, _)| *known == name)
}

fn tolerated_drives(subject: &Subject) -> io::Result<FailuresTolerated> {
    let status = subject.status("status", |status| !status.failures_tolerated.is_empty())?;
    Ok(status.failures_tolerated[0].clone())
}

/// Makes `count` drives fail under load, and returns the time of the longest request.
fn longest_request(rig: &Rig, fault: DriveFault, count: usize) -> io::Result<Duration> {
    let (failed, served) = rig.workload.during(rig.subject.setup.listen, || rig.fail(fault, count));
    served.and(failed)?;
    Ok(rig.workload.longest_request())
}

fn one_drive_dies(rig: &mut Rig) -> io::Result<String> {
    let longest = longest_request(rig, DriveFault::Remove, 1)?;
    ensure(longest < FAILOVER_MAX, || format!("a request took {longest:.1?}"))?;
    Ok(format!("the longest request took {longest:.1?}"))
}

fn drives_hang(rig: &mut Rig) -> io::Result<String> {
    let count = tolerated_drives(&rig.subject)?.service;
    let longest = longest_request(rig, DriveFault::Suspend, count)?;
    ensure(longest < HANG_OUTAGE_MAX, || format!("a request took {longest:.1?}"))?;
    Ok(format!("{count} hung; the longest request took {longest:.1?}"))
}

/// Tears the unflushed writes of all drives, and starts the server without the first drive.
fn power_cut(rig: &mut Rig) -> io::Result<String> {
    rig.workload.is_heavy = true;
    rig.drives.iter().for_each(MountedDrive::enable_volatile_cache);
    let (cut, _closed) = rig.workload.during(rig.subject.setup.listen, || {
        (0..10).try_for_each(|_| rig.workload.wait_for_writes())?;
        // A cut at a random moment would rarely find a frame between its write and its flush.
        rig.drives.iter().try_for_each(|drive| drive.inject(DriveFault::NoFlush))?;
        thread::sleep(UNFLUSHED_TIME);
        rig.drives.iter().try_for_each(|drive| drive.inject(DriveFault::Remove))?;
        rig.server.iter().try_for_each(|server| server.signal("KILL"))
    });
    cut?;
    rig.server = None;
    let mut random = Random::new(std::process::id().into());
    for (nth, drive) in rig.drives.iter().enumerate() {
        drive.lose_unflushed_writes(&mut random)?;
        if nth > 0 {
            drive.mount()?;
        }
    }
    let (log, begun) = (rig.subject.setup.data.join("log-after-cut"), Instant::now());
    rig.server = Some(launch(&rig.subject.setup, CORES, &log)?.0);
    rig.subject.count_lost(&rig.workload.keys())?;
    let torn = fs::read_to_string(&log)?.matches("a corrupt WAL tail was discarded").count();
    Ok(format!("{torn} torn WALs; all keys were served {:.1?} after the start", begun.elapsed()))
}

/// Slows the last drive down, and then destroys as many others as the status says data survives.
fn drives_die_beside_a_slow_one(rig: &mut Rig) -> io::Result<String> {
    rig.workload.is_heavy = true;
    let healthy = tolerated_drives(&rig.subject)?;
    rig.drives[rig.drives.len() - 1].inject(DriveFault::Slow)?;
    let (dead, _failed) = rig.workload.during(rig.subject.setup.listen, || {
        thread::sleep(SLOW_TIME);
        let count = tolerated_drives(&rig.subject)?.data;
        rig.drives[..count].iter().try_for_each(|drive| drive.inject(DriveFault::Remove))?;
        io::Result::Ok(count)
    });
    let dead = dead?;
    let normal = healthy.data;
    ensure(dead + 1 >= normal, || format!("one slow drive lowered the tolerance from {normal} to {dead}"))?;
    rig.drives[rig.drives.len() - 1].repair(DriveFault::Slow)?;
    let is_recovered = dead > healthy.service;
    if is_recovered {
        give_up_first_drives(rig, dead)?;
    }
    let remedy = if is_recovered { ", after `stria cluster recover`" } else { "" };
    Ok(format!("the data survives {dead} of normally {normal}{remedy}"))
}

/// Runs the disaster recovery, with the server stopped if Raft has lost its quorum.
fn give_up_first_drives(rig: &mut Rig, count: usize) -> io::Result<()> {
    let lost = Vec::from_iter((0..count).map(|nth| (1 + 256 * nth).to_string())).join(",");
    let (setup, words) = (&rig.subject.setup, ["cluster", "recover", "--lost", &lost, "--accept-loss"]);
    let is_lost = |voter: &&u16| usize::from(**voter / 256) < count;
    let voters = rig.subject.status("status", |status| !status.voters.is_empty())?.voters;
    if 2 * voters.iter().filter(is_lost).count() < voters.len() {
        return wait_for("recovery", || setup.run(&words).ok()).map(drop);
    }
    rig.server = None;
    let mut flags = setup.drive_flags();
    flags.push("--allow-shared-drives=true".to_owned());
    setup.run(&Vec::from_iter(words.into_iter().chain(flags.iter().map(String::as_str))))?;
    rig.server = Some(launch(setup, CORES, &setup.data.join("log"))?.0);
    Ok(())
}

/// Runs one cell. Returns `None` if the drives cannot be mounted.
fn run_cell(options: &Options, drives: usize, experiment: Experiment) -> io::Result<Option<String>> {
    let home = create_home(options)?;
    let setup = setup(options, &home, drives)?;
    let drives = match setup.drives().iter().map(|path| MountedDrive::create(path)).collect() {
        Ok(drives) => drives,
        Err(error) => {
            skip::report("fault matrix", format!("needs root, FUSE, loop devices and ext4 ({error})"));
            return fs::remove_dir_all(&home).map(|()| None);
        }
    };
    let (subject, server) = Subject::launch(setup, CORES)?;
    let mut rig = Rig { subject, server: Some(server), drives, workload: Default::default() };
    let (effect, keys) = (experiment(&mut rig)?, rig.workload.keys());
    let lost = rig.subject.count_lost(&keys)?;
    ensure(lost == 0 && !keys.is_empty(), || format!("{lost} of {} objects are lost", keys.len()))?;
    drop(rig);
    fs::remove_dir_all(&home)?;
    Ok(Some(format!("{effect}; all {} objects are intact", keys.len())))
}

/// Runs the cells that have not passed yet, and prints all results.
///
/// # Errors
/// The first violation, or a failure of the test itself.
pub fn run(options: &Options) -> io::Result<bool> {
    fs::create_dir_all(&options.data)?;
    let path = options.data.join(RESULTS_FILE);
    let mut results = fs::OpenOptions::new().create(true).append(true).open(&path)?;
    let selected = FAULTS.iter().filter(|(name, _)| options.only.as_deref().is_none_or(|only| only == *name));
    for ((fault, experiment), drives) in selected.flat_map(|fault| LAYOUTS.map(|drives| (fault, drives))) {
        let cell = format!("| {fault} | {drives} drives |");
        if fs::read_to_string(&path)?.lines().any(|line| line.starts_with(&cell)) {
            continue;
        }
        println!("{fault:<14}{drives} drives");
        let Some(effect) = run_cell(options, drives, *experiment)? else { return Ok(true) };
        writeln!(results, "{cell} {effect} |")?;
    }
    print!("| Fault | Layout | Effect |\n|---|---|---|\n{}", fs::read_to_string(&path)?);
    println!("\nDelete {} to run these cells again.", path.display());
    Ok(true)
}
