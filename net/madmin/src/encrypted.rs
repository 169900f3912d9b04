//! Bodies that MinIO's clients encrypt with a key from the caller's secret key, and expect
//! encrypted.
//!
//! Invariant: a body whose parts were changed, moved or cut off does not open. To open or seal one
//! takes tens of milliseconds and 64 MiB of memory, because Argon2id derives its key: that does not
//! belong on a data core.
//!
//! The body begins with a salt of 32 bytes, the number of the algorithm, and a nonce of 8 bytes.
//! Pieces of 16 KiB follow, the last one shorter, each with its tag. The nonce of a piece ends in
//! its number, which begins at 1; number 0 belongs to an empty piece whose tag stands in the
//! additional data of all others.

use std::num::NonZeroU32;

use argon2::{Algorithm, Argon2, Params, Version};
use aws_lc_rs::{
    aead::{AES_256_GCM, Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey},
    pbkdf2, rand,
};
use zeroize::Zeroizing;

const SALT_BYTES: usize = 32;
const NONCE_BYTES: usize = 8;
const HEAD_BYTES: usize = SALT_BYTES + 1 + NONCE_BYTES;
const TAG_BYTES: usize = 16;
/// Bytes of a piece before it is encrypted.
const PIECE_BYTES: usize = 16 << 10;

/// Argon2id, then AES-256-GCM: what most clients send, and the only one beside the next that all of
/// them read.
const ARGON2_AES: u8 = 0;
/// Argon2id, then ChaCha20-Poly1305: from processors without instructions for AES.
const ARGON2_CHACHA: u8 = 1;
/// PBKDF2, then AES-256-GCM: from clients that may use certified algorithms only.
const PBKDF2_AES: u8 = 2;

const ARGON2_KIB: u32 = 64 << 10;
const ARGON2_PASSES: u32 = 1;
const ARGON2_LANES: u32 = 4;
const PBKDF2_ROUNDS: NonZeroU32 = NonZeroU32::new(8_192).expect("not zero");

type Key = Zeroizing<[u8; 32]>;

/// The body was not encrypted with this secret key, or is not as it was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DecryptError;

/// Decrypts a body that a client encrypted with its secret key.
///
/// # Errors
/// [`DecryptError`]
pub fn open(secret: &str, body: &[u8]) -> Result<Zeroizing<Vec<u8>>, DecryptError> {
    let (head, sealed) = body.split_at_checked(HEAD_BYTES).ok_or(DecryptError)?;
    let (salt, rest) = head.split_at(SALT_BYTES);
    let stream = Stream::new(rest[0], secret, salt, &rest[1..])?;
    let mut out = Zeroizing::new(Vec::with_capacity(sealed.len()));
    let pieces = sealed.chunks(PIECE_BYTES + TAG_BYTES);
    let last = pieces.len().checked_sub(1).ok_or(DecryptError)?;
    for (nth, piece) in pieces.enumerate() {
        let mut piece = Zeroizing::new(piece.to_vec());
        let (nonce, aad) = stream.of_piece(nth, nth == last);
        let plain = stream.cipher.open_in_place(nonce, aad, &mut piece).map_err(|_| DecryptError)?;
        out.extend_from_slice(plain);
    }
    Ok(out)
}

/// Encrypts a response for the client that has this secret key.
///
/// # Panics
/// When the kernel gives no random bytes.
#[must_use]
pub fn seal(secret: &str, plain: &[u8]) -> Vec<u8> {
    let mut out = vec![0; HEAD_BYTES];
    rand::fill(&mut out).expect("there are random bytes");
    out[SALT_BYTES] = ARGON2_AES;
    let (salt, nonce) = (&out[..SALT_BYTES], &out[SALT_BYTES + 1..]);
    let stream = Stream::new(ARGON2_AES, secret, salt, nonce).expect("the algorithm is known");
    let last = plain.len().div_ceil(PIECE_BYTES).saturating_sub(1);
    for nth in 0..=last {
        let piece = &plain[nth * PIECE_BYTES..plain.len().min((nth + 1) * PIECE_BYTES)];
        let from = out.len();
        out.extend_from_slice(piece);
        let (nonce, aad) = stream.of_piece(nth, nth == last);
        let tag = stream.cipher.seal_in_place_separate_tag(nonce, aad, &mut out[from..]);
        out.extend_from_slice(tag.expect("a piece is short").as_ref());
    }
    out
}

/// The cipher of one body, and what its nonces and additional data begin with.
struct Stream {
    cipher: LessSafeKey,
    nonce: [u8; NONCE_BYTES],
    tag: [u8; TAG_BYTES],
}

impl Stream {
    fn new(algorithm: u8, secret: &str, salt: &[u8], nonce: &[u8]) -> Result<Self, DecryptError> {
        let (cipher, key) = match algorithm {
            ARGON2_AES => (&AES_256_GCM, argon2_key(secret, salt)),
            ARGON2_CHACHA => (&CHACHA20_POLY1305, argon2_key(secret, salt)),
            PBKDF2_AES => (&AES_256_GCM, pbkdf2_key(secret, salt)),
            _ => return Err(DecryptError),
        };
        let cipher =
            LessSafeKey::new(UnboundKey::new(cipher, &key[..]).expect("the key has the cipher's length"));
        let mut stream = Self { cipher, nonce: [0; NONCE_BYTES], tag: [0; TAG_BYTES] };
        stream.nonce.copy_from_slice(nonce);
        let tag = stream.cipher.seal_in_place_separate_tag(stream.nonce_of(0), Aad::empty(), &mut []);
        stream.tag.copy_from_slice(tag.expect("nothing is short").as_ref());
        Ok(stream)
    }

    fn nonce_of(&self, number: u32) -> Nonce {
        let mut nonce = [0; NONCE_BYTES + 4];
        nonce[..NONCE_BYTES].copy_from_slice(&self.nonce);
        nonce[NONCE_BYTES..].copy_from_slice(&number.to_le_bytes());
        Nonce::assume_unique_for_key(nonce)
    }

    /// Nonce and additional data of the piece with this index, which begins at 0.
    fn of_piece(&self, nth: usize, is_last: bool) -> (Nonce, Aad<[u8; TAG_BYTES + 1]>) {
        let number = u32::try_from(nth + 1).expect("bodies have few pieces");
        let mut data = [0; TAG_BYTES + 1];
        data[0] = if is_last { 0x80 } else { 0 };
        data[1..].copy_from_slice(&self.tag);
        (self.nonce_of(number), Aad::from(data))
    }
}

fn argon2_key(secret: &str, salt: &[u8]) -> Key {
    let mut key = Key::default();
    let params = Params::new(ARGON2_KIB, ARGON2_PASSES, ARGON2_LANES, Some(key.len()));
    let argon2 =
        Argon2::new(Algorithm::Argon2id, Version::V0x13, params.expect("the parameters are in range"));
    argon2.hash_password_into(secret.as_bytes(), salt, &mut key[..]).expect("the salt is long enough");
    key
}

fn pbkdf2_key(secret: &str, salt: &[u8]) -> Key {
    let mut key = Key::default();
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, PBKDF2_ROUNDS, salt, secret.as_bytes(), &mut key[..]);
    key
}
