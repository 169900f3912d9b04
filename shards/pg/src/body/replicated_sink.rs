//! Writes a client's large body to the drives of its PG's primary.

use std::{pin::pin, rc::Rc};

use bytes::Bytes;
use stria_base::{MIB, PgId};
use stria_engine::{
    EngineError,
    calls::{Allocate, Release},
};
use stria_env::{
    Env,
    wait::{self, Wait},
};
use stria_store::{BlockChecksums, BodyWriter, Extent, ExtentBody};

use crate::{
    Router,
    backend::{
        BodyLocation,
        replicated::{BodyRelay, CHUNK_BYTES},
    },
    error::{ReplicationError, RpcError},
    fragments::new_data_id,
    peering::NodeId,
    rpc::{AbortBody, BeginUpload, BodyHeader, FinishBody, Rpc},
    shard::Shard,
    timeouts::{self, Clock},
};

/// Size of a body's first allocation in bytes. It is a multiple of the largest checksum block.
const ALLOCATION_BYTES_MIN: u64 = MIB;
/// Largest allocation for a body of known length, in bytes.
const ALLOCATION_BYTES_MAX: u64 = 64 * MIB;
/// Largest allocation for a body of unknown length, in bytes. It is small because the last
/// allocation may remain mostly unused.
const OPEN_ENDED_ALLOCATION_BYTES_MAX: u64 = 4 * MIB;
/// A body's next allocation is this multiple of the space allocated to it so far. A slow client
/// therefore cannot reserve much more space than it has filled.
const ALLOCATION_GROWTH: u64 = 3;

/// A large body that is being written in full to the primary, which passes it on to the replicas.
pub(super) struct ReplicatedSink<E: Env> {
    router: Router<E>,
    header: BodyHeader,
    target: SinkTarget<E>,
}

enum SinkTarget<E: Env> {
    /// This node is standalone, or the PG's primary.
    Local {
        writer: Box<BodyWriter<E>>,
        relay: Option<BodyRelay<E>>,
        allocated_bytes: u64,
    },
    Remote(RemoteUpload<E>),
}

/// The stream of a body to the primary on another node.
struct RemoteUpload<E: Env> {
    shard: Rc<Shard<E>>,
    primary: NodeId,
    has_begun: bool,
    /// The checksums of the bytes sent, with which the primary verifies its copy.
    checksums: Box<BlockChecksums>,
}

impl<E: Env> RemoteUpload<E> {
    async fn call<R: Rpc>(&self, pg: PgId, request: R) -> Result<R::Response, ReplicationError> {
        self.check_primary(pg)?;
        Ok(self.shard.call(self.primary, pg, request).await?)
    }

    async fn push(
        &mut self,
        BodyHeader { pg, id, .. }: BodyHeader,
        buffer: E::Buf,
    ) -> Result<(), ReplicationError> {
        self.checksums.update(&buffer);
        let mut rest = Bytes::from(self.shard.peers.attachments.admit(buffer));
        while !rest.is_empty() {
            self.check_primary(pg)?;
            let chunk = rest.split_to(rest.len().min(CHUNK_BYTES as usize));
            self.shard.send_chunk(self.primary, pg, id, chunk).await?;
        }
        Ok(())
    }

    fn check_primary(&self, pg: PgId) -> Result<(), RpcError> {
        if self.shard.should_contact_primary(self.primary, pg) { Ok(()) } else { Err(RpcError::NotSent) }
    }
}

impl<E: Env> ReplicatedSink<E> {
    /// Starts a body in `pg`. `length` is its size in bytes, if that is known.
    pub(super) fn new(router: &Router<E>, pg: PgId, length: Option<u64>) -> Self {
        let header = BodyHeader { pg, id: new_data_id(router.env()), length };
        let plane = router.cluster().map(|cluster| &cluster.0);
        let remote = plane.and_then(|plane| {
            let primary = plane.shard.map().mapping(pg)?.primary;
            (primary != plane.shard.node()).then(|| RemoteUpload {
                shard: plane.shard.clone(),
                primary,
                has_begun: false,
                checksums: Box::new(BlockChecksums::new(header.id, length)),
            })
        });
        let target = remote.map(SinkTarget::Remote).unwrap_or_else(|| SinkTarget::Local {
            writer: Box::new(BodyWriter::new(router.engine().volumes().clone(), header.id, length)),
            relay: plane.and_then(|plane| plane.staging.start_relay(header)),
            allocated_bytes: 0,
        });
        Self { router: router.clone(), header, target }
    }

    /// Writes the next chunk. Returns as soon as few enough writes are in flight, which may be
    /// before this one completes.
    ///
    /// # Errors
    /// If there is no space, a drive fails, or the primary is unreachable.
    pub(super) async fn push(&mut self, buffer: E::Buf) -> Result<(), EngineError> {
        self.begin_remote_upload().await?;
        let BodyHeader { pg, length, .. } = self.header;
        match &mut self.target {
            SinkTarget::Remote(upload) => Ok(upload.push(self.header, buffer).await?),
            SinkTarget::Local { writer, relay, allocated_bytes } => {
                if let Some(relay) = relay {
                    wait::on(Wait::Replication, pin!(relay.push(&buffer))).await;
                }
                let bytes_max =
                    if length.is_some() { ALLOCATION_BYTES_MAX } else { OPEN_ENDED_ALLOCATION_BYTES_MAX };
                while writer.remaining_bytes() < buffer.len() as u64 {
                    let bytes = (*allocated_bytes * ALLOCATION_GROWTH).clamp(ALLOCATION_BYTES_MIN, bytes_max);
                    let bytes = bytes.min(length.unwrap_or(u64::MAX) - *allocated_bytes);
                    let allocation = self.router.call_core(self.router.owner(pg), Allocate { bytes }).await?;
                    *allocated_bytes += bytes;
                    writer.add_extents(allocation.extents);
                }
                Ok(writer.push(buffer).await?)
            }
        }
    }

    /// Opens the upload stream if the primary is another node and the stream is not open yet.
    /// Retries during a failover.
    async fn begin_remote_upload(&mut self) -> Result<(), ReplicationError> {
        let deadline = self.router.env().now() + timeouts::PRIMARY_WAIT;
        while let SinkTarget::Remote(upload @ RemoteUpload { has_begun: false, .. }) = &mut self.target {
            match upload.call(self.header.pg, BeginUpload(self.header)).await {
                Ok(()) => upload.has_begun = true,
                Err(ReplicationError::Rpc(_)) if self.router.env().now() < deadline => {
                    self.router.env().sleep_for(timeouts::CALL_RETRY).await;
                    // Start over with a new body id, because the failed request may still reach the
                    // primary.
                    *self = Self::new(&self.router, self.header.pg, self.header.length);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Makes the body durable, so that a row may reference it.
    ///
    /// # Errors
    /// If a drive fails or the primary is unreachable. The body's space is then released.
    pub(super) async fn finish(self) -> Result<ExtentBody, EngineError> {
        let BodyHeader { pg, id, .. } = self.header;
        match self.target {
            SinkTarget::Remote(upload) => {
                let body = upload.call(pg, FinishBody { id, checksum: upload.checksums.summary() }).await?;
                Ok(BodyLocation::Remote(upload.primary).applied_to(*body))
            }
            SinkTarget::Local { writer, relay, .. } => {
                // The replicas may finish first: if the local write then fails, they free their
                // copies after a timeout.
                relay.into_iter().for_each(|relay| relay.finish(writer.checksums()));
                let (finished, unused) = match writer.finish().await {
                    Ok((body, unused)) => (Ok(body), unused),
                    Err((error, extents)) => (Err(error.into()), extents),
                };
                release(&self.router, pg, unused).await;
                finished
            }
        }
    }

    /// Discards the body and releases its space.
    pub(super) async fn abort(self) {
        let BodyHeader { pg, id, .. } = self.header;
        match self.target {
            // Errors are ignored: if the request is lost, the primary frees the upload after a
            // timeout.
            SinkTarget::Remote(upload) if upload.has_begun => drop(upload.call(pg, AbortBody { id }).await),
            SinkTarget::Remote(_) => {}
            SinkTarget::Local { writer, .. } => release(&self.router, pg, writer.abort().await).await,
        }
    }
}

async fn release<E: Env>(router: &Router<E>, pg: PgId, extents: Vec<Extent>) {
    if !extents.is_empty() {
        // This fails only if the owning core has stopped. No space leaks, because the core
        // recomputes its free space at the next start.
        let _ = router.run_on(router.owner(pg), Release { extents }).await;
    }
}
