//! Join tokens, with which a new node obtains the cluster secret. Any node can issue one, and it is
//! valid for an hour.
//!
//! ```text
//! stria1-   prefix; the rest is base64url without padding
//! 0   CRC32C of the following bytes u32
//! 4   expiry time in seconds since the Unix epoch u64
//! 12  MAC of the expiry time, derived from the cluster secret
//! 44  public key of the cluster's certificate authority (CA)
//! 76  node addresses, separated by commas
//! ```
//!
//! Nodes keep no record of tokens. The MAC requires the cluster secret, so a token cannot be forged
//! or extended. The CA key lets the new node authenticate the cluster before it reveals the MAC.

use std::fmt;

use serde::{Deserialize, Serialize};
use stria_base::{Secret, checksum::crc32c};
use stria_http::base64;
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use crate::{
    identity::{self, KEY_BYTES},
    secret::derive_key,
};

/// How long a token is valid, in seconds.
pub const LIFETIME_S: u64 = 3_600;
/// Maximum number of node addresses in a token. The new node needs to reach only one of them.
pub const NODES_MAX: usize = 5;
/// The prefix of every token, including the format version.
const PREFIX: &str = "stria1-";
const CRC_BYTES: usize = 4;
/// Size of the part of a token that a new node presents: the expiry time and the MAC.
pub const CREDENTIAL_BYTES: usize = 8 + KEY_BYTES;

/// A join token. Until it expires, its bearer can exchange it for the cluster secret.
#[derive(Clone)]
pub struct JoinToken {
    credential: Zeroizing<[u8; CREDENTIAL_BYTES]>,
    /// Public key of the cluster's certificate authority.
    pub authority: [u8; KEY_BYTES],
    /// The node port addresses of some cluster members, as `HOST:PORT`.
    pub nodes: Vec<String>,
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// The reason why a cluster rejects a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum TokenError {
    /// The token's expiry time has passed.
    #[error("it has expired")]
    Expired,
    /// The token was not issued by this cluster, or has been modified.
    #[error("it was modified, or belongs to another cluster")]
    Invalid,
}

fn mac(secret: &Secret, until_s: u64) -> Zeroizing<[u8; KEY_BYTES]> {
    derive_key(secret, &[&b"token until "[..], &until_s.to_le_bytes()].concat())
}

impl JoinToken {
    /// Issues a token that expires at `until_s`, in seconds since the Unix epoch.
    #[must_use]
    pub fn new(secret: &Secret, until_s: u64, nodes: Vec<String>) -> Self {
        let mut credential = Zeroizing::new([0; CREDENTIAL_BYTES]);
        credential[..8].copy_from_slice(&until_s.to_le_bytes());
        credential[8..].copy_from_slice(&mac(secret, until_s)[..]);
        Self { credential, authority: identity::authority_key(secret), nodes }
    }

    /// Encodes the token as text that an operator can copy.
    #[must_use]
    pub fn to_text(&self) -> Zeroizing<String> {
        let rest =
            Zeroizing::new([&self.credential[..], &self.authority, self.nodes.join(",").as_bytes()].concat());
        let bytes = Zeroizing::new([&crc32c(&rest).to_le_bytes()[..], &rest].concat());
        let text = Zeroizing::new(base64::encode(&bytes));
        Zeroizing::new(format!("{PREFIX}{}", text.trim_end_matches('=').replace('+', "-").replace('/', "_")))
    }

    /// Parses the text form of a token.
    ///
    /// # Errors
    /// A message for the operator if the text is not a complete token.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        const TRUNCATED: &str =
            "the token is truncated or modified; copy the whole output of `stria cluster token`";
        let text = text.trim().strip_prefix(PREFIX);
        let text =
            text.ok_or("a token begins with stria1-; create one with `stria cluster token` on a node")?;
        let padding = "=".repeat(text.len().wrapping_neg() % 4);
        let text = Zeroizing::new(text.replace('-', "+").replace('_', "/") + &padding);
        let bytes = Zeroizing::new(base64::decode(text.as_bytes()).ok_or(TRUNCATED)?);
        let (crc, rest) = bytes.split_first_chunk::<CRC_BYTES>().ok_or(TRUNCATED)?;
        if crc32c(rest) != u32::from_le_bytes(*crc) {
            return Err(TRUNCATED);
        }
        let (credential, rest) = rest.split_first_chunk().ok_or(TRUNCATED)?;
        let (authority, nodes) = rest.split_first_chunk().ok_or(TRUNCATED)?;
        let nodes = str::from_utf8(nodes).map_err(|_| TRUNCATED)?.split(',').filter(|node| !node.is_empty());
        let nodes = nodes.map(str::to_owned).collect();
        Ok(Self { credential: Zeroizing::new(*credential), authority: *authority, nodes })
    }

    /// Whether the token was issued by the cluster that has this secret.
    #[must_use]
    pub fn matches_secret(&self, secret: &Secret) -> bool {
        self.authority == identity::authority_key(secret)
    }

    /// Returns the bytes that a new node presents to the cluster, which checks them with
    /// [`verify`].
    #[must_use]
    pub fn credential(&self) -> &[u8; CREDENTIAL_BYTES] {
        &self.credential
    }
}

/// Verifies the credential that a new node has presented. `now_s` is in seconds since the Unix
/// epoch.
///
/// # Errors
/// If the token has expired or was not issued with this secret.
pub fn verify(secret: &Secret, credential: &[u8], now_s: u64) -> Result<(), TokenError> {
    let (until, credential) = credential.split_first_chunk().ok_or(TokenError::Invalid)?;
    let until_s = u64::from_le_bytes(*until);
    if !bool::from(mac(secret, until_s)[..].ct_eq(credential)) {
        return Err(TokenError::Invalid);
    }
    if now_s < until_s { Ok(()) } else { Err(TokenError::Expired) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_S: u64 = 1_800_000_000;

    fn secret(text: &str) -> Secret {
        Secret(text.repeat(8))
    }

    fn token() -> JoinToken {
        let nodes = ["10.0.0.1:7000", "10.0.0.2:7000"].map(str::to_owned).to_vec();
        JoinToken::new(&secret("ours"), NOW_S + LIFETIME_S, nodes)
    }

    #[test]
    fn tokens_keep_their_encoding() {
        let expected = concat!(
            "stria1-QufMoxDgSWsAAAAAaqwGAJHkLzW-aSbF_vTAuupxpm1mKxnHErf9YW1ZV4y9Ohokxtfa",
            "N0EjyKOtrPKUhJAl4iEm_PMMNZTyu9hi9DEwLjAuMC4xOjcwMDAsMTAuMC4wLjI6NzAwMA"
        );
        assert_eq!(*token().to_text(), expected);
    }

    #[test]
    fn a_truncated_or_modified_token_does_not_parse() {
        let (token, text) = (token(), token().to_text());
        assert!(text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte)), "{}", *text);
        let read = JoinToken::parse(&format!(" {}\n", *text)).expect("complete");
        assert_eq!((read.credential(), &read.nodes), (token.credential(), &token.nodes));
        assert!(read.matches_secret(&secret("ours")) && !read.matches_secret(&secret("theirs")));
        for bytes in 0..text.len() {
            assert!(JoinToken::parse(&text[..bytes]).is_err(), "{bytes} bytes");
        }
        for at in PREFIX.len()..text.len() {
            let other = if text.as_bytes()[at] == b'A' { "B" } else { "A" };
            let changed = [&text[..at], other, &text[at + 1..]].concat();
            assert!(JoinToken::parse(&changed).is_err(), "{changed}");
        }
        assert!(JoinToken::parse("hunter2").expect_err("no token").contains("begins with stria1-"));
        assert_eq!(format!("{token:?}"), "***");
    }

    #[test]
    fn a_token_expires_and_cannot_be_extended() {
        let token = token();
        let check = |credential: &[u8], now_s| verify(&secret("ours"), credential, now_s);
        assert_eq!(check(token.credential(), NOW_S + LIFETIME_S - 1), Ok(()));
        assert_eq!(check(token.credential(), NOW_S + LIFETIME_S), Err(TokenError::Expired));
        let mut longer = *token.credential();
        longer[..8].copy_from_slice(&(NOW_S + 2 * LIFETIME_S).to_le_bytes());
        assert_eq!(check(&longer, NOW_S), Err(TokenError::Invalid));
        assert_eq!(verify(&secret("theirs"), token.credential(), NOW_S), Err(TokenError::Invalid));
        for bytes in 0..CREDENTIAL_BYTES {
            assert_eq!(check(&token.credential()[..bytes], NOW_S), Err(TokenError::Invalid), "{bytes} bytes");
        }
    }
}
