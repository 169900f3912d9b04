//! `stria policy why`: explains whether a request would be allowed, which statement decides, and
//! how to change that.
//!
//! The server evaluates the policies; this module only formats the result.

use clap::Args;
use serde_json::{Value, json};
use stria_s3::Scope;

use super::{
    actions,
    client::{Client, IamError, text},
    entity::{CAN, EntityFlags, IamEntity},
    key,
    permissions::{self, Permission},
    user::{ended_login, groups, state},
};
use crate::output::Report;

#[derive(Args)]
#[command(after_help = "Example:\n  stria policy why --user ann --action GetObject --resource docs/k")]
pub struct WhyArgs {
    #[command(flatten)]
    caller: EntityFlags,
    /// Evaluate for this access key, including its expiry and its own policy
    #[arg(long, conflicts_with_all = ["user", "group", "role"])]
    key: Option<String>,
    /// S3 operation such as GetObject or HeadBucket, or an action of another service such as
    /// iam:GetUser
    #[arg(long)]
    action: String,
    /// BUCKET, BUCKET/KEY, s3://BUCKET/KEY or an ARN [default: all resources]
    #[arg(long)]
    resource: Option<String>,
    /// Set a condition key, such as aws:SourceIp=192.0.2.1
    #[arg(long, value_name = "KEY=VALUE")]
    context: Vec<String>,
}

/// The principal whose request is simulated.
#[derive(Default)]
struct Caller {
    /// `User`, `Group` or `Role`; `Root` for the root user of the account.
    kind: &'static str,
    /// The name of the user, group or role. For an access key, the name of its user.
    name: String,
    /// ARN of the user, group or role; empty for the root user.
    arn: String,
    /// The access key, if the simulation is for one.
    key: Option<String>,
    /// Reasons why the caller is denied regardless of policies, each with its remedy.
    obstacles: Vec<String>,
    /// Notes about the user's disabled groups.
    notes: Vec<String>,
}

impl Caller {
    /// Looks up the caller that the flags select.
    fn find(client: &Client, flags: &WhyArgs) -> Result<Self, IamError> {
        if let Some(id) = &flags.key {
            return Self::of_key(client, id);
        }
        let holder = flags.caller.entity().ok_or_else(|| {
            "no caller specified\nhint: pass --user NAME, --group NAME, --role NAME or --key ACCESS-KEY"
                .to_owned()
        })?;
        Self::of(client, holder)
    }

    fn of(client: &Client, holder: IamEntity<'_>) -> Result<Self, IamError> {
        let IamEntity { kind, name } = holder;
        let entity = holder.call(client, "Get{}", &[])?[kind].clone();
        let off = |group: &str| {
            format!(
                "Group {group} is disabled, so its policies do not apply. To change that: stria group enable {group}"
            )
        };
        let mut obstacles = Vec::new();
        if state(&entity) == "disabled" {
            obstacles.push(match kind {
                "Group" => off(name),
                _ => format!(
                    "User {name} is disabled, so all of its access keys are rejected. To change that: stria user enable {name}"
                ),
            });
        }
        obstacles.extend(ended_login(&entity));
        let groups = if kind == "User" { groups(client, name)? } else { Vec::new() };
        let disabled = groups.iter().filter(|group| state(group) == "disabled");
        let notes = disabled.map(|group| off(text(group, "GroupName"))).collect();
        let arn = text(&entity, "Arn").to_owned();
        Ok(Self { kind, name: name.to_owned(), arn, key: None, obstacles, notes })
    }

    /// Looks up the caller that signs with this access key.
    fn of_key(client: &Client, id: &str) -> Result<Self, IamError> {
        let key = key::find(client, id)?;
        let mut caller = match text(&key, "UserName") {
            "" => Self { kind: "Root", ..Self::default() },
            name => Self::of(client, IamEntity::user(name))?,
        };
        match text(&key, "Status") {
            "Active" => {}
            "Expired" => caller.obstacles.push(format!(
                "Access key {id} expired at {}. To create another: stria key add",
                text(&key, "ExpirationDate")
            )),
            _ => caller
                .obstacles
                .push(format!("Access key {id} is disabled. To change that: stria key enable {id}")),
        }
        caller.key = Some(id.to_owned());
        Ok(caller)
    }

    /// Describes the caller, capitalized for the start of a sentence.
    fn words(&self) -> String {
        match &self.key {
            Some(key) if self.kind == "Root" => format!("Access key {key} of the root user"),
            Some(key) => format!("Access key {key} of user {}", self.name),
            None => format!("{} {}", self.kind, self.name),
        }
    }

    /// Returns the simulation parameter that identifies the caller.
    fn parameter(&self) -> (String, String) {
        match &self.key {
            Some(key) => ("AccessKeyId".to_owned(), key.clone()),
            None => ("PolicySourceArn".to_owned(), self.arn.clone()),
        }
    }
}

/// The action and resource to simulate.
struct SimulatedRequest {
    action: String,
    /// The resource in short form, such as `docs/k`; `*` for all.
    resource: String,
    arn: String,
}

impl SimulatedRequest {
    fn given(flags: &WhyArgs) -> Result<Self, IamError> {
        let (action, resource) = (actions::action(&flags.action), flags.resource.as_deref());
        let resource = resource.unwrap_or("*").to_owned();
        let applies_to_buckets = action.starts_with("s3:") || actions::scope(&action).is_some();
        if resource == "*" || (resource.starts_with("arn:") && !resource.starts_with("arn:aws:s3:::")) {
            return Ok(Self { action, arn: resource.clone(), resource });
        }
        if !applies_to_buckets {
            let text =
                format!("{action} does not apply to buckets\nhint: pass an ARN to --resource, or omit it");
            return Err(IamError::Usage(text));
        }
        let (bucket, object) = permissions::place(&resource)?;
        let text = match actions::scope(&action) {
            Some(Scope::Object) if object.is_empty() => {
                format!(
                    "{action} applies to objects, but the resource has no key\nhint: use --resource {bucket}/KEY"
                )
            }
            Some(Scope::Bucket) if !object.is_empty() => {
                format!("{action} applies to a whole bucket\nhint: use --resource {bucket}")
            }
            _ => {
                let arn = permissions::arn(bucket, object);
                let resource = arn.replace("arn:aws:s3:::", "");
                return Ok(Self { action, resource, arn });
            }
        };
        Err(IamError::Usage(text))
    }
}

/// Explains whether a request would be allowed.
///
/// # Errors
/// If the caller or the resource is missing or unknown.
pub fn why(client: &Client, flags: &WhyArgs) -> Result<Report, IamError> {
    let request = SimulatedRequest::given(flags)?;
    let caller = Caller::find(client, flags)?;
    let mut fields = vec![
        caller.parameter(),
        ("ActionNames.member.1".to_owned(), request.action.clone()),
        ("ResourceArns.member.1".to_owned(), request.arn.clone()),
    ];
    for (at, fact) in flags.context.iter().enumerate() {
        let (key, value) =
            fact.split_once('=').ok_or_else(|| format!("--context {fact}: write KEY=VALUE"))?;
        let entry = format!("ContextEntries.member.{}", at + 1);
        fields.push((format!("{entry}.ContextKeyName"), key.to_owned()));
        fields.push((format!("{entry}.ContextKeyValues.member.1"), value.to_owned()));
    }
    let fields: Vec<(&str, &str)> =
        fields.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let answer = client.call("SimulatePrincipalPolicy", &fields)?;
    let mut found = answer["EvaluationResults"][0].clone();
    let is_allowed = text(&found, "EvalDecision") == "allowed";
    let may = if is_allowed && caller.obstacles.is_empty() { "may" } else { "may not" };
    let mut lines =
        vec![format!("{} {may} perform {} on {}.", caller.words(), request.action, request.resource)];
    lines.extend(caller.obstacles.iter().cloned());
    if is_allowed && may == "may not" {
        lines.push("The policies would allow it.".to_owned());
    } else {
        lines.extend(reasons(&caller, &request, &found));
    }
    if let Some(found) = found.as_object_mut() {
        found.insert("IsAllowed".to_owned(), json!(may == "may"));
        found.insert("Obstacles".to_owned(), json!(caller.obstacles));
    }
    Ok(Report::lines(lines, found))
}

/// Explains which statement decides, and how to change the result.
fn reasons(caller: &Caller, request: &SimulatedRequest, found: &Value) -> Vec<String> {
    let (mut lines, decision) = (Vec::new(), text(found, "EvalDecision"));
    for statement in found["MatchedStatements"].as_array().into_iter().flatten() {
        let says = if decision == "allowed" { "allows" } else { "denies" };
        let line = text(&statement["StartPosition"], "Line");
        lines.push(format!("{} {says} it, in line {line}:", source(statement)));
        lines.extend(quoted(text(statement, "Statement")));
    }
    let missing: Vec<&str> =
        found["MissingContextValues"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    if let Some(first) = missing.first() {
        let all = missing.join(", ");
        lines.push(format!("The policies also depend on {all}; set it with --context {first}=VALUE."));
    }
    lines.extend(caller.notes.iter().cloned());
    let first = &found["MatchedStatements"][0];
    match decision {
        "allowed" if first.is_null() => {}
        "allowed" => lines.push(format!("To change that: {}", remedy(caller, first))),
        "explicitDeny" => lines.push(format!(
            "An explicit deny overrides every allow. To change that: {}",
            remedy(caller, first)
        )),
        _ => lines.push(missing_permission(caller, request, found)),
    }
    lines
}

/// Which permission is missing, and how to give it.
fn missing_permission(caller: &Caller, request: &SimulatedRequest, found: &Value) -> String {
    let Caller { kind, name, arn, .. } = caller;
    let SimulatedRequest { action, resource, .. } = request;
    if text(&found["PermissionsBoundaryDecisionDetail"], "AllowedByPermissionsBoundary") == "false" {
        return "The permissions boundary does not allow it, and no policy can exceed the boundary."
            .to_owned();
    }
    let word = permissions::word_for(action).filter(|_| resource != "*");
    if text(&found["AccessKeyDecisionDetail"], "AllowedByKeyPolicy") == "false" {
        let owner = if *kind == "Root" { "--root".to_owned() } else { format!("--user {name}") };
        let rights =
            word.map_or_else(|| "--policy-file FILE".to_owned(), |word| format!("--can {word}:{resource}"));
        return format!(
            "The policy of the access key does not allow it, and cannot be changed. To create another key: stria key add {owner} {rights}"
        );
    }
    let bucket = resource.split('/').next().unwrap_or_default();
    let elsewhere = text(&found["OtherAccountDecisionDetail"], "AllowedByIdentityPolicies");
    if elsewhere == "true" {
        let arn = if arn.is_empty() { "this account" } else { arn.as_str() };
        return format!(
            "Bucket {bucket} belongs to another account, and its policy does not allow it. To allow it, name {arn} there: aws s3api put-bucket-policy --bucket {bucket} --policy file://FILE"
        );
    }
    let also = match elsewhere {
        "" => String::new(),
        _ => format!("Bucket {bucket} belongs to another account, so its bucket policy must also allow it. "),
    };
    let holder = format!("{} {name}", kind.to_lowercase());
    match word.filter(|_| *kind != "Role") {
        Some(word) => {
            format!(
                "{also}No policy allows it. To allow it: stria {} allow {name} {word}:{resource}",
                kind.to_lowercase()
            )
        }
        None => format!(
            "{also}No policy allows it. To allow it, attach one that names {action}: stria policy attach NAME --{holder}"
        ),
    }
}

/// A statement as it stands in its document, but indented by four spaces.
fn quoted(statement: &str) -> impl Iterator<Item = String> {
    let indent = |line: &str| line.len() - line.trim_start().len();
    // The first line begins with the statement, not with the space before it.
    let common = statement.lines().skip(1).map(indent).min().unwrap_or(0);
    statement.lines().map(move |line| format!("    {}", &line[common.min(indent(line))..]))
}

/// A policy that decides, in words.
fn source(statement: &Value) -> String {
    let (name, holder) = (text(statement, "PolicyName"), text(statement, "HolderName"));
    match text(statement, "HolderType") {
        "bucket" => format!("The policy of bucket {holder}"),
        "boundary" => format!("The permissions boundary {name} of {holder}"),
        "key" => format!("The policy of access key {holder}"),
        "login" => format!("The policy {name}, which the login of {holder} brings,"),
        "root" => format!("The policy {name}, which the root user always has,"),
        kind => format!("The policy {name} of {kind} {holder}"),
    }
}

/// Returns the command that removes or changes the policy of a statement.
fn remedy(caller: &Caller, statement: &Value) -> String {
    let (name, holder) = (text(statement, "PolicyName"), text(statement, "HolderName"));
    match text(statement, "HolderType") {
        "bucket" => format!("aws s3api put-bucket-policy --bucket {holder} --policy file://FILE"),
        "boundary" => {
            let kind = caller.kind.to_lowercase();
            format!("aws iam delete-{kind}-permissions-boundary --{kind}-name {holder}")
        }
        "key" => format!("stria key remove {holder}, and create another with stria key add"),
        "login" => format!("change the person's claims at the provider, or run stria user disable {holder}"),
        "root" => "use an access key of a user: stria user add NAME --can read:BUCKET".to_owned(),
        kind if name == CAN => {
            let statement = serde_json::from_str(text(statement, "Statement")).unwrap_or_default();
            match Permission::of_statement(&statement) {
                Some(right) => format!("stria {kind} disallow {holder} {right}"),
                None => format!("stria {kind} disallow {holder} PERMISSIONS"),
            }
        }
        kind => format!("stria policy detach {name} --{kind} {holder}"),
    }
}
