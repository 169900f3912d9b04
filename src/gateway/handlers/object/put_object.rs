//! The S3 operation PutObject.

use stria_base::consistency::WriteConsistency;
use stria_engine::object::ObjectMeta;
use stria_s3::{
    checksum::{Algorithm, BodyHasher},
    request::{PutObject, stored_length},
};

use super::{
    new_object::{CreatedObject, NewObject},
    object_meta::{put_content, write_condition},
    store_body::{Destination, from_request, payload_sha256},
};
use crate::{
    auth::request::Request,
    conn::{
        body::Body,
        failure::Failure,
        reply::{Reply, field},
    },
};

/// Stores an object: receives the body, makes it durable, then writes the row of the object.
pub fn put_object(
    request: &Request<'_>,
    body: &mut Body<'_>,
) -> impl Future<Output = Result<Reply, Failure>> {
    put_object_then(request, body, |made, _| respond(request, made))
}

/// Like [`put_object`], but `respond` builds the response. It also gets the body's SHA-256, if that
/// was computed.
pub async fn put_object_then(
    request: &Request<'_>,
    body: &mut Body<'_>,
    respond: impl FnOnce(&CreatedObject<'_>, Option<[u8; 32]>) -> Reply,
) -> Result<Reply, Failure> {
    let Request { state, head, payload, .. } = request;
    let wanted = PutObject::parse(head, payload.has_trailer())?;
    let condition = write_condition(&wanted.conditions);
    let length = stored_length(head.framing(), body.decoded())?;
    let mut meta = ObjectMeta::new(length, [0; 16]);
    put_content(&mut meta, &wanted.content)?;
    let object = NewObject::begin(request, request.bucket()?, wanted.encryption.as_ref(), meta).await?;
    let locator = object.locator();
    let hasher = BodyHasher::new(wanted.checksums, payload_sha256(*payload), Algorithm::Crc64Nvme);
    let to = Destination::new(request, &locator, object.encryption_key.as_ref());
    let stored = from_request(state, &to, body, hasher, length).await?;
    let sha256 = stored.digests.sha256;
    let made = object.put(locator, stored, length, condition).await?;
    Ok(respond(&made, sha256))
}

fn respond(request: &Request<'_>, made: &CreatedObject<'_>) -> Reply {
    let reply = request.to.empty(200, |out| {
        field(out, "ETag", made.etag().quoted());
        made.write_checksum(out);
        made.write(out);
    });
    if made.is_early { Reply { durability: WriteConsistency::Local, ..reply } } else { reply }
}
