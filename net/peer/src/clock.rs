//! The process's wall clock, corrected by the cluster time.
//!
//! `stria_supervisor::clock` explains how the hosts agree on the cluster time. This module stores
//! it for the whole process. [`now_ms`] compares the local clock with it on every call, so a jump
//! of the local clock never affects a decision, not even before the next heartbeat. A standalone
//! server has no cluster time and trusts its own clock.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicI64, Ordering::Relaxed},
    time::{SystemTime, UNIX_EPOCH},
};

use stria_placement::DriveId;
use stria_supervisor::{
    MonoTime, Peers,
    clock::{ClockOffset, TOLERANCE_MS, drive_clocks, majority_clock, quorum_clock},
};

use crate::port::AttachedDrives;

const UNKNOWN: i64 = i64::MIN;
/// The cluster time as a [`ClockOffset`], or [`UNKNOWN`].
static CLUSTER_TIME: AtomicI64 = AtomicI64::new(UNKNOWN);

/// Reads the monotonic clock, which keeps running while the machine is suspended.
#[must_use]
pub fn mono_now() -> MonoTime {
    MonoTime::from_nanos(stria_runtime::mono_ns())
}

/// Reads this machine's wall clock, in milliseconds since the Unix epoch.
#[expect(clippy::disallowed_methods, reason = "this is the adapter that reads the wall clock")]
#[inline]
pub(crate) fn local_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |elapsed| elapsed.as_millis() as u64)
}

fn cluster_offset() -> Option<ClockOffset> {
    Some(ClockOffset(CLUSTER_TIME.load(Relaxed))).filter(|offset| offset.0 != UNKNOWN)
}

/// Returns the cluster time in milliseconds since the Unix epoch, or `None` while it is unknown.
pub(crate) fn cluster_ms() -> Option<u64> {
    cluster_offset().map(|offset| offset.wall_ms(mono_now()))
}

/// Returns the time to use for every decision and timestamp, in milliseconds since the Unix epoch:
/// the local clock, or the cluster time if the local clock is wrong. Any thread may call it.
#[must_use]
pub fn now_ms() -> u64 {
    let local = local_ms();
    cluster_ms().filter(|cluster| cluster.abs_diff(local) > TOLERANCE_MS).unwrap_or(local)
}

/// Whether the local clock differs from the cluster time by more than [`TOLERANCE_MS`].
#[must_use]
pub fn is_wrong() -> bool {
    cluster_ms().is_some_and(|cluster| cluster.abs_diff(local_ms()) > TOLERANCE_MS)
}

/// Whether the cluster time is known.
#[must_use]
pub fn is_known() -> bool {
    cluster_offset().is_some()
}

/// The cluster time of a simulated host, which shares its process with others.
pub struct SavedClusterTime(i64);

impl Default for SavedClusterTime {
    fn default() -> Self {
        Self(UNKNOWN)
    }
}

impl SavedClusterTime {
    /// Exchanges this value with that of the process, before and after the host runs.
    pub fn swap(&mut self) {
        self.0 = CLUSTER_TIME.swap(self.0, Relaxed);
    }
}

/// Keeps the cluster time up to date, and logs when the local clock becomes wrong or right.
#[derive(Default)]
pub(crate) struct ClockMonitor {
    was_wrong: bool,
}

impl ClockMonitor {
    /// Updates the cluster time from the heartbeats of the attached drive that is best informed.
    pub fn update(&mut self, drives: &AttachedDrives) {
        // After a reset of the voters, the other drives still count the lost hosts.
        let informed = drives.iter().max_by_key(|(_, drive)| {
            let map = drive.local.cluster_map();
            (map.generation.number, !map.drives.is_empty(), drive.reachable_count())
        });
        let Some((id, drive)) = informed else { return };
        let (voters, map) = (drive.local.raft_status().voters, drive.local.cluster_map());
        let time = drive.connections.with_table(|table| {
            let clocks = drive_clocks(&table.peers, *id, local_ms(), mono_now());
            let of_running_drive = || table.peers.values().find_map(|peer| peer.cluster_time);
            majority_clock(&clocks, &voters, &map)
                .or_else(cluster_offset)
                .or_else(of_running_drive)
                .or_else(|| quorum_clock(&clocks, &voters, &map))
        });
        let Some(time) = time else { return };
        CLUSTER_TIME.store(time.0, Relaxed);
        let is_wrong = is_wrong();
        match (std::mem::replace(&mut self.was_wrong, is_wrong), is_wrong) {
            (false, true) => tracing::error!(
                ahead_seconds = (ClockOffset::of(local_ms(), mono_now()).0 - time.0) / 1_000,
                "this machine's clock is wrong; the host uses the time of the majority and fails its health check until the clock is set"
            ),
            (true, false) => tracing::info!("this machine's clock agrees with the cluster again"),
            _ => {}
        }
    }
}

/// Returns how far the clocks of the local drive and its reachable peers are ahead of the cluster
/// time, in milliseconds. Empty while the cluster time is unknown.
#[must_use]
pub fn skew_ms(local: DriveId, peers: &Peers) -> BTreeMap<DriveId, i64> {
    let Some(cluster) = cluster_offset() else { return BTreeMap::new() };
    drive_clocks(peers, local, local_ms(), mono_now())
        .into_iter()
        .map(|(id, clock)| (id, clock.0 - cluster.0))
        .collect()
}
