//! The details of a request that its handler records for the logs.

use std::sync::Arc;

use stria_accounts::Identity;
use stria_http::Query;
use stria_meta::{Bucket, Command, Snapshot};
use stria_s3::Route;

use super::{
    ObjectAccess,
    changes::{ChangeRecord, append, describe},
};

/// Details of a request that a handler records for the logs.
#[derive(Default)]
pub struct Subject {
    pub(super) bucket: Option<String>,
    pub(super) key: Option<String>,
    /// Access key and name of the identity that signed the request.
    pub(super) signer: Option<(String, String)>,
    /// The signer's account if the signer is a root user, because all root users have the same
    /// name.
    pub(super) account: Option<String>,
    /// Action of IAM or STS, such as `CreateUser`.
    pub(crate) action: Option<String>,
    /// The user or group that such an action is about.
    pub(super) user: Option<String>,
    /// Other resources that the action names: keys, policies and so on.
    pub(super) about: Option<String>,
    /// The changes that the request has proposed, in pieces that each fit in a line. They replace
    /// `about`.
    pub(super) changes: Vec<String>,
    /// The provider and the person that a login has proved.
    pub(super) login: Option<String>,
    /// Whether such an action only reads.
    pub(super) only_reads: bool,
    /// The signer as access logs name it: the canonical id of a root user, or else an ARN.
    pub(super) requester: Option<String>,
    /// The length of the response's body.
    pub response_bytes: u64,
    /// The size of the object that was read or written.
    pub object_bytes: Option<u64>,
    /// The objects that the request has touched apart from the one in its URL, in buckets with
    /// access logs.
    pub accesses: Vec<(Arc<Bucket>, ObjectAccess)>,
    /// The ids of the buckets in which the request would fail if ACLs were disabled.
    pub(super) acl_buckets: Vec<u64>,
    /// Whether the request has used a privilege that belongs in the audit log, whatever its
    /// operation: it has bypassed a lock, or changed that of a replica.
    pub is_privileged: bool,
    /// Whether a key of a DeleteObjects request was denied.
    pub has_denied_entry: bool,
    /// Whether the request is a visit to a website.
    pub is_website: bool,
    /// Whether the request is a form with a signature of version 2.
    pub is_v2_form: bool,
}

/// The IAM, STS and SNS parameters that describe a request without a change, each with the parts of
/// the names of the actions that use it. Any other one may hold a document, a secret or a decoy.
const LOGGED_PARAMETERS: &[(&str, &[&str])] = &[
    ("AccessKeyId", &["AccessKey"]),
    ("AccountName", &["CreateAccount"]),
    ("CallerArn", &["Simulate"]),
    ("ClientID", &["ClientID"]),
    ("DurationSeconds", &["AssumeRole", "GetSessionToken", "CreateAccessKey"]),
    ("GroupName", &["Group"]),
    ("Name", &["CreateTopic"]),
    ("OpenIDConnectProviderArn", &["OpenIDConnectProvider"]),
    ("PermissionsBoundary", &["PermissionsBoundary", "CreateUser", "CreateRole"]),
    ("PolicyArn", &["Attach", "Detach", "GetPolicy", "DeletePolicy", "PolicyVersion", "agPolicy"]),
    ("PolicyName", &["UserPolicy", "GroupPolicy", "RolePolicy", "CreatePolicy"]),
    ("PolicySourceArn", &["Simulate"]),
    ("Resource", &["Quota"]),
    ("RoleArn", &["AssumeRole"]),
    ("RoleName", &["Role"]),
    ("RoleSessionName", &["AssumeRole"]),
    ("Status", &["UpdateAccessKey"]),
    ("TopicArn", &["Topic"]),
    ("Url", &["CreateOpenIDConnectProvider"]),
    ("VersionId", &["PolicyVersion"]),
];
/// The longest value of a parameter in the `about` field, in characters. Each is cut by itself, so
/// that none displaces another.
const PARAMETER_CHARS_MAX: usize = 160;
/// Changes share a line up to this length, in bytes.
const CHANGES_BYTES_MAX: usize = 4096;
/// Longer values are cut, so that a client cannot choose the size of its line. A key fits.
pub(super) const VALUE_BYTES_MAX: usize = 1024;
pub(super) const AGENT_BYTES_MAX: usize = 256;

impl Subject {
    /// The bucket that the request names.
    #[must_use]
    pub fn bucket(&self) -> Option<&str> {
        self.bucket.as_deref()
    }

    /// The key that the request names.
    #[must_use]
    pub fn key(&self) -> Option<&str> {
        self.key.as_deref()
    }

    /// The signer as access logs name it.
    #[must_use]
    pub fn requester(&self) -> Option<&str> {
        self.requester.as_deref()
    }

    /// Records the bucket and the key that a request names.
    pub fn names(&mut self, route: &Route<'_>) {
        self.bucket = route.bucket.as_deref().map(str::to_owned);
        self.key = route.key.as_deref().map(str::to_owned);
    }

    /// Records that the request relies on an ACL of `bucket` or of one of its objects, or sets one.
    pub fn requires_acl(&mut self, bucket: &Bucket) {
        if !self.is_acl_required(bucket) {
            self.acl_buckets.push(bucket.id);
        }
    }

    /// Whether [`Self::requires_acl`] was called for `bucket`.
    #[must_use]
    pub fn is_acl_required(&self, bucket: &Bucket) -> bool {
        self.acl_buckets.contains(&bucket.id)
    }

    /// Records the size of a copy's source, which is the only access that a copy has.
    pub fn found_copy_source(&mut self, bytes: u64) {
        if let Some((_, source)) = self.accesses.first_mut() {
            source.object_bytes = Some(bytes);
        }
    }

    /// Records the signer of a request.
    pub fn signed_by(&mut self, identity: &Identity) {
        let principal = &identity.principal;
        self.requester =
            Some(if principal.is_root { principal.canonical_id.to_string() } else { principal.arn() });
        self.signer = Some((principal.access_key.to_string(), principal.name.to_string()));
        self.account = principal.account.as_deref().filter(|_| principal.is_root).map(str::to_owned);
    }

    /// Records the action of an IAM or STS request, and what it asks for.
    pub fn record_action(&mut self, form: &Query<'_>) {
        self.action = parameter(form, "Action");
        let action = self.action.as_deref().unwrap_or_default();
        self.only_reads = ["Get", "List", "Simulate"].iter().any(|word| action.starts_with(word))
            && action != "GetSessionToken";
        let has_any = |parts: &[&str]| parts.iter().any(|part| action.contains(part));
        let is_used = |name: &str, parts| match name {
            "RoleName" => has_any(parts) && !action.starts_with("Assume"),
            "RoleArn" | "RoleSessionName" => has_any(parts) && !action.contains("LDAP"),
            _ => has_any(parts),
        };
        let user = [
            ("LDAPUsername", &["LDAP"][..]),
            ("UserName", &["User", "AccessKey"]),
            ("GroupName", &["Group"]),
        ];
        self.user = user.iter().find(|(_, parts)| has_any(parts)).and_then(|(name, _)| parameter(form, name));
        let account = (!action.starts_with("AssumeRoleWith")).then_some("AccountId");
        let names =
            LOGGED_PARAMETERS.iter().filter(|(name, parts)| is_used(name, parts)).map(|(name, _)| *name);
        self.about = describe_parameters(form, names.chain(account), false);
    }

    /// Records the name of a call of another API, and the user that it asks about.
    pub fn calls(&mut self, name: &str, query: &Query<'_>, only_reads: bool) {
        (self.action, self.only_reads) = (Some(name.to_owned()), only_reads);
        let named = match name {
            "set-user-or-group-policy" => "userOrGroup",
            _ if name.contains("group") => "group",
            _ => "accessKey",
        };
        self.user = parameter(query, named);
    }

    /// Records the parameters `names` of a route of the management API.
    pub fn record_parameters(&mut self, query: &Query<'_>, names: &[&str]) {
        self.about = describe_parameters(query, names.iter().copied(), false);
    }

    /// Records that the request proposes `command`, which `state` does not have yet.
    pub fn record_change(&mut self, command: &Command, state: &Snapshot) {
        let records = describe(command, state);
        if self.changes.is_empty() && !records.is_empty() {
            self.user = records.iter().find_map(|record| record.user.clone());
        }
        records.into_iter().for_each(|record| self.record(record));
    }

    /// Records a change that no command describes.
    pub fn record(&mut self, record: ChangeRecord) {
        match self.changes.last_mut() {
            Some(line) if line.len() + record.text.len() < CHANGES_BYTES_MAX => {
                *line += "; ";
                *line += &record.text;
            }
            _ => self.changes.push(record.text),
        }
    }

    /// Records the `person` that `provider` has vouched for, and its `user` if it has one.
    pub fn record_login(&mut self, provider: &str, person: &str, user: Option<&str>) {
        let mut login = String::new();
        append(&mut login, "Provider", provider);
        append(&mut login, "Subject", person);
        self.login = Some(login);
        self.user = user.map(str::to_owned).or(self.user.take());
    }
}

/// Returns the parameters `names` of `query` as `NAME=VALUE`, or `None` if it has none of them.
/// Long values are cut, unless `is_trusted`.
pub fn describe_parameters<'n>(
    query: &Query<'_>,
    names: impl Iterator<Item = &'n str>,
    is_trusted: bool,
) -> Option<String> {
    let chars_max = if is_trusted { usize::MAX } else { PARAMETER_CHARS_MAX };
    let mut about = String::new();
    for name in names {
        let Some(value) = parameter(query, name) else { continue };
        append(&mut about, name, &String::from_iter(value.chars().take(chars_max)));
    }
    Some(about).filter(|about| !about.is_empty())
}

/// The value of a parameter as a log shows it; `None` when it is missing.
fn parameter(query: &Query<'_>, name: &str) -> Option<String> {
    query.get(name).ok().flatten().map(|text| String::from_utf8_lossy(&text).into_owned())
}
