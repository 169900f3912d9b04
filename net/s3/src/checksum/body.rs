//! The checksums that a request announces for its body, and the hashing that verifies them.
//!
//! Invariant: [`BodyHasher::finish`] succeeds only if every digest the client gave, in a header or
//! in a trailer, equals the computed one. Runs on the accepting core.

use std::mem::take;

use stria_hashlanes::{BufferHashes, Md5, Sha256, Sha256Span};
use stria_http::Head;

use super::{Algorithm, Checksum, Digest, Hasher};
use crate::code::ErrorCode;
use crate::error::S3Error;

/// Where a request carries the checksum of its body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expected {
    /// The client sends no checksum; the server adds its default.
    Nothing,
    /// A header carries this checksum.
    Value(Checksum),
    /// The trailer carries a checksum of this algorithm, under the name [`Algorithm::header`].
    Trailer(Algorithm),
}

/// The checksum headers of a request with a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestChecksums {
    /// The MD5 in the header Content-MD5; `None` when the request has no such header.
    pub content_md5: Option<Checksum>,
    /// The checksum of the one header or trailer `x-amz-checksum-*` that a request may have.
    pub expected: Expected,
}

const MULTIPLE: &str = "Expecting a single x-amz-checksum- header. Multiple checksum Types are not allowed.";

/// Headers that begin with `x-amz-checksum-` like those with a checksum, but carry none.
const OTHER_CHECKSUM_HEADERS: [&str; 3] =
    ["x-amz-checksum-algorithm", "x-amz-checksum-mode", "x-amz-checksum-type"];

impl RequestChecksums {
    /// Reads only Content-MD5, for a request whose other checksums do not describe its body.
    ///
    /// # Errors
    /// `InvalidDigest` if the header is repeated or malformed.
    pub fn only_md5(head: &Head) -> Result<Self, S3Error> {
        let content_md5 = match head.get_single("content-md5").map_err(|_| ErrorCode::InvalidDigest)? {
            None => None,
            Some(text) => Some(Checksum::parse(Algorithm::Md5, text).ok_or(ErrorCode::InvalidDigest)?),
        };
        Ok(Self { content_md5, expected: Expected::Nothing })
    }

    /// Reads the checksum headers of a request. `has_trailer` says whether a trailer section
    /// follows the body.
    ///
    /// # Errors
    /// `InvalidDigest` for a malformed Content-MD5, `InvalidRequest` for the other headers,
    /// `NotImplemented` for an algorithm that this server does not know.
    pub fn parse(head: &Head, has_trailer: bool) -> Result<Self, S3Error> {
        let content_md5 = Self::only_md5(head)?.content_md5;
        let expected = match (in_header(head)?, in_trailer(head, has_trailer)?) {
            (Some(_), Some(_)) => return Err(S3Error::new(ErrorCode::InvalidRequest, MULTIPLE)),
            (Some(checksum), None) => Expected::Value(checksum),
            (None, Some(algorithm)) => Expected::Trailer(algorithm),
            (None, None) => Expected::Nothing,
        };
        let checksums = Self { content_md5, expected };
        checksums.check_sdk_algorithm(head)?;
        Ok(checksums)
    }

    /// The algorithm of the client's checksum; `None` when the client sends no checksum.
    #[must_use]
    pub fn algorithm(&self) -> Option<Algorithm> {
        match self.expected {
            Expected::Nothing => None,
            Expected::Value(checksum) => Some(checksum.algorithm),
            Expected::Trailer(algorithm) => Some(algorithm),
        }
    }

    fn check_sdk_algorithm(&self, head: &Head) -> Result<(), S3Error> {
        let Some(name) = head.get("x-amz-sdk-checksum-algorithm") else {
            return Ok(());
        };
        let message = match (Algorithm::from_name(name), self.algorithm()) {
            (Some(named), Some(given)) if named == given => return Ok(()),
            (Some(_), None) => {
                // Content-MD5 is enough for the operations that demand a checksum of any kind.
                if self.content_md5.is_some() {
                    return Ok(());
                }
                "x-amz-sdk-checksum-algorithm specified, but no corresponding x-amz-checksum-* or x-amz-trailer headers were found."
            }
            _ => "Value for x-amz-sdk-checksum-algorithm header is invalid.",
        };
        Err(S3Error::new(ErrorCode::InvalidRequest, message))
    }
}

fn in_header(head: &Head) -> Result<Option<Checksum>, S3Error> {
    let mut found = None;
    for (name, value) in head.headers() {
        let like = name.get(..15).is_some_and(|start| start.eq_ignore_ascii_case(b"x-amz-checksum-"));
        if !like || OTHER_CHECKSUM_HEADERS.iter().any(|other| name.eq_ignore_ascii_case(other.as_bytes())) {
            continue;
        }
        let Some(algorithm) = Algorithm::from_header(name) else {
            // A checksum that the server cannot verify is refused, not ignored.
            return Err(S3Error::from(ErrorCode::NotImplemented).with("Header", name));
        };
        if found.is_some() {
            return Err(S3Error::new(ErrorCode::InvalidRequest, MULTIPLE));
        }
        let checksum = Checksum::parse(algorithm, value)
            .ok_or(S3Error::new(ErrorCode::InvalidRequest, algorithm.row().bad_header))?;
        found = Some(checksum);
    }
    Ok(found)
}

fn in_trailer(head: &Head, has_trailer: bool) -> Result<Option<Algorithm>, S3Error> {
    let mut found = None;
    for name in head.get_all("x-amz-trailer").flat_map(|value| value.split(|&b| b == b',')) {
        let name = name.trim_ascii();
        if name.is_empty() {
            continue;
        }
        let Some(algorithm) = Algorithm::from_header(name).filter(|_| has_trailer) else {
            let message = "The value specified in the x-amz-trailer header is not supported";
            return Err(S3Error::new(ErrorCode::InvalidRequest, message));
        };
        if found.replace(algorithm).is_some() {
            return Err(S3Error::new(ErrorCode::InvalidRequest, MULTIPLE));
        }
    }
    Ok(found)
}

/// Computes all digests that one body needs: MD5, checksum and SHA-256.
pub struct BodyHasher {
    request: RequestChecksums,
    payload_sha256: Option<[u8; 32]>,
    md5: Md5,
    /// Computes the checksum; `None` when the checksum is the MD5, which the entity tag needs
    /// anyway.
    checksum: Option<Hasher>,
    /// Computes the SHA-256; `None` when the request announces none, or when the checksum is
    /// SHA-256 anyway.
    sha256: Option<Hasher>,
    /// Computes the CRC64NVME beside another checksum; in a box, because only few parts of uploads
    /// need it.
    crc64nvme: Option<Box<Hasher>>,
}

/// The digests of a body that was verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BodyDigests {
    /// The MD5 of the body, for the entity tag.
    pub md5: [u8; 16],
    /// The checksum of the body, by the client's algorithm or else by the default one.
    pub checksum: Checksum,
    /// The CRC64NVME of the body, if [`BodyHasher::with_crc64nvme`] asked for it and it is not the
    /// checksum anyway.
    pub crc64nvme: Option<[u8; 8]>,
    /// The SHA-256 of the body, if [`BodyHasher::with_sha256`] or the request asked for it.
    pub sha256: Option<[u8; 32]>,
}

impl BodyHasher {
    /// Makes the hasher for a body. `payload_sha256` is the SHA-256 that the body must have
    /// (`x-amz-content-sha256`); `default` is the checksum algorithm for a client that sends no
    /// checksum.
    #[must_use]
    pub fn new(request: RequestChecksums, payload_sha256: Option<[u8; 32]>, default: Algorithm) -> Self {
        let algorithm = request.algorithm().unwrap_or(default);
        let sha256_apart = payload_sha256.is_some() && algorithm != Algorithm::Sha256;
        Self {
            request,
            payload_sha256,
            md5: Md5::new(),
            checksum: (algorithm != Algorithm::Md5).then(|| Hasher::new(algorithm)),
            sha256: sha256_apart.then(|| Hasher::new(Algorithm::Sha256)),
            crc64nvme: None,
        }
    }

    /// Makes the hasher compute the CRC64NVME too, whatever checksum the client sends. Parts of
    /// uploads need this, because the checksum of the whole object may be a CRC64NVME although the
    /// client sent another checksum for the part.
    #[must_use]
    pub fn with_crc64nvme(mut self) -> Self {
        let is_checksum = matches!(self.checksum, Some(Hasher::Crc(Algorithm::Crc64Nvme, _)));
        self.crc64nvme = (!is_checksum).then(|| Box::new(Hasher::new(Algorithm::Crc64Nvme)));
        self
    }

    /// Makes the hasher compute the SHA-256 too, whatever the client sends.
    #[must_use]
    pub fn with_sha256(mut self) -> Self {
        self.sha256.get_or_insert_with(|| Hasher::new(Algorithm::Sha256));
        self
    }

    /// Hashes the next bytes of the payload.
    pub fn update(&mut self, bytes: &[u8]) {
        self.md5.update(bytes);
        self.sha256_streams().for_each(|stream| stream.update(bytes));
        self.update_others(bytes);
    }

    /// Like [`Self::update`], but without MD5 and SHA-256, which [`Self::lend`] hands out.
    pub fn update_others(&mut self, bytes: &[u8]) {
        let hashers = self.checksum.iter_mut().chain(self.crc64nvme.as_deref_mut());
        hashers.filter(|hasher| !matches!(hasher, Hasher::Sha256(_))).for_each(|hasher| hasher.update(bytes));
    }

    /// Takes out the streams that are faster in SIMD lanes, for the next `bytes` of the payload.
    /// They must be [given back](Self::give_back) before any other call.
    pub fn lend(&mut self, bytes: usize) -> BufferHashes {
        let spans = self.sha256_streams().map(|stream| Sha256Span { sha256: take(stream), range: 0..bytes });
        BufferHashes { spans: spans.collect(), md5: take(&mut self.md5) }
    }

    /// Continues the streams of [`Self::lend`]. Returns the spans that the caller has appended.
    pub fn give_back(&mut self, hashes: BufferHashes) -> Vec<Sha256Span> {
        self.md5 = hashes.md5;
        let mut spans = hashes.spans.into_iter();
        self.sha256_streams().zip(&mut spans).for_each(|(stream, span)| *stream = span.sha256);
        spans.collect()
    }

    fn sha256_streams(&mut self) -> impl Iterator<Item = &mut Sha256> {
        let hashers = self.checksum.iter_mut().chain(&mut self.sha256);
        hashers.filter_map(|hasher| if let Hasher::Sha256(stream) = hasher { Some(stream) } else { None })
    }

    /// Compares the computed digests with all that the client announced. `trailer` gives a
    /// trailer's value by its lower-case name.
    ///
    /// # Errors
    /// `XAmzContentSHA256Mismatch`, `BadDigest`, or `InvalidRequest` for a malformed trailer.
    pub fn finish<'t>(self, trailer: &dyn Fn(&str) -> Option<&'t [u8]>) -> Result<BodyDigests, S3Error> {
        let md5 = self.md5.finish();
        let md5_digest = Digest::of(&md5);
        let of_md5 = Checksum { algorithm: Algorithm::Md5, digest: md5_digest };
        let checksum = self.checksum.map_or(of_md5, Hasher::finish);
        let sha256 = Some(self.sha256.map_or(checksum, Hasher::finish))
            .filter(|computed| computed.algorithm == Algorithm::Sha256)
            .and_then(|computed| computed.digest.as_bytes().try_into().ok());
        if self.payload_sha256.is_some() && self.payload_sha256 != sha256 {
            return Err(ErrorCode::XAmzContentSHA256Mismatch.into());
        }
        if self.request.content_md5.is_some_and(|expected| expected.digest != md5_digest) {
            let message = "The Content-MD5 you specified did not match what we received.";
            return Err(S3Error::new(ErrorCode::BadDigest, message));
        }
        let expected = match self.request.expected {
            Expected::Nothing => None,
            Expected::Value(expected) => Some(expected),
            Expected::Trailer(algorithm) => {
                let value = trailer(algorithm.header()).ok_or(ErrorCode::MalformedTrailerError)?;
                let bad = S3Error::new(ErrorCode::InvalidRequest, algorithm.row().bad_trailer);
                Some(Checksum::parse(algorithm, value).ok_or(bad)?)
            }
        };
        if expected.is_some_and(|expected| expected != checksum) {
            return Err(S3Error::new(ErrorCode::BadDigest, checksum.algorithm.row().mismatch));
        }
        let crc64nvme = self
            .crc64nvme
            .map(|hasher| hasher.finish().digest.as_bytes().try_into().expect("a CRC64NVME has 8 bytes"));
        Ok(BodyDigests { md5, checksum, crc64nvme, sha256 })
    }
}
