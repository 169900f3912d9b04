//! Defragmentation: moves bodies out of sparsely used extent segments, because only completely free
//! segments can be used by the log or returned to a file system.
//!
//! Invariant: a body is written and flushed at its new location before a row references it there.
//! Its old extents are freed only once that row is durable and no read is in progress. The body
//! keeps its id and checksums, and the row keeps its sequence number. Nothing is allocated in a
//! segment that is being defragmented. Runs on the shard that owns the volume and the rows.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
};

use stria_base::{PgId, units::align_up};
use stria_env::{Durability, Env, disk::BLOCK_BYTES};

use crate::{
    error::StoreError,
    index::pg::PendingRow,
    log::frames::FrameCompletion,
    maintenance::compaction_salvage::change_of,
    row::{BodyRef, Extent, ExtentBody, block_log2, pieces},
    space::{
        body::read_extents,
        defrag::DefragBackoff,
        io::wait_for_buf,
        superblock::HEADER_BYTES,
        volume::{ExtentFit, Volume},
    },
    store::{Store, paged::Resolved},
};

/// The log needs a segment soon, so a few are freed even if most of their bytes must be moved.
const FOR_LOG: DefragLimits = DefragLimits { segments_max: 4, free_eighths_min: 1 };
/// A large shard frees one segment for the log per this many rows, which pays for their scan.
const ROWS_PER_SEGMENT: u64 = 250_000;
/// Returning space to a file system is not urgent, so it moves at most one byte for each free one.
const FOR_RELEASE: DefragLimits = DefragLimits { segments_max: 1024, free_eighths_min: 4 };
/// Segments are freed for release only if they amount to one in this many of the bytes in use, or
/// to the limit above. This pays for the scan of all rows.
const RELEASE_SHARE: u64 = 8;
/// No new bodies fill the gaps of an idle volume, so it merges fuller segments too. It stops once
/// its gaps are less than the same share of the bytes in use.
const FOR_IDLE_RELEASE: DefragLimits = DefragLimits { free_eighths_min: 1, ..FOR_RELEASE };
/// When defragmentation freed no segment, the next attempt waits this many nanoseconds, and twice
/// as long each time, up to `RETRY_NS_MAX`.
const RETRY_NS: u64 = 30_000_000_000;
const RETRY_NS_MAX: u64 = 3_600_000_000_000;
/// A full volume tries again earlier once its free space has grown by this many segments.
const RETRY_SEGMENTS: u64 = 2;
/// On a full or idle volume, a body of up to this many bytes may be moved in pieces of one checksum
/// block. The row of a larger one would get too many extents.
const SPLIT_BODY_BYTES_MAX: u64 = 4 << 20;
/// At most this many bytes of a body are read at once while the body is moved.
const READ_BYTES: u64 = 1 << 20;

/// Bounds the work of one defragmentation, which scans all rows once.
#[derive(Clone, Copy)]
struct DefragLimits {
    segments_max: usize,
    /// The share of a segment that must be free. This bounds the write amplification.
    free_eighths_min: u64,
}

/// A body that has been copied, but whose row still references the old extents.
struct Moved {
    key: Box<[u8]>,
    from: Arc<ExtentBody>,
    to: ExtentBody,
    /// The extents allocated for the copy. They are released if the row is not updated.
    taken: Vec<Extent>,
}

impl<E: Env> Volume<E> {
    /// The extent segments worth defragmenting: the emptiest ones whose bodies fit into the free
    /// space of other segments.
    fn defrag_candidates(&self, limits: DefragLimits) -> BTreeSet<u32> {
        let (segment_bytes, mut free) = (self.geometry.segment_bytes(), BTreeMap::<u32, u64>::new());
        self.alloc.borrow().each_free(|start, bytes| {
            for (segment, _, bytes) in self.geometry.by_segment(start, bytes) {
                *free.entry(segment).or_default() += bytes;
            }
        });
        free.retain(|_, free| *free < segment_bytes);
        let mut room: u64 = free.values().sum();
        let mut emptiest: Vec<(u64, u32)> = free.into_iter().map(|(segment, free)| (free, segment)).collect();
        emptiest.sort_unstable_by(|one, other| other.cmp(one));
        let mut chosen = BTreeSet::new();
        for (free, segment) in emptiest.into_iter().take(limits.segments_max) {
            // In other segments the bodies need a quarter more than their own bytes, because free
            // pieces are never filled to the last byte.
            let needed = (segment_bytes - free) / 4 * 5 + free;
            if free < segment_bytes / 8 * limits.free_eighths_min || needed > room {
                break;
            }
            room -= needed;
            chosen.insert(segment);
        }
        chosen
    }

    /// The emptiest segments of a volume file, if there are enough to be worth a scan.
    fn release_candidates(&self) -> BTreeSet<u32> {
        let (segment_bytes, used_bytes) =
            (self.geometry.segment_bytes(), self.total_bytes() - self.free_bytes());
        let is_sparse = self.is_idle() && self.gap_bytes() >= used_bytes / RELEASE_SHARE;
        let limits = if is_sparse { FOR_IDLE_RELEASE } else { FOR_RELEASE };
        let count = self.defrag_candidates(limits).len();
        let count_min = (used_bytes / segment_bytes / RELEASE_SHARE).min(limits.segments_max as u64);
        if (count as u64) < count_min {
            return BTreeSet::new();
        }
        // Their free space is withheld meanwhile, so half of them stay available to clients.
        self.defrag_candidates(DefragLimits { segments_max: count.div_ceil(2), ..limits })
    }

    /// Returns the number of segments that hold nothing. Those by which the file could grow are
    /// left out, because other users of the file system change their number.
    fn unused_segments(&self) -> u64 {
        let whole = self.alloc.borrow().whole_segments(HEADER_BYTES, self.geometry.segment_bytes());
        self.free_count() + self.released_count() + whole
    }

    /// Returns the free bytes of the partly used extent segments.
    fn gap_bytes(&self) -> u64 {
        let (alloc, segment_bytes) = (self.alloc.borrow(), self.geometry.segment_bytes());
        alloc.free_bytes() - alloc.whole_segments(HEADER_BYTES, segment_bytes) * segment_bytes
    }
}

impl<E: Env> Store<E> {
    /// Whether extent segments of this shard's volume are being defragmented.
    #[must_use]
    pub fn is_defragmenting(&self) -> bool {
        self.0.own_volumes[0].has_defrag_in_progress()
    }

    /// Defragments the emptiest extent segments if free segments are running short, or if that lets
    /// a volume file shrink considerably. Returns whether any segment was freed.
    ///
    /// # Errors
    /// `Full` when other segments have no space for the bodies after all; device errors; `Failed`
    /// when the log fails.
    pub async fn defragment(&self) -> Result<bool, StoreError> {
        let (volume, now_ns) = (&self.0.own_volumes[0], self.0.env.mono_ns());
        let is_low = volume.is_low();
        let backoff =
            if is_low { &self.0.defrag_backoffs.for_log } else { &self.0.defrag_backoffs.for_release };
        // Moving bodies takes space beneath the volume, and frees none that a snapshot holds.
        let is_waiting = backoff.get().is_waiting(now_ns, volume.free_bytes());
        if self.is_failed() || is_waiting || volume.lacks_backing() {
            return Ok(false);
        }
        let segments = if is_low {
            let for_scan = (self.0.key_usage.borrow().rows() / ROWS_PER_SEGMENT) as usize;
            let segments_max = for_scan.clamp(FOR_LOG.segments_max, FOR_RELEASE.segments_max);
            volume.defrag_candidates(DefragLimits { segments_max, ..FOR_LOG })
        } else {
            // The search walks all free pieces, so it is not repeated at every poll.
            backoff.update(|it| DefragBackoff { next_ns: now_ns + RETRY_NS, ..it });
            if volume.can_release() { volume.release_candidates() } else { BTreeSet::new() }
        };
        if segments.is_empty() {
            return Ok(false);
        }
        let delay_ns = (2 * backoff.get().delay_ns).clamp(RETRY_NS, RETRY_NS_MAX);
        let enough_bytes = volume.free_bytes() + RETRY_SEGMENTS * volume.geometry.segment_bytes();
        let retry_free_bytes = is_low.then_some(enough_bytes);
        backoff.set(DefragBackoff { next_ns: now_ns + delay_ns, delay_ns, retry_free_bytes });
        let is_gained = self.defragment_segments(&segments).await?;
        if is_gained {
            backoff.take();
        }
        Ok(is_gained)
    }

    /// Defragments the extent segment at index `pick` (modulo their number), whether or not that is
    /// worthwhile. Returns whether it was freed.
    ///
    /// # Errors
    /// The errors of [`Store::defragment`].
    pub async fn defragment_any(&self, pick: usize) -> Result<bool, StoreError> {
        let segments: Vec<u32> = self.0.own_volumes[0].extent_segments().collect();
        match segments.get(pick % segments.len().max(1)) {
            Some(segment) if !self.is_failed() => self.defragment_segments(&BTreeSet::from([*segment])).await,
            _ => Ok(false),
        }
    }

    async fn defragment_segments(&self, segments: &BTreeSet<u32>) -> Result<bool, StoreError> {
        let volume = &self.0.own_volumes[0];
        // Moving bodies is unsafe in two cases. A row in a PG that needs repair may share its
        // extents with another row. And after a change in the number of shards, another shard's log
        // may still have a record with the same sequence number that references the old location.
        let can_move = self.rows_are_local() && !volume.has_suspects() && self.0.absent.is_none();
        if !can_move || volume.has_defrag_in_progress() {
            return Ok(false);
        }
        let (was_low, at_start) = (volume.is_low(), volume.unused_segments());
        volume.begin_defrag(segments);
        let done = self.move_out().await;
        // On a full volume, bodies move only into gaps. Segments that were taken meanwhile have
        // gone to the log or to packs, and do not make this attempt a failure.
        let before = if was_low { at_start.min(volume.unused_segments()) } else { at_start };
        volume.end_defrag();
        done?;
        Ok(volume.unused_segments() > before)
    }

    /// Moves bodies, then runs, out of the segments that are being defragmented.
    async fn move_out(&self) -> Result<(), StoreError> {
        let (pgs, mut timer): (Vec<PgId>, _) = (self.pgs().collect(), self.step_timer());
        for pg in pgs {
            let mut last: Option<Box<[u8]>> = None;
            loop {
                self.check_running()?;
                let rows = self.bodies_from(pg, last.as_deref()).await?;
                let Some((key, _)) = rows.last() else { break };
                last = Some(key.clone());
                self.move_bodies(pg, rows).await?;
                self.throttle_maintenance(&mut timer).await;
            }
        }
        // The old extents are freed once the updated rows are durable. The checkpoint then rewrites
        // the runs in these segments.
        self.drain_log().await?;
        self.flush_log().await?;
        self.checkpoint().await.map(drop)
    }

    /// Moves the bodies of `rows` that are in segments being defragmented.
    async fn move_bodies(&self, pg: PgId, rows: Vec<(Box<[u8]>, BodyRef)>) -> Result<(), StoreError> {
        let volume = &self.0.own_volumes[0];
        let mut copies = Vec::new();
        let mut result = Ok(());
        for (key, body) in rows {
            let BodyRef::Extents(from) = body else { continue };
            if !from.extents.iter().any(|extent| volume.is_defragmenting(extent)) {
                continue;
            }
            if !self.log_accepts_deletions() {
                // A log that runs out of space fails permanently, so stop moving bodies if their
                // rows might not fit.
                result = Err(self.full());
                break;
            }
            // If the row is deleted during the copy, the copy fails or finds no row to update. The
            // old extents are not reallocated meanwhile.
            match self.copy_body(&from).await {
                Ok((to, taken)) => copies.push(Moved { key, from, to, taken }),
                // A corrupt body stays where it is, and its segment is not freed. Scrubbing reports
                // the corruption.
                Err(StoreError::Corrupt { .. }) => {}
                Err(error) => {
                    result = Err(error);
                    break;
                }
            }
        }
        if !copies.is_empty() {
            // Flush regardless of the sync policy, because the bodies were durable at their old
            // location.
            result = result.and(self.0.volumes.flush(volume.id).await);
        }
        let mut completions = Vec::new();
        for Moved { key, from, to, taken } in copies {
            let named =
                if result.is_ok() { self.commit_moved_body(pg, &key, &from, to).await } else { Ok(None) };
            match named {
                Ok(Some(completion)) => completions.push(completion),
                Ok(None) => self.release(taken),
                Err(error) => {
                    self.release(taken);
                    result = Err(error);
                }
            }
        }
        self.0.log_work.notify_all();
        for (completion, _held) in completions {
            completion.wait().await?;
        }
        result
    }

    /// Copies those extents of a body that are in segments being defragmented. Returns the body's
    /// new location and the newly allocated extents.
    async fn copy_body(&self, from: &ExtentBody) -> Result<(ExtentBody, Vec<Extent>), StoreError> {
        let volume = &self.0.own_volumes[0];
        let (mut to, mut taken, mut at) = (ExtentBody { extents: Vec::new(), ..from.clone() }, Vec::new(), 0);
        // The gaps between the fragments of packs are smaller than those fragments.
        let may_split = (volume.is_low() || volume.is_idle()) && from.bytes <= SPLIT_BODY_BYTES_MAX;
        let unit = 1 << if may_split { from.block_log2 } else { block_log2(u64::MAX) };
        for extent in &from.extents {
            let bytes = u64::from(extent.bytes);
            if volume.is_defragmenting(extent) {
                let copied = match volume.allocate(bytes, unit, ExtentFit::GapsFirst).await {
                    Ok(new) => {
                        taken.extend_from_slice(&new);
                        to.extents.extend_from_slice(&new);
                        self.copy_range(from, at, bytes, &new).await
                    }
                    Err(error) => Err(error),
                };
                if let Err(error) = copied {
                    self.release(taken);
                    return Err(error);
                }
            } else {
                to.extents.push(*extent);
            }
            at += bytes;
        }
        Ok((to, taken))
    }

    /// Copies `bytes` of a body, from byte `at` of the body on, into the extents `new`. The bytes
    /// are verified when they are read.
    async fn copy_range(
        &self,
        from: &ExtentBody,
        at: u64,
        bytes: u64,
        new: &[Extent],
    ) -> Result<(), StoreError> {
        let end = from.bytes.min(at + bytes);
        let mut offset = at;
        while offset < end {
            let read = self
                .retry_on_no_buffer(|| {
                    read_extents(&self.0.volumes, from, offset, READ_BYTES.min(end - offset))
                })
                .await?;
            let mut done = 0;
            for (volume, place, here) in pieces(new, offset - at, read.len() as u64, READ_BYTES) {
                let mut buf = wait_for_buf(&self.0.env, align_up(here, BLOCK_BYTES) as usize).await;
                buf[..here as usize].copy_from_slice(&read[done..done + here as usize]);
                buf[here as usize..].fill(0);
                self.0.volumes.write(volume, place, buf, Durability::Cached).await?;
                done += here as usize;
            }
            offset += read.len() as u64;
            self.0.moved_bytes.set(self.0.moved_bytes.get() + read.len() as u64);
        }
        Ok(())
    }

    /// Logs the row of a moved body with its new location, and returns the completion to wait for.
    /// Returns `None` if the row has changed or the body has a `MoveGuard`.
    async fn commit_moved_body(
        &self,
        pg: PgId,
        key: &[u8],
        from: &ExtentBody,
        to: ExtentBody,
    ) -> Result<Option<(Rc<FrameCompletion>, Resolved<E>)>, StoreError> {
        let held = self.resolve(pg, &[key]).await?;
        let mut row = {
            let pg = self.pg(pg).borrow();
            let row = pg.visible(key).filter(|row| {
                matches!(row.body(), BodyRef::Extents(now) if now.id == from.id && now.extents == from.extents)
            });
            match row {
                Some(row) if !pg.pending.contains_key(key) && self.0.pins.may_move(from.id) => row.to_row(),
                _ => return Ok(None),
            }
        };
        let body = to.encode();
        row.body = BodyRef::Extents(Arc::new(to));
        let completion = self.append_relocated(pg, &[change_of(key, &row, &body)]);
        let mut state = self.pg(pg).borrow_mut();
        if state.pages.is_paged {
            state.pages.held.entry(key.into()).or_default();
        }
        // The move is pending like any other change. The next operation on the row waits for it,
        // and then sees the new location.
        let pending = PendingRow { seq: row.seq, row: Some(row), completion: completion.clone() };
        state.pending.insert(key.into(), pending);
        Ok(Some((completion, held)))
    }
}
