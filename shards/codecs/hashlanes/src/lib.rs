//! Computes the MD5 (RFC 1321) and the SHA-256 (FIPS 180-4) of many bodies in parallel.
//!
//! S3 needs an MD5 of every body for its ETag, and a SHA-256 of every signed payload or chunk. A
//! single hash cannot be parallelized, but several can share the lanes of a vector register: those
//! of different connections, and those of the chunks of one upload.
//!
//! Invariant: a stream's digest depends only on its bytes, not on other streams or on how the bytes
//! were split. Runs on the accepting core, and shares nothing between cores.
//!
//! MD5 is never used for security here. An ETag only identifies data, and separate checksums
//! protect it.

mod md5;
mod parallel;
mod queue;
mod sha256;
mod stream;
#[cfg(test)]
mod tests;
#[cfg(target_arch = "x86_64")]
mod vectors;

pub use md5::Md5;
pub use parallel::{LANES_MAX, update_parallel};
pub use queue::{BufferHashes, HashLanes, Sha256Span, Update};
pub use sha256::Sha256;
pub use stream::{HashFunction, HashStream};

/// Length in bytes of a block, which both functions hash at once.
pub(crate) const BLOCK_BYTES: usize = 64;
