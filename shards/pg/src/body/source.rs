//! Reads a large body for a client, from the cache, the local drives, another replica or fragments.

use std::{rc::Rc, sync::Arc};

use bytes::Bytes;
use stria_base::{DataId, PgId, VolumeId};
use stria_engine::{EngineError, cache::CachedBody, layout::FragmentSet};
use stria_env::Env;
use stria_store::{CodedBody, ExtentBody, StoreError, read_extents};

use super::{coded_source::CodedSource, replica_selector::ReplicaSelector};
use crate::{Gateway, cluster::ClusterClient};

/// Largest body that the reading core may cache, in bytes.
const CACHED_BYTES_MAX: u64 = 1 << 20;
/// Preferred size of one read, in bytes. A read covers whole checksum blocks, so it is larger for a
/// body with larger blocks.
pub const READ_CHUNK_BYTES: u64 = 256 << 10;

/// Reads a large body. The caller must keep the body pinned. It is cheap to clone.
#[derive(Clone)]
pub struct BodySource<E: Env> {
    gateway: Gateway<E>,
    kind: SourceKind<E>,
}

#[derive(Clone)]
enum SourceKind<E: Env> {
    /// The selector is `None` on a standalone node.
    Extents(Arc<ExtentBody>, Option<Rc<ReplicaSelector<E>>>),
    Coded(Rc<CodedSource<E>>),
}

impl<E: Env> BodySource<E> {
    /// Creates a reader of `body`, which a row of `pg` references. `keys` returns the index keys
    /// under which that row may be stored. Other replicas look the body up by these keys.
    #[must_use]
    pub fn new(
        gateway: &Gateway<E>,
        body: Arc<ExtentBody>,
        pg: PgId,
        keys: impl FnOnce() -> Vec<Box<[u8]>>,
    ) -> Self {
        let selector =
            |client: &ClusterClient<E>| ReplicaSelector::new(client.view.clone(), pg, keys(), body.clone());
        let replicas = gateway.client().map(selector).map(Rc::new);
        Self { gateway: gateway.clone(), kind: SourceKind::Extents(body, replicas) }
    }

    /// Creates a reader of an erasure-coded `body` of `pg`, whose fragments were last known as
    /// `set`.
    ///
    /// # Panics
    /// On a standalone node, whose lookups never return a coded body.
    #[must_use]
    pub fn coded(gateway: &Gateway<E>, body: Arc<CodedBody>, pg: PgId, set: FragmentSet) -> Self {
        let client = &gateway.client().expect("only a cluster has fragments").fragments;
        Self {
            gateway: gateway.clone(),
            kind: SourceKind::Coded(Rc::new(CodedSource::new(client, pg, body, set))),
        }
    }

    /// Returns the id of the body.
    #[must_use]
    pub fn id(&self) -> DataId {
        match &self.kind {
            SourceKind::Extents(body, _) => body.id,
            SourceKind::Coded(source) => source.body.id,
        }
    }

    /// Returns the length of the body in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        match &self.kind {
            SourceKind::Extents(body, _) => body.bytes,
            SourceKind::Coded(source) => source.body.bytes,
        }
    }

    /// Returns the number of bytes that one checksum covers. A read fetches whole such blocks.
    #[must_use]
    pub fn block_bytes(&self) -> u64 {
        match &self.kind {
            SourceKind::Extents(body, _) => body.block_bytes(),
            SourceKind::Coded(source) => 1 << source.body.block_log2,
        }
    }

    /// Returns the error for a `block` of the body that has failed a check of the caller.
    #[must_use]
    pub fn corruption_at(&self, block: u64) -> StoreError {
        let volume =
            if let SourceKind::Extents(body, _) = &self.kind { body.extents[0].volume } else { VolumeId(0) };
        StoreError::Corrupt { id: self.id(), block, volume }
    }

    /// Returns the entire body if it is in this core's cache.
    #[must_use]
    pub fn cached(&self) -> Option<Bytes> {
        let is_small = self.bytes() <= CACHED_BYTES_MAX;
        is_small.then(|| self.gateway.cache().borrow_mut().get(self.id())).flatten()
    }

    /// Whether the body is small and popular enough for [`BodySource::read_to_cache`].
    #[must_use]
    pub fn is_worth_caching(&self) -> bool {
        let bytes = self.bytes();
        let cache = self.gateway.cache();
        bytes <= CACHED_BYTES_MAX && cache.borrow_mut().admits(self.id(), bytes as usize)
    }

    /// Reads the entire body and offers it to this core's cache. Returns the body, and whether the
    /// cache has kept it.
    ///
    /// # Errors
    /// As [`BodySource::read`].
    pub async fn read_to_cache(&self) -> Result<(Bytes, bool), EngineError> {
        let mut body = Vec::with_capacity(self.bytes() as usize);
        while (body.len() as u64) < self.bytes() {
            let offset = body.len() as u64;
            body.extend_from_slice(&self.read(offset, READ_CHUNK_BYTES.min(self.bytes() - offset)).await?);
        }
        let mut cache = self.gateway.cache().borrow_mut();
        let body = match self.gateway.env().copy_for_sending(&body) {
            Some(copy) => CachedBody::Foreign(Arc::new(copy)),
            None => CachedBody::Heap(body.into()),
        };
        let (body, is_kept) = (body.share(), cache.put(self.id(), body));
        Ok((body, is_kept))
    }

    /// Reads up to `bytes` bytes at `offset`. A read stops at the end of an extent.
    ///
    /// # Errors
    /// If no I/O buffer is free, a block fails its checksum, or a drive fails. In a cluster, the
    /// last two are errors only if no other replica can be read either, or too few fragments.
    pub async fn read(&self, offset: u64, bytes: u64) -> Result<Bytes, EngineError> {
        match &self.kind {
            SourceKind::Extents(_, Some(replicas)) => Ok(replicas.read(&self.gateway, offset, bytes).await?),
            SourceKind::Extents(body, None) => {
                let router = self.gateway.router().expect("a standalone server has one drive");
                Ok(read_extents(router.engine().volumes(), body, offset, bytes).await?)
            }
            // Boxed, so that this path does not enlarge the future of every read.
            SourceKind::Coded(source) => Box::pin(source.read(&self.gateway, offset, bytes)).await,
        }
    }

    /// Reads exactly the bytes `start..end`, from the cache if possible.
    ///
    /// # Errors
    /// As [`BodySource::read`].
    pub async fn read_range(&self, start: u64, end: u64) -> Result<Bytes, EngineError> {
        if let Some(body) = self.cached() {
            return Ok(body.slice(start as usize..end as usize));
        }
        let first = self.read(start, end - start).await?;
        if first.len() as u64 == end - start {
            return Ok(first);
        }
        let mut range = Vec::with_capacity((end - start) as usize);
        range.extend_from_slice(&first);
        while (range.len() as u64) < end - start {
            let offset = start + range.len() as u64;
            range.extend_from_slice(&self.read(offset, end - offset).await?);
        }
        Ok(range.into())
    }
}
