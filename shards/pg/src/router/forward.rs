//! Forwards a call to the primary of its PGs, on this drive or another, and retries across
//! failovers.

use std::time::Duration;

use stria_base::{PgId, ShardId};
use stria_engine::{
    Call, Reply,
    calls::{LayoutLocator, Release},
    quota::ReleaseQuota,
};
use stria_env::{Env, sync::race};

use super::{PgClient, degraded};
use crate::{
    backend::BodyLocation,
    error::{DeliveryFailure, PgError, RpcError},
    rpc::{ExecuteCall, Origin, PeerShard},
    shard::{ClusterView, RetriedOperation},
    timeouts::{self, Clock},
};

/// The shard on which a PG's primary runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PrimaryLocation {
    /// A shard of the caller's own drive.
    Local(ShardId),
    Remote(PeerShard),
}

/// Routes one core's calls within a cluster.
pub(super) struct CallForwarder<'a, E: Env> {
    pub(super) pg_client: &'a PgClient<E>,
    pub(super) view: &'a ClusterView<E>,
}

impl<E: Env> CallForwarder<'_, E> {
    /// Locates the primary of `pg` by the current map. Returns `None` if it is unknown or down.
    pub(super) fn locate(&self, pg: PgId) -> Option<PrimaryLocation> {
        let view = self.view;
        let primary = view.map().mapping(pg)?.primary;
        if let Some(router) = self.pg_client.router().filter(|_| view.origin == Origin::Drive(primary)) {
            return Some(PrimaryLocation::Local(router.owner(pg)));
        }
        view.peer(primary, pg)
            .filter(|_| view.should_contact_primary(primary, pg))
            .map(PrimaryLocation::Remote)
    }

    /// Executes a call on the shard that is the primary of all `pgs`.
    ///
    /// # Errors
    /// `WrongShard` if no primary accepted the call within [`timeouts::PRIMARY_WAIT`], or at once
    /// if the PGs no longer share a primary. `Unreachable` if the outcome is unknown.
    pub(super) async fn call(self, pgs: &[PgId], mut call: Call) -> Result<Reply, DeliveryFailure> {
        let (view, router) = (self.view, self.pg_client.router());
        let deadline = view.env.now() + timeouts::PRIMARY_WAIT;
        let owns_body =
            call.extent_body_mut().is_some_and(|body| BodyLocation::of(body) == BodyLocation::Local);
        loop {
            let changed = view.changed.notified();
            if call.is_client_read() && pgs.iter().any(|pg| degraded::is_degraded(view, *pg)) {
                // Several PGs are regrouped, because each may need another replica.
                let [pg] = pgs else { return Err(DeliveryFailure::WrongShard) };
                return Box::pin(degraded::read(view, *pg, &call))
                    .await
                    .or(Err(DeliveryFailure::Unreachable));
            }
            let primary = self.locate(pgs[0]);
            if pgs[1..].iter().any(|pg| self.locate(*pg) != primary) {
                return Err(DeliveryFailure::WrongShard);
            }
            let is_remote = matches!(primary, Some(PrimaryLocation::Remote(_)));
            if let (Some(body), Origin::Drive(own)) =
                (call.extent_body_mut().filter(|_| owns_body), view.origin)
            {
                // The body is on this drive, which was the primary during the upload. If the
                // primary has changed since, name this drive in the call so that the new primary
                // can copy the body.
                let location = if is_remote { BodyLocation::Remote(own) } else { BodyLocation::Local };
                location.assign_to(body);
            }
            let outcome = match (primary, router) {
                (Some(PrimaryLocation::Local(shard_id)), Some(router)) => {
                    router.call_primary(shard_id, pgs, call.clone()).await
                }
                (Some(PrimaryLocation::Remote(peer)), _) => {
                    self.call_remote(peer, pgs, &call, deadline).await
                }
                _ => Err(DeliveryFailure::WrongShard),
            };
            let is_undelivered = matches!(outcome, Err(DeliveryFailure::WrongShard));
            if is_undelivered && view.env.now() < deadline {
                view.env.sleep_for(timeouts::CALL_RETRY_MIN).await;
                race(changed, view.env.sleep_for(timeouts::CALL_RETRY)).await;
                continue;
            }
            // If the call ran on another drive or not at all, the local engine has not released its
            // quota reservation and body, so release them here. Errors are ignored: they mean that
            // the shard has stopped, and then there is nothing to release.
            if let Some(router) = router {
                let owner = router.owner(pgs[0]);
                if let Some(reservation) = call.take_reservation().filter(|_| is_remote && outcome.is_ok()) {
                    let _ = router.run_on(owner, ReleaseQuota { reservation }).await;
                }
                if let Some(body) =
                    call.extent_body_mut().filter(|_| owns_body && (is_remote || is_undelivered))
                {
                    let _ =
                        router.run_on(owner, Release { extents: std::mem::take(&mut body.extents) }).await;
                }
            }
            if let Some(body) = call.coded_body_id()
                && !outcome.as_ref().is_ok_and(|reply| reply.error().is_none())
            {
                self.pg_client.cancel_layout(LayoutLocator { pg: pgs[0], body }, None);
            }
            return outcome;
        }
    }

    /// Makes one attempt of a call that is retried until `deadline` while it has had no effect.
    async fn call_remote(
        &self,
        peer: PeerShard,
        pgs: &[PgId],
        call: &Call,
        deadline: Duration,
    ) -> Result<Reply, DeliveryFailure> {
        let mut call = Box::new(call.clone());
        // Do not send the quota reservation, which is valid only on the shard that made it.
        call.take_reservation();
        let timeout = self.view.peers.call_timeout(call.extent_body_mut().map_or(0, |body| body.bytes));
        let is_read_only = call.is_read_only();
        let error = match self.view.peers.call(peer, ExecuteCall { pgs: pgs.to_vec(), call }, timeout).await {
            Ok(reply) => return Ok(*reply),
            Err(error) => error,
        };
        let failure = match error {
            RpcError::NotSent | RpcError::Rejected(PgError::NotPrimary | PgError::SenderExcluded) => {
                DeliveryFailure::WrongShard
            }
            RpcError::NoResponse if is_read_only => DeliveryFailure::WrongShard,
            RpcError::NoResponse | RpcError::Rejected(_) => DeliveryFailure::Unreachable,
        };
        let is_final = failure == DeliveryFailure::Unreachable || self.view.env.now() >= deadline;
        if is_final
            && matches!(error, RpcError::NotSent | RpcError::NoResponse)
            && let Some(failures) = self.view.failures_to_log(RetriedOperation::Call, peer.drive)
        {
            tracing::warn!(
                peer = self.view.describe_drive(peer.drive),
                pg = pgs[0].0,
                failures,
                %error,
                "cannot reach the primary of a placement group; if its drive is up, check the data connections to its host"
            );
        }
        Err(failure)
    }
}
