//! MD5 (RFC 1321) of many bodies at once, for entity tags: S3 wants an MD5 of every body, MD5 cannot be
//! split, but the bodies of several connections can share the lanes of one vector register.
//!
//! Invariant: the digest of a stream depends on its bytes alone, never on the streams that were hashed beside it, nor
//! on the pieces in which its bytes came. Runs on the accepting core; nothing here is shared between cores.
//!
//! Absent on purpose: any use of MD5 for security. An entity tag is a name, a checksum protects the data.

#[cfg(target_arch = "x86_64")]
mod avx2;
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
