//! Scrubbing in the simulator: a pass at any time finds no corruption where there is none, and
//! finds the corruption that there is.
//!
//! Invariant: one fault for each seed. Runs on the simulator's thread.

use std::rc::Rc;

use stria_base::{PgId, VolumeId, units::align_up};
use stria_env::Env;
use stria_store::{Corruption, CorruptionKind, Extent, StoreError, SyncPolicy};

use crate::{drive::Drive, oplog, store::Run, store::clients::Boot, store::corruption};

/// A little more than the twelve hours after which scrubbing reports space that is in use and that
/// no row references.
const LONG_NS: u64 = 13 * 3_600_000_000_000;

impl Drive {
    /// A light and a deep pass on all shards.
    ///
    /// # Errors
    /// An error of any shard.
    pub async fn scrub(&self) -> Result<(), StoreError> {
        for store in &self.stores {
            store.scrub_shallow(&mut PgId(0)).await?;
            match self.check_space(store).await {
                Err(StoreError::Corrupt { .. }) => {}
                checked => checked?,
            }
            store.end_scrub_shallow().await?;
            store.scrub_deep().await?;
            store.read_back().await?;
        }
        Ok(())
    }

    /// Checks the volumes of one shard against the rows that may reference them.
    ///
    /// # Errors
    /// An error of any shard.
    pub async fn check_space(
        &self,
        store: &stria_store::Store<crate::world::SimEnv>,
    ) -> Result<(), StoreError> {
        let collect = async {
            let mut spaces = Vec::new();
            for shard in store.space_check_shards() {
                let other = &self.stores[usize::from(shard.0)];
                spaces.push(other.referenced_space(store.env().shard()).await?);
            }
            Ok(spaces)
        };
        store.check_space(collect).await
    }

    fn new_damage(&self) -> Vec<Corruption> {
        self.stores.iter().flat_map(stria_store::Store::take_new_corruptions).collect()
    }
}

impl Boot {
    /// Whether everything on the disks must verify, because no faults are simulated and bodies are
    /// flushed before their rows.
    fn is_sound(&self) -> bool {
        let faults = self.plan.faults;
        let fails = faults.write_error_one_in + faults.flush_error_one_in + faults.read_error_one_in;
        fails == 0 && self.plan.sync == SyncPolicy::Always
    }

    /// Scrubs until the drive stops.
    pub async fn scrubs(self: Rc<Self>) {
        loop {
            // With longer pauses between operations, passes are rarer, too, so that there are about
            // as many.
            let pause = self.rng(|rng| rng.between(1_000_000, 150_000_000)) * self.plan.pause_factor;
            self.drive.envs[0].sleep(pause).await;
            oplog::record(self.world().now_ns(), "scrub", [0; 4]);
            // An error comes from a failed read, or because the drive stops. The clients check
            // both.
            let _ = self.drive.scrub().await;
            let found = self.drive.new_damage();
            assert!(
                !self.is_sound() || found.is_empty(),
                "scrub found corruption that was not injected: {found:?}"
            );
        }
    }
}

/// Corrupts one thing on a disk while the drive runs, and expects the next pass to find it, and to
/// repair it if that is possible.
pub(crate) fn run(run: &mut Run, drive: Drive) {
    let boot = corruption::live(run, drive);
    corruption::checkpoint_all(run, &boot.drive);
    if boot.drive.stores.iter().any(|store| store.is_failed() || !store.rows_are_local()) || !boot.is_sound()
    {
        return;
    }
    pass(run, &boot.drive);
    sleep_long(run, &boot.drive);
    // The log is now quiet, and its compaction must not remove what is corrupted below.
    corruption::checkpoint_all(run, &boot.drive);
    pass(run, &boot.drive);
    let found = boot.drive.new_damage();
    assert!(found.is_empty(), "scrub found corruption that was not injected: {found:?}");
    let kind = run.world().rng(|rng| rng.below(7));
    let Some((kind, volume, offset)) = inject_corruption(run, &boot, kind) else { return };
    run.note(kind.name(), offset);
    pass(run, &boot.drive);
    let found = boot.drive.new_damage();
    assert!(found.iter().any(|one| one.kind == kind && one.volume == volume), "missed {kind:?}: {found:?}");
    // A corrupt run can be written again only if the rows of its PG are in memory.
    let is_kept = |one: &Corruption| one.pg.is_none_or(|pg| boot.drive.store_of(pg).is_resident(pg));
    let repairs = match kind {
        CorruptionKind::Superblock | CorruptionKind::Map | CorruptionKind::Manifest => true,
        CorruptionKind::Run => found.iter().all(is_kept),
        _ => false,
    };
    let of_kind = |one: &&Corruption| one.kind == kind;
    assert!(found.iter().filter(of_kind).all(|one| one.is_repaired == repairs), "{found:?}");
    // Nothing more can be checked when space in use counts as free, because the next write may take
    // it, or when there may be no new run for lack of space or of the rows.
    if kind == CorruptionKind::SpaceFree || run.plan.is_small || (kind == CorruptionKind::Run && !repairs) {
        return;
    }
    corruption::checkpoint_all(run, &boot.drive);
    pass(run, &boot.drive);
    let again = boot.drive.new_damage();
    assert!(again.is_empty(), "found once more: {again:?}");
    let open: u64 = boot.drive.stores.iter().map(|store| store.scrub_stats().open).sum();
    assert_eq!(open == 0, repairs, "{open} things are damaged after the repair");
}

fn pass(run: &Run, drive: &Drive) {
    // Space freed on volumes of other shards waits for maintenance, which does not run here.
    let giving = drive.clone();
    run.world().run(async move { giving.exchange_frees().await }).expect("it ends");
    let drive = drive.clone();
    let passing = async move { drive.scrub().await };
    run.world().run(passing).expect("a pass ends").expect("nothing fails");
}

fn sleep_long(run: &Run, drive: &Drive) {
    let sleeping = drive.envs[0].sleep(LONG_NS);
    run.world().run(sleeping).expect("it ends");
}

/// Corrupts one thing. Returns what it is and where, or `None` if there is nothing of this kind.
fn inject_corruption(run: &mut Run, boot: &Rc<Boot>, kind: u64) -> Option<(CorruptionKind, VolumeId, u64)> {
    let drive = &boot.drive;
    let volume = VolumeId(run.world().rng(|rng| rng.below(u64::from(drive.shards()))) as u16);
    let (manifests, runs) = drive.owner_of(volume).checkpoint_extents();
    match kind {
        0 => {
            let (offset, bytes) = run.world().rng(|rng| *rng.pick(&corruption::PAGES));
            corruption::flip(run, volume, offset, bytes as u32);
            let is_map = (1 << 20..3 << 20).contains(&offset);
            Some((if is_map { CorruptionKind::Map } else { CorruptionKind::Superblock }, volume, offset))
        }
        1 | 2 => {
            let extents = if kind == 1 { manifests } else { runs.into_iter().map(|(_, at)| at).collect() };
            if extents.is_empty() {
                return None;
            }
            let extent = run.world().rng(|rng| *rng.pick(&extents));
            corruption::flip(run, extent.volume, extent.offset, extent.bytes);
            let kind = if kind == 1 { CorruptionKind::Manifest } else { CorruptionKind::Run };
            Some((kind, extent.volume, extent.offset))
        }
        3 | 4 => {
            let victim = corruption::victim(run, boot, false, kind == 3)?;
            corruption::flip(run, victim.volume, victim.offset, victim.bytes);
            Some((CorruptionKind::Body, victim.volume, victim.offset))
        }
        5 => {
            let store = drive.owner_of(volume).clone();
            let granted = async move { store.allocate(8192).await };
            let grant = run.world().run(granted).expect("it ends").ok()?;
            pass(run, drive);
            sleep_long(run, drive);
            Some((CorruptionKind::SpaceLeaked, grant.extents[0].volume, grant.extents[0].offset))
        }
        _ => {
            let victim = corruption::victim(run, boot, false, true)?;
            let bytes = align_up(u64::from(victim.bytes), 4096) as u32;
            let extent = Extent { volume: victim.volume, offset: victim.offset, bytes };
            drive.owner_of(extent.volume).release(vec![extent]);
            Some((CorruptionKind::SpaceFree, extent.volume, extent.offset))
        }
    }
}
