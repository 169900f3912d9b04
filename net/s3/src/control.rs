//! The tag operations of the S3 Control API, which Terraform's AWS provider uses for every bucket.
//!
//! AWS serves this API on its own host name. Here it shares the S3 port, and a request belongs to
//! it if it has both the API's path prefix and the header `x-amz-account-id`. A bucket named
//! `v20180820` therefore keeps working. Source: S3 Control API reference, version 2018-08-20.

use stria_http::{
    Head, Method, Query,
    percent::{Plus, decode},
};

use crate::{
    ErrorCode, Op, S3Error, bucket_name,
    config::{
        TAG,
        schema::{Content, many, one},
        tags::{self, BUCKET_TAGS_MAX, TagSet},
        tree::Element,
    },
    xml::Writer,
};

/// The header that names the account that owns the resource.
pub const ACCOUNT_HEADER: &str = "x-amz-account-id";
const PATH_PREFIX: &[u8] = b"/v20180820/";
const NAMESPACE: &str = "http://awss3control.amazonaws.com/doc/2018-08-20/";
const TAG_RESOURCE: Content = Content::Of(&[one("Tags", Content::Of(&[many("Tag", TAG)]))]);

/// Returns whether a request is for the S3 Control API, whose errors have a format of their own.
#[must_use]
pub fn is_request(head: &Head) -> bool {
    head.path().starts_with(PATH_PREFIX) && head.contains(ACCOUNT_HEADER)
}

/// Returns the operation and the bucket of an S3 Control request; `None` for other requests.
pub(crate) fn route(head: &Head) -> Result<Option<(Op, String)>, S3Error> {
    if !is_request(head) {
        return Ok(None);
    }
    let not_implemented = || {
        S3Error::new(ErrorCode::NotImplemented, "Of the S3 Control API, only bucket tags are implemented.")
    };
    let arn = head.path()[PATH_PREFIX.len()..].strip_prefix(b"tags/").ok_or_else(not_implemented)?;
    let op = match head.method() {
        Method::Get => Op::ListTagsForResource,
        Method::Post => Op::TagResource,
        Method::Delete => Op::UntagResource,
        _ => return Err(ErrorCode::MethodNotAllowed.into()),
    };
    let arn = decode(arn, Plus::Literal).map_err(|_| ErrorCode::InvalidURI)?;
    let arn = String::from_utf8_lossy(&arn);
    match arn.splitn(6, ':').collect::<Vec<_>>()[..] {
        ["arn", _, "s3", "", "", bucket] if bucket_name::is_valid(bucket) => {
            Ok(Some((op, bucket.to_owned())))
        }
        ["arn", _, _, region, _, _] if !region.is_empty() => Err(not_implemented()),
        _ => Err(S3Error::argument("Expected the ARN of a bucket", "ResourceArn", arn.as_bytes())),
    }
}

/// Parses the body of `TagResource`.
///
/// # Errors
/// `MalformedXML`, `InvalidTag`, or `BadRequest` for too many tags.
pub fn parse_tags(body: &[u8]) -> Result<TagSet, S3Error> {
    let document = Element::parse(body, "TagResourceRequest", TAG_RESOURCE)?;
    tags::of_elements(document.all("Tags").flat_map(|list| list.all("Tag")), BUCKET_TAGS_MAX)
}

/// Parses the keys that `UntagResource` removes, as tags with empty values.
///
/// # Errors
/// `InvalidArgument` if there are none, `InvalidTag`, or `BadRequest` for too many keys.
pub fn parse_tag_keys(query: Query<'_>) -> Result<TagSet, S3Error> {
    let mut keys = Vec::new();
    for pair in query.decoded() {
        let (name, value) = pair.map_err(|_| ErrorCode::InvalidURI)?;
        if *name == *b"tagKeys" {
            keys.push((String::from_utf8_lossy(&value).into_owned(), String::new()));
        }
    }
    if keys.is_empty() {
        return Err(S3Error::argument("At least one tag key is required", "tagKeys", b""));
    }
    keys.sort_unstable();
    keys.dedup();
    tags::checked(keys, BUCKET_TAGS_MAX)
}

/// Writes the response of `ListTagsForResource`.
pub fn write_tags(out: &mut Vec<u8>, tags: &TagSet) {
    let mut xml = Writer::document(out);
    xml.open_with_namespace("ListTagsForResourceResult", NAMESPACE);
    tags::write_tag_list(&mut xml, "Tags", tags);
    xml.close("ListTagsForResourceResult");
}
