//! A self-contained proof of inclusion (C2SP `tlog-proof`), whose `extra` data is the leaf.

use std::fmt;

use crate::{
    Checkpoint, Hash, VerifierKey, VerifyError, decimal, decode_base64, decode_hash, encode_base64,
    inclusion_path, leaf_hash, tree::drive_hash,
};

const HEADER: &str = "c2sp.org/tlog-proof@v1\n";

/// The evidence that a leaf is in a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InclusionProof {
    /// The content of the leaf.
    pub leaf: Vec<u8>,
    /// Its position in the log.
    pub index: u64,
    /// The hashes of its [`inclusion_path`].
    pub hashes: Vec<Hash>,
    /// The signed checkpoint.
    pub checkpoint: String,
}

impl InclusionProof {
    /// Parses the text form, without verifying it.
    ///
    /// # Errors
    /// If it is malformed.
    pub fn parse(text: &[u8]) -> Result<Self, VerifyError> {
        let parse = || {
            let (head, checkpoint) = str::from_utf8(text).ok()?.strip_prefix(HEADER)?.split_once("\n\n")?;
            let mut lines = head.split('\n');
            Some(Self {
                leaf: decode_base64(lines.next()?.strip_prefix("extra ")?)?,
                index: decimal(lines.next()?.strip_prefix("index ")?)?,
                hashes: lines.map(decode_hash).collect::<Option<_>>()?,
                checkpoint: checkpoint.to_owned(),
            })
        };
        parse().ok_or(VerifyError::Malformed("proof"))
    }

    /// Verifies that `key` has signed a tree that contains the leaf, and returns its checkpoint.
    ///
    /// # Errors
    /// If the signature or the hashes are wrong.
    pub fn verify(&self, key: &VerifierKey) -> Result<Checkpoint, VerifyError> {
        let checkpoint = key.open(&self.checkpoint)?;
        if self.index >= checkpoint.size {
            return Err(VerifyError::NotIncluded);
        }
        let path = inclusion_path(self.index, checkpoint.size);
        let root = path.iter().zip(&self.hashes).fold(leaf_hash(&self.leaf), |hash, (subtree, sibling)| {
            if subtree.start > self.index { drive_hash(&hash, sibling) } else { drive_hash(sibling, &hash) }
        });
        let is_included = path.len() == self.hashes.len() && root == checkpoint.root;
        if is_included { Ok(checkpoint) } else { Err(VerifyError::NotIncluded) }
    }
}

impl fmt::Display for InclusionProof {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "{HEADER}extra {}\nindex {}", encode_base64(&self.leaf), self.index)?;
        self.hashes.iter().try_for_each(|hash| writeln!(out, "{}", encode_base64(hash)))?;
        write!(out, "\n{}", self.checkpoint)
    }
}
