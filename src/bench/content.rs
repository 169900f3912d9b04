//! Object bodies that can be sent and verified without being stored or generated.
//!
//! Every body is a window into one fixed ring of random bytes, and its key determines where the
//! window starts. The ring's length is prime, so a block at the wrong offset of an object differs
//! from the right one, as do the bodies of almost all pairs of keys.

use std::sync::LazyLock;

use stria_base::hash::hash64;

use crate::Random;

/// The largest prime below 4 MiB.
const RING_BYTES: usize = 4_194_301;

static RING: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let (mut random, mut ring) = (Random::new(0), Vec::with_capacity(RING_BYTES + 8));
    while ring.len() < RING_BYTES {
        ring.extend_from_slice(&random.next_u64().to_le_bytes());
    }
    ring.truncate(RING_BYTES);
    ring
});

/// The remaining bytes of a body. Iterating yields them as slices of the ring.
#[derive(Clone, Debug)]
pub struct Content {
    position: usize,
    bytes: u64,
}

impl Content {
    /// Returns the body of `bytes` bytes that belongs to `key`. It is the same in every run.
    #[must_use]
    pub fn of(key: &str, bytes: u64) -> Self {
        Self { position: (hash64(0, key.as_bytes()) % RING_BYTES as u64) as usize, bytes }
    }

    /// Fills the ring, so that the first measured request does not have to.
    pub(crate) fn initialize() {
        LazyLock::force(&RING);
    }

    /// The number of bytes that remain.
    #[must_use]
    pub fn remaining(&self) -> u64 {
        self.bytes
    }

    /// Removes the first `bytes` bytes, or all if fewer remain, and returns them.
    #[must_use]
    pub fn split_to(&mut self, bytes: u64) -> Self {
        let front = Self { position: self.position, bytes: bytes.min(self.bytes) };
        self.position = ((self.position as u64 + front.bytes) % RING_BYTES as u64) as usize;
        self.bytes -= front.bytes;
        front
    }

    /// Removes as many bytes as `received` has. Returns whether they equal `received`.
    #[must_use]
    pub fn verify(&mut self, mut received: &[u8]) -> bool {
        for expected in self.split_to(received.len() as u64) {
            let Some(rest) = received.strip_prefix(expected) else { return false };
            received = rest;
        }
        received.is_empty()
    }
}

impl Iterator for Content {
    type Item = &'static [u8];

    fn next(&mut self) -> Option<Self::Item> {
        let front = self.split_to((RING_BYTES - self.position) as u64);
        (front.bytes > 0).then(|| &RING[front.position..][..front.bytes as usize])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_right_bytes_verify() {
        let content = Content::of("key", 9 << 20);
        let body = content.clone().collect::<Vec<_>>().concat();
        let verifies = |body: &[u8]| {
            let mut content = content.clone();
            body.chunks(100_000).all(|chunk| content.verify(chunk)) && content.remaining() == 0
        };
        assert!(body.len() == 9 << 20 && verifies(&body));
        for offset in [0, RING_BYTES, body.len() - 1] {
            let mut flipped = body.clone();
            flipped[offset] ^= 1;
            assert!(!verifies(&flipped), "a flipped bit at {offset}");
        }
        let mut misplaced = body.clone();
        misplaced.copy_within(..4096, 4 << 20);
        assert!(!verifies(&misplaced));
        assert!(!verifies(&body[..body.len() - 1]) && !verifies(&[&body[..], &[0]].concat()));
        assert!(!Content::of("other key", 16).verify(&body[..16]));
    }
}
