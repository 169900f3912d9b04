//! Reads a large body for a client, from the cache, the local drive, another replica or fragments.

use std::{ops::Range, rc::Rc, sync::Arc};

use bytes::{Buf, Bytes};
use stria_base::{DataId, PgId, VolumeId};
use stria_engine::{
    EngineError,
    cache::{PAGE_BYTES, page_key},
    calls::RequestBodyCheck,
    layout::FragmentSet,
};
use stria_env::{Env, sync::race};
use stria_store::{CodedBody, ExtentBody, StoreError, read_extents};

use super::{coded_source::CodedSource, pieces::Pieces, replica_selector::ReplicaSelector};
use crate::{
    PgClient,
    backend::replicated::CHUNK_BYTES,
    timeouts::{self, Clock},
};

/// Size of a read that needs little memory, in bytes. A read covers whole checksum blocks, so it is
/// larger for a body with larger blocks.
pub const READ_CHUNK_BYTES: u64 = 256 << 10;

/// A read of bytes that are not cached. [`BodySource::plan_read`] makes it.
pub struct PlannedRead {
    wanted: Range<u64>,
    /// The range that is read: the wanted one, extended to the pages that the cache has admitted.
    pub fetched: Range<u64>,
    admitted_pages: Vec<Range<u64>>,
}

impl PlannedRead {
    /// Plans a read that bypasses the cache.
    #[must_use]
    pub fn uncached(range: Range<u64>) -> Self {
        Self { wanted: range.clone(), fetched: range, admitted_pages: Vec::new() }
    }

    /// Returns the end of the bytes that the read returns.
    #[must_use]
    pub fn wanted_end(&self) -> u64 {
        self.wanted.end
    }
}

/// Reads a large body. The caller must keep the body pinned. It is cheap to clone.
#[derive(Clone)]
pub struct BodySource<E: Env> {
    pg_client: PgClient<E>,
    kind: SourceKind<E>,
}

#[derive(Clone)]
enum SourceKind<E: Env> {
    Extents(Arc<ExtentBody>, BodyCopies<E>),
    Coded(Rc<CodedSource<E>>),
}

#[derive(Clone)]
enum BodyCopies<E: Env> {
    /// The only copy of a standalone server, with the request that follows a failed read of it.
    Single(Rc<RequestBodyCheck>),
    Replicas(Rc<ReplicaSelector<E>>),
}

impl<E: Env> BodySource<E> {
    /// Creates a reader of `body`, which a row of `pg` references. `keys` returns the index keys
    /// under which that row may be stored. Other replicas look the body up by these keys.
    #[must_use]
    pub fn new(
        pg_client: &PgClient<E>,
        body: Arc<ExtentBody>,
        pg: PgId,
        keys: impl FnOnce() -> Vec<Box<[u8]>>,
    ) -> Self {
        let copies = match pg_client.client() {
            Some(client) => BodyCopies::Replicas(Rc::new(ReplicaSelector::new(
                client.view.clone(),
                pg,
                keys(),
                body.clone(),
            ))),
            None => BodyCopies::Single(Rc::new(RequestBodyCheck { pg, rows: keys() })),
        };
        Self { pg_client: pg_client.clone(), kind: SourceKind::Extents(body, copies) }
    }

    /// Creates a reader of an erasure-coded `body` of `pg`, whose fragments were last known as
    /// `set`.
    ///
    /// # Panics
    /// On a standalone server, whose lookups never return a coded body.
    #[must_use]
    pub fn coded(pg_client: &PgClient<E>, body: Arc<CodedBody>, pg: PgId, set: FragmentSet) -> Self {
        let client = &pg_client.client().expect("only a cluster has fragments").fragments;
        Self {
            pg_client: pg_client.clone(),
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

    /// Returns the size of the most efficient read in bytes, which asks each drive for 1 MiB. It
    /// should start at a multiple of that size.
    #[must_use]
    pub fn read_bytes_max(&self) -> u64 {
        match &self.kind {
            SourceKind::Extents(..) => CHUNK_BYTES,
            SourceKind::Coded(source) => source.data_fragments() * CHUNK_BYTES,
        }
    }

    /// Returns the memory that a read of `range` needs at once, in bytes. It includes decoding for
    /// the fragments that are known to be unavailable. `capacity_of` returns the size of the buffer
    /// for a given length.
    #[must_use]
    pub fn buffer_bytes(&self, range: Range<u64>, capacity_of: fn(u64) -> u64) -> u64 {
        let blocks = self.align(range, self.block_bytes());
        match &self.kind {
            SourceKind::Extents(..) => capacity_of(blocks.end - blocks.start),
            SourceKind::Coded(source) => source.buffer_bytes(blocks, capacity_of),
        }
    }

    /// Extends `range` to multiples of `unit_bytes`, but not beyond the end of the body.
    #[must_use]
    pub fn align(&self, range: Range<u64>, unit_bytes: u64) -> Range<u64> {
        range.start / unit_bytes * unit_bytes..range.end.next_multiple_of(unit_bytes).min(self.bytes())
    }

    /// Returns the bytes from `offset` to the end of their page, if that is cached.
    #[must_use]
    pub fn cached(&self, offset: u64) -> Option<Bytes> {
        // A miss is counted when its read is planned.
        let mut page = self.pg_client.cache().borrow_mut().page(page_key(self.id(), offset))?;
        page.advance((offset % PAGE_BYTES) as usize);
        Some(page)
    }

    /// Returns the part of `range` before its first cached byte.
    #[must_use]
    pub fn uncached_prefix(&self, range: Range<u64>) -> Range<u64> {
        let cache = self.pg_client.cache().borrow();
        let cached =
            self.pages(range.clone()).find(|page| cache.contains_page(page_key(self.id(), page.start)));
        range.start..cached.map_or(range.end, |page| page.start.max(range.start))
    }

    /// Tells the cache that `range` has missed, and plans to fill the pages that it then admits.
    #[must_use]
    pub fn plan_read(&self, range: Range<u64>) -> PlannedRead {
        let mut cache = self.pg_client.cache().borrow_mut();
        let mut read = PlannedRead::uncached(range.clone());
        for page in self.pages(range.clone()) {
            let key = page_key(self.id(), page.start);
            let read_bytes = range.end.min(page.end) - range.start.max(page.start);
            if cache.admits_page(key, (page.end - page.start) as usize, read_bytes as usize) {
                read.fetched = read.fetched.start.min(page.start)..read.fetched.end.max(page.end);
                read.admitted_pages.push(page);
            }
        }
        read
    }

    /// Carries out a read, and returns exactly the wanted bytes.
    ///
    /// # Errors
    /// If no I/O buffer is free, a block fails its checksum, or a drive fails. In a cluster, the
    /// last two are errors only if no other replica can be read either, or too few fragments.
    pub async fn read(&self, read: &PlannedRead) -> Result<Pieces, EngineError> {
        let mut pieces = Pieces::starting_at(read.fetched.start);
        while pieces.range().end < read.fetched.end {
            pieces.append(self.read_some(pieces.range().end..read.fetched.end).await?);
        }
        for page in &read.admitted_pages {
            let key = page_key(self.id(), page.start);
            // Another reader may have filled the page meanwhile.
            if self.pg_client.cache().borrow().contains_page(key) {
                continue;
            }
            let slices: Vec<_> = pieces.slices(page.clone()).collect();
            let copy =
                self.pg_client.env().copy_for_sending(&slices).unwrap_or_else(|| slices.concat().into());
            self.pg_client.cache().borrow_mut().put_page(key, copy);
        }
        pieces.trim_to(read.wanted.clone());
        Ok(pieces)
    }

    /// Reads exactly the bytes `start..end` from the drives, with few I/O buffers at a time. It
    /// is meant for background work, and waits while no buffer is free.
    ///
    /// # Errors
    /// As [`BodySource::read`], except for the lack of a buffer.
    pub async fn read_range(&self, start: u64, end: u64) -> Result<Bytes, EngineError> {
        let mut range = Vec::new();
        while (range.len() as u64) < end - start {
            let mut pieces = match self.read_some(start + range.len() as u64..end).await {
                Err(EngineError::Store(StoreError::NoBuffer)) => {
                    // The buffer may have been missing on another core, or be free again already.
                    let env = self.pg_client.env();
                    race(env.buf_returned(), env.sleep_for(timeouts::CALL_RETRY)).await;
                    continue;
                }
                read => read?,
            };
            if pieces.range() == (start..end) {
                return Ok(pieces.take(end - start));
            }
            range.reserve_exact((end - start) as usize - range.len());
            pieces.slices(pieces.range()).for_each(|slice| range.extend_from_slice(slice));
        }
        Ok(range.into())
    }

    /// Reads the start of `range`. The read may stop at the end of an extent.
    async fn read_some(&self, range: Range<u64>) -> Result<Pieces, EngineError> {
        let bytes = range.end - range.start;
        let piece = match &self.kind {
            SourceKind::Extents(_, BodyCopies::Replicas(replicas)) => {
                replicas.read(&self.pg_client, range.start, bytes).await?
            }
            SourceKind::Extents(body, BodyCopies::Single(check)) => {
                let router = self.pg_client.router().expect("a standalone server has one drive");
                let read = read_extents(router.engine().volumes(), body, range.start, bytes).await;
                if let Err(StoreError::Corrupt { .. } | StoreError::Io { .. }) = read {
                    let router = router.clone();
                    let check = RequestBodyCheck::clone(check);
                    self.pg_client.env().spawn(async move {
                        let _ = router.run_on(router.owner(check.pg), check).await;
                    });
                }
                read?
            }
            SourceKind::Coded(source) => {
                let blocks = self.align(range.clone(), self.block_bytes());
                // Boxed, so that this path does not enlarge the future of every read.
                let mut pieces = Box::pin(source.read(&self.pg_client, blocks)).await?;
                pieces.trim_to(range);
                return Ok(pieces);
            }
        };
        Ok(Pieces::new(range.start, vec![piece]))
    }

    /// Returns the pages that `range` touches.
    fn pages(&self, range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let starts = self.align(range, PAGE_BYTES).step_by(PAGE_BYTES as usize);
        starts.map(|start| start..self.bytes().min(start + PAGE_BYTES))
    }
}
