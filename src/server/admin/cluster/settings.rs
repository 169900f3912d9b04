//! `POST /cluster/settings/NAME?value=VALUE`: changes one setting of the storage policy.

use hyper::StatusCode;
use stria_base::{counted, units::print_size};
use stria_config::parse_size;
use stria_http::Query;
use stria_meta::{Command, Consensus};
use stria_placement::{ClusterMap, MapChange, PairMode, PolicyChange, PolicyError};

use super::{AdminResponse, ClusterHandle, cluster_status, execute_checked, parameter, text_response};

const PAIR_ON: &str = "the hosts are a pair: every write needs both, and each serves reads without the other\nwarning: restarting either host pauses writes\nhint: with a witness, writes continue when a host fails";
const PAIR_OFF: &str =
    "the hosts are no longer a pair; only the host with most Raft voters continues without the other";

fn parse(name: &str, value: &str) -> Result<PolicyChange, String> {
    let size =
        || parse_size(value).ok_or(format!("invalid size '{value}'\nhint: write it like 512K or 200M"));
    let text = |error: PolicyError| error.to_string();
    Ok(match (name, value) {
        ("replicas", "auto") => PolicyChange::Replicas(None),
        ("replicas", _) => {
            PolicyChange::Replicas(Some(value.parse().map_err(|_| text(PolicyError::InvalidReplicas))?))
        }
        // The plus sign of a profile arrives as a space unless the client has encoded it.
        ("erasure", _) => PolicyChange::Erasure(value.replace(' ', "+").parse().map_err(text)?),
        ("ec-threshold", _) => PolicyChange::ErasureThreshold(size()?),
        ("rebalance-rate", "auto") => PolicyChange::RebalanceRate(None),
        ("rebalance-rate", _) => PolicyChange::RebalanceRate(Some(size()?)),
        ("placement", _) => PolicyChange::Placement(value.parse().map_err(text)?),
        ("min-copies", "auto") => PolicyChange::MinCopies(None),
        ("min-copies", _) => {
            let invalid = |_| format!("invalid value '{value}'\nhint: use auto, or a number of copies");
            PolicyChange::MinCopies(Some(value.parse().map_err(invalid)?))
        }
        ("pair", "on") => PolicyChange::Pair(PairMode::On),
        ("pair", "off") => PolicyChange::Pair(PairMode::Leaving),
        ("packing", "on" | "off") => PolicyChange::Packing(value == "on"),
        ("pair" | "packing", _) => return Err(format!("invalid value '{value}'\nhint: use on or off")),
        _ => {
            let hint =
                "use erasure, ec-threshold, packing, replicas, min-copies, pair, rebalance-rate or placement";
            return Err(format!("unknown setting '{name}'\nhint: {hint}"));
        }
    })
}

/// Parses a new setting and tries it on `map`.
pub(super) fn check(map: &ClusterMap, name: &str, query: Query<'_>) -> Result<MapChange, AdminResponse> {
    let change = parse(name, &parameter(query, "value"));
    let change = MapChange::SetPolicy(change.map_err(|why| text_response(StatusCode::BAD_REQUEST, why))?);
    map.apply(&change).map_err(|error| text_response(StatusCode::CONFLICT, error))?;
    Ok(change)
}

/// Handles `POST /cluster/settings/NAME`.
pub(super) async fn change(
    cluster: &ClusterHandle,
    name: &str,
    query: Query<'_>,
    signature: String,
) -> AdminResponse {
    let checked = check(&cluster.state().cluster, name, query).and_then(|change| match change {
        MapChange::SetPolicy(PolicyChange::Pair(PairMode::On))
            if cluster_status(cluster).erasure.margin.is_some() =>
        {
            Err(text_response(StatusCode::CONFLICT, PolicyError::PairIsCoded))
        }
        change => Ok(change),
    });
    let set_pair = |mode| MapChange::SetPolicy(PolicyChange::Pair(mode));
    let ends_pair = checked.as_ref().is_ok_and(|change| *change == set_pair(PairMode::Leaving));
    let response = execute_checked(cluster, signature, checked).await;
    // The command has waited until neither host serves reads alone.
    if ends_pair
        && response.0.is_success()
        && let Err(error) = cluster.raft.propose(Command::Cluster(set_pair(PairMode::Off))).await
    {
        return text_response(StatusCode::CONFLICT, format!("{error}\nhint: repeat the command"));
    }
    response
}

/// Describes the effect of a new setting, with a warning if it weakens the cluster.
pub(super) fn describe(map: &ClusterMap, change: &MapChange) -> String {
    if let MapChange::SetPolicy(PolicyChange::RebalanceRate(rate)) = change {
        let limit = rate.map_or("its host's --rebalance-rate, if any".to_owned(), |rate| {
            format!("{}/s", print_size(rate))
        });
        return format!("the setting is saved; rebuilds and moves into each drive are limited to {limit}");
    }
    let next = map.apply(change).unwrap_or_else(|_| map.clone());
    match change {
        MapChange::SetPolicy(PolicyChange::Pair(PairMode::On)) => return PAIR_ON.to_owned(),
        MapChange::SetPolicy(PolicyChange::Pair(_)) => return PAIR_OFF.to_owned(),
        MapChange::SetPolicy(PolicyChange::Packing(packs)) => {
            let effect = match (packs, next.erasure_profile()) {
                (false, _) => "no further objects are packed, and existing packs stay".to_owned(),
                (true, Some(profile)) => format!("small objects are packed with {profile} after ten minutes"),
                (true, None) => "small objects are packed once the cluster uses erasure coding".to_owned(),
            };
            return format!("the setting is saved; {effect}");
        }
        MapChange::SetPolicy(PolicyChange::MinCopies(count)) => {
            let pg = if count.is_some() { "a PG" } else { "a PG that has re-formed" };
            let copies = counted(next.redundancy().min_copies(), "copy", "copies");
            let text = format!("the setting is saved; {pg} takes new data only while it has {copies}");
            let needs_all = count.is_some_and(|count| count > 1 && usize::from(count) == next.replicas());
            let warning = if needs_all { "\nwarning: any failure or restart now pauses writes" } else { "" };
            return text + warning;
        }
        _ => {}
    }
    let (replicas, profile) = (next.replicas(), next.erasure_profile());
    let coding = profile.map_or("replicated".to_owned(), |profile| format!("erasure coded with {profile}"));
    let mut text = format!(
        "the setting is saved; PGs have {}, and new large objects are {coding}",
        counted(replicas, "replica", "replicas")
    );
    if (map.replicas(), map.policy.placement) != (replicas, next.policy.placement) {
        text.push_str("; follow the rebalancing with `stria cluster status`");
    }
    let recommended = profile.map_or(2, |profile| usize::from(profile.recommended_replicas()));
    if replicas == 1 {
        text.push_str("\nwarning: with one replica, the loss of any drive loses data");
    } else if replicas < recommended {
        text.push_str(&format!(
            "\nwarning: the index of an erasure-coded object survives fewer failures than its fragments\nhint: run `stria cluster set replicas {recommended}`"
        ));
    }
    text
}
