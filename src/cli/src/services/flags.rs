//! The flags and subcommands of the commands in this folder.

use clap::{Arg, Command, arg};

use crate::{switch, target};

/// Names of the commands that [`super::run`] runs.
pub const NOUNS: [&str; 9] =
    ["remote", "queue", "changes", "inventory", "replication", "lifecycle", "site", "kms", "tier"];

const REMOTE_URLS: &str = "\
URLs:
  https://HOST/PATH                           webhook
  s3+https://HOST                             S3 endpoint, for replication and tiers
  sqs+https://HOST/ACCOUNT/QUEUE              Amazon SQS
  sns+https://HOST/TOPIC_ARN                  Amazon SNS
Only the operator may add these:
  nats://HOST/SUBJECT[?jetstream]
  kafka://HOST[,HOST]/TOPIC[?sasl=plain|scram-sha-256|scram-sha-512]
  amqp://HOST/VHOST?exchange=E&routing_key=K
  mqtt://HOST/TOPIC
  redis://HOST/DB?stream=S
  postgres://HOST/DB?table=T
  vault+https://HOST/MOUNT                    transit engine of Vault or OpenBao, for `stria kms`
  kms+https://HOST                            AWS KMS, for `stria kms`

Example:
  stria remote add hook https://example.com/events --secret-file hook.key";

/// Returns the commands with their verbs.
#[must_use]
pub fn commands() -> Vec<Command> {
    vec![remote(), queue(), changes(), inventory(), replication(), lifecycle(), site(), kms(), tier()]
}

fn noun(name: &'static str, about: &'static str, verbs: impl IntoIterator<Item = Command>) -> Command {
    let command = Command::new(name).about(about).subcommand_required(true).arg_required_else_help(true);
    target::with_flags(command.subcommands(verbs))
}

/// The verb that lists; it was named `status`.
fn list(about: &'static str) -> Command {
    Command::new("list").alias("status").about(about)
}

fn yes() -> Arg {
    switch("yes", "Do not ask for confirmation")
}

fn of_bucket(name: &'static str, about: &'static str) -> Command {
    Command::new(name).about(about).arg(arg!(<BUCKET> "Name of the bucket"))
}

fn secret_file() -> Arg {
    arg!(--"secret-file" <FILE> "Read the secret from this file, which keeps it out of the process list")
        .conflicts_with("secret")
}

fn ca_file() -> Arg {
    arg!(--"ca-file" <FILE> "Also trust the certificates in this PEM file")
}

fn remote() -> Command {
    let named = |name, about| Command::new(name).about(about).arg(arg!(<NAME> "Name of the remote"));
    let add = named("add", "Add a remote, or replace its settings and keep its queues").after_help(REMOTE_URLS).args([
        arg!(<URL> "Address of the remote, without credentials"),
        arg!(--user <USER> "Access key or user name"),
        arg!(--secret <SECRET> "Secret key or password; for a webhook, the key of its signatures"),
        secret_file(),
        arg!(--login <METHOD> "Obtain credentials that expire, and renew them (operator only)")
            .value_parser(["file", "approle", "kubernetes", "assume-role", "web-identity", "instance"]),
        arg!(--"login-role" <ROLE> "Name of the Vault role, or ARN of the AWS role").requires("login"),
        arg!(--"login-file" <PATH> "Path of the token or the credentials on every host").requires("login"),
        arg!(--"login-at" <PLACE> "Mount of Vault's login method, or URL of STS or the metadata service").requires("login"),
        arg!(--region <REGION> "Sign S3, SQS and SNS requests for this region"),
        arg!(--header <HEADER> ... "Add a header to every request, such as 'Authorization: Bearer T'"),
        switch("tls", "Connect to a broker over TLS"),
        ca_file(),
        arg!(--"on-full" <POLICY> "When a queue is full, drop events and report the gap, or block writes")
            .value_parser(["drop", "block"])
            .default_value("drop"),
        switch("shared", "Let all accounts use the remote (operator only)"),
        arg!(--grant <GRANT> ... "Let an account replicate to buckets of a shared S3 remote: ACCOUNT:BUCKET or ACCOUNT:PREFIX*")
            .requires("shared"),
    ]);
    let remove = named("remove", "Remove a remote")
        .arg(switch("force", "Remove it although it is in use, and discard its queued work"))
        .arg(yes());
    noun(
        "remote",
        "Manage the external endpoints that receive events and replicas",
        [
            add,
            Command::new("list").about("List the remotes and their states"),
            named("test", "Send a test event, or check the credentials of an S3 remote; exit 1 on failure"),
            named("pause", "Stop deliveries; new work is queued"),
            named("resume", "Resume deliveries"),
            remove,
        ],
    )
}

fn queue() -> Command {
    let destination = "Name of the remote or site, or :BUCKET for a destination bucket in this store";
    let of_queue =
        |name, about| of_bucket(name, about).arg(arg!(--remote <NAME>).help(destination).required(true));
    noun(
        "queue",
        "Inspect the queues of events, replication and restores",
        [
            Command::new("list")
                .about("Show the backlog of each queue")
                .arg(arg!([BUCKET] "Show only the queues of this bucket")),
            of_queue("pending", "List the entries that are next"),
            of_queue("skip", "Move the pending entries to the failed list"),
            of_queue("failed", "List the entries that the destination has refused"),
            of_queue("retry", "Queue the failed entries again"),
            of_queue("purge", "Discard the failed entries").arg(yes()),
        ],
    )
}

fn changes() -> Command {
    let follow = of_bucket("follow", "Print changes as they happen, one JSON record per line").args([
        arg!(--from <POSITION> "Start at `oldest`, `now`, an RFC 3339 time or a cursor").default_value("now"),
        arg!(--prefix <PREFIX> "Print only changes of keys with this prefix"),
        arg!(--"cursor-file" <FILE> "Save the position in this file, and resume from it if it exists"),
        switch("once", "Exit when there are no more changes"),
    ]);
    noun(
        "changes",
        "Record and read the resumable change feed of a bucket",
        [
            of_bucket("enable", "Start recording changes, or set how long they are kept")
                .arg(arg!(--keep <TIME> "Time for which changes are kept").default_value("24h")),
            of_bucket("disable", "Stop recording changes, and discard those recorded"),
            follow,
        ],
    )
}

fn inventory() -> Command {
    let run = of_bucket("run", "Write an inventory report now, and wait for it")
        .arg(arg!(<ID> "Id of the bucket's inventory configuration"));
    noun("inventory", "Run inventory reports", [run])
}

fn replication() -> Command {
    let resync = of_bucket("resync", "Send all versions that match the bucket's rules again");
    noun("replication", "Manage bucket replication", [resync])
}

fn lifecycle() -> Command {
    let status = list("Show whether the rules of each bucket are active or paused");
    let resume = Command::new("resume")
        .about("Let paused rules expire and transition objects again, including those that are overdue")
        .arg(arg!([BUCKET] "Resume only the rules of this bucket"));
    noun("lifecycle", "Resume the lifecycle rules of a restored store (operator only)", [status, resume])
}

fn site() -> Command {
    let named = |name, about| Command::new(name).about(about).arg(arg!(<NAME> "The site's --site"));
    let add = named("add", "Link a store that has no buckets as a new site").args([
        arg!(<URL> "URL of the site's S3 port"),
        arg!(--user <KEY> "Root access key of the new site; it is used only once").required(true),
        arg!(--secret <SECRET> "Its secret").required_unless_present("secret-file"),
        secret_file(),
        ca_file(),
        switch("read-only", "Make the site refuse writes from clients"),
    ]);
    let bucket = of_bucket("bucket", "Show or set where a bucket is written and stored").args([
        arg!(--mode <MODE> "active: every site writes; home: only the home site writes; local: no copy leaves the home site")
            .value_parser(["active", "home", "local"]),
        arg!(--home <SITE> "Make this site the bucket's home").requires("mode"),
    ]);
    noun(
        "site",
        "Manage replication between regions (operator only)",
        [
            add,
            list("Show the state, lag and clock offset of each site"),
            bucket,
            of_bucket("conflicts", "List the concurrent writes of the last 30 days"),
            Command::new("promote")
                .about("Make this site the primary, after the present one has sent all its writes")
                .arg(switch("force", "Do not wait for the present primary; use this if it is lost"))
                .arg(yes()),
            named("remove", "Unlink a site, after it has sent all its writes")
                .arg(switch("force", "Give up its unsent writes and local buckets; use this if it is lost"))
                .arg(yes()),
            Command::new("resync").about("Send all versions to the other sites again"),
        ],
    )
}

fn kms() -> Command {
    let named =
        |name, about| Command::new(name).about(about).arg(arg!(<NAME> "The key's name in SSE-KMS requests"));
    let add = named("add", "Create a key that only an external key service can decrypt").args([
        arg!(--remote <NAME> "A remote whose URL starts with vault+ or kms+").required(true),
        arg!(--key <ID> "The service's name, id or ARN of its own key").required(true),
        arg!(--account <ACCOUNT> ... "Also let this account's buckets use the key, which may exist already"),
        arg!(--revoke <ACCOUNT> ... "No longer let this account use the key for new objects")
            .conflicts_with("account"),
    ]);
    let rotate = named("rotate", "Activate a new version of a key for new objects")
        .mut_arg("NAME", |name| name.required(false).required_unless_present("root"))
        .arg(
            switch("root", "Move the stored secrets to the last line of the key file").conflicts_with("NAME"),
        );
    let rewrap = Command::new("rewrap")
        .about("Move all objects and stored secrets to the active versions of their keys");
    let retire = named("retire", "Destroy a version that a rewrap has left unused; NAME may be `root`")
        .arg(arg!(<ID> "Id of the version, as `stria kms list` shows it"))
        .arg(yes());
    let status = list("List the keys, their versions and the rows that use them");
    noun(
        "kms",
        "Manage root keys, and SSE-KMS keys that Vault, OpenBao or AWS KMS protects",
        [add, rotate, rewrap, retire, status],
    )
}

fn tier() -> Command {
    let of_class = |name, about| {
        Command::new(name).about(about).arg(arg!(<CLASS> "A storage class, such as STANDARD_IA or GLACIER"))
    };
    let set = of_class("set", "Store the objects of a storage class at an S3 endpoint").args([
        arg!(--remote <NAME> "A remote whose URL starts with s3+").required(true),
        arg!(--bucket <BUCKET> "An existing bucket at that remote").required(true),
        arg!(--prefix <PREFIX> "Put all objects below this prefix"),
        arg!(--gzip <LEVEL> "Compress at this level; 0 turns compression off [default: 6]")
            .value_parser(clap::value_parser!(u32).range(0..=9)),
    ]);
    noun(
        "tier",
        "Manage the cold tiers of storage classes (operator only)",
        [
            set,
            of_class("remove", "Remove a tier that no longer has any data"),
            of_class("take-over", "Let a restored store change a tier in place of its original")
                .arg(switch("force", "Confirm that no other store needs the tier")),
            of_bucket(
                "run",
                "Apply a bucket's lifecycle rules and move its cold objects now, and wait for that",
            ),
            list("Show the objects and bytes in each tier"),
        ],
    )
}
