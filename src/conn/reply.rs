//! An answer to a request: the bytes of its head, ready to send, and a body.
//!
//! Invariant: the Content-Length in the head is the length of the body that follows, except in answers to HEAD. Built by
//! handlers on the accepting core.

use std::{
    cell::{Cell, OnceCell, RefCell},
    rc::Rc,
};

use bytes::Bytes;
use stria_bucket::cors;
use stria_http::response::{self, FieldName, FieldValue};

use super::stream::ObjectStream;
use crate::{
    context::CoreState,
    qos::{Hold, Holder},
    telemetry::logs::Subject,
};

/// Usual length of the head of an answer, bytes.
const HEAD_BYTES_TYPICAL: usize = 512;
/// Largest body, bytes, that is copied into one buffer with the head of its answer, because the kernel sends one buffer
/// faster than two.
const COPIED_BODY_BYTES_MAX: usize = 4096;

/// The body of a reply.
pub enum ReplyBody {
    /// No body: the request is HEAD, or the answer's body is empty.
    None,
    /// The whole body, in memory.
    Bytes(Bytes),
    /// The first piece of an object, verified, and the stream that gives the rest.
    Object(Bytes, Box<ObjectStream>),
}

/// A whole answer to a request.
pub struct Reply {
    /// HTTP status of the answer.
    pub status: u16,
    /// The bytes of the complete head.
    pub head: Vec<u8>,
    /// The body of the answer.
    pub body: ReplyBody,
    /// Memory that was reserved for a body that the server composed; `None` when that is small or lies in the cache.
    pub held: Option<Hold>,
}

impl Reply {
    /// Adds `Connection: close` to a head that does not say yet that the connection closes after this answer.
    pub fn announce_close(&mut self) {
        self.add_lines(b"Connection: close\r\n");
    }

    /// Adds `lines`, whole header lines that the server wrote itself, to the head.
    pub fn add_lines(&mut self, lines: &[u8]) {
        let end = self.head.len() - b"\r\n".len();
        assert_eq!(&self.head[end..], b"\r\n", "a head ends in an empty line");
        self.head.truncate(end);
        self.head.extend_from_slice(lines);
        self.head.extend_from_slice(b"\r\n");
    }

    /// Splits the answer into its head and the first piece of its body, which are sent in one call, and the stream with the
    /// rest of the body; `None` when there is no rest.
    pub fn into_sends(self) -> (Bytes, Bytes, Option<Box<ObjectStream>>) {
        let mut head = self.head;
        let (first, rest) = match self.body {
            ReplyBody::None => (Bytes::new(), None),
            ReplyBody::Bytes(bytes) => (bytes, None),
            ReplyBody::Object(first, rest) => (first, Some(rest)),
        };
        if first.len() > COPIED_BODY_BYTES_MAX {
            return (head.into(), first, rest);
        }
        head.extend_from_slice(&first);
        (head.into(), Bytes::new(), rest)
    }
}

/// Builds the answer to one request.
pub struct ReplyTo<'a> {
    /// State of the core that answers.
    pub state: &'a CoreState,
    /// The connection that gets the answer.
    pub holder: &'a Rc<Holder>,
    /// Value of the header `x-amz-request-id`.
    pub request_id: &'a str,
    /// Whether the request's method is HEAD, so that its answer has no body.
    pub is_head: bool,
    /// Whether the connection closes after this answer.
    pub close: bool,
    /// What the bucket's CORS rules allow to the request's origin; not set when no rule applies.
    pub cors: OnceCell<cors::Allowed>,
    /// Whether the answer says how long each phase of the request took.
    pub explains: Cell<bool>,
    /// What the logs will say of the request; `None` when there is no log.
    pub subject: Option<Box<RefCell<Subject>>>,
}

impl ReplyTo<'_> {
    /// Lets `note` note something about the request for the logs, if there are any.
    pub fn note(&self, note: impl FnOnce(&mut Subject)) {
        if let Some(subject) = &self.subject {
            note(&mut subject.borrow_mut());
        }
    }

    /// Lets every answer, errors too, say what the bucket's CORS rules allow.
    pub fn set_cors(&self, allowed: Option<cors::Allowed>) {
        if let Some(allowed) = allowed {
            // `set` fails only when a value is there already, and this function is called once per request.
            let _ = self.cors.set(allowed);
        }
    }

    /// A reply whose body is `body`; `fields` adds its header lines.
    pub fn bytes(
        &self,
        status: u16,
        content_type: Option<&'static str>,
        body: Bytes,
        fields: impl FnOnce(&mut response::Head<'_>),
    ) -> Reply {
        let head = self.head(status, Some(body.len() as u64), |out| {
            if let Some(kind) = content_type {
                out.constant("Content-Type", kind);
            }
            fields(out);
        });
        let body = if self.is_head || body.is_empty() { ReplyBody::None } else { ReplyBody::Bytes(body) };
        Reply { status, head, body, held: None }
    }

    /// A reply whose body is an XML document.
    pub fn xml(&self, status: u16, document: Vec<u8>) -> Reply {
        self.bytes(status, Some("application/xml"), Bytes::from(document), |_| {})
    }

    /// A reply without a body: 204, 304, or an empty 200.
    pub fn empty(&self, status: u16, fields: impl FnOnce(&mut response::Head<'_>)) -> Reply {
        let length = if matches!(status, 204 | 304) { None } else { Some(0) };
        Reply { status, head: self.head(status, length, fields), body: ReplyBody::None, held: None }
    }

    /// A reply whose body has `length` bytes, which come from `body`.
    pub fn object(
        &self,
        status: u16,
        length: u64,
        body: ReplyBody,
        fields: impl FnOnce(&mut response::Head<'_>),
    ) -> Reply {
        let head = self.head(status, Some(length), fields);
        let body = if self.is_head { ReplyBody::None } else { body };
        Reply { status, head, body, held: None }
    }

    fn head(
        &self,
        status: u16,
        length: Option<u64>,
        fields: impl FnOnce(&mut response::Head<'_>),
    ) -> Vec<u8> {
        let body_bytes = length.map_or(0, |length| usize::try_from(length).unwrap_or(usize::MAX));
        let copied_bytes = if body_bytes <= COPIED_BODY_BYTES_MAX { body_bytes } else { 0 };
        let mut bytes = Vec::with_capacity(HEAD_BYTES_TYPICAL + copied_bytes);
        let mut head = response::Head::new(&mut bytes, status);
        head.date(self.state.date.borrow_mut().at(self.state.now_ms() / 1000));
        head.constant("Server", "Stria");
        field(&mut head, "x-amz-request-id", self.request_id.as_bytes());
        field(&mut head, "x-amz-id-2", self.state.shared.host_id.as_bytes());
        if self.close {
            head.close();
        }
        if let Some(rule) = self.cors.get() {
            write_cors(&mut head, rule);
        }
        fields(&mut head);
        match length {
            Some(length) => head.finish_length(length),
            None => head.finish_empty(),
        }
        bytes
    }
}

/// Writes a header line whose value came from outside. An illegal value is left out; the parser of request heads refuses such
/// values already, so this is only a second check.
pub fn field(head: &mut response::Head<'_>, name: &str, value: &[u8]) {
    if let (Ok(name), Ok(value)) = (FieldName::new(name), FieldValue::new(value)) {
        head.field(name, value);
    }
}

/// Writes the header lines that a CORS rule adds to an answer.
pub fn write_cors(out: &mut response::Head<'_>, rule: &cors::Allowed) {
    field(out, "Access-Control-Allow-Origin", rule.origin.as_bytes());
    field(out, "Access-Control-Allow-Methods", rule.methods.as_bytes());
    if !rule.expose.is_empty() {
        field(out, "Access-Control-Expose-Headers", rule.expose.as_bytes());
    }
    if let Some(seconds) = &rule.max_age {
        field(out, "Access-Control-Max-Age", seconds.as_bytes());
    }
    if rule.origin != "*" {
        out.constant("Access-Control-Allow-Credentials", "true");
    }
    out.constant("Vary", "Origin, Access-Control-Request-Headers, Access-Control-Request-Method");
}
