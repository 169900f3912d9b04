//! Refuses the headers and query parameters that ask for something which is not implemented.
//!
//! S3 selects most operations by a query parameter, and adds new ones every year. The router runs a
//! request with an unknown parameter as the plain operation of its method, so `PUT /b/k?new` would
//! replace the object with the XML of a setting. A write is therefore refused unless all of its
//! parameters are known.
//!
//! Reads are more lenient, because browsers and caches add parameters to URLs. Only an unknown
//! parameter without a value is taken for a sub-resource, and not even that in a link to an object.
//!
//! `tools/clients/service_model.py` checks these lists against AWS's service model. Runs on any
//! core.

use stria_http::{
    Head, Method,
    percent::{Plus, decode},
};

use crate::{
    ErrorCode, Op, Route, S3Error, Scope,
    conditions::DeleteConditions,
    ops::{SubResource, SubResourceSet},
};

/// The starts of the names of headers that are refused unless they are [`IMPLEMENTED_HEADERS`].
/// Most of them protect data, so a client must not believe that they were applied.
const GUARDED_HEADERS: [&str; 8] = [
    "x-amz-copy-source-",
    "x-amz-grant-",
    "x-amz-if-",
    "x-amz-mfa",
    "x-amz-object-lock-",
    "x-amz-rename-",
    "x-amz-server-side-encryption-",
    "x-amz-write-offset-",
];

/// The [`GUARDED_HEADERS`] that a handler reads.
const IMPLEMENTED_HEADERS: [&str; 22] = [
    "x-amz-copy-source-if-match",
    "x-amz-copy-source-if-modified-since",
    "x-amz-copy-source-if-none-match",
    "x-amz-copy-source-if-unmodified-since",
    "x-amz-copy-source-range",
    "x-amz-copy-source-server-side-encryption-customer-algorithm",
    "x-amz-copy-source-server-side-encryption-customer-key",
    "x-amz-copy-source-server-side-encryption-customer-key-md5",
    "x-amz-grant-full-control",
    "x-amz-grant-read",
    "x-amz-grant-read-acp",
    "x-amz-grant-write",
    "x-amz-grant-write-acp",
    "x-amz-object-lock-legal-hold",
    "x-amz-object-lock-mode",
    "x-amz-object-lock-retain-until-date",
    "x-amz-server-side-encryption-aws-kms-key-id",
    "x-amz-server-side-encryption-bucket-key-enabled",
    "x-amz-server-side-encryption-context",
    "x-amz-server-side-encryption-customer-algorithm",
    "x-amz-server-side-encryption-customer-key",
    "x-amz-server-side-encryption-customer-key-md5",
];

/// The headers that handlers compare with `true`. Any other word would silently mean `false`.
const BOOLEAN_HEADERS: [&str; 4] = [
    "x-amz-bypass-governance-retention",
    "x-amz-confirm-remove-self-bucket-access",
    "x-amz-server-side-encryption-bucket-key-enabled",
    "x-amz-skip-destination-validation",
];

/// The starts of the parameters that any presigned URL may have: its signature, and the headers
/// that SDKs move into the query.
const PRESIGNED_PARAMETERS: [&str; 8] =
    ["x-amz-", "awsaccesskeyid", "signature", "expires", "cache-control", "content-", "if-", "response-"];

/// The parameters of reads that clients send with an empty value.
const READ_PARAMETERS: [&str; 24] = [
    "bucket-region",
    "continuation-token",
    "delimiter",
    "encoding-type",
    "fetch-owner",
    "from",
    "key-marker",
    "limit",
    "marker",
    "max-buckets",
    "max-keys",
    "max-parts",
    "max-uploads",
    "metadata",
    "part-number-marker",
    "ping",
    "prefix",
    "start-after",
    "suffix",
    "tagKeys",
    "upload-id-marker",
    "version-id-marker",
    "versionId",
    "wait",
];

fn starts_with(name: &[u8], start: &str) -> bool {
    name.get(..start.len()).is_some_and(|found| found.eq_ignore_ascii_case(start.as_bytes()))
}

/// Refuses a request with a header or a query parameter that would be ignored. `head` includes the
/// headers that a presigned URL carries in its query.
///
/// # Errors
/// `NotImplemented`, which names the header or parameter, or `InvalidArgument` for a version id in
/// a write that takes none.
pub fn check(head: &Head, route: &Route<'_>) -> Result<(), S3Error> {
    if route.op() == Op::QueryApi || head.method() == Method::Options {
        return Ok(());
    }
    let own_headers =
        if route.op() == Op::DeleteObject { &DeleteConditions::ATTRIBUTE_HEADERS[..] } else { &[] };
    check_headers_besides(head, own_headers)?;
    for (name, value) in route.query.pairs().filter(|(name, _)| !name.is_empty()) {
        let name = decode(name, Plus::Space).map_err(|_| ErrorCode::InvalidURI)?;
        let is_accepted = match head.method() {
            Method::Get | Method::Head => !value.is_empty() || read_accepts(head, route, &name),
            _ if *name == *b"versionId" && !takes_version(route.op()) => {
                let message = "This operation does not accept a version id.";
                return Err(S3Error::argument(message, "versionId", value));
            }
            _ => write_accepts(route, &name),
        };
        if !is_accepted {
            let message = "A query parameter names an operation or an option that is not implemented.";
            return Err(S3Error::new(ErrorCode::NotImplemented, message).with("Parameter", &name));
        }
    }
    Ok(())
}

/// Refuses a request, or the fields of a form, with a header that would be ignored.
///
/// # Errors
/// `NotImplemented`, which names the header, or `InvalidArgument` for a malformed boolean.
pub fn check_headers(head: &Head) -> Result<(), S3Error> {
    check_headers_besides(head, &[])
}

/// Like [`check_headers`], for an operation that also implements `own_headers`.
fn check_headers_besides(head: &Head, own_headers: &[&'static str]) -> Result<(), S3Error> {
    for (name, value) in head.headers().filter(|(name, _)| starts_with(name, "x-amz-")) {
        if let Some(known) = BOOLEAN_HEADERS.iter().find(|known| name.eq_ignore_ascii_case(known.as_bytes()))
        {
            parse_boolean(known, value)?;
        }
        if GUARDED_HEADERS.iter().any(|start| starts_with(name, start))
            && !IMPLEMENTED_HEADERS
                .iter()
                .chain(own_headers)
                .any(|known| name.eq_ignore_ascii_case(known.as_bytes()))
        {
            return Err(S3Error::from(ErrorCode::NotImplemented).with("Header", name));
        }
    }
    Ok(())
}

/// Parses the value of the header or parameter `name`. An empty value is `false`.
pub(crate) fn parse_boolean(name: &'static str, value: &[u8]) -> Result<bool, S3Error> {
    match value {
        _ if value.eq_ignore_ascii_case(b"true") => Ok(true),
        _ if value.eq_ignore_ascii_case(b"false") || value.is_empty() => Ok(false),
        _ => Err(S3Error::argument("The value must be true or false.", name, value)),
    }
}

/// Whether S3 ignores the parameter by design, so that clients can tag their requests for the
/// access log. Source: S3 user guide, "Custom access log information". SDKs send `x-id`.
fn is_custom(name: &[u8]) -> bool {
    starts_with(name, "x-") && !starts_with(name, "x-amz-")
}

fn is_of_presigned_url(route: &Route<'_>, name: &[u8]) -> bool {
    PRESIGNED_PARAMETERS.iter().any(|start| starts_with(name, start))
        && (route.query.contains("X-Amz-Signature") || route.query.contains("AWSAccessKeyId"))
}

/// Whether a read may have the parameter `name` without a value.
fn read_accepts(head: &Head, route: &Route<'_>, name: &[u8]) -> bool {
    let is_link = route.operation.scope == Scope::Object && !head.contains("authorization");
    is_link
        || SubResource::from_name(name).is_some()
        || READ_PARAMETERS.iter().any(|known| name == known.as_bytes())
        || starts_with(name, "response-")
        || is_custom(name)
        || is_of_presigned_url(route, name)
}

fn write_accepts(route: &Route<'_>, name: &[u8]) -> bool {
    if let Some(sub_resource) = SubResource::from_name(name) {
        return SubResourceSet::of(&[sub_resource]).is_subset(route.operation.query);
    }
    match name {
        b"versionId" => true,
        b"select-type" => route.op() == Op::SelectObjectContent,
        b"tagKeys" => route.op() == Op::UntagResource,
        _ => is_custom(name) || is_of_presigned_url(route, name),
    }
}

/// Whether a write applies to an existing version. Those that are not implemented count too,
/// because they have an error of their own.
fn takes_version(op: Op) -> bool {
    op.row().state == crate::State::NotYet
        || matches!(
            op,
            Op::DeleteObject
                | Op::DeleteObjectTagging
                | Op::PutObjectAcl
                | Op::PutObjectLegalHold
                | Op::PutObjectRetention
                | Op::PutObjectTagging
                | Op::RestoreObject
                | Op::SelectObjectContent
                | Op::UpdateObjectEncryption
        )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RouteConfig;

    const SIGNED: &str = "Authorization: x\r\n";

    /// Returns the status of the refusal, or 200.
    fn status(request: &str, lines: &str) -> u16 {
        let text = format!("{request} HTTP/1.1\r\nHost: h\r\n{lines}\r\n");
        let (head, _) = stria_http::head::parse(text.as_bytes()).expect("well-formed").expect("complete");
        let route = crate::route(&head, &RouteConfig::default()).expect("an operation");
        check(&head, &route).map_or_else(|error| error.status(), |()| 200)
    }

    #[test]
    fn writes_accept_only_known_parameters() {
        for (request, expected) in [
            ("PUT /bkt/k?future", 501),
            ("PUT /bkt/k?future=1", 501),
            ("PUT /bkt/k?Tagging", 501),
            ("PUT /bkt/k?tagging&future", 501),
            ("PUT /bkt/k?x-amz-acl=private", 501),
            ("PUT /bkt/k?future&X-Amz-Signature=0", 501),
            ("DELETE /bkt?id=1", 501),
            ("PUT /bkt/k?versionId=1", 400),
            ("DELETE /bkt?versionId=1", 400),
            ("DELETE /bkt/k?versionId=1&x-id=DeleteObject", 200),
            ("PUT /bkt/k?&x-job=7", 200),
            ("PUT /bkt?metrics&id=1", 200),
            ("PUT /bkt/k?X-Amz-Signature=0&x-amz-acl=private&Content-Type=a", 200),
            ("PUT /bkt/k?AWSAccessKeyId=a&Signature=b&Expires=1&content-md5=c", 200),
        ] {
            assert_eq!(status(request, SIGNED), expected, "{request}");
        }
    }

    #[test]
    fn reads_refuse_unknown_sub_resources_except_in_links() {
        for (request, lines, expected) in [
            ("GET /bkt?future", "", 501),
            ("GET /?future=", SIGNED, 501),
            ("GET /bkt/k?future", SIGNED, 501),
            ("GET /bkt/k?future", "", 200),
            ("GET /bkt/k?cache=no", SIGNED, 200),
            ("GET /bkt?list-type=2&prefix=&delimiter=&fetch-owner=", SIGNED, 200),
        ] {
            assert_eq!(status(request, lines), expected, "{request}");
        }
    }

    #[test]
    fn unknown_headers_that_protect_data_are_refused() {
        for (name, expected) in [
            ("X-Amz-Object-Lock-Event-Hold", 501),
            ("x-amz-object-lock-future", 501),
            ("x-amz-if-match-initiated-time", 501),
            ("x-amz-mfa", 501),
            ("X-Amz-Object-Lock-Mode", 200),
            ("x-amz-user-agent", 200),
        ] {
            assert_eq!(status("PUT /bkt/k", &format!("{name}: 1\r\n")), expected, "{name}");
        }
    }
}
