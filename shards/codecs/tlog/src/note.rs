//! Checkpoints (C2SP `tlog-checkpoint`), as notes with Ed25519 signatures (C2SP `signed-note`).
//!
//! A log's key is named after its origin.

use std::fmt;

use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};

use crate::{Hash, VerifyError, decimal, decode_base64, decode_hash, encode_base64, sha256};

/// The byte that identifies Ed25519 in keys and key ids.
const ALGORITHM: u8 = 1;
/// The start of a signature line: an em dash and a space.
const SIGNATURE_PREFIX: &str = "\u{2014} ";

/// The state of a log at one size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// The number of leaves.
    pub size: u64,
    /// The root of their tree.
    pub root: Hash,
}

/// The public key of a log. Its text form is `ORIGIN+KEY_ID+KEY`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifierKey {
    origin: String,
    public_key: [u8; 32],
}

impl VerifierKey {
    /// Parses the text form.
    ///
    /// # Errors
    /// If it is malformed, is not an Ed25519 key, or has the wrong key id.
    pub fn parse(text: &str) -> Result<Self, VerifyError> {
        let parse = || {
            let [origin, _, key] = text.splitn(3, '+').collect::<Vec<_>>()[..] else { return None };
            Some(Self {
                origin: origin.to_owned(),
                public_key: decode_base64(key)?.get(1..)?.try_into().ok()?,
            })
        };
        parse().filter(|key| key.to_string() == text).ok_or(VerifyError::Malformed("verifier key"))
    }

    /// The name of the log.
    #[must_use]
    pub fn origin(&self) -> &str {
        &self.origin
    }

    fn id(&self) -> [u8; 4] {
        let [a, b, c, d, ..] = sha256(&[self.origin.as_bytes(), b"\n", &[ALGORITHM], &self.public_key]);
        [a, b, c, d]
    }

    /// Verifies a signed checkpoint of this log. Signatures by other keys, such as those of
    /// witnesses, are ignored.
    ///
    /// # Errors
    /// If the note is malformed, or this key has not signed it.
    pub fn open(&self, note: &str) -> Result<Checkpoint, VerifyError> {
        let malformed = VerifyError::Malformed("checkpoint");
        let (text, signatures) = note.split_at(note.rfind("\n\n").ok_or(malformed)? + 1);
        let (key, mut is_signed) = (UnparsedPublicKey::new(&ED25519, &self.public_key), false);
        for line in signatures[1..].strip_suffix('\n').ok_or(malformed)?.split('\n') {
            let (name, encoded) =
                line.strip_prefix(SIGNATURE_PREFIX).and_then(|it| it.split_once(' ')).ok_or(malformed)?;
            let decoded = decode_base64(encoded).ok_or(malformed)?;
            if let Some(signature) = decoded.strip_prefix(&self.id()).filter(|_| name == self.origin) {
                key.verify(text.as_bytes(), signature).map_err(|_| VerifyError::BadSignature)?;
                is_signed = true;
            }
        }
        let mut lines = text.split('\n');
        if !is_signed || lines.next() != Some(&self.origin) {
            return Err(VerifyError::BadSignature);
        }
        let size = lines.next().and_then(decimal).ok_or(malformed)?;
        Ok(Checkpoint { size, root: lines.next().and_then(decode_hash).ok_or(malformed)? })
    }
}

impl fmt::Display for VerifierKey {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = encode_base64(&[&[ALGORITHM][..], &self.public_key].concat());
        write!(out, "{}+{}+{key}", self.origin, const_hex::encode(self.id()))
    }
}

/// The private key of a log.
pub struct Signer {
    pair: Ed25519KeyPair,
    verifier: VerifierKey,
}

impl Signer {
    /// Derives the key of the log `origin` from a secret seed.
    ///
    /// # Panics
    /// If `origin` is empty, or contains white space or a plus sign.
    #[must_use]
    pub fn new(origin: &str, seed: &[u8; 32]) -> Self {
        assert!(
            !origin.is_empty() && !origin.contains(|c: char| c == '+' || c.is_whitespace()),
            "origin {origin:?}"
        );
        let pair = Ed25519KeyPair::from_seed_unchecked(seed).expect("any 32 bytes are a seed");
        let public_key = pair.public_key().as_ref().try_into().expect("an Ed25519 key has 32 bytes");
        Self { pair, verifier: VerifierKey { origin: origin.to_owned(), public_key } }
    }

    /// The public key.
    #[must_use]
    pub fn verifier(&self) -> &VerifierKey {
        &self.verifier
    }

    /// Returns the checkpoint as a signed note.
    #[must_use]
    pub fn sign(&self, checkpoint: Checkpoint) -> String {
        let origin = &self.verifier.origin;
        let text = format!("{origin}\n{}\n{}\n", checkpoint.size, encode_base64(&checkpoint.root));
        let signature = [&self.verifier.id()[..], self.pair.sign(text.as_bytes()).as_ref()].concat();
        format!("{text}\n{SIGNATURE_PREFIX}{origin} {}\n", encode_base64(&signature))
    }
}
