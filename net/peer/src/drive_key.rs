//! The key of a drive, and the statements that it signs.
//!
//! A drive generates an Ed25519 key at its first start, and keeps it in its data directory. The
//! cluster map records the public key when the drive registers. Each signed message starts with its
//! purpose, so that no signature serves as another kind.

use std::fmt;

use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use serde::{Deserialize, Serialize};
use stria_base::Secret;
use stria_http::base64;
use stria_placement::{Drive, DriveId};
use zeroize::Zeroizing;

use crate::{
    identity::KEY_BYTES,
    secret::derive_key,
    token::{REMAINING_S_MAX, TokenError},
    trust::{CertificateId, is_member_with},
};

/// Size of an Ed25519 signature.
pub(crate) const SIGNATURE_BYTES: usize = 64;

/// The private key of a drive.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriveKey {
    seed: String,
    /// Present if the drive was started with a join token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub invitation: Option<Invitation>,
}

impl fmt::Debug for DriveKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DriveKey({})", self.public())
    }
}

impl DriveKey {
    /// Generates a key.
    ///
    /// # Panics
    /// If the kernel provides no random bytes.
    #[must_use]
    pub fn random() -> Self {
        let mut seed = [0; KEY_BYTES];
        aws_lc_rs::rand::fill(&mut seed).expect("the kernel has random bytes");
        Self::from_seed(const_hex::encode(seed))
    }

    /// Derives a key from `seed`, which must be as secret as the key.
    #[must_use]
    pub fn from_seed(seed: String) -> Self {
        Self { seed, invitation: None }
    }

    fn pair(&self) -> Ed25519KeyPair {
        let seed = derive_key(&Secret(self.seed.clone()), b"node key");
        Ed25519KeyPair::from_seed_unchecked(&seed[..]).expect("any 32 bytes are a key")
    }

    pub(crate) fn public_bytes(&self) -> [u8; KEY_BYTES] {
        self.pair().public_key().as_ref().try_into().expect("a key of Ed25519")
    }

    /// Returns the public key, as the cluster map records it.
    #[must_use]
    pub fn public(&self) -> String {
        base64::encode(&self.public_bytes())
    }

    pub(crate) fn sign(&self, message: &[u8]) -> [u8; SIGNATURE_BYTES] {
        self.pair().sign(message).as_ref().try_into().expect("a signature of Ed25519")
    }

    /// States that `drive`, which has this key, runs in the process that has `certificate`.
    pub(crate) fn prove(&self, drive: DriveId, certificate: CertificateId) -> DriveProof {
        let signature = base64::encode(&self.sign(&proof_message(drive, certificate)));
        DriveProof { drive, key: self.public(), signature, invitation: self.invitation.clone() }
    }

    /// Derives the seed of the join token that this drive issues under the CA `authority`, to
    /// expire at `until_s`.
    pub(crate) fn token_seed(&self, authority: &[u8; KEY_BYTES], until_s: u64) -> Zeroizing<[u8; KEY_BYTES]> {
        derive_key(
            &Secret(self.seed.clone()),
            &[&b"token until "[..], &until_s.to_le_bytes(), authority].concat(),
        )
    }
}

/// The chain of signatures from a member over a join token to one new drive with one key. It has no
/// secret. Keys and signatures are in base64.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// The end of the token, in seconds since the Unix epoch.
    until_s: u64,
    issuer: String,
    issuer_signature: String,
    token: String,
    token_signature: String,
}

impl Invitation {
    pub(crate) fn new(
        token: &DriveKey,
        until_s: u64,
        (issuer, signature): (&[u8], &[u8]),
        (drive, key): (DriveId, &DriveKey),
    ) -> Self {
        Self {
            until_s,
            issuer: base64::encode(issuer),
            issuer_signature: base64::encode(signature),
            token: token.public(),
            token_signature: base64::encode(&token.sign(&invitation_message(drive, &key.public()))),
        }
    }

    /// Whether the token's key has invited `drive` with the public key `key`. A member keeps
    /// presenting its invitation after the secret has changed, so the token is checked separately.
    pub(crate) fn is_signed_for(&self, drive: DriveId, key: &str) -> bool {
        is_signature(&self.token, &invitation_message(drive, key), &self.token_signature)
    }

    /// Checks that a member among `drives` has issued the token under the current secrets, and that
    /// the token is valid at `now_s`. `authorities` are the [`authority_keys`] of those secrets.
    ///
    /// [`authority_keys`]: crate::token::authority_keys
    pub(crate) fn check<'a>(
        &self,
        mut drives: impl Iterator<Item = &'a Drive>,
        authorities: &[[u8; KEY_BYTES]],
        now_s: u64,
    ) -> Result<(), TokenError> {
        let message = token_message(authorities, self.until_s, &self.token);
        if !drives.any(|drive| is_member_with(drive, &self.issuer))
            || !is_signature(&self.issuer, &message, &self.issuer_signature)
        {
            return Err(TokenError::Invalid);
        }
        match self.until_s.saturating_sub(now_s) {
            0 => Err(TokenError::Expired),
            1..=REMAINING_S_MAX => Ok(()),
            _ => Err(TokenError::Invalid),
        }
    }
}

/// A drive's signature on the certificate of the process in which it runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DriveProof {
    #[serde(rename = "node")]
    pub drive: DriveId,
    /// The drive's public key.
    pub key: String,
    signature: String,
    pub invitation: Option<Invitation>,
}

impl DriveProof {
    /// Whether the signatures of the drive and of its token are valid for the process that has
    /// `certificate`. That does not say whether their keys belong to the cluster.
    pub fn is_valid_for(&self, certificate: CertificateId) -> bool {
        is_signature(&self.key, &proof_message(self.drive, certificate), &self.signature)
            && self
                .invitation
                .as_ref()
                .is_none_or(|invitation| invitation.is_signed_for(self.drive, &self.key))
    }
}

fn is_signature(key: &str, message: &[u8], signature: &str) -> bool {
    let decoded = base64::decode(key.as_bytes()).zip(base64::decode(signature.as_bytes()));
    decoded.is_some_and(|(key, signature)| {
        UnparsedPublicKey::new(&ED25519, key).verify(message, &signature).is_ok()
    })
}

pub(crate) fn token_message(authorities: &[[u8; KEY_BYTES]], until_s: u64, key: &str) -> Vec<u8> {
    [&b"stria token "[..], authorities.as_flattened(), &until_s.to_le_bytes(), key.as_bytes()].concat()
}

fn proof_message(drive: DriveId, certificate: CertificateId) -> Vec<u8> {
    [&b"stria process "[..], &drive.0.to_le_bytes(), &certificate.0].concat()
}

fn invitation_message(drive: DriveId, key: &str) -> Vec<u8> {
    [&b"stria invitation "[..], &drive.0.to_le_bytes(), key.as_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proof_holds_only_for_its_process_its_drive_and_its_invitation() {
        let (member, mut key) = (DriveKey::random(), DriveKey::random());
        let token = crate::token::JoinToken::new(&Secret("secret".into()), &member, 1, Vec::new(), &[]);
        key.invitation = Some(token.invite(DriveId(4), &key));
        let (ours, theirs) = (CertificateId([1; 32]), CertificateId([2; 32]));
        let proof = key.prove(DriveId(4), ours);
        assert!(proof.is_valid_for(ours) && !proof.is_valid_for(theirs));
        assert!(!DriveProof { key: member.public(), invitation: None, ..proof }.is_valid_for(ours));
        assert!(!key.prove(DriveId(5), ours).is_valid_for(ours), "it was invited as drive 4");
        let thief = DriveKey { invitation: key.invitation, ..DriveKey::random() };
        assert!(!thief.prove(DriveId(4), theirs).is_valid_for(theirs));
    }
}
