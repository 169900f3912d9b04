//! Turns the declaration of a bucket into the documents of S3, and stores them.

use serde_json::json;
use stria_bucket::cors::Cors;
use stria_client::{Request, listing::Bucket};
use stria_config::{public_policy, setup::*};
use stria_iam::{Dialect, Policy};
use stria_migrate::public_access_block;
use stria_s3::config::tree::Element;

use super::{
    ApplyProgress, Grants, Result, history, is_transient,
    restrictions::{add_denials, may_widen},
    send, unless,
};
use crate::iam::{IamError, client::Client};

/// Whether the declared policy of `bucket` denies anything.
pub(super) fn has_denial(bucket: &DeclaredBucket) -> bool {
    let parsed = bucket.policy.as_ref().map(|text| Policy::parse(text.as_bytes(), &bucket.name));
    parsed.is_some_and(|parsed| parsed.is_ok_and(|policy| policy.has_denial()))
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

fn element(name: &str, content: impl std::fmt::Display) -> String {
    format!("<{name}>{content}</{name}>")
}

fn lifecycle(rules: &[DeclaredLifecycleRule]) -> Option<String> {
    let rule = |(rule, number): (&DeclaredLifecycleRule, usize)| {
        let class = element("StorageClass", escape(rule.storage_class.as_deref().unwrap_or_default()));
        let actions = [
            ("Expiration", "Days", rule.expire_after, ""),
            ("Transition", "Days", rule.transition_after, &*class),
            ("NoncurrentVersionExpiration", "NoncurrentDays", rule.expire_noncurrent_after, ""),
            ("AbortIncompleteMultipartUpload", "DaysAfterInitiation", rule.abort_uploads_after, ""),
        ];
        let actions = actions
            .into_iter()
            .filter_map(|(action, unit, days, rest)| Some(element(action, element(unit, days?) + rest)));
        let (id, filter) =
            (element("ID", format!("declared-{number}")), element("Prefix", escape(&rule.prefix)));
        element(
            "Rule",
            id + &element("Filter", filter) + "<Status>Enabled</Status>" + &String::from_iter(actions),
        )
    };
    (!rules.is_empty())
        .then(|| element("LifecycleConfiguration", String::from_iter(rules.iter().zip(1..).map(rule))))
}

/// Returns rules with MinIO's ARN, whose filters are literal and whose records have more fields.
fn notifications(rules: &[DeclaredNotification]) -> String {
    let rule = |(rule, number): (&DeclaredNotification, usize)| {
        let filters =
            [("prefix", &rule.prefix), ("suffix", &rule.suffix)].into_iter().filter_map(|(name, value)| {
                Some(element(
                    "FilterRule",
                    element("Name", name) + &element("Value", escape(value.as_ref()?)),
                ))
            });
        let filters = Some(String::from_iter(filters)).filter(|filters| !filters.is_empty());
        let content = [
            element("Id", format!("declared-{number}")),
            element("Queue", format!("arn:minio:sqs::{}:webhook", escape(&rule.remote))),
            String::from_iter(rule.events.iter().map(|event| element("Event", escape(event)))),
            filters.map(|filters| element("Filter", element("S3Key", filters))).unwrap_or_default(),
        ];
        element("QueueConfiguration", content.concat())
    };
    element("NotificationConfiguration", String::from_iter(rules.iter().zip(1..).map(rule)))
}

/// Returns the declared settings by subresource, in order. `None` removes one.
fn settings(bucket: &DeclaredBucket) -> Vec<(&'static str, Option<String>)> {
    let versioning =
        bucket.versioning.or(bucket.object_lock.filter(|is_locked| *is_locked)).map(|is_enabled| {
            let status = element("Status", if is_enabled { "Enabled" } else { "Suspended" });
            Some(element("VersioningConfiguration", status))
        });
    let encryption = bucket.encryption.or(bucket.kms_key.as_ref().map(|_| true)).map(|is_enabled| {
        let method = match &bucket.kms_key {
            Some(key) => element("SSEAlgorithm", "aws:kms") + &element("KMSMasterKeyID", escape(key)),
            None => element("SSEAlgorithm", "AES256"),
        };
        let rule = element("Rule", element("ApplyServerSideEncryptionByDefault", method));
        is_enabled.then(|| element("ServerSideEncryptionConfiguration", rule))
    });
    let cors = bucket.cors_origins.as_ref().map(|origins| {
        let origins = Vec::from_iter(origins.iter().map(|origin| escape(origin)));
        (!origins.is_empty()).then(|| Cors::document_for(&Vec::from_iter(origins.iter().map(String::as_str))))
    });
    let public = bucket.public.map(|_| public_policy(&bucket.name, &bucket.features()));
    // ACLs must not give more than is declared.
    let block = bucket.public.map(|public| Some(public_access_block(public == PublicAccess::None)));
    let all = [
        ("versioning", versioning),
        ("encryption", encryption),
        ("cors", cors),
        ("lifecycle", bucket.lifecycle.as_deref().map(lifecycle)),
        ("notification", bucket.notification.as_deref().map(|rules| Some(notifications(rules)))),
        ("publicAccessBlock", block),
        ("policy", bucket.policy.clone().map(Some).or(public)),
    ];
    all.into_iter().filter_map(|(resource, document)| Some((resource, document?))).collect()
}

/// A declared bucket that exists. Its requests fail if it belongs to another account.
pub(super) struct OwnedBucket<'a> {
    client: &'a Client,
    owner: String,
    pub(super) declared: &'a DeclaredBucket,
}

impl<'a> OwnedBucket<'a> {
    /// Creates the bucket if it is missing.
    pub(super) fn create(client: &'a Client, owner: &str, declared: &'a DeclaredBucket) -> Result<Self> {
        let (owned, path) =
            (Self { client, owner: owner.to_owned(), declared }, format!("/{}", declared.name));
        if client.api.server.fetch(&owned.bucket().request_for("HEAD", &path)).is_err() {
            unless("BucketAlreadyOwnedByYou", send(client, Request::new("PUT", &path)))?;
        }
        Ok(owned)
    }

    fn bucket(&self) -> Bucket<'_> {
        let store = &self.client.api.server;
        Bucket { store, name: &self.declared.name, is_versioned: false, owner: Some(&self.owner) }
    }

    /// Returns a stored setting, and whether it has the semantics of AWS.
    fn stored(&self, resource: &'static str) -> Result<Option<(String, bool)>> {
        let api = &self.client.api;
        let found = api.server.fetch_optional(&self.bucket().request("GET", resource));
        let found = unless("AccessDenied", found.map_err(|error| api.explain(error).into()))?;
        Ok(found.flatten().map(|found| {
            let is_aws = found.headers.get(Dialect::HEADER).is_none_or(|it| it == "aws");
            (String::from_utf8_lossy(&found.body).into_owned(), is_aws)
        }))
    }

    /// Stores a setting unless it is stored already. `None` removes it.
    fn write(&self, resource: &'static str, document: Option<&str>) -> Result {
        let Some(document) = document else {
            return send(self.client, self.bucket().request("DELETE", resource));
        };
        let content = |xml: &str| Element::read(xml.as_bytes()).ok().map(|root| root.children);
        let is_settled =
            self.stored(resource).ok().flatten().is_some_and(|(found, is_aws)| match content(&found) {
                // A bucket that never had versioning need not suspend it.
                Some(children) if children.is_empty() && document.contains(">Suspended<") => true,
                Some(children) => Some(children) == content(document),
                None => found == document && is_aws,
            });
        if is_settled {
            return Ok(());
        }
        // A rule may name a remote that is added later.
        let put = self.bucket().request("PUT", resource).header("x-amz-skip-destination-validation", "true");
        send(self.client, put.header(Dialect::HEADER, "aws").body(document.to_owned()))
    }

    /// Like [`Self::write`], and lifts a public access block that is in the way.
    pub(super) fn grant(&self, resource: &'static str, document: Option<&str>) -> Result {
        match self.write(resource, document) {
            Err(error) if is_blocked(&error) => {
                self.write("publicAccessBlock", Some(&public_access_block(false)))?;
                self.write(resource, document)
            }
            outcome => outcome,
        }
    }

    /// Stores what the bucket's policy restricts.
    fn restrict_policy(&self, declared: Option<&str>) -> Result<Grants> {
        // The statements of MinIO's dialect would mean more if they were stored again.
        let stored = self.stored("policy")?.filter(|(_, is_aws)| *is_aws).map(|(document, _)| document);
        if !may_widen(stored.as_deref(), declared) {
            match self.write("policy", declared) {
                Err(error) if is_blocked(&error) => {}
                outcome => return outcome.map(|()| Grants::None),
            }
        }
        let write = |document: &str| self.write("policy", Some(document));
        add_denials(stored.as_deref(), declared, write, is_transient).map(|()| Grants::Pending)
    }

    /// Applies the settings that grant nothing, and returns the others.
    pub(super) fn apply(&self, run: &mut ApplyProgress) -> Vec<(&'static str, Option<String>)> {
        let (client, bucket) = (self.client, self.declared);
        let mut grants = Vec::new();
        for (resource, document) in settings(bucket) {
            let outcome = match resource {
                "policy" => self.restrict_policy(document.as_deref()),
                "publicAccessBlock" if bucket.public != Some(PublicAccess::None) => Ok(Grants::Pending),
                _ => self.write(resource, document.as_deref()).map(|()| Grants::None),
            };
            let restricts = resource == "policy" && has_denial(bucket);
            if run.record("bucket", &bucket.name, restricts, outcome) == Some(Grants::Pending) {
                grants.push((resource, document));
            }
        }
        let is_locked = || self.stored("object-lock").is_ok_and(|found| found.is_some());
        if bucket.object_lock == Some(false) && is_locked() {
            let refusal: Result = Err("Object Lock is enabled, and cannot be disabled".to_owned().into());
            run.record("bucket", &bucket.name, false, refusal);
        }
        if bucket.object_lock == Some(true) && !is_locked() {
            let enabled = element("ObjectLockConfiguration", element("ObjectLockEnabled", "Enabled"));
            let put = self.bucket().request("PUT", "object-lock").body(enabled);
            run.record("bucket", &bucket.name, false, send(client, put));
        }
        if let Some(bytes) = bucket.quota {
            let quota = json!({ "size": if bytes == u64::MAX { 0 } else { bytes } }).to_string();
            let put = Request::new("PUT", "/minio/admin/v3/set-bucket-quota").query("bucket", &bucket.name);
            run.record("bucket", &bucket.name, false, send(client, put.body(quota)));
        }
        run.record("bucket", &bucket.name, false, history::apply_window(client, bucket, run.trigger));
        run.record("bucket", &bucket.name, false, history::apply_schedule(client, bucket));
        grants
    }
}

/// Whether the public access block has refused a policy.
fn is_blocked(error: &IamError) -> bool {
    error.to_string().contains("BlockPublicPolicy")
}
