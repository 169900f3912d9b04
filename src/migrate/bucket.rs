//! Migrates one bucket: creates it, copies and verifies its objects, and applies its settings.
//!
//! Versioning, Object Lock and encryption precede the objects. The other settings follow them, so
//! that no lifecycle rule, policy or quota interferes with a first run.

use std::sync::{Mutex, OnceLock};

use stria_iam::Policy;

use crate::{
    BucketReport, Migration, MigrationError,
    access::Samples,
    client::{Request, RequestError},
    failed_to,
    listing::{Bucket, ListedVersion, NULL},
    lock,
    settings::{BucketSettings, public_access_block},
};

/// The migration of one bucket.
pub(crate) struct BucketMigration<'a> {
    pub migration: &'a Migration<'a>,
    pub source: Bucket<'a>,
    pub destination: Bucket<'a>,
    /// Whether objects of the source can have ACLs.
    pub has_object_acls: bool,
    /// Whether versions of the source can be locked.
    pub has_object_lock: bool,
    pub samples: Samples,
    pub counts: Mutex<BucketReport>,
    /// The length of the progress bar, once it is known.
    pub weight: OnceLock<u64>,
}

impl<'a> BucketMigration<'a> {
    /// Migrates a bucket. Returns `None`, and reports the reason, if it cannot begin.
    pub fn run(migration: &'a Migration<'a>, name: &'a str) -> Result<Option<BucketReport>, MigrationError> {
        let mut bucket = Self {
            migration,
            source: Bucket { store: migration.source, name, is_versioned: false, owner: None },
            destination: Bucket {
                store: migration.destination,
                name,
                is_versioned: false,
                owner: Some(&migration.owner),
            },
            has_object_acls: false,
            has_object_lock: false,
            samples: Samples::default(),
            counts: Mutex::new(BucketReport { name: name.to_owned(), ..BucketReport::default() }),
            weight: OnceLock::new(),
        };
        let versioning = match bucket.prepare() {
            Ok(versioning) => versioning,
            Err(error) => return migration.tolerate(name.to_owned(), Err(error)).map(|()| None),
        };
        let writes = !migration.options.is_read_only;
        if writes {
            bucket.pass("Copying", |state| bucket.copy_key(state))?;
        }
        // The uploads of failed copies stay for the next run.
        if migration.options.deletes && lock(&migration.report).problems.is_empty() {
            migration.tolerate(format!("{name} (uploads)"), bucket.abort_uploads(None))?;
        }
        if writes && versioning.as_deref() == Some("Suspended") {
            bucket
                .destination
                .set_versioning("Suspended")
                .map_err(failed_to(format!("suspend versioning of {name}")))?;
        }
        bucket.pass("Verifying", |state| bucket.verify_key(state))?;
        if writes {
            bucket.copy_settings()?;
        }
        bucket.compare_settings()?;
        let counts = lock(&bucket.counts).clone();
        if let count @ 1.. = counts.changed_etags {
            let text = "have their old content but a new ETag, because the old one is not an MD5";
            migration.note(name, format!("{count} versions {text}"));
        }
        Ok(Some(counts))
    }

    /// Makes the destination ready for objects. Returns the versioning status that it is to have in
    /// the end.
    fn prepare(&mut self) -> Result<Option<String>, RequestError> {
        let (source, destination) = (self.source, self.destination);
        let writes = !self.migration.options.is_read_only;
        if !source.exists()? {
            return Err(RequestError::Unexpected("the source has no such bucket"));
        }
        let status = source.versioning()?;
        let has_acls = !source.mentions("ownershipControls", "BucketOwnerEnforced")?;
        if !destination.exists()? {
            if !writes {
                return Err(RequestError::Unexpected("the destination has no such bucket"));
            }
            // Clients of the source may send ACL headers, which a bucket refuses by default.
            let ownership = if has_acls { "ObjectWriter" } else { "BucketOwnerEnforced" };
            let create = Request::new("PUT", &format!("/{}", destination.name));
            destination.store.fetch(&create.header("x-amz-object-ownership", ownership))?;
            if self.migration.is_from_minio() {
                destination.set("publicAccessBlock", public_access_block(false))?;
            }
        }
        if let Err(RequestError::Refused { status: 403, .. }) =
            destination.store.fetch(&destination.bucket_request("HEAD"))
        {
            let text = "belongs to another account at the destination, or may not be listed there";
            return Err(RequestError::Unexpected(text));
        }
        // The destination reports a policy that cannot be parsed.
        let policy = source.policy().ok().flatten().and_then(|(document, is_of_minio)| {
            match is_of_minio || self.migration.is_from_minio() {
                true => Policy::parse_minio(&document).ok(),
                false => Policy::parse(&document, source.name).ok(),
            }
        });
        self.samples = Samples::new(source.name, policy);
        let present = destination.versioning()?;
        self.source.is_versioned = status.is_some();
        self.destination.is_versioned = status.is_some() || present.is_some();
        self.has_object_acls = has_acls && !self.migration.is_from_minio();
        let object_lock = source.setting("object-lock")?;
        self.has_object_lock = object_lock.is_some();
        if !writes {
            return Ok(None);
        }
        if self.destination.is_versioned && present.as_deref() != Some("Enabled") {
            destination.set_versioning("Enabled")?;
        }
        if let Some(document) = object_lock {
            destination.set("object-lock", document)?;
        }
        self.copy_encryption()?;
        Ok(status.or(present))
    }

    /// Returns the name of a version in the report.
    pub fn subject(&self, key: &str, version: &ListedVersion) -> String {
        match version.id.as_str() {
            NULL => format!("{}/{key}", self.source.name),
            id => format!("{}/{key} (version {id})", self.source.name),
        }
    }
}
