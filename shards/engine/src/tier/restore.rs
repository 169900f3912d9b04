//! Starts restores, on request or because a tiered object is read often.
//!
//! The record that marks a version as being restored also adds the outbox job that restores it.

use std::cell::RefCell;

use serde::{Deserialize, Serialize};
use stria_base::{FixedMap, hash::hash64};
use stria_bucket::outbox::Destination;
use stria_env::Env;

use super::Restore;
use crate::{
    calls::{Lookup, ObjectLocator, ReadRange},
    error::EngineError,
    facets::Tiering,
    object::{ObjectMeta, VersionSelector},
    outbox::{ChangeKind, Job, Task},
    rewrite::{RowEdit, RowLocator},
};

/// An object is restored for a day once it has been read this many times within [`READ_WINDOW_MS`].
const READS_TO_RESTORE: u64 = 3;
const READ_WINDOW_MS: u64 = 3_600_000;
/// The number of objects whose reads one shard counts.
const COUNTED_OBJECTS_MAX: usize = 4096;

/// Starts or extends the restore of a version.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RestoreObject {
    /// The object key, with its bucket and PG.
    pub locator: ObjectLocator,
    /// The name of the bucket, for the job.
    pub bucket: String,
    /// The version.
    pub version: VersionSelector,
    /// The reason.
    pub trigger: RestoreTrigger,
}

/// The reason for a [`RestoreObject`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum RestoreTrigger {
    /// A client has asked for an archived object.
    Request {
        /// The ACL against which the request was authorized.
        authorized_acl: Box<[u8]>,
        /// The number of lifecycle days for which the object is to be readable.
        days: u32,
        /// The end of those days if it is readable already, in milliseconds since 1970.
        until_ms: u64,
    },
    /// A client is reading this many bytes from the tier. Ranges add up to whole reads.
    Read(u64),
}

/// The result of [`RestoreObject`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreOutcome {
    /// A job was added.
    Started,
    /// The version was restored already, and has a new expiry time.
    Extended,
    /// A job exists already.
    InProgress,
    /// The version's class needs no restore, or it has not been read often enough.
    NotNeeded,
}

/// The bytes that were read of each tiered object, and the start of the window in which they count.
#[derive(Default)]
pub(crate) struct ColdReads(RefCell<FixedMap<u64, (u64, u64)>>);

impl ColdReads {
    /// Counts a read of the object `id`, and returns whether that has reached `threshold` bytes.
    fn add(&self, id: u64, bytes: u64, threshold: u64, now_ms: u64) -> bool {
        let mut objects = self.0.borrow_mut();
        if objects.len() >= COUNTED_OBJECTS_MAX && !objects.contains_key(&id) {
            objects.clear();
        }
        let (read, since_ms) = objects.entry(id).or_insert((0, now_ms));
        if now_ms >= *since_ms + READ_WINDOW_MS {
            (*read, *since_ms) = (0, now_ms);
        }
        *read += bytes;
        *read >= threshold && objects.remove(&id).is_some()
    }
}

impl<E: Env> Tiering<'_, E> {
    pub(crate) async fn restore_object(self, call: RestoreObject) -> Result<RestoreOutcome, EngineError> {
        let RestoreObject { locator, bucket, version, trigger } = call;
        let _in_flight = self.engine.begin_write(&locator)?;
        let found = self
            .engine
            .lookup(Lookup { locator: locator.clone(), version, body: false, range: ReadRange::All })
            .await?
            .meta;
        let (row, now_ms) = (RowLocator::of_version(&locator, &found), self.engine.0.store.wall_ms());
        let before = found.active_restore(now_ms);
        let (restore, outcome) = match (&trigger, before) {
            (_, Some(Restore::Ongoing { .. })) => return Ok(RestoreOutcome::InProgress),
            (RestoreTrigger::Read(bytes), None)
                if self.engine.0.cold_reads.add(
                    hash64(found.modified_ms, &row.row),
                    *bytes,
                    READS_TO_RESTORE * found.size,
                    now_ms,
                ) =>
            {
                (Restore::Ongoing { days: 1 }, RestoreOutcome::Started)
            }
            (RestoreTrigger::Request { authorized_acl, .. }, _) if *authorized_acl != found.acl => {
                return Err(EngineError::ConcurrentUpdate);
            }
            (&RestoreTrigger::Request { days, until_ms, .. }, _) if found.storage_class.is_archive() => {
                match before {
                    Some(_) => (Restore::Done { until_ms }, RestoreOutcome::Extended),
                    None => (Restore::Ongoing { days }, RestoreOutcome::Started),
                }
            }
            _ => return Ok(RestoreOutcome::NotNeeded),
        };
        let edit = |meta: &mut ObjectMeta, _| {
            if *meta != found {
                return Err(EngineError::ConcurrentUpdate);
            }
            meta.replace_restore(Some(restore));
            let effect = meta.storage_class.is_archive().then_some(ChangeKind::RestoreRequested);
            let mut edit = RowEdit { effect, ..RowEdit::default() };
            if outcome == RestoreOutcome::Started {
                let destination = Destination::Tier(meta.storage_class.name().to_owned());
                let queue = destination.queue(locator.bucket);
                // No gap could stand for this job.
                self.engine.check_queue_is_open(locator.pg, queue)?;
                let task = Task::Restore { key: locator.key.clone(), version: meta.version };
                edit.jobs.push(queue, Job { created_ms: now_ms, bucket, destination, task });
            }
            Ok(edit)
        };
        self.engine.rewrite_row(&row, edit).await.map(|()| outcome)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_add_up_to_reads_only_within_the_window() {
        let reads = ColdReads::default();
        assert!(!reads.add(1, 20, 30, 0));
        assert!(!reads.add(2, 20, 30, 0));
        assert!(reads.add(1, 10, 30, READ_WINDOW_MS - 1));
        assert!(!reads.add(2, 10, 30, READ_WINDOW_MS));
        assert!(!reads.add(1, 10, 30, READ_WINDOW_MS), "a restore starts the count again");
    }
}
