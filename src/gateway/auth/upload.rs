//! Authorizes the requests that use a multipart upload.
//!
//! Parts and completions need `s3:PutObject`, but do not repeat the headers that describe the
//! object. A policy that requires encryption, for example, would refuse them all. Such a request is
//! therefore allowed if it satisfies the policy without these headers, or else with the values of
//! its upload. If it sends them itself, they have no effect and do not count.

use stria_bucket::{Acl, Decision, Needs, Ownership, RequiredAccess, TagSet};
use stria_engine::{
    EngineError,
    calls::{FindUpload, UploadLocator},
    object::ObjectMeta,
};
use stria_iam::{Key, kms_key_name};
use stria_meta::Bucket;
use stria_s3::{Op, S3Error};
use stria_sse::{KeyEnvelope, Method};

use super::{
    Target, check,
    conditions::object_header,
    evaluate,
    request::Request,
    required_access::{self, WRITE},
};
use crate::conn::failure::Failure;

const ACL: &str = "x-amz-acl";
const STORAGE_CLASS: &str = "x-amz-storage-class";
const ENCRYPTION: &str = "x-amz-server-side-encryption";
/// A part repeats this header, but a completion need not.
const CLIENT_ENCRYPTION: &str = "x-amz-server-side-encryption-customer-algorithm";

/// Whether only the request that starts an upload can set the condition key `key`.
pub(super) fn is_set_by_upload(key: &Key) -> bool {
    matches!(key, Key::KmsKey | Key::Header(ACL | STORAGE_CLASS | ENCRYPTION))
}

/// Whether an operation adds a part to an upload, or completes it.
pub(super) fn continues_upload(op: Op) -> bool {
    matches!(op, Op::UploadPart | Op::UploadPartCopy | Op::CompleteMultipartUpload)
}

/// Checks that the caller may use a multipart upload. The bucket owner, the account that started
/// the upload, and callers allowed by the policy may.
///
/// # Errors
/// `AccessDenied`; `NoSuchUpload` if the upload does not exist and the caller may write to the
/// bucket.
pub async fn check_upload(
    request: &Request<'_>,
    bucket: &Bucket,
    upload: &UploadLocator,
) -> Result<(), Failure> {
    let want = upload_want(request);
    let by_head = &Target { values: Some(&[]), ..Target::of(request) };
    if evaluate(request, bucket, want, by_head) == Decision::Allowed
        && check_operation(request, bucket, by_head).is_ok()
    {
        return Ok(());
    }
    check(request, bucket, want, &Target::of(request))?;
    match request.state.call(upload.locator.pg, FindUpload { upload: upload.clone() }).await {
        Ok(meta) => Ok(check_found(request, bucket, want, &meta)?),
        Err(error @ EngineError::NoSuchUpload) => {
            check(request, bucket, WRITE, &Target::of(request))?;
            // A retried CompleteMultipartUpload is served from the completed object.
            if request.route.op() == Op::CompleteMultipartUpload { Ok(()) } else { Err(error.into()) }
        }
        Err(error) => Err(error.into()),
    }
}

/// Whether a caller who has passed [`check_upload`] may repeat the completion that made an object.
///
/// An object that has passed to the bucket's owner no longer names the initiator of its upload. Any
/// signed writer may then repeat it, as may every writer that a policy allows.
pub fn may_repeat_completion(request: &Request<'_>, bucket: &Bucket, meta: &ObjectMeta) -> bool {
    let is_initiator_unknown = bucket.settings.ownership == Ownership::Preferred
        && Acl::decode(&meta.acl).is_none_or(|acl| *acl.owner == *bucket.owner);
    let is_any_writer_allowed = is_initiator_unknown && request.principal().is_some();
    let want = if is_any_writer_allowed { WRITE } else { upload_want(request) };
    check_found(request, bucket, want, meta).is_ok()
}

fn upload_want(request: &Request<'_>) -> RequiredAccess {
    RequiredAccess { needs: Needs::Upload, ..required_access::of(request.route.op()) }
}

/// Decides the conditions that [`super::authorize`] has left open for a part or a completion.
fn check_operation(request: &Request<'_>, bucket: &Bucket, target: &Target<'_>) -> Result<(), S3Error> {
    if !continues_upload(request.route.op()) {
        return Ok(());
    }
    check(request, bucket, WRITE, &Target { object: None, ..*target })
}

/// Checks `want` for an upload, or for the object that it has become.
fn check_found(
    request: &Request<'_>,
    bucket: &Bucket,
    want: RequiredAccess,
    meta: &ObjectMeta,
) -> Result<(), S3Error> {
    let check_with = |request: &Request<'_>, values: &[(Key, &str)]| {
        let target = &Target { object: Some(meta), values: Some(values), ..Target::of(request) };
        check_operation(request, bucket, target)?;
        check(request, bucket, want, target)
    };
    let by_head = check_with(request, &[]);
    if by_head.is_ok() || !continues_upload(request.route.op()) {
        return by_head;
    }
    let tags = TagSet::decode(&meta.tags);
    let request = &Request { tags: Some(&tags), ..*request };
    let encryption = KeyEnvelope::decode(&meta.seal).map(|seal| seal.method);
    let header = |name| object_header(bucket, meta, encryption.as_ref(), name);
    let [acl, class, method, client_method] = [ACL, STORAGE_CLASS, ENCRYPTION, CLIENT_ENCRYPTION].map(header);
    let kms_key = match &encryption {
        Some(Method::Named { name, .. }) => Some(kms_key_name(name)),
        _ => None,
    };
    // The row does not record whether the upload's request has named the defaults.
    let mut acls = vec![acl.as_deref()];
    let is_only_the_owners = meta.acl.is_empty() || bucket.settings.ownership == Ownership::Enforced;
    if is_only_the_owners {
        acls.extend([Some("private"), Some("bucket-owner-full-control")]);
    } else if Acl::decode(&meta.acl).is_some_and(|list| list.is_private_of(&list.owner)) {
        acls.push(Some("private"));
    }
    for acl in acls {
        for class in [class.as_deref(), class.as_deref().or(Some("STANDARD"))] {
            let values = [
                (Key::Header(ACL), acl),
                (Key::Header(STORAGE_CLASS), class),
                (Key::Header(ENCRYPTION), method.as_deref()),
                (Key::Header(CLIENT_ENCRYPTION), client_method.as_deref()),
                (Key::KmsKey, kms_key),
            ];
            let values = Vec::from_iter(values.into_iter().filter_map(|(key, value)| Some((key, value?))));
            if check_with(request, &values).is_ok() {
                return Ok(());
            }
        }
    }
    by_head
}
