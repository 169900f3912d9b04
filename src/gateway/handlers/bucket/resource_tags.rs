//! The S3 Control operations ListTagsForResource, TagResource and UntagResource for buckets.
//!
//! They use the same tag set as GetBucketTagging and PutBucketTagging. Runs on the accepting core.

use stria_meta::Bucket;
use stria_s3::{
    ErrorCode, Op, S3Error,
    config::{
        self, stored_tagging,
        tags::{self, BUCKET_TAGS_MAX, TagSet},
    },
    control,
};

use super::bucket_config;
use crate::{
    auth::{Target, check, check_owner_and_payer, request::Request, required_access},
    conn::{body::Body, failure::Failure, reply::Reply},
    handlers::object::store_body::read_document,
};

/// The name of the bucket configuration that holds the tags.
const CONFIG: &str = "tagging";
/// A change is attempted this often while other requests change the same bucket's tags.
const ATTEMPTS_MAX: usize = 16;

/// Lists, adds or removes tags of a bucket.
pub async fn resource_tags(request: &Request<'_>, body: &mut Body<'_>) -> Result<Reply, Failure> {
    let (op, bucket) = (request.route.op(), request.bucket()?);
    check_owner_and_payer(request, bucket, control::ACCOUNT_HEADER)?;
    let named = match op {
        Op::TagResource => control::parse_tags(&read_document(request, body).await?)?,
        Op::UntagResource => control::parse_tag_keys(request.route.query)?,
        _ => {
            let mut out = Vec::with_capacity(256);
            control::write_tags(&mut out, &stored_tags(bucket)?);
            return Ok(request.to.xml(200, out));
        }
    };
    // A policy may have conditions on the tags, which are known only now.
    check(&Request { tags: Some(&named), ..*request }, bucket, required_access::of(op), &Target::BUCKET)?;
    for _ in 0..ATTEMPTS_MAX {
        match change_tags(request, bucket, &named).await {
            Err(error) if error.code == ErrorCode::OperationAborted => {}
            outcome => return Ok(outcome.map(|()| request.to.empty(204, |_| {}))?),
        }
    }
    Err(ErrorCode::SlowDown.into())
}

/// Adds or removes the tags `named`, unless another request changes the bucket's tags meanwhile.
async fn change_tags(request: &Request<'_>, bucket: &Bucket, named: &TagSet) -> Result<(), S3Error> {
    let current = request.bucket_named(&bucket.name)?;
    let mut pairs = stored_tags(&current)?.pairs().to_vec();
    pairs.retain(|(key, _)| named.pairs().iter().all(|(other, _)| other != key));
    if request.route.op() == Op::TagResource {
        pairs.extend_from_slice(named.pairs());
    }
    let tags = tags::checked(pairs, BUCKET_TAGS_MAX)?;
    let (stored, expected) = ((!tags.is_empty()).then(|| stored_tagging(&tags)), current.config_hash(CONFIG));
    bucket_config::set_if_unchanged(request, bucket, CONFIG.to_owned(), stored, Some(expected)).await
}

fn stored_tags(bucket: &Bucket) -> Result<TagSet, S3Error> {
    let Some(stored) = bucket.configs.get(CONFIG) else { return Ok(TagSet::default()) };
    let document = config::named(CONFIG).and_then(|kind| kind.load(stored));
    tags::of(&document.ok_or(ErrorCode::InternalError)?, BUCKET_TAGS_MAX)
}
