//! Scrubbing: everything that this core stores is read back regularly, and what does not verify is repaired or
//! reported.
//!
//! Invariant: a mismatch counts as damage only when the row, map or manifest that named the bytes still names them
//! after the read, so that no reuse of space passes for rot; a repair writes only what memory or another copy proves.
//! Runs on the owner core, as background tasks that take only their share of the device's time. The steps are in
//! `scrub_header`, `scrub_deep`, `scrub_space` and `scrub_fresh`.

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

/// At most this many findings of damage are kept to be listed; further ones are only counted.
const CORRUPTIONS_KEPT_MAX: usize = 1000;
/// Nanoseconds after which the scrub mark (how far scrubbing has come) is written to the superblock when no checkpoint does it.
const PROGRESS_SAVE_INTERVAL_NS: u64 = 3_600_000_000_000;
/// A deep pass, which verifies all that is stored, is paced to end after this many percent of its period: the rest is
/// for load and restarts.
const PASS_SHARE_PERCENT: u128 = 75;

impl<E: Env> Store<E> {
    /// Sets how scrubbing runs. This takes effect at once, also on a pass that runs.
    pub fn configure_scrub(&self, config: ScrubConfig) {
        assert!((1..=100).contains(&config.share_percent), "a share of {} percent", config.share_percent);
        self.0.scrub.config.set(config);
    }

    /// With `is_expedited` a deep pass runs as fast as its share of the device allows, else at the pace of its period.
    pub fn expedite_scrub(&self, is_expedited: bool) {
        self.0.scrub.is_expedited.set(is_expedited);
        self.0.scrub.expedited.notify_all();
    }

    /// Figures of this core's scrubbing.
    #[must_use]
    pub fn scrub_stats(&self) -> ScrubStats {
        let state = &self.0.scrub;
        let open = state.known.borrow().iter().filter(|known| !known.corruption.is_repaired).count() as u64;
        ScrubStats { open, total_bytes: self.bytes_in_use(), mark: state.mark.get(), ..state.stats.get() }
    }

    /// The damage that is known, repaired or not: at most a thousand findings.
    #[must_use]
    pub fn corruptions(&self) -> Vec<Corruption> {
        self.0.scrub.known.borrow().iter().map(|known| known.corruption.clone()).collect()
    }

    /// The number of PGs with known damage that is not repaired. Damage that belongs to no
    /// particular PG counts as one.
    #[must_use]
    pub fn corrupt_pg_count(&self) -> u64 {
        let known = self.0.scrub.known.borrow();
        let open = known.iter().filter(|known| !known.corruption.is_repaired);
        open.map(|known| known.corruption.pg).collect::<std::collections::BTreeSet<_>>().len() as u64
    }

    /// Findings of damage since the last call of this function.
    #[must_use]
    pub fn take_new_corruptions(&self) -> Vec<Corruption> {
        std::mem::take(&mut *self.0.scrub.new.borrow_mut())
    }

    /// Notes a finding of damage; the same damage counts once.
    pub(crate) fn record_corruption(&self, corruption: Corruption) {
        let state = &self.0.scrub;
        let stats = state.stats.get();
        let seen = if corruption.kind.is_shallow() { stats.shallow_passes } else { stats.deep_passes };
        let mut known = state.known.borrow_mut();
        let same = known.iter_mut().find(|known| is_same(&known.corruption, &corruption));
        let is_new = match same {
            Some(known) => {
                known.seen = seen;
                (known.corruption.volume, known.corruption.offset) = (corruption.volume, corruption.offset);
                // Damage that was repaired and is found again counts as new.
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

    /// A new finding of damage at byte `offset` of a volume.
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

    /// Bytes of this core's volumes that are in use.
    #[must_use]
    pub fn bytes_in_use(&self) -> u64 {
        self.0.own_volumes.iter().map(|volume| volume.total_bytes() - volume.free_bytes()).sum()
    }

    /// Counts the bytes that scrubbing has read, and rests as the pace demands. Under load a read takes longer, and so does the
    /// rest: scrubbing never takes more than its share of the device's time.
    pub(crate) async fn throttle_scrub(&self, bytes: u64, took_ns: u64, is_deep: bool) {
        let state = &self.0.scrub;
        state.update(|stats| {
            stats.bytes += bytes;
            stats.pass_bytes += if is_deep { bytes } else { 0 };
        });
        let config = state.config.get();
        let share_pause_ns = config.throttle().pause_ns(took_ns);
        let period_pause_ns = if is_deep && !state.is_expedited.get() {
            let pass_ns = u128::from(config.deep_ns) * PASS_SHARE_PERCENT / 100;
            // Bodies may lie on volumes of other cores, so a pass may read more than this core's volumes have in use.
            let total = self.bytes_in_use().max(state.stats.get().pass_bytes).max(1);
            let rest = pass_ns * u128::from(bytes) / u128::from(total);
            u64::try_from(rest).unwrap_or(u64::MAX)
        } else {
            0
        };
        self.0.env.sleep(share_pause_ns).await;
        if period_pause_ns > share_pause_ns {
            let expedited = state.expedited.notified();
            race(self.0.env.sleep(period_pause_ns - share_pause_ns), expedited).await;
        }
    }

    /// Moves the scrub mark (how far scrubbing has come), and writes it to the superblock when that was not done for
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
            // It is unknown now which superblock is the current one: the log fails, so that no space is freed by the wrong one.
            self.fail_log();
            return Err(error);
        }
        Ok(())
    }

    /// Adds the scrub mark (how far scrubbing has come) to a superblock that is about to be written to this core's first
    /// volume.
    pub(crate) fn with_scrub_progress(&self, info: VolumeInfo) -> VolumeInfo {
        VolumeInfo { scrub: self.0.scrub.mark.get(), ..info }
    }

    /// Fails when the store is being shut down: upkeep that is running ends then.
    pub(crate) fn check_running(&self) -> Result<(), StoreError> {
        if self.is_stopping() { Err(StoreError::Failed) } else { Ok(()) }
    }
}

/// Whether two findings are the same damage. A damaged body is the same wherever cleaning moved it.
fn is_same(one: &Corruption, other: &Corruption) -> bool {
    let is_there = (one.volume, one.offset) == (other.volume, other.offset);
    (one.kind, one.pg, &one.key) == (other.kind, other.pg, &other.key)
        && (is_there || one.kind == CorruptionKind::Body)
}
