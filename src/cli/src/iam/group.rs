//! `stria group`: manages groups of users that share policies. Removing a group does not remove its
//! users.

use clap::ArgMatches;
use serde_json::json;

use super::{
    Output,
    client::{Client, IamError, text},
    confirm,
    entity::{IamEntity, InitialPermissions},
    policy::name_of,
    required,
    user::{allow, date, disallow, set_enabled, state},
};
use crate::table::Table;

/// Runs one subcommand.
///
/// # Errors
/// The reason why the group was not created, found or changed.
pub fn run(client: &Client, verb: &str, flags: &ArgMatches) -> Result<Output, IamError> {
    match verb {
        "add" => add(client, flags),
        "list" => list(client),
        "show" => show(client, required(flags, "NAME")),
        "allow" => allow(client, IamEntity::group(required(flags, "NAME")), flags),
        "disallow" => disallow(client, IamEntity::group(required(flags, "NAME")), flags),
        "remove" => remove(client, flags),
        "enable" | "disable" => {
            set_enabled(client, IamEntity::group(required(flags, "NAME")), verb == "enable")
        }
        verb => set_members(client, flags, verb == "join"),
    }
}

fn add(client: &Client, flags: &ArgMatches) -> Result<Output, IamError> {
    let (name, rights) = (required(flags, "NAME"), InitialPermissions::given(client, flags)?);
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
    Ok(Output::new(lines, json!({"group": name})))
}

fn list(client: &Client) -> Result<Output, IamError> {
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
    Ok(Output::new(lines, table.to_json()))
}

/// Names of the users of a group.
fn members(client: &Client, name: &str) -> Result<Vec<String>, IamError> {
    let users = client.list("GetGroup", &[("GroupName", name)], "Users")?;
    Ok(users.iter().map(|user| text(user, "UserName").to_owned()).collect())
}

fn show(client: &Client, name: &str) -> Result<Output, IamError> {
    let group = IamEntity::group(name).call(client, "Get{}", &[])?["Group"].clone();
    let (users, (inline, attached)) = (members(client, name)?, IamEntity::group(name).policies(client)?);
    let policies: Vec<String> = inline.into_iter().chain(attached.iter().map(|arn| name_of(arn))).collect();
    let output = |names: &[String]| if names.is_empty() { "none".to_owned() } else { names.join(", ") };
    let lines = vec![
        format!("group {name}, {}", state(&group)),
        format!("  users     {}", output(&users)),
        format!("  policies  {}", output(&policies)),
    ];
    Ok(Output::new(
        lines,
        json!({"name": name, "state": state(&group), "users": users, "policies": policies}),
    ))
}

fn set_members(client: &Client, flags: &ArgMatches, is_member: bool) -> Result<Output, IamError> {
    let group = required(flags, "NAME");
    let users: Vec<&str> =
        flags.get_many::<String>("USER").into_iter().flatten().map(String::as_str).collect();
    // All names are checked first, so that a wrong one changes nothing.
    let known = members(client, group)?;
    for user in &users {
        if is_member {
            client.call("GetUser", &[("UserName", user)])?;
        } else if !known.iter().any(|known| known.eq_ignore_ascii_case(user)) {
            return Err(IamError::Usage(format!(
                "{user} is not in group {group}, so nothing was changed\nhint: `stria group show {group}` lists its users"
            )));
        }
    }
    for user in &users {
        let action = if is_member { "AddUserToGroup" } else { "RemoveUserFromGroup" };
        client.call(action, &[("GroupName", group), ("UserName", user)])?;
    }
    let names = users.join(", ");
    let line = match is_member {
        true => format!("Added {names} to group {group}."),
        false => format!("Removed {names} from group {group}."),
    };
    Ok(Output::new(vec![line], json!({"group": group, "users": members(client, group)?})))
}

fn remove(client: &Client, flags: &ArgMatches) -> Result<Output, IamError> {
    let name = required(flags, "NAME");
    let users = members(client, name)?;
    let rest = if users.is_empty() {
        String::new()
    } else {
        format!(", and revokes its permissions from {}", users.join(", "))
    };
    confirm(flags, &format!("This removes group {name}{rest}"))?;
    for user in &users {
        client.call("RemoveUserFromGroup", &[("GroupName", name), ("UserName", user)])?;
    }
    IamEntity::group(name).remove_all_policies(client)?;
    client.call("DeleteGroup", &[("GroupName", name)])?;
    Ok(Output::new(
        vec![format!("Removed group {name}. Its users still exist.")],
        json!({"removed": name, "users": users}),
    ))
}
