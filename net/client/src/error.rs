//! The errors of requests, and how they are read from responses.

use serde_json::Value;
use stria_s3::xml::{self, Path, Visitor, XmlError};

use crate::retry::{self, Transient};

/// The remedy if the certificate of a server is not accepted.
const CERTIFICATE_HINT: &str =
    "use the name in the server's certificate, and set SSL_CERT_FILE to the certificate of its issuer";

/// Whether a connection has failed on the server's certificate. The HTTP client passes on only the
/// text of the TLS library's error.
fn is_about_certificate(error: &dyn std::error::Error) -> bool {
    error.to_string().contains("invalid peer certificate")
}

/// A request failed.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The connection failed, timed out or delivered corrupt data.
    #[error("the connection to {endpoint} failed: {error}{}", if is_about_certificate(error) { format!("\nhint: {CERTIFICATE_HINT}") } else { String::new() })]
    Connection {
        /// The server.
        endpoint: String,
        /// The failure.
        #[source]
        error: ureq::Error,
    },
    /// The server responded with an error.
    #[error("{endpoint} responded with {}", format!("{status} {code} {message}").trim_end())]
    Refused {
        /// The server.
        endpoint: String,
        /// The HTTP status.
        status: u16,
        /// The error code; empty if the response has none.
        code: String,
        /// The server's explanation.
        message: String,
    },
    /// The response is not what the protocol prescribes.
    #[error("{0}")]
    Unexpected(&'static str),
}

impl Transient for RequestError {
    fn is_transient(&self) -> bool {
        match self {
            Self::Connection { error, .. } => !is_about_certificate(error),
            Self::Refused { status, code, .. } => retry::is_transient(*status, code),
            Self::Unexpected(_) => false,
        }
    }
}

impl RequestError {
    /// Returns the server that has failed, if it is known.
    #[must_use]
    pub fn endpoint(&self) -> Option<&str> {
        match self {
            Self::Connection { endpoint, .. } | Self::Refused { endpoint, .. } => Some(endpoint),
            Self::Unexpected(_) => None,
        }
    }

    /// Whether a server has accepted the connection, and has closed it too early.
    #[must_use]
    pub fn is_interrupted(&self) -> bool {
        use std::io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        let Self::Connection { error: ureq::Error::Io(error), .. } = self else { return false };
        matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
    }

    /// Whether the server lacks the resource, or the whole feature.
    #[must_use]
    pub fn is_absent(&self) -> bool {
        matches!(self, Self::Refused { status: 404 | 405 | 501, .. })
    }

    /// Whether the server has responded with this error code.
    #[must_use]
    pub fn is(&self, wanted: &str) -> bool {
        matches!(self, Self::Refused { code, .. } if code == wanted)
    }
}

/// Returns the code and the message of an error in the XML of S3 or IAM, or in the JSON of a
/// management API. Both are short, safe for a terminal, and empty if the body has none.
#[must_use]
pub fn error_fields(body: &[u8]) -> [String; 2] {
    let json: Value = serde_json::from_slice(body).unwrap_or_default();
    ["Code", "Message"].map(|name| {
        let in_json = json[name].as_str().or(json[name.to_lowercase()].as_str()).map(str::to_owned);
        let text = in_json.or_else(|| xml_text(body, name)).unwrap_or_default();
        text.chars().filter(|letter| !letter.is_control()).take(2000).collect()
    })
}

/// Returns the text of the first element `name` at any depth of an XML document.
#[must_use]
pub fn xml_text(document: &[u8], name: &str) -> Option<String> {
    struct FirstText<'a> {
        name: &'a str,
        text: Option<String>,
    }
    impl Visitor for FirstText<'_> {
        fn open(&mut self, _: &Path) -> Result<(), XmlError> {
            Ok(())
        }

        fn close(&mut self, path: &Path, text: &str) -> Result<(), XmlError> {
            if self.text.is_none() && path.last() == self.name {
                self.text = Some(text.to_owned());
            }
            Ok(())
        }
    }
    let mut first = FirstText { name, text: None };
    // A document that is cut off or too deep later on still counts. A slow response starts with
    // spaces, which may precede its declaration.
    let _ = xml::read(document.trim_ascii_start(), &mut first);
    first.text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_read_from_each_format() {
        for body in [
            "  <?xml version=\"1.0\"?><Error><Code>A</Code><Message>b &amp; c</Message></Error>",
            "<ErrorResponse><!-- <Code>X</Code> --><Error><Code>A</Code><Message>b &#38; c</Message></Error></ErrorResponse>",
            r#"{"code": "A", "message": "b \u001b& c"}"#,
            r#"{"Code": "A", "Message": "b & c"}"#,
        ] {
            assert_eq!(error_fields(body.as_bytes()), ["A", "b & c"], "{body}");
        }
        assert_eq!(error_fields(b"<html"), ["", ""]);
    }
}
