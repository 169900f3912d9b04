//! Copies the settings of a bucket that follow its objects.

use stria_bucket::cors::Cors;
use stria_iam::Dialect;
use stria_s3::{config::tree::Element, xml::Writer};

use crate::{
    MigrationError,
    bucket::BucketMigration,
    client::{Request, RequestError, header, probe},
    listing::Bucket,
};

/// The settings that are copied, in this order.
const COPIED: [&str; 7] =
    ["ownershipControls", "publicAccessBlock", "tagging", "cors", "website", "lifecycle", "policy"];
/// The settings that change what happens to a bucket if only one store has them.
const COMPARED: [&str; 3] = ["website", "lifecycle", "policy"];
/// The settings that name resources of the old store, each with the element that shows its use.
const NOT_COPIED: [(&str, &str); 4] = [
    ("notification", "Configuration"),
    ("replication", "Rule"),
    ("logging", "LoggingEnabled"),
    ("inventory", "InventoryConfiguration"),
];

/// Returns a block of all public access, or else MinIO's behavior: ACLs are accepted without
/// effect, and only the policy opens a bucket.
#[must_use]
pub fn public_access_block(blocks_all: bool) -> String {
    let flag = |name, value| format!("<{name}>{value}</{name}>");
    let flags =
        ["BlockPublicAcls", "BlockPublicPolicy", "RestrictPublicBuckets"].map(|it| flag(it, blocks_all));
    let flags = flags.concat() + &flag("IgnorePublicAcls", true);
    format!("<PublicAccessBlockConfiguration>{flags}</PublicAccessBlockConfiguration>")
}

fn refuse(is_used: Result<bool, RequestError>, text: &'static str) -> Result<(), RequestError> {
    if is_used? { Err(RequestError::Unexpected(text)) } else { Ok(()) }
}

/// Reads and writes the settings of a bucket.
pub(crate) trait BucketSettings {
    fn bucket(&self) -> Bucket<'_>;

    /// Returns a setting; `None` if it is not set or the store lacks the feature.
    fn setting(&self, resource: &str) -> Result<Option<Vec<u8>>, RequestError> {
        let response = self.bucket().store.fetch_optional(&self.bucket().request("GET", resource))?;
        // A store that does not know the subresource may respond with a listing.
        let is_listing = |body: &[u8]| Element::read(body).is_ok_and(|root| root.name == "ListBucketResult");
        Ok(response.map(|response| response.body).filter(|body| !body.is_empty() && !is_listing(body)))
    }

    /// Returns the policy, and whether it has the semantics of MinIO in a Stria server.
    fn policy(&self) -> Result<Option<(Vec<u8>, bool)>, RequestError> {
        let response = self.bucket().store.fetch_optional(&self.bucket().request("GET", "policy"))?;
        let response = response.filter(|it| it.body.trim_ascii_start().starts_with(b"{"));
        Ok(response.map(|it| {
            let is_of_minio = header(&it.headers, Dialect::HEADER) == Some("minio");
            (it.body, is_of_minio)
        }))
    }

    fn setting_xml(&self, resource: &str) -> Result<Element, RequestError> {
        let read = |body: Vec<u8>| {
            Element::read(&body).map_err(|_| RequestError::Unexpected("the setting is not XML"))
        };
        self.setting(resource)?.map_or(Ok(Element::default()), read)
    }

    /// Whether a setting contains a text.
    fn mentions(&self, resource: &str, text: &str) -> Result<bool, RequestError> {
        Ok(self.setting(resource)?.is_some_and(|body| String::from_utf8_lossy(&body).contains(text)))
    }

    fn set(&self, resource: &str, document: impl Into<Vec<u8>>) -> Result<(), RequestError> {
        self.bucket().store.fetch(&self.bucket().request("PUT", resource).body(document)).map(drop)
    }

    fn set_versioning(&self, status: &str) -> Result<(), RequestError> {
        self.set(
            "versioning",
            format!("<VersioningConfiguration><Status>{status}</Status></VersioningConfiguration>"),
        )
    }

    /// Returns `Enabled` or `Suspended`; `None` if the bucket never had versioning.
    fn versioning(&self) -> Result<Option<String>, RequestError> {
        Ok(self.setting_xml("versioning")?.text_of("Status").filter(|it| !it.is_empty()).map(str::to_owned))
    }

    fn exists(&self) -> Result<bool, RequestError> {
        Ok(self
            .bucket()
            .store
            .fetch_optional(&Request::new("HEAD", &format!("/{}", self.bucket().name)))?
            .is_some())
    }
}

impl BucketSettings for Bucket<'_> {
    fn bucket(&self) -> Bucket<'_> {
        *self
    }
}

impl BucketMigration<'_> {
    fn check(&self, setting: &str, outcome: Result<(), RequestError>) -> Result<(), MigrationError> {
        self.migration.tolerate(format!("{} ({setting})", self.source.name), outcome)
    }

    pub(crate) fn copy_settings(&self) -> Result<(), MigrationError> {
        for resource in COPIED {
            let copied = match resource {
                "policy" => self.copy_policy(),
                "lifecycle" => self.replace_lifecycle(),
                _ => self.copy_setting(resource),
            };
            self.check(resource, copied)?;
        }
        if self.migration.is_from_minio() {
            self.check("cors", self.copy_server_cors())?;
            self.check("quota", self.copy_quota())?;
        }
        Ok(())
    }

    /// Reports the settings that only one store has, and the reads that only one allows.
    pub(crate) fn compare_settings(&self) -> Result<(), MigrationError> {
        let source = self.source;
        for resource in COMPARED {
            let compare = || match (source.setting(resource)?, self.destination.setting(resource)?) {
                (Some(_), None) => Err(RequestError::Unexpected("is missing at the destination")),
                (None, Some(_)) => Err(RequestError::Unexpected("exists only at the destination")),
                _ => Ok(()),
            };
            self.check(resource, compare())?;
        }
        for (resource, element) in NOT_COPIED {
            let has = |bucket: Bucket<'_>| {
                Ok(bucket.setting_xml(resource)?.children.iter().any(|it| it.name.ends_with(element)))
            };
            let is_missing = has(source).and_then(|is_used| Ok(is_used && !has(self.destination)?));
            self.check(resource, refuse(is_missing, "names resources of the old store; set it up again"))?;
        }
        let has_grants = self.has_grants(&source.request("GET", "acl"));
        self.check("acl", refuse(has_grants, "is not copied; grant the access in a bucket policy"))?;
        if self.migration.is_from_minio() {
            let excludes = source.setting_xml("versioning").map(|xml| {
                xml.child("ExcludedPrefixes").is_some() || xml.text_of("ExcludeFolders") == Some("true")
            });
            self.check("versioning", refuse(excludes, "excludes keys, but now covers all of them"))?;
        }
        self.check("access", self.compare_access())
    }

    fn copy_setting(&self, resource: &str) -> Result<(), RequestError> {
        let Some(document) = self.source.setting(resource)? else { return Ok(()) };
        if resource == "tagging" && !String::from_utf8_lossy(&document).contains("<Tag>") {
            return Ok(());
        }
        self.destination.set(resource, document)
    }

    fn copy_policy(&self) -> Result<(), RequestError> {
        let (source, destination) = (self.source, self.destination);
        let Some((document, is_of_minio)) = source.policy()? else { return Ok(()) };
        let is_of_minio = is_of_minio || self.migration.is_from_minio();
        let dialect = if is_of_minio { "minio" } else { "aws" };
        let put = destination.request("PUT", "policy").header(Dialect::HEADER, dialect).body(document);
        match destination.store.fetch(&put) {
            // New buckets block public policies, which a source without that setting allows.
            Err(error)
                if error.to_string().contains("BlockPublicPolicy")
                    && source.setting("publicAccessBlock")?.is_none() =>
            {
                destination.set("publicAccessBlock", public_access_block(false))?;
                destination.store.fetch(&put)?
            }
            outcome => outcome?,
        };
        if destination.mentions("policyStatus", ">true<")? {
            self.migration.note(format!("{} (policy)", source.name), "allows public access");
        }
        Ok(())
    }

    /// Returns the name of a lifecycle rule in the report.
    fn rule_subject(&self, rule: &Element) -> String {
        format!("{} (lifecycle rule {})", self.source.name, rule.text_of("ID").unwrap_or_default())
    }

    /// Copies the lifecycle rules, and notes each rule of the destination that is lost by that.
    fn replace_lifecycle(&self) -> Result<(), RequestError> {
        let before = self.destination.setting_xml("lifecycle")?;
        self.copy_lifecycle()?;
        let after = self.destination.setting_xml("lifecycle")?;
        for rule in before.all("Rule").filter(|rule| !after.children.contains(rule)) {
            let text = "was removed or reset at the destination, because every run copies the source's rules";
            self.migration.note(self.rule_subject(rule), text);
        }
        Ok(())
    }

    /// Copies the lifecycle rules that mean the same at the destination.
    fn copy_lifecycle(&self) -> Result<(), RequestError> {
        let mut rules: Vec<Element> = self.source.setting_xml("lifecycle")?.all("Rule").cloned().collect();
        // MinIO reads objects from a tier of any name, such as GLACIER.
        rules.retain_mut(|rule| {
            let count = rule.children.len();
            rule.children.retain(|it| !(self.migration.is_from_minio() && it.name.ends_with("Transition")));
            if rule.children.len() < count {
                let text = "has lost its transition, which names a tier of MinIO; see `stria tier add`";
                self.migration.problem(self.rule_subject(rule), text);
            }
            rule.children.iter().any(|it| !["ID", "Status", "Filter", "Prefix"].contains(&&*it.name))
        });
        let put = |rules: &[Element]| {
            let mut document = Vec::new();
            let mut xml = Writer::document(&mut document);
            xml.open_root("LifecycleConfiguration");
            rules.iter().for_each(|rule| rule.write(&mut xml));
            xml.close("LifecycleConfiguration");
            self.destination.set("lifecycle", document)
        };
        if rules.is_empty() || put(&rules).is_ok() {
            return Ok(());
        }
        let mut accepted = Vec::new();
        for rule in rules {
            accepted.push(rule);
            match put(&accepted) {
                Err(error @ RequestError::Refused { status: 400 | 501, .. }) => {
                    let subject = self.rule_subject(&accepted.pop().expect("it was just added"));
                    self.migration.problem(subject, format!("must be changed at the source: {error}"));
                }
                outcome => outcome?,
            }
        }
        Ok(())
    }

    /// Turns MinIO's list of origins, which holds for the whole server, into a rule of the bucket.
    fn copy_server_cors(&self) -> Result<(), RequestError> {
        if self.destination.setting("cors")?.is_some() {
            return Ok(());
        }
        let preflight = Request::new("OPTIONS", &format!("/{}/key", self.source.name))
            .header("origin", "https://any.invalid")
            .header("access-control-request-method", "PUT");
        let response = probe(self.source.store, &preflight.anonymous())?;
        refuse(
            Ok(!response.headers.contains_key("access-control-allow-origin")),
            "is limited to origins in the server's configuration; name them with `mc cors set`",
        )?;
        self.destination.set("cors", Cors::document_for(&["*"]))?;
        let text = "admits browsers from every origin, as MinIO did";
        self.migration.note(format!("{} (cors)", self.source.name), text);
        Ok(())
    }

    fn copy_quota(&self) -> Result<(), RequestError> {
        let call = |method, name| {
            Request::new(method, &format!("/minio/admin/v3/{name}")).query("bucket", self.source.name)
        };
        let Some(quota) = self.source.store.fetch_optional(&call("GET", "get-bucket-quota"))? else {
            return Ok(());
        };
        match ["quota", "size"].map(|name| quota.json()[name].as_u64().unwrap_or(0)).into_iter().max() {
            Some(bytes @ 1..) => self
                .destination
                .store
                .fetch(&call("PUT", "set-bucket-quota").body(format!("{{\"size\":{bytes}}}")))
                .map(drop),
            _ => Ok(()),
        }
    }

    /// Whether the ACL that `request` reads from the source names any grantee but the owner.
    pub fn has_grants(&self, request: &Request) -> Result<bool, RequestError> {
        let Some(response) = self.source.store.fetch_optional(request)? else { return Ok(false) };
        let acl = response.xml()?;
        let id_of = |party: &Element| party.text_of("ID").unwrap_or_default().to_owned();
        let owner = acl.child("Owner").map(id_of).unwrap_or_default();
        let mut grantees = acl
            .all("AccessControlList")
            .flat_map(|list| list.all("Grant"))
            .flat_map(|grant| grant.all("Grantee"));
        Ok(grantees.any(|grantee| grantee.child("URI").is_some() || id_of(grantee) != owner))
    }
}
