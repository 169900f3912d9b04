//! The test programs of the workspace, built by one command and then run without Cargo.
//!
//! Invariant: test programs are started directly, so they never wait for Cargo's lock while
//! something else is compiled. Each runs in the folder in which `cargo test` would run it.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use serde_json::Value;

use crate::run::{cargo, output, succeeds, target};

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
}

/// Builds all programs, tests and examples without optimisation. Returns whether all of them build.
/// After `cargo test --workspace`, only the programs in `tools/` are left to build.
pub fn build() -> bool {
    let mut build = cargo(&["build", "--workspace", "--bins", "--tests", "--examples", "--quiet"]);
    build.arg("--message-format=json-render-diagnostics").stderr(Stdio::inherit());
    output(&mut build).is_some_and(|messages| {
        let tests: String =
            messages.lines().filter(|line| parse(line).is_some()).flat_map(|line| [line, "\n"]).collect();
        fs::write(list(), tests).is_ok()
    })
}

/// The test programs that [`build`] made last.
pub fn built() -> Vec<Suite> {
    fs::read_to_string(list()).unwrap_or_default().lines().filter_map(parse).collect()
}

fn list() -> PathBuf {
    target().join("debug/test-programs.jsonl")
}

/// Path of the program that starts another one so that io_uring is refused to it.
pub fn without_uring() -> String {
    target().join("debug/examples/without_uring").display().to_string()
}

/// Reads a message of Cargo: the test program that it reports, if it is about one.
fn parse(line: &str) -> Option<Suite> {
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

/// Runs test programs one after the other, also after one has failed. If `under` is not empty, it
/// is a command that starts them. Returns whether there was at least one, and all passed.
pub fn pass(suites: &[Suite], under: &[String], environment: &[(&str, &str)]) -> bool {
    let mut failed = BTreeSet::new();
    for suite in suites {
        println!("== {} {}", suite.package, suite.name);
        if !succeeds(suite.command(under).arg("--quiet").envs(environment.iter().copied())) {
            failed.insert(format!("{} {}", suite.package, suite.name));
        }
    }
    failed.iter().for_each(|name| println!("FAILED: {name}"));
    if suites.is_empty() {
        println!("no test program of that kind was built");
    }
    failed.is_empty() && !suites.is_empty()
}

#[cfg(test)]
mod tests {
    use super::parse;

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
