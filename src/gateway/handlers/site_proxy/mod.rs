//! Decides which site serves a request, and proxies it there.
//!
//! A proxied request is signed with the link key and names its authenticated caller. The far end
//! authorizes it again and never passes it on, so it makes one hop.

mod caller;
mod forward;

use stria_base::SiteName;
use stria_http::Method;
use stria_meta::{
    Bucket,
    services::{SiteMode, SitePlacement, Sites},
};
use stria_s3::{ErrorCode, Op, S3Error, Scope, conditions::DeleteConditions, copy_source::CopySource};

pub(super) use self::caller::{CALLER, ProxiedRequest};
use super::receipt;
use crate::{
    auth::{consistency::is_strong_read, request::Request},
    conn::{body::Body, failure::Failure, reply::Reply},
    context::link::{SiteLink, site_unavailable},
};

/// Whether an operation needs the bucket's objects, as opposed to its settings.
fn is_about_objects(op: Op) -> bool {
    let is_listing =
        matches!(op, Op::ListObjects | Op::ListObjectsV2 | Op::ListObjectVersions | Op::ListMultipartUploads);
    is_listing
        || op.row().scope == Scope::Object && op != Op::PreflightObject
        || receipt::written_keys(op).is_some()
}

/// Returns the site that must serve a request for a shared bucket.
fn serving_site(request: &Request<'_>, sites: &Sites, placement: SitePlacement) -> Result<SiteName, S3Error> {
    let (op, head, SitePlacement { mode, home }) = (request.route.op(), request.head, placement);
    let is_write = receipt::written_keys(op).is_some();
    let mut conditions = ["if-match", "if-none-match"].into_iter().chain(DeleteConditions::ATTRIBUTE_HEADERS);
    let is_conditional = is_write && conditions.any(|name| head.contains(name));
    let refused = |code, what| Err(only_at_home(code, what, home));
    let is_for_home = match (op, mode) {
        (Op::DeleteBucket, _) => return Ok(sites.mesh.position.primary),
        // These name remotes, which only the site that runs the rules knows.
        (Op::PutBucketNotificationConfiguration | Op::PutBucketReplication, _) => true,
        (Op::ListenBucketNotification | Op::ListChanges, SiteMode::Local) if home != sites.local => {
            return refused(ErrorCode::InvalidRequest, "This site has no events of the bucket.");
        }
        (Op::CompleteMultipartUpload, SiteMode::Active) if is_conditional && home != sites.local => {
            return refused(ErrorCode::NotImplemented, "A conditional multipart upload cannot be proxied.");
        }
        _ if !is_about_objects(op) => false,
        (_, SiteMode::Local) | (Op::ListParts | Op::ListMultipartUploads, SiteMode::Home) => true,
        // An upload exists only at the site where it began.
        (Op::ListParts | Op::ListMultipartUploads, SiteMode::Active) => false,
        (_, SiteMode::Home) if is_write => true,
        _ => is_conditional || !is_write && is_strong_read(request),
    };
    if is_for_home && is_write && home == sites.local && mode != SiteMode::Local {
        check_no_handover(request, sites)?;
    }
    Ok(if is_for_home { home } else { sites.local })
}

fn check_no_handover(request: &Request<'_>, sites: &Sites) -> Result<(), S3Error> {
    if sites.handover.is_some_and(|handover| request.state.now_ms() < handover.until_ms) {
        return Err(S3Error::new(ErrorCode::SlowDown, "Another site is taking over this bucket. Try again."));
    }
    Ok(())
}

/// Refuses a conditional entry of DeleteObjects, unless this site decides the bucket's conditions.
/// [`route`] cannot see such an entry, because it is in the body.
pub(super) fn check_conditional_entry(request: &Request<'_>, bucket: &Bucket) -> Result<(), S3Error> {
    check_is_home(request, bucket, "A conditional entry of DeleteObjects cannot be proxied.")?;
    let snapshot = request.state.snapshot.borrow();
    let sites = snapshot.services.linked_sites().filter(|_| bucket.services.is_replicated_between_sites());
    sites.map_or(Ok(()), |sites| check_no_handover(request, sites))
}

fn only_at_home(code: ErrorCode, what: &str, home: SiteName) -> S3Error {
    S3Error::new(code, format!("{what} Send it to the home site, {home}."))
}

/// Refuses a request that only the home site of `bucket` may serve, and that cannot be proxied.
/// `what` is a sentence that says so.
pub(super) fn check_is_home(request: &Request<'_>, bucket: &Bucket, what: &str) -> Result<(), S3Error> {
    match bucket.services.placement {
        Some(placement) if !request.state.snapshot.borrow().services.is_home_of(bucket) => {
            Err(only_at_home(ErrorCode::NotImplemented, what, placement.home))
        }
        _ => Ok(()),
    }
}

/// Refuses a copy whose source has its objects only at another site.
fn check_copy_source(request: &Request<'_>) -> Result<(), S3Error> {
    let source = request.head.get("x-amz-copy-source").and_then(|value| CopySource::parse(value).ok());
    let is_elsewhere = |bucket: &Bucket| {
        !bucket.services.is_replicated_between_sites()
            && !request.state.snapshot.borrow().services.is_home_of(bucket)
    };
    match source.and_then(|source| request.state.bucket(&source.bucket)).is_some_and(|it| is_elsewhere(&it)) {
        true => Err(S3Error::new(
            ErrorCode::InvalidRequest,
            "The objects of the source bucket stay at another site.",
        )),
        false => Ok(()),
    }
}

/// Serves an authorized request through another site, if it belongs there.
///
/// # Errors
/// `SiteReadOnly`, or `ServiceUnavailable` if that site is.
pub(super) async fn route(request: &Request<'_>, body: &mut Body<'_>) -> Result<Option<Reply>, Failure> {
    let Some(sites) = request.state.snapshot.borrow().services.linked_sites().cloned() else {
        return Ok(None);
    };
    let (op, is_proxied) = (request.route.op(), request.head.contains(CALLER));
    let is_read = matches!(request.head.method(), Method::Get | Method::Head | Method::Options);
    if sites.is_read_only()
        && !is_read
        && !matches!(op, Op::SelectObjectContent | Op::RestoreObject | Op::QueryApi)
    {
        return Err(ErrorCode::SiteReadOnly.into());
    }
    let placement = request.named_bucket.and_then(|bucket| bucket.services.placement);
    match placement.map_or(Ok(sites.local), |placement| serving_site(request, &sites, placement))? {
        site if site == sites.local => Ok(check_copy_source(request).map(|()| None)?),
        _ if is_proxied => {
            Err(S3Error::new(ErrorCode::ServiceUnavailable, "The bucket's home site is changing.").into())
        }
        site => {
            let response = forward::send(request, body, site).await?;
            // The client's next request here must see the changed or deleted bucket.
            if response.status < 300 && !is_about_objects(op) {
                SiteLink(request.state)
                    .sync_with(site)
                    .await
                    .map_err(|error| site_unavailable(site, &error))?;
            }
            forward::relay(request, body, response).await.map(Some)
        }
    }
}

/// Looks for a key that is missing here at the other sites, nearest first (`--proxy-misses`).
/// Returns `failure` if that does not apply or no site has the key.
pub(super) async fn retry_miss(
    request: &Request<'_>,
    body: &mut Body<'_>,
    failure: Failure,
) -> Result<Reply, Failure> {
    // A delete marker adds headers to the error, and means that the key is known here.
    let is_miss = |error: &S3Error| {
        matches!(error.code, ErrorCode::NoSuchKey | ErrorCode::NoSuchVersion) && error.headers.is_empty()
    };
    let applies = matches!(&failure, Failure::Error(error) if is_miss(error))
        && matches!(request.route.op(), Op::GetObject | Op::HeadObject)
        && request.named_bucket.is_some_and(|bucket| bucket.services.is_replicated_between_sites())
        && !request.head.contains(CALLER);
    let mut peers = if applies { request.state.peer_statuses() } else { Vec::new() };
    peers.retain(|(_, status)| status.is_up(request.state.now_ms()));
    peers.sort_by_key(|(_, status)| status.rtt_us);
    for (site, _) in peers {
        if let Ok(response) = forward::send(request, body, site).await
            && response.status != 404
            && response.status < 500
        {
            return forward::relay(request, body, response).await;
        }
    }
    Err(failure)
}

/// Fails a write that has ended after this site began to leave, because no other site may get it.
pub(super) fn check_not_leaving(request: &Request<'_>) -> Result<(), S3Error> {
    let is_leaving =
        request.state.snapshot.borrow().services.sites.as_ref().is_some_and(|it| it.is_leaving());
    if is_leaving && receipt::written_keys(request.route.op()).is_some() {
        return Err(S3Error::new(ErrorCode::ServiceUnavailable, "This site is being removed."));
    }
    Ok(())
}

/// Names this site and the bucket's home in the response to a request for a shared bucket.
pub(super) fn add_headers(request: &Request<'_>, reply: &mut Reply) {
    // A streamed response has no head left.
    if let Some(placement) =
        request.named_bucket.and_then(|it| it.services.placement).filter(|_| !reply.head.is_empty())
        && request.state.snapshot.borrow().services.sites.is_some()
    {
        let (site, home) = (request.state.site_name(), placement.home);
        reply.add_lines(format!("x-stria-served-by: {site}\r\nx-stria-home-region: {home}\r\n").as_bytes());
    }
}
