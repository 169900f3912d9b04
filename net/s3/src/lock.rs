//! Object lock in requests and responses: retention and legal hold in headers and XML documents.
//!
//! Invariant: a lock with half of its fields is refused, never ignored. Runs on any core. Source:
//! S3 user guide, "Object Lock", and the pages of its operations; errors as S3 returns them.

use stria_http::{
    Head,
    date::{format_iso_ms, parse_iso_ms},
};

use crate::{
    code::ErrorCode,
    config::{
        schema::{Content, maybe, one, refused},
        tree::Element,
    },
    error::S3Error,
    xml::Writer,
};

const MODE: &str = "x-amz-object-lock-mode";
const UNTIL: &str = "x-amz-object-lock-retain-until-date";
const HOLD: &str = "x-amz-object-lock-legal-hold";

/// The mode of an object lock's retention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockMode {
    /// In governance mode, callers with the permission may shorten the retention.
    Governance,
    /// In compliance mode, no caller may shorten the retention.
    Compliance,
}

impl LockMode {
    /// The name of the mode in headers and XML.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Governance => "GOVERNANCE",
            Self::Compliance => "COMPLIANCE",
        }
    }

    pub(crate) fn from_name(name: &[u8]) -> Option<Self> {
        [Self::Governance, Self::Compliance].into_iter().find(|mode| mode.name().as_bytes() == name)
    }
}

/// A retention of an object lock, which keeps a version until a date.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// The mode, which says who may shorten the retention.
    pub mode: LockMode,
    /// When the retention ends, in milliseconds since 1970.
    pub until_ms: u64,
}

fn must_be_in_the_future(retention: Retention, now_ms: u64) -> Result<Retention, S3Error> {
    if retention.until_ms <= now_ms {
        return Err(S3Error::new(ErrorCode::InvalidArgument, "The retain until date must be in the future!"));
    }
    Ok(retention)
}

/// The object lock that the headers of a write ask for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LockHeaders {
    /// The retention; `None` when the headers name none, so that the default retention of the
    /// bucket applies.
    pub retention: Option<Retention>,
    /// Whether there is a legal hold; `None` when the headers do not say.
    pub hold: Option<bool>,
}

impl LockHeaders {
    /// Reads the object lock headers of a write.
    ///
    /// # Errors
    /// `InvalidArgument`
    pub fn parse(head: &Head, now_ms: u64) -> Result<Self, S3Error> {
        let hold = match head.get(HOLD) {
            None => None,
            Some(b"ON") => Some(true),
            Some(b"OFF") => Some(false),
            Some(other) => {
                return Err(S3Error::argument("Legal Hold must be either of 'ON' or 'OFF'", HOLD, other));
            }
        };
        let retention = match (head.get(MODE), head.get(UNTIL)) {
            (None, None) => None,
            (Some(mode), Some(until)) => {
                let unknown = || S3Error::argument("Unknown wormMode directive.", MODE, mode);
                let mode = LockMode::from_name(mode).ok_or_else(unknown)?;
                let message = "The retain until date must be provided in ISO 8601 format";
                let until_ms = parse_iso_ms(until).ok_or_else(|| S3Error::argument(message, UNTIL, until))?;
                Some(must_be_in_the_future(Retention { mode, until_ms }, now_ms)?)
            }
            (mode, _) => {
                let message =
                    "x-amz-object-lock-retain-until-date and x-amz-object-lock-mode must both be supplied";
                return Err(S3Error::argument(message, if mode.is_some() { UNTIL } else { MODE }, b""));
            }
        };
        Ok(Self { retention, hold })
    }
}

/// Whether the request asks to disregard a retention in governance mode.
#[must_use]
pub fn requests_bypass(head: &Head) -> bool {
    head.get("x-amz-bypass-governance-retention").is_some_and(|value| value.eq_ignore_ascii_case(b"true"))
}

pub(crate) fn document(body: &[u8], root: &'static str, content: Content) -> Result<Element, S3Error> {
    if body.trim_ascii().is_empty() {
        return Err(ErrorCode::MissingRequestBodyError.into());
    }
    Ok(Element::parse(body, root, content)?)
}

/// Reads the document of PutObjectRetention; `None` when it is empty, which takes the retention
/// away.
///
/// # Errors
/// `MalformedXML`, `InvalidArgument` for a time that is over.
pub fn parse_retention(body: &[u8], now_ms: u64) -> Result<Option<Retention>, S3Error> {
    const RETENTION: Content = Content::Of(&[
        maybe("Mode", Content::OneOf(&["GOVERNANCE", "COMPLIANCE"])),
        maybe("RetainUntilDate", Content::Date),
        refused("EventHold"),
        refused("EventHoldDuration"),
    ]);
    let document = document(body, "Retention", RETENTION)?;
    let mode = document.text_of("Mode").and_then(|mode| LockMode::from_name(mode.as_bytes()));
    let until_ms = document.text_of("RetainUntilDate").and_then(|until| parse_iso_ms(until.as_bytes()));
    match (mode, until_ms) {
        (None, None) => Ok(None),
        (Some(mode), Some(until_ms)) => must_be_in_the_future(Retention { mode, until_ms }, now_ms).map(Some),
        _ => Err(ErrorCode::MalformedXML.into()),
    }
}

/// Reads the document of PutObjectLegalHold; true when it sets the hold.
///
/// # Errors
/// `MalformedXML`
pub fn parse_hold(body: &[u8]) -> Result<bool, S3Error> {
    const HOLD: Content = Content::Of(&[one("Status", Content::OneOf(&["ON", "OFF"]))]);
    Ok(document(body, "LegalHold", HOLD)?.text_of("Status") == Some("ON"))
}

/// Writes the response of GetObjectRetention.
pub fn write_retention(out: &mut Vec<u8>, retention: &Retention) {
    let mut xml = Writer::document(out);
    xml.open_root("Retention");
    xml.text("Mode", retention.mode.name());
    xml.text("RetainUntilDate", &iso(retention));
    xml.close("Retention");
}

/// Writes the response of GetObjectLegalHold.
pub fn write_hold(out: &mut Vec<u8>, on: bool) {
    let mut xml = Writer::document(out);
    xml.open_root("LegalHold");
    xml.text("Status", hold_word(on));
    xml.close("LegalHold");
}

/// The word for a legal hold in headers and XML: `ON` or `OFF`.
#[must_use]
pub fn hold_word(on: bool) -> &'static str {
    if on { "ON" } else { "OFF" }
}

/// When the retention ends, in the form of ISO 8601 as in headers and XML.
#[must_use]
pub fn iso(retention: &Retention) -> String {
    String::from_utf8_lossy(&format_iso_ms(retention.until_ms)).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_700_000_000_000;
    const LATER: &str = "2030-01-02T03:04:05Z";

    fn headers(lines: &[(&str, &str)]) -> Result<LockHeaders, ErrorCode> {
        let lines: String = lines.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        let text = format!("PUT /b/k HTTP/1.1\r\nHost: h\r\n{lines}\r\n");
        let (head, _) = stria_http::head::parse(text.as_bytes()).expect("good").expect("whole");
        LockHeaders::parse(&head, NOW_MS).map_err(|error| error.code)
    }

    #[test]
    fn incomplete_lock_headers_are_rejected() {
        assert_eq!(headers(&[]), Ok(LockHeaders::default()));
        let found = headers(&[(MODE, "COMPLIANCE"), (UNTIL, LATER), (HOLD, "OFF")]).expect("good");
        let retention = found.retention.expect("there");
        assert_eq!(
            (retention.mode, iso(&retention).as_str()),
            (LockMode::Compliance, "2030-01-02T03:04:05.000Z")
        );
        assert_eq!(found.hold, Some(false));
        for wrong in [
            &[(MODE, "GOVERNANCE")][..],
            &[(UNTIL, LATER)],
            &[(MODE, "governance"), (UNTIL, LATER)],
            &[(MODE, "GOVERNANCE"), (UNTIL, "tomorrow")],
            &[(MODE, "GOVERNANCE"), (UNTIL, "2020-01-02T03:04:05Z")],
            &[(HOLD, "on")],
        ] {
            assert_eq!(headers(wrong), Err(ErrorCode::InvalidArgument), "{wrong:?}");
        }
    }

    #[test]
    fn documents() {
        let retention = |content: &str| {
            parse_retention(format!("<Retention>{content}</Retention>").as_bytes(), NOW_MS)
                .map_err(|error| error.code)
        };
        let mut out = Vec::new();
        let kept = Retention { mode: LockMode::Governance, until_ms: 1_893_553_445_000 };
        write_retention(&mut out, &kept);
        assert_eq!(parse_retention(&out, NOW_MS), Ok(Some(kept)));
        assert_eq!(retention(""), Ok(None));
        let malformed = Err(ErrorCode::MalformedXML);
        assert_eq!(retention("<Mode>GOVERNANCE</Mode>"), malformed);
        assert_eq!(
            retention(&format!("<Mode>LAX</Mode><RetainUntilDate>{LATER}</RetainUntilDate>")),
            malformed
        );
        for on in [true, false] {
            out.clear();
            write_hold(&mut out, on);
            assert_eq!(parse_hold(&out), Ok(on));
        }
        assert!(parse_hold(b"<LegalHold/>").is_err() && parse_hold(b"").is_err());
    }
}
