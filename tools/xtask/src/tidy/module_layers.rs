//! Checks the module layers of a crate: the folders that its Cargo.toml lists, lowest first, under
//! `[package.metadata] module-layers`. A file may import only from its own layer and lower ones.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{Source, sources::source_folder};

/// Maximum number of Rust files directly in the folder of a layered crate of the program.
const TOP_LEVEL_FILES_MAX: usize = 3;

/// Checks all crates that have layers, by the output of `cargo metadata` and the files of the
/// checkout.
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
        if folder.starts_with("src/") && !layers.is_empty() {
            complaints.extend(check_layout(folder, &layers, tree));
        }
        for (nth, layer) in layers.iter().enumerate() {
            let inside = format!("{}{layer}/", source_folder(folder));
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

/// The names that stand directly behind `crate::`, alone or in braces, in a file without its tests
/// and comments.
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

/// Checks that every folder in `sources` is a layer, and that few files are outside the layers.
fn check_layout(sources: &str, layers: &[&str], tree: &[Source]) -> Vec<String> {
    let paths = || tree.iter().filter_map(|file| file.path.strip_prefix(sources));
    let folders: BTreeSet<&str> = paths().filter_map(|path| Some(path.split_once('/')?.0)).collect();
    let unlisted = folders.into_iter().filter(|folder| !layers.contains(folder));
    let mut complaints: Vec<String> = unlisted
        .map(|folder| format!("{sources}{folder}: not listed in module-layers in Cargo.toml"))
        .collect();
    let top_level = paths().filter(|path| path.ends_with(".rs") && !path.contains('/')).count();
    if top_level > TOP_LEVEL_FILES_MAX {
        complaints
            .push(format!("{sources}: {top_level} top-level files, but the limit is {TOP_LEVEL_FILES_MAX}"));
    }
    complaints
}

fn word(text: &str) -> &str {
    let end = text.find(|letter: char| !letter.is_alphanumeric() && letter != '_');
    &text[..end.unwrap_or(text.len())]
}
