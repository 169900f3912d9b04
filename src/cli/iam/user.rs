//! `stria user`: people and programs, and what they may do.
//!
//! Invariant: a user is made whole or not at all. Runs on the main thread; may block.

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

/// Runs one verb of the noun.
///
/// # Errors
/// Why the user was not made, found or changed.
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
                Ok(()) => format!("{error}; user {name} was not made"),
                Err(_) => {
                    format!("{error}; user {name} is there, but lacks something: `stria user remove {name}`")
                }
            };
            return Err(Trouble::Asked(text));
        }
    };
    let mut lines = vec![match (rights.are_none(), groups.first()) {
        (false, _) => format!("User {name} is made, with these policies: {}.", rights.words()),
        (true, Some(group)) => format!("User {name} is made and may do what group {group} may."),
        (true, None) => format!("User {name} is made and may do nothing yet."),
    }];
    lines.extend(key_lines(client, &made));
    lines.push(if rights.are_none() && groups.is_empty() {
        format!("Next, say what {name} may do: stria user allow {name} read:BUCKET")
    } else {
        format!("Next, see what {name} may do: stria policy why --user {name} --action GetObject --resource BUCKET/KEY")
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
        lines.push("Make one: stria user add NAME --can read:BUCKET".to_owned());
    }
    Ok(Said::new(lines, table.to_json()))
}

/// Whether a user or group is `enabled` or `disabled`.
pub fn state(entity: &Value) -> &'static str {
    if text(entity, "IsDisabled") == "true" { "disabled" } else { "enabled" }
}

/// The day on which something was made.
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
        lines.push(format!("{name} may do nothing: stria user allow {name} read:BUCKET"));
    }
    let json = json!({
        "name": name, "arn": user["Arn"], "state": state(&user), "made": user["CreateDate"], "groups": names,
        "boundary": user["PermissionsBoundary"]["PermissionsBoundaryArn"], "policies": policies.to_json(), "keys": keys.to_json(),
    });
    Ok(Said::new(lines, json))
}

/// Allows a user or group something more.
pub fn allow(client: &Client, holder: Holder<'_>, flags: &ArgMatches) -> Result<Said, Trouble> {
    let only = flags.get_flag("only");
    let rights = holder.allow(client, needed(flags, "RIGHTS"), only)?;
    let rest = if only { ", and no more of what `allow` gave before" } else { "" };
    let lines = vec![
        format!("{} {} now has {rights}{rest}.", holder.kind, holder.name),
        format!("To take it back: stria {} disallow {} {rights}", holder.kind.to_lowercase(), holder.name),
    ];
    Ok(Said::new(lines, json!({"name": holder.name, "allowed": rights})))
}

/// Takes back what [`allow`] gave a user or group.
pub fn disallow(client: &Client, holder: Holder<'_>, flags: &ArgMatches) -> Result<Said, Trouble> {
    let rights = holder.disallow(client, needed(flags, "RIGHTS"))?;
    let line = format!(
        "{} {} has {rights} no more, unless another policy gives it: stria {} show {1}",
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
    let lines = vec![format!("User {name} is removed. What {name} wrote belongs to the account and stays.")];
    Ok(Said::new(
        lines,
        json!({"removed": name, "keys": keys.iter().map(|key| &key["AccessKeyId"]).collect::<Vec<_>>()}),
    ))
}

/// Removes a user and first all that hangs on it, which the API demands.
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

/// Ends for some time what a user or group may do, or gives it back.
pub fn set_enabled(client: &Client, holder: Holder<'_>, is_enabled: bool) -> Result<Said, Trouble> {
    holder.ask(client, if is_enabled { "Enable{}" } else { "Disable{}" }, &[])?;
    let name = holder.name;
    let line = match (holder.kind, is_enabled) {
        ("Group", true) => format!("The policies of group {name} count for its users again."),
        ("Group", false) => format!(
            "The policies of group {name} count for nobody any more. To undo that: stria group enable {name}"
        ),
        (_, true) => {
            format!("The access keys of {name} work again, except those that are disabled themselves.")
        }
        (_, false) => {
            format!("No access key of {name} works any more. To undo that: stria user enable {name}")
        }
    };
    Ok(Said::new(vec![line], json!({"name": name, "state": if is_enabled { "enabled" } else { "disabled" }})))
}
