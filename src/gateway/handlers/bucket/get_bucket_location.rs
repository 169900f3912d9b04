//! The S3 operation GetBucketLocation.

use stria_s3::response::bucket_location;

use crate::{
    auth::request::Request,
    conn::{failure::Failure, reply::Reply},
};

/// Returns the region (LocationConstraint) that the bucket was created with.
pub fn get_bucket_location(request: &Request<'_>) -> Result<Reply, Failure> {
    let bucket = request.bucket()?;
    let mut out = Vec::with_capacity(256);
    bucket_location(&mut out, &bucket.region);
    Ok(request.to.xml(200, out))
}
