//! Scrubbing: periodically reads back everything that this shard stores, and repairs or reports
//! corruption.
//!
//! A shallow pass checks the volume headers (`scrub_header`), the runs, and the space accounting
//! (`scrub_space`). A deep pass reads the log, the runs and all bodies (`scrub_deep`).
//! `scrub_read_back` verifies a sample of recent writes.
//!
//! Invariant: a mismatch is corruption only if the bytes are still referenced after the read, so
//! reused space is never misreported. A repair writes only data that is known from memory or from
//! another copy. Runs on the owner shard, throttled to its share of the device's time.

use stria_base::VolumeId;
use stria_env::{Env, sync::race};

use crate::{
    error::StoreError,
    space::superblock::{ScrubProgress, VolumeInfo},
    store::{
        Store,
        scrub_state::{Corruption, CorruptionKind, KnownCorruption, ScrubConfig, ScrubStats},
    },
};

/// At most this many findings of corruption are kept to be listed; further ones are only counted.
const CORRUPTIONS_KEPT_MAX: usize = 1000;
/// The interval at which scrub progress is saved to the superblock if no checkpoint does so, in
/// nanoseconds.
const PROGRESS_SAVE_INTERVAL_NS: u64 = 3_600_000_000_000;
/// A deep pass is paced to finish within this percentage of its period, leaving slack for load and
/// restarts.
const PASS_SHARE_PERCENT: u128 = 75;

impl<E: Env> Store<E> {
    /// Sets the scrub configuration. It applies immediately, also to a running pass.
    pub fn configure_scrub(&self, config: ScrubConfig) {
        assert!((1..=100).contains(&config.share_percent), "a share of {} percent", config.share_percent);
        self.0.scrub.config.set(config);
    }

    /// If `is_expedited`, a deep pass runs as fast as its throttle allows. Otherwise it is spread
    /// over its period. Expediting ends a pause, because a repair may depend on the pass.
    pub fn expedite_scrub(&self, is_expedited: bool) {
        self.0.scrub.mark.update(|mark| ScrubProgress { is_expedited, ..mark });
        self.0.scrub.expedited.notify_all();
        if is_expedited {
            self.pause_scrub(false);
        }
    }

    /// Pauses the deep pass before its next log segment, PG or body, or resumes it. The pause is
    /// not stored, so a restart ends it.
    pub fn pause_scrub(&self, is_paused: bool) {
        self.0.scrub.update(|stats| stats.is_paused = is_paused);
        self.0.scrub.resumed.notify_all();
    }

    /// Waits until the deep pass is not paused.
    pub(crate) async fn wait_until_scrub_resumes(&self) {
        while self.0.scrub.stats.get().is_paused {
            self.0.scrub.resumed.notified().await;
        }
    }

    /// Statistics of this shard's scrubbing.
    #[must_use]
    pub fn scrub_stats(&self) -> ScrubStats {
        let state = &self.0.scrub;
        let open = state.known.borrow().iter().filter(|known| !known.corruption.is_repaired).count() as u64;
        ScrubStats { open, total_bytes: self.bytes_in_use(), mark: state.mark.get(), ..state.stats.get() }
    }

    /// The corruption that is known, repaired or not: at most a thousand findings.
    #[must_use]
    pub fn corruptions(&self) -> Vec<Corruption> {
        self.0.scrub.known.borrow().iter().map(|known| known.corruption.clone()).collect()
    }

    /// The number of PGs with known corruption that is not repaired. Corruption that belongs to no
    /// particular PG counts as one.
    #[must_use]
    pub fn corrupt_pg_count(&self) -> u64 {
        let known = self.0.scrub.known.borrow();
        let open = known.iter().filter(|known| !known.corruption.is_repaired);
        open.map(|known| known.corruption.pg).collect::<std::collections::BTreeSet<_>>().len() as u64
    }

    /// Findings of corruption since the last call of this function.
    #[must_use]
    pub fn take_new_corruptions(&self) -> Vec<Corruption> {
        std::mem::take(&mut *self.0.scrub.new.borrow_mut())
    }

    /// Records a finding. Repeated findings of the same corruption are counted once.
    pub(crate) fn record_corruption(&self, corruption: Corruption) {
        if let Some(pg) = corruption.pg.filter(|_| !corruption.key.is_empty()) {
            self.request_body_check(pg, &corruption.key);
        }
        let state = &self.0.scrub;
        let stats = state.stats.get();
        let seen = if corruption.kind.is_shallow() { stats.shallow_passes } else { stats.deep_passes };
        let mut known = state.known.borrow_mut();
        let same = known.iter_mut().find(|known| is_same(&known.corruption, &corruption));
        let is_new = match same {
            Some(known) => {
                known.seen = seen;
                (known.corruption.volume, known.corruption.offset) = (corruption.volume, corruption.offset);
                // Corruption that was repaired and is found again counts as new.
                std::mem::replace(&mut known.corruption.is_repaired, corruption.is_repaired)
            }
            None => {
                if known.len() < CORRUPTIONS_KEPT_MAX {
                    known.push(KnownCorruption { corruption: corruption.clone(), seen });
                }
                true
            }
        };
        drop(known);
        if !is_new {
            return;
        }
        let kind = CorruptionKind::ALL.iter().position(|kind| *kind == corruption.kind);
        let kind = kind.expect("all kinds are listed");
        state.update(|stats| {
            stats.found[kind] += 1;
            stats.repaired[kind] += u64::from(corruption.is_repaired);
        });
        let mut new = state.new.borrow_mut();
        if new.len() < CORRUPTIONS_KEPT_MAX {
            new.push(corruption);
        }
    }

    /// A new finding of corruption at byte `offset` of a volume.
    pub(crate) fn corruption_at(&self, kind: CorruptionKind, volume: VolumeId, offset: u64) -> Corruption {
        Corruption {
            kind,
            volume,
            offset,
            pg: None,
            key: Box::default(),
            is_repaired: false,
            found_ms: self.0.env.wall_ms(),
        }
    }

    /// Bytes of this shard's volumes that are in use.
    #[must_use]
    pub fn bytes_in_use(&self) -> u64 {
        self.0.own_volumes.iter().map(|volume| volume.total_bytes() - volume.free_bytes()).sum()
    }

    /// Accounts for the bytes that a scrub step read, then pauses. The pause enforces the scrub's
    /// share of the device's time, and spreads a deep pass over its period.
    pub(crate) async fn throttle_scrub(&self, bytes: u64, took_ns: u64, is_deep: bool) {
        let state = &self.0.scrub;
        state.update(|stats| stats.bytes += bytes);
        if is_deep {
            state.mark.update(|mark| ScrubProgress { pass_bytes: mark.pass_bytes + bytes, ..mark });
        }
        let config = state.config.get();
        let share_pause_ns = config.throttle().pause_ns(took_ns);
        self.0.env.sleep(share_pause_ns).await;
        // No wait may separate this check from `notified`, or a request to expedite would be lost.
        let mark = state.mark.get();
        if !is_deep || mark.is_expedited {
            return;
        }
        let pass_ns = u128::from(config.deep_ns) * PASS_SHARE_PERCENT / 100;
        // Bodies may be on volumes of other shards, so a pass may read more than this shard's
        // volumes have in use.
        let total = self.bytes_in_use().max(mark.pass_bytes).max(1);
        let period_pause_ns = pass_ns * u128::from(bytes) / u128::from(total);
        let period_pause_ns = u64::try_from(period_pause_ns).unwrap_or(u64::MAX);
        if period_pause_ns > share_pause_ns {
            race(self.0.env.sleep(period_pause_ns - share_pause_ns), state.expedited.notified()).await;
        }
    }

    /// Updates the scrub progress, and saves it to the superblock if it has not been saved for
    /// `PROGRESS_SAVE_INTERVAL_NS`.
    pub(crate) async fn update_scrub_progress(
        &self,
        change: impl FnOnce(&mut ScrubProgress),
    ) -> Result<(), StoreError> {
        let state = &self.0.scrub;
        let mut mark = state.mark.get();
        change(&mut mark);
        state.mark.set(mark);
        let now = self.0.env.mono_ns();
        if now - state.progress_saved_ns.get() < PROGRESS_SAVE_INTERVAL_NS {
            return Ok(());
        }
        state.progress_saved_ns.set(now);
        let _turn = self.0.checkpoints.lock_checkpoints().await;
        self.check_running()?;
        if self.is_failed() {
            // A failed store writes nothing any more; what can be read is still verified.
            return Ok(());
        }
        let volume = &self.0.own_volumes[0];
        if let Err(error) = volume.write_superblock(self.with_scrub_progress(volume.info())).await {
            // It is now unknown which superblock is current. Fail the log, so that no space is
            // freed based on the wrong one.
            self.fail_log();
            return Err(error);
        }
        Ok(())
    }

    /// Adds the scrub progress to a superblock that is about to be written to this shard's first
    /// volume.
    pub(crate) fn with_scrub_progress(&self, info: VolumeInfo) -> VolumeInfo {
        VolumeInfo { scrub: self.0.scrub.mark.get(), ..info }
    }

    /// Fails if the store is shutting down, which ends any running maintenance.
    pub(crate) fn check_running(&self) -> Result<(), StoreError> {
        if self.is_stopping() { Err(StoreError::Stopping) } else { Ok(()) }
    }
}

/// Whether two findings are the same corruption. A corrupt body stays the same finding if
/// compaction moves it.
pub(super) fn is_same(one: &Corruption, other: &Corruption) -> bool {
    let is_there = (one.volume, one.offset) == (other.volume, other.offset);
    (one.kind, one.pg, &one.key) == (other.kind, other.pg, &other.key)
        && (is_there || one.kind == CorruptionKind::Body)
}
