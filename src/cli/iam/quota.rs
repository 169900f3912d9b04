//! `stria quota`: manages the storage quotas of buckets, users and accounts. Setting a quota leaves
//! omitted limits unchanged.

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use stria_base::counted;
use stria_config::parse_size;

use super::{
    client::{Client, IamError, text},
    entity::IamEntity,
    permissions,
};
use crate::{flags::invalid_value, output::Report, table::Table};

#[derive(Subcommand)]
pub enum QuotaVerb {
    /// Set the quota of a bucket, a user or the account; omitted limits are unchanged
    Set {
        #[command(flatten)]
        subject: Subject,
        /// Maximum size, such as 10G; `none` removes the limit
        #[arg(long, value_name = "SIZE")]
        bytes: Option<String>,
        /// Maximum number of objects, including versions, delete markers, history and uploads, such
        /// as 1M; `none` removes the limit
        #[arg(long, value_name = "N")]
        objects: Option<String>,
    },
    /// Show a quota and its usage
    Show(Subject),
    /// List all quotas
    List,
    /// Remove a quota
    Remove(Subject),
}

/// The bucket, user or account that a quota limits.
#[derive(Args)]
pub struct Subject {
    /// Name of the bucket
    bucket: Option<String>,
    /// Apply to all buckets that this user created, regardless of who writes to them
    #[arg(long, value_name = "NAME", conflicts_with = "bucket")]
    user: Option<String>,
    /// Apply to the entire account
    #[arg(long, conflicts_with_all = ["bucket", "user"])]
    account: bool,
}

pub fn run(verb: QuotaVerb, client: &Client) -> Result<Report, IamError> {
    match verb {
        QuotaVerb::Set { subject, bytes, objects } => {
            set(client, &resource(client, &subject)?, bytes.as_deref(), objects.as_deref())
        }
        QuotaVerb::Show(subject) => show(client, &resource(client, &subject)?),
        QuotaVerb::List => Ok(shown(&client.list("ListQuotas", &[], "Quotas")?)),
        QuotaVerb::Remove(subject) => remove(client, &resource(client, &subject)?),
    }
}

fn remove(client: &Client, target: &str) -> Result<Report, IamError> {
    client.call("DeleteQuota", &[("Resource", target)])?;
    Ok(Report::lines(vec![format!("{} no longer has a quota.", name(target))], json!({"removed": target})))
}

/// Applies a size flag to the limit `before`: `none` removes the limit, and an omitted flag keeps
/// it.
///
/// # Errors
/// If the value is not a size.
pub fn size(option: &str, given: Option<&str>, before: Option<u64>) -> Result<Option<u64>, IamError> {
    limit(option, given, before, "bytes, such as 10M or 2G", &parse_size)
}

/// Like [`size`], for a count such as `1M` (one million).
///
/// # Errors
/// If the value is not a number.
pub fn count(option: &str, given: Option<&str>, before: Option<u64>) -> Result<Option<u64>, IamError> {
    limit(option, given, before, "a number, such as 500 or 1M", &parse_count)
}

fn limit(
    option: &str,
    given: Option<&str>,
    before: Option<u64>,
    wanted: &str,
    read: &dyn Fn(&str) -> Option<u64>,
) -> Result<Option<u64>, IamError> {
    match given {
        None => Ok(before),
        Some("none") => Ok(None),
        Some(text) => match read(text) {
            Some(number) => Ok(Some(number)),
            None => Err(invalid_value(option, text, &format!("{wanted}; `none` removes the limit")).into()),
        },
    }
}

fn parse_count(text: &str) -> Option<u64> {
    let digits = text.trim_end_matches(|c: char| !c.is_ascii_digit());
    let unit = match text[digits.len()..].to_ascii_lowercase().as_str() {
        "" => 1,
        "k" => 1_000,
        "m" => 1_000_000,
        "g" => 1_000_000_000,
        _ => return None,
    };
    digits.parse::<u64>().ok()?.checked_mul(unit)
}

/// ARN of what the options name.
fn resource(client: &Client, subject: &Subject) -> Result<String, IamError> {
    if let Some(name) = &subject.bucket {
        return match permissions::place(name)? {
            (bucket, "") => Ok(permissions::arn(bucket, "")),
            _ => Err(IamError::Usage(format!("{name} is not a bucket; quotas apply only to whole buckets"))),
        };
    }
    if let Some(user) = &subject.user {
        let user = IamEntity::user(user).call(client, "GetUser", &[])?;
        return Ok(text(&user["User"], "Arn").to_owned());
    }
    if !subject.account {
        return Err(IamError::Usage(
            "no quota specified\nhint: pass BUCKET, --user NAME or --account".to_owned(),
        ));
    }
    let caller = client.call("GetCallerIdentity", &[])?;
    Ok(format!("arn:aws:iam::{}:root", text(&caller, "Account")))
}

/// The target of a quota in words, from its ARN.
fn name(arn: &str) -> String {
    match arn.rsplit(':').next().unwrap_or_default() {
        "root" => format!("account {}", arn.split(':').nth(4).unwrap_or_default()),
        rest => match rest.strip_prefix("user/") {
            Some(path) => format!("user {}", path.rsplit('/').next().unwrap_or_default()),
            None => format!("bucket {rest}"),
        },
    }
}

/// The quota of a bucket, user or account, by its ARN; null when it has none.
fn find(client: &Client, target: &str) -> Result<Value, IamError> {
    match client.call("GetQuota", &[("Resource", target)]) {
        Ok(answer) => Ok(answer["Quota"].clone()),
        Err(error) if error.is("NoSuchEntity") => Ok(Value::Null),
        Err(error) => Err(error),
    }
}

fn show(client: &Client, target: &str) -> Result<Report, IamError> {
    let found = find(client, target)?;
    if !found.is_null() {
        return Ok(shown(&[found]));
    }
    let option = match name(target).split_once(' ') {
        Some(("bucket", name)) => name.to_owned(),
        Some(("user", name)) => format!("--user {name}"),
        _ => "--account".to_owned(),
    };
    let line = format!("No quota limits {}. To set one: stria quota set {option} --bytes 10G", name(target));
    Ok(Report::lines(vec![line], json!([])))
}

fn set(
    client: &Client,
    target: &str,
    bytes: Option<&str>,
    objects: Option<&str>,
) -> Result<Report, IamError> {
    if bytes.or(objects).is_none() {
        let text = "no limit specified\nhint: pass --bytes 10G, --objects 1M or both; `none` removes a limit";
        return Err(IamError::Usage(text.to_owned()));
    }
    let before = find(client, target)?;
    let before = |field: &str| text(&before, field).parse::<u64>().ok();
    let (bytes, objects) =
        (size("bytes", bytes, before("MaxBytes"))?, count("objects", objects, before("MaxObjects"))?);
    if bytes.is_none() && objects.is_none() {
        return remove(client, target);
    }
    let numbers = [("MaxBytes", bytes), ("MaxObjects", objects)];
    let numbers = numbers.map(|(name, number)| (name, number.map(|number| number.to_string())));
    let mut fields = vec![("Resource", target)];
    fields.extend(numbers.iter().filter_map(|(name, number)| Some((*name, number.as_deref()?))));
    client.call("PutQuota", &fields)?;
    let most = [
        bytes.map(stria_base::units::print_size),
        objects.map(|number| counted(number, "object", "objects")),
    ];
    let most: Vec<String> = most.into_iter().flatten().collect();
    let lines = vec![
        format!("{} may hold up to {}. Existing data is kept.", name(target), most.join(" and ")),
        "To see how much is used: stria quota list".to_owned(),
    ];
    Ok(Report::lines(lines, json!({"resource": target, "bytes": bytes, "objects": objects})))
}

fn shown(quotas: &[Value]) -> Report {
    // `used_objects` includes the numbers after `max_objects`.
    const COLUMNS: &[&str] = &[
        "of",
        "used_bytes",
        "max_bytes",
        "used_objects",
        "max_objects",
        "noncurrent_versions",
        "delete_markers",
        "history_objects",
        "uploads",
        "small_parts",
    ];
    const FIELDS: [&str; COLUMNS.len() - 1] = [
        "UsedBytes",
        "MaxBytes",
        "UsedObjects",
        "MaxObjects",
        "NoncurrentVersions",
        "DeleteMarkers",
        "HistoryObjects",
        "Uploads",
        "SmallParts",
    ];
    let mut table = Table::new("quotas", COLUMNS);
    for quota in quotas {
        let numbers = FIELDS.map(|field| json!(text(quota, field).parse::<u64>().ok()));
        table.push([json!(name(text(quota, "Resource")))].into_iter().chain(numbers).collect());
    }
    Report::table(&table)
}
