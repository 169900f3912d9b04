//! Signature version 2: in presigned URLs, which boto3 and AWS CLI 1 make by default in the older
//! regions, and in the Authorization header of old clients.
//!
//! Invariant: a request is accepted only when a constant-time comparison of signatures succeeds and
//! its time is valid; an unknown access key takes the same path with a dummy secret. Runs on any
//! core. Source: S3 API reference, "Signing and authenticating REST requests", version 2.

use std::borrow::Cow;

use aws_lc_rs::hmac;
use stria_http::{Head, Query, base64};
use subtle::ConstantTimeEq;

use crate::{
    auth::request_date,
    crypto::SigningKey,
    error::{AuthError, Mismatch},
    payload::PayloadMode,
    verify::{
        Authenticated, DUMMY, SecretSource, Verified, VerifyOptions, check_skew, check_token,
        payload_without_signing_key,
    },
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

/// Returns the text after the scheme if `authorization` is a header of version 2.
pub(crate) fn header_credentials(authorization: &[u8]) -> Option<&[u8]> {
    let rest = authorization.strip_prefix(b"AWS")?;
    matches!(rest.first(), None | Some(b' ' | b'\t')).then_some(rest.trim_ascii())
}

/// Whether a request claims a signature of version 2, in its URL or in its Authorization header.
#[must_use]
pub fn claims_v2(head: &Head) -> bool {
    head.get("authorization").and_then(header_credentials).is_some()
        || Query::new(head.query()).contains("AWSAccessKeyId")
}

/// A signature of either form, with the parts of the signed text in which the forms differ.
struct ClaimV2<'a> {
    access_key: &'a str,
    signature: &'a str,
    /// The expiry of a URL, or the value of the header `Date`.
    time_line: Cow<'a, [u8]>,
    payload: PayloadMode,
    is_presigned: bool,
}

/// Verifies a presigned URL.
///
/// # Errors
/// `Expired`, `QueryV2` for a repeated parameter, and those of [`verify_claim`].
pub(crate) fn verify_presigned(
    secrets: &dyn SecretSource,
    head: &Head,
    url: &PresignedV2,
    options: &VerifyOptions<'_>,
) -> Result<Authenticated, AuthError> {
    if options.now_unix_s > url.expires_unix_s {
        let expired_unix_s = url.expires_unix_s;
        return Err(AuthError::Expired { expires_s: 0, expired_unix_s, server_unix_s: options.now_unix_s });
    }
    let claim = ClaimV2 {
        access_key: &url.access_key,
        signature: &url.signature,
        time_line: url.expires_unix_s.to_string().into_bytes().into(),
        payload: PayloadMode::Unsigned.checked(head)?,
        is_presigned: true,
    };
    verify_claim(secrets, head, &claim, options.virtual_bucket)
}

/// Verifies an Authorization header, whose text after the scheme is `credentials`.
///
/// # Errors
/// `HeaderV2`, `MissingDate`, `Skewed`, `StreamingNeedsSignature`, and those of [`verify_claim`].
pub(crate) fn verify_header(
    secrets: &dyn SecretSource,
    head: &Head,
    credentials: &[u8],
    options: &VerifyOptions<'_>,
) -> Result<Authenticated, AuthError> {
    // An access key may contain a colon, but base64 does not.
    let parts = std::str::from_utf8(credentials).ok().and_then(|text| text.rsplit_once(':'));
    let (access_key, signature) = parts.ok_or(AuthError::HeaderV2)?;
    // A date before 1970 is parsed as zero. S3 calls it invalid, not skewed.
    let unix_s = Some(request_date(head)?).filter(|unix_s| *unix_s > 0).ok_or(AuthError::MissingDate)?;
    check_skew(unix_s, options.now_unix_s)?;
    // `x-amz-date` replaces `Date`, and is signed with the other `x-amz-` headers.
    let date = head.get("date").filter(|_| !head.contains("x-amz-date"));
    let claim = ClaimV2 {
        access_key,
        signature,
        time_line: date.unwrap_or_default().into(),
        payload: payload_without_signing_key(head)?,
        is_presigned: false,
    };
    verify_claim(secrets, head, &claim, options.virtual_bucket)
}

/// Compares the signatures. `virtual_bucket` is the bucket in the host name; `None` when the bucket
/// is in the path.
///
/// # Errors
/// `UnknownAccessKey`, `SignatureDoesNotMatch`, `InvalidToken`, `BadUri`.
fn verify_claim(
    secrets: &dyn SecretSource,
    head: &Head,
    claim: &ClaimV2<'_>,
    virtual_bucket: Option<&str>,
) -> Result<Authenticated, AuthError> {
    let mut text = string_to_sign(head, claim, virtual_bucket, b"")?;
    let found = secrets.secret(claim.access_key);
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
        return Err(secrets.unknown_key(claim.access_key));
    }
    if !same {
        return Err(AuthError::SignatureDoesNotMatch(Box::new(Mismatch {
            access_key: claim.access_key.into(),
            string_to_sign: text.into(),
            signature_provided: claim.signature.into(),
            canonical_request: Box::default(),
        })));
    }
    check_token(head, secret.session_token)?;
    Ok(Authenticated::Signed(Verified {
        access_key: claim.access_key.into(),
        scope: Box::default(),
        amz_date: [b'0'; 16],
        seed_signature: [b'0'; crate::HEX_BYTES],
        // This key is never used: no body of a request in version 2 has signed chunks.
        signing_key: SigningKey::derive(&[], "", "", ""),
        payload: claim.payload,
        presigned: claim.is_presigned,
    }))
}

/// Writes the string that version 2 signs: method, Content-MD5, Content-Type, time, `x-amz-`
/// headers and the resource. In a presigned URL, a header that is missing is taken from the query,
/// where SDKs put the headers that they sign.
fn string_to_sign(
    head: &Head,
    claim: &ClaimV2<'_>,
    virtual_bucket: Option<&str>,
    behind_path: &[u8],
) -> Result<Vec<u8>, AuthError> {
    let query = Query::new(head.query());
    let pairs: Vec<_> = query.decoded().collect::<Result<_, _>>().map_err(|_| AuthError::BadUri)?;
    let moved_headers = if claim.is_presigned { &pairs[..] } else { &[] };
    let value = |name: &str| {
        let parameter =
            || moved_headers.iter().find(|(known, _)| known.eq_ignore_ascii_case(name.as_bytes()));
        head.get(name).map(<[u8]>::to_vec).or_else(|| parameter().map(|(_, value)| value.to_vec()))
    };
    let mut text = head.method_bytes().to_vec();
    for line in [value("content-md5"), value("content-type"), Some(claim.time_line.to_vec())] {
        text.push(b'\n');
        text.extend_from_slice(line.as_deref().unwrap_or_default().trim_ascii());
    }
    text.push(b'\n');
    let lower = |name: &[u8]| String::from_utf8_lossy(name).to_ascii_lowercase();
    let is_amz = |name: &String| name.starts_with("x-amz-");
    let mut headers: Vec<String> = moved_headers.iter().map(|(name, _)| lower(name)).filter(is_amz).collect();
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
    use crate::{KeyCache, OneKey, RegionPolicy, verify};

    const SECRETS: OneKey<'_> =
        OneKey { access_key: "AKIAIOSFODNN7EXAMPLE", secret: "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY" };
    /// The time of the documentation's examples of headers, and its text.
    const EXAMPLE_UNIX_S: u64 = 1_175_024_202;
    const DATE: &str = "Tue, 27 Mar 2007 19:36:42 +0000";

    /// Verifies a GET of an object in a virtual-hosted bucket.
    fn verify_get(query: &str, lines: &str, now_unix_s: u64) -> Result<PayloadMode, AuthError> {
        let text = format!(
            "GET /photos/puppy.jpg?{query} HTTP/1.1\r\nHost: johnsmith.s3.amazonaws.com\r\n{lines}\r\n"
        );
        let (head, _) = stria_http::head::parse(text.as_bytes()).expect("good").expect("whole");
        let options = VerifyOptions {
            now_unix_s,
            region: RegionPolicy::Any,
            service: "s3",
            virtual_bucket: Some("johnsmith"),
            refuses_v2: false,
            accepts_header_v2: true,
        };
        assert!(claims_v2(&head));
        verify(&mut KeyCache::new(), &SECRETS, &head, &options).map(|who| who.payload())
    }

    /// Returns the Authorization line for the example's GET. `middle` is the signed text between
    /// the content type and the resource.
    fn authorization(middle: &str) -> String {
        let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, SECRETS.secret.as_bytes());
        let text = format!("GET\n\n\n{middle}\n/johnsmith/photos/puppy.jpg");
        let signature = base64::encode(hmac::sign(&key, text.as_bytes()).as_ref());
        format!("Authorization: AWS {}:{signature}\r\n", SECRETS.access_key)
    }

    fn is_mismatch(outcome: &Result<PayloadMode, AuthError>) -> bool {
        matches!(outcome, Err(AuthError::SignatureDoesNotMatch(_)))
    }

    /// The example of the documentation, "Query string request authentication alternative".
    #[test]
    fn documented_url_is_accepted() {
        let signed = "AWSAccessKeyId=AKIAIOSFODNN7EXAMPLE&Signature=NpgCjnDzrM%2BWFzoENXmpNDUsSn8%3D&Expires=1175139620";
        let example = |added: &str| verify_get(&format!("{signed}{added}"), "", 1_175_139_620);
        assert_eq!(example(""), Ok(PayloadMode::Unsigned));
        assert_eq!(example("&x-other=1"), Ok(PayloadMode::Unsigned), "what is not signed may be added");
        for added in ["&acl", "&response-content-type=text%2Fhtml", "&x-amz-acl=public-read"] {
            assert!(is_mismatch(&example(added)), "{added}");
        }
    }

    /// The example of the documentation, "Object GET".
    #[test]
    fn documented_header_is_accepted_for_15_minutes() {
        let lines = format!(
            "Date: {DATE}\r\nAuthorization: AWS AKIAIOSFODNN7EXAMPLE:bWq2s1WEIj+Ydj0vQ697zp+IXMU=\r\n"
        );
        assert_eq!(verify_get("", &lines, EXAMPLE_UNIX_S + 900), Ok(PayloadMode::Unsigned));
        for now_unix_s in [EXAMPLE_UNIX_S - 901, EXAMPLE_UNIX_S + 901] {
            assert!(matches!(verify_get("", &lines, now_unix_s), Err(AuthError::Skewed { .. })));
        }
        assert!(is_mismatch(&verify_get("acl", &lines, EXAMPLE_UNIX_S)));
        for added in ["x-amz-acl: private", "content-type: a/b", "x-amz-date: 20070327T193642Z"] {
            assert!(is_mismatch(&verify_get("", &format!("{lines}{added}\r\n"), EXAMPLE_UNIX_S)), "{added}");
        }
    }

    #[test]
    fn x_amz_date_replaces_date() {
        let signed = authorization(&format!("\nx-amz-date:{DATE}"));
        let lines = format!("Date: Wed, 28 Mar 2007 19:36:42 GMT\r\nX-Amz-Date: {DATE}\r\n{signed}");
        assert_eq!(verify_get("", &lines, EXAMPLE_UNIX_S), Ok(PayloadMode::Unsigned));
        assert!(matches!(verify_get("", &lines, EXAMPLE_UNIX_S + 86_400), Err(AuthError::Skewed { .. })));
        assert_eq!(verify_get("", &authorization(""), EXAMPLE_UNIX_S), Err(AuthError::MissingDate));
    }

    /// Only presigned URLs have their parameters turned into headers, so the header would be lost.
    #[test]
    fn a_signed_header_cannot_move_into_the_query() {
        let lines = format!("Date: {DATE}\r\n{}", authorization(&format!("{DATE}\nx-amz-acl:private")));
        assert!(verify_get("", &format!("{lines}x-amz-acl: private\r\n"), EXAMPLE_UNIX_S).is_ok());
        assert!(is_mismatch(&verify_get("x-amz-acl=private", &lines, EXAMPLE_UNIX_S)));
    }

    #[test]
    fn a_payload_hash_counts_and_signed_chunks_are_refused() {
        let with_payload = |value: &str| {
            let signed = authorization(&format!("{DATE}\nx-amz-content-sha256:{value}"));
            verify_get(
                "",
                &format!("Date: {DATE}\r\nx-amz-content-sha256: {value}\r\n{signed}"),
                EXAMPLE_UNIX_S,
            )
        };
        assert_eq!(with_payload(&"07".repeat(32)), Ok(PayloadMode::Hex([7; 32])));
        assert_eq!(
            with_payload("STREAMING-AWS4-HMAC-SHA256-PAYLOAD"),
            Err(AuthError::StreamingNeedsSignature)
        );
    }

    #[test]
    fn malformed_headers_and_unknown_keys_are_refused() {
        for (value, expected) in [
            ("AWS", AuthError::HeaderV2),
            ("AWS key", AuthError::HeaderV2),
            ("AWS\ta:b:c2ln", AuthError::UnknownAccessKey("a:b".into())),
        ] {
            let lines = format!("Date: {DATE}\r\nAuthorization: {value}\r\n");
            assert_eq!(verify_get("", &lines, EXAMPLE_UNIX_S), Err(expected), "{value}");
        }
    }
}
