//! `stria group`: manages groups of users that share policies. Removing a group does not remove its
//! users.

use clap::ArgMatches;
use serde_json::json;

use super::{
    Said,
    client::{Client, Trouble, text},
    confirm,
    entity::{Holder, Rights},
    needed,
    policy::name_of,
    user::{allow, date, disallow, set_enabled, state},
};
use crate::cli::table::Table;

/// Runs one subcommand.
///
/// # Errors
/// The reason why the group was not created, found or changed.
pub fn run(client: &Client, verb: &str, flags: &ArgMatches) -> Result<Said, Trouble> {
    match verb {
        "add" => add(client, flags),
        "list" => list(client),
        "show" => show(client, needed(flags, "NAME")),
        "allow" => allow(client, Holder::group(needed(flags, "NAME")), flags),
        "disallow" => disallow(client, Holder::group(needed(flags, "NAME")), flags),
        "remove" => remove(client, flags),
        "enable" | "disable" => set_enabled(client, Holder::group(needed(flags, "NAME")), verb == "enable"),
        verb => set_members(client, flags, verb == "join"),
    }
}

fn add(client: &Client, flags: &ArgMatches) -> Result<Said, Trouble> {
    let (name, rights) = (needed(flags, "NAME"), Rights::given(client, flags)?);
    client.ask("CreateGroup", &[("GroupName", name)])?;
    if let Err(error) = rights.give(client, Holder::group(name)) {
        let taken = Holder::group(name).take_all(client);
        let undone = taken.and_then(|()| client.ask("DeleteGroup", &[("GroupName", name)]));
        return Err(Trouble::Asked(match undone {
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
            format!("Created group {name} with these policies: {}.", rights.words()),
            format!("Next, add users: stria group join {name} USER"),
        ],
    };
    Ok(Said::new(lines, json!({"group": name})))
}

fn list(client: &Client) -> Result<Said, Trouble> {
    let mut table = Table::new("groups", &["name", "state", "made", "arn"]);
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
    Ok(Said::new(lines, table.to_json()))
}

/// Names of the users of a group.
fn members(client: &Client, name: &str) -> Result<Vec<String>, Trouble> {
    let users = client.list("GetGroup", &[("GroupName", name)], "Users")?;
    Ok(users.iter().map(|user| text(user, "UserName").to_owned()).collect())
}

fn show(client: &Client, name: &str) -> Result<Said, Trouble> {
    let group = Holder::group(name).ask(client, "Get{}", &[])?["Group"].clone();
    let (users, (inline, attached)) = (members(client, name)?, Holder::group(name).policies(client)?);
    let policies: Vec<String> = inline.into_iter().chain(attached.iter().map(|arn| name_of(arn))).collect();
    let said = |names: &[String]| if names.is_empty() { "none".to_owned() } else { names.join(", ") };
    let lines = vec![
        format!("group {name}, {}", state(&group)),
        format!("  users     {}", said(&users)),
        format!("  policies  {}", said(&policies)),
    ];
    Ok(Said::new(lines, json!({"name": name, "state": state(&group), "users": users, "policies": policies})))
}

fn set_members(client: &Client, flags: &ArgMatches, is_member: bool) -> Result<Said, Trouble> {
    let group = needed(flags, "NAME");
    let users: Vec<&str> =
        flags.get_many::<String>("USER").into_iter().flatten().map(String::as_str).collect();
    // All names are checked first, so that a wrong one changes nothing.
    let known = members(client, group)?;
    for user in &users {
        if is_member {
            client.ask("GetUser", &[("UserName", user)])?;
        } else if !known.iter().any(|known| known.eq_ignore_ascii_case(user)) {
            return Err(Trouble::Asked(format!(
                "{user} is not in group {group}, so nothing was changed\nhint: `stria group show {group}` lists its users"
            )));
        }
    }
    for user in &users {
        let action = if is_member { "AddUserToGroup" } else { "RemoveUserFromGroup" };
        client.ask(action, &[("GroupName", group), ("UserName", user)])?;
    }
    let names = users.join(", ");
    let line = match is_member {
        true => format!("Added {names} to group {group}."),
        false => format!("Removed {names} from group {group}."),
    };
    Ok(Said::new(vec![line], json!({"group": group, "users": members(client, group)?})))
}

fn remove(client: &Client, flags: &ArgMatches) -> Result<Said, Trouble> {
    let name = needed(flags, "NAME");
    let users = members(client, name)?;
    let rest = if users.is_empty() {
        String::new()
    } else {
        format!(", and revokes its permissions from {}", users.join(", "))
    };
    confirm(flags, &format!("This removes group {name}{rest}"))?;
    for user in &users {
        client.ask("RemoveUserFromGroup", &[("GroupName", name), ("UserName", user)])?;
    }
    Holder::group(name).take_all(client)?;
    client.ask("DeleteGroup", &[("GroupName", name)])?;
    Ok(Said::new(
        vec![format!("Removed group {name}. Its users still exist.")],
        json!({"removed": name, "users": users}),
    ))
}
