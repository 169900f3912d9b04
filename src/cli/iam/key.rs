//! `stria key`: manages access keys, optionally with an expiry or with fewer permissions than their
//! user.
//!
//! A secret is printed only once, when its key is created.

use std::collections::BTreeSet;

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use stria_base::counted;
use stria_config::parse_duration;

use super::{
    client::{Client, IamError, text},
    key_lines,
    permissions::{Allowed, Permission},
    policy,
    quota::{count, size},
    user::date,
};
use crate::{
    flags::{Confirmation, invalid_value},
    output::Report,
    table::Table,
};

#[derive(Subcommand)]
pub enum KeyVerb {
    /// Create an access key; the secret is shown only once
    Add(AddArgs),
    /// List access keys
    List {
        /// List only this user's keys
        #[arg(long, value_name = "NAME")]
        user: Option<String>,
    },
    /// Remove an access key
    Remove {
        /// The access key
        key: String,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Disable an access key
    Disable {
        /// The access key
        key: String,
    },
    /// Enable a disabled access key
    Enable {
        /// The access key
        key: String,
    },
    /// Set the rate limits of an access key; omitted limits are unchanged
    Limit {
        /// The access key
        key: String,
        /// Requests per second; `none` removes the limit
        #[arg(long, value_name = "N")]
        requests: Option<String>,
        /// Bytes per second, such as 10M; `none` removes the limit
        #[arg(long, value_name = "SIZE")]
        bytes: Option<String>,
    },
}

#[derive(Args)]
#[command(
    after_help = "Example:\n  stria key add --user ann --for 30d --can read:docs --description \"nightly copy\""
)]
pub struct AddArgs {
    /// Create the key for this user
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Create the key for the root user, which has full access to the account
    #[arg(long, conflicts_with = "user")]
    root: bool,
    /// Lifetime of the key, such as 12h or 30d [default: no expiry]
    #[arg(long = "for", value_name = "TIME")]
    lifetime: Option<String>,
    /// Restrict the key to these permissions of its user, such as read:docs
    #[arg(long, value_name = "PERMISSIONS")]
    can: Option<String>,
    /// Restrict the key with this policy document
    #[arg(long, value_name = "FILE", conflicts_with = "can")]
    policy_file: Option<String>,
    /// Create a bearer token for the APIs below /-/ instead of a secret key
    #[arg(long)]
    bearer: bool,
    /// Description of the key's purpose
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
}

pub fn run(verb: KeyVerb, client: &Client) -> Result<Report, IamError> {
    match verb {
        KeyVerb::Add(args) => add(client, &args),
        KeyVerb::List { user } => list(client, user.as_deref()),
        KeyVerb::Remove { key, confirmation } => remove(client, &key, &confirmation),
        KeyVerb::Disable { key } => set_active(client, &key, false),
        KeyVerb::Enable { key } => set_active(client, &key, true),
        KeyVerb::Limit { key, requests, bytes } => limit(client, &key, requests.as_deref(), bytes.as_deref()),
    }
}

fn add(client: &Client, args: &AddArgs) -> Result<Report, IamError> {
    let mut fields = Vec::new();
    let life = args.lifetime.as_deref().map(|text| {
        // Require a unit: a bare number would mean seconds, but users usually mean days.
        let has_unit = text.ends_with(|letter: char| letter.is_ascii_alphabetic());
        let seconds = parse_duration(text).filter(|seconds| *seconds > 0 && has_unit);
        seconds.ok_or_else(|| invalid_value("for", text, "a duration with its unit, such as 12h or 30d"))
    });
    let seconds = life.transpose()?.map(|seconds| seconds.to_string());
    let rights = args.can.as_deref().map(Allowed::parse).transpose()?.unwrap_or_default();
    let document = match &args.policy_file {
        Some(file) => Some(policy::read(file)?),
        None => (!rights.is_empty()).then(|| rights.document()),
    };
    for (name, value) in [
        ("UserName", owner(client, args)?),
        ("DurationSeconds", seconds.as_deref()),
        ("PolicyDocument", document.as_deref()),
        ("Description", args.description.as_deref()),
        ("Bearer", args.bearer.then_some("true")),
    ] {
        fields.extend(value.map(|value| (name, value)));
    }
    let made = client.call("CreateAccessKey", &fields)?["AccessKey"].clone();
    let end = text(&made, "ExpirationDate").replace('T', " ").replace(".000Z", " UTC");
    let id = text(&made, "AccessKeyId");
    let name = text(&made, "UserName");
    let until = if end.is_empty() { String::new() } else { format!(" It expires at {end}.") };
    let mut lines = vec![match (name, &document) {
        ("", None) => {
            format!("Created access key {id} for the root user, with full access to the account.{until}")
        }
        ("", Some(_)) => format!("Created access key {id} for the root user.{until}"),
        _ => format!("Created access key {id} for user {name}.{until}"),
    }];
    let (secret_name, secret, usage) = secret_of(client, &made);
    lines.extend(usage);
    let idle: Vec<String> =
        rights.rights.iter().filter(|it| is_idle(client, id, it)).map(Permission::to_string).collect();
    if !idle.is_empty() {
        let idle = idle.join(",");
        lines.push(format!(
            "WARNING: {name} does not have the permission {idle}, and a key cannot exceed its user's permissions. To grant it: stria user allow {name} {idle}"
        ));
    }
    lines.push(format!("To revoke the key: stria key remove {id}"));
    Ok(Report::lines(
        lines,
        json!({"access_key": id, secret_name: secret, "user": made["UserName"], "expires": made["ExpirationDate"], "without_effect": idle}),
    ))
}

/// Returns the JSON name and the value of a new key's secret, and instructions for using it.
fn secret_of<'k>(client: &Client, key: &'k Value) -> (&'static str, &'k str, Vec<String>) {
    match text(key, "Token") {
        "" => ("secret_key", text(key, "SecretAccessKey"), key_lines(client, key)),
        token => {
            let usage = "The token is shown only once. Send it in this header:".to_owned();
            ("token", token, vec![usage, format!("  Authorization: Bearer {token}")])
        }
    }
}

/// Name of the user who gets a new access key; `None` for the root user.
fn owner<'f>(client: &Client, args: &'f AddArgs) -> Result<Option<&'f str>, IamError> {
    let user = args.user.as_deref();
    if user.is_some() {
        return Ok(user);
    }
    if !args.root {
        let text = "no owner specified for the key\nhint: pass --user NAME, or --root for the root user, which has full access to the account";
        return Err(IamError::Usage(text.to_owned()));
    }
    // Without a user name, the API creates a key for the caller.
    if !text(&client.call("GetCallerIdentity", &[])?, "Arn").ends_with(":root") {
        let text = "only the root user can create keys for the root user\nhint: use root's access key, or pass --user NAME";
        return Err(IamError::Usage(text.to_owned()));
    }
    Ok(None)
}

/// Whether a permission in a key's policy has no effect because the key's user lacks it. Returns
/// `false` if the caller may not run the simulation.
fn is_idle(client: &Client, id: &str, right: &Permission) -> bool {
    let (actions, resource) = right.reach();
    let names: Vec<String> = (1..=actions.len()).map(|nth| format!("ActionNames.member.{nth}")).collect();
    let mut fields = vec![("AccessKeyId", id), ("ResourceArns.member.1", resource.as_str())];
    fields.extend(names.iter().map(String::as_str).zip(actions.iter().copied()));
    let results = client.list("SimulatePrincipalPolicy", &fields, "EvaluationResults");
    results.is_ok_and(|all| all.iter().all(|one| text(one, "EvalDecision") != "allowed"))
}

/// Lists the access keys of these users. An empty name means the caller.
pub fn table(client: &Client, users: &[String]) -> Result<Table, IamError> {
    let columns = &[
        "key",
        "user",
        "state",
        "created",
        "expires",
        "permissions",
        "requests_per_s",
        "bytes_per_s",
        "description",
    ];
    let mut table = Table::new("access keys", columns);
    let mut seen = BTreeSet::new();
    for user in users {
        for key in keys_of(client, user)? {
            // The caller may also be one of the users.
            if !seen.insert(text(&key, "AccessKeyId").to_owned()) {
                continue;
            }
            let limit = |name: &str| json!(text(&key, name).parse::<u64>().ok());
            let rights = if text(&key, "HasPolicy") == "true" { "restricted" } else { "same as user" };
            table.push(vec![
                key["AccessKeyId"].clone(),
                json!(text(&key, "UserName")),
                json!(text(&key, "Status").to_lowercase()),
                json!(date(&key)),
                key["ExpirationDate"].clone(),
                json!(rights),
                limit("RequestsPerSecond"),
                limit("BytesPerSecond"),
                json!(text(&key, "Description")),
            ]);
        }
    }
    Ok(table)
}

/// Returns the names of all possible key owners. An empty name means the caller.
fn key_owners(client: &Client) -> Result<Vec<String>, IamError> {
    let users = client.list("ListUsers", &[], "Users")?;
    Ok([String::new()]
        .into_iter()
        .chain(users.iter().map(|user| text(user, "UserName").to_owned()))
        .collect())
}

fn list(client: &Client, user: Option<&str>) -> Result<Report, IamError> {
    let users = match user {
        Some(name) => vec![name.to_owned()],
        None => key_owners(client)?,
    };
    let table = table(client, &users)?;
    Ok(Report::table(&table))
}

/// Returns the access keys of a user, or of the caller if the name is empty.
fn keys_of(client: &Client, user: &str) -> Result<Vec<Value>, IamError> {
    match client.list("ListAccessKeys", &[("UserName", user)], "AccessKeyMetadata") {
        // An assumed role has no access keys.
        Err(error) if user.is_empty() && error.is("ValidationError") => Ok(Vec::new()),
        other => other,
    }
}

/// Finds an access key by searching the keys of all users.
///
/// # Errors
/// If there is no such key, and those of [`Client::call`].
pub fn find(client: &Client, id: &str) -> Result<Value, IamError> {
    for user in key_owners(client)? {
        if let Some(key) = keys_of(client, &user)?.into_iter().find(|key| text(key, "AccessKeyId") == id) {
            return Ok(key);
        }
    }
    Err(IamError::Usage(format!("there is no access key {id}\nhint: `stria key list` shows all keys")))
}

/// Calls an action on an access key, after looking up its user, which the API requires.
fn change(client: &Client, action: &str, id: &str, more: &[(&str, &str)]) -> Result<(), IamError> {
    let key = find(client, id)?;
    let named = [("AccessKeyId", id), ("UserName", text(&key, "UserName"))];
    let fields: Vec<(&str, &str)> = named.into_iter().chain(more.iter().copied()).collect();
    client.call(action, &fields).map(drop)
}

fn remove(client: &Client, id: &str, confirmation: &Confirmation) -> Result<Report, IamError> {
    find(client, id)?;
    confirmation.ask(&format!("This removes access key {id}, and its secret cannot be recovered"))?;
    change(client, "DeleteAccessKey", id, &[])?;
    Ok(Report::lines(vec![format!("Removed access key {id}.")], json!({"removed": id})))
}

fn set_active(client: &Client, id: &str, is_active: bool) -> Result<Report, IamError> {
    let status = if is_active { "Active" } else { "Inactive" };
    change(client, "UpdateAccessKey", id, &[("Status", status)])?;
    let line = match is_active {
        true => format!("Access key {id} works again."),
        false => format!("Disabled access key {id}. To undo that: stria key enable {id}"),
    };
    Ok(Report::lines(vec![line], json!({"access_key": id, "state": status.to_lowercase()})))
}

fn limit(client: &Client, id: &str, requests: Option<&str>, bytes: Option<&str>) -> Result<Report, IamError> {
    if requests.or(bytes).is_none() {
        let text =
            "no limit specified\nhint: pass --requests 100, --bytes 10M or both; `none` removes a limit";
        return Err(IamError::Usage(text.to_owned()));
    }
    let key = find(client, id)?;
    let before = |name: &str| text(&key, name).parse::<u64>().ok();
    let requests = count("requests", requests, before("RequestsPerSecond"))?.unwrap_or(0);
    let bytes = size("bytes", bytes, before("BytesPerSecond"))?.unwrap_or(0);
    let fields = [
        ("AccessKeyId", id),
        ("RequestsPerSecond", &requests.to_string()),
        ("BytesPerSecond", &bytes.to_string()),
    ];
    client.call("PutAccessKeyLimit", &fields)?;
    let words = [
        (requests > 0).then(|| counted(requests, "request", "requests")),
        (bytes > 0).then(|| stria_base::units::print_size(bytes)),
    ];
    let words: Vec<String> = words.into_iter().flatten().collect();
    let line = match words.is_empty() {
        true => format!("Removed the rate limits of access key {id}."),
        false => format!(
            "Limited access key {id} to {} per second. To undo that: stria key limit {id} --requests none --bytes none",
            words.join(" and ")
        ),
    };
    Ok(Report::lines(
        vec![line],
        json!({"access_key": id, "requests_per_second": requests, "bytes_per_second": bytes}),
    ))
}
