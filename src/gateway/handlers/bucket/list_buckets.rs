//! The S3 operation ListBuckets.

use std::{collections::BTreeSet, sync::Arc};

use stria_iam::{BucketRange, Principal};
use stria_meta::{Bucket, BucketProperty, Snapshot};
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
    let prefix = wanted.prefix.as_deref().unwrap_or_default();
    let token = wanted.continuation_token.as_deref().unwrap_or_default();
    let sees_all = auth::may_list_all_buckets(request)?;
    let ranges = if sees_all { vec![BucketRange::default()] } else { auth::visible_bucket_ranges(request) };
    let candidates = ranges.iter().flat_map(|range| {
        let first = prefix.max(token).max(range.prefix.as_str());
        buckets_of(&snapshot, &asking.principal, first).take_while(move |bucket| range.contains(&bucket.name))
    });
    let owned = candidates
        .take_while(|bucket| bucket.name.starts_with(prefix))
        .filter(|bucket| bucket.name != token && request.owns(bucket))
        .filter(|bucket| {
            wanted.bucket_region.as_deref().is_none_or(|name| region::full_name(&bucket.region) == name)
        });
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

/// Returns the buckets that `principal` owns by name, beginning at the name `first`.
fn buckets_of<'a>(
    snapshot: &'a Snapshot,
    principal: &Principal,
    first: &str,
) -> Box<dyn Iterator<Item = &'a Arc<Bucket>> + 'a> {
    if principal.is_operator {
        return Box::new(snapshot.buckets.seek(|name| name.as_str() < first).map(|(_, bucket)| bucket));
    }
    let ids =
        BTreeSet::from_iter(principal.owner_ids.iter().map(|id| &**id).chain([&*principal.canonical_id]));
    let list_of = |id: &str| snapshot.buckets_with(BucketProperty::Owner(id.into()), first).peekable();
    let mut lists = Vec::from_iter(ids.into_iter().map(list_of));
    Box::new(std::iter::from_fn(move || {
        let heads = lists.iter_mut().filter_map(|list| Some((*list.peek()?, list)));
        heads.min_by(|a, b| a.0.name.cmp(&b.0.name))?.1.next()
    }))
}
