//! Metadata that a listing shows on request: S3's `RestoreStatus`, and the headers and tags of
//! MinIO's `metadata=true`, which `mc find --tags` and `mc mirror --preserve` send.
//!
//! Headers and tags are authorized as for HeadObject and GetObjectTagging, so the listing shows
//! nothing that the caller could not read. Runs on the accepting core.

use stria_engine::{
    EngineError,
    calls::{Lookup, ReadRange},
    list::{ListKind, ListPage},
    object::VersionSelector,
    tier::Restore,
};
use stria_meta::Bucket;
use stria_s3::{
    S3Error,
    config::tags::TagSet,
    minio::{ListedMetadata, wants_metadata},
    response::RestoreStatus,
};

use crate::{
    auth::{Target, check, denied, request::Request, required_access},
    conn::failure::Failure,
    handlers::object::{encryption, object_meta::stored_headers},
};

/// Maximum number of entries on a page with metadata. Each costs a look-up.
const PAGE_ENTRIES_MAX: usize = 100;
/// A page ends once its headers and tags take this many bytes. XML can make them six times as long.
const PAGE_BYTES_MAX: usize = 256 << 10;

/// Returns the size of the page for a listing that asks for `max_keys` entries.
pub fn page_size(request: &Request<'_>, max_keys: usize) -> usize {
    if wants_metadata(request.route.query) { max_keys.min(PAGE_ENTRIES_MAX) } else { max_keys }
}

/// Returns the memory for the headers and tags of a page and for their XML, in bytes. Escapes in
/// the XML are charged when it is sent.
pub fn memory_bytes(request: &Request<'_>) -> usize {
    if wants_metadata(request.route.query) { 3 * PAGE_BYTES_MAX } else { 0 }
}

fn wants_restore_status(request: &Request<'_>) -> Result<bool, S3Error> {
    const HEADER: &str = "x-amz-optional-object-attributes";
    let names = request.head.get_all(HEADER).flat_map(|line| line.split(|byte| *byte == b','));
    names.map(<[u8]>::trim_ascii).try_fold(false, |is_wanted, name| match name {
        b"" => Ok(is_wanted),
        b"RestoreStatus" => Ok(true),
        _ => Err(S3Error::argument("Invalid attribute name specified.", HEADER, name)),
    })
}

/// Returns the metadata of each entry of a page, or an empty list if the request does not ask for
/// metadata. Shortens a page that has too much of it.
///
/// # Errors
/// `InvalidArgument` for an unknown optional attribute, or errors of the engine.
pub async fn of_page(
    request: &Request<'_>,
    bucket: &Bucket,
    listed: &mut ListPage,
    kind: ListKind,
) -> Result<Vec<ListedMetadata>, Failure> {
    let mut page = Vec::new();
    let wants_all = wants_metadata(request.route.query);
    if wants_restore_status(request)? || wants_all {
        let mut bytes = 0;
        for entry in listed.entries() {
            if bytes >= PAGE_BYTES_MAX {
                break;
            }
            let wanted = entry.version().filter(|(_, head)| wants_all || head.storage_class.is_archive());
            let version = wanted.map(|(id, head)| match kind {
                ListKind::Versions if head.is_null => VersionSelector::Null,
                ListKind::Versions => VersionSelector::Id(id),
                ListKind::Objects | ListKind::Uploads => VersionSelector::Current,
            });
            let metadata = match str::from_utf8(entry.key).ok().zip(version) {
                Some((key, version)) => Box::pin(of_object(request, bucket, key, version)).await?,
                None => ListedMetadata::default(),
            };
            bytes += metadata.headers.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>();
            bytes += metadata.tags.pairs().iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
            page.push(metadata);
        }
        listed.truncate(page.len());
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
    stria_env::yield_now().await;
    let lookup =
        Lookup { locator: request.locator_of(bucket, key), version, body: false, range: ReadRange::All };
    let meta = match request.look_up(lookup).await {
        Ok(found) => found.meta,
        Err(EngineError::NoSuchKey | EngineError::NoSuchVersion | EngineError::IsDeleteMarker { .. }) => {
            return Ok(ListedMetadata::default());
        }
        Err(error) => return Err(error.into()),
    };
    let mut metadata = ListedMetadata::default();
    if meta.storage_class.is_archive() && wants_restore_status(request)? {
        metadata.restore = meta.active_restore(request.state.now_ms()).map(|restore| match restore {
            Restore::Ongoing { .. } => RestoreStatus { expiry_unix_ms: None },
            Restore::Done { until_ms } => RestoreStatus { expiry_unix_ms: Some(until_ms) },
        });
    }
    if !wants_metadata(request.route.query) {
        return Ok(metadata);
    }
    let target = Target { key: Some(key), version, object: Some(&meta), ..Target::BUCKET };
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
