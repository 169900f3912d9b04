//! The commands `stria remote`, `queue`, `changes`, `inventory`, `replication`, `site`, `kms` and
//! `tier`.
//!
//! They call the management routes below `/-/v1/` of the S3 port. With `--json` they print the
//! server's response unchanged.

/// Formats a table of `rows`, with a column for each of the named fields.
macro_rules! table {
    ($name:literal, $rows:expr; $($field:ident $(.$inner:ident)?),+) => {{
        let columns = &[$(concat!(stringify!($field) $(, ".", stringify!($inner))?)),+];
        let mut table = $crate::table::Table::new($name, columns);
        for row in $rows {
            table.push(vec![$(super::cell(&row.$field $(.$inner)?)),+]);
        }
        table.to_text()
    }};
}

mod bucket;
mod flags;
mod kms;
mod remote;
mod site;
mod tier;

use std::{io::Write, time::Duration};

use clap::ArgMatches;
pub use flags::{NOUNS, commands};
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use serde_json::{Value, json};
use stria_api::routes::Call;
use stria_client::Request;

use super::iam::{IamError, client::Client, confirm, given, required};

/// Hints for the server's error codes.
const HINTS: [(&str, &str); 9] = [
    ("NoSuchTier", "`stria tier list` shows the tiers"),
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
    ("NoSuchSite", "`stria site list` shows the sites"),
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
    let mut invocation = Invocation { client: Client::new(flags)?, flags };
    if matches!(verb, "test" | "run" | "promote" | "remove" | "retry" | "purge" | "skip" | "rewrap") {
        // These take as long as a remote or a backlog needs.
        invocation.client.timeout = Duration::from_secs(30 * 86_400);
    }
    if let Some(consequence) = consequence(noun, verb, flags) {
        confirm(flags, &consequence)?;
    }
    let outcome = match noun {
        "remote" => remote::run(&invocation, verb),
        "queue" => bucket::queue(&invocation, verb),
        "changes" => bucket::changes(&invocation, verb),
        "inventory" => bucket::run_inventory(&invocation),
        "replication" => bucket::resync(&invocation),
        "lifecycle" => bucket::lifecycle(&invocation, verb),
        "kms" => kms::run(&invocation, verb),
        "tier" => tier::run(&invocation, verb),
        _ => site::run(&invocation, verb),
    };
    outcome.map_err(|error| match HINTS.iter().find(|(code, _)| error.is(code)) {
        Some((_, hint)) if !error.to_string().contains("hint:") => format!("{error}\nhint: {hint}").into(),
        _ => error,
    })
}

/// Returns what a command would destroy, if anything.
fn consequence(noun: &str, verb: &str, flags: &ArgMatches) -> Option<String> {
    let is_forced = matches!(flags.try_get_one("force"), Ok(Some(true)));
    let name = || required(flags, "NAME");
    Some(match (noun, verb, is_forced) {
        ("kms", "retire", _) => {
            format!("This destroys a version of key {}, which older backups may need", name())
        }
        ("site", "remove", false) => {
            format!("Site {} can rejoin only as a new store without buckets", name())
        }
        ("site", "remove", true) => {
            format!("The unsent writes and local buckets of site {} are given up", name())
        }
        ("site", "promote", true) => "Changes that the present primary has not sent may be lost".to_owned(),
        ("remote", "remove", true) => format!("The work that is queued for remote {} is discarded", name()),
        _ => return None,
    })
}

impl Invocation<'_> {
    /// Returns the request for the route `C`. `arguments` name the required arguments that fill its
    /// path, and `--force` is passed on if the command has it.
    fn request<C: Call>(&self, arguments: &[&str], body: &C::Request) -> Request {
        let values = Vec::from_iter(arguments.iter().map(|argument| required(self.flags, argument)));
        let is_forced = matches!(self.flags.try_get_one("force"), Ok(Some(true)));
        let request =
            Request::encoded(C::METHOD, &C::path(&values)).query_if("force", is_forced.then_some("true"));
        match json!(body) {
            Value::Null => request,
            body => request.header("content-type", "application/json").body(body.to_string()),
        }
    }

    /// Calls the route `C`; see [`Self::request`].
    fn call<C: Call>(&self, arguments: &[&str], body: &C::Request) -> Result<C::Response, IamError> {
        self.client.json(self.request::<C>(arguments, body))
    }

    /// Calls a route that takes long, and shows on a terminal that it is still at work.
    fn call_with_spinner<C: Call<Request = ()>>(
        &self,
        arguments: &[&str],
        activity: &str,
    ) -> Result<C::Response, IamError> {
        let style =
            ProgressStyle::with_template("{spinner} {msg} ({elapsed})").expect("the template is valid");
        let spinner = ProgressBar::new_spinner().with_style(style).with_message(activity.to_owned());
        spinner.enable_steady_tick(Duration::from_millis(100));
        let response = self.call::<C>(arguments, &());
        spinner.finish_and_clear();
        response
    }

    /// Returns a required argument.
    fn name(&self, argument: &str) -> String {
        required(self.flags, argument).to_owned()
    }

    /// Returns an optional argument.
    fn given(&self, argument: &str) -> Option<String> {
        given(self.flags, argument).map(str::to_owned)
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
    fn print(&self, response: &impl Serialize, text: &str) -> Result<(), IamError> {
        let output =
            if self.flags.get_flag("json") { &format!("{:#}", json!(response)) } else { text.trim_end() };
        let _ = writeln!(std::io::stdout(), "{output}");
        Ok(())
    }
}

/// Converts a field to the cell of a table.
fn cell(field: &impl Serialize) -> Value {
    match json!(field) {
        // Keys and errors come from other parties, so they must not control the terminal.
        Value::String(text) => text.replace(char::is_control, "\u{fffd}").into(),
        other => other,
    }
}
