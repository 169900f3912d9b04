//! Parses a response from input that is cut at arbitrary points. This module does no I/O.

use std::io;

use stria_http::chunked::{Decoder, Event};

const HEAD_BYTES_MAX: usize = 64 << 10;
const HEADER_COUNT_MAX: usize = 128;
/// The limit for bodies that are collected instead of being passed to a [`BodySink`].
const BODY_BYTES_MAX: usize = 16 << 20;

/// Receives the body of a successful response, piece by piece.
pub type BodySink<'a> = &'a mut dyn FnMut(&[u8]);

/// A response whose body has arrived completely.
#[derive(Clone, Debug, Default)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The body, unless it went to a [`BodySink`].
    pub body: Vec<u8>,
    head: Vec<u8>,
}

impl Response {
    /// Returns the value of the first header named `name`, ignoring case.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        std::str::from_utf8(&self.head).ok()?.lines().find_map(|line| {
            let (field, value) = line.split_once(':')?;
            field.eq_ignore_ascii_case(name).then(|| value.trim())
        })
    }

    /// Whether the status is 2xx.
    #[must_use]
    pub fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }
}

/// The part of a response that the parser expects next.
enum Expected {
    Head,
    Bytes(u64),
    Chunks(Decoder),
    BytesUntilClose,
}

/// Parses one response into a [`Response`], reusing its buffers.
pub(super) struct Parser<'r, 's> {
    response: &'r mut Response,
    sink: Option<BodySink<'s>>,
    is_head_request: bool,
    expected: Expected,
    /// Whether the connection can carry another request.
    pub keeps_alive: bool,
}

fn invalid(problem: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("malformed HTTP response: {problem}"))
}

impl<'r, 's> Parser<'r, 's> {
    pub fn new(response: &'r mut Response, is_head_request: bool, sink: Option<BodySink<'s>>) -> Self {
        response.head.clear();
        response.body.clear();
        Self { response, sink, is_head_request, expected: Expected::Head, keeps_alive: true }
    }

    /// Consumes input, which is empty at the end of the stream. Returns whether the response is
    /// complete.
    pub fn feed(&mut self, mut input: &[u8]) -> io::Result<bool> {
        if input.is_empty() {
            let closed = || io::Error::new(io::ErrorKind::UnexpectedEof, "the server closed the connection");
            return if matches!(self.expected, Expected::BytesUntilClose) { Ok(true) } else { Err(closed()) };
        }
        loop {
            let (taken, data) = match &mut self.expected {
                Expected::Bytes(0) if input.is_empty() => return Ok(true),
                Expected::Bytes(0) => return Err(invalid("data after the end of the body")),
                _ if input.is_empty() => return Ok(false),
                Expected::Head => (self.feed_head(input)?, &[][..]),
                Expected::Bytes(remaining) => {
                    let taken = (*remaining).min(input.len() as u64);
                    *remaining -= taken;
                    (taken as usize, &input[..taken as usize])
                }
                Expected::Chunks(decoder) => match decoder.decode(input).map_err(invalid)? {
                    (taken, Event::Data(data)) => (taken, data),
                    (taken, Event::NeedInput) => (taken, &[][..]),
                    (taken, Event::End) => {
                        self.expected = Expected::Bytes(0);
                        (taken, &[][..])
                    }
                },
                Expected::BytesUntilClose => (input.len(), input),
            };
            if !data.is_empty() {
                self.deliver(data)?;
            }
            input = &input[taken..];
        }
    }

    fn deliver(&mut self, data: &[u8]) -> io::Result<()> {
        match &mut self.sink {
            Some(sink) if self.response.is_success() => sink(data),
            _ if self.response.body.len() + data.len() > BODY_BYTES_MAX => {
                return Err(invalid("body too large"));
            }
            _ => self.response.body.extend_from_slice(data),
        }
        Ok(())
    }

    /// Returns the number of bytes of `input` that belong to the head.
    fn feed_head(&mut self, input: &[u8]) -> io::Result<usize> {
        // Copy in small steps, because most of the input may be body.
        let (head, step) = (&mut self.response.head, input.len().min(1024));
        let earlier = head.len();
        head.extend_from_slice(&input[..step]);
        let mut headers = [const { std::mem::MaybeUninit::uninit() }; HEADER_COUNT_MAX];
        let mut parsed = httparse::Response::new(&mut []);
        let status = httparse::ParserConfig::default().parse_response_with_uninit_headers(
            &mut parsed,
            head,
            &mut headers,
        );
        let httparse::Status::Complete(length) = status.map_err(invalid)? else {
            return if head.len() > HEAD_BYTES_MAX { Err(invalid("head too large")) } else { Ok(step) };
        };
        let value = |name: &str| {
            parsed
                .headers
                .iter()
                .find(|header| header.name.eq_ignore_ascii_case(name))
                .map(|header| header.value)
        };
        let status = parsed.code.unwrap_or_default();
        self.expected = match (status, value("transfer-encoding"), value("content-length")) {
            (100..200, ..) => Expected::Head,
            _ if self.is_head_request || matches!(status, 204 | 304) => Expected::Bytes(0),
            (_, Some(_), _) => Expected::Chunks(Decoder::new()),
            (_, None, Some(length)) => {
                let length = std::str::from_utf8(length).ok().and_then(|length| length.parse().ok());
                Expected::Bytes(length.ok_or_else(|| invalid("bad Content-Length"))?)
            }
            (_, None, None) => Expected::BytesUntilClose,
        };
        self.keeps_alive = parsed.version == Some(1)
            && !value("connection").is_some_and(|value| value.eq_ignore_ascii_case(b"close"))
            && !matches!(self.expected, Expected::BytesUntilClose);
        self.response.status = status;
        // An interim response is discarded.
        head.truncate(if matches!(self.expected, Expected::Head) { 0 } else { length });
        Ok(length - earlier)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `text` in pieces of `step` bytes, followed by the end of the stream.
    fn parse(text: &str, step: usize) -> io::Result<(u16, String, bool)> {
        let mut response = Response::default();
        let mut parser = Parser::new(&mut response, false, None);
        for piece in text.as_bytes().chunks(step).chain([&[][..]]) {
            if parser.feed(piece)? {
                break;
            }
        }
        let keeps_alive = parser.keeps_alive;
        Ok((response.status, String::from_utf8(response.body).unwrap(), keeps_alive))
    }

    #[test]
    fn every_framing_is_parsed_however_the_input_is_cut() {
        let long = format!("HTTP/1.1 200 OK\r\nX: {}\r\nContent-Length: 1\r\n\r\na", "x".repeat(3000));
        for (text, status, body, keeps_alive) in [
            ("HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\nabc", 200, "abc", true),
            (
                "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n2\r\nbc\r\n0\r\n\r\n",
                200,
                "abc",
                true,
            ),
            ("HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 204 No Content\r\n\r\n", 204, "", true),
            ("HTTP/1.1 503 Slow Down\r\nConnection: Close\r\nContent-Length: 0\r\n\r\n", 503, "", false),
            ("HTTP/1.1 200 OK\r\n\r\nabc", 200, "abc", false),
            (&long, 200, "a", true),
        ] {
            for step in [1, 2, 7, 5000] {
                assert_eq!(parse(text, step).unwrap(), (status, body.to_owned(), keeps_alive), "{text}");
            }
        }
    }

    #[test]
    fn truncated_and_malformed_responses_are_errors() {
        let endless = format!("HTTP/1.1 200 OK\r\nX: {}\r\n\r\n", "x".repeat(2 * HEAD_BYTES_MAX));
        for text in [
            "HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nab",
            "HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nabcd",
            "HTTP/1.1 200 OK\r\nContent-Length: x\r\n\r\n",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n",
            "SSH-2.0\r\n",
            &endless,
        ] {
            assert!(parse(text, 5000).is_err(), "{text}");
        }
    }
}
