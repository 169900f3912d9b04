//! `stria role`: manages roles and their permissions.

use clap::Subcommand;
use serde_json::{Value, json};

use super::{
    client::{Client, IamError, text},
    entity::{IamEntity, InitialPermissions, PermissionFlags, plain},
    policy::name_of,
    user::{self, PermissionVerb},
};
use crate::{
    flags::{Confirmation, read_file},
    output::Report,
    table::Table,
};

#[derive(Subcommand)]
pub enum RoleVerb {
    /// Create a role
    Add {
        /// Name of the role
        name: String,
        /// The policy that says who may assume the role
        #[arg(long, value_name = "FILE")]
        trust_file: String,
        #[command(flatten)]
        permissions: PermissionFlags,
    },
    /// List all roles
    List,
    /// Show the trust policy and the policies of a role
    Show {
        /// Name of the role
        name: String,
    },
    #[command(flatten)]
    Permissions(PermissionVerb),
    /// Remove a role, and end its sessions
    Remove {
        /// Name of the role
        name: String,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

pub fn run(verb: RoleVerb, client: &Client) -> Result<Report, IamError> {
    match verb {
        RoleVerb::Add { name, trust_file, permissions } => {
            add(client, IamEntity::role(&name), &trust_file, &permissions)
        }
        RoleVerb::List => list(client),
        RoleVerb::Show { name } => show(client, IamEntity::role(&name)),
        RoleVerb::Permissions(verb) => verb.run(client, "Role"),
        RoleVerb::Remove { name, confirmation } => {
            let role = IamEntity::role(&name);
            role.call(client, "Get{}", &[])?;
            confirmation.ask(&format!("This removes {} with its inline policies", role.words()))?;
            role.remove_all_policies(client)?;
            role.call(client, "Delete{}", &[])?;
            Ok(Report::new(format!("Removed {}.", role.words()), json!({"removed": name})))
        }
    }
}

fn add(
    client: &Client,
    role: IamEntity<'_>,
    trust_file: &str,
    flags: &PermissionFlags,
) -> Result<Report, IamError> {
    let (permissions, trust) = (InitialPermissions::given(client, flags)?, read_file(trust_file)?);
    let created = role.call(client, "Create{}", &[("AssumeRolePolicyDocument", &trust)])?;
    permissions.give(client, role)?;
    let arn = text(&created["Role"], "Arn");
    Ok(Report::lines(vec![format!("Created role {arn}.")], json!({"role": role.name, "arn": arn})))
}

fn list(client: &Client) -> Result<Report, IamError> {
    let mut table = Table::new("roles", &["name", "created", "arn"]);
    for role in client.list("ListRoles", &[], "Roles")? {
        table.push(vec![json!(text(&role, "RoleName")), json!(user::date(&role)), role["Arn"].clone()]);
    }
    Ok(Report::table(&table))
}

fn show(client: &Client, role: IamEntity<'_>) -> Result<Report, IamError> {
    let found = role.call(client, "Get{}", &[])?["Role"].clone();
    let trust: Value =
        serde_json::from_str(&plain(text(&found, "AssumeRolePolicyDocument"))).unwrap_or_default();
    let (inline, attached) = role.policies(client)?;
    let policies = Vec::from_iter(inline.into_iter().chain(attached.iter().map(|arn| name_of(arn))));
    let mut lines = vec![
        format!("{}, made {}", role.words(), user::date(&found)),
        format!("  arn       {}", text(&found, "Arn")),
        format!("  policies  {}", if policies.is_empty() { "none".to_owned() } else { policies.join(", ") }),
    ];
    lines.extend(role.granted(client).map(|granted| format!("  can       {granted}")));
    lines.push(format!("trust policy: {trust:#}"));
    Ok(Report::lines(
        lines,
        json!({"name": role.name, "arn": found["Arn"], "policies": policies, "trust": trust}),
    ))
}
