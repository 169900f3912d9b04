//! The commands `stria remote`, `queue`, `changes`, `inventory`, `replication`, `site`, `kms` and
//! `tier`.
//!
//! They call the management routes below `/-/v1/` of the S3 port. With `--json` they print the
//! server's response unchanged.

mod bucket;
mod flags;
mod kms;
mod remote;
mod site;
mod tier;

use std::io::Write;

use clap::ArgMatches;
pub use flags::{NOUNS, commands};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::Value;
use stria_http::percent::{Keep, encode};

use super::{
    iam::{IamError, client::Client, given, required},
    table::Table,
};

/// Hints for the server's error codes.
const HINTS: [(&str, &str); 9] = [
    ("NoSuchTier", "`stria tier status` shows the tiers"),
    (
        "TierInUse",
        "delete its objects or copy them to STANDARD, then run `stria tier run LOCAL_BUCKET`; \
         unused segments go after --tier-grace",
    ),
    ("AddressNotAllowed", "the operator can allow a private network with `stria serve --egress-allow CIDR`"),
    ("ChangesNotEnabled", "start recording with `stria changes enable BUCKET`"),
    ("CursorExpired", "changes were missed; list the bucket, then follow it with --from now"),
    ("NoSuchConfiguration", "`aws s3api list-bucket-inventory-configurations` shows the ids"),
    ("NoSuchRemote", "`stria remote list` shows the remotes"),
    ("NoSuchSite", "`stria site status` shows the sites"),
    (
        "RemoteInUse",
        "remove the rules that name it and wait for `stria queue list` to drain, or pass --force",
    ),
];

/// One run of a command.
struct Invocation<'a> {
    client: Client,
    flags: &'a ArgMatches,
}

/// Runs the command `noun` and prints its result.
///
/// # Errors
/// If the arguments are invalid, or the server is unreachable or refuses.
///
/// # Panics
/// If `matches` do not come from [`commands`].
pub fn run(noun: &str, matches: &ArgMatches) -> Result<(), IamError> {
    let (verb, flags) = matches.subcommand().expect("clap demands a verb");
    let mut invocation = Invocation { client: Client::new(flags, &|name| std::env::var(name).ok())?, flags };
    if matches!(verb, "test" | "run" | "promote" | "retry" | "purge" | "rewrap") {
        // These take as long as a remote or a backlog needs.
        invocation.client.set_timeout(None);
    }
    let outcome = match noun {
        "remote" => remote::run(&invocation, verb),
        "queue" => bucket::queue(&invocation, verb),
        "changes" => bucket::changes(&invocation, verb),
        "inventory" => bucket::run_inventory(&invocation),
        "replication" => bucket::resync(&invocation),
        "kms" => kms::run(&invocation, verb),
        "tier" => tier::run(&invocation, verb),
        _ => site::run(&invocation, verb),
    };
    outcome.map_err(|error| match HINTS.iter().find(|(code, _)| error.is(code)) {
        Some((_, hint)) if !error.to_string().contains("hint:") => format!("{error}\nhint: {hint}").into(),
        _ => error,
    })
}

impl Invocation<'_> {
    /// Calls a route below `/-/v1/` without a body.
    fn call(&self, method: &str, route: &str) -> Result<Value, IamError> {
        self.client.json(method, &format!("/-/v1/{route}"), &Value::Null)
    }

    /// Posts to a route that takes long, and shows on a terminal that it is still at work.
    fn call_with_spinner(&self, route: &str, activity: &str) -> Result<Value, IamError> {
        let style =
            ProgressStyle::with_template("{spinner} {msg} ({elapsed})").expect("the template is valid");
        let spinner = ProgressBar::new_spinner().with_style(style).with_message(activity.to_owned());
        spinner.enable_steady_tick(std::time::Duration::from_millis(100));
        let response = self.call("POST", route);
        spinner.finish_and_clear();
        response
    }

    fn put(&self, route: &str, body: &Value) -> Result<Value, IamError> {
        self.client.json("PUT", &format!("/-/v1/{route}"), body)
    }

    /// Returns a required argument, as given and percent-encoded.
    fn name(&self, argument: &str) -> (&str, String) {
        let name = required(self.flags, argument);
        (name, escape(name))
    }

    /// Returns the query that `--force` stands for.
    fn force(&self) -> &'static str {
        if self.flags.get_flag("force") { "?force=true" } else { "" }
    }

    /// Returns the content of the file that a flag names.
    fn file(&self, flag: &str) -> Result<Option<String>, IamError> {
        let read =
            |path| std::fs::read_to_string(path).map_err(|error| format!("cannot read {path}: {error}"));
        Ok(given(self.flags, flag).map(read).transpose()?)
    }

    fn secret(&self) -> Result<Option<String>, IamError> {
        let from_file = self.file("secret-file")?.map(|text| text.trim_end_matches(['\r', '\n']).to_owned());
        Ok(from_file.or_else(|| given(self.flags, "secret").map(str::to_owned)))
    }

    /// Prints `response` with `--json`, and `text` otherwise.
    fn print(&self, response: &Value, text: &str) {
        let output = if self.flags.get_flag("json") { &format!("{response:#}") } else { text.trim_end() };
        let _ = writeln!(std::io::stdout(), "{output}");
    }
}

pub(super) fn escape(text: &str) -> String {
    let mut escaped = Vec::new();
    encode(text.as_bytes(), Keep::Unreserved, &mut escaped);
    String::from_utf8(escaped).expect("escapes are ASCII")
}

/// Returns the elements of the array `name` of `response`.
fn items<'v>(response: &'v Value, name: &str) -> &'v [Value] {
    response[name].as_array().map_or(&[], Vec::as_slice)
}

/// Formats the array `name` of `response`. A column `a.b` shows the field `b` of the object `a`.
fn table(response: &Value, name: &'static str, columns: &'static [&'static str]) -> String {
    let mut table = Table::new(name, columns);
    for item in items(response, name) {
        let cell = |column: &&str| match column.split('.').fold(item, |value, field| &value[field]) {
            // Keys and errors come from other parties, so they must not control the terminal.
            Value::String(text) => text.replace(char::is_control, "\u{fffd}").into(),
            other => other.clone(),
        };
        table.push(columns.iter().map(cell).collect());
    }
    table.to_text()
}

/// Removes the null fields of an object, so that flags that were not given are not sent.
fn without_nulls(mut object: Value) -> Value {
    if let Value::Object(fields) = &mut object {
        fields.retain(|_, value| !value.is_null());
    }
    object
}
