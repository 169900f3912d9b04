//! Tokens with which new nodes join a cluster: any of its nodes makes them, and they are good for an hour.
//!
//! ```text
//! stria1-   what follows is base64 with - and _ for + and /, and without padding
//! 0   CRC32C of the rest u32
//! 4   end of the token, seconds since 1970 u64
//! 12  proof, derived from the secret of the cluster and the end
//! 44  public key of the cluster's certificate authority
//! 76  addresses of nodes, separated by commas
//! ```
//!
//! Invariant: nodes keep no record of tokens. Only the secret of the cluster gives the proof that belongs to an end, so nobody can make a token,
//! or prolong one; and a new node shows its proof only to a node that this authority has certified.

use std::fmt;

use serde::{Deserialize, Serialize};
use stria_base::{Secret, checksum::crc32c};
use stria_http::base64;
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use super::identity::{self, KEY_BYTES};

/// How long a token is good, seconds.
pub const LIFE_S: u64 = 3_600;
/// The largest number of nodes that a token names: one that answers is enough.
pub const NODES_MAX: usize = 5;
/// How tokens begin: what they are, and the version of what follows.
const PREFIX: &str = "stria1-";
const CRC_BYTES: usize = 4;
/// Length of what a new node shows of its token: end and proof.
pub const SHOWN_BYTES: usize = 8 + KEY_BYTES;

/// A token. Whoever has it before its end gets the secret of the cluster for it.
#[derive(Clone)]
pub struct Token {
    shown: Zeroizing<[u8; SHOWN_BYTES]>,
    /// Public key of the cluster's certificate authority.
    pub authority: [u8; KEY_BYTES],
    /// Where nodes of the cluster take links of others, `HOST:PORT` each.
    pub nodes: Vec<String>,
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// Why a cluster does not take a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The end of the token has passed.
    Over,
    /// The cluster did not make the token, or the token was changed since.
    Foreign,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let why = match self {
            Self::Over => "its hour is over",
            Self::Foreign => "it was changed, or is of another cluster",
        };
        write!(
            f,
            "the cluster refuses this token, because {why}: make another with stria cluster token on one of its nodes"
        )
    }
}

fn proof(secret: &Secret, until_s: u64) -> Zeroizing<[u8; KEY_BYTES]> {
    identity::derive(secret, &[&b"token until "[..], &until_s.to_le_bytes()].concat())
}

impl Token {
    /// Makes the token of a cluster that ends `until_s` seconds after the beginning of 1970.
    #[must_use]
    pub fn new(secret: &Secret, until_s: u64, nodes: Vec<String>) -> Self {
        let mut shown = Zeroizing::new([0; SHOWN_BYTES]);
        shown[..8].copy_from_slice(&until_s.to_le_bytes());
        shown[8..].copy_from_slice(&proof(secret, until_s)[..]);
        Self { shown, authority: identity::authority_key(secret), nodes }
    }

    /// The token as people carry it from machine to machine.
    #[must_use]
    pub fn to_text(&self) -> Zeroizing<String> {
        let rest =
            Zeroizing::new([&self.shown[..], &self.authority, self.nodes.join(",").as_bytes()].concat());
        let bytes = Zeroizing::new([&crc32c(&rest).to_le_bytes()[..], &rest].concat());
        let text = Zeroizing::new(base64::encode(&bytes));
        Zeroizing::new(format!("{PREFIX}{}", text.trim_end_matches('=').replace('+', "-").replace('/', "_")))
    }

    /// Reads the text of a token.
    ///
    /// # Errors
    /// What is wrong with the text, and what to give.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        const CUT: &str = "something of it is missing or changed: copy all that stria cluster token printed";
        let text = text.trim().strip_prefix(PREFIX);
        let text = text.ok_or("give what stria cluster token prints on a node: it begins with stria1-")?;
        let padding = "=".repeat(text.len().wrapping_neg() % 4);
        let text = Zeroizing::new(text.replace('-', "+").replace('_', "/") + &padding);
        let bytes = Zeroizing::new(base64::decode(text.as_bytes()).ok_or(CUT)?);
        let (crc, rest) = bytes.split_first_chunk::<CRC_BYTES>().ok_or(CUT)?;
        if crc32c(rest) != u32::from_le_bytes(*crc) {
            return Err(CUT);
        }
        let (shown, rest) = rest.split_first_chunk().ok_or(CUT)?;
        let (authority, nodes) = rest.split_first_chunk().ok_or(CUT)?;
        let nodes = str::from_utf8(nodes).map_err(|_| CUT)?.split(',').filter(|node| !node.is_empty());
        let nodes = nodes.map(str::to_owned).collect();
        Ok(Self { shown: Zeroizing::new(*shown), authority: *authority, nodes })
    }

    /// Whether the token leads into the cluster that has this secret.
    #[must_use]
    pub fn is_of(&self, secret: &Secret) -> bool {
        self.authority == identity::authority_key(secret)
    }

    /// What a new node shows to a node of the cluster, which gives it to [`judge`].
    #[must_use]
    pub fn shown(&self) -> &[u8; SHOWN_BYTES] {
        &self.shown
    }
}

/// Judges what a new node has shown of its token, `now_s` seconds after the beginning of 1970.
///
/// # Errors
/// Why the cluster that has this secret does not take the token.
pub fn judge(secret: &Secret, shown: &[u8], now_s: u64) -> Result<(), Refusal> {
    let (until, shown) = shown.split_first_chunk().ok_or(Refusal::Foreign)?;
    let until_s = u64::from_le_bytes(*until);
    if !bool::from(proof(secret, until_s)[..].ct_eq(shown)) {
        return Err(Refusal::Foreign);
    }
    if now_s < until_s { Ok(()) } else { Err(Refusal::Over) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_S: u64 = 1_800_000_000;

    fn secret(text: &str) -> Secret {
        Secret(text.repeat(8))
    }

    fn token() -> Token {
        let nodes = ["10.0.0.1:7000", "10.0.0.2:7000"].map(str::to_owned).to_vec();
        Token::new(&secret("ours"), NOW_S + LIFE_S, nodes)
    }

    #[test]
    fn a_token_is_read_whole_or_not_at_all() {
        let (token, text) = (token(), token().to_text());
        assert!(text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte)), "{}", *text);
        let read = Token::parse(&format!(" {}\n", *text)).expect("is whole");
        assert_eq!((read.shown(), &read.nodes), (token.shown(), &token.nodes));
        assert!(read.is_of(&secret("ours")) && !read.is_of(&secret("theirs")));
        for bytes in 0..text.len() {
            assert!(Token::parse(&text[..bytes]).is_err(), "{bytes} bytes");
        }
        for at in PREFIX.len()..text.len() {
            let other = if text.as_bytes()[at] == b'A' { "B" } else { "A" };
            let changed = [&text[..at], other, &text[at + 1..]].concat();
            assert!(Token::parse(&changed).is_err(), "{changed}");
        }
        assert!(Token::parse("hunter2").expect_err("no token").contains("begins with stria1-"));
        assert_eq!(format!("{token:?}"), "***");
    }

    #[test]
    fn a_token_is_good_until_its_end_and_nobody_moves_that() {
        let token = token();
        let judged = |shown: &[u8], now_s| judge(&secret("ours"), shown, now_s);
        assert_eq!(judged(token.shown(), NOW_S + LIFE_S - 1), Ok(()));
        assert_eq!(judged(token.shown(), NOW_S + LIFE_S), Err(Refusal::Over));
        let mut longer = *token.shown();
        longer[..8].copy_from_slice(&(NOW_S + 2 * LIFE_S).to_le_bytes());
        assert_eq!(judged(&longer, NOW_S), Err(Refusal::Foreign));
        assert_eq!(judge(&secret("theirs"), token.shown(), NOW_S), Err(Refusal::Foreign));
        for bytes in 0..SHOWN_BYTES {
            assert_eq!(judged(&token.shown()[..bytes], NOW_S), Err(Refusal::Foreign), "{bytes} bytes");
        }
    }
}
