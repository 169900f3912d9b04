//! The test programs of the workspace, which are built once and then run without Cargo.
//!
//! The reason in a test's `#[ignore]` attribute names its tier; see [`Tests`].
//!
//! Invariant: test programs are started directly, so they never wait for Cargo's lock while
//! something else is compiled. Each runs in the folder in which `cargo test` would run it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use serde_json::Value;

use crate::run::{Profile, output, succeeds, target, top};

/// A test program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Suite {
    /// The package that is tested.
    pub package: String,
    /// The library, program or test file of which the test program is made.
    pub name: String,
    program: PathBuf,
    folder: PathBuf,
}

impl Suite {
    /// Returns a command that runs the test program as `cargo test` would. If `under` is not empty,
    /// it is a wrapper command that starts the program.
    pub fn command(&self, under: &[String]) -> Command {
        let mut command = match under {
            [] => Command::new(&self.program),
            [program, arguments @ ..] => {
                let mut command = Command::new(program);
                command.args(arguments).arg(&self.program);
                command
            }
        };
        command.current_dir(&self.folder).env("CARGO_MANIFEST_DIR", &self.folder);
        command
    }

    /// Whether it tests a tool. Plain `cargo test` runs all other suites.
    pub fn is_of_tool(&self) -> bool {
        self.folder.starts_with(top().join("tools"))
    }

    /// Asks the program for its tests.
    pub fn tests(&self) -> Option<Tests> {
        // An instrumented program would leave its counters in the checkout.
        let ask = |arguments: &[&str]| {
            output(self.command(&[]).args(arguments).env("LLVM_PROFILE_FILE", "/dev/null"))
        };
        let ignored = ask(&["--list", "--ignored"])?;
        // Only a run prints the reasons. This one selects only ignored tests, so it runs nothing.
        let mut arguments = vec!["--color=never", "--exact", "no such test"];
        arguments.extend(listed(&ignored));
        Some(Tests::parse(&ask(&["--list"])?, &ask(&arguments)?))
    }
}

/// The names of a program's tests, by tier. Tests that are ignored as "nightly: ..." or as
/// "manual: ..." are left out, because a part of the nightly tier or a person runs them by name.
#[derive(Debug, Default)]
pub struct Tests {
    /// The tests that are not ignored.
    pub quick: Vec<String>,
    /// The tests that are ignored as "slow: ...".
    pub slow: Vec<String>,
    /// The other ignored tests, each with its reason.
    pub with_prerequisite: Vec<(String, String)>,
}

impl Tests {
    fn parse(list: &str, report: &str) -> Self {
        let ignored =
            report.lines().filter_map(|line| line.strip_prefix("test ")?.split_once(" ... ignored"));
        let reasons = BTreeMap::from_iter(ignored);
        let mut tests = Self::default();
        for name in listed(list) {
            match reasons.get(name).map(|reason| reason.trim_start_matches(", ")) {
                None => tests.quick.push(name.to_owned()),
                Some(reason) if reason.starts_with("slow:") => tests.slow.push(name.to_owned()),
                Some(reason) if reason.starts_with("nightly:") || reason.starts_with("manual:") => {}
                Some(reason) => tests.with_prerequisite.push((name.to_owned(), reason.to_owned())),
            }
        }
        tests
    }

    /// Returns the quick and the slow tests.
    pub fn all(self) -> Vec<String> {
        [self.quick, self.slow].concat()
    }
}

/// Returns the names in the output of `--list`.
fn listed(list: &str) -> impl Iterator<Item = &str> {
    list.lines().filter_map(|line| line.strip_suffix(": test"))
}

/// Builds all programs, tests and examples except the simulator's. Returns whether they build.
/// After `cargo test`, only those in `tools/` are left to build.
pub fn build() -> bool {
    build_targets(Profile::Dev, &["--bins", "--tests", "--examples"])
}

/// Builds the simulator, its scenarios and the model checker.
pub fn build_simulator() -> bool {
    build_targets(Profile::Simulator, &["--bin=stria-sim", "--test=scenarios", "--test=model"])
}

fn build_targets(profile: Profile, targets: &[&str]) -> bool {
    let mut build = profile.cargo("build");
    build.args(targets);
    build.arg("--message-format=json-render-diagnostics").stderr(Stdio::inherit());
    output(&mut build).is_some_and(|messages| {
        let tests: String =
            messages.lines().filter(|line| parse(line).is_some()).flat_map(|line| [line, "\n"]).collect();
        fs::write(list(profile), tests).is_ok()
    })
}

/// The test programs that [`build`] made last.
pub fn built() -> Vec<Suite> {
    read_list(Profile::Dev)
}

/// The test programs with this name that [`build`] or [`build_simulator`] made last.
pub fn named(name: &str) -> Vec<Suite> {
    let all = [Profile::Dev, Profile::Simulator].into_iter().flat_map(read_list);
    all.filter(|suite| suite.name == name).collect()
}

fn read_list(profile: Profile) -> Vec<Suite> {
    fs::read_to_string(list(profile)).unwrap_or_default().lines().filter_map(parse).collect()
}

fn list(profile: Profile) -> PathBuf {
    target().join(format!("debug/test-programs-{profile:?}.jsonl"))
}

/// Path of the program that starts another one so that io_uring is refused to it.
pub fn without_uring() -> String {
    target().join("debug/examples/without_uring").display().to_string()
}

/// Reads a message of Cargo: the test program that it reports, if it is about one.
pub fn parse(line: &str) -> Option<Suite> {
    let message: Value = serde_json::from_str(line).ok()?;
    message["profile"]["test"].as_bool().filter(|is_test| *is_test)?;
    let program = message["executable"].as_str()?.into();
    let folder = Path::new(message["manifest_path"].as_str()?).parent()?.to_path_buf();
    // `path+file:///x/sim#stria-sim@0.1.0`, and `path+file:///x/xtask#0.1.0` where the folder has
    // the package's name.
    let (path, id) = message["package_id"].as_str()?.split_once('#')?;
    let package =
        id.split_once('@').map_or_else(|| path.rsplit('/').next(), |(name, _)| Some(name))?.to_owned();
    Some(Suite { package, name: message["target"]["name"].as_str()?.to_owned(), program, folder })
}

/// Runs the quick and slow tests of one program after the other, also after one has failed. If
/// `under` is not empty, it is a command that starts them. Returns whether there was at least one
/// test, and all passed.
pub fn pass(suites: &[Suite], under: &[String], environment: &[(&str, &str)]) -> bool {
    pass_selected(suites, under, environment, Tests::all)
}

/// Like [`pass`], for the tests that `select` returns.
pub fn pass_selected(
    suites: &[Suite],
    under: &[String],
    environment: &[(&str, &str)],
    select: impl Fn(Tests) -> Vec<String>,
) -> bool {
    let mut failed = BTreeSet::new();
    let mut has_run = false;
    for suite in suites {
        let title = format!("{} {}", suite.package, suite.name);
        let Some(names) = suite.tests().map(&select) else {
            failed.insert(format!("{title}, which cannot list its tests"));
            continue;
        };
        if names.is_empty() {
            continue;
        }
        has_run = true;
        println!("== {title}");
        let mut tests = suite.command(under);
        tests.args(["--quiet", "--include-ignored", "--exact"]).args(names);
        if !succeeds(tests.envs(environment.iter().copied())) {
            failed.insert(title);
        }
    }
    failed.iter().for_each(|name| println!("FAILED: {name}"));
    if !has_run {
        println!("no test of that kind was built");
    }
    failed.is_empty() && has_run
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reason_for_ignoring_a_test_selects_its_tier() {
        let list = "a: test\nb: test\nc: test\nd: test\ne: test\n\n5 tests, 0 benchmarks\n";
        let report = "test b ... ignored, needs root\ntest c ... ignored, nightly: long\n\
            test d ... ignored\ntest e ... ignored, slow: many cases\n";
        let tests = Tests::parse(list, report);
        assert_eq!(tests.quick, ["a"]);
        assert_eq!(tests.slow, ["e"]);
        assert_eq!(tests.with_prerequisite, [("b".into(), "needs root".into()), ("d".into(), String::new())]);
    }

    #[test]
    fn a_test_program_knows_its_package() {
        let line = |id: &str, test: bool| {
            format!(
                r#"{{"reason":"compiler-artifact","package_id":"{id}","manifest_path":"/x/sim/Cargo.toml",
                "target":{{"name":"e2e"}},"profile":{{"test":{test}}},"executable":"/x/e2e-1"}}"#
            )
        };
        let package = |id| parse(&line(id, true)).map(|suite| suite.package);
        assert_eq!(package("path+file:///x/sim#stria-sim@0.1.0").as_deref(), Some("stria-sim"));
        assert_eq!(package("path+file:///x/xtask#0.1.0").as_deref(), Some("xtask"));
        assert_eq!(parse(&line("path+file:///x/sim#a@1", false)), None);
    }
}
