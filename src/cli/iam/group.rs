//! `stria group`: manages groups of users that share policies. Removing a group does not remove its
//! users.

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::{
    client::{Client, IamError, text},
    entity::{IamEntity, InitialPermissions, PermissionFlags},
    policy::name_of,
    user::{PermissionVerb, date, describe_memberships, is_from_login, set_enabled, state},
};
use crate::{flags::Confirmation, output::Report, table::Table};

#[derive(Subcommand)]
pub enum GroupVerb {
    /// Create a group
    Add {
        /// Name of the group
        name: String,
        #[command(flatten)]
        permissions: PermissionFlags,
    },
    /// List all groups
    List,
    /// Show the users and policies of a group
    Show {
        /// Name of the group
        name: String,
    },
    #[command(flatten)]
    Permissions(PermissionVerb),
    /// Add users to a group
    Join(Members),
    /// Remove users from a group
    Leave(Members),
    /// Remove a group, but not its users
    Remove {
        /// Name of the group
        name: String,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Disable a group, so that its policies no longer apply
    Disable {
        /// Name of the group
        name: String,
    },
    /// Enable a disabled group
    Enable {
        /// Name of the group
        name: String,
    },
}

#[derive(Args)]
pub struct Members {
    /// Name of the group
    name: String,
    /// Names of users
    #[arg(value_name = "USER", required = true)]
    users: Vec<String>,
}

pub fn run(verb: GroupVerb, client: &Client) -> Result<Report, IamError> {
    match verb {
        GroupVerb::Add { name, permissions } => add(client, &name, &permissions),
        GroupVerb::List => list(client),
        GroupVerb::Show { name } => show(client, &name),
        GroupVerb::Permissions(verb) => verb.run(client, "Group"),
        GroupVerb::Join(Members { name, users }) => set_members(client, &name, &users, true),
        GroupVerb::Leave(Members { name, users }) => set_members(client, &name, &users, false),
        GroupVerb::Remove { name, confirmation } => remove(client, &name, &confirmation),
        GroupVerb::Disable { name } => set_enabled(client, IamEntity::group(&name), false),
        GroupVerb::Enable { name } => set_enabled(client, IamEntity::group(&name), true),
    }
}

fn add(client: &Client, name: &str, flags: &PermissionFlags) -> Result<Report, IamError> {
    let rights = InitialPermissions::given(client, flags)?;
    client.call("CreateGroup", &[("GroupName", name)])?;
    if let Err(error) = rights.give(client, IamEntity::group(name)) {
        let taken = IamEntity::group(name).remove_all_policies(client);
        let undone = taken.and_then(|()| client.call("DeleteGroup", &[("GroupName", name)]));
        return Err(IamError::Usage(match undone {
            Ok(_) => format!("{error}\nnote: group {name} was not created"),
            Err(_) => {
                format!(
                    "{error}\nhint: group {name} was only partly set up; remove it with `stria group remove {name}`"
                )
            }
        }));
    }
    let lines = match rights.are_none() {
        true => vec![
            format!("Created group {name} with no permissions."),
            format!("Next, grant permissions: stria group allow {name} read:BUCKET"),
        ],
        false => vec![
            format!("Created group {name} with {}.", rights.describe()),
            format!("Next, add users: stria group join {name} USER"),
        ],
    };
    Ok(Report::lines(lines, json!({"group": name})))
}

fn list(client: &Client) -> Result<Report, IamError> {
    let mut table = Table::new("groups", &["name", "state", "created", "arn"]);
    for group in client.list("ListGroups", &[], "Groups")? {
        table.push(vec![
            json!(text(&group, "GroupName")),
            json!(state(&group)),
            json!(date(&group)),
            group["Arn"].clone(),
        ]);
    }
    let mut lines = vec![table.to_text().trim_end().to_owned()];
    if table.is_empty() {
        lines.push("To create one: stria group add NAME --can read:BUCKET".to_owned());
    }
    Ok(Report::lines(lines, table.to_json()))
}

/// The users of a group, including those whose company login names it.
fn members(client: &Client, name: &str) -> Result<Vec<Value>, IamError> {
    client.list("GetGroup", &[("GroupName", name)], "Users")
}

fn names(users: &[Value]) -> Vec<&str> {
    users.iter().map(|user| text(user, "UserName")).collect()
}

fn show(client: &Client, name: &str) -> Result<Report, IamError> {
    let group = IamEntity::group(name).call(client, "Get{}", &[])?["Group"].clone();
    let (users, (inline, attached)) = (members(client, name)?, IamEntity::group(name).policies(client)?);
    let policies: Vec<String> = inline.into_iter().chain(attached.iter().map(|arn| name_of(arn))).collect();
    let mut lines = vec![
        format!("group {name}, {}", state(&group)),
        format!("  users     {}", describe_memberships(&users, "UserName")),
        format!("  policies  {}", if policies.is_empty() { "none".to_owned() } else { policies.join(", ") }),
    ];
    lines.extend(IamEntity::group(name).granted(client).map(|granted| format!("  can       {granted}")));
    Ok(Report::lines(
        lines,
        json!({"name": name, "state": state(&group), "users": names(&users), "policies": policies}),
    ))
}

fn set_members(client: &Client, group: &str, users: &[String], is_member: bool) -> Result<Report, IamError> {
    // All names are checked first, so that a wrong one changes nothing.
    let known = members(client, group)?;
    for user in users {
        if is_member {
            client.call("GetUser", &[("UserName", user)])?;
        } else if !names(&known).iter().any(|known| known.eq_ignore_ascii_case(user)) {
            return Err(IamError::Usage(format!(
                "{user} is not in group {group}, so nothing was changed\nhint: `stria group show {group}` lists its users"
            )));
        }
    }
    for user in users {
        let action = if is_member { "AddUserToGroup" } else { "RemoveUserFromGroup" };
        client.call(action, &[("GroupName", group), ("UserName", user)])?;
    }
    let now = members(client, group)?;
    let mut staying = names(&now);
    staying.retain(|member| users.iter().any(|user| user.eq_ignore_ascii_case(member)));
    if !is_member && !staying.is_empty() {
        return Err(IamError::Usage(format!(
            "group {group} keeps {} through a company login\nhint: change that in the directory or at the provider",
            staying.join(", ")
        )));
    }
    let changed = users.join(", ");
    let line = match is_member {
        true => format!("Added {changed} to group {group}."),
        false => format!("Removed {changed} from group {group}."),
    };
    Ok(Report::lines(vec![line], json!({"group": group, "users": names(&now)})))
}

fn remove(client: &Client, name: &str, confirmation: &Confirmation) -> Result<Report, IamError> {
    let users = members(client, name)?;
    let rest = if users.is_empty() {
        String::new()
    } else {
        format!(", and revokes its permissions from {}", names(&users).join(", "))
    };
    confirmation.ask(&format!("This removes group {name}{rest}"))?;
    for user in users.iter().filter(|user| !is_from_login(user)) {
        client.call("RemoveUserFromGroup", &[("GroupName", name), ("UserName", text(user, "UserName"))])?;
    }
    IamEntity::group(name).remove_all_policies(client)?;
    client.call("DeleteGroup", &[("GroupName", name)])?;
    Ok(Report::lines(
        vec![format!("Removed group {name}. Its users still exist.")],
        json!({"removed": name, "users": names(&users)}),
    ))
}
