//! The commands of `stria` and their flags. What a command does is in the module that is named after it.
//!
//! Invariant: the options of the server come from the option table (`config/table.rs`), never from this file. Runs on the main
//! thread.

pub mod backup;
pub mod cluster;
pub mod fsck;
pub mod iam;
pub mod info;
pub mod inspect;
pub mod offline;
pub mod rebuild_index;
pub mod replace_volume;
pub mod table;
pub mod top;

use clap::{
    Arg, ArgAction, ArgMatches, Command, arg,
    error::{ContextKind, ContextValue, ErrorKind},
};

use crate::config;

/// Names of options of other S3 servers, and what to write for `stria` instead.
const ELSEWHERE: [(&str, &str); 8] = [
    ("--port", "--listen 127.0.0.1:9000"),
    ("--address", "--listen 127.0.0.1:9000"),
    ("--host", "--listen 127.0.0.1:9000"),
    ("--bind", "--listen 127.0.0.1:9000"),
    ("--admin-port", "--admin-listen 127.0.0.1:8080"),
    ("--console-address", "--admin-listen 127.0.0.1:8080"),
    ("--data-dir", "--data DIR"),
    ("--dir", "--data DIR"),
];

/// Parses the command line of this process. A mistake ends the process, with a message that says what to write.
#[must_use]
pub fn matches() -> ArgMatches {
    command().try_get_matches().unwrap_or_else(|error| {
        let name = std::env::args().nth(1).unwrap_or_default();
        advise(error, &name).exit()
    })
}

/// Adds to an error about an unknown argument what was probably meant; `name` is the name of the command.
fn advise(mut error: clap::Error, name: &str) -> clap::Error {
    let (ErrorKind::UnknownArgument, Some(ContextValue::String(given))) =
        (error.kind(), error.get(ContextKind::InvalidArg))
    else {
        return error;
    };
    let known = ELSEWHERE.iter().find(|(other, _)| other == given).map(|(_, here)| (*here).to_owned());
    // An argument without an option is probably the path of the data directory, except for commands that take other arguments.
    let takes_others = ["inspect", "options"].contains(&name) || iam::flags::NOUNS.contains(&name);
    let is_path = !given.starts_with('-') && !takes_others;
    if let Some(meant) = known.or_else(|| is_path.then(|| format!("--data {given}"))) {
        error.insert(ContextKind::SuggestedArg, ContextValue::String(meant));
        // The usage text of clap would name the option with the most similar spelling, which is another one than the
        // advice names.
        error.remove(ContextKind::Usage);
    }
    error
}

/// The command line of `stria` with all its commands.
#[must_use]
pub fn command() -> Command {
    Command::new("stria")
        .about("S3-compatible object store: one pinned thread per core, every acknowledged object durable")
        .version(crate::VERSION)
        .subcommand_required(true)
        .arg_required_else_help(true)
        .subcommand(serve())
        .subcommand(beside(
            Command::new("info")
                .about("Show what the options mean, what the data directory holds and how well it is"),
        ))
        .subcommand(top())
        .subcommand(backup())
        .subcommand(scrub())
        .subcommand(cluster())
        .subcommand(inspect())
        .subcommand(fsck())
        .subcommand(rebuild_index())
        .subcommand(replace_volume())
        .subcommands(iam::flags::commands())
        .subcommand(
            Command::new("options").about("List every option").arg(switch("markdown", "As docs/config.md")),
        )
}

fn serve() -> Command {
    let about = "Serve S3; makes the data directory and root credentials on first start";
    let examples = "Examples:\n  \
                    stria serve --data /srv/stria\n  \
                    stria serve --device /dev/nvme0n1 --device /dev/nvme1n1 --listen 0.0.0.0:9000";
    config::flags_command(Command::new("serve").about(about).after_help(examples), None)
}

/// Makes a command that works on the same store as `serve`: it takes all options of `serve`, and its help shows only `--data`
/// and `--admin-listen`.
fn beside(command: Command) -> Command {
    let note =
        "Takes every option of `stria serve`, so that one configuration file or environment does for both.";
    config::flags_command(command.after_help(note), Some(&["data", "admin-listen"]))
}

fn switch(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).help(help).action(ArgAction::SetTrue)
}

fn scrub() -> Command {
    let about = "Begin a pass of scrubbing in the running server, and say how far scrubbing is";
    beside(Command::new("scrub").about(about))
        .arg(switch("light", "Copies of superblock, map and manifest, the index on disk, space against rows"))
        .arg(switch("deep", "Every byte, as fast as scrub-share allows"))
        .arg(switch("json", "For machines"))
}

fn cluster() -> Command {
    let status = beside(
        Command::new("status")
            .visible_alias("nodes")
            .about("Say which nodes are up, who leads, and what each is primary of and stores"),
    );
    let of_node = |name, about| {
        beside(Command::new(name).about(about))
            .arg(arg!(<NODE> "Number of the node").value_parser(clap::value_parser!(u16)))
    };
    let drain = "Let other nodes answer for this one before you stop it; `activate` ends that";
    let remove = "Take a node out for good, dead or alive, once others have copies of what it stores; with three nodes, add a fourth first";
    Command::new("cluster")
        .about("Look at the cluster to which the running server belongs, and change what its nodes do")
        .after_help(
            "To add a node, run `stria cluster token` on one that is there, and on the new machine the command that it prints.\n\nGive --data of a node on this machine: its server is asked, and its root credentials sign.",
        )
        .subcommand_required(true)
        .arg_required_else_help(true)
        .subcommand(status.arg(switch("json", "For machines")))
        .subcommand(
            beside(Command::new("token").visible_alias("add-node").about(
                "Make a token with which new nodes join within an hour, without the secret of the cluster, and say how to start one",
            ))
            .arg(switch("json", "For machines")),
        )
        .subcommand(of_node("drain", drain))
        .subcommand(of_node("activate", "Let a node take its part again after `drain`, or keep one that `remove-node` was to take out"))
        .subcommand(of_node("remove-node", remove))
        .subcommand(
            beside(Command::new("locks").about("Say who holds the locks of clients, and who waits"))
                .arg(switch("json", "For machines")),
        )
        .subcommand(beside(Command::new("pause").about(
            "Let placement groups rest where they are while you work on machines; the living still take over from the dead",
        )))
        .subcommand(beside(
            Command::new("resume")
                .visible_alias("rebalance")
                .about("Let placement groups move to where they should be, as they do by themselves unless paused"),
        ))
}

fn top() -> Command {
    let about = "Show what the running server does now: operations, phases, cores, volumes, the hottest keys";
    beside(Command::new("top").about(about))
        .arg(switch("once", "Print the figures of one second, and end"))
        .arg(switch("json", "The same for machines"))
}

fn backup() -> Command {
    let about = "Copy the store, also while a server serves it, into a folder from which `stria serve --data` starts. Every \
                 object that was acknowledged before is in it, whole. Exit code 0: done; 1: no backup; 3: done, but the \
                 drives did not give all bytes, or this node of a cluster does not store everything";
    beside(Command::new("backup").about(about))
        .arg(arg!(<FOLDER> "Where the backup is made: a new or an empty folder"))
        .arg(
            Arg::new("rate")
                .long("rate")
                .value_name("SIZE")
                .help("Bytes read a second at most, such as 100M"),
        )
        .arg(switch("json", "For machines"))
}

fn inspect() -> Command {
    let what = "superblock | map | log | frame N | runs | manifest | extents | key BUCKET/KEY";
    Command::new("inspect")
        .about("Show what lies on the volumes of a store, offline or beside a server; writes nothing")
        .arg(arg!(<PATH> "Data directory, or a volume: a file or device"))
        .arg(Arg::new("WHAT").help(what).num_args(0..=2))
        .arg(switch("json", "For machines"))
}

fn fsck() -> Command {
    let about = "Read a whole store back, offline: every row, every body, every checksum. Exit code 0: sound; \
                 1: could not be checked; 2: damage that --repair puts right; 3: damage that it cannot";
    let accept = "Make a placement group (or all) writable again although acknowledged writes of it are lost; \
                  repeat for several";
    beside(Command::new("fsck").about(about))
        .arg(switch("repair", "Write copies and index again where their right content is known"))
        .arg(
            Arg::new("accept-loss")
                .long("accept-loss")
                .value_name("PG")
                .help(accept)
                .action(ArgAction::Append),
        )
}

fn replace_volume() -> Command {
    let about = "Name what is lost with a volume whose drive is gone for good, and go on without it, offline. Exit code 0: \
                 replaced, or nothing is lost; 1: not done; 3: lost, and nothing was written";
    beside(Command::new("replace-volume").about(about))
        .arg(
            arg!(<NUMBER> "The volume's number, as errors and the file's name give it")
                .value_parser(clap::value_parser!(u16)),
        )
        .arg(switch("accept-loss", "Put an empty volume in its place"))
}

fn rebuild_index() -> Command {
    let about = "Write the index anew, offline, from runs that verify and from the log. Exit code 0: complete; \
                 1: not done; 3: rows may be missing";
    beside(Command::new("rebuild-index").about(about))
        .arg(switch("from-log", "Believe no checkpoint, only the log"))
        .arg(switch("dry-run", "Say what would be done"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_called_otherwise_elsewhere_is_named() {
        let said = |args: &[&str]| {
            let error = command().try_get_matches_from(args).expect_err("is refused");
            advise(error, args[1]).to_string()
        };
        for (args, wanted) in [
            (&["stria", "serve", "--port", "9000"][..], "'--listen 127.0.0.1:9000'"),
            (&["stria", "serve", "--port"], "'--listen 127.0.0.1:9000'"),
            (&["stria", "fsck", "/srv/stria"], "'--data /srv/stria'"),
            (&["stria", "serve", "--lisen", "x"], "'--listen'"),
        ] {
            let said = said(args);
            assert!(said.contains(wanted) && !said.contains("preset"), "{args:?}: {said}");
        }
    }
}
