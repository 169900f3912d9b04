//! Object metadata and tags in listings: MinIO's `metadata=true`, which `mc find --tags` and
//! `mc mirror --preserve` send.
//!
//! Each object is looked up and authorized as for HeadObject and GetObjectTagging, so the listing
//! shows nothing that the caller could not read. Runs on the accepting core.

use stria_engine::{EngineError, calls::Lookup, object::VersionSelector};
use stria_meta::Bucket;
use stria_s3::{
    config::tags::TagSet,
    minio::{ListedMetadata, wants_metadata},
};

use crate::{
    auth::{Target, check, denied, request::Request, required_access},
    conn::failure::Failure,
    handlers::object::{encryption, object_meta::stored_headers},
};

/// Maximum number of entries on a page with metadata. Each costs a look-up and up to about 20 KiB
/// of XML.
const PAGE_ENTRIES_MAX: usize = 100;

/// Returns the size of the page for a listing that asks for `max_keys` entries.
pub fn page_size(request: &Request<'_>, max_keys: usize) -> usize {
    if wants_metadata(request.route.query) { max_keys.min(PAGE_ENTRIES_MAX) } else { max_keys }
}

/// Returns the metadata of each entry of a page, or an empty list if the request does not ask for
/// metadata. The caller passes `None` for a common prefix.
///
/// # Errors
/// Errors of the engine.
pub async fn of_page<'k>(
    request: &Request<'_>,
    bucket: &Bucket,
    entries: impl Iterator<Item = Option<(&'k [u8], VersionSelector)>>,
) -> Result<Vec<ListedMetadata>, Failure> {
    let mut page = Vec::new();
    if wants_metadata(request.route.query) {
        for entry in entries {
            page.push(match entry.and_then(|(key, version)| Some((str::from_utf8(key).ok()?, version))) {
                Some((key, version)) => Box::pin(of_object(request, bucket, key, version)).await?,
                None => ListedMetadata::default(),
            });
        }
    }
    Ok(page)
}

async fn of_object(
    request: &Request<'_>,
    bucket: &Bucket,
    key: &str,
    version: VersionSelector,
) -> Result<ListedMetadata, Failure> {
    // Policy evaluation does not yield, so other connections get a turn between objects.
    request.state.env.runtime().yield_now().await;
    let lookup = Lookup { locator: request.locator_of(bucket, key), version, body: false };
    let meta = match request.state.call(lookup.locator.pg, lookup).await {
        Ok(found) => found.meta,
        Err(EngineError::NoSuchKey | EngineError::NoSuchVersion | EngineError::IsDeleteMarker { .. }) => {
            return Ok(ListedMetadata::default());
        }
        Err(error) => return Err(error.into()),
    };
    let target = Target { key: Some(key), version, object: Some(&meta), ..Target::BUCKET };
    let mut metadata = ListedMetadata::default();
    if !encryption::needs_client_key(&meta) && check(request, bucket, required_access::READ, &target).is_ok()
    {
        metadata.headers = stored_headers(&meta);
    }
    if !meta.tags.is_empty() && check(request, bucket, required_access::READ_TAGS, &target).is_ok() {
        metadata.tags = TagSet::decode(&meta.tags);
    }
    // An exhausted budget denies everything, which must not look like an object without tags.
    if request.budget.is_exhausted() {
        return Err(denied(request).into());
    }
    Ok(metadata)
}
