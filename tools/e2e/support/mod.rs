//! The S3 client and the server process that the tests use.

pub mod client;
pub mod drives;
pub mod server;
