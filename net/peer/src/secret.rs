//! The cluster secret: the keys that derive from it, and a check that it is strong enough.
//!
//! Keys are derived without stretching, and any client that reaches the peer port can test guesses
//! offline. The secret must therefore be a random key, not a password. The purpose strings passed
//! to [`derive_key`] must never change, because existing clusters depend on the resulting keys.
//!
//! During a rotation, the text of the secret has two lines. A host then authenticates itself with
//! both secrets and accepts either, and all other keys derive from the first.

use std::collections::BTreeSet;

use aws_lc_rs::hkdf;
use stria_base::{Credentials, Secret};
use zeroize::Zeroizing;

use crate::identity::KEY_BYTES;

/// Length of 32 bytes in hex, and in base64 without padding.
const HEX_LENGTH: usize = 64;
const BASE64_LENGTH: usize = 43;

/// The most secrets that a host has at once.
pub const SECRETS_MAX: usize = 2;

/// Returns the secrets in the text of `secret`, which has one on each line.
pub fn each(secret: &Secret) -> impl DoubleEndedIterator<Item = Secret> {
    secret.0.split('\n').map(|line| Secret(line.to_owned()))
}

/// Returns a public id for each secret in `secret`.
#[must_use]
pub fn ids(secret: &Secret) -> Vec<u32> {
    let id = |secret| u32::from_le_bytes(*derive_key(&secret, b"id").first_chunk().expect("32 bytes"));
    each(secret).map(id).collect()
}

/// Derives a 32-byte key from the first cluster secret with HKDF. Each `purpose` yields an
/// independent key.
#[must_use]
pub fn derive_key(secret: &Secret, purpose: &[u8]) -> Zeroizing<[u8; KEY_BYTES]> {
    let mut key = Zeroizing::new([0; KEY_BYTES]);
    let salt = hkdf::Salt::new(hkdf::HKDF_SHA256, b"stria cluster");
    let secret = salt.extract(secret.0.lines().next().unwrap_or_default().as_bytes());
    let derived = secret.expand(&[purpose], hkdf::HKDF_SHA256).and_then(|derived| derived.fill(&mut *key));
    derived.expect("one block of HKDF has 32 bytes");
    key
}

/// Derives the root credentials, which a host uses unless its data directory already has some.
#[must_use]
pub fn root_credentials(secret: &Secret) -> Credentials {
    let access = const_hex::encode_upper(&derive_key(secret, b"root access key")[..8]);
    let secret_key = Secret(const_hex::encode(&derive_key(secret, b"root secret key")[..20]));
    Credentials { access_key: format!("STRIA{}", &access[..15]), secret_key }
}

/// Derives the cluster's first root encryption key, as a line of the key file. All hosts need the
/// same key in order to decrypt each other's data, such as the secrets of access keys.
#[must_use]
pub fn derive_root_encryption_key(secret: &Secret) -> Zeroizing<String> {
    Zeroizing::new(const_hex::encode(&derive_key(secret, b"encryption at rest")[..]))
}

/// Derives the keys of session tokens, as the lines of a key file. The last line belongs to the
/// first secret. They are never stored, so they change with the secrets.
#[must_use]
pub fn session_keys(secret: &Secret) -> Zeroizing<String> {
    let line = |secret| const_hex::encode(&derive_key(&secret, b"session tokens")[..]);
    Zeroizing::new(Zeroizing::new(Vec::from_iter(each(secret).rev().map(line))).join("\n"))
}

/// Whether `secret` does not look like 32 or more random bytes in hex or base64. No test can prove
/// randomness; this one catches passphrases, repetition and counting.
#[must_use]
pub fn is_weak(secret: &Secret) -> bool {
    each(secret).any(|secret| is_guessable(&secret))
}

fn is_guessable(secret: &Secret) -> bool {
    let text = secret.0.trim_end_matches('=').as_bytes();
    let is_base64 = text.iter().all(|byte| byte.is_ascii_alphanumeric() || b"+/-_".contains(byte))
        && text.iter().any(u8::is_ascii_lowercase)
        && text.iter().any(u8::is_ascii_uppercase);
    let length_min = match () {
        () if text.iter().all(u8::is_ascii_hexdigit) => HEX_LENGTH,
        () if is_base64 => BASE64_LENGTH,
        () => return true,
    };
    // Repeated text ("abab") and counting ("0123") both show up as repeated differences between
    // adjacent characters.
    let steps: Vec<u8> = text.windows(2).map(|pair| pair[1].wrapping_sub(pair[0])).collect();
    let patterns: BTreeSet<&[u8]> = steps.windows(3).collect();
    text.len() < length_min || patterns.len() < length_min * 2 / 3
}

#[cfg(test)]
mod tests {
    use stria_base::Random;

    use super::*;

    #[test]
    fn derived_keys_never_change() {
        let secret = Secret("ours".repeat(8));
        let root = root_credentials(&secret);
        assert_eq!(root.access_key, "STRIA61378B590D28EB1");
        assert_eq!(root.secret_key.0, "484d09d88da17c05817afb79958e6a238fd73985");
        assert_eq!(
            *derive_root_encryption_key(&secret),
            "267120c743cbb226681cb7a9fd99bf9fc1e7dfeba924eb1a56cb73bbf11ee6eb"
        );
        assert_eq!(
            *session_keys(&secret),
            "b08769f3ff4a8ec7ae0c90b5c7df766d3001f3ae2bd3532fcb0f7f49948a4268"
        );
    }

    #[test]
    fn passphrases_repetition_and_counting_are_weak() {
        let patterns = ["a", "ab", "deadbeef", "0123456789abcdef", "Password1"].map(|part| part.repeat(64));
        let others = [
            "correct-horse-battery-staple-and-some-more-words-to-be-long",
            "Correct horse battery staple, and some more words to be long",
            "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ",
            "9f86d081884c7d659a2feaa0c55ad015",
        ];
        for text in patterns.iter().map(String::as_str).chain(others) {
            assert!(is_weak(&Secret(text.into())), "{text}");
        }
    }

    #[test]
    fn random_keys_are_accepted() {
        let mut random = Random::new(1);
        for _ in 0..5_000 {
            let key: [u8; 32] = std::array::from_fn(|_| random.below(256) as u8);
            for text in [const_hex::encode(key), stria_http::base64::encode(&key)] {
                assert!(!is_weak(&Secret(text.clone())), "{text}");
            }
        }
    }
}
