//! `GET /cluster/pgs/ID`: the state of one PG, collected from all drives that store it.
//!
//! The cluster map says where a PG should be, but only its replicas know how far they have come.
//! This drive requests each replica's status over the control connections, in parallel. A drive
//! that does not respond in time is reported without a status, so the route also works during an
//! outage.

use std::{collections::BTreeMap, time::Duration};

use hyper::StatusCode;
use stria_api::cluster::{LogPosition, PgDetail, ReplicaDetail, ReplicaState};
use stria_api::routes;
use stria_base::PgId;
use stria_peer::MessageKind;
use stria_pg::{
    PgStatus,
    peering::{PgSeq, epoch_of, index_of},
};
use stria_placement::{ClusterMap, DriveId, DriveName, PgMapping};
use tokio::{task::JoinSet, time::timeout};

use super::{AdminResponse, ClusterHandle, drive_ids, json_response, status::current_map, text_response};

/// Time to wait for a drive's replica status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Handles the route for the PG whose id is the text `id`.
pub(super) async fn pg_page(cluster: &ClusterHandle, id: &str) -> AdminResponse {
    let map = current_map(cluster);
    let Some((pg, mapping)) = id.parse().ok().and_then(|id| Some((PgId(id), map.mapping(PgId(id))?))) else {
        let last = map.pgs.len().saturating_sub(1);
        return text_response(
            StatusCode::NOT_FOUND,
            format!("no such placement group; ids range from 0 to {last}"),
        );
    };
    let mut requests = JoinSet::new();
    for drive in replica_drives(mapping) {
        let cluster = cluster.clone();
        requests.spawn(async move {
            Some((drive, timeout(STATUS_TIMEOUT, replica_status(&cluster, drive, pg)).await.ok()??))
        });
    }
    let statuses = requests.join_all().await.into_iter().flatten().collect();
    json_response::<routes::GetPg>(StatusCode::OK, &pg_detail(&map, pg, mapping, &statuses))
}

/// Returns the PG's acting set, its previous acting set and its learners, without duplicates.
fn replica_drives(mapping: &PgMapping) -> Vec<DriveId> {
    let mut drives = [&mapping.acting[..], &mapping.last_acting, &mapping.learners].concat();
    drives.sort_unstable();
    drives.dedup();
    drives
}

pub(super) async fn replica_status(cluster: &ClusterHandle, drive: DriveId, pg: PgId) -> Option<PgStatus> {
    if drive == cluster.drive {
        return cluster.local_replica_status(pg).await;
    }
    let response = cluster.connections.call(drive, MessageKind::Status, pg.0.to_le_bytes().into()).await;
    serde_json::from_slice(&response.ok()?).ok()
}

fn pg_detail(
    map: &ClusterMap,
    pg: PgId,
    mapping: &PgMapping,
    statuses: &BTreeMap<DriveId, PgStatus>,
) -> PgDetail {
    let is_up = |drive| map.count_up_drives(&[drive]) == 1;
    // A status from another epoch says nothing about the current primary's progress.
    let primary = statuses.get(&mapping.primary).filter(|status| status.epoch == mapping.epoch);
    let blocker = match primary {
        Some(status) => status.blocker.as_ref().map(|blocker| blocker.describe(map)),
        None if !map.has_quorum(mapping) => Some("too few replicas are up to form a quorum".to_owned()),
        None if !is_up(mapping.primary) => Some("the primary is down; waiting for failover".to_owned()),
        None if statuses.contains_key(&mapping.primary) => {
            Some("the primary is in another epoch; waiting for the cluster map to propagate".to_owned())
        }
        None => Some("the primary did not respond to the status request".to_owned()),
    };
    let replicas = replica_drives(mapping).into_iter().map(|drive| {
        let progress =
            primary.and_then(|primary| primary.replicas.iter().find(|replica| replica.drive == drive));
        // The primary's last knowledge of a drive that is down may be outdated.
        let progress = progress.filter(|_| is_up(drive));
        ReplicaDetail {
            drive_id: drive.0,
            name: DriveName::of(map, drive),
            is_up: is_up(drive),
            reported: statuses.get(&drive).map(|status| ReplicaState {
                state: status.state.to_string(),
                epoch: status.epoch,
                last: log_position(status.last_seq),
                committed: log_position(status.committed_seq),
                is_complete: status.is_complete,
            }),
            acknowledged: progress.map(|progress| log_position(progress.matched_seq)),
            is_caught_up: progress.map(|progress| progress.is_caught_up),
        }
    });
    PgDetail {
        pg: pg.0,
        state: primary.map_or_else(|| "unknown".to_owned(), |status| status.state.to_string()),
        epoch: mapping.epoch,
        primary: mapping.primary.0,
        acting: drive_ids(&mapping.acting),
        last_acting: drive_ids(&mapping.last_acting),
        learners: drive_ids(&mapping.learners),
        transfer_target: mapping.transfer_target.map(|drive| drive.0),
        blocker,
        replicas: replicas.collect(),
    }
}

fn log_position(seq: PgSeq) -> LogPosition {
    LogPosition { epoch: epoch_of(seq), index: index_of(seq) }
}
