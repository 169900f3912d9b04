//! Copies of the checkout to which mutants are applied.
//!
//! The checkout itself is never changed. A copy keeps its path and the modification times of
//! unchanged files, so Cargo rebuilds only what a mutant touches.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use crate::run::{command, output, target, top};

/// Returns the path of the copy called `name`.
pub fn folder(name: &str) -> PathBuf {
    target().join("copies").join(name)
}

/// Makes `copy` hold the files that git tracks, as they are in the working tree, and no others.
/// The files in `overrides`, whose paths are relative, get that text instead.
pub fn refresh(copy: &Path, overrides: &BTreeMap<PathBuf, String>) -> Option<()> {
    let tracked = output(&mut command("git", &["ls-files"]))?;
    let tracked: BTreeSet<PathBuf> =
        tracked.lines().filter(|file| top().join(file).is_file()).map(|file| copy.join(file)).collect();
    fs::create_dir_all(copy).ok()?;
    remove_others(copy, &tracked)?;
    for to in &tracked {
        let file = to.strip_prefix(copy).ok()?;
        let bytes = match overrides.get(file) {
            Some(text) => text.clone().into_bytes(),
            None => fs::read(top().join(file)).ok()?,
        };
        if !fs::read(to).is_ok_and(|old| old == bytes) {
            fs::create_dir_all(to.parent()?).ok()?;
            fs::write(to, bytes).ok()?;
        }
    }
    Some(())
}

/// Removes files that git does not track, which an interrupted command or an older commit has left.
fn remove_others(folder: &Path, tracked: &BTreeSet<PathBuf>) -> Option<()> {
    for entry in fs::read_dir(folder).ok()? {
        let path = entry.ok()?.path();
        if path.is_dir() {
            remove_others(&path, tracked)?;
        } else if !tracked.contains(&path) {
            fs::remove_file(path).ok()?;
        }
    }
    Some(())
}

/// The command that applies the file `patch` to the files below `root`.
pub fn patch(root: &Path, patch: &Path, more: &[&str]) -> Command {
    let mut command = Command::new("patch");
    command.args(["--strip=1", "--silent", "--force", "--no-backup-if-mismatch"]).args(more);
    command.arg("--input").arg(patch).current_dir(root);
    command
}

/// The patches in a folder, sorted by name.
pub fn patches(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten();
    let paths = entries.filter_map(|entry| entry.ok().map(|entry| entry.path()));
    let mut patches: Vec<PathBuf> =
        paths.filter(|path| path.extension().is_some_and(|extension| extension == "patch")).collect();
    patches.sort();
    patches
}

/// The name of a patch: its file name without the ending.
pub fn name(patch: &Path) -> String {
    patch.file_stem().unwrap_or_default().to_string_lossy().into_owned()
}
