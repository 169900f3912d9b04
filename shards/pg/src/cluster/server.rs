//! Dispatches the messages and requests of other nodes to the components of this core.

use stria_base::{PgId, checksum::crc32c};
use stria_engine::Reply;
use stria_env::Env;

use super::DataPlane;
use crate::{
    backend::{BodyLocation, replicated::CHUNK_BYTES},
    error::{DeliveryFailure, PgError},
    fragments::{check_fragments, check_layouts},
    peering::{NodeId, PeeringMessage},
    recovery::would_decrease_wal_seq,
    repair::digest_rows,
    replica::SentAppend,
    rpc::{
        AbortBody, Append, Attachment, BeginRelay, BeginUpload, CheckBody, CheckFragments, CheckLayouts,
        ChunkRead, CompareReplicas, DigestRows, ExecuteCall, FetchLog, FetchRows, FinishBody, FreezeCredit,
        GetErasureReport, GetLogEnds, GetUsage, GrantCredit, IsClean, ListKeys, PgMessage, ProbeFragments,
        PullBody, ReadBody, ReadFragment, ReleaseFragments, ReleasePin, RenewLeases, RenewPins,
        ReportFragmentDamage, Request, RequestLimit, ReserveRebuildRate, Response, Resync, SealFragment,
        Service, WriteChunk, WriteFragment, reject, respond,
    },
};

impl<E: Env> Service<E::Buf> for DataPlane<E> {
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
            self.shard.signals.acknowledged.notify_all();
        }
    }

    async fn on_request(&self, from: NodeId, request: Request, attachment: Attachment<E::Buf>) -> Response {
        let message = match request {
            _ if self.shard.is_removed(from) => reject(PgError::SenderExcluded),
            // Reject client requests from a node that is marked down: it may have missed metadata
            // updates, and so authorized its client with stale credentials or policies.
            Request::ExecuteCall(_) | Request::BeginUpload(_) if !self.shard.is_reachable(from) => {
                reject(PgError::SenderExcluded)
            }
            Request::ExecuteCall(request) => respond::<ExecuteCall>(on_execute_call(self, request).await),
            Request::RenewLeases(request) => {
                respond::<RenewLeases>(Ok(self.leases.grant_leases(from, &request)))
            }
            Request::FetchLog(request) => respond::<FetchLog>(self.source.fetch_log(request)),
            Request::ListKeys(request) => respond::<ListKeys>(self.source.list_keys(from, request).await),
            Request::FetchRows(request) => respond::<FetchRows>(self.source.fetch_rows(from, request).await),
            Request::GetLogEnds(request) => respond::<GetLogEnds>(Ok(self.tails.log_ends(&request))),
            Request::IsClean(request) => respond::<IsClean>(self.strays.on_is_clean(from, request)),
            Request::ReadBody(request) => return on_read_body(self, from, request).await,
            Request::ReleasePin(ReleasePin { pin }) => {
                self.pins.release_for_peer(pin).await;
                respond::<ReleasePin>(Ok(()))
            }
            Request::RenewPins(RenewPins { pins }) => {
                self.pins.renew_for_peer(&pins);
                respond::<RenewPins>(Ok(()))
            }
            Request::PullBody(PullBody { body }) => {
                respond::<PullBody>(self.backend.pull_body_from_primary(from, &body).await)
            }
            Request::BeginUpload(BeginUpload(header)) => {
                respond::<BeginUpload>(self.staging.begin_upload(from, header))
            }
            Request::BeginRelay(BeginRelay(header)) => {
                respond::<BeginRelay>(self.staging.begin_relay(from, header))
            }
            Request::WriteChunk(WriteChunk { id }) => {
                respond::<WriteChunk>(self.staging.write_chunk(id, attachment).await)
            }
            Request::FinishBody(FinishBody { id, checksum }) => {
                respond::<FinishBody>(self.staging.finish_body(id, checksum).await)
            }
            Request::AbortBody(AbortBody { id }) => {
                self.staging.abort_body(id).await;
                respond::<AbortBody>(Ok(()))
            }
            Request::WriteFragment(request) => {
                respond::<WriteFragment>(self.holder.write(from, request, attachment).await)
            }
            Request::ReadFragment(request) => return on_read_fragment(self, request).await,
            request => on_control_request(self, from, request).await,
        };
        message.into()
    }
}

/// Handles the requests about repair, fragments and limits that carry no body bytes.
async fn on_control_request<E: Env>(plane: &DataPlane<E>, from: NodeId, request: Request) -> bytes::Bytes {
    match request {
        Request::CheckBody(CheckBody { pg, keys }) => {
            keys.iter().for_each(|key| plane.shard.store().request_body_check(pg, key));
            respond::<CheckBody>(Ok(()))
        }
        Request::CompareReplicas(CompareReplicas { pgs }) => {
            plane.anti_entropy.on_request(pgs);
            respond::<CompareReplicas>(Ok(()))
        }
        Request::DigestRows(request) => respond::<DigestRows>(digest_rows(&plane.shard, request).await),
        Request::Resync(request) => respond::<Resync>(plane.anti_entropy.on_resync(from, request)),
        Request::SealFragment(request) => respond::<SealFragment>(plane.holder.seal(request).await),
        Request::ProbeFragments(ProbeFragments(ids)) => {
            respond::<ProbeFragments>(plane.holder.probe(ids).await)
        }
        Request::ReleaseFragments(ReleaseFragments(ids)) => {
            plane.collector.release(ids);
            respond::<ReleaseFragments>(Ok(()))
        }
        Request::CheckFragments(request) => {
            respond::<CheckFragments>(check_fragments(&plane.shard, request).await)
        }
        Request::CheckLayouts(request) => respond::<CheckLayouts>(check_layouts(&plane.shard, request).await),
        Request::ReportFragmentDamage(request) => {
            plane.layouts.on_damage_report(request.pg, from);
            respond::<ReportFragmentDamage>(Ok(()))
        }
        Request::ReserveRebuildRate(request) => {
            respond::<ReserveRebuildRate>(Ok(plane.holder.reserve_rate(request.bytes)))
        }
        Request::RequestLimit(RequestLimit(request)) => {
            respond::<RequestLimit>(Ok(Box::pin(plane.limits.coordinate(from, request)).await))
        }
        Request::FreezeCredit(request) => respond::<FreezeCredit>(Ok(plane.limits.freeze(request).await)),
        Request::GrantCredit(request) => {
            plane.limits.grant(request).await;
            respond::<GrantCredit>(Ok(()))
        }
        Request::GetUsage(request) => respond::<GetUsage>(Ok(plane.limits.report_usage(request))),
        Request::GetErasureReport(_) => respond::<GetErasureReport>(Ok(plane.layouts.report())),
        _ => unreachable!("`on_request` handles the other requests"),
    }
}

/// Reads a chunk of a local body for the node `from`.
async fn on_read_body<E: Env>(plane: &DataPlane<E>, from: NodeId, request: ReadBody) -> Response {
    plane.source.note_body_read(from);
    plane.staging.record_body_access_by_peer();
    match plane.backend.read_local(&request.body, request.offset, request.bytes).await {
        Ok(chunk) => Response {
            message: respond::<ReadBody>(Ok(ChunkRead { crc: crc32c(&chunk) })),
            attachment: plane.shard.peers.attachments.admit_shared(chunk, CHUNK_BYTES as usize),
        },
        Err(error) => reject(error).into(),
    }
}

async fn on_read_fragment<E: Env>(plane: &DataPlane<E>, request: ReadFragment) -> Response {
    match plane.holder.read(&request).await {
        Ok(piece) => Response {
            message: respond::<ReadFragment>(Ok(request.with_checksum.then(|| crc32c(&piece)))),
            // The read covers whole checksum blocks, so its buffer may be larger than the piece.
            attachment: plane
                .shard
                .peers
                .attachments
                .admit_shared(piece, 2 * request.bytes.min(CHUNK_BYTES) as usize),
        },
        Err(error) => reject(error).into(),
    }
}

/// Executes a call that another node has forwarded. A large body of the call was uploaded to this
/// node beforehand, or is still on a previous primary.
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
            reply.pin().into_iter().for_each(|pin| plane.pins.hold_pin_for_peer(pin));
            Ok(Box::new(reply))
        }
        Err(DeliveryFailure::WrongShard) => {
            // This node is not the primary any more. Keep the uploaded body, because the new
            // primary copies it from here when the call is retried.
            claimed.into_iter().for_each(|body| plane.staging.stage(body));
            Err(PgError::NotPrimary)
        }
        Err(DeliveryFailure::Unreachable) => Err(PgError::OutcomeUnknown),
    }
}

fn on_message<E: Env>(plane: &DataPlane<E>, pg: PgId, from: NodeId, message: PgMessage) {
    let shard = &plane.shard;
    match message {
        PgMessage::Peering(message) => {
            if matches!(message, PeeringMessage::Fence { .. }) {
                // If this `Fence` is a retransmission, our reply was lost, so send the reply again.
                shard.replica_mut(pg).sent.schedule_reply_resend(from);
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
            plane.outbox.schedule_for_peer(pg, from);
        }
        PgMessage::LogTrimmed { epoch, committed } if shard.is_current(pg, epoch) => {
            plane.recovery.request_backfill(pg, from, committed);
        }
        PgMessage::SpaceLevel(level) => {
            shard.peer(from, pg).into_iter().for_each(|peer| plane.space.on_peer_space_level(peer, level))
        }
        PgMessage::AppendReject { .. } | PgMessage::LogTrimmed { .. } => {}
    }
}

/// On a replica: accepts the primary's append. If it does not fit onto the local log, requests the
/// missing records or a backfill instead.
fn on_append<E: Env>(plane: &DataPlane<E>, pg: PgId, from: NodeId, append: Append) {
    let Append { epoch, history, committed, after, records } = append;
    if !records.is_empty() {
        plane.space.announce_space_level(pg, from);
    }
    let mut replica = plane.shard.replica_mut(pg);
    if replica.epoch() != epoch || replica.mapping().primary != from || replica.is_recovering() {
        return;
    }
    let (common, last) = (replica.peering.history().last_common(&history), replica.peering.history().last());
    if common != last && common == history.last() && common > 0 {
        // The local log already extends past this append, so the append is a duplicate or our
        // acknowledgement was lost: acknowledge again. Only a later append can show whether the
        // extra local records match the primary's log.
        replica.sent.schedule_reply_resend(from);
        return plane.outbox.schedule_for_peer(pg, from);
    }
    // Local records that diverge from the primary's log can be rolled back only if their rows are
    // not visible yet and the new records have higher sequence numbers. Otherwise a backfill is
    // needed.
    let cannot_roll_back = common != last
        && (common < plane.shard.store().commit_limit(pg)
            || common >= after && would_decrease_wal_seq(last, common, &records));
    // If the next record repeatedly fails for lack of space, the replica never reaches later
    // deletions that would free space. A backfill applies deletions first. It is safe because a
    // quorum has already committed records beyond the end of the local log.
    let is_stuck_out_of_space = replica.is_stuck_out_of_space() && committed > last;
    if plane.recovery.awaits_resync_from(pg, from) {
        drop(replica);
        return plane.recovery.request_backfill(pg, from, committed);
    }
    if !replica.peering.is_complete() || cannot_roll_back || is_stuck_out_of_space {
        drop(replica);
        return plane.recovery.request_backfill(pg, from, committed);
    }
    let has_gap = common < after;
    if (has_gap || !records.is_empty()) && !plane.applier.admit_append(pg, from, epoch, common) {
        return;
    }
    if has_gap {
        replica.sent.schedule_reply_resend(from);
        return plane.outbox.send(pg, from, PgMessage::AppendReject { epoch, after: common });
    }
    let writes = replica.peering.on_message(from, &PeeringMessage::Append { epoch, history, committed });
    if writes.is_empty() {
        // The append has no new records, so no flush will trigger an acknowledgement. Repeat the
        // previous acknowledgement in case it was lost.
        replica.sent.schedule_reply_resend(from);
    }
    drop(replica);
    plane.applier.apply_with_records(pg, writes, from, &records);
}
