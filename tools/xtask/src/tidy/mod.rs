//! `cargo xtask tidy`: the rules of the style guide that a program can check.
//!
//! Each rule is a function from the files to a list of complaints, so that tests can pass it files
//! that break the rule.

mod cargo_features;
mod crate_layers;
mod module_layers;
mod mutants;
mod sources;
mod texts;

#[cfg(test)]
mod tests;

use std::{fs, process::ExitCode};

use crate::run::{command, output, top};

/// A file that git tracks, or would track if it were added.
pub struct Source {
    /// Path from the top folder of the checkout, with `/`.
    pub path: String,
    /// The file's text; empty for files that are no text.
    pub text: String,
}

fn tree() -> Vec<Source> {
    let listed = output(&mut command("git", &["ls-files", "--cached", "--others", "--exclude-standard"]));
    let mut files: Vec<String> = listed.unwrap_or_default().lines().map(str::to_owned).collect();
    files.sort();
    files.dedup();
    files
        .into_iter()
        .filter_map(|path| {
            let bytes = fs::read(top().join(&path)).ok()?;
            Some(Source { path, text: String::from_utf8(bytes).unwrap_or_default() })
        })
        .collect()
}

/// Checks all rules on this checkout, and prints the complaints.
pub fn run() -> ExitCode {
    let tree = tree();
    let mut complaints = Vec::new();
    complaints.extend(sources::headers(&tree));
    complaints.extend(sources::disabled_tests(&tree));
    complaints.extend(sources::comments(&tree));
    complaints.extend(sources::type_sizes(&tree));
    complaints.extend(sources::banned_words(&tree));
    complaints.extend(texts::data_path(&tree));
    complaints.extend(texts::irreversible_actions(&tree));
    complaints.extend(texts::error_codes(&tree));
    complaints.extend(texts::features(&tree));
    complaints.extend(texts::feature_counts(&tree));
    complaints.extend(texts::dependencies(&tree));
    complaints.extend(texts::locked(&tree));
    complaints.extend(texts::readme_length(&tree));
    complaints.extend(texts::links(&tree));
    complaints.extend(mutants::patches(&top()));
    complaints.extend(cargo_features::check());
    match output(&mut command("cargo", &["metadata", "--no-deps", "--format-version", "1"])) {
        Some(metadata) => {
            complaints.extend(crate_layers::check(&metadata));
            complaints.extend(module_layers::check(&metadata, &top().to_string_lossy(), &tree));
        }
        None => complaints.push("cargo metadata failed".to_owned()),
    }
    // A hard limit would reward code that is compressed to fit.
    for warning in
        [sources::crate_sizes(&tree), sources::file_lengths(&tree), sources::function_lengths(&tree)].concat()
    {
        println!("warning: {warning}");
    }
    for complaint in &complaints {
        println!("{complaint}");
    }
    println!("tidy: {} files, {} complaints", tree.len(), complaints.len());
    if complaints.is_empty() && !tree.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
