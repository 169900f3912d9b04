//! Adds the outbox rows of a backup to the queues of a restored PG.
//!
//! The key of a job holds the number of its record, which means nothing in another store. Restored
//! jobs therefore join their queues anew, in their old order, and failed ones are tried again. The
//! rows of change feeds are dropped, because no cursor could address them.

use std::collections::BTreeMap;

use stria_base::PgId;
use stria_bucket::outbox::QueueKind;
use stria_env::Env;
use stria_store::{Change, Commit, NewBody};

use super::{
    FailedJob, Job, JobOrder, Task,
    job::{job_key, parse_key},
};
use crate::{
    bucket_replication::ScanState,
    codec::{decode_value, encode_value},
    error::EngineError,
    facets::Backup,
    keys::RowKind,
};

impl<E: Env> Backup<'_, E> {
    /// Sequences `restored`, whose keys the caller holds. Returns `None` if no change is left.
    pub(crate) fn commit_with_restored_queues(
        self,
        pg: PgId,
        restored: impl Iterator<Item = Change>,
    ) -> Result<Option<Commit>, EngineError> {
        let pg_seq = self.engine.0.store.last_record(pg) + 1;
        let (mut changes, mut jobs, mut scans) = (Vec::new(), BTreeMap::new(), Vec::new());
        for (change, index) in restored.zip(1..u16::MAX) {
            let (Change::Put { meta, .. }, Some((row_kind, queue, _))) = (&change, parse_key(change.key()))
            else {
                changes.push(change);
                continue;
            };
            let job: Option<Job> = match row_kind {
                _ if queue.kind == QueueKind::ChangeFeed => continue,
                RowKind::Scan => {
                    scans.push((queue, decode_value::<ScanState>(meta).ok_or(EngineError::UnreadableRow)?));
                    changes.push(change);
                    continue;
                }
                RowKind::FailedJob => decode_value(meta).map(|failed: FailedJob| failed.job),
                _ => decode_value(meta),
            };
            let job = job.ok_or(EngineError::UnreadableRow)?;
            if let Task::Event { event, .. } = &job.task {
                self.engine.observe_foreign_change(event.hlc.wall_ms());
            }
            let order =
                if job.task == Task::Gap { JobOrder::end_of(pg_seq) } else { JobOrder { pg_seq, index } };
            jobs.insert((queue, order), job);
        }
        let job_keys: Vec<_> =
            jobs.keys().map(|(queue, order)| job_key(RowKind::Job, *queue, *order)).collect();
        let _held = self.engine.0.store.resolve_new(pg, &job_keys);
        let put = |(key, job)| Change::Put { key, meta: encode_value(job), body: NewBody::None };
        changes.extend(job_keys.into_iter().zip(jobs.values()).map(put));
        if changes.is_empty() {
            return Ok(None);
        }
        let commit = self.engine.commit_with_layout(pg, changes)?;
        jobs.iter().for_each(|((queue, order), job)| {
            self.engine.queues().count_added(pg, *queue, *order, job, encode_value(job).len())
        });
        scans
            .into_iter()
            .for_each(|(queue, state)| self.engine.queues().set_scan_state(pg, queue, Some(state)));
        Ok(Some(commit))
    }
}
