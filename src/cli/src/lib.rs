//! The subcommands of `stria` and their flags. Each subcommand is implemented in the module of the
//! same name.
//!
//! Server options are defined in the option table of `stria-config`, never here.

#![expect(clippy::disallowed_methods, reason = "commands may block, spawn threads and read files")]

mod apply;
mod backup;
mod bench;
mod cluster;
mod cluster_operations;
mod container;
mod devices;
mod dispatch;
mod drive;
mod erasure;
mod error;
mod fsck;
mod iam;
mod info;
mod inspect;
mod jobs;
mod ledger;
mod manual;
mod migrate;
mod offline;
mod overview;
mod profile;
mod rebuild_index;
mod recover;
mod replace_volume;
mod reshard;
mod select_worker;
mod services;
mod status;
mod table;
mod target;
mod top;
mod undo;

use clap::{
    Arg, ArgAction, ArgMatches, Command, arg,
    error::{ContextKind, ContextValue, ErrorKind},
};
use stria_config::BuildInfo;

pub use self::dispatch::run;

/// Flags of other S3 servers, with their equivalents in `stria`.
const FOREIGN_FLAGS: [(&str, &str); 8] = [
    ("--port", "--listen 127.0.0.1:9000"),
    ("--address", "--listen 127.0.0.1:9000"),
    ("--host", "--listen 127.0.0.1:9000"),
    ("--bind", "--listen 127.0.0.1:9000"),
    ("--admin-port", "--admin-listen 127.0.0.1:8080"),
    ("--console-address", "--admin-listen 127.0.0.1:8080"),
    ("--data-dir", "--data DIR"),
    ("--dir", "--data DIR"),
];

/// The help text of an argument that identifies a node.
const NODE_HELP: &str = "HOST:PATH, a path or host that only one node has, or a node id";

/// Parses the command line. On an error, prints a suggestion and exits.
#[must_use]
pub fn matches() -> ArgMatches {
    command().try_get_matches().unwrap_or_else(|error| {
        let name = std::env::args().nth(1).unwrap_or_default();
        advise(error, &name).exit()
    })
}

/// Adds a suggestion to an unknown-argument error of the subcommand `name`.
fn advise(mut error: clap::Error, name: &str) -> clap::Error {
    let (ErrorKind::UnknownArgument, Some(ContextValue::String(given))) =
        (error.kind(), error.get(ContextKind::InvalidArg))
    else {
        return error;
    };
    let known = FOREIGN_FLAGS.iter().find(|(other, _)| other == given).map(|(_, here)| (*here).to_owned());
    // An argument without an option is probably the path of the data directory, except for commands
    // that take other arguments.
    let takes_others = [
        "undo", "tools", "bench", "bucket", "devices", "drive", "inspect", "ledger", "options", "profile",
        "restore", "verify",
    ]
    .contains(&name)
        || iam::flags::NOUNS.contains(&name)
        || services::NOUNS.contains(&name);
    let is_path = !given.starts_with('-') && !takes_others;
    if let Some(meant) = known.or_else(|| is_path.then(|| format!("--data {given}"))) {
        error.insert(ContextKind::SuggestedArg, ContextValue::String(meant));
        // Remove clap's usage line, which would show the most similarly spelled flag instead of our
        // suggestion.
        error.remove(ContextKind::Usage);
    }
    error
}

/// The command line of `stria` with all its commands.
#[must_use]
pub fn command() -> Command {
    let root = Command::new("stria")
        .about("S3-compatible object store")
        .version(BuildInfo::current().version)
        .subcommand_required(true)
        .arg_required_else_help(true)
        .subcommand(serve())
        .subcommand(stria_config::server_command().hide(true))
        // Compose files often repeat the program's name in their command.
        .subcommand(
            Command::new("minio")
                .hide(true)
                .subcommand_required(true)
                .subcommand(stria_config::server_command()),
        )
        .subcommand(with_server_options(
            Command::new("info")
                .about("Show the effective options, and the contents and health of the store"),
        ))
        .subcommand(with_server_options(
            Command::new("health")
                .about("Exit with 0 if the running server passes its health check, and otherwise with 1"),
        ))
        .subcommand(with_store_options(
            Command::new("credentials").about("Print the root credentials as shell variables for S3 clients"),
        ))
        .subcommands([status::command(), apply::command(), undo::command()])
        .subcommand(devices::command())
        .subcommand(top())
        .subcommand(jobs::command())
        .subcommand(bench::command())
        .subcommand(profile::command())
        .subcommand(backup())
        .subcommand(backup::repository::restore_command())
        .subcommand(migrate::command())
        .subcommand(scrub())
        .subcommand(drive::command())
        .subcommand(cluster())
        .subcommand(
            erasure::bucket_command().subcommands([reshard::command(), status::list_buckets_command()]),
        )
        .subcommand(inspect())
        .subcommand(fsck())
        .subcommand(select_worker::command())
        .subcommand(rebuild_index())
        .subcommand(replace_volume())
        .subcommands(iam::flags::commands())
        .subcommands(services::commands())
        .subcommands(ledger::commands())
        .subcommands(manual::commands())
        .subcommand(
            Command::new("options")
                .about("List all server options")
                .arg(switch("markdown", "Print the configuration reference as Markdown")),
        );
    overview::arrange(root)
}

fn serve() -> Command {
    let about = "Run the S3 server; the first start creates the data directory and root credentials";
    let examples = "Examples:\n  \
                    stria serve --data /srv/stria\n  \
                    stria serve --drive /mnt/d1 --drive /mnt/d2 --drive /mnt/d3 --drive /mnt/d4\n  \
                    stria serve --device /dev/nvme0n1 --device /dev/nvme1n1 --listen 0.0.0.0:9000\n  \
                    stria serve --device /dev/ng0n1          (NVMe passthrough)\n  \
                    stria serve --device spdk:0000:01:00.0   (SPDK)";
    stria_config::flags_command(Command::new("serve").about(about).after_help(examples), None)
}

/// Makes a command that talks to a running server; see [`target`].
fn with_server_options(command: Command) -> Command {
    with_store_options(command).args(target::client_flags())
}

/// Makes a command that works on the same store as `serve`: it takes all options of `serve`, and
/// its help shows only `--data` and `--admin-listen`.
fn with_store_options(command: Command) -> Command {
    let note = "Accepts all options of `stria serve`, so both can share a configuration file or environment.";
    stria_config::flags_command(command.after_help(note), Some(&["data", "admin-listen"]))
}

fn switch(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).help(help).action(ArgAction::SetTrue)
}

fn scrub() -> Command {
    let about = "Show scrub progress of the running server, or start a scrub";
    with_server_options(Command::new("scrub").about(about))
        .arg(
            switch(
                "shallow",
                "Start a shallow scrub: verify volume headers, the on-disk index and space accounting",
            )
            .alias("light"),
        )
        .arg(switch("deep", "Start a deep scrub: read and verify all data, as fast as --scrub-share allows"))
        .arg(switch("json", "Print JSON"))
}

fn cluster() -> Command {
    let status = with_server_options(
        Command::new("status")
            .visible_alias("nodes")
            .about("Show the Raft leader, and the health and PG counts of each host's drives"),
    );
    let of_node =
        |name, about| with_server_options(Command::new(name).about(about)).arg(arg!(<NODE>).help(NODE_HELP));
    let drain = "Move primaries off a node before stopping it; undo with `activate`";
    let remove = "Remove a node permanently, after its data has been copied to other nodes; in a three-node cluster, add a fourth node first";
    Command::new("cluster")
        .about("Inspect and manage the cluster of the running server")
        .after_help(
            "To add a node, run `stria cluster token` on an existing node, then run the command that it prints on the new machine.\n\nSet --data to the data directory of a local node: requests go to that node, signed with its root credentials.",
        )
        .subcommand_required(true)
        .arg_required_else_help(true)
        .subcommand(status.arg(switch("json", "Print JSON")))
        .subcommand(
            with_server_options(Command::new("token").visible_alias("add-node").about(
                "Create a join token that is valid for one hour, and print the command that starts a new node",
            ))
            .arg(switch("json", "Print JSON")),
        )
        .subcommand(
            with_server_options(Command::new("pg").about("Show a placement group's state and replicas, and why it cannot serve requests"))
                .arg(arg!(<ID> "Placement group id").value_parser(clap::value_parser!(u16)))
                .arg(switch("json", "Print JSON")),
        )
        .subcommand(erasure::damage_command())
        .subcommand(recover::command())
        .subcommand(recover::read_only_command())
        .subcommand(of_node("drain", drain))
        .subcommand(of_node("activate", "Return a drained node to service, or cancel its removal"))
        .subcommand(of_node("remove-node", remove))
        .subcommands(cluster_operations::commands())
        .subcommand(
            with_server_options(Command::new("locks").about("List the holders and waiters of client locks"))
                .arg(switch("json", "Print JSON")),
        )
        .subcommand(with_server_options(Command::new("pause").about(
            "Pause rebalancing (failover stays enabled)",
        )))
        .subcommand(with_server_options(
            Command::new("resume")
                .visible_alias("rebalance")
                .about("Resume rebalancing"),
        ))
}

fn top() -> Command {
    let about = "Show live statistics: operations, latency by phase, cores, queues, drives and hot spots";
    with_server_options(Command::new("top").about(about))
        .arg(switch("once", "Print one second of statistics and exit"))
        .arg(switch("json", "Like --once, but print JSON"))
}

fn backup() -> Command {
    let about = "Back up a whole store or cluster incrementally with the subcommands. Without one, copy a running or stopped node to a directory that `stria serve --data` can start from. A backup includes every object acknowledged before it began. Exit codes: 0 complete; 1 failed; 3 incomplete, because of read errors or because this cluster node stores only part of the data";
    with_store_options(Command::new("backup").about(about))
        .subcommands(backup::repository::commands())
        .subcommand_negates_reqs(true)
        .args_conflicts_with_subcommands(true)
        .arg(arg!(<FOLDER> "Destination directory, with a / as in ./copy; must be new or empty"))
        .arg(
            Arg::new("rate")
                .long("rate")
                .value_name("SIZE")
                .help("Maximum bytes read per second, such as 100M"),
        )
        .arg(switch("json", "Print JSON"))
}

fn inspect() -> Command {
    let what = "superblock | map | log | frame N | runs | manifest | extents | key BUCKET/KEY";
    Command::new("inspect")
        .about("Show the on-disk structures of a running or stopped store (read-only)")
        .arg(arg!(<PATH> "Data directory, volume file or device"))
        .arg(Arg::new("WHAT").help(what).num_args(0..=2))
        .arg(switch("json", "Print JSON"))
}

fn fsck() -> Command {
    let about = "Verify the index, data and checksums of a stopped store. Exit codes: 0 clean; 1 the check failed to run; 2 corruption that --repair can fix; 3 corruption that it cannot fix";
    let accept = "Make this PG (or `all`) writable again although it has lost acknowledged writes; repeat for several PGs";
    with_store_options(Command::new("fsck").about(about))
        .arg(
            arg!([DIR]... "Check these drives [default: those of --drive, or else --data]")
                .value_parser(clap::value_parser!(std::path::PathBuf)),
        )
        .arg(switch(
            "repair",
            "Rewrite corrupt volume headers and index data where the correct content is known",
        ))
        .arg(
            Arg::new("accept-loss")
                .long("accept-loss")
                .value_name("PG")
                .help(accept)
                .action(ArgAction::Append),
        )
}

fn replace_volume() -> Command {
    let about = "Report the data lost with a failed volume of a stopped store, and optionally replace the volume. Exit codes: 0 replaced, or nothing lost; 1 failed; 3 data is lost and nothing was changed";
    with_store_options(Command::new("replace-volume").about(about))
        .arg(
            arg!(<NUMBER> "Volume number, as shown in error messages and in the file name")
                .value_parser(clap::value_parser!(u16)),
        )
        .arg(switch("accept-loss", "Accept the data loss and replace the volume with an empty one"))
}

fn rebuild_index() -> Command {
    let about = "Rebuild the index of a stopped store from valid checkpoints and the log. Exit codes: 0 complete; 1 failed; 3 objects may be missing";
    with_store_options(Command::new("rebuild-index").about(about))
        .arg(switch("from-log", "Ignore checkpoints and use only the log"))
        .arg(switch("dry-run", "Report the result without writing anything"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_flags_get_a_suggestion() {
        let text = |args: &[&str]| {
            let error = command().try_get_matches_from(args).expect_err("is refused");
            advise(error, args[1]).to_string()
        };
        for (args, wanted) in [
            (&["stria", "serve", "--port", "9000"][..], "'--listen 127.0.0.1:9000'"),
            (&["stria", "serve", "--port"], "'--listen 127.0.0.1:9000'"),
            (&["stria", "info", "/srv/stria"], "'--data /srv/stria'"),
            (&["stria", "serve", "--lisen", "x"], "'--listen'"),
        ] {
            let text = text(args);
            assert!(text.contains(wanted) && !text.contains("preset"), "{args:?}: {text}");
        }
    }
}
