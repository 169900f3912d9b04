//! Dispatches the messages and requests of other nodes to the components of this core.

use bytes::Bytes;
use stria_base::PgId;
use stria_engine::Reply;
use stria_env::Env;

use super::DataPlane;
use crate::{
    backend::BodyLocation,
    error::{PgError, Undelivered},
    peering::{NodeId, PeeringMessage},
    recovery::would_regress,
    replica::SentAppend,
    rpc::{
        AbortBody, Append, BeginRelay, BeginUpload, ExecuteCall, FetchLog, FetchRows, FinishBody, GetLogEnds,
        IsClean, ListKeys, PgMessage, PullBody, ReadBody, ReleasePin, RenewLeases, RenewPins, Request,
        Service, WriteChunk, reject, respond,
    },
};

impl<E: Env> Service for DataPlane<E> {
    fn on_messages(&self, from: NodeId, messages: Vec<(PgId, PgMessage)>) {
        let is_ack = |(_, message): &&(PgId, PgMessage)| {
            matches!(message, PgMessage::Peering(PeeringMessage::Appended { .. }))
        };
        let acknowledged = messages.iter().find(is_ack).map(|(pg, _)| *pg);
        for (pg, message) in messages {
            if self.shard.find_replica(pg).is_ok() {
                on_message(self, pg, from, message);
            }
        }
        if let Some(pg) = acknowledged {
            self.outbox.on_acknowledged(from, pg);
        }
    }

    async fn on_request(&self, from: NodeId, request: Request) -> Bytes {
        match request {
            _ if self.shard.is_removed(from) => reject(PgError::SenderExcluded),
            // A node that is marked down may have authorized its client against stale metadata.
            Request::ExecuteCall(_) | Request::BeginUpload(_) if !self.shard.is_reachable(from) => {
                reject(PgError::SenderExcluded)
            }
            Request::ExecuteCall(request) => respond::<ExecuteCall>(on_execute_call(self, request).await),
            Request::RenewLeases(request) => respond::<RenewLeases>(Ok(self.leases.on_renew(from, &request))),
            Request::FetchLog(request) => respond::<FetchLog>(self.source.fetch_log(request)),
            Request::ListKeys(request) => respond::<ListKeys>(self.source.list_keys(from, request).await),
            Request::FetchRows(request) => respond::<FetchRows>(self.source.fetch_rows(from, request).await),
            Request::GetLogEnds(request) => respond::<GetLogEnds>(Ok(self.tails.log_ends(&request))),
            Request::IsClean(request) => respond::<IsClean>(self.strays.on_is_clean(from, request)),
            Request::ReadBody(ReadBody { body, offset, bytes }) => {
                self.source.note_body_read(from);
                self.staging.note_peer_use();
                respond::<ReadBody>(self.backend.read_local(&body, offset, bytes).await)
            }
            Request::ReleasePin(ReleasePin { pin }) => {
                self.pins.on_release(pin).await;
                respond::<ReleasePin>(Ok(()))
            }
            Request::RenewPins(RenewPins { pins }) => {
                self.pins.on_renew(&pins);
                respond::<RenewPins>(Ok(()))
            }
            Request::PullBody(PullBody { body }) => {
                respond::<PullBody>(self.backend.on_pull(from, &body).await)
            }
            Request::BeginUpload(BeginUpload(header)) => {
                respond::<BeginUpload>(self.staging.begin_upload(from, header))
            }
            Request::BeginRelay(BeginRelay(header)) => {
                respond::<BeginRelay>(self.staging.begin_relay(from, header))
            }
            Request::WriteChunk(WriteChunk { id, bytes }) => {
                respond::<WriteChunk>(self.staging.write_chunk(id, &bytes).await)
            }
            Request::FinishBody(FinishBody { id }) => respond::<FinishBody>(self.staging.finish(id).await),
            Request::AbortBody(AbortBody { id }) => {
                self.staging.abort(id).await;
                respond::<AbortBody>(Ok(()))
            }
        }
    }
}

/// Executes a call that another node has forwarded, with the body that it has staged here.
async fn on_execute_call<E: Env>(
    plane: &DataPlane<E>,
    ExecuteCall { pgs, mut call }: ExecuteCall,
) -> Result<Box<Reply>, PgError> {
    let mut claimed = None;
    if let Some(body) = call.extent_body_mut() {
        claimed = plane.staging.claim(body);
        match &claimed {
            Some(staged) => body.clone_from(staged),
            None if BodyLocation::of(body) == BodyLocation::Remote(plane.shard.node()) => {
                return Err(PgError::UnknownBody);
            }
            None => {}
        }
    }
    match plane.executor.execute(&pgs, *call).await {
        Ok(reply) => {
            reply.pin().into_iter().for_each(|pin| plane.pins.grant(pin));
            Ok(Box::new(reply))
        }
        Err(Undelivered::WrongShard) => {
            // The next primary copies the body from here when the call is retried.
            claimed.into_iter().for_each(|body| plane.staging.stage(body));
            Err(PgError::NotPrimary)
        }
        Err(Undelivered::Unreachable) => Err(PgError::OutcomeUnknown),
    }
}

fn on_message<E: Env>(plane: &DataPlane<E>, pg: PgId, from: NodeId, message: PgMessage) {
    let shard = &plane.shard;
    match message {
        PgMessage::Peering(message) => {
            if matches!(message, PeeringMessage::Fence { .. }) {
                // A repeated `Fence` means that our reply was lost.
                shard.replica_mut(pg).sent.repeat_reply(from);
            }
            let writes = shard.replica_mut(pg).peering.on_message(from, &message);
            plane.applier.apply(pg, writes);
        }
        PgMessage::Append(append) => on_append(plane, pg, from, append),
        PgMessage::AppendReject { epoch, after } if shard.is_current(pg, epoch) => {
            shard
                .replica_mut(pg)
                .sent
                .record_append(from, SentAppend { last: after, committed: 0, needs_probe: true });
            plane.outbox.update(pg, from);
        }
        PgMessage::LogTrimmed { epoch, committed } if shard.is_current(pg, epoch) => {
            plane.recovery.request_backfill(pg, from, committed);
        }
        PgMessage::SpaceLevel(level) => {
            shard.peer(from, pg).into_iter().for_each(|peer| plane.space.on_peer_level(peer, level))
        }
        PgMessage::AppendReject { .. } | PgMessage::LogTrimmed { .. } => {}
    }
}

/// Accepts an append, or responds with what is needed before it can be accepted.
fn on_append<E: Env>(plane: &DataPlane<E>, pg: PgId, from: NodeId, append: Append) {
    let Append { epoch, history, committed, after, records } = append;
    if !records.is_empty() {
        plane.space.announce(pg, from);
    }
    let mut replica = plane.shard.replica_mut(pg);
    if replica.epoch() != epoch || replica.mapping().primary != from || replica.is_recovering() {
        return;
    }
    let (common, last) = (replica.peering.history().last_common(&history), replica.peering.history().last());
    if common != last && common == history.last() && common > 0 {
        // The local log already extends past this append. It is a duplicate, or our acknowledgement
        // was lost. A later append shows whether the rest of the local log is valid.
        replica.sent.repeat_reply(from);
        return plane.outbox.update(pg, from);
    }
    // Divergent records can be rolled back only while their rows are not visible.
    let cannot_roll_back = common != last
        && (common < plane.shard.store().commit_limit(pg)
            || common >= after && would_regress(last, common, &records));
    // The deletions that would free space may be behind the record that does not fit. A backfill
    // starts with deletions, and is safe because a quorum has committed past the local log.
    let is_stuck_full = replica.is_stuck_full() && committed > last;
    if !replica.peering.is_complete() || cannot_roll_back || is_stuck_full {
        drop(replica);
        return plane.recovery.request_backfill(pg, from, committed);
    }
    let has_gap = common < after;
    if (has_gap || !records.is_empty()) && !plane.applier.admit_append(pg, from, epoch, common) {
        return;
    }
    if has_gap {
        replica.sent.repeat_reply(from);
        return plane.outbox.send(pg, from, PgMessage::AppendReject { epoch, after: common });
    }
    let writes = replica.peering.on_message(from, &PeeringMessage::Append { epoch, history, committed });
    if writes.is_empty() {
        // There are no new records whose flush would trigger an acknowledgement, and the last one
        // may have been lost.
        replica.sent.repeat_reply(from);
    }
    drop(replica);
    plane.applier.apply_with_records(pg, writes, from, &records);
}
