//! Outbox jobs, and the keys and values of their rows.
//!
//! The types are stored by position (docs/internals/format/rows.md): add variants at the end, and
//! change no fields.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use stria_base::BucketId;
use stria_bucket::outbox::{BucketRules, Destination, QueueId, QueueKind};

use super::ObjectEvent;
use crate::{
    keys::{self, RESERVED_BUCKET, RowKind},
    object::{Version, VersionId},
};

/// The replication of one version. The job sends the state that the version has when it runs,
/// under the rule that its queue has for the version then. Its size does not depend on that rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationTask {
    /// The object key.
    pub key: Bytes,
    /// The version.
    pub version: VersionId,
    /// Whether the version is sent even if it is recorded as replicated.
    pub is_resend: bool,
}

/// The work of a [`Job`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "a box would cost an allocation for every event")]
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
    /// Fetches the bodies of a version from their tier, if its restore is still ongoing.
    Restore {
        /// The object key.
        key: Bytes,
        /// The version; `None` for an object from before versioning.
        version: Option<Version>,
    },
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
    /// The job that delivers `event` to `destination`, for the notification rule with the id
    /// `rule`.
    pub(super) fn of_event(
        rules: &BucketRules,
        destination: Destination,
        rule: &str,
        is_minio: bool,
        event: ObjectEvent,
    ) -> Self {
        let created_ms = event.time_ms;
        let (owner, region) = (rules.owner.clone(), rules.region.clone());
        let task = Task::Event { event, owner, region, rule: rule.to_owned(), is_minio };
        Self { created_ms, bucket: rules.bucket.clone(), destination, task }
    }

    /// The object key, by which jobs are ordered; `None` for a gap.
    #[must_use]
    pub fn key(&self) -> Option<&Bytes> {
        match &self.task {
            Task::Gap => None,
            Task::Event { event, .. } => Some(&event.key),
            Task::Restore { key, .. } => Some(key),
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
pub(super) fn queue_prefix(row_kind: RowKind, queue: QueueId) -> Vec<u8> {
    let mut row = keys::start(RESERVED_BUCKET, row_kind, 27);
    row.extend_from_slice(&queue.bucket.0.to_be_bytes());
    row.push(queue.kind as u8);
    row.extend_from_slice(&queue.destination.to_be_bytes());
    row
}

pub(crate) fn scan_key(queue: QueueId) -> Box<[u8]> {
    queue_prefix(RowKind::Scan, queue).into()
}

pub(super) fn job_key(row_kind: RowKind, queue: QueueId, order: JobOrder) -> Box<[u8]> {
    let mut row = queue_prefix(row_kind, queue);
    row.extend_from_slice(&order.pg_seq.to_be_bytes());
    row.extend_from_slice(&order.index.to_be_bytes());
    row.into()
}

/// Splits the key of a job, failed or scan row. A scan row has the default order.
pub(super) fn parse_key(row: &[u8]) -> Option<(RowKind, QueueId, JobOrder)> {
    let (row_kind, rest) = row.strip_prefix(&RESERVED_BUCKET.0.to_be_bytes())?.split_first()?;
    let (bucket, rest) = rest.split_first_chunk()?;
    let (queue_kind, rest) = rest.split_first()?;
    let (destination, rest) = rest.split_first_chunk()?;
    let queue = QueueId {
        bucket: BucketId(u64::from_be_bytes(*bucket)),
        kind: QueueKind::from_stored(*queue_kind)?,
        destination: u64::from_be_bytes(*destination),
    };
    let row_kind = RowKind::from_byte(*row_kind)?;
    let order = match (row_kind, rest.split_first_chunk()) {
        (RowKind::Scan, None) => JobOrder::default(),
        (RowKind::Job | RowKind::FailedJob, Some((pg_seq, index))) => JobOrder {
            pg_seq: u64::from_be_bytes(*pg_seq),
            index: u16::from_be_bytes(index.try_into().ok()?),
        },
        _ => return None,
    };
    Some((row_kind, queue, order))
}

/// Describes a job, failed or scan row by its key. Returns the bucket of its queue, and a text.
#[must_use]
pub fn describe_row(row_key: &[u8]) -> Option<(BucketId, String)> {
    let (row_kind, QueueId { bucket, kind, destination }, JobOrder { pg_seq, index }) = parse_key(row_key)?;
    let row = match row_kind {
        RowKind::Scan => "scan".to_owned(),
        RowKind::FailedJob => format!("failed job {pg_seq:x}.{index}"),
        _ => format!("job {pg_seq:x}.{index}"),
    };
    let purpose = match kind {
        QueueKind::Event => "notification",
        QueueKind::ChangeFeed => "change feed",
        QueueKind::Replication => "replication",
        QueueKind::Verification => "verification",
        QueueKind::Tier => "restore",
    };
    Some((bucket, format!("{row} of {purpose} queue {destination:x}")))
}

#[cfg(test)]
mod tests {
    use serde::de::DeserializeOwned;

    use super::*;
    use crate::{
        bucket_replication::{Conflict, ReplicationMeta, ScanState, Tombstone},
        codec::{decode_value, encode_value},
    };

    /// Checks a stored value. The fixtures follow docs/internals/format/rows.md, and never change.
    #[track_caller]
    fn assert_stored<T: Serialize + DeserializeOwned + std::fmt::Debug>(fields: &[&[u8]], expected: &str) {
        let stored = [&[1], &fields.concat()[..]].concat();
        let value: T = decode_value(&stored).expect("it decodes");
        let text: String = format!("{value:?}").chars().filter(|it| !" \"".contains(*it)).collect();
        assert_eq!((&*encode_value(&value), &*text), (&stored[..], expected));
    }

    #[test]
    fn keys_keep_their_encoding() {
        let queue = QueueId { bucket: BucketId(7), kind: QueueKind::Replication, destination: 9 };
        let key = job_key(RowKind::FailedJob, queue, JobOrder { pg_seq: 10, index: 2 });
        let number = |last| [0, 0, 0, 0, 0, 0, 0, last];
        assert_eq!(
            *key,
            [&[255; 8][..], &[0x11], &number(7), &[3], &number(9), &number(10), &[0, 2]].concat()
        );
        assert_eq!(describe_row(&key), Some((BucketId(7), "failed job a.2 of replication queue 9".into())));
    }

    #[test]
    fn jobs_keep_their_encoding() {
        assert_stored::<FailedJob>(
            &[b"\x05\x01a", b"\x04\x02eu", b"\x00", b"\x01e"],
            "FailedJob{job:Job{created_ms:5,bucket:a,destination:Site(eu),task:Gap},error:e}",
        );
        assert_stored::<Job>(
            &[b"\x05\x01a", b"\x02\x07\x01d", b"\x02\x01k\x09\x01"],
            "Job{created_ms:5,bucket:a,destination:RemoteBucket(7,d),task:Replicate(ReplicationTask{key:bk,\
             version:VersionId(9),is_resend:true})}",
        );
        assert_stored::<Task>(
            &[
                b"\x01",
                b"\x04\x01k\x01\x09\x01\x00\x06\x07\x00",
                b"\x01\x02\x01p\x01h\x01i\x01",
                b"\x01o\x01r\x01u\x01",
            ],
            "Event{event:ObjectEvent{name:Delete,key:bk,version:Some(Version{id:VersionId(9),is_null:true}),\
             content:None,time_ms:6,hlc:Hlc(7),details:None,cause:Cause{implied_event:Some(Copy),principal:p,\
             address:h,request_id:i,is_lifecycle:true}},owner:o,region:r,rule:u,is_minio:true}",
        );
        for (details, expected) in [
            (&b"\x00\x05"[..], "Transition{class:Glacier}"),
            (b"\x01\x06\x08", "Restore{class:DeepArchive,until_ms:8}"),
            (b"\x02\x01r\x01d", "Replication{rule:r,bucket:d}"),
            (
                b"\x03\x05\x01\x01\x01\x07\x01\x01\x08\x01\x09",
                "Metadata{class:Glacier,headers:[(CacheControl,[7])],user:[([8],[9])]}",
            ),
        ] {
            assert_stored::<ObjectEvent>(
                &[b"\x0b\x01k\x00", b"\x00\x06\x07\x01", details, b"\x00\x00\x00\x00\x01"],
                &format!(
                    "ObjectEvent{{name:Transition,key:bk,version:None,content:None,time_ms:6,hlc:Hlc(7),\
                     details:Some({expected}),cause:Cause{{implied_event:None,principal:,address:,request_id:,\
                     is_lifecycle:true}}}}"
                ),
            );
        }
    }

    #[test]
    fn replication_state_keeps_its_encoding() {
        let stamps = "Stamps{existence:VersionId(1),tags:VersionId(2),acl:VersionId(3),hold:VersionId(4),\
                      retention:VersionId(5)}";
        assert_stored::<Tombstone>(
            &[&[9, 1, 2, 3, 4, 5], &[1]],
            &format!("Tombstone{{stamp:VersionId(9),seen:{stamps},is_expiry:true}}"),
        );
        assert_stored::<Conflict>(
            &[b"\x01k\x09\x08"],
            "Conflict{key:bk,winner:VersionId(9),loser:VersionId(8)}",
        );
        assert_stored::<ScanState>(
            &[&[3, 4, 1, 0, 1, 1, 1, 7], &[1, 9]],
            "ScanState{generations:ScanGenerations{existing:3,resync:4},\
             scope:ScanScope{existing:true,pending:false,all:true},cursor:Some([7]),split_from:Some(VersionId(9))}",
        );
        assert_stored::<ReplicationMeta>(
            &[&[0, 1, 1, 9], &[1, 2, 3, 4, 5], &[8], b"\x01\x07\x02\x06\x01\x01v", &[1, 5], &[3; 16]],
            &format!(
                "ReplicationMeta{{is_replica:false,is_from_peer:true,parent:Some(VersionId(9)),stamps:{stamps},\
                 revision:8,destinations:[DestinationState{{destination:7,status:Failed,revision:6,\
                 remote_version:Some(v)}}],arrival:Some(Arrival{{time_ms:5,\
                 sender:SenderId([3,3,3,3,3,3,3,3,3,3,3,3,3,3,3,3])}})}}"
            ),
        );
    }
}
