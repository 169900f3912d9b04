//! `stria policy`: manages policy documents. It never creates a policy with the name of a built-in
//! one.

use std::io::Read;

use clap::Subcommand;
use serde_json::{Value, json};
use stria_base::counted;

use super::{
    client::{Client, IamError, text},
    entity::{CAN, EntityFlags, IamEntity, check, plain},
    explain::{WhyArgs, why},
};
use crate::{flags::Confirmation, output::Report, table::Table};

#[derive(Subcommand)]
pub enum PolicyVerb {
    /// Create a managed policy, or update it wherever it is attached
    Add {
        /// Name of the policy
        name: String,
        /// The document, in the JSON of AWS
        file: String,
    },
    /// List the policies that can be attached
    List,
    /// Show the document of a policy; an inline one, such as `can`, needs --user, --group or --role
    Show {
        /// Name of the policy
        name: String,
        #[command(flatten)]
        holder: EntityFlags,
    },
    /// Detach a policy everywhere and remove it
    Remove {
        /// Name of the policy
        name: String,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Attach a policy to a user, group or role
    Attach {
        /// Name of the policy
        name: String,
        #[command(flatten)]
        holder: EntityFlags,
    },
    /// Detach a policy from a user, group or role; an inline policy is deleted
    Detach {
        /// Name of the policy
        name: String,
        #[command(flatten)]
        holder: EntityFlags,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Explain whether a request would be allowed, and by which policy statement
    Why(WhyArgs),
}

pub fn run(verb: PolicyVerb, client: &Client) -> Result<Report, IamError> {
    match verb {
        PolicyVerb::Add { name, file } => set(client, &name, &read(&file)?),
        PolicyVerb::List => list(client),
        PolicyVerb::Show { name, holder } => show(client, &name, holder.entity()),
        PolicyVerb::Remove { name, confirmation } => remove(client, &name, &confirmation),
        PolicyVerb::Attach { name, holder } => attach(client, &name, required(&holder)?),
        PolicyVerb::Detach { name, holder, confirmation } => {
            detach(client, &name, required(&holder)?, &confirmation)
        }
        PolicyVerb::Why(args) => why(client, &args),
    }
}

/// Name of the managed policy with this ARN.
#[must_use]
pub fn name_of(arn: &str) -> String {
    arn.rsplit('/').next().unwrap_or_default().to_owned()
}

/// Name that a policy from a file gets: that of the file, with a dash for each letter that names
/// cannot have.
#[must_use]
pub fn name_of_file(file: &str) -> String {
    let name = name_of(file);
    let name = name.strip_suffix(".json").unwrap_or(&name);
    name.chars().map(|c| if c.is_ascii_alphanumeric() || "+=,.@_-".contains(c) { c } else { '-' }).collect()
}

/// Reads a policy document from a file, or from standard input when the file is called `-`.
///
/// # Errors
/// When the file cannot be read or holds no policy.
pub fn read(file: &str) -> Result<String, IamError> {
    let mut document = String::new();
    let read = match file {
        "-" => std::io::stdin().read_to_string(&mut document).map(drop),
        _ => std::fs::read_to_string(file).map(|text| document = text),
    };
    read.map_err(|error| format!("cannot read the policy document {file}: {error}"))?;
    check(file, &document)?;
    Ok(document)
}

/// ARN of the managed policy with this name.
///
/// # Errors
/// When there is none, or when the account and the server both have one.
pub fn arn(client: &Client, name: &str) -> Result<String, IamError> {
    if name.starts_with("arn:") {
        return Ok(name.to_owned());
    }
    let all = client.list("ListPolicies", &[], "Policies")?;
    let found = all.iter().filter(|policy| text(policy, "PolicyName").eq_ignore_ascii_case(name));
    let found: Vec<&str> = found.map(|policy| text(policy, "Arn")).collect();
    match found[..] {
        [arn] => Ok(arn.to_owned()),
        [] if name.eq_ignore_ascii_case(CAN) => Err(IamError::Usage(format!(
            "{CAN} is the inline policy in which each user, group and role keeps its own permissions\nhint: `stria policy show {CAN} --user NAME` shows it, and `stria user allow` changes it"
        ))),
        [] => Err(IamError::Usage(format!(
            "there is no policy {name}\nhint: `stria policy list` shows all managed policies, and `stria policy add {name} FILE` creates one; `stria policy show {name} --user NAME` shows an inline policy"
        ))),
        _ => Err(IamError::Usage(format!(
            "{} policies are named {name}\nhint: use an ARN instead: {}",
            found.len(),
            found.join(" or ")
        ))),
    }
}

/// Whether the ARN is that of a built-in policy.
fn is_built_in(arn: &str) -> bool {
    arn.starts_with("arn:aws:iam::aws:")
}

fn list(client: &Client) -> Result<Report, IamError> {
    let mut table = Table::new("policies", &["name", "attached", "from", "description"]);
    for policy in client.list("ListPolicies", &[], "Policies")? {
        let count: u64 = text(&policy, "AttachmentCount").parse().unwrap_or_default();
        let from = if is_built_in(text(&policy, "Arn")) { "server" } else { "account" };
        table.push(vec![
            json!(text(&policy, "PolicyName")),
            json!(count),
            json!(from),
            json!(text(&policy, "Description")),
        ]);
    }
    Ok(Report::table(&table))
}

/// Returns the default version of a managed policy's document.
///
/// # Errors
/// Those of [`Client::call`].
pub fn document(client: &Client, arn: &str) -> Result<String, IamError> {
    let policy = client.call("GetPolicy", &[("PolicyArn", arn)])?;
    let version = text(&policy["Policy"], "DefaultVersionId");
    let found = client.call("GetPolicyVersion", &[("PolicyArn", arn), ("VersionId", version)])?;
    Ok(plain(text(&found["PolicyVersion"], "Document")))
}

/// Returns the document of the account's policy with this name, if there is one.
///
/// # Errors
/// Those of [`Client::call`].
pub fn stored(client: &Client, name: &str) -> Result<Option<String>, IamError> {
    let all = client.list("ListPolicies", &[], "Policies")?;
    let named = all.iter().filter(|policy| text(policy, "PolicyName").eq_ignore_ascii_case(name));
    let arn = named.map(|policy| text(policy, "Arn")).find(|arn| !is_built_in(arn));
    arn.map(|arn| document(client, arn)).transpose()
}

fn show(client: &Client, name: &str, holder: Option<IamEntity<'_>>) -> Result<Report, IamError> {
    let document = match holder {
        Some(holder) => holder.document(client, name)?,
        None => document(client, &arn(client, name)?)?,
    };
    let json = serde_json::from_str(&document).unwrap_or_default();
    Ok(Report::lines(vec![document.trim_end().to_owned()], json))
}

/// Creates a managed policy, or gives it another document.
///
/// # Errors
/// If the name is that of a built-in policy, and those of [`Client::call`].
pub fn set(client: &Client, name: &str, document: &str) -> Result<Report, IamError> {
    let mut all = client.list("ListPolicies", &[], "Policies")?;
    all.retain(|policy| text(policy, "PolicyName").eq_ignore_ascii_case(name));
    if name.eq_ignore_ascii_case(CAN) || all.iter().any(|policy| is_built_in(text(policy, "Arn"))) {
        return Err(IamError::Usage(format!(
            "{name} is the name of a built-in policy\nhint: choose another name, such as my-{name}"
        )));
    }
    let Some(known) = all.first() else {
        client.call("CreatePolicy", &[("PolicyName", name), ("PolicyDocument", document)])?;
        let lines = vec![
            format!("Created policy {name}."),
            format!("Next, attach it: stria policy attach {name} --user NAME"),
        ];
        return Ok(Report::lines(lines, json!({"policy": name, "is_new": true})));
    };
    let arn = text(known, "Arn");
    if self::document(client, arn)? != document {
        prune_oldest_version(client, arn)?;
        let fields = [("PolicyArn", arn), ("PolicyDocument", document), ("SetAsDefault", "true")];
        client.call("CreatePolicyVersion", &fields)?;
    }
    let count = text(known, "AttachmentCount");
    let line = format!(
        "Updated policy {name}, which is attached to {}.",
        counted(count, "user, group or role", "users, groups and roles")
    );
    Ok(Report::lines(vec![line], json!({"policy": name, "is_new": false})))
}

/// Deletes the oldest version of a policy that has reached the version limit.
fn prune_oldest_version(client: &Client, arn: &str) -> Result<(), IamError> {
    const VERSIONS_MAX: usize = 5;
    let versions = client.list("ListPolicyVersions", &[("PolicyArn", arn)], "Versions")?;
    let number = |version: &&Value| text(version, "VersionId")[1..].parse::<u32>().unwrap_or(u32::MAX);
    let unused = versions.iter().filter(|version| text(version, "IsDefaultVersion") != "true");
    if let Some(oldest) = unused.min_by_key(number).filter(|_| versions.len() >= VERSIONS_MAX) {
        client
            .call("DeletePolicyVersion", &[("PolicyArn", arn), ("VersionId", text(oldest, "VersionId"))])?;
    }
    Ok(())
}

fn remove(client: &Client, name: &str, confirmation: &Confirmation) -> Result<Report, IamError> {
    let arn = arn(client, name)?;
    if is_built_in(&arn) {
        return Err(IamError::Usage(format!(
            "policy {name} is built in and cannot be removed\nhint: to detach it: stria policy detach {name} --user NAME"
        )));
    }
    let used = client
        .call("ListEntitiesForPolicy", &[("PolicyArn", &arn), ("PolicyUsageFilter", "PermissionsPolicy")])?;
    let names = |list: &str, field: &str| -> Vec<String> {
        used[list].as_array().into_iter().flatten().map(|one| text(one, field).to_owned()).collect()
    };
    let (users, groups) = (names("PolicyUsers", "UserName"), names("PolicyGroups", "GroupName"));
    let roles = names("PolicyRoles", "RoleName");
    let holders: Vec<IamEntity<'_>> = users
        .iter()
        .map(|name| IamEntity::user(name))
        .chain(groups.iter().map(|name| IamEntity::group(name)))
        .chain(roles.iter().map(|name| IamEntity::role(name)))
        .collect();
    let words: Vec<String> = holders.iter().map(IamEntity::words).collect();
    let rest = if words.is_empty() { String::new() } else { format!(", also from {}", words.join(", ")) };
    confirmation.ask(&format!("This removes policy {name}{rest}"))?;
    for holder in holders {
        holder.call(client, "Detach{}Policy", &[("PolicyArn", &arn)])?;
    }
    for version in client.list("ListPolicyVersions", &[("PolicyArn", &arn)], "Versions")? {
        if text(&version, "IsDefaultVersion") != "true" {
            client.call(
                "DeletePolicyVersion",
                &[("PolicyArn", &arn), ("VersionId", text(&version, "VersionId"))],
            )?;
        }
    }
    client.call("DeletePolicy", &[("PolicyArn", &arn)])?;
    Ok(Report::lines(vec![format!("Removed policy {name}.")], json!({"removed": name, "from": words})))
}

fn required(holder: &EntityFlags) -> Result<IamEntity<'_>, String> {
    let missing = "no user, group or role specified\nhint: pass --user NAME, --group NAME or --role NAME";
    holder.entity().ok_or_else(|| missing.to_owned())
}

fn attach(client: &Client, name: &str, holder: IamEntity<'_>) -> Result<Report, IamError> {
    holder.call(client, "Attach{}Policy", &[("PolicyArn", &arn(client, name)?)])?;
    let to = holder.words();
    let line = format!("Attached policy {name} to {to}.");
    Ok(Report::new(line, json!({"policy": name, "holder": to, "is_attached": true})))
}

fn detach(
    client: &Client,
    name: &str,
    holder: IamEntity<'_>,
    confirmation: &Confirmation,
) -> Result<Report, IamError> {
    let from = holder.words();
    let line = if holder.policies(client)?.0.iter().any(|own| own == name) {
        confirmation.ask(&format!("This deletes the document of the inline policy {name} of {from}"))?;
        holder.call(client, "Delete{}Policy", &[("PolicyName", name)])?;
        format!("Removed the inline policy {name} of {from}.")
    } else {
        holder.call(client, "Detach{}Policy", &[("PolicyArn", &arn(client, name)?)])?;
        format!(
            "Detached policy {name} from {from}. To undo that: stria policy attach {name} {}",
            holder.option()
        )
    };
    Ok(Report::new(line, json!({"policy": name, "holder": from, "is_attached": false})))
}
