//! `stria select-worker`, the hidden subcommand with which the server runs one S3 Select query.

use std::{io, os::fd::AsFd};

use clap::{ArgMatches, Command, arg, value_parser};
use rustix::process::{self, DumpableBehavior, Resource, Rlimit};
use stria_config::WORKER_COMMAND;

/// The niceness of a worker, so that queries take CPU time from the data cores only sparingly.
const NICENESS: i32 = 10;

pub(super) fn command() -> Command {
    Command::new(WORKER_COMMAND)
        .about("Run one S3 Select query for the server, whose socket is the standard input")
        .hide(true)
        .arg(arg!(<MEMORY> "Memory limit in bytes").value_parser(value_parser!(u64)))
        .arg(arg!(<CPU> "CPU time limit in seconds").value_parser(value_parser!(u64)))
}

/// Restricts this process, and then runs the query that the server sends.
///
/// # Errors
/// If a limit cannot be set, or the server has closed the socket.
pub fn run(flags: &ArgMatches) -> io::Result<()> {
    let number = |name| *flags.get_one::<u64>(name).expect("clap demands it");
    let socket = io::stdin().as_fd().try_clone_to_owned()?;
    // A core dump would contain decrypted data.
    process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    // This fails only if the server already has a lower priority.
    let _ = process::setpriority_process(None, NICENESS);
    let limits = [
        (Resource::Data, number("MEMORY")),
        (Resource::Cpu, number("CPU")),
        (Resource::Core, 0),
        (Resource::Fsize, 0),
        (Resource::Nofile, 0),
        (Resource::Nproc, 0),
    ];
    for (resource, wanted) in limits {
        let inherited = process::getrlimit(resource).maximum.unwrap_or(u64::MAX);
        // The kernel sends SIGXCPU, which identifies the cause, only below the hard limit.
        let maximum = inherited.min(wanted.saturating_add(u64::from(resource == Resource::Cpu)));
        process::setrlimit(resource, Rlimit { current: Some(wanted.min(maximum)), maximum: Some(maximum) })?;
    }
    stria_select::worker::run(socket.into())
}
