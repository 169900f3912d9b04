//! The S3 API and its HTTP transport.

pub mod bad_input;
pub mod batch;
pub mod bucket_config;
pub mod bucket_deletion;
pub mod checksums;
pub mod conditionals;
pub mod copy;
pub mod edge_cases;
pub mod encryption;
pub mod errors;
pub mod expiration;
pub mod http;
pub mod large_bodies;
mod listing;
pub mod minio_extensions;
pub mod multipart;
pub mod objects;
pub mod post_object;
pub mod presigned;
pub mod ranges;
pub mod receipts;
pub mod select;
pub mod signature_v2;
pub mod sub_resources;
pub mod tls;
pub mod versions;
pub mod website;
