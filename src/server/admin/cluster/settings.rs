//! `POST /cluster/settings/NAME?value=VALUE`: changes one setting of the storage policy.

use hyper::StatusCode;
use stria_base::{counted, units::print_size};
use stria_config::parse_size;
use stria_http::Query;
use stria_placement::{ClusterMap, MapChange, PolicyChange, PolicyError};

use super::{AdminResponse, parameter, text_response};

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
        _ => {
            let hint = "use erasure, ec-threshold, replicas, rebalance-rate or placement";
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

/// Describes the effect of a new setting, with a warning if it weakens the cluster.
pub(super) fn describe(map: &ClusterMap, change: &MapChange) -> String {
    if let MapChange::SetPolicy(PolicyChange::RebalanceRate(rate)) = change {
        let limit = rate.map_or("its host's --rebalance-rate, if any".to_owned(), |rate| {
            format!("{}/s", print_size(rate))
        });
        return format!("the setting is saved; rebuilds and moves into each drive are limited to {limit}");
    }
    let next = map.apply(change).unwrap_or_else(|_| map.clone());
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
