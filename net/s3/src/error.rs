//! An S3 error response: a code, an optional specific message, and optional extra XML elements.
//!
//! Invariant: messages never contain request data, which appears only in named elements. The writer
//! escapes both. Runs on any core.

use std::borrow::Cow;

use stria_base::ErrorClass;

use crate::code::ErrorCode;
use crate::xml::Writer;

/// A further XML element in the body of an error, for example `BucketName`, or a further header
/// line of the response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Detail {
    /// Name of the element or header.
    pub name: &'static str,
    /// Text of the element: bytes of the request or a number of the server's; invalid UTF-8 is
    /// replaced when written.
    pub value: Box<[u8]>,
}

/// An error of the S3 protocol.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: {}", self.code.name(), self.message())]
pub struct S3Error {
    /// The error code, which decides the HTTP status.
    pub code: ErrorCode,
    /// A message more exact than the error code's own; `None` when the code's own is sent.
    pub message: Option<Cow<'static, str>>,
    /// Further XML elements of the error's body, in the order written.
    pub details: Vec<Detail>,
    /// Further header lines of the response.
    pub headers: Vec<Detail>,
}

impl From<ErrorCode> for S3Error {
    fn from(code: ErrorCode) -> Self {
        Self { code, message: None, details: Vec::new(), headers: Vec::new() }
    }
}

impl S3Error {
    /// Makes an error with a message more exact than the code's own.
    #[must_use]
    pub fn new(code: ErrorCode, message: impl Into<Cow<'static, str>>) -> Self {
        Self { code, message: Some(message.into()), details: Vec::new(), headers: Vec::new() }
    }

    /// Makes an `InvalidArgument` that names the argument and its value, as S3 does.
    #[must_use]
    pub fn argument(message: &'static str, name: &'static str, value: &[u8]) -> Self {
        Self::new(ErrorCode::InvalidArgument, message)
            .with("ArgumentName", name.as_bytes())
            .with("ArgumentValue", value)
    }

    /// Makes a `NotImplemented` that names a header, so that what the header promises is refused
    /// rather than ignored.
    #[must_use]
    pub fn header_not_implemented(name: &'static str) -> Self {
        Self::from(ErrorCode::NotImplemented).with("Header", name.as_bytes())
    }

    /// Adds an XML element to the error's body; a value longer than 8 KiB is shortened to that
    /// length.
    #[must_use]
    pub fn with(mut self, name: &'static str, value: &[u8]) -> Self {
        self.details.push(Detail { name, value: value[..value.len().min(8192)].into() });
        self
    }

    /// Adds a header line to the response.
    #[must_use]
    pub fn with_header(mut self, name: &'static str, value: &[u8]) -> Self {
        self.headers.push(Detail { name, value: value.into() });
        self
    }

    /// The HTTP status of the response.
    #[must_use]
    pub fn status(&self) -> u16 {
        self.code.status()
    }

    /// The class of the error, which says what can be done about it.
    #[must_use]
    pub fn class(&self) -> ErrorClass {
        self.code.class()
    }

    /// The message that the client gets.
    #[must_use]
    pub fn message(&self) -> &str {
        self.message.as_deref().unwrap_or(self.code.message())
    }
}

/// The request details that every error body includes.
#[derive(Clone, Copy, Debug)]
pub struct ErrorContext<'a> {
    /// The path of the request, as the client sent it.
    pub resource: &'a [u8],
    /// The id of the request, which the header `x-amz-request-id` has too.
    pub request_id: &'a str,
    /// The id of the server process, which the header `x-amz-id-2` has too.
    pub host_id: &'a str,
}

/// Appends the XML body of `error`. A response to HEAD does not send this body, and a response with
/// the status 304 has none.
pub fn write_error(error: &S3Error, context: &ErrorContext<'_>, out: &mut Vec<u8>) {
    let mut xml = Writer::document(out);
    xml.open("Error");
    xml.text("Code", error.code.name());
    xml.text("Message", error.message());
    for detail in &error.details {
        xml.bytes(detail.name, &detail.value);
    }
    xml.bytes("Resource", context.resource);
    xml.text("RequestId", context.request_id);
    xml.text("HostId", context.host_id);
    xml.close("Error");
}

/// Appends the XML body of `error` in the form of the query APIs (IAM, STS, SNS), whose clients
/// look for `ErrorResponse`.
pub fn write_query_api_error(error: &S3Error, request_id: &str, out: &mut Vec<u8>) {
    let mut xml = Writer::document(out);
    xml.open_with_namespace("ErrorResponse", "https://iam.amazonaws.com/doc/2010-05-08/");
    xml.open("Error");
    xml.text("Type", if error.status() >= 500 { "Receiver" } else { "Sender" });
    xml.text("Code", error.code.name());
    xml.text("Message", error.message());
    xml.close("Error");
    xml.text("RequestId", request_id);
    xml.close("ErrorResponse");
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONTEXT: ErrorContext<'_> =
        ErrorContext { resource: b"/b/k<&\x01", request_id: "0123", host_id: "n/a" };

    #[test]
    fn body_of_an_error() {
        let error = S3Error::from(ErrorCode::NoSuchKey).with("Key", b"k<&\"\x01\xff");
        let mut out = Vec::new();
        write_error(&error, &CONTEXT, &mut out);
        expect_test::expect![[r#"
            <?xml version="1.0" encoding="UTF-8"?>
            <Error><Code>NoSuchKey</Code><Message>The specified key does not exist.</Message><Key>k&lt;&amp;&quot;&#x1;�</Key><Resource>/b/k&lt;&amp;&#x1;</Resource><RequestId>0123</RequestId><HostId>n/a</HostId></Error>"#]]
        .assert_eq(&String::from_utf8(out).expect("UTF-8"));
    }

    #[test]
    fn body_for_the_query_apis() {
        let mut out = Vec::new();
        write_query_api_error(&ErrorCode::NotImplemented.into(), "0123", &mut out);
        expect_test::expect![[r#"
            <?xml version="1.0" encoding="UTF-8"?>
            <ErrorResponse xmlns="https://iam.amazonaws.com/doc/2010-05-08/"><Error><Type>Receiver</Type><Code>NotImplemented</Code><Message>A header you provided implies functionality that is not implemented</Message></Error><RequestId>0123</RequestId></ErrorResponse>"#]]
        .assert_eq(&String::from_utf8(out).expect("UTF-8"));
    }
}
