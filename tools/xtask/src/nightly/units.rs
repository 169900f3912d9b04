//! The units of work of a part, and the keys that tie their results to the tested sources.

use std::{fs, process::Stdio};

use super::{
    parts::{Part, SCALING_TABLE, Work},
    results::ResultsLog,
};
use crate::{
    copies, mutate_sim,
    packages::Packages,
    run::{command, output},
};

/// A unit of work: its name, and a hash of the sources that it tests.
pub struct Unit {
    pub name: String,
    pub key: String,
}

/// The files of the last commit.
pub struct Sources {
    packages: Packages,
    /// The output of `git ls-tree`, with the mode, the id and the path of each file.
    listing: String,
}

impl Sources {
    pub fn of_head() -> Result<Self, String> {
        Ok(Self {
            packages: Packages::of_workspace().ok_or("cargo metadata failed")?,
            listing: output(&mut command("git", &["ls-tree", "-rz", "HEAD"])).ok_or("git ls-tree failed")?,
        })
    }

    /// Returns all units of a part. Their keys are hashes of git's ids of the sources that they
    /// test, and so change when the sources do.
    pub fn units(&self, part: &Part) -> Vec<Unit> {
        let sources = key(&select(&self.listing, &self.paths(part)));
        let patches = if matches!(part.work, Work::SimMutants) { mutate_sim::patches() } else { Vec::new() };
        let unit = |name: String| {
            let patch = patches.iter().find(|patch| copies::name(patch) == name);
            let own = patch.and_then(|patch| fs::read_to_string(patch).ok()).unwrap_or_default();
            Unit { key: key(&format!("{sources}{own}")), name }
        };
        (part.units)().into_iter().map(unit).collect()
    }

    /// Gives the key of `units` to each result of `part` whose commit has the same sources as the
    /// last commit. Such a result has another key if the part's paths have changed since.
    pub fn update_keys(&self, part: &Part, units: &[Unit], results: &mut ResultsLog) {
        // Only mutants have keys of their own, which also cover their patches.
        let Some(unit) = units.first().filter(|_| !matches!(part.work, Work::SimMutants)) else { return };
        let paths = self.paths(part);
        results.update_keys(part.name, &unit.key, |commit| {
            changed_since(commit).is_some_and(|files| !files.iter().any(|file| is_selected(file, &paths)))
        });
    }

    /// Returns the paths on which the results of a part depend, for [`select`].
    fn paths(&self, part: &Part) -> Vec<String> {
        let mut paths = self.packages.sources(part.packages);
        paths.push(format!("!{SCALING_TABLE}"));
        paths.extend(["Cargo.lock", "Cargo.toml"].iter().chain(part.folders).map(|path| (*path).to_owned()));
        paths
    }
}

/// Returns the files that differ between `commit` and the last commit, or `None` if this clone does
/// not have `commit`.
fn changed_since(commit: &str) -> Option<Vec<String>> {
    let mut diff =
        command("git", &["diff-tree", "-r", "-z", "--name-only", "--no-renames", commit, "HEAD", "--"]);
    Some(output(diff.stderr(Stdio::null()))?.split_terminator('\0').map(str::to_owned).collect())
}

/// Returns the entries of `listing` that `paths` select.
fn select(listing: &str, paths: &[String]) -> String {
    let has_selected_file = |entry: &&str| is_selected(entry.split_once('\t').map_or("", |it| it.1), paths);
    listing.split('\0').filter(has_selected_file).collect()
}

/// The last path that contains `file` decides, and excludes it if it begins with `!`.
fn is_selected(file: &str, paths: &[String]) -> bool {
    let contains = |path: &&String| {
        let path = path.strip_prefix('!').unwrap_or(path);
        path.is_empty()
            || file.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    paths.iter().rfind(contains).is_some_and(|path| !path.starts_with('!'))
}

/// FNV-1a, 64 bits: short, and the same with every compiler.
fn key(text: &str) -> String {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    format!("{:016x}", text.bytes().fold(0xcbf2_9ce4_8422_2325, step))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_source_is_another_key() {
        assert_eq!(key(""), "cbf29ce484222325");
        assert_ne!(key("a"), key("b"));
    }

    #[test]
    fn the_last_matching_path_selects_a_file() {
        let listing = "1\tdocs/a\x002\tdocs/api/b\x003\tdocs2\x00";
        let selected =
            |paths: &[&str]| select(listing, &Vec::from_iter(paths.iter().map(|it| (*it).to_owned())));
        assert_eq!(selected(&["docs"]), "1\tdocs/a2\tdocs/api/b");
        assert_eq!(selected(&["docs/a"]), "1\tdocs/a");
        assert_eq!(selected(&["", "!docs", "docs/api"]), "2\tdocs/api/b3\tdocs2");
    }
}
