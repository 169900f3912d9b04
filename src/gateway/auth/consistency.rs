//! Chooses the consistency level of a request from its header, its bucket and the host's default.
//!
//! A request may always ask for a stronger level than its bucket's, and for a weaker one only if
//! the bucket allows that. A standalone server has no levels. Runs on the accepting core.

use stria_base::consistency::{BucketConsistency, ReadConsistency, WriteConsistency};
use stria_meta::Bucket;
use stria_s3::{ErrorCode, S3Error};

use super::request::Request;

const HEADER: &str = "x-stria-consistency";

/// Whether a request asks to be served by the bucket's home site.
pub(crate) fn is_strong_read(request: &Request<'_>) -> bool {
    request.head.get(HEADER).is_some_and(|level| level.eq_ignore_ascii_case(b"strong"))
}

/// Returns the level of a GetObject or HeadObject request.
///
/// # Errors
/// `InvalidArgument` if the header names no level, or one that the bucket does not allow.
pub fn read_level(request: &Request<'_>, bucket: &Bucket) -> Result<ReadConsistency, S3Error> {
    let default = bucket.settings.consistency.read.unwrap_or(request.state.shared.consistency.read);
    // `strong` chooses the home site, and within it the primary.
    if is_strong_read(request) {
        return Ok(ReadConsistency::default());
    }
    level(request, bucket, default, (ReadConsistency::parse, ReadConsistency::NAMES))
}

/// Returns the level of a request that changes objects.
///
/// # Errors
/// As [`read_level`].
pub fn write_level(request: &Request<'_>, bucket: &Bucket) -> Result<WriteConsistency, S3Error> {
    let default = bucket.settings.consistency.write.unwrap_or(request.state.shared.consistency.write);
    level(request, bucket, default, (WriteConsistency::parse, WriteConsistency::NAMES))
}

fn level<L: Ord + Default>(
    request: &Request<'_>,
    bucket: &Bucket,
    default: L,
    (parse, names): (fn(&str) -> Option<L>, &str),
) -> Result<L, S3Error> {
    if !request.state.gateway.is_in_cluster() {
        return Ok(L::default());
    }
    let Some(value) = request.head.get(HEADER) else { return Ok(default) };
    let message = match std::str::from_utf8(value).ok().and_then(parse) {
        Some(asked) if asked >= default || bucket.settings.consistency.allows_weaker => return Ok(asked),
        Some(_) => format!(
            "This consistency level is weaker than the bucket's. To allow it, set the bucket tag {} to true.",
            BucketConsistency::ALLOW_WEAKER_TAG
        ),
        None => format!("The consistency level of this operation must be {names}."),
    };
    let error = S3Error::new(ErrorCode::InvalidArgument, message);
    Err(error.with("ArgumentName", HEADER.as_bytes()).with("ArgumentValue", value))
}
