//! The S3 operations GetObjectTagging, PutObjectTagging and DeleteObjectTagging.

use stria_engine::{
    calls::{Found, MetadataChange, UpdateMetadata},
    object::VersionSelector,
};
use stria_meta::Bucket;
use stria_s3::config::tags::{OBJECT_TAGS_MAX, TagSet, parse_document, write_tagging};

use super::{store_body::read_document, versions};
use crate::{
    auth::{
        Target, check, find, find_version,
        request::{Request, name_key, requested_version},
        required_access,
    },
    conn::{body::Body, failure::Failure, reply::Reply},
};

/// Returns the tags of an object; the document is empty when the object has none.
pub async fn get_object_tagging(request: &Request<'_>) -> Result<Reply, Failure> {
    let bucket = request.bucket()?;
    let (found, _) = find(request, bucket, false).await?;
    let mut out = Vec::with_capacity(256);
    write_tagging(&mut out, &TagSet::decode(&found.meta.tags));
    Ok(request.to.bytes(200, Some("application/xml"), out.into(), |out| {
        versions::write_id(out, bucket, found.meta.version);
    }))
}

/// Replaces the tags of an object.
pub async fn put_object_tagging(request: &Request<'_>, body: &mut Body<'_>) -> Result<Reply, Failure> {
    let bucket = request.bucket()?;
    let version = requested_version(request)?;
    let (found, _) = find_version(request, bucket, version, false).await?;
    let tags = parse_document(&read_document(request, body).await?, OBJECT_TAGS_MAX)?;
    // The policy may decide by the new tags, which are known only now.
    let request = &Request { tags: Some(&tags), ..*request };
    let target = Target { version, object: Some(&found.meta), ..Target::of(request) };
    check(request, bucket, required_access::of(request.route.op()), &target)?;
    set(request, bucket, (version, found), &tags, 200).await
}

/// Removes the tags of an object.
pub async fn delete_object_tagging(request: &Request<'_>) -> Result<Reply, Failure> {
    let bucket = request.bucket()?;
    let version = requested_version(request)?;
    let (found, _) = find_version(request, bucket, version, false).await?;
    set(request, bucket, (version, found), &TagSet::default(), 204).await
}

async fn set(
    request: &Request<'_>,
    bucket: &Bucket,
    (version, found): (VersionSelector, Found),
    tags: &TagSet,
    status: u16,
) -> Result<Reply, Failure> {
    let locator = request.locator(bucket);
    let change = MetadataChange::Tags { authorized_acl: found.meta.acl, tags: tags.encode().into() };
    let update = UpdateMetadata { locator: locator.clone(), version, change };
    let changed = request.state.write(locator.pg, request.cause(locator.bucket), update).await;
    let version = changed.map_err(|error| name_key(error.into(), request.route.key()))?;
    Ok(request.to.empty(status, |out| versions::write_id(out, bucket, version)))
}
