//! The checks that a release has in addition to the nightly tier.

use std::{fs, path::PathBuf, process::ExitCode};

use crate::{
    ci, coverage,
    nightly::parts::{Part, SERVER, Work, load_test},
    run::{Profile, Programs, cargo, command, output, succeeds, target, top},
    suites,
};

/// The build whose stores must be upgraded. After the first release, it is the previous release.
const PREVIOUS_COMMIT: &str = "d942b974";
/// The whole tree, without the pages that no test reads.
const CODE: &[&str] = &[
    "",
    "!CHANGELOG.md",
    "!README.md",
    "!perf/results",
    "!docs",
    "docs/concepts/scaling.md",
    "docs/how-to/clients.md",
    "docs/how-to/console.md",
    "docs/how-to/firewall.nft",
    "docs/how-to/proxies",
    "docs/how-to/tls-and-proxies.md",
    "docs/reference",
    "!docs/reference/features.md",
];
/// The steps of CI that read the other pages.
const DOCUMENTATION_STEPS: [&str; 4] = ["tidy", "book", "tutorials", "single faults"];
const CHART: &str = "tools/packaging/helm/stria/Chart.yaml";
const FORMATS: &str = "tools/e2e/fixtures/formats.txt";

/// The checks that precede the nightly tier.
pub const FIRST: &[Part] = &[
    Part {
        name: "version and date of the changelog",
        packages: &[],
        folders: &["CHANGELOG.md", CHART],
        seconds: 1,
        work: Work::WithoutBuild(|_| passes(check_version())),
        ..SERVER
    },
    Part {
        name: "fixtures of the current formats",
        folders: &["tools/e2e/fixtures", "tools/scripts/list-formats.sh"],
        seconds: 1,
        work: Work::WithoutBuild(|_| passes(check_fixtures())),
        ..SERVER
    },
    Part {
        name: "CI, steps that read the documentation",
        folders: &["", "!docs/internals/releases.md", "!docs/internals/release-checks.jsonl"],
        units: || DOCUMENTATION_STEPS.map(str::to_owned).into(),
        work: Work::Alone(ci::run_check),
        ..SERVER
    },
    Part {
        name: "CI, all turns of the other steps",
        folders: CODE,
        units: || {
            ci::checks().filter(|name| !DOCUMENTATION_STEPS.contains(name)).map(str::to_owned).collect()
        },
        seconds: 150,
        work: Work::Alone(ci::run_check),
        ..SERVER
    },
    Part {
        name: "upgrade of the stores of an earlier build",
        folders: &["tools/e2e/ops/formats", "tools/xtask/src/nightly/release/checks.rs"],
        seconds: 900,
        work: Work::Alone(|_| upgrade_stores()),
        ..SERVER
    },
    Part {
        name: "ceph/s3-tests",
        folders: &["tools/s3-tests", "tools/xtask/src/s3_tests", "docs/reference/s3-compatibility.md"],
        seconds: 900,
        work: Work::Alone(|_| ci::ceph_suite()),
        highlights: &["core: ", "all:  "],
        ..SERVER
    },
];

/// The checks that follow the nightly tier.
pub const LAST: &[Part] = &[
    Part {
        name: "the README's commands in a new clone, without root",
        folders: CODE,
        seconds: 2_400,
        work: Work::WithoutBuild(|_| succeeds(&mut command("bash", &["tools/scripts/test-readme.sh"]))),
        highlights: &["` took "],
        ..SERVER
    },
    Part {
        name: "coverage",
        folders: CODE,
        seconds: 4_500,
        work: Work::WithoutBuild(|_| coverage::run(&ci::words("--all")) == ExitCode::SUCCESS),
        highlights: &["% of the lines"],
        ..SERVER
    },
    Part {
        name: "soak test, two hours",
        seconds: 9_300,
        work: Work::WithoutBuild(|_| soak()),
        highlights: &["rounds of snapshots", "of dead bytes", "peak RSS"],
        ..SERVER
    },
];

/// Builds only the release programs. The drives of a failed run outlast the next run of the checks.
fn soak() -> bool {
    let [data, output] = ["soak-data", "soak"].map(|name| target().join(name).display().to_string());
    Programs::build(Profile::Release).is_some() && load_test("soak", &["--data", &data, "--output", &output])
}

fn passes(outcome: Result<(), String>) -> bool {
    outcome.inspect_err(|error| eprintln!("error: {error}")).is_ok()
}

fn read(path: &str) -> Result<String, String> {
    fs::read_to_string(top().join(path)).map_err(|error| format!("{path}: {error}"))
}

fn check_version() -> Result<(), String> {
    let version = env!("CARGO_PKG_VERSION");
    check_changelog(&read("CHANGELOG.md")?, version)?;
    let chart = read(CHART)?;
    let expected = ["version", "appVersion"].map(|field| format!("{field}: {version}"));
    match expected.iter().find(|expected| !chart.lines().any(|line| line == *expected)) {
        Some(missing) => Err(format!("{CHART} lacks `{missing}`")),
        None => Ok(()),
    }
}

/// Checks that the heading of the first section has the version and a date.
fn check_changelog(changelog: &str, version: &str) -> Result<(), String> {
    let heading = changelog.lines().find(|line| line.starts_with("## ")).unwrap_or_default();
    let words = Vec::from_iter(heading.split([' ', ',', '(', ')', '[', ']']));
    let is_date = |word: &&str| word.replace(|letter: char| letter.is_ascii_digit(), "0") == "0000-00-00";
    if words.contains(&version) && words.iter().any(is_date) && !heading.contains("Unreleased") {
        return Ok(());
    }
    Err(format!("the changelog begins with `{heading}`\nhint: a release needs `## {version} (YYYY-MM-DD)`"))
}

fn check_fixtures() -> Result<(), String> {
    let current = output(&mut command("bash", &["tools/scripts/list-formats.sh"]));
    if current.ok_or("tools/scripts/list-formats.sh failed")? == read(FORMATS)? {
        return Ok(());
    }
    Err(format!(
        "the output of tools/scripts/list-formats.sh differs from {FORMATS}\n\
         hint: write new fixtures; see \"Format fixtures\" in docs/internals/testing.md"
    ))
}

/// Makes a development build of [`PREVIOUS_COMMIT`], and returns the path of its server.
fn build_previous() -> Result<PathBuf, String> {
    let folder = target().join(format!("previous-{PREVIOUS_COMMIT}"));
    let script = r#"set -o pipefail; mkdir -p "$1" && git archive "$0" | tar -x -C "$1""#;
    if !succeeds(command("bash", &["-c", script, PREVIOUS_COMMIT]).arg(&folder)) {
        return Err(format!(
            "cannot extract {PREVIOUS_COMMIT}\nhint: a shallow clone needs `git fetch --unshallow`"
        ));
    }
    let mut build = cargo(&["build", "--quiet", "--locked", "--bin", "stria"]);
    build.current_dir(&folder).env("CARGO_TARGET_DIR", folder.join("target")).env("CARGO_INCREMENTAL", "0");
    let binary = succeeds(&mut build).then(|| folder.join("target/debug/stria"));
    binary.ok_or(format!("{PREVIOUS_COMMIT} does not build"))
}

fn upgrade_stores() -> bool {
    let Ok(previous) = build_previous().inspect_err(|error| eprintln!("error: {error}")) else {
        return false;
    };
    let upgrade = |suite: &suites::Suite| {
        let mut tests = suite.command(&[]);
        tests.args(["--ignored", "ops::formats::upgrade::"]).env("STRIA_TEST_OLD_BINARY", &previous);
        // A filter that matches no test would succeed.
        let listed = output(suite.command(&[]).args(["--list", "ops::formats::upgrade::"]));
        listed.is_some_and(|list| list.contains(": test")) && succeeds(&mut tests)
    };
    suites::named("e2e").first().is_some_and(upgrade)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_section_needs_the_version_and_a_date() {
        let passes = |heading: &str| {
            check_changelog(&format!("# Log\n{heading}\n## 0.2.0 (2027-01-01)"), "0.2.0").is_ok()
        };
        assert!(passes("## 0.2.0 (2027-03-01)") && passes("## [0.2.0] - 2027-03-01"));
        for heading in ["## 0.2.0", "## Unreleased (0.2.0)", "## 0.2.01 (2027-03-01)", "## 0.2.0 (2027-3-1)"]
        {
            assert!(!passes(heading), "{heading}");
        }
    }

    #[test]
    fn the_steps_that_read_pages_are_steps_of_ci() {
        assert!(DOCUMENTATION_STEPS.iter().all(|step| ci::checks().any(|name| name == *step)));
    }
}
