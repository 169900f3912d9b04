//! `stria completions` and `stria manual`, which generate their output from the command line's own
//! definition.

use std::{io::Write, path::PathBuf};

use clap::{ArgMatches, Command, arg, value_parser};
use clap_complete::Shell;

/// Returns both commands.
#[must_use]
pub fn commands() -> [Command; 2] {
    [
        Command::new("completions")
            .about("Print the completion script for a shell")
            .arg(arg!(<SHELL> "The shell").value_parser(value_parser!(Shell))),
        Command::new("manual").about("Write a man page for each command").arg(
            arg!(<DIR> "Directory for the pages, such as /usr/local/share/man/man1")
                .value_parser(value_parser!(PathBuf)),
        ),
    ]
}

/// Runs the command `name`.
///
/// # Errors
/// If the pages cannot be written.
///
/// # Panics
/// If `flags` do not come from [`commands`].
pub fn run(name: &str, flags: &ArgMatches) -> Result<(), String> {
    if name == "completions" {
        let (shell, mut script) = (*flags.get_one::<Shell>("SHELL").expect("clap demands it"), Vec::new());
        clap_complete::generate(shell, &mut super::command(), "stria", &mut script);
        let _ = std::io::stdout().write_all(&script);
        return Ok(());
    }
    let directory = flags.get_one::<PathBuf>("DIR").expect("clap demands it");
    std::fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(super::command(), directory))
        .map_err(|error| format!("cannot write to {}: {error}", directory.display()))
}
