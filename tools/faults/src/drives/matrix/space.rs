//! The cells in which drives fill up, and the space that objects take.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    thread,
    time::{Duration, Instant},
};

use stria_api::{cluster::ClusterStatus, drives::DriveCondition};
use stria_base::{KIB, MIB};
use stria_bench::Random;

use crate::{
    client::Client,
    drives::{
        faults::Rig, footprint::Footprint, get, mounted::DriveFault, volume_files, wait_for, wait_until,
    },
    faults::ensure,
    server::Metrics,
};

/// The size of the objects that fill a store.
const FILL_BYTES: u64 = 4 * MIB;
/// The fragments of the few objects that stay while the others are deleted take less than this.
const WORKLOAD_FRAGMENT_BYTES_MAX: u64 = 16 * MIB;
/// A store counts as full once it has refused objects for this long.
const REFUSAL_TIME: Duration = Duration::from_secs(15);
/// The sizes whose footprint is measured, and the bytes that are written of each.
const FOOTPRINT_SIZES: [u64; 3] = [300 * KIB, 900 * KIB, 16 * MIB];
const FOOTPRINT_BYTES: u64 = 768 * MIB;
const FOOTPRINT_MAX: f64 = 1.7;
/// The time within which deleted objects must have returned their space.
const RELEASE_TIME: Duration = Duration::from_secs(600);

/// Sends a request until it gets another response than 503, and returns that status.
fn send(client: &mut Client, method: &str, key: &str, body: &[u8]) -> io::Result<u16> {
    let path = format!("/drives/{key}");
    wait_for("response", || {
        client.request(method, &path, body).ok().map(|it| it.status).filter(|it| *it != 503)
    })
}

/// Writes objects until the store is full, and returns their keys.
fn fill(rig: &Rig, prefix: &str) -> io::Result<Vec<String>> {
    let (mut client, body) =
        (Client::new(rig.subject.setup.listen), Random::new(1).bytes(FILL_BYTES as usize));
    let (mut keys, mut accepted_at) = (Vec::new(), Instant::now());
    while accepted_at.elapsed() < REFUSAL_TIME {
        let key = format!("{prefix}-{}", keys.len());
        match send(&mut client, "PUT", &key, &body)? {
            200 => {
                keys.push(key);
                accepted_at = Instant::now();
            }
            507 => thread::sleep(Duration::from_millis(500)),
            status => return Err(io::Error::other(format!("PUT of {key} got {status}"))),
        }
    }
    Ok(keys)
}

fn delete(rig: &Rig, keys: &[String]) -> io::Result<()> {
    let mut client = Client::new(rig.subject.setup.listen);
    for key in keys {
        let status = send(&mut client, "DELETE", key, b"")?;
        ensure(status == 204, || format!("DELETE of {key} got {status}"))?;
    }
    Ok(())
}

/// Another program takes all free space of the first drive, while clients write.
pub(super) fn one_drive_fills(rig: &mut Rig) -> io::Result<String> {
    let is_bypassed = |status: &ClusterStatus| status.count_drives(|it| it.is_bypassed) == 1;
    let (filled, served) = rig.workload.during(rig.subject.setup.listen, || {
        rig.workload.wait_for_writes()?;
        rig.drives[0].inject(DriveFault::Fill)?;
        rig.subject.status("full drive in the status", is_bypassed)?;
        (0..4).try_for_each(|_| rig.workload.wait_for_writes())?;
        rig.drives[0].repair(DriveFault::Fill)
    });
    served.and(filled)?;
    rig.subject.status("drive with space", |status| !is_bypassed(status))?;
    rig.subject.wait_for_redundancy()?;
    Ok(format!("no write got 507, and the longest request took {:.1?}", rig.workload.longest_request()))
}

/// Returns the bytes that the volume files take on each drive that has several, except the first.
fn shared_drive_bytes(rig: &Rig) -> io::Result<Vec<u64>> {
    let mut taken = Vec::new();
    for drive in &rig.subject.drives[1..] {
        let files = volume_files(drive)?;
        if files.len() > 1 {
            let bytes = files.iter().map(|path| fs::metadata(path).map(|it| it.blocks() * 512));
            taken.push(bytes.sum::<io::Result<u64>>()?);
        }
    }
    Ok(taken)
}

/// Waits until the drives with several volumes have got back two thirds of what they lost between
/// the [`shared_drive_bytes`] `empty` and `full`.
///
/// A volume keeps its spare segments for a minute or two, and only its own shard can use them.
/// Fragments go to random shards, so an earlier fill would end when the first volume reaches its
/// former size, however much space the others have.
fn wait_for_released_segments(rig: &Rig, empty: &[u64], full: &[u64]) -> io::Result<()> {
    let limits = Vec::from_iter(empty.iter().zip(full).map(|(empty, full)| (2 * empty + full) / 3));
    let is_released = |now: &Vec<u64>| now.iter().zip(&limits).all(|(now, limit)| now <= limit);
    wait_until("released segments", RELEASE_TIME, || shared_drive_bytes(rig).ok().filter(is_released))
        .map(drop)
}

pub(super) fn full_store_loses_a_drive(rig: &mut Rig) -> io::Result<String> {
    rig.write(1)?;
    let empty = shared_drive_bytes(rig)?;
    let packed_bytes = rig.subject.status("status", |_| true)?.erasure.fragment_bytes;
    let first = fill(rig, "first")?;
    let full = shared_drive_bytes(rig)?;
    rig.drives[0].inject(DriveFault::Remove)?;
    // A store that accepts no writes may not have noticed yet.
    delete(rig, &first)?;
    rig.subject.wait_for_drive(0, DriveCondition::Failed)?;
    let remaining = (rig.drives.len() - 1) as f64 / rig.drives.len() as f64;
    let capacity = first.len() as f64 * remaining;
    let (begun, wanted) = (Instant::now(), 0.9 * capacity);
    // A new primary waits before it frees fragments.
    let is_emptied =
        |status: &ClusterStatus| status.erasure.fragment_bytes < packed_bytes + WORKLOAD_FRAGMENT_BYTES_MAX;
    wait_until("freed space", RELEASE_TIME, || {
        get(&rig.subject.setup, "/cluster/status").filter(is_emptied)
    })?;
    let freed = begun.elapsed();
    wait_for_released_segments(rig, &empty, &full)?;
    let written = fill(rig, "second")?.len();
    let effect = format!("{} objects of 4 MiB fitted, and {written} after the failure", first.len());
    ensure(written as f64 >= wanted, || effect.clone())?;
    Ok(format!("{effect}; the space was free after {freed:.0?}"))
}

fn measure(rig: &Rig) -> io::Result<Footprint> {
    Footprint::measure(&rig.subject.drives, &Metrics::read(&rig.subject.setup)?)
}

/// Measures the space that objects of each size take, and that their deletion returns.
pub(super) fn footprint(rig: &mut Rig) -> io::Result<String> {
    rig.write(1)?;
    let (mut client, empty) = (Client::new(rig.subject.setup.listen), measure(rig)?);
    let (mut keys, mut ratios, mut before) = (Vec::new(), Vec::new(), empty);
    for size in FOOTPRINT_SIZES {
        let (body, count) = (Random::new(size).bytes(size as usize), FOOTPRINT_BYTES / size);
        for key in (0..count).map(|nth| format!("{size}-{nth}")) {
            let status = send(&mut client, "PUT", &key, &body)?;
            ensure(status == 200, || format!("PUT of {key} got {status}"))?;
            keys.push(key);
        }
        let after = measure(rig)?;
        let ratio = after.data.saturating_sub(before.data) as f64 / (count * size) as f64;
        ensure(ratio <= FOOTPRINT_MAX, || format!("objects of {size} bytes take {ratio:.2} times that"))?;
        ratios.push(format!("{ratio:.2} at {} KiB", size / KIB));
        before = after;
    }
    delete(rig, &keys)?;
    let (begun, taken) = (Instant::now(), before.without_wal() - empty.without_wal());
    let is_returned = |now: &Footprint| now.without_wal().saturating_sub(empty.without_wal()) <= taken / 10;
    wait_until("returned space", RELEASE_TIME, || measure(rig).ok().filter(is_returned))?;
    Ok(format!(
        "objects take {} times their size, beside {} MiB of WAL and {} MiB of reserves ({} when empty); \
         90 % was back {:.0?} after their deletion",
        ratios.join(", "),
        before.wal / MIB,
        before.reserves / MIB,
        empty.reserves / MIB,
        begun.elapsed()
    ))
}
