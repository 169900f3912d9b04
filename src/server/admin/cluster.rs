//! The `/cluster` routes of the admin port: status, admin commands and join tokens.
//!
//! The cluster accepts the signature of each command only once, so a captured request cannot be
//! replayed on another host. Runs on the control thread.

mod erasure;
mod handle;
mod hardware;
mod hold;
mod link_test;
pub mod membership;
mod pg;
pub mod plan;
pub mod progress;
pub mod recover;
mod reshard;
mod settings;
pub(crate) mod status;
mod upgrade;

use std::convert::identity;

use hyper::StatusCode;
use stria_api::{
    cluster::{ClusterHealth, ClusterStatus, ObjectPlacement},
    operations::{ClusterSettings, MaintenanceStatus},
    routes::{self as api, Call, Endpoint},
};
use stria_base::{date::parse_basic, ids::pg_of};
use stria_http::Query;
use stria_meta::Snapshot;
use stria_peer::limiter::{ClientAddress, EvictionExemption};
use stria_placement::{DELEGATED_PREFIX, DriveId, DriveNames, DriveState, MapChange};
use stria_sigv4::Verified;

use self::plan::PlannedChange;
pub use self::{handle::ClusterHandle, hardware::HostHardware, status::cluster_status, upgrade::UpgradeHold};
use super::{AdminCall, TEXT, core_queries::CoreQueries};

/// The status, content type and body of a response.
pub type AdminResponse = (StatusCode, &'static str, String);

/// The client of an admin request.
#[derive(Clone)]
pub struct Client {
    /// Whether the client is the server's own user or the superuser, on the Unix socket.
    pub is_local: bool,
    /// Whether the request lacks root's signature, so that only a policy can authorize it.
    pub is_delegated: bool,
    /// The client's IP address, which a trusted proxy may have reported.
    pub address: std::net::IpAddr,
    /// The address against which the port's limit counts the connection.
    pub counted_as: ClientAddress,
    /// Protects the client's connection from eviction during a long poll.
    pub exemption: EvictionExemption,
}

impl Client {
    /// Returns the client of a new connection from `address`.
    pub(super) fn new(address: std::net::IpAddr, is_local: bool) -> Self {
        let (counted_as, exemption) = (ClientAddress::new(address), EvictionExemption::default());
        Self { is_local, is_delegated: false, address, counted_as, exemption }
    }

    /// Returns the form in which the cluster map records this client's signature.
    fn replay_key(&self, signed: &Verified) -> String {
        let prefix = if self.is_delegated { DELEGATED_PREFIX } else { "" };
        format!("{prefix}{}", String::from_utf8_lossy(&signed.seed_signature))
    }
}

pub(super) fn json_response<C: Call>(status: StatusCode, value: &C::Response) -> AdminResponse {
    (status, "application/json", serde_json::to_string(value).expect("responses encode as JSON") + "\n")
}

pub(super) fn text_response(status: StatusCode, message: impl std::fmt::Display) -> AdminResponse {
    (status, TEXT, format!("{message}\n"))
}

/// Runs an admitted request below `/cluster`. `cluster` is `None` on a standalone server.
pub(super) async fn handle(
    call: AdminCall<'_>,
    cluster: Option<&ClusterHandle>,
    drives: &super::drives::DriveSender,
    queries: &CoreQueries,
) -> AdminResponse {
    let Some(cluster) = cluster else {
        return text_response(
            StatusCode::NOT_FOUND,
            "this is a standalone server\nhint: `stria status` shows its state; to convert it permanently, run it with --drive instead of --data; see docs/how-to/grow.md",
        );
    };
    let query = Query::new(call.request.uri().query().unwrap_or_default().as_bytes());
    if matches!(call.route.endpoint, Endpoint::Recover | Endpoint::PlanRecovery)
        && recover::is_broken_pair(cluster)
    {
        let commits = call.route.endpoint == Endpoint::Recover && call.signed.is_some();
        return recover::leave_pair(drives, query, commits).await;
    }
    match &call.signed {
        Some(signed) if call.route.method != "GET" => command(cluster, queries, &call, query, signed).await,
        _ => page(cluster, &call, query).await,
    }
}

/// Commands name their target drive, because a signature does not identify the host to which the
/// request was sent.
async fn command(
    cluster: &ClusterHandle,
    queries: &CoreQueries,
    call: &AdminCall<'_>,
    query: Query<'_>,
    signed: &Verified,
) -> AdminResponse {
    use Endpoint::*;
    let (path, signature) = (&call.path, call.client.replay_key(signed));
    let set_state = |state| {
        let drive = path.optional("node").map_or_else(|| parameter(query, "node"), str::to_owned);
        let invalid = |_| text_response(StatusCode::BAD_REQUEST, format!("invalid drive id '{drive}'"));
        drive.parse().map(|id| MapChange::SetState(DriveId(id), state)).map_err(invalid)
    };
    let checked = match call.route.endpoint {
        DrainDrive => set_state(DriveState::Drained),
        ActivateDrive => set_state(DriveState::Active),
        MarkDriveOut => set_state(DriveState::Out),
        RemoveClusterDrive | DecommissionDrive => set_state(DriveState::Leaving),
        PauseRebalance => Ok(MapChange::PauseRebalance(true)),
        ResumeRebalance => Ok(MapChange::PauseRebalance(false)),
        BeginHold => return hold::begin(cluster, query, signature).await,
        TestLinks => return link_test::run(cluster, query, signature).await.unwrap_or_else(identity),
        ReleaseHold => hold::check_release(cluster, query),
        ChangeSetting => return settings::change(cluster, path.get("name"), query, signature).await,
        SetBucketErasure => erasure::check_bucket_change(&cluster.state(), path.get("bucket"), query),
        Reshard => return reshard::command(cluster, queries, path.get("bucket"), query, signature).await,
        HoldUpgrade => return upgrade::command(cluster, true, signature).await,
        FinalizeUpgrade => return upgrade::command(cluster, false, signature).await,
        Recover => return recover::recover(cluster, query, Some(signature), true).await,
        ResumeRecovery => return recover::resume(cluster, signature).await,
        CreateToken => return join_token(cluster, signed, signature).await,
        other => unreachable!("{other:?} is no command of the cluster"),
    };
    execute_checked(cluster, signature, checked).await
}

async fn page(cluster: &ClusterHandle, call: &AdminCall<'_>, query: Query<'_>) -> AdminResponse {
    use Endpoint::*;
    let (path, ok) = (&call.path, StatusCode::OK);
    match call.route.endpoint {
        GetPg => pg::pg_page(cluster, path.get("pg")).await,
        PlanAddDrive => plan::plan_page(cluster, PlannedChange::AddDrive, query).await,
        PlanRemoveDrive => plan::plan_page(cluster, PlannedChange::RemoveDrive, query).await,
        PlanSetting => plan::plan_page(cluster, PlannedChange::Setting(path.get("name")), query).await,
        PlanRecovery => recover::recover(cluster, query, None, call.signed.is_some()).await,
        GetBucketErasure => erasure::bucket_page(cluster, path.get("bucket")).await.unwrap_or_else(identity),
        GetDamage => erasure::damage_page(cluster).await.unwrap_or_else(identity),
        GetSharding => reshard::page(cluster, path.get("bucket")),
        GetMembership => membership::membership_page(cluster).await,
        GetPlacement => placement(&cluster.state(), query),
        CheckOkToStop => plan::ok_to_stop(cluster, query),
        GetSettings => {
            json_response::<api::GetSettings>(ok, &ClusterSettings::from(&*cluster.state().cluster))
        }
        GetUpgrade => json_response::<api::GetUpgrade>(ok, &upgrade::status(cluster)),
        endpoint => status_page(&cluster_status(cluster), endpoint, path.optional("node")),
    }
}

/// Executes a command that has passed its checks, or else sends the response of the failed check.
/// The signature is consumed in both cases, so that the request cannot be replayed later.
async fn execute_checked(
    cluster: &ClusterHandle,
    signature: String,
    checked: Result<MapChange, AdminResponse>,
) -> AdminResponse {
    let checked = match checked {
        Ok(change @ (MapChange::SetState(_, DriveState::Leaving) | MapChange::SetPolicy(_))) => {
            let fits = plan::check_fits(cluster, change.clone()).await;
            fits.map(|()| change).map_err(|why| text_response(StatusCode::CONFLICT, why))
        }
        other => other,
    };
    match checked {
        Ok(change) => match cluster.execute(signature, change).await {
            Ok(description) => text_response(StatusCode::ACCEPTED, description),
            Err(error) => text_response(StatusCode::CONFLICT, error),
        },
        Err(response) => {
            let _ = cluster.consume_signature(signature).await;
            response
        }
    }
}

/// Returns a decoded query parameter, or an empty text if it is missing or malformed.
fn parameter(query: Query<'_>, name: &str) -> String {
    String::from_utf8_lossy(&query.get(name).ok().flatten().unwrap_or_default()).into_owned()
}

async fn join_token(cluster: &ClusterHandle, signed: &Verified, signature: String) -> AdminResponse {
    if let Err(error) = cluster.consume_signature(signature).await {
        return text_response(StatusCode::CONFLICT, error);
    }
    // The new host would wait for the end of the hold, and its token might expire meanwhile.
    if cluster.state().cluster.hold.is_some() {
        let refusal = "the cluster is on hold, and its copies would lack a new host\nhint: run `stria cluster release` once the drives are copied";
        return text_response(StatusCode::CONFLICT, refusal);
    }
    // The token's lifetime starts at the time of the signature.
    let signed_at_s = parse_basic(&signed.amz_date).expect("a verified request has a date");
    json_response::<api::CreateToken>(StatusCode::OK, &cluster.create_token(signed_at_s))
}

/// Reports the PG of a key and the drives that store it. The object need not exist.
fn placement(state: &Snapshot, query: Query<'_>) -> AdminResponse {
    let (Ok(Some(bucket)), Ok(Some(key))) = (query.get("bucket"), query.get("key")) else {
        return text_response(
            StatusCode::BAD_REQUEST,
            "expected /cluster/placement?bucket=NAME&key=KEY, both percent-encoded",
        );
    };
    let Some(bucket) = state.buckets.get(&*String::from_utf8_lossy(&bucket)) else {
        return text_response(StatusCode::NOT_FOUND, "no such bucket");
    };
    let pg_count = state.cluster.pgs.len() as u16;
    if pg_count < bucket.pgs {
        return text_response(
            StatusCode::SERVICE_UNAVAILABLE,
            "the cluster is still bootstrapping; retry later",
        );
    }
    let pg = pg_of(bucket.bucket_id(), &key, bucket.pgs, pg_count).0;
    let mapping = &state.cluster.pgs[usize::from(pg)];
    let (acting, learners) = (drive_ids(&mapping.acting), drive_ids(&mapping.learners));
    let mut names = DriveNames::of(&state.cluster);
    names.0.retain(|id, _| mapping.acting.contains(id) || mapping.learners.contains(id));
    json_response::<api::GetPlacement>(
        StatusCode::OK,
        &ObjectPlacement { pg, epoch: mapping.epoch, primary: mapping.primary.0, acting, learners, names },
    )
}

fn drive_ids(drives: &[DriveId]) -> Vec<u16> {
    drives.iter().map(|id| id.0).collect()
}

/// Returns the part of the status that `endpoint` selects. `drive` is the id in the path.
fn status_page(status: &ClusterStatus, endpoint: Endpoint, drive: Option<&str>) -> AdminResponse {
    use Endpoint::*;
    let (ok, ok_if) =
        (
            StatusCode::OK,
            |is_healthy| if is_healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE },
        );
    match endpoint {
        GetClusterStatus => json_response::<api::GetClusterStatus>(ok, status),
        ListClusterDrives => json_response::<api::ListClusterDrives>(ok, &status.drives),
        GetClusterDrive => match drive.and_then(|id| status.drive(id.parse().ok()?)) {
            Some(drive) => json_response::<api::GetClusterDrive>(ok, drive),
            None => text_response(StatusCode::NOT_FOUND, "no such drive"),
        },
        GetClusterHealth => {
            json_response::<api::GetClusterHealth>(ok_if(status.is_available()), &ClusterHealth::from(status))
        }
        GetLeader => {
            let leader = status.drives.iter().find(|drive| drive.is_leader).cloned();
            json_response::<api::GetLeader>(ok_if(leader.is_some()), &leader)
        }
        GetMaintenance => json_response::<api::GetMaintenance>(
            ok,
            &MaintenanceStatus { is_enabled: status.is_rebalance_paused },
        ),
        GetRebalance => json_response::<api::GetRebalance>(ok, &status.into()),
        GetClusterMetrics => json_response::<api::GetClusterMetrics>(ok, &status.into()),
        GetReplicationMetrics => json_response::<api::GetReplicationMetrics>(ok, &status.into()),
        GetStorageMetrics => json_response::<api::GetStorageMetrics>(ok, &status.into()),
        other => unreachable!("{other:?} is no page of the cluster"),
    }
}

#[cfg(test)]
mod tests {
    use stria_api::cluster::DriveStatus;

    use super::*;

    #[test]
    fn parts_of_the_status_have_their_own_routes() {
        let drive = |drive: u16| DriveStatus {
            drive_id: drive,
            is_up: true,
            is_leader: drive == 2,
            used_bytes: Some(10 * u64::from(drive)),
            ..DriveStatus::default()
        };
        let mut status =
            ClusterStatus { leader: Some(2), drives: vec![drive(1), drive(2)], ..ClusterStatus::default() };
        let get = |status: &ClusterStatus, route: &str| {
            let path = format!("/cluster/{route}");
            let (route, parameters) = api::find(api::Port::Admin, "GET", &path).ok()?;
            let (code, _, body) = status_page(status, route.endpoint, parameters.optional("node"));
            (code != StatusCode::NOT_FOUND).then_some((code.as_u16(), body))
        };
        assert!(
            get(&status, "leader").is_some_and(|(code, body)| code == 200 && body.contains("\"drive_id\":2"))
        );
        assert!(get(&status, "nodes/1").is_some_and(|(_, body)| body.contains("\"drive_id\":1")));
        assert_eq!((get(&status, "nodes/7"), get(&status, "x")), (None, None));
        assert_eq!(get(&status, "metrics/nodes/1"), get(&status, "nodes/1"));
        assert!(get(&status, "metrics/storage").is_some_and(|(_, body)| body.contains("\"used_bytes\":30")));
        assert_eq!(get(&status, "members"), get(&status, "nodes"));
        status.is_rebalance_paused = true;
        for (route, field) in [
            ("nodes", r#""drive_id":2"#),
            ("metrics/replication", r#""replicas_missing":0"#),
            ("metrics/replication", r#""lag_records":"#),
            ("metrics", r#""replication":{"#),
            ("metrics", r#""storage":{"#),
            ("rebalance/status", r#""is_rebalance_paused":true"#),
            ("maintenance/status", r#""is_enabled":true"#),
        ] {
            assert!(get(&status, route).is_some_and(|(_, body)| body.contains(field)), "{route}: {field}");
        }
        assert_eq!(get(&status, "health").map(|(code, _)| code), Some(200));
        status.pgs_unavailable = 3;
        assert_eq!(get(&status, "health").map(|(code, _)| code), Some(503));
    }
}
