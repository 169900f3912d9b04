//! Compares the versions of one key with their copies.
//!
//! Tags and locks can change without a trace in listings, so this is also where they are updated.

use std::time::SystemTime;

use stria_s3::{
    checksum::{Algorithm, Checksum},
    xml::Writer,
};

use crate::{
    MigrationError, Verification,
    bucket::BucketMigration,
    client::{RequestError, retry},
    copy::digest,
    listing::{Bucket, ListedVersion},
    lock,
    object::Metadata,
    pairing::{Pair, pair},
    pass::KeyState,
};

fn require(holds: bool, difference: &'static str) -> Result<(), RequestError> {
    holds.then_some(()).ok_or(RequestError::Unexpected(difference))
}

impl BucketMigration<'_> {
    pub(crate) fn verify_key(&self, state: &KeyState) -> Result<(), MigrationError> {
        let (migration, key) = (self.migration, &*state.key);
        let pairing = pair(&state.originals, &state.copies, self.destination.is_versioned);
        for extra in &pairing.extra {
            migration.tolerate(self.subject(key, extra), self.verify_extra(state, extra))?;
        }
        if !pairing.is_ordered {
            migration.problem(format!("{}/{key}", self.source.name), "the versions are in another order");
        }
        for pair in &pairing.pairs {
            let progress = state.progress.of_version(pair.original.size);
            let outcome = match pair.copy {
                Some(copy) => self.verify_version(key, pair, copy, &|bytes| progress.advance(bytes)),
                None => Err(RequestError::Unexpected("is missing at the destination")),
            };
            let mut counts = lock(&self.counts);
            counts.versions += 1;
            counts.bytes += pair.original.size;
            counts.verified += u64::from(outcome.is_ok());
            if let Some(copy) = pair.copy.filter(|_| outcome.is_ok()) {
                counts.changed_etags += u64::from(copy.etag != pair.original.etag);
                self.samples.offer(key, pair.original, copy);
            }
            drop(counts);
            migration.tolerate(self.subject(key, pair.original), outcome)?;
        }
        Ok(())
    }

    /// Checks a version that the listing of the source does not show.
    fn verify_extra(&self, state: &KeyState, extra: &ListedVersion) -> Result<(), RequestError> {
        let etag = self.find_hidden(state)?;
        require(etag.is_some(), "exists only at the destination; --delete removes it")?;
        require(
            !extra.is_latest || etag.as_ref() == Some(&extra.etag),
            "is hidden from the listings of the source, and has another ETag there; copy it by name",
        )
    }

    fn verify_version(
        &self,
        key: &str,
        pair: &Pair<'_>,
        copy: &ListedVersion,
        on_bytes: &dyn Fn(u64),
    ) -> Result<(), RequestError> {
        const OTHER_CONTENT: &str = "has other content at the destination";
        let (level, original) = (self.migration.options.verification, pair.original);
        require(
            (original.size, original.is_delete_marker) == (copy.size, copy.is_delete_marker),
            OTHER_CONTENT,
        )?;
        require(original.modified_s() == copy.modified_s(), "has another modification time")?;
        if original.is_delete_marker {
            return Ok(());
        }
        if level == Verification::Content || !self.is_copy(key, pair, copy)? {
            let expected = self.digest(self.source, (key, original), on_bytes)?;
            require(self.digest(self.destination, (key, copy), &|_| {})? == expected, OTHER_CONTENT)?;
        }
        if level >= Verification::Metadata {
            self.verify_metadata(key, original, copy)?;
        }
        Ok(())
    }

    fn digest(
        &self,
        bucket: Bucket<'_>,
        version: (&str, &ListedVersion),
        on_bytes: &dyn Fn(u64),
    ) -> Result<Checksum, RequestError> {
        retry(|| {
            let (_, mut content) = self.migration.open(bucket, version, 0, on_bytes)?;
            digest(Algorithm::Sha256, &mut content, version.1.size)
                .map_err(|error| bucket.store.connection_error(error))
        })
    }

    /// Checks that a lock which HeadObject did not show is really absent. S3 omits the headers of a
    /// lock that the caller may not read, and the copy would then lose that lock.
    fn check_locks_are_visible(
        &self,
        key: &str,
        original: &ListedVersion,
        shown: &Metadata,
    ) -> Result<(), RequestError> {
        const HIDDEN: &str = "may have locks that the source hides; allow s3:GetObjectLegalHold and \
            s3:GetObjectRetention there";
        for (resource, is_shown) in [("legal-hold", shown.is_held), ("retention", shown.retention.is_some())]
        {
            if is_shown {
                continue;
            }
            let request = self.source.version_request("GET", key, original).query(resource, "");
            match self.source.store.fetch_optional(&request) {
                Err(error) if error.is("AccessDenied") => return Err(RequestError::Unexpected(HIDDEN)),
                // MinIO sends this code with status 400.
                Err(error) if !error.is("NoSuchObjectLockConfiguration") => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    fn verify_metadata(
        &self,
        key: &str,
        original: &ListedVersion,
        copy: &ListedVersion,
    ) -> Result<(), RequestError> {
        let mut expected = Metadata::fetch(self.source, key, original)?;
        // Not every store counts the tags in its response to HEAD.
        if !self.migration.is_from_minio() && expected.tags.is_empty() {
            expected.fetch_tags(self.source, key, original)?;
        }
        if self.has_object_lock {
            self.check_locks_are_visible(key, original, &expected)?;
        }
        let mut found = Metadata::fetch(self.destination, key, copy)?;
        let updates = updates(&expected, &found);
        if !updates.is_empty() && !self.migration.options.is_read_only {
            for (resource, document) in updates {
                let request =
                    self.destination.version_request("PUT", key, copy).query(resource, "").body(document);
                self.destination.store.fetch(&request.header("x-amz-bypass-governance-retention", "true"))?;
            }
            lock(&self.counts).updated += 1;
            found = Metadata::fetch(self.destination, key, copy)?;
        }
        require(expected.headers == found.headers, "has other metadata at the destination")?;
        require(self::updates(&expected, &found).is_empty(), "has other tags or locks at the destination")?;
        require(
            expected.encryption.is_none() || found.encryption.is_some(),
            "is not encrypted at the destination",
        )?;
        if self.has_object_acls {
            let request = self.source.version_request("GET", key, original).query("acl", "");
            require(
                !self.has_grants(&request)?,
                "was copied without its ACL; grant the access in a bucket policy",
            )?;
        }
        Ok(())
    }
}

/// Returns the subresources and documents that give a version the expected tags and locks.
fn updates(expected: &Metadata, found: &Metadata) -> Vec<(&'static str, Vec<u8>)> {
    let mut updates = Vec::new();
    if expected.tags != found.tags {
        let mut document = Vec::new();
        let mut xml = Writer::document(&mut document);
        xml.open_root("Tagging");
        xml.open("TagSet");
        for (name, value) in &expected.tags {
            xml.open("Tag");
            xml.text("Key", name);
            xml.text("Value", value);
            xml.close("Tag");
        }
        xml.close("TagSet");
        xml.close("Tagging");
        updates.push(("tagging", document));
    }
    if expected.is_held != found.is_held {
        let status = if expected.is_held { "ON" } else { "OFF" };
        updates.push(("legal-hold", format!("<LegalHold><Status>{status}</Status></LegalHold>").into()));
    }
    // S3 cannot set a retention that has ended, and it protects nothing.
    let now_ms = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_millis() as u64);
    let [wanted, present] = [expected, found].map(|it| it.retention.filter(|it| it.until_ms > now_ms));
    if wanted != present {
        let fields = wanted
            .map(|it| it.texts())
            .map(|(mode, until)| format!("<Mode>{mode}</Mode><RetainUntilDate>{until}</RetainUntilDate>"));
        updates.push(("retention", format!("<Retention>{}</Retention>", fields.unwrap_or_default()).into()));
    }
    updates
}
