//! Forwards a call to the primary of its PGs, on this node or another, and retries across
//! failovers.

use std::sync::Arc;

use stria_base::{CoreId, PgId};
use stria_engine::{
    Call, Reply,
    calls::{CancelLayout, FoundBody, LayoutLocator, Release},
    layout::FragmentSet,
    quota::ReleaseQuota,
};
use stria_env::{Env, sync::race};

use super::Router;
use crate::{
    backend::BodyLocation,
    cluster::DataPlane,
    error::{DeliveryFailure, PgError, RpcError},
    peering::NodeId,
    rpc::{ExecuteCall, PeerShard},
    timeouts::{self, Clock},
};

const CANCEL_ATTEMPTS_MAX: u32 = 10;

/// The core on which a PG's primary runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PrimaryLocation {
    Local(CoreId),
    Remote(PeerShard),
}

/// Routes one core's calls within a cluster.
pub(super) struct CallForwarder<'a, E: Env> {
    pub(super) router: &'a Router<E>,
    pub(super) plane: &'a DataPlane<E>,
}

impl<E: Env> CallForwarder<'_, E> {
    /// Locates the primary of `pg` by the current map. Returns `None` if it is unknown or down.
    pub(super) fn locate(&self, pg: PgId) -> Option<PrimaryLocation> {
        let shard = &self.plane.shard;
        let primary = shard.map().mapping(pg)?.primary;
        if primary == shard.node() {
            return Some(PrimaryLocation::Local(self.router.owner(pg)));
        }
        shard
            .peer(primary, pg)
            .filter(|_| shard.should_contact_primary(primary, pg))
            .map(PrimaryLocation::Remote)
    }

    /// Executes a call on the core that is the primary of all `pgs`.
    ///
    /// # Errors
    /// `WrongShard` if no primary accepted the call within [`timeouts::PRIMARY_WAIT`], or at once
    /// if the PGs no longer share a primary. `Unreachable` if the outcome is unknown.
    pub(super) async fn call(self, pgs: &[PgId], mut call: Call) -> Result<Reply, DeliveryFailure> {
        let (router, shard) = (self.router, &self.plane.shard);
        let deadline = shard.env.now() + timeouts::PRIMARY_WAIT;
        let owns_body =
            call.extent_body_mut().is_some_and(|body| BodyLocation::of(body) == BodyLocation::Local);
        loop {
            let changed = shard.signals.changed.notified();
            let primary = self.locate(pgs[0]);
            if pgs[1..].iter().any(|pg| self.locate(*pg) != primary) {
                return Err(DeliveryFailure::WrongShard);
            }
            let is_remote = matches!(primary, Some(PrimaryLocation::Remote(_)));
            if let Some(body) = call.extent_body_mut().filter(|_| owns_body) {
                // The body is on this node, which was the primary during the upload. If the primary
                // has changed since, name this node in the call so that the new primary can copy
                // the body.
                let location =
                    if is_remote { BodyLocation::Remote(shard.node()) } else { BodyLocation::Local };
                location.assign_to(body);
            }
            let outcome = match primary {
                Some(PrimaryLocation::Local(core)) => router.call_primary(core, pgs, call.clone()).await,
                Some(PrimaryLocation::Remote(peer)) => self.call_remote(peer, pgs, &call).await,
                None => Err(DeliveryFailure::WrongShard),
            };
            let is_undelivered = matches!(outcome, Err(DeliveryFailure::WrongShard));
            if is_undelivered && shard.env.now() < deadline {
                shard.env.sleep_for(timeouts::CALL_RETRY_MIN).await;
                race(changed, shard.env.sleep_for(timeouts::CALL_RETRY)).await;
                continue;
            }
            // If the call ran on another node or not at all, the local engine has not released its
            // quota reservation and body, so release them here. Errors are ignored: they mean that
            // the core has stopped, and then there is nothing to release.
            if let Some(reservation) = call.take_reservation().filter(|_| is_remote && outcome.is_ok()) {
                let _ = router.run_on(router.owner(pgs[0]), ReleaseQuota { reservation }).await;
            }
            if let Some(body) = call.extent_body_mut().filter(|_| owns_body && (is_remote || is_undelivered))
            {
                let extents = std::mem::take(&mut body.extents);
                let _ = router.run_on(router.owner(pgs[0]), Release { extents }).await;
            }
            if let Some(body) = call.coded_body_id()
                && !outcome.as_ref().is_ok_and(|reply| reply.error().is_none())
            {
                router.cancel_layout(LayoutLocator { pg: pgs[0], body }, None);
            }
            return outcome;
        }
    }

    async fn call_remote(
        &self,
        peer: PeerShard,
        pgs: &[PgId],
        call: &Call,
    ) -> Result<Reply, DeliveryFailure> {
        let mut call = Box::new(call.clone());
        // Do not send the quota reservation, which is valid only on this node.
        call.take_reservation();
        let timeout = timeouts::call(call.extent_body_mut().map_or(0, |body| body.bytes));
        let is_read_only = call.is_read_only();
        match self.plane.shard.peers.call(peer, ExecuteCall { pgs: pgs.to_vec(), call }, timeout).await {
            Ok(reply) => {
                reply.pin().into_iter().for_each(|pin| self.plane.pins.track_pin_on_peer(peer, pin));
                Ok(mark_reply_as_remote(peer.node, *reply))
            }
            Err(RpcError::NotSent | RpcError::Rejected(PgError::NotPrimary | PgError::SenderExcluded)) => {
                Err(DeliveryFailure::WrongShard)
            }
            Err(RpcError::NoResponse) if is_read_only => Err(DeliveryFailure::WrongShard),
            Err(RpcError::NoResponse | RpcError::Rejected(_)) => Err(DeliveryFailure::Unreachable),
        }
    }
}

impl<E: Env> Router<E> {
    /// Cancels the write of a coded body in the background, which releases its fragments.
    ///
    /// This is safe even if the write may have committed, because the PG's log lets only one of the
    /// two win. If no attempt reaches the primary, that cancels the write itself a day later.
    pub(crate) fn cancel_layout(&self, locator: LayoutLocator, pending: Option<FragmentSet>) {
        let router = self.clone();
        self.env().spawn(async move {
            for _ in 0..CANCEL_ATTEMPTS_MAX {
                if router.call(locator.pg, CancelLayout { locator, pending: pending.clone() }).await.is_ok() {
                    return;
                }
                router.env().sleep_for(timeouts::REPAIR_RETRY).await;
            }
        });
    }
}

/// Marks the body and the pin in a reply as belonging to `node`.
fn mark_reply_as_remote(node: NodeId, mut reply: Reply) -> Reply {
    let body = match &mut reply {
        Reply::Lookup(Ok(found)) => {
            found.pin_node = node.0;
            &mut found.body
        }
        Reply::FindPart(Ok(found)) => &mut found.body,
        _ => return reply,
    };
    if let FoundBody::Extents(body) = body {
        BodyLocation::Remote(node).assign_to(Arc::make_mut(body));
    }
    reply
}
