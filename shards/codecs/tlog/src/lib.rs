//! Transparency logs: Merkle trees, proofs, tiles and signed checkpoints.
//!
//! The tree is that of RFC 6962. The text formats are C2SP's `signed-note`, `tlog-checkpoint`,
//! `tlog-tiles` and `tlog-proof`, so that other tools can verify a ledger. Parsers accept only
//! the canonical form of a value. Nothing here does I/O.

mod leaf;
mod note;
mod proof;
mod tile;
mod tree;

use base64::{Engine, engine::general_purpose::STANDARD};

pub use leaf::Leaf;
pub use note::{Checkpoint, Signer, VerifierKey};
pub use proof::InclusionProof;
pub use tile::{TILE_WIDTH, Tile, TileSet, decode_bundle, encode_bundle};
pub use tree::{Frontier, Hash, consistency_path, inclusion_path, leaf_hash, sha256};

/// The reason why something could not be verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VerifyError {
    /// The named structure cannot be parsed.
    #[error("the {0} is malformed")]
    Malformed(&'static str),
    /// The checkpoint was not signed with the expected key, or is for another log.
    #[error("the checkpoint has no valid signature by this key")]
    BadSignature,
    /// The proof does not lead from the leaf to the root.
    #[error("the proof does not show that the entry is in the checkpoint's tree")]
    NotIncluded,
}

/// Encodes bytes as all text formats do.
#[must_use]
pub fn encode_base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

fn decode_base64(text: &str) -> Option<Vec<u8>> {
    STANDARD.decode(text).ok()
}

fn decode_hash(text: &str) -> Option<Hash> {
    decode_base64(text)?.try_into().ok()
}

/// Parses a number without a sign or leading zeros.
fn decimal(text: &str) -> Option<u64> {
    text.parse().ok().filter(|number: &u64| number.to_string() == text)
}
