//! Checks the layers of a crate: the folders that its Cargo.toml lists under `[package.metadata] module-layers`, the lowest first. A file
//! imports from its own layer and from lower ones only.

use serde_json::Value;

use super::Source;

/// Checks all crates that have layers, by the output of `cargo metadata` and the files of the checkout.
pub fn check(metadata: &str, top: &str, tree: &[Source]) -> Vec<String> {
    let metadata: Value = serde_json::from_str(metadata).unwrap_or_default();
    let mut complaints = Vec::new();
    for package in metadata["packages"].as_array().into_iter().flatten() {
        let layers: Vec<&str> = package["metadata"]["module-layers"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .collect();
        let manifest = package["manifest_path"].as_str().unwrap_or_default();
        let folder = manifest.trim_start_matches(top).trim_start_matches('/').trim_end_matches("Cargo.toml");
        for (nth, layer) in layers.iter().enumerate() {
            let inside = format!("{folder}src/{layer}/");
            let files: Vec<&Source> = tree.iter().filter(|file| file.path.starts_with(&inside)).collect();
            if files.is_empty() {
                complaints.push(format!("{manifest}: the layer {layer} has no files"));
            }
            for file in files {
                let above = imports(&file.text).into_iter().filter(|name| layers[nth + 1..].contains(name));
                complaints
                    .extend(above.map(|name| format!("{}: imports from {name}, a higher layer", file.path)));
            }
        }
    }
    complaints
}

/// The names that stand directly behind `crate::`, alone or in braces, in a file without its tests and comments.
fn imports(text: &str) -> Vec<&str> {
    let text = text.split("#[cfg(test)]\nmod ").next().unwrap_or_default();
    let is_code = |line: &&str| !line.trim_start().starts_with("//");
    let mut names = Vec::new();
    for line in text.lines().filter(is_code) {
        let inline = line.split("crate::").skip(1).map(word);
        names.extend(inline.filter(|name| !name.is_empty()));
    }
    if let Some((_, block)) = text.split_once("use crate::{") {
        let mut depth = 0;
        let mut start = 0;
        for (at, byte) in block.bytes().enumerate() {
            match byte {
                b'{' => depth += 1,
                b'}' if depth == 0 => {
                    names.push(word(block[start..at].trim_start()));
                    break;
                }
                b'}' => depth -= 1,
                b',' if depth == 0 => {
                    names.push(word(block[start..at].trim_start()));
                    start = at + 1;
                }
                _ => {}
            }
        }
    }
    names
}

fn word(text: &str) -> &str {
    let end = text.find(|letter: char| !letter.is_alphanumeric() && letter != '_');
    &text[..end.unwrap_or(text.len())]
}
