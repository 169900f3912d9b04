//! The facts about a ledger that both the control plane and the engine need.

use serde::{Deserialize, Serialize};

/// A closed range of a ledger's entries. Rows store its fields by position, and bucket records by
/// name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerSegment {
    /// The position among the ledger's segments, from 0.
    pub id: u64,
    /// The index of the first entry.
    pub first: u64,
    /// The index after the last entry.
    pub end: u64,
    /// The total size of the entries' values, in bytes.
    pub bytes: u64,
    /// When the segment was closed, in milliseconds since 1970.
    pub closed_ms: u64,
    /// The root of the ledger's tree of `end` entries.
    pub root: [u8; 32],
}

/// The rules by which the primary of a ledger's PG accepts entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LedgerRules {
    /// Counts how often the ledger has been resumed under a new origin and key.
    pub generation: u64,
    /// Whether the ledger may have lost entries, and so must neither grow nor be signed.
    pub is_frozen: bool,
    /// The size of values at which a segment is closed, in bytes.
    pub segment_bytes: u64,
    /// The newest segment of the manifest, which the PG's rows must contain.
    pub anchor: Option<LedgerSegment>,
}
