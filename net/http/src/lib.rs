//! HTTP/1.1 as far as an S3 server needs it: request heads, chunked bodies, response heads.
//!
//! Invariant: two readers of one byte stream can never disagree about where a message ends. Forms
//! that RFC 9112 leaves to the recipient are refused, and the connection closes after any error of
//! framing. Runs on every core; state belongs to one connection. Deliberately absent: sockets,
//! clocks, async, S3. Bytes go in, values come out.

pub mod base64;
pub mod chunked;
pub mod error;
pub mod head;
pub mod percent;
pub mod query;
pub mod response;

pub use error::HeadError;
pub use head::{BodyFraming, Head, Method, Version};
pub use query::Query;
pub use stria_base::date;
