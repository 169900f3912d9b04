//! The packages of the workspace: which folder belongs to which, and which depends on which.
//!
//! Invariant: everything comes from `cargo metadata`, so that no list has to be kept in step with
//! the manifests.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::run::{cargo, output, top};

/// The workspace's packages according to `cargo metadata`.
pub struct Packages {
    /// By the name of a package: its folder, as a path from the top folder of the checkout (empty
    /// for the root package), and the packages of the workspace on which it depends.
    all: BTreeMap<String, (String, BTreeSet<String>)>,
}

impl Packages {
    /// Reads the packages from `cargo metadata`.
    pub fn of_workspace() -> Option<Self> {
        let metadata = output(&mut cargo(&["metadata", "--no-deps", "--format-version", "1"]))?;
        Self::parse(&metadata, &top().display().to_string())
    }

    fn parse(metadata: &str, top: &str) -> Option<Self> {
        let metadata: Value = serde_json::from_str(metadata).ok()?;
        let packages = metadata["packages"].as_array()?;
        let name = |value: &Value| value["name"].as_str().map(str::to_owned);
        let names: BTreeSet<String> = packages.iter().filter_map(name).collect();
        let mut all = BTreeMap::new();
        for package in packages {
            let folder = package["manifest_path"].as_str()?.strip_prefix(top)?.strip_suffix("Cargo.toml")?;
            let depends = package["dependencies"].as_array()?.iter().filter_map(name);
            let depends = depends.filter(|on| names.contains(on)).collect();
            all.insert(name(package)?, (folder.trim_matches('/').to_owned(), depends));
        }
        Some(Self { all })
    }

    /// The packages to which files belong: for each file, the one with the innermost folder around
    /// it. Manifest and lock file of the workspace belong to all packages.
    pub fn owners(&self, files: &[String]) -> BTreeSet<String> {
        if files
            .iter()
            .any(|file| ["Cargo.toml", "Cargo.lock", ".cargo/config.toml"].contains(&file.as_str()))
        {
            return self.all.keys().cloned().collect();
        }
        let holds = |folder: &str, file: &str| {
            folder.is_empty() || file.strip_prefix(folder).is_some_and(|rest| rest.starts_with('/'))
        };
        let owner = |file: &String| {
            let holding = self.all.iter().filter(|(_, (folder, _))| holds(folder, file));
            holding.max_by_key(|(_, (folder, _))| folder.len()).map(|(name, _)| name.clone())
        };
        files.iter().filter_map(owner).collect()
    }

    /// These packages and all that depend on them, directly or through others.
    pub fn with_dependents(&self, names: &BTreeSet<String>) -> BTreeSet<String> {
        closure(names, |name| {
            let dependents = self.all.iter().filter(|(_, (_, depends))| depends.contains(name));
            dependents.map(|(name, _)| name.clone()).collect()
        })
    }

    /// The folders with the sources of these packages and of all packages of the workspace on which
    /// they depend.
    pub fn sources(&self, names: &[&str]) -> Vec<String> {
        let names = names.iter().map(|name| (*name).to_owned()).collect();
        let all = closure(&names, |name| {
            self.all.get(name).map_or_else(Vec::new, |(_, depends)| depends.iter().cloned().collect())
        });
        let folders = all.iter().filter_map(|name| self.all.get(name)).map(|(folder, _)| folder);
        folders.map(|folder| if folder.is_empty() { "src".to_owned() } else { folder.clone() }).collect()
    }
}

fn closure(names: &BTreeSet<String>, next: impl Fn(&str) -> Vec<String>) -> BTreeSet<String> {
    let (mut found, mut left) = (names.clone(), Vec::from_iter(names.clone()));
    while let Some(name) = left.pop() {
        left.extend(next(&name).into_iter().filter(|name| found.insert(name.clone())));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packages() -> Packages {
        let package = |name: &str, folder: &str, on: &str| {
            format!(
                r#"{{"name": "{name}", "manifest_path": "/x{folder}/Cargo.toml",
                "dependencies": [{{"name": "{on}"}}, {{"name": "bytes"}}]}}"#
            )
        };
        let all = [
            package("root", "", "store"),
            package("store", "/disk/store", "base"),
            package("base", "/base", "libc"),
        ];
        Packages::parse(&format!(r#"{{"packages": [{}]}}"#, all.join(",")), "/x").expect("well-formed")
    }

    #[test]
    fn a_changed_file_reaches_all_that_depend_on_its_package() {
        let changed = |file: &str| {
            let packages = packages();
            Vec::from_iter(packages.with_dependents(&packages.owners(&[file.to_owned()])))
        };
        assert_eq!(changed("disk/store/src/a.rs"), ["root", "store"]);
        assert_eq!(changed("base/a.rs"), ["base", "root", "store"]);
        assert_eq!(changed("baseline/a.rs"), ["root"], "a folder is matched whole");
        assert_eq!(changed("Cargo.lock"), ["base", "root", "store"]);
    }

    #[test]
    fn sources_are_those_of_all_that_is_linked_in() {
        assert_eq!(packages().sources(&["store"]), ["base", "disk/store"]);
        assert_eq!(packages().sources(&["root"]), ["base", "src", "disk/store"]);
    }
}
