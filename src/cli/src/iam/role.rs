//! `stria role`: manages roles and their permissions.

use clap::ArgMatches;
use serde_json::{Value, json};

use super::{
    Output,
    client::{Client, IamError, text},
    confirm,
    entity::{IamEntity, InitialPermissions, plain},
    policy::name_of,
    required, user,
};
use crate::table::Table;

/// Runs a verb of `stria role`.
///
/// # Errors
/// If an argument is invalid, and those of [`Client::call`].
pub fn run(client: &Client, verb: &str, flags: &ArgMatches) -> Result<Output, IamError> {
    if verb == "list" {
        return list(client);
    }
    let role = IamEntity::role(required(flags, "NAME"));
    match verb {
        "add" => add(client, role, flags),
        "show" => show(client, role),
        "allow" => user::allow(client, role, flags),
        "disallow" => user::disallow(client, role, flags),
        _ => {
            role.call(client, "Get{}", &[])?;
            confirm(flags, &format!("This removes {} with its inline policies", role.words()))?;
            role.remove_all_policies(client)?;
            role.call(client, "Delete{}", &[])?;
            Ok(Output::new(vec![format!("Removed {}.", role.words())], json!({"removed": role.name})))
        }
    }
}

fn add(client: &Client, role: IamEntity<'_>, flags: &ArgMatches) -> Result<Output, IamError> {
    let (file, permissions) = (required(flags, "trust-file"), InitialPermissions::given(client, flags)?);
    let trust = std::fs::read_to_string(file).map_err(|error| format!("cannot read {file}: {error}"))?;
    let created = role.call(client, "Create{}", &[("AssumeRolePolicyDocument", &trust)])?;
    permissions.give(client, role)?;
    let arn = text(&created["Role"], "Arn");
    Ok(Output::new(vec![format!("Created role {arn}.")], json!({"role": role.name, "arn": arn})))
}

fn list(client: &Client) -> Result<Output, IamError> {
    let mut table = Table::new("roles", &["name", "created", "arn"]);
    for role in client.list("ListRoles", &[], "Roles")? {
        table.push(vec![json!(text(&role, "RoleName")), json!(user::date(&role)), role["Arn"].clone()]);
    }
    Ok(Output::new(vec![table.to_text().trim_end().to_owned()], table.to_json()))
}

fn show(client: &Client, role: IamEntity<'_>) -> Result<Output, IamError> {
    let found = role.call(client, "Get{}", &[])?["Role"].clone();
    let trust: Value =
        serde_json::from_str(&plain(text(&found, "AssumeRolePolicyDocument"))).unwrap_or_default();
    let (inline, attached) = role.policies(client)?;
    let policies = Vec::from_iter(inline.into_iter().chain(attached.iter().map(|arn| name_of(arn))));
    let lines = vec![
        format!("{}, made {}", role.words(), user::date(&found)),
        format!("  arn       {}", text(&found, "Arn")),
        format!("  policies  {}", if policies.is_empty() { "none".to_owned() } else { policies.join(", ") }),
        format!("trust policy: {trust:#}"),
    ];
    Ok(Output::new(
        lines,
        json!({"name": role.name, "arn": found["Arn"], "policies": policies, "trust": trust}),
    ))
}
