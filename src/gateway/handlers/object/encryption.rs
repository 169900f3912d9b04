//! Server-side encryption: chooses the key of a new body, and checks the key that a reader must
//! supply.
//!
//! Data is never stored with less protection than requested. An SSE-C object's data and metadata
//! are returned only with its key. Runs on the accepting core.

use std::collections::BTreeMap;

use stria_bucket::DefaultEncryption;
use stria_engine::{
    calls::{Found, FoundBody},
    object::ObjectMeta,
};
use stria_http::{base64, response};
use stria_iam::kms_key_name;
use stria_identity::keyring::{BodyEncryption, BodyKeys};
use stria_meta::Bucket;
use stria_s3::{
    ErrorCode, S3Error,
    encryption::{ClientKey, Encryption, KMS_CONTEXT},
};
use stria_sse::{Kek, KeyEnvelope, Method};

use crate::{
    auth::request::Request,
    conn::{failure::Failure, reply::field},
    context::kms::Kms,
};

/// The largest encryption context, as JSON.
const CONTEXT_BYTES_MAX: usize = 2048;

fn invalid(message: &'static str) -> S3Error {
    S3Error::new(ErrorCode::InvalidRequest, message)
}

/// How a new object, or an upload, is encrypted: as the request asks, or by default in its
/// bucket. `None` when it is not encrypted.
///
/// # Errors
/// S3's errors for a key that does not exist or may not be used here.
pub async fn of_write(
    request: &Request<'_>,
    bucket: &Bucket,
    asked: Option<&Encryption>,
) -> Result<Option<BodyEncryption>, S3Error> {
    let (encryption, context) = match (asked, Kms(request.state).default_of(bucket)) {
        (None, None) => return Ok(None),
        (None, Some(default)) => (default.clone(), None),
        (Some(Encryption::Server), _) => (DefaultEncryption::Server, None),
        (Some(Encryption::Kms { key, by_bucket, context }), _) => {
            (DefaultEncryption::Kms { key: key.clone(), by_bucket: *by_bucket }, context.as_deref())
        }
        (Some(Encryption::Client(key)), _) => {
            check_client_keys(request, bucket)?;
            return Ok(Some(BodyEncryption::new(Method::Client, &Kek::of_client(&key.key))));
        }
    };
    if matches!(encryption, DefaultEncryption::Kms { .. }) {
        check_signed(request)?;
    }
    let context = context.map(canonical_context).transpose()?.unwrap_or_default();
    let (method, kek) = Kms(request.state).current_kek(bucket, &encryption, context).await?;
    Ok(Some(BodyEncryption::new(method, &kek)))
}

/// Validates an encryption context, and returns it as compact JSON with sorted names.
fn canonical_context(json: &[u8]) -> Result<Box<str>, S3Error> {
    let pairs = serde_json::from_slice::<BTreeMap<String, String>>(json).ok();
    let Some(pairs) = pairs.filter(|_| json.len() <= CONTEXT_BYTES_MAX) else {
        let message = "The encryption context must be a JSON object of strings, of at most 2048 bytes.";
        return Err(S3Error::argument(message, KMS_CONTEXT, b"***"));
    };
    Ok(serde_json::to_string(&pairs).expect("the names are strings").into())
}

/// How a part is encrypted: by the method of its upload, with a data key of its own. `None` when
/// the upload is not encrypted.
///
/// # Errors
/// `InvalidRequest` when the client's key is missing, or is not the one that the upload was started
/// with.
pub async fn of_part(
    request: &Request<'_>,
    bucket: &Bucket,
    upload: &ObjectMeta,
    key: Option<&ClientKey>,
) -> Result<Option<BodyEncryption>, Failure> {
    let keys = keys_of(request, bucket, upload, key).await.map_err(|refused| match refused {
        Refused::NoKey => invalid(
            "The multipart upload initiate requested encryption. Subsequent part requests must include the appropriate encryption parameters.",
        ),
        Refused::WrongKey => {
            invalid("The provided encryption parameters did not match the ones used originally.")
        }
        Refused::NotApplicable => invalid(
            "The multipart upload initiate did not request encryption. Please resend the request without sending encryption parameters.",
        ),
        Refused::Other(error) => error,
    })?;
    let (method, kek) = match keys {
        None => return Ok(None),
        Some((KeyEnvelope { method: Method::Client, .. }, keys)) => (Method::Client, keys.kek().clone()),
        // The key may have been rotated since the upload began.
        Some((seal, _)) => Kms(request.state).renewed(seal.method, bucket.bucket_id()).await?,
    };
    Ok(Some(BodyEncryption::new(method, &kek)))
}

/// The keys that decrypt an object; `None` when it is not encrypted. A small body in `found` is
/// decrypted here.
///
/// # Errors
/// `InvalidRequest` when the client's key is missing or the object needs none, `AccessDenied` for a
/// wrong key.
pub async fn open(
    request: &Request<'_>,
    bucket: &Bucket,
    found: &mut Found,
    key: Option<&ClientKey>,
) -> Result<Option<BodyKeys>, Failure> {
    let keys = keys_of(request, bucket, &found.meta, key).await.map_err(|refused| match refused {
        Refused::NoKey => invalid(
            "The object was stored using a form of Server Side Encryption. The correct parameters must be provided to retrieve the object.",
        ),
        Refused::WrongKey => S3Error::new(
            ErrorCode::AccessDenied,
            "Requests specifying Server Side Encryption with Customer provided keys must provide the correct secret key.",
        ),
        Refused::NotApplicable => invalid("The encryption parameters are not applicable to this object."),
        Refused::Other(error) => error,
    })?;
    let Some((_, keys)) = keys else { return Ok(None) };
    if let FoundBody::Bytes(sealed) = &found.body {
        found.body = FoundBody::Bytes(keys.open_whole(sealed, found.meta.size)?);
    }
    Ok(Some(keys))
}

/// The reason why the keys of a row cannot be unwrapped.
enum Refused {
    /// The row needs the client's key, and the request has none.
    NoKey,
    /// The request has another key than the one the row was encrypted with.
    WrongKey,
    /// The request has a key, and the row was not encrypted with a client's key.
    NotApplicable,
    Other(S3Error),
}

async fn keys_of(
    request: &Request<'_>,
    bucket: &Bucket,
    meta: &ObjectMeta,
    key: Option<&ClientKey>,
) -> Result<Option<(KeyEnvelope, BodyKeys)>, Refused> {
    if key.is_some() {
        check_secure(request).map_err(Refused::Other)?;
    }
    if meta.seal.is_empty() {
        return if key.is_some() { Err(Refused::NotApplicable) } else { Ok(None) };
    }
    let unreadable =
        || Refused::Other(crate::conn::error_map::s3_error(stria_engine::EngineError::UnreadableRow));
    let seal = KeyEnvelope::decode(&meta.seal).ok_or_else(unreadable)?;
    let kek = match (&seal.method, key) {
        (Method::Client, None) => return Err(Refused::NoKey),
        (Method::Client, Some(key)) => Kek::of_client(&key.key),
        (_, Some(_)) => return Err(Refused::NotApplicable),
        (method, None) => {
            if matches!(method, Method::Named { .. }) {
                check_signed(request).map_err(Refused::Other)?;
            }
            Kms(request.state).kek(method, bucket.bucket_id()).await.map_err(Refused::Other)?
        }
    };
    match BodyKeys::of(&seal, kek) {
        Ok(keys) => Ok(Some((seal, keys))),
        Err(_) if seal.method == Method::Client => Err(Refused::WrongKey),
        Err(_) => Err(unreadable()),
    }
}

/// Rejects KMS keys to anonymous requests, as S3 does.
fn check_signed(request: &Request<'_>) -> Result<(), S3Error> {
    if request.signer.is_none() {
        let message = "Requests specifying Server Side Encryption with AWS KMS managed keys require AWS Signature Version 4.";
        return Err(S3Error::new(ErrorCode::InvalidArgument, message));
    }
    Ok(())
}

/// Rejects a client's key over plain HTTP, unless `ssec-over-http` allows it.
fn check_secure(request: &Request<'_>) -> Result<(), S3Error> {
    let shared = &request.state.shared;
    if !shared.is_tls && !shared.ssec_over_http {
        let message = "Requests specifying Server Side Encryption with Customer provided keys must be made over a secure connection.";
        return Err(S3Error::new(ErrorCode::InvalidArgument, message));
    }
    Ok(())
}

fn check_client_keys(request: &Request<'_>, bucket: &Bucket) -> Result<(), S3Error> {
    check_secure(request)?;
    if bucket.settings.blocks_client_keys {
        let message = "This bucket blocks server-side encryption with customer-provided keys (SSE-C).";
        return Err(S3Error::new(ErrorCode::AccessDenied, message));
    }
    Ok(())
}

/// Encodes the encryption method and the wrapped key for the row of an object, upload or part.
pub fn stored(encryption_key: Option<&BodyEncryption>) -> Box<[u8]> {
    encryption_key.map(|encryption_key| encryption_key.seal.encode()).unwrap_or_default()
}

/// Whether a copy of `source` onto itself counts as a change although it names no encryption. As on
/// S3, it does if the bucket has a default, or if the source has a KMS key or a client's key. An
/// object under SSE-S3 is not decrypted by accident, because S3 would never do that.
pub fn changes_by_default(request: &Request<'_>, bucket: &Bucket, source: &ObjectMeta) -> bool {
    let method = KeyEnvelope::decode(&source.seal).map(|seal| seal.method);
    Kms(request.state).default_of(bucket).is_some()
        || matches!(method, Some(Method::Named { .. } | Method::Client))
}

/// Checks the client's key of a request about an upload that encrypts nothing, if it has one.
///
/// # Errors
/// Those of [`of_part`].
pub async fn check_upload_key(
    request: &Request<'_>,
    bucket: &Bucket,
    upload: &ObjectMeta,
) -> Result<(), Failure> {
    if let Some(key) = ClientKey::parse(request.head)? {
        Box::pin(of_part(request, bucket, upload, Some(&key))).await?;
    }
    Ok(())
}

/// The ARN of the key that a writer has named `name`. Keys belong to no region or account, so a
/// bare name gets those of the bucket.
fn key_arn(request: &Request<'_>, name: &str) -> String {
    let Some(bucket) = request.named_bucket.filter(|_| !name.starts_with("arn:")) else {
        return name.to_owned();
    };
    let account = request.identities.account_of(&bucket.owner).unwrap_or("000000000000");
    format!("arn:aws:kms:{}:{account}:key/{}", bucket.region, kms_key_name(name))
}

/// Writes the headers that say how an object, an upload or a part is encrypted.
pub fn write(head: &mut response::Head<'_>, request: &Request<'_>, seal: &[u8], key: Option<&ClientKey>) {
    if seal.is_empty() {
        return;
    }
    match (KeyEnvelope::decode(seal).map(|seal| seal.method), key) {
        (Some(Method::Bucket { .. }), _) => {
            head.constant("x-amz-server-side-encryption", "AES256");
        }
        (Some(Method::Named { name, by_bucket, .. }), _) => {
            head.constant("x-amz-server-side-encryption", "aws:kms");
            field(head, "x-amz-server-side-encryption-aws-kms-key-id", key_arn(request, &name).as_bytes());
            if by_bucket {
                head.constant("x-amz-server-side-encryption-bucket-key-enabled", "true");
            }
        }
        (Some(Method::Client), Some(key)) => {
            head.constant("x-amz-server-side-encryption-customer-algorithm", "AES256");
            field(head, "x-amz-server-side-encryption-customer-key-MD5", key.md5.as_bytes());
        }
        (Some(Method::Client) | None, _) => {}
    }
}

/// Writes the encryption context of a new object or upload. S3 does not return it to readers.
pub fn write_context(head: &mut response::Head<'_>, seal: &[u8]) {
    if let Some(KeyEnvelope { method: Method::Named { context, .. }, .. }) = KeyEnvelope::decode(seal)
        && !context.is_empty()
    {
        field(head, KMS_CONTEXT, base64::encode(context.as_bytes()).as_bytes());
    }
}

/// The client's own key (SSE-C), when a write is encrypted with one; else `None`.
pub fn client_key(asked: Option<&Encryption>) -> Option<&ClientKey> {
    match asked {
        Some(Encryption::Client(key)) => Some(key),
        _ => None,
    }
}

/// Returns whether only a caller with the object's SSE-C key may read its metadata.
pub fn needs_client_key(meta: &ObjectMeta) -> bool {
    !meta.seal.is_empty() && KeyEnvelope::decode(&meta.seal).is_none_or(|seal| seal.method == Method::Client)
}
