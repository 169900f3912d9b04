//! The cells in which drives return other bytes than were written.

use std::{
    fs, io,
    path::Path,
    thread,
    time::{Duration, SystemTime},
};

use stria_api::drives::DriveCondition;
use stria_bench::Random;

use crate::{
    client::Client,
    drives::{content, faults::Rig, flip_bit, volume_files, wait_for},
    faults::ensure,
    server::{Metrics, Server, Setup},
};

/// The flips on each drive in the bodies of known objects, and in random blocks that are in use.
const AIMED_FLIPS: usize = 4;
const RANDOM_FLIPS: usize = 4;
/// The bytes of a body by which it is found in a volume.
const MARK: std::ops::Range<usize> = 40..72;
const BLOCK_BYTES: usize = 4096;
/// The first compaction also covers the objects of this time after it. They would be packed after
/// a restart, and their corrupt former fragments would then stay for five minutes.
const COMPACTION_MARGIN: Duration = Duration::from_secs(6);
/// Longer than the interval at which the cluster records the positions of its drives.
const RECORDING_TIME: Duration = Duration::from_secs(15);

/// Flips bits in the volumes of a drive, among them in the bodies of some of `keys`. Returns their
/// number.
fn flip_bits(drive: &Path, keys: &[u64], random: &mut Random) -> io::Result<usize> {
    let (mut aimed, mut blocks, volumes) = (Vec::new(), Vec::new(), volume_files(drive)?);
    for path in &volumes {
        let bytes = fs::read(path)?;
        let find = |key: &u64| memchr::memmem::find(&bytes, content(*key).get(MARK)?);
        // The oldest keys are behind a checkpoint, and the newest are in the log that is replayed.
        aimed.extend(keys.iter().filter_map(find).take(AIMED_FLIPS / 2).map(|offset| (path, offset)));
        aimed.extend(keys.iter().rev().filter_map(find).take(AIMED_FLIPS / 2).map(|offset| (path, offset)));
        for (nth, block) in bytes.chunks(BLOCK_BYTES).enumerate() {
            blocks.extend(
                block.iter().rposition(|byte| *byte != 0).map(|last| (path, nth * BLOCK_BYTES, last)),
            );
        }
    }
    ensure(!aimed.is_empty(), || format!("{} has none of its objects", drive.display()))?;
    for _ in 0..RANDOM_FLIPS {
        let (path, start, last) = blocks[random.below(blocks.len() as u64) as usize];
        aimed.push((path, start + random.below(last as u64 + 1) as usize));
    }
    aimed.sort();
    aimed.dedup();
    for (path, offset) in &aimed {
        flip_bit(path, *offset as u64, random)?;
    }
    Ok(aimed.len())
}

/// Starts a deep scrub on these hosts. The result tells from a host's metrics whether it has ended,
/// and all that it has found is repaired.
fn start_scrub(hosts: &[Setup]) -> io::Result<impl Fn(&Metrics) -> bool + use<>> {
    let now = SystemTime::UNIX_EPOCH.elapsed().map_err(io::Error::other)?.as_secs() as f64;
    hosts.iter().try_for_each(|host| host.run(&["scrub", "--deep"]).map(drop))?;
    Ok(move |metrics: &Metrics| {
        metrics.values("stria_scrub_deep_done_timestamp_seconds").all(|done| done >= now)
            && metrics.sum("stria_corruptions") == 0.0
    })
}

/// Runs a deep scrub on every host, and waits until all that it has found is repaired.
fn scrub(rig: &Rig) -> io::Result<()> {
    let hosts = rig.subject.setup.hosts();
    let is_clean = start_scrub(&hosts)?;
    for host in &hosts {
        wait_for("clean scrub", || Metrics::read(host).ok().filter(&is_clean))?;
    }
    rig.subject.wait_for_redundancy()
}

pub(super) fn bits_flip_on_every_drive(rig: &mut Rig) -> io::Result<String> {
    thread::sleep(COMPACTION_MARGIN);
    rig.workload.is_heavy = true;
    rig.write(10)?;
    rig.server.take().map_or(Ok(()), Server::stop)?;
    rig.start()?;
    rig.subject.wait_for_redundancy()?;
    rig.write(10)?;
    rig.server.take().map_or(Ok(()), Server::kill)?;
    let (keys, mut random, mut flips) = (rig.workload.keys(), Random::new(std::process::id().into()), 0);
    for (nth, drive) in rig.subject.drives.iter().enumerate() {
        // The size of an object depends on the lowest three bits of its key.
        let own = keys.iter().copied().filter(|key| (*key / 8) as usize % rig.drives.len() == nth);
        flips += flip_bits(drive, &Vec::from_iter(own), &mut random)?;
    }
    rig.start()?;
    let lost = rig.subject.count_lost(&keys)?;
    ensure(lost == 0, || format!("{lost} objects are unreadable before the scrub"))?;
    let listed = Client::new(rig.subject.setup.listen).request("GET", "/drives?list-type=2", b"")?;
    ensure(listed.is_success(), || format!("a listing got {}", listed.status))?;
    rig.subject.wait_for_redundancy()?;
    scrub(rig)?;
    rig.server.take().map_or(Ok(()), Server::stop)?;
    for drive in &rig.subject.drives {
        rig.subject.setup.run(&["fsck", &drive.display().to_string()])?;
    }
    rig.start()?;
    Ok(format!("{flips} flipped bits; all keys were served, and `fsck` is clean after a scrub"))
}

/// Restores the first drive from a snapshot that was taken while the server ran.
pub(super) fn one_drive_is_rolled_back(rig: &mut Rig) -> io::Result<String> {
    let (taken, served) = rig.workload.during(rig.subject.setup.listen, || {
        rig.workload.wait_for_writes()?;
        rig.drives[0].take_snapshot()?;
        // The metadata must be behind as well.
        Client::new(rig.subject.setup.listen).request("PUT", "/later", b"")?;
        thread::sleep(RECORDING_TIME);
        io::Result::Ok(())
    });
    served.and(taken)?;
    rig.server.take().map_or(Ok(()), Server::kill)?;
    rig.drives[0].restore_snapshot()?;
    rig.start()?;
    rig.subject.wait_for_drive(0, DriveCondition::Up)?;
    rig.subject.wait_for_redundancy()?;
    for finding in ["it is older than the cluster has recorded", "the WAL has lost writes that were flushed"]
    {
        ensure(rig.log().contains(finding), || format!("the log does not say that {finding}"))?;
    }
    Ok("the drive was detected, and caught up".to_owned())
}
