//! Outbox jobs, and the keys and values of their rows.
//!
//! The types are stored by position (docs/internals/format/rows.md): add variants at the end, and
//! change no fields.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use stria_base::BucketId;
use stria_bucket::{
    events::EventName,
    outbox::{Destination, QueueId, QueueKind},
    replication::ReplicaOverrides,
};

use crate::{
    codec::decode_value,
    keys::{self, RESERVED_BUCKET, kind},
    object::{Etag, Version, VersionId},
    replica::{Conflict, ScanState, Tombstone},
};

/// The request that made a change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cause {
    /// The event of a new object, if it is not a plain PUT or a completed upload.
    pub creation: Option<EventName>,
    /// The id of the caller.
    pub principal: String,
    /// The address of the client.
    pub address: String,
    /// The id of the request.
    pub request_id: String,
    /// Whether a lifecycle rule made the change.
    pub is_lifecycle: bool,
}

impl Cause {
    pub(crate) fn lifecycle() -> Self {
        // Consumers of S3 events recognize expirations by this principal.
        Self { principal: "s3.amazonaws.com".into(), is_lifecycle: true, ..Self::default() }
    }
}

/// A committed change of an object, with everything that its message needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectEvent {
    /// The kind of the change.
    pub name: EventName,
    /// The object key.
    pub key: Bytes,
    /// The version that was created, changed or removed.
    pub version: Option<Version>,
    /// The object's size and ETag; `None` for removals and delete markers.
    pub content: Option<(u64, Etag)>,
    /// The time of the change, in milliseconds since 1970.
    pub time_ms: u64,
    /// The request that made the change.
    pub cause: Cause,
}

/// The replication of one version. The job sends the state that the version has when it runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationTask {
    /// The object key.
    pub key: Bytes,
    /// The version.
    pub version: VersionId,
    /// The attributes that the rule sets on the replica.
    pub overrides: ReplicaOverrides,
    /// Whether the version is sent even if it is recorded as replicated.
    pub is_resend: bool,
}

/// The work of a [`Job`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Task {
    /// Stands for the jobs that a full queue did not take.
    Gap,
    /// Sends an event, or keeps it for the readers of a change feed.
    Event {
        /// The event.
        event: ObjectEvent,
        /// The canonical id of the bucket's owner.
        owner: String,
        /// The bucket's region.
        region: String,
        /// The id of the notification rule.
        rule: String,
        /// Whether the message follows MinIO's conventions.
        is_minio: bool,
    },
    /// Replicates a version, or its deletion.
    Replicate(ReplicationTask),
    /// Checks that an S3 destination has the key's current version, and sends it again if not.
    Verify(ReplicationTask),
}

/// The value of a job row. It is self-contained, because the bucket may be deleted before it runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// The time at which the job was added, in milliseconds since 1970.
    pub created_ms: u64,
    /// The name of the bucket.
    pub bucket: String,
    /// The receiver.
    pub destination: Destination,
    /// The work.
    pub task: Task,
}

impl Job {
    /// The object key, by which jobs are ordered; `None` for a gap.
    #[must_use]
    pub fn key(&self) -> Option<&Bytes> {
        match &self.task {
            Task::Gap => None,
            Task::Event { event, .. } => Some(&event.key),
            Task::Replicate(task) | Task::Verify(task) => Some(&task.key),
        }
    }
}

/// The value of a row in a queue's failed list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedJob {
    /// The job.
    pub job: Job,
    /// The error of its last attempt.
    pub error: String,
}

/// The position of a job in one PG's part of a queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct JobOrder {
    /// The sequence number of the record that added the job. It rises across failovers.
    pub pg_seq: u64,
    /// The position among the jobs of that record, from 1.
    pub index: u16,
}

impl JobOrder {
    /// The last position of a record, which only a gap takes.
    #[must_use]
    pub fn end_of(pg_seq: u64) -> Self {
        Self { pg_seq, index: u16::MAX }
    }

    pub(super) fn is_gap(self) -> bool {
        self.index == u16::MAX
    }
}

/// The start of the keys of a queue's job or failed rows.
pub(super) fn queue_prefix(row_kind: u8, queue: QueueId) -> Vec<u8> {
    let mut row = keys::start(RESERVED_BUCKET, row_kind, 27);
    row.extend_from_slice(&queue.bucket.0.to_be_bytes());
    row.push(queue.kind as u8);
    row.extend_from_slice(&queue.destination.to_be_bytes());
    row
}

pub(crate) fn scan_key(queue: QueueId) -> Box<[u8]> {
    queue_prefix(kind::SCAN, queue).into()
}

pub(super) fn job_key(row_kind: u8, queue: QueueId, order: JobOrder) -> Box<[u8]> {
    let mut row = queue_prefix(row_kind, queue);
    row.extend_from_slice(&order.pg_seq.to_be_bytes());
    row.extend_from_slice(&order.index.to_be_bytes());
    row.into()
}

/// Splits the key of a job, failed or scan row. A scan row has the default order.
pub(super) fn parse_key(row: &[u8]) -> Option<(u8, QueueId, JobOrder)> {
    let (row_kind, rest) = row.strip_prefix(&RESERVED_BUCKET.0.to_be_bytes())?.split_first()?;
    let (bucket, rest) = rest.split_first_chunk()?;
    let (queue_kind, rest) = rest.split_first()?;
    let (destination, rest) = rest.split_first_chunk()?;
    let queue = QueueId {
        bucket: BucketId(u64::from_be_bytes(*bucket)),
        kind: QueueKind::from_stored(*queue_kind)?,
        destination: u64::from_be_bytes(*destination),
    };
    let order = match (*row_kind, rest.split_first_chunk()) {
        (kind::SCAN, None) => JobOrder::default(),
        (kind::JOB | kind::FAILED_JOB, Some((pg_seq, index))) => JobOrder {
            pg_seq: u64::from_be_bytes(*pg_seq),
            index: u16::from_be_bytes(index.try_into().ok()?),
        },
        _ => return None,
    };
    Some((*row_kind, queue, order))
}

/// Whether an outbox, tombstone or conflict row can be decoded; `None` for rows of other kinds.
#[must_use]
pub fn is_decodable(row_key: &[u8], value: &[u8]) -> Option<bool> {
    Some(match keys::bucket_and_kind(row_key)?.1 {
        kind::JOB => decode_value::<Job>(value).is_some(),
        kind::FAILED_JOB => decode_value::<FailedJob>(value).is_some(),
        kind::SCAN => decode_value::<ScanState>(value).is_some(),
        kind::TOMBSTONE => decode_value::<Tombstone>(value).is_some(),
        kind::CONFLICT => decode_value::<Conflict>(value).is_some(),
        _ => return None,
    })
}
