//! The flags and subcommands of the IAM commands. A flag has the same meaning in all of them.

use clap::{Arg, ArgAction, Command, arg};

use crate::target;

/// Names of the commands that [`super::run`] runs.
pub const NOUNS: [&str; 7] = ["user", "group", "role", "policy", "key", "quota", "account"];

/// The commands with their verbs.
#[must_use]
pub fn commands() -> Vec<Command> {
    vec![user(), group(), role(), policy(), key(), quota(), account()]
}

fn noun(name: &'static str, about: &'static str, verbs: Vec<Command>) -> Command {
    let server = |arg: Arg| arg.global(true).help_heading("Server");
    Command::new(name)
        .about(about)
        .subcommand_required(true)
        .arg_required_else_help(true)
        .subcommands(verbs)
        .args(target::flags().map(server))
        .args(
            [
                text("in-account", "ACCOUNT", "Act on another account, given by name or id (requires root)"),
                switch("json", "Print JSON"),
            ]
            .map(server),
        )
}

fn text(name: &'static str, value: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).value_name(value).help(help)
}

fn many(name: &'static str, value: &'static str, help: &'static str) -> Arg {
    text(name, value, help).action(ArgAction::Append)
}

fn switch(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).help(help).action(ArgAction::SetTrue)
}

fn yes() -> Arg {
    switch("yes", "Do not ask for confirmation")
}

/// The options that say what a new user or group may do.
fn rights() -> [Arg; 3] {
    [
        many(
            "can",
            "PERMISSIONS",
            "Permissions to grant, such as read:docs,write:docs/in. Each is read, write, delete or all, followed by a bucket or folder. `all` covers objects, versions, uploads and tags, but not the bucket's settings",
        ),
        many("policy", "NAME", "Attach this policy, such as readonly; `stria policy list` shows all"),
        many("policy-file", "FILE", "Add this policy document as an inline policy"),
    ]
}

/// The options that name a user, a group or a role.
fn entity_flags() -> [Arg; 3] {
    [
        text("user", "NAME", "Apply to this user"),
        text("group", "NAME", "Apply to this group").conflicts_with("user"),
        text("role", "NAME", "Apply to this role").conflicts_with_all(["user", "group"]),
    ]
}

/// The subcommands that grant and revoke permissions in the short syntax.
fn permission_commands(name: fn() -> Arg) -> [Command; 2] {
    let rights = || arg!(<PERMISSIONS> "Permissions, such as read:docs,write:docs/in");
    [
        Command::new("allow")
            .about("Grant permissions on buckets or folders")
            .arg(name())
            .arg(rights())
            .arg(switch("only", "Replace all permissions granted earlier by `allow` or --can")),
        Command::new("disallow")
            .about("Revoke permissions granted by `allow` or --can")
            .arg(name())
            .arg(rights()),
    ]
}

fn user() -> Command {
    let name: fn() -> Arg = || arg!(<NAME> "Name of the user");
    let add = Command::new("add")
        .about("Create a user and an access key; the secret is shown only once")
        .after_help("Example:\n  stria user add ann --can read:docs,write:docs/in")
        .arg(name())
        .args(rights())
        .arg(many("group", "NAME", "Add the user to this group"));
    let [allow, disallow] = permission_commands(name);
    noun(
        "user",
        "Manage users",
        vec![
            add,
            Command::new("list").about("List all users"),
            Command::new("show").about("Show the groups, policies and keys of a user").arg(name()),
            allow,
            disallow,
            Command::new("remove").about("Remove a user with all keys and policies").arg(name()).arg(yes()),
            Command::new("disable").about("Disable a user and reject its access keys").arg(name()),
            Command::new("enable").about("Enable a disabled user").arg(name()),
        ],
    )
}

fn group() -> Command {
    let name: fn() -> Arg = || arg!(<NAME> "Name of the group");
    let users = || arg!(<USER> ... "Names of users");
    let [allow, disallow] = permission_commands(name);
    noun(
        "group",
        "Manage groups of users that share permissions",
        vec![
            Command::new("add").about("Create a group").arg(name()).args(rights()),
            Command::new("list").about("List all groups"),
            Command::new("show").about("Show the users and policies of a group").arg(name()),
            allow,
            disallow,
            Command::new("join").about("Add users to a group").arg(name()).arg(users()),
            Command::new("leave").about("Remove users from a group").arg(name()).arg(users()),
            Command::new("remove").about("Remove a group, but not its users").arg(name()).arg(yes()),
            Command::new("disable")
                .about("Disable a group, so that its policies no longer apply")
                .arg(name()),
            Command::new("enable").about("Enable a disabled group").arg(name()),
        ],
    )
}

fn role() -> Command {
    let name: fn() -> Arg = || arg!(<NAME> "Name of the role");
    let [allow, disallow] = permission_commands(name);
    let trust = text("trust-file", "FILE", "The policy that says who may assume the role").required(true);
    noun(
        "role",
        "Manage roles, which give temporary credentials",
        vec![
            Command::new("add").about("Create a role").arg(name()).arg(trust).args(rights()),
            Command::new("list").about("List all roles"),
            Command::new("show").about("Show the trust policy and the policies of a role").arg(name()),
            allow,
            disallow,
            Command::new("remove").about("Remove a role, and end its sessions").arg(name()).arg(yes()),
        ],
    )
}

fn policy() -> Command {
    let name = || arg!(<NAME> "Name of the policy");
    let why = Command::new("why")
        .about("Explain whether a request would be allowed, and by which policy statement")
        .after_help("Example:\n  stria policy why --user ann --action GetObject --resource docs/k")
        .args(entity_flags())
        .arg(
            text("key", "KEY", "Evaluate for this access key, including its expiry and its own policy")
                .conflicts_with_all(["user", "group", "role"]),
        )
        .arg(
            text(
                "action",
                "ACTION",
                "S3 operation such as GetObject or HeadBucket, or an action of another service such as iam:GetUser",
            )
            .required(true),
        )
        .arg(text(
            "resource",
            "RESOURCE",
            "BUCKET, BUCKET/KEY, s3://BUCKET/KEY or an ARN [default: all resources]",
        ))
        .arg(many("context", "KEY=VALUE", "Set a condition key, such as aws:SourceIp=192.0.2.1"));
    noun(
        "policy",
        "Manage and explain policies",
        vec![
            Command::new("list").about("List the policies that can be attached"),
            Command::new("show").about("Show the document of a policy").arg(name()).args(entity_flags()),
            Command::new("set")
                .alias("put")
                .about("Create a managed policy, or update it wherever it is attached")
                .arg(name())
                .arg(arg!(<FILE> "The document, in the JSON of AWS")),
            Command::new("remove").about("Detach a policy everywhere and remove it").arg(name()).arg(yes()),
            Command::new("attach")
                .about("Attach a policy to a user, group or role")
                .arg(name())
                .args(entity_flags()),
            Command::new("detach")
                .about("Detach a policy from a user, group or role")
                .arg(name())
                .args(entity_flags()),
            why,
        ],
    )
}

fn key() -> Command {
    let id = || arg!(<KEY> "The access key");
    let add = Command::new("add")
        .about("Create an access key; the secret is shown only once")
        .after_help(
            "Example:\n  stria key add --user ann --for 30d --can read:docs --description \"nightly copy\"",
        )
        .arg(text("user", "NAME", "Create the key for this user"))
        .arg(
            switch("root", "Create the key for the root user, which has full access to the account")
                .conflicts_with("user"),
        )
        .arg(text("for", "TIME", "Lifetime of the key, such as 12h or 30d [default: no expiry]"))
        .arg(text(
            "can",
            "PERMISSIONS",
            "Restrict the key to these permissions of its user, such as read:docs",
        ))
        .arg(text("policy-file", "FILE", "Restrict the key with this policy document").conflicts_with("can"))
        .arg(switch("bearer", "Create a bearer token for the APIs below /-/ instead of a secret key"))
        .arg(text("description", "TEXT", "Description of the key's purpose"));
    let limit = Command::new("limit")
        .about("Set the rate limits of an access key; omitted limits are unchanged")
        .arg(id())
        .arg(text("requests", "N", "Requests per second; `none` removes the limit"))
        .arg(text("bytes", "SIZE", "Bytes per second, such as 10M; `none` removes the limit"));
    noun(
        "key",
        "Manage access keys",
        vec![
            add,
            Command::new("list").about("List access keys").arg(text(
                "user",
                "NAME",
                "List only this user's keys",
            )),
            Command::new("remove").about("Remove an access key").arg(id()).arg(yes()),
            Command::new("disable").about("Disable an access key").arg(id()),
            Command::new("enable").about("Enable a disabled access key").arg(id()),
            limit,
        ],
    )
}

fn quota() -> Command {
    let target = || {
        [
            Arg::new("BUCKET").help("Name of the bucket"),
            text(
                "user",
                "NAME",
                "Apply to all buckets that this user created, regardless of who writes to them",
            )
            .conflicts_with("BUCKET"),
            switch("account", "Apply to the entire account").conflicts_with_all(["BUCKET", "user"]),
        ]
    };
    noun(
        "quota",
        "Manage storage quotas of buckets, users and accounts",
        vec![
            Command::new("set")
                .about("Set the quota of a bucket, a user or the account; omitted limits are unchanged")
                .args(target())
                .arg(text("bytes", "SIZE", "Maximum size, such as 10G; `none` removes the limit"))
                .arg(text("objects", "N", "Maximum number of objects, such as 1M; `none` removes the limit")),
            Command::new("show").about("Show a quota and its usage").args(target()),
            Command::new("list").about("List all quotas"),
            Command::new("remove").about("Remove a quota").args(target()),
        ],
    )
}

fn account() -> Command {
    noun(
        "account",
        "Manage isolated tenant accounts (requires root)",
        vec![
            Command::new("add")
                .about("Create an account and an access key for its root user; the secret is shown only once")
                .arg(arg!(<NAME> "Name of the account")),
            Command::new("list").about("List all accounts"),
            Command::new("remove")
                .about("Remove an empty account")
                .arg(arg!(<ACCOUNT> "Name or id of the account"))
                .arg(yes()),
        ],
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_noun_has_its_command() {
        let commands = commands();
        assert_eq!(commands.iter().map(Command::get_name).collect::<Vec<_>>(), NOUNS);
        commands.into_iter().for_each(Command::debug_assert);
    }
}
