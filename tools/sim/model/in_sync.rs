//! The steps that change the in-sync set, and the wait for metadata leases before a PG re-forms.
//!
//! Each is a change of the world in which one drive takes part. Any replica may leave the in-sync
//! set at any time, so the model covers every policy of the control plane.

use stria_pg::peering::{DriveId, PgMapping};

use crate::{
    drive::Fault,
    model::{Model, NONE, State},
    step::{EventId, WorldChange},
};

impl Model {
    /// Returns the changes that the world of `state` permits with the participation of drive `at`.
    pub fn in_sync_changes(&self, state: &State, at: usize) -> Vec<WorldChange> {
        let Some(changes_max) = self.bounds.sync_changes else { return Vec::new() };
        let (world, newest) = (self.world(state), self.newest(state));
        let is_in_sync = |drive: u8| newest.in_sync.contains(&DriveId(drive.into()));
        let mut changes = Vec::new();
        if world.sync_changes < changes_max && is_in_sync(at as u8) {
            changes.push(WorldChange::WentOutOfSync(at as u8));
        }
        if usize::from(newest.primary.0) == at {
            let members = newest.acting.iter().map(|drive| drive.0 as u8);
            let may_begin = |drive: &u8| world.sync_changes < changes_max && !is_in_sync(*drive);
            changes.extend(members.filter(may_begin).map(WorldChange::BeganRejoin));
            changes.extend(world.rejoining.map(WorldChange::Rejoined));
        }
        for entry in world.entries.iter().map(|entry| self.entry(*entry)) {
            let has_waited = world.lease_waits >> entry.epoch & 1 == 1;
            if usize::from(entry.primary.0) == at && entry.epoch > 1 && !has_waited {
                changes.push(WorldChange::MetadataLeasesExpired(entry.epoch as u8));
            }
        }
        changes
    }

    /// Returns the state of a drive after its part in `change`, or `NONE` if it cannot play it.
    pub fn take_part(&mut self, drive: u32, change: WorldChange, newest: &PgMapping) -> u32 {
        let (peering, fault) = (&self.drive_by_id(drive).peering, self.bounds.fault);
        let summary = self.summary_of(drive);
        let is_replicating = summary.is_replicating && summary.epoch == newest.epoch;
        match change {
            WorldChange::WentOutOfSync(_) => drive,
            WorldChange::BeganRejoin(of) if is_replicating && peering.mapping() == newest => match fault {
                Fault::ConfirmedWithoutWaiting => drive,
                _ => self.after(drive, EventId::AwaitRejoining(Some(of))),
            },
            WorldChange::Rejoined(of) if is_replicating => {
                let (progress, of) = (peering.progress(), DriveId(of.into()));
                let may_confirm = match fault {
                    Fault::ConfirmedWhileBehind => true,
                    Fault::ConfirmedWithoutWaiting => progress.matched(of) >= peering.committed(),
                    _ => progress.may_confirm(of),
                };
                if may_confirm { drive } else { NONE }
            }
            WorldChange::MetadataLeasesExpired(epoch) if summary.epoch == u32::from(epoch) => {
                self.after(drive, EventId::EarlierPrimariesStopped)
            }
            _ => NONE,
        }
    }
}
