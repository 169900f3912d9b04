//! `stria key`: manages access keys, optionally with an expiry or with fewer permissions than their
//! user.
//!
//! A secret is printed only once, when its key is created.

use std::collections::BTreeSet;

use clap::ArgMatches;
use serde_json::{Value, json};
use stria_config::parse_duration;

use super::{
    Output,
    client::{Client, IamError, text},
    given, key_lines,
    permissions::{Allowed, Permission},
    policy,
    quota::{count, size},
    required,
    user::date,
};
use crate::table::Table;

/// Runs one subcommand.
///
/// # Errors
/// The reason why the access key was not created, found or changed.
pub fn run(client: &Client, verb: &str, flags: &ArgMatches) -> Result<Output, IamError> {
    match verb {
        "add" => add(client, flags),
        "list" => list(client, given(flags, "user")),
        "remove" => remove(client, flags),
        "limit" => limit(client, flags),
        verb => set_active(client, required(flags, "KEY"), verb == "enable"),
    }
}

fn add(client: &Client, flags: &ArgMatches) -> Result<Output, IamError> {
    let mut fields = Vec::new();
    let life = given(flags, "for").map(|text| {
        // Require a unit: a bare number would mean seconds, but users usually mean days.
        let has_unit = text.ends_with(|letter: char| letter.is_ascii_alphabetic());
        let seconds = parse_duration(text).filter(|seconds| *seconds > 0 && has_unit);
        seconds.ok_or_else(|| {
            format!(
                "invalid value '{text}' for --for\nhint: use a duration with its unit, such as 12h or 30d"
            )
        })
    });
    let seconds = life.transpose()?.map(|seconds| seconds.to_string());
    let rights = given(flags, "can").map(Allowed::parse).transpose()?.unwrap_or_default();
    let document = match given(flags, "policy-file") {
        Some(file) => Some(policy::read(file)?),
        None => (!rights.is_empty()).then(|| rights.document()),
    };
    for (name, value) in [
        ("UserName", owner(client, flags)?),
        ("DurationSeconds", seconds.as_deref()),
        ("PolicyDocument", document.as_deref()),
        ("Description", given(flags, "description")),
        ("Bearer", flags.get_flag("bearer").then_some("true")),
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
    Ok(Output::new(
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
fn owner<'f>(client: &Client, flags: &'f ArgMatches) -> Result<Option<&'f str>, IamError> {
    let user = given(flags, "user");
    if user.is_some() {
        return Ok(user);
    }
    if !flags.get_flag("root") {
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

fn list(client: &Client, user: Option<&str>) -> Result<Output, IamError> {
    let users = match user {
        Some(name) => vec![name.to_owned()],
        None => key_owners(client)?,
    };
    let table = table(client, &users)?;
    Ok(Output::new(vec![table.to_text().trim_end().to_owned()], table.to_json()))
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

fn remove(client: &Client, flags: &ArgMatches) -> Result<Output, IamError> {
    let id = required(flags, "KEY");
    find(client, id)?;
    super::confirm(flags, &format!("This removes access key {id}, and its secret cannot be recovered"))?;
    change(client, "DeleteAccessKey", id, &[])?;
    Ok(Output::new(vec![format!("Removed access key {id}.")], json!({"removed": id})))
}

fn set_active(client: &Client, id: &str, is_active: bool) -> Result<Output, IamError> {
    let status = if is_active { "Active" } else { "Inactive" };
    change(client, "UpdateAccessKey", id, &[("Status", status)])?;
    let line = match is_active {
        true => format!("Access key {id} works again."),
        false => format!("Disabled access key {id}. To undo that: stria key enable {id}"),
    };
    Ok(Output::new(vec![line], json!({"access_key": id, "state": status.to_lowercase()})))
}

fn limit(client: &Client, flags: &ArgMatches) -> Result<Output, IamError> {
    let id = required(flags, "KEY");
    if given(flags, "requests").or_else(|| given(flags, "bytes")).is_none() {
        let text =
            "no limit specified\nhint: pass --requests 100, --bytes 10M or both; `none` removes a limit";
        return Err(IamError::Usage(text.to_owned()));
    }
    let key = find(client, id)?;
    let before = |name: &str| text(&key, name).parse::<u64>().ok();
    let requests = count(flags, "requests", before("RequestsPerSecond"))?.unwrap_or(0);
    let bytes = size(flags, "bytes", before("BytesPerSecond"))?.unwrap_or(0);
    let fields = [
        ("AccessKeyId", id),
        ("RequestsPerSecond", &requests.to_string()),
        ("BytesPerSecond", &bytes.to_string()),
    ];
    client.call("PutAccessKeyLimit", &fields)?;
    let words = [
        (requests > 0).then(|| format!("{requests} requests")),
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
    Ok(Output::new(
        vec![line],
        json!({"access_key": id, "requests_per_second": requests, "bytes_per_second": bytes}),
    ))
}
