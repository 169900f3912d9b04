//! Provides the values of policy condition keys for one request.
//!
//! Every value comes from the request as it is authorized and served, from the connection, or from
//! the bucket. A header only sets the condition keys that are defined for it. Runs on the accepting
//! core.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};
use stria_engine::object::{ContentHeader, ObjectMeta, StorageClass, Version, VersionSelector};
use stria_http::{Query, date::parse_iso_ms};
use stria_iam::{Action, Budget, Context, Key, kms_key_name};
use stria_meta::Bucket;
use stria_s3::{
    Op,
    conditions::Tags,
    config::tags::{TagSet, parse_header},
    copy_source::CopySource,
};
use stria_sigv4::PayloadMode;
use stria_sse::Method;

use super::{
    Target,
    caller::CallerContext,
    upload::{continues_upload, is_set_by_upload},
};
use crate::{auth::request::Request, conn::version_id::print_version};

/// Evaluation budget charged for each parsed byte of tags or of a copy source, and for each tag.
const PARSE_STEPS: usize = 20;
const TAG_STEPS: usize = 150;
const DAY_MS: u64 = 86_400_000;

/// Returns the value of `s3:object-lock-remaining-retention-days` for a retention.
pub fn remaining_days(until_ms: u64, now_ms: u64) -> String {
    until_ms.saturating_sub(now_ms).div_ceil(DAY_MS).to_string()
}

/// Returns the header `name` of a request that would write an object with `meta` and `encryption`.
pub(super) fn object_header<'a>(
    bucket: &Bucket,
    meta: &'a ObjectMeta,
    encryption: Option<&Method>,
    name: &str,
) -> Option<Cow<'a, str>> {
    let value = match (name, encryption) {
        ("x-amz-server-side-encryption", Some(Method::Named { .. })) => "aws:kms",
        ("x-amz-server-side-encryption", Some(Method::Bucket { .. }))
        | ("x-amz-server-side-encryption-customer-algorithm", Some(Method::Client)) => "AES256",
        ("x-amz-storage-class", _) if meta.storage_class != StorageClass::Standard => {
            meta.storage_class.name()
        }
        ("x-amz-website-redirect-location", _) => {
            return meta.header(ContentHeader::WebsiteRedirect).map(String::from_utf8_lossy);
        }
        _ => return super::object_acl(meta)?.request_header(name, &bucket.owner).map(Into::into),
    };
    Some(value.into())
}

/// The condition keys that describe a client's signature. A proxied request carries them, because
/// the site that forwards it replaces the signature.
#[derive(Serialize, Deserialize)]
pub struct SignatureKeys {
    auth_type: Option<String>,
    version: Option<String>,
    age_ms: Option<String>,
    content_sha256: Option<String>,
}

impl SignatureKeys {
    /// Returns `None` for an anonymous request, and for a form whose fields have not been read.
    pub(crate) fn of(request: &Request<'_>) -> Option<Self> {
        request.signer?;
        let context =
            ConditionContext { request, bucket: None, target: &Target::BUCKET, has_body_values: true };
        let value = |key| context.values(&key).pop().map(Cow::into_owned);
        Some(Self {
            auth_type: value(Key::AuthType),
            version: value(Key::SignatureVersion),
            age_ms: value(Key::SignatureAge),
            content_sha256: value(Key::Header("x-amz-content-sha256")),
        })
    }

    /// Returns the values of `key`, or `None` if it does not describe the signature.
    fn values(&self, key: &Key) -> Option<Vec<Cow<'_, str>>> {
        let value = match key {
            Key::AuthType => &self.auth_type,
            Key::SignatureVersion => &self.version,
            Key::SignatureAge => &self.age_ms,
            Key::Header("x-amz-content-sha256") => &self.content_sha256,
            _ => return None,
        };
        Some(value.iter().map(Cow::from).collect())
    }
}

/// The values of the policy condition keys for one request.
pub struct ConditionContext<'a> {
    /// The request whose permissions are checked.
    pub request: &'a Request<'a>,
    /// The bucket for which the request is authorized: its own, or the source of a copy. `None` for
    /// a request about an account.
    pub bucket: Option<&'a Bucket>,
    /// The resource being accessed in `bucket`: the bucket itself, or an object version with its
    /// metadata.
    pub target: &'a Target<'a>,
    /// Whether the condition keys that come with the request's body, such as tags, are known
    /// already.
    pub has_body_values: bool,
}

impl<'a> ConditionContext<'a> {
    fn caller(&self) -> CallerContext<'a> {
        super::caller_context(self.request)
    }

    fn header(&self, name: &str) -> Option<Cow<'a, str>> {
        self.caller().header(name)
    }

    /// Returns a header that is about to be parsed, and charges the parsing to the evaluation
    /// budget.
    fn parsed_header(&self, name: &str) -> Option<Cow<'a, str>> {
        self.header(name).filter(|value| self.request.budget.spend(PARSE_STEPS * value.len()))
    }

    /// Returns an object lock header. Operations that take the lock from their body ignore it.
    fn lock_header(&self, name: &str) -> Option<Cow<'a, str>> {
        let is_in_body = matches!(self.request.route.op(), Op::PutObjectRetention | Op::PutObjectLegalHold);
        self.header(name).filter(|_| !is_in_body)
    }

    fn query(&self) -> Query<'a> {
        let query = self.request.route.query;
        self.request.budget.spend(3 * query.raw().len());
        query
    }

    /// Returns a query parameter of a listing. Other operations ignore these parameters, so for
    /// them it returns `None` to keep policies from depending on one.
    fn parameter(&self, name: &str) -> Option<Cow<'a, str>> {
        let is_listing = matches!(
            self.request.route.op(),
            Op::ListObjects | Op::ListObjectsV2 | Op::ListObjectVersions | Op::ListMultipartUploads
        );
        let value = is_listing.then(|| self.query().get(name).ok())???;
        Some(String::from_utf8_lossy(&value).into_owned().into())
    }

    /// Returns the tags that the request sets on an object: from its body, the copy source, or its
    /// header.
    fn tags(&self) -> Vec<(String, String)> {
        let header =
            || self.parsed_header("x-amz-tagging").filter(|_| !continues_upload(self.request.route.op()));
        let from_header = || parse_header(header()?.as_bytes()).ok();
        self.pairs(self.request.tags.cloned().or_else(from_header))
    }

    fn pairs(&self, tags: Option<TagSet>) -> Vec<(String, String)> {
        let pairs = tags.map_or_else(Vec::new, |tags| tags.pairs().to_vec());
        self.request.budget.spend(pairs.iter().map(|(key, value)| TAG_STEPS + key.len() + value.len()).sum());
        pairs
    }

    /// Returns the values of `aws:TagKeys` or `aws:RequestTag/KEY`. The tagging header counts only
    /// where the operation applies it, or it could satisfy any such condition.
    fn global_tag_values(&self, name: &str) -> Vec<Cow<'a, str>> {
        let takes_header =
            matches!(self.request.route.op(), Op::PutObject | Op::PostObject | Op::CreateMultipartUpload);
        let tags = if takes_header || self.request.tags.is_some() { self.tags() } else { Vec::new() };
        let value = |(key, value): (String, String)| match name.strip_prefix(Key::REQUEST_TAG_PREFIX) {
            Some(wanted) => key.eq_ignore_ascii_case(wanted).then(|| value.into()),
            None => Some(key.into()),
        };
        tags.into_iter().filter_map(value).collect()
    }

    fn auth_type(&self) -> Option<&'static str> {
        self.request.signer?;
        self.request.budget.spend(10 * self.request.head.header_count());
        Some(match self.request.route.op() {
            _ if self.request.head.contains("authorization") => "REST-HEADER",
            Op::PostObject => "POST",
            _ => "REST-QUERY-STRING",
        })
    }

    /// The signature version of the request, as policies name it: version 2 shows in a header, in a
    /// parameter of a presigned URL, or in a field of a form.
    fn signature_version(&self) -> &'static str {
        let is_v2 = match self.request.route.op() {
            Op::PostObject => self.request.head.contains("awsaccesskeyid"),
            _ => {
                self.request.budget.spend(10 * self.request.head.header_count());
                self.query().contains("AWSAccessKeyId") || stria_sigv4::claims_v2(self.request.head)
            }
        };
        if is_v2 { "AWS" } else { "AWS4-HMAC-SHA256" }
    }

    /// Milliseconds since the request was signed, by the date that the signature covers; `None` for
    /// an anonymous request.
    fn signature_age_ms(&self) -> Option<String> {
        let signed_unix_s = match self.auth_type()? {
            "REST-QUERY-STRING" => stria_http::date::parse_basic(&self.query().get("X-Amz-Date").ok()??)?,
            _ => stria_sigv4::auth::request_date(self.request.head).ok()?,
        };
        Some(self.request.state.now_ms().saturating_sub(signed_unix_s * 1000).to_string())
    }
}

/// `true` for an operation that makes an object, `false` for one that begins an upload or adds a
/// part; `None` for all others.
fn creates_object(op: Op) -> Option<&'static str> {
    match op {
        Op::PutObject | Op::CopyObject | Op::PostObject | Op::CompleteMultipartUpload => Some("true"),
        Op::CreateMultipartUpload | Op::UploadPart | Op::UploadPartCopy => Some("false"),
        _ => None,
    }
}

impl Context for ConditionContext<'_> {
    fn budget(&self) -> &Budget {
        self.request.budget
    }

    fn has_body_values(&self) -> bool {
        self.has_body_values
    }

    fn has_object_headers(&self) -> bool {
        self.has_body_values || !continues_upload(self.request.route.op())
    }

    fn enclosing_action(&self, action: Action) -> Option<Action> {
        match (action, self.request.route.op()) {
            (Action::PutObjectTagging, op) if op != Op::PutObjectTagging => Some(Action::PutObject),
            (Action::PutObjectAcl, op) if op != Op::PutObjectAcl => {
                self.request.budget.spend(TAG_STEPS * self.request.head.header_count());
                (!super::shares_object(self.request.head)).then_some(Action::PutObject)
            }
            (Action::GetObjectTagging | Action::GetObjectVersionTagging, Op::CopyObject) => {
                Some(Action::GetObject)
            }
            _ => None,
        }
    }

    fn values(&self, key: &Key) -> Vec<Cow<'_, str>> {
        let mut given = self.target.values.into_iter().flatten().filter(|(known, _)| known == key);
        if *key == Key::InventoryFields {
            return given.map(|(_, value)| (*value).into()).collect();
        }
        if let Some((_, value)) = given.next() {
            return vec![(*value).into()];
        }
        if let Some(values) = self.request.proxied_signature.and_then(|signature| signature.values(key)) {
            return values;
        }
        let Request { state, route, payload, .. } = self.request;
        let principal = self.request.principal();
        let value_of = |tags: Vec<(String, String)>, name: &str| {
            tags.into_iter().find(|(key, _)| key == name).map(|(_, value)| value.into())
        };
        let value: Option<Cow<'_, str>> = match key {
            // Presigned URLs and forms have no such header, and their bodies are not signed either.
            Key::Header("x-amz-content-sha256") if *payload == PayloadMode::Unsigned => {
                Some("UNSIGNED-PAYLOAD".into())
            }
            key if continues_upload(route.op()) && is_set_by_upload(key) => None,
            Key::Header("if-match") if self.target.if_match.is_some() => {
                self.target.if_match.map(|tags| tags.to_string().into())
            }
            // Policies require this key in order to forbid overwrites, which only `*` prevents.
            Key::Header("if-none-match") if creates_object(route.op()).is_some() => {
                self.header("if-none-match").filter(|value| Tags::parse(value.as_bytes()) == Tags::Any)
            }
            Key::LockMode => self.lock_header("x-amz-object-lock-mode"),
            Key::LockRetainUntil => self.lock_header("x-amz-object-lock-retain-until-date"),
            Key::LockRemainingDays => {
                let until = self.lock_header("x-amz-object-lock-retain-until-date");
                let until_ms = until.and_then(|date| parse_iso_ms(date.as_bytes()));
                until_ms.map(|until_ms| remaining_days(until_ms, state.now_ms()).into())
            }
            Key::LegalHold => self.lock_header("x-amz-object-lock-legal-hold"),
            Key::Parameter(name) => self.parameter(name),
            // Other writes ignore the header, and store the caller's own bytes.
            Key::CopySource if !matches!(route.op(), Op::CopyObject | Op::UploadPartCopy) => None,
            Key::CopySource => {
                let source = self
                    .parsed_header("x-amz-copy-source")
                    .and_then(|source| CopySource::parse(source.as_bytes()).ok());
                source.map(|source| format!("{}/{}", source.bucket, source.key).into())
            }
            Key::KmsKey => {
                let sent = self.header("x-amz-server-side-encryption-aws-kms-key-id");
                sent.map(|key| kms_key_name(&key).to_owned().into())
            }
            Key::VersionId => match self.target.version {
                VersionSelector::Current => None,
                VersionSelector::Null => Some("null".into()),
                VersionSelector::Id(id) => Some(print_version(Version { id, is_null: false }).into()),
            },
            Key::RequestTag(name) => value_of(self.tags(), name),
            Key::RequestTagKeys => return self.tags().into_iter().map(|(key, _)| key.into()).collect(),
            Key::ExistingTag(name) => {
                value_of(self.pairs(self.target.object.map(|meta| TagSet::decode(&meta.tags))), name)
            }
            Key::CreatesObject => creates_object(route.op()).map(Into::into),
            Key::AuthType => self.auth_type().map(Into::into),
            Key::SignatureVersion => principal.map(|_| self.signature_version().into()),
            Key::SignatureAge => self.signature_age_ms().map(Into::into),
            Key::ResourceAccount if self.bucket.is_some() => {
                let owner = self.bucket.map(|bucket| &*bucket.owner);
                owner.and_then(|owner| self.request.identities.account_of(owner)).map(Into::into)
            }
            Key::Other(name) if **name == *Key::TAG_KEYS || name.starts_with(Key::REQUEST_TAG_PREFIX) => {
                return self.global_tag_values(name);
            }
            key => return self.caller().global_values(key),
        };
        value.into_iter().collect()
    }
}
