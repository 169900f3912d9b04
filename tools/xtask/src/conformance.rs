//! `cargo xtask conformance`: tests a server against the documented rules of S3.

use std::process::{Command, ExitCode};

use crate::run::{Profile, Programs, exit, has_no_failure};

/// Builds the suite, and the server when no endpoint or program is named, and runs it.
pub fn run(arguments: &[String]) -> ExitCode {
    exit(Programs::build(Profile::Dev).is_some_and(|programs| {
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        has_no_failure(&mut start(programs, &arguments))
    }))
}

/// The command that runs the suite of a build, with the server of that build unless the arguments
/// name another.
pub fn start(programs: Programs, arguments: &[&str]) -> Command {
    let mut suite = Command::new(programs.path("stria-conformance"));
    suite.args(arguments);
    if !arguments.iter().any(|word| ["--binary", "--endpoint", "--list"].contains(word)) {
        suite.arg("--binary").arg(programs.path("stria"));
    }
    suite
}
