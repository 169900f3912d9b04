//! Presigned URLs of signature version 2, which boto3 and aws cli 1 make by default in the older
//! regions.
//!
//! Invariant: a URL is accepted only when a constant-time comparison of signatures succeeds and its
//! lifetime is not over; an unknown access key takes the same path with a dummy secret. Version 2
//! is accepted in the query only, not in a header. Runs on any core. Source: S3 API reference,
//! "Signing and authenticating REST requests", version 2.

use aws_lc_rs::hmac;
use stria_http::{Head, Query, base64};
use subtle::ConstantTimeEq;

use crate::{
    crypto::SigningKey,
    error::{AuthError, Mismatch},
    payload::PayloadMode,
    verify::{Authenticated, DUMMY, SecretSource, Verified, check_token},
};

/// Query parameters that are signed, because they name a sub-resource or change the response.
const SIGNED_PARAMETERS: [&str; 35] = [
    "accelerate",
    "acl",
    "analytics",
    "cors",
    "defaultObjectAcl",
    "delete",
    "inventory",
    "lifecycle",
    "location",
    "logging",
    "metrics",
    "notification",
    "object-lock",
    "partNumber",
    "policy",
    "replication",
    "requestPayment",
    "response-cache-control",
    "response-content-disposition",
    "response-content-encoding",
    "response-content-language",
    "response-content-type",
    "response-expires",
    "restore",
    "select",
    "select-type",
    "storageClass",
    "tagging",
    "torrent",
    "uploadId",
    "uploads",
    "versionId",
    "versioning",
    "versions",
    "website",
];

/// Whether version 2 signs the query parameter `name`. The holder of a URL can add any other
/// parameter, and the signature stays valid.
#[must_use]
pub fn is_signed_in_v2(name: &str) -> bool {
    SIGNED_PARAMETERS.contains(&name)
}

/// The unverified signature fields of a version 2 presigned URL, as sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PresignedV2 {
    /// The query parameter `AWSAccessKeyId`.
    pub access_key: Box<str>,
    /// The query parameter `Signature`, in base64.
    pub signature: Box<str>,
    /// The query parameter `Expires`, in seconds since 1970.
    pub expires_unix_s: u64,
}

/// Verifies a presigned URL of version 2. `virtual_bucket` is the bucket in the host name; `None`
/// when the bucket is in the path.
///
/// # Errors
/// `Expired`, `UnknownAccessKey`, `SignatureDoesNotMatch`, `InvalidToken`, `BadUri`; `QueryV2` for
/// a repeated parameter.
pub(crate) fn verify_v2(
    secrets: &dyn SecretSource,
    head: &Head,
    claim: &PresignedV2,
    virtual_bucket: Option<&str>,
    now_unix_s: u64,
) -> Result<Authenticated, AuthError> {
    if now_unix_s > claim.expires_unix_s {
        let expired_unix_s = claim.expires_unix_s;
        return Err(AuthError::Expired { expires_s: 0, expired_unix_s, server_unix_s: now_unix_s });
    }
    let mut text = string_to_sign(head, claim, virtual_bucket, b"")?;
    let found = secrets.secret(&claim.access_key);
    let secret = found.unwrap_or(DUMMY);
    let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret.key);
    let is_signed = |text: &[u8]| {
        let encoded = base64::encode(hmac::sign(&key, text).as_ref());
        bool::from(encoded.as_bytes().ct_eq(claim.signature.as_bytes()))
    };
    let mut same = is_signed(&text);
    let is_bucket = virtual_bucket.is_none() && head.path().len() > 1 && !head.path()[1..].contains(&b'/');
    if !same && is_bucket {
        // boto3 signs the path of a bucket with a slash after it, and sends it without.
        text = string_to_sign(head, claim, virtual_bucket, b"/")?;
        same = is_signed(&text);
    }
    if found.is_none() {
        return Err(secrets.unknown_key(&claim.access_key));
    }
    if !same {
        return Err(AuthError::SignatureDoesNotMatch(Box::new(Mismatch {
            access_key: claim.access_key.clone(),
            string_to_sign: text.into(),
            signature_provided: claim.signature.clone(),
            canonical_request: Box::default(),
        })));
    }
    check_token(head, secret.session_token)?;
    Ok(Authenticated::Signed(Verified {
        access_key: claim.access_key.clone(),
        scope: Box::default(),
        amz_date: [b'0'; 16],
        seed_signature: [b'0'; crate::HEX_BYTES],
        // This key is never used: no body of a request in version 2 has signed chunks.
        signing_key: SigningKey::derive(&[], "", "", ""),
        payload: PayloadMode::Unsigned.checked(head)?,
        presigned: true,
    }))
}

/// Writes the string that version 2 signs: method, Content-MD5, Content-Type, expiry, `x-amz-`
/// headers and the resource. A header that is missing is taken from the query, where SDKs put the
/// headers that they sign.
fn string_to_sign(
    head: &Head,
    claim: &PresignedV2,
    virtual_bucket: Option<&str>,
    behind_path: &[u8],
) -> Result<Vec<u8>, AuthError> {
    let query = Query::new(head.query());
    let pairs: Vec<_> = query.decoded().collect::<Result<_, _>>().map_err(|_| AuthError::BadUri)?;
    let value = |name: &str| {
        let parameter = || pairs.iter().find(|(known, _)| known.eq_ignore_ascii_case(name.as_bytes()));
        head.get(name).map(<[u8]>::to_vec).or_else(|| parameter().map(|(_, value)| value.to_vec()))
    };
    let mut text = head.method_bytes().to_vec();
    for line in [value("content-md5"), value("content-type"), Some(claim.expires_unix_s.to_string().into())] {
        text.push(b'\n');
        text.extend_from_slice(line.as_deref().unwrap_or_default().trim_ascii());
    }
    text.push(b'\n');
    let lower = |name: &[u8]| String::from_utf8_lossy(name).to_ascii_lowercase();
    let is_amz = |name: &String| name.starts_with("x-amz-");
    let mut headers: Vec<String> = pairs.iter().map(|(name, _)| lower(name)).filter(is_amz).collect();
    headers.sort_unstable();
    // Of two parameters with the same name only the first would be signed, but both would be used.
    if headers.windows(2).any(|pair| pair[0] == pair[1]) {
        return Err(AuthError::QueryV2);
    }
    headers.extend(head.headers().map(|(name, _)| lower(name)).filter(is_amz));
    headers.sort_unstable();
    headers.dedup();
    for name in headers {
        let lines: Vec<&[u8]> = head.get_all(&name).collect();
        let joined = if lines.is_empty() { value(&name).unwrap_or_default() } else { lines.join(&b","[..]) };
        text.extend_from_slice(&[name.as_bytes(), b":", joined.trim_ascii(), b"\n"].concat());
    }
    if let Some(bucket) = virtual_bucket {
        text.extend_from_slice(&[b"/", bucket.as_bytes()].concat());
    }
    text.extend_from_slice(head.path());
    text.extend_from_slice(behind_path);
    let mut signed: Vec<_> = pairs
        .iter()
        .filter(|(name, _)| SIGNED_PARAMETERS.iter().any(|known| known.as_bytes() == &**name))
        .collect();
    signed.sort_unstable();
    for (at, (name, value)) in signed.into_iter().enumerate() {
        text.push(if at == 0 { b'?' } else { b'&' });
        text.extend_from_slice(name);
        if !value.is_empty() {
            text.push(b'=');
            text.extend_from_slice(value);
        }
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::OneKey;

    const SECRETS: OneKey<'_> =
        OneKey { access_key: "AKIAIOSFODNN7EXAMPLE", secret: "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY" };

    /// The example of the documentation, "Query string request authentication alternative".
    fn example(query: &str) -> Result<(), AuthError> {
        let text = format!(
            "GET /photos/puppy.jpg?AWSAccessKeyId=AKIAIOSFODNN7EXAMPLE&Signature=NpgCjnDzrM%2BWFzoENXmpNDUsSn8%3D&Expires=1175139620{query} HTTP/1.1\r\nHost: johnsmith.s3.amazonaws.com\r\n\r\n"
        );
        let (head, _) = stria_http::head::parse(text.as_bytes()).expect("good").expect("whole");
        let crate::auth::AuthKind::PresignedV2(claim) =
            crate::auth::parse_auth(&head, Query::new(head.query())).expect("a claim")
        else {
            panic!("no URL of version 2");
        };
        verify_v2(&SECRETS, &head, &claim, Some("johnsmith"), 1_175_139_620).map(drop)
    }

    #[test]
    fn documentation_example() {
        assert_eq!(example(""), Ok(()));
        assert_eq!(example("&x-other=1"), Ok(()), "what is not signed may be added");
        for added in ["&acl", "&response-content-type=text%2Fhtml", "&x-amz-acl=public-read"] {
            assert!(matches!(example(added), Err(AuthError::SignatureDoesNotMatch(_))), "{added}");
        }
    }
}
