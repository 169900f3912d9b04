//! The command line of the nouns of this module.
//!
//! Invariant: an option means the same for every noun. Runs on the main thread.

use clap::{Arg, ArgAction, Command, arg};

/// Names of the commands that [`super::run`] runs.
pub const NOUNS: [&str; 6] = ["user", "group", "policy", "key", "quota", "account"];

/// The commands with their verbs.
#[must_use]
pub fn commands() -> Vec<Command> {
    vec![user(), group(), policy(), key(), quota(), account()]
}

fn noun(name: &'static str, about: &'static str, verbs: Vec<Command>) -> Command {
    let server = |arg: Arg| arg.global(true).help_heading("Server");
    Command::new(name)
        .about(about)
        .subcommand_required(true)
        .arg_required_else_help(true)
        .subcommands(verbs)
        .args(
            [
                text(
                    "endpoint",
                    "URL",
                    "S3 port of the server [default: that of the server of --data, else http://127.0.0.1:9000] [env: AWS_ENDPOINT_URL, STRIA_LISTEN]",
                ),
                text("access-key", "KEY", "Access key to ask with [env: AWS_ACCESS_KEY_ID]"),
                text("secret-key", "SECRET", "Its secret [env: AWS_SECRET_ACCESS_KEY]"),
                text(
                    "data",
                    "DIR",
                    "Without a key: the data directory whose root credentials are used [default: stria-data] [env: STRIA_DATA]",
                ),
                text("in-account", "ACCOUNT", "Work in another account, by its name or id, as the operator"),
                switch("json", "For machines"),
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
    switch("yes", "Do not ask")
}

/// The options that say what a new user or group may do.
fn rights() -> [Arg; 3] {
    [
        many(
            "can",
            "RIGHTS",
            "What is allowed, such as read:docs,write:docs/in: read, write, delete or all, then a bucket or a folder in it. `all` means its objects with their versions, uploads and tags, not the bucket itself",
        ),
        many("policy", "NAME", "A policy to attach, such as readonly; `stria policy list` shows all"),
        many("policy-file", "FILE", "A policy document of its own"),
    ]
}

/// The options that name a user, a group or a role.
fn whose() -> [Arg; 3] {
    [
        text("user", "NAME", "Of this user"),
        text("group", "NAME", "Of this group").conflicts_with("user"),
        text("role", "NAME", "Of this role").conflicts_with_all(["user", "group"]),
    ]
}

/// The verbs that change in plain words what a user or group may do.
fn rights_in_words(name: fn() -> Arg) -> [Command; 2] {
    let rights = || arg!(<RIGHTS> "Such as read:docs,write:docs/in");
    [
        Command::new("allow")
            .about("Allow something more in plain words")
            .arg(name())
            .arg(rights())
            .arg(switch("only", "Take back what was allowed in this way before")),
        Command::new("disallow").about("Take back what `allow` or --can gave").arg(name()).arg(rights()),
    ]
}

fn user() -> Command {
    let name: fn() -> Arg = || arg!(<NAME> "Name of the user");
    let add = Command::new("add")
        .about("Make a user with an access key, which is shown once")
        .after_help("Example:\n  stria user add ann --can read:docs,write:docs/in")
        .arg(name())
        .args(rights())
        .arg(many("group", "NAME", "A group that the user joins"));
    let [allow, disallow] = rights_in_words(name);
    noun(
        "user",
        "Make, show and remove users, who may do what their policies say",
        vec![
            add,
            Command::new("list").about("List all users"),
            Command::new("show").about("Show the groups, policies and keys of a user").arg(name()),
            allow,
            disallow,
            Command::new("remove").about("Remove a user with all keys and policies").arg(name()).arg(yes()),
            Command::new("disable").about("Refuse all access keys of a user until it is enabled").arg(name()),
            Command::new("enable").about("Take the access keys of a user again").arg(name()),
        ],
    )
}

fn group() -> Command {
    let name: fn() -> Arg = || arg!(<NAME> "Name of the group");
    let users = || arg!(<USER> ... "Names of users");
    let [allow, disallow] = rights_in_words(name);
    noun(
        "group",
        "Give many users the same rights",
        vec![
            Command::new("add").about("Make a group").arg(name()).args(rights()),
            Command::new("list").about("List all groups"),
            Command::new("show").about("Show the users and policies of a group").arg(name()),
            allow,
            disallow,
            Command::new("join").about("Add users to a group").arg(name()).arg(users()),
            Command::new("leave").about("Take users out of a group").arg(name()).arg(users()),
            Command::new("remove").about("Remove a group; its users stay").arg(name()).arg(yes()),
            Command::new("disable")
                .about("Let the policies of a group count for nobody until it is enabled")
                .arg(name()),
            Command::new("enable").about("Let the policies of a group count again").arg(name()),
        ],
    )
}

fn policy() -> Command {
    let name = || arg!(<NAME> "Name of the policy");
    let why = Command::new("why")
        .about("Say whether somebody may do something, and which statement decides that")
        .after_help("Example:\n  stria policy why --user ann --action GetObject --resource docs/k")
        .args(whose())
        .arg(
            text("key", "KEY", "With this access key, which may have an end and fewer rights than its user")
                .conflicts_with_all(["user", "group", "role"]),
        )
        .arg(
            text(
                "action",
                "ACTION",
                "What S3 is asked for, such as GetObject or HeadBucket, or an action of another service such as iam:GetUser",
            )
            .required(true),
        )
        .arg(text(
            "resource",
            "RESOURCE",
            "BUCKET, BUCKET/KEY, s3://BUCKET/KEY or an ARN; all resources when it is left out",
        ))
        .arg(many("context", "KEY=VALUE", "A fact of the request, such as aws:SourceIp=192.0.2.1"));
    noun(
        "policy",
        "Show, change and explain policies",
        vec![
            Command::new("list").about("List the policies that can be attached"),
            Command::new("show").about("Show the document of a policy").arg(name()).args(whose()),
            Command::new("put")
                .about("Make a policy that can be attached, or change it for all who have it")
                .arg(name())
                .arg(arg!(<FILE> "The document, in the JSON of AWS")),
            Command::new("remove")
                .about("Remove a policy, also from those who have it")
                .arg(name())
                .arg(yes()),
            Command::new("attach").about("Give a policy to a user, group or role").arg(name()).args(whose()),
            Command::new("detach")
                .about("Take a policy from a user, group or role")
                .arg(name())
                .args(whose()),
            why,
        ],
    )
}

fn key() -> Command {
    let id = || arg!(<KEY> "The access key");
    let add = Command::new("add")
        .about("Make an access key, which is shown once")
        .after_help(
            "Example:\n  stria key add --user ann --for 30d --can read:docs --description \"nightly copy\"",
        )
        .arg(text("user", "NAME", "The user who gets the key"))
        .arg(
            switch("root", "Make a key of the root user, who may do everything in the account")
                .conflicts_with("user"),
        )
        .arg(text("for", "TIME", "How long the key works, such as 12h or 30d; for ever, when it is left out"))
        .arg(text("can", "RIGHTS", "Of what the user may do, only this, such as read:docs"))
        .arg(text("policy-file", "FILE", "The same as a policy document").conflicts_with("can"))
        .arg(text("description", "TEXT", "What the key is for"));
    let limit = Command::new("limit")
        .about("Limit how fast an access key may be used; what is not named stays as it is")
        .arg(id())
        .arg(text("requests", "N", "Requests a second; none lifts the limit"))
        .arg(text("bytes", "SIZE", "Bytes a second, such as 10M; none lifts the limit"));
    noun(
        "key",
        "Make, limit and remove access keys",
        vec![
            add,
            Command::new("list").about("List access keys").arg(text(
                "user",
                "NAME",
                "Only those of this user",
            )),
            Command::new("remove").about("Remove an access key").arg(id()),
            Command::new("disable").about("Refuse an access key until it is enabled").arg(id()),
            Command::new("enable").about("Take an access key again").arg(id()),
            limit,
        ],
    )
}

fn quota() -> Command {
    let target = || {
        [
            Arg::new("BUCKET").help("Name of the bucket"),
            text("user", "NAME", "All buckets that this user made, whoever writes to them")
                .conflicts_with("BUCKET"),
            switch("account", "Everything in the account").conflicts_with_all(["BUCKET", "user"]),
        ]
    };
    noun(
        "quota",
        "Limit what buckets, users and accounts may hold",
        vec![
            Command::new("set")
                .about("Set the limit of a bucket, a user or the account; what is not named stays as it is")
                .args(target())
                .arg(text("bytes", "SIZE", "Most bytes, such as 10G; none lifts the limit"))
                .arg(text("objects", "N", "Most objects, such as 1M; none lifts the limit")),
            Command::new("show").about("Show a limit, and how much is used").args(target()),
            Command::new("list").about("List all limits"),
            Command::new("remove").about("Remove a limit").args(target()),
        ],
    )
}

fn account() -> Command {
    noun(
        "account",
        "Make accounts that share nothing with each other; for the operator",
        vec![
            Command::new("add")
                .about("Make an account with a root user, whose access key is shown once")
                .arg(arg!(<NAME> "Name of the account")),
            Command::new("list").about("List all accounts"),
            Command::new("remove")
                .about("Remove an account that owns nothing any more")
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
