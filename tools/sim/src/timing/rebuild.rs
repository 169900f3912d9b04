//! The experiments in which a drive fails. Their clock starts when it is marked out or replaced.
//!
//! Progress is read from the stored rows, and not from the statistics that the product reports.

use std::{
    ops::{Bound, ControlFlow},
    rc::Rc,
};

use stria_base::{DataId, PgId};
use stria_engine::{
    keys::{self, RowKind},
    layout::Layout,
};
use stria_env::sync::{Either, race};
use stria_placement::{DriveId, DriveState, MapChange};

use super::{
    Report,
    load::OpenLoad,
    seconds,
    testbed::{Request, STALL_NS_MAX, Testbed},
};
use crate::world::SECOND_NS;

/// The size of the drive to which a rate is extrapolated.
const FULL_DRIVE_BYTES: f64 = 15e12;
/// The time after which the clients that wrote the objects no longer slow recovery down.
const IDLE_NS: u64 = 5 * SECOND_NS;
/// Progress is sampled at this interval, or after a hundredth of the time that it has lasted.
const SAMPLE_NS_MIN: u64 = 2_000_000;

/// The course of a recovery.
struct Progress {
    /// The work at the start, in bytes or rows.
    total: u64,
    /// The time and the remaining work of each sample, from the last one without progress.
    samples: Vec<(u64, u64)>,
}

impl Progress {
    /// Samples the `remaining` work until there is none. Utilization counts from the first sample.
    async fn watch(testbed: &Testbed, remaining: &dyn Fn() -> u64) -> Self {
        let total = remaining();
        let mut progressed_ns = testbed.world.now_ns();
        let mut samples = vec![(progressed_ns, total)];
        let mut least = total;
        while least > 0 {
            testbed.sleep(SAMPLE_NS_MIN.max((testbed.world.now_ns() - samples[0].0) / 100)).await;
            let now_ns = testbed.world.now_ns();
            let left = remaining();
            if left < least {
                least = left;
                progressed_ns = now_ns;
            }
            assert!(
                now_ns < progressed_ns + STALL_NS_MAX,
                "recovery has stalled with {left} of {total} left"
            );
            if least == total {
                samples.clear();
                testbed.reset_utilization();
            }
            samples.push((now_ns, least));
        }
        Self { total, samples }
    }

    /// Returns the first sample at which `percent` of the work was done.
    fn at(&self, percent: u64) -> (u64, u64) {
        let is_reached = |(_, left): &&(u64, u64)| left * 100 <= self.total * (100 - percent);
        *self.samples.iter().find(is_reached).expect("the last sample has no work left")
    }

    fn at_ns(&self, percent: u64) -> u64 {
        self.at(percent).0
    }

    /// Returns the work per second between two percentages.
    fn rate(&self, from_percent: u64, to_percent: u64) -> f64 {
        let (from_ns, left_before) = self.at(from_percent);
        let (to_ns, left_after) = self.at(to_percent);
        (left_before - left_after) as f64 / seconds(to_ns - from_ns)
    }
}

/// Returns the last drive that has a replica of a PG, and that PG.
fn choose_victim(testbed: &Testbed) -> (DriveId, PgId) {
    let replicas = |pg| testbed.cluster.acting(pg).into_iter().map(move |drive| (DriveId(drive), pg));
    testbed.pgs().flat_map(replicas).max().expect("every PG has replicas")
}

/// Stops a drive, waits for the failover, and then replaces the drive or marks it out.
async fn fail(testbed: &Testbed, victim: DriveId, is_replaced: bool) {
    let cluster = &testbed.cluster;
    cluster.stop(victim.0).await;
    testbed.sleep(SECOND_NS).await;
    testbed.wait_for("the failover", &|| testbed.is_serving()).await;
    if is_replaced {
        cluster.start(cluster.count()).await;
        cluster.change(&MapChange::Replace { old: victim, new: DriveId(cluster.count()) });
    } else {
        cluster.change(&MapChange::SetState(victim, DriveState::Out));
    }
}

/// Returns the bytes of the fragments of `pg` that are on `victim` or nowhere.
fn lost_bytes(testbed: &Testbed, victim: DriveId, pg: PgId) -> u64 {
    let mut bytes = 0;
    let primary = testbed.cluster.drive(testbed.cluster.primary(pg));
    primary.store_of(pg).scan(pg, Bound::Included(&keys::layout(DataId(0))), |key, row| {
        let Some(layout) = keys::reserved_id(RowKind::Layout, key).and_then(|_| Layout::decode(row.meta))
        else {
            return ControlFlow::Break(());
        };
        if let Some(set) = &layout.current {
            let intact = set.fragments().filter(|fragment| fragment.drive != victim.0).count();
            bytes += (set.slots.len() - intact) as u64 * layout.bytes / u64::from(set.data);
        }
        ControlFlow::Continue(())
    });
    bytes
}

/// Fails a drive under the configured load, and follows the `remaining` work until all redundancy
/// is restored. Also returns the time at which the clock started.
async fn recover(
    testbed: &Rc<Testbed>,
    victim: DriveId,
    is_replaced: bool,
    remaining: &dyn Fn() -> u64,
    report: &mut Report,
) -> (Progress, u64) {
    let Testbed { world, settings, cluster, .. } = &**testbed;
    let load = if settings.requests_per_s > 0 { Some(OpenLoad::prepare(testbed).await) } else { None };
    testbed.apply_drive_model();
    match &load {
        Some(load) => load.measure(report, "before_").await,
        None => testbed.sleep(IDLE_NS).await,
    }
    if settings.pause_rebalance > 0 {
        cluster.change(&MapChange::PauseRebalance(true));
    }
    fail(testbed, victim, is_replaced).await;
    let started_ns = world.now_ns();
    let clients = async {
        match &load {
            Some(load) => load.run(u64::MAX).await,
            None => std::future::pending().await,
        }
    };
    let Either::First(progress) = race(Progress::watch(testbed, remaining), clients).await else {
        unreachable!("the load has no end");
    };
    testbed.report_utilization(report, "", progress.at_ns(100) - progress.at_ns(0));
    if let Some(load) = &load {
        // The last repairs run nearly alone, so their time would flatter the percentiles.
        load.report(report, "during_", progress.at_ns(0)..progress.at_ns(80)).await;
        for method in ["get", "put"] {
            let p99 = |phase: &str| report.get(&format!("{phase}_{method}_p99_ms"));
            let ratio = p99("during") / p99("before");
            report.add(&format!("{method}_p99_ratio"), ratio);
        }
    }
    if settings.pause_rebalance > 0 {
        cluster.change(&MapChange::PauseRebalance(false));
    }
    let is_restored = || testbed.pgs().all(|pg| !cluster.acting(pg).contains(&victim.0));
    testbed.wait_for("new replicas of the failed drive's PGs", &is_restored).await;
    report.add("first_repair_s", seconds(progress.at_ns(0) - started_ns));
    report.add("redundancy_restored_s", seconds(world.now_ns() - started_ns));
    (progress, started_ns)
}

/// Runs [`Experiment::Rebuild`](super::Experiment::Rebuild), or with `is_replaced`
/// [`Experiment::Replace`](super::Experiment::Replace).
pub(super) async fn fragments(testbed: &Rc<Testbed>, is_replaced: bool) -> Report {
    let settings = &testbed.settings;
    let mut report = Report::default();
    let (victim, _) = choose_victim(testbed);
    let put = Request::Put { bytes: settings.object_bytes, holder: Some(victim) };
    testbed.send_all(put, testbed.new_keys(settings.objects), 8).await;
    let remaining = || testbed.pgs().map(|pg| lost_bytes(testbed, victim, pg)).sum::<u64>();
    let (progress, started_ns) = recover(testbed, victim, is_replaced, &remaining, &mut report).await;
    report.add("fragments_restored_s", seconds(progress.at_ns(100) - started_ns));
    report.add("lost_mb", progress.total as f64 / 1e6);
    report.add("mb_per_s", progress.rate(0, 100) / 1e6);
    report.add("steady_mb_per_s", progress.rate(20, 80) / 1e6);
    // With little data, the first repairs may all end at once, and the last may straggle.
    let rate = progress.rate(0, 100).min(progress.rate(20, 80));
    report.add("extrapolated_15_tb_minutes", FULL_DRIVE_BYTES / rate / 60.0);
    report
}

/// Runs [`Experiment::Backfill`](super::Experiment::Backfill).
pub(super) async fn rows(testbed: &Rc<Testbed>) -> Report {
    let Testbed { settings, cluster, .. } = &**testbed;
    let (victim, pg) = choose_victim(testbed);
    testbed.send_all(Request::PutEmpty(pg), testbed.new_keys(settings.objects), 64).await;
    let replicas = cluster.acting(pg);
    let rows_on = |drive| {
        cluster.drive(drive).store_of(pg).usage_in_pg(pg).iter().map(|(_, usage)| usage.rows).sum::<u64>()
    };
    let remaining = || {
        let others = (1..cluster.count()).filter(|drive| !replicas.contains(drive));
        settings.objects.saturating_sub(others.map(rows_on).max().unwrap_or(0))
    };
    let mut report = Report::default();
    let (progress, _) = recover(testbed, victim, false, &remaining, &mut report).await;
    report.add("rows_per_s", progress.rate(20, 100));
    report
}
