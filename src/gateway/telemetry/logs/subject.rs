//! The details of a request that its handler records for the logs.

use std::sync::Arc;

use stria_accounts::Identity;
use stria_http::Query;
use stria_meta::Bucket;
use stria_s3::Route;

use super::ObjectAccess;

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

/// The IAM, STS and SNS parameters that are logged, with the members of those that are lists. Any
/// other one may hold a document or a secret.
const LOGGED_PARAMETERS: &[&str] = &[
    "AccessKeyId",
    "AccountAlias",
    "AccountId",
    "AccountName",
    "Bearer",
    "BytesPerSecond",
    "CallerArn",
    "ClientID",
    "ClientIDList",
    "DurationSeconds",
    "MaxBytes",
    "MaxObjects",
    "MaxSessionDuration",
    "Name",
    "NewGroupName",
    "NewPath",
    "NewUserName",
    "OpenIDConnectProviderArn",
    "Path",
    "PermissionsBoundary",
    "PolicyArn",
    "PolicyArns",
    "PolicyName",
    "PolicySourceArn",
    "RequestsPerSecond",
    "Resource",
    "RoleArn",
    "RoleName",
    "RoleSessionName",
    "SetAsDefault",
    "SourceIdentity",
    "Status",
    "TagKeys",
    "Tags",
    "ThumbprintList",
    "TopicArn",
    "VersionId",
];
/// Maximum length of the `about` field, in bytes.
const ABOUT_BYTES_MAX: usize = 512;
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

    /// Records the action of an IAM or STS request, and the user that it applies to.
    pub fn record_action(&mut self, form: &Query<'_>) {
        self.action = parameter(form, "Action");
        self.user = parameter(form, "UserName").or_else(|| parameter(form, "GroupName"));
        self.only_reads = self.action.as_ref().is_some_and(|action| {
            ["Get", "List", "Simulate"].iter().any(|word| action.starts_with(word))
                && action != "GetSessionToken"
        });
        let mut about = String::new();
        for (name, value) in form.decoded().flatten() {
            let (name, value) = (String::from_utf8_lossy(&name), String::from_utf8_lossy(&value));
            let list = name.split_once(".member.").map_or(&*name, |(list, _)| list);
            let is_issuer = name == "Url" && self.action.as_deref() == Some("CreateOpenIDConnectProvider");
            let is_logged = is_issuer || LOGGED_PARAMETERS.contains(&list);
            if is_logged && about.len() + name.len() + value.len() < ABOUT_BYTES_MAX {
                about += &format!("{}{name}={value}", if about.is_empty() { "" } else { " " });
            }
        }
        self.about = Some(about).filter(|about| !about.is_empty());
    }

    /// Records the name of a MinIO admin call, and the user that it applies to.
    pub fn calls(&mut self, name: &str, query: &Query<'_>, only_reads: bool) {
        (self.action, self.only_reads) = (Some(name.to_owned()), only_reads);
        let names = ["accessKey", "group", "userOrGroup"];
        self.user = names.iter().find_map(|name| parameter(query, name));
    }

    /// Records the body of a MinIO admin call, which identifies its target. Bodies with secrets are
    /// encrypted and never reach this function.
    pub fn record_body(&mut self, body: &[u8]) {
        self.about = Some(String::from_utf8_lossy(&body[..body.len().min(ABOUT_BYTES_MAX)]).into_owned());
    }
}

/// The value of a parameter as a log shows it; `None` when it is missing.
fn parameter(query: &Query<'_>, name: &str) -> Option<String> {
    query.get(name).ok().flatten().map(|text| String::from_utf8_lossy(&text).into_owned())
}
