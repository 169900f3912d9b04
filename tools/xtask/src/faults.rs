//! `cargo xtask crash`, `restart`, `index`, `limits`, `churn`, `devices` and `fault-disk`: tests of
//! the whole server from outside, by `tools/faults`.
//!
//! Invariant: a command passes only when `stria-faults` passes, with the server that was given or
//! with the one built beside it.

use std::process::{Command, ExitCode};

use crate::run::{Profile, Programs, exit, has_no_failure, target};

/// Builds all programs without optimisation, and runs `stria-faults COMMAND`.
pub fn run(command: &str, arguments: &[String]) -> ExitCode {
    exit(Programs::build(Profile::Dev).is_some_and(|programs| {
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        has_no_failure(&mut start(programs, command, &arguments))
    }))
}

/// Like [`run`], for a command that also starts the simulator.
pub fn run_with_simulator(command: &str, arguments: &[String]) -> ExitCode {
    if Programs::build(Profile::Simulator).is_some() { run(command, arguments) } else { ExitCode::FAILURE }
}

/// The command that starts `stria-faults COMMAND` of a build, with the server of that build unless
/// the arguments name another.
pub fn start(programs: Programs, command: &str, arguments: &[&str]) -> Command {
    let mut faults = Command::new(programs.path("stria-faults"));
    faults.arg(command).args(arguments);
    if !arguments.contains(&"--binary") {
        faults.arg("--binary").arg(programs.path("stria"));
    }
    if !arguments.contains(&"--data") {
        faults.arg("--data").arg(target().join("faults"));
    }
    faults
}
