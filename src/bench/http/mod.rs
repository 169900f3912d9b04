//! An HTTP/1.1 client for S3 that costs little per request.
//!
//! A general client would use more CPU than the server that it measures. This one sends a small
//! request with one system call, sends bodies from borrowed slices, and hands response bodies to
//! the caller as they arrive. It never retries, so callers see every failure.

mod connection;
mod endpoint;
mod response;

pub use connection::{Connection, Payload, Request};
pub use endpoint::{Endpoint, EndpointError};
pub use response::{BodySink, Response};

/// Returns the text between `<name>` and `</name>`, each time it occurs. Entities are not decoded.
pub fn elements<'x>(xml: &'x str, name: &str) -> impl Iterator<Item = &'x str> + use<'x> {
    let finder = |tag: String| memchr::memmem::Finder::new(&tag).into_owned();
    let (open, close) = (finder(format!("<{name}>")), finder(format!("</{name}>")));
    let mut rest = xml;
    std::iter::from_fn(move || {
        let content = &rest[open.find(rest.as_bytes())? + open.needle().len()..];
        let text;
        (text, rest) = content.split_at(close.find(content.as_bytes())?);
        Some(text)
    })
}
