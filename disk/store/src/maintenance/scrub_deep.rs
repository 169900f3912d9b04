//! Deep scrub: verifies every frame of the log, every block of the runs, and the
//! body of every row.
//!
//! Only one read is in flight at a time, and no borrow outlives a step of `ROWS_PER_STEP` rows. A
//! failed read or a mismatching body is tried three times before it is reported. Runs as one task
//! on the shard that owns the volumes and rows.

use std::ops::{Bound, ControlFlow};

use stria_base::{PgId, VolumeId};
use stria_env::{Disk, Env, TimeSlice};
use stria_wal::FRAME_ALIGN;

use crate::{
    error::StoreError,
    index::{run::Run, view::RunView},
    log::segment_reader::{BLOCK_READS_MAX, SegmentId, SegmentReader},
    row::{BodyRef, Extent, ExtentBody, pieces},
    space::{
        body::read_extents,
        io::wait_for_buf,
        superblock::{ScrubKey, ScrubStep},
        volume::Volume,
    },
    store::{
        Store,
        scrub_state::{Corruption, CorruptionKind},
    },
};

/// At most this many rows are copied out of the index at once.
const ROWS_PER_STEP: usize = 64;
/// At most this many bytes of a body or a run are read at once.
const READ_BYTES: u64 = 256 << 10;
/// The number of log bytes read between two pauses.
const LOG_STEP_BYTES: u64 = 1 << 20;

impl<E: Env> Store<E> {
    /// Runs a deep scrub from the saved progress to the end of the pass.
    ///
    /// # Errors
    /// `Failed` when the store is being shut down; device errors when it fails as a whole.
    pub async fn scrub_deep(&self) -> Result<(), StoreError> {
        let state = &self.0.scrub;
        let now_ms = self.0.env.wall_ms();
        if state.mark.get().deep_begun_ms == 0 {
            self.update_scrub_progress(|mark| (mark.deep_begun_ms, mark.pass_bytes) = (now_ms, 0)).await?;
        }
        loop {
            self.wait_until_scrub_resumes().await;
            self.check_running()?;
            let next = match state.mark.get().next {
                ScrubStep::Log { nth, generation } => self.scrub_log(nth, generation).await?,
                ScrubStep::Runs(pg) => self.scrub_runs_of(pg).await?,
                ScrubStep::Rows(pg) => self.scrub_rows_of(pg).await?,
            };
            let Some(next) = next else { break };
            self.update_scrub_progress(|mark| {
                mark.next = next;
                mark.key = ScrubKey::FIRST;
            })
            .await?;
        }
        state.forget_unseen(false);
        state.update(|stats| stats.deep_passes += 1);
        let now_ms = self.0.env.wall_ms();
        self.update_scrub_progress(|mark| {
            mark.next = ScrubStep::Log { nth: 0, generation: 0 };
            (mark.deep_begun_ms, mark.deep_done_ms) = (0, now_ms);
        })
        .await
    }

    /// The PG of this shard with the lowest number that is not below `pg`; `None` when there is
    /// none.
    fn pg_from(&self, pg: PgId) -> Option<PgId> {
        self.pgs().find(|own_volumes| *own_volumes >= pg)
    }

    async fn scrub_log(&self, nth: u16, generation: u64) -> Result<Option<ScrubStep>, StoreError> {
        let Some(volume) = self.0.own_volumes.get(usize::from(nth)) else {
            return Ok(Some(ScrubStep::Runs(PgId(0))));
        };
        // A cluster repairs a corrupt frame, so it also checks the frames of the open segment.
        let is_open_checked = nth == 0 && self.0.replicator.get().is_some();
        let open = if is_open_checked { self.0.log.borrow().ends() } else { Vec::new() };
        let next = volume.log_segments().iter().copied().find_map(|(segment, found, end)| {
            let written = || open.iter().find(|(open, _)| *open == segment).map(|(_, end)| *end);
            Some((segment, found, end.or_else(written).filter(|_| found >= generation)?))
        });
        let Some((segment, generation, end)) = next else {
            return Ok(Some(ScrubStep::Log { nth: nth + 1, generation: 0 }));
        };
        let (uuid, id, geometry) = (volume.uuid, volume.id, volume.geometry);
        let place = SegmentId { uuid, volume: id, geometry, segment, generation };
        for at in self.scrub_segment(place, u64::from(end)).await? {
            if volume.has_log(segment, generation) {
                // If the frame is after the replay position, the next startup would lose its
                // changes. They are still in memory, so a checkpoint saves them.
                let is_replayed = !volume.is_below_position(generation, end);
                self.0.checkpoints.wanted.set(self.0.checkpoints.wanted.get() || is_replayed);
                self.record_corrupt_frame(volume, place.offset() + at);
            }
        }
        Ok(Some(ScrubStep::Log { nth, generation: generation + 1 }))
    }

    /// Records that the frame at byte `offset` of a volume is corrupt. In a cluster, compaction
    /// then frees its segment.
    pub(crate) fn record_corrupt_frame(&self, volume: &Volume<E>, offset: u64) {
        self.record_corruption(self.corruption_at(CorruptionKind::Log, volume.id, offset));
        let is_replicated = !self.is_started() || self.0.replicator.get().is_some();
        if is_replicated && volume.id == self.0.own_volumes[0].id {
            self.seal_soon(volume.geometry.segment_of(offset));
        }
    }

    /// Byte offsets in a log segment at which frames fail verification.
    async fn scrub_segment(&self, place: SegmentId, end: u64) -> Result<Vec<u64>, StoreError> {
        let disk = self.0.volumes.disk(place.volume)?.clone();
        let mut window = SegmentReader::new(&self.0.env, &disk, place, end).one_read_at_a_time();
        let (mut bad, mut is_hole) = (Vec::new(), false);
        let (mut rested_at, mut took_ns) = (0, 0);
        while window.at < end {
            let begun_ns = self.0.env.mono_ns();
            let frame = match window.frame().await {
                Err(StoreError::NoBuffer) => {
                    self.0.env.buf_returned().await;
                    continue;
                }
                frame => frame?,
            };
            took_ns += self.0.env.mono_ns() - begun_ns;
            if frame.is_none() && !is_hole {
                bad.push(window.at);
            }
            is_hole = frame.is_none();
            window.advance(frame.map_or(FRAME_ALIGN, |header| header.frame_bytes()));
            if window.at - rested_at >= LOG_STEP_BYTES || window.at >= end {
                self.check_running()?;
                self.throttle_scrub(window.at - rested_at, took_ns, true).await;
                (rested_at, took_ns) = (window.at, 0);
            }
        }
        Ok(bad)
    }

    /// Verifies the runs of the first PG from `from` on that a manifest of this shard references.
    async fn scrub_runs_of(&self, from: PgId) -> Result<Option<ScrubStep>, StoreError> {
        let Some((pg, runs)) = self.held_runs(from) else {
            return Ok(Some(ScrubStep::Rows(PgId(0))));
        };
        self.scrub_runs(pg, &runs, true).await?;
        Ok(Some(ScrubStep::Runs(PgId(pg.0 + 1))))
    }

    /// Verifies all runs that manifests of this shard reference, from `next_pg` on.
    pub(crate) async fn scrub_all_runs(&self, next_pg: &mut PgId) -> Result<(), StoreError> {
        while let Some((pg, runs)) = self.held_runs(*next_pg) {
            self.scrub_runs(pg, &runs, false).await?;
            *next_pg = PgId(pg.0 + 1);
        }
        Ok(())
    }

    async fn scrub_runs(&self, pg: PgId, runs: &[Run], is_deep: bool) -> Result<(), StoreError> {
        for run in runs {
            self.check_running()?;
            let Some((volume, offset)) = self.verify_run(pg, run, is_deep).await? else { continue };
            if self.holds_run(run.id) {
                let is_repaired = self.replace_runs(pg) || self.restore_paged_run(pg, run).await;
                let corruption = self.corruption_at(CorruptionKind::Run, volume, offset);
                self.record_corruption(Corruption { pg: Some(pg), is_repaired, ..corruption });
            }
        }
        Ok(())
    }

    /// Has a run of a paged PG rewritten if all its blocks can be restored, and returns whether so.
    async fn restore_paged_run(&self, pg: PgId, run: &Run) -> bool {
        let Some(Some(state)) = self.0.pgs.get(usize::from(pg.0)).filter(|_| run.has_parity()) else {
            return false;
        };
        let view = state.borrow().pages.views.iter().find(|view| view.run.id == run.id).cloned();
        let (Some(view), _reading) = (view, self.0.pins.runs.begin()) else { return false };
        for number in 0..view.blocks() {
            let block = self.retry_on_no_buffer(|| self.read_blocks(&view, number..number + 1)).await;
            if !block.is_ok_and(|block| view.verifies(number, &block)) {
                return false;
            }
        }
        self.rewrite_run(run.id);
        true
    }

    /// The volume and offset at which a run fails verification; `None` when all of the run
    /// verifies.
    async fn verify_run(
        &self,
        pg: PgId,
        run: &Run,
        is_deep: bool,
    ) -> Result<Option<(VolumeId, u64)>, StoreError> {
        let index_at = run.bytes - u64::from(run.index_bytes);
        let index = self.read_run(run, index_at, u64::from(run.index_bytes), is_deep).await?;
        let Some(view) = RunView::parse(self.0.own_volumes[0].uuid, pg, run, &index) else {
            return Ok(locate_in_extents(&run.extents, index_at));
        };
        let mut number = 0;
        while number < view.blocks() {
            let (first, at) = (number, view.block(number).at);
            let mut end = at;
            while number < view.blocks() {
                let block = view.block(number);
                if number > first && block.at + u64::from(block.bytes) - at > READ_BYTES {
                    break;
                }
                end = block.at + u64::from(block.bytes);
                number += 1;
            }
            let bytes = self.read_run(run, at, end - at, is_deep).await?;
            for nth in first..number {
                let block = view.block(nth);
                let from = (block.at - at) as usize;
                if !view.verifies(nth, &bytes[from..from + block.bytes as usize]) {
                    return Ok(locate_in_extents(&run.extents, block.at));
                }
            }
        }
        Ok(None)
    }

    /// Reads `bytes` of a run, from byte `at` of the run on, with zeros in place of what cannot be
    /// read.
    async fn read_run(&self, run: &Run, at: u64, bytes: u64, is_deep: bool) -> Result<Vec<u8>, StoreError> {
        let mut out = Vec::with_capacity(bytes as usize);
        for (volume, offset, len) in pieces(&run.extents, at, bytes, READ_BYTES) {
            let begun_ns = self.0.env.mono_ns();
            let mut buf = wait_for_buf(&self.0.env, len as usize).await;
            let disk = self.0.volumes.disk(volume)?.clone();
            for reads in 1..=BLOCK_READS_MAX {
                let (result, back) = disk.read(offset, buf).await;
                buf = back;
                if result.is_ok() {
                    break;
                }
                if reads == BLOCK_READS_MAX {
                    buf.fill(0);
                }
            }
            out.extend_from_slice(&buf);
            drop(buf);
            self.throttle_scrub(len, self.0.env.mono_ns() - begun_ns, is_deep).await;
        }
        Ok(out)
    }

    async fn scrub_rows_of(&self, from: PgId) -> Result<Option<ScrubStep>, StoreError> {
        let Some(pg) = self.pg_from(from) else { return Ok(None) };
        // The saved PG may belong to another shard by now.
        let saved = if pg == from { self.0.scrub.mark.get().key } else { ScrubKey::FIRST };
        let mut last = (saved != ScrubKey::FIRST).then(|| Box::from(saved.as_bytes()));
        let mut slice = TimeSlice::start(&self.0.env);
        loop {
            slice.step(&self.0.env).await;
            let rows = match self.bodies_from(pg, last.as_deref()).await {
                // The next rows are in a corrupt run, which was reported when the runs were read.
                Err(StoreError::Corrupt { .. }) => break,
                rows => rows?,
            };
            let Some((key, _)) = rows.last() else { break };
            last = Some(key.clone());
            for (key, body) in &rows {
                self.wait_until_scrub_resumes().await;
                self.check_running()?;
                if let Some((volume, offset)) = self.verify_body(pg, key, body, true).await? {
                    let corruption = self.corruption_at(CorruptionKind::Body, volume, offset);
                    self.record_corruption(Corruption { pg: Some(pg), key: key.clone(), ..corruption });
                }
                self.update_scrub_progress(|mark| {
                    mark.next = ScrubStep::Rows(pg);
                    mark.key = ScrubKey::new(key);
                })
                .await?;
            }
        }
        Ok(Some(ScrubStep::Rows(PgId(pg.0 + 1))))
    }

    /// Keys of the next rows after `last`, and where their bodies are.
    pub(crate) async fn bodies_from(
        &self,
        pg: PgId,
        last: Option<&[u8]>,
    ) -> Result<Vec<(Box<[u8]>, BodyRef)>, StoreError> {
        let mut rows: Vec<(Box<[u8]>, BodyRef)> = Vec::new();
        let from = last.map_or(Bound::Unbounded, Bound::Excluded);
        self.scan_rows(pg, from, |key, row| {
            rows.push((key.into(), row.body()));
            if rows.len() < ROWS_PER_STEP { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })
        .await?;
        Ok(rows)
    }

    /// The volume and offset at which a body is corrupt. Returns `None` if it is valid or its row
    /// no longer references it. Only reads with `is_deep` are spread over the deep pass's period.
    pub(crate) async fn verify_body(
        &self,
        pg: PgId,
        key: &[u8],
        body: &BodyRef,
        is_deep: bool,
    ) -> Result<Option<(VolumeId, u64)>, StoreError> {
        let mut bad = None;
        for _ in 0..BLOCK_READS_MAX {
            bad = match body {
                // The holders of a coded body scrub its fragments.
                BodyRef::None | BodyRef::Coded(_) => None,
                BodyRef::Inline(inline) => {
                    let begun_ns = self.0.env.mono_ns();
                    let read = self.retry_on_no_buffer(|| self.read_inline(inline)).await;
                    let took_ns = self.0.env.mono_ns() - begun_ns;
                    self.throttle_scrub(u64::from(inline.bytes), took_ns, is_deep).await;
                    read.err().map(|_| (inline.volume, inline.offset))
                }
                BodyRef::Extents(extents) => self.verify_extents(extents, is_deep).await,
            };
            if bad.is_none() {
                return Ok(None);
            }
        }
        let _held = self.resolve(pg, &[key]).await?;
        let is_named = self.row(pg, key, |row| row.is_some_and(|row| is_same_location(&row.body(), body)));
        Ok(bad.filter(|_| is_named))
    }

    /// Returns the first location in a body that fails verification. A pass may pause for days, so
    /// the space may have been reused meanwhile; the caller detects that because no row references
    /// it any more.
    async fn verify_extents(&self, body: &ExtentBody, is_deep: bool) -> Option<(VolumeId, u64)> {
        let (mut offset, mut bad) = (0, None);
        while offset < body.bytes && bad.is_none() {
            let begun_ns = self.0.env.mono_ns();
            match self.retry_on_no_buffer(|| read_extents(&self.0.volumes, body, offset, READ_BYTES)).await {
                Ok(piece) => {
                    let bytes = piece.len() as u64;
                    drop(piece);
                    offset += bytes;
                    self.throttle_scrub(bytes, self.0.env.mono_ns() - begun_ns, is_deep).await;
                }
                Err(error) => bad = Some(locate_in_body(body, &error, offset)),
            }
        }
        bad
    }

    /// Repeats a read for as long as it finds no free I/O buffer.
    pub(crate) async fn retry_on_no_buffer<T, F: Future<Output = Result<T, StoreError>>>(
        &self,
        read: impl Fn() -> F,
    ) -> Result<T, StoreError> {
        loop {
            match read().await {
                Err(StoreError::NoBuffer) => self.0.env.buf_returned().await,
                done => return done,
            }
        }
    }
}

/// The volume and offset of byte `at` of the data in `extents`. If `at` is past the end, returns
/// the location of the last extent.
fn locate_in_extents(extents: &[Extent], at: u64) -> Option<(VolumeId, u64)> {
    let place = pieces(extents, at, 1, 1).next().map(|(volume, offset, _)| (volume, offset));
    place.or_else(|| extents.last().map(|extent| (extent.volume, extent.offset)))
}

fn locate_in_body(body: &ExtentBody, error: &StoreError, offset: u64) -> (VolumeId, u64) {
    let at = match error {
        StoreError::Corrupt { block, .. } => block * body.block_bytes(),
        _ => offset,
    };
    locate_in_extents(&body.extents, at).expect("decoding checked that the extents cover the body")
}

fn is_same_location(one: &BodyRef, other: &BodyRef) -> bool {
    match (one, other) {
        (BodyRef::None, BodyRef::None) => true,
        (BodyRef::Coded(one), BodyRef::Coded(other)) => one.id == other.id,
        (BodyRef::Inline(one), BodyRef::Inline(other)) => {
            (one.id, one.volume, one.offset) == (other.id, other.volume, other.offset)
        }
        (BodyRef::Extents(one), BodyRef::Extents(other)) => {
            (one.id, &one.extents) == (other.id, &other.extents)
        }
        _ => false,
    }
}
