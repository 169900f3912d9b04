//! The operations that change how an existing version is stored: RestoreObject and
//! UpdateObjectEncryption. Source: their pages in the S3 API reference.

use crate::{
    code::ErrorCode,
    config::schema::{Content, maybe, one, refused},
    error::S3Error,
    lock::document,
};

/// A RestoreObject request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestoreObject {
    /// The number of days for which the object is to be readable; at least 1.
    pub days: u32,
}

impl RestoreObject {
    /// Parses the request body. All retrieval tiers are accepted, and are equally fast.
    ///
    /// # Errors
    /// `MalformedXML`, `InvalidArgument`, or `NotImplemented` for a query on the archive.
    pub fn parse(body: &[u8]) -> Result<Self, S3Error> {
        const TIER: Content = Content::OneOf(&["Standard", "Bulk", "Expedited"]);
        const REQUEST: Content = Content::Of(&[
            maybe("Days", Content::Number(i32::MIN as i64, i32::MAX as i64)),
            maybe("GlacierJobParameters", Content::Of(&[one("Tier", TIER)])),
            maybe("Tier", TIER),
            maybe("Description", Content::Text),
            refused("Type"),
            refused("SelectParameters"),
            refused("OutputLocation"),
        ]);
        const DAYS_MAX: u32 = 30_000;
        let request = document(body, "RestoreRequest", REQUEST)?;
        let text = request.text_of("Days").ok_or(crate::xml::XmlError::Missing("Days"))?;
        match text.parse() {
            Ok(days @ 1..=DAYS_MAX) => Ok(Self { days }),
            _ => {
                Err(S3Error::argument("The number of days must be from 1 to 30000.", "Days", text.as_bytes()))
            }
        }
    }
}

/// An UpdateObjectEncryption request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpdateObjectEncryption {
    /// The name or ARN of the SSE-KMS key.
    pub key: Box<str>,
    /// Whether an S3 Bucket Key is requested.
    pub by_bucket: bool,
}

impl UpdateObjectEncryption {
    /// Parses the request body.
    ///
    /// # Errors
    /// `MalformedXML`, or `InvalidArgument` for a key of more than 2,048 bytes.
    pub fn parse(body: &[u8]) -> Result<Self, S3Error> {
        const KMS: Content =
            Content::Of(&[one("KMSKeyArn", Content::Text), maybe("BucketKeyEnabled", Content::Boolean)]);
        const REQUEST: Content = Content::Of(&[one("SSE-KMS", KMS)]);
        let request = document(body, "ObjectEncryption", REQUEST)?;
        let kms = request.all("SSE-KMS").next().ok_or(ErrorCode::MalformedXML)?;
        let key = kms.text_of("KMSKeyArn").unwrap_or_default().trim();
        // The key is repeated in response headers.
        if !(1..=2048).contains(&key.len()) || key.contains(char::is_control) {
            return Err(S3Error::argument("Invalid key id.", "KMSKeyArn", b""));
        }
        Ok(Self { key: key.into(), by_bucket: kms.text_of("BucketKeyEnabled") == Some("true") })
    }
}
