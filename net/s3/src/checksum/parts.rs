//! Checksums and entity tags over the parts of a multipart upload.
//!
//! Invariant: a full-object checksum made from those of the parts equals the one over the whole
//! body; a composite checksum is a hash of digests and never passes for a full-object one. Runs on
//! any core.

use super::{Algorithm, Checksum, Hasher, crc_digest};

/// The data that the checksum of a multipart object covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ChecksumType {
    /// The checksum covers the whole body.
    FullObject,
    /// The checksum covers the digests of the parts, not the body itself.
    Composite,
}

impl ChecksumType {
    /// The name of the type in `x-amz-checksum-type`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::FullObject => "FULL_OBJECT",
            Self::Composite => "COMPOSITE",
        }
    }

    /// The checksum type with this name; `None` when there is none.
    #[must_use]
    pub fn from_name(name: &[u8]) -> Option<Self> {
        [Self::FullObject, Self::Composite].into_iter().find(|kind| kind.name().as_bytes() == name)
    }

    /// Whether a multipart upload may have this checksum type with `algorithm`.
    #[must_use]
    pub const fn allows(self, algorithm: Algorithm) -> bool {
        match algorithm {
            Algorithm::Crc32 | Algorithm::Crc32c => true,
            Algorithm::Crc64Nvme => matches!(self, Self::FullObject),
            // The checksum of the whole body follows from those of the parts for CRCs only.
            _ => matches!(self, Self::Composite),
        }
    }

    /// The checksum type of an upload that names only the algorithm.
    #[must_use]
    pub const fn default_for(algorithm: Algorithm) -> Self {
        match algorithm {
            Algorithm::Crc64Nvme => Self::FullObject,
            _ => Self::Composite,
        }
    }
}

/// The composite checksum of a multipart object: the hash of the parts' digests in order. Clients
/// see it with `-` and the number of parts after it. `None` without parts or when a part has
/// another algorithm.
#[must_use]
pub fn composite(algorithm: Algorithm, parts: &[Checksum]) -> Option<Checksum> {
    let mut hasher = Hasher::new(algorithm);
    for part in parts {
        if part.algorithm != algorithm {
            return None;
        }
        hasher.update(part.digest.as_bytes());
    }
    (!parts.is_empty()).then(|| hasher.finish())
}

/// The CRC of the whole body, from each part's CRC and length in bytes. `None` without parts, when
/// a part has another algorithm, or when the algorithm is no CRC.
#[must_use]
pub fn combine_full_object(algorithm: Algorithm, parts: &[(Checksum, u64)]) -> Option<Checksum> {
    let crc = algorithm.crc()?;
    let mut whole: Option<u64> = None;
    for (part, bytes) in parts {
        if part.algorithm != algorithm {
            return None;
        }
        let value = part.digest.as_bytes().iter().fold(0u64, |sum, &byte| sum << 8 | u64::from(byte));
        whole = Some(match whole {
            None => value,
            Some(before) => crc_fast::checksum_combine(crc, before, value, *bytes),
        });
    }
    whole.map(|value| Checksum { algorithm, digest: crc_digest(algorithm, value) })
}

/// The entity tag, without quotes, of a body that was put in one piece.
#[must_use]
pub fn etag(md5: &[u8; 16]) -> String {
    const_hex::encode(md5)
}

/// An entity tag as text that needs no allocation of its own: a listing shows a thousand of them.
#[derive(Clone, Copy)]
pub struct EtagText {
    /// The text of the entity tag with its quotes, which takes the first `len` bytes.
    bytes: [u8; ETAG_BYTES_MAX],
    len: u8,
}

/// Longest entity tag in bytes: quotes, 32 hex digits, a hyphen and the digits of a part count.
const ETAG_BYTES_MAX: usize = 2 + 32 + 1 + 5;

impl EtagText {
    /// Makes the entity tag for an MD5 and a number of parts, which is 0 for a body put in one
    /// piece.
    #[must_use]
    #[inline]
    pub fn new(md5: &[u8; 16], part_count: u16) -> Self {
        let mut text = Self { bytes: [b'"'; ETAG_BYTES_MAX], len: 1 + 32 };
        const_hex::encode_to_slice(md5, &mut text.bytes[1..33]).expect("an MD5 has 32 hex digits");
        if part_count > 0 {
            text.push(b'-');
            let digits = part_count.ilog10();
            (0..=digits).rev().for_each(|at| text.push(b'0' + (part_count / 10u16.pow(at) % 10) as u8));
        }
        text.push(b'"');
        text
    }

    fn push(&mut self, byte: u8) {
        self.bytes[usize::from(self.len)] = byte;
        self.len += 1;
    }

    /// The entity tag with its quotes, as in a header.
    #[must_use]
    pub fn quoted(&self) -> &[u8] {
        &self.bytes[..usize::from(self.len)]
    }

    /// The entity tag without quotes.
    #[must_use]
    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.bytes[1..usize::from(self.len) - 1]).expect("hex digits are ASCII")
    }
}

impl std::fmt::Debug for EtagText {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.text())
    }
}

/// The entity tag of a multipart object, without quotes.
#[must_use]
pub fn multipart_etag(parts: &[[u8; 16]]) -> String {
    let md5 = Hasher::of(Algorithm::Md5, parts.as_flattened());
    format!("{}-{}", const_hex::encode(md5.digest.as_bytes()), parts.len())
}
