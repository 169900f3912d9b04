//! Handles reads of configurations that this server cannot store yet, by reporting that none is
//! set.

use stria_s3::{S3Error, Scope, State, response::unset_document};

use crate::{
    auth::{find, request::Request},
    conn::{failure::Failure, reply::Reply},
};

/// Checks that the bucket exists, and also the object when the request names one, then answers that
/// nothing is set.
pub async fn unset(request: &Request<'_>) -> Result<Reply, Failure> {
    let bucket = request.bucket()?;
    if request.route.operation.scope == Scope::Object {
        find(request, bucket, false).await?;
    }
    if let State::UnsetError(code) = request.route.operation.state {
        return Err(S3Error::from(code).with("BucketName", bucket.name.as_bytes()).into());
    }
    let mut out = Vec::with_capacity(256);
    unset_document(&mut out, request.route.operation);
    Ok(request.to.xml(200, out))
}
