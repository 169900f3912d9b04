//! XML of S3: a bounded reader for request bodies and a writer for responses.
//!
//! Invariant: reading allocates no more than the text of one element plus a stack of at most
//! `XML_DEPTH_MAX` names, whatever the input; a DTD or an entity that the document itself defines
//! is refused, never expanded. What is written is free of raw control characters. Runs on any core.

mod reader;
mod writer;

pub use reader::{Path, Visitor, XmlError, read, read_up_to};
pub use writer::{DECLARATION, S3_NAMESPACE, Writer};
