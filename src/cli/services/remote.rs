//! `stria remote`: manages the external endpoints of an account.

use clap::{Args, Subcommand};
use serde_json::json;
use stria_api::{
    remotes::{OnFull, RemoteSettings},
    routes::*,
};
use stria_client::Login;

use super::Services;
use crate::{
    flags::{Confirmation, read_file},
    iam::IamError,
    other_store::RemoteStore,
    output::Report,
};

const NOTES: &str = "\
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

For a broker, the access key and its secret are the user name and the password. A webhook signs
with the secret. The REMOTE_ variables apply only to an S3 endpoint without --login.

Example:
  stria remote add hook https://example.com/events --remote-secret-file hook.key";

#[derive(Subcommand)]
pub enum RemoteVerb {
    /// Add a remote, or replace its settings and keep its queues
    Add(Box<AddArgs>),
    /// List the remotes and their states
    List,
    /// Send a test event, or check the credentials of an S3 remote; exit 1 on failure
    Test {
        /// Name of the remote
        name: String,
    },
    /// Stop deliveries; new work is queued
    Pause {
        /// Name of the remote
        name: String,
    },
    /// Resume deliveries
    Resume {
        /// Name of the remote
        name: String,
    },
    /// Remove a remote
    Remove {
        /// Name of the remote
        name: String,
        /// Remove it although it is in use, and discard its queued work
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

#[derive(Args)]
#[command(after_help = NOTES)]
pub struct AddArgs {
    /// Name of the remote
    name: String,
    /// Address of the remote, without credentials
    url: String,
    #[command(flatten)]
    store: RemoteStore,
    /// Obtain credentials that expire, and renew them (operator only)
    #[arg(long, value_name = "METHOD")]
    #[arg(value_parser = ["file", "approle", "kubernetes", "assume-role", "web-identity", "instance"])]
    login: Option<String>,
    /// Name of the Vault role, or ARN of the AWS role
    #[arg(long, value_name = "ROLE", requires = "login")]
    login_role: Option<String>,
    /// Path of the token or the credentials on every host
    #[arg(long, value_name = "PATH", requires = "login")]
    login_file: Option<String>,
    /// Mount of Vault's login method, or URL of STS or the metadata service
    #[arg(long, value_name = "PLACE", requires = "login")]
    login_at: Option<String>,
    /// Add a header to every request, such as 'Authorization: Bearer T'
    #[arg(long)]
    header: Vec<String>,
    /// Connect to a broker over TLS
    #[arg(long)]
    tls: bool,
    /// Also trust the certificates in this PEM file
    #[arg(long, value_name = "FILE")]
    ca_file: Option<String>,
    /// When a queue is full, drop events and report the gap, or block writes and deletions
    #[arg(long, value_name = "POLICY", default_value = "drop", value_parser = ["drop", "block"])]
    on_full: String,
    /// Let all accounts use the remote (operator only)
    #[arg(long)]
    shared: bool,
    /// Let an account replicate to buckets of a shared S3 remote: ACCOUNT:BUCKET or ACCOUNT:PREFIX*
    #[arg(long, requires = "shared")]
    grant: Vec<String>,
}

pub fn run(verb: RemoteVerb, services: &mut Services) -> Result<Report, IamError> {
    Ok(match verb {
        RemoteVerb::Add(args) => add(*args, services)?,
        RemoteVerb::List => {
            let list = services.call::<ListRemotes>(&[], &())?;
            let mut shown = table!("remotes", &list.remotes; name, kind, state, url, arn, last_error);
            if list.remotes.is_empty() {
                shown.push_str("To add one: stria remote add NAME URL");
            }
            Report::new(shown, &list)
        }
        RemoteVerb::Test { name } => {
            let result = services.wait_for::<TestRemote>(&[&name])?;
            let Some(error) = &result.error else {
                return Ok(Report::new(format!("Remote {name} works."), &result));
            };
            eprintln!("error: the test of remote {name} failed: {error}");
            Report::new("", &result).with_status(1)
        }
        RemoteVerb::Pause { name } => Report::new(
            format!("Paused remote {name}; its work is queued. To resume: stria remote resume {name}"),
            services.call::<PauseRemote>(&[&name], &())?,
        ),
        RemoteVerb::Resume { name } => {
            Report::new(format!("Resumed remote {name}."), services.call::<ResumeRemote>(&[&name], &())?)
        }
        RemoteVerb::Remove { name, force, confirmation } => {
            if force {
                confirmation.ask(&format!("The work that is queued for remote {name} is discarded"))?;
            }
            Report::new(
                format!("Removed remote {name}."),
                services.force_if::<DeleteRemote>(force, &[&name])?,
            )
        }
    })
}

fn add(args: AddArgs, services: &Services) -> Result<Report, IamError> {
    let headers = args.header.iter().map(|header| {
        let (name, value) = header.split_once(':')?;
        Some((name.trim().to_owned(), value.trim().to_owned()))
    });
    let headers: Option<Vec<_>> = headers.collect();
    // A broker would receive the secret of the variables as its password.
    let (key, region) = match args.url.starts_with("s3+") && args.login.is_none() {
        true => (args.store.key.for_server()?, args.store.region()),
        false => (args.store.key.of_flags()?, args.store.remote_region),
    };
    let login = args.login.map(|method| Login {
        method: serde_json::from_value(json!(method)).expect("clap checks it"),
        role: args.login_role,
        file: args.login_file,
        at: args.login_at,
    });
    let settings = RemoteSettings {
        url: args.url,
        user: key.access_key,
        secret: key.secret_key,
        login,
        region,
        headers: headers.ok_or_else(|| "invalid value for --header\nhint: use 'Name: value'".to_owned())?,
        tls: args.tls,
        ca_pem: args.ca_file.as_deref().map(read_file).transpose()?,
        on_full: if args.on_full == "block" { OnFull::Block } else { OnFull::Drop },
        shared: args.shared,
        grants: args.grant,
    };
    let name = &args.name;
    let remote = services.call::<PutRemote>(&[name], &settings)?;
    let usage = match remote.kind.as_deref() {
        Some("s3") => format!("In replication rules, name a bucket there as arn:aws:s3:{name}::BUCKET"),
        Some("vault" | "kms") => format!("To create a key: stria kms add NAME --remote {name} --key ID"),
        _ => format!("In notification rules, name it as {}", remote.arn),
    };
    Ok(Report::new(format!("Saved remote {name}. {usage}\nTo test it: stria remote test {name}"), &remote))
}
