//! `stria user`: manages users and their permissions. If creating a user fails halfway, it is
//! rolled back.

use clap::Subcommand;
use serde_json::{Value, json};

use super::{
    client::{Client, IamError, text},
    entity::{CAN, IamEntity, InitialPermissions, PermissionFlags},
    key_lines,
    policy::name_of,
};
use crate::{flags::Confirmation, output::Report, table::Table};

#[derive(Subcommand)]
pub enum UserVerb {
    /// Create a user and an access key; the secret is shown only once
    #[command(after_help = "Example:\n  stria user add ann --can read:docs,write:docs/in")]
    Add {
        /// Name of the user
        name: String,
        #[command(flatten)]
        permissions: PermissionFlags,
        /// Add the user to this group
        #[arg(long, value_name = "NAME")]
        group: Vec<String>,
    },
    /// List all users
    List,
    /// Show the groups, policies, permissions and keys of a user
    Show {
        /// Name of the user
        name: String,
    },
    #[command(flatten)]
    Permissions(PermissionVerb),
    /// Remove a user with all keys and policies
    Remove {
        /// Name of the user
        name: String,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Disable a user and reject its access keys
    Disable {
        /// Name of the user
        name: String,
    },
    /// Enable a disabled user
    Enable {
        /// Name of the user
        name: String,
    },
}

/// The verbs that grant and revoke the permissions of a user, a group or a role.
#[derive(Subcommand)]
pub enum PermissionVerb {
    /// Grant permissions on buckets or folders
    Allow {
        /// Name of the user, group or role
        name: String,
        /// Permissions, such as read:docs,write:docs/in
        permissions: String,
        /// Replace all permissions granted earlier by `allow` or --can
        #[arg(long)]
        only: bool,
    },
    /// Revoke permissions granted by `allow` or --can
    Disallow {
        /// Name of the user, group or role
        name: String,
        /// Permissions, such as read:docs,write:docs/in
        permissions: String,
    },
}

impl PermissionVerb {
    /// Runs the verb on an entity of this [kind](IamEntity::kind).
    pub fn run(self, client: &Client, kind: &'static str) -> Result<Report, IamError> {
        match &self {
            Self::Allow { name, permissions, only } => {
                allow(client, IamEntity { kind, name }, permissions, *only)
            }
            Self::Disallow { name, permissions } => disallow(client, IamEntity { kind, name }, permissions),
        }
    }
}

pub fn run(verb: UserVerb, client: &Client) -> Result<Report, IamError> {
    match verb {
        UserVerb::Add { name, permissions, group } => add(client, &name, &permissions, &group),
        UserVerb::List => list(client),
        UserVerb::Show { name } => show(client, &name),
        UserVerb::Permissions(verb) => verb.run(client, "User"),
        UserVerb::Remove { name, confirmation } => remove(client, &name, &confirmation),
        UserVerb::Disable { name } => set_enabled(client, IamEntity::user(&name), false),
        UserVerb::Enable { name } => set_enabled(client, IamEntity::user(&name), true),
    }
}

fn add(client: &Client, name: &str, flags: &PermissionFlags, groups: &[String]) -> Result<Report, IamError> {
    let (rights, user) = (InitialPermissions::given(client, flags)?, IamEntity::user(name));
    for group in groups {
        client.call("GetGroup", &[("GroupName", group), ("MaxItems", "1")])?;
    }
    client.call("CreateUser", &[("UserName", name)])?;
    let give = || {
        rights.give(client, user)?;
        for group in groups {
            client.call("AddUserToGroup", &[("GroupName", group), ("UserName", name)])?;
        }
        client.call("CreateAccessKey", &[("UserName", name)])
    };
    let made = match give() {
        Ok(made) => made["AccessKey"].clone(),
        Err(error) => {
            let text = match delete_with_dependents(client, name) {
                Ok(()) => format!("{error}\nnote: user {name} was not created"),
                Err(_) => {
                    format!(
                        "{error}\nhint: user {name} was only partly set up; remove it with `stria user remove {name}`"
                    )
                }
            };
            return Err(IamError::Usage(text));
        }
    };
    let mut lines = vec![match (rights.are_none(), groups.first()) {
        (false, _) => format!("Created user {name} with {}.", rights.describe()),
        (true, Some(group)) => format!("Created user {name} with the permissions of group {group}."),
        (true, None) => format!("Created user {name} with no permissions."),
    }];
    // The suggested command needs the caller's credentials, which the exports replace.
    lines.push(if rights.are_none() && groups.is_empty() {
        format!("Next, grant permissions: stria user allow {name} read:BUCKET")
    } else {
        format!("Next, check the permissions: stria policy why --user {name} --action GetObject --resource BUCKET/KEY")
    });
    lines.extend(key_lines(client, &made));
    Ok(Report::lines(
        lines,
        json!({"user": name, "access_key": made["AccessKeyId"], "secret_key": made["SecretAccessKey"]}),
    ))
}

fn list(client: &Client) -> Result<Report, IamError> {
    let mut table = Table::new("users", &["name", "state", "created", "arn"]);
    for user in client.list("ListUsers", &[], "Users")? {
        table.push(vec![
            json!(text(&user, "UserName")),
            json!(access_state(&user)),
            json!(date(&user)),
            user["Arn"].clone(),
        ]);
    }
    let mut lines = vec![table.to_text().trim_end().to_owned()];
    if table.is_empty() {
        lines.push("To create one: stria user add NAME --can read:BUCKET".to_owned());
    }
    Ok(Report::lines(lines, table.to_json()))
}

/// Whether a user or group is `enabled` or `disabled`.
pub fn state(entity: &Value) -> &'static str {
    if text(entity, "IsDisabled") == "true" { "disabled" } else { "enabled" }
}

/// Does the same as [`state`], but a user of a company login may also be `gone` or `expired`.
pub fn access_state(user: &Value) -> &str {
    user["Login"]["State"].as_str().unwrap_or(state(user))
}

/// Explains why the company login of a user no longer gives access, if that is so.
pub fn ended_login(user: &Value) -> Option<String> {
    let reason = match access_state(user) {
        "gone" => "the directory no longer has the person",
        "expired" => "its provider is not configured, or has not confirmed it within --login-lifetime",
        _ => return None,
    };
    Some(format!("User {} has no access until its next login, because {reason}.", text(user, "UserName")))
}

/// Whether only a company login gives the membership of this listed user or group.
pub fn is_from_login(membership: &Value) -> bool {
    text(membership, "IsFromLogin") == "true"
}

/// Lists the names in `field` of some memberships, and marks those from company logins.
pub fn describe_memberships(memberships: &[Value], field: &str) -> String {
    let describe = |it: &Value| {
        let name = text(it, field);
        match (is_from_login(it), access_state(it)) {
            (false, "enabled") => name.to_owned(),
            (false, state) => format!("{name} ({state})"),
            (true, "enabled") => format!("{name} (from login)"),
            (true, state) => format!("{name} (from login, {state})"),
        }
    };
    let all: Vec<String> = memberships.iter().map(describe).collect();
    if all.is_empty() { "none".to_owned() } else { all.join(", ") }
}

/// The day on which something was created.
pub fn date(made: &Value) -> &str {
    text(made, "CreateDate").split('T').next().unwrap_or_default()
}

/// The groups to which a user belongs, including those of its company login.
pub fn groups(client: &Client, name: &str) -> Result<Vec<Value>, IamError> {
    client.list("ListGroupsForUser", &[("UserName", name)], "Groups")
}

fn show(client: &Client, name: &str) -> Result<Report, IamError> {
    let user = client.call("GetUser", &[("UserName", name)])?["User"].clone();
    let name = text(&user, "UserName");
    let groups = groups(client, name)?;
    let names: Vec<&str> = groups.iter().map(|group| text(group, "GroupName")).collect();
    let mut policies = Table::new("policies", &["name", "from", "state", "permissions"]);
    for policy in user["Login"]["PolicyNames"].as_array().into_iter().flatten() {
        policies.push(vec![policy.clone(), json!("login"), json!("enabled"), Value::Null]);
    }
    let holders = groups.iter().map(|group| (IamEntity::group(text(group, "GroupName")), state(group)));
    for (holder, state) in [(IamEntity::user(name), "enabled")].into_iter().chain(holders) {
        let (inline, attached) = holder.policies(client)?;
        for policy in inline.into_iter().chain(attached.iter().map(|arn| name_of(arn))) {
            let granted = if policy == CAN { holder.granted(client) } else { None };
            policies.push(vec![json!(policy), json!(holder.words()), json!(state), json!(granted)]);
        }
    }
    let keys = super::key::table(client, &[name.to_owned()])?;
    let boundary = text(&user["PermissionsBoundary"], "PermissionsBoundaryArn");
    let mut lines = vec![format!("user {name}, {}, made {}", access_state(&user), date(&user))];
    lines.push(format!("  arn     {}", text(&user, "Arn")));
    if let Some(provider) = user["Login"]["Provider"].as_str() {
        lines.push(format!("  login   {provider}"));
    }
    lines.push(format!("  groups  {}", describe_memberships(&groups, "GroupName")));
    if !boundary.is_empty() {
        lines.push(format!("  limit   {boundary}, the permissions boundary"));
    }
    lines.extend([&policies, &keys].map(|table| table.to_text().trim_end().to_owned()));
    if policies.is_empty() {
        lines.push(format!("{name} has no permissions. To grant some: stria user allow {name} read:BUCKET"));
    }
    lines.extend(ended_login(&user));
    let json = json!({
        "name": name, "arn": user["Arn"], "state": access_state(&user), "created": user["CreateDate"],
        "login": user["Login"]["Provider"], "groups": names,
        "boundary": user["PermissionsBoundary"]["PermissionsBoundaryArn"], "policies": policies.to_json(), "keys": keys.to_json(),
    });
    Ok(Report::lines(lines, json))
}

/// Grants permissions to a user or group.
fn allow(client: &Client, holder: IamEntity<'_>, permissions: &str, only: bool) -> Result<Report, IamError> {
    let rights = holder.allow(client, permissions, only)?;
    let rest = if only { ", replacing what `allow` granted before" } else { "" };
    let lines = vec![
        format!("{} {} now has {rights}{rest}.", holder.kind, holder.name),
        format!("To undo that: stria {} disallow {} {rights}", holder.kind.to_lowercase(), holder.name),
    ];
    Ok(Report::lines(lines, json!({"name": holder.name, "allowed": rights})))
}

/// Revokes permissions that [`allow`] granted to a user or group.
fn disallow(client: &Client, holder: IamEntity<'_>, permissions: &str) -> Result<Report, IamError> {
    let rights = holder.disallow(client, permissions)?;
    let line = format!(
        "{} {} no longer has {rights}, unless another policy grants it: stria {} show {1}",
        holder.kind,
        holder.name,
        holder.kind.to_lowercase()
    );
    Ok(Report::lines(vec![line], json!({"name": holder.name, "disallowed": rights})))
}

fn remove(client: &Client, name: &str, confirmation: &Confirmation) -> Result<Report, IamError> {
    let keys = client.list("ListAccessKeys", &[("UserName", name)], "AccessKeyMetadata")?;
    let (groups, (inline, attached)) = (groups(client, name)?, IamEntity::user(name).policies(client)?);
    let mut removed = vec![format!("This removes user {name}")];
    removed.extend(keys.iter().map(|key| format!("access key {}", text(key, "AccessKeyId"))));
    removed.extend(inline.iter().map(|policy| format!("inline policy \"{policy}\"")));
    removed.extend(attached.iter().map(|arn| format!("its attachment to policy {}", name_of(arn))));
    removed
        .extend(groups.iter().map(|group| format!("its membership in group {}", text(group, "GroupName"))));
    confirmation.ask(&removed.join(", "))?;
    delete_with_dependents(client, name)?;
    let lines = vec![format!("Removed user {name}. Its objects belong to the account and are kept.")];
    Ok(Report::lines(
        lines,
        json!({"removed": name, "keys": keys.iter().map(|key| &key["AccessKeyId"]).collect::<Vec<_>>()}),
    ))
}

/// Removes a user, after removing its keys, policies and memberships as the API requires.
fn delete_with_dependents(client: &Client, name: &str) -> Result<(), IamError> {
    for key in client.list("ListAccessKeys", &[("UserName", name)], "AccessKeyMetadata")? {
        client.call("DeleteAccessKey", &[("UserName", name), ("AccessKeyId", text(&key, "AccessKeyId"))])?;
    }
    for group in groups(client, name)?.iter().filter(|group| !is_from_login(group)) {
        client.call("RemoveUserFromGroup", &[("UserName", name), ("GroupName", text(group, "GroupName"))])?;
    }
    IamEntity::user(name).remove_all_policies(client)?;
    client.call("DeleteUser", &[("UserName", name)])?;
    Ok(())
}

/// Disables or enables a user or group.
pub fn set_enabled(client: &Client, holder: IamEntity<'_>, is_enabled: bool) -> Result<Report, IamError> {
    holder.call(client, if is_enabled { "Enable{}" } else { "Disable{}" }, &[])?;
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
    Ok(Report::lines(
        vec![line],
        json!({"name": name, "state": if is_enabled { "enabled" } else { "disabled" }}),
    ))
}
