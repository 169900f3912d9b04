//! `stria account`: manages isolated tenant accounts.
//!
//! The server removes an account only if it owns nothing.

use clap::Subcommand;
use serde_json::{Value, json};

use super::{
    client::{Client, IamError, text},
    key_lines,
    user::date,
};
use crate::{flags::Confirmation, output::Report, table::Table};

#[derive(Subcommand)]
pub enum AccountVerb {
    /// Create an account and an access key for its root user; the secret is shown only once
    Add {
        /// Name of the account
        name: String,
    },
    /// List all accounts
    List,
    /// Remove an empty account
    Remove {
        /// Name or id of the account
        account: String,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

pub fn run(verb: AccountVerb, client: &Client) -> Result<Report, IamError> {
    match verb {
        AccountVerb::Add { name } => add(client, &name),
        AccountVerb::List => list(client),
        AccountVerb::Remove { account, confirmation } => remove(client, &account, &confirmation),
    }
}

fn add(client: &Client, name: &str) -> Result<Report, IamError> {
    let made = client.call("CreateAccount", &[("AccountName", name)])?;
    let (id, key) = (text(&made["Account"], "Id"), &made["AccessKey"]);
    let mut lines =
        vec![format!("Created account {name} with id {id}. This is the access key of its root user.")];
    lines.extend(key_lines(client, key));
    lines.push("Next, use this key to create users: stria user add NAME --can read:BUCKET".to_owned());
    Ok(Report::lines(
        lines,
        json!({"account": id, "name": name, "access_key": key["AccessKeyId"], "secret_key": key["SecretAccessKey"]}),
    ))
}

fn list(client: &Client) -> Result<Report, IamError> {
    let mut table = Table::new("accounts", &["id", "name", "created"]);
    for account in client.list("ListAccounts", &[], "Accounts")? {
        table.push(vec![account["Id"].clone(), json!(text(&account, "Name")), json!(date(&account))]);
    }
    Ok(Report::table(&table))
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

fn remove(client: &Client, wanted: &str, confirmation: &Confirmation) -> Result<Report, IamError> {
    let (id, name) = find(client, wanted)?;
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
    confirmation.ask(&format!("This removes account {name} ({id}) and the access keys of its root user"))?;
    client.call("DeleteAccount", &account)?;
    Ok(Report::lines(vec![format!("Removed account {name}.")], json!({"removed": id})))
}
