//! What cores of different nodes say to each other.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use stria_base::{DataId, Hlc, PgId};
use stria_engine::{Call, Reply, calls::Pin};
use stria_store::{ExtentBody, SpaceLevel, StoreError};

use crate::protocol::{Log, Message};

/// Something that is said and not answered.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum GroupNote {
    /// A message of the protocol without records.
    Said(Message),
    /// From the primary: the records behind the one with the number `after`.
    Append {
        epoch: u32,
        /// The primary's log up to the last of these records.
        log: Log,
        /// Number of the last record that counts.
        committed: u64,
        after: u64,
        records: Vec<Bytes>,
    },
    /// From a member: it lacks the records behind the one with the number `after`.
    Wants { epoch: u32, after: u64 },
    /// From a member: what its core has room for now.
    SpaceLevel(SpaceLevel),
    /// From the primary: it has the records no more that the member wants, which copies rows instead.
    TooOld {
        epoch: u32,
        /// Number of the last record that counts.
        committed: u64,
    },
}

impl GroupNote {
    pub(crate) fn has_records(&self) -> bool {
        matches!(self, Self::Append { records, .. } if !records.is_empty())
    }

    /// Whether this says how far a member has written the records of a primary.
    pub(crate) fn answers_records(&self) -> bool {
        matches!(self, Self::Said(Message::Appended { .. }))
    }
}

/// A question to a core of another node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Question {
    /// Runs a call as the primary of these PGs.
    Call(Vec<PgId>, Box<Call>),
    /// Asks for a grant to answer calls in these epochs of PGs.
    Beat(Vec<(PgId, u32)>),
    /// Asks in this epoch for the records of a PG behind the one with this number.
    Fetch(PgId, u32, u64),
    /// Asks in this epoch for the keys of a PG's rows behind this one, with the stamps of the rows. A node that has all its rows says which is its last
    /// record.
    Keys(PgId, u32, Option<Box<[u8]>>, Option<u64>),
    /// Asks for the rows of a PG with these keys.
    Rows(PgId, Vec<Box<[u8]>>),
    /// Asks for bytes of a body: from an offset on, this many or fewer.
    Read(Box<ExtentBody>, u64, u64),
    /// Gives back a pin that came with a reply.
    Unpin(Pin),
    /// Says that these pins are still needed.
    KeepPins(Vec<Pin>),
    /// Asks to copy a body from the asking node, and to keep it for the record that will name it.
    Take(Box<ExtentBody>),
    /// Begins to store a body of a PG, whose length is given if it is known.
    BeginBody(PgId, DataId, Option<u64>),
    /// From the primary of a PG: as [`Question::BeginBody`], for a body that the primary passes on while the client sends it.
    PassBody(PgId, DataId, Option<u64>),
    /// The next bytes of a body.
    Piece(DataId, Bytes),
    /// Says that all bytes of a body have come.
    EndBody(DataId),
    /// Says that no record will name a body, so that its space can be freed.
    GiveUpBody(DataId),
    /// Asks the primary of these PGs where their logs end.
    LogEnds(Vec<PgId>),
    /// Asks the primary in this epoch whether all members have the PG, so that a stray copy can go.
    IsClean(PgId, u32),
}

/// The answer to a [`Question`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Answer {
    Reply(Box<Reply>),
    /// The node is not the primary of the PGs. Nothing was done.
    Elsewhere,
    /// The PGs for which the grant is given, and what the core has room for.
    Granted(Vec<PgId>, SpaceLevel),
    /// The log up to the last of the records that follow.
    Records(Log, Vec<Bytes>),
    /// The records are not there any more.
    TooOld,
    Keys(KeyPage),
    /// Rows as they are now, and the number of the last record that they show at least; 0 when these rows may not count. There may be fewer rows than were asked for, at least one;
    /// those that are gone are left out.
    Rows(u64, Vec<CopiedRow>),
    Bytes(Bytes),
    Body(Box<ExtentBody>),
    Done,
    Failed(StoreError),
    /// The number of the last record of each PG whose epoch this node has begun as primary.
    LogEnds(Vec<(PgId, u64)>),
}

/// Keys of a PG, in their order.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct KeyPage {
    /// The log of the node, up to the last record whose rows were visible when the page was made.
    pub(crate) log: Log,
    /// Keys with the fingerprints of their rows.
    pub(crate) rows: Vec<(Box<[u8]>, u64)>,
    /// Whether more keys follow.
    pub(crate) more: bool,
}

/// A row of another node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CopiedRow {
    pub(crate) key: Box<[u8]>,
    pub(crate) hlc: Hlc,
    pub(crate) meta: Box<[u8]>,
    pub(crate) body: CopiedBody,
}

impl CopiedRow {
    /// Bytes that come with the row, those of its body too.
    pub(crate) fn bytes(&self) -> u64 {
        let body = match &self.body {
            CopiedBody::None => 0,
            CopiedBody::Inline(_, bytes) => bytes.len() as u64,
            CopiedBody::Extents(body) | CopiedBody::Unreadable(body) => body.bytes,
        };
        (self.key.len() + self.meta.len()) as u64 + body
    }
}

/// The body of a row of another node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum CopiedBody {
    None,
    Inline(DataId, Bytes),
    Extents(Box<ExtentBody>),
    /// A body that the node cannot read: its identity, length and checksum. Others may have it whole.
    Unreadable(Box<ExtentBody>),
}
