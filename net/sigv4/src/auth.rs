//! Reads from a head how the request claims to be authenticated: not at all, by a signed header, or
//! by a presigned URL.
//!
//! Invariant: a request makes exactly one claim; two claims, half a claim or a claim in an unknown
//! scheme is an error, never "anonymous". Nothing is verified here. Runs on any core.

use std::borrow::Cow;
use std::ops::Range;

use stria_base::limits::PRESIGN_SECONDS_MAX;
use stria_http::percent::{Plus, decode};
use stria_http::{Head, Query, date};

use crate::error::{AuthError, Fault};
use crate::v2::{PresignedV2, header_credentials};
use crate::{ALGORITHM, HEX_BYTES, TERMINATOR};

/// The credential of a signature: `access-key/date/region/service/aws4_request`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credential<'h> {
    text: Cow<'h, str>,
    /// Offsets in the text at which access key, date, region and service end.
    ends: [usize; 4],
}

impl<'h> Credential<'h> {
    /// Parses a credential; `None` when it is malformed. The access key may contain `/`: the
    /// scope's four parts are cut from the end.
    #[must_use]
    pub fn parse(text: Cow<'h, str>) -> Option<Self> {
        let mut ends = [0; 4];
        let mut end = text.len();
        for slot in ends.iter_mut().rev() {
            end = text.as_bytes()[..end].iter().rposition(|&b| b == b'/')?;
            *slot = end;
        }
        let credential = Self { text, ends };
        let date = credential.date();
        let good = &credential.text[credential.ends[3] + 1..] == TERMINATOR
            && !credential.access_key().is_empty()
            && date.len() == 8
            && date.bytes().all(|b| b.is_ascii_digit())
            && !credential.service().is_empty()
            && all_bytes(&credential.text, |b| b.is_ascii_graphic());
        good.then_some(credential)
    }

    fn part(&self, range: Range<usize>) -> &str {
        &self.text[range]
    }

    /// The whole text of the credential.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }
    /// The access key that the credential names.
    #[must_use]
    pub fn access_key(&self) -> &str {
        self.part(0..self.ends[0])
    }
    /// The date of the scope, as `YYYYMMDD`.
    #[must_use]
    pub fn date(&self) -> &str {
        self.part(self.ends[0] + 1..self.ends[1])
    }
    /// The region of the scope; may be empty.
    #[must_use]
    pub fn region(&self) -> &str {
        self.part(self.ends[1] + 1..self.ends[2])
    }
    /// The service of the scope; `s3` on the S3 port.
    #[must_use]
    pub fn service(&self) -> &str {
        self.part(self.ends[2] + 1..self.ends[3])
    }
    /// The scope of the credential: `date/region/service/aws4_request`.
    #[must_use]
    pub fn scope(&self) -> &str {
        &self.text[self.ends[0] + 1..]
    }
}

/// The unverified signature fields of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SignedRequest<'h> {
    /// The access key and the scope for which the client says it signed the request.
    pub credential: Credential<'h>,
    /// Names of the signed headers, as `a;b;c`: lower case, no name twice.
    pub signed_headers: Cow<'h, str>,
    /// The signature that the client sent, 64 hex digits.
    pub signature: Cow<'h, str>,
    /// The date of the request, as `20130524T000000Z`.
    pub amz_date: [u8; 16],
    /// The date of the request, in seconds since 1970.
    pub unix_s: u64,
}

/// How a request claims to be authenticated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthKind<'h> {
    /// The request has no signature.
    Anonymous,
    /// The request has a signature in its Authorization header.
    Header(SignedRequest<'h>),
    /// The request has a signature of version 4 in its query string: it came as a presigned URL.
    Presigned {
        /// The unverified signature fields of the URL.
        request: SignedRequest<'h>,
        /// How long the URL is valid from its date on, 1..=604,800 seconds.
        expires_s: u64,
    },
    /// The request has a signature of version 2 in its query string.
    PresignedV2(PresignedV2),
    /// The request has a signature of version 2 in its Authorization header. This is the text after
    /// the scheme, which has not been parsed.
    HeaderV2(&'h [u8]),
}

/// Reads from a request head how the request claims to be authenticated.
///
/// # Errors
/// [`AuthError`] when the claim is malformed, made twice, or in an unknown scheme.
pub fn parse_auth<'h>(head: &'h Head, query: Query<'h>) -> Result<AuthKind<'h>, AuthError> {
    let header = head.get_single("authorization").map_err(|_| AuthError::MultipleMechanisms)?;
    let params = Params::collect(query)?;
    match (header, params.signature_v4, params.signature_v2) {
        (Some(_), true, _) | (Some(_), _, true) | (None, true, true) => Err(AuthError::MultipleMechanisms),
        (Some(value), false, false) => match header_credentials(value) {
            Some(credentials) => Ok(AuthKind::HeaderV2(credentials)),
            None => parse_header(head, value).map(AuthKind::Header),
        },
        (None, true, false) => parse_presigned(params),
        (None, false, true) => parse_presigned_v2(query).map(AuthKind::PresignedV2),
        (None, false, false) => Ok(AuthKind::Anonymous),
    }
}

/// The authentication parameters of a query string.
#[derive(Default)]
struct Params<'h> {
    values: [Option<Cow<'h, str>>; PARAMS.len()],
    malformed: bool,
    signature_v4: bool,
    signature_v2: bool,
}

const PARAMS: [&str; 6] = [
    "X-Amz-Algorithm",
    "X-Amz-Credential",
    "X-Amz-Date",
    "X-Amz-Expires",
    "X-Amz-SignedHeaders",
    "X-Amz-Signature",
];

impl<'h> Params<'h> {
    fn collect(query: Query<'h>) -> Result<Self, AuthError> {
        let mut params = Self::default();
        for (name, value) in query.pairs() {
            let name = decode(name, Plus::Space).map_err(|_| AuthError::BadUri)?;
            if matches!(&*name, b"AWSAccessKeyId" | b"Signature") {
                params.signature_v2 = true;
            }
            let known = |param: &str| name.eq_ignore_ascii_case(param.as_bytes());
            let Some(at) = PARAMS.iter().position(|param| known(param)) else {
                continue;
            };
            let text = decode(value, Plus::Space).map_err(|_| AuthError::BadUri)?;
            let text = match text {
                Cow::Borrowed(bytes) => std::str::from_utf8(bytes).ok().map(Cow::Borrowed),
                Cow::Owned(bytes) => String::from_utf8(bytes).ok().map(Cow::Owned),
            };
            params.signature_v4 = true;
            // A parameter whose name has other upper and lower case letters is refused, because
            // other functions look for the parameters by their exact names.
            params.malformed |= params.values[at].is_some() || *name != *PARAMS[at].as_bytes();
            params.values[at] = Some(text.ok_or(AuthError::BadUri)?);
        }
        Ok(params)
    }
}

/// Reads the claim of a presigned URL of version 2: `AWSAccessKeyId`, `Signature` and `Expires`,
/// each once.
fn parse_presigned_v2(query: Query<'_>) -> Result<PresignedV2, AuthError> {
    let (mut access_key, mut signature, mut expires) = (None, None, None);
    for pair in query.decoded() {
        let (name, value) = pair.map_err(|_| AuthError::BadUri)?;
        let slot = match &*name {
            b"AWSAccessKeyId" => &mut access_key,
            b"Signature" => &mut signature,
            b"Expires" => &mut expires,
            _ => continue,
        };
        let text = String::from_utf8(value.into_owned()).map_err(|_| AuthError::BadUri)?;
        if slot.replace(text).is_some() {
            return Err(AuthError::QueryV2);
        }
    }
    let (Some(access_key), Some(signature), Some(expires)) = (access_key, signature, expires) else {
        return Err(AuthError::QueryV2);
    };
    let expires_unix_s = expires.parse().map_err(|_| AuthError::QueryV2)?;
    Ok(PresignedV2 { access_key: access_key.into(), signature: signature.into(), expires_unix_s })
}

fn parse_presigned(params: Params<'_>) -> Result<AuthKind<'_>, AuthError> {
    let fault = |fault| AuthError::Query(fault);
    if params.malformed {
        return Err(fault(Fault::Parts));
    }
    let [Some(algorithm), Some(credential), Some(date), Some(expires), Some(signed_headers), Some(signature)] =
        params.values
    else {
        return Err(fault(Fault::Parts));
    };
    if algorithm.starts_with("AWS4-ECDSA") {
        return Err(AuthError::UnsupportedVersion);
    }
    if algorithm != ALGORITHM {
        return Err(fault(Fault::Algorithm));
    }
    // S3 takes lifetimes from 1 second to a week; 0 is a mistake of the client that made the URL.
    let digits = expires.strip_prefix('-').unwrap_or(&expires);
    if digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return Err(fault(Fault::ExpiresNumber));
    }
    if expires.starts_with('-') {
        return Err(fault(Fault::ExpiresNegative));
    }
    let expires_s = expires.parse::<u64>().unwrap_or(u64::MAX);
    if expires_s > PRESIGN_SECONDS_MAX {
        return Err(fault(Fault::ExpiresTooLong));
    }
    let unix_s = date::parse_basic(date.as_bytes()).ok_or(fault(Fault::Date))?;
    let request = signed_request(credential, signed_headers, signature, unix_s).map_err(fault)?;
    Ok(AuthKind::Presigned { request, expires_s })
}

fn parse_header<'h>(head: &'h Head, value: &'h [u8]) -> Result<SignedRequest<'h>, AuthError> {
    let fault = |fault| AuthError::Header(fault);
    let value = std::str::from_utf8(value).map_err(|_| fault(Fault::Parts))?;
    let (scheme, rest) = value.split_once([' ', '\t']).unwrap_or((value, ""));
    match scheme {
        ALGORITHM => {}
        _ if scheme.starts_with("AWS4-ECDSA") => return Err(AuthError::UnsupportedVersion),
        _ => return Err(AuthError::UnsupportedScheme),
    }
    let (mut credential, mut signed_headers, mut signature) = (None, None, None);
    for part in rest.split(',') {
        let (name, value) = part.trim().split_once('=').ok_or(fault(Fault::Parts))?;
        let slot = match name.trim() {
            "Credential" => &mut credential,
            "SignedHeaders" => &mut signed_headers,
            "Signature" => &mut signature,
            _ => return Err(fault(Fault::Parts)),
        };
        if slot.replace(value.trim()).is_some() {
            return Err(fault(Fault::Parts));
        }
    }
    let (Some(credential), Some(signed_headers), Some(signature)) = (credential, signed_headers, signature)
    else {
        return Err(fault(Fault::Parts));
    };
    let unix_s = request_date(head)?;
    signed_request(credential.into(), signed_headers.into(), signature.into(), unix_s).map_err(fault)
}

/// The date of a request in seconds since 1970: from `x-amz-date`, else from `Date` in any of its
/// forms.
///
/// # Errors
/// [`AuthError::MissingDate`] if the header is absent, repeated or malformed.
pub fn request_date(head: &Head) -> Result<u64, AuthError> {
    let single = |name| head.get_single(name).map_err(|_| AuthError::MissingDate);
    let parsed = match single("x-amz-date")? {
        Some(text) => any_date(text),
        None => single("date")?.and_then(any_date),
    };
    parsed.ok_or(AuthError::MissingDate)
}

fn any_date(text: &[u8]) -> Option<u64> {
    date::parse_basic(text).or_else(|| date::parse_http(text)).or_else(|| date::parse_iso(text))
}

fn signed_request<'h>(
    credential: Cow<'h, str>,
    signed_headers: Cow<'h, str>,
    signature: Cow<'h, str>,
    unix_s: u64,
) -> Result<SignedRequest<'h>, Fault> {
    let credential = Credential::parse(credential).ok_or(Fault::Credential)?;
    if !signed_headers_are_good(&signed_headers) {
        return Err(Fault::SignedHeaders);
    }
    if signature.len() != HEX_BYTES || !all_bytes(&signature, |b| b.is_ascii_hexdigit()) {
        return Err(Fault::Signature);
    }
    let amz_date = date::format_basic(unix_s);
    if credential.date().as_bytes() != &amz_date[..8] {
        return Err(Fault::ScopeDate);
    }
    Ok(SignedRequest { credential, signed_headers, signature, amz_date, unix_s })
}

/// Whether `test` holds for all bytes of `text`. It has no early exit, so that the compiler
/// vectorizes it.
fn all_bytes(text: &str, test: impl Fn(u8) -> bool) -> bool {
    text.bytes().fold(true, |all, byte| all & test(byte))
}

fn signed_headers_are_good(list: &str) -> bool {
    if !all_bytes(list, |b| b.is_ascii_graphic() & !b.is_ascii_uppercase() & (b != b':')) {
        return false;
    }
    let names = || list.as_bytes().split(|&b| b == b';');
    let (mut previous, mut is_ascending) = (None, true);
    for (index, name) in names().enumerate() {
        if name.is_empty() || index >= stria_base::limits::HEADER_COUNT_MAX {
            return false;
        }
        is_ascending &= previous.replace(name) < Some(name);
    }
    // Most clients sort the list of signed headers, and an ascending list has no name twice.
    if is_ascending {
        return true;
    }
    let mut sorted: Vec<_> = names().collect();
    sorted.sort_unstable();
    sorted.windows(2).all(|pair| pair[0] != pair[1])
}
