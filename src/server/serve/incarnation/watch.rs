//! Detects that a running drive has to stop.

use std::{cell::Cell, sync::atomic::Ordering, time::Duration};

use super::{DriveIncarnation, next_event};
use crate::{
    admin::{MetadataControl, RunningDrive, period::next_period, volume_watch},
    serve::{DriveFault, Host, ServeError},
};

/// A drive counts as hung after making no progress for this long.
const HANG_TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A drive that still runs after it was hung at this many checks is reported as needed. The first
/// attempts to stop it may fail only because Raft is electing another leader.
const CHECKS_BEFORE_WARNING: u32 = 4;

impl DriveIncarnation {
    /// Watches a drive that has started, and returns the reason why it has to stop.
    pub async fn wait_for_fault(&mut self, host: &Host) -> ServeError {
        let running = self.running.as_ref().expect("the drive has started");
        let (member, silence) = (self.files.member.as_ref(), Cell::new(Duration::ZERO));
        let is_hung = || {
            let metadata =
                self.metadata_process.as_ref().map_or(Duration::ZERO, MetadataControl::stalled_for);
            self.plan.stalled_for().max(silence.get()).max(metadata) > HANG_TIMEOUT
        };
        tokio::select! {
            Err(error) = next_event(&mut self.events, member) => error,
            fault = monitor_drive(host, running, &silence, is_hung) => fault.into(),
            never = volume_watch::run(self.files.watched.clone(), running, || silence.set(Duration::ZERO)) => match never {},
        }
    }
}

/// Returns when a drive of a cluster has lost its metadata, or hangs or was overwritten and is not
/// needed. A needed drive is just reported. Adds the time that passes to `silence`, which each
/// completed check of the drive's files resets.
async fn monitor_drive(
    host: &Host,
    running: &RunningDrive,
    silence: &Cell<Duration>,
    is_hung: impl Fn() -> bool,
) -> DriveFault {
    let can_stop = running.cluster.is_some();
    // The number of consecutive checks at which the drive was hung. One may be due to a pause of
    // the whole process.
    let mut hung_checks = 0;
    loop {
        next_period(CHECK_INTERVAL).await;
        silence.update(|silence| silence + CHECK_INTERVAL);
        if can_stop && running.is_database_lost.load(Ordering::Relaxed) {
            return DriveFault::MetadataLost;
        }
        if can_stop && running.is_overwritten.load(Ordering::Relaxed) {
            let _one_at_a_time = host.stopping_drive.lock().await;
            if host.is_dispensable(running.shards.drive).await {
                host.withdraw(&running.shards);
                return DriveFault::Overwritten;
            }
        }
        hung_checks = if is_hung() { hung_checks + 1 } else { 0 };
        running.is_hung.store(hung_checks >= CHECKS_BEFORE_WARNING, Ordering::Relaxed);
        if hung_checks < 2 {
            continue;
        }
        // Two drives may each be dispensable only while the other runs.
        let _one_at_a_time = host.stopping_drive.lock().await;
        if can_stop && (host.is_stopping() || host.is_dispensable(running.shards.drive).await) && is_hung() {
            host.withdraw(&running.shards);
            return DriveFault::Hung;
        }
        if hung_checks == CHECKS_BEFORE_WARNING {
            let reason = if host.drive_count.get() > 1 { "a quorum needs it" } else { "there is no other" };
            tracing::warn!(drive = %running.drive, "drive does not respond, but {reason}; waiting for it");
        }
    }
}
