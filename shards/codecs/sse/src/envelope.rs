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
const NAMED: u8 = 2;
const NAMED_BY_BUCKET: u8 = 3;
const CLIENT: u8 = 4;
/// A named key that is external or has a context. The root is followed by flags, the name, a zero
/// byte and the context.
const NAMED_EXTENDED: u8 = 5;
const FLAG_BY_BUCKET: u8 = 1;
const FLAG_EXTERNAL: u8 = 2;

impl KeyEnvelope {
    /// The bytes that a row stores to say how its body is encrypted.
    #[must_use]
    pub fn encode(&self) -> Box<[u8]> {
        let (kind, root, name) = match &self.method {
            Method::Bucket { root } => (BUCKET, Some(root), ""),
            Method::Named { root, name, by_bucket, is_external, context }
                if *is_external || !context.is_empty() =>
            {
                let flags =
                    (u8::from(*by_bucket) * FLAG_BY_BUCKET) | (u8::from(*is_external) * FLAG_EXTERNAL);
                let (name, context) = (name.as_bytes(), context.as_bytes());
                return [&[NAMED_EXTENDED][..], &self.wrapped, &root.0, &[flags], name, &[0], context]
                    .concat()
                    .into();
            }
            Method::Named { root, name, by_bucket, .. } => {
                (if *by_bucket { NAMED_BY_BUCKET } else { NAMED }, Some(root), &**name)
            }
            Method::Client => (CLIENT, None, ""),
        };
        let root = root.map_or(&[][..], |root| &root.0);
        [&[kind][..], &self.wrapped, root, name.as_bytes()].concat().into()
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
            (NAMED | NAMED_BY_BUCKET, Some((root, name))) => {
                let name = std::str::from_utf8(name).ok()?.into();
                Method::Named {
                    root,
                    name,
                    by_bucket: *kind == NAMED_BY_BUCKET,
                    is_external: false,
                    context: "".into(),
                }
            }
            (NAMED_EXTENDED, Some((root, [flags @ 0..4, text @ ..]))) => {
                let (name, context) = std::str::from_utf8(text).ok()?.rsplit_once('\0')?;
                let (by_bucket, is_external) = (flags & FLAG_BY_BUCKET != 0, flags & FLAG_EXTERNAL != 0);
                if !is_external && context.is_empty() {
                    return None;
                }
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
    fn survives_encoding() {
        let root = KeyId([1, 2, 3, 4]);
        let named = |name: &str, by_bucket, is_external, context: &str| Method::Named {
            root,
            name: name.into(),
            by_bucket,
            is_external,
            context: context.into(),
        };
        let methods = [
            Method::Bucket { root },
            named("k", true, false, ""),
            named("", false, false, ""),
            named("k", false, true, ""),
            named("k", true, false, "{}"),
            Method::Client,
        ];
        for method in methods {
            let seal = KeyEnvelope { method, wrapped: [9; WRAPPED_BYTES] };
            assert_eq!(KeyEnvelope::decode(&seal.encode()), Some(seal));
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
