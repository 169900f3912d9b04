//! Large bodies on their way to the drives and back, for the core that talks to the client.
//!
//! Invariant: a body is durable before a row may name it, and each of its blocks is verified before a byte of it is given out. Space
//! comes from the core that owns the placement group; drives are written and read through the queue of the calling core.

use std::{rc::Rc, sync::Arc};

use bytes::Bytes;
use stria_base::{DataId, MIB, PgId};
use stria_engine::{
    EngineError,
    calls::{Allocate, Release},
};
use stria_env::Env;
use stria_store::{BodyWriter, Extent, ExtentBody, StoreError, read_extents};

use crate::{
    Router,
    cluster::{PATIENCE_NS, RETRY_NS, Relay, Remote},
    copies::Copies,
};

/// Space that the owner core is asked for first, bytes. A multiple of the largest checksum block.
const GRANT_BYTES_MIN: u64 = MIB;
/// Largest space that the owner core is asked for at once, bytes, when the length of the body is known. The next constant is
/// for unknown lengths: the last space for such a body is mostly given back.
const GRANT_BYTES_MAX: u64 = 64 * MIB;
const OPEN_GRANT_BYTES_MAX: u64 = 4 * MIB;
/// The next request for space is this many times the space granted so far: a client that sends slowly does not reserve much of
/// the drive.
const GRANT_FACTOR: u64 = 3;
/// Largest body, bytes, that may be kept in the cache of the core that read it.
const CACHED_BYTES_MAX: u64 = 1 << 20;
/// Usual length of one piece in which a body is read, bytes: a piece has whole checksum blocks, so a body with larger blocks is read
/// in larger pieces.
pub const PIECE_BYTES: u64 = 256 << 10;

/// A new id for a body.
pub fn data_id<E: Env>(env: &E) -> DataId {
    DataId(u128::from(env.random()) << 64 | u128::from(env.random()))
}

/// A large body that is being written. A body that is given up has to be ended by [`BodyFan::abort`], or its space stays taken until
/// the next start.
pub struct BodyFan<E: Env> {
    router: Router<E>,
    pg: PgId,
    id: DataId,
    writer: BodyWriter<E>,
    /// The way to the node that leads in the placement group, where that is another one, and whether the body was begun there.
    remote: Option<(Remote<E>, bool)>,
    /// The way on to the other members, when this node leads.
    relay: Option<Relay<E>>,
    granted: u64,
    /// Length of the body, bytes; `u64::MAX` when it is unknown.
    length: u64,
}

impl<E: Env> BodyFan<E> {
    /// Begins a body of the placement group `pg`, whose length in bytes is `None` while it is unknown.
    #[must_use]
    pub fn new(router: &Router<E>, pg: PgId, length: Option<u64>) -> Self {
        let id = data_id(router.env());
        let writer = BodyWriter::new(router.engine().volumes().clone(), id, length);
        let remote = router.cluster().and_then(|cluster| Some((cluster.store_at(pg, id)?, false)));
        let leader = router.cluster().filter(|_| remote.is_none());
        let relay = leader.and_then(|cluster| cluster.relay(pg, id, length));
        let length = length.unwrap_or(u64::MAX);
        Self { router: router.clone(), pg, id, writer, remote, relay, granted: 0, length }
    }

    /// Writes the next piece. Returns when few enough pieces are still being written, not when this one is.
    ///
    /// # Errors
    /// When there is no space, or a drive failed.
    pub async fn push(&mut self, buf: E::Buf) -> Result<(), EngineError> {
        self.begin_there().await?;
        if let Some((remote, _)) = &self.remote {
            return Ok(remote.push(&buf).await?);
        }
        if let Some(relay) = &self.relay {
            relay.push(&buf).await;
        }
        let grant_bytes_max = if self.length == u64::MAX { OPEN_GRANT_BYTES_MAX } else { GRANT_BYTES_MAX };
        while self.writer.remaining_bytes() < buf.len() as u64 {
            let wanted = (self.granted * GRANT_FACTOR).clamp(GRANT_BYTES_MIN, grant_bytes_max);
            let bytes = (self.length - self.granted).min(wanted);
            let grant = self.router.call_core(self.router.owner(self.pg), Allocate { bytes }).await?;
            self.granted += bytes;
            self.writer.add_extents(grant.extents);
        }
        Ok(self.writer.push(buf).await?)
    }

    /// Begins the body where it has to go, if that is another node. While no node leads there, waits for one like any call.
    async fn begin_there(&mut self) -> Result<(), StoreError> {
        let (env, length) =
            (self.router.env().clone(), Some(self.length).filter(|length| *length < u64::MAX));
        let until_ns = env.mono_ns() + PATIENCE_NS;
        while let Some((remote, is_begun)) = &mut self.remote {
            if *is_begun {
                return Ok(());
            }
            match remote.begin(length).await {
                Ok(()) => *is_begun = true,
                Err(StoreError::RolledBack | StoreError::NoResponse) if env.mono_ns() < until_ns => {
                    env.sleep(RETRY_NS).await;
                    // What was said of the first one may still arrive.
                    self.id = data_id(&env);
                    self.writer = BodyWriter::new(self.router.engine().volumes().clone(), self.id, length);
                    let now = self.router.cluster().and_then(|cluster| cluster.store_at(self.pg, self.id));
                    self.remote = now.map(|remote| (remote, false));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Makes the body durable, so that a row may name it.
    ///
    /// # Errors
    /// When a drive failed: no space stays taken.
    pub async fn finish(self) -> Result<ExtentBody, EngineError> {
        if let Some((remote, _)) = &self.remote {
            return Ok(remote.finish().await?);
        }
        // If this fails, the members free the body by themselves.
        self.relay.into_iter().for_each(Relay::end);
        let (done, unused) = match self.writer.finish().await {
            Ok((body, unused)) => (Ok(body), unused),
            Err((error, space)) => (Err(error.into()), space),
        };
        release(&self.router, self.pg, unused).await;
        done
    }

    /// Gives the body up, and its space back.
    pub async fn abort(self) {
        if let Some((remote, is_begun)) = &self.remote {
            return if *is_begun {
                remote.abort().await
            };
        }
        let space = self.writer.abort().await;
        release(&self.router, self.pg, space).await;
    }
}

async fn release<E: Env>(router: &Router<E>, pg: PgId, extents: Vec<Extent>) {
    if !extents.is_empty() {
        // A core that has ended finds out at its next start which space is in use.
        let _ = router.run_on(router.owner(pg), Release { extents }).await;
    }
}

/// Reads a large body, whose space has to stay pinned meanwhile. Cheap to clone.
pub struct BodySource<E: Env> {
    router: Router<E>,
    body: Arc<ExtentBody>,
    /// The copies of the body in a cluster; `None` on a node that is alone.
    copies: Option<Rc<Copies<E>>>,
}

impl<E: Env> Clone for BodySource<E> {
    fn clone(&self) -> Self {
        Self { router: self.router.clone(), body: self.body.clone(), copies: self.copies.clone() }
    }
}

impl<E: Env> BodySource<E> {
    /// Reads `body`, which a row of the placement group `pg` names. `rows` gives the keys under which that row may be found: a cluster looks there for
    /// other copies of the body.
    #[must_use]
    pub fn new(
        router: &Router<E>,
        body: Arc<ExtentBody>,
        pg: PgId,
        rows: impl FnOnce() -> Vec<Box<[u8]>>,
    ) -> Self {
        let cluster = router.cluster().cloned();
        let copies = cluster.map(|cluster| Rc::new(Copies::new(cluster, pg, rows(), body.clone())));
        Self { router: router.clone(), body, copies }
    }

    /// The body as its row describes it.
    #[must_use]
    pub fn body(&self) -> &ExtentBody {
        &self.body
    }

    /// The whole body, if it lies in this core's cache.
    #[must_use]
    pub fn cached(&self) -> Option<Bytes> {
        let is_small = self.body.bytes <= CACHED_BYTES_MAX;
        is_small.then(|| self.router.engine().cache().borrow_mut().get(self.body.id)).flatten()
    }

    /// Whether the body is asked for so often that [`BodySource::read_to_cache`] is worth it.
    #[must_use]
    pub fn is_wanted_in_cache(&self) -> bool {
        let bytes = self.body.bytes;
        let cache = self.router.engine().cache();
        bytes <= CACHED_BYTES_MAX && cache.borrow_mut().admits(self.body.id, bytes as usize)
    }

    /// Reads the whole body into this core's cache. Returns also whether the cache keeps it.
    ///
    /// # Errors
    /// As [`BodySource::read`].
    pub async fn read_to_cache(&self) -> Result<(Bytes, bool), StoreError> {
        let mut whole = Vec::with_capacity(self.body.bytes as usize);
        while (whole.len() as u64) < self.body.bytes {
            let at = whole.len() as u64;
            whole.extend_from_slice(&self.read(at, PIECE_BYTES.min(self.body.bytes - at)).await?);
        }
        let whole = Bytes::from(whole);
        let is_kept = self.router.engine().cache().borrow_mut().put(self.body.id, whole.clone());
        Ok((whole, is_kept))
    }

    /// Reads `bytes` bytes from offset `from` on, or fewer, up to the end of an extent.
    ///
    /// # Errors
    /// When a block does not verify, a drive fails, or no buffer is free; in a cluster only when no copy can be read.
    pub async fn read(&self, from: u64, bytes: u64) -> Result<Bytes, StoreError> {
        match &self.copies {
            Some(copies) => copies.read(&self.router, from, bytes).await,
            None => read_extents(self.router.engine().volumes(), &self.body, from, bytes).await,
        }
    }

    /// Reads the bytes `start..end`: from the cache, or from all the extents in which they lie.
    ///
    /// # Errors
    /// As [`BodySource::read`].
    pub async fn read_range(&self, start: u64, end: u64) -> Result<Bytes, StoreError> {
        if let Some(whole) = self.cached() {
            return Ok(whole.slice(start as usize..end as usize));
        }
        let first = self.read(start, end - start).await?;
        if first.len() as u64 == end - start {
            return Ok(first);
        }
        let mut all = Vec::with_capacity((end - start) as usize);
        all.extend_from_slice(&first);
        while (all.len() as u64) < end - start {
            let at = start + all.len() as u64;
            all.extend_from_slice(&self.read(at, end - at).await?);
        }
        Ok(all.into())
    }
}
