//! Reads PutObject, GetObject and HeadObject requests.
//!
//! Invariant: every field of a request that was read is inside its range. The body of PutObject is
//! not read here. Runs on any core.

use stria_http::Head;

use super::{part_number, version_id};
use crate::checksum::RequestChecksums;
use crate::code::ErrorCode;
use crate::conditions::Conditions;
use crate::content::{Content, ContentHeaders, response_overrides};
use crate::encryption::{ClientKey, Encryption, check_not_requested};
use crate::error::S3Error;
use crate::range::Range;
use crate::route::Route;

/// A PutObject request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PutObject {
    /// The metadata to store beside the object's bytes.
    pub content: Content,
    /// The checksums that the client announces for the object's bytes.
    pub checksums: RequestChecksums,
    /// Preconditions of the write: `If-None-Match: *` or `If-Match`.
    pub conditions: Conditions,
    /// The encryption of the object, or `None` for the bucket's default.
    pub encryption: Option<Encryption>,
}

impl PutObject {
    /// Reads the request from its head. `has_trailer` says whether checksums may follow the body.
    ///
    /// # Errors
    /// Any error that S3 has for the headers of a PUT.
    pub fn parse(head: &Head, has_trailer: bool) -> Result<Self, S3Error> {
        Ok(Self {
            content: Content::parse(head)?,
            checksums: RequestChecksums::parse(head, has_trailer)?,
            conditions: Conditions::of_write(head)?,
            encryption: Encryption::parse(head)?,
        })
    }
}

/// A GetObject or HeadObject request, by default for the whole current version of an object.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GetObject {
    /// Id of the version requested; `null` is the version of an unversioned bucket. `None` for the
    /// current version.
    pub version_id: Option<String>,
    /// Number of the part requested, 1..=10,000; `None` for the whole object.
    pub part_number: Option<u16>,
    /// The byte range requested; `None` when there is none or when S3 does not honour it.
    pub range: Option<Range>,
    /// The preconditions of the read.
    pub conditions: Conditions,
    /// Whether the response shows checksums.
    pub checksum_mode: bool,
    /// Content headers that the client overrides in the response (`response-*`).
    pub overrides: ContentHeaders,
    /// The key that the client keeps, for an object encrypted with it (SSE-C); `None` when the
    /// client sends none.
    pub key: Option<ClientKey>,
}

impl GetObject {
    /// Reads the request from its route and head.
    ///
    /// # Errors
    /// `InvalidArgument`, `InvalidRequest`.
    pub fn parse(route: &Route<'_>, head: &Head, is_anonymous: bool) -> Result<Self, S3Error> {
        check_not_requested(head)?;
        let number = route.query.get("partNumber").map_err(|_| ErrorCode::InvalidURI)?;
        let part_number = number.map(|text| part_number(&text)).transpose()?;
        let range = head.get("range").and_then(Range::parse);
        if part_number.is_some() && range.is_some() {
            let message = "Cannot specify both Range header and partNumber query parameter.";
            return Err(S3Error::new(ErrorCode::InvalidRequest, message));
        }
        Ok(Self {
            version_id: version_id(route.query)?,
            part_number,
            range,
            conditions: Conditions::of_read(head),
            checksum_mode: head
                .get("x-amz-checksum-mode")
                .is_some_and(|value| value.eq_ignore_ascii_case(b"ENABLED")),
            overrides: response_overrides(route.query, is_anonymous)?,
            key: ClientKey::parse(head)?,
        })
    }
}
