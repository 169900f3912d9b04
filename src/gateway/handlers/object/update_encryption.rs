//! The S3 operation UpdateObjectEncryption, which wraps a version's data keys with another key.
//!
//! The parts are changed first, each in a record of its own. A part is readable under whichever key
//! its row names, so an interrupted request does no harm and can be repeated.

use stria_bucket::DefaultEncryption;
use stria_engine::{
    EngineError,
    calls::{FindPart, ReadRange},
    rewrap::RewrapRow,
    rewrite::RowLocator,
};
use stria_iam::{Key, kms_key_name};
use stria_s3::{ErrorCode, Op, S3Error, request::UpdateObjectEncryption};
use stria_sse::{KeyEnvelope, Method};

use super::{store_body::read_document, versions};
use crate::{
    auth::{
        Target, check, find_version,
        request::{Request, requested_version},
        required_access,
    },
    conn::{body::Body, failure::Failure, reply::Reply},
    context::kms::Kms,
};

/// Moves a version that is encrypted with SSE-S3 or SSE-KMS to the SSE-KMS key of the request.
pub async fn update_object_encryption(request: &Request<'_>, body: &mut Body<'_>) -> Result<Reply, Failure> {
    let (state, bucket, version) = (request.state, request.bucket()?, requested_version(request)?);
    let UpdateObjectEncryption { key, by_bucket } =
        UpdateObjectEncryption::parse(&read_document(request, body).await?)?;
    let meta = find_version(request, bucket, version, false).await?.0.meta;
    // Policies may have conditions on the new key, which is known only now.
    let values = [(Key::KmsKey, kms_key_name(&key))];
    let target = Target { version, object: Some(&meta), values: Some(&values), ..Target::of(request) };
    check(request, bucket, required_access::of(Op::UpdateObjectEncryption), &target)?;
    request.signer()?;
    if bucket.services.is_replicated_between_sites() {
        let message = "The other sites would keep the old key. Copy the object onto itself instead.";
        return Err(S3Error::new(ErrorCode::NotImplemented, message).into());
    }
    let context = match KeyEnvelope::decode(&meta.seal).map(|seal| seal.method) {
        Some(Method::Bucket { .. }) => Box::default(),
        Some(Method::Named { context, .. }) => context,
        Some(Method::Client) | None => {
            let message =
                "Only an object with SSE-S3 or SSE-KMS can be updated. Copy this one onto itself instead.";
            return Err(S3Error::new(ErrorCode::InvalidRequest, message).into());
        }
    };
    // Revoking the new key would destroy a version that its lock protects.
    if meta.lock.prevents_removal(state.now_ms(), false) {
        return Err(EngineError::Locked.into());
    }
    let (kms, locator) = (Kms(state), request.locator(bucket));
    let new_key = kms
        .current_kek(bucket, &DefaultEncryption::Kms { key: Some(key.clone()), by_bucket }, context)
        .await?;
    let rewrap = async |row: RowLocator, expected: Box<[u8]>| {
        let old = KeyEnvelope::decode(&expected).ok_or(EngineError::UnreadableRow)?;
        let seal = kms.rewrap(&old, locator.bucket, &new_key).await?;
        Ok::<(), Failure>(state.call(locator.pg, RewrapRow { row, expected, seal }).await?)
    };
    if let Some(parts) = &meta.parts {
        for number in parts.numbers() {
            let part = state
                .call(
                    locator.pg,
                    FindPart { locator: locator.clone(), id: parts.id, number, range: ReadRange::All },
                )
                .await?;
            rewrap(RowLocator::of_part(&locator, parts.id, number), part.meta.seal).await?;
        }
    }
    rewrap(RowLocator::of_version(&locator, &meta), meta.seal.clone()).await?;
    Ok(request.to.empty(200, |out| versions::write_id(out, bucket, meta.version)))
}
