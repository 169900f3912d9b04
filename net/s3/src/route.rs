//! Finds the one operation that a request head means.
//!
//! Invariant: a parameter that selects an operation is never ignored. Either the chosen row of the
//! table names it, or the request is refused, so `?acl` cannot become GetObject nor `?partNumber` a
//! whole PUT. [`crate::parameters`] refuses the parameters that no row names. Runs on the accepting
//! core, borrows from the head.

use std::borrow::Cow;

use stria_base::limits::KEY_BYTES_MAX;
use stria_http::percent::{Plus, decode};
use stria_http::{Head, Method, Query};

use crate::bucket_name;
use crate::code::ErrorCode;
use crate::control;
use crate::error::S3Error;
use crate::ops::{HeaderMark, OPERATIONS, Op, Operation, Scope, SubResource, SubResourceSet};

/// The settings of the server that the router needs.
#[derive(Clone, Debug, Default)]
pub struct RouteConfig {
    /// Domains for requests with the bucket in the host name (`bucket.domain`), without port, in
    /// lower case.
    pub base_domains: Vec<String>,
    /// Domains for visits to a bucket's website (`bucket.domain`), without port, in lower case;
    /// none is in `base_domains`.
    pub website_domains: Vec<String>,
}

/// A request whose operation was found.
#[derive(Clone, Debug)]
pub struct Route<'h> {
    /// The operation's row in the table of operations; its `state` says whether there is a handler.
    pub operation: &'static Operation,
    /// Name of the bucket, always a valid one; `None` when the operation is about the service.
    pub bucket: Option<Cow<'h, str>>,
    /// The object key, decoded, 1 to 1,024 bytes; `None` unless the operation is about an object.
    pub key: Option<Cow<'h, str>>,
    /// The query string of the request.
    pub query: Query<'h>,
    /// Whether the bucket was in the host name, not in the path.
    pub virtual_host: bool,
}

impl Route<'_> {
    /// The operation that the request has.
    #[must_use]
    pub fn op(&self) -> Op {
        self.operation.op
    }

    /// Name of the bucket, for an operation that is about a bucket or an object.
    ///
    /// # Panics
    /// When the operation is about the service: its handler asked for what the request does not
    /// have.
    #[must_use]
    pub fn bucket(&self) -> &str {
        self.bucket.as_deref().expect("bucket and object scope have a bucket")
    }

    /// The object key, for an operation that is about an object.
    ///
    /// # Panics
    /// When the operation is about the service or a bucket.
    #[must_use]
    pub fn key(&self) -> &str {
        self.key.as_deref().expect("object scope has a key")
    }
}

/// Finds the operation that a request head means.
///
/// # Errors
/// `InvalidURI`, `InvalidBucketName`, `KeyTooLongError`, `MethodNotAllowed`, `PreconditionFailed`
/// for a POST that is no form, or `InvalidArgument` for a combination of parameters that is no
/// operation. Operations without a handler are no error here.
pub fn route<'h>(head: &'h Head, config: &RouteConfig) -> Result<Route<'h>, S3Error> {
    let query = Query::new(head.query());
    if let Some((op, bucket)) = control::route(head)? {
        return Ok(Route {
            operation: op.row(),
            bucket: Some(bucket.into()),
            key: None,
            query,
            virtual_host: false,
        });
    }
    let target = target(head, config)?;
    // IAM and STS also take their parameters in the URL, with any content type.
    if target.bucket.is_none()
        && matches!(head.method(), Method::Get | Method::Post)
        && query.contains("Action")
    {
        return Ok(Route {
            operation: Op::QueryApi.row(),
            bucket: None,
            key: None,
            query,
            virtual_host: false,
        });
    }
    let present = sub_resources(query)?;
    let operation = select(head, target.scope(), present)?;
    if operation.op == Op::ListObjectsV2 {
        let list_type = query.get("list-type").map_err(|_| ErrorCode::InvalidURI)?.unwrap_or_default();
        if &*list_type != b"2" {
            return Err(S3Error::argument("Invalid List Type specified in Request", "list-type", &list_type));
        }
    }
    let Target { bucket, key, virtual_host } = target;
    Ok(Route { operation, bucket, key, query, virtual_host })
}

struct Target<'h> {
    bucket: Option<Cow<'h, str>>,
    key: Option<Cow<'h, str>>,
    virtual_host: bool,
}

impl Target<'_> {
    fn scope(&self) -> Scope {
        match (&self.bucket, &self.key) {
            (None, _) => Scope::Service,
            (Some(_), None) => Scope::Bucket,
            (Some(_), Some(_)) => Scope::Object,
        }
    }
}

fn target<'h>(head: &'h Head, config: &RouteConfig) -> Result<Target<'h>, S3Error> {
    let path = head.path();
    if path == b"*" || (head.method() == Method::Post && path == b"/WriteGetObjectResponse") {
        return Ok(Target { bucket: None, key: None, virtual_host: false });
    }
    assert!(path.first() == Some(&b'/'), "the head's parser takes no other target");
    let from_host = bucket_of_host(head.host(), &config.base_domains).map(|(bucket, _)| bucket);
    let virtual_host = from_host.is_some();
    let (bucket, raw_key) = match from_host {
        Some(bucket) => (Some(bucket), &path[1..]),
        None if path == b"/" => (None, &path[..0]),
        None => {
            let rest = &path[1..];
            let end = rest.iter().position(|&b| b == b'/').unwrap_or(rest.len());
            let bucket = text(&rest[..end])?;
            (Some(bucket), rest.get(end + 1..).unwrap_or_default())
        }
    };
    if let Some(bucket) = &bucket
        && !bucket_name::is_valid(bucket)
        && !bucket_name::is_alias(bucket)
    {
        return Err(S3Error::from(ErrorCode::InvalidBucketName).with("BucketName", bucket.as_bytes()));
    }
    let key = if raw_key.is_empty() { None } else { Some(text(raw_key)?) };
    check_key(key.as_deref())?;
    Ok(Target { bucket, key, virtual_host })
}

/// Decodes a bucket name or key in the request's path: escapes are decoded once, `+` stays as it
/// is.
fn text(raw: &[u8]) -> Result<Cow<'_, str>, S3Error> {
    match decode(raw, Plus::Literal).map_err(|_| ErrorCode::InvalidURI)? {
        Cow::Borrowed(bytes) => {
            std::str::from_utf8(bytes).map(Cow::Borrowed).map_err(|_| ErrorCode::InvalidURI.into())
        }
        Cow::Owned(bytes) => {
            String::from_utf8(bytes).map(Cow::Owned).map_err(|_| ErrorCode::InvalidURI.into())
        }
    }
}

/// Checks the length of an object key, wherever the key comes from.
pub fn check_key(key: Option<&str>) -> Result<(), S3Error> {
    match key {
        Some(key) if key.len() > KEY_BYTES_MAX => Err(S3Error::from(ErrorCode::KeyTooLongError)
            .with("Size", key.len().to_string().as_bytes())
            .with("MaxSizeAllowed", KEY_BYTES_MAX.to_string().as_bytes())),
        _ => Ok(()),
    }
}

/// The bucket whose website a request visits. For a host below both a base domain and a website
/// domain, the longer of the two domains decides.
#[must_use]
pub fn website_bucket<'h>(head: &'h Head, config: &RouteConfig) -> Option<Cow<'h, str>> {
    let (bucket, domain_bytes) = bucket_of_host(head.host(), &config.website_domains)?;
    let base = bucket_of_host(head.host(), &config.base_domains);
    base.is_none_or(|(_, base_bytes)| base_bytes < domain_bytes).then_some(bucket)
}

/// Splits a Host header `bucket.domain[:port]`. Returns the bucket, and the length in bytes of the
/// domain; `None` when the host is below none of `domains`.
fn bucket_of_host<'h>(host: &'h [u8], domains: &[String]) -> Option<(Cow<'h, str>, usize)> {
    if domains.is_empty() || host.starts_with(b"[") {
        return None;
    }
    let host = std::str::from_utf8(host).ok()?;
    let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
    let name = name.strip_suffix('.').unwrap_or(name);
    for base in domains {
        let Some(cut) = name.len().checked_sub(base.len()).filter(|&cut| cut >= 2) else {
            continue;
        };
        if name.is_char_boundary(cut)
            && name[cut..].eq_ignore_ascii_case(base)
            && name.as_bytes()[cut - 1] == b'.'
        {
            let bucket = &name[..cut - 1];
            let upper = bucket.bytes().any(|b| b.is_ascii_uppercase());
            let bucket = if upper { bucket.to_ascii_lowercase().into() } else { bucket.into() };
            return Some((bucket, base.len()));
        }
    }
    None
}

fn sub_resources(query: Query<'_>) -> Result<SubResourceSet, S3Error> {
    let mut present = SubResourceSet::default();
    for (name, _) in query.pairs() {
        let name = decode(name, Plus::Space).map_err(|_| ErrorCode::InvalidURI)?;
        let Some(one) = SubResource::from_name(&name) else {
            continue;
        };
        // MinIO's clients repeat `events` for each type of event.
        if SubResourceSet::of(&[one]).is_subset(present) && one != SubResource::Events {
            return Err(S3Error::argument("A query parameter is repeated", one.name(), b""));
        }
        present.insert(one);
    }
    Ok(present)
}

fn header_marks(head: &Head) -> u8 {
    if !matches!(head.method(), Method::Put | Method::Post) {
        return 0;
    }
    let marked = |present: bool, mark: HeaderMark| if present { mark.bit() } else { 0 };
    let content_type = head.get("content-type").unwrap_or_default();
    let is_type = |want: &str| {
        content_type.get(..want.len()).is_some_and(|start| start.eq_ignore_ascii_case(want.as_bytes()))
    };
    marked(head.contains("x-amz-copy-source"), HeaderMark::CopySource)
        | marked(head.contains("x-amz-write-offset-bytes"), HeaderMark::WriteOffset)
        | marked(is_type("multipart/form-data"), HeaderMark::FormData)
        | marked(is_type("application/x-www-form-urlencoded"), HeaderMark::FormUrlEncoded)
        | marked(head.contains("x-amz-request-route"), HeaderMark::RequestRoute)
}

/// Query parameters that are ignored when they stand alone. `?id=` says which configuration is
/// meant, but selects no operation.
const IGNORED_ALONE: SubResourceSet = SubResourceSet::of(&[SubResource::Id]);

/// For each method and scope, the index in the table of the operation that demands neither a query
/// parameter nor a header: the row of nearly every request.
static PLAIN: [[Option<usize>; 3]; 7] = {
    let mut table = [[None; 3]; 7];
    let mut at = 0;
    while at < OPERATIONS.len() {
        let row = &OPERATIONS[at];
        if row.query.is_empty() && row.header.bit() == 0 {
            table[row.method as usize][row.scope as usize] = Some(at);
        }
        at += 1;
    }
    table
};

fn select(head: &Head, scope: Scope, present: SubResourceSet) -> Result<&'static Operation, S3Error> {
    let marks = header_marks(head);
    if present.is_empty()
        && marks == 0
        && let Some(at) = PLAIN[head.method() as usize][scope as usize]
    {
        return Ok(&OPERATIONS[at]);
    }
    let same = |row: &&Operation| row.method == head.method() && row.scope == scope;
    let matches =
        |row: &&Operation| row.query.is_subset(present) && row.header.bit() & marks == row.header.bit();
    let weight = |row: &&Operation| row.query.len() * 2 + u32::from(row.header != HeaderMark::None);
    let best = OPERATIONS.iter().filter(same).filter(matches).max_by_key(weight);
    let not_allowed = || {
        let scope_name = match scope {
            Scope::Service => "SERVICE",
            Scope::Bucket => "BUCKET",
            Scope::Object => "OBJECT",
        };
        S3Error::from(ErrorCode::MethodNotAllowed)
            .with("Method", head.method_bytes())
            .with("ResourceType", scope_name.as_bytes())
    };
    let Some(best) = best else {
        return Err(match present.first() {
            Some(one) if OPERATIONS.iter().filter(same).any(|row| uses(row, one)) => conflict(one),
            None if head.method() == Method::Post && scope == Scope::Bucket => {
                let wanted = b"Bucket POST must be of the enclosure-type multipart/form-data";
                S3Error::from(ErrorCode::PreconditionFailed).with("Condition", wanted)
            }
            _ => not_allowed(),
        });
    };
    match present.without(best.query).without(best.allowed).without(IGNORED_ALONE).first() {
        None => Ok(best),
        // The method has an operation with this parameter, but not in this combination.
        Some(one) if OPERATIONS.iter().filter(same).any(|row| uses(row, one)) => Err(conflict(one)),
        Some(_) => Err(not_allowed()),
    }
}

fn uses(row: &Operation, one: SubResource) -> bool {
    SubResourceSet::of(&[one]).is_subset(row.query)
}

fn conflict(one: SubResource) -> S3Error {
    S3Error::argument(
        "Conflicting or incomplete query string parameters",
        "ResourceType",
        one.name().as_bytes(),
    )
}

#[cfg(test)]
mod tests;
