//! The requests about the fragments of erasure-coded bodies.
//!
//! A request about a fragment goes to the shard that owns the fragment's local PG on its holder. A
//! request about a layout goes to the shard that owns the PG of the layout row.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use stria_base::{DataId, PgId};
use stria_engine::layout::FragmentHeader;
use stria_store::SpaceLevel;

use crate::peering::{Epoch, PgSeq};

/// Appends the request's attachment to a fragment. The request with `offset` 0 starts the fragment.
/// After its response the others may be sent together, and the holder puts them in order.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct WriteFragment {
    pub(crate) id: DataId,
    /// The length of the whole fragment in bytes.
    pub(crate) length: u64,
    pub(crate) offset: u64,
    /// The space that the holder needs.
    pub(crate) space: SpaceLevel,
}

/// Makes a completely written fragment and its row durable.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SealFragment {
    pub(crate) id: DataId,
    /// The sender's [`stria_store::BlockChecksums::summary`] of the fragment.
    pub(crate) checksum: u32,
    pub(crate) header: FragmentHeader,
}

/// Reads up to `bytes` bytes of a fragment, which are attached to the response.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ReadFragment {
    pub(crate) id: DataId,
    /// The PG of the layout, whose primary is notified if the fragment is missing or corrupt.
    pub(crate) pg: PgId,
    pub(crate) offset: u64,
    pub(crate) bytes: u64,
    pub(crate) verification: Verification,
}

/// The party that verifies the bytes of a fragment that is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Verification {
    /// Only the reader does, against the checksums of the body.
    Reader,
    /// The holder does too, so that it notices and reports a corrupt fragment.
    Holder,
    /// The reader has no checksums. The holder verifies the bytes, and responds with the CRC32C of
    /// the attachment.
    HolderAndTransfer,
}

/// Asks a holder which of these fragments it lacks or knows to be corrupt.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ProbeFragments(pub(crate) Vec<DataId>);

/// The reason why a fragment must be rebuilt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FragmentDamage {
    Missing,
    /// Some of its blocks have failed verification. The others can still be read.
    Corrupt,
}

/// Tells a holder that these fragments are probably not needed any more. The holder discards those
/// that are unsealed, and sends [`CheckFragments`] for the others.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ReleaseFragments(pub(crate) Vec<DataId>);

/// Tells a holder that [`CheckFragments`] would find these fragments unused. The holder believes
/// only the primaries of their PGs.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DeleteFragments(pub(crate) Vec<DataId>);

/// A fragment, and the body whose layout may name it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct FragmentOfBody {
    pub(crate) id: DataId,
    pub(crate) body: DataId,
}

/// Asks the primary of `pg` whether each of the sender's fragments may be deleted.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CheckFragments {
    pub(crate) pg: PgId,
    pub(crate) fragments: Vec<FragmentOfBody>,
    /// Whether some drive has released the fragments. Otherwise a scan has found them.
    pub(crate) are_released: bool,
}

/// How a layout row refers to a fragment. The variants are ordered by how certainly it is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum FragmentUse {
    /// The row does not name the fragment, and never will again.
    Unused,
    /// The fragment is being written, or its slot is changing. The holder should ask again.
    Undecided,
    /// The fragment is in a current slot.
    Current,
}

/// Asks a replica how its own layout rows refer to these fragments. The replica must be in `epoch`
/// and have the record `seq`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CheckLayouts {
    pub(crate) pg: PgId,
    pub(crate) epoch: Epoch,
    pub(crate) seq: PgSeq,
    pub(crate) fragments: Vec<FragmentOfBody>,
}

/// Tells the primary of `pg` that the sender has found a fragment of that PG missing or corrupt.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ReportFragmentDamage {
    pub(crate) pg: PgId,
}

/// Charges a rebuilt or moved fragment to the receiver's rebalance rate.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ReserveRebuildRate {
    pub(crate) bytes: u64,
    /// Whether the fragment replaces one on the same holder, and so needs no further space.
    pub(crate) is_replacement: bool,
}

/// The response to [`ReserveRebuildRate`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RateReservation {
    /// The time to wait before writing the fragment.
    pub(crate) pause_ns: u64,
    /// Whether the receiver has recently worked for clients.
    pub(crate) has_clients: bool,
}

/// Requests the [`ErasureReport`] for the PGs whose primary is the receiving shard.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GetErasureReport;

/// The findings of erasure maintenance in some PGs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasureReport {
    /// The PGs whose findings are included and are up to date.
    pub pgs: Vec<PgId>,
    /// The number of bodies with fewer than `k` readable fragments.
    pub unreadable_bodies: u64,
    /// The objects of those bodies, as far as they fit into the report.
    pub unreadable: Vec<UnreadableObject>,
    /// For each bucket id, the bytes that are not yet stored in the form that the bucket asks for.
    pub unconverted_bytes: BTreeMap<u64, u64>,
    /// The longest time for which a PG with such bytes still keeps its deleted bodies for the
    /// readers of a previous primary, in seconds.
    pub reader_grace_seconds: u64,
}

/// An object that cannot be read because too many of its fragments are unavailable.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct UnreadableObject {
    /// The id of the bucket.
    pub bucket: u64,
    /// The object key.
    pub key: Vec<u8>,
    /// The id of the version, unless it is the null version.
    pub version: Option<u128>,
    /// Whether it has been overwritten or deleted, so that only the bucket's history has it.
    pub is_history: bool,
}

impl ErasureReport {
    /// Largest number of unreadable objects that a report names.
    pub const UNREADABLE_MAX: usize = 10_000;

    pub(crate) fn merge(&mut self, other: &Self) {
        self.pgs.extend(&other.pgs);
        self.unreadable_bodies += other.unreadable_bodies;
        self.reader_grace_seconds = self.reader_grace_seconds.max(other.reader_grace_seconds);
        let room = Self::UNREADABLE_MAX - self.unreadable.len();
        self.unreadable.extend(other.unreadable.iter().take(room).cloned());
        for (bucket, bytes) in &other.unconverted_bytes {
            *self.unconverted_bytes.entry(*bucket).or_default() += bytes;
        }
    }
}
