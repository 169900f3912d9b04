//! Headers that a presigned URL carries as parameters of its query.
//!
//! Invariant: a query parameter that S3 reads like a header becomes a header line before the
//! request is authorised, so that permissions, parsing and storage see one request. Runs on any
//! core. Source: S3 API reference, "Authenticating Requests: Using Query Parameters"; which
//! parameters S3 reads like headers was recorded on AWS.

use std::borrow::Cow;

use stria_http::{Head, Query};

use crate::{code::ErrorCode, error::S3Error};

/// Headers with preconditions, which SDKs put into the query with the other headers that they sign.
const CONDITIONS: [&str; 4] = ["if-match", "if-none-match", "if-modified-since", "if-unmodified-since"];
/// Beginnings of the names of query parameters that S3 ignores. SDKs add them to presigned URLs,
/// with the checksum of an empty body instead of that of the body to come.
const IGNORED: [&str; 5] = [
    "x-amz-checksum-",
    "x-amz-sdk-checksum-algorithm",
    "x-amz-tagging",
    "x-amz-content-sha256",
    "x-amz-user-agent",
];
/// Query parameters that make up the signature.
const SIGNATURE: [&str; 7] = [
    "x-amz-algorithm",
    "x-amz-credential",
    "x-amz-date",
    "x-amz-expires",
    "x-amz-signedheaders",
    "x-amz-signature",
    "x-amz-security-token",
];

/// The head of a presigned request with a header line for each query parameter that stands for a
/// header; `None` when there is no such parameter. When the request has both the header and the
/// parameter, the header is used.
///
/// # Errors
/// `InvalidArgument` for a value that cannot stand in a header, or a condition that a header
/// contradicts.
pub fn with_parameters(head: &Head) -> Result<Option<Head>, S3Error> {
    let query = Query::new(head.query());
    let is_v2 = query.contains("AWSAccessKeyId") && query.contains("Signature");
    if !is_v2 && !query.contains("X-Amz-Signature") {
        return Ok(None);
    }
    let mut lines: Vec<(String, Cow<'_, [u8]>)> = Vec::new();
    for (name, value) in query.decoded().flatten() {
        let Ok(name) = std::str::from_utf8(&name).map(str::to_ascii_lowercase) else { continue };
        let is_condition = CONDITIONS.contains(&name.as_str());
        // A precondition in the URL is signed, but the same one in a header need not be: a header
        // that differs from the URL is refused, so that it cannot replace the signed precondition.
        if is_condition && head.get(&name).is_some_and(|sent| sent != value.trim_ascii()) {
            let message = "A header contradicts the parameter of the URL that stands for it";
            return Err(
                S3Error::new(ErrorCode::InvalidArgument, message).with("ArgumentName", name.as_bytes())
            );
        }
        let counts = is_condition
            || (name.starts_with("x-amz-")
                && !SIGNATURE.contains(&name.as_str())
                && !IGNORED.iter().any(|ignored| name.starts_with(ignored)));
        if counts && !head.contains(&name) {
            lines.push((name, value));
        }
    }
    if lines.is_empty() {
        return Ok(None);
    }
    let whole = head.with(lines.iter().map(|(name, value)| (name.as_bytes(), value.trim_ascii())));
    let bad = || S3Error::new(ErrorCode::InvalidArgument, "A parameter of the URL cannot stand for a header");
    whole.map(Some).ok_or_else(bad)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(query: &str, lines: &str) -> Head {
        let text = format!("PUT /b/k?{query} HTTP/1.1\r\nHost: h\r\n{lines}\r\n");
        stria_http::head::parse(text.as_bytes()).expect("good").expect("whole").0
    }

    #[test]
    fn parameters_stand_for_headers() {
        let signed = "X-Amz-Date=1&X-Amz-Signature=s&x-amz-meta-User=a%20b&If-None-Match=%2A&x-amz-checksum-crc32=AAAAAA%3D%3D";
        let whole =
            with_parameters(&head(signed, "x-amz-acl: private\r\n")).expect("good").expect("some count");
        assert_eq!(
            (whole.get("x-amz-meta-user"), whole.get("if-none-match")),
            (Some(&b"a b"[..]), Some(&b"*"[..]))
        );
        assert_eq!((whole.get("x-amz-acl"), whole.get("host")), (Some(&b"private"[..]), Some(&b"h"[..])));
        assert_eq!((whole.get("x-amz-date"), whole.get("x-amz-checksum-crc32")), (None, None));
        assert_eq!(whole.path(), b"/b/k");
    }

    #[test]
    fn headers_count_first_and_other_requests_are_left_alone() {
        let both = head("X-Amz-Signature=s&x-amz-acl=public-read", "x-amz-acl: private\r\n");
        assert!(with_parameters(&both).expect("good").is_none());
        assert!(with_parameters(&head("x-amz-acl=public-read", "")).expect("good").is_none());
        assert!(with_parameters(&head("X-Amz-Signature=s&x-amz-acl=a%0D%0Ab", "")).is_err());
    }
}
