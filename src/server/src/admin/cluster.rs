//! The `/cluster` routes of the admin port: status, admin commands and join tokens.
//!
//! Commands and tokens require an authorized signature, and the cluster accepts each signature only
//! once, so a captured request cannot be replayed. Tokens are issued only to local clients,
//! because the admin port uses plain HTTP. Runs on the control thread.

mod erasure;
mod handle;
pub mod membership;
mod pg;
pub mod plan;
pub mod recover;
mod reshard;
mod settings;
pub(crate) mod status;
mod upgrade;

use std::convert::identity;

use hyper::{Method, Request, StatusCode};
use serde::Serialize;
use serde_json::json;
use stria_api::{
    cluster::{ClusterHealth, ClusterStatus, NodeStatus, ObjectPlacement},
    operations::ClusterSettings,
};
use stria_base::{date::parse_basic, ids::pg_of};
use stria_http::Query;
use stria_meta::Snapshot;
use stria_peer::limiter::EvictionExemption;
use stria_placement::{DELEGATED_PREFIX, MapChange, NodeId, NodeNames, NodeState};
use stria_sigv4::Verified;

pub use self::{handle::ClusterHandle, status::cluster_status, upgrade::UpgradeHold};
use super::{TEXT, access::UNSIGNED};

/// The prefix of all routes in this module.
pub const PATH: &str = "/cluster/";

const UNKNOWN_PAGE: &str = "unknown route; available under /cluster: /status, /health, /leader, /membership, /nodes, /nodes/N, /pgs/ID, /placement?bucket=NAME&key=KEY, /maintenance, /rebalance/status, /metrics, /metrics/nodes/N, /metrics/replication, /metrics/storage, /locks, /damage, /buckets/NAME, /reshard/NAME, /recover, /settings, /upgrade, /ok-to-stop?target=HOST, /plan/add-node, /plan/remove-node?node=N, /plan/settings/NAME?value=VALUE";
const UNKNOWN_COMMAND: &str = "unknown command; available under /cluster: POST /join, /leave?node=N, /nodes/N/drain, /nodes/N/activate, /nodes/N/out, /nodes/N/decommission, /maintenance/enable, /maintenance/disable, /rebalance, /rebalance/cancel, /settings/NAME?value=VALUE, /buckets/NAME?profile=K+M, /reshard/NAME?pgs=N, /recover?lost=IDS, /upgrade/hold, /upgrade/finalize, and DELETE /nodes/N";

/// The status, content type and body of a response.
pub type AdminResponse = (StatusCode, &'static str, String);

/// The client of an admin request.
#[derive(Clone)]
pub struct Client {
    /// Whether the client is on this machine.
    pub is_local: bool,
    /// Whether the request lacks root's signature, so that only a policy can authorize it.
    pub is_delegated: bool,
    /// The client's IP address.
    pub address: std::net::IpAddr,
    /// Protects the client's connection from eviction during a long poll.
    pub exemption: EvictionExemption,
}

impl Client {
    /// Returns the form in which the cluster map records this client's signature.
    fn replay_key(&self, signed: &Verified) -> String {
        let prefix = if self.is_delegated { DELEGATED_PREFIX } else { "" };
        format!("{prefix}{}", String::from_utf8_lossy(&signed.seed_signature))
    }
}

pub(super) fn json_response(status: StatusCode, value: &impl Serialize) -> AdminResponse {
    (status, "application/json", serde_json::to_string(value).expect("responses encode as JSON") + "\n")
}

pub(super) fn text_response(status: StatusCode, message: impl std::fmt::Display) -> AdminResponse {
    (status, TEXT, format!("{message}\n"))
}

/// Handles a request whose path starts with [`PATH`]. `cluster` is `None` on a standalone server.
///
/// `signed` is the request's signature if it is verified and authorized. The caller has already
/// rejected remote requests that lack a required signature.
pub async fn handle<B>(
    request: &Request<B>,
    cluster: Option<&ClusterHandle>,
    from: Client,
    signed: Option<Verified>,
) -> AdminResponse {
    let Some(cluster) = cluster else {
        return text_response(
            StatusCode::NOT_FOUND,
            "this is a standalone server; start it with --seeds to form a cluster (see docs/tutorial/three-node-cluster.md)",
        );
    };
    if request.uri().path().starts_with(recover::PATH) {
        return recover::handle(request, cluster, signed).await;
    }
    let (route, query) = (request.uri().path().strip_prefix(PATH).unwrap_or_default(), request.uri().query());
    let parameters = Query::new(query.unwrap_or_default().as_bytes());
    if matches!(*request.method(), Method::GET | Method::HEAD) {
        return page(cluster, route, parameters, signed.is_some()).await;
    }
    let (group, name) = route.split_once('/').unwrap_or((route, ""));
    if request.method() == Method::POST && ["settings", "buckets", "reshard", "upgrade"].contains(&group) {
        let Some(signed) = signed else { return (StatusCode::FORBIDDEN, TEXT, UNSIGNED.to_owned()) };
        let signature = from.replay_key(&signed);
        let checked = match group {
            "settings" => settings::check(&cluster.state().cluster, name, parameters),
            "buckets" => erasure::check_bucket_change(&cluster.state(), name, parameters),
            "reshard" => return reshard::command(cluster, name, parameters, signature).await,
            _ => return upgrade::command(cluster, route, signature).await,
        };
        return execute_checked(cluster, signature, checked).await;
    }
    let wants_token = request.method() == Method::POST && ["token", "join"].contains(&route);
    let change = parse_command(request.method(), route, query);
    if !wants_token && change.is_none() {
        return text_response(StatusCode::NOT_FOUND, UNKNOWN_COMMAND);
    }
    let Some(signed) = signed else { return (StatusCode::FORBIDDEN, TEXT, UNSIGNED.to_owned()) };
    let signature = from.replay_key(&signed);
    let Some(change) = change else {
        // Consume the signature of a remote request too, or it could be replayed from this machine.
        return match cluster.consume_signature(signature).await {
            Ok(()) => join_token(&signed, cluster, from.is_local),
            Err(error) => text_response(StatusCode::CONFLICT, error),
        };
    };
    execute_checked(cluster, signature, Ok(change)).await
}

async fn page(cluster: &ClusterHandle, route: &str, query: Query<'_>, is_signed: bool) -> AdminResponse {
    match route.split_once('/').unwrap_or((route, "")) {
        ("pgs", id) => pg::pg_page(cluster, id).await,
        ("plan", change) => plan::plan_page(cluster, change, query).await,
        ("buckets", name) => erasure::bucket_page(cluster, name).await.unwrap_or_else(identity),
        // This page has object keys, which other users of this machine must not see.
        ("damage", "") if !is_signed => (StatusCode::FORBIDDEN, TEXT, UNSIGNED.to_owned()),
        ("damage", "") => erasure::damage_page(cluster).await.unwrap_or_else(identity),
        ("reshard", name) => reshard::page(cluster, name),
        ("membership", "") => membership::membership_page(cluster).await,
        ("placement", "") => placement(&cluster.state(), query),
        ("ok-to-stop", "") => plan::ok_to_stop(cluster, query),
        ("settings", "") => json_response(StatusCode::OK, &ClusterSettings::from(&*cluster.state().cluster)),
        ("upgrade", "") => json_response(StatusCode::OK, &upgrade::status(cluster)),
        _ => status_page(&cluster_status(cluster), route)
            .unwrap_or_else(|| text_response(StatusCode::NOT_FOUND, UNKNOWN_PAGE)),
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
        Ok(change @ (MapChange::SetState(_, NodeState::Leaving) | MapChange::SetPolicy(_))) => {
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

fn join_token(signed: &Verified, cluster: &ClusterHandle, is_local: bool) -> AdminResponse {
    if !is_local {
        let message = "a token would cross the network unencrypted; run `stria cluster token` on a node's machine or in its container";
        return text_response(StatusCode::FORBIDDEN, message);
    }
    // The token's lifetime starts at the time of the signature.
    let signed_at_s = parse_basic(&signed.amz_date).expect("a verified request has a date");
    json_response(StatusCode::OK, &cluster.create_token(signed_at_s))
}

/// Reports the PG of a key and the nodes that store it. The object need not exist.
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
    let (acting, learners) = (node_ids(&mapping.acting), node_ids(&mapping.learners));
    let mut names = NodeNames::of(&state.cluster);
    names.0.retain(|id, _| mapping.acting.contains(id) || mapping.learners.contains(id));
    json_response(
        StatusCode::OK,
        &ObjectPlacement { pg, epoch: mapping.epoch, primary: mapping.primary.0, acting, learners, names },
    )
}

fn node_ids(nodes: &[NodeId]) -> Vec<u16> {
    nodes.iter().map(|id| id.0).collect()
}

/// Returns the part of the status that `route` selects, or `None` for an unknown route.
fn status_page(status: &ClusterStatus, route: &str) -> Option<AdminResponse> {
    let ok_if = |is_healthy| if is_healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let ok = |value| json_response(StatusCode::OK, &value);
    Some(match route {
        "status" => json_response(StatusCode::OK, status),
        "nodes" | "members" => json_response(StatusCode::OK, &status.nodes),
        "health" => json_response(ok_if(status.is_available()), &ClusterHealth::from(status)),
        "leader" => {
            let leader = status.nodes.iter().find(|node| node.is_leader);
            json_response(ok_if(leader.is_some()), &leader)
        }
        "maintenance" | "maintenance/status" => ok(json!({ "is_enabled": status.is_rebalance_paused })),
        "rebalance/status" => ok(rebalance_page(status)),
        "metrics" => ok(json!({ "replication": replication_page(status), "storage": storage_page(status) })),
        "metrics/replication" => ok(replication_page(status)),
        "metrics/storage" => ok(storage_page(status)),
        route => {
            let id = route.trim_start_matches("metrics/").strip_prefix("nodes/")?.parse().ok()?;
            json_response(StatusCode::OK, status.node(id)?)
        }
    })
}

/// Builds a JSON object from the named fields of a struct, so that the compiler checks the names.
macro_rules! select_fields {
    ($source:expr => $($field:ident),+) => {
        json!({ $(stringify!($field): $source.$field),+ })
    };
}

fn rebalance_page(status: &ClusterStatus) -> serde_json::Value {
    let mut page = select_fields!(status => is_rebalance_paused, pgs_moving, replicas_missing);
    let of_node = |node: &NodeStatus| select_fields!(node => node, primary_pgs, pgs, pgs_backfilling);
    page["nodes"] = status.nodes.iter().map(of_node).collect();
    page
}

fn replication_page(status: &ClusterStatus) -> serde_json::Value {
    let mut page = select_fields!(status => min_replicas, replicas_missing, replicas_corrupt, pgs, pgs_degraded, pgs_unavailable);
    let of_node =
        |node: &NodeStatus| select_fields!(node => node, is_up, primary_pgs, pgs_backfilling, lag_records);
    page["nodes"] = status.nodes.iter().map(of_node).collect();
    page
}

fn storage_page(status: &ClusterStatus) -> serde_json::Value {
    let of_node = |node: &NodeStatus| select_fields!(node => node, pgs, used_bytes, used_percent, is_full, is_slow, flush_ms);
    let used_bytes: u64 = status.nodes.iter().filter_map(|node| node.used_bytes).sum();
    json!({ "used_bytes": used_bytes, "usable_bytes": status.usable_bytes, "nodes": status.nodes.iter().map(of_node).collect::<Vec<_>>() })
}

/// Parses an admin command. Commands name their target node explicitly, because a signature does
/// not identify the node to which the request was sent.
fn parse_command(method: &Method, route: &str, query: Option<&str>) -> Option<MapChange> {
    match (method, route) {
        (&Method::POST, "leave") => {
            let node = query?.strip_prefix("node=")?.parse().ok()?;
            return Some(MapChange::SetState(NodeId(node), NodeState::Leaving));
        }
        (&Method::POST, "maintenance/enable" | "rebalance/cancel") => {
            return Some(MapChange::PauseRebalance(true));
        }
        (&Method::POST, "maintenance/disable" | "rebalance") => {
            return Some(MapChange::PauseRebalance(false));
        }
        _ => {}
    }
    let route = route.strip_prefix("nodes/")?;
    let (node, verb) = route.split_once('/').unwrap_or((route, ""));
    let state = match (method, verb) {
        (&Method::POST, "drain") => NodeState::Drained,
        (&Method::POST, "out") => NodeState::Out,
        (&Method::POST, "activate") => NodeState::Active,
        (&Method::DELETE, "") | (&Method::POST, "decommission") => NodeState::Leaving,
        _ => return None,
    };
    Some(MapChange::SetState(NodeId(node.parse().ok()?), state))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_parsed_from_method_and_path() {
        let parse = |method: &Method, route| parse_command(method, route, Some("node=2"));
        let set_state = |node, state| Some(MapChange::SetState(NodeId(node), state));
        assert_eq!(parse(&Method::POST, "nodes/3/drain"), set_state(3, NodeState::Drained));
        assert_eq!(parse(&Method::POST, "nodes/3/activate"), set_state(3, NodeState::Active));
        assert_eq!(parse(&Method::DELETE, "nodes/3"), set_state(3, NodeState::Leaving));
        assert_eq!(parse(&Method::POST, "leave"), set_state(2, NodeState::Leaving));
        assert_eq!(parse(&Method::POST, "maintenance/enable"), Some(MapChange::PauseRebalance(true)));
        for (method, route) in
            [(Method::GET, "nodes/3"), (Method::POST, "nodes/x/drain"), (Method::DELETE, "nodes/")]
        {
            assert_eq!(parse(&method, route), None, "{route}");
        }
    }

    #[test]
    fn parts_of_the_status_have_their_own_routes() {
        let node = |node: u16| NodeStatus {
            node,
            is_up: true,
            is_leader: node == 2,
            used_bytes: Some(10 * u64::from(node)),
            ..NodeStatus::default()
        };
        let mut status =
            ClusterStatus { leader: Some(2), nodes: vec![node(1), node(2)], ..ClusterStatus::default() };
        let get = |status: &ClusterStatus, route: &str| {
            status_page(status, route).map(|(code, _, body)| (code.as_u16(), body))
        };
        assert!(
            get(&status, "leader").is_some_and(|(code, body)| code == 200 && body.contains("\"node\":2"))
        );
        assert!(get(&status, "nodes/1").is_some_and(|(_, body)| body.contains("\"node\":1")));
        assert_eq!((get(&status, "nodes/7"), get(&status, "x")), (None, None));
        assert_eq!(get(&status, "metrics/nodes/1"), get(&status, "nodes/1"));
        assert!(get(&status, "metrics/storage").is_some_and(|(_, body)| body.contains("\"used_bytes\":30")));
        assert_eq!(get(&status, "health").map(|(code, _)| code), Some(200));
        status.pgs_unavailable = 3;
        assert_eq!(get(&status, "health").map(|(code, _)| code), Some(503));
    }
}
