//! Runs deep scrubs, shallow scrubs and read-back checks as background jobs, and logs the
//! corruption that they find.
//!
//! The store decides what counts as corruption. This module logs each finding once, together with
//! its remedy. Runs on every shard.

use std::rc::Rc;

use stria_base::{PgId, Throttle};
use stria_engine::keys::{RESERVED_BUCKET, RowKind};
use stria_engine::{EngineError, calls::GetReferencedSpace};
use stria_env::Env;
use stria_store::{Corruption, CorruptionKind, PgState, ScrubConfig, Store, StoreError};

use crate::{
    jobs::{Job, JobError, Priority, Schedule},
    maintenance::Maintenance,
};

/// Interval at which scrub jobs check for work, in nanoseconds.
const POLL_INTERVAL_NS: u64 = 1_000_000_000;
/// Delay after a device error, in nanoseconds.
const RETRY_NS: u64 = 60_000_000_000;

/// A kind of scrub pass that an operator can request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pass {
    /// Verifies the runs and all copies of the superblock, device map and manifest, and checks the
    /// allocated space against the rows.
    Shallow,
    /// Reads and verifies every stored byte.
    Deep,
}

impl Pass {
    /// Returns the name of its job.
    #[must_use]
    pub fn job_name(self) -> &'static str {
        match self {
            Self::Shallow => "shallow-scrub",
            Self::Deep => "deep-scrub",
        }
    }
}

/// Starts the scrub jobs of this shard, unless its volume is missing.
pub(crate) fn start<E: Env>(maintenance: &Rc<Maintenance<E>>, config: ScrubConfig) {
    let store = maintenance.store();
    store.configure_scrub(config);
    if store.check_present().is_err() {
        return;
    }
    let cluster = maintenance.router.cluster();
    let is_recovering =
        |pg| cluster.and_then(|cluster| cluster.pg_status(pg)).is_some_and(|pg| !pg.is_complete);
    for pg in
        store.object_pgs().filter(|pg| store.pg_state(*pg) == PgState::NeedsRepair && !is_recovering(*pg))
    {
        tracing::error!(
            "placement group {} needs repair and is read-only: an acknowledged write may be lost. Stop the server, run `stria fsck`, then `stria fsck --repair`; docs/how-to/recover-from-failures.md explains the consequences of each remedy",
            pg.0
        );
    }
    for pass in [Pass::Deep, Pass::Shallow] {
        maintenance.scheduler().add(ScrubJob {
            maintenance: maintenance.clone(),
            config,
            pass,
            interrupted: None,
        });
    }
    maintenance.scheduler().add(ReadBackJob { maintenance: maintenance.clone(), has_loaded_findings: false });
}

/// Performs one scrub pass per run.
struct ScrubJob<E: Env> {
    maintenance: Rc<Maintenance<E>>,
    config: ScrubConfig,
    pass: Pass,
    /// The position of the last shallow pass, if that has failed.
    interrupted: Option<ShallowProgress>,
}

/// The position of a shallow pass in the runs.
struct ShallowProgress {
    begun_ns: u64,
    next_pg: PgId,
}

impl<E: Env> Job for ScrubJob<E> {
    fn name(&self) -> &'static str {
        self.pass.job_name()
    }

    fn priority(&self) -> Priority {
        Priority::Background
    }

    fn budget(&self) -> Throttle {
        self.config.throttle()
    }

    fn schedule(&self) -> Schedule {
        let interval_ns = match self.pass {
            Pass::Shallow => POLL_INTERVAL_NS,
            // A deep pass spreads itself over its period, but finishes at once on a nearly empty
            // store.
            Pass::Deep => POLL_INTERVAL_NS.max(self.config.deep_ns / 1000),
        };
        // A pass over a volume that was just formatted would verify nothing, yet count as the last.
        let store = self.maintenance.store();
        let mark = store.scrub_stats().mark;
        let is_first = self.pass == Pass::Deep && mark.deep_begun_ms == 0 && mark.deep_done_ms == 0;
        let is_new = is_first && store.stats().rows == 0;
        Schedule { initial_delay_ns: if is_new { interval_ns } else { 0 }, interval_ns, retry_ns: RETRY_NS }
    }

    fn is_due(&self) -> bool {
        if self.pass == Pass::Deep || self.maintenance.is_shallow_scrub_requested.get() {
            return true;
        }
        let store = self.maintenance.store();
        // The age is `None` if the clock was set back. A pass is due in that case too.
        let age_ms = store.wall_ms().checked_sub(store.scrub_stats().mark.shallow_done_ms);
        age_ms.is_none_or(|age_ms| age_ms >= self.config.shallow_ns / 1_000_000)
    }

    async fn run(&mut self) -> Result<(), JobError> {
        let store = self.maintenance.store();
        let result = match self.pass {
            Pass::Deep => store.scrub_deep().await.map(|()| store.expedite_scrub(false)).map_err(Into::into),
            Pass::Shallow => {
                let is_requested = self.maintenance.is_shallow_scrub_requested.take();
                let now_ns = store.env().mono_ns();
                // All runs are verified on request, and once per period even if no pass ends.
                let mut progress = match self.interrupted.take() {
                    Some(last) if !is_requested && now_ns - last.begun_ns < self.config.shallow_ns => last,
                    _ => ShallowProgress { begun_ns: now_ns, next_pg: PgId(0) },
                };
                let result = shallow_pass(&self.maintenance, &mut progress.next_pg).await;
                self.interrupted = result.is_err().then_some(progress);
                result
            }
        };
        report(store);
        Ok(result?)
    }
}

async fn shallow_pass<E: Env>(maintenance: &Maintenance<E>, next_pg: &mut PgId) -> Result<(), EngineError> {
    let (store, router) = (maintenance.store(), &maintenance.router);
    store.scrub_shallow(next_pg).await?;
    let collect = async {
        let mut spaces = Vec::new();
        for shard in store.space_check_shards() {
            spaces.push(router.run_on(shard, GetReferencedSpace { owner: store.env().shard() }).await??);
        }
        Ok(spaces)
    };
    match store.check_space(collect).await {
        // If a shard cannot read all its rows, the pass ends without the space check.
        Ok(()) | Err(EngineError::Store(StoreError::VolumeMissing { .. } | StoreError::Corrupt { .. })) => {
            Ok(store.end_scrub_shallow().await?)
        }
        Err(error) => Err(error),
    }
}

/// Reads back a sample of recent writes, and has the data verified that clients could not read. It
/// also logs new findings, and keeps the open ones across restarts.
struct ReadBackJob<E: Env> {
    maintenance: Rc<Maintenance<E>>,
    has_loaded_findings: bool,
}

impl<E: Env> Job for ReadBackJob<E> {
    fn name(&self) -> &'static str {
        "read-back"
    }

    fn priority(&self) -> Priority {
        Priority::Background
    }

    fn budget(&self) -> Throttle {
        // The sampling rate already bounds this work.
        Throttle::UNLIMITED
    }

    fn schedule(&self) -> Schedule {
        Schedule { retry_ns: RETRY_NS, ..Schedule::every(POLL_INTERVAL_NS) }
    }

    async fn run(&mut self) -> Result<(), JobError> {
        let store = self.maintenance.store();
        if !std::mem::replace(&mut self.has_loaded_findings, true) && store.load_findings().await {
            self.maintenance.is_shallow_scrub_requested.set(true);
        }
        if store.take_run_check() {
            self.maintenance.is_shallow_scrub_requested.set(true);
        }
        let mut result = store.read_back().await;
        if self.maintenance.router.cluster().is_none() {
            result = result.and(store.check_queued_bodies().await);
        }
        report(store);
        Ok(store.save_findings().await.and(result)?)
    }
}

/// Logs the corruption found since the last call.
fn report<E: Env>(store: &Store<E>) {
    for corruption in store.take_new_corruptions() {
        let line = describe(&corruption);
        if corruption.is_repaired { tracing::warn!("{line}") } else { tracing::error!("{line}") }
    }
}

/// Describes a finding in one line: the kind of corruption, its location, and the remedy.
#[must_use]
pub fn describe(corruption: &Corruption) -> String {
    let (volume, offset) = (corruption.volume.0, corruption.offset);
    let fragment_prefix = [&RESERVED_BUCKET.0.to_be_bytes()[..], &[RowKind::Fragment.into()]].concat();
    if corruption.kind == CorruptionKind::Body && corruption.key.starts_with(&fragment_prefix) {
        return format!(
            "scrub: a fragment of an erasure-coded object is corrupt (volume {volume}, offset {offset}); \
             it is rebuilt from the others, or else `stria cluster damage` names the object"
        );
    }
    let what = match corruption.kind {
        CorruptionKind::Superblock => "a copy of the superblock is corrupt",
        CorruptionKind::Map => "a copy of the device map is corrupt",
        CorruptionKind::Manifest => "a copy of the manifest is corrupt",
        CorruptionKind::Log => "a WAL frame is corrupt",
        CorruptionKind::Run => "a block of an index checkpoint is corrupt",
        CorruptionKind::Body => "object data is corrupt",
        CorruptionKind::ReadBack => "the device returned wrong data for an acknowledged write",
        CorruptionKind::SpaceFree => "an index row references free space",
        CorruptionKind::SpaceShared => "two index rows reference the same space",
        CorruptionKind::SpaceLeaked => "allocated space is not referenced by any index row",
    };
    let remedy = match (corruption.kind, corruption.is_repaired) {
        (CorruptionKind::Run, true) => "the next checkpoint rewrites it",
        (_, true) => "repaired from a good copy",
        (CorruptionKind::Log, _) => {
            "its rows are in memory and the next checkpoint saves them; corrupt objects in it are reported separately"
        }
        (CorruptionKind::Body, _) => {
            "it will not be served: a cluster repairs it from another replica; otherwise upload the object again, or restore it from a backup"
        }
        (CorruptionKind::ReadBack, _) => {
            "the drive loses writes: replace it; the object can no longer be trusted"
        }
        (CorruptionKind::Run, _) => {
            "the placement group is read-only already: stop the server and run `stria fsck`"
        }
        (CorruptionKind::SpaceLeaked, _) => "nothing is lost; a restart reclaims the space",
        _ => "stop the server and run `stria fsck`, which lists the affected objects",
    };
    let mut line = format!("scrub: {what} (volume {volume}, offset {offset}");
    if let Some(PgId(pg)) = corruption.pg {
        line.push_str(&format!(", placement group {pg}"));
    }
    if !corruption.key.is_empty() {
        line.push_str(&format!(", row {}", hex(&corruption.key)));
    }
    line + "); " + remedy
}

/// Encodes bytes as lowercase hex.
#[must_use]
pub fn hex(bytes: &[u8]) -> String {
    const_hex::encode(bytes)
}
