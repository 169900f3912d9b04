//! The fixed limits of the server. A request that exceeds one gets a protocol error; nothing grows
//! without bound. Source of the S3 limits: the AWS S3 user guide, "Amazon S3 limits and quotas".

use crate::units::{GIB, KIB, MIB};

/// The largest number of bytes of a request head: request line and headers together.
pub const HEAD_BYTES_MAX: usize = 16 * KIB as usize;
/// The largest number of header lines of one request.
pub const HEADER_COUNT_MAX: usize = 100;
/// Longest time from the first byte of a request head to its last.
pub const HEAD_TIMEOUT_MS: u64 = 10_000;
/// Time after which a keep-alive connection without a request is closed.
pub const IDLE_TIMEOUT_MS: u64 = 60_000;
/// Lowest rate of a body: a request whose body stays below it for a whole `BODY_RATE_WINDOW_MS` is
/// refused.
pub const BODY_BYTES_PER_SECOND_MIN: u64 = KIB;
/// Time over which a body's rate is measured: only time in which the server waits for the client
/// counts.
pub const BODY_RATE_WINDOW_MS: u64 = 10_000;
/// Largest XML request body, in bytes. CompleteMultipartUpload and DeleteObjects have higher
/// limits.
pub const XML_BYTES_MAX: usize = 2 * MIB as usize;
/// The largest number of bytes of a form for IAM, STS or SNS; the largest thing in such a form is a
/// percent-encoded policy.
pub const FORM_BYTES_MAX: usize = 64 * KIB as usize;
/// The largest number of levels of elements in an XML request body.
pub const XML_DEPTH_MAX: usize = 16;
/// Longest object key, in UTF-8 bytes.
pub const KEY_BYTES_MAX: usize = 1024;
/// The largest number of bytes of user metadata of one object: the sum of names and values.
pub const USER_METADATA_BYTES_MAX: usize = 2 * KIB as usize;
/// The largest number of keys on one page of a listing.
pub const LIST_KEYS_MAX: usize = 1000;
/// The largest number of keys in one DeleteObjects request.
pub const DELETE_KEYS_MAX: usize = 1000;
/// The largest number of parts of one multipart upload.
pub const PART_COUNT_MAX: u16 = 10_000;
/// Smallest part of a multipart upload, except for the last part.
pub const PART_BYTES_MIN: u64 = 5 * MIB;
/// Largest body of a single PUT, and largest part of a multipart upload.
pub const PUT_BYTES_MAX: u64 = 5 * GIB;
/// The largest number of buckets of one account.
pub const BUCKETS_MAX: usize = 100_000;
/// The largest page of buckets that a client may ask for.
pub const LIST_BUCKETS_MAX: usize = 10_000;
/// The largest number of bytes of all configurations of one bucket together.
pub const BUCKET_CONFIG_BYTES_MAX: usize = MIB as usize;
/// The largest number of bytes of the configurations of all buckets of one account together: every
/// core's snapshot has them in memory.
pub const ACCOUNT_CONFIG_BYTES_MAX: usize = 64 * MIB as usize;
/// Longest lifetime of a presigned URL.
pub const PRESIGN_SECONDS_MAX: u64 = 7 * 24 * 3600;
/// Largest tolerated difference between a request's date and the server's time.
pub const CLOCK_SKEW_SECONDS_MAX: u64 = 15 * 60;
/// Largest inline body: bodies up to this size live in the log frame that committed them, larger
/// ones in extents.
pub const INLINE_BYTES_MAX: u64 = 32 * KIB;
/// The largest extent that is requested from the allocator.
pub const EXTENT_BYTES_MAX: u64 = 4 * MIB;

const _: () = assert!(INLINE_BYTES_MAX < EXTENT_BYTES_MAX);
const _: () = assert!(PART_BYTES_MIN > INLINE_BYTES_MAX, "a full-sized part is never stored inline");
