//! The key envelope: the field of a row that describes how its body is encrypted.
//!
//! Invariant: decoding any bytes ends in a value or in `None`. Layout:
//! docs/internals/format/rows.md. Any core may use this module.

use crate::{KeyId, WRAPPED_BYTES};

/// The source of the key that wraps the body's key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Method {
    /// This server keeps the wrapping key, and each bucket has its own.
    Bucket {
        /// The root key from which the wrapping key is derived.
        root: KeyId,
    },
    /// This server keeps the wrapping key under a name.
    Named {
        /// The root key from which the wrapping key is derived.
        root: KeyId,
        /// The name of the key, as clients give it.
        name: Box<str>,
        /// Whether the request, or the bucket's default, asked for an S3 Bucket Key. Responses
        /// repeat this to clients; it has no other effect.
        by_bucket: bool,
        /// Whether `root` is a version of the external key `name`, and not a root key of the store.
        is_external: bool,
        /// The encryption context, which is part of the derivation; empty if there is none.
        context: Box<str>,
    },
    /// The client keeps the wrapping key.
    Client,
}

/// How a body is encrypted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyEnvelope {
    /// The source of the key that wraps the body's key.
    pub method: Method,
    /// The body's key, wrapped by another key.
    pub wrapped: [u8; WRAPPED_BYTES],
}

const BUCKET: u8 = 1;
/// The root is followed by flags, the name, a zero byte and the context.
const NAMED: u8 = 2;
const CLIENT: u8 = 3;
const FLAG_BY_BUCKET: u8 = 1;
const FLAG_EXTERNAL: u8 = 2;

impl KeyEnvelope {
    /// The bytes that a row stores to say how its body is encrypted.
    #[must_use]
    pub fn encode(&self) -> Box<[u8]> {
        let bytes = match &self.method {
            Method::Bucket { root } => [&[BUCKET][..], &self.wrapped, &root.0].concat(),
            Method::Named { root, name, by_bucket, is_external, context } => {
                let flags =
                    (u8::from(*by_bucket) * FLAG_BY_BUCKET) | (u8::from(*is_external) * FLAG_EXTERNAL);
                [&[NAMED][..], &self.wrapped, &root.0, &[flags], name.as_bytes(), &[0], context.as_bytes()]
                    .concat()
            }
            Method::Client => [&[CLIENT][..], &self.wrapped].concat(),
        };
        bytes.into()
    }

    /// The root key or external key version of an encoded envelope; `None` for an empty one, and if
    /// the client keeps the key.
    #[must_use]
    pub fn key_id(bytes: &[u8]) -> Option<KeyId> {
        bytes.get(1 + WRAPPED_BYTES..)?.first_chunk().copied().map(KeyId)
    }

    /// Reads the bytes that [`KeyEnvelope::encode`] wrote; `None` when they are invalid.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (kind, rest) = bytes.split_first()?;
        let (wrapped, rest) = rest.split_first_chunk()?;
        let method = match (*kind, rest.split_first_chunk().map(|(root, name)| (KeyId(*root), name))) {
            (BUCKET, Some((root, []))) => Method::Bucket { root },
            (NAMED, Some((root, [flags @ 0..4, text @ ..]))) => {
                let (name, context) = std::str::from_utf8(text).ok()?.rsplit_once('\0')?;
                let (by_bucket, is_external) = (flags & FLAG_BY_BUCKET != 0, flags & FLAG_EXTERNAL != 0);
                Method::Named { root, name: name.into(), by_bucket, is_external, context: context.into() }
            }
            (CLIENT, None) if rest.is_empty() => Method::Client,
            _ => return None,
        };
        Some(Self { method, wrapped: *wrapped })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn envelopes_keep_their_encoding() {
        let root = KeyId([1, 2, 3, 4]);
        let named = |name: &str, by_bucket, is_external, context: &str| Method::Named {
            root,
            name: name.into(),
            by_bucket,
            is_external,
            context: context.into(),
        };
        let methods: [(Method, u8, &[u8]); 6] = [
            (Method::Bucket { root }, 1, b"\x01\x02\x03\x04"),
            (named("k", true, false, ""), 2, b"\x01\x02\x03\x04\x01k\x00"),
            (named("", false, false, ""), 2, b"\x01\x02\x03\x04\x00\x00"),
            (named("k", false, true, ""), 2, b"\x01\x02\x03\x04\x02k\x00"),
            (named("k", true, false, "{}"), 2, b"\x01\x02\x03\x04\x01k\x00{}"),
            (Method::Client, 3, b""),
        ];
        for (method, kind, rest) in methods {
            let seal = KeyEnvelope { method, wrapped: [9; WRAPPED_BYTES] };
            let stored = [&[kind][..], &seal.wrapped, rest].concat();
            assert_eq!(&*seal.encode(), &stored[..]);
            assert_eq!(KeyEnvelope::decode(&stored), Some(seal));
        }
    }

    proptest! {
        #[test]
        fn any_bytes_decode_or_do_not(bytes: Vec<u8>, kind in 0u8..7) {
            let bytes = [vec![kind], bytes].concat();
            if let Some(seal) = KeyEnvelope::decode(&bytes) {
                prop_assert_eq!(&*seal.encode(), &bytes[..]);
            }
        }
    }
}
