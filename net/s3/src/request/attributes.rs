//! Reads GetObjectAttributes requests.
//!
//! Invariant: at least one attribute is asked for, each by a name S3 has. Runs on any core.

use stria_http::Head;

use super::version_id;
use crate::{code::ErrorCode, encryption::ClientKey, error::S3Error, route::Route};

/// Most parts on one page of the response; also the page size of a request that names none.
const PARTS_MAX: usize = 1_000;

/// A GetObjectAttributes request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GetObjectAttributes {
    /// Id of the version requested; `None` for the current version.
    pub version_id: Option<String>,
    /// Whether the request has the attribute ETag.
    pub etag: bool,
    /// Whether the request has the attribute Checksum.
    pub checksum: bool,
    /// Whether the request has the attribute ObjectParts.
    pub parts: bool,
    /// Whether the request has the attribute StorageClass.
    pub storage_class: bool,
    /// Whether the request has the attribute ObjectSize.
    pub size: bool,
    /// The response lists the parts after this one, counted from 1; 0 starts with the first part.
    pub part_number_marker: u16,
    /// Most parts that the response may list, up to 1,000.
    pub max_parts: usize,
    /// The key that the client keeps, for an object encrypted with it (SSE-C); `None` when the
    /// client sends none.
    pub key: Option<ClientKey>,
}

impl GetObjectAttributes {
    /// Reads the request from its route and head.
    ///
    /// # Errors
    /// `InvalidArgument` for an unknown attribute or number, `InvalidRequest` without any
    /// attribute.
    pub fn parse(route: &Route<'_>, head: &Head) -> Result<Self, S3Error> {
        let mut request = Self { version_id: version_id(route.query)?, ..Self::default() };
        let words = head.get_all("x-amz-object-attributes").flat_map(|value| value.split(|&b| b == b','));
        let mut any = false;
        for word in words.map(<[u8]>::trim_ascii).filter(|word| !word.is_empty()) {
            any = true;
            match word {
                b"ETag" => request.etag = true,
                b"Checksum" => request.checksum = true,
                b"ObjectParts" => request.parts = true,
                b"StorageClass" => request.storage_class = true,
                b"ObjectSize" => request.size = true,
                other => {
                    let message = "Invalid attribute name specified.";
                    return Err(S3Error::argument(message, "x-amz-object-attributes", other));
                }
            }
        }
        if !any {
            let message = "The x-amz-object-attributes header specifying the attributes to be retrieved is either missing or empty";
            return Err(S3Error::new(ErrorCode::InvalidRequest, message));
        }
        request.key = ClientKey::parse(head)?;
        request.max_parts = number(head, "x-amz-max-parts")?.map_or(PARTS_MAX, |n| n.min(PARTS_MAX));
        let marker = number(head, "x-amz-part-number-marker")?.unwrap_or(0);
        request.part_number_marker = u16::try_from(marker).unwrap_or(u16::MAX);
        Ok(request)
    }
}

fn number(head: &Head, name: &'static str) -> Result<Option<usize>, S3Error> {
    let Some(value) = head.get(name) else { return Ok(None) };
    let text = std::str::from_utf8(value).ok();
    let number = text.and_then(|text| text.trim().parse::<u32>().ok()).filter(|n| *n <= i32::MAX as u32);
    let bad = || S3Error::argument("Provided argument not an integer or within integer range", name, value);
    number.map(|number| Some(number as usize)).ok_or_else(bad)
}
