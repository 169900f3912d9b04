//! Preconditions of requests, such as If-Match: read from the headers and decided without I/O, in
//! S3's order.
//!
//! Invariant: every precondition that a request has is evaluated, or the request is refused; a
//! write never proceeds past a condition that the server did not understand. Runs on any core; the
//! preconditions of a write are decided on the owner core, against the row that the write is about
//! to change.

use std::fmt;

use stria_http::Head;
use stria_http::date::parse_http;

use crate::code::ErrorCode;
use crate::error::S3Error;

/// The entity tags that a header If-Match or If-None-Match lists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Tags {
    /// `*`, which stands for any entity tag.
    Any,
    /// A list of entity tags, without quotes.
    List(Vec<Box<str>>),
}

impl Tags {
    /// Parses the value of If-Match or If-None-Match. The prefix `W/` is dropped, because S3 has
    /// only strong entity tags.
    #[must_use]
    pub fn parse(value: &[u8]) -> Self {
        let text = String::from_utf8_lossy(value);
        if text.trim() == "*" {
            return Self::Any;
        }
        let tags = text.split(',').map(|tag| {
            let tag = tag.trim();
            let tag = tag.strip_prefix("W/").unwrap_or(tag);
            tag.strip_prefix('"').and_then(|tag| tag.strip_suffix('"')).unwrap_or(tag).into()
        });
        Self::List(tags.collect())
    }

    fn has_several(&self) -> bool {
        matches!(self, Self::List(tags) if tags.len() > 1)
    }

    fn matches(&self, etag: &str) -> bool {
        match self {
            Self::Any => true,
            Self::List(tags) => tags.iter().any(|tag| **tag == *etag),
        }
    }
}

impl fmt::Display for Tags {
    /// Writes the entity tags as a header has them, without quotes.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => f.write_str("*"),
            Self::List(tags) => f.write_str(&tags.join(",")),
        }
    }
}

/// The preconditions of a request, on the object or on the source of a copy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Conditions {
    /// Entity tags of the header If-Match; `None` when the request has no such header.
    pub if_match: Option<Tags>,
    /// Entity tags of the header If-None-Match; `None` when the request has no such header.
    pub if_none_match: Option<Tags>,
    /// Date of the header If-Modified-Since, in seconds since 1970; `None` when the request has no
    /// such header.
    pub if_modified_since: Option<u64>,
    /// Date of the header If-Unmodified-Since, in seconds since 1970; `None` when the request has
    /// no such header.
    pub if_unmodified_since: Option<u64>,
}

/// The object with which preconditions are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ObjectState<'a> {
    /// Entity tag of the object, without quotes.
    pub etag: &'a str,
    /// When the object was last modified, in seconds since 1970, as Last-Modified shows it.
    pub last_modified_unix_s: u64,
    /// The current time, in seconds since 1970. An If-Modified-Since that is later is ignored (RFC
    /// 9110 section 13.1.3).
    pub now_unix_s: u64,
}

/// The result of evaluating a request's preconditions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The preconditions hold: the request continues.
    Proceed,
    /// The object was not modified: the response to a read is 304.
    NotModified,
    /// The precondition of this header does not hold: the response is 412.
    PreconditionFailed(&'static str),
}

impl Conditions {
    fn named(head: &Head, names: [&str; 4]) -> Self {
        let [if_match, if_none_match, if_modified_since, if_unmodified_since] = names;
        // A malformed date is ignored, as RFC 9110 demands.
        let date = |name| head.get(name).and_then(parse_http);
        Self {
            if_match: head.get(if_match).map(Tags::parse),
            if_none_match: head.get(if_none_match).map(Tags::parse),
            if_modified_since: date(if_modified_since),
            if_unmodified_since: date(if_unmodified_since),
        }
    }

    /// Reads the preconditions of a GET or HEAD from its headers.
    #[must_use]
    pub fn of_read(head: &Head) -> Self {
        Self::named(head, ["if-match", "if-none-match", "if-modified-since", "if-unmodified-since"])
    }

    /// Reads the preconditions on the source of a copy from the request's headers.
    #[must_use]
    pub fn of_copy_source(head: &Head) -> Self {
        Self::named(
            head,
            [
                "x-amz-copy-source-if-match",
                "x-amz-copy-source-if-none-match",
                "x-amz-copy-source-if-modified-since",
                "x-amz-copy-source-if-unmodified-since",
            ],
        )
    }

    /// Reads the preconditions of a write: `If-None-Match` or `If-Match`, with `*` or one entity
    /// tag.
    ///
    /// # Errors
    /// `NotImplemented` for several entity tags, for both headers together, and for dates.
    pub fn of_write(head: &Head) -> Result<Self, S3Error> {
        let if_none_match = head.get("if-none-match").map(Tags::parse);
        // A client that sends `"*"` or nothing does not mean "any object but this one".
        let is_ambiguous = |tags: &Tags| *tags != Tags::Any && (tags.matches("*") || tags.matches(""));
        if if_none_match.as_ref().is_some_and(|tags| tags.has_several() || is_ambiguous(tags)) {
            return Err(S3Error::header_not_implemented("If-None-Match"));
        }
        let if_match = head.get("if-match").map(Tags::parse);
        let many = if_match.as_ref().is_some_and(Tags::has_several);
        if many || (if_match.is_some() && if_none_match.is_some()) {
            return Err(S3Error::header_not_implemented("If-Match"));
        }
        refuse_any(head, &["If-Modified-Since", "If-Unmodified-Since"])?;
        Ok(Self { if_match, if_none_match, ..Self::default() })
    }

    /// Decides the preconditions of a GET or HEAD on an object that exists.
    #[must_use]
    pub fn decide_read(&self, object: ObjectState<'_>) -> Decision {
        // If-Match wins over If-Unmodified-Since, If-None-Match over If-Modified-Since.
        match (&self.if_match, self.if_unmodified_since) {
            (Some(tags), _) if !tags.matches(object.etag) => return Decision::PreconditionFailed("If-Match"),
            (None, Some(date)) if object.last_modified_unix_s > date => {
                return Decision::PreconditionFailed("If-Unmodified-Since");
            }
            _ => {}
        }
        let same = match (&self.if_none_match, self.if_modified_since) {
            (Some(tags), _) => tags.matches(object.etag),
            (None, Some(date)) => date <= object.now_unix_s && object.last_modified_unix_s <= date,
            (None, None) => false,
        };
        if same { Decision::NotModified } else { Decision::Proceed }
    }

    /// Decides the preconditions on the source of a copy: where a read gets 304, a copy gets 412.
    #[must_use]
    pub fn decide_copy_source(&self, object: ObjectState<'_>) -> Decision {
        Decision::PreconditionFailed(match self.decide_read(object) {
            Decision::Proceed => return Decision::Proceed,
            Decision::NotModified if self.if_none_match.is_some() => "x-amz-copy-source-If-None-Match",
            Decision::NotModified => "x-amz-copy-source-If-Modified-Since",
            Decision::PreconditionFailed(_) if self.if_match.is_some() => "x-amz-copy-source-If-Match",
            Decision::PreconditionFailed(_) => "x-amz-copy-source-If-Unmodified-Since",
        })
    }
}

/// Refuses the preconditions of an operation that evaluates none.
///
/// # Errors
/// `NotImplemented` if the request has a precondition header.
pub fn refuse_preconditions(head: &Head) -> Result<(), S3Error> {
    refuse_any(head, &["If-Match", "If-None-Match", "If-Modified-Since", "If-Unmodified-Since"])
}

/// Fails with `NotImplemented` if the request has one of the headers `names`.
fn refuse_any(head: &Head, names: &[&'static str]) -> Result<(), S3Error> {
    let found = names.iter().find(|name| head.contains(name));
    found.map_or(Ok(()), |name| Err(S3Error::header_not_implemented(name)))
}

/// The preconditions of a delete.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeleteConditions {
    /// Entity tags of If-Match or `<ETag>`, of which the object must have one; `None` when the
    /// delete has no such condition.
    pub if_match: Option<Tags>,
    /// When the object must have been last modified, in seconds since 1970; `None` when the delete
    /// has no such condition.
    pub last_modified_unix_s: Option<u64>,
    /// The size that the object must have, in bytes; `None` when the delete has no such condition.
    pub size_bytes: Option<u64>,
}

impl DeleteConditions {
    /// The headers with the conditions on the modification time and on the size.
    pub const ATTRIBUTE_HEADERS: [&'static str; 2] =
        ["x-amz-if-match-last-modified-time", "x-amz-if-match-size"];

    /// Whether there is a condition on the modification time or on the size.
    #[must_use]
    pub const fn has_attributes(&self) -> bool {
        self.last_modified_unix_s.is_some() || self.size_bytes.is_some()
    }

    /// Whether the outcome reveals something about the object besides its existence.
    #[must_use]
    pub const fn compares_object(&self) -> bool {
        self.has_attributes() || matches!(self.if_match, Some(Tags::List(_)))
    }

    /// Reads the preconditions of DeleteObject from its headers.
    ///
    /// # Errors
    /// `InvalidArgument` for a malformed date or size, and `NotImplemented` for the preconditions
    /// of HTTP other than If-Match.
    pub fn parse(head: &Head) -> Result<Self, S3Error> {
        refuse_any(head, &["If-None-Match", "If-Modified-Since", "If-Unmodified-Since"])?;
        let [date_header, size_header] = Self::ATTRIBUTE_HEADERS;
        let date = match head.get(date_header) {
            None => None,
            Some(text) => {
                Some(parse_http(text).ok_or_else(|| S3Error::argument("Invalid date", date_header, text))?)
            }
        };
        let size = match head.get(size_header) {
            None => None,
            Some(text) => Some(
                std::str::from_utf8(text)
                    .ok()
                    .and_then(|text| text.parse().ok())
                    .ok_or_else(|| S3Error::argument("Invalid size", size_header, text))?,
            ),
        };
        let if_match = head.get("if-match").map(Tags::parse);
        Ok(Self { if_match, last_modified_unix_s: date, size_bytes: size })
    }
}

impl Decision {
    /// The error with which the request is answered, unless the request continues. `NotModified` is
    /// an error here because it ends the request; a 304 response has no body.
    ///
    /// # Errors
    /// The error code that belongs to the decision.
    pub fn into_result(self) -> Result<(), S3Error> {
        match self {
            Self::Proceed => Ok(()),
            Self::NotModified => Err(ErrorCode::NotModified.into()),
            Self::PreconditionFailed(header) => {
                Err(S3Error::from(ErrorCode::PreconditionFailed).with("Condition", header.as_bytes()))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OBJECT: ObjectState<'_> =
        ObjectState { etag: "abc", last_modified_unix_s: 784_111_777, now_unix_s: u64::MAX };
    const SAME: &str = "Sun, 06 Nov 1994 08:49:37 GMT";
    const BEFORE: &str = "Sun, 06 Nov 1994 08:49:36 GMT";

    fn head(lines: &str) -> Head {
        let text = format!("GET /b/k HTTP/1.1\r\nHost: h\r\n{lines}\r\n");
        stria_http::head::parse(text.as_bytes()).expect("well-formed").expect("complete").0
    }

    #[test]
    fn reads() {
        use Decision::{NotModified, PreconditionFailed, Proceed};
        let (other, later) = (PreconditionFailed("If-Match"), PreconditionFailed("If-Unmodified-Since"));
        for (lines, want) in [
            (String::new(), Proceed),
            ("If-Match: \"abc\"\r\n".into(), Proceed),
            ("If-Match: abc\r\n".into(), Proceed),
            ("If-Match: \"x\", \"abc\"\r\n".into(), Proceed),
            ("If-Match: *\r\n".into(), Proceed),
            ("If-Match: \"x\"\r\n".into(), other),
            ("If-None-Match: \"abc\"\r\n".into(), NotModified),
            ("If-None-Match: W/\"abc\"\r\n".into(), NotModified),
            ("If-None-Match: *\r\n".into(), NotModified),
            ("If-None-Match: \"x\"\r\n".into(), Proceed),
            (format!("If-Modified-Since: {SAME}\r\n"), NotModified),
            (format!("If-Modified-Since: {BEFORE}\r\n"), Proceed),
            ("If-Modified-Since: never\r\n".into(), Proceed),
            (format!("If-Unmodified-Since: {SAME}\r\n"), Proceed),
            (format!("If-Unmodified-Since: {BEFORE}\r\n"), later),
            // The entity tag decides, the date is ignored.
            (format!("If-Match: abc\r\nIf-Unmodified-Since: {BEFORE}\r\n"), Proceed),
            (format!("If-None-Match: x\r\nIf-Modified-Since: {SAME}\r\n"), Proceed),
            (format!("If-None-Match: abc\r\nIf-Modified-Since: {BEFORE}\r\n"), NotModified),
            ("If-Match: x\r\nIf-None-Match: abc\r\n".into(), other),
        ] {
            assert_eq!(Conditions::of_read(&head(&lines)).decide_read(OBJECT), want, "{lines}");
        }
        for (line, header) in [
            ("x-amz-copy-source-if-match: x".into(), "x-amz-copy-source-If-Match"),
            ("x-amz-copy-source-if-none-match: abc".into(), "x-amz-copy-source-If-None-Match"),
            (format!("x-amz-copy-source-if-modified-since: {SAME}"), "x-amz-copy-source-If-Modified-Since"),
            (
                format!("x-amz-copy-source-if-unmodified-since: {BEFORE}"),
                "x-amz-copy-source-If-Unmodified-Since",
            ),
        ] {
            let source = Conditions::of_copy_source(&head(&format!("{line}\r\n")));
            assert_eq!(source.decide_copy_source(OBJECT), PreconditionFailed(header));
        }
    }

    #[test]
    fn writes() {
        let parse = |lines: &str| Conditions::of_write(&head(lines)).map_err(|error| error.code);
        assert_eq!(parse(""), Ok(Conditions::default()));
        let absent = Conditions { if_none_match: Some(Tags::Any), ..Conditions::default() };
        assert_eq!(parse("If-None-Match: *\r\n"), Ok(absent));
        let same = Conditions { if_match: Some(Tags::List(vec!["abc".into()])), ..Conditions::default() };
        assert_eq!(parse("If-Match: \"abc\"\r\n"), Ok(same));
        let other =
            Conditions { if_none_match: Some(Tags::List(vec!["abc".into()])), ..Conditions::default() };
        assert_eq!(parse("If-None-Match: \"abc\"\r\n"), Ok(other));
        for lines in [
            "If-None-Match: a, b\r\n",
            "If-None-Match: \"*\"\r\n",
            "If-None-Match: \r\n",
            "If-Match: a, b\r\n",
            "If-Match: a\r\nIf-None-Match: *\r\n",
            "If-Unmodified-Since: x\r\n",
        ] {
            assert_eq!(parse(lines), Err(ErrorCode::NotImplemented), "{lines}");
        }
    }

    #[test]
    fn deletes() {
        let parse = |lines: &str| DeleteConditions::parse(&head(lines)).map_err(|error| error.code);
        let same = DeleteConditions { if_match: Some(Tags::Any), ..DeleteConditions::default() };
        assert_eq!(parse("If-Match: *\r\n"), Ok(same));
        let sized = DeleteConditions { size_bytes: Some(5), ..DeleteConditions::default() };
        assert_eq!(parse("x-amz-if-match-size: 5\r\n"), Ok(sized));
        assert_eq!(parse("x-amz-if-match-size: many\r\n"), Err(ErrorCode::InvalidArgument));
    }
}
