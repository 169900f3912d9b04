//! Join tokens, with which a new host obtains the cluster secret. Any host can issue one, and it is
//! valid for an hour.
//!
//! ```text
//! stria1-   prefix; the rest is base64url without padding
//! 0   CRC32C of the following bytes u32
//! 4   expiry time in seconds since the Unix epoch u64
//! 12  public key of the drive that issued it
//! 44  that drive's signature of the keys of its CAs, the expiry time and the token's public key
//! 108 seed of the token's own private key
//! 140 public key of the cluster's certificate authority (CA)
//! 172 number of members u8, and the first 16 bytes of the public key of each
//!     host addresses, separated by commas
//! ```
//!
//! Members keep no record of tokens. Only a member can sign or extend one, and its removal revokes
//! them. The token's key never leaves the new host: it signs the key of a drive, which makes an
//! [`Invitation`]. A removed host still has the CA, so the new host believes only a server that has
//! the key of one of the listed members.
//!
//! A server verifies the signature with the CAs of all its own secrets, because it sends them all.
//! The first step of a rotation thus revokes a token, whichever CA its bearer writes into it.

use std::fmt;

use serde::{Deserialize, Serialize};
use stria_base::{Secret, checksum::crc32c};
use stria_http::base64;
use stria_placement::DriveId;
use zeroize::Zeroizing;

use crate::{
    drive_key::{DriveKey, Invitation, SIGNATURE_BYTES, token_message},
    identity::{self, KEY_BYTES},
    secret,
};

/// How long a token is valid, in seconds.
pub const LIFETIME_S: u64 = 3_600;
/// A token that expires later than this many seconds from now is rejected. Its lifetime starts at
/// the date of a signed request, which may be 15 minutes ahead.
pub(crate) const REMAINING_S_MAX: u64 = LIFETIME_S + 900;
/// Maximum number of host addresses in a token. The new host needs to reach only one of them.
pub const DRIVES_MAX: usize = 5;
/// The prefix of every token, including the format version.
const PREFIX: &str = "stria1-";
const CRC_BYTES: usize = 4;
/// Size of the start of a member's public key by which a token names it.
const MEMBER_BYTES: usize = 16;

/// A join token. Until it expires, its bearer can exchange it for the cluster secret.
#[derive(Clone)]
pub struct JoinToken {
    until_s: u64,
    issuer: [u8; KEY_BYTES],
    signature: [u8; SIGNATURE_BYTES],
    seed: Zeroizing<[u8; KEY_BYTES]>,
    members: Vec<[u8; MEMBER_BYTES]>,
    /// Public key of the cluster's certificate authority.
    pub authority: [u8; KEY_BYTES],
    /// The peer port addresses of some cluster members, as `HOST:PORT`.
    pub addresses: Vec<String>,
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
    /// The token was not issued by a member under the current secrets, has been modified, or
    /// expires too late.
    #[error("it was modified, it lasts too long, the cluster secret has changed, or its issuer is no member")]
    Invalid,
}

/// Returns the public keys of the CAs of all secrets in `secret`, whatever their order.
pub(crate) fn authority_keys(secret: &Secret) -> Vec<[u8; KEY_BYTES]> {
    let mut keys = Vec::from_iter(secret::each(secret).map(|secret| identity::authority_key(&secret)));
    keys.sort_unstable();
    keys
}

impl JoinToken {
    /// Issues a token that expires at `until_s`, in seconds since the Unix epoch. `members` are the
    /// public keys of drives that may answer it besides the issuer, as the cluster map has them.
    #[must_use]
    pub fn new(
        secret: &Secret,
        issuer: &DriveKey,
        until_s: u64,
        addresses: Vec<String>,
        members: &[String],
    ) -> Self {
        let authority = identity::authority_key(secret);
        let prefix = |key: &String| base64::decode(key.as_bytes())?.first_chunk().copied();
        let mut token = Self {
            until_s,
            issuer: issuer.public_bytes(),
            signature: [0; SIGNATURE_BYTES],
            seed: issuer.token_seed(&authority, until_s),
            members: members.iter().take(DRIVES_MAX).filter_map(prefix).collect(),
            authority,
            addresses,
        };
        token.signature =
            issuer.sign(&token_message(&authority_keys(secret), until_s, &token.key().public()));
        token
    }

    /// Derives the token's key. The fields that only the new host reads are inputs, so that the
    /// issuer's signature of the key covers them too.
    fn key(&self) -> DriveKey {
        let addresses = self.addresses.join(",");
        let fields = [&self.seed[..], &self.authority, self.members.as_flattened(), addresses.as_bytes()];
        DriveKey::from_seed(fields.map(const_hex::encode).join(" "))
    }

    /// Returns the invitation for `drive`, which has `key`.
    #[must_use]
    pub fn invite(&self, drive: DriveId, key: &DriveKey) -> Invitation {
        Invitation::new(&self.key(), self.until_s, (&self.issuer, &self.signature), (drive, key))
    }

    /// Whether the drive with the public key `key` was a member when the token was issued.
    pub(crate) fn names_member(&self, key: &str) -> bool {
        let key = base64::decode(key.as_bytes()).unwrap_or_default();
        key == self.issuer || self.members.iter().any(|member| key.starts_with(member))
    }

    /// Encodes the token as text that an operator can copy.
    #[must_use]
    pub fn to_text(&self) -> Zeroizing<String> {
        let (until, addresses) = (self.until_s.to_le_bytes(), self.addresses.join(","));
        let keys = [&self.issuer[..], &self.signature, &self.seed[..], &self.authority];
        let lists = [&[self.members.len() as u8][..], self.members.as_flattened(), addresses.as_bytes()];
        let rest = Zeroizing::new([&[&until[..]][..], &keys, &lists].concat().concat());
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
            text.ok_or("a token begins with stria1-; create one with `stria cluster token` on a host")?;
        let padding = "=".repeat(text.len().wrapping_neg() % 4);
        let text = Zeroizing::new(text.replace('-', "+").replace('_', "/") + &padding);
        let bytes = Zeroizing::new(base64::decode(text.as_bytes()).ok_or(TRUNCATED)?);
        let (crc, rest) = bytes.split_first_chunk::<CRC_BYTES>().ok_or(TRUNCATED)?;
        if crc32c(rest) != u32::from_le_bytes(*crc) {
            return Err(TRUNCATED);
        }
        Self::decode(rest).ok_or(TRUNCATED)
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (until, rest) = bytes.split_first_chunk()?;
        let (issuer, rest) = rest.split_first_chunk()?;
        let (signature, rest) = rest.split_first_chunk()?;
        let (seed, rest) = rest.split_first_chunk()?;
        let (authority, rest) = rest.split_first_chunk()?;
        let (count, rest) = rest.split_first()?;
        let (members, addresses) = rest.split_at_checked(usize::from(*count) * MEMBER_BYTES)?;
        let addresses = str::from_utf8(addresses).ok()?.split(',').filter(|address| !address.is_empty());
        Some(Self {
            until_s: u64::from_le_bytes(*until),
            issuer: *issuer,
            signature: *signature,
            seed: Zeroizing::new(*seed),
            members: members.as_chunks().0.to_vec(),
            authority: *authority,
            addresses: addresses.map(str::to_owned).collect(),
        })
    }

    /// Whether the token was issued by the cluster that has this secret.
    #[must_use]
    pub fn matches_secret(&self, secret: &Secret) -> bool {
        authority_keys(secret).contains(&self.authority)
    }
}

#[cfg(test)]
mod tests {
    use stria_placement::{Drive, DriveKeys, DriveState};

    use super::*;

    const NOW_S: u64 = 1_800_000_000;

    fn secret(text: &str) -> Secret {
        Secret(text.repeat(8))
    }

    fn token() -> JoinToken {
        let addresses = ["10.0.0.1:7000", "10.0.0.2:7000"].map(str::to_owned).to_vec();
        JoinToken::new(
            &secret("ours"),
            &DriveKey::from_seed("issuer".into()),
            NOW_S + LIFETIME_S,
            addresses,
            &[DriveKey::from_seed("other".into()).public()],
        )
    }

    fn drive(seed: &str, state: DriveState) -> Drive {
        let keys = DriveKeys { public: DriveKey::from_seed(seed.into()).public(), ..DriveKeys::default() };
        Drive { keys, state, ..Drive::default() }
    }

    #[test]
    fn tokens_keep_their_encoding() {
        let text = token().to_text();
        assert_eq!((text.len(), crc32c(text.as_bytes())), (295, 2_891_912_012));
    }

    #[test]
    fn a_truncated_or_modified_token_does_not_parse() {
        let (token, text) = (token(), token().to_text());
        assert!(text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte)), "{}", *text);
        let read = JoinToken::parse(&format!(" {}\n", *text)).expect("complete");
        assert_eq!((read.to_text(), &read.addresses), (token.to_text(), &token.addresses));
        let names = |seed: &str| read.names_member(&DriveKey::from_seed(seed.into()).public());
        assert!(names("issuer") && names("other") && !names("stranger"));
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
    fn an_invitation_ends_with_its_token_or_its_issuer_and_cannot_be_extended() {
        let (token, new) = (token(), DriveKey::random());
        let invitation = token.invite(DriveId(4), &new);
        let check = |state, now_s| {
            invitation.check(
                [drive("other", DriveState::Active), drive("issuer", state)].iter(),
                &[token.authority],
                now_s,
            )
        };
        assert_eq!(check(DriveState::Active, NOW_S + LIFETIME_S - 1), Ok(()));
        assert_eq!(check(DriveState::Active, NOW_S + LIFETIME_S), Err(TokenError::Expired));
        assert_eq!(check(DriveState::Removed, NOW_S), Err(TokenError::Invalid));
        assert!(invitation.is_signed_for(DriveId(4), &new.public()));
        let longer = JoinToken { until_s: NOW_S + 2 * LIFETIME_S, ..token };
        let members = [drive("issuer", DriveState::Active)];
        let checked =
            longer.invite(DriveId(4), &new).check(members.iter(), &[longer.authority], NOW_S + LIFETIME_S);
        assert_eq!(checked, Err(TokenError::Invalid));
    }

    #[test]
    fn a_token_holds_only_unchanged_and_while_its_secret_is_current() {
        let [old, new] = ["ours", "next"].map(|text| identity::authority_key(&secret(text)));
        let members = [drive("issuer", DriveState::Active)];
        let holds = |token: JoinToken, authorities: &[[u8; KEY_BYTES]]| {
            token.invite(DriveId(4), &DriveKey::random()).check(members.iter(), authorities, NOW_S).is_ok()
        };
        assert!(holds(token(), &[old]));
        assert!(!holds(token(), &[new]));
        // A host would send both secrets during a rotation.
        let both = Secret(format!("{}\n{}", secret("ours").0, secret("next").0));
        assert!(!holds(token(), &authority_keys(&both)));
        let issuer = DriveKey::from_seed("issuer".into());
        let newer = JoinToken::new(&both, &issuer, NOW_S + LIFETIME_S, Vec::new(), &[]);
        assert!(holds(newer, &authority_keys(&both)));
        for edited in [
            JoinToken { authority: new, ..token() },
            JoinToken { members: Vec::new(), ..token() },
            JoinToken { addresses: Vec::new(), ..token() },
            JoinToken { seed: [1; KEY_BYTES].into(), ..token() },
        ] {
            assert!(!holds(edited, &[old]));
        }
    }
}
