//! Checks the layers of docs/internals/architecture.md: every crate has a number, its layer, and
//! depends only on crates of lower layers.

use std::collections::BTreeMap;

use serde_json::Value;

/// The lowest layer of the tools. Plain `cargo test` must test every crate below it.
const TOOLS_LAYER: u64 = 95;

/// Checks the output of `cargo metadata`.
pub fn check(metadata: &str) -> Vec<String> {
    let Ok(metadata) = serde_json::from_str::<Value>(metadata) else {
        return vec!["cargo metadata printed no JSON".to_owned()];
    };
    let packages = metadata["packages"].as_array().cloned().unwrap_or_default();
    let layers: BTreeMap<&str, Option<u64>> = packages
        .iter()
        .filter_map(|package| Some((package["name"].as_str()?, package["metadata"]["layer"].as_u64())))
        .collect();
    let mut complaints = Vec::new();
    for package in &packages {
        let name = package["name"].as_str().unwrap_or_default();
        let Some(layer) = layers.get(name).copied().flatten() else {
            complaints.push(format!("{name}: Cargo.toml has no [package.metadata] layer"));
            continue;
        };
        let default_members = metadata["workspace_default_members"].as_array();
        if default_members.is_some_and(|members| members.contains(&package["id"]) != (layer < TOOLS_LAYER)) {
            complaints.push(format!(
                "{name}: default-members must list exactly the crates below layer {TOOLS_LAYER}"
            ));
        }
        for dependency in package["dependencies"].as_array().into_iter().flatten() {
            let (on, kind) = (dependency["name"].as_str().unwrap_or_default(), &dependency["kind"]);
            let Some(Some(below)) = layers.get(on) else { continue };
            if *below >= layer && kind.as_str() != Some("dev") {
                complaints.push(format!("{name} (layer {layer}) depends on {on} (layer {below})"));
            }
        }
    }
    complaints
}
