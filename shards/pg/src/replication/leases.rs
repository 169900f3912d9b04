//! Renews the leases of one shard's primaries, and grants leases to the primaries on other drives.
//!
//! A primary relies on a lease for [`timeouts::LEASE`] from when it *sent* the request. The replica
//! does not reply to a new primary's `Fence` for [`timeouts::LEASE_WAIT`] from when it *granted*
//! the lease. Network delay therefore can only shorten the time in which the primary may serve.
//!
//! One request covers all PGs that two shards share, and also serves as their heartbeat: without a
//! response, the drive is disconnected. An idle shard renews less often, but never lets its leases
//! lapse. Failing requests are also the evidence that a primary is cut off.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};

use stria_base::PgId;
use stria_env::{Env, sync::race};

use super::SpaceTracker;
use crate::{
    error::RpcError,
    peering::{DriveId, Epoch, Role},
    rpc::{LeasesGranted, PeerShard, RenewLeases},
    shard::{RetriedOperation, Shard},
    timeouts::{self, Clock},
};

/// The leases that one shard renews. They are listed again only after a role or the map has
/// changed.
#[derive(Default)]
struct NeededLeases {
    roles_version: u64,
    /// The PGs of which this shard is a primary that has finished peering.
    primaries: Vec<PgId>,
    by_peer: BTreeMap<PeerShard, Vec<(PgId, Epoch)>>,
}

/// The first and the last of a peer's failed requests, which have followed each other closely.
#[derive(Clone, Copy)]
struct FailedRenewals {
    first_at: Duration,
    last_at: Duration,
}

impl FailedRenewals {
    fn is_recent(self, now: Duration) -> bool {
        now < self.last_at + timeouts::FAILED_RENEWAL
    }
}

/// Renews the read leases of one shard's primaries, and grants leases to primaries on other drives.
pub(crate) struct LeaseRenewer<E: Env> {
    shard: Rc<Shard<E>>,
    space: Rc<SpaceTracker<E>>,
    /// The peers with a request in flight. Each peer is renewed independently, so that an
    /// unresponsive one does not let the leases of the others expire.
    in_flight: RefCell<BTreeSet<PeerShard>>,
    /// The peers whose requests have failed although they were up. A success removes no entry,
    /// because a path that drops large packets passes the first request of each connection.
    failures: RefCell<BTreeMap<PeerShard, FailedRenewals>>,
}

impl<E: Env> LeaseRenewer<E> {
    pub(crate) fn new(shard: Rc<Shard<E>>, space: Rc<SpaceTracker<E>>) -> Self {
        Self { shard, space, in_flight: RefCell::default(), failures: RefCell::default() }
    }

    /// Whether a request to the shard that owns `pg` on `drive` has failed recently.
    pub(crate) fn is_failing(&self, drive: DriveId, pg: PgId, now: Duration) -> bool {
        let failures = self.failures.borrow();
        let failed = self.shard.peer(drive, pg).and_then(|peer| failures.get(&peer));
        failed.is_some_and(|failed| failed.is_recent(now))
    }

    /// Handles [`RenewLeases`] from `primary`.
    pub(crate) fn grant_leases(&self, primary: DriveId, request: &RenewLeases) -> LeasesGranted {
        let now = self.shard.env.now();
        let grant = |(pg, epoch): &&(PgId, Epoch)| {
            self.shard
                .find_replica(*pg)
                .is_ok_and(|replica| replica.borrow_mut().grant_lease(primary, *epoch, now))
        };
        let peer = request.epochs.first().and_then(|(pg, _)| self.shard.peer(primary, *pg));
        let pgs = request.epochs.iter().filter(grant).map(|(pg, _)| *pg).collect();
        LeasesGranted { pgs, space: self.space.space_level_for_lease_response(peer) }
    }

    /// Renews the leases of all PGs whose primary is this shard. Never returns.
    pub(crate) async fn run(self: Rc<Self>) {
        let shard = &self.shard;
        let mut needed = self.needed_leases();
        loop {
            let started_serving = shard.signals.started_serving.notified();
            if needed.roles_version != shard.activity.roles_version() {
                needed = self.needed_leases();
            }
            for (peer, epochs) in &needed.by_peer {
                if self.in_flight.borrow_mut().insert(*peer) {
                    shard.env.spawn(self.clone().renew(*peer, epochs.clone()));
                }
            }
            race(started_serving, shard.env.next_period(self.renewal_interval(&needed))).await;
        }
    }

    fn renewal_interval(&self, needed: &NeededLeases) -> Duration {
        let now = self.shard.env.now();
        let lacks_leases = |pg: &PgId| {
            let mut replica = self.shard.replica_mut(*pg);
            replica.is_serving() && !replica.may_serve(now)
        };
        if needed.primaries.iter().any(lacks_leases) {
            timeouts::URGENT_LEASE_RENEWAL
        } else if now < self.shard.activity.last_call_at.get() + timeouts::LOAD_WINDOW {
            timeouts::LEASE_RENEWAL
        } else {
            timeouts::IDLE_LEASE_RENEWAL
        }
    }

    fn needed_leases(&self) -> NeededLeases {
        let roles_version = self.shard.activity.roles_version();
        let mut needed = NeededLeases { roles_version, ..NeededLeases::default() };
        for (pg, replica) in self.shard.replicas() {
            let replica = replica.borrow();
            let is_replicating = replica.peering.role().is_replicating();
            // A primary that is peering must not request leases, so it probes with empty requests.
            let is_probing = replica.peering.role() == Role::Peering && replica.mapping().is_stalled;
            if !is_replicating && !is_probing {
                continue;
            }
            needed.primaries.extend(is_replicating.then_some(pg));
            let others = replica.mapping().acting.iter().filter(|drive| **drive != self.shard.drive());
            for peer in others.filter_map(|drive| self.shard.peer(*drive, pg)) {
                let epochs = needed.by_peer.entry(peer).or_default();
                epochs.extend(is_replicating.then_some((pg, replica.epoch())));
            }
        }
        needed
    }

    async fn renew(self: Rc<Self>, peer: PeerShard, epochs: Vec<(PgId, Epoch)>) {
        let (shard, sent_at) = (&self.shard, self.shard.env.now());
        match shard.peers.call(peer, RenewLeases { epochs: epochs.clone() }, timeouts::FAST_RPC).await {
            Ok(granted) => {
                self.space.on_peer_space_level(peer, granted.space);
                for (pg, epoch) in epochs.into_iter().filter(|(pg, _)| granted.pgs.binary_search(pg).is_ok())
                {
                    shard.replica_mut(pg).on_lease_granted(peer.drive, epoch, sent_at + timeouts::LEASE);
                }
            }
            Err(error) => {
                shard.peers.disconnect_unresponsive(peer, sent_at);
                self.on_failure(peer, &epochs, &error);
            }
        }
        self.in_flight.borrow_mut().remove(&peer);
        shard.signals.changed.notify_all();
    }

    /// Records a failed request, unless the map explains it, and has the ticks check its PGs.
    fn on_failure(&self, peer: PeerShard, epochs: &[(PgId, Epoch)], error: &RpcError) {
        let (shard, now) = (&self.shard, self.shard.env.now());
        if shard.map().count_up_drives(&[peer.drive]) == 0 {
            return;
        }
        let mut by_peer = self.failures.borrow_mut();
        by_peer.retain(|_, failed| failed.is_recent(now));
        let first_at = by_peer.get(&peer).map_or(now, |failed| failed.first_at);
        by_peer.insert(peer, FailedRenewals { first_at, last_at: now });
        drop(by_peer);
        for (pg, _) in epochs {
            shard.activity.mark_unsettled(*pg);
        }
        if now >= first_at + timeouts::CUT_OFF
            && let Some(failures) = shard.failures_to_log(RetriedOperation::LeaseRenewal, peer.drive)
        {
            tracing::warn!(
                peer = shard.describe_drive(peer.drive),
                failures,
                %error,
                "lease requests keep failing for a drive that is marked up; if its host runs, check the network, its MTU, and the limits of open files and tracked connections"
            );
        }
    }
}
