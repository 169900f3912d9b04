//! The part of the page `/metrics` that is about the cluster, as the node that is asked sees it.
//!
//! Invariant: the figures are those of `/cluster/status`. Runs on the control thread.

use std::fmt::Write;

use serde_json::Value;

use super::page::begin;

/// Appends what `status` says: the state that `/cluster/status` answers.
pub fn cluster(out: &mut String, status: &Value) {
    let number = |value: &Value| value.as_u64().unwrap_or(u64::from(*value == true));
    for (name, help, value) in [
        (
            "stria_cluster_has_leader",
            "1 while buckets and accounts can change.",
            u64::from(status["leader"].is_u64()),
        ),
        (
            "stria_cluster_placement_groups_without_primary",
            "Placement groups that no living node serves.",
            number(&status["placement_groups_without_primary"]),
        ),
        (
            "stria_cluster_placement_groups_degraded",
            "Placement groups with fewer usable replicas than they should have.",
            number(&status["placement_groups_degraded"]),
        ),
        (
            "stria_cluster_replicas_missing",
            "Replicas that are down, incomplete or corrupt.",
            number(&status["copies_missing"]),
        ),
    ] {
        begin(out, name, help, "gauge");
        let _ = writeln!(out, "{name} {value}");
    }
    for (name, help, field) in [
        ("stria_cluster_node_up", "1 while the others hear the node.", "is_up"),
        (
            "stria_cluster_node_slow",
            "1 while the node's drives are much slower than those of others, which are primary in its place.",
            "is_slow",
        ),
        (
            "stria_cluster_node_clock_wrong",
            "1 while the node's wall clock is far from that of the majority.",
            "has_wrong_clock",
        ),
        ("stria_cluster_node_primaries", "Placement groups whose primary the node is.", "primary_of"),
        ("stria_cluster_node_placement_groups", "Placement groups that the node stores.", "stores"),
        ("stria_cluster_node_learning", "Placement groups that the node gets copies of.", "gets"),
        (
            "stria_cluster_node_corrupt_replicas",
            "Replicas of the node with known corruption.",
            "corrupt_replicas",
        ),
    ] {
        begin(out, name, help, "gauge");
        for node in status["nodes"].as_array().into_iter().flatten() {
            let _ = writeln!(out, "{name}{{node=\"{}\"}} {}", node["node"], number(&node[field]));
        }
    }
    let name = "stria_cluster_node_clock_offset_seconds";
    begin(out, name, "How far the wall clock of a reachable node is ahead of that of the majority.", "gauge");
    for node in status["nodes"].as_array().into_iter().flatten() {
        if let Some(offset) = node["clock_offset_seconds"].as_f64() {
            let _ = writeln!(out, "{name}{{node=\"{}\"}} {offset}", node["node"]);
        }
    }
}
