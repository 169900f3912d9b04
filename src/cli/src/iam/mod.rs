//! The IAM commands: `stria user`, `group`, `policy`, `key`, `quota` and `account`, one module
//! each.
//!
//! They use the IAM API of the S3 port, so they can do only what the given credentials allow. Each
//! reports what it did and suggests the next step.

pub mod account;
pub mod actions;
pub mod client;
pub mod entity;
pub mod explain;
pub mod flags;
pub mod group;
pub mod key;
pub mod permissions;
pub mod policy;
pub mod quota;
pub mod role;
pub mod user;

use std::io::{IsTerminal, Write};

use clap::ArgMatches;
use serde_json::Value;

use self::client::Client;
pub use self::client::IamError;

/// The output of a command, as text and as JSON.
pub struct Output {
    text: String,
    json: Value,
}

impl Output {
    /// Combines the text lines and the JSON value of a command's output.
    #[must_use]
    pub fn new(lines: Vec<String>, json: Value) -> Self {
        Self { text: lines.join("\n"), json }
    }

    /// Returns what is to be printed.
    #[must_use]
    pub fn render(self, flags: &ArgMatches) -> String {
        if flags.get_flag("json") { format!("{:#}", self.json) } else { self.text }
    }
}

/// Runs a command that `flags::commands` describes; `noun` is its name, such as `user`. Returns
/// what is to be printed.
///
/// # Errors
/// Why the command did not do what it was requested.
///
/// # Panics
/// When `matches` come from another command line than that of [`flags::commands`].
pub fn run(noun: &str, matches: &ArgMatches) -> Result<String, IamError> {
    let (verb, flags) = matches.subcommand().expect("clap demands a verb");
    let mut client = Client::new(flags)?;
    if let Some(wanted) = given(flags, "in-account") {
        client.account = Some(account::find(&client, wanted)?.0);
    }
    let run = match noun {
        "user" => user::run,
        "group" => group::run,
        "policy" => policy::run,
        "key" => key::run,
        "quota" => quota::run,
        "role" => role::run,
        _ => account::run,
    };
    Ok(run(&client, verb, flags)?.render(flags))
}

/// The value of an argument that has to be there.
pub(super) fn required<'f>(flags: &'f ArgMatches, name: &str) -> &'f str {
    flags.get_one::<String>(name).map(String::as_str).expect("clap demands it")
}

/// The value of an argument; `None` when it is not given.
pub(super) fn given<'f>(flags: &'f ArgMatches, name: &str) -> Option<&'f str> {
    flags.get_one::<String>(name).map(String::as_str)
}

/// Prompts for confirmation of an irreversible action, unless `--yes` is set.
pub(super) fn confirm(flags: &ArgMatches, consequence: &str) -> Result<(), IamError> {
    if flags.get_flag("yes") {
        return Ok(());
    }
    if !std::io::stdin().is_terminal() {
        return Err(IamError::Usage(format!(
            "{consequence}. Nothing was changed\nhint: pass --yes to confirm"
        )));
    }
    let _ = write!(std::io::stderr(), "{consequence}. Continue? [y/N] ");
    let mut answer = String::new();
    let is_yes = std::io::stdin().read_line(&mut answer).is_ok() && answer.trim().eq_ignore_ascii_case("y");
    if is_yes { Ok(()) } else { Err(IamError::Usage("nothing was changed".to_owned())) }
}

/// Returns instructions for using a new access key. This is the only time that its secret is shown.
fn key_lines(client: &Client, key: &Value) -> Vec<String> {
    let (id, secret) = (client::text(key, "AccessKeyId"), client::text(key, "SecretAccessKey"));
    vec![
        "The secret is shown only once. To use the key:".to_owned(),
        format!("  export AWS_ACCESS_KEY_ID={id}"),
        format!("  export AWS_SECRET_ACCESS_KEY={secret}"),
        format!("  export AWS_ENDPOINT_URL={}", client.server.endpoint),
    ]
}
