//! The operations that run on a PG's owner shard. Each call is a plain value, whether it comes from
//! a task on the same core or over a ring from another core.
//!
//! Invariant: a call carries only descriptors and reference-counted buffers, so sending it never
//! copies a body.

mod consistency;
mod layouts;
mod multipart;

use std::{collections::BTreeMap, pin::pin, sync::Arc};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use stria_base::{Amount, BucketId, DataId, Hlc, PgId, history::AsOf};
use stria_env::{Env, OutOfLine};
pub use stria_store::ReadRange;
use stria_store::{
    Allocation, CodedBody, Extent, ExtentBody, LogSegment, MigrationPhase, NewBody, ReferencedSpace,
    StoreError,
};

pub use self::{
    consistency::{AwaitReplicas, LookupOnReplica, PutObjectEarly, WrittenEarly},
    layouts::{
        CancelLayout, CommitLayout, CommitPack, GetLayout, LayoutLocator, OpenLayout, PackedRow, ReapLayouts,
        ReplaceBody,
    },
    multipart::{
        AbortUpload, CompleteUpload, CreateUpload, FindUpload, ListParts, PartEntry, PartsPage, PickedPart,
        PutPart,
    },
};
use crate::{
    backup::{RestoreRows, RowsPage, ScanRows},
    bucket_replication::{
        Conflict, DeleteReplica, ExpireSiteRows, ListConflicts, MergeOutcome, MergeReplica, PutReplica,
    },
    engine::Engine,
    error::EngineError,
    expire::Expire,
    history::{CollectHistory, CollectedPage, FreezeToken, SumHistory, TakeCut},
    keys::UploadId,
    layout::FragmentSet,
    ledger::{
        AppendEntry, CloseSegment, GetLedgerHead, LedgerEntry, LedgerStatus, ReadEntries, ReadHashes,
        ReadSegments,
    },
    list::{ListPage, ListQuery},
    lock::Retention,
    object::{ObjectMeta, StorageClass, Version, VersionId, VersionSelector, Versioning},
    outbox::{
        AttributedWrite, ChangesPage, FailedJob, GetQueues, Job, ListFailedJobs, ListPendingJobs,
        MaintainQueue, PollWatch, QueueStats, ReadChanges, ReportRead, WatchPage,
    },
    precondition::WriteCondition,
    quota::{
        FreezeAllotment, GetBucketUsage, ReleaseQuota, ReservationId, ReserveOutcome, ReserveQuota,
        SetAllotment,
    },
    rewrap::RewrapRow,
    survey::{RowSurvey, SurveyRows},
    tier::{
        ListSegments, MoveBody, PassOutcome, RestoreObject, RestoreOutcome, RunTierPass, Segment, SegmentKey,
        SumSegments, TierUsage, UpdateSegment,
    },
    usage::BucketUsage,
};
pub use crate::{
    batch::{BatchOutcome, WriteBatch},
    copy_in_place::CopyInPlace,
    locator::{ObjectLocator, UploadLocator},
    reshard::ImportRow,
};

/// A call to an owner shard, with its result type and its implementation.
pub trait Operation: Into<Call> {
    /// The result of the call.
    type Output;
    /// The kind of the call.
    const KIND: CallKind;
    /// Runs the call on the owner shard.
    fn run<E: Env>(self, engine: &Engine<E>) -> impl Future<Output = Self::Output>;
    /// Extracts this call's result from a reply received over a ring.
    ///
    /// # Panics
    /// When the reply is of another call: replies are matched by number, so that is a bug.
    fn output(reply: Reply) -> Self::Output;
}

/// The result of a call, which may be able to report that the PG's volume is missing.
pub(crate) trait CallOutput: Sized {
    /// Moves the error out of the result, if it has one.
    fn into_result(self) -> Result<Self, EngineError> {
        Ok(self)
    }

    /// The result if the volume is missing, or `None` if the call can run without it.
    fn volume_missing(_: StoreError) -> Option<Self> {
        None
    }

    /// Returns the output of a call that failed with `error`, or `None` if it cannot fail.
    fn from_error(_: StoreError) -> Option<Self> {
        None
    }

    fn error(&self) -> Option<&EngineError> {
        None
    }
}

impl<T> CallOutput for Result<T, EngineError> {
    fn into_result(self) -> Result<Self, EngineError> {
        self.map(Ok)
    }

    fn from_error(error: StoreError) -> Option<Self> {
        Some(Err(error.into()))
    }

    fn error(&self) -> Option<&EngineError> {
        self.as_ref().err()
    }

    fn volume_missing(error: StoreError) -> Option<Self> {
        Some(Err(error.into()))
    }
}

impl CallOutput for () {}

impl CallOutput for MigrationPhase {
    fn volume_missing(_: StoreError) -> Option<Self> {
        // A store opens with a missing volume only if all rows are local, so there is nothing to
        // migrate.
        Some(Self::Moved)
    }
}

impl CallOutput for Result<ReferencedSpace, StoreError> {}

/// `Store::relocate` checks for the absent volume itself.
impl CallOutput for Result<(), StoreError> {}

/// Generates the `Call` and `Reply` enums, their conversions and the dispatch from one list. Calls
/// that `serde` skips never leave their drive.
macro_rules! calls {
    ($($(#[$attribute:meta])? $name:ident => $output:ty, $first:ident $(.$method:ident)?;)*) => {
        /// Any call, as it is sent over a message ring.
        #[derive(Clone, Debug, Serialize, Deserialize)]
        pub enum Call { $($(#[$attribute])? #[doc = concat!("[`", stringify!($name), "`]")] $name($name),)* }
        /// The kind of a call, by which calls are counted.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum CallKind { $(#[doc = concat!("[`", stringify!($name), "`]")] $name,)* }
        impl CallKind {
            /// Names of all kinds of calls, in the order of their numbers.
            pub const NAMES: [&'static str; [$(stringify!($name)),*].len()] = [$(stringify!($name)),*];
        }
        /// The result of any call, as it is sent over a ring.
        #[derive(Debug, Serialize, Deserialize)]
        pub enum Reply { $($(#[$attribute])? #[doc = concat!("Answers [`", stringify!($name), "`]")] $name($output),)* }
        impl Reply {
            /// Moves the engine's error out of the reply, if the call failed with one.
            pub(crate) fn into_result(self) -> Result<Self, EngineError> {
                match self {
                    $(Self::$name(output) => output.into_result().map(Self::$name),)*
                }
            }

            /// Returns the engine's error if the call failed with one.
            #[must_use]
            pub fn error(&self) -> Option<&EngineError> {
                match self { $(Self::$name(output) => CallOutput::error(output),)* }
            }
        }
        impl Call {
            /// Returns the reply that fails this call with `error`, or `None` if it cannot fail.
            #[must_use]
            pub fn error_reply(&self, error: StoreError) -> Option<Reply> {
                match self { $(Self::$name(_) => CallOutput::from_error(error).map(Reply::$name),)* }
            }

            /// Runs the call on the owner shard.
            pub async fn run<E: Env>(self, engine: &Engine<E>) -> Reply {
                match self { $(Self::$name(call) => Reply::$name(call.run(engine).await),)* }
            }
        }
        $(
            impl From<$name> for Call { fn from(call: $name) -> Self { Self::$name(call) } }
            impl Operation for $name {
                type Output = $output;
                const KIND: CallKind = CallKind::$name;
                async fn run<E: Env>(self, engine: &Engine<E>) -> Self::Output {
                    if let Err(error) = engine.store().check_present()
                        && let Some(answer) = <$output as CallOutput>::volume_missing(error)
                    {
                        return answer;
                    }
                    OutOfLine(pin!(engine.$first $(().$method)? (self))).await
                }
                fn output(reply: Reply) -> Self::Output {
                    match reply {
                        Reply::$name(output) => output,
                        other => panic!("a reply to {} was {other:?}", stringify!($name)),
                    }
                }
            }
        )*
    };
}

calls! {
    Lookup => Result<Found, EngineError>, lookup;
    FindPart => Result<FoundPart, EngineError>, find_part;
    Unpin => (), unpin;
    PutObject => Result<Written, EngineError>, put_object;
    DeleteObject => Result<Deleted, EngineError>, delete_object;
    PutVersion => Result<Written, EngineError>, put_version;
    DeleteVersion => Result<Deleted, EngineError>, delete_version;
    Expire => Result<bool, EngineError>, expiration.expire;
    UpdateMetadata => Result<Option<Version>, EngineError>, update_metadata;
    CreateUpload => Result<UploadId, EngineError>, create_upload;
    FindUpload => Result<ObjectMeta, EngineError>, find_upload;
    PutPart => Result<Written, EngineError>, put_part;
    ListParts => Result<PartsPage, EngineError>, list_parts;
    CompleteUpload => Result<Written, EngineError>, complete_upload;
    AbortUpload => Result<(), EngineError>, abort_upload;
    List => Result<ListPage, EngineError>, list;
    IsEmpty => Result<bool, EngineError>, is_empty;
    PutObjectEarly => Result<WrittenEarly, EngineError>, put_object_early;
    AwaitReplicas => Result<(), EngineError>, await_replicas;
    GetLayout => Result<Option<FragmentSet>, EngineError>, get_layout;
    OpenLayout => Result<(), EngineError>, open_layout;
    CommitLayout => Result<(), EngineError>, commit_layout;
    CancelLayout => Result<bool, EngineError>, cancel_layout;
    ReapLayouts => Result<usize, EngineError>, reap_layouts;
    ReplaceBody => Result<(), EngineError>, replace_body;
    ImportRow => Result<(), EngineError>, import_row;
    WriteBatch => Result<BatchOutcome, EngineError>, write_batch;
    AttributedWrite => Result<Box<Reply>, EngineError>, attributed_write;
    GetQueues => Result<Vec<QueueStats>, EngineError>, queues.get_queues;
    ListFailedJobs => Result<Vec<FailedJob>, EngineError>, queues.list_failed_jobs;
    MaintainQueue => Result<usize, EngineError>, queues.maintain_queue;
    ReadChanges => Result<Vec<ChangesPage>, EngineError>, feeds.read_changes;
    PollWatch => Result<WatchPage, EngineError>, feeds.poll_watch;
    PutReplica => Result<(), EngineError>, replication.put_replica;
    MergeReplica => Result<MergeOutcome, EngineError>, replication.merge_replica;
    DeleteReplica => Result<(), EngineError>, replication.delete_replica;
    ListConflicts => Result<Vec<Conflict>, EngineError>, replication.list_conflicts;
    ExpireSiteRows => Result<Option<Box<[u8]>>, EngineError>, replication.expire_site_rows;
    AppendEntry => Result<Written, EngineError>, ledgers.append_entry;
    CloseSegment => Result<(), EngineError>, ledgers.close_segment;
    GetLedgerHead => Result<LedgerStatus, EngineError>, ledgers.get_ledger_head;
    ReadEntries => Result<Vec<LedgerEntry>, EngineError>, ledgers.read_entries;
    ReadHashes => Result<Vec<stria_tlog::Hash>, EngineError>, ledgers.read_hashes;
    ReadSegments => Result<Vec<stria_base::ledger::LedgerSegment>, EngineError>, ledgers.read_segments;
    ScanRows => Result<RowsPage, EngineError>, backup.scan_for_backup;
    RestoreRows => Result<(), EngineError>, backup.restore_rows;
    MoveBody => Result<(), EngineError>, tiering.move_body;
    RestoreObject => Result<RestoreOutcome, EngineError>, tiering.restore_object;
    UpdateSegment => Result<(), EngineError>, tiering.update_segment;
    ListSegments => Result<Vec<(SegmentKey, Segment)>, EngineError>, tiering.list_segments;
    SumSegments => Result<BTreeMap<StorageClass, TierUsage>, EngineError>, tiering.sum_segments;
    RunTierPass => Result<Option<PassOutcome>, EngineError>, tiering.run_tier_pass;
    SurveyRows => Result<RowSurvey, EngineError>, survey_rows;
    RewrapRow => Result<(), EngineError>, rewrapping.rewrap_row;
    ReportRead => Result<(), EngineError>, feeds.report_read;
    ListPendingJobs => Result<Vec<Job>, EngineError>, queues.list_pending_jobs;
    CopyInPlace => Result<Written, EngineError>, copy_in_place;
    CommitPack => Result<Vec<u16>, EngineError>, commit_pack;
    LookupAsOf => Result<Found, EngineError>, lookup_as_of;
    TakeCut => Result<Vec<FreezeToken>, EngineError>, history.take_cut;
    CollectHistory => Result<CollectedPage, EngineError>, history.collect_history;
    SumHistory => Result<Vec<(BucketId, Amount)>, EngineError>, history.sum_history;
    // Drive-local calls must come last, because `serde` numbers the variants as if skipped ones did
    // not exist.
    #[serde(skip)]
    FindCopy => Result<Option<Arc<ExtentBody>>, EngineError>, find_copy;
    #[serde(skip)]
    Allocate => Result<Allocation, EngineError>, allocate;
    #[serde(skip)]
    Release => (), release;
    #[serde(skip)]
    Relocate => Result<(), StoreError>, relocate;
    #[serde(skip)]
    GetMigrationPhase => MigrationPhase, get_migration_phase;
    #[serde(skip)]
    GetReferencedSpace => Result<ReferencedSpace, StoreError>, get_referenced_space;
    #[serde(skip)]
    ReserveQuota => Result<ReserveOutcome, EngineError>, reserve;
    #[serde(skip)]
    ReleaseQuota => (), release_quota;
    #[serde(skip)]
    FreezeAllotment => Option<Amount>, freeze_allotment;
    #[serde(skip)]
    SetAllotment => (), set_allotment;
    #[serde(skip)]
    GetBucketUsage => Vec<BucketUsage>, get_bucket_usage;
    #[serde(skip)]
    RequestBodyCheck => (), request_body_check;
    #[serde(skip)]
    LookupOnReplica => Result<Found, EngineError>, lookup_on_replica;
}

/// Reports that a read of a local body has failed, so that it is repaired from another replica.
#[derive(Clone, Debug)]
pub struct RequestBodyCheck {
    /// The PG of the rows.
    pub pg: PgId,
    /// The keys of the rows that may reference the body.
    pub rows: Vec<Box<[u8]>>,
}

/// Finds a version of a key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Lookup {
    /// The object key, with its bucket and PG.
    pub locator: ObjectLocator,
    /// The version to find.
    pub version: VersionSelector,
    /// Whether the body will be read: then its space is pinned until [`Unpin`].
    pub body: bool,
    /// The range that will be read. The body may lack the checksums of other bytes.
    pub range: ReadRange,
}

/// Finds a version of a key in a past state of its bucket.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LookupAsOf {
    /// The version, whose selector refers to that state.
    pub lookup: Lookup,
    /// The state.
    pub as_of: AsOf,
}

/// The result of [`Lookup`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Found {
    /// The version's metadata.
    pub meta: ObjectMeta,
    /// When the version was sequenced.
    pub hlc: Hlc,
    /// The body, or its location.
    pub body: FoundBody,
    /// Protects the body's space until it is passed to [`Unpin`]. `None` if no pin is needed.
    pub pin: Option<Pin>,
    /// The drive that holds the pin, or 0 for this drive.
    pub pin_drive: u16,
    /// The incarnation of `pin_drive`. A restart frees all pins of a drive.
    pub pin_incarnation: u64,
}

/// A body as returned by its owner shard.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum FoundBody {
    /// The body was not requested, or the object is empty.
    None,
    /// The bytes, verified against their checksum.
    Bytes(Bytes),
    /// Extents, which the accepting core reads through its own queue.
    Extents(Arc<ExtentBody>),
    /// The object consists of the parts of a completed upload. Look each one up with [`FindPart`].
    Parts,
    /// An erasure-coded body, and its fragments at the time of the lookup.
    Coded(Arc<CodedBody>, Box<FragmentSet>),
    /// The body is in a cold tier, where the row's pointer says.
    Tiered,
}

/// Keeps a body's space from being reused while it is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Pin {
    /// Pins one body.
    Data(DataId),
    /// Pins all parts of a completed upload.
    Parts(UploadId),
}

/// Finds the body of one part of a multipart object or upload.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FindPart {
    /// The object key, with its bucket and PG.
    pub locator: ObjectLocator,
    /// Id of the upload from which the part came.
    pub id: UploadId,
    /// The part's number.
    pub number: u16,
    /// The range that will be read. The body may lack the checksums of other bytes.
    pub range: ReadRange,
}

/// The result of [`FindPart`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FoundPart {
    /// Size, ETag and checksum of the part.
    pub meta: ObjectMeta,
    /// The body of the part, or its location.
    pub body: FoundBody,
}

/// Finds a large body in this drive's copy of a PG, whether or not the drive is the primary. The
/// body is pinned until [`Unpin`].
#[derive(Clone, Debug)]
pub struct FindCopy {
    /// The PG of the rows.
    pub pg: PgId,
    /// Keys of the rows that may name the body.
    pub rows: Vec<Box<[u8]>>,
    /// Id of the body.
    pub id: DataId,
}

/// Releases a [`Pin`]. The caller does not wait for the result.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Unpin {
    /// The pin to release.
    pub pin: Pin,
}

/// Allocates space for a body on the volume of the shard that runs the call.
#[derive(Clone, Debug)]
pub struct Allocate {
    /// Number of bytes to allocate.
    pub bytes: u64,
}

/// Frees extents that no row references.
#[derive(Clone, Debug)]
pub struct Release {
    /// The extents to free.
    pub extents: Vec<Extent>,
}

/// Puts an object whose large body, if any, is already durable in extents.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PutObject {
    /// The object key, with its bucket and PG.
    pub locator: ObjectLocator,
    /// The object's metadata; `modified_ms` is set at sequencing.
    pub meta: ObjectMeta,
    /// The body of the object.
    pub body: NewBody,
    /// The precondition on the key's current object.
    pub condition: WriteCondition,
    /// The write's quota reservation, if its bucket has quotas.
    pub reservation: Option<ReservationId>,
}

/// The result of a write, returned once the write is durable.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Written {
    /// When the write was sequenced.
    pub hlc: Hlc,
    /// When the object was last modified, in milliseconds since 1970.
    pub modified_ms: u64,
    /// The new version; `None` in a bucket without versions.
    pub version: Option<Version>,
}

/// Puts an object as [`PutObject`] does, in a bucket with versions.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PutVersion {
    /// The object key, with its bucket and PG.
    pub locator: ObjectLocator,
    /// The version's metadata; `modified_ms` and `version` are set at sequencing.
    pub meta: ObjectMeta,
    /// The body of the version.
    pub body: NewBody,
    /// The precondition on the key's current version.
    pub condition: WriteCondition,
    /// The bucket's versioning; never `Off`.
    pub mode: Versioning,
    /// The write's quota reservation, if its bucket has quotas.
    pub reservation: Option<ReservationId>,
}

/// Puts a delete marker, or removes one version permanently.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DeleteVersion {
    /// The object key, with its bucket and PG.
    pub locator: ObjectLocator,
    /// The precondition on the version to remove, or, for a delete marker, on the current one.
    pub condition: WriteCondition,
    /// The version to delete. `Current` puts a delete marker, and any other version is removed
    /// permanently.
    pub version: VersionSelector,
    /// The bucket's versioning; not `Off` when a delete marker is to be put.
    pub mode: Versioning,
    /// Whether the caller may disregard a retention in governance mode.
    pub bypass: bool,
    /// The owner of a new delete marker, in the form of `ObjectMeta::acl`.
    pub owner: Box<[u8]>,
}

/// Deletes the object of a key that has no versions.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DeleteObject {
    /// The object key, with its bucket and PG.
    pub locator: ObjectLocator,
    /// The precondition on the key's current object.
    pub condition: WriteCondition,
}

/// The result of [`DeleteObject`] and [`DeleteVersion`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Deleted {
    /// Whether there was an object or version to delete.
    pub existed: bool,
    /// The version that was removed, or that the new delete marker got; `None` in a bucket without
    /// versions.
    pub version: Option<Version>,
    /// Whether the version in the field `version` is a delete marker.
    pub is_delete_marker: bool,
}

/// Changes tags, lock, storage class or access control list of a version. Body and Last-Modified
/// stay.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UpdateMetadata {
    /// The object key, with its bucket and PG.
    pub locator: ObjectLocator,
    /// The version to change.
    pub version: VersionSelector,
    /// The change to make.
    pub change: MetadataChange,
}

/// The change that [`UpdateMetadata`] applies.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum MetadataChange {
    /// Replaces the tags. Fails if the ACL has changed since the request was authorized.
    Tags {
        /// The ACL against which the request was authorized.
        authorized_acl: Box<[u8]>,
        /// The new tags, as `stria_bucket::TagSet` encodes them; empty for none.
        tags: Box<[u8]>,
    },
    /// Replaces the retention; refused as `Locked` when the old retention forbids the change.
    Retention {
        /// The ACL against which the request was authorized.
        authorized_acl: Box<[u8]>,
        /// The new retention; `None` removes it.
        retention: Option<Retention>,
        /// Whether the caller may disregard a retention in governance mode.
        bypass: bool,
    },
    /// Sets or lifts the legal hold of the version.
    Hold {
        /// The ACL against which the request was authorized.
        authorized_acl: Box<[u8]>,
        /// Whether the version is held from now on.
        on: bool,
    },
    /// Replaces the storage class. Fails if the row is no longer version `of`.
    Class {
        /// The version whose class is to change.
        of: VersionId,
        /// The new storage class.
        class: StorageClass,
    },
    /// Replaces the ACL. Fails if the ACL has changed since the request was authorized.
    Acl {
        /// The ACL against which the request was authorized.
        authorized_acl: Box<[u8]>,
        /// The new access control list, as `stria_bucket::Acl` encodes it.
        acl: Box<[u8]>,
    },
}

/// Lists the objects, versions or uploads of a bucket in some of its PGs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct List {
    /// Id of the bucket.
    pub bucket: BucketId,
    /// The PGs to list, all owned by the shard that runs the call.
    pub pgs: Vec<PgId>,
    /// The page to list.
    pub query: ListQuery,
}

/// Checks whether a bucket has no objects on the called shard, and no history that is still needed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct IsEmpty {
    /// The bucket.
    pub bucket: BucketId,
    /// Whether the result must stay valid until the bucket's deletion finishes. If so, the call
    /// waits for writes in flight, and returns false if the shard still accepts writes to the
    /// bucket.
    pub is_final: bool,
}

/// Rewrites the called shard's live rows in a log segment that another shard is compacting.
#[derive(Clone, Debug)]
pub struct Relocate {
    /// The log segment being compacted.
    pub segment: LogSegment,
}

/// Returns the migration phase that the called shard has reached since its store was opened.
#[derive(Clone, Debug)]
pub struct GetMigrationPhase;

/// Returns the blocks that the called shard's rows reference on the volumes of a shard.
#[derive(Clone, Debug)]
pub struct GetReferencedSpace {
    /// The shard whose volumes are checked.
    pub owner: stria_base::ShardId,
}
