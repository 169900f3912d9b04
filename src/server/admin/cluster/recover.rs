//! `/cluster/recover`: gives up lost drives while Raft still has a quorum, and restarts the PGs
//! that have lost theirs. `stria_placement::Recovery` describes the procedure.
//!
//! A plan is made only from a map that the leader has confirmed, and only if every drive that is
//! not declared lost has reported its replicas. The map rejects the plan if a PG's epoch has
//! changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use hyper::StatusCode;
use stria_api::recovery::{PgLoss, RecoveredPg, RecoveryReport};
use stria_api::routes;
use stria_base::PgId;
use stria_http::Query;
use stria_meta::{
    Command, Consensus, ControlError,
    recovery::{RecoverError, buckets_using, without_lost_drives},
};
use stria_peer::clock;
use stria_placement::{DriveId, DriveName, DriveState, MapChange, PgSurvivor, Recovery};
use stria_supervisor::disaster::{CopyQuality, SurvivingCopy, best_survivor, has_lost_replica, keeps_quorum};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::{
    AdminResponse, ClusterHandle, execute_checked, json_response, pg::replica_status, text_response,
};
use crate::admin::drives::{DriveRequest, DriveSender};

/// A drive that has just failed can look alive for several seconds, and a new Raft leader
/// takes a few more. A request waits this long for both.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// A planned recovery, and its description for the operator.
pub struct RecoveryPlan {
    change: Recovery,
    report: RecoveryReport,
}

/// Handles `POST /cluster/recover/resume`.
pub(super) async fn resume(cluster: &ClusterHandle, signature: String) -> AdminResponse {
    let map = cluster.state().cluster.clone();
    let checked = match map.recovered.is_empty() && !map.is_from_copies {
        true => Err(text_response(
            StatusCode::CONFLICT,
            "no placement group was recovered, or all have been resumed",
        )),
        false => Ok(MapChange::ResumeRecovery),
    };
    execute_checked(cluster, signature, checked).await
}

/// Parses the parameter `lost`, which a request that `commits` must have.
fn lost_drives(query: Query<'_>, commits: bool) -> Result<Vec<DriveId>, AdminResponse> {
    let ids = String::from_utf8_lossy(&query.get("lost").ok().flatten().unwrap_or_default()).into_owned();
    let lost = ids.split(',').filter(|id| !id.is_empty()).map(|id| id.parse().map(DriveId));
    let lost = lost.collect::<Result<Vec<_>, _>>().ok().filter(|lost| !lost.is_empty() || !commits);
    lost.ok_or_else(|| text_response(StatusCode::BAD_REQUEST, "expected /cluster/recover?lost=ID,ID,..."))
}

/// Whether the cluster is a pair, and no drive of its other host responds.
pub(super) fn is_broken_pair(cluster: &ClusterHandle) -> bool {
    let reachable = cluster.connections.with_table(|table| table.reachable(clock::mono_now()));
    cluster.state().cluster.is_pair() && reachable.iter().all(|id| id.host() == cluster.drive.host())
}

/// Plans to give up the other host of a pair, and does so if the request `commits`. The port has
/// recorded its signature, and the other host would refuse it.
pub(super) async fn leave_pair(drives: &DriveSender, query: Query<'_>, commits: bool) -> AdminResponse {
    let lost = match lost_drives(query, commits) {
        Ok(lost) => lost,
        Err(response) => return response,
    };
    match drives.call(|reply| DriveRequest::LeavePair { lost, commits, reply }).await {
        Some(Ok(report)) => json_response::<routes::Recover>(StatusCode::OK, &report),
        Some(Err(refusal)) => text_response(StatusCode::CONFLICT, refusal),
        None => text_response(StatusCode::SERVICE_UNAVAILABLE, "the server is stopping"),
    }
}

/// Plans a recovery, and commits it if the request has a `signature`. `shows_keys` must be false
/// for an unsigned request, which must not see object keys.
pub(super) async fn recover(
    cluster: &ClusterHandle,
    query: Query<'_>,
    signature: Option<String>,
    shows_keys: bool,
) -> AdminResponse {
    let commits = signature.is_some();
    let lost = match lost_drives(query, commits) {
        Ok(lost) => Some(lost).filter(|lost| !lost.is_empty()),
        Err(response) => return response,
    };
    // Consume the signature first, so that a refused request cannot be replayed later.
    if let Some(signature) = signature {
        match cluster.consume_signature(signature).await {
            Ok(()) => {}
            Err(error @ ControlError::Refused(_)) => return text_response(StatusCode::CONFLICT, error),
            Err(_) => return text_response(StatusCode::CONFLICT, RecoverError::NoQuorum),
        }
    }
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    loop {
        let outcome = match RecoveryPlan::new(cluster, lost.as_deref()).await {
            Ok(plan) if commits => plan.commit(cluster).await,
            planned => planned.map(|plan| plan.report),
        };
        match outcome {
            Ok(mut report) => {
                report.damage.iter_mut().filter(|_| !shows_keys).for_each(|damage| damage.objects.clear());
                return json_response::<routes::Recover>(StatusCode::OK, &report);
            }
            Err(RecoverError::NoQuorum | RecoverError::Alive(_) | RecoverError::Unreachable(_))
            | Err(RecoverError::Control(ControlError::Refused(_)))
                if Instant::now() < deadline => {}
            Err(error) => return text_response(StatusCode::CONFLICT, error),
        }
        sleep(RETRY_INTERVAL).await;
    }
}

impl RecoveryPlan {
    /// Plans the recovery without the `lost` drives, or else without all drives that are down.
    ///
    /// # Errors
    /// See [`RecoverError`].
    pub async fn new(cluster: &ClusterHandle, lost: Option<&[DriveId]>) -> Result<Self, RecoverError> {
        let state = cluster.raft.confirmed_state().await.ok_or(RecoverError::NoQuorum)?;
        let mut reachable = cluster.connections.with_table(|table| table.reachable(clock::mono_now()));
        reachable.insert(cluster.drive);
        let down = state
            .cluster
            .drives
            .iter()
            .filter(|(_, drive)| !drive.is_up && drive.state != DriveState::Removed);
        let down = down.map(|(id, _)| *id).filter(|id| !reachable.contains(id));
        let lost = lost.map_or_else(|| down.collect(), <[DriveId]>::to_vec);
        let map = without_lost_drives(&state.cluster, &lost)?;
        if let Some(id) = lost.iter().find(|id| state.cluster.drives[id].is_up || reachable.contains(id)) {
            return Err(RecoverError::Alive(DriveName::of(&state.cluster, *id).describe(*id)));
        }
        let survivors = || map.drives.iter().filter(|(_, drive)| drive.state != DriveState::Removed);
        if let Some((id, _)) = survivors().find(|(id, drive)| !drive.is_up || !reachable.contains(id)) {
            return Err(RecoverError::Unreachable(DriveName::of(&state.cluster, *id).describe(*id)));
        }
        let storage: Vec<DriveId> =
            survivors().filter(|(_, drive)| drive.state != DriveState::Witness).map(|(id, _)| *id).collect();
        let (mut change, mut pgs) = (Recovery { lost: lost.clone(), survivors: Vec::new() }, Vec::new());
        let mut unconfirmed = BTreeSet::new();
        for (pg, mapping) in (0..).zip(&map.pgs).filter(|(_, mapping)| has_lost_replica(&map, mapping)) {
            let members = storage.iter().filter(|id| mapping.includes(**id));
            if keeps_quorum(mapping, &copies(cluster, PgId(pg), members).await?) {
                continue;
            }
            // A former replica may still have a copy.
            let all = copies(cluster, PgId(pg), storage.iter()).await?;
            let (drive, quality) = best_survivor(mapping, &all).ok_or(RecoverError::NoSurvivor)?;
            let is_current = map.redundancy().has_every_commit(mapping, drive);
            let loss = match quality {
                CopyQuality::Complete if is_current && all[&drive].is_confirmed => PgLoss::Nothing,
                CopyQuality::Complete if mapping.includes(drive) => PgLoss::LatestWrites,
                CopyQuality::Complete => PgLoss::WritesSinceMove,
                CopyQuality::Partial => PgLoss::SomeObjects,
                CopyQuality::Empty => PgLoss::AllObjects,
            };
            unconfirmed.extend((!all[&drive].is_confirmed).then_some(drive.0));
            change.survivors.push(PgSurvivor { pg, epoch: mapping.epoch, drive });
            pgs.push(RecoveredPg { pg, survivor: Some(drive.0), loss });
        }
        let buckets = buckets_using(&state, pgs.iter().map(|it| it.pg));
        let damage = super::erasure::damage(cluster).await.ok();
        let mut report =
            RecoveryReport { buckets, damage, ..RecoveryReport::new(&state.cluster, &lost, pgs) };
        // Such a drive may have lost writes from a time at which it was in sync.
        report
            .outdated_survivors
            .iter_mut()
            .filter(|(id, _)| unconfirmed.contains(id))
            .for_each(|(_, time)| *time = None);
        Ok(Self { change, report })
    }

    /// Commits the plan, and logs what it gives up.
    ///
    /// # Errors
    /// If the plan is outdated, or Raft has no quorum.
    pub async fn commit(self, cluster: &ClusterHandle) -> Result<RecoveryReport, RecoverError> {
        cluster.raft.propose(Command::Cluster(MapChange::Recover(self.change))).await?;
        for RecoveredPg { pg, survivor, loss } in &self.report.pgs {
            tracing::warn!(pg, survivor, ?loss, "restarted a placement group that had lost its quorum");
        }
        Ok(RecoveryReport { is_committed: true, ..self.report })
    }
}

/// Asks `drives` for the state of their copies of a PG. All must respond.
async fn copies(
    cluster: &ClusterHandle,
    pg: PgId,
    drives: impl Iterator<Item = &DriveId>,
) -> Result<BTreeMap<DriveId, SurvivingCopy>, RecoverError> {
    let mut requests = JoinSet::new();
    for &drive in drives {
        let cluster = cluster.clone();
        requests.spawn(async move {
            let status = timeout(STATUS_TIMEOUT, replica_status(&cluster, drive, pg)).await.ok().flatten();
            let status = status.ok_or(drive)?;
            let (is_complete, is_confirmed) = (status.is_complete, status.is_confirmed);
            Ok((drive, SurvivingCopy { last_seq: status.last_seq, is_complete, is_confirmed }))
        });
    }
    let unreachable =
        |id| RecoverError::Unreachable(DriveName::of(&cluster.state().cluster, id).describe(id));
    requests.join_all().await.into_iter().collect::<Result<_, DriveId>>().map_err(unreachable)
}
