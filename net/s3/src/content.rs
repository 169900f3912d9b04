//! The metadata stored beside an object's bytes: content headers, user metadata, storage class,
//! redirect.
//!
//! Invariant: user metadata is a type of its own and holds only what came as `x-amz-meta-*`; no
//! header of a client can become internal state. All values came through the head's parser or
//! [`FieldValue`], so none can split a response. Runs on the accepting core.

use stria_base::limits::USER_METADATA_BYTES_MAX;
pub use stria_bucket::StorageClass;
use stria_http::response::FieldValue;
use stria_http::{Head, Query};

use crate::code::ErrorCode;
use crate::config::tags::{self, TagSet};
use crate::error::S3Error;

/// A content header that is stored with an object and given back when the object is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ContentHeader {
    /// Cache-Control
    CacheControl,
    /// Content-Disposition
    ContentDisposition,
    /// Content-Encoding, without `aws-chunked`
    ContentEncoding,
    /// Content-Language
    ContentLanguage,
    /// Content-Type
    ContentType,
    /// Expires
    Expires,
}

/// The Content-Type of an object that was put without one.
pub const DEFAULT_CONTENT_TYPE: &str = "binary/octet-stream";

impl ContentHeader {
    /// All content headers that are stored.
    pub const ALL: [Self; 6] = [
        Self::CacheControl,
        Self::ContentDisposition,
        Self::ContentEncoding,
        Self::ContentLanguage,
        Self::ContentType,
        Self::Expires,
    ];

    /// Name of the content header.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::CacheControl => "Cache-Control",
            Self::ContentDisposition => "Content-Disposition",
            Self::ContentEncoding => "Content-Encoding",
            Self::ContentLanguage => "Content-Language",
            Self::ContentType => "Content-Type",
            Self::Expires => "Expires",
        }
    }

    /// Name of the query parameter of GET that overrides the content header in the response.
    #[must_use]
    pub const fn override_name(self) -> &'static str {
        match self {
            Self::CacheControl => "response-cache-control",
            Self::ContentDisposition => "response-content-disposition",
            Self::ContentEncoding => "response-content-encoding",
            Self::ContentLanguage => "response-content-language",
            Self::ContentType => "response-content-type",
            Self::Expires => "response-expires",
        }
    }
}

/// Content headers of an object, each with its value.
pub type ContentHeaders = Vec<(ContentHeader, Box<[u8]>)>;

/// User metadata: name without `x-amz-meta-` in lower case, and value.
pub type UserMetadata = Vec<(Box<str>, Box<[u8]>)>;

/// The metadata that is stored beside an object's bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Content {
    /// The content headers that the client gave, in the order of [`ContentHeader::ALL`].
    pub headers: ContentHeaders,
    /// The user metadata: headers `x-amz-meta-*`.
    pub metadata: UserMetadata,
    /// The storage class of the object.
    pub storage_class: StorageClass,
    /// Where a website sends visitors of the object (`x-amz-website-redirect-location`); `None`
    /// when the object is shown.
    pub website_redirect: Option<Box<[u8]>>,
    /// The tags of the object (`x-amz-tagging`).
    pub tags: TagSet,
}

impl Content {
    /// Reads the headers of PutObject, CreateMultipartUpload, and CopyObject with the directive
    /// REPLACE.
    ///
    /// # Errors
    /// `MetadataTooLarge`, `InvalidStorageClass`, `InvalidArgument` for a redirect that is no
    /// location.
    pub fn parse(head: &Head) -> Result<Self, S3Error> {
        let mut content = Self { metadata: metadata(head)?, ..Self::default() };
        for header in ContentHeader::ALL {
            let Some(value) = head.get(header.name()) else {
                continue;
            };
            let value: Box<[u8]> =
                if header == ContentHeader::ContentEncoding { content_encoding(head) } else { value.into() };
            if !value.is_empty() {
                content.headers.push((header, value));
            }
        }
        if let Some(name) = head.get("x-amz-storage-class") {
            content.storage_class = StorageClass::from_name(name).ok_or_else(|| {
                S3Error::from(ErrorCode::InvalidStorageClass).with("StorageClassRequested", name)
            })?;
        }
        if let Some(tags) = head.get("x-amz-tagging") {
            content.tags = tags::parse_header(tags)?;
        }
        if let Some(location) = head.get("x-amz-website-redirect-location") {
            let good = [&b"/"[..], b"http://", b"https://"].iter().any(|start| location.starts_with(start));
            if !good || location.len() > 2048 {
                return Err(ErrorCode::InvalidRedirectLocation.into());
            }
            content.website_redirect = Some(location.into());
        }
        Ok(content)
    }

    /// The value of a content header; `None` when the object has none.
    #[must_use]
    pub fn header(&self, header: ContentHeader) -> Option<&[u8]> {
        self.headers.iter().find(|(name, _)| *name == header).map(|(_, value)| &**value)
    }
}

/// The value of Content-Encoding without `aws-chunked`, which is no property of the object.
fn content_encoding(head: &Head) -> Box<[u8]> {
    let lines: Vec<&[u8]> = head.get_all("content-encoding").collect();
    let given = lines.join(&b","[..]);
    let is_framing = |word: &[u8]| word.trim_ascii().eq_ignore_ascii_case(b"aws-chunked");
    if !given.split(|&b| b == b',').any(is_framing) {
        return given.into();
    }
    let words = given.split(|&b| b == b',').filter(|word| !is_framing(word) && !word.trim_ascii().is_empty());
    words.map(<[u8]>::trim_ascii).collect::<Vec<_>>().join(&b","[..]).into()
}

fn metadata(head: &Head) -> Result<UserMetadata, S3Error> {
    let mut metadata = UserMetadata::new();
    let mut bytes = 0;
    for (name, value) in head.headers() {
        let Some((prefix, rest)) = name.split_at_checked(11) else {
            continue;
        };
        if !prefix.eq_ignore_ascii_case(b"x-amz-meta-") || rest.is_empty() {
            continue;
        }
        let rest = String::from_utf8_lossy(rest).to_ascii_lowercase();
        bytes += rest.len() + value.len();
        // Header lines with one name are one value, as HTTP joins them.
        match metadata.iter_mut().find(|(known, _)| **known == rest) {
            Some((_, joined)) => *joined = [&**joined, b",", value].concat().into(),
            None => metadata.push((rest.into(), value.into())),
        }
    }
    if bytes > USER_METADATA_BYTES_MAX {
        return Err(S3Error::from(ErrorCode::MetadataTooLarge)
            .with("Size", bytes.to_string().as_bytes())
            .with("MaxSizeAllowed", USER_METADATA_BYTES_MAX.to_string().as_bytes()));
    }
    Ok(metadata)
}

/// Reads the `response-*` parameters of GET and HEAD, which override content headers of the
/// response.
///
/// # Errors
/// `InvalidRequest` when an anonymous request has such a parameter; `InvalidArgument` when a value
/// cannot stand in a header.
pub fn response_overrides(query: Query<'_>, is_anonymous: bool) -> Result<ContentHeaders, S3Error> {
    let mut overrides = Vec::new();
    if !query.raw().windows(9).any(|window| window == b"response-") {
        return Ok(overrides);
    }
    for header in ContentHeader::ALL {
        let name = header.override_name();
        let Some(value) = query.get(name).map_err(|_| ErrorCode::InvalidURI)? else {
            continue;
        };
        if is_anonymous {
            let message = "Request specific response headers cannot be used for anonymous GET requests.";
            return Err(S3Error::new(ErrorCode::InvalidRequest, message));
        }
        if FieldValue::new(&value).is_err() {
            return Err(S3Error::argument("Header value cannot be represented", name, &value));
        }
        overrides.push((header, value.into_owned().into()));
    }
    Ok(overrides)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(lines: &str) -> Result<Content, ErrorCode> {
        let text = format!("PUT /b/k HTTP/1.1\r\nHost: h\r\n{lines}\r\n");
        let head = stria_http::head::parse(text.as_bytes()).expect("well-formed").expect("complete").0;
        Content::parse(&head).map_err(|error| error.code)
    }

    #[test]
    fn headers_are_kept() {
        let lines = "Content-Type: text/plain\r\nCache-Control: no-cache\r\nExpires: 0\r\nX-Amz-Meta-MTime: 1.5\r\nx-amz-meta-a: 1\r\nX-AMZ-META-A: 2\r\nx-amz-meta-: x\r\nx-amz-metadata: y\r\nx-amz-storage-class: STANDARD_IA\r\n";
        let content = parse(lines).expect("well-formed");
        assert_eq!(content.header(ContentHeader::ContentType), Some(&b"text/plain"[..]));
        assert_eq!(content.header(ContentHeader::ContentLanguage), None);
        let metadata: Vec<_> = content.metadata.iter().map(|(name, value)| (&**name, &**value)).collect();
        assert_eq!(metadata, [("mtime", &b"1.5"[..]), ("a", &b"1,2"[..])]);
        assert_eq!(content.storage_class, StorageClass::StandardIa);
    }

    #[test]
    fn encodings_are_kept_as_given_but_for_framing() {
        let encoding = |lines| {
            let content = parse(lines).expect("well-formed");
            content
                .header(ContentHeader::ContentEncoding)
                .map(|value| String::from_utf8_lossy(value).into_owned())
        };
        for (lines, kept) in [
            ("Content-Encoding: aws-chunked\r\n", None),
            ("Content-Encoding: gzip,aws-chunked\r\n", Some("gzip")),
            ("Content-Encoding: AWS-chunked\r\nContent-Encoding: br\r\n", Some("br")),
            ("Content-Encoding: deflate, gzip\r\n", Some("deflate, gzip")),
        ] {
            assert_eq!(encoding(lines).as_deref(), kept, "{lines}");
        }
    }

    #[test]
    fn limits() {
        let lines = |n: usize| format!("x-amz-meta-a: {}\r\n", "x".repeat(n));
        assert!(parse(&lines(2047)).is_ok());
        assert_eq!(parse(&lines(2048)).map(|_| ()), Err(ErrorCode::MetadataTooLarge));
        assert_eq!(parse("x-amz-storage-class: standard\r\n"), Err(ErrorCode::InvalidStorageClass));
        assert!(parse("x-amz-website-redirect-location: /x\r\n").is_ok());
        assert_eq!(parse("x-amz-website-redirect-location: x\r\n"), Err(ErrorCode::InvalidRedirectLocation));
    }

    #[test]
    fn overrides() {
        let get = |query: &'static str, is_anonymous| {
            response_overrides(Query::new(query.as_bytes()), is_anonymous).map_err(|error| error.code)
        };
        let got = get("response-content-type=text%2Fplain&response-expires=x", false).expect("good");
        assert_eq!(got.len(), 2);
        assert_eq!(get("response-content-type=a%0d%0ab", false), Err(ErrorCode::InvalidArgument));
        assert_eq!(get("response-content-type=a", true), Err(ErrorCode::InvalidRequest));
        assert_eq!(get("prefix=a", true), Ok(vec![]));
    }
}
