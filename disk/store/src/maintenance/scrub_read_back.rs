//! Reads a sample of recent writes back from the device, to detect a drive that loses writes before
//! much data depends on it.
//!
//! The bytes come from the device rather than from memory, because `Disk` bypasses the page cache
//! where the file system allows it. At most `WAITING_MAX` samples are queued, and further ones are
//! dropped. Runs on the owner shard of the rows.

use stria_base::PgId;
use stria_env::Env;

use crate::{
    error::StoreError,
    log::{
        frames::PendingChange,
        segment_reader::{BLOCK_READS_MAX, SegmentId, SegmentReader},
    },
    row::BodyRef,
    store::{
        Store,
        scrub_state::{Corruption, CorruptionKind, ReadBackSample},
    },
};

/// A write is read back after this many nanoseconds: by then it has left the queues of the drive.
const AGE_NS: u64 = 5_000_000_000;
/// At most this many committed changes wait to be read back.
const WAITING_MAX: usize = 256;

impl<E: Env> Store<E> {
    /// Whether to sample the next change. This is called for every write, so it must be cheap.
    pub(crate) fn samples_next(&self) -> bool {
        let one_in = self.0.scrub.config.get().read_back_one_in;
        let count = &self.0.scrub.fresh.count;
        count.set(count.get() + 1);
        one_in > 0 && count.get().is_multiple_of(one_in)
    }

    /// Notes a change that is published now, in a frame at byte `frame_at` of the volume, so that
    /// it is read back later.
    pub(crate) fn sample(&self, pg: PgId, change: &PendingChange, segment: u32, frame_at: u64) {
        let volume = &self.0.own_volumes[0];
        let Some(generation) = self.0.log.borrow().open_segment.map(|open| open.generation) else { return };
        let mut waiting = self.0.scrub.fresh.waiting.borrow_mut();
        if waiting.len() >= WAITING_MAX {
            return;
        }
        let (uuid, geometry) = (volume.uuid, volume.geometry);
        let segment_id = SegmentId { uuid, volume: volume.id, geometry, segment, generation };
        waiting.push_back(ReadBackSample {
            written_ns: self.0.env.mono_ns(),
            segment_id,
            at: frame_at - segment_id.offset(),
            pg,
            key: change.key.clone(),
            body: change.row.as_ref().map_or(BodyRef::None, |row| row.body.clone()),
        });
    }

    /// Reads back the noted changes that are old enough. To be called about once a second.
    ///
    /// # Errors
    /// `Failed` when the store is being shut down; device errors when it fails as a whole.
    pub async fn read_back(&self) -> Result<(), StoreError> {
        loop {
            self.check_running()?;
            let due_ns = self.0.env.mono_ns().saturating_sub(AGE_NS);
            let due = {
                let mut waiting = self.0.scrub.fresh.waiting.borrow_mut();
                let is_due = waiting.front().is_some_and(|fresh| fresh.written_ns <= due_ns);
                if is_due { waiting.pop_front() } else { None }
            };
            let Some(fresh) = due else { return Ok(()) };
            if let Some((volume, offset)) = self.verify_sample(&fresh).await? {
                let corruption = self.corruption_at(CorruptionKind::ReadBack, volume, offset);
                self.record_corruption(Corruption { pg: Some(fresh.pg), key: fresh.key, ..corruption });
            }
            self.0.scrub.update(|stats| stats.read_back += 1);
        }
    }

    async fn verify_sample(
        &self,
        fresh: &ReadBackSample,
    ) -> Result<Option<(stria_base::VolumeId, u64)>, StoreError> {
        let segment_id = fresh.segment_id;
        for _ in 0..BLOCK_READS_MAX {
            let disk = self.0.volumes.disk(segment_id.volume)?.clone();
            let end = segment_id.geometry.segment_bytes();
            let mut window = SegmentReader::new(&self.0.env, &disk, segment_id, end).one_read_at_a_time();
            window.skip_to(fresh.at);
            let begun_ns = self.0.env.mono_ns();
            let frame = match window.frame().await {
                // Without a free buffer the core is busy: this change is not read back.
                Err(StoreError::NoBuffer) => return Ok(None),
                frame => frame?,
            };
            self.throttle_scrub(window.data().len() as u64, self.0.env.mono_ns() - begun_ns, false).await;
            if frame.is_some() {
                return self.verify_body(fresh.pg, &fresh.key, &fresh.body, false).await;
            }
        }
        let is_there = self.0.own_volumes[0].has_log(segment_id.segment, segment_id.generation);
        Ok(is_there.then(|| (segment_id.volume, segment_id.offset() + fresh.at)))
    }
}
