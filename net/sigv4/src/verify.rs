//! Verifies the signature of a request: a head gives an identity, or an error.
//!
//! Invariant: [`Verified`] is made only after a constant-time comparison succeeded; an unknown
//! access key takes the same path with a dummy secret. Runs on the accepting core.

use aws_lc_rs::constant_time::verify_slices_are_equal;
use stria_base::limits::CLOCK_SKEW_SECONDS_MAX;
use stria_http::{BodyFraming, Head, Query};
use subtle::ConstantTimeEq;

use crate::auth::{AuthKind, SignedRequest, parse_auth};
use crate::canonical::{Parts, canonical_request, header_names};
use crate::crypto::{SigningKey, sha256_hex};
use crate::error::{AuthError, Fault, Mismatch};
use crate::key_cache::KeyCache;
use crate::payload::PayloadMode;
use crate::v2;
use crate::{ALGORITHM, HEX_BYTES};

/// The secrets of an access key.
#[derive(Clone, Copy)]
pub struct Secret<'a> {
    /// The secret access key.
    pub key: &'a [u8],
    /// The session token that must accompany a temporary access key; `None` for a permanent one.
    pub session_token: Option<&'a [u8]>,
}

/// Looks up the secret of an access key for signature verification.
pub trait SecretSource {
    /// The secret of an access key; `None` when the key does not exist or may not be used now.
    fn secret(&self, access_key: &str) -> Option<Secret<'_>>;

    /// The error for an access key for which [`Self::secret`] has no secret.
    fn unknown_key(&self, access_key: &str) -> AuthError {
        AuthError::UnknownAccessKey(access_key.into())
    }
}

/// A source of secrets that knows one access key only.
pub struct OneKey<'a> {
    /// The access key.
    pub access_key: &'a str,
    /// The secret of the access key.
    pub secret: &'a str,
}

impl SecretSource for OneKey<'_> {
    fn secret(&self, access_key: &str) -> Option<Secret<'_>> {
        (access_key == self.access_key).then_some(Secret { key: self.secret.as_bytes(), session_token: None })
    }
}

/// Which regions the scope of a signature may name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegionPolicy<'a> {
    /// The scope may name any region.
    Any,
    /// The scope must name this region; a request that is signed for another region is refused with
    /// an error that names the right one.
    Only(&'a str),
}

/// The inputs to verification other than the request.
#[derive(Clone, Copy, Debug)]
pub struct VerifyOptions<'a> {
    /// The current time in seconds since 1970, from `Env::wall_ms`.
    pub now_unix_s: u64,
    /// The regions that the scope of a signature may name.
    pub region: RegionPolicy<'a>,
    /// The service that the scope must name, `s3` on the S3 port.
    pub service: &'a str,
    /// The bucket in the host name, which URLs of version 2 sign; `None` when the host name has
    /// none.
    pub virtual_bucket: Option<&'a str>,
    /// Whether presigned URLs of version 2 are refused.
    pub refuses_v2: bool,
    /// Whether an Authorization header of version 2 is accepted.
    pub accepts_header_v2: bool,
}

/// The authenticated sender of a request.
#[derive(Clone, Debug)]
pub enum Authenticated {
    /// A request without a signature.
    Anonymous {
        /// How the body is protected; never by signed chunks.
        payload: PayloadMode,
    },
    /// A request that the holder of a secret signed.
    Signed(Verified),
}

/// A request whose signature verified.
#[derive(Clone, Debug)]
pub struct Verified {
    /// The access key whose secret signed the request.
    pub access_key: Box<str>,
    /// The scope of the signature, `date/region/service/aws4_request`, when the body has signed
    /// chunks; else empty.
    pub scope: Box<str>,
    /// The date of the request, as `20130524T000000Z`.
    pub amz_date: [u8; 16],
    /// The signature of the head, from which signed chunks are chained.
    pub seed_signature: [u8; HEX_BYTES],
    /// The key that signs the chunks of the body.
    pub signing_key: SigningKey,
    /// How the body is protected.
    pub payload: PayloadMode,
    /// Whether the request came as a presigned URL.
    pub presigned: bool,
}

impl Authenticated {
    /// How the body of the request is protected.
    #[must_use]
    pub const fn payload(&self) -> PayloadMode {
        match self {
            Self::Anonymous { payload } => *payload,
            Self::Signed(verified) => verified.payload,
        }
    }
}

/// Verifies the signature of a request head. The body still has to be checked, as
/// [`Authenticated::payload`] says.
///
/// # Errors
/// [`AuthError`]; nothing of the request may be acted upon.
pub fn verify(
    cache: &mut KeyCache,
    secrets: &dyn SecretSource,
    head: &Head,
    options: &VerifyOptions<'_>,
) -> Result<Authenticated, AuthError> {
    let query = Query::new(head.query());
    match parse_auth(head, query)? {
        AuthKind::Anonymous => anonymous(head),
        AuthKind::Header(request) => {
            let payload_hash = head
                .get_single("x-amz-content-sha256")
                .map_err(|_| AuthError::BadContentSha256)?
                .ok_or(AuthError::MissingContentSha256)?;
            check_skew(request.unix_s, options.now_unix_s)?;
            signature(cache, secrets, head, options, &Claim { request, payload_hash, presigned: false })
        }
        AuthKind::Presigned { request, expires_s } => {
            let from_query = query.get_raw("X-Amz-Content-Sha256");
            // The header `x-amz-content-sha256` is used only when it is signed, as on S3.
            let is_signed = request.signed_headers.split(';').any(|name| name == "x-amz-content-sha256");
            let from_header =
                head.get_single("x-amz-content-sha256").map_err(|_| AuthError::BadContentSha256)?;
            let from_header = from_header.filter(|_| is_signed);
            let payload_hash = from_query.or(from_header).unwrap_or(b"UNSIGNED-PAYLOAD");
            check_lifetime(request.unix_s, expires_s, options.now_unix_s)?;
            signature(cache, secrets, head, options, &Claim { request, payload_hash, presigned: true })
        }
        AuthKind::PresignedV2(_) if options.refuses_v2 => Err(AuthError::UnsupportedVersion),
        AuthKind::PresignedV2(claim) => v2::verify_presigned(secrets, head, &claim, options),
        AuthKind::HeaderV2(_) if !options.accepts_header_v2 => Err(AuthError::UnsupportedVersion),
        AuthKind::HeaderV2(credentials) => v2::verify_header(secrets, head, credentials, options),
    }
}

/// Services of the query API, as the credentials of their clients name them.
const QUERY_APIS: [&str; 3] = ["iam", "sts", "sns"];

/// Verifies a request of IAM, STS or SNS together with its body, because clients of these services
/// sign the body's hash and do not send it. The region of the scope may be empty. Presigned
/// requests are refused.
///
/// # Errors
/// [`AuthError`]; nothing of the request may be acted upon.
pub fn verify_query_api(
    cache: &mut KeyCache,
    secrets: &dyn SecretSource,
    head: &Head,
    body: &[u8],
    now_unix_s: u64,
) -> Result<Authenticated, AuthError> {
    let request = match parse_auth(head, Query::new(head.query()))? {
        AuthKind::Anonymous => return anonymous(head),
        AuthKind::Header(request) => request,
        AuthKind::HeaderV2(_) => return Err(AuthError::UnsupportedVersion),
        AuthKind::Presigned { .. } | AuthKind::PresignedV2(_) => {
            return Err(AuthError::Query(Fault::Service));
        }
    };
    let asked = request.credential.service();
    let service = QUERY_APIS.into_iter().find(|known| *known == asked).unwrap_or(QUERY_APIS[0]);
    check_skew(request.unix_s, now_unix_s)?;
    let hash = sha256_hex(body);
    let options = VerifyOptions {
        now_unix_s,
        region: RegionPolicy::Any,
        service,
        virtual_bucket: None,
        refuses_v2: true,
        accepts_header_v2: false,
    };
    signature(cache, secrets, head, &options, &Claim { request, payload_hash: &hash[..], presigned: false })
}

struct Claim<'h> {
    request: SignedRequest<'h>,
    payload_hash: &'h [u8],
    presigned: bool,
}

fn anonymous(head: &Head) -> Result<Authenticated, AuthError> {
    Ok(Authenticated::Anonymous { payload: payload_without_signing_key(head)? })
}

/// Returns the payload mode of a request that has no key with which to verify signed chunks.
pub(crate) fn payload_without_signing_key(head: &Head) -> Result<PayloadMode, AuthError> {
    let value = head.get_single("x-amz-content-sha256").map_err(|_| AuthError::BadContentSha256)?;
    let payload = value.map_or(Ok(PayloadMode::Unsigned), PayloadMode::parse)?.checked(head)?;
    if payload.is_chunk_signed() {
        return Err(AuthError::StreamingNeedsSignature);
    }
    Ok(payload)
}

pub(crate) fn check_skew(request_unix_s: u64, server_unix_s: u64) -> Result<(), AuthError> {
    if request_unix_s.abs_diff(server_unix_s) > CLOCK_SKEW_SECONDS_MAX {
        return Err(AuthError::Skewed { request_unix_s, server_unix_s });
    }
    Ok(())
}

fn check_lifetime(from_unix_s: u64, expires_s: u64, now_unix_s: u64) -> Result<(), AuthError> {
    if from_unix_s > now_unix_s.saturating_add(CLOCK_SKEW_SECONDS_MAX) {
        return Err(AuthError::NotYetValid);
    }
    let expired_unix_s = from_unix_s + expires_s;
    if expires_s == 0 || now_unix_s > expired_unix_s {
        return Err(AuthError::Expired { expires_s, expired_unix_s, server_unix_s: now_unix_s });
    }
    Ok(())
}

/// Checks that the signature covers every header that changes the meaning of an S3 request, and
/// that every signed header arrived.
fn check_signed_headers(head: &Head, list: &str) -> Result<(), AuthError> {
    let is_signed = |name: &[u8]| {
        list.as_bytes()
            .split(|&b| b == b';')
            .any(|signed| name == signed || name.eq_ignore_ascii_case(signed))
    };
    let not_signed =
        |name: &[u8]| AuthError::HeaderNotSigned(String::from_utf8_lossy(name).to_ascii_lowercase().into());
    if !is_signed(b"host") {
        return Err(not_signed(b"host"));
    }
    for (name, value) in head.headers() {
        let amz = name.get(..6).is_some_and(|start| start.eq_ignore_ascii_case(b"x-amz-"));
        // The value of `x-amz-content-sha256` is signed anyway, as the last line of the canonical
        // request.
        let is_payload = name.eq_ignore_ascii_case(b"x-amz-content-sha256");
        let is_empty_token = || value.is_empty() && name.eq_ignore_ascii_case(b"x-amz-security-token");
        if amz && !is_payload && !is_signed(name) && !is_empty_token() {
            return Err(not_signed(name));
        }
    }
    // A header that was signed and did not arrive was removed on the way.
    match header_names(list).find(|name| !head.contains(name) && taken_by_proxies(head, name).is_none()) {
        Some(gone) => Err(AuthError::HeaderGone(gone.into())),
        None => Ok(()),
    }
}

/// The value that a header had before a proxy removed it, where only one value is possible: nginx
/// answers `Expect` itself, and Go's proxies drop the length of a body that is not there. `None`
/// for any other header.
fn taken_by_proxies(head: &Head, name: &str) -> Option<&'static [u8]> {
    match name {
        "expect" => Some(b"100-continue"),
        "content-length" if head.framing() == BodyFraming::None => Some(b"0"),
        _ => None,
    }
}

fn check_scope(claim: &Claim<'_>, options: &VerifyOptions<'_>) -> Result<(), AuthError> {
    let credential = &claim.request.credential;
    if credential.service() != options.service {
        let fault = if claim.presigned { AuthError::Query } else { AuthError::Header };
        return Err(fault(Fault::Service));
    }
    match options.region {
        RegionPolicy::Only(expected) if credential.region() != expected => {
            Err(AuthError::WrongRegion { expected: expected.into(), presigned: claim.presigned })
        }
        _ => Ok(()),
    }
}

/// Stands in for the secret of an access key that does not exist.
pub(crate) const DUMMY: Secret<'static> =
    Secret { key: b"no such access key: 0123456789abcdef0123", session_token: None };

fn signature(
    cache: &mut KeyCache,
    secrets: &dyn SecretSource,
    head: &Head,
    options: &VerifyOptions<'_>,
    claim: &Claim<'_>,
) -> Result<Authenticated, AuthError> {
    let request = &claim.request;
    let credential = &request.credential;
    check_scope(claim, options)?;
    check_signed_headers(head, &request.signed_headers)?;
    let payload = PayloadMode::parse(claim.payload_hash)?.checked(head)?;
    let [mut canonical, mut string_to_sign] = std::mem::take(&mut cache.scratch);
    let parts = Parts {
        method: head.method_bytes(),
        path: head.path(),
        query: Query::new(head.query()),
        sorts_values: true,
        signed_headers: &request.signed_headers,
        lookup: &|name, each| match taken_by_proxies(head, name).filter(|_| !head.contains(name)) {
            Some(value) => each(value),
            None => head.get_all(name).for_each(each),
        },
        payload_hash: claim.payload_hash,
    };
    canonical_request(&parts, &mut canonical).map_err(|_| AuthError::BadUri)?;
    write_string_to_sign(&request.amz_date, credential.scope(), &canonical, &mut string_to_sign);

    let found = secrets.secret(credential.access_key());
    let secret = found.unwrap_or(DUMMY);
    let cached = cache.get(credential, secret.key);
    let was_cached = cached.is_some();
    let signing_key = cached.unwrap_or_else(|| {
        SigningKey::derive(secret.key, credential.date(), credential.region(), credential.service())
    });
    let is_provided = |signature: &[u8; HEX_BYTES]| {
        verify_slices_are_equal(signature, request.signature.as_bytes()).is_ok()
    };
    let expected = Some(signing_key.sign_hex(&[&string_to_sign])).filter(is_provided);
    let expected = expected.or_else(|| sign_unsorted(parts, request, &signing_key).filter(is_provided));
    if found.is_none() {
        return Err(secrets.unknown_key(credential.access_key()));
    }
    let Some(expected) = expected else {
        return Err(AuthError::SignatureDoesNotMatch(Box::new(Mismatch {
            access_key: credential.access_key().into(),
            string_to_sign: string_to_sign.into(),
            signature_provided: request.signature.as_ref().into(),
            canonical_request: canonical.into(),
        })));
    };
    cache.scratch = [canonical, string_to_sign];
    check_token(head, secret.session_token)?;
    if !was_cached {
        cache.insert(credential, secret.key, signing_key.clone());
    }
    Ok(Authenticated::Signed(Verified {
        access_key: credential.access_key().into(),
        scope: if payload.is_chunk_signed() { credential.scope().into() } else { Box::default() },
        amz_date: request.amz_date,
        seed_signature: expected,
        signing_key,
        payload,
        presigned: claim.presigned,
    }))
}

/// Signs a request with the values of each repeated query parameter in the order sent, as minio-go
/// does. Returns `None` if the request cannot be decoded.
fn sign_unsorted(parts: Parts<'_>, request: &SignedRequest<'_>, key: &SigningKey) -> Option<[u8; HEX_BYTES]> {
    let (mut canonical, mut text) = (Vec::new(), Vec::new());
    canonical_request(&Parts { sorts_values: false, ..parts }, &mut canonical).ok()?;
    write_string_to_sign(&request.amz_date, request.credential.scope(), &canonical, &mut text);
    Some(key.sign_hex(&[&text]))
}

pub(crate) fn check_token(head: &Head, expected: Option<&[u8]>) -> Result<(), AuthError> {
    let from_header = head.get_single("x-amz-security-token").map_err(|_| AuthError::InvalidToken)?;
    let query = Query::new(head.query());
    // SDKs write the parameter of URLs of version 2 as the header.
    let parameter = |name| query.get(name).map_err(|_| AuthError::InvalidToken);
    let from_query = match parameter("X-Amz-Security-Token")? {
        None => parameter("x-amz-security-token")?,
        token => token,
    };
    // Some clients send an empty token when they have none.
    let from_query = from_query.filter(|token| !token.is_empty());
    let given = match (from_header.filter(|token| !token.is_empty()), &from_query) {
        (Some(_), Some(_)) => return Err(AuthError::InvalidToken),
        (Some(token), None) => Some(token),
        (None, token) => token.as_deref(),
    };
    match (given, expected) {
        (None, None) => Ok(()),
        (Some(given), Some(expected)) if bool::from(given.ct_eq(expected)) => Ok(()),
        _ => Err(AuthError::InvalidToken),
    }
}

/// Writes the string that the signing key signs.
pub(crate) fn write_string_to_sign(amz_date: &[u8; 16], scope: &str, canonical: &[u8], out: &mut Vec<u8>) {
    out.clear();
    for line in [ALGORITHM.as_bytes(), amz_date, scope.as_bytes()] {
        out.extend_from_slice(line);
        out.push(b'\n');
    }
    out.extend_from_slice(&sha256_hex(canonical));
}
