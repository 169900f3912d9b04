//! Background work of one core: checkpoints, cleaning the log, handing freed space to the core that owns its
//! volume.
//!
//! Invariant: a log segment is freed only after every core has rewritten its rows out of it. A core cleans one segment
//! and writes one checkpoint at a time, and rests before it looks for more work.

use std::{cell::Cell, collections::BTreeMap, rc::Rc};

use stria_base::VolumeId;
use stria_engine::{
    EngineError,
    calls::{GetMigrationPhase, Release, Relocate},
};
use stria_env::Env;
use stria_pg::Router;
use stria_store::{LogSegment, ScrubConfig, Store, StoreError};

use crate::scrub::{self, Pass, ScrubRequests};

/// Pause between two checks for work, nanoseconds.
const POLL_INTERVAL_NS: u64 = 250_000_000;

/// The background work of one core, until the process ends.
pub struct Maintenance<E: Env> {
    pub(crate) router: Router<E>,
    pub(crate) scrub_requests: ScrubRequests,
    is_stopped: Cell<bool>,
}

impl<E: Env> Maintenance<E> {
    /// The background work of the core of `router`, which [`Maintenance::start`] begins.
    #[must_use]
    pub fn new(router: Router<E>) -> Rc<Self> {
        Rc::new(Self { router, scrub_requests: ScrubRequests::default(), is_stopped: Cell::new(false) })
    }

    /// Begins to write checkpoints, to clean the log and to look for damage. The core accepts writes by now.
    pub fn start(self: &Rc<Self>, scrubbing: ScrubConfig) {
        self.env().spawn(self.clone().run());
        self.env().spawn(self.clone().run_checkpoints());
        scrub::start(self, scrubbing);
    }

    /// Ends the background work after its next step.
    pub fn end(&self) {
        self.is_stopped.set(true);
    }

    /// Asks for a scrub pass to begin now; a deep pass runs as fast as its share of the device allows.
    pub fn request_scrub(&self, pass: Pass) {
        self.scrub_requests.request_scrub(pass);
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.is_stopped.get()
    }

    pub(crate) fn env(&self) -> &E {
        self.router.env()
    }

    pub(crate) fn store(&self) -> &Store<E> {
        self.router.engine().store()
    }

    /// Cleans the log and gives freed space back.
    async fn run(self: Rc<Self>) {
        let (mut reported, mut last_error, mut full) = ((0, false), String::new(), FullVolumes::default());
        let (store, core) = (self.store().clone(), self.env().core().0);
        while !self.is_stopped() {
            self.env().sleep(POLL_INTERVAL_NS).await;
            release_foreign_extents(&self.router).await;
            log_write_failures(&store, core, &mut reported);
            if let Some(why) = store.expire_backup_hold() {
                tracing::warn!("core {core}: the backup that was running is given up: {why}");
            }
            store.retry_growth().await;
            log_full_volumes(&store, self.env().mono_ns(), &mut full);
            if let Some(pg) = store.page_in_candidate()
                && let Err(error) = store.page_in(pg).await
            {
                tracing::warn!("placement group {} stays out of memory: {error}", pg.0);
            }
            let Some(segment) = store.compaction_candidate() else {
                match store.defragment().await {
                    Ok(_) | Err(StoreError::Full { .. }) => {}
                    Err(_) if self.is_stopped() => {}
                    Err(error) => tracing::warn!("free space stays in pieces: {error}"),
                }
                continue;
            };
            let compacted = compact_segment(&self.router, segment).await;
            // Where changes were taken back, rows that they had replaced count again, and may lie in the segment.
            if let Err(error) = compacted
                && !matches!(error, EngineError::Store(StoreError::RolledBack))
            {
                let (number, volume) = (segment.segment, segment.volume.0);
                let why = format!("log segment {number} of volume {volume} is not cleaned: {error}");
                // The failure is logged once, because an unreadable segment stays unreadable.
                if why != last_error {
                    tracing::warn!("{why}");
                    last_error = why;
                }
                self.env().sleep(60 * POLL_INTERVAL_NS).await;
            }
        }
    }

    /// Writes checkpoints when they are due.
    async fn run_checkpoints(self: Rc<Self>) {
        let (store, core) = (self.store().clone(), self.env().core().0);
        while !self.is_stopped() {
            self.env().sleep(POLL_INTERVAL_NS).await;
            sync_migration_phase(&self.router).await;
            if !store.checkpoint_due() {
                continue;
            }
            match store.checkpoint().await {
                Ok(_) => {}
                Err(_) if self.is_stopped() => {}
                Err(error) => {
                    tracing::warn!("core {core}: no checkpoint: {error}; the log grows until one succeeds");
                }
            }
        }
    }
}

/// Tells this core's store how far all cores have come with their checkpoints, as long as rows lie on volumes of other cores.
pub async fn sync_migration_phase<E: Env>(router: &Router<E>) {
    let store = router.engine().store();
    if store.rows_are_local() {
        return;
    }
    let mut least = store.migration_phase();
    for core in router.cores() {
        // Of a core that has ended nothing more is known.
        let Ok(progress) = router.run_on(core, GetMigrationPhase).await else { return };
        least = least.min(progress);
    }
    store.set_node_migration_phase(least);
}

/// Frees a log segment of this core, after every core has rewritten its rows out of it.
///
/// # Errors
/// When a core cannot rewrite its rows: the segment stays as it is.
pub async fn compact_segment<E: Env>(router: &Router<E>, segment: LogSegment) -> Result<(), EngineError> {
    let store = router.engine().store();
    store.set_compacting(true);
    let compacted = async {
        for core in router.cores() {
            router.run_on(core, Relocate { segment }).await??;
        }
        Ok(store.free_log_segment(segment).await?)
    }
    .await;
    store.set_compacting(false);
    compacted
}

/// Gives space that this core has freed on volumes of other cores back to those.
pub async fn release_foreign_extents<E: Env>(router: &Router<E>) {
    let mut by_owner = BTreeMap::<_, Vec<_>>::new();
    for extent in router.engine().store().take_foreign_frees() {
        by_owner.entry(extent.volume.owner(router.core_count())).or_default().push(extent);
    }
    for (owner, extents) in by_owner {
        // A core that has ended finds out at its next start which space is in use.
        let _ = router.run_on(owner, Release { extents }).await;
    }
}

/// Tells the operator when writes to the log failed. `reported` is the state that the last call reported.
fn log_write_failures<E: Env>(store: &Store<E>, core: u16, reported: &mut (u64, bool)) {
    let now = (store.log_moves(), store.is_failed());
    if now.0 > reported.0 {
        tracing::warn!(
            "core {core}: a write to the log failed; it goes on in another segment, and the failed one is not used again before a restart. Look after the drive"
        );
    }
    if now.1 && !reported.1 && store.check_present().is_ok() {
        tracing::error!(
            "core {core}: the log failed; its placement groups are read-only until a restart. Look after the drive first"
        );
    }
    *reported = now;
}

/// Which volumes were reported as full, and when each was full last, monotonic nanoseconds.
#[derive(Default)]
struct FullVolumes(BTreeMap<VolumeId, u64>);

impl FullVolumes {
    /// A full volume is reported as having room again only when it has had room for this long, nanoseconds: cleaning
    /// makes room again and again, and writes take it at once.
    const HYSTERESIS_NS: u64 = 60_000_000_000;

    /// Takes note of the volumes that are full now. Returns those to report as full, and those to report as having room again.
    fn note(&mut self, full: &[VolumeId], now_ns: u64) -> (Vec<VolumeId>, Vec<VolumeId>) {
        let new = full.iter().filter(|volume| self.0.insert(**volume, now_ns).is_none()).copied().collect();
        let has_recovered = |(_, full_ns): &(&VolumeId, &u64)| now_ns - **full_ns >= Self::HYSTERESIS_NS;
        let again: Vec<VolumeId> = self.0.iter().filter(has_recovered).map(|(volume, _)| *volume).collect();
        self.0.retain(|volume, _| !again.contains(volume));
        (new, again)
    }
}

/// Tells the operator when volumes have no room for new data, and when they have it again.
fn log_full_volumes<E: Env>(store: &Store<E>, now_ns: u64, reported: &mut FullVolumes) {
    if store.is_failed() {
        // A failed store refuses all writes, whatever room its volumes have.
        return;
    }
    let (new, again) = reported.note(&store.full_volumes(), now_ns);
    for volume in new {
        tracing::warn!("{}; reads and deletions go on", StoreError::Full { volume });
    }
    for volume in again {
        tracing::info!("volume {} has room for new data again", volume.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_at_the_edge_of_full_is_reported_once() {
        const ONE: VolumeId = VolumeId(1);
        let (mut reported, second_ns) = (FullVolumes::default(), 1_000_000_000);
        assert_eq!(reported.note(&[ONE], 0), (vec![ONE], vec![]));
        for second in 1..200 {
            let full: &[VolumeId] = if second % 2 == 0 { &[ONE] } else { &[] };
            assert_eq!(reported.note(full, second * second_ns), (vec![], vec![]), "second {second}");
        }
        assert_eq!(reported.note(&[], 300 * second_ns), (vec![], vec![ONE]));
        assert_eq!(reported.note(&[ONE], 301 * second_ns), (vec![ONE], vec![]));
    }
}
