//! The S3 operations GetBucketAcl, PutBucketAcl, GetObjectAcl and PutObjectAcl, and the ACL headers
//! of writes.
//!
//! A new access control list (ACL) never changes the owner. An ACL that grants access only to the
//! bucket owner is stored as an empty string. Runs on the accepting core.

use stria_bucket::{Acl, Grantee, Ownership};
use stria_engine::{
    calls::{MetadataChange, UpdateMetadata},
    object::Versioning,
};
use stria_meta::Bucket;
use stria_s3::{
    ErrorCode, S3Error, Scope,
    config::{
        acl::{self, Parties},
        settings::ACL,
    },
};

use super::{
    bucket::bucket_config,
    object::{store_body::read_document, versions},
};
use crate::{
    auth::{
        find, find_version, object_acl,
        request::{Request, name_key, requested_version},
    },
    conn::{body::Body, failure::Failure, reply::Reply, version_id::print_version},
    telemetry::logs::ChangeRecord,
};

/// Returns the ACL of the bucket or object. Where there is none or ACLs are disabled, it shows full
/// control of the bucket's owner.
pub async fn get_acl(request: &Request<'_>) -> Result<Reply, Failure> {
    let bucket = request.bucket()?;
    let identities = request.identities;
    let private = || Acl::private(&bucket.owner);
    let (acl, version) = if request.route.operation.scope == Scope::Object {
        let (found, _) = find(request, bucket, false).await?;
        let acl = object_acl(&found.meta).filter(|_| bucket.settings.ownership != Ownership::Enforced);
        (acl, found.meta.version)
    } else {
        (bucket.settings.acl.clone(), None)
    };
    let acl = acl.unwrap_or_else(private);
    let mut out = Vec::with_capacity(512);
    acl::write(&acl, &mut out, |id| identities.shown(id));
    Ok(request.to.bytes(200, Some("application/xml"), out.into(), |out| {
        if request.route.operation.scope == Scope::Object {
            versions::write_id(out, bucket, version);
        }
    }))
}

/// Replaces the ACL of the bucket or object.
pub async fn put_acl(request: &Request<'_>, body: &mut Body<'_>) -> Result<Reply, Failure> {
    let bucket = request.bucket()?;
    let identities = request.identities;
    let bucket_owner = &*bucket.owner;
    let is_object = request.route.operation.scope == Scope::Object;
    let version = requested_version(request)?;
    // The object's current ACL determines whether the caller may change it, so look up the object
    // before reading the body.
    let found = if is_object { Some(find_version(request, bucket, version, false).await?.0) } else { None };
    let xml = read_document(request, body).await?;
    let parties = Parties { owner: bucket_owner, bucket_owner: None, directory: identities };
    if bucket.settings.ownership == Ownership::Enforced {
        acl::check_closed(request.head, &xml, &parties)?;
        return Ok(request.to.empty(200, |_| {}));
    }
    request.to.note(|subject| subject.requires_acl(bucket));
    let Some(found) = found else {
        let acl = acl::of_put(request.head, &xml, &parties)?;
        check_public(bucket, &acl)?;
        let stored = stored(&acl, bucket_owner);
        let stored = Some(stored).filter(|stored| !stored.is_empty());
        bucket_config::set(request, bucket, ACL.to_owned(), stored).await?;
        return Ok(request.to.empty(200, |_| {}));
    };
    let current = object_acl(&found.meta);
    let owner = current.as_ref().map_or(bucket_owner, |list| &list.owner);
    let parties = Parties { owner, bucket_owner: Some(bucket_owner), directory: identities };
    let acl = acl::of_put(request.head, &xml, &parties)?;
    check_public(bucket, &acl)?;
    request.to.note(|subject| {
        let record = ChangeRecord::new("SetAcl").with_all("VersionId", found.meta.version.map(print_version));
        subject.record(record.with_grants(&acl));
    });
    let change = MetadataChange::Acl {
        authorized_acl: found.meta.acl,
        acl: stored(&acl, bucket_owner).into_bytes().into(),
    };
    let locator = request.locator(bucket);
    let amended = request
        .state
        .write(locator.pg, request.cause(locator.bucket), UpdateMetadata { locator, version, change })
        .await;
    let version = amended.map_err(|error| name_key(error.into(), request.route.key()))?;
    Ok(request.to.empty(200, |out| versions::write_id(out, bucket, version)))
}

/// An ACL as a row or a bucket stores it: empty when it gives access to the bucket's owner alone.
fn stored(acl: &Acl, bucket_owner: &str) -> String {
    if acl.is_private_of(bucket_owner) { String::new() } else { acl.encode() }
}

/// Like [`stored`] for the private ACL of `owner`. The usual write allocates nothing for it.
fn stored_private(owner: &str, bucket_owner: &str) -> String {
    if owner == bucket_owner { String::new() } else { Acl::private(owner).encode() }
}

fn check_public(bucket: &Bucket, acl: &Acl) -> Result<(), S3Error> {
    if acl.is_public() && bucket.settings.public_access.block_public_acls {
        return Err(ErrorCode::AccessDenied.into());
    }
    Ok(())
}

/// The ACL of an object that this request writes, as its row stores it.
///
/// # Errors
/// `AccessControlListNotSupported` where ACLs are disabled, `AccessDenied` for a public ACL where
/// those are blocked, else the errors of `acl::from_headers`.
pub fn of_write(request: &Request<'_>, bucket: &Bucket) -> Result<Box<[u8]>, S3Error> {
    let acl = of_upload(request, bucket)?;
    Ok(of_completed(bucket, &acl))
}

/// The ACL of a multipart upload that this request begins, as its row stores it. An upload belongs
/// to its writer until it is completed.
///
/// # Errors
/// The same as for [`of_write`].
pub fn of_upload(request: &Request<'_>, bucket: &Bucket) -> Result<Box<[u8]>, S3Error> {
    let identities = request.identities;
    let bucket_owner = &*bucket.owner;
    let owner = request.writer(bucket);
    if bucket.settings.ownership == Ownership::Enforced {
        return if acl::is_harmless(request.head) {
            Ok(stored_private(owner, bucket_owner).into_bytes().into())
        } else {
            Err(ErrorCode::AccessControlListNotSupported.into())
        };
    }
    request.to.note(|subject| {
        if !acl::is_harmless(request.head) {
            subject.requires_acl(bucket);
        }
    });
    let parties = Parties { owner, bucket_owner: Some(bucket_owner), directory: identities };
    let acl = acl::from_headers(request.head, &parties)?.unwrap_or_else(|| Acl::private(owner));
    check_public(bucket, &acl)?;
    Ok(stored(&acl, bucket_owner).into_bytes().into())
}

/// The ACL of a delete marker that this request puts, as its row stores it: the marker belongs to
/// the caller, as an object would.
pub fn of_marker(request: &Request<'_>, bucket: &Bucket) -> Box<[u8]> {
    if bucket.settings.versioning == Versioning::Off {
        return Box::default();
    }
    let acl = stored_private(request.writer(bucket), &bucket.owner);
    of_completed(bucket, acl.as_bytes())
}

/// Makes the ACL of a completed object from the ACL of its upload. The object belongs to the
/// bucket's owner where ACLs are disabled. With the setting BucketOwnerPreferred it also belongs to
/// the bucket's owner when the upload gives that owner full control.
pub fn of_completed(bucket: &Bucket, upload: &[u8]) -> Box<[u8]> {
    let bucket_owner = &*bucket.owner;
    if bucket.settings.ownership == Ownership::Enforced {
        return Box::default();
    }
    match Acl::decode(upload) {
        Some(mut acl)
            if bucket.settings.ownership == Ownership::Preferred
                && *acl.owner != *bucket_owner
                && acl.gives_all_to(bucket_owner) =>
        {
            let writer = Grantee::Id(std::mem::replace(&mut acl.owner, bucket_owner.into()));
            acl.grants.retain(|grant| grant.grantee != writer);
            stored(&acl, bucket_owner).into_bytes().into()
        }
        _ => upload.into(),
    }
}
