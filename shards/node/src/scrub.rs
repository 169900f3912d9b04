//! Scrubbing as background work of one core: runs deep and light passes at their pace, reads fresh writes back, and logs the
//! damage that these find.
//!
//! Invariant: damage is logged once, with the remedy; the store decides what is damage, nothing here does. Runs on each data
//! core, as three background tasks that give way to all other work on the device.

use std::{cell::Cell, rc::Rc};

use stria_base::PgId;
use stria_engine::{EngineError, calls::GetReferencedSpace};
use stria_env::{
    Env,
    sync::{Notify, race},
};
use stria_store::{Corruption, CorruptionKind, PgState, ScrubConfig, Store, StoreError};

use crate::maintenance::Maintenance;

/// Pause between two checks for work, nanoseconds.
const POLL_INTERVAL_NS: u64 = 1_000_000_000;
const NS_PER_S: u64 = 1_000_000_000;
/// Pause after an error of the device, nanoseconds.
const RETRY_NS: u64 = 60 * NS_PER_S;

/// A kind of scrub pass that an operator can ask for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pass {
    /// Verifies the runs and the copies of superblock, device map and manifest, and compares the space in use with the rows.
    Shallow,
    /// Reads back and verifies every stored byte.
    Deep,
}

/// Scrub passes that an operator asked this core for.
#[derive(Default)]
pub(crate) struct ScrubRequests {
    shallow: Cell<bool>,
    deep: Cell<bool>,
    changed: Notify,
}

impl ScrubRequests {
    /// Asks for a pass to begin now; a deep pass runs as fast as its share of the device allows.
    pub fn request_scrub(&self, pass: Pass) {
        match pass {
            Pass::Shallow => self.shallow.set(true),
            Pass::Deep => self.deep.set(true),
        }
        self.changed.notify_all();
    }
}

/// Starts the scrub tasks of this core, unless its volume is missing.
pub(crate) fn start<E: Env>(maintenance: &Rc<Maintenance<E>>, config: ScrubConfig) {
    let store = maintenance.store();
    store.configure_scrub(config);
    if store.check_present().is_err() {
        return;
    }
    for pg in store.pgs().filter(|pg| store.pg_state(*pg) == PgState::NeedsRepair) {
        tracing::error!(
            "placement group {} needs repair: an acknowledged write may be lost. It is read-only. Stop the server, run `stria fsck`, then `stria fsck --repair`; docs/integrity.md says what each remedy costs",
            pg.0
        );
    }
    maintenance.env().spawn(watch_requests(maintenance.clone()));
    maintenance.env().spawn(deep(maintenance.clone(), config.deep_ns));
    maintenance.env().spawn(shallow(maintenance.clone(), config.shallow_ns));
    maintenance.env().spawn(read_back(maintenance.clone()));
}

/// Lets a deep pass go faster when an operator asks for one.
async fn watch_requests<E: Env>(maintenance: Rc<Maintenance<E>>) {
    while !maintenance.is_stopped() {
        let changed = maintenance.scrub_requests.changed.notified();
        if maintenance.scrub_requests.deep.take() {
            maintenance.store().expedite_scrub(true);
        }
        changed.await;
    }
}

async fn deep<E: Env>(maintenance: Rc<Maintenance<E>>, period_ns: u64) {
    let store = maintenance.store();
    while !maintenance.is_stopped() {
        // When an operator asks for a deep pass while one runs, that one is finished and no new one begins: what it has read
        // already need not be read again.
        match store.scrub_deep().await {
            Ok(()) => store.expedite_scrub(false),
            Err(error) => failed(&maintenance, "deep", &error.into()).await,
        }
        report(store);
        // A pass over a nearly empty store ends at once, so there is a pause before the next pass.
        let changed = maintenance.scrub_requests.changed.notified();
        race(maintenance.env().sleep(POLL_INTERVAL_NS.max(period_ns / 1000)), changed).await;
    }
}

async fn shallow<E: Env>(maintenance: Rc<Maintenance<E>>, period_ns: u64) {
    let store = maintenance.store();
    while !maintenance.is_stopped() {
        let done_ms = store.scrub_stats().mark.shallow_done_ms;
        // The age is `None` when the clock was set back; a pass is due then.
        let age_ms = maintenance.env().wall_ms().checked_sub(done_ms);
        let is_due = age_ms.is_none_or(|age_ms| age_ms >= period_ns / 1_000_000);
        if is_due || maintenance.scrub_requests.shallow.take() {
            if let Err(error) = shallow_pass(&maintenance).await {
                failed(&maintenance, "light", &error).await;
            }
            report(store);
        }
        let changed = maintenance.scrub_requests.changed.notified();
        race(maintenance.env().sleep(POLL_INTERVAL_NS), changed).await;
    }
}

async fn shallow_pass<E: Env>(maintenance: &Maintenance<E>) -> Result<(), EngineError> {
    let (store, router) = (maintenance.store(), &maintenance.router);
    store.scrub_shallow().await?;
    for window in store.space_windows() {
        store.begin_space_check(window);
        let mut named = Vec::new();
        for core in router.cores() {
            match router.run_on(core, GetReferencedSpace { window }).await? {
                Ok(space) => named.push(space),
                // This core cannot read all its rows, so it is not known which space is in use: the pass ends without that
                // check.
                Err(StoreError::VolumeMissing { .. } | StoreError::Corrupt { .. }) => {
                    return Ok(store.end_scrub_shallow().await?);
                }
                Err(error) => return Err(error.into()),
            }
        }
        store.end_space_check(window, named);
    }
    Ok(store.end_scrub_shallow().await?)
}

async fn read_back<E: Env>(maintenance: Rc<Maintenance<E>>) {
    let store = maintenance.store();
    while !maintenance.is_stopped() {
        maintenance.env().sleep(POLL_INTERVAL_NS).await;
        if let Err(error) = store.read_back().await {
            failed(&maintenance, "read-back", &error.into()).await;
        }
        report(store);
    }
}

async fn failed<E: Env>(maintenance: &Maintenance<E>, what: &str, error: &EngineError) {
    if maintenance.is_stopped() {
        return;
    }
    let core = maintenance.env().core().0;
    tracing::warn!("core {core}: the {what} scrub stopped: {error}; it goes on in a minute");
    maintenance.env().sleep(RETRY_NS).await;
}

/// Logs the damage that was found since the last call.
fn report<E: Env>(store: &Store<E>) {
    for corruption in store.take_new_corruptions() {
        let line = describe(&corruption);
        if corruption.is_repaired { tracing::warn!("{line}") } else { tracing::error!("{line}") }
    }
}

/// Describes damage in one line: what it is, where it lies, and what to do.
#[must_use]
pub fn describe(corruption: &Corruption) -> String {
    let what = match corruption.kind {
        CorruptionKind::Superblock => "a copy of the superblock does not verify",
        CorruptionKind::Map => "a slot of the device map does not verify",
        CorruptionKind::Manifest => "a copy of the manifest does not verify",
        CorruptionKind::Log => "a frame of the log does not verify",
        CorruptionKind::Run => "a block of a run does not verify",
        CorruptionKind::Body => "a body does not verify",
        CorruptionKind::ReadBack => "an acknowledged write is not what the device gives back",
        CorruptionKind::SpaceFree => "a row names space that counts as free",
        CorruptionKind::SpaceShared => "two rows name the same space",
        CorruptionKind::SpaceLeaked => "space is in use and no row names it",
    };
    let remedy = match (corruption.kind, corruption.is_repaired) {
        (CorruptionKind::Run, true) => "a checkpoint writes it anew from memory",
        (_, true) => "written again from what is known to be right",
        (CorruptionKind::Log, _) => {
            "rows it made are in memory and in the next checkpoint; bodies in it are named apart"
        }
        (CorruptionKind::Body, _) => {
            "it is never served: write the object again, or restore it from a backup"
        }
        (CorruptionKind::ReadBack, _) => {
            "the drive loses writes: replace it; the object can no longer be trusted"
        }
        (CorruptionKind::Run, _) => {
            "the placement group is read-only already: stop the server and run `stria fsck`"
        }
        (CorruptionKind::SpaceLeaked, _) => "nothing is lost; a restart gives the space back",
        _ => "stop the server and run `stria fsck`, which names the objects",
    };
    let mut line = format!("scrub: {what} (volume {}, offset {}", corruption.volume.0, corruption.offset);
    if let Some(PgId(pg)) = corruption.pg {
        line.push_str(&format!(", placement group {pg}"));
    }
    if !corruption.key.is_empty() {
        line.push_str(&format!(", row {}", hex(&corruption.key)));
    }
    line + "); " + remedy
}

/// Bytes as text, two hex digits for each.
#[must_use]
pub fn hex(bytes: &[u8]) -> String {
    const_hex::encode(bytes)
}
