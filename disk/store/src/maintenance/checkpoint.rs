//! Checkpoints: writes the rows of this shard's PGs as runs on its own volume, while writes
//! continue.
//!
//! A checkpoint notes the current end of the log, writes one new run for each changed PG, and
//! writes a manifest that lists all live runs. A single superblock write then installs the manifest
//! and advances the replay position.
//!
//! Invariant: the manifest and runs that the superblock references are durable. Together with the
//! log after the replay position, they hold every visible row. The space of the previous checkpoint
//! is reused only after the new one is installed. Runs on the PGs' owner shard, one checkpoint at a
//! time, and yields between bounded steps.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use stria_base::PgId;
use stria_env::Env;

use crate::{
    error::StoreError,
    index::{
        manifest::{self, Entry, MANIFEST_BYTES_MAX, Manifest},
        memory::Changed,
        pg::PgState,
        pg_cell::PgCell,
        run::Run,
        view::RunView,
    },
    row::Extent,
    space::{
        map::RESERVED_LOG_SEGMENTS,
        superblock::{ManifestRef, Position, VolumeInfo, Writers},
    },
    store::{
        Store,
        checkpoints::{HeldManifest, MigrationPhase},
        cursor::CursorMode,
        merge::slows_scans,
        run_writer::{Rows, Written},
        stats::CheckpointStats,
    },
};

/// Nanoseconds between a failed checkpoint and the next attempt.
const RETRY_NS: u64 = 5_000_000_000;
/// A replay may take this many bytes of memory, however small the budget of the index is.
const REPLAY_MEMORY_MIN: u64 = 4 << 20;

/// The decisions made for a checkpoint before it copies its first row.
#[derive(Clone, Copy)]
struct CheckpointPlan {
    /// Whether all PGs of all shards are in runs, so that this checkpoint may move the replay
    /// position.
    moves: bool,
    /// The replay position after this checkpoint. Every earlier frame is published, so the rows
    /// that the checkpoint copies are at least as new as those frames.
    position: Option<Position>,
    log_bytes: u64,
    replay_memory: u64,
    at_ns: u64,
}

/// The work done so far by a checkpoint in progress.
#[derive(Default)]
struct Draft {
    entries: Vec<Entry>,
    /// Space that the checkpoint has taken so far, for runs and the manifest.
    extents: Vec<Extent>,
    /// The PGs whose changed keys the checkpoint took, and whether each had runs that an
    /// incremental run could build on. A failed checkpoint restores these keys.
    taken: Vec<(PgId, bool)>,
    /// The block indexes of this checkpoint's runs, by run id.
    views: BTreeMap<u64, Rc<RunView>>,
    /// For each PG, the number of newest runs to merge into one.
    merges: BTreeMap<PgId, usize>,
}

impl<E: Env> Store<E> {
    /// Whether a checkpoint should be written now.
    #[must_use]
    pub fn checkpoint_due(&self) -> bool {
        let state = &self.0.checkpoints;
        if self.is_failed() || self.is_stopping() || self.0.env.mono_ns() < state.retry_at_ns.get() {
            return false;
        }
        let can_move = state.reached.get() >= MigrationPhase::Covered;
        let next = match state.progress.get() {
            MigrationPhase::Opened => true,
            MigrationPhase::Covered => can_move,
            MigrationPhase::Moved => false,
        };
        let is_referenced = state.wanted.get() || state.wanted_for_memory.get() || self.has_overdue_changes();
        next || (is_referenced && can_move) || self.replay_exceeds(1) || self.is_last_chance_for_checkpoint()
    }

    /// Whether the log is about to take the last segment that a checkpoint may use, and no
    /// checkpoint has been attempted since it last took one. Compaction frees only segments that a
    /// checkpoint covers, so the volume could otherwise stay full.
    pub(crate) fn is_last_chance_for_checkpoint(&self) -> bool {
        self.0.own_volumes[0].segments_for_log(RESERVED_LOG_SEGMENTS + 2) == RESERVED_LOG_SEGMENTS + 1
            && self.0.checkpoints.attempted_in.get() < self.0.log.borrow().generation()
    }

    /// Whether a replay after a crash would exceed `factor` times one of its limits: the length of
    /// the log, which bounds its time, or half the budget of the index, which bounds its memory.
    pub(crate) fn replay_exceeds(&self, factor: u64) -> bool {
        let memory_max = (self.0.index_bytes_max.get() / 2).max(REPLAY_MEMORY_MIN);
        self.log_bytes_behind() > self.0.config.checkpoint_log_bytes.saturating_mul(factor)
            || self.0.checkpoints.replay_memory.get() > memory_max.saturating_mul(factor)
    }

    fn log_bytes_behind(&self) -> u64 {
        let state = &self.0.checkpoints;
        state.replayed_bytes.get() + self.0.log.borrow().bytes_written - state.log_bytes_at.get()
    }

    /// Whether a checkpoint is being written.
    #[must_use]
    pub fn is_checkpointing(&self) -> bool {
        self.0.checkpoints.turn.free() == 0
    }

    /// The migration phase that this shard has reached since the store was opened.
    #[must_use]
    pub fn migration_phase(&self) -> MigrationPhase {
        self.0.checkpoints.progress.get()
    }

    /// Whether every shard has reached [`MigrationPhase::Moved`]: all rows are on the volumes of
    /// the shards that own them.
    #[must_use]
    pub fn rows_are_local(&self) -> bool {
        self.0.checkpoints.reached.get() == MigrationPhase::Moved
    }

    /// Records that every shard of the drive has reached `progress`.
    pub fn set_drive_migration_phase(&self, progress: MigrationPhase) {
        let state = &self.0.checkpoints;
        state.reached.set(state.reached.get().max(progress));
        if state.reached.get() == MigrationPhase::Moved {
            for pg in self.0.pgs.iter().flatten() {
                pg.borrow_mut().tombstones = None;
            }
        }
    }

    /// Writes a checkpoint of all PGs of this shard. Returns whether there was anything to write.
    ///
    /// # Errors
    /// `Full` if the volume has no space, in which case the store continues and its log grows. Also
    /// `Failed`, `Stopping` or device errors.
    pub async fn checkpoint(&self) -> Result<bool, StoreError> {
        let _turn = self.0.checkpoints.turn.take(1).await;
        self.check_running()?;
        let was_low_on_space = self.0.checkpoints.is_low_on_space.get();
        let generation = self.0.log.borrow().generation();
        let written = match self.write_checkpoint().await {
            // There was no space to merge runs, so write only the changed rows. They are small, and
            // once they are in a run the log can be compacted.
            Err(StoreError::Full { .. }) if !was_low_on_space => self.write_checkpoint().await,
            done => done,
        };
        self.0.checkpoints.attempted_in.set(generation);
        written
    }

    /// Makes a shutdown finish quickly: no final checkpoint is written, and a running one is
    /// aborted.
    pub fn skip_shutdown_checkpoint(&self) {
        self.0.checkpoints.is_expedited.set(true);
    }

    /// Writes the last checkpoint of a clean shutdown and marks the volumes as clean. The log
    /// accepts no writes any more.
    pub(crate) async fn close_volumes(&self) -> Result<(), StoreError> {
        let _turn = self.0.checkpoints.turn.take(1).await;
        // An error is no reason to stop: without this checkpoint the next startup only replays more
        // of the log.
        if let Err(error) = self.write_checkpoint().await
            && self.is_failed()
        {
            return Err(error);
        }
        let hlc_high = self.next_hlc();
        for (nth, volume) in self.0.own_volumes.iter().enumerate() {
            let info = VolumeInfo { clean: true, hlc_high, ..volume.info() };
            volume.write_superblock(if nth == 0 { self.with_scrub_progress(info) } else { info }).await?;
        }
        Ok(())
    }

    async fn write_checkpoint(&self) -> Result<bool, StoreError> {
        if self.is_failed() {
            return Err(StoreError::Failed);
        }
        let state = &self.0.checkpoints;
        // The marks of incomplete PGs can be rewritten only while the log accepts records. After
        // that, the replay position must stay before them.
        let may_move = !self.0.log.borrow().writer_gone || !self.pgs().any(|pg| self.is_incomplete(pg));
        let moves = state.reached.get() >= MigrationPhase::Covered && may_move;
        let begin = CheckpointPlan {
            moves,
            position: if moves { self.log_end() } else { self.0.own_volumes[0].info().position },
            log_bytes: self.0.log.borrow().bytes_written,
            replay_memory: state.replay_memory.get(),
            at_ns: self.0.env.mono_ns(),
        };
        if moves {
            self.assert_replays_uncommitted(begin.position);
        }
        state.wanted.set(false);
        state.wanted_for_memory.set(false);
        if !self.has_changes(&begin) {
            // The last startup may have replayed more than the log after the replay position. Reset
            // that count, or a checkpoint would be due forever.
            state.replayed_bytes.set(0);
            state.replay_memory.set(0);
            return Ok(false);
        }
        let merges = self.merges(&state.held.borrow()[0].manifest);
        let mut draft = Draft { merges, ..Draft::default() };
        match self.write_parts(&begin, &mut draft).await {
            Ok((manifest, named)) => {
                // After an error it is unknown whether the superblock references the old or the new
                // checkpoint, so the space of neither may be reused.
                if let Err(error) = self.install_checkpoint(&begin, (manifest, named), &draft.views).await {
                    self.fail_log();
                    return Err(error);
                }
                self.count(&begin, &draft);
                Ok(true)
            }
            Err(error) => {
                self.abort_checkpoint(draft, &error);
                Err(error)
            }
        }
    }

    /// The current end of this shard's log, or the start of its oldest frame with uncommitted
    /// records. Every earlier frame is published, because no other task runs between the completion
    /// of a frame and its publication.
    fn log_end(&self) -> Option<Position> {
        let written = self
            .0
            .pgs
            .iter()
            .flatten()
            .filter_map(|pg| pg.borrow().written.front().map(|record| record.frame));
        let oldest = written.min().unwrap_or(u64::MAX);
        let mut log = self.0.log.borrow_mut();
        log.uncommitted.retain(|(frame, _)| *frame >= oldest);
        if let Some((_, begin)) = log.uncommitted.front() {
            return Some(*begin);
        }
        let Some(open_segment) = log.open_segment else { return self.0.checkpoints.ends[0] };
        let (next_seq, prev_hash) = (log.next_seq, log.prev_hash);
        Some(Position { generation: open_segment.generation, offset: open_segment.end, next_seq, prev_hash })
    }

    /// Asserts that a replay from `position` finds every uncommitted record. Runs hold only
    /// committed rows, so the log has the only copy of such a record on this drive.
    fn assert_replays_uncommitted(&self, position: Option<Position>) {
        let first_replayed = position.map_or(0, |position| position.next_seq);
        for pg in self.0.pgs.iter().flatten() {
            assert!(
                pg.borrow().written.front().is_none_or(|record| record.frame >= first_replayed),
                "a replay from frame {first_replayed} would skip an uncommitted record"
            );
        }
    }

    fn has_changes(&self, begin: &CheckpointPlan) -> bool {
        let changed = |pg: &PgCell| pg.borrow().has_changes() || slows_scans(&pg.borrow());
        let next = if begin.moves { MigrationPhase::Moved } else { MigrationPhase::Covered };
        begin.position != self.0.own_volumes[0].info().position
            || self.0.checkpoints.progress.get() < next
            || self.0.pgs.iter().flatten().any(changed)
            // The segments may hold only runs or the manifest, so that no row has changed.
            || self.is_defragmenting()
            || self.0.checkpoints.held.borrow()[0].manifest.entries.iter().any(|it| self.has_corrupt_run(it))
    }

    /// Writes the runs and the manifest, and flushes every log frame that their rows come from. The
    /// runs and the manifest themselves are flushed before the superblock is written.
    async fn write_parts(
        &self,
        begin: &CheckpointPlan,
        draft: &mut Draft,
    ) -> Result<(Manifest, ManifestRef), StoreError> {
        // The next startup skips the log before the replay position, so rewrite the backfill marks,
        // including the highest sequence number of the backfilled rows.
        for pg in self.pgs().filter(|pg| self.is_incomplete(*pg)) {
            let (last, incomplete_since) = {
                let pg = self.pg(pg).borrow();
                (pg.seq, pg.incomplete_since)
            };
            drop(self.mark(pg, last, incomplete_since));
        }
        // The marks fit into a few frames. The end mark of a backfill that just finished may also
        // be in flight.
        self.drain_log().await?;
        for pg in self.pgs() {
            if self.0.checkpoints.is_expedited.get() {
                return Err(StoreError::Stopping);
            }
            self.write_pg(pg, draft).await?;
        }
        let mut entries = std::mem::take(&mut draft.entries);
        if !begin.moves {
            // The new manifest keeps the entries for PGs of other shards: their owner shards may
            // not have written these PGs as runs yet.
            let held = self.0.checkpoints.held.borrow();
            let foreign =
                |entry: &&Entry| self.0.pgs.get(usize::from(entry.pg.0)).is_none_or(Option::is_none);
            entries.extend(held[0].manifest.entries.iter().filter(foreign).cloned());
        }
        let manifest = Manifest { hlc_high: self.next_hlc(), entries };
        let volume = &self.0.own_volumes[0];
        let bytes = manifest.encode(volume.id);
        // Each copy of the manifest is in one piece, and so in one segment.
        if bytes.len() as u64 > MANIFEST_BYTES_MAX.min(volume.geometry.segment_bytes() / 2) {
            return Err(StoreError::TooLarge { bytes: bytes.len() as u64 });
        }
        let mut offsets = [0; 2];
        for offset in &mut offsets {
            *offset = self.write_extents(&bytes, true, &mut draft.extents).await?[0].offset;
        }
        self.flush_log().await?;
        let hash = manifest::hash(volume.uuid, &bytes);
        Ok((manifest, ManifestRef { offsets, bytes: bytes.len() as u32, hash }))
    }

    /// Writes a new run of one PG: its changed rows alone, or merged with the older runs that the
    /// new run replaces, or all rows of the PG.
    async fn write_pg(&self, id: PgId, draft: &mut Draft) -> Result<(), StoreError> {
        let held = self.0.checkpoints.held.borrow()[0].manifest.entry(id).cloned();
        let (mut entry, all) = {
            let mut pg = self.pg(id).borrow_mut();
            let needs_repair = pg.state == PgState::NeedsRepair;
            // If the PG's changed rows are unknown, the new run cannot build on the runs in the
            // manifest. Either another volume has newer runs, or these runs are corrupt.
            let kept = held.filter(|_| pg.changed.is_some());
            let is_kept = kept.is_some();
            let runs = kept.map(|entry| entry.runs).unwrap_or_default();
            let pg_seq = pg.watermark.committed();
            let mut entry = Entry { pg: id, needs_repair, version: pg.version + 1, pg_seq, runs };
            let is_unchanged = pg.changed.as_ref().map_or(pg.seq == 0 && !needs_repair, Changed::is_empty);
            if is_unchanged && !draft.merges.contains_key(&id) {
                entry.version = pg.version;
                draft.entries.extend(is_kept.then_some(entry));
                return Ok(());
            }
            let all = pg.changed.is_none();
            draft.taken.push((id, pg.changed.is_some()));
            pg.taken = pg.changed.replace(Changed::default());
            (entry, all)
        };
        let merged = if all { entry.runs.len() } else { draft.merges.get(&id).copied().unwrap_or(0) };
        let rows = match merged {
            _ if all => Rows::All,
            0 => Rows::Changed,
            count if count == entry.runs.len() && self.is_resident(id) => Rows::All,
            count if count == entry.runs.len() => Rows::Merged(CursorMode::Rows),
            count => Rows::Merged(CursorMode::Newest(count)),
        };
        let written = self.write_run(id, rows, &mut draft.extents).await.inspect_err(|error| {
            // If the PG is resident, the next attempt does not need the unreadable run.
            if matches!((rows, error), (Rows::Merged(_), StoreError::Corrupt { .. } | StoreError::Io { .. }))
            {
                self.replace_runs(id);
            }
        })?;
        entry.runs.drain(..merged);
        if let Some(Written { run, view }) = written {
            draft.views.insert(run.id, Rc::new(view));
            entry.runs.insert(0, run);
        }
        draft.entries.push(entry);
        Ok(())
    }

    /// Makes a written checkpoint the current one, by one write of the superblock, and frees the
    /// space of the previous checkpoint.
    async fn install_checkpoint(
        &self,
        begin: &CheckpointPlan,
        (manifest, named): (Manifest, ManifestRef),
        views: &BTreeMap<u64, Rc<RunView>>,
    ) -> Result<(), StoreError> {
        let volume = &self.0.own_volumes[0];
        let info = volume.info();
        let writers = if begin.moves { Writers::Shards(self.0.config.shards) } else { info.writers };
        let (position, hlc_high) = (begin.position, manifest.hlc_high);
        volume
            .write_superblock(self.with_scrub_progress(VolumeInfo {
                position,
                manifest: Some(named),
                writers,
                hlc_high,
                // `lost` identifies the PGs that a lost manifest may have listed. Keep it until all
                // PGs are in runs, because other shards may still have to record which PGs need
                // repair.
                lost: if begin.moves { Writers::None } else { info.lost },
                ..info
            }))
            .await?;
        volume.run_bytes.set(manifest.run_bytes());
        let gone = self.replace_held(0, HeldManifest { manifest, named: Some(named) });
        self.replace_views(views);
        // A replaced run keeps its space until every read that began before has ended.
        self.0.pins.runs.wait_for_readers().await;
        volume.free(&gone);
        self.trim();
        if begin.moves {
            volume.needs_full_replay.set(false);
            self.retire_other_volumes().await?;
        }
        Ok(())
    }

    /// Retires the manifests and logs of all volumes but the first, so that startup no longer reads
    /// them. They were written by shards that no longer exist, and all their rows are now in runs
    /// on other volumes.
    async fn retire_other_volumes(&self) -> Result<(), StoreError> {
        for (nth, volume) in self.0.own_volumes.iter().enumerate().skip(1) {
            let (info, position) = (volume.info(), self.0.checkpoints.ends[nth]);
            if info.manifest.is_some() || info.lost != Writers::None || info.position != position {
                let none = VolumeInfo {
                    position,
                    manifest: None,
                    writers: Writers::None,
                    lost: Writers::None,
                    ..info
                };
                volume.write_superblock(none).await?;
                volume.needs_full_replay.set(false);
                volume.free(&self.replace_held(nth, HeldManifest::default()));
            }
        }
        Ok(())
    }

    /// Makes `next` the manifest of the nth volume of this shard. Returns the space that only the
    /// previous manifest and its runs took.
    fn replace_held(&self, nth: usize, next: HeldManifest) -> Vec<Extent> {
        let (volume, mut gone) = (&self.0.own_volumes[nth], Vec::new());
        let before = std::mem::take(&mut self.0.checkpoints.held.borrow_mut()[nth]);
        let kept: BTreeSet<u64> = next.manifest.runs().map(|run| run.id).collect();
        for run in before.manifest.runs().filter(|run| !kept.contains(&run.id)) {
            gone.extend_from_slice(&run.extents);
        }
        if let Some(named) = before.named {
            gone.extend(named.extents(volume.id));
        }
        for entry in &next.manifest.entries {
            if let Some(Some(pg)) = self.0.pgs.get(usize::from(entry.pg.0)) {
                pg.borrow_mut().version = entry.version;
            }
        }
        self.0.checkpoints.held.borrow_mut()[nth] = next;
        gone
    }

    /// Switches the PGs to the runs of the new checkpoint. Paged PGs evict the rows that these runs
    /// contain.
    fn replace_views(&self, new: &BTreeMap<u64, Rc<RunView>>) {
        let held = self.0.checkpoints.held.borrow();
        for entry in &held[0].manifest.entries {
            let Some(Some(pg)) = self.0.pgs.get(usize::from(entry.pg.0)) else { continue };
            let mut pg = pg.borrow_mut();
            let old = pg.pages.views.clone();
            let is_same = old.iter().map(|view| view.run.id).eq(entry.runs.iter().map(|run| run.id));
            if !is_same {
                let known =
                    |id: u64| new.get(&id).or_else(|| old.iter().find(|view| view.run.id == id)).cloned();
                let views: Option<Vec<_>> = entry.runs.iter().map(|run| known(run.id)).collect();
                assert!(
                    views.is_some() || !pg.pages.is_paged,
                    "every run of a paged PG has an index in memory"
                );
                pg.pages.views = Rc::new(views.unwrap_or_default());
                pg.pages.version += 1;
            }
            if pg.pages.is_paged {
                pg.page_out();
            }
            pg.taken = None;
        }
    }

    fn count(&self, begin: &CheckpointPlan, draft: &Draft) {
        let state = &self.0.checkpoints;
        let done = if begin.moves { MigrationPhase::Moved } else { MigrationPhase::Covered };
        state.progress.set(state.progress.get().max(done));
        state.replayed_bytes.set(0);
        state.log_bytes_at.set(begin.log_bytes);
        state.replay_memory.update(|sum| sum - begin.replay_memory);
        state.is_low_on_space.set(false);
        state.begun_ns.set(begin.at_ns);
        let mut stats = state.stats.get();
        stats.count += 1;
        stats.last_ns = self.0.env.mono_ns() - begin.at_ns;
        stats.bytes_written += draft.extents.iter().map(|extent| u64::from(extent.bytes)).sum::<u64>();
        state.stats.set(stats);
    }

    /// Undoes a failed checkpoint: frees its space and marks its keys as changed again.
    fn abort_checkpoint(&self, draft: Draft, error: &StoreError) {
        self.0.own_volumes[0].free(&draft.extents);
        for (pg, had_runs) in draft.taken {
            let mut pg = self.pg(pg).borrow_mut();
            let (before, since) = (pg.taken.take(), pg.changed.take());
            if let (true, Some(mut before), Some(since)) = (had_runs, before, since) {
                before.extend(&since);
                pg.changed = Some(before);
            }
        }
        let state = &self.0.checkpoints;
        state.is_low_on_space.set(matches!(error, StoreError::Full { .. }));
        state.retry_at_ns.set(self.0.env.mono_ns() + RETRY_NS);
        let mut stats = state.stats.get();
        stats.failed += 1;
        state.stats.set(stats);
    }

    /// The extents of the last checkpoint on each volume of this shard: the manifest copies and the
    /// runs of each PG. For tests that inspect the disk.
    #[must_use]
    pub fn checkpoint_extents(&self) -> (Vec<Extent>, Vec<(PgId, Extent)>) {
        let held = self.0.checkpoints.held.borrow();
        let (mut manifests, mut runs) = (Vec::new(), Vec::new());
        for (held, volume) in held.iter().zip(&self.0.own_volumes) {
            manifests.extend(held.named.iter().flat_map(|named| named.extents(volume.id)));
            for entry in &held.manifest.entries {
                let extents = entry.runs.iter().flat_map(|run| &run.extents);
                runs.extend(extents.map(|extent| (entry.pg, *extent)));
            }
        }
        (manifests, runs)
    }

    /// All space that runs and manifests of this shard take.
    pub(crate) fn checkpoint_extents_all(&self) -> Vec<Extent> {
        let (manifests, runs) = self.checkpoint_extents();
        runs.into_iter().map(|(_, extent)| extent).chain(manifests).collect()
    }

    /// The manifest of this shard's own volume.
    pub(crate) fn own_manifest(&self) -> Manifest {
        self.0.checkpoints.held.borrow()[0].manifest.clone()
    }

    /// The location and encoded bytes of the nth volume's manifest, or `None` if there is none to
    /// compare against.
    pub(crate) fn held_manifest(&self, nth: usize) -> Option<(ManifestRef, Vec<u8>)> {
        let held = self.0.checkpoints.held.borrow();
        let named = held[nth].named?;
        let volume = &self.0.own_volumes[nth];
        let bytes = held[nth].manifest.encode(volume.id);
        // This release may encode the manifest in other bytes than the earlier release that wrote
        // it. Scrubbing leaves such a manifest alone until a checkpoint replaces it.
        (manifest::hash(volume.uuid, &bytes) == named.hash).then_some((named, bytes))
    }

    /// The first PG, from `from` on, that any manifest of this shard references, with all its runs;
    /// `None` when there is no such PG.
    pub(crate) fn held_runs(&self, from: PgId) -> Option<(PgId, Vec<Run>)> {
        let held = self.0.checkpoints.held.borrow();
        let entries = || held.iter().flat_map(|held| &held.manifest.entries);
        let pg = entries().map(|entry| entry.pg).filter(|pg| *pg >= from).min()?;
        let of = entries().filter(|entry| entry.pg == pg);
        Some((pg, of.flat_map(|entry| entry.runs.iter().cloned()).collect()))
    }

    /// Whether a manifest of this shard references a run.
    pub(crate) fn holds_run(&self, id: u64) -> bool {
        self.0.checkpoints.held.borrow().iter().any(|held| held.manifest.runs().any(|run| run.id == id))
    }

    /// Requests a checkpoint that rewrites a PG whose runs are corrupt. Returns false if the PG is
    /// not fully in memory either.
    pub(crate) fn replace_runs(&self, pg: PgId) -> bool {
        let Some(Some(state)) = self.0.pgs.get(usize::from(pg.0)) else { return false };
        let mut state = state.borrow_mut();
        if state.keeps_runs || state.pages.is_paged {
            return false;
        }
        state.changed = None;
        self.0.checkpoints.wanted.set(true);
        true
    }

    /// Computes the statistics of this shard's checkpoints.
    pub(crate) fn checkpoint_stats(&self) -> CheckpointStats {
        let state = &self.0.checkpoints;
        let mut stats = state.stats.get();
        for held in state.held.borrow().iter() {
            stats.runs += held.manifest.runs().count() as u64;
            stats.run_bytes += held.manifest.run_bytes();
            stats.run_bytes += held.named.map_or(0, |named| 2 * u64::from(named.bytes));
        }
        stats.position_age_ns = self.0.env.mono_ns() - state.begun_ns.get();
        stats.log_bytes = self.log_bytes_behind();
        stats
    }
}
