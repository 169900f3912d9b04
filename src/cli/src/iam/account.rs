//! `stria account`: manages isolated tenant accounts.
//!
//! The server removes an account only if it owns nothing.

use clap::ArgMatches;
use serde_json::{Value, json};

use super::{
    Output,
    client::{Client, IamError, text},
    confirm, key_lines, required,
    user::date,
};
use crate::table::Table;

/// Runs one subcommand.
///
/// # Errors
/// The reason why the account was not created or removed.
pub fn run(client: &Client, verb: &str, flags: &ArgMatches) -> Result<Output, IamError> {
    match verb {
        "add" => add(client, required(flags, "NAME")),
        "remove" => remove(client, flags),
        _ => list(client),
    }
}

fn add(client: &Client, name: &str) -> Result<Output, IamError> {
    let made = client.call("CreateAccount", &[("AccountName", name)])?;
    let (id, key) = (text(&made["Account"], "Id"), &made["AccessKey"]);
    let mut lines =
        vec![format!("Created account {name} with id {id}. This is the access key of its root user.")];
    lines.extend(key_lines(client, key));
    lines.push("Next, use this key to create users: stria user add NAME --can read:BUCKET".to_owned());
    Ok(Output::new(
        lines,
        json!({"account": id, "name": name, "access_key": key["AccessKeyId"], "secret_key": key["SecretAccessKey"]}),
    ))
}

fn list(client: &Client) -> Result<Output, IamError> {
    let mut table = Table::new("accounts", &["id", "name", "created"]);
    for account in client.list("ListAccounts", &[], "Accounts")? {
        table.push(vec![account["Id"].clone(), json!(text(&account, "Name")), json!(date(&account))]);
    }
    Ok(Output::new(vec![table.to_text().trim_end().to_owned()], table.to_json()))
}

/// Id and name of the account that has `wanted` as its id or name.
///
/// # Errors
/// When there is none, and those of [`Client::call`].
pub fn find(client: &Client, wanted: &str) -> Result<(String, String), IamError> {
    let accounts = client.list("ListAccounts", &[], "Accounts")?;
    let is_wanted = |account: &&Value| {
        text(account, "Id") == wanted || text(account, "Name").eq_ignore_ascii_case(wanted)
    };
    let found = accounts.iter().find(is_wanted);
    let found = found.ok_or_else(|| {
        format!("there is no account {wanted}\nhint: `stria account list` shows all accounts")
    })?;
    Ok((text(found, "Id").to_owned(), text(found, "Name").to_owned()))
}

fn remove(client: &Client, flags: &ArgMatches) -> Result<Output, IamError> {
    let (id, name) = find(client, required(flags, "ACCOUNT"))?;
    let account = [("AccountId", id.as_str())];
    let summary = client.call("GetAccountSummary", &account)?;
    let counts = summary["SummaryMap"].as_array().into_iter().flatten();
    let left = counts.filter(|row| {
        ["Users", "Groups", "Roles", "Policies", "Providers"].contains(&text(row, "key"))
            && text(row, "value") != "0"
    });
    let left: Vec<String> =
        left.map(|row| format!("{}: {}", text(row, "key").to_lowercase(), text(row, "value"))).collect();
    if !left.is_empty() {
        return Err(IamError::Usage(format!(
            "account {name} is not empty ({})\nhint: remove its contents first, using --in-account {name}",
            left.join(", ")
        )));
    }
    confirm(flags, &format!("This removes account {name} ({id}) and the access keys of its root user"))?;
    client.call("DeleteAccount", &account)?;
    Ok(Output::new(vec![format!("Removed account {name}.")], json!({"removed": id})))
}
