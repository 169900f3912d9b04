//! The S3 operation ListBuckets.

use std::ops::Bound;

use stria_s3::{
    region,
    request::ListBuckets,
    response::{BucketEntry, list_buckets as write_buckets},
};

use crate::{
    auth::{self, request::Request},
    conn::{failure::Failure, reply::Reply},
};

/// Returns the buckets of the caller's account, in order of their names; the operator sees all. A
/// caller with MinIO policies may see only some of them.
pub fn list_buckets(request: &Request<'_>) -> Result<Reply, Failure> {
    let wanted = ListBuckets::parse(request.route)?;
    let asking = request.signer()?;
    let snapshot = request.state.snapshot.borrow().clone();
    let page_max = wanted.max_buckets.unwrap_or(usize::MAX);
    let from = match &wanted.continuation_token {
        Some(token) => Bound::Excluded(token.as_str()),
        None => Bound::Unbounded,
    };
    let owned = snapshot.buckets.range::<str, _>((from, Bound::Unbounded)).map(|(_, bucket)| bucket).filter(
        |bucket| {
            request.owns(bucket)
                && wanted.prefix.as_deref().is_none_or(|prefix| bucket.name.starts_with(prefix))
                && wanted
                    .bucket_region
                    .as_deref()
                    .is_none_or(|name| region::full_name(&bucket.region) == name)
        },
    );
    let sees_all = auth::may_list_all_buckets(request)?;
    let owned = owned.take_while(|_| !request.budget.is_exhausted());
    let visible = owned.filter(|bucket| sees_all || auth::may_see_bucket(request, &bucket.name));
    let mut buckets: Vec<_> = visible.take(page_max.saturating_add(1)).collect();
    let is_narrowed = wanted.prefix.is_some() || wanted.continuation_token.is_some();
    if !sees_all && (request.budget.is_exhausted() || (buckets.is_empty() && !is_narrowed)) {
        return Err(auth::denied(request).into());
    }
    let more = buckets.len() > page_max;
    buckets.truncate(page_max);
    let next = buckets.last().filter(|_| more).map(|bucket| bucket.name.clone());
    let owner = request.identities.shown(&asking.principal.canonical_id);
    let entries = buckets.iter().map(|bucket| BucketEntry {
        name: &bucket.name,
        created_unix_ms: bucket.created_ms,
        region: region::full_name(&bucket.region),
    });
    let mut out = Vec::with_capacity(128 * buckets.len() + 512);
    write_buckets(&mut out, owner, entries, wanted.prefix.as_deref(), next.as_deref());
    Ok(request.to.xml(200, out))
}
