//! The admin API as clients see it: a blocking client, and the types of requests and responses.

pub mod client;
pub mod cluster;
pub mod drives;
pub mod erasure;
pub mod histogram;
pub mod latency;
pub mod operations;
pub mod recovery;
pub mod summary;
pub mod top;

/// The header that a request needs to start a scrub, a backup or a profile, or to read key names. A
/// web page cannot send a custom header to another origin, so this prevents cross-site request
/// forgery.
pub const ADMIN_HEADER: &str = "x-stria-admin";

/// The SigV4 service name of the admin API. It differs from S3's, so that a signed S3 request
/// cannot be replayed on the admin port.
pub const SERVICE: &str = "stria";

/// The longest recording of `/debug/flame` and `/debug/latency`, in seconds.
pub const PROFILE_SECONDS_MAX: u64 = 300;
