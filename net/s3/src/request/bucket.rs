//! Reads CreateBucket and ListBuckets requests. HeadBucket, DeleteBucket and GetBucketLocation need
//! nothing but their routes.
//!
//! Invariant: a location constraint is text of the client's; the server decides whether it serves
//! that region. Runs on any core.

use stria_base::limits::LIST_BUCKETS_MAX;
use stria_bucket::{Ownership, TagSet};
use stria_http::Head;

use super::{count, text};
use crate::{
    code::ErrorCode,
    config::{
        TAG,
        schema::{
            Content::{self, Of, Text},
            many, maybe, refused,
        },
        tags::{self, BUCKET_TAGS_MAX},
        tree::Element,
    },
    error::S3Error,
    route::Route,
};

/// A CreateBucket request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CreateBucket {
    /// The region for the bucket (`<LocationConstraint>`); `None` means the server's own region.
    pub location: Option<String>,
    /// To whom objects of the bucket will belong (`x-amz-object-ownership`); `None` when the
    /// request does not say.
    pub ownership: Option<Ownership>,
    /// Whether versions in the bucket can be locked (object lock).
    pub has_locks: bool,
    /// The tags of the bucket (`<Tags>`).
    pub tags: TagSet,
}

/// Schema of `CreateBucketConfiguration`. Elements of directory buckets are refused, because this
/// server has no such buckets.
const DOCUMENT: Content = Of(&[
    maybe("LocationConstraint", Text),
    maybe("Tags", Of(&[many("Tag", TAG)])),
    refused("Location"),
    refused("Bucket"),
]);

const NAMESPACE: &str = "x-amz-bucket-namespace";

impl CreateBucket {
    /// Reads the request from its head and its body, which may be empty.
    ///
    /// # Errors
    /// `MalformedXML`, `InvalidTag`, `InvalidArgument` for an unknown ownership, `NotImplemented`
    /// for a directory bucket or the namespace of an account.
    pub fn parse(head: &Head, body: &[u8]) -> Result<Self, S3Error> {
        match head.get(NAMESPACE) {
            None | Some(b"global") => {}
            Some(b"account-regional") => return Err(S3Error::header_not_implemented(NAMESPACE)),
            Some(other) => return Err(S3Error::argument("Unknown bucket namespace.", NAMESPACE, other)),
        }
        let locks = head.get("x-amz-bucket-object-lock-enabled");
        let is = |word: &str| locks.is_some_and(|value| value.eq_ignore_ascii_case(word.as_bytes()));
        let has_locks = is("true");
        if let Some(value) = locks.filter(|_| !has_locks && !is("false")) {
            let name = "x-amz-bucket-object-lock-enabled";
            return Err(S3Error::argument("Invalid x-amz-bucket-object-lock-enabled", name, value));
        }
        let mut request = Self { has_locks, ..Self::default() };
        if let Some(value) = head.get("x-amz-object-ownership") {
            let known = Ownership::ALL.iter().find(|(_, name)| name.as_bytes() == value);
            let wrong =
                || S3Error::argument("Invalid x-amz-object-ownership", "x-amz-object-ownership", value);
            request.ownership = Some(known.ok_or_else(wrong)?.0);
        }
        if !body.trim_ascii().is_empty() {
            let document = Element::parse(body, "CreateBucketConfiguration", DOCUMENT)?;
            let location = document.text_of("LocationConstraint").map(|text| text.trim().to_owned());
            request.location = location.filter(|location| !location.is_empty());
            if let Some(tags) = document.child("Tags") {
                request.tags = tags::of_elements(tags.all("Tag"), BUCKET_TAGS_MAX)?;
            }
        }
        Ok(request)
    }
}

/// A ListBuckets request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListBuckets {
    /// Only buckets whose name has this prefix are listed; `None` for all.
    pub prefix: Option<String>,
    /// Only buckets of this region are listed; `None` for all.
    pub bucket_region: Option<String>,
    /// Most buckets on the page, 1..=10,000; `None` asks for all buckets in one page.
    pub max_buckets: Option<usize>,
    /// Only buckets whose name is greater than this one are listed; `None` for the first page.
    pub continuation_token: Option<String>,
}

impl ListBuckets {
    /// Reads the request from its route.
    ///
    /// # Errors
    /// `InvalidArgument`
    pub fn parse(route: &Route<'_>) -> Result<Self, S3Error> {
        let query = route.query;
        let max_buckets = match text(query, "max-buckets")? {
            None => None,
            Some(_) => match count(query, "max-buckets", LIST_BUCKETS_MAX + 1)? {
                max if (1..=LIST_BUCKETS_MAX).contains(&max) => Some(max),
                _ => {
                    let message = "Argument max-buckets must be an integer between 1 and 10000";
                    return Err(S3Error::new(ErrorCode::InvalidArgument, message));
                }
            },
        };
        Ok(Self {
            prefix: text(query, "prefix")?,
            bucket_region: text(query, "bucket-region")?,
            max_buckets,
            continuation_token: text(query, "continuation-token")?,
        })
    }
}
