//! Reads CreateMultipartUpload, UploadPart, CompleteMultipartUpload and AbortMultipartUpload
//! requests.
//!
//! Invariant: the parts that CompleteMultipartUpload names are strictly ascending, 1 to 10,000 of
//! them; an upload's checksum algorithm and type fit each other. Runs on any core.

use stria_base::limits::PART_COUNT_MAX;
use stria_http::Head;

use super::copy::checksum_algorithm;
use super::{part_number, upload_id};
use crate::checksum::{Algorithm, Checksum, ChecksumType, RequestChecksums};
use crate::code::ErrorCode;
use crate::conditions::Conditions;
use crate::content::Content;
use crate::encryption::{ClientKey, Encryption, check_not_requested};
use crate::error::S3Error;
use crate::route::Route;
use crate::xml::{Path, Visitor, XmlError, read_up_to};

/// A CreateMultipartUpload request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreateMultipartUpload {
    /// The metadata to store beside the object's bytes.
    pub content: Content,
    /// Algorithm of the checksums of parts and object, and what the object's checksum covers;
    /// `None` for the server's default.
    pub checksum: Option<(Algorithm, ChecksumType)>,
    /// The encryption of the object, or `None` for the bucket's default.
    pub encryption: Option<Encryption>,
}

fn checksum_type(head: &Head) -> Result<Option<ChecksumType>, S3Error> {
    let Some(name) = head.get("x-amz-checksum-type") else {
        return Ok(None);
    };
    let message = "Value for x-amz-checksum-type header is invalid.";
    ChecksumType::from_name(name).map(Some).ok_or(S3Error::new(ErrorCode::InvalidRequest, message))
}

impl CreateMultipartUpload {
    /// Reads the request from its head.
    ///
    /// # Errors
    /// The errors of a PutObject request; `InvalidRequest` for a checksum type the algorithm does
    /// not allow.
    pub fn parse(head: &Head) -> Result<Self, S3Error> {
        let invalid = |message| S3Error::new(ErrorCode::InvalidRequest, message);
        let checksum = match (checksum_algorithm(head)?, checksum_type(head)?) {
            (None, None) => None,
            (None, Some(_)) => {
                return Err(invalid(
                    "The x-amz-checksum-type header can only be used with the x-amz-checksum-algorithm header.",
                ));
            }
            (Some(algorithm), kind) => {
                let kind = kind.unwrap_or(ChecksumType::default_for(algorithm));
                if !kind.allows(algorithm) {
                    return Err(invalid(
                        "The checksum type cannot be used with this checksum algorithm: CRC64NVME is FULL_OBJECT only, all but the CRCs are COMPOSITE only.",
                    ));
                }
                Some((algorithm, kind))
            }
        };
        Ok(Self { content: Content::parse(head)?, checksum, encryption: Encryption::parse(head)? })
    }
}

/// An UploadPart request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UploadPart {
    /// Id of the upload to which the part belongs.
    pub upload_id: String,
    /// Number of the part, 1..=10,000.
    pub part_number: u16,
    /// The checksums that the client announces for the bytes of the part.
    pub checksums: RequestChecksums,
    /// The key that encrypts the part, when the client keeps it (SSE-C).
    pub key: Option<ClientKey>,
}

impl UploadPart {
    /// Reads the request from its route and head.
    ///
    /// # Errors
    /// `InvalidArgument`, and the errors of [`RequestChecksums::parse`].
    pub fn parse(route: &Route<'_>, head: &Head, has_trailer: bool) -> Result<Self, S3Error> {
        check_not_requested(head)?;
        let number = route.query.get("partNumber").map_err(|_| ErrorCode::InvalidURI)?.unwrap_or_default();
        Ok(Self {
            upload_id: upload_id(route.query)?,
            part_number: part_number(&number)?,
            checksums: RequestChecksums::parse(head, has_trailer)?,
            key: ClientKey::parse(head)?,
        })
    }
}

/// An AbortMultipartUpload request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AbortMultipartUpload {
    /// Id of the upload to abort.
    pub upload_id: String,
}

impl AbortMultipartUpload {
    /// Reads the request from its route.
    ///
    /// # Errors
    /// `NoSuchUpload` when the upload id is empty.
    pub fn parse(route: &Route<'_>) -> Result<Self, S3Error> {
        Ok(Self { upload_id: upload_id(route.query)? })
    }
}

/// One part that a CompleteMultipartUpload request names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CompletePart {
    /// Number of the part, 1..=10,000.
    pub part_number: u16,
    /// Entity tag of the part, without quotes.
    pub etag: String,
    /// The part's checksum, when the client repeats it.
    pub checksum: Option<Checksum>,
}

/// A CompleteMultipartUpload request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CompleteMultipartUpload {
    /// Id of the upload to complete.
    pub upload_id: String,
    /// The parts of the object to come, in ascending order of their numbers.
    pub parts: Vec<CompletePart>,
    /// Preconditions on the key's current object.
    pub conditions: Conditions,
    /// Checksum of the whole object, when the client gives it.
    pub checksum: Option<Checksum>,
    /// The checksum type (`x-amz-checksum-type`), if the client sent one.
    pub checksum_type: Option<ChecksumType>,
    /// The object's size in bytes, when the client gives it.
    pub object_bytes: Option<u64>,
}

impl CompleteMultipartUpload {
    /// Largest body, in bytes. A part with a SHA-512 checksum takes 220; the rest is for
    /// indentation.
    pub const BODY_BYTES_MAX: usize = PART_COUNT_MAX as usize * 400;

    /// Reads the request from its route, its head and its whole body.
    ///
    /// # Errors
    /// `MalformedXML`, `InvalidPartOrder`, `InvalidArgument`, `InvalidRequest`, `NotImplemented`.
    pub fn parse(route: &Route<'_>, head: &Head, body: &[u8]) -> Result<Self, S3Error> {
        let object_bytes = match head.get("x-amz-mp-object-size") {
            None => None,
            Some(text) => {
                let size = std::str::from_utf8(text).ok().and_then(|text| text.parse::<u64>().ok());
                let message = "Value for x-amz-mp-object-size header is invalid.";
                Some(size.ok_or(S3Error::new(ErrorCode::InvalidRequest, message))?)
            }
        };
        Ok(Self {
            upload_id: upload_id(route.query)?,
            parts: Self::parse_xml(body)?,
            conditions: Conditions::of_write(head)?,
            checksum: object_checksum(head)?,
            checksum_type: checksum_type(head)?,
            object_bytes,
        })
    }

    /// Reads the parts from the request's body alone; none when there is no body.
    ///
    /// # Errors
    /// `MalformedXML`, `InvalidPartOrder`.
    pub fn parse_xml(body: &[u8]) -> Result<Vec<CompletePart>, S3Error> {
        // An empty list is refused later, because a missing upload is the error to answer first.
        if body.is_empty() {
            return Ok(Vec::new());
        }
        let mut parts = Parts::default();
        read_up_to(body, Self::BODY_BYTES_MAX, &mut parts)?;
        let parts = parts.0;
        if parts.is_empty() || parts.iter().any(|part| part.part_number == 0 || part.etag.is_empty()) {
            return Err(ErrorCode::MalformedXML.into());
        }
        if parts.windows(2).any(|pair| pair[0].part_number >= pair[1].part_number) {
            return Err(ErrorCode::InvalidPartOrder.into());
        }
        Ok(parts)
    }
}

/// Reads the object's checksum from the headers. A composite one ends in `-N`, the number of parts,
/// which the list of parts tells anyway.
fn object_checksum(head: &Head) -> Result<Option<Checksum>, S3Error> {
    let mut found = None;
    for algorithm in Algorithm::ALL {
        let Some(value) = head.get(algorithm.header()) else {
            continue;
        };
        let digest = value.iter().position(|&b| b == b'-').map_or(value, |dash| &value[..dash]);
        let checksum = Checksum::parse(algorithm, digest).ok_or_else(|| {
            S3Error::new(ErrorCode::InvalidRequest, "Value for x-amz-checksum header is invalid.")
                .with("Header", algorithm.header().as_bytes())
        })?;
        if found.replace(checksum).is_some() {
            let message =
                "Expecting a single x-amz-checksum- header. Multiple checksum Types are not allowed.";
            return Err(S3Error::new(ErrorCode::InvalidRequest, message));
        }
    }
    Ok(found)
}

#[derive(Default)]
struct Parts(Vec<CompletePart>);

impl Visitor for Parts {
    fn open(&mut self, path: &Path) -> Result<(), XmlError> {
        match path.depth() {
            1 if path.is(&["CompleteMultipartUpload"]) => Ok(()),
            2 if path.last() == "Part" => {
                if self.0.len() == usize::from(PART_COUNT_MAX) {
                    return Err(XmlError::Schema);
                }
                self.0.push(CompletePart::default());
                Ok(())
            }
            3 => Ok(()),
            _ => Err(XmlError::Schema),
        }
    }

    fn close(&mut self, path: &Path, text: &str) -> Result<(), XmlError> {
        if path.depth() != 3 {
            return Ok(());
        }
        let part = self.0.last_mut().ok_or(XmlError::Schema)?;
        match path.last() {
            "PartNumber" if part.part_number == 0 => {
                part.part_number = part_number(text.trim().as_bytes()).map_err(|_| XmlError::Schema)?;
            }
            "ETag" if part.etag.is_empty() => text.trim().trim_matches('"').clone_into(&mut part.etag),
            name => {
                let algorithm = Algorithm::from_element(name).ok_or(XmlError::Schema)?;
                let checksum = Checksum::parse(algorithm, text.trim().as_bytes()).ok_or(XmlError::Schema)?;
                if part.checksum.replace(checksum).is_some() {
                    return Err(XmlError::Schema);
                }
            }
        }
        Ok(())
    }
}
