//! Verifies signatures of browser forms: they sign the policy, which is a field of the form.
//!
//! Invariant: an access key is given back only after a constant-time comparison succeeded; an
//! unknown one takes the same path with a dummy secret. Runs on any core. Source: AWS S3 API
//! reference, "Authenticating requests in browser-based uploads using POST", for both signature
//! versions.

use aws_lc_rs::hmac;
use subtle::ConstantTimeEq;

use crate::{
    ALGORITHM,
    auth::Credential,
    crypto::SigningKey,
    error::{AuthError, Fault, Mismatch},
    verify::{DUMMY, SecretSource},
};

/// The authentication fields of a browser form, as sent.
#[derive(Clone, Copy, Debug, Default)]
pub struct FormSignature<'f> {
    /// The field `policy`, still in base64: these very bytes are signed.
    pub policy: &'f [u8],
    /// The field `x-amz-algorithm` of the form.
    pub algorithm: Option<&'f str>,
    /// The field `x-amz-credential` of the form.
    pub credential: Option<&'f str>,
    /// The field `x-amz-date` of the form.
    pub date: Option<&'f str>,
    /// The field `x-amz-signature` of the form, in hex.
    pub signature: Option<&'f str>,
    /// The field `x-amz-security-token` of the form.
    pub token: Option<&'f str>,
    /// The field `AWSAccessKeyId` of a form signed in version 2.
    pub access_key_v2: Option<&'f str>,
    /// The field `signature` of a form signed in version 2, in base64.
    pub signature_v2: Option<&'f str>,
}

/// Verifies the signature of a form's policy. Returns the access key that signed it.
///
/// # Errors
/// `Query` for a missing or malformed field, `UnknownAccessKey`, `InvalidToken`,
/// `SignatureDoesNotMatch`.
pub fn verify_form(
    secrets: &dyn SecretSource,
    form: &FormSignature<'_>,
    decode_base64: impl Fn(&[u8]) -> Option<Vec<u8>>,
) -> Result<Box<str>, AuthError> {
    let bad = |fault| AuthError::Query(fault);
    let (access_key, credential) = match (form.credential, form.access_key_v2) {
        (Some(text), _) => {
            if form.algorithm != Some(ALGORITHM) {
                return Err(bad(Fault::Algorithm));
            }
            let credential = Credential::parse(text.into()).ok_or(bad(Fault::Credential))?;
            if !form.date.is_some_and(|date| date.starts_with(credential.date())) {
                return Err(bad(Fault::Date));
            }
            (credential.access_key().to_owned(), Some(credential))
        }
        (None, Some(access_key)) => (access_key.to_owned(), None),
        (None, None) => return Err(bad(Fault::Credential)),
    };
    let found = secrets.secret(&access_key);
    let secret = found.unwrap_or(DUMMY);
    let provided = if credential.is_some() { form.signature } else { form.signature_v2 };
    let provided = provided.ok_or(bad(Fault::Signature))?;
    let same = match &credential {
        Some(credential) => {
            let key =
                SigningKey::derive(secret.key, credential.date(), credential.region(), credential.service());
            bool::from(key.sign_hex(&[form.policy]).as_slice().ct_eq(provided.as_bytes()))
        }
        None => {
            let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret.key);
            let expected = hmac::sign(&key, form.policy);
            let given = decode_base64(provided.as_bytes()).unwrap_or_default();
            bool::from(expected.as_ref().ct_eq(&given))
        }
    };
    if found.is_none() {
        return Err(secrets.unknown_key(&access_key));
    }
    if !same {
        return Err(AuthError::SignatureDoesNotMatch(Box::new(Mismatch {
            access_key: access_key.into(),
            string_to_sign: form.policy.into(),
            signature_provided: provided.into(),
            canonical_request: Box::default(),
        })));
    }
    let token_is_right = match (form.token.filter(|token| !token.is_empty()), secret.session_token) {
        (None, None) => true,
        (Some(given), Some(expected)) => bool::from(given.as_bytes().ct_eq(expected)),
        _ => false,
    };
    if token_is_right { Ok(access_key.into()) } else { Err(AuthError::InvalidToken) }
}
