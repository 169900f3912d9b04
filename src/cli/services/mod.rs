//! The commands `stria remote`, `queue`, `changes`, `inventory`, `replication`, `site`, `kms`,
//! `tier`, `snapshot` and `history`.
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

pub mod bucket;
pub mod history;
pub mod kms;
pub mod remote;
pub mod site;
pub mod snapshot;
pub mod tier;

use std::{process::ExitCode, time::Duration};

use clap::Subcommand;
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use serde_json::{Value, json};
use stria_api::{client::ApiClient, routes::Call};

use crate::{
    flags::{OnS3, Verbs},
    iam::IamError,
    output::{Format, Outcome, Report},
    target::Target,
};

/// The wait for a call that takes as long as a remote or a backlog needs.
const LONG_TIMEOUT: Duration = Duration::from_secs(30 * 86_400);

/// Hints for the server's error codes.
const HINTS: [(&str, &str); 10] = [
    ("NoSuchTier", "`stria tier list` shows the tiers"),
    (
        "TierInUse",
        "copy its objects to STANDARD or delete them, then run `stria tier run LOCAL_BUCKET`; \
         unused segments go after --tier-grace",
    ),
    ("AddressNotAllowed", "the operator can allow a private network with `stria serve --egress-allow CIDR`"),
    ("ChangesNotEnabled", "start recording with `stria bucket changes enable BUCKET`"),
    ("CursorExpired", "changes were missed; list the bucket, then follow it with --from now"),
    ("NoSuchConfiguration", "`aws s3api list-bucket-inventory-configurations` shows the ids"),
    ("NoSuchRemote", "`stria remote list` shows the remotes"),
    ("NoSuchSite", "`stria site list` shows the sites"),
    ("NoSuchSnapshot", "`stria snapshot list BUCKET` shows the snapshots"),
    ("WiderAccess", "check who may read them, and then pass --allow-wider-access"),
];

/// A command of this module with the verbs `V`.
pub type ServiceCommand<V> = OnS3<Verbs<V>>;

/// Runs the verb of a command with `work`, and prints its report.
pub fn run<V: Subcommand>(
    command: ServiceCommand<V>,
    work: fn(V, &mut Services) -> Result<Report, IamError>,
) -> Outcome<ExitCode> {
    run_with_context(command, |verb, services, _, _| work(verb, services))
}

/// Like [`run`], for work that also calls the admin port, or prints before it ends.
pub fn run_with_context<V: Subcommand>(
    command: ServiceCommand<V>,
    work: impl FnOnce(V, &mut Services, &Target, Format) -> Result<Report, IamError>,
) -> Outcome<ExitCode> {
    command.run_with_format(|args, target, format| {
        work(args.verb, &mut Services(target.client(1)?), target, format).map_err(with_hint)
    })
}

/// Adds the hint for the error's code, unless it has one.
pub fn with_hint(error: IamError) -> Box<dyn std::error::Error> {
    match HINTS.iter().find(|(code, _)| error.is(code)) {
        Some((_, hint)) if !error.to_string().contains("hint:") => format!("{error}\nhint: {hint}").into(),
        _ => error.into(),
    }
}

/// Calls the routes of the S3 port for a command.
pub struct Services(ApiClient);

impl Services {
    fn call<C: Call>(&self, values: &[&str], body: &C::Request) -> Result<C::Response, IamError> {
        Ok(self.0.call_with::<C>(values, &[], body)?)
    }

    /// Calls a route that may take long.
    fn wait_for<C: Call<Request = ()>>(&mut self, values: &[&str]) -> Result<C::Response, IamError> {
        self.force_if::<C>(false, values)
    }

    /// Like [`Self::wait_for`], for a route that takes `force`.
    fn force_if<C: Call<Request = ()>>(
        &mut self,
        force: bool,
        values: &[&str],
    ) -> Result<C::Response, IamError> {
        self.wait_with_flag::<C>("force", force, values)
    }

    /// Like [`Self::wait_for`], for a route that takes the query parameter `flag`.
    fn wait_with_flag<C: Call<Request = ()>>(
        &mut self,
        flag: &str,
        is_set: bool,
        values: &[&str],
    ) -> Result<C::Response, IamError> {
        self.0.timeout = LONG_TIMEOUT;
        Ok(self.0.call_with::<C>(values, is_set.then_some((flag, "true")).as_slice(), &())?)
    }
}

/// Shows on a terminal that `work` is still running.
fn with_spinner<T>(activity: &str, work: impl FnOnce() -> T) -> T {
    let style = ProgressStyle::with_template("{spinner} {msg} ({elapsed})").expect("the template is valid");
    let spinner = ProgressBar::new_spinner().with_style(style).with_message(activity.to_owned());
    spinner.enable_steady_tick(Duration::from_millis(100));
    let result = work();
    spinner.finish_and_clear();
    result
}

/// Converts a field to the cell of a table.
fn cell(field: &impl Serialize) -> Value {
    match json!(field) {
        // Keys and errors come from other parties, so they must not control the terminal.
        Value::String(text) => text.replace(char::is_control, "\u{fffd}").into(),
        other => other,
    }
}
