//! Copies of a large body at the nodes of a cluster: the one on this node's drives is read first, and another one when that fails.
//!
//! Invariant: the primary decides which body an object has, and a copy only gives its bytes, which never change: each block is verified
//! against the body's id, so space that was given to another body is never taken for this one. Runs on the core that talks to the client.

use std::{cell::RefCell, collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use stria_base::PgId;
use stria_engine::calls::{FindCopy, Pin};
use stria_env::Env;
use stria_store::{ExtentBody, StoreError, read_extents};

use crate::{Cluster, PinGuard, Router};

/// The copies of one body.
pub(crate) struct Copies<E: Env> {
    cluster: Cluster<E>,
    pg: PgId,
    /// Keys of the rows that may name the body.
    rows: Vec<Box<[u8]>>,
    /// The body as the primary found it, whose space is pinned there.
    found: Arc<ExtentBody>,
    /// The copy that is read now; `None` before the first read.
    current: RefCell<Option<Current<E>>>,
    /// Nodes whose copies could not be read since the last read that succeeded, 0 for this one.
    failed: RefCell<BTreeSet<u16>>,
}

struct Current<E: Env> {
    body: Arc<ExtentBody>,
    /// Keeps the space of a copy on this node's drives.
    _pin: Option<PinGuard<E>>,
}

impl<E: Env> Copies<E> {
    pub(crate) fn new(cluster: Cluster<E>, pg: PgId, rows: Vec<Box<[u8]>>, found: Arc<ExtentBody>) -> Self {
        Self { cluster, pg, rows, found, current: RefCell::default(), failed: RefCell::default() }
    }

    /// Reads `bytes` bytes from offset `from` on, or fewer.
    ///
    /// # Errors
    /// `NoBuffer`; that of the last copy when none can be read.
    pub(crate) async fn read(&self, router: &Router<E>, from: u64, bytes: u64) -> Result<Bytes, StoreError> {
        loop {
            let body = self.current(router).await;
            let read = if body.node != 0 {
                self.cluster.read(&body, from, bytes).await
            } else if self.found.node != 0 {
                // Other nodes have the body too, so the client does not wait for long for the drives here.
                let (volumes, body) = (router.engine().volumes().clone(), body.clone());
                let reading = async move { read_extents(&volumes, &body, from, bytes).await };
                self.cluster.in_time(reading).await.unwrap_or(Err(StoreError::NoResponse))
            } else {
                read_extents(router.engine().volumes(), &body, from, bytes).await
            };
            match read {
                Ok(bytes) => {
                    // What failed before may have come back since.
                    self.failed.borrow_mut().clear();
                    return Ok(bytes);
                }
                Err(StoreError::NoBuffer) => return Err(StoreError::NoBuffer),
                Err(error) => {
                    self.failed.borrow_mut().insert(body.node);
                    let Some(next) = self.next(router).await else { return Err(error) };
                    let name = |node| if node == 0 { "this node".to_owned() } else { format!("node {node}") };
                    tracing::warn!(
                        "{} cannot read the body {:032x} ({error}); {} has a copy",
                        name(body.node),
                        body.id.0,
                        name(next.body.node)
                    );
                    self.current.replace(Some(next));
                }
            }
        }
    }

    async fn current(&self, router: &Router<E>) -> Arc<ExtentBody> {
        if let Some(current) = &*self.current.borrow() {
            return current.body.clone();
        }
        let first = self.next(router).await;
        let first = first.unwrap_or_else(|| Current { body: self.found.clone(), _pin: None });
        let body = first.body.clone();
        self.current.replace(Some(first));
        body
    }

    /// The best copy that has not failed: on this node's drives, at the primary, at another node.
    async fn next(&self, router: &Router<E>) -> Option<Current<E>> {
        let has_failed = |node| self.failed.borrow().contains(&node);
        if self.found.node != 0
            && !has_failed(0)
            && let Some(here) = self.copy_here(router).await
        {
            return Some(here);
        }
        if !has_failed(self.found.node) {
            return Some(Current { body: self.found.clone(), _pin: None });
        }
        for node in self.cluster.others_with(self.pg).into_iter().filter(|node| !has_failed(node.0)) {
            if let Some(body) = self.cluster.copy_at(node, self.pg, &self.rows, self.found.id).await {
                let body = Arc::new(ExtentBody { node: node.0, ..body });
                return Some(Current { body, _pin: None });
            }
        }
        None
    }

    /// The copy on this node's drives; `None` when this node does not store the PG or lacks the row yet, and when its drives are slow.
    async fn copy_here(&self, router: &Router<E>) -> Option<Current<E>> {
        // Slow drives are better than a copy that has failed.
        if self.failed.borrow().is_empty() && self.cluster.is_slow() {
            return None;
        }
        let (router, pg, block_log2) = (router.clone(), self.pg, self.found.block_log2);
        let find = FindCopy { pg, rows: self.rows.clone(), id: self.found.id };
        let finding = async move {
            let body = router.call_core(router.owner(pg), find).await.ok()??;
            let pin = router.guard_here(pg, Pin::Data(body.id));
            // The reader has reserved memory for blocks as large as those of the body at the primary.
            (body.block_log2 <= block_log2).then_some(Current { body, _pin: Some(pin) })
        };
        self.cluster.in_time(finding).await?
    }
}
