//! `POST revert/BUCKET/KEY`: makes a copy of an older version the current object.
//!
//! Unlike CopyObject, this keeps the parts, the ETag, the checksum, the ACL and any encryption, and
//! adds nothing if the current object is such a copy already. The copy gets the default retention
//! of its bucket, like every new object. The locks of the old version stay with that version.

use stria_api::tiers::Reversion;
use stria_engine::{
    EngineError,
    calls::{Lookup, ReadRange},
    lock::Lock,
    object::{ObjectMeta, StorageClass, VersionSelector, Versioning},
    precondition::WriteCondition,
};
use stria_gateway::{
    auth::{
        self, Target,
        bucket_replication::{NewVersion, Sender},
        request::{Request, requested_version},
        required_access::READ,
    },
    conn::failure::Failure,
    context::kms::Kms,
    handlers::object::restore_object::check_readable,
};
use stria_meta::{Bucket, services::SiteMode};
use stria_s3::{ErrorCode, S3Error};
use stria_sse::{KeyEnvelope, KeyId, Method};

use super::{
    backup::{is_set, reserve_memory},
    restore_into::adopt,
};
use crate::services::{
    bodies::{LocalFeed, OpenVersion, default_retention},
    object_writer::{CommitMode, ObjectWriter},
    reports::check_stored_here,
};

pub(super) async fn revert(request: &Request<'_>, (name, key): (&str, &str)) -> Result<Reversion, Failure> {
    let (state, bucket) = (request.state, &*request.bucket_named(name)?);
    check_bucket(request, bucket)?;
    stria_s3::route::check_key(Some(key))?;
    let (locator, version) = (request.locator_of(bucket, key), requested_version(request)?);
    let target = Target { key: Some(key), version, ..Target::BUCKET };
    auth::check(request, bucket, READ, &target)?;
    let _memory = reserve_memory(request).await?;
    let old = OpenVersion::find(state, &locator, version).await?;
    auth::check(request, bucket, READ, &Target { object: Some(&old.meta), ..target })?;

    let buckets = (bucket.bucket_id(), bucket);
    let mut meta = adopt(state, buckets, old.meta.clone()).await?;
    meta.lock = Lock { retention: default_retention(state, bucket), hold: None };
    // The copy is local, and must be readable without a restore of its own.
    if meta.storage_class.is_archive() || old.bodies().iter().any(|body| body.tier.is_some()) {
        meta.storage_class = StorageClass::default();
    }
    let default = Kms(state).default_of(bucket).filter(|_| meta.seal.is_empty());
    let mode = CommitMode::NewObject(WriteCondition::Always);
    let writer = ObjectWriter::new(state, (bucket, &locator), mode, default).await?;
    let method = method_of(&meta).or(writer.method().cloned());
    let copy = NewVersion { meta: &meta, encryption: method.as_ref(), retention: None };
    Sender::of_request(request, bucket, key)?.check_new_object(copy)?;
    let is_public = auth::object_acl(&meta).is_some_and(|acl| acl.is_public());
    if is_public && bucket.settings.public_access.block_public_acls {
        return Err(ErrorCode::AccessDenied.into());
    }

    let lookup = Lookup {
        locator: locator.clone(),
        version: VersionSelector::Current,
        body: false,
        range: ReadRange::All,
    };
    let is_changed = match state.gateway.call(locator.pg, lookup).await {
        Ok(current) => !is_same(&current.meta, &meta, method.as_ref()),
        Err(EngineError::NoSuchKey | EngineError::IsDeleteMarker { .. }) => true,
        Err(error) => return Err(error.into()),
    };
    if is_changed {
        check_readable(state, &old.meta)?;
    }
    if is_changed && !is_set(request, "dry-run") {
        let (mut feed, mut parts) = (LocalFeed::new(&old), old.parts.iter());
        let next_part = async |_: &mut LocalFeed<'_>| {
            let Some((number, part)) = parts.next() else { return Ok(None) };
            Ok(Some((*number, adopt(state, buckets, part.clone()).await?)))
        };
        match old.parts.is_empty() {
            true => writer.write_whole(meta, &mut feed).await??,
            false => writer.write_parts(meta, &mut feed, next_part).await??,
        }
    }
    Ok(Reversion { is_changed })
}

/// Checks that a write at this site adds a version.
pub(super) fn check_bucket(request: &Request<'_>, bucket: &Bucket) -> Result<(), S3Error> {
    let refuse = |message| Err(S3Error::new(ErrorCode::InvalidBucketState, message));
    if bucket.settings.versioning != Versioning::Enabled {
        return refuse("The bucket's versioning is not enabled.");
    }
    check_stored_here(request.state, bucket)?;
    let snapshot = request.state.snapshot.borrow();
    if snapshot.services.sites.as_ref().is_some_and(|sites| sites.is_read_only()) {
        return Err(ErrorCode::SiteReadOnly.into());
    }
    let is_home_only = bucket.services.placement.is_some_and(|it| it.mode == SiteMode::Home);
    if is_home_only && !snapshot.services.is_home_of(bucket) {
        return refuse("Only the bucket's home site writes to it.");
    }
    Ok(())
}

fn method_of(meta: &ObjectMeta) -> Option<Method> {
    KeyEnvelope::decode(&meta.seal).map(|seal| seal.method)
}

/// Clears the version of the key, which a rotation changes and clients do not see.
fn without_key_version(mut method: Method) -> Method {
    if let Method::Bucket { root } | Method::Named { root, .. } = &mut method {
        *root = KeyId([0; 4]);
    }
    method
}

/// Returns whether clients cannot tell `current` from a new object with `meta` and `method`.
fn is_same(current: &ObjectMeta, meta: &ObjectMeta, method: Option<&Method>) -> bool {
    let content = |it: &ObjectMeta| (it.size, it.etag, it.checksum.clone(), it.storage_class);
    content(current) == content(meta)
        && (&current.headers, &current.user) == (&meta.headers, &meta.user)
        && (&current.tags, &current.acl) == (&meta.tags, &meta.acl)
        && method_of(current).map(without_key_version) == method.cloned().map(without_key_version)
        // Another client's key leaves the same method.
        && (method != Some(&Method::Client) || current.seal == meta.seal)
}

#[cfg(test)]
mod tests {
    use stria_sse::WRAPPED_BYTES;

    use super::*;

    #[test]
    fn rotation_of_its_key_does_not_make_an_object_differ() {
        let named = |name: &str, version: u8| Method::Named {
            root: KeyId([version; 4]),
            name: name.into(),
            by_bucket: false,
            is_external: true,
            context: "".into(),
        };
        let seal = KeyEnvelope { method: named("finance", 1), wrapped: [0; WRAPPED_BYTES] }.encode();
        let current = ObjectMeta { seal, ..ObjectMeta::new(1, [0; 16]) };
        assert!(is_same(&current, &current, Some(&named("finance", 2))));
        assert!(!is_same(&current, &current, Some(&named("legal", 1))));
    }
}
