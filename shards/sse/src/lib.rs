//! Encryption at rest: the keys of stored bodies, and the cutting of a body into authenticated chunks.
//!
//! Invariant: every stored body has a key of its own, made for it and never used for another; that key leaves memory
//! only wrapped by another. A body that was cut short, moved or changed does not open. The code does no I/O, and any
//! core may run it. Deliberately absent: headers of S3, rows, files, and where keys are kept.

mod body;
mod envelope;
mod keys;

pub use self::{
    body::{CHUNK_BYTES, CorruptChunk, Decryptor, Encryptor, PLAIN_BYTES, TAG_BYTES, encrypted_bytes},
    envelope::{KeyEnvelope, Method},
    keys::{DataKey, KEY_BYTES, Kek, KeyId, RootKeys, WRAPPED_BYTES, WrongKey},
};
