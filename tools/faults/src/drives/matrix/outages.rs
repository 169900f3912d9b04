//! The cells in which drives die, hang, slow down or lose power.

use std::{
    io, thread,
    time::{Duration, Instant},
};

use stria_api::{drives::DriveCondition, operations::FailuresTolerated};
use stria_bench::Random;
use stria_harness::Topology;

use crate::{
    drives::{
        Subject,
        faults::Rig,
        mounted::{DriveFault, MountedDrive},
        wait_for,
    },
    faults::ensure,
};

/// The longest request while one drive of a single host dies, and while the tolerated number hang.
const FAILOVER_MAX: Duration = Duration::from_secs(1);
const HANG_OUTAGE_MAX: Duration = Duration::from_secs(15);
const HANG_RUNS: usize = 10;
/// The number of attempts of a request in the default retry policy of the AWS SDKs.
const SDK_ATTEMPTS: u64 = 3;
/// The time before a power cut in which no flush succeeds.
const UNFLUSHED_TIME: Duration = Duration::from_millis(100);
/// The time for which clients write while a drive is slow.
const SLOW_TIME: Duration = Duration::from_secs(15);

fn tolerated_drives(subject: &Subject) -> io::Result<FailuresTolerated> {
    let status = subject.status("status", |status| !status.failures_tolerated.is_empty())?;
    Ok(status.failures_tolerated[0].clone())
}

pub(super) fn one_drive_dies(rig: &mut Rig) -> io::Result<String> {
    let (failed, served) = rig.workload.during(rig.subject.setup.listen, || rig.fail(DriveFault::Remove, 1));
    served.and(failed)?;
    let (longest, refusals) = (rig.workload.longest_request(), rig.workload.most_refusals_in_a_row());
    let is_one_host = rig.subject.setup.topology == Topology::Drives;
    ensure(longest < FAILOVER_MAX || !is_one_host, || format!("a request took {longest:.1?}"))?;
    ensure(refusals < SDK_ATTEMPTS, || format!("a client got 503 {refusals} times in a row"))?;
    Ok(format!("the longest request took {longest:.1?}, with at most {refusals} retries"))
}

pub(super) fn drives_hang(rig: &mut Rig) -> io::Result<String> {
    let (count, mut worst) = (tolerated_drives(&rig.subject)?.service, Duration::ZERO);
    for run in 1..=HANG_RUNS {
        let (failed, served) =
            rig.workload.during(rig.subject.setup.listen, || rig.fail(DriveFault::Suspend, count));
        let (failed, longest) = (served.and(failed)?, rig.workload.longest_outage());
        ensure(longest < HANG_OUTAGE_MAX, || format!("in run {run}, a client waited {longest:.1?}"))?;
        worst = worst.max(longest);
        failed.iter().try_for_each(|nth| rig.drives[*nth].repair(DriveFault::Suspend))?;
        rig.subject.wait_for_redundancy()?;
        rig.subject.status("tolerance", |status| status.failures_tolerated[0].service == count)?;
    }
    Ok(format!("{count} hung; in {HANG_RUNS} runs, no client waited more than {worst:.1?}"))
}

/// Tears the unflushed writes of all drives, and starts the server without the first drive. That
/// returns later.
pub(super) fn power_cut(rig: &mut Rig) -> io::Result<String> {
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
    let begun = Instant::now();
    rig.start()?;
    let lost = rig.subject.count_lost(&rig.workload.keys())?;
    ensure(lost == 0, || format!("{lost} objects are lost without the first drive"))?;
    let (served, torn) = (begun.elapsed(), rig.log().matches("a corrupt WAL tail was discarded").count());
    rig.drives[0].mount()?;
    rig.subject.wait_for_drive(0, DriveCondition::Up)?;
    rig.subject.wait_for_redundancy()?;
    Ok(format!("{torn} torn WALs; all keys were served {served:.1?} after the start"))
}

/// Slows the last drive down, and then destroys as many others as the status says data survives.
pub(super) fn drives_die_beside_a_slow_one(rig: &mut Rig) -> io::Result<String> {
    rig.workload.is_heavy = true;
    let healthy = tolerated_drives(&rig.subject)?;
    rig.drives[rig.drives.len() - 1].inject(DriveFault::Slow)?;
    let (dead, _failed) = rig.workload.during(rig.subject.setup.listen, || {
        thread::sleep(SLOW_TIME);
        let count = tolerated_drives(&rig.subject)?.data;
        rig.drives[..count].iter().try_for_each(|drive| drive.inject(DriveFault::Remove))?;
        io::Result::Ok(count)
    });
    let (dead, normal) = (dead?, healthy.data);
    ensure(dead + 1 >= normal, || format!("one slow drive lowered the tolerance from {normal} to {dead}"))?;
    rig.drives[rig.drives.len() - 1].repair(DriveFault::Slow)?;
    let effect = format!("the data survives {dead} of normally {normal}");
    if dead <= healthy.service {
        return Ok(effect);
    }
    if rig.subject.setup.topology == Topology::Hosts {
        wait_for("read-only mode", || rig.subject.setup.run(&["cluster", "read-only", "on"]).ok())?;
        return Ok(effect + ", and is served after `stria cluster read-only on`");
    }
    let lost = rig.subject.count_lost(&rig.workload.keys())?;
    ensure(lost == 0, || format!("{lost} objects are unreadable without a quorum"))?;
    give_up_first_drives(rig, dead)?;
    Ok(effect + ", and is served before and after `stria cluster recover`")
}

/// Runs the disaster recovery, with the server stopped if Raft has lost its quorum.
fn give_up_first_drives(rig: &mut Rig, count: usize) -> io::Result<()> {
    let ids = &rig.subject.ids[..count];
    let lost = Vec::from_iter(ids.iter().map(u16::to_string)).join(",");
    let (setup, words) = (&rig.subject.setup, ["cluster", "recover", "--lost", &lost, "--accept-loss"]);
    let voters = rig.subject.status("status", |status| !status.voters.is_empty())?.voters;
    if 2 * voters.iter().filter(|voter| ids.contains(voter)).count() < voters.len() {
        return wait_for("recovery", || setup.run(&words).ok()).map(drop);
    }
    rig.server = None;
    let mut flags = setup.drive_flags();
    flags.push("--allow-shared-drives=true".to_owned());
    setup.run(&Vec::from_iter(words.into_iter().chain(flags.iter().map(String::as_str))))?;
    rig.start()
}
