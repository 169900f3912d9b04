//! [`PgClient`], with which a gateway or a shard sends each call to the primary of its PG.
//!
//! A shard's `PgClient` calls that shard directly, and reads and writes its drive itself. On a
//! standalone server, each gateway uses that of its core's shard. In a cluster, a gateway has its
//! own `PgClient`, which treats every drive as remote. It holds no reference to a shard, so it
//! keeps serving when a drive stops.

use std::{
    borrow::Cow,
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use stria_base::{PgId, history::AsOf};
use stria_engine::{
    EngineError, Operation,
    cache::BodyCache,
    calls::{CallKind, CancelLayout, Found, LayoutLocator, List, Lookup, LookupAsOf},
    layout::FragmentSet,
    list::{self, FetchCost, ListPage},
};
use stria_env::{Env, OutOfLine, sync::join_all};
use stria_placement::{ClusterMap, DriveId, HostExclusion};

use super::{
    RingStats, Router,
    forward::{CallForwarder, PrimaryLocation},
};
use crate::{
    DegradedReads,
    cluster::{
        Cluster, ClusterClient,
        listing::{self, ListSource},
    },
    fragments::{ErasureOptions, FragmentClient},
    rpc::{Origin, PeerShard, Transport},
    shard::ClusterView,
    timeouts::{self, Clock},
};

const CANCEL_ATTEMPTS_MAX: u32 = 10;

/// The settings of a gateway's [`PgClient`], which is independent of any shard.
pub struct GatewayOptions {
    /// The core's partition of the body cache.
    pub cache: Rc<RefCell<BodyCache>>,
    /// The memory for chunks of bodies in transit, in bytes.
    pub transfer_bytes: usize,
    /// The cell size of new erasure-coded bodies.
    pub erasure: ErasureOptions,
}

struct GatewayClient<E: Env> {
    client: ClusterClient<E>,
    transport: Transport<E>,
    cache: Rc<RefCell<BodyCache>>,
    /// Number of calls of each kind, in the order of [`CallKind::NAMES`].
    call_counts: RefCell<[u64; CallKind::NAMES.len()]>,
}

#[derive(Clone)]
enum PgClientKind<E: Env> {
    Shard(Router<E>),
    Host(Rc<GatewayClient<E>>),
}

/// The handle with which a gateway or a shard calls PGs, and reads and writes bodies, on whichever
/// drive has them. It is cheap to clone and never leaves its core.
#[derive(Clone)]
pub struct PgClient<E: Env>(PgClientKind<E>);

impl<E: Env> Router<E> {
    /// Returns a [`PgClient`] that acts as this shard. It must not outlive the shard's tasks.
    #[must_use]
    pub fn pg_client(&self) -> PgClient<E> {
        PgClient(PgClientKind::Shard(self.clone()))
    }
}

impl<E: Env> PgClient<E> {
    /// Creates the handle for the gateway of one core in a cluster. It can execute calls once it
    /// has a map in which a drive of its process is up.
    #[must_use]
    pub fn for_host(env: E, transport: Transport<E>, options: GatewayOptions) -> Self {
        let origin = Origin::Gateway(transport.process());
        let view = Rc::new(ClusterView::new(env, transport.clone(), origin));
        let fragments = Rc::new(FragmentClient::new(view, 0, options.transfer_bytes));
        fragments.options.set(options.erasure);
        let (client, call_counts) = (ClusterClient::new(fragments), RefCell::new([0; _]));
        Self(PgClientKind::Host(Rc::new(GatewayClient {
            client,
            transport,
            cache: options.cache,
            call_counts,
        })))
    }

    /// Applies the newest committed cluster map that any drive of the host has. A handle that acts
    /// as a shard ignores it, and uses the shard's map.
    pub fn on_map(&self, map: &Arc<ClusterMap>) {
        if let PgClientKind::Host(host) = &self.0
            && !Arc::ptr_eq(&host.client.view.map(), map)
        {
            host.client.on_map(map.clone());
        }
    }

    /// Makes this handle ask `current` which reads it may serve without a quorum. Only the first
    /// call has an effect.
    pub fn set_degraded_reads(&self, current: impl Fn() -> DegradedReads + 'static) {
        self.client().inspect(|client| drop(client.view.degraded_reads.set(Box::new(current))));
    }

    /// Makes this handle ask `current` for the median flush time of the cluster's drives, before it
    /// drops a stalled fragment holder. Only the first call has an effect.
    pub fn set_typical_flush(&self, current: impl Fn() -> Duration + 'static) {
        self.client().inspect(|client| drop(client.view.typical_flush.set(Box::new(current))));
    }

    /// Returns the shard as which this handle acts; `None` if [`Self::for_host`] created it.
    #[must_use]
    pub fn router(&self) -> Option<&Router<E>> {
        if let PgClientKind::Shard(router) = &self.0 { Some(router) } else { None }
    }

    /// Whether the server is part of a cluster, which a host with several drives always is.
    #[must_use]
    pub fn is_in_cluster(&self) -> bool {
        self.client().is_some()
    }

    /// Returns the environment in which this handle runs its tasks.
    #[must_use]
    pub fn env(&self) -> &E {
        match &self.0 {
            PgClientKind::Shard(router) => router.env(),
            PgClientKind::Host(host) => &host.client.view.env,
        }
    }

    /// Returns this core's partition of the body cache.
    #[must_use]
    pub fn cache(&self) -> &RefCell<BodyCache> {
        match &self.0 {
            PgClientKind::Shard(router) => router.engine().cache(),
            PgClientKind::Host(host) => &host.cache,
        }
    }

    /// Returns how many calls of each kind were made, in the order of [`CallKind::NAMES`].
    #[must_use]
    pub fn call_counts(&self) -> [u64; CallKind::NAMES.len()] {
        match &self.0 {
            PgClientKind::Shard(router) => router.call_counts(),
            PgClientKind::Host(host) => *host.call_counts.borrow(),
        }
    }

    /// Returns the state of the rings over which this handle and the `shards` of its core reach the
    /// other cores.
    #[must_use]
    pub fn ring_stats<'s>(&self, shards: impl Iterator<Item = &'s Router<E>>) -> RingStats {
        let of_shard = |router: &Router<E>| Some((router.cluster()?.drive(), router.ring_stats()));
        match &self.0 {
            PgClientKind::Shard(router) => router.ring_stats(),
            PgClientKind::Host(host) => host.transport.ring_stats(shards.filter_map(of_shard)),
        }
    }

    /// Returns the drives that the map shows as up, but that this handle has been unable to reach
    /// for several seconds. A drive leaves the set once it responds to the handle's own probes.
    #[must_use]
    pub fn unreachable_drives(&self) -> BTreeSet<DriveId> {
        self.client().map(|client| client.monitor.unreachable_drives()).unwrap_or_default()
    }

    /// Like [`Self::unreachable_drives`], but includes the drives that were marked down since.
    #[must_use]
    pub fn failed_probes(&self) -> BTreeSet<DriveId> {
        self.client().map(|client| client.monitor.failed_probes()).unwrap_or_default()
    }

    /// Whether the supervisor has taken this host out of service, because of a broken link.
    #[must_use]
    pub fn is_excluded(&self) -> bool {
        self.client().is_some_and(|client| {
            HostExclusion::applies_to(&client.view.map(), client.view.peers.transport().process())
        })
    }

    /// Returns the number of extra reads that this handle has sent because others were late.
    #[must_use]
    pub fn hedged_reads(&self) -> u64 {
        self.client().map_or(0, |client| client.fragments.hedging.hedged_reads())
    }

    /// Returns the memory that the coded writes of this handle hold, in bytes.
    #[must_use]
    pub fn used_write_bytes(&self) -> u64 {
        self.client().map_or(0, |client| client.fragments.used_write_bytes())
    }

    /// Moves the count of the bytes that this handle has decoded to a shard of the same core, whose
    /// drive reports it to the cluster.
    pub fn report_decoded_bytes(&self, shard: &Cluster<E>) {
        if let PgClientKind::Host(host) = &self.0 {
            let decoded = std::mem::take(&mut host.client.fragments.counters.borrow_mut().decoded_bytes);
            shard.0.fragments.counters.borrow_mut().decoded_bytes += decoded;
        }
    }

    /// Executes a call on the shard that owns `pg`. In a cluster that shard is on the PG's primary.
    ///
    /// # Errors
    /// Those of the call, and `WrongShard` or `Unreachable` as in [`crate::DeliveryFailure`].
    pub async fn call<T, O>(&self, pg: PgId, operation: O) -> Result<T, EngineError>
    where
        O: Operation<Output = Result<T, EngineError>>,
    {
        match self.route() {
            Route::Standalone(router) => router.run(router.owner(pg), Some(pg), operation).await?,
            Route::Cluster(forwarder) => {
                if let PgClientKind::Host(host) = &self.0 {
                    host.call_counts.borrow_mut()[O::KIND as usize] += 1;
                }
                O::output(OutOfLine(pin!(forwarder.call(&[pg], operation.into()))).await?)
            }
        }
    }

    /// Looks up a version in the present, or in the state `as_of`.
    ///
    /// # Errors
    /// As [`Self::call`].
    pub async fn look_up(&self, lookup: Lookup, as_of: Option<AsOf>) -> Result<Found, EngineError> {
        match as_of {
            Some(as_of) => Box::pin(self.call(lookup.locator.pg, LookupAsOf { lookup, as_of })).await,
            None => self.call(lookup.locator.pg, lookup).await,
        }
    }

    /// Executes one call on each shard that owns some of `pgs`, concurrently, and returns the
    /// results. `operation` builds the call for one shard's PGs. PGs that fail over meanwhile are
    /// regrouped.
    ///
    /// # Errors
    /// The first error of any call, as for [`Self::call`].
    pub async fn call_each<T, O>(
        &self,
        pgs: impl Iterator<Item = PgId>,
        operation: impl Fn(Vec<PgId>) -> O,
    ) -> Result<Vec<T>, EngineError>
    where
        O: Operation<Output = Result<T, EngineError>>,
    {
        let deadline = self.env().now() + timeouts::PRIMARY_WAIT;
        let (mut remaining, mut results) = (pgs.collect::<Vec<_>>(), Vec::new());
        while !remaining.is_empty() {
            let groups = self.group_by_owner(std::mem::take(&mut remaining));
            let calls = groups.iter().map(|pgs| self.call_group(pgs, operation(pgs.clone())));
            for (pgs, result) in groups.iter().zip(join_all(calls).await) {
                match result {
                    Err(EngineError::WrongShard) if self.env().now() < deadline => remaining.extend(pgs),
                    result => results.push(result?),
                }
            }
        }
        Ok(results)
    }

    /// Returns one page of a listing of PGs on any shards. A truncated page of a past state may be
    /// short, but it is not empty.
    ///
    /// # Errors
    /// The first error of any shard, as for [`Self::call`].
    pub async fn list(&self, list: &List) -> Result<ListPage, EngineError> {
        let mut list = Cow::Borrowed(list);
        loop {
            let mut page = self.merge_sources(&list).await?;
            let Some(marker) = page.take_pause() else { return Ok(page) };
            list.to_mut().query.after = Some(marker);
        }
    }

    async fn merge_sources(&self, list: &List) -> Result<ListPage, EngineError> {
        let deadline = self.env().now() + timeouts::PRIMARY_WAIT;
        let mut uses_relays = true;
        loop {
            let sources = listing::group_by_host(
                self.group_by_owner(list.pgs.clone()),
                |pg| self.primary_on_other_host(pg).filter(|_| uses_relays),
                || self.env().random(),
            );
            let fetch = |index: usize, query| {
                let source = &sources[index];
                self.list_source(source, List { bucket: list.bucket, pgs: source.pgs.clone(), query })
            };
            let pg_counts = sources.iter().map(|source| source.pgs.len()).collect();
            match list::merge(&list.query, pg_counts, FetchCost::RoundTrip, fetch).await {
                // Direct calls wait for a failover.
                Err(EngineError::WrongShard) if self.env().now() < deadline => uses_relays = false,
                page => return page,
            }
        }
    }

    async fn list_source(&self, source: &ListSource, list: List) -> Result<ListPage, EngineError> {
        if let PgClientKind::Host(host) = &self.0 {
            host.call_counts.borrow_mut()[CallKind::List as usize] += 1;
        }
        match source.relay.zip(self.client()) {
            Some((relay, client)) => listing::call_relay(&client.view, relay, list).await,
            None => self.call_group(&source.pgs, list).await,
        }
    }

    /// Whether this host has the primary of `pg`, as far as its map knows.
    #[must_use]
    pub fn has_primary_of(&self, pg: PgId) -> bool {
        let Route::Cluster(forwarder) = self.route() else { return true };
        forwarder.locate(pg).is_some_and(|primary| match primary {
            PrimaryLocation::Local(_) => true,
            PrimaryLocation::Remote(peer) => forwarder.view.peers.is_on_this_host(&peer),
        })
    }

    /// Returns the shard that serves the reads of `pg`, if that is its primary on another host.
    fn primary_on_other_host(&self, pg: PgId) -> Option<PeerShard> {
        let Route::Cluster(forwarder) = self.route() else { return None };
        let PrimaryLocation::Remote(peer) = forwarder.locate(pg)? else { return None };
        let view = forwarder.view;
        (!view.peers.is_on_this_host(&peer) && !super::degraded::is_degraded(view, pg)).then_some(peer)
    }

    /// Executes a call on the shard that owns all `pgs`.
    async fn call_group<T, O>(&self, pgs: &[PgId], operation: O) -> Result<T, EngineError>
    where
        O: Operation<Output = Result<T, EngineError>>,
    {
        match self.route() {
            Route::Standalone(router) => router.call_shard(router.owner(pgs[0]), operation).await,
            Route::Cluster(forwarder) => {
                O::output(OutOfLine(pin!(forwarder.call(pgs, operation.into()))).await?)
            }
        }
    }

    /// Returns the client side of the data plane; `None` on a standalone server.
    pub(crate) fn client(&self) -> Option<&ClusterClient<E>> {
        match &self.0 {
            PgClientKind::Shard(router) => Some(&router.cluster()?.0.client),
            PgClientKind::Host(host) => Some(&host.client),
        }
    }

    /// Cancels the write of a coded body in the background, which releases its fragments.
    ///
    /// This is safe even if the write may have committed, because the PG's log lets only one of the
    /// two win. If no attempt reaches the primary, that cancels the write itself a day later.
    pub(crate) fn cancel_layout(&self, locator: LayoutLocator, pending: Option<FragmentSet>) {
        let pg_client = self.clone();
        self.env().spawn(async move {
            for _ in 0..CANCEL_ATTEMPTS_MAX {
                if pg_client
                    .call(locator.pg, CancelLayout { locator, pending: pending.clone() })
                    .await
                    .is_ok()
                {
                    return;
                }
                pg_client.env().sleep_for(timeouts::REPAIR_RETRY).await;
            }
        });
    }

    fn route(&self) -> Route<'_, E> {
        let view = match &self.0 {
            PgClientKind::Shard(router) => match router.cluster() {
                Some(cluster) => &cluster.0.client.view,
                None => return Route::Standalone(router),
            },
            PgClientKind::Host(host) => &host.client.view,
        };
        Route::Cluster(CallForwarder { pg_client: self, view })
    }

    /// Groups PGs by the shard that serves them. PGs without a reachable primary form one group,
    /// and each that is read without a quorum forms its own.
    fn group_by_owner(&self, pgs: Vec<PgId>) -> Vec<Vec<PgId>> {
        let mut groups: BTreeMap<Option<PrimaryLocation>, Vec<PgId>> = BTreeMap::new();
        let mut degraded = Vec::new();
        for pg in pgs {
            let owner = match self.route() {
                Route::Cluster(forwarder) if super::degraded::is_degraded(forwarder.view, pg) => {
                    degraded.push(vec![pg]);
                    continue;
                }
                Route::Standalone(router) => Some(PrimaryLocation::Local(router.owner(pg))),
                Route::Cluster(forwarder) => forwarder.locate(pg),
            };
            groups.entry(owner).or_default().push(pg);
        }
        groups.into_values().chain(degraded).collect()
    }
}

/// The way in which calls reach the owner of their PG.
enum Route<'a, E: Env> {
    Standalone(&'a Router<E>),
    Cluster(CallForwarder<'a, E>),
}
