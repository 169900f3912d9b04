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
pub mod group;
pub mod key;
pub mod permissions;
pub mod policy;
pub mod quota;
pub mod role;
pub mod user;

use std::process::ExitCode;

use clap::{Args, Subcommand};
use serde_json::Value;

use self::client::Client;
pub use self::client::IamError;
use crate::{
    flags::OnS3,
    output::{Outcome, Report},
};

/// An IAM command with the verbs `V`.
pub type IamCommand<V> = OnS3<InAccount<V>>;

#[derive(Args)]
pub struct InAccount<V: Subcommand> {
    #[command(subcommand)]
    verb: V,
    /// Act on another account, given by name or id (requires root)
    #[arg(long, global = true, value_name = "ACCOUNT", help_heading = "Server")]
    in_account: Option<String>,
}

/// Runs the verb of a command with `work`, and prints its report.
pub fn run<V: Subcommand>(
    command: IamCommand<V>,
    work: fn(V, &Client) -> Result<Report, IamError>,
) -> Outcome<ExitCode> {
    command.run(|args, target| {
        let mut client = Client { api: target.client(1)?, account: None };
        if let Some(wanted) = &args.in_account {
            client.account = Some(account::find(&client, wanted)?.0);
        }
        Ok(work(args.verb, &client)?)
    })
}

/// Returns instructions for using a new access key. This is the only time that its secret is shown.
fn key_lines(client: &Client, key: &Value) -> Vec<String> {
    let (id, secret) = (client::text(key, "AccessKeyId"), client::text(key, "SecretAccessKey"));
    vec![
        "The secret is shown only once. To use the key:".to_owned(),
        format!("  export AWS_ACCESS_KEY_ID={id}"),
        format!("  export AWS_SECRET_ACCESS_KEY={secret}"),
        format!("  export AWS_ENDPOINT_URL={}", client.api.server.endpoint),
    ]
}
