//! The files that `mc admin cluster iam export` writes.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;

use super::zip;
use crate::ApiError;

/// The most items in one file.
const ITEMS_MAX: usize = 50_000;
/// The most JSON objects and values in one item. They bound its memory at about 50 MB, because a
/// parsed object takes about 700 bytes however short its text is.
const OBJECTS_MAX: usize = 25_000;
const VALUES_MAX: usize = 250_000;
/// The most JSON values in one file.
const FILE_VALUES_MAX: usize = 1_000_000;

/// A policy document. It is kept as text, which takes much less memory than its parsed form.
#[derive(Deserialize)]
#[serde(from = "Value")]
pub struct PolicyText(String);

impl From<Value> for PolicyText {
    fn from(value: Value) -> Self {
        Self(value.to_string())
    }
}

impl PolicyText {
    pub fn parsed(&self) -> Value {
        // Rounding can make a number unreadable. A string is then refused as a policy.
        serde_json::from_str(&self.0).unwrap_or_else(|_| self.0.as_str().into())
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct User {
    pub secret_key: String,
    pub status: String,
}

#[derive(Deserialize)]
pub struct Group {
    pub status: String,
    pub members: Option<Vec<String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceAccount {
    pub parent: String,
    pub secret_key: String,
    pub session_policy: Option<PolicyText>,
    pub status: String,
    pub name: Option<String>,
    pub description: Option<String>,
    pub expiration: Option<String>,
}

/// The policies of a user or group.
#[derive(Deserialize)]
pub struct Mapping {
    /// Their names, separated by commas.
    pub policy: String,
}

/// The content of an archive. All maps are by name.
pub struct Archive {
    pub policies: BTreeMap<String, PolicyText>,
    pub users: BTreeMap<String, User>,
    pub groups: BTreeMap<String, Group>,
    pub service_accounts: BTreeMap<String, ServiceAccount>,
    pub user_mappings: BTreeMap<String, Mapping>,
    pub group_mappings: BTreeMap<String, Mapping>,
    /// The policies of users from LDAP or OpenID Connect.
    pub external_mappings: BTreeMap<String, Mapping>,
}

fn file<T: DeserializeOwned>(archive: &[u8], name: &str) -> Result<BTreeMap<String, T>, ApiError> {
    let Some(text) = zip::extract(archive, &format!("iam-assets/{name}.json"))? else {
        return Ok(BTreeMap::new());
    };
    if let Some(excess) = excess_of(&text) {
        return Err(ApiError::argument(format!(
            "{name}.json has too many values: more than {excess}. Import it in parts."
        )));
    }
    // The parser's message could quote a secret.
    let invalid = |error: serde_json::Error| {
        ApiError::argument(format!(
            "{name}.json is invalid at line {}, column {}.",
            error.line(),
            error.column()
        ))
    };
    Ok(serde_json::from_slice::<Option<BTreeMap<_, _>>>(&text).map_err(invalid)?.unwrap_or_default())
}

/// Names the limit that a file exceeds, before parsing it takes any memory.
fn excess_of(text: &[u8]) -> Option<String> {
    let mut depth = 0_usize;
    let mut items = 1;
    let mut file_values = 0;
    let mut objects = 0;
    let mut values = 0;
    let mut is_in_string = false;
    let mut bytes = text.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' if is_in_string => _ = bytes.next(),
            b'"' => is_in_string = !is_in_string,
            _ if is_in_string => {}
            b'}' | b']' => depth = depth.saturating_sub(1),
            b',' if depth == 1 => {
                items += 1;
                objects = 0;
                values = 0;
            }
            b'{' | b'[' | b',' => {
                depth += usize::from(*byte != b',');
                objects += usize::from(*byte == b'{');
                values += 1;
                file_values += 1;
            }
            _ => {}
        }
        if objects > OBJECTS_MAX || values > VALUES_MAX {
            return Some(format!("{OBJECTS_MAX} objects or {VALUES_MAX} values in one item"));
        }
    }
    (items > ITEMS_MAX || file_values > FILE_VALUES_MAX)
        .then(|| format!("{ITEMS_MAX} items or {FILE_VALUES_MAX} values"))
}

impl Archive {
    pub fn read(archive: &[u8]) -> Result<Self, ApiError> {
        let read = Self {
            policies: file(archive, "policies")?,
            users: file(archive, "users")?,
            groups: file(archive, "groups")?,
            service_accounts: file(archive, "svcaccts")?,
            user_mappings: file(archive, "user_mappings")?,
            group_mappings: file(archive, "group_mappings")?,
            external_mappings: file(archive, "stsuser_mappings")?,
        };
        if read.policies.len() + read.users.len() + read.groups.len() + read.service_accounts.len() == 0 {
            return Err(ApiError::argument(
                "The archive has no users, groups, policies or service accounts.",
            ));
        }
        Ok(read)
    }
}

/// Whether two policy documents are equal. MinIO writes lists in random order.
pub fn is_same_policy(a: &Value, b: &Value) -> bool {
    fn sorted(value: &Value) -> Value {
        match value {
            Value::Array(items) => {
                let mut items: Vec<Value> = items.iter().map(sorted).collect();
                items.sort_by_cached_key(Value::to_string);
                items.into()
            }
            Value::Object(fields) => {
                fields.iter().map(|(name, value)| (name.clone(), sorted(value))).collect()
            }
            other => other.clone(),
        }
    }
    sorted(a) == sorted(b)
}

/// Whether `document` is what MinIO ships as the policy `name`, so that the built-in policy of that
/// name can stand in for it. MinIO lets operators redefine these policies.
pub fn is_default_policy(name: &str, document: &Value) -> bool {
    let mut actions = BTreeSet::new();
    for statement in document["Statement"].as_array().into_iter().flatten() {
        let is_plain =
            statement.as_object().into_iter().flatten().all(|(field, value)| match field.as_str() {
                "Effect" => value == "Allow",
                "Resource" => value.as_array().is_some_and(|all| all.iter().all(|it| it == "arn:aws:s3:::*")),
                field => ["Sid", "Action"].contains(&field),
            });
        if !is_plain {
            return false;
        }
        actions.extend(statement["Action"].as_array().into_iter().flatten().filter_map(Value::as_str));
    }
    match name {
        "readwrite" => actions == ["s3:*"].into(),
        "readonly" => actions == ["s3:GetBucketLocation", "s3:GetObject"].into(),
        "writeonly" => actions == ["s3:PutObject"].into(),
        "consoleAdmin" => actions.is_superset(&["admin:*", "s3:*"].into()),
        "diagnostics" => {
            actions.is_superset(&["admin:ServerInfo", "admin:Prometheus"].into())
                && actions.iter().all(|action| action.starts_with("admin:"))
        }
        _ => false,
    }
}
