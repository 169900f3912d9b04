//! The S3 operations ListObjects and ListObjectsV2.

use stria_base::{PgId, ids::pg_in_bucket, reshard::ReshardPhase};
use stria_engine::{
    EngineError, Operation,
    calls::List,
    list::{ListEntry, ListQuery, merge},
    object::VersionSelector,
};
use stria_linux::phases::Phase;
use stria_meta::Bucket;
use stria_s3::{
    checksum::EtagText,
    minio::ListedMetadata,
    request::{ContinuationToken, ListObjects, ListObjectsV2},
    response::{
        Contents, ListObjectsResult, ListObjectsV2Result, list_objects as write_v1,
        list_objects_v2 as write_v2,
    },
};

use super::list_metadata::{self, Listed};
use crate::{
    auth::{Owners, request::Request},
    conn::{failure::Failure, reply::Reply},
    handlers::object::object_meta::{checksum_type, wire_algorithm, wire_class},
};

/// Approximate length of the XML of one listed object, in bytes.
const ENTRY_XML_BYTES: usize = 400;

/// Handles ListObjects, the listing of version 1.
pub async fn list_objects(request: &Request<'_>) -> Result<Reply, Failure> {
    let wanted = ListObjects::parse(request.route)?;
    let bucket = request.bucket()?;
    let query = ListQuery {
        prefix: wanted.prefix.as_bytes().into(),
        delimiter: wanted.delimiter.as_deref().unwrap_or_default().as_bytes().into(),
        after: wanted.marker.as_deref().map(|marker| {
            // The page begins after the marker. When that is inside a common prefix, the page
            // begins after the whole prefix.
            let end = rolled_up(marker, &wanted.prefix, wanted.delimiter.as_deref());
            marker.as_bytes()[..end.unwrap_or(marker.len())].into()
        }),
        entries_max: list_metadata::page_size(request, wanted.max_keys),
    };
    let mut page = entries(request, bucket, query).await?;
    let owners = Owners::of(request.identities, bucket);
    let metadata = list_metadata::of_page(request, bucket, &mut page, listed).await?;
    let (entries, more) = page;
    let rows = Rows::of(&entries, Some(&owners), &metadata);
    let next = entries.last().and_then(|entry| std::str::from_utf8(&entry.key).ok());
    let mut out = Vec::with_capacity(entries.len() * ENTRY_XML_BYTES + 512);
    let result = ListObjectsResult {
        bucket: &bucket.name,
        prefix: &wanted.prefix,
        marker: wanted.marker.as_deref().unwrap_or_default(),
        delimiter: wanted.delimiter.as_deref(),
        max_keys: wanted.max_keys,
        is_truncated: more,
        // A marker is sent only when the request has a delimiter: other clients continue from the
        // last key that they got.
        next_marker: next.filter(|_| more && wanted.delimiter.is_some()),
        encode_url: wanted.encode_url,
        contents: &rows.keys,
        common_prefixes: &rows.prefixes,
    };
    write_v1(&mut out, &result);
    Ok(request.to.xml(200, out))
}

/// Handles ListObjectsV2.
pub async fn list_objects_v2(request: &Request<'_>) -> Result<Reply, Failure> {
    let wanted = ListObjectsV2::parse(request.route)?;
    let bucket = request.bucket()?;
    let query = ListQuery {
        prefix: wanted.prefix.as_bytes().into(),
        delimiter: wanted.delimiter.as_deref().unwrap_or_default().as_bytes().into(),
        after: wanted.after().map(|after| after.as_bytes().into()),
        entries_max: list_metadata::page_size(request, wanted.max_keys),
    };
    let mut page = entries(request, bucket, query).await?;
    let metadata = list_metadata::of_page(request, bucket, &mut page, listed).await?;
    let (entries, more) = page;
    let owners = Owners::of(request.identities, bucket);
    let rows = Rows::of(&entries, wanted.fetch_owner.then_some(&owners), &metadata);
    let last = entries.last().and_then(|entry| std::str::from_utf8(&entry.key).ok());
    let next = last.filter(|_| more).map(|after| ContinuationToken { after: after.to_owned() }.encode());
    let given = wanted.continuation.as_ref().map(ContinuationToken::encode);
    let mut out = Vec::with_capacity(entries.len() * ENTRY_XML_BYTES + 512);
    let result = ListObjectsV2Result {
        bucket: &bucket.name,
        prefix: &wanted.prefix,
        delimiter: wanted.delimiter.as_deref(),
        start_after: wanted.start_after.as_deref(),
        continuation_token: given.as_deref(),
        next_continuation_token: next.as_deref(),
        max_keys: wanted.max_keys,
        encode_url: wanted.encode_url,
        contents: &rows.keys,
        common_prefixes: &rows.prefixes,
    };
    write_v2(&mut out, &result);
    Ok(request.to.xml(200, out))
}

fn listed(entry: &ListEntry) -> Option<Listed<'_>> {
    Some(Listed { key: &entry.key, version: VersionSelector::Current, class: entry.head?.storage_class })
}

/// Length of the common prefix that stands for `key` in a listing, in bytes; `None` when the key is
/// listed itself.
pub fn rolled_up(key: &str, prefix: &str, delimiter: Option<&str>) -> Option<usize> {
    let delimiter = delimiter.filter(|delimiter| !delimiter.is_empty())?;
    let rest = key.strip_prefix(prefix)?;
    Some(prefix.len() + rest.find(delimiter)? + delimiter.len())
}

/// The placement groups of a bucket.
pub fn pgs_of<'r>(request: &Request<'r>, bucket: &Bucket) -> impl Iterator<Item = PgId> + use<'r> {
    let (id, count) = (bucket.bucket_id(), request.state.shared.pg_count);
    (0..bucket.pgs).map(move |nth| pg_in_bucket(id, nth, count))
}

/// One page of a listing: its entries in order, and whether more follow.
pub type Page<T> = (Vec<T>, bool);

/// Longest page of a listing, bytes of XML, as far as keys make it long. A thousand keys of a
/// kilobyte fit; only keys full of characters that XML has to escape make a page end earlier, which
/// S3 allows.
const PAGE_XML_BYTES_MAX: usize = 2 << 20;

/// Ends a page where its XML would become too long. `key` gives the key of an entry.
pub fn shorten<T>(page: &mut Page<T>, key: impl Fn(&T) -> &[u8]) {
    let escaped = |byte: &u8| match byte {
        b'"' | b'\'' => 6,
        b'&' | b'<' | b'>' | ..b' ' => 5,
        _ => 1,
    };
    let mut bytes = 0;
    let mut fits = |entry: &T| {
        bytes += ENTRY_XML_BYTES + key(entry).iter().map(escaped).sum::<usize>();
        bytes <= PAGE_XML_BYTES_MAX
    };
    let count = page.0.iter().take_while(|entry| fits(entry)).count().max(1);
    if count < page.0.len() {
        page.0.truncate(count);
        page.1 = true;
    }
}

/// Merges one page of at most `entries_max` entries from all shards that own placement groups of
/// the bucket. `call` builds the call for some PGs and a number of entries.
///
/// Each shard is first asked only for its share of the page. If that leaves the page short, as when
/// all shards return the same common prefixes, each is asked for a whole page.
///
/// # Errors
/// Errors of the engine.
pub async fn page_of_shards<T: 'static, O>(
    request: &Request<'_>,
    bucket: &Bucket,
    entries_max: usize,
    call: impl Fn(Vec<PgId>, usize) -> O,
    merge: impl Fn(Vec<Page<T>>, usize) -> Page<T>,
) -> Result<Page<T>, Failure>
where
    O: Operation<Output = Result<Page<T>, EngineError>> + 'static,
{
    if entries_max == 0 {
        return Ok((Vec::new(), false));
    }
    let _storage = request.state.env.stopwatch().during(Phase::Storage);
    let gateway = &request.state.gateway;
    let share = |pgs: Vec<PgId>| {
        // Keys are hashed to PGs, so four standard deviations above the mean nearly always suffice.
        let mean = entries_max * pgs.len() / usize::from(bucket.pgs);
        call(pgs, entries_max.min(mean + 4 * mean.isqrt() + 4))
    };
    let (entries, more) = merge(gateway.call_each(pgs_of(request, bucket), share).await?, entries_max);
    let page = if !more || entries.len() == entries_max {
        (entries, more)
    } else {
        drop(entries);
        merge(gateway.call_each(pgs_of(request, bucket), |pgs| call(pgs, entries_max)).await?, entries_max)
    };
    check_sharding(request, bucket)?;
    Ok(page)
}

/// Fails a listing that has ended if resharding may have made it miss keys or see them twice.
pub fn check_sharding(request: &Request<'_>, bucket: &Bucket) -> Result<(), Failure> {
    let snapshot = request.state.snapshot.borrow();
    let Some(now) = snapshot.states.sharding(bucket.bucket_id()) else { return Ok(()) };
    let was_cleaning = bucket.reshard.as_ref().is_some_and(|reshard| reshard.phase == ReshardPhase::Cleaning);
    if was_cleaning || now.pgs != bucket.pgs {
        return Err(stria_engine::EngineError::Resharding.into());
    }
    Ok(())
}

async fn entries(
    request: &Request<'_>,
    bucket: &Bucket,
    query: ListQuery,
) -> Result<Page<ListEntry>, Failure> {
    let call = |pgs, entries_max| List {
        bucket: bucket.bucket_id(),
        pgs,
        query: ListQuery { entries_max, ..query.clone() },
    };
    let mut page = page_of_shards(request, bucket, query.entries_max, call, merge).await?;
    shorten(&mut page, |entry| &entry.key);
    Ok(page)
}

/// The entries of a listing, sorted into objects and common prefixes for the XML. Keys are UTF-8:
/// the gateway takes no others.
struct Rows<'e> {
    keys: Vec<Contents<'e>>,
    prefixes: Vec<&'e str>,
}

impl<'e> Rows<'e> {
    fn of(entries: &'e [ListEntry], owners: Option<&Owners<'e>>, metadata: &'e [ListedMetadata]) -> Self {
        let mut rows = Self { keys: Vec::with_capacity(entries.len()), prefixes: Vec::new() };
        for (index, entry) in entries.iter().enumerate() {
            let Ok(key) = std::str::from_utf8(&entry.key) else { continue };
            let Some(head) = &entry.head else {
                rows.prefixes.push(key);
                continue;
            };
            let checksum = head
                .checksum
                .map(|(algorithm, composite)| (wire_algorithm(algorithm), checksum_type(composite)));
            rows.keys.push(Contents {
                key,
                last_modified_unix_ms: head.modified_ms,
                etag: EtagText::new(&head.etag.md5, head.etag.part_count),
                checksum,
                size_bytes: head.size,
                storage_class: wire_class(head.storage_class),
                owner: owners.map(|owners| owners.shown(&entry.owner)),
                metadata: metadata.get(index),
            });
        }
        rows
    }
}
