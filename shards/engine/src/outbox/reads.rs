//! Notifications of reads: MinIO's `s3:ObjectAccessed` events.
//!
//! A read changes no row, so its jobs form a record of their own. They may fill only half of a
//! queue. Otherwise readers could cause a gap in the events of writes, or block the writers.

use serde::{Deserialize, Serialize};
use stria_bucket::{events::EventName, outbox::Destination};
use stria_env::Env;

use super::{Cause, Job, JobBatch, ObjectEvent};
use crate::{
    calls::{Lookup, ObjectLocator, ReadRange},
    error::EngineError,
    facets::Feeds,
    object::{Etag, ObjectMeta, Version, VersionSelector},
};

/// Queues the notifications of a successful read, and returns once they are committed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReportRead {
    /// The object.
    pub locator: ObjectLocator,
    /// [`EventName::Get`] or [`EventName::Head`].
    pub name: EventName,
    /// The version that was read.
    pub version: Option<Version>,
    /// The size of the whole object, in bytes.
    pub size: u64,
    /// The object's ETag.
    pub etag: Etag,
    /// The request.
    pub cause: Box<Cause>,
}

impl<E: Env> Feeds<'_, E> {
    pub(crate) async fn report_read(self, call: ReportRead) -> Result<(), EngineError> {
        let meta = self.metadata_of(&call).await;
        let ObjectLocator { bucket, pg, key, .. } = call.locator;
        let Some(rules) = self.engine.0.outbox.rules(bucket) else { return Ok(()) };
        let event = ObjectEvent {
            name: call.name,
            key,
            version: call.version,
            content: Some((call.size, call.etag)),
            time_ms: self.engine.0.store.wall_ms(),
            hlc: self.engine.0.store.next_hlc(),
            details: None,
            cause: *call.cause,
        };
        let mut batch = JobBatch::default();
        for (target, rule) in rules.notifications_of(event.name, &event.key) {
            let destination = Destination::Remote(target.remote);
            let queue = destination.queue(bucket);
            if self.engine.admit_row(bucket).is_ok()
                && self.engine.queues().queue_room(pg, queue) > self.engine.queues().queue_rows_max(queue) / 2
            {
                let event = match &meta {
                    Some(meta) if rule.is_minio => event.clone().with_metadata(meta),
                    _ => event.clone(),
                };
                batch.push(queue, Job::of_event(&rules, destination, &rule.id, rule.is_minio, event));
            } else {
                self.engine.queues().count_totals(pg, queue, |totals| totals.dropped += 1);
            }
        }
        if !batch.jobs.is_empty() {
            self.engine.commit_jobs(pg, Vec::new(), batch)?.wait().await?;
        }
        Ok(())
    }

    /// Returns the metadata of the version, if a rule sends it and the version is still there.
    async fn metadata_of(self, call: &ReportRead) -> Option<Box<ObjectMeta>> {
        let rules = self.engine.0.outbox.rules(call.locator.bucket)?;
        rules.notifications_of(call.name, &call.locator.key).find(|(_, rule)| rule.is_minio)?;
        let version = VersionSelector::of(call.version);
        let lookup = Lookup { locator: call.locator.clone(), version, body: false, range: ReadRange::All };
        let meta = Box::pin(self.engine.lookup(lookup)).await.ok()?.meta;
        (meta.etag == call.etag).then(|| Box::new(meta))
    }
}
