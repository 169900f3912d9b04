//! Deletes the fragments of this shard that no layout names any more.
//!
//! Unless the WAL is damaged, a sealed fragment is deleted only when the primary has answered
//! `CheckFragments` with `Unused`, or has sent that answer unasked as `DeleteFragments`. An error
//! or silence means that the fragment stays.
//!
//! The collector asks about the fragments that some drive has *released*. Those messages can be
//! lost, so it also scans for orphans: all fragments at startup, after this drive was down, daily
//! and on request, and the fragments of a PG after that PG has got a new primary.
//!
//! A failover loses only the releases of a moment, but finding them means reading all fragment
//! rows. That scan therefore waits in proportion to their number, and covers all failovers until
//! then. A shard with millions of fragments leaves them to its daily scan.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};

use stria_base::{DataId, PgId};
use stria_engine::{
    keys::{self, RESERVED_BUCKET, RowKind},
    layout::FragmentHeader,
};
use stria_env::{Env, TimeSlice, sync::join_all};
use stria_placement::{ClusterMap, DriveId};
use stria_store::{Change, CorruptionKind};

use super::{FragmentClient, FragmentHolder, holder::fragment_key};
use crate::{
    error::{PgError, RpcError},
    rpc::{CheckFragments, FragmentOfBody, FragmentUse, ReportFragmentDamage},
    shard::Shard,
    timeouts::{self, Clock},
};

/// Largest number of released fragments that a shard remembers. Beyond it, a scan finds them.
const RELEASED_MAX: usize = 100_000;
/// Number of fragments that are checked in one step.
const FRAGMENTS_PER_STEP: usize = 1_024;

/// The reason for asking about a fragment.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Suspicion {
    /// The sender has declared the fragment unused. If it is the primary, it need not be asked.
    DeclaredUnused {
        sender: DriveId,
    },
    Released,
    Scanned,
}

/// Finds and deletes the unused fragments of one shard.
pub(crate) struct FragmentCollector<E: Env> {
    shard: Rc<Shard<E>>,
    client: Rc<FragmentClient<E>>,
    holder: Rc<FragmentHolder<E>>,
    /// The fragments to ask about, each with the earliest time for that.
    released: RefCell<BTreeMap<(Suspicion, DataId), Duration>>,
    /// The PGs whose fragments the next scan covers.
    unscanned_pgs: RefCell<BTreeSet<PgId>>,
    /// The time of the first failover among `unscanned_pgs`.
    unscanned_since: Cell<Duration>,
    next_scan_at: Cell<Duration>,
    next_full_scan_at: Cell<Duration>,
}

impl<E: Env> FragmentCollector<E> {
    pub(crate) fn new(
        shard: Rc<Shard<E>>,
        client: Rc<FragmentClient<E>>,
        holder: Rc<FragmentHolder<E>>,
    ) -> Self {
        let (released, unscanned_pgs, next_scan_at, next_full_scan_at) = Default::default();
        Self {
            shard,
            client,
            holder,
            released,
            unscanned_pgs,
            unscanned_since: Cell::default(),
            next_scan_at,
            next_full_scan_at,
        }
    }

    /// Handles `ReleaseFragments`.
    pub(crate) fn release(&self, ids: Vec<DataId>) {
        for id in ids {
            self.holder.discard_unsealed(id);
            self.check_at(id, Suspicion::Released, self.shard.env.now());
        }
    }

    /// Handles `DeleteFragments`.
    pub(crate) fn on_confirmed(&self, sender: DriveId, ids: Vec<DataId>) {
        for id in ids {
            self.check_at(id, Suspicion::DeclaredUnused { sender }, self.shard.env.now());
        }
    }

    /// Schedules a scan of all fragments.
    pub(crate) fn request_scan(&self) {
        self.next_full_scan_at.set(Duration::ZERO);
        self.next_scan_at.set(Duration::ZERO);
    }

    /// Schedules scans for the releases that may have been lost between two cluster maps.
    pub(crate) fn on_map(&self, before: &ClusterMap, map: &ClusterMap) {
        if self.shard.store().local_pgs().next().is_none() {
            return;
        }
        if !before.is_participating(self.shard.drive()) {
            self.next_full_scan_at.set(Duration::ZERO);
        }
        if self.unscanned_pgs.borrow().is_empty() {
            self.unscanned_since.set(self.shard.env.now());
        }
        let mappings = (0..).map(PgId).zip(before.pgs.iter().zip(&map.pgs));
        let changed = mappings.filter(|(_, (old, new))| {
            let is_restored = old.is_re_formed() && !new.is_re_formed();
            is_restored || (old.primary, old.incarnation) != (new.primary, new.incarnation)
        });
        self.unscanned_pgs.borrow_mut().extend(changed.map(|(pg, _)| pg));
    }

    /// Checks released fragments, expires unsealed ones and reports damage. Never returns.
    pub(crate) async fn run(self: Rc<Self>) {
        loop {
            self.shard.env.next_period(timeouts::ERASURE_TICK).await;
            self.holder.expire();
            self.report_damage().await;
            let now = self.shard.env.now();
            let due: Vec<(Suspicion, DataId)> =
                self.released.borrow_mut().extract_if(.., |_, at| *at <= now).map(|(key, _)| key).collect();
            let alike = due.chunk_by(|one, other| one.0 == other.0);
            for step in alike.flat_map(|alike| alike.chunks(FRAGMENTS_PER_STEP)) {
                self.check_due(step.iter().map(|(_, id)| *id), step[0].0).await;
            }
        }
    }

    /// Scans for orphans whenever that is due. Never returns.
    pub(crate) async fn run_scans(self: Rc<Self>) {
        let env = &self.shard.env;
        self.repair_local_pgs().await;
        loop {
            env.next_period(timeouts::ERASURE_TICK).await;
            let is_full = env.now() >= self.next_full_scan_at.get();
            if env.now() < self.next_scan_at.get() || !is_full && !self.is_failover_scan_due() {
                continue;
            }
            let (started, pgs) = (env.now(), self.unscanned_pgs.take());
            if is_full {
                self.next_full_scan_at.set(started + timeouts::ERASURE_AUDIT);
            }
            for local_pg in self.shard.store().local_pgs().collect::<Vec<_>>() {
                self.scan(local_pg, |pg| is_full || pgs.contains(&pg)).await;
            }
            self.next_scan_at.set(env.now() + timeouts::scan_pause(env.now() - started));
        }
    }

    fn is_failover_scan_due(&self) -> bool {
        let fragments = self.shard.store().usage_of_prefix(RESERVED_BUCKET.0, RowKind::Fragment).rows;
        let delay = timeouts::FAILOVER_SCAN_PER_FRAGMENT.mul_f64(fragments as f64);
        !self.unscanned_pgs.borrow().is_empty() && self.shard.env.now() >= self.unscanned_since.get() + delay
    }

    /// Accepts the loss of fragments to a damaged log or a power cut. The primaries find out which
    /// are missing, because they probe every holder that has restarted.
    async fn repair_local_pgs(&self) {
        let repair = async || {
            let fragments = self.shard.store().repair_local_pgs().await?;
            if fragments > 0 {
                tracing::warn!(fragments, "discarded fragments after WAL damage; they will be rebuilt");
            }
            self.shard.store().discard_torn_fragments().await
        };
        let mut is_logged = false;
        while let Err(error) = repair().await {
            if !std::mem::replace(&mut is_logged, true) {
                tracing::warn!(%error, "failed to discard damaged fragments; retrying");
            }
            self.shard.env.sleep_for(timeouts::ERASURE_TICK).await;
        }
    }

    async fn scan(&self, local_pg: PgId, is_wanted: impl Fn(PgId) -> bool) {
        let mut after = None;
        let mut slice = TimeSlice::start(&self.shard.env);
        // After a read error the rest of this local PG is left to the next scan.
        while let Ok(page) = self
            .shard
            .engine
            .reserved_rows(local_pg, RowKind::Fragment, after, |row| FragmentHeader::decode(row.meta))
            .await
            && let Some((last, _)) = page.last()
        {
            after = Some(*last);
            self.client.counters.borrow_mut().scanned_fragments += page.len() as u64;
            let wanted = page
                .into_iter()
                .filter_map(|(id, header)| Some((id, header.filter(|header| is_wanted(header.pg))?)));
            self.collect(wanted.collect(), Suspicion::Scanned).await;
            slice.step(&self.shard.env).await;
        }
    }

    fn check_at(&self, id: DataId, suspicion: Suspicion, at: Duration) {
        let mut released = self.released.borrow_mut();
        if released.len() < RELEASED_MAX {
            released.insert((suspicion, id), at);
        } else {
            self.next_full_scan_at.set(Duration::ZERO);
        }
    }

    fn check_later(&self, id: DataId, suspicion: Suspicion) {
        let suspicion = if suspicion == Suspicion::Scanned { suspicion } else { Suspicion::Released };
        self.check_at(id, suspicion, self.shard.env.now() + timeouts::FRAGMENT_CHECK_RETRY);
    }

    async fn header(&self, id: DataId) -> Result<Option<FragmentHeader>, PgError> {
        let (store, pg, key) = (self.shard.store(), self.holder.local_pg(id)?, fragment_key(id));
        let _held = store.resolve(pg, &[&key]).await?;
        Ok(store.row(pg, &key, |row| FragmentHeader::decode(row?.meta)))
    }

    async fn check_due(&self, ids: impl Iterator<Item = DataId>, suspicion: Suspicion) {
        let mut stored = Vec::new();
        for id in ids {
            if self.holder.discard_unsealed(id) {
                self.check_later(id, suspicion);
            } else if let Ok(Some(header)) = self.header(id).await {
                stored.push((id, header));
            }
        }
        self.collect(stored, suspicion).await;
    }

    /// Asks the primaries about `fragments`, and deletes those that are unused.
    async fn collect(&self, fragments: Vec<(DataId, FragmentHeader)>, suspicion: Suspicion) {
        let mut by_pg: BTreeMap<PgId, Vec<FragmentOfBody>> = BTreeMap::new();
        for (id, header) in fragments {
            by_pg.entry(header.pg).or_default().push(FragmentOfBody { id, body: header.body });
        }
        let checks = by_pg.into_iter().map(async |(pg, fragments)| {
            let uses = self.uses_of(pg, &fragments, suspicion).await.unwrap_or_default();
            let use_of = |nth| uses.get(nth).copied().unwrap_or(FragmentUse::Undecided);
            fragments.iter().enumerate().map(|(nth, fragment)| (fragment.id, use_of(nth))).collect::<Vec<_>>()
        });
        let deletions =
            join_all(checks).await.into_iter().flatten().map(async |(id, fragment_use)| match fragment_use {
                FragmentUse::Current => {}
                FragmentUse::Unused if self.delete(id).await.is_ok() => {}
                FragmentUse::Unused | FragmentUse::Undecided => self.check_later(id, suspicion),
            });
        join_all(deletions).await;
    }

    async fn uses_of(
        &self,
        pg: PgId,
        fragments: &[FragmentOfBody],
        suspicion: Suspicion,
    ) -> Result<Vec<FragmentUse>, RpcError> {
        let primary = self.primary(pg)?;
        let is_decided = suspicion == Suspicion::DeclaredUnused { sender: primary };
        if is_decided && !self.shard.map().is_deletion_paused(pg) {
            return Ok(vec![FragmentUse::Unused; fragments.len()]);
        }
        let are_released = suspicion != Suspicion::Scanned;
        self.shard.call(primary, pg, CheckFragments { pg, fragments: fragments.to_vec(), are_released }).await
    }

    async fn delete(&self, id: DataId) -> Result<(), PgError> {
        let (store, pg, key) = (self.shard.store(), self.holder.local_pg(id)?, fragment_key(id));
        let _held = store.resolve(pg, &[&key]).await?;
        store.commit(pg, vec![Change::Delete { key }])?.wait().await?;
        self.holder.on_deleted(id);
        self.client.counters.borrow_mut().deleted_fragments += 1;
        Ok(())
    }

    fn primary(&self, pg: PgId) -> Result<DriveId, RpcError> {
        let primary = self.shard.map().mapping(pg).map(|mapping| mapping.primary);
        primary.filter(|drive| self.shard.is_reachable(*drive)).ok_or(RpcError::NotSent)
    }

    /// Tells the primaries of the fragments that reads or scrubbing have found missing or corrupt.
    async fn report_damage(&self) {
        for found in
            self.shard.store().corruptions().into_iter().filter(|found| found.kind == CorruptionKind::Body)
        {
            let Some((id, pg)) = keys::reserved_id(RowKind::Fragment, &found.key).zip(found.pg) else {
                continue;
            };
            match self.header(id).await {
                Ok(Some(header)) => self.holder.mark_corrupt(id, header.pg),
                // The fragment has been rebuilt and deleted, so this check closes the finding.
                Ok(None) => drop(self.shard.store().find_corrupt_body(pg, &found.key).await),
                Err(_) => {}
            }
        }
        let reports = self.holder.unreported_pgs.take().into_iter().map(async |pg| {
            if async { self.shard.call(self.primary(pg)?, pg, ReportFragmentDamage { pg }).await }
                .await
                .is_err()
            {
                self.holder.unreported_pgs.borrow_mut().insert(pg);
            }
        });
        join_all(reports).await;
    }
}
