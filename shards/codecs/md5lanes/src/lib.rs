//! Computes the MD5 (RFC 1321) of many bodies in parallel. S3 needs an MD5 of every body for its
//! ETag. A single MD5 cannot be parallelized, but the bodies of several connections can share the
//! lanes of a vector register.
//!
//! Invariant: a stream's digest depends only on its bytes, not on other streams or on how the bytes
//! were split. Runs on the accepting core, and shares nothing between cores.
//!
//! MD5 is never used for security here. An ETag only identifies data, and separate checksums
//! protect it.

#[cfg(target_arch = "x86_64")]
mod avx2;
#[cfg(target_arch = "x86_64")]
mod avx512;
mod parallel;
mod queue;
mod stream;
#[cfg(test)]
mod tests;

pub use parallel::{LANES_MAX, update_parallel};
pub use queue::{Md5Lanes, Update};
pub use stream::Md5;

/// Length in bytes of a block, which MD5 hashes at once.
pub(crate) const BLOCK_BYTES: usize = 64;
