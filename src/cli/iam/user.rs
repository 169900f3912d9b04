//! `stria user`: manages users and their permissions. If creating a user fails halfway, it is
//! rolled back.

use clap::ArgMatches;
use serde_json::{Value, json};

use super::{
    Said,
    client::{Client, Trouble, text},
    confirm,
    entity::{Holder, Rights},
    key_lines, needed,
    policy::name_of,
};
use crate::cli::table::Table;

/// Runs one subcommand.
///
/// # Errors
/// The reason why the user was not created, found or changed.
pub fn run(client: &Client, verb: &str, flags: &ArgMatches) -> Result<Said, Trouble> {
    match verb {
        "add" => add(client, flags),
        "list" => list(client),
        "show" => show(client, needed(flags, "NAME")),
        "allow" => allow(client, Holder::user(needed(flags, "NAME")), flags),
        "disallow" => disallow(client, Holder::user(needed(flags, "NAME")), flags),
        "remove" => remove(client, flags),
        verb => set_enabled(client, Holder::user(needed(flags, "NAME")), verb == "enable"),
    }
}

fn add(client: &Client, flags: &ArgMatches) -> Result<Said, Trouble> {
    let name = needed(flags, "NAME");
    let (rights, user) = (Rights::given(client, flags)?, Holder::user(name));
    let groups: Vec<&String> = flags.get_many::<String>("group").into_iter().flatten().collect();
    for group in &groups {
        client.ask("GetGroup", &[("GroupName", group), ("MaxItems", "1")])?;
    }
    client.ask("CreateUser", &[("UserName", name)])?;
    let give = || {
        rights.give(client, user)?;
        for group in &groups {
            client.ask("AddUserToGroup", &[("GroupName", group), ("UserName", name)])?;
        }
        client.ask("CreateAccessKey", &[("UserName", name)])
    };
    let made = match give() {
        Ok(made) => made["AccessKey"].clone(),
        Err(error) => {
            let text = match take_away(client, name) {
                Ok(()) => format!("{error}\nnote: user {name} was not created"),
                Err(_) => {
                    format!(
                        "{error}\nhint: user {name} was only partly set up; remove it with `stria user remove {name}`"
                    )
                }
            };
            return Err(Trouble::Asked(text));
        }
    };
    let mut lines = vec![match (rights.are_none(), groups.first()) {
        (false, _) => format!("Created user {name} with these policies: {}.", rights.words()),
        (true, Some(group)) => format!("Created user {name} with the permissions of group {group}."),
        (true, None) => format!("Created user {name} with no permissions."),
    }];
    lines.extend(key_lines(client, &made));
    lines.push(if rights.are_none() && groups.is_empty() {
        format!("Next, grant permissions: stria user allow {name} read:BUCKET")
    } else {
        format!("Next, check the permissions: stria policy why --user {name} --action GetObject --resource BUCKET/KEY")
    });
    Ok(Said::new(
        lines,
        json!({"user": name, "access_key": made["AccessKeyId"], "secret_key": made["SecretAccessKey"]}),
    ))
}

fn list(client: &Client) -> Result<Said, Trouble> {
    let mut table = Table::new("users", &["name", "state", "made", "arn"]);
    for user in client.list("ListUsers", &[], "Users")? {
        table.push(vec![
            json!(text(&user, "UserName")),
            json!(state(&user)),
            json!(date(&user)),
            user["Arn"].clone(),
        ]);
    }
    let mut lines = vec![table.to_text().trim_end().to_owned()];
    if table.is_empty() {
        lines.push("To create one: stria user add NAME --can read:BUCKET".to_owned());
    }
    Ok(Said::new(lines, table.to_json()))
}

/// Whether a user or group is `enabled` or `disabled`.
pub fn state(entity: &Value) -> &'static str {
    if text(entity, "IsDisabled") == "true" { "disabled" } else { "enabled" }
}

/// The day on which something was created.
pub fn date(made: &Value) -> &str {
    text(made, "CreateDate").split('T').next().unwrap_or_default()
}

/// The groups to which a user belongs.
pub fn groups(client: &Client, name: &str) -> Result<Vec<Value>, Trouble> {
    client.list("ListGroupsForUser", &[("UserName", name)], "Groups")
}

fn show(client: &Client, name: &str) -> Result<Said, Trouble> {
    let user = client.ask("GetUser", &[("UserName", name)])?["User"].clone();
    let name = text(&user, "UserName");
    let groups = groups(client, name)?;
    let names: Vec<&str> = groups.iter().map(|group| text(group, "GroupName")).collect();
    let mut policies = Table::new("policies", &["name", "from", "state"]);
    let holders = groups.iter().map(|group| (Holder::group(text(group, "GroupName")), state(group)));
    for (holder, state) in [(Holder::user(name), "enabled")].into_iter().chain(holders) {
        let (inline, attached) = holder.policies(client)?;
        for policy in inline.into_iter().chain(attached.iter().map(|arn| name_of(arn))) {
            policies.push(vec![json!(policy), json!(holder.words()), json!(state)]);
        }
    }
    let keys = super::key::table(client, &[name.to_owned()])?;
    let boundary = text(&user["PermissionsBoundary"], "PermissionsBoundaryArn");
    let mut lines = vec![format!("user {name}, {}, made {}", state(&user), date(&user))];
    lines.push(format!("  arn     {}", text(&user, "Arn")));
    lines.push(format!("  groups  {}", if names.is_empty() { "none".to_owned() } else { names.join(", ") }));
    if !boundary.is_empty() {
        lines.push(format!("  limit   {boundary}, the permissions boundary"));
    }
    lines.extend([&policies, &keys].map(|table| table.to_text().trim_end().to_owned()));
    if policies.is_empty() {
        lines.push(format!("{name} has no permissions. To grant some: stria user allow {name} read:BUCKET"));
    }
    let json = json!({
        "name": name, "arn": user["Arn"], "state": state(&user), "made": user["CreateDate"], "groups": names,
        "boundary": user["PermissionsBoundary"]["PermissionsBoundaryArn"], "policies": policies.to_json(), "keys": keys.to_json(),
    });
    Ok(Said::new(lines, json))
}

/// Grants permissions to a user or group.
pub fn allow(client: &Client, holder: Holder<'_>, flags: &ArgMatches) -> Result<Said, Trouble> {
    let only = flags.get_flag("only");
    let rights = holder.allow(client, needed(flags, "PERMISSIONS"), only)?;
    let rest = if only { ", replacing what `allow` granted before" } else { "" };
    let lines = vec![
        format!("{} {} now has {rights}{rest}.", holder.kind, holder.name),
        format!("To undo that: stria {} disallow {} {rights}", holder.kind.to_lowercase(), holder.name),
    ];
    Ok(Said::new(lines, json!({"name": holder.name, "allowed": rights})))
}

/// Revokes permissions that [`allow`] granted to a user or group.
pub fn disallow(client: &Client, holder: Holder<'_>, flags: &ArgMatches) -> Result<Said, Trouble> {
    let rights = holder.disallow(client, needed(flags, "PERMISSIONS"))?;
    let line = format!(
        "{} {} no longer has {rights}, unless another policy grants it: stria {} show {1}",
        holder.kind,
        holder.name,
        holder.kind.to_lowercase()
    );
    Ok(Said::new(vec![line], json!({"name": holder.name, "disallowed": rights})))
}

fn remove(client: &Client, flags: &ArgMatches) -> Result<Said, Trouble> {
    let name = needed(flags, "NAME");
    let keys = client.list("ListAccessKeys", &[("UserName", name)], "AccessKeyMetadata")?;
    let (groups, (inline, attached)) = (groups(client, name)?, Holder::user(name).policies(client)?);
    let mut goes = vec![format!("This removes user {name}")];
    goes.extend(keys.iter().map(|key| format!("access key {}", text(key, "AccessKeyId"))));
    goes.extend(inline.iter().map(|policy| format!("the policy {policy}")));
    goes.extend(attached.iter().map(|arn| format!("the use of policy {}", name_of(arn))));
    goes.extend(groups.iter().map(|group| format!("the membership in {}", text(group, "GroupName"))));
    confirm(flags, &goes.join(", "))?;
    take_away(client, name)?;
    let lines = vec![format!("Removed user {name}. Its objects belong to the account and are kept.")];
    Ok(Said::new(
        lines,
        json!({"removed": name, "keys": keys.iter().map(|key| &key["AccessKeyId"]).collect::<Vec<_>>()}),
    ))
}

/// Removes a user, after removing its keys, policies and memberships as the API requires.
fn take_away(client: &Client, name: &str) -> Result<(), Trouble> {
    for key in client.list("ListAccessKeys", &[("UserName", name)], "AccessKeyMetadata")? {
        client.ask("DeleteAccessKey", &[("UserName", name), ("AccessKeyId", text(&key, "AccessKeyId"))])?;
    }
    for group in groups(client, name)? {
        client.ask("RemoveUserFromGroup", &[("UserName", name), ("GroupName", text(&group, "GroupName"))])?;
    }
    Holder::user(name).take_all(client)?;
    client.ask("DeleteUser", &[("UserName", name)])?;
    Ok(())
}

/// Disables or enables a user or group.
pub fn set_enabled(client: &Client, holder: Holder<'_>, is_enabled: bool) -> Result<Said, Trouble> {
    holder.ask(client, if is_enabled { "Enable{}" } else { "Disable{}" }, &[])?;
    let name = holder.name;
    let line = match (holder.kind, is_enabled) {
        ("Group", true) => format!("Enabled group {name}: its policies apply again."),
        ("Group", false) => format!(
            "Disabled group {name}: its policies no longer apply. To undo that: stria group enable {name}"
        ),
        (_, true) => {
            format!("Enabled user {name}: its access keys work again, unless they are disabled individually.")
        }
        (_, false) => {
            format!(
                "Disabled user {name}: its access keys are rejected. To undo that: stria user enable {name}"
            )
        }
    };
    Ok(Said::new(vec![line], json!({"name": name, "state": if is_enabled { "enabled" } else { "disabled" }})))
}
