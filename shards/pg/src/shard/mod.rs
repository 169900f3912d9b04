//! The state that the replication and recovery components of one shard share.

mod activity;
mod key_log;
mod pacer;
mod pg_log;
mod repair_stats;
mod retry_log;
mod view;

use std::{
    cell::{Ref, RefCell, RefMut},
    num::NonZeroU64,
    ops::Deref,
    rc::Rc,
    time::Duration,
};

use stria_base::{ByteThrottle, FixedMap, PgId};
use stria_engine::Engine;
use stria_env::{Env, sync::Notify};
use stria_store::Store;

use self::activity::PgActivity;
pub use self::repair_stats::RepairStats;
pub use self::view::DegradedReads;
pub(crate) use self::{
    pacer::{Pacer, Priority, Transfer},
    pg_log::PgLog,
    repair_stats::RepairCounters,
    retry_log::RetriedOperation,
    view::{ClusterView, DriveFailure},
};
use crate::{
    error::PgError,
    peering::{DriveId, Epoch, PeeringState},
    replica::PgReplica,
    rpc::{Origin, ReserveRebuildRate, TransferBudget, Transport},
    timeouts::{self, Clock},
};

/// The least budget of a shard for reads, and for writes, in bytes: two chunks of the largest size.
const TRANSFER_BYTES_MIN: usize = 2 << 20;

/// This drive's identity in the cluster, and the replication limits of one shard.
#[derive(Clone, Copy, Debug)]
pub struct ClusterOptions {
    /// This drive's id.
    pub drive: DriveId,
    /// The drive's restart counter, which is higher than at any earlier start.
    pub incarnation: u64,
    /// Whether the drive has never been part of a cluster, and so cannot have granted a lease.
    pub is_new: bool,
    /// The flushed WAL frames of the whole drive at this start. `stria_drive::begin` sets it.
    pub frames_at_start: u64,
    /// Memory for the recent records of the shard's PGs and for their keys, in bytes. A replica
    /// that needs older records is backfilled.
    pub log_bytes_max: usize,
    /// The most bytes per second that the whole drive receives from rebuilds and moves, unless the
    /// cluster has a rate of its own.
    pub rebalance_bytes_per_s: Option<u64>,
    /// The number of keys in a page that this shard lists for a backfill. Must be positive, and at
    /// most [`crate::KEYS_PER_PAGE`]. The simulator lowers it, because its PGs have few rows.
    pub backfill_page_keys: usize,
    /// Replication lag from which writes at the level `replicated` wait for their commit.
    pub async_lag_max: Duration,
}

/// Says whether the drive holds its metadata lease. The shard then has every cluster map that was
/// committed more than [`stria_placement::METADATA_LEASE`] ago.
pub type HasMetadataLease = Rc<dyn Fn() -> bool>;

/// Wakes the tasks that wait for a change in some PG of the shard.
#[derive(Default)]
pub(crate) struct PgSignals {
    /// The map has changed, a PG has started or stopped serving, or a lease has arrived.
    pub(crate) changed: Rc<Notify>,
    /// A replica has acknowledged records.
    pub(crate) acknowledged: Notify,
    /// A primary has something to report to the control plane.
    pub(crate) report_due: Notify,
    /// A PG has started serving. It needs leases at once, and may have a rebuild to continue.
    pub(crate) started_serving: Notify,
    /// A new primary must fetch the authoritative log.
    pub(crate) log_fetch_due: Notify,
    /// The topology has changed, for example because a drive is out.
    pub(crate) topology_changed: Notify,
}

/// One shard's replicas. It dereferences to the shard's view of the cluster.
pub(crate) struct Shard<E: Env> {
    pub(crate) view: Rc<ClusterView<E>>,
    pub(crate) engine: Engine<E>,
    pub(crate) options: ClusterOptions,
    pub(crate) has_metadata_lease: HasMetadataLease,
    pub(crate) log: RefCell<PgLog>,
    pub(crate) signals: PgSignals,
    pub(crate) activity: PgActivity,
    pub(crate) repairs: RepairCounters,
    /// The chunks of bodies that the drive is reading and writing for other shards and gateways.
    /// The budgets are separate, because a frozen file system still serves reads.
    pub(crate) read_budget: TransferBudget,
    pub(crate) write_budget: TransferBudget,
    /// Enforces the rebalance rate of the whole drive on its first shard. The others use theirs
    /// only while that does not respond.
    rebalance_throttle: ByteThrottle,
    is_registered: std::cell::Cell<bool>,
    /// An entry for every PG that this shard owns, whether or not the map places it on this drive.
    replicas: Vec<(PgId, RefCell<PgReplica>)>,
    /// The position of each PG in `replicas`.
    positions: FixedMap<PgId, usize>,
}

impl<E: Env> Deref for Shard<E> {
    type Target = ClusterView<E>;

    fn deref(&self) -> &ClusterView<E> {
        &self.view
    }
}

impl<E: Env> Shard<E> {
    /// Creates the replicas from the engine's store. The map is empty until
    /// [`ClusterView::set_map`].
    pub(crate) async fn recover(
        engine: &Engine<E>,
        transport: Transport<E>,
        options: ClusterOptions,
        has_metadata_lease: HasMetadataLease,
    ) -> Self {
        let (env, store) = (engine.env().clone(), engine.store());
        let (log, histories) = PgLog::recover(store, options.log_bytes_max).await;
        let replicas = histories.into_iter().map(|(pg, history)| {
            let mut peering = PeeringState::start(options.drive, options.incarnation, 0, history);
            if store.is_incomplete(pg) {
                peering.mark_incomplete();
            }
            let mut replica = PgReplica::new(options.drive, peering, env.now());
            if options.is_new {
                replica.skip_lease_expiry_wait();
            }
            if store.is_rolled_back() {
                replica.peering.mark_rolled_back();
            } else if store.has_discarded_tail() {
                replica.peering.mark_wal_tail_discarded();
            }
            (pg, RefCell::new(replica))
        });
        let replicas: Vec<_> = replicas.collect();
        let view = Rc::new(ClusterView::new(env.clone(), transport, Origin::Drive(options.drive)));
        let transfer_bytes = options.log_bytes_max.max(TRANSFER_BYTES_MIN) as u64;
        Self {
            read_budget: TransferBudget::new(transfer_bytes),
            write_budget: TransferBudget::new(transfer_bytes),
            positions: replicas.iter().map(|(pg, _)| *pg).zip(0..).collect(),
            replicas,
            engine: engine.clone(),
            options,
            has_metadata_lease,
            log: RefCell::new(log),
            signals: PgSignals { changed: view.changed.clone(), ..PgSignals::default() },
            view,
            activity: PgActivity::default(),
            repairs: RepairCounters::default(),
            rebalance_throttle: ByteThrottle::new(NonZeroU64::MAX),
            is_registered: false.into(),
        }
    }

    pub(crate) fn drive(&self) -> DriveId {
        self.options.drive
    }

    pub(crate) fn store(&self) -> &Store<E> {
        self.engine.store()
    }

    /// Whether crash recovery could not read all rows of `pg`. Such a replica must not be copied:
    /// the copy would count as complete, and later replace an original that is readable again.
    pub(crate) fn needs_repair(&self, pg: PgId) -> bool {
        self.store().pg_state(pg) == stria_store::PgState::NeedsRepair
    }

    /// Whether the rows of some records of `pg` are not visible yet.
    pub(crate) fn has_uncommitted_records(&self, pg: PgId) -> bool {
        self.store().last_record(pg) > self.store().commit_limit(pg)
    }

    /// Makes the rows of all records of `pg` visible, as a restart does. If some of them are rolled
    /// back later, the replica needs a backfill. None of its writes may be pending.
    pub(crate) fn expose_uncommitted_rows(&self, pg: PgId) {
        let last = self.replica_mut(pg).mark_uncommitted_rows_visible();
        self.log.borrow_mut().expose(pg, last);
        self.store().advance(pg, last);
    }

    /// Whether the map has recorded this incarnation. Until then the shard only serves reads
    /// without a quorum: its directory may be an old copy, which must take no part in replication.
    pub(crate) fn is_registered(&self) -> bool {
        self.is_registered.get()
    }

    /// Notes whether the current map has recorded this incarnation, and returns whether it is the
    /// first to do so.
    pub(crate) fn detect_registration(&self) -> bool {
        let this_start = (self.options.incarnation, self.peers.transport().process());
        let is_recorded = self
            .map()
            .drives
            .get(&self.drive())
            .is_none_or(|drive| (drive.incarnation, drive.process_id) == this_start);
        is_recorded && !self.is_registered.replace(true)
    }

    /// Charges `bytes` to the drive's rebalance rate, if it has one, and returns how long to pause.
    /// The first shard keeps the account, so that any one shard can use the whole rate.
    pub(crate) async fn charge_rebalance_rate(&self, bytes: u64) -> Duration {
        let rate = self.map().policy.rebalance_bytes_per_s.or(self.options.rebalance_bytes_per_s);
        let Some(rate) = rate.and_then(NonZeroU64::new) else { return Duration::ZERO };
        if self.env.shard().0 != 0 {
            let request = ReserveRebuildRate { bytes, is_replacement: true };
            if let Ok(reservation) =
                self.call_within(self.drive(), PgId(0), request, timeouts::FAST_RPC).await
            {
                return Duration::from_nanos(reservation.pause_ns);
            }
        }
        self.rebalance_throttle.set_rate(rate);
        Duration::from_nanos(self.rebalance_throttle.pause_ns(self.env.mono_ns(), bytes))
    }

    /// Whether this shard's core has recently worked for clients.
    pub(crate) fn has_clients(&self) -> bool {
        self.peers.transport().has_clients()
    }

    /// Returns all replicas. Periodic work visits only [`PgActivity::unsettled`] instead.
    pub(crate) fn replicas(&self) -> impl Iterator<Item = (PgId, &RefCell<PgReplica>)> {
        self.activity.count_visits(self.replicas.len());
        self.replicas.iter().map(|(pg, replica)| (*pg, replica))
    }

    /// Returns the replica of `pg`, or `WrongShard` if this shard does not own that PG. Use it for
    /// PG ids received from peers.
    pub(crate) fn find_replica(&self, pg: PgId) -> Result<&RefCell<PgReplica>, PgError> {
        self.positions.get(&pg).map(|position| &self.replicas[*position].1).ok_or(PgError::WrongShard)
    }

    /// Borrows a PG that this shard owns.
    pub(crate) fn replica(&self, pg: PgId) -> Ref<'_, PgReplica> {
        self.replicas[self.positions[&pg]].1.borrow()
    }

    /// Mutably borrows a PG that this shard owns.
    pub(crate) fn replica_mut(&self, pg: PgId) -> RefMut<'_, PgReplica> {
        self.replicas[self.positions[&pg]].1.borrow_mut()
    }

    /// Gives up being primary of `pg`, and has that reported. See [`PgReplica::step_down`].
    pub(crate) fn step_down(&self, pg: PgId, successor: Option<DriveId>) {
        self.replica_mut(pg).step_down(successor);
        self.activity.mark_unsettled(pg);
        self.signals.report_due.notify_all();
    }

    /// Whether `epoch` is the newest epoch of `pg` that this shard has seen.
    pub(crate) fn is_current(&self, pg: PgId, epoch: Epoch) -> bool {
        self.find_replica(pg).is_ok_and(|replica| replica.borrow().epoch() == epoch)
    }

    /// Whether `pg` refuses new data, because it would commit with too few copies.
    pub(crate) fn is_below_min_copies(&self, pg: PgId) -> bool {
        self.find_replica(pg)
            .is_ok_and(|replica| self.map().redundancy().is_below_min_copies(replica.borrow().mapping()))
    }

    /// Whether this shard is the serving primary of `pg`. It may still lack leases.
    pub(crate) fn is_serving(&self, pg: PgId) -> bool {
        self.find_replica(pg).is_ok_and(|replica| replica.borrow().is_serving())
    }

    /// Whether this shard is the serving primary of `pg` and holds a quorum of leases right now.
    /// It also needs the metadata lease, because the PG may re-form without that quorum.
    pub(crate) fn may_serve(&self, pg: PgId) -> bool {
        self.replica_mut(pg).may_serve(self.env.now()) && (self.has_metadata_lease)()
    }
}
