//! The help of `stria` itself: one line per command, grouped by task.
//!
//! Commands that few people need are listed under a parent.

use clap::Command;

/// The headings, with the commands under them and their summaries.
const GROUPS: [(&str, &[(&str, &str)]); 6] = [
    (
        "Run",
        &[
            ("serve", "Run the S3 server"),
            ("status", "Show health, usable space and what needs attention"),
            ("health", "Exit with 0 if the server should receive requests"),
            ("credentials", "Print the root credentials for S3 clients"),
            ("apply", "Apply the declarations of a configuration file"),
        ],
    ),
    (
        "Data",
        &[
            ("bucket", "List buckets, and manage their storage and background work"),
            ("undo", "Roll a bucket back to an earlier time or to a snapshot"),
            ("snapshot", "Take, compare and schedule snapshots of buckets"),
            ("history", "Set undelete windows, and show or purge what they keep"),
            ("migrate", "Copy buckets and users from MinIO or another S3 store"),
            ("backup", "Add, verify and prune backups"),
            ("restore", "Restore a store, a bucket or objects from a backup"),
            ("ledger", "Manage verifiable, append-only ledgers"),
        ],
    ),
    (
        "Access",
        &[
            ("user", "Manage users"),
            ("group", "Manage groups of users"),
            ("role", "Manage roles, which give temporary credentials"),
            ("policy", "Manage and explain policies"),
            ("key", "Manage access keys"),
            ("quota", "Manage storage quotas"),
            ("account", "Manage isolated tenants"),
            ("kms", "Manage encryption keys"),
        ],
    ),
    (
        "Drives and hosts",
        &[
            ("drive", "List, add, remove and replace drives"),
            ("cluster", "Inspect and manage the cluster"),
            ("scrub", "Verify the data of a running server"),
            ("fsck", "Verify and repair a stopped store"),
        ],
    ),
    (
        "Other systems",
        &[
            ("remote", "Manage the endpoints that receive events and replicas"),
            ("queue", "Inspect the queues of events and replication"),
            ("tier", "Manage cold tiers"),
            ("site", "Manage replication between regions"),
        ],
    ),
    (
        "Observe",
        &[
            ("top", "Show live statistics"),
            ("jobs", "Show background work"),
            ("bench", "Benchmark an S3 server or a drive"),
            ("tools", "List options and devices, profile, inspect, copy and rebuild"),
        ],
    ),
];

/// Gives `root` the grouped help.
pub(super) fn arrange(root: Command) -> Command {
    let mut help = "{about}\n\n{usage-heading} {usage}\n\n".to_owned();
    for (heading, commands) in GROUPS {
        help += &format!("{heading}:\n");
        commands.iter().for_each(|(name, summary)| help += &format!("  {name:<12} {summary}\n"));
    }
    root.help_template(
        help + "\n`stria COMMAND --help` describes a command, and `stria --version` prints the version.\n",
    )
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_overview_names_every_command_and_fits_on_a_screen() {
        let mut root = crate::command();
        let visible = root.get_subcommands().filter(|it| !it.is_hide_set()).map(Command::get_name);
        let listed = GROUPS.iter().flat_map(|(_, commands)| *commands).map(|(name, _)| *name);
        assert_eq!(BTreeSet::from_iter(visible), BTreeSet::from_iter(listed));
        let help = root.render_long_help().to_string();
        assert!(help.lines().count() <= 45 && help.lines().all(|line| line.len() <= 100), "{help}");
    }
}
