//! The messages, requests and responses of the data plane.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use stria_base::{DataId, Hlc, PgId};
use stria_engine::{
    Call, EngineError, Reply,
    calls::{List, Pin},
    list::ListPage,
};
use stria_store::{CodedBody, ExtentBody, SpaceLevel, VolumeRange};

use super::{Rpc, fragments::*, limits::*};
use crate::peering::{DriveId, Epoch, EpochHistory, PeeringMessage, PgSeq};

/// A one-way message about a PG. Messages of many PGs travel in one batch.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum PgMessage {
    /// A protocol message that carries no records.
    Peering(PeeringMessage),
    Append(Append),
    /// Sent by a replica: the primary should resume sending after the record `after`.
    AppendReject {
        epoch: Epoch,
        after: PgSeq,
    },
    /// Sent by a replica when the free space of its shard has changed.
    SpaceLevel(SpaceLevel),
    /// Sent by the primary when it no longer has the records that the replica needs. The replica
    /// starts a backfill.
    LogTrimmed {
        epoch: Epoch,
        committed: PgSeq,
    },
    /// Sent by the primary: the replica should keep what this pin covers, even if a record deletes
    /// it, because a reader may have to continue there.
    HoldStandbyPin(Pin),
    /// Sent by the primary when the last reader has released that pin.
    ReleaseStandbyPin(Pin),
}

/// Records from the primary, like Raft's `AppendEntries`. Without records it is a probe, or
/// announces a new commit point.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Append {
    pub(crate) epoch: Epoch,
    /// The history of the primary's log, up to the last of `records`.
    pub(crate) history: EpochHistory,
    pub(crate) committed: PgSeq,
    /// The record that precedes `records`.
    pub(crate) after: PgSeq,
    pub(crate) records: Vec<Bytes>,
}

/// Defines [`Request`] and implements [`Rpc`] for each request type.
macro_rules! rpcs {
    ($($request:ident => $response:ty,)*) => {
        /// Any request, as it is sent on a connection.
        #[derive(Debug, Serialize, Deserialize)]
        pub(crate) enum Request { $($request($request),)* }
        $(
            impl From<$request> for Request {
                fn from(request: $request) -> Self { Self::$request(request) }
            }
            impl Rpc for $request { type Response = $response; }
        )*
        /// Adds the response to each request.
        #[cfg(test)]
        pub(crate) fn with_responses(schema: stria_schema::Schema) -> stria_schema::Schema {
            schema$(.with::<$response>(concat!("response to ", stringify!($request))))*
        }
    };
}

rpcs! {
    ExecuteCall => Box<Reply>,
    RenewLeases => LeasesGranted,
    FetchLog => FetchedLog,
    ListKeys => KeyPage,
    FetchRows => FetchedRows,
    GetLogEnds => Vec<(PgId, PgSeq)>,
    IsClean => bool,
    ReadBody => ChunkRead,
    ReleasePins => (),
    RenewPins => (),
    PullBody => (),
    BeginUpload => (),
    BeginRelay => (),
    WriteChunk => (),
    FinishBody => Box<ExtentBody>,
    AbortBody => (),
    CheckBody => (),
    CompareReplicas => (),
    DigestRows => Vec<u64>,
    Resync => (),
    WriteFragment => (),
    SealFragment => (),
    ReadFragment => Option<u32>,
    ProbeFragments => Vec<(DataId, FragmentDamage)>,
    ReleaseFragments => (),
    CheckFragments => Vec<FragmentUse>,
    CheckLayouts => Vec<FragmentUse>,
    ReportFragmentDamage => (),
    ReserveRebuildRate => super::RateReservation,
    GetErasureReport => ErasureReport,
    RequestLimit => crate::limits::LimitResponse,
    FreezeCredit => Result<stria_base::Amount, Ballot>,
    GrantCredit => (),
    GetUsage => UsageReport,
    ReadBlocks => (),
    RunOnShard => Box<Reply>,
    UploadBody => Box<ExtentBody>,
    HoldStandbyPins => (),
    LocateBody => Option<Box<ExtentBody>>,
    AwaitInSync => (),
    ReadWithoutQuorum => Box<Reply>,
    Echo => Bytes,
    ListOnHost => Result<ListPage, EngineError>,
    IsHeld => bool,
    ListChangedKeys => Option<ChangedKeys>,
    DeleteFragments => (),
}

/// Asks whether the receiving shard enforces the hold with this id, and has finished the writes
/// that it admitted before.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct IsHeld(pub(crate) u32);

/// Executes a client's call on the primary of `pgs`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ExecuteCall {
    pub(crate) pgs: Vec<PgId>,
    pub(crate) call: Box<Call>,
}

/// Lists PGs whose primaries are shards of the receiver's host, and merges their pages. The
/// response is `WrongShard` if a primary is elsewhere or does not serve.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ListOnHost(pub(crate) Box<List>);

/// Executes a client's read on a complete replica, without peering or leases.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ReadWithoutQuorum {
    pub(crate) pg: PgId,
    pub(crate) call: Box<Call>,
    /// Whether the replica may be out of sync.
    pub(crate) may_be_stale: bool,
}

/// Asks the primary of `epoch` or a later one to finish the wait of a write that an earlier primary
/// has committed. It responds once every drive that is in sync has all committed records.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AwaitInSync {
    pub(crate) pg: PgId,
    pub(crate) epoch: Epoch,
    /// The drives that lack a fragment of the write's body, and so must go out of sync.
    pub(crate) absent_holders: Vec<DriveId>,
}

/// Requests read leases for all PGs whose primary is the sender and that have a replica on the
/// receiving shard.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RenewLeases {
    /// The sender's epoch of each PG, ordered by PG.
    pub(crate) epochs: Vec<(PgId, Epoch)>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LeasesGranted {
    /// The PGs whose lease was granted, in order.
    pub(crate) pgs: Vec<PgId>,
    /// The free space of the replica's shard.
    pub(crate) space: SpaceLevel,
}

/// Requests the records that follow `after`, for a new primary that is peering in `epoch`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FetchLog {
    pub(crate) pg: PgId,
    pub(crate) epoch: Epoch,
    pub(crate) after: PgSeq,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FetchedLog {
    /// The history of the responding replica's log, up to the last of `records`.
    pub(crate) history: EpochHistory,
    pub(crate) records: Vec<Bytes>,
}

/// Begins a catch-up. The response is `None` if the receiver does not know all keys that have
/// changed since the last record that it shares with the sender.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ListChangedKeys {
    pub(crate) pg: PgId,
    pub(crate) epoch: Epoch,
    /// The history of the sender's log.
    pub(crate) history: EpochHistory,
    /// False if an earlier catch-up has already begun to overwrite the sender's rows.
    pub(crate) is_complete: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ChangedKeys {
    /// The history of the responding replica's log, up to the last record that its rows reflect.
    pub(crate) history: EpochHistory,
    /// The last of these records that the requester's log is known to contain.
    pub(crate) since: PgSeq,
    /// The keys that the later records have changed.
    pub(crate) keys: Vec<Box<[u8]>>,
}

/// The keys that a [`KeyPage`] is about.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum KeySelection {
    /// A page of the keys after this one, or from the first.
    After(Option<Box<[u8]>>),
    /// Only these keys, which are in ascending order.
    Among(Vec<Box<[u8]>>),
}

impl KeySelection {
    /// Returns the number of rows that a replica has examined to find `found` of these keys.
    pub(crate) fn examined_rows(&self, found: usize) -> u64 {
        match self {
            Self::After(_) => found as u64,
            Self::Among(keys) => keys.len() as u64,
        }
    }
}

/// Requests those of the selected keys that have a row.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ListKeys {
    pub(crate) pg: PgId,
    pub(crate) epoch: Epoch,
    pub(crate) selection: KeySelection,
    /// The sender's last record, or `None` if a backfill has already begun to overwrite its rows.
    pub(crate) last_seq: Option<PgSeq>,
}

/// A page of a PG's keys, in ascending order.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct KeyPage {
    /// The history of the responding replica's log, up to the last record that the page reflects.
    pub(crate) history: EpochHistory,
    /// Each key with a hash that identifies the version of its row.
    pub(crate) keys: Vec<(Box<[u8]>, u64)>,
    pub(crate) has_more: bool,
    /// The number of rows in the whole PG.
    pub(crate) pg_rows: u64,
    /// Whether the responding shard has recently worked for clients.
    pub(crate) has_clients: bool,
}

/// Requests the current rows of `keys`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FetchRows {
    pub(crate) pg: PgId,
    pub(crate) keys: Vec<Box<[u8]>>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FetchedRows {
    /// The rows include the changes of all records up to this one. `None` if they may include
    /// uncommitted changes; the requester may then use only their bodies, which are immutable.
    pub(crate) as_of: Option<PgSeq>,
    /// The rows of the requested keys, in order. The response may stop early because of its size or
    /// time limit. Keys without a row are omitted.
    pub(crate) rows: Vec<RemoteRow>,
}

/// A row as one replica sends it to another.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RemoteRow {
    pub(crate) key: Box<[u8]>,
    pub(crate) hlc: Hlc,
    pub(crate) meta: Box<[u8]>,
    pub(crate) body: RemoteBody,
}

impl RemoteRow {
    /// Returns the size of the row and its body in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        let body = match &self.body {
            RemoteBody::None | RemoteBody::Coded(_) => 0,
            RemoteBody::Inline(_, bytes) => bytes.len() as u64,
            RemoteBody::Extents(body) | RemoteBody::Unreadable(body) => body.bytes,
        };
        (self.key.len() + self.meta.len()) as u64 + body
    }
}

/// The body of a [`RemoteRow`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum RemoteBody {
    None,
    /// A small body, with its bytes.
    Inline(DataId, Bytes),
    /// The location of a large body on the sender's drive.
    Extents(Box<ExtentBody>),
    /// The id, length and checksum of a small body that the sender failed to read.
    Unreadable(Box<ExtentBody>),
    /// The length and the checksums of an erasure-coded body, whose fragments stay where they are.
    Coded(Box<CodedBody>),
}

/// Requests the last record of each of `pgs` from their primary. A replica that discarded a corrupt
/// WAL tail must catch up to that record before it counts towards peering quorums again.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GetLogEnds {
    pub(crate) pgs: Vec<PgId>,
}

/// Asks the primary of `epoch` whether the PG is clean: all its replicas are up and caught up, and
/// the sender is not one of them. If so, the sender can delete its leftover rows of the PG.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct IsClean {
    pub(crate) pg: PgId,
    pub(crate) epoch: Epoch,
}

/// Reports that a read of the receiver's copy of a body has failed. One of the rows `keys`
/// references the body.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CheckBody {
    pub(crate) pg: PgId,
    pub(crate) keys: Vec<Box<[u8]>>,
}

/// Asks the primary of `pgs` to compare their replicas soon.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CompareReplicas {
    pub(crate) pgs: Vec<PgId>,
}

/// Requests the digests of consecutive key ranges. The response is empty if their root is `root`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DigestRows {
    pub(crate) pg: PgId,
    pub(crate) epoch: Epoch,
    /// The key that precedes the first range.
    pub(crate) after: Option<Box<[u8]>>,
    /// The last key of each range. `None` is the end of the PG.
    pub(crate) ends: Vec<Option<Box<[u8]>>>,
    pub(crate) root: u64,
}

/// Tells a replica that its rows differ from the majority's, and that it must be backfilled.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Resync {
    pub(crate) pg: PgId,
    pub(crate) epoch: Epoch,
}

/// Reads up to `bytes` bytes of a body on the receiver's drive, starting at `offset`. They are
/// attached to the response.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ReadBody {
    pub(crate) body: Box<ExtentBody>,
    pub(crate) offset: u64,
    pub(crate) bytes: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ChunkRead {
    /// The CRC32C of the attachment. Block checksums cannot serve, because a read may cover only a
    /// part of a block.
    pub(crate) crc: u32,
}

/// Reads a range of one of the receiver's volumes, which is attached to the response. The sender
/// verifies it against the checksums of its body, and sends [`CheckBody`] after a mismatch.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ReadBlocks(pub(crate) VolumeRange);

/// Runs a call on the engine of a shard of the sender's own host, without replication.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RunOnShard {
    /// The incarnation to which the call refers. A later one rejects it.
    pub(crate) incarnation: u64,
    pub(crate) call: Box<Call>,
}

/// Releases pins that came with replies to [`ExecuteCall`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ReleasePins {
    /// The incarnation that granted the pins. Equal pins of a later one belong to other readers.
    pub(crate) incarnation: u64,
    pub(crate) pins: Vec<Pin>,
}

/// Tests the path to a drive, which responds with the same bytes.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Echo(pub(crate) Bytes);

/// Extends the lifetime of pins whose bodies the sender is still reading.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RenewPins {
    pub(crate) pins: Vec<Pin>,
}

/// Takes or renews standby pins for a reader whose own pins are on a former primary.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HoldStandbyPins {
    pub(crate) pins: Vec<Pin>,
}

/// Requests the location of the large body `id` on the receiver's drive.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LocateBody {
    pub(crate) pg: PgId,
    /// The keys of the rows that may reference the body.
    pub(crate) keys: Vec<Box<[u8]>>,
    pub(crate) id: DataId,
}

/// Asks a replica to copy a body from the sender, and to hold it until the record that references
/// it arrives.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PullBody {
    pub(crate) body: Box<ExtentBody>,
}

/// Identifies a body that is about to be streamed.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct BodyHeader {
    pub(crate) pg: PgId,
    pub(crate) id: DataId,
    /// The length in bytes, if it is known in advance.
    pub(crate) length: Option<u64>,
    /// The replica on the host of the client's gateway, if the gateway relays the body to it.
    pub(crate) fed_by_gateway: Option<DriveId>,
}

/// Starts to stream a client's body from the gateway that received it to the primary.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct BeginUpload(pub(crate) BodyHeader);

/// Starts to stream a body to a replica while the client is still sending it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct BeginRelay(pub(crate) BodyHeader);

/// Appends the request's attachment to a streamed body. [`FinishBody`] verifies it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct WriteChunk {
    pub(crate) id: DataId,
}

/// Does the work of [`BeginUpload`] and [`FinishBody`] for a body that fits the attachment.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct UploadBody {
    pub(crate) header: BodyHeader,
    pub(crate) checksum: u32,
}

/// Appends the request's attachment, if any, to a streamed body and makes that durable. The
/// receiver holds the body until a record references it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FinishBody {
    pub(crate) id: DataId,
    /// The sender's [`stria_store::BlockChecksums::summary`] of the body. The receiver discards a
    /// body that does not match it.
    pub(crate) checksum: u32,
}

/// Asks the receiver to free a partly or fully received body that no record will reference.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AbortBody {
    pub(crate) id: DataId,
}
