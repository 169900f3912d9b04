//! Embeds the git commit in the binary, for `stria --version`.
//!
//! Only release builds include it, because development builds would otherwise be rebuilt after
//! every commit.

use std::process::Command;

fn git(args: &[&str]) -> Option<String> {
    let out = Command::new("git").args(args).output().ok().filter(|out| out.status.success())?;
    Some(String::from_utf8_lossy(&out.stdout).trim().to_owned())
}

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-env-changed=STRIA_COMMIT");
    let is_release = std::env::var("PROFILE").is_ok_and(|profile| profile == "release");
    let (mut build, mut commit) = ("development build".to_owned(), None);
    if is_release {
        // Builds from a source archive can pass the commit in the environment.
        let given = std::env::var("STRIA_COMMIT").ok();
        commit = given.or_else(|| git(&["describe", "--always", "--dirty", "--abbrev=12", "--exclude=*"]));
        build = commit
            .as_ref()
            .map_or("release build".to_owned(), |commit| format!("release build of commit {commit}"));
        let logs = git(&["rev-parse", "--git-path", "logs/HEAD"]);
        for path in ["src", "shards", "disk", "net"].into_iter().chain(logs.as_deref()) {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    println!("cargo::rustc-env=STRIA_BUILD={build}");
    println!("cargo::rustc-env=STRIA_COMMIT={}", commit.unwrap_or_default());
}
