//! One stream of a hash function with blocks of 64 bytes, and its Merkle-Damgård padding.
//!
//! Invariant: `tail` holds the last `bytes % 64` bytes, not yet compressed.

use crate::{BLOCK_BYTES, LANES_MAX};

/// The parts in which MD5 and SHA-256 differ.
pub trait HashFunction {
    /// The chaining value.
    type State: Copy;
    /// The result.
    type Digest;
    /// The state before the first block.
    const START: Self::State;

    /// Hashes whole blocks into `state`.
    fn compress(state: &mut Self::State, blocks: &[u8]);

    /// Returns the number of streams from which [`Self::compress_lanes`] is faster on this CPU.
    fn lanes_min() -> Option<usize>;

    /// Hashes each of the first `count` slices of `data` into its state, and may change the other
    /// states too. All slices are whole blocks and equally long.
    fn compress_lanes(states: &mut [Self::State; LANES_MAX], data: &[&[u8]; LANES_MAX], count: usize) {
        states.iter_mut().zip(data).take(count).for_each(|(state, blocks)| Self::compress(state, blocks));
    }

    /// Returns the end of the padding for an input of `bits`.
    fn encode_length(bits: u64) -> [u8; 8];

    /// Returns the digest that the last state stands for.
    fn digest(state: Self::State) -> Self::Digest;
}

/// Computes the hash of a body that arrives in pieces.
#[derive(Clone)]
pub struct HashStream<F: HashFunction> {
    pub(crate) state: F::State,
    tail: [u8; BLOCK_BYTES],
    pub(crate) bytes: u64,
}

impl<F: HashFunction> Default for HashStream<F> {
    fn default() -> Self {
        Self { state: F::START, tail: [0; BLOCK_BYTES], bytes: 0 }
    }
}

impl<F: HashFunction> HashStream<F> {
    /// Starts a body.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Hashes the next bytes of the body.
    pub fn update(&mut self, bytes: &[u8]) {
        let bytes = self.fill_tail(bytes);
        let whole = bytes.len() / BLOCK_BYTES * BLOCK_BYTES;
        F::compress(&mut self.state, &bytes[..whole]);
        self.bytes += whole as u64;
        self.keep_tail(&bytes[whole..]);
    }

    /// Completes the block that was begun earlier, if there is one. Returns the rest of `bytes`,
    /// which starts a new block or is empty.
    pub(crate) fn fill_tail<'b>(&mut self, bytes: &'b [u8]) -> &'b [u8] {
        let begun = self.tail_bytes();
        if begun == 0 {
            return bytes;
        }
        let take = (BLOCK_BYTES - begun).min(bytes.len());
        let (first, rest) = bytes.split_at(take);
        self.tail[begun..begun + take].copy_from_slice(first);
        self.bytes += take as u64;
        if begun + take == BLOCK_BYTES {
            F::compress(&mut self.state, &self.tail);
        }
        rest
    }

    /// Keeps the last bytes, which are less than a block, until more arrive.
    pub(crate) fn keep_tail(&mut self, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        assert!(bytes.len() < BLOCK_BYTES && self.tail_bytes() == 0, "{} bytes of a tail", bytes.len());
        self.tail[..bytes.len()].copy_from_slice(bytes);
        self.bytes += bytes.len() as u64;
    }

    fn tail_bytes(&self) -> usize {
        (self.bytes % BLOCK_BYTES as u64) as usize
    }

    /// Returns the digest of all bytes that were hashed.
    #[must_use]
    pub fn finish(mut self) -> F::Digest {
        const LENGTH_AT: usize = BLOCK_BYTES - 8;
        let mut padding = [0u8; 2 * BLOCK_BYTES];
        let begun = self.tail_bytes();
        padding[..begun].copy_from_slice(&self.tail[..begun]);
        padding[begun] = 0x80;
        let end = if begun < LENGTH_AT { BLOCK_BYTES } else { 2 * BLOCK_BYTES };
        padding[end - 8..end].copy_from_slice(&F::encode_length(self.bytes.wrapping_mul(8)));
        F::compress(&mut self.state, &padding[..end]);
        F::digest(self.state)
    }

    /// Returns the digest of `bytes`.
    #[must_use]
    pub fn of(bytes: &[u8]) -> F::Digest {
        let mut stream = Self::new();
        stream.update(bytes);
        stream.finish()
    }
}
