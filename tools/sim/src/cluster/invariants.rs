//! Checks the protocol's invariants on the internal state of all drives while a cluster runs.
//! Clients would notice a violation only if the right failure followed it.
//!
//! The checks run between two steps of the simulator and change nothing on the drives.

use std::cell::{Cell, RefCell};

use stria_base::PgId;
use stria_env::sync::Notify;
use stria_pg::peering::{PeeringState, Role, epoch_of, seq_of};
use stria_placement::{ClusterMap, DriveId, PgMapping};

use crate::drive::Drive;

/// The protocol phase of one replica, without its position in the log.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Phase {
    epoch: u32,
    is_replicating: bool,
    is_active: bool,
    is_complete: bool,
}

/// The last observed state of one replica. It is kept while the drive is down.
#[derive(Clone, Copy, Default)]
struct Seen {
    phase: Phase,
    /// The last durable record.
    flushed: u64,
}

/// Everything observed about one PG so far.
struct History {
    /// The replica on each drive, starting with drive 1.
    drives: Vec<Seen>,
    /// The highest commit point seen on any drive.
    committed: u64,
    /// A lower bound of the last record whose write was acknowledged.
    acknowledged: u64,
    /// The latest epoch that had an active primary.
    active_epoch: u32,
}

/// Checks the invariants of all PGs of one cluster.
pub(crate) struct InvariantChecker {
    pgs: Vec<RefCell<History>>,
    /// For each PG: a notification of phase changes, and the drive that changed last.
    turns: Vec<(Notify, Cell<u16>)>,
}

impl InvariantChecker {
    pub fn new(drives: usize, pg_count: u16) -> Self {
        let history = || History {
            drives: vec![Seen::default(); drives],
            committed: 0,
            acknowledged: 0,
            active_epoch: 0,
        };
        Self {
            pgs: (0..pg_count).map(|_| RefCell::new(history())).collect(),
            turns: (0..pg_count).map(|_| Default::default()).collect(),
        }
    }

    /// Waits until a drive sees a new epoch of `pg`, activates it, or starts or ends a backfill.
    /// Returns that drive.
    pub(crate) async fn next_phase_change(&self, pg: PgId) -> u16 {
        let (turned, drive) = &self.turns[usize::from(pg.0)];
        turned.notified().await;
        drive.get()
    }

    /// Returns a lower bound of the record of a write to `pg` that begins now.
    pub(crate) fn next_record(&self, pg: PgId) -> u64 {
        self.pgs[usize::from(pg.0)].borrow().committed + 1
    }

    /// Records that a write with `record` or a later one was acknowledged.
    pub(crate) fn on_acknowledged(&self, pg: PgId, record: u64) {
        let mut history = self.pgs[usize::from(pg.0)].borrow_mut();
        history.acknowledged = history.acknowledged.max(record);
    }

    /// Checks the running drives, of which the first is drive 1.
    ///
    /// # Errors
    /// A description of the violated invariant.
    pub(crate) fn check(
        &self,
        map: &ClusterMap,
        drives: &[RefCell<Option<Drive>>],
        has_metadata_lease: impl Fn(DriveId) -> bool,
    ) -> Result<(), String> {
        for ((pg, history), (turned, last_drive)) in (0..).map(PgId).zip(&self.pgs).zip(&self.turns) {
            let mut history = history.borrow_mut();
            let broken = |what| format!("placement group {}: {what}", pg.0);
            for (id, drive) in (1..).map(DriveId).zip(drives) {
                let Some(drive) = &*drive.borrow() else { continue };
                let cluster =
                    drive.routers[usize::from(pg.owner(drive.shards()).0)].cluster().expect("it joined");
                let incarnation = map.drives[&id].incarnation;
                let see = |group: &PeeringState| history.see(id, incarnation, has_metadata_lease(id), group);
                if cluster.inspect(pg, see).map_err(broken)? {
                    last_drive.set(id.0);
                    turned.notify_all();
                }
            }
            history.is_found_by_next_primary(map.mapping(pg).expect("all have one")).map_err(broken)?;
            history.is_on_replicas_in_sync(map, pg).map_err(broken)?;
        }
        Ok(())
    }
}

impl History {
    /// Records and checks the state of one replica. Returns whether its phase has changed.
    fn see(
        &mut self,
        id: DriveId,
        incarnation: u64,
        has_metadata_lease: bool,
        group: &PeeringState,
    ) -> Result<bool, String> {
        let (drive, entry, log) = (id.0, group.mapping(), group.history());
        let epoch = entry.epoch;
        if group.role() != Role::Replica && (entry.primary, entry.incarnation) != (id, incarnation) {
            return Err(format!(
                "epoch {epoch} has a second primary: incarnation {incarnation} of drive {drive}"
            ));
        }
        if group.has_lease() && has_metadata_lease && epoch < self.active_epoch {
            return Err(format!(
                "drive {drive} serves epoch {epoch} after epoch {} became active",
                self.active_epoch
            ));
        }
        // A history drops only its oldest epochs.
        let lacks = |record| {
            !log.contains(record) && (0..=epoch_of(record)).any(|epoch| log.contains(seq_of(epoch, 0)))
        };
        if group.role().is_replicating() && epoch > epoch_of(self.committed) && lacks(self.committed) {
            return Err(format!("drive {drive} begins epoch {epoch} without record {:x}", self.committed));
        }
        self.committed = self.committed.max(group.committed());
        let is_active = group.role() == Role::Active;
        if is_active {
            self.active_epoch = self.active_epoch.max(epoch);
        }
        let phase = Phase {
            epoch,
            is_replicating: group.role().is_replicating(),
            is_active,
            is_complete: group.is_complete(),
        };
        // An unconfirmed drive may lack what it had flushed; a confirmed one has to have it back.
        let acknowledged = if group.is_confirmed() { 0 } else { self.drives[usize::from(drive) - 1].flushed };
        let seen = Seen { phase, flushed: group.progress().matched(id).max(acknowledged) };
        Ok(std::mem::replace(&mut self.drives[usize::from(drive) - 1], seen).phase != phase)
    }

    /// Checks that every committed record is durable on each replica from which the PG may re-form,
    /// and every acknowledged write on each replica that the tolerance counts.
    fn is_on_replicas_in_sync(&self, map: &ClusterMap, pg: PgId) -> Result<(), String> {
        let PgMapping { last_acting: replicas, in_sync, .. } = &**map.mapping(pg).expect("all have one");
        let is_behind = |id: &&DriveId| self.drives[usize::from(id.0) - 1].flushed < self.committed;
        if let Some(id) = replicas.iter().filter(is_behind).find(|id| in_sync.contains(id)) {
            return Err(format!("drive {id} is in sync without the committed record {:x}", self.committed));
        }
        let lacks = |id: &&DriveId| self.drives[usize::from(id.0) - 1].flushed < self.acknowledged;
        match replicas.iter().filter(lacks).find(|id| map.sync.is_in_sync(**id)) {
            Some(id) => Err(format!("drive {id} is in sync without record {:x}", self.acknowledged)),
            None => Ok(()),
        }
    }

    /// Checks that every committed record is durable on a majority of the replicas that the next
    /// primary would fence.
    fn is_found_by_next_primary(&self, entry: &PgMapping) -> Result<(), String> {
        let has_all = |id: &&DriveId| self.drives[usize::from(id.0) - 1].flushed >= self.committed;
        match entry.last_acting.iter().filter(has_all).count() {
            copies if copies > entry.last_acting.len() / 2 => Ok(()),
            copies => Err(format!(
                "record {:x} is committed, but only {copies} of {:?} have it",
                self.committed, entry.last_acting
            )),
        }
    }
}
