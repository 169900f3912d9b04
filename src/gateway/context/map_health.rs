//! The facts that health checks report about a cluster map.
//!
//! The checks need no credentials, so each core visits the PGs only once per map.

use std::{
    cell::RefCell,
    sync::{Arc, Weak},
};

use stria_placement::{ClusterMap, DriveId, DriveState, HostId, is_up_and_in_sync, min_replicas, quorum};

/// The state of all PGs in one cluster map.
#[derive(Clone, Copy)]
pub struct MapHealth {
    /// Whether every PG can serve.
    pub is_available: bool,
    /// Whether every PG can store new data with the minimum of copies.
    pub has_min_copies: bool,
    /// Whether this host can be stopped: all drives are up and in sync, no PG lacks a replica, and
    /// the host's drives are not needed for a quorum or for the minimum of copies.
    pub can_stop_host: bool,
}

/// The [`MapHealth`] of the last map that a health check on this core has seen.
#[derive(Default)]
pub struct MapHealthCache(RefCell<Option<(Weak<ClusterMap>, MapHealth)>>);

impl MapHealthCache {
    /// Returns the health of `map` for the host `local`, which must be the same in every call.
    pub fn get(&self, map: &Arc<ClusterMap>, local: Option<HostId>) -> MapHealth {
        let mut cached = self.0.borrow_mut();
        cached.take_if(|(known, _)| known.as_ptr() != Arc::as_ptr(map));
        let compute = || MapHealth {
            is_available: map.pgs.iter().all(|pg| pg.is_available(map)),
            has_min_copies: map.redundancy().pgs_below_min_copies() == 0,
            can_stop_host: can_stop(map, local),
        };
        cached.get_or_insert_with(|| (Arc::downgrade(map), compute())).1
    }
}

fn can_stop(map: &ClusterMap, local: Option<HostId>) -> bool {
    let replicas_min = min_replicas(map).max(2);
    !map.drives.is_empty()
        && !map.is_pair()
        && map
            .drives
            .iter()
            .all(|(id, drive)| is_up_and_in_sync(map, *id) || drive.state == DriveState::Removed)
        && map.pgs.iter().all(|pg| pg.last_acting.len() >= replicas_min)
        && map.redundancy().pgs_below_min_copies_without(|id| Some(id.host()) == local) == 0
        && !local.is_some_and(|host| host_holds_a_quorum(map, host.first_drive()))
}

/// Whether the host of `drive` has several replicas of a PG, and the other hosts have no quorum.
fn host_holds_a_quorum(map: &ClusterMap, drive: DriveId) -> bool {
    let host_of = |id: &DriveId| map.drives.get(id).map(|drive| &drive.location.host);
    let Some(host) = host_of(&drive).filter(|host| !host.is_empty()) else { return false };
    map.pgs.iter().any(|pg| {
        let local = pg.acting.iter().filter(|id| host_of(id) == Some(host)).count();
        local > 1 && pg.acting.len() - local < quorum::write(pg.acting.len())
    })
}
