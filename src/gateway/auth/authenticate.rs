//! Authenticates callers: verifies the signatures of headers, presigned URLs, POST forms, and IAM,
//! STS and SNS requests.
//!
//! Only a verified signature yields an identity. A request without a signature is anonymous. Runs
//! on the accepting core.

use std::rc::Rc;

use stria_accounts::Identity;
use stria_http::Head;
use stria_identity::Identities;
use stria_s3::{
    ErrorCode, Op, Route, S3Error, State,
    checksum::base64_decode,
    ops::{SubResource, SubResourceSet},
    post::Form,
};
use stria_sigv4::{
    AuthError, Authenticated, FormSignature, PayloadMode, RegionPolicy, Verified, VerifyOptions, aws_chunked,
    claims_v2, is_signed_in_v2, verify, verify_form, verify_query_api,
};

use crate::{conn::failure::named, context::CoreState};

/// The signer (`None` if anonymous), the payload signing mode, and the decoder for an aws-chunked
/// body.
pub type Authentication<'a> = (Option<&'a Identity>, PayloadMode, Option<aws_chunked::Decoder>);

/// Verifies the signature of an S3 request. `head` must be the head as the client sent it, before
/// any rewriting.
///
/// # Errors
/// S3's authentication errors, or `AccessDenied`.
pub fn authenticate<'a>(
    state: &Rc<CoreState>,
    identities: &'a Identities,
    head: &Head,
    route: &Route<'_>,
) -> Result<Authentication<'a>, S3Error> {
    match route.op() {
        // IAM, STS and SNS requests sign a body hash that is rarely in a header, and POST forms
        // carry the signature in their fields. Both are verified after the body has been read.
        // Browsers cannot sign preflight requests.
        Op::QueryApi | Op::PreflightService | Op::PreflightBucket | Op::PreflightObject => {
            return Ok((None, PayloadMode::Unsigned, None));
        }
        Op::PostObject if !head.contains("authorization") => return Ok((None, PayloadMode::Unsigned, None)),
        _ => {}
    }
    let options = VerifyOptions {
        // Policies learn the signature version of a form from its fields alone.
        accepts_header_v2: state.shared.accepts_header_v2 && route.op() != Op::PostObject,
        ..options(state, route.bucket.as_deref().filter(|_| route.virtual_host))
    };
    let who = verify(&mut state.keys.borrow_mut(), identities, head, &options);
    let decoded = |decoder: Result<aws_chunked::Decoder, stria_sigv4::StreamError>| {
        decoder.map(Some).map_err(|error| named(error.code_name(), error.message()))
    };
    let who = who.map_err(|error| s3_auth_error(state, head, &error))?;
    check_is_signed(head, route)?;
    match who {
        // Anonymous requests are authorized by policies and ACLs. Unimplemented operations are
        // denied here.
        Authenticated::Anonymous { payload } if !matches!(route.operation.state, State::NotYet) => {
            let aws = if payload.is_streaming() {
                decoded(aws_chunked::Decoder::for_anonymous(head))?
            } else {
                None
            };
            Ok((None, payload, aws))
        }
        Authenticated::Anonymous { .. } => Err(ErrorCode::AccessDenied.into()),
        Authenticated::Signed(verified) => {
            let aws = if verified.payload.is_streaming() {
                decoded(aws_chunked::Decoder::for_verified(head, &verified))?
            } else {
                None
            };
            Ok((Some(signer(state, identities, &verified.access_key)?), verified.payload, aws))
        }
    }
}

/// Converts the error of an S3 request, and names the option that would admit its signature.
fn s3_auth_error(state: &CoreState, head: &Head, error: &AuthError) -> S3Error {
    let is_disabled = *error == AuthError::UnsupportedVersion
        && !state.shared.accepts_header_v2
        && head.contains("authorization")
        && claims_v2(head);
    if !is_disabled {
        return auth_error(error);
    }
    // The message stays that of S3, because s3cmd compares it before it switches to version 4.
    auth_error(error).with(
        "Hint",
        b"Configure the client for signature version 4, or start the server with --signature-v2 true.",
    )
}

/// Returns the options for verifying signatures. `virtual_bucket` is the bucket in the host name,
/// if any. SigV2 headers are refused, because they cover too little of the APIs other than S3.
pub(super) fn options<'o>(state: &CoreState, virtual_bucket: Option<&'o str>) -> VerifyOptions<'o> {
    VerifyOptions {
        now_unix_s: state.now_ms() / 1000,
        region: RegionPolicy::Any,
        service: "s3",
        virtual_bucket,
        refuses_v2: state.shared.refuses_v2,
        accepts_header_v2: false,
    }
}

/// Rejects a SigV2 request whose operation is selected by a parameter that SigV2 does not sign.
/// Anyone who has the URL, or has seen the request, could have added it.
fn check_is_signed(head: &Head, route: &Route<'_>) -> Result<(), S3Error> {
    if route.query.raw().is_empty() || !claims_v2(head) {
        return Ok(());
    }
    let is_asked = |one: &&SubResource| SubResourceSet::of(&[**one]).is_subset(route.operation.query);
    // `list-type` only changes the format of the same listing.
    let is_safe = |one: &&SubResource| **one == SubResource::ListType || is_signed_in_v2(one.name());
    match SubResource::ALL.iter().filter(is_asked).find(|one| !is_safe(one)) {
        None => Ok(()),
        Some(one) => Err(not_signed_in_v2(one.name())),
    }
}

/// The error for a query parameter that changes the operation of a SigV2 request.
pub(crate) fn not_signed_in_v2(parameter: &str) -> S3Error {
    let message = "Signature version 2 does not cover this parameter. Sign the request with version 4.";
    S3Error::new(ErrorCode::AccessDenied, message).with("Parameter", parameter.as_bytes())
}

/// The identity of an access key whose signature verified.
fn signer<'a>(
    state: &CoreState,
    identities: &'a Identities,
    access_key: &str,
) -> Result<&'a Identity, S3Error> {
    let identity = identities.by_access_key(access_key).ok_or(ErrorCode::AccessDenied)?;
    if state.has_expired(identity) {
        if identity.principal.session.is_some() {
            return Err(ErrorCode::ExpiredToken.into());
        }
        return Err(S3Error::new(ErrorCode::AccessDenied, "The access key has expired."));
    }
    Ok(identity)
}

/// The identity that signed a request to IAM, STS or SNS.
///
/// # Errors
/// `AccessDenied` for an anonymous request, else S3's authentication errors.
pub fn authenticate_query_api<'a>(
    state: &CoreState,
    identities: &'a Identities,
    head: &Head,
    body: &[u8],
) -> Result<&'a Identity, S3Error> {
    let now_unix_s = state.now_ms() / 1000;
    match verify_query_api(&mut state.keys.borrow_mut(), identities, head, body, now_unix_s) {
        Ok(Authenticated::Signed(verified)) => signer(state, identities, &verified.access_key),
        Ok(Authenticated::Anonymous { .. }) => Err(ErrorCode::AccessDenied.into()),
        // IAM and STS use one error code for both cases ("Common Errors" in their API references).
        Err(error @ (AuthError::UnknownAccessKey(_) | AuthError::InvalidToken)) => {
            Err(S3Error { code: ErrorCode::InvalidClientTokenId, message: None, ..auth_error(&error) })
        }
        Err(error) => Err(auth_error(&error)),
    }
}

/// Authenticates a request to MinIO's admin API or to the lock API. Returns the signer and the
/// payload signing mode.
///
/// # Errors
/// `AccessDenied` for anonymous requests and presigned URLs, otherwise S3's authentication errors.
pub fn authenticate_api_call<'a>(
    state: &CoreState,
    identities: &'a Identities,
    head: &Head,
    service: &'static str,
) -> Result<(&'a Identity, Verified), S3Error> {
    let options = VerifyOptions { service, ..options(state, None) };
    match verify(&mut state.keys.borrow_mut(), identities, head, &options) {
        Ok(Authenticated::Signed(verified)) if !verified.presigned => {
            Ok((signer(state, identities, &verified.access_key)?, verified))
        }
        Ok(_) => Err(ErrorCode::AccessDenied.into()),
        Err(error) => Err(auth_error(&error)),
    }
}

/// The identity that signed the policy of a form; `None` for a form without a policy.
///
/// # Errors
/// `InvalidArgument` when a field of the signature is missing or malformed, else S3's
/// authentication errors.
pub fn authenticate_form<'a>(
    state: &CoreState,
    identities: &'a Identities,
    form: &Form,
) -> Result<Option<&'a Identity>, S3Error> {
    let Some(policy) = form.get("policy") else { return Ok(None) };
    let signature = FormSignature {
        policy,
        algorithm: form.text("x-amz-algorithm"),
        credential: form.text("x-amz-credential"),
        date: form.text("x-amz-date"),
        signature: form.text("x-amz-signature"),
        token: form.text("x-amz-security-token"),
        access_key_v2: form.text("awsaccesskeyid"),
        signature_v2: form.text("signature"),
    };
    if state.shared.refuses_v2 && signature.credential.is_none() && signature.access_key_v2.is_some() {
        return Err(auth_error(&AuthError::UnsupportedVersion));
    }
    match verify_form(identities, &signature, base64_decode) {
        Ok(access_key) => signer(state, identities, &access_key).map(Some),
        Err(AuthError::Query(_)) => {
            let message = "Bucket POST must contain the fields that authenticate it: policy, x-amz-algorithm, x-amz-credential, x-amz-date and x-amz-signature.";
            Err(S3Error::new(ErrorCode::InvalidArgument, message))
        }
        Err(error) => Err(auth_error(&error)),
    }
}

pub(super) fn auth_error(error: &AuthError) -> S3Error {
    let mut out = named(error.code_name(), error.message());
    error.details(&mut |name, value| {
        out = std::mem::replace(&mut out, ErrorCode::AccessDenied.into()).with(name, value);
    });
    out
}
