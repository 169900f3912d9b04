//! `/cluster` on the admin port: state, changes and tokens for the root user of the cluster, and locks for its clients.
//!
//! Invariant: a change is made once for each request that root signed ([`signed`]): whoever else reaches the port cannot take the cluster apart. A
//! token does not leave the machine, because this port speaks plain HTTP. Runs on the control thread.

use hyper::{Method, Request, StatusCode};
use serde_json::{Value, json};
use stria_base::{date::parse_basic, ids::pg_of};
use stria_http::Query;
use stria_meta::Snapshot;
use stria_placement::{MapChange, NodeId, NodeState};
use stria_sigv4::Verified;

use super::{TEXT, access::UNSIGNED};
use crate::server::{cluster::status::Status, slots::Seat};

/// Beginning of the paths of this module.
pub const PATH: &str = "/cluster/";

/// What is said to who asks for a page that is not there, and to who gives such an order.
const PAGES: &str = "there are /cluster/status, /health, /leader, /nodes, /nodes/N, /placement?bucket=NAME&key=KEY, /maintenance, /rebalance/status, /metrics, /metrics/nodes/N, /metrics/replication, /metrics/storage and /locks\n";
const ORDERS: &str = "there are POST /cluster/join, /leave?node=N, /nodes/N/drain, /nodes/N/activate, /nodes/N/decommission, /maintenance/enable, /maintenance/disable, /rebalance and /rebalance/cancel, and DELETE /cluster/nodes/N\n";

/// The status, content type and body of a response.
pub type Answer = (StatusCode, &'static str, String);

/// Where a request comes from.
#[derive(Clone)]
pub struct Client {
    /// Whether that is this machine.
    pub is_near: bool,
    /// The address of the connection's other end.
    pub address: std::net::IpAddr,
    /// Keeps its connection while it waits.
    pub seat: Seat,
}

/// An answer in JSON.
pub(super) fn of_json(status: StatusCode, value: &Value) -> Answer {
    (status, "application/json", format!("{value}\n"))
}

/// Answers a request whose path begins with [`PATH`]. `cluster` is `None` for a server on its own.
/// `signed` proves root's signature; the caller has refused remote requests that need one and lack it.
pub async fn answer<B>(
    request: &Request<B>,
    cluster: Option<&Status>,
    from: Client,
    signed: Option<Verified>,
) -> Answer {
    let Client { is_near, .. } = from;
    let Some(cluster) = cluster else {
        let text = "this server is on its own: a cluster begins with --seeds, see docs/cluster.md\n";
        return (StatusCode::NOT_FOUND, TEXT, text.to_owned());
    };
    let rest = request.uri().path().strip_prefix(PATH).unwrap_or_default();
    if matches!(*request.method(), Method::GET | Method::HEAD) {
        if rest == "placement" {
            return placement(
                &cluster.state(),
                Query::new(request.uri().query().unwrap_or_default().as_bytes()),
            );
        }
        let unknown = || (StatusCode::NOT_FOUND, TEXT, PAGES.to_owned());
        return page(&cluster.to_json(), rest).unwrap_or_else(unknown);
    }
    let wants_token = request.method() == Method::POST && ["token", "join"].contains(&rest);
    let change = order(request.method(), rest, request.uri().query());
    if !wants_token && change.is_none() {
        return (StatusCode::NOT_FOUND, TEXT, ORDERS.to_owned());
    }
    let Some(signed) = signed else { return (StatusCode::FORBIDDEN, TEXT, UNSIGNED.to_owned()) };
    let signature = String::from_utf8_lossy(&signed.seed_signature).into_owned();
    let Some(change) = change else {
        // A remote request uses up its signature too, or it could be replayed from this machine.
        return match cluster.use_once(signature).await {
            Ok(()) => token(&signed, cluster, is_near),
            Err(why) => (StatusCode::CONFLICT, TEXT, why + "\n"),
        };
    };
    match cluster.change(signature, change).await {
        Ok(said) => (StatusCode::ACCEPTED, TEXT, said + "\n"),
        Err(why) => (StatusCode::CONFLICT, TEXT, why + "\n"),
    }
}

/// Answers with a token for new nodes.
fn token(signed: &Verified, cluster: &Status, is_near: bool) -> Answer {
    if !is_near {
        let text = "a token would cross the network in clear: run stria cluster token on the machine of a node, or in its container\n";
        return (StatusCode::FORBIDDEN, TEXT, text.to_owned());
    }
    // Its hour begins with the signature.
    let signed_at_s = parse_basic(&signed.amz_date).expect("a verified request has a date");
    of_json(StatusCode::OK, &cluster.token(signed_at_s))
}

/// Says to which PG a key belongs and which nodes store that, whether the key exists or not.
fn placement(state: &Snapshot, query: Query<'_>) -> Answer {
    let (Ok(Some(bucket)), Ok(Some(key))) = (query.get("bucket"), query.get("key")) else {
        let text = "name an object: /cluster/placement?bucket=NAME&key=KEY, both percent-encoded\n";
        return (StatusCode::BAD_REQUEST, TEXT, text.to_owned());
    };
    let Some(bucket) = state.buckets.get(&*String::from_utf8_lossy(&bucket)) else {
        return (StatusCode::NOT_FOUND, TEXT, "there is no such bucket\n".to_owned());
    };
    let pg_count = state.cluster.pgs.len() as u16;
    if pg_count < bucket.pgs {
        return (
            StatusCode::SERVICE_UNAVAILABLE,
            TEXT,
            "the cluster is being founded: ask again\n".to_owned(),
        );
    }
    let pg = pg_of(bucket.bucket_id(), &key, bucket.pgs, pg_count);
    let entry = &state.cluster.pgs[usize::from(pg.0)];
    let page = json!({
        "placement_group": pg.0,
        "epoch": entry.epoch,
        "primary": entry.primary,
        "members": entry.acting,
        "learners": entry.learners,
    });
    of_json(StatusCode::OK, &page)
}

/// What the state says of each node.
fn nodes_of(status: &Value) -> impl Iterator<Item = &Value> {
    status["nodes"].as_array().into_iter().flatten()
}

/// The part of the state that a path names; `None` when there is no such part.
fn page(status: &Value, path: &str) -> Option<Answer> {
    let nodes = || nodes_of(status);
    let leader = || nodes().find(|node| node["is_leader"] == true);
    let is_well = status["leader"].is_u64() && status["placement_groups_without_primary"] == 0;
    let or_not_now = |is_well| if is_well { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    Some(match path {
        "status" => of_json(StatusCode::OK, status),
        "nodes" | "members" => of_json(StatusCode::OK, &status["nodes"]),
        "maintenance" | "maintenance/status" => {
            of_json(StatusCode::OK, &json!({ "is_enabled": status["is_in_maintenance"] }))
        }
        "rebalance/status" => {
            let progress = pick(status, &["is_in_maintenance", "placement_groups_moving", "copies_missing"]);
            of_json(StatusCode::OK, &with_nodes(progress, status, &["primary_of", "stores", "gets"]))
        }
        "metrics" => {
            let both = json!({ "replication": replication(status), "storage": storage(status) });
            of_json(StatusCode::OK, &both)
        }
        "metrics/replication" => of_json(StatusCode::OK, &replication(status)),
        "metrics/storage" => of_json(StatusCode::OK, &storage(status)),
        "leader" => of_json(or_not_now(leader().is_some()), leader().unwrap_or(&Value::Null)),
        "health" => {
            let up = nodes().filter(|node| node["is_up"] == true).count();
            let health = json!({
                "status": if is_well { "ok" } else { "failing" },
                "nodes_up": up,
                "nodes": nodes().count(),
                "nodes_full": nodes().filter(|node| node["is_full"] == true).count(),
                "placement_groups_degraded": status["placement_groups_degraded"],
                "has_leader": status["leader"].is_u64(),
                "placement_groups_without_primary": status["placement_groups_without_primary"],
            });
            of_json(or_not_now(is_well), &health)
        }
        path => {
            let id: u64 = path.trim_start_matches("metrics/").strip_prefix("nodes/")?.parse().ok()?;
            of_json(StatusCode::OK, nodes().find(|node| node["node"] == id)?)
        }
    })
}

/// The fields of an object that have these names.
fn pick(object: &Value, names: &[&str]) -> Value {
    names.iter().map(|name| (*name, object[name].clone())).collect()
}

/// Adds to a page these fields of each node.
fn with_nodes(mut page: Value, status: &Value, names: &[&str]) -> Value {
    let names = [&["node"], names].concat();
    page["nodes"] = nodes_of(status).map(|node| pick(node, &names)).collect();
    page
}

fn replication(status: &Value) -> Value {
    let names = [
        "copies_needed",
        "copies_missing",
        "copies_corrupt",
        "placement_groups",
        "placement_groups_degraded",
        "placement_groups_without_primary",
    ];
    with_nodes(pick(status, &names), status, &["is_up", "primary_of", "gets", "lag_records"])
}

fn storage(status: &Value) -> Value {
    let used = nodes_of(status).filter_map(|node| node["used_bytes"].as_u64());
    let page = json!({ "used_bytes": used.sum::<u64>() });
    with_nodes(page, status, &["stores", "used_bytes", "is_full", "is_slow", "flush_ms"])
}

/// The change that a request wants. It names its node: a signature does not say to which one it is sent.
fn order(method: &Method, path: &str, query: Option<&str>) -> Option<MapChange> {
    match (method, path) {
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
    let path = path.strip_prefix("nodes/")?;
    let (node, verb) = path.split_once('/').unwrap_or((path, ""));
    let state = match (method, verb) {
        (&Method::POST, "drain") => NodeState::Drained,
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
    fn changes_are_named_by_method_and_path() {
        let order = |method: &Method, path| order(method, path, Some("node=2"));
        let assign = |node, state| Some(MapChange::SetState(NodeId(node), state));
        assert_eq!(order(&Method::POST, "nodes/3/drain"), assign(3, NodeState::Drained));
        assert_eq!(order(&Method::POST, "nodes/3/activate"), assign(3, NodeState::Active));
        assert_eq!(order(&Method::DELETE, "nodes/3"), assign(3, NodeState::Leaving));
        assert_eq!(order(&Method::POST, "leave"), assign(2, NodeState::Leaving));
        assert_eq!(order(&Method::POST, "maintenance/enable"), Some(MapChange::PauseRebalance(true)));
        for (method, path) in
            [(Method::GET, "nodes/3"), (Method::POST, "nodes/x/drain"), (Method::DELETE, "nodes/")]
        {
            assert_eq!(order(&method, path), None, "{path}");
        }
    }

    #[test]
    fn parts_of_the_state_have_pages_of_their_own() {
        let node = |id: u64, is_leader: bool| json!({ "node": id, "is_up": true, "is_leader": is_leader, "used_bytes": 10 * id });
        let mut status = json!({
            "leader": 2,
            "placement_groups_without_primary": 0,
            "is_in_maintenance": false,
            "nodes": [node(1, false), node(2, true)],
        });
        let asked =
            |status: &Value, path: &str| page(status, path).map(|(code, _, text)| (code.as_u16(), text));
        assert!(
            asked(&status, "leader").is_some_and(|(code, text)| code == 200 && text.contains("\"node\":2"))
        );
        assert!(asked(&status, "nodes/1").is_some_and(|(_, text)| text.contains("\"node\":1")));
        assert_eq!((asked(&status, "nodes/7"), asked(&status, "x")), (None, None));
        assert_eq!(asked(&status, "metrics/nodes/1"), asked(&status, "nodes/1"));
        assert!(
            asked(&status, "metrics/storage").is_some_and(|(_, text)| text.contains("\"used_bytes\":30"))
        );
        assert_eq!(asked(&status, "health").map(|(code, _)| code), Some(200));
        status["placement_groups_without_primary"] = 3.into();
        assert_eq!(asked(&status, "health").map(|(code, _)| code), Some(503));
    }
}
