//! Writes a client's large body to its PG's primary.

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
    PgClient, Router,
    backend::{
        BodyLocation,
        replicated::{BodyRelay, CHUNK_BYTES},
    },
    error::{ReplicationError, RpcError},
    fragments::new_data_id,
    peering::DriveId,
    rpc::{AbortBody, Attachment, BeginUpload, BodyHeader, FinishBody, Origin, Rpc, UploadBody, WriteChunk},
    shard::ClusterView,
    timeouts::{self, Clock},
};

/// A large body that is being written in full to the primary, which passes it on to the replicas.
pub(super) struct ReplicatedSink<E: Env> {
    header: BodyHeader,
    target: SinkTarget<E>,
    /// A body of one chunk for another drive. It is sent with one request when it is finished.
    only_chunk: Option<E::Buf>,
}

enum SinkTarget<E: Env> {
    Local(LocalWrite<E>),
    Remote(RemoteUpload<E>),
}

/// The write of a body to the writer's own drive, which is standalone or the PG's primary.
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
            buffer = chunk.into_buffer(self.router.env()).await.0;
        }
        while self.writer.remaining_bytes() < buffer.len() as u64 {
            let bytes = self.writer.next_allocation_bytes();
            let allocation = self.router.call_shard(self.router.owner(pg), Allocate { bytes }).await?;
            self.writer.add_extents(allocation.extents);
        }
        Ok(self.writer.push(buffer).await?)
    }
}

/// The stream of a body to the primary on another drive.
struct RemoteUpload<E: Env> {
    pg_client: PgClient<E>,
    view: Rc<ClusterView<E>>,
    /// `None` while the map names no primary.
    primary: Option<DriveId>,
    has_begun: bool,
    /// The checksums of the bytes sent, with which the primary verifies its copy.
    checksums: Box<BlockChecksums>,
    /// Feeds the replica on this host, if the primary is on another.
    relay: Option<BodyRelay<E>>,
}

impl<E: Env> RemoteUpload<E> {
    async fn call<R: Rpc>(&self, pg: PgId, request: R) -> Result<R::Response, ReplicationError> {
        Ok(self.view.call(self.primary(pg)?, pg, request).await?)
    }

    async fn send<R: Rpc>(
        &self,
        pg: PgId,
        request: R,
        chunk: Attachment<E::Buf>,
    ) -> Result<R::Response, ReplicationError> {
        Ok(self.view.send_chunk(self.primary(pg)?, pg, request, chunk).await?)
    }

    /// Starts to feed the replica on this host, and returns the header that tells the primary so.
    fn start_relay(&mut self, header: BodyHeader) -> BodyHeader {
        let is_primary_far = self.primary(header.pg).is_ok_and(|drive| !self.view.is_on_this_host(drive));
        let near = is_primary_far.then(|| self.view.nearest_replica(header.pg)).flatten();
        let Some(near) = near else { return header };
        let fed = BodyHeader { fed_by_gateway: Some(near.drive), ..header };
        self.relay = BodyRelay::start(&self.view, fed, vec![near.drive], false);
        if self.relay.is_some() { fed } else { header }
    }

    /// Adds a chunk to the checksums and to the relay.
    async fn add(&mut self, chunk: &mut Attachment<E::Buf>) {
        chunk.add_to(&mut self.checksums);
        if let Some(relay) = &self.relay {
            wait::on(Wait::Replication, pin!(relay.push(chunk))).await;
        }
    }

    async fn push(&mut self, header: BodyHeader, buffer: E::Buf) -> Result<(), ReplicationError> {
        let whole = self.view.peers.attachments().admit(buffer);
        for start in (0..whole.len()).step_by(CHUNK_BYTES as usize) {
            let mut chunk = whole.slice(start..whole.len().min(start + CHUNK_BYTES as usize));
            self.add(&mut chunk).await;
            self.send(header.pg, WriteChunk { id: header.id }, chunk).await?;
        }
        Ok(())
    }

    async fn upload_whole(
        &mut self,
        header: BodyHeader,
        mut chunk: Attachment<E::Buf>,
    ) -> Result<ExtentBody, ReplicationError> {
        let header = self.start_relay(header);
        self.add(&mut chunk).await;
        self.finish(header.pg, UploadBody { header, checksum: self.checksums.summary() }, chunk).await
    }

    /// Sends the request that ends the upload, and returns the body as it is on the primary.
    async fn finish(
        &mut self,
        pg: PgId,
        request: impl Rpc<Response = Box<ExtentBody>>,
        chunk: Attachment<E::Buf>,
    ) -> Result<ExtentBody, ReplicationError> {
        let primary = self.primary(pg)?;
        let body = self.send(pg, request, chunk).await?;
        // The replica finishes second, so that a failed attempt leaves no staged copy there.
        self.relay.take().into_iter().for_each(|relay| relay.finish(&self.checksums));
        Ok(BodyLocation::Remote(primary).applied_to(*body))
    }

    /// Frees what a request without a response may have stored. Otherwise that expires.
    fn abort_in_background(&self, BodyHeader { pg, id, .. }: BodyHeader) {
        let Ok(primary) = self.primary(pg) else { return };
        let view = self.view.clone();
        self.view.env.spawn(async move { drop(view.call(primary, pg, AbortBody { id }).await) });
    }

    /// Returns the drive that receives the body, unless it is down.
    fn primary(&self, pg: PgId) -> Result<DriveId, RpcError> {
        self.primary.filter(|drive| self.view.should_contact_primary(*drive, pg)).ok_or(RpcError::NotSent)
    }
}

impl<E: Env> ReplicatedSink<E> {
    /// Starts a body in `pg`. `length` is its size in bytes, if that is known.
    pub(super) fn new(pg_client: &PgClient<E>, pg: PgId, length: Option<u64>) -> Self {
        let header = BodyHeader { pg, id: new_data_id(pg_client.env()), length, fed_by_gateway: None };
        let view = pg_client.client().map(|client| &client.view);
        let primary = view.and_then(|view| Some(view.map().mapping(pg)?.primary));
        let is_remote =
            view.zip(primary).is_some_and(|(view, primary)| view.origin != Origin::Drive(primary));
        let target = match pg_client.router().filter(|_| !is_remote) {
            Some(router) => SinkTarget::Local(LocalWrite {
                router: router.clone(),
                writer: Box::new(BodyWriter::new(router.engine().volumes().clone(), header.id, length)),
                relay: router.cluster().and_then(|cluster| cluster.0.staging.start_relay(header)),
            }),
            None => SinkTarget::Remote(RemoteUpload {
                pg_client: pg_client.clone(),
                view: view.expect("only a cluster has remote drives").clone(),
                primary,
                has_begun: false,
                checksums: Box::new(BlockChecksums::new(header.id, length)),
                relay: None,
            }),
        };
        Self { header, target, only_chunk: None }
    }

    /// Writes the next chunk. Returns as soon as few enough writes are in flight, which may be
    /// before this one completes.
    ///
    /// # Errors
    /// If there is no space, a drive fails, or the primary is unreachable.
    pub(super) async fn push(&mut self, buffer: E::Buf) -> Result<(), EngineError> {
        let bytes = buffer.len() as u64;
        if matches!(self.target, SinkTarget::Remote(_))
            && self.header.length == Some(bytes)
            && bytes <= CHUNK_BYTES
        {
            self.only_chunk = Some(buffer);
            return Ok(());
        }
        self.begin_remote_upload(None).await?;
        match &mut self.target {
            SinkTarget::Local(write) => write.push(self.header.pg, buffer).await,
            SinkTarget::Remote(upload) => Ok(upload.push(self.header, buffer).await?),
        }
    }

    /// Opens the upload stream if the primary is another drive and the stream is not open yet.
    /// Retries during a failover. If the `whole` body is given, that request stores it, and the
    /// stored body is returned.
    async fn begin_remote_upload(
        &mut self,
        whole: Option<&Attachment<E::Buf>>,
    ) -> Result<Option<ExtentBody>, ReplicationError> {
        let mut deadline = None;
        while let SinkTarget::Remote(upload @ RemoteUpload { has_begun: false, .. }) = &mut self.target {
            let pg_client = upload.pg_client.clone();
            let deadline = *deadline.get_or_insert_with(|| pg_client.env().now() + timeouts::PRIMARY_WAIT);
            let begun = match whole {
                Some(chunk) => upload.upload_whole(self.header, chunk.clone()).await.map(Some),
                None => {
                    let header = upload.start_relay(self.header);
                    upload.call(header.pg, BeginUpload(header)).await.map(|()| None)
                }
            };
            match begun {
                Ok(stored) => {
                    upload.has_begun = true;
                    return Ok(stored);
                }
                Err(ReplicationError::Rpc(_)) if pg_client.env().now() < deadline => {
                    upload.abort_in_background(self.header);
                    pg_client.env().sleep_for(timeouts::CALL_RETRY).await;
                    // Start over with a new body id, because the failed request may still reach the
                    // primary.
                    *self = Self::new(&pg_client, self.header.pg, self.header.length);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Makes the body durable, so that a row may reference it.
    ///
    /// # Errors
    /// If a drive fails or the primary is unreachable. The body's space is then released.
    pub(super) async fn finish(mut self) -> Result<ExtentBody, EngineError> {
        if let (Some(buffer), SinkTarget::Remote(upload)) = (self.only_chunk.take(), &self.target) {
            let env = upload.view.env.clone();
            let chunk = upload.view.peers.attachments().admit(buffer);
            if let Some(body) = self.begin_remote_upload(Some(&chunk)).await? {
                return Ok(body);
            }
            // The writer's own drive has become the primary.
            if let Err(error) = Box::pin(self.push(chunk.into_buffer(&env).await.0)).await {
                self.abort().await;
                return Err(error);
            }
        }
        let BodyHeader { pg, id, .. } = self.header;
        match self.target {
            SinkTarget::Remote(mut upload) => {
                let request = FinishBody { id, checksum: upload.checksums.summary() };
                Ok(upload.finish(pg, request, Attachment::default()).await?)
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
        // This fails only if the owning shard has stopped. No space leaks, because the shard
        // recomputes its free space at the next start.
        let _ = router.run_on(router.owner(pg), Release { extents }).await;
    }
}
