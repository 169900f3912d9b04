//! Reads the last records of the log again, so that replication can send them after a restart.

use stria_base::PgId;
use stria_env::Env;
use stria_wal::{FRAME_ALIGN, RecordKind, records};

use crate::{
    error::StoreError,
    log::segment_reader::{SegmentId, SegmentReader},
    store::Store,
};

/// A replicated record or a backfill mark, as the log has it.
#[derive(Clone, Copy, Debug)]
pub struct LoggedRecord<'a> {
    /// The PG of the record.
    pub pg: PgId,
    /// The sequence number of the record.
    pub pg_seq: u64,
    /// The record that it follows. An epoch record rolls back those in between. `None` for a
    /// backfill mark, after which the PG's rows are no longer the result of its earlier records.
    pub previous: Option<u64>,
    /// The encoding that [`crate::ReplicatedRecord::decode`] reads.
    pub bytes: &'a [u8],
}

impl<E: Env> Store<E> {
    /// Passes the replicated records in the last `bytes` of this shard's log to `visit`, in log
    /// order. Call it before compaction starts.
    ///
    /// Frames that are compacted, corrupt or unreadable are skipped, so the caller must look for
    /// gaps. The records may be of PGs that another shard owns now.
    ///
    /// # Errors
    /// `NoBuffer`.
    pub async fn read_recent_records(
        &self,
        bytes: u64,
        mut visit: impl FnMut(LoggedRecord<'_>),
    ) -> Result<(), StoreError> {
        for reader in self.readers_of_log_end(bytes) {
            visit_records(reader, &mut visit).await?;
        }
        Ok(())
    }

    /// Returns a reader for each segment in the last `bytes` of the log, oldest first.
    fn readers_of_log_end(&self, bytes: u64) -> Vec<SegmentReader<'_, E>> {
        let volume = &self.0.own_volumes[0];
        let Ok(disk) = self.0.volumes.disk(volume.id) else { return Vec::new() };
        let open_ends = self.0.log.borrow().ends();
        let mut left = bytes.next_multiple_of(FRAME_ALIGN);
        let mut readers = Vec::new();
        for (segment, generation, sealed_end) in volume.log_segments().iter().copied().rev() {
            if left == 0 {
                break;
            }
            let open_end = open_ends.iter().find(|(open, _)| *open == segment).map(|(_, end)| *end);
            let end = sealed_end.or(open_end).map_or(0, u64::from);
            let (uuid, geometry) = (volume.uuid, volume.geometry);
            let segment_id = SegmentId { uuid, volume: volume.id, geometry, segment, generation };
            let mut reader = SegmentReader::new(&self.0.env, disk, segment_id, end).one_read_at_a_time();
            reader.skip_to(end.saturating_sub(left));
            left = left.saturating_sub(end);
            readers.push(reader);
        }
        readers.reverse();
        readers
    }
}

async fn visit_records<E: Env>(
    mut reader: SegmentReader<'_, E>,
    visit: &mut impl FnMut(LoggedRecord<'_>),
) -> Result<(), StoreError> {
    while let Some(header) = reader.next_valid_frame().await? {
        for record in records(reader.payload(&header)).flatten() {
            let previous = match record.kind {
                RecordKind::Replicated => record.pg_seq.checked_sub(1),
                RecordKind::Epoch => Some(record.kept),
                RecordKind::Relocated if record.mark().is_some() => None,
                RecordKind::Changes | RecordKind::Relocated | RecordKind::Discard => continue,
            };
            visit(LoggedRecord { pg: record.pg, pg_seq: record.pg_seq, previous, bytes: record.bytes });
        }
        reader.advance(header.frame_bytes());
    }
    Ok(())
}
