//! Checks that the libraries of the binary have the same features in every build.
//!
//! Cargo unifies features over the packages that a command selects. If a test or a tool enables
//! another feature, then `cargo test` cannot reuse the build of `cargo run`, or CI that of
//! `cargo test`. They compile that library and all its dependents again.

use std::collections::BTreeSet;

use crate::run::{cargo, output};

/// Compares the features in this checkout.
pub fn check() -> Vec<String> {
    let mut complaints = BTreeSet::new();
    // Libraries of macros and build scripts have features of their own, which can hide others.
    for edges in ["--edges=normal,no-proc-macro", "--edges=normal,build"] {
        let tree = |selection: &[&str]| {
            output(cargo(&["tree", "--prefix=none", "--format={p} {f}", edges]).args(selection))
        };
        let trees = [tree(&[]), tree(&["--edges=dev"]), tree(&["--edges=dev", "--workspace"])];
        let [Some(binary), Some(tests), Some(workspace)] = trees else {
            return vec!["cargo tree failed".to_owned()];
        };
        complaints.extend(differences(&binary, &tests));
        complaints.extend(differences(&tests, &workspace));
    }
    complaints.into_iter().collect()
}

/// Compares two outputs of `cargo tree`, which have a package and its features in each line.
pub fn differences(binary: &str, workspace: &str) -> Vec<String> {
    let packages = |tree: &str| -> BTreeSet<String> {
        tree.lines().map(|line| line.trim_end_matches("(*)").trim_end().to_owned()).collect()
    };
    let complain =
        |package| format!("Cargo.toml: {package} has more features in tests or tools; enable them");
    packages(binary).difference(&packages(workspace)).map(complain).collect()
}
