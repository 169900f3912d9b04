//! The S3 operation AbortMultipartUpload.

use stria_engine::calls::AbortUpload;
use stria_s3::request::AbortMultipartUpload;

use crate::{
    auth::request::Request,
    conn::{failure::Failure, reply::Reply},
};

/// Aborts an upload: one log record deletes the upload and its parts.
pub async fn abort_multipart_upload(request: &Request<'_>) -> Result<Reply, Failure> {
    let wanted = AbortMultipartUpload::parse(request.route)?;
    let bucket = request.bucket()?;
    let upload = request.upload(bucket, &wanted.upload_id).await?;
    request.state.call(upload.locator.pg, AbortUpload { upload }).await?;
    Ok(request.to.empty(204, |_| {}))
}
