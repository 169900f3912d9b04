//! `POST revert/BUCKET/KEY`: makes a copy of an older version, or of history, the current object.
//!
//! Unlike CopyObject, this keeps the parts, the ETag, the checksum, the ACL and any encryption, and
//! adds nothing if the current object is such a copy already. The copy gets the default retention
//! of its bucket, like every new object. The locks of the old version stay with that version.

use stria_api::snapshots::Reversion;
use stria_bucket::{Acl, Grant, Grantee};
use stria_engine::{
    EngineError,
    calls::{Lookup, ObjectLocator, ReadRange},
    lock::Lock,
    object::{ObjectMeta, StorageClass, VersionSelector},
    precondition::WriteCondition,
};
use stria_gateway::{
    auth::{
        self, Target,
        bucket_replication::{NewVersion, Sender},
        request::{Request, requested_version},
        required_access::{self, READ, READ_TAGS},
    },
    conn::failure::Failure,
    context::kms::Kms,
    handlers::object::restore_object::check_readable,
};
use stria_meta::Bucket;
use stria_s3::{ErrorCode, Op, S3Error};
use stria_sse::{KeyEnvelope, KeyId, Method};

use super::{backup::reserve_memory, has_flag, restore_into::adopt, undo::Rollback};
use crate::services::{
    bodies::{LocalFeed, OpenVersion, default_retention},
    object_writer::{CommitMode, ObjectWriter},
};

pub(super) async fn revert(request: &Request<'_>, key: &str) -> Result<Reversion, Failure> {
    let (state, source, rollback) = (request.state, request.bucket()?, Rollback::of(request, Some(key))?);
    stria_s3::route::check_key(Some(key))?;
    let (bucket, past) = (&*rollback.destination, &Request { as_of: rollback.as_of, ..*request });
    let (locator, version) = (request.locator_of(bucket, key), requested_version(request)?);
    let target = Target { key: Some(key), version, ..Target::BUCKET };
    auth::check(past, source, READ, &target)?;
    let _memory = reserve_memory(request).await?;
    let old =
        OpenVersion::find_as_of(state, &request.locator_of(source, key), version, rollback.as_of).await?;
    auth::check(past, source, READ, &Target { object: Some(&old.meta), ..target })?;
    if !rollback.is_in_place {
        check_may_copy(past, &rollback, &Target { object: Some(&old.meta), ..target })?;
    }
    let current = current_with_bytes_of(request, &locator, &old).await?;

    let buckets = (source.bucket_id(), bucket);
    let mut meta = adopt(state, buckets, ObjectMeta { lock: Lock::default(), ..old.meta.clone() }).await?;
    meta.lock.retention = default_retention(state, bucket);
    // The copy is local, and must be readable without a restore of its own.
    if meta.storage_class.is_archive() || old.bodies().iter().any(|body| body.tier.is_some()) {
        meta.storage_class = StorageClass::default();
    }
    let default = Kms(state).default_of(bucket).filter(|_| meta.seal.is_empty());
    let mode = CommitMode::NewObject(WriteCondition::Always);
    let writer = ObjectWriter::new(state, (bucket, &locator), mode, default).await?;
    let method = method_of(&meta).or(writer.method().cloned());
    let is_current =
        |meta: &ObjectMeta| current.as_ref().is_some_and(|it| is_same(it, meta, method.as_ref()));
    let has_withheld_grants = rollback.guards_access
        && !is_current(&meta)
        && withhold_grants(&mut meta, bucket, rollback.is_in_place);
    let copy = NewVersion { meta: &meta, encryption: method.as_ref(), retention: None };
    Sender::of_request(request, bucket, key)?.check_new_object(copy)?;
    let is_public = auth::object_acl(&meta).is_some_and(|acl| acl.is_public());
    if is_public && bucket.settings.public_access.block_public_acls {
        return Err(ErrorCode::AccessDenied.into());
    }

    let is_changed = !is_current(&meta);
    if is_changed {
        check_readable(if rollback.uses_history { past } else { request }, &old.meta)?;
    }
    if is_changed && !has_flag(request, "dry-run") {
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
    Ok(Reversion { is_changed, has_withheld_grants })
}

/// Checks that the caller may read the attributes that a copy into another bucket gets.
fn check_may_copy(past: &Request<'_>, rollback: &Rollback, old: &Target<'_>) -> Result<(), S3Error> {
    let source = past.bucket()?;
    if old.object.is_some_and(|meta| !meta.tags.is_empty()) {
        auth::check(past, source, READ_TAGS, old)?;
    }
    if !rollback.guards_access && old.object.is_some_and(|meta| !meta.acl.is_empty()) {
        auth::check(past, source, required_access::of(Op::GetObjectAcl), old)?;
    }
    auth::check_owner_and_payer(past, source, "x-amz-expected-bucket-owner")
}

/// Returns the current object of `locator` if it has the same bytes as `old`.
///
/// Equal ETags do not prove that. The sender of a replica chooses its ETag, which copies then keep.
async fn current_with_bytes_of(
    request: &Request<'_>,
    locator: &ObjectLocator,
    old: &OpenVersion,
) -> Result<Option<ObjectMeta>, EngineError> {
    let lookup = Lookup {
        locator: locator.clone(),
        version: VersionSelector::Current,
        body: false,
        range: ReadRange::All,
    };
    let current = match request.state.gateway.call(locator.pg, lookup).await {
        Err(EngineError::NoSuchKey | EngineError::IsDeleteMarker { .. }) => return Ok(None),
        found => found?.meta,
    };
    if (current.size, current.etag) != (old.meta.size, old.meta.etag) {
        return Ok(None);
    }
    if current == old.meta && locator.bucket == old.locator.bucket {
        return Ok(Some(current));
    }
    // An object that cannot be read is replaced, like one that differs.
    let Ok(current) = OpenVersion::find(request.state, locator, VersionSelector::Current).await else {
        return Ok(None);
    };
    Ok(matches!(current.has_bytes_of(old).await, Ok(true)).then(|| current.meta.clone()))
}

/// Removes the grants to others than the owners of the object and of `bucket`. A client may have
/// added them just before it deleted the object. Only a copy `in_place` keeps its owner. Returns
/// whether any account has lost access.
fn withhold_grants(meta: &mut ObjectMeta, bucket: &Bucket, is_in_place: bool) -> bool {
    let Some(old) = auth::object_acl(meta) else { return false };
    let mut acl = if is_in_place { old.clone() } else { Acl::private(&bucket.owner) };
    let is_owner = |grant: &Grant, owner: &str| matches!(&grant.grantee, Grantee::Id(id) if **id == *owner || **id == *bucket.owner);
    let owner = acl.owner.clone();
    acl.grants.retain(|grant| is_owner(grant, &owner));
    if acl != old {
        meta.acl =
            if acl.is_private_of(&bucket.owner) { Box::default() } else { acl.encode().into_bytes().into() };
    }
    old.owner != owner || !old.grants.iter().all(|grant| is_owner(grant, &owner))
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
