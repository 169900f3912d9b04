//! Recognizes cluster secrets that were not generated at random.
//!
//! All keys of a cluster are derived from its secret without stretching, and anybody who reaches
//! the node port can test guesses offline. The secret must therefore be a key, not a password. No
//! test can prove randomness; this one catches passphrases, repetition and counting.

use std::collections::BTreeSet;

use stria_base::Secret;

/// Length of 32 bytes in hex, and in base64 without padding.
const HEX_LENGTH: usize = 64;
const BASE64_LENGTH: usize = 43;

/// Whether `secret` does not look like 32 or more random bytes in hex or base64.
#[must_use]
pub fn is_weak(secret: &Secret) -> bool {
    let text = secret.0.trim_end_matches('=').as_bytes();
    let is_base64 = text.iter().all(|byte| byte.is_ascii_alphanumeric() || b"+/-_".contains(byte))
        && text.iter().any(u8::is_ascii_lowercase)
        && text.iter().any(u8::is_ascii_uppercase);
    let length_min = match () {
        () if text.iter().all(u8::is_ascii_hexdigit) => HEX_LENGTH,
        () if is_base64 => BASE64_LENGTH,
        () => return true,
    };
    // Both repetition and counting repeat the differences between neighbouring characters.
    let steps: Vec<u8> = text.windows(2).map(|pair| pair[1].wrapping_sub(pair[0])).collect();
    let patterns: BTreeSet<&[u8]> = steps.windows(3).collect();
    text.len() < length_min || patterns.len() < length_min * 2 / 3
}

#[cfg(test)]
mod tests {
    use stria_base::Random;

    use super::*;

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
            for text in [stria_node::hex(&key), stria_http::base64::encode(&key)] {
                assert!(!is_weak(&Secret(text.clone())), "{text}");
            }
        }
    }
}
