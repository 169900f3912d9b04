//! Passes the build profile and the git commit to `main.rs`, for `stria --version`.
//!
//! Only optimized builds include the commit, because the end-to-end tests would otherwise be
//! rebuilt after every commit.

use std::{env, path::Path, process::Command};

fn git(args: &[&str]) -> Option<String> {
    let out = Command::new("git").args(args).output().ok().filter(|out| out.status.success())?;
    Some(String::from_utf8_lossy(&out.stdout).trim().to_owned())
}

/// Returns the commit, and tells Cargo which files can change it or make it dirty.
fn commit() -> Option<String> {
    let reflog = git(&["rev-parse", "--git-path", "logs/HEAD"]);
    let watched = ["src", "shards", "disk", "net"].into_iter().chain(reflog.as_deref());
    // Cargo would treat a missing file as changed in every build.
    for path in watched.filter(|path| Path::new(path).exists()) {
        println!("cargo::rerun-if-changed={path}");
    }
    // Builds from a source archive can pass the commit in the environment.
    let given = env::var("STRIA_COMMIT").ok();
    given.or_else(|| git(&["describe", "--always", "--dirty", "--abbrev=12", "--exclude=*"]))
}

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-env-changed=STRIA_COMMIT");
    let is_optimized = env::var("PROFILE").is_ok_and(|profile| profile == "release");
    // Cargo reports `dist` as `release`, from which it inherits, but builds it in its own folder.
    let is_dist = env::var("OUT_DIR").is_ok_and(|path| path.contains("/dist/build/stria"));
    let profile = match (is_optimized, is_dist) {
        (false, _) => "development",
        (true, false) => "release",
        (true, true) => "dist",
    };
    let commit = is_optimized.then(commit).flatten().unwrap_or_default();
    let origin = if commit.is_empty() { String::new() } else { format!(" of commit {commit}") };
    println!("cargo::rustc-env=STRIA_BUILD={profile} build{origin}");
    println!("cargo::rustc-env=STRIA_COMMIT={commit}");
}
