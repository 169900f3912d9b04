//! The kinds of rows, and the properties by which scans select them.
//!
//! Invariant: a body, or the ownership of parts, moves only to a kind that comes later in
//! [`RowKind::ALL`]. A scan that visits the kinds in that order thus misses nothing that exists
//! throughout, although rows change under it. The store asserts this for coded bodies.

use stria_base::ledger::LedgerSegment;
use stria_store::RowView;

use crate::{
    bucket_replication::{Conflict, ScanState, Tombstone},
    codec::{decode, decode_value},
    decode_retired,
    history::decode_cut,
    keys,
    layout::{FragmentHeader, Layout},
    ledger::{LedgerEntry, LedgerHead},
    outbox::{FailedJob, Job},
    tier::Segment,
};

/// The kind of a row, which is the ninth byte of its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum RowKind {
    /// The current version of an object.
    Object = 1,
    /// One version of an object, which may be a delete marker.
    Version = 2,
    /// A multipart upload in progress.
    Upload = 3,
    /// An uploaded part, of an upload or of a completed object.
    Part = 4,
    /// The list of the fragments of an erasure-coded body.
    Layout = 5,
    /// The mark of an erasure-coded body that no row references.
    Retired = stria_store::RETIRED_KEY_PREFIX[8],
    /// A fragment, in a local PG.
    Fragment = 7,
    /// Two concurrent writes of a key at different sites.
    Conflict = 8,
    /// A pending outbox job.
    Job = 0x10,
    /// An outbox job that has failed.
    FailedJob = 0x11,
    /// The progress of a queue's replication scan.
    Scan = 0x12,
    /// The deletion of a version, for other sites.
    Tombstone = 0x13,
    /// The state of a ledger after its last entry.
    LedgerHead = 0x14,
    /// The leaf of a ledger's entry.
    LedgerEntry = 0x15,
    /// The hash of a complete subtree of a ledger.
    LedgerHash = 0x16,
    /// A closed segment of a ledger.
    LedgerSegment = 0x17,
    /// A segment in a cold tier.
    Segment = 0x18,
    /// An object without versions that has been overwritten or deleted.
    ObjectHistory = 0x19,
    /// A version or delete marker that has been removed.
    VersionHistory = 0x1a,
    /// The newest snapshot of a bucket, or of all buckets, that the PG's log has passed.
    Cut = 0x1b,
}

/// The purpose of a kind of row, from which its properties follow.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// The row names an object. It may have a body or own parts.
    Object,
    /// The row names an object that only past states have. It may have a body or own parts.
    History,
    /// The row names an object that has only parts so far.
    Upload,
    /// The row has a body, and belongs to a row that owns parts.
    Part,
    /// The row has a meaning only in this store, such as the location of a coded body.
    Local,
    /// The row has state of a data service, and no body.
    Service,
}

impl RowKind {
    /// All kinds, in the order in which a scan must visit them.
    ///
    /// Parts come first: they are written after their owner, and a rewrap must change them before
    /// their upload can be completed again.
    pub const ALL: [Self; 20] = [
        Self::Part,
        Self::Upload,
        Self::Object,
        Self::Version,
        Self::ObjectHistory,
        Self::VersionHistory,
        Self::Layout,
        Self::Retired,
        Self::Fragment,
        Self::Conflict,
        Self::Job,
        Self::FailedJob,
        Self::Scan,
        Self::Tombstone,
        Self::LedgerHead,
        Self::LedgerEntry,
        Self::LedgerHash,
        Self::LedgerSegment,
        Self::Segment,
        Self::Cut,
    ];

    /// Returns the kind that `byte` stands for in a key.
    #[must_use]
    #[inline]
    pub fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| *kind as u8 == byte)
    }

    fn role(self) -> Role {
        match self {
            Self::Object | Self::Version => Role::Object,
            Self::ObjectHistory | Self::VersionHistory => Role::History,
            Self::Upload => Role::Upload,
            Self::Part => Role::Part,
            Self::Layout | Self::Retired | Self::Fragment | Self::Cut => Role::Local,
            Self::Conflict | Self::Tombstone | Self::Job | Self::FailedJob | Self::Scan => Role::Service,
            Self::LedgerHead | Self::LedgerEntry | Self::LedgerHash | Self::LedgerSegment => Role::Service,
            Self::Segment => Role::Service,
        }
    }

    /// Whether the row is an object or one of its versions.
    #[must_use]
    pub fn is_object(self) -> bool {
        self.role() == Role::Object
    }

    /// Whether the row is an object or a version that has been replaced or removed.
    #[must_use]
    pub fn is_history(self) -> bool {
        self.role() == Role::History
    }

    /// Whether the rows of one object key are ordered by their version ids, newest first.
    pub(crate) fn is_ordered_by_version(self) -> bool {
        matches!(self, Self::Version | Self::VersionHistory)
    }

    /// Whether the row may have a client's body, here or in a cold tier.
    #[must_use]
    pub fn has_body(self) -> bool {
        matches!(self.role(), Role::Object | Role::History | Role::Part)
    }

    /// Whether the row's metadata is an [`ObjectMeta`](crate::ObjectMeta), which may have a key
    /// envelope.
    #[must_use]
    pub fn has_envelope(self) -> bool {
        matches!(self.role(), Role::Object | Role::History | Role::Upload | Role::Part)
    }

    /// Whether the row may own parts. Such a row has an object key, which it follows to another PG
    /// in a resharding.
    #[must_use]
    pub fn owns_parts(self) -> bool {
        matches!(self.role(), Role::Object | Role::History | Role::Upload)
    }

    /// Whether a backup has such rows. It has the parts of completed objects only.
    #[must_use]
    pub fn is_backed_up(self) -> bool {
        matches!(self.role(), Role::Object | Role::Part | Role::Service)
    }
}

/// Whether this release can decode a row.
#[must_use]
pub fn is_decodable(key: &[u8], row: RowView<'_>) -> bool {
    let Some((_, kind)) = keys::bucket_and_kind(key) else { return false };
    match kind {
        RowKind::Object | RowKind::Version | RowKind::Upload | RowKind::Part => decode(row.meta).is_some(),
        RowKind::ObjectHistory | RowKind::VersionHistory => {
            decode(row.meta).is_some_and(|meta| meta.lifetime().removal.is_some())
        }
        RowKind::Cut => decode_cut(Some(row)).is_ok(),
        RowKind::Layout => Layout::decode(row.meta).is_some(),
        RowKind::Retired => decode_retired(row).is_ok(),
        RowKind::Fragment => FragmentHeader::decode(row.meta).is_some(),
        RowKind::Job => decode_value::<Job>(row.meta).is_some(),
        RowKind::FailedJob => decode_value::<FailedJob>(row.meta).is_some(),
        RowKind::Scan => decode_value::<ScanState>(row.meta).is_some(),
        RowKind::Tombstone => decode_value::<Tombstone>(row.meta).is_some(),
        RowKind::Conflict => decode_value::<Conflict>(row.meta).is_some(),
        RowKind::Segment => decode_value::<Segment>(row.meta).is_some(),
        RowKind::LedgerHead => decode_value::<LedgerHead>(row.meta).is_some(),
        RowKind::LedgerEntry => decode_value::<LedgerEntry>(row.meta).is_some(),
        RowKind::LedgerHash => decode_value::<stria_tlog::Hash>(row.meta).is_some(),
        RowKind::LedgerSegment => decode_value::<LedgerSegment>(row.meta).is_some(),
    }
}

impl From<RowKind> for u8 {
    fn from(kind: RowKind) -> Self {
        kind as u8
    }
}
