//! Reads CopyObject and UploadPartCopy requests.
//!
//! Invariant: the source is parsed once and carried as a value, so the object that is authorised is
//! the one that is read. Runs on any core.

use stria_http::Head;

use super::{part_number, upload_id};
use crate::checksum::Algorithm;
use crate::code::ErrorCode;
use crate::conditions::Conditions;
use crate::content::Content;
use crate::copy_source::CopySource;
use crate::encryption::{ClientKey, Encryption, check_not_requested};
use crate::error::S3Error;
use crate::range::CopyRange;
use crate::route::Route;

const ANNOTATION_DIRECTIVE: &str = "x-amz-object-annotation-directive";

/// Whether the metadata or the tags of a copy come from the source or from the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Directive {
    /// The metadata or tags come from the source.
    Copy,
    /// The metadata or tags come from the request.
    Replace,
}

impl Directive {
    fn parse(head: &Head, header: &'static str) -> Result<Self, S3Error> {
        match head.get(header) {
            None | Some(b"COPY") => Ok(Self::Copy),
            Some(b"REPLACE") => Ok(Self::Replace),
            Some(other) => Err(S3Error::argument("Unknown directive.", header, other)),
        }
    }
}

/// A CopyObject request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopyObject {
    /// The object that is copied.
    pub source: CopySource,
    /// Whether the source is the current version of the target.
    pub is_in_place: bool,
    /// Preconditions on the source of the copy.
    pub source_conditions: Conditions,
    /// Preconditions on the target of the copy.
    pub conditions: Conditions,
    /// Where the target's metadata comes from.
    pub metadata_directive: Directive,
    /// Where the target's tags come from.
    pub tagging_directive: Directive,
    /// The metadata in the request. With [`Directive::Replace`] all of it is stored; with `Copy`
    /// only storage class and redirect.
    pub content: Content,
    /// Whether the request names a storage class.
    pub has_storage_class: bool,
    /// Algorithm of the checksum that the target is to have; `None` when the request names none.
    pub checksum_algorithm: Option<Algorithm>,
    /// The encryption of the target, or `None` for the bucket's default.
    pub encryption: Option<Encryption>,
    /// The client's key for the source, if the source is encrypted with one (SSE-C).
    pub source_key: Option<ClientKey>,
}

fn source(head: &Head) -> Result<CopySource, S3Error> {
    // An empty body in `aws-chunked` encoding has a length too.
    let is_zero = |name: &str| head.get(name).map(|digits| digits.iter().all(|digit| *digit == b'0'));
    if is_zero("content-length") == Some(false) && is_zero("x-amz-decoded-content-length") != Some(true) {
        return Err(S3Error::new(ErrorCode::InvalidRequest, "A copy must not have a body."));
    }
    let duplicate = || S3Error::argument("The copy source is repeated", "x-amz-copy-source", b"");
    let value = head.get_single("x-amz-copy-source").map_err(|_| duplicate())?;
    CopySource::parse(value.unwrap_or_default())
}

/// Reads the algorithm in `x-amz-checksum-algorithm`; `None` when the request has no such header.
///
/// # Errors
/// `InvalidRequest` for an unknown algorithm.
pub fn checksum_algorithm(head: &Head) -> Result<Option<Algorithm>, S3Error> {
    let Some(name) = head.get("x-amz-checksum-algorithm") else {
        return Ok(None);
    };
    Algorithm::from_name(name).map(Some).ok_or_else(|| {
        let message = "Checksum algorithm provided is unsupported. Please try again with any of the valid types: [CRC32, CRC32C, CRC64NVME, SHA1, SHA256, SHA512, MD5, XXHASH64, XXHASH3, XXHASH128]";
        S3Error::new(ErrorCode::InvalidRequest, message)
    })
}

impl CopyObject {
    /// Reads the request from its route and head.
    ///
    /// # Errors
    /// `InvalidArgument`, `InvalidRequest`, `NotImplemented`.
    pub fn parse(route: &Route<'_>, head: &Head) -> Result<Self, S3Error> {
        let source = source(head)?;
        if let Some(range) = head.get("x-amz-copy-source-range") {
            let message = "Only UploadPartCopy copies a range.";
            return Err(S3Error::argument(message, "x-amz-copy-source-range", range));
        }
        // No object has annotations, so copying them and excluding them are the same.
        if let Some(other) = head.get(ANNOTATION_DIRECTIVE).filter(|it| !matches!(*it, b"COPY" | b"EXCLUDE"))
        {
            return Err(S3Error::argument("Unknown directive.", ANNOTATION_DIRECTIVE, other));
        }
        Ok(Self {
            is_in_place: source.bucket == route.bucket()
                && source.key == route.key()
                && source.version_id.is_none(),
            source_conditions: Conditions::of_copy_source(head),
            conditions: Conditions::of_write(head)?,
            metadata_directive: Directive::parse(head, "x-amz-metadata-directive")?,
            tagging_directive: Directive::parse(head, "x-amz-tagging-directive")?,
            content: Content::parse(head)?,
            has_storage_class: head.contains("x-amz-storage-class"),
            checksum_algorithm: checksum_algorithm(head)?,
            encryption: Encryption::parse(head)?,
            source_key: ClientKey::of_source(head)?,
            source,
        })
    }

    /// Refuses a copy onto itself that changes nothing. `changes_encryption` says whether the
    /// encryption changes even if the request names none, which depends on the bucket and the
    /// source.
    ///
    /// # Errors
    /// `InvalidRequest`
    pub fn check_has_effect(&self, changes_encryption: bool) -> Result<(), S3Error> {
        let changes = changes_encryption
            || self.metadata_directive == Directive::Replace
            || self.has_storage_class
            || self.content.website_redirect.is_some()
            || self.checksum_algorithm.is_some()
            || self.encryption.is_some();
        if self.is_in_place && !changes {
            let message = "This copy request is illegal because it is trying to copy an object to itself without changing the object's metadata, storage class, website redirect location or encryption attributes.";
            return Err(S3Error::new(ErrorCode::InvalidRequest, message));
        }
        Ok(())
    }
}

/// An UploadPartCopy request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UploadPartCopy {
    /// Id of the upload to which the part belongs.
    pub upload_id: String,
    /// Number of the part, 1..=10,000.
    pub part_number: u16,
    /// The object from which the part is copied.
    pub source: CopySource,
    /// Preconditions on the source of the copy.
    pub source_conditions: Conditions,
    /// The range of the source that is copied; `None` for all of it.
    pub range: Option<CopyRange>,
    /// The key that encrypts the part, when the client keeps it (SSE-C).
    pub key: Option<ClientKey>,
    /// The client's key for the source, if the source is encrypted with one (SSE-C).
    pub source_key: Option<ClientKey>,
}

impl UploadPartCopy {
    /// Reads the request from its route and head.
    ///
    /// # Errors
    /// `InvalidArgument`, `NotImplemented`.
    pub fn parse(route: &Route<'_>, head: &Head) -> Result<Self, S3Error> {
        check_not_requested(head)?;
        let number = route.query.get("partNumber").map_err(|_| ErrorCode::InvalidURI)?.unwrap_or_default();
        Ok(Self {
            upload_id: upload_id(route.query)?,
            part_number: part_number(&number)?,
            source: source(head)?,
            source_conditions: Conditions::of_copy_source(head),
            range: head.get("x-amz-copy-source-range").map(CopyRange::parse).transpose()?,
            key: ClientKey::parse(head)?,
            source_key: ClientKey::of_source(head)?,
        })
    }
}
