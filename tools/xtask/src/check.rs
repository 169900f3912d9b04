//! `cargo xtask check`: the quick checks for development. They take a few minutes with a warm
//! build.
//!
//! It runs the quick tests of every package that differs from `main`, committed or not, and of all
//! packages that depend on those. Clippy and the build cover the whole workspace.

use std::{
    collections::BTreeSet,
    process::{Command, ExitCode},
    time::Instant,
};

use crate::{
    packages::Packages,
    run::{Profile, Programs, cargo, command, exit, output, succeeds, top},
    simulator, suites, tidy,
};

/// Seeds that the simulator runs of each workload.
const SEEDS: &str = "0..200";

/// Runs all steps, up to the first one that fails.
pub fn run() -> ExitCode {
    let Some(packages) = Packages::of_workspace() else {
        eprintln!("cargo metadata failed");
        return ExitCode::FAILURE;
    };
    let changed = packages.with_dependents(&packages.owners(&changed_files()));
    let named = if changed.is_empty() {
        "none".to_owned()
    } else {
        Vec::from_iter(&changed).into_iter().cloned().collect::<Vec<_>>().join(", ")
    };
    println!("packages that differ from main, and their dependents: {named}");
    let simulates = changed.contains("stria-scenarios");
    exit(
        step("format", || succeeds(&mut cargo(&["fmt", "--all", "--check"])))
            && step("tidy", || tidy::run() == ExitCode::SUCCESS)
            && step("clippy", || succeeds(&mut clippy(&["--all-targets"])))
            && step("build", suites::build)
            && step("tests", || tests(&changed))
            && (!simulates || step("simulator", simulate)),
    )
}

/// Returns the Clippy command for the targets that these options of Cargo select.
pub fn clippy(targets: &[&str]) -> Command {
    cargo(&[&["clippy", "--workspace", "--quiet"], targets, &["--", "-D", "warnings"]].concat())
}

fn simulate() -> bool {
    let programs = Programs::built(Profile::Simulator);
    let passes = |name| suites::pass_selected(&suites::named(name), &[], &[], |tests| tests.quick);
    suites::build_simulator()
        && passes("scenarios")
        && passes("model")
        && succeeds(&mut simulator::start(programs, &["--seeds", SEEDS, "--jobs", "2"]))
}

fn step(name: &str, run: impl FnOnce() -> bool) -> bool {
    let begun = Instant::now();
    let passed = run();
    println!("{:>5} s  {}  {name}", begun.elapsed().as_secs(), if passed { "ok    " } else { "FAILED" });
    passed
}

fn tests(changed: &BTreeSet<String>) -> bool {
    let mut suites = suites::built();
    suites.retain(|suite| changed.contains(&suite.package));
    suites.is_empty() || suites::pass_selected(&suites, &[], &[], |tests| tests.quick)
}

/// Files that differ from the point where this branch left `main`, and new ones.
fn changed_files() -> Vec<String> {
    let git = |arguments: &[&str]| output(&mut command("git", arguments)).unwrap_or_default();
    let base = git(&["merge-base", "HEAD", "main"]);
    let base = if base.is_empty() { "HEAD" } else { base.trim() };
    let differ = git(&["diff", "--name-only", base]) + &git(&["ls-files", "--others", "--exclude-standard"]);
    differ.lines().filter(|file| !top().join(file).is_dir()).map(str::to_owned).collect()
}
