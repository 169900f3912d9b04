//! Encryption at rest: key management, and the encryption of a body in authenticated chunks.
//!
//! Invariant: every stored body has its own key, which is never reused and leaves memory only
//! wrapped by another key. A truncated, moved or modified body fails to decrypt. This crate does no
//! I/O and runs on any core. It knows nothing of S3 headers, rows, files or key storage.

mod body;
mod envelope;
mod keys;
mod secret;

pub use self::{
    body::{CHUNK_BYTES, CorruptChunk, Decryptor, Encryptor, PLAIN_BYTES, TAG_BYTES, encrypted_bytes},
    envelope::{KeyEnvelope, Method},
    keys::{DataKey, KEY_BYTES, Kek, KeyId, RootKeys, WRAPPED_BYTES, WrongKey},
    secret::{open_secret, seal_secret, seal_whole},
};
