//! As many drives die at once as the parity allows, or all drives flush slowly.

use std::{io, path::Path, thread, time::Duration};

use stria_base::GIB;
use stria_bench::Random;
use stria_harness::{cluster::Cluster, skip};

use super::{expect_no_failover, longest_pause, run_under_load, setup, wait_for_status, wait_until_settled};
use crate::{
    cluster::clients::Record,
    drives::mounted::{DriveFault, MountedDrive},
    faults::ensure,
    options::Options,
    server::Setup,
};

/// The time for which the clients work without the drives, after the server has stopped them.
const DEGRADED_TIME: Duration = Duration::from_secs(2);

/// Mounts a file system for each drive. Reports the test as skipped if that is impossible.
fn mount(setup: &Setup) -> Option<Vec<MountedDrive>> {
    let mounted = setup.drives().into_iter().map(|path| MountedDrive::create(&path, 4 * GIB));
    let skip = |error: &io::Error| {
        skip::report("availability", format!("needs root, FUSE, loop devices and ext4 ({error})"));
    };
    mounted.collect::<io::Result<_>>().inspect_err(skip).ok()
}

/// Returns `limit` different sets of a third of the drives, in random order. There may be fewer.
fn choose_losses(drives: usize, limit: u64, random: &mut Random) -> Vec<Vec<usize>> {
    let mut masks = Vec::from_iter((0_u32..1 << drives).filter(|it| it.count_ones() as usize == drives / 3));
    let mut chosen = Vec::new();
    while !masks.is_empty() && (chosen.len() as u64) < limit {
        let mask = masks.swap_remove(random.below(masks.len() as u64) as usize);
        chosen.push((0..drives).filter(|nth| mask >> nth & 1 == 1).collect());
    }
    chosen
}

/// Makes the drives in `lost` fail at once, and returns the longest pause of a client.
fn lose(hosts: &Cluster, record: &Record, lost: &[&MountedDrive]) -> io::Result<Duration> {
    longest_pause(record, || {
        lost.iter().try_for_each(|drive| drive.inject(DriveFault::Remove))?;
        wait_for_status(hosts, 0, "service without the drives", |status| {
            status.count_drives(|drive| !drive.is_up) == lost.len()
                && status.leader.is_some()
                && status.pgs_unavailable == 0
        })?;
        thread::sleep(DEGRADED_TIME);
        Ok(())
    })
}

/// Loses a third of the drives of one host, `--kills` times, and each time others.
pub(super) fn losses(options: &Options, home: &Path, count: usize) -> io::Result<bool> {
    let setup = setup(options, home, 1, count)?;
    let Some(drives) = mount(&setup) else { return Ok(true) };
    let faults = |hosts: &mut Cluster, record: &Record| {
        for numbers in choose_losses(count, options.kills, &mut Random::new(options.seed)) {
            wait_for_status(hosts, 0, "full tolerance", |status| {
                status.failures_tolerated.first().is_some_and(|drives| drives.service == numbers.len())
            })?;
            let lost = Vec::from_iter(numbers.iter().map(|nth| &drives[*nth]));
            let pause = lose(hosts, record, &lost)?;
            println!("drives {numbers:?} died; the longest pause was {pause:.2?}");
            ensure(!hosts.status(0)?.is_read_only, || "the server is read-only".to_owned())?;
            lost.iter().try_for_each(|drive| drive.repair(DriveFault::Remove))?;
            wait_until_settled(hosts)?;
        }
        Ok(())
    };
    run_under_load(options, &setup, |_| Ok(()), faults)
}

/// Slows down the flushes of all drives of three hosts.
pub(super) fn slow_flushes(options: &Options, home: &Path) -> io::Result<bool> {
    let setup = setup(options, home, 3, 2)?;
    let Some(drives) = mount(&setup) else { return Ok(true) };
    let faults = |hosts: &mut Cluster, _: &Record| {
        drives.iter().try_for_each(|drive| drive.inject(DriveFault::SlowFlush))?;
        let outcome = expect_no_failover(options, hosts);
        drives.iter().try_for_each(|drive| drive.repair(DriveFault::SlowFlush)).and(outcome)
    };
    run_under_load(options, &setup, |_| Ok(()), faults)
}
