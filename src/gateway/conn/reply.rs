//! Builds responses: a serialized head and a body.
//!
//! `Content-Length` always equals the length of the body that follows, except in responses to HEAD.
//! Handlers build responses on the accepting core.

use std::{
    cell::{Cell, OnceCell, RefCell},
    rc::Rc,
    sync::Arc,
};

use bytes::Bytes;
use stria_base::consistency::WriteConsistency;
use stria_bucket::cors;
use stria_config::BuildInfo;
use stria_http::response::{self, FieldName, FieldValue};
use stria_meta::Bucket;
use stria_qos::{ConnBudget, MemoryReservation};

use super::{rate_limit::AnonymousCharge, stream::ObjectStream};
use crate::{
    context::CoreState,
    telemetry::logs::{ObjectAccess, Subject},
};

/// Typical length of a response head, in bytes.
const HEAD_BYTES_TYPICAL: usize = 512;
/// Bodies up to this size, in bytes, are copied into the head's buffer, because the kernel sends
/// one buffer faster than two.
const COPIED_BODY_BYTES_MAX: usize = 4096;

/// The body of a reply.
pub enum ReplyBody {
    /// No body: the request is HEAD, or the body is empty.
    None,
    /// The whole body, in memory.
    Bytes(Bytes),
    /// The first chunk of an object, already verified, and the stream that yields the rest.
    Object(Bytes, Box<ObjectStream>),
}

/// A response, ready to send.
pub struct Reply {
    /// The HTTP status.
    pub status: u16,
    /// The bytes of the complete head.
    pub head: Vec<u8>,
    /// The body.
    pub body: ReplyBody,
    /// The memory reservation of a generated body; `None` if the body is small or cached.
    pub held: Option<MemoryReservation>,
    /// In a cluster, the level that the request's write has reached.
    pub durability: WriteConsistency,
}

impl Reply {
    /// Adds `Connection: close` to a head that does not have it yet.
    pub fn announce_close(&mut self) {
        self.add_lines(b"Connection: close\r\n");
    }

    /// Appends complete header lines to the head. They are not validated, so they must not come
    /// from a client.
    pub fn add_lines(&mut self, lines: &[u8]) {
        let end = self.head.len() - b"\r\n".len();
        assert_eq!(&self.head[end..], b"\r\n", "a head ends in an empty line");
        self.head.truncate(end);
        self.head.extend_from_slice(lines);
        self.head.extend_from_slice(b"\r\n");
    }

    /// Splits the response into the head and the first body chunk, which are sent in one call, and
    /// the stream with the rest, if any.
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

/// Builds the response to one request.
pub struct ReplyTo<'a> {
    /// The state of the serving core.
    pub state: &'a CoreState,
    /// The connection that receives the response.
    pub holder: &'a Rc<ConnBudget>,
    /// Value of the header `x-amz-request-id`.
    pub request_id: &'a str,
    /// Whether the method is HEAD, so that the response has no body.
    pub is_head: bool,
    /// Whether the connection closes after this response.
    pub close: bool,
    /// The access that the bucket's CORS rules grant to the request's origin; unset if no rule
    /// applies.
    pub cors: OnceCell<cors::Allowed>,
    /// Where the request is executed, if the response is to report that and its phases.
    pub path: RefCell<Option<String>>,
    /// Details of the request for the logs; `None` if no log is enabled.
    pub subject: Option<Box<RefCell<Subject>>>,
    /// Receives the signer's account, if the admin port has forwarded the request.
    pub forwarded_signer: Option<stria_peer::limiter::ConnectionSigner>,
    /// Whether the request still counts against the rate limit for anonymous clients.
    pub anonymous_charge: Cell<AnonymousCharge>,
}

impl ReplyTo<'_> {
    /// Exempts the request from the rate limit for anonymous clients.
    pub fn set_authenticated(&self) {
        self.anonymous_charge.set(AnonymousCharge::Settled);
    }

    /// Calls `note` to record details of the request, if a log is enabled.
    pub fn note(&self, note: impl FnOnce(&mut Subject)) {
        if let Some(subject) = &self.subject {
            note(&mut subject.borrow_mut());
        }
    }

    /// Records an access to an object that the URL does not name, if `bucket` has an access log.
    pub fn note_access(&self, bucket: &Arc<Bucket>, access: impl FnOnce() -> ObjectAccess) {
        if bucket.settings.logging.is_some() {
            self.note(|subject| subject.accesses.push((bucket.clone(), access())));
        }
    }

    /// Adds the CORS headers to the response, even if it is an error.
    pub fn set_cors(&self, allowed: Option<cors::Allowed>) {
        if let Some(allowed) = allowed {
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
        Reply { status, head, body, held: None, durability: WriteConsistency::Quorum }
    }

    /// A reply whose body is an XML document.
    pub fn xml(&self, status: u16, document: Vec<u8>) -> Reply {
        self.bytes(status, Some("application/xml"), Bytes::from(document), |_| {})
    }

    /// A reply whose body is a JSON document.
    pub fn json(&self, status: u16, document: &impl serde::Serialize) -> Reply {
        let body = serde_json::to_vec(document).expect("documents have text keys");
        self.bytes(status, Some("application/json"), body.into(), |_| {})
    }

    /// A reply without a body: 204, 304, or an empty 200.
    pub fn empty(&self, status: u16, fields: impl FnOnce(&mut response::Head<'_>)) -> Reply {
        let length = if matches!(status, 204 | 304) { None } else { Some(0) };
        Reply {
            status,
            head: self.head(status, length, fields),
            body: ReplyBody::None,
            held: None,
            durability: WriteConsistency::Quorum,
        }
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
        Reply { status, head, body, held: None, durability: WriteConsistency::Quorum }
    }

    fn head(
        &self,
        status: u16,
        length: Option<u64>,
        fields: impl FnOnce(&mut response::Head<'_>),
    ) -> Vec<u8> {
        self.note(|subject| subject.response_bytes = length.filter(|_| !self.is_head).unwrap_or(0));
        let body_bytes = length.map_or(0, |length| usize::try_from(length).unwrap_or(usize::MAX));
        let copied_bytes = if body_bytes <= COPIED_BODY_BYTES_MAX { body_bytes } else { 0 };
        let mut bytes = Vec::with_capacity(HEAD_BYTES_TYPICAL + copied_bytes);
        let mut head = self.begin_head(&mut bytes, status);
        fields(&mut head);
        match length {
            Some(length) => head.finish_length(length),
            None => head.finish_empty(),
        }
        bytes
    }

    /// Begins a head with the header lines that every response has.
    pub(super) fn begin_head<'o>(&self, out: &'o mut Vec<u8>, status: u16) -> response::Head<'o> {
        let mut head = response::Head::new(out, status);
        head.date(self.state.date.borrow_mut().at(self.state.now_ms() / 1000));
        head.constant("Server", BuildInfo::current().server_header());
        field(&mut head, "x-amz-request-id", self.request_id.as_bytes());
        field(&mut head, "x-amz-id-2", self.state.shared.host_id.as_bytes());
        if self.close {
            head.close();
        }
        if let Some(rule) = self.cors.get() {
            write_cors(&mut head, rule);
        }
        head
    }
}

/// Writes a header line whose value came from outside. An illegal value is left out; the parser of
/// request heads rejects such values already, so this is only a second check.
pub fn field(head: &mut response::Head<'_>, name: &str, value: &[u8]) {
    if let (Ok(name), Ok(value)) = (FieldName::new(name), FieldValue::new(value)) {
        head.field(name, value);
    }
}

/// Writes the header lines that a CORS rule adds to a response.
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
