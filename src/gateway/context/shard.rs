//! The state of one shard: the part of a drive that runs on one core.

use std::{cell::Cell, ops::Deref, rc::Rc, sync::Arc};

use stria_drive::Maintenance;
use stria_engine::{outbox::OutboxConfig, rewrap::KeyFence};
use stria_env::Env;
use stria_linux::env::{LinuxEnv, Router};
use stria_placement::{ClusterMap, DriveId};
use stria_store::Store;

use super::CoreState;
use crate::telemetry::LocalDriveName;

/// One shard, and the core on which it runs, to which it dereferences.
///
/// Only the shard's own tasks may keep a reference to it, so that stopping the drive frees it.
pub struct ShardState {
    /// The state of the core.
    pub core: Rc<CoreState>,
    /// The environment whose tasks end when the drive stops.
    pub env: LinuxEnv,
    /// The shard's engine, and its way to the other shards of its drive.
    pub router: Router,
    /// Runs the shard's maintenance, and accepts scrub requests.
    pub maintenance: Rc<Maintenance<LinuxEnv>>,
    /// The id of the shard's drive; 0 on a standalone server.
    pub drive_id: DriveId,
    /// The drive's id and path.
    pub drive: Arc<LocalDriveName>,
    /// The number of shards among which the core's memory for services is divided.
    pub shards_per_core: u64,
    /// Whether the router has its engine.
    pub is_open: Cell<bool>,
}

impl Deref for ShardState {
    type Target = Rc<CoreState>;

    fn deref(&self) -> &Rc<CoreState> {
        &self.core
    }
}

impl ShardState {
    /// Returns the shard's store, which must be open.
    #[must_use]
    pub fn store(&self) -> &Store<LinuxEnv> {
        self.router.engine().store()
    }

    /// Gives the replicas a cluster map, which must be durable on this shard's drive.
    pub fn install_durable_map(&self, map: &Arc<ClusterMap>) {
        // Applying a map visits all drives and PGs, but most commands leave the map as it is.
        if let Some(cluster) = self.router.cluster().filter(|cluster| !cluster.has_map(map)) {
            cluster.on_map(map.clone());
        }
    }

    /// Gives the engine the buckets and settings of the core's snapshot, which may come from any
    /// drive of the host. They never regress, because a drive registers before it writes again.
    pub fn install_settings(&self) {
        let snapshot = self.snapshot.borrow().clone();
        let (engine, services) = (self.router.engine(), &self.shared.services);
        engine.set_quotas(&snapshot.quotas);
        let owners = snapshot.owners.clone();
        engine.set_bucket_owners(move |bucket| owners.get(&bucket).cloned());
        for bucket in engine.set_bucket_states(&snapshot.states) {
            let engine = engine.clone();
            // If an error or a crash interrupts the purge, the next start drops the remaining rows.
            self.env.spawn(async move { drop(engine.purge(bucket).await) });
        }
        engine.outbox().configure(OutboxConfig {
            queue_rows_max: services.config.outbox_limit,
            site: self.site_name(),
            clock_offset_ms: services.config.clock_offset_ms,
            scan_memory_bytes: services.scan_memory_bytes / self.shards_per_core,
        });
        let old_keys = &snapshot.services.old_keys;
        let versions = old_keys.versions.keys().map(|id| id.to_be_bytes()).collect();
        engine.rewrapping().set_key_fence(KeyFence { epoch: old_keys.epoch, versions });
        engine.outbox().set_rules(&snapshot.outbox);
    }
}
