//! Encrypts bodies in chunks and decrypts them: AES-256-GCM, one tag for each chunk.
//!
//! Invariant: chunk *n* is encrypted under nonce *n*, and the last one is marked in its nonce, so
//! chunks neither move nor go missing unnoticed (the STREAM construction: Hoang, Reyhanitabar,
//! Rogaway, Vizár, "Online authenticated-encryption and its nonce-reuse misuse-resistance", 2015).
//! A key seals one body. Any core may use this module.

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};

use crate::DataKey;

/// Length in bytes of a sealed chunk, its tag included: a multiple of the store's small checksum
/// block, so that reading a chunk reads nothing beside it.
pub const CHUNK_BYTES: usize = 64 << 10;
/// Length in bytes of the tag that authenticates a chunk.
pub const TAG_BYTES: usize = 16;
/// Number of the body's bytes in one chunk; the last chunk may have fewer.
pub const PLAIN_BYTES: usize = CHUNK_BYTES - TAG_BYTES;

/// Number of bytes that `plain` bytes of a body take once they are sealed.
#[must_use]
pub const fn encrypted_bytes(plain: u64) -> u64 {
    plain + plain.div_ceil(PLAIN_BYTES as u64) * TAG_BYTES as u64
}

/// A chunk cannot be decrypted: the key is the wrong one, or the chunk is not as it was stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CorruptChunk {
    /// Number of the chunk in the body.
    pub chunk: u64,
}

fn cipher(key: &DataKey) -> LessSafeKey {
    LessSafeKey::new(
        UnboundKey::new(&AES_256_GCM, key.as_bytes()).expect("a data key has the cipher's length"),
    )
}

fn nonce(chunk: u64, is_last: bool) -> Nonce {
    let mut bytes = [0; 12];
    bytes[..8].copy_from_slice(&chunk.to_le_bytes());
    bytes[8] = u8::from(is_last);
    Nonce::assume_unique_for_key(bytes)
}

/// Seals one body, from its first byte to its last.
pub struct Encryptor {
    cipher: LessSafeKey,
    chunk: u64,
    is_done: bool,
}

impl Encryptor {
    /// A sealer for one body. The key must not have sealed another one.
    #[must_use]
    pub fn new(key: &DataKey) -> Self {
        Self { cipher: cipher(key), chunk: 0, is_done: false }
    }

    /// Encrypts the next `plain` bytes of the body in place. They are at the start of `buf`, whose
    /// length must be their encrypted size.
    ///
    /// # Panics
    /// When `buf` has another length, after the last bytes, or when bytes that are not the last do
    /// not fill their chunks.
    pub fn seal(&mut self, buf: &mut [u8], plain: usize, is_last: bool) {
        assert_eq!(buf.len() as u64, encrypted_bytes(plain as u64), "each chunk needs space for its tag");
        assert!(
            !self.is_done && (is_last || plain.is_multiple_of(PLAIN_BYTES)),
            "only the last chunk is short"
        );
        self.is_done = is_last;
        let chunks = plain.div_ceil(PLAIN_BYTES);
        // Chunks move towards the end of `buf`: the last one first, so that none overwrites bytes
        // that have yet to move.
        for nth in (0..chunks).rev() {
            let from = nth * PLAIN_BYTES;
            let to = nth * CHUNK_BYTES;
            let bytes = PLAIN_BYTES.min(plain - from);
            buf.copy_within(from..from + bytes, to);
            let nonce = nonce(self.chunk + nth as u64, is_last && nth + 1 == chunks);
            let (text, rest) = buf[to..].split_at_mut(bytes);
            let tag = self.cipher.seal_in_place_separate_tag(nonce, Aad::empty(), text);
            rest[..TAG_BYTES].copy_from_slice(tag.expect("a chunk is far below the cipher's limit").as_ref());
        }
        self.chunk += chunks as u64;
    }
}

/// Decrypts chunks of one body, in any order, and verifies them.
#[derive(Clone)]
pub struct Decryptor {
    cipher: std::sync::Arc<LessSafeKey>,
    /// Length of the whole sealed body in bytes.
    bytes: u64,
}

impl Decryptor {
    /// Makes an opener for a body whose sealed form has `bytes` bytes.
    #[must_use]
    pub fn new(key: &DataKey, bytes: u64) -> Self {
        Self { cipher: std::sync::Arc::new(cipher(key)), bytes }
    }

    /// Decrypts whole chunks, from number `first` on, into `out`, which is as long as the plain
    /// bytes in these chunks.
    ///
    /// # Errors
    /// [`CorruptChunk`]: nothing in `out` may be used.
    ///
    /// # Panics
    /// When `out` has another length.
    pub fn open(&self, first: u64, sealed: &[u8], out: &mut [u8]) -> Result<(), CorruptChunk> {
        let mut rest = out;
        for (chunk, bytes) in (first..).zip(sealed.chunks(CHUNK_BYTES)) {
            let damaged = CorruptChunk { chunk };
            let (text, tag) = bytes.split_at_checked(bytes.len().wrapping_sub(TAG_BYTES)).ok_or(damaged)?;
            let is_last = (chunk + 1) * CHUNK_BYTES as u64 >= self.bytes;
            let (here, after) = rest.split_at_mut(text.len());
            let nonce = nonce(chunk, is_last);
            self.cipher.open_separate_gather(nonce, Aad::empty(), text, tag, here).map_err(|_| damaged)?;
            rest = after;
        }
        assert!(rest.is_empty(), "{} bytes were asked for and are not in these chunks", rest.len());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn sealed(key: &DataKey, plain: &[u8], chunks_at_once: usize) -> Vec<u8> {
        let (mut sealer, mut out) = (Encryptor::new(key), Vec::new());
        let pieces: Vec<_> = plain.chunks(chunks_at_once * PLAIN_BYTES).collect();
        for (nth, piece) in pieces.iter().enumerate() {
            let mut buf = piece.to_vec();
            buf.resize(encrypted_bytes(piece.len() as u64) as usize, 0);
            sealer.seal(&mut buf, piece.len(), nth + 1 == pieces.len());
            out.extend_from_slice(&buf);
        }
        out
    }

    fn opened(key: &DataKey, sealed: &[u8], plain: usize) -> Result<Vec<u8>, CorruptChunk> {
        let mut out = vec![0; plain];
        Decryptor::new(key, sealed.len() as u64).open(0, sealed, &mut out).map(|()| out)
    }

    fn text(bytes: usize) -> Vec<u8> {
        (0..bytes).map(|at| (at * 7 + at / 251) as u8).collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn encrypted_bodies_decrypt(bytes in 1usize..5 * CHUNK_BYTES, at_once in 1usize..5) {
            let (key, plain) = (DataKey::random(), text(bytes));
            let stored = sealed(&key, &plain, at_once);
            prop_assert_eq!(stored.len() as u64, encrypted_bytes(bytes as u64));
            prop_assert!(stored.windows(32).step_by(997).all(|window| !plain.windows(32).step_by(31).any(|p| p == window)));
            prop_assert_eq!(opened(&key, &stored, bytes), Ok(plain));
        }
    }

    /// The expected bytes come from another implementation of RFC 3394 and AES-GCM. They are the
    /// tag of the first chunk, and the whole last chunk.
    #[test]
    fn wrapped_keys_and_chunks_keep_their_encoding() {
        let wrapped = "51d52c1e0a892f08af914003a87898a1305461ba6518e7324f7a6a63749752b480eb1ffcbc55dcbb";
        let wrapped: [u8; crate::WRAPPED_BYTES] =
            const_hex::decode(wrapped).expect("hex").try_into().expect("a wrapped key");
        let key = crate::Kek::of_client(&[0x42; 32]).unwrap_key(&wrapped).expect("the right key");
        let stored = sealed(&key, &vec![0; PLAIN_BYTES + 5], 2);
        assert_eq!(
            const_hex::encode(&stored[PLAIN_BYTES..]),
            "2b5a93b3466965ed7ea8b47fffbbfb7cdb50c90821446a5e431f9c2a745f1ae4ad101876c2"
        );
    }

    #[test]
    fn a_chunk_opens_by_itself() {
        let (key, plain) = (DataKey::random(), text(3 * PLAIN_BYTES + 5));
        let stored = sealed(&key, &plain, 4);
        let opener = Decryptor::new(&key, stored.len() as u64);
        let mut out = vec![0; PLAIN_BYTES + 5];
        opener.open(2, &stored[2 * CHUNK_BYTES..], &mut out).expect("whole chunks");
        assert_eq!(out, plain[2 * PLAIN_BYTES..]);
    }

    #[test]
    fn modified_truncated_or_moved_chunks_fail_to_decrypt() {
        let (key, plain) = (DataKey::random(), text(2 * PLAIN_BYTES));
        let stored = sealed(&key, &plain, 4);
        for at in [0, PLAIN_BYTES, CHUNK_BYTES - 1, CHUNK_BYTES, stored.len() - 1] {
            let mut corrupted = stored.clone();
            corrupted[at] ^= 1;
            assert_eq!(
                opened(&key, &corrupted, plain.len()),
                Err(CorruptChunk { chunk: (at / CHUNK_BYTES) as u64 })
            );
        }
        assert_eq!(opened(&key, &stored[..CHUNK_BYTES], PLAIN_BYTES), Err(CorruptChunk { chunk: 0 }));
        let swapped = [&stored[CHUNK_BYTES..], &stored[..CHUNK_BYTES]].concat();
        assert_eq!(opened(&key, &swapped, plain.len()), Err(CorruptChunk { chunk: 0 }));
        assert_eq!(opened(&DataKey::random(), &stored, plain.len()), Err(CorruptChunk { chunk: 0 }));
        assert_eq!(opened(&key, &stored[..7], 0), Err(CorruptChunk { chunk: 0 }));
    }
}
