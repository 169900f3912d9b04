//! Writes a client's large body to the drives of its PG's primary.

use std::{pin::pin, rc::Rc};

use stria_base::PgId;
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
    Gateway, Router,
    backend::{
        BodyLocation,
        replicated::{BodyRelay, CHUNK_BYTES, into_buffer},
    },
    error::{ReplicationError, RpcError},
    fragments::new_data_id,
    peering::NodeId,
    rpc::{AbortBody, BeginUpload, BodyHeader, FinishBody, Origin, Rpc},
    shard::ClusterView,
    timeouts::{self, Clock},
};

/// A large body that is being written in full to the primary, which passes it on to the replicas.
pub(super) struct ReplicatedSink<E: Env> {
    header: BodyHeader,
    target: SinkTarget<E>,
}

enum SinkTarget<E: Env> {
    Local(LocalWrite<E>),
    Remote(RemoteUpload<E>),
}

/// The write of a body to the gateway's own node, which is standalone or the PG's primary.
struct LocalWrite<E: Env> {
    router: Router<E>,
    writer: Box<BodyWriter<E>>,
    relay: Option<BodyRelay<E>>,
}

impl<E: Env> LocalWrite<E> {
    async fn push(&mut self, pg: PgId, mut buffer: E::Buf) -> Result<(), EngineError> {
        if let (Some(relay), Some(cluster)) = (&self.relay, self.router.cluster()) {
            let chunk = cluster.0.shard.peers.attachments().admit(buffer);
            wait::on(Wait::Replication, pin!(relay.push(&chunk))).await;
            buffer = into_buffer(self.router.env(), chunk).await;
        }
        while self.writer.remaining_bytes() < buffer.len() as u64 {
            let bytes = self.writer.next_allocation_bytes();
            let allocation = self.router.call_core(self.router.owner(pg), Allocate { bytes }).await?;
            self.writer.add_extents(allocation.extents);
        }
        Ok(self.writer.push(buffer).await?)
    }
}

/// The stream of a body to the primary on another node.
struct RemoteUpload<E: Env> {
    gateway: Gateway<E>,
    view: Rc<ClusterView<E>>,
    /// `None` while the map names no primary.
    primary: Option<NodeId>,
    has_begun: bool,
    /// The checksums of the bytes sent, with which the primary verifies its copy.
    checksums: Box<BlockChecksums>,
}

impl<E: Env> RemoteUpload<E> {
    async fn call<R: Rpc>(&self, pg: PgId, request: R) -> Result<R::Response, ReplicationError> {
        Ok(self.view.call(self.primary(pg)?, pg, request).await?)
    }

    async fn push(
        &mut self,
        BodyHeader { pg, id, .. }: BodyHeader,
        buffer: E::Buf,
    ) -> Result<(), ReplicationError> {
        self.checksums.update(&buffer);
        let whole = self.view.peers.attachments().admit(buffer);
        for start in (0..whole.len()).step_by(CHUNK_BYTES as usize) {
            let chunk = whole.slice(start..whole.len().min(start + CHUNK_BYTES as usize));
            self.view.send_chunk(self.primary(pg)?, pg, id, chunk).await?;
        }
        Ok(())
    }

    /// Returns the node that receives the body, unless it is down.
    fn primary(&self, pg: PgId) -> Result<NodeId, RpcError> {
        self.primary.filter(|node| self.view.should_contact_primary(*node, pg)).ok_or(RpcError::NotSent)
    }
}

impl<E: Env> ReplicatedSink<E> {
    /// Starts a body in `pg`. `length` is its size in bytes, if that is known.
    pub(super) fn new(gateway: &Gateway<E>, pg: PgId, length: Option<u64>) -> Self {
        let header = BodyHeader { pg, id: new_data_id(gateway.env()), length };
        let view = gateway.client().map(|client| &client.view);
        let primary = view.and_then(|view| Some(view.map().mapping(pg)?.primary));
        let is_remote = view.zip(primary).is_some_and(|(view, primary)| view.origin != Origin::Node(primary));
        let target = match gateway.router().filter(|_| !is_remote) {
            Some(router) => SinkTarget::Local(LocalWrite {
                router: router.clone(),
                writer: Box::new(BodyWriter::new(router.engine().volumes().clone(), header.id, length)),
                relay: router.cluster().and_then(|cluster| cluster.0.staging.start_relay(header)),
            }),
            None => SinkTarget::Remote(RemoteUpload {
                gateway: gateway.clone(),
                view: view.expect("only a cluster has remote nodes").clone(),
                primary,
                has_begun: false,
                checksums: Box::new(BlockChecksums::new(header.id, length)),
            }),
        };
        Self { header, target }
    }

    /// Writes the next chunk. Returns as soon as few enough writes are in flight, which may be
    /// before this one completes.
    ///
    /// # Errors
    /// If there is no space, a drive fails, or the primary is unreachable.
    pub(super) async fn push(&mut self, buffer: E::Buf) -> Result<(), EngineError> {
        self.begin_remote_upload().await?;
        match &mut self.target {
            SinkTarget::Local(write) => write.push(self.header.pg, buffer).await,
            SinkTarget::Remote(upload) => Ok(upload.push(self.header, buffer).await?),
        }
    }

    /// Opens the upload stream if the primary is another node and the stream is not open yet.
    /// Retries during a failover.
    async fn begin_remote_upload(&mut self) -> Result<(), ReplicationError> {
        let mut deadline = None;
        while let SinkTarget::Remote(upload @ RemoteUpload { has_begun: false, .. }) = &mut self.target {
            let gateway = upload.gateway.clone();
            let deadline = *deadline.get_or_insert_with(|| gateway.env().now() + timeouts::PRIMARY_WAIT);
            match upload.call(self.header.pg, BeginUpload(self.header)).await {
                Ok(()) => upload.has_begun = true,
                Err(ReplicationError::Rpc(_)) if gateway.env().now() < deadline => {
                    gateway.env().sleep_for(timeouts::CALL_RETRY).await;
                    // Start over with a new body id, because the failed request may still reach the
                    // primary.
                    *self = Self::new(&gateway, self.header.pg, self.header.length);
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
                let primary = upload.primary(pg).map_err(ReplicationError::from)?;
                let body = upload.call(pg, FinishBody { id, checksum: upload.checksums.summary() }).await?;
                Ok(BodyLocation::Remote(primary).applied_to(*body))
            }
            SinkTarget::Local(LocalWrite { router, writer, relay, .. }) => {
                // The replicas may finish first: if the local write then fails, they free their
                // copies after a timeout.
                relay.into_iter().for_each(|relay| relay.finish(writer.checksums()));
                let (finished, unused) = match writer.finish().await {
                    Ok((body, unused)) => (Ok(body), unused),
                    Err((error, extents)) => (Err(error.into()), extents),
                };
                release(&router, pg, unused).await;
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
            SinkTarget::Local(write) => release(&write.router, pg, write.writer.abort().await).await,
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
