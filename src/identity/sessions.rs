//! A per-core cache of decrypted session tokens. Decrypting a token takes longer than the rest of a
//! small request.
//!
//! Any change to the accounts clears the cache, so entries are never stale.

use std::{borrow::Cow, collections::BTreeMap, rc::Rc};

use stria_base::hash::hash64;
use stria_http::{Head, Query};

use crate::{Identities, keyring::Keyring};

/// Maximum number of tokens that a core keeps; with its identity, a token takes a few KiB.
const TOKENS_MAX: usize = 512;
/// Memory that the compiled session policies and principals of those tokens may take, in bytes.
const COMPILED_BYTES_MAX: usize = 2 << 20;

/// Decrypted tokens by their hashes, each with the identities that its requests see.
#[derive(Default)]
pub struct Sessions(BTreeMap<u64, (Box<[u8]>, Rc<Identities>)>);

impl Sessions {
    /// Forgets all tokens.
    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// Returns `all` plus the identity of the token's session. No identity is added if this store
    /// did not issue the token, or if its user or role no longer exists.
    pub fn with(&mut self, all: &Rc<Identities>, keyring: &Keyring, token: &[u8]) -> Rc<Identities> {
        if token.is_empty() {
            return all.clone();
        }
        let hash = hash64(0, token);
        if let Some((known, identities)) = self.0.get(&hash)
            && **known == *token
        {
            return identities.clone();
        }
        let Some(key) = keyring.open_session(token) else { return Rc::new(all.with_invalid_token()) };
        let Some(identities) = all.with_session(&key, token).map(Rc::new) else { return all.clone() };
        let compiled_bytes: usize = self.0.values().map(|(_, known)| known.session_bytes()).sum();
        if self.0.len() >= TOKENS_MAX || compiled_bytes >= COMPILED_BYTES_MAX {
            self.0.clear();
        }
        self.0.insert(hash, (token.into(), identities.clone()));
        identities
    }
}

/// Returns the session token from a request's headers or URL, if any.
pub fn token_of(head: &Head) -> Option<Cow<'_, [u8]>> {
    if let Some(token) = head.get("x-amz-security-token").filter(|token| !token.is_empty()) {
        return Some(token.into());
    }
    if head.query().is_empty() {
        return None;
    }
    let parameter = |name| Query::new(head.query()).get(name).ok().flatten();
    // In SigV2 URLs, SDKs spell the parameter like the header.
    parameter("X-Amz-Security-Token").or_else(|| parameter("x-amz-security-token"))
}
